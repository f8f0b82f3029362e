//! A small view of a pod, for components that only check its addresses.

use super::Cached;
use k8s_openapi::api::core::v1::{Pod, PodIP};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::Resource;
use serde::{Deserialize, Deserializer};
use std::borrow::Cow;
use std::net::IpAddr;

/// The identity, phase and addresses of a pod.
#[derive(Clone, Debug, PartialEq, Deserialize)]
pub struct PodAddresses {
    #[serde(deserialize_with = "identity")]
    metadata: ObjectMeta,
    status: Option<Status>,
}

#[derive(Clone, Debug, PartialEq, Deserialize)]
struct Status {
    phase: Option<String>,
    #[serde(rename = "podIP")]
    pod_ip: Option<String>,
    #[serde(rename = "podIPs")]
    pod_ips: Option<Vec<PodIP>>,
}

impl PodAddresses {
    /// True if the pod has the address. The status of a finished pod still shows the addresses that it has released.
    pub fn holds(&self, address: IpAddr) -> bool {
        let Some(status) = &self.status else { return false };
        let is_finished = matches!(status.phase.as_deref(), Some("Succeeded" | "Failed"));
        let mut all = status.pod_ips.iter().flatten().map(|one| &one.ip).chain(status.pod_ip.as_ref());
        !is_finished && all.any(|text| text.parse::<IpAddr>() == Ok(address))
    }
}

impl Cached for PodAddresses {}

impl Resource for PodAddresses {
    type DynamicType = ();
    type Scope = <Pod as Resource>::Scope;

    fn kind(kind: &()) -> Cow<'_, str> {
        Pod::kind(kind)
    }

    fn group(kind: &()) -> Cow<'_, str> {
        Pod::group(kind)
    }

    fn version(kind: &()) -> Cow<'_, str> {
        Pod::version(kind)
    }

    fn plural(kind: &()) -> Cow<'_, str> {
        Pod::plural(kind)
    }

    fn meta(&self) -> &ObjectMeta {
        &self.metadata
    }

    fn meta_mut(&mut self) -> &mut ObjectMeta {
        &mut self.metadata
    }
}

/// Decodes the identity and skips all other metadata. The `managedFields` of one pod can take 30 MB when decoded.
fn identity<'de, D: Deserializer<'de>>(deserializer: D) -> Result<ObjectMeta, D::Error> {
    #[derive(Deserialize)]
    #[serde(rename_all = "camelCase")]
    struct Identity {
        namespace: Option<String>,
        name: Option<String>,
        uid: Option<String>,
        resource_version: Option<String>,
    }
    let Identity { namespace, name, uid, resource_version } = Identity::deserialize(deserializer)?;
    Ok(ObjectMeta { namespace, name, uid, resource_version, ..ObjectMeta::default() })
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn only_the_identity_in_the_metadata_of_a_pod_is_decoded() {
        let identity = json!({"namespace": "n", "name": "p", "uid": "u", "resourceVersion": "7"});
        let mut pod = json!({"metadata": identity});
        pod["metadata"]["labels"] = json!({"a": "b"});
        pod["metadata"]["managedFields"] = json!([{"fieldsV1": {"f:spec": {}}}]);
        let decoded: PodAddresses = serde_json::from_value(pod).unwrap();
        assert_eq!(json!(decoded.metadata), identity);
    }
}
