//! Computes the files of ConfigMap, secret, downwardAPI and projected volumes. Pure: objects, tokens and certificates
//! are fetched before.

use super::certificates::{Certificates, Credential, SourceId};
use super::tokens;
use super::trust_bundles::TrustBundles;
use crate::container_setup::fields::{self, Addresses};
use crate::container_setup::sources::{Kind, Sources};
use crate::options::Capacity;
use k8s_openapi::api::core::v1::{
    ClusterTrustBundleProjection, DownwardAPIVolumeFile, KeyToPath, Pod, PodCertificateProjection,
    ServiceAccountTokenProjection, Volume, VolumeProjection,
};
use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

/// Mode of files for which none is specified. The API server writes the same default.
const DEFAULT_MODE: i32 = 0o644;
/// Mode of tokens, certificates and trust bundles that only their user or group may read.
const PRIVATE_MODE: u32 = 0o600;

/// Maximum size of the generated files of one pod. Without a limit, a pod that contains a large value many times could fill
/// the memory.
pub const FILES_BYTES_MAX: usize = 64 << 20;
/// Total size of a pod's files above which it needs a slot of `container_setup::sources` to keep them in memory.
const SMALL_FILES_BYTES_MAX: usize = 2 << 20;
/// Each file and folder occupies at least one block or page.
pub const ENTRY_BYTES: usize = 4096;

/// Files by their path in the volume.
pub type Payload = BTreeMap<String, File>;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct File {
    pub data: Vec<u8>,
    pub mode: u32,
    /// User ID; `None` for the user of the agent.
    pub owner: Option<u32>,
}

/// Inputs of [`payload`].
pub struct Inputs<'a> {
    pub pod: &'a Pod,
    pub sources: &'a Sources,
    pub tokens: &'a BTreeMap<tokens::Key, String>,
    pub certificates: &'a Certificates,
    pub trust_bundles: &'a TrustBundles,
    /// The result of [`common_user`].
    pub common_user: Option<u32>,
    /// The result of [`fields::maps`].
    pub maps: &'a BTreeMap<&'static str, String>,
    pub addresses: &'a Addresses,
    pub capacity: &'a Capacity,
}

/// ConfigMaps and secrets that the pod's volumes refer to.
pub fn references(pod: &Pod) -> BTreeSet<(Kind, String)> {
    let mut wanted = BTreeSet::new();
    for volume in pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten()) {
        wanted.extend(volume.config_map.iter().map(|one| (Kind::ConfigMap, one.name.clone())));
        wanted.extend(volume.secret.iter().filter_map(|one| Some((Kind::Secret, one.secret_name.clone()?))));
        for source in volume.projected.iter().flat_map(|projected| projected.sources.iter().flatten()) {
            wanted.extend(source.config_map.iter().map(|one| (Kind::ConfigMap, one.name.clone())));
            wanted.extend(source.secret.iter().map(|one| (Kind::Secret, one.name.clone())));
        }
    }
    wanted
}

/// Returns the service account tokens in the pod's volumes, each with the name of its volume.
pub fn token_projections(pod: &Pod) -> Vec<(String, ServiceAccountTokenProjection)> {
    projections(pod)
        .filter_map(|(volume, _, source)| Some((volume.to_owned(), source.service_account_token.clone()?)))
        .collect()
}

pub fn certificate_projections(pod: &Pod) -> Vec<(SourceId, &PodCertificateProjection)> {
    let all = projections(pod);
    all.filter_map(|(volume, index, source)| {
        source.pod_certificate.as_ref().map(|one| ((volume.to_owned(), index), one))
    })
    .collect()
}

pub fn trust_bundle_projections(pod: &Pod) -> Vec<&ClusterTrustBundleProjection> {
    projections(pod).filter_map(|(_, _, source)| source.cluster_trust_bundle.as_ref()).collect()
}

/// The sources of all projected volumes, each with the name of its volume and its index there.
fn projections(pod: &Pod) -> impl Iterator<Item = (&str, usize, &VolumeProjection)> {
    pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten()).flat_map(|volume| {
        let sources = volume.projected.iter().flat_map(|projected| projected.sources.iter().flatten());
        sources.enumerate().map(|(index, source)| (volume.name.as_str(), index, source))
    })
}

/// The files of a volume while they are collected.
struct Files<'a> {
    payload: Payload,
    left_bytes: &'a mut usize,
    /// True if a file did not fit into `left_bytes`.
    is_over_limit: bool,
}

impl Files<'_> {
    fn add(&mut self, path: &str, data: &[u8], mode: u32, owner: Option<u32>) -> Result<(), String> {
        let names: Vec<&str> = path.split('/').filter(|name| !matches!(*name, "" | ".")).collect();
        // Names that begin with two dots are those of `atomic`.
        if names.first().is_none_or(|first| first.starts_with("..")) || names.contains(&"..") {
            return Err(format!("invalid path: {path:?}"));
        }
        let left = self.left_bytes.checked_sub(names.len() * ENTRY_BYTES + data.len());
        self.is_over_limit |= left.is_none();
        *self.left_bytes = left.ok_or_else(too_long)?;
        self.payload.insert(names.join("/"), File { data: data.to_vec(), mode, owner });
        Ok(())
    }
}

/// Returns the files of a volume; `None` for volumes without generated files, such as emptyDir. Their length is subtracted
/// from `left_bytes`, which begins with [`FILES_BYTES_MAX`] for each pod.
///
/// # Errors
/// A required object or key is missing, or the files are too long. The message is the kubelet's, without the volume's
/// name.
pub fn payload(inputs: &Inputs<'_>, volume: &Volume, left_bytes: &mut usize) -> Option<Result<Payload, String>> {
    let mut files = Files { payload: Payload::new(), left_bytes, is_over_limit: false };
    let made = add_volume(&mut files, inputs, volume)?;
    Some(made.map(|()| files.payload))
}

/// True if the files of all volumes together exceed [`SMALL_FILES_BYTES_MAX`]. It copies no more than that.
pub(crate) fn is_large(inputs: &Inputs<'_>) -> bool {
    let mut left_bytes = SMALL_FILES_BYTES_MAX;
    let mut files = Files { payload: Payload::new(), left_bytes: &mut left_bytes, is_over_limit: false };
    let mut volumes = inputs.pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
    volumes.any(|volume| add_volume(&mut files, inputs, volume).is_some() && files.is_over_limit)
}

/// Returns `None` for a volume without generated files.
fn add_volume(files: &mut Files<'_>, inputs: &Inputs<'_>, volume: &Volume) -> Option<Result<(), String>> {
    let made = if let Some(source) = &volume.config_map {
        let (mode, optional) = (mode(source.default_mode), source.optional.unwrap_or(false));
        keys(files, inputs.sources, Kind::ConfigMap, &source.name, source.items.as_deref(), optional, mode)
    } else if let Some(source) = &volume.secret {
        let (mode, optional) = (mode(source.default_mode), source.optional.unwrap_or(false));
        let name = source.secret_name.as_deref().unwrap_or_default();
        keys(files, inputs.sources, Kind::Secret, name, source.items.as_deref(), optional, mode)
    } else if let Some(source) = &volume.downward_api {
        downward(files, inputs, source.items.as_deref(), mode(source.default_mode))
    } else if volume.projected.is_some() {
        projected(files, inputs, volume)
    } else {
        return None;
    };
    Some(made)
}

fn too_long() -> String {
    format!("the files of the pod's volumes are longer than {FILES_BYTES_MAX} bytes")
}

fn projected(files: &mut Files<'_>, inputs: &Inputs<'_>, volume: &Volume) -> Result<(), String> {
    let Some(projected) = &volume.projected else { return Ok(()) };
    let default = mode(projected.default_mode);
    let has_group = inputs.pod.spec.as_ref().and_then(|spec| spec.security_context.as_ref()?.fs_group).is_some();
    let owner = inputs.common_user;
    let private = if owner.is_some() || has_group { PRIVATE_MODE } else { default };
    for (index, source) in projected.sources.iter().flatten().enumerate() {
        if let Some(one) = &source.config_map {
            let optional = one.optional.unwrap_or(false);
            keys(files, inputs.sources, Kind::ConfigMap, &one.name, one.items.as_deref(), optional, default)?;
        }
        if let Some(one) = &source.secret {
            let optional = one.optional.unwrap_or(false);
            keys(files, inputs.sources, Kind::Secret, &one.name, one.items.as_deref(), optional, default)?;
        }
        if let Some(one) = &source.downward_api {
            downward(files, inputs, one.items.as_deref(), default)?;
        }
        if let Some(one) = &source.service_account_token {
            let token = inputs.tokens.get(&tokens::key(one));
            let token = token.ok_or_else(|| "failed to fetch token: none was given".to_owned())?;
            files.add(&one.path, token.as_bytes(), private, owner)?;
        }
        if let Some(one) = &source.cluster_trust_bundle {
            files.add(&one.path, inputs.trust_bundles.get(one)?.as_bytes(), private, owner)?;
        }
        if let Some(one) = &source.pod_certificate {
            let Credential { key, chain, .. } = inputs.certificates.get(&(volume.name.clone(), index))?;
            let bundle = format!("{key}{chain}");
            for (path, text) in
                [(&one.credential_bundle_path, &bundle), (&one.key_path, key), (&one.certificate_chain_path, chain)]
            {
                if let Some(path) = path.as_ref().filter(|path| !path.is_empty()) {
                    files.add(path, text.as_bytes(), private, owner)?;
                }
            }
        }
    }
    Ok(())
}

fn keys(
    files: &mut Files<'_>,
    sources: &Sources,
    kind: Kind,
    name: &str,
    items: Option<&[KeyToPath]>,
    optional: bool,
    default_mode: u32,
) -> Result<(), String> {
    let Some(data) = sources.data(kind, name, optional)? else { return Ok(()) };
    let Some(items) = items.filter(|items| !items.is_empty()) else {
        return data.iter().try_for_each(|(key, data)| files.add(key, data, default_mode, None));
    };
    for item in items {
        match data.get(&item.key) {
            Some(data) => {
                let mode = item.mode.map_or(default_mode, |own| mode(Some(own)));
                files.add(&item.path, data, mode, None)?;
            }
            None if optional => {}
            None if kind == Kind::ConfigMap => {
                return Err(format!("configmap references non-existent config key: {}", item.key));
            }
            None => return Err(format!("references non-existent secret key: {}", item.key)),
        }
    }
    Ok(())
}

fn downward(
    files: &mut Files<'_>,
    inputs: &Inputs<'_>,
    items: Option<&[DownwardAPIVolumeFile]>,
    default_mode: u32,
) -> Result<(), String> {
    for item in items.unwrap_or_default() {
        let text = match (&item.field_ref, &item.resource_field_ref) {
            (Some(field), _) => match inputs.maps.get(field.field_path.as_str()) {
                Some(text) => Cow::Borrowed(text.as_str()),
                None => Cow::Owned(fields::field(inputs.pod, inputs.addresses, &field.field_path)?),
            },
            (None, Some(resource)) => Cow::Owned(fields::resource(inputs.pod, "", resource, inputs.capacity)?),
            (None, None) => continue,
        };
        let mode = item.mode.map_or(default_mode, |own| mode(Some(own)));
        files.add(&item.path, text.as_bytes(), mode, None)?;
    }
    Ok(())
}

/// Returns the user ID that all containers run as, if they all specify the same one.
pub fn common_user(pod: &Pod) -> Option<u32> {
    let spec = pod.spec.as_ref()?;
    let of_pod = spec.security_context.as_ref().and_then(|context| context.run_as_user);
    let containers = spec.containers.iter().chain(spec.init_containers.iter().flatten());
    let users: BTreeSet<Option<i64>> = containers
        .map(|container| container.security_context.as_ref().and_then(|context| context.run_as_user).or(of_pod))
        .collect();
    match users.len() {
        1 => users.first().copied().flatten().and_then(|user| u32::try_from(user).ok()),
        _ => None,
    }
}

fn mode(mode: Option<i32>) -> u32 {
    u32::try_from(mode.unwrap_or(DEFAULT_MODE)).unwrap_or(0) & 0o777
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    fn run(volume: Value) -> Result<String, String> {
        let mut volume = volume;
        volume["name"] = json!("v");
        let pod: Pod =
            serde_json::from_value(json!({"metadata": {"name": "p", "namespace": "ns", "labels": {"a": "b"}},
            "spec": {"containers": [{"name": "c", "securityContext": {"runAsUser": 7}}], "volumes": [volume]}}))
            .unwrap();
        let mut sources = Sources::default();
        let config = json!({"data": {"k": "v"}, "binaryData": {"b": "AAE="}});
        sources.insert_config_map("cm", Some(serde_json::from_value(config).unwrap()));
        sources.insert_config_map("gone", None);
        let large = json!({"data": {"k": "x".repeat(1_000_000)}});
        sources.insert_config_map("large", Some(serde_json::from_value(large).unwrap()));
        sources.insert_secret("s", Some(serde_json::from_value(json!({"data": {"pw": "eA=="}})).unwrap()));
        sources.insert_secret("gone", None);
        let tokens = [((None, None), "t0k".to_owned())].into();
        let capacity = Capacity { milli_cpu: 2000, memory_bytes: 1, ephemeral_storage_bytes: 1, pods: 1 };
        let inputs = Inputs {
            pod: &pod,
            sources: &sources,
            tokens: &tokens,
            certificates: &Certificates::default(),
            trust_bundles: &TrustBundles::default(),
            common_user: common_user(&pod),
            maps: &fields::maps(&pod),
            addresses: &Addresses::default(),
            capacity: &capacity,
        };
        let volume = &pod.spec.as_ref().unwrap().volumes.as_ref().unwrap()[0];
        let mut left_bytes = FILES_BYTES_MAX;
        let files = payload(&inputs, volume, &mut left_bytes).unwrap()?;
        let one = |(path, file): (&String, &File)| {
            format!("{path}={}:{:o}", String::from_utf8_lossy(&file.data).escape_debug(), file.mode)
        };
        Ok(files.iter().map(one).collect::<Vec<_>>().join(" "))
    }

    // proves: KL-08
    #[test]
    fn volumes_contain_the_data_of_their_sources() {
        for (volume, want) in [
            (json!({"configMap": {"name": "cm"}}), "b=\\0\\u{1}:644 k=v:644"),
            (
                json!({"configMap": {"name": "cm", "defaultMode": 256, "items": [{"key": "k", "path": "x/y"}]}}),
                "x/y=v:400",
            ),
            (json!({"configMap": {"name": "gone", "optional": true}}), ""),
            (json!({"secret": {"secretName": "s", "items": [{"key": "pw", "path": "p", "mode": 384}]}}), "p=x:600"),
            (
                json!({"downwardAPI": {"items": [{"path": "l", "fieldRef": {"fieldPath": "metadata.labels"}},
                {"path": "cpu", "resourceFieldRef": {"containerName": "c", "resource": "limits.cpu"}}]}}),
                "cpu=2:644 l=a=\\\"b\\\":644",
            ),
            (
                json!({"projected": {"sources": [{"serviceAccountToken": {"path": "token"}},
                {"configMap": {"name": "cm", "items": [{"key": "k", "path": "ca.crt"}]}},
                {"downwardAPI": {"items": [{"path": "namespace", "fieldRef": {"fieldPath": "metadata.namespace"}}]}}]}}),
                "ca.crt=v:644 namespace=ns:644 token=t0k:600",
            ),
        ] {
            assert_eq!(run(volume.clone()).unwrap(), want, "{volume}");
        }
    }

    #[test]
    fn a_volume_that_repeats_a_large_value_is_rejected() {
        let items = |count| (0..count).map(|at| json!({"key": "k", "path": at.to_string()})).collect::<Vec<_>>();
        assert!(run(json!({"configMap": {"name": "large", "items": items(2)}})).is_ok());
        let error = run(json!({"configMap": {"name": "large", "items": items(70)}})).expect_err("70 MB");
        assert_eq!(error, "the files of the pod's volumes are longer than 67108864 bytes");
    }

    #[test]
    fn missing_objects_and_keys_are_reported_as_by_the_kubelet() {
        let item = json!([{"key": "no", "path": "p"}]);
        for (volume, want) in [
            (json!({"configMap": {"name": "gone"}}), "configmap \"gone\" not found"),
            (json!({"secret": {"secretName": "gone"}}), "secret \"gone\" not found"),
            (json!({"configMap": {"name": "cm", "items": item}}), "configmap references non-existent config key: no"),
            (json!({"secret": {"secretName": "s", "items": item}}), "references non-existent secret key: no"),
        ] {
            assert_eq!(run(volume.clone()).unwrap_err(), want, "{volume}");
        }
    }

    #[test]
    fn paths_are_normalized_and_stay_in_the_volume() {
        let run = |path: &str| run(json!({"configMap": {"name": "cm", "items": [{"key": "k", "path": path}]}}));
        assert_eq!(run("./a").unwrap(), "a=v:644");
        assert_eq!(run("a//./b/").unwrap(), "a/b=v:644");
        for path in [".", "./..data", "a/../../b"] {
            assert_eq!(run(path), Err(format!("invalid path: {path:?}")));
        }
    }

    #[test]
    fn small_files_count_with_the_space_that_they_occupy() {
        let items: Vec<_> = (0..20_000).map(|at| json!({"key": "k", "path": at.to_string()})).collect();
        assert!(run(json!({"configMap": {"name": "cm", "items": items}})).is_err());
    }

    #[test]
    fn labels_are_not_formatted_again_for_each_volume_that_does_not_fit() {
        let labels: BTreeMap<_, _> = (0..50_000).map(|number| (number.to_string(), "")).collect();
        let pod: Pod = serde_json::from_value(json!({"metadata": {"labels": labels}})).unwrap();
        let items = json!([{"path": "l", "fieldRef": {"fieldPath": "metadata.labels"}}]);
        let volume: Volume = serde_json::from_value(json!({"name": "v", "downwardAPI": {"items": items}})).unwrap();
        let inputs = Inputs {
            pod: &pod,
            sources: &Sources::default(),
            tokens: &BTreeMap::new(),
            certificates: &Certificates::default(),
            trust_bundles: &TrustBundles::default(),
            common_user: None,
            maps: &fields::maps(&pod),
            addresses: &Addresses::default(),
            capacity: &Capacity { milli_cpu: 1, memory_bytes: 1, ephemeral_storage_bytes: 1, pods: 1 },
        };
        let mut left_bytes = 1 << 20;
        let fitting = (0..20_000).filter(|_| payload(&inputs, &volume, &mut left_bytes).unwrap().is_ok()).count();
        assert_eq!(fitting, 2);
    }

    #[test]
    fn the_containers_are_not_searched_again_for_each_token() {
        let mut pod = Pod::default();
        pod.spec.get_or_insert_default().containers = vec![Default::default(); 100_000];
        let sources = vec![json!({"serviceAccountToken": {"path": "t"}}); 16_000];
        let volume: Volume = serde_json::from_value(json!({"name": "v", "projected": {"sources": sources}})).unwrap();
        let inputs = Inputs {
            pod: &pod,
            sources: &Sources::default(),
            tokens: &[((None, None), String::new())].into(),
            certificates: &Certificates::default(),
            trust_bundles: &TrustBundles::default(),
            common_user: common_user(&pod),
            maps: &fields::maps(&pod),
            addresses: &Addresses::default(),
            capacity: &Capacity { milli_cpu: 1, memory_bytes: 1, ephemeral_storage_bytes: 1, pods: 1 },
        };
        let mut left_bytes = FILES_BYTES_MAX;
        assert_eq!(payload(&inputs, &volume, &mut left_bytes).unwrap().unwrap().len(), 1);
    }
}
