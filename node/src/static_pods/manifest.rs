//! Converts a manifest to a static pod. Pure.
//!
//! No API server has seen the manifest. This module sets the defaults that the agent does not assume anyway, and checks the
//! names that become paths.

use super::{HASH_ANNOTATION, key};
use crate::container_setup::environment;
use crate::pods::observed::containers;
use crate::pods::resources::CRITICAL_PRIORITY;
use crate::volumes::payload;
use api_client::volumes::claims_of_pod;
use api_machinery::codec::{self, Format};
use api_machinery::pod::quality;
use k8s_openapi::api::core::v1::{Container, Pod, PodSpec, PodStatus, Toleration, Volume};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde_json::json;
use sha2::{Digest, Sha256};
use std::collections::BTreeSet;

/// Length of the UID of a static pod. UIDs from the API server have 36 bytes.
pub(super) const UID_BYTES: usize = 32;

pub(super) fn parse(text: &[u8], node_name: &str) -> Result<Pod, String> {
    let mut value = codec::decode(Format::Yaml, text).map_err(|error| error.to_string())?.value;
    if value["kind"] != "Pod" {
        return Err("the kind is not Pod".to_owned());
    }
    value.sort_all_objects();
    let mut hash = hex::encode(Sha256::digest(format!("{node_name} {value}")));
    hash.truncate(UID_BYTES);
    let Pod { metadata, spec, .. } = serde_json::from_value(value).map_err(|error| error.to_string())?;
    let mut spec = spec.unwrap_or_default();
    set_defaults(&mut spec, node_name);
    let mut annotations = metadata.annotations.unwrap_or_default();
    annotations.insert(HASH_ANNOTATION.to_owned(), hash.clone());
    annotations.insert("kubernetes.io/config.source".to_owned(), "file".to_owned());
    let pod = Pod {
        metadata: ObjectMeta {
            name: metadata.name.map(|name| format!("{name}-{node_name}")),
            namespace: metadata.namespace.filter(|name| !name.is_empty()).or_else(|| Some("default".to_owned())),
            uid: Some(hash),
            labels: metadata.labels,
            annotations: Some(annotations),
            ..ObjectMeta::default()
        },
        status: Some(PodStatus { qos_class: Some(quality::class(&json!(spec)).to_owned()), ..PodStatus::default() }),
        spec: Some(spec.clone()),
    };
    check(&pod, &spec)?;
    Ok(pod)
}

fn set_defaults(spec: &mut PodSpec, node_name: &str) {
    spec.node_name = Some(node_name.to_owned());
    spec.priority = spec.priority.or(match spec.priority_class_name.as_deref() {
        Some("system-cluster-critical") => Some(CRITICAL_PRIORITY),
        Some("system-node-critical") => Some(CRITICAL_PRIORITY + 1000),
        _ => None,
    });
    let (operator, effect) = (Some("Exists".to_owned()), Some("NoExecute".to_owned()));
    spec.tolerations.get_or_insert_default().push(Toleration { operator, effect, ..Toleration::default() });
    for volume in spec.volumes.iter_mut().flatten() {
        if *volume == (Volume { name: volume.name.clone(), ..Volume::default() }) {
            volume.empty_dir.get_or_insert_default();
        }
    }
    for container in spec.containers.iter_mut().chain(spec.init_containers.iter_mut().flatten()) {
        let name = container.image.as_deref().and_then(|image| image.rsplit('/').next()).unwrap_or_default();
        if !name.contains(':') || name.ends_with(":latest") {
            container.image_pull_policy.get_or_insert_with(|| "Always".to_owned());
        }
        let Some(resources) = &mut container.resources else { continue };
        for (name, limit) in resources.limits.iter().flatten() {
            resources.requests.get_or_insert_default().entry(name.clone()).or_insert_with(|| limit.clone());
        }
    }
}

fn check(pod: &Pod, spec: &PodSpec) -> Result<(), String> {
    let names: BTreeSet<&str> = containers(pod).map(|container| container.name.as_str()).collect();
    if spec.containers.is_empty() || names.len() != containers(pod).count() {
        return Err("a pod needs containers with different names".to_owned());
    }
    let volumes = spec.volumes.iter().flatten().map(|volume| volume.name.as_str());
    let (namespace, name) = key(pod);
    for name in names.into_iter().chain(volumes).chain([namespace, name]) {
        if !api_machinery::names::is_dns1123_subdomain(name).is_empty() {
            return Err(format!("{name:?} is not a valid name"));
        }
    }
    let has_references = |container: &Container| !environment::references(container).is_empty();
    if containers(pod).any(has_references)
        || !payload::references(pod).is_empty()
        || !payload::token_projections(pod).is_empty()
        || !payload::certificate_projections(pod).is_empty()
        || !payload::trust_bundle_projections(pod).is_empty()
        || claims_of_pod(pod).next().is_some()
        || spec.resource_claims.iter().flatten().next().is_some()
        || spec.service_account_name.is_some()
        || spec.image_pull_secrets.iter().flatten().next().is_some()
    {
        return Err(
            "static pods may not refer to ConfigMaps, Secrets, certificates, claims or service accounts".to_owned()
        );
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pods::resources::qos_class;

    fn with(container: &str, node: &str) -> Result<Pod, String> {
        parse(format!("kind: Pod\nmetadata: {{name: p}}\nspec: {{containers: [{{{container}}}]}}").as_bytes(), node)
    }

    #[test]
    fn a_static_pod_gets_defaults_and_a_uid_from_its_manifest_and_node() {
        let pod = with("name: c, resources: {limits: {cpu: 0.5, memory: 1000000}}", "n").unwrap();
        assert_eq!((key(&pod), qos_class(&pod)), (("default", "p-n"), "Guaranteed"));
        let uid = |container, node| with(container, node).unwrap().metadata.uid;
        assert_eq!(uid("name: c, image: i", "n"), uid("image: i,  name: c", "n"));
        assert_ne!(uid("name: c", "n"), uid("name: d", "n"));
        assert_ne!(uid("name: c", "n"), uid("name: c", "m"));
    }

    #[test]
    fn paths_as_names_and_references_to_objects_are_rejected() {
        assert_eq!(with("name: ../c", "n").unwrap_err(), "\"../c\" is not a valid name");
        assert!(with("name: c, envFrom: [{secretRef: {name: s}}]", "n").unwrap_err().contains("may not refer"));
    }

    #[test]
    fn a_static_pod_with_a_certificate_or_trust_bundle_is_rejected() {
        for source in
            ["podCertificate: {signerName: a.io/b, keyType: ED25519}", "clusterTrustBundle: {name: a, path: a}"]
        {
            let spec =
                format!("{{containers: [{{name: c}}], volumes: [{{name: v, projected: {{sources: [{source}]}}}}]}}");
            let error = parse(format!("kind: Pod\nmetadata: {{name: p}}\nspec: {spec}").as_bytes(), "n").unwrap_err();
            assert!(error.contains("may not refer"), "{error}");
        }
    }

    #[test]
    fn a_static_pod_with_resource_claims_is_rejected() {
        let with_claims = |claims: &str| {
            let spec = format!("{{containers: [{{name: c}}], resourceClaims: [{claims}]}}");
            parse(format!("kind: Pod\nmetadata: {{name: p}}\nspec: {spec}").as_bytes(), "n")
        };
        assert_eq!(key(&with_claims("").unwrap()), ("default", "p-n"));
        assert!(with_claims("{name: gpu, resourceClaimName: gpu}").unwrap_err().contains("may not refer"));
    }

    #[test]
    fn a_volume_without_a_source_is_an_empty_dir() {
        let spec = "{containers: [{name: c}], volumes: [{name: a}, {name: b, emptyDir: null}, {name: c, hostPath: {path: /}}]}";
        let pod = parse(format!("kind: Pod\nmetadata: {{name: p}}\nspec: {spec}").as_bytes(), "n").unwrap();
        let volumes = pod.spec.unwrap().volumes.unwrap();
        assert_eq!(volumes.iter().map(|volume| volume.empty_dir.is_some()).collect::<Vec<_>>(), [true, true, false]);
    }
}
