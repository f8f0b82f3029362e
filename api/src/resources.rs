//! Kinds that this server provides. Each defines its defaults, validation, selectable fields and table columns.
//!
//! Each kind is one [`Strategy`](crate::registry::Strategy), stateless, over `serde_json::Value`. This module does not
//! depend on HTTP or on the storage of objects. Kinds that need other objects (such as the cluster IPs of services, or the
//! permissions of roles) use the hooks of the registry. Field paths and error messages are those of kube-apiserver, because
//! clients and users match on them.
//!
//! `api/ARCHITECTURE.md` lists the steps for adding a kind. Use [`value`] to read fields and set defaults, [`check`] for shared
//! validation rules, [`lifecycle`] for generations and [`cells`] for table columns. A kind with a pod template uses [`pod_spec`].
//!
//! Schemas come from the generated table of `api-machinery`; routes, discovery and OpenAPI are derived from each `KindInfo`.

pub mod admissionregistration;
pub mod apiextensions;
pub mod apiregistration;
pub mod apps;
pub mod authentication;
pub mod authorization;
pub mod autoscaling;
pub mod batch;
pub mod certificates;
pub mod coordination;
pub mod core;
pub mod discovery;
pub mod events;
pub mod flowcontrol;
pub mod metrics;
pub mod networking;
pub mod node;
pub mod policy;
pub mod rbac;
pub mod resource;
pub mod scheduling;
pub mod storage;
pub mod storagemigration;

mod beta;
pub(crate) mod cells;
pub(crate) mod check;
mod create_only;
pub(crate) mod lifecycle;
mod pod_spec;
pub(crate) mod value;

#[cfg(test)]
mod testing;

use crate::registry::Strategy;

/// Built-in groups in which kube-apiserver accepts finalizers without a `/`, as it does for custom resources.
pub(crate) const GROUPS_WITH_PLAIN_FINALIZERS: &[&str] = &[
    "admissionregistration.k8s.io",
    "apiextensions.k8s.io",
    "apiregistration.k8s.io",
    "coordination.k8s.io",
    "node.k8s.io",
    "policy",
];

/// All built-in kinds: by group, then by resource.
pub static TABLE: &[&dyn Strategy] = &[
    &core::binding::BINDING,
    &core::component_status::ComponentStatus,
    &core::config_map::ConfigMap,
    &core::endpoints::Endpoints,
    &core::event::Event,
    &core::limit_range::LimitRange,
    &core::namespace::Namespace,
    &core::node::Node,
    &core::persistent_volume_claim::PersistentVolumeClaim,
    &core::persistent_volume::PersistentVolume,
    &core::pod::Pod,
    &core::pod_template::PodTemplate,
    &core::replication_controller::ReplicationController,
    &core::resource_quota::ResourceQuota,
    &core::secret::Secret,
    &core::service_account::ServiceAccount,
    &core::service::Service,
    &admissionregistration::mutating_policy::MutatingAdmissionPolicy,
    &admissionregistration::binding::MUTATING,
    &admissionregistration::webhooks::MUTATING,
    &admissionregistration::validating_policy::ValidatingAdmissionPolicy,
    &admissionregistration::binding::VALIDATING,
    &admissionregistration::webhooks::VALIDATING,
    &apiextensions::CustomResourceDefinition,
    &apiregistration::api_service::ApiService,
    &apps::controller_revision::ControllerRevision,
    &apps::daemon_set::DaemonSet,
    &apps::deployment::Deployment,
    &apps::replica_set::ReplicaSet,
    &apps::stateful_set::StatefulSet,
    &authentication::SELF_SUBJECT_REVIEW,
    &authentication::TOKEN_REVIEW,
    &authorization::LOCAL_SUBJECT_ACCESS_REVIEW,
    &authorization::SELF_SUBJECT_ACCESS_REVIEW,
    &authorization::SELF_SUBJECT_RULES_REVIEW,
    &authorization::SUBJECT_ACCESS_REVIEW,
    &autoscaling::v2::HorizontalPodAutoscaler,
    &autoscaling::v1::HorizontalPodAutoscaler,
    &batch::cron_job::CronJob,
    &batch::job::Job,
    &certificates::request::CertificateSigningRequest,
    &certificates::trust_bundle::ClusterTrustBundle,
    &certificates::pod_request::PodCertificateRequest,
    &coordination::lease::Lease,
    &discovery::endpoint_slice::EndpointSlice,
    &events::event::Event,
    &flowcontrol::flow_schema::FlowSchema,
    &flowcontrol::priority_level::PriorityLevelConfiguration,
    &metrics::NODES,
    &metrics::PODS,
    &metrics::BETA_NODES,
    &metrics::BETA_PODS,
    &networking::ingress_class::IngressClass,
    &networking::ingress::Ingress,
    &networking::ip_address::IpAddress,
    &networking::network_policy::NetworkPolicy,
    &networking::service_cidr::ServiceCidr,
    &node::runtime_class::RuntimeClass,
    &policy::pod_disruption_budget::PodDisruptionBudget,
    &rbac::binding::CLUSTER_ROLE_BINDING,
    &rbac::cluster_role::ClusterRole,
    &rbac::binding::ROLE_BINDING,
    &rbac::role::Role,
    &resource::device_class::DeviceClass,
    &resource::taint_rule::DeviceTaintRule,
    &resource::claim::ResourceClaim,
    &resource::claim_template::ResourceClaimTemplate,
    &resource::slice::ResourceSlice,
    &scheduling::priority_class::PriorityClass,
    &storage::csi_driver::CsiDriver,
    &storage::csi_node::CsiNode,
    &storage::csi_storage_capacity::CsiStorageCapacity,
    &storage::storage_class::StorageClass,
    &storage::volume_attachment::VolumeAttachment,
    &storage::volume_attributes_class::VolumeAttributesClass,
    &storagemigration::migration::StorageVersionMigration,
    // Switched off by default.
    &beta::MUTATING_POLICY,
    &beta::MUTATING_BINDING,
    &beta::TRUST_BUNDLE,
    &beta::POD_REQUEST,
    &beta::MIGRATION,
    &beta::DEVICE_CLASS_1,
    &beta::DEVICE_CLASS_2,
    &beta::CLAIM_1,
    &beta::CLAIM_2,
    &beta::CLAIM_TEMPLATE_1,
    &beta::CLAIM_TEMPLATE_2,
    &beta::SLICE_1,
    &beta::SLICE_2,
    &beta::TAINT_RULE,
    &coordination::lease_candidate::LeaseCandidate,
    &scheduling::pod_group::PodGroup,
    &scheduling::workload::Workload,
];

#[cfg(test)]
mod tests {
    use super::TABLE;
    use std::collections::BTreeSet;

    #[test]
    fn every_kind_has_one_place_in_the_table() {
        let mut paths = BTreeSet::new();
        for kind in TABLE {
            let info = kind.info();
            assert!(paths.insert((info.group, info.version, info.resource)), "{} is there twice", info.kind);
            assert_eq!(info.singular, info.kind.to_lowercase());
        }
    }

    // proves: AM-13
    #[test]
    fn every_field_label_has_a_value() {
        for kind in TABLE {
            let fields = kind.fields(&serde_json::json!({}));
            let labels: Vec<&str> = fields.iter().map(|(label, _)| *label).collect();
            assert_eq!(labels, kind.field_labels(), "{}", kind.info().kind);
            assert!(kind.indexed_fields().iter().all(|label| labels.contains(label)));
        }
    }

    // proves: AM-30
    #[test]
    fn every_kind_fills_each_of_its_columns() {
        for kind in TABLE {
            let row = kind.row(&serde_json::json!({"metadata": {"name": "a"}}), jiff::Timestamp::UNIX_EPOCH);
            assert_eq!(row.len(), kind.columns().len(), "{}", kind.info().kind);
        }
    }
}
