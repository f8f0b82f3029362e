//! Descriptions of the built-in types and their fields, for `kubectl explain`. They are read from the crate `k8s-openapi` when
//! the first document is generated.

use api_machinery::value;
use k8s_openapi::schemars::SchemaGenerator;
use serde_json::{Map, Value};
use std::collections::HashMap;
use std::sync::LazyLock;

/// By the OpenAPI name of the type.
static DESCRIPTIONS: LazyLock<HashMap<String, Descriptions>> =
    LazyLock::new(|| documented().into_iter().map(|(name, schema)| (name, Descriptions::of(&schema))).collect());

/// The descriptions of one type.
struct Descriptions {
    own: Option<String>,
    fields: Vec<(String, String)>,
}

/// Adds descriptions to the `components.schemas` of a document.
pub(super) fn add(schemas: &mut Value) {
    for (name, schema) in schemas.as_object_mut().into_iter().flatten() {
        let Some(Descriptions { own, fields }) = DESCRIPTIONS.get(name) else { continue };
        if let Some(text) = own {
            schema["description"] = text.as_str().into();
        }
        for (name, text) in fields {
            if let Some(field) = value::get_mut(schema, &["properties", name]) {
                field["description"] = text.as_str().into();
            }
        }
    }
}

/// The description of `apiVersion`, `kind` or `metadata` in any object or list.
pub(super) fn of_common_field(name: &str, is_list: bool) -> &'static str {
    let example = if is_list { "io.k8s.apimachinery.pkg.apis.meta.v1.Status" } else { "io.k8s.api.core.v1.Pod" };
    DESCRIPTIONS[example].fields.iter().find(|(own, _)| own == name).map_or("", |(_, text)| text)
}

impl Descriptions {
    fn of(schema: &Value) -> Self {
        let text = |schema: &Value| schema["description"].as_str().map(String::from);
        let fields = schema["properties"].as_object().into_iter().flatten();
        Self {
            own: text(schema),
            fields: fields.filter_map(|(name, field)| Some((name.clone(), text(field)?))).collect(),
        }
    }
}

/// The schemas of all kinds and of the types that they use.
fn documented() -> Map<String, Value> {
    let mut generator = SchemaGenerator::default();
    macro_rules! read {
        ($($($module:ident)::+ [$($kind:ident)+])+) => {$({
            use k8s_openapi::$($module)::+ as version;
            $(generator.subschema_for::<version::$kind>();)+
        })+};
    }
    read! {
        api::admissionregistration::v1 [MutatingAdmissionPolicy MutatingAdmissionPolicyBinding
            MutatingWebhookConfiguration ValidatingAdmissionPolicy ValidatingAdmissionPolicyBinding
            ValidatingWebhookConfiguration]
        api::admissionregistration::v1beta1 [MutatingAdmissionPolicy MutatingAdmissionPolicyBinding]
        api::apps::v1 [ControllerRevision DaemonSet Deployment ReplicaSet StatefulSet]
        api::authentication::v1 [SelfSubjectReview TokenRequest TokenReview]
        api::authorization::v1 [LocalSubjectAccessReview SelfSubjectAccessReview SelfSubjectRulesReview
            SubjectAccessReview]
        api::autoscaling::v1 [HorizontalPodAutoscaler Scale]
        api::autoscaling::v2 [HorizontalPodAutoscaler]
        api::batch::v1 [CronJob Job]
        api::certificates::v1 [CertificateSigningRequest ClusterTrustBundle PodCertificateRequest]
        api::certificates::v1beta1 [ClusterTrustBundle PodCertificateRequest]
        api::coordination::v1 [Lease]
        api::coordination::v1beta1 [LeaseCandidate]
        api::core::v1 [Binding ComponentStatus ConfigMap Endpoints Event LimitRange Namespace Node PersistentVolume
            PersistentVolumeClaim Pod PodTemplate ReplicationController ResourceQuota Secret Service ServiceAccount]
        api::discovery::v1 [EndpointSlice]
        api::events::v1 [Event]
        api::flowcontrol::v1 [FlowSchema PriorityLevelConfiguration]
        api::networking::v1 [IPAddress Ingress IngressClass NetworkPolicy ServiceCIDR]
        api::node::v1 [RuntimeClass]
        api::policy::v1 [Eviction PodDisruptionBudget]
        api::rbac::v1 [ClusterRole ClusterRoleBinding Role RoleBinding]
        api::resource::v1 [DeviceClass DeviceTaintRule ResourceClaim ResourceClaimTemplate ResourceSlice]
        api::resource::v1beta1 [DeviceClass ResourceClaim ResourceClaimTemplate ResourceSlice]
        api::resource::v1beta2 [DeviceClass DeviceTaintRule ResourceClaim ResourceClaimTemplate ResourceSlice]
        api::scheduling::v1 [PriorityClass]
        api::scheduling::v1beta1 [PodGroup Workload]
        api::storage::v1 [CSIDriver CSINode CSIStorageCapacity StorageClass VolumeAttachment VolumeAttributesClass]
        api::storagemigration::v1 [StorageVersionMigration]
        api::storagemigration::v1beta1 [StorageVersionMigration]
        apiextensions_apiserver::pkg::apis::apiextensions::v1 [CustomResourceDefinition]
        kube_aggregator::pkg::apis::apiregistration::v1 [APIService]
        apimachinery::pkg::apis::meta::v1 [DeleteOptions Status]
    }
    generator.take_definitions(false)
}

#[cfg(test)]
mod tests {
    use super::DESCRIPTIONS;
    use api_machinery::schema::Schema;

    #[test]
    fn every_kind_has_descriptions() {
        let all = crate::resources::TABLE.iter().map(|strategy| strategy.info());
        for info in all.filter(|info| info.group != crate::resources::metrics::GROUP) {
            let definition = Schema::built_in().kind(info.group, info.version, info.kind).unwrap();
            assert!(DESCRIPTIONS.contains_key(&*definition.name), "{}", definition.name);
        }
    }
}
