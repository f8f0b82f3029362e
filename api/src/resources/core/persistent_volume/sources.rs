//! The sources of a volume: types of storage, of which exactly one is set.

use crate::resources::check;
use crate::resources::pod_spec::disks;
use crate::resources::pod_spec::volume_files::required;
use crate::resources::value::{has, list, text};
use api_machinery::field::{Error, ErrorList, Path};
use api_machinery::names;
use serde_json::{Map, Value};

/// Validation of a source; the name is that of the volume.
type Check = fn(&Value, &str, &Path, &mut ErrorList);

/// A type of source.
struct Source {
    key: &'static str,
    check: Check,
    /// True if kube-apiserver accepts the deprecated annotation with mount options.
    options: bool,
    /// Since when the type is deprecated and no longer works.
    deprecated: Option<&'static str>,
}

const fn source(key: &'static str, check: Check) -> Source {
    Source { key, check, options: false, deprecated: None }
}

const fn mounted(key: &'static str, check: Check) -> Source {
    Source { key, check, options: true, deprecated: None }
}

/// All types in kube-apiserver's order: the first one is used, further ones are errors.
const SOURCES: &[Source] = &[
    source("hostPath", |source, _, path, errors| disks::validate_host_path(source, path, errors)),
    mounted("gcePersistentDisk", |source, _, path, errors| disks::validate_cloud_disk(source, "pdName", path, errors)),
    mounted("awsElasticBlockStore", |source, _, path, errors| {
        disks::validate_cloud_disk(source, "volumeID", path, errors)
    }),
    Source {
        deprecated: Some("deprecated in v1.25, non-functional in v1.26+"),
        ..mounted("glusterfs", |source, _, path, errors| {
            required(source, &["endpoints", "path"], path, errors);
            validate_endpoints_namespace(source, &path.child("endpointsNamespace"), errors);
        })
    },
    source("flocker", |source, _, path, errors| disks::validate_flocker(source, path, errors)),
    mounted("nfs", |source, _, path, errors| disks::validate_nfs(source, path, errors)),
    Source {
        deprecated: Some("deprecated in v1.28, non-functional in v1.31+"),
        ..mounted("rbd", |source, _, path, errors| {
            monitors(source, path, errors);
            required(source, &["image"], path, errors);
        })
    },
    mounted("quobyte", |source, _, path, errors| disks::validate_quobyte(source, path, errors)),
    Source {
        deprecated: Some("deprecated in v1.28, non-functional in v1.31+"),
        ..mounted("cephfs", |source, _, path, errors| monitors(source, path, errors))
    },
    mounted("iscsi", |source, name, path, errors| {
        if let Some(problem) = disks::iscsi_length_problem(source, name) {
            errors.push(Error::invalid(&path.child("targetportal"), text(source, "targetPortal"), problem));
        }
        disks::validate_iscsi(source, "must be valid format", path, errors);
        if has(source, "secretRef") {
            required(&source["secretRef"], &["name"], &path.child("secretRef"), errors);
        }
    }),
    mounted("cinder", |source, _, path, errors| {
        required(source, &["volumeID"], path, errors);
        secret(source, path, errors);
    }),
    source("fc", |source, _, path, errors| disks::validate_fibre_channel(source, path, errors)),
    source("flexVolume", |source, _, path, errors| disks::validate_flex(source, path, errors)),
    mounted("azureFile", |source, _, path, errors| {
        required(source, &["secretName", "shareName"], path, errors);
        if source["secretNamespace"] == "" {
            errors.push(Error::required(&path.child("secretNamespace"), ""));
        }
    }),
    mounted("vsphereVolume", |source, _, path, errors| required(source, &["volumePath"], path, errors)),
    Source {
        deprecated: Some("deprecated in v1.11, non-functional in v1.16+"),
        ..mounted("photonPersistentDisk", |source, _, path, errors| required(source, &["pdID"], path, errors))
    },
    source("portworxVolume", |source, _, path, errors| required(source, &["volumeID"], path, errors)),
    mounted("azureDisk", |source, _, path, errors| disks::validate_azure_disk(source, path, errors)),
    Source {
        deprecated: Some("deprecated in v1.16, non-functional in v1.22+"),
        ..source("scaleIO", |source, _, path, errors| {
            required(source, &["gateway", "system", "volumeName"], path, errors);
        })
    },
    source("local", |source, _, path, errors| {
        let target = text(source, "path");
        required(source, &["path"], path, errors);
        check::no_backsteps(target, &path.child("path"), errors);
    }),
    Source {
        deprecated: Some("deprecated in v1.22, non-functional in v1.25+"),
        ..source("storageos", |source, _, path, errors| {
            disks::validate_storage_os(source, path, errors);
            secret(source, path, errors);
        })
    },
    source("csi", |source, _, path, errors| {
        check::driver_name(text(source, "driver"), &path.child("driver"), errors);
        required(source, &["volumeHandle"], path, errors);
        for key in
            ["controllerPublishSecretRef", "controllerExpandSecretRef", "nodePublishSecretRef", "nodeExpandSecretRef"]
        {
            if has(source, key) {
                csi_secret(&source[key], &path.child(key), errors);
            }
        }
    }),
];

/// Validates that a volume has exactly one source, and validates that source.
pub(super) fn validate(spec: &Value, name: &str, path: &Path, errors: &mut ErrorList) {
    let mut found = false;
    for source in SOURCES.iter().filter(|source| has(spec, source.key)) {
        if found && source.key != "flexVolume" {
            errors.push(Error::forbidden(&path.child(source.key), "may not specify more than 1 volume type"));
            continue;
        }
        found = true;
        // The path of this type has another name in kube-apiserver's messages.
        let shown = if source.key == "gcePersistentDisk" { "persistentDisk" } else { source.key };
        (source.check)(&spec[source.key], name, &path.child(shown), errors);
        if source.key == "local" && !has(spec, "nodeAffinity") {
            errors.push(Error::required(&path.child("nodeAffinity"), "Local volume requires node affinity"));
        }
    }
    if !found {
        errors.push(Error::required(path, "must specify a volume type"));
    }
}

/// The names of the sources in a spec.
pub(crate) fn source_types(spec: &Value) -> impl Iterator<Item = &'static str> {
    SOURCES.iter().map(|source| source.key).filter(move |key| has(spec, key))
}

/// The fields of the spec that are sources.
pub(super) fn of(spec: &Value) -> Value {
    Value::Object(source_types(spec).map(|key| (key.to_owned(), spec[key].clone())).collect::<Map<_, _>>())
}

/// True if the deprecated annotation with mount options has an effect.
pub(super) fn are_mounted_with_options(spec: &Value) -> bool {
    SOURCES.iter().any(|source| source.options && has(spec, source.key))
}

/// Namespaces and names of the secrets that a kubelet needs to mount a volume with this spec.
pub(crate) fn mount_secrets(spec: &Value) -> Vec<(&str, &str)> {
    const REFERENCES: &[(&str, &str)] = &[
        ("cephfs", "secretRef"),
        ("cinder", "secretRef"),
        ("csi", "nodeExpandSecretRef"),
        ("csi", "nodePublishSecretRef"),
        ("csi", "nodeStageSecretRef"),
        ("flexVolume", "secretRef"),
        ("iscsi", "secretRef"),
        ("rbd", "secretRef"),
        ("scaleIO", "secretRef"),
        ("storageos", "secretRef"),
    ];
    // Old volumes have secrets without a namespace, which are in that of the claim.
    let in_namespace = |namespace, name| match namespace {
        "" => (text(&spec["claimRef"], "namespace"), name),
        namespace => (namespace, name),
    };
    let azure = &spec["azureFile"];
    let referenced = REFERENCES.iter().map(|(source, key)| &spec[*source][*key]);
    let secrets = referenced.map(|secret| in_namespace(text(secret, "namespace"), text(secret, "name")));
    let secrets = secrets.chain([in_namespace(text(azure, "secretNamespace"), text(azure, "secretName"))]);
    secrets.filter(|(_, name)| !name.is_empty()).collect()
}

pub(super) fn warnings(spec: &Value, path: &Path, messages: &mut Vec<String>) {
    const ORDER: [&str; 6] = ["cephfs", "photonPersistentDisk", "scaleIO", "storageos", "glusterfs", "rbd"];
    for key in ORDER.into_iter().filter(|key| has(spec, key)) {
        let shown = if key == "storageos" { "storageOS" } else { key };
        let deprecated = SOURCES.iter().find(|source| source.key == key).and_then(|source| source.deprecated);
        messages.extend(deprecated.map(|text| format!("{}: {text}", path.child(shown))));
    }
}

fn monitors(source: &Value, path: &Path, errors: &mut ErrorList) {
    if list(source, "monitors").is_empty() {
        errors.push(Error::required(&path.child("monitors"), ""));
    }
}

/// A reference to a secret, which is in some namespace because a volume has none.
fn secret(source: &Value, path: &Path, errors: &mut ErrorList) {
    if has(source, "secretRef") {
        required(&source["secretRef"], &["name", "namespace"], &path.child("secretRef"), errors);
    }
}

fn csi_secret(secret: &Value, path: &Path, errors: &mut ErrorList) {
    for (key, check) in [("name", check::subdomain as fn(&str, &Path, &mut ErrorList)), ("namespace", check::dns_label)]
    {
        match text(secret, key) {
            "" => errors.push(Error::required(&path.child(key), "")),
            value => check(value, &path.child(key), errors),
        }
    }
}

fn validate_endpoints_namespace(source: &Value, path: &Path, errors: &mut ErrorList) {
    match source["endpointsNamespace"].as_str() {
        None => {}
        Some("") => {
            let text = "if the endpointnamespace is set, it must be a valid namespace name";
            errors.push(Error::invalid(path, "", text));
        }
        Some(namespace) => check::add_invalid(names::name_is_dns_label(namespace, false), namespace, path, errors),
    }
}
