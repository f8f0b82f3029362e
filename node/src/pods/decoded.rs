//! Decodes the pods of the node one by one, so that a pod that does not fit its type does not fail the list or the watch.
//!
//! kube-apiserver accepts more than the types of k8s-openapi can hold, for example a time on the last day of the year 9999.

use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::Resource;
use serde::de::IgnoredAny;
use serde::{Deserialize, Deserializer};
use serde_json::{Map, Value};
use std::borrow::Cow;

#[derive(Clone, Debug)]
pub(crate) struct Decoded {
    pub(crate) pod: Pod,
    /// False if the pod could not be decoded. It then has only its name, namespace, UID and resourceVersion.
    pub(crate) is_complete: bool,
}

impl Decoded {
    pub(crate) fn into_complete(self) -> Option<Pod> {
        self.is_complete.then_some(self.pod)
    }
}

/// The parts of a pod that the agent reads.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Parts {
    metadata: Metadata,
    spec: Value,
    status: Value,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Metadata {
    /// The agent does not need them, and users can write any time and any depth into those of a running pod.
    #[serde(rename = "managedFields")]
    _managed_fields: IgnoredAny,
    #[serde(flatten)]
    rest: Map<String, Value>,
}

impl<'de> Deserialize<'de> for Decoded {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let Parts { metadata, spec, status } = Parts::deserialize(deserializer)?;
        let [name, namespace, uid, resource_version] = ["name", "namespace", "uid", "resourceVersion"]
            .map(|key| metadata.rest.get(key).and_then(Value::as_str).map(str::to_owned));
        let object = Value::from_iter([("metadata", Value::Object(metadata.rest)), ("spec", spec), ("status", status)]);
        Ok(match serde_json::from_value(object) {
            Ok(pod) => Self { pod, is_complete: true },
            Err(error) => {
                tracing::error!(namespace, pod = name, %error, "failed to decode a pod");
                let metadata = ObjectMeta { name, namespace, uid, resource_version, ..ObjectMeta::default() };
                Self { pod: Pod { metadata, ..Pod::default() }, is_complete: false }
            }
        })
    }
}

impl Resource for Decoded {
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
        &self.pod.metadata
    }

    fn meta_mut(&mut self) -> &mut ObjectMeta {
        &mut self.pod.metadata
    }
}
