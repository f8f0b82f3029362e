//! Validation of a pod's volumes.

use crate::resources::check;
use crate::resources::core::persistent_volume_claim::validate_claim_spec;
use crate::resources::pod_spec::disks;
use crate::resources::pod_spec::projected::validate_projected;
use crate::resources::pod_spec::volume_files::{required, validate_downward_file, validate_key_files, validate_mode};
use crate::resources::value::{has, list, name, pairs, present_keys, quantity, text};
use api_machinery::field::{Error, ErrorList, Path};
use api_machinery::names;
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};

/// Valid volumes by name, for the validation of mounts.
pub(crate) type Volumes<'a> = BTreeMap<&'a str, &'a Value>;

const ONE_SOURCE: &str = "may not specify more than 1 volume type";

/// Volume sources in kube-apiserver's order: the first one is used, further ones are errors. The second name is the one in
/// kube-apiserver's message.
const SOURCES: &[(&str, &str)] = &[
    ("emptyDir", "emptyDir"),
    ("hostPath", "hostPath"),
    ("gitRepo", "gitRepo"),
    ("gcePersistentDisk", "gcePersistentDisk"),
    ("awsElasticBlockStore", "awsElasticBlockStore"),
    ("secret", "secret"),
    ("nfs", "nfs"),
    ("iscsi", "iscsi"),
    ("glusterfs", "glusterfs"),
    ("flocker", "flocker"),
    ("persistentVolumeClaim", "persistentVolumeClaim"),
    ("rbd", "rbd"),
    ("cinder", "cinder"),
    ("cephfs", "cephFS"),
    ("quobyte", "quobyte"),
    ("downwardAPI", "downwarAPI"),
    ("fc", "fc"),
    ("flexVolume", "flexVolume"),
    ("configMap", "configMap"),
    ("azureFile", "azureFile"),
    ("vsphereVolume", "vsphereVolume"),
    ("photonPersistentDisk", "photonPersistentDisk"),
    ("portworxVolume", "portworxVolume"),
    ("azureDisk", "azureDisk"),
    ("storageos", "storageos"),
    ("projected", "projected"),
    ("scaleIO", "scaleIO"),
    ("csi", "csi"),
    ("ephemeral", "ephemeral"),
    ("image", "image"),
];

/// The name of a pod, with which the claims of its ephemeral volumes begin. Empty for a name that is too long to be valid, so that it
/// is not copied for each volume.
pub(crate) fn claim_prefix(pod: &Value) -> &str {
    Some(name(pod)).filter(|name| name.len() <= names::SUBDOMAIN_BYTES_MAX).unwrap_or_default()
}

/// Validates all volumes and returns the valid ones. `pod` is `None` for templates.
pub(crate) fn validate_volumes<'a>(
    spec: &'a Value,
    pod: Option<&Value>,
    path: &Path,
    errors: &mut ErrorList,
) -> Volumes<'a> {
    let mut volumes = Volumes::new();
    let pod_name = pod.map_or("", claim_prefix);
    let created_claims: BTreeSet<String> = list(spec, "volumes")
        .iter()
        .filter(|volume| !pod_name.is_empty() && has(volume, "ephemeral"))
        .map(|volume| format!("{pod_name}-{}", text(volume, "name")))
        .collect();
    for (index, volume) in list(spec, "volumes").iter().enumerate() {
        let path = path.index(index);
        let name = text(volume, "name");
        let mut found = ErrorList::new();
        validate_source(volume, pod, &path, &mut found);
        if name.is_empty() {
            found.push(Error::required(&path.child("name"), ""));
        } else {
            check::dns_label(name, &path.child("name"), &mut found);
        }
        if volumes.contains_key(name) {
            found.push(Error::duplicate(&path.child("name"), name));
        }
        if found.is_empty() {
            volumes.insert(name, volume);
        } else {
            errors.append(found);
        }
        let claim = text(&volume["persistentVolumeClaim"], "claimName");
        if created_claims.contains(claim) {
            errors.push(Error::invalid(
                &path.child("persistentVolumeClaim").child("claimName"),
                claim,
                "must not reference a PVC that gets created for an ephemeral volume",
            ));
        }
    }
    volumes
}

fn validate_source(volume: &Value, pod: Option<&Value>, path: &Path, errors: &mut ErrorList) {
    let mut seen = false;
    let present = present_keys(volume);
    for &(key, reported) in SOURCES {
        if !present.contains(&key) {
            continue;
        }
        if seen {
            errors.push(Error::forbidden(&path.child(reported), ONE_SOURCE));
            continue;
        }
        seen = true;
        let source = &volume[key];
        let source_path = path.child(key);
        match key {
            "emptyDir" => {
                if let Some(limit) = quantity(&source["sizeLimit"])
                    && limit.is_negative()
                {
                    let text = "SizeLimit field must be a valid resource quantity";
                    errors.push(Error::forbidden(&source_path.child("sizeLimit"), text));
                }
            }
            "hostPath" => disks::validate_host_path(source, &source_path, errors),
            "gitRepo" => {
                required(source, &["repository"], &source_path, errors);
                check::descending_path(text(source, "directory"), &source_path.child("directory"), errors);
            }
            "secret" => {
                required(source, &["secretName"], &source_path, errors);
                validate_key_files(source, &source_path, errors);
            }
            "configMap" => {
                required(source, &["name"], &source_path, errors);
                validate_key_files(source, &source_path, errors);
            }
            "downwardAPI" => {
                validate_mode(source, "defaultMode", &source_path, errors);
                for file in list(source, "items") {
                    validate_downward_file(file, &source_path, errors);
                }
            }
            "projected" => validate_projected(source, &source_path, errors),
            "nfs" => disks::validate_nfs(source, &source_path, errors),
            "ephemeral" => validate_ephemeral(volume, pod.map_or("", claim_prefix), path, errors),
            "flexVolume" => disks::validate_flex(source, &source_path, errors),
            "flocker" => disks::validate_flocker(source, &source_path, errors),
            "fc" => disks::validate_fibre_channel(source, &source_path, errors),
            "iscsi" => {
                let unknown = "must be valid format starting with iqn, eui, or naa";
                disks::validate_iscsi(source, unknown, &source_path, errors);
                if let Some(problem) = disks::iscsi_length_problem(source, text(volume, "name")) {
                    errors.push(Error::invalid(&path.child("name"), text(volume, "name"), problem));
                }
            }
            "awsElasticBlockStore" => disks::validate_cloud_disk(source, "volumeID", &source_path, errors),
            // The path of this type has another name in kube-apiserver's messages.
            "gcePersistentDisk" => {
                disks::validate_cloud_disk(source, "pdName", &path.child("persistentDisk"), errors);
            }
            "csi" => {
                check::driver_name(text(source, "driver"), &source_path.child("driver"), errors);
                if has(source, "nodePublishSecretRef") {
                    let name = text(&source["nodePublishSecretRef"], "name");
                    match name {
                        "" => {
                            errors.push(Error::required(&source_path.child("nodePublishSecretRef").child("name"), ""))
                        }
                        name => check::subdomain(name, &source_path.child("name"), errors),
                    }
                }
            }
            "rbd" => required_lists(source, &["monitors"], &["image"], &source_path, errors),
            "cephfs" => required_lists(source, &["monitors"], &[], &source_path, errors),
            "glusterfs" => required(source, &["endpoints", "path"], &source_path, errors),
            "persistentVolumeClaim" => required(source, &["claimName"], &source_path, errors),
            "cinder" => {
                required(source, &["volumeID"], &source_path, errors);
                required_secret(source, &source_path, errors);
            }
            "quobyte" => disks::validate_quobyte(source, &source_path, errors),
            "azureFile" => required(source, &["secretName", "shareName"], &source_path, errors),
            "azureDisk" => disks::validate_azure_disk(source, &source_path, errors),
            "storageos" => {
                disks::validate_storage_os(source, &source_path, errors);
                required_secret(source, &source_path, errors);
            }
            "vsphereVolume" => required(source, &["volumePath"], &source_path, errors),
            "photonPersistentDisk" => required(source, &["pdID"], &source_path, errors),
            "portworxVolume" => required(source, &["volumeID"], &source_path, errors),
            "scaleIO" => required(source, &["gateway", "system", "volumeName"], &source_path, errors),
            "image" => validate_image(source, pod.is_some(), &source_path, errors),
            _ => {}
        }
    }
    if !seen {
        errors.push(Error::required(path, "must specify a volume type"));
    }
}

fn required_lists(source: &Value, lists: &[&'static str], texts: &[&'static str], path: &Path, errors: &mut ErrorList) {
    for key in lists {
        if list(source, key).is_empty() {
            errors.push(Error::required(&path.child(*key), ""));
        }
    }
    required(source, texts, path, errors);
}

/// A reference to a secret must have a name.
fn required_secret(source: &Value, path: &Path, errors: &mut ErrorList) {
    if has(source, "secretRef") {
        required(&source["secretRef"], &["name"], &path.child("secretRef"), errors);
    }
}

fn validate_ephemeral(volume: &Value, pod_name: &str, path: &Path, errors: &mut ErrorList) {
    let template_path = path.child("ephemeral").child("volumeClaimTemplate");
    let template = &volume["ephemeral"]["volumeClaimTemplate"];
    if template.is_null() {
        errors.push(Error::required(&template_path, ""));
    } else {
        validate_claim_template(template, &template_path, errors);
    }
    let name = text(volume, "name");
    if !pod_name.is_empty() && !name.is_empty() {
        let claim = format!("{pod_name}-{name}");
        for message in names::is_dns1123_subdomain(&claim) {
            let text = format!("PVC name {claim:?}: {message}");
            errors.push(Error::invalid(&path.child("name"), name, text));
        }
    }
}

/// Validates a template for claims, whose metadata may only have labels and annotations.
fn validate_claim_template(template: &Value, path: &Path, errors: &mut ErrorList) {
    let metadata_path = path.child("metadata");
    for (key, value) in pairs(template, "metadata") {
        match key {
            "annotations" => check::annotations(value, &metadata_path.child(key.to_owned()), errors),
            "labels" => check::labels(value, &metadata_path.child(key.to_owned()), errors),
            _ => errors.push(Error::forbidden(&metadata_path.child(key.to_owned()), "cannot be set")),
        }
    }
    validate_claim_spec(&template["spec"], false, &path.child("spec"), errors);
}

/// Templates may omit the reference, for tools that set it in the pod.
fn validate_image(source: &Value, is_pod: bool, path: &Path, errors: &mut ErrorList) {
    if is_pod {
        required(source, &["reference"], path, errors);
    }
    check::one_of(text(source, "pullPolicy"), &["Always", "IfNotPresent", "Never"], &path.child("pullPolicy"), errors);
}
