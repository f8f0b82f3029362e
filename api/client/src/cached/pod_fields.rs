//! Decodes the fields of a pod that informers keep. [`super::Cached::trim`] then removes more, depending on the values.
//!
//! Only watch events are decoded here; the items of lists are decoded completely. A field that `trim` keeps must be listed here.

use super::in_place::{Object, fields, list, object, optional, optional_list, skip};
use k8s_openapi::api::core::v1::{
    AWSElasticBlockStoreVolumeSource, Container, EphemeralVolumeSource, GCEPersistentDiskVolumeSource,
    ISCSIVolumeSource, ImageVolumeSource, PersistentVolumeClaimVolumeSource, Pod, PodSpec, PodStatus, Volume,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde::de::{DeserializeSeed, MapAccess};
use serde::{Deserialize, Deserializer};
use std::sync::Arc;

/// A pod without the fields that no controller reads.
pub(super) struct PartialPod(pub(super) Arc<Pod>);

impl<'de> Deserialize<'de> for PartialPod {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let mut pod = Arc::<Pod>::default();
        Object(&mut pod, Arc::make_mut).deserialize(deserializer)?;
        Ok(Self(pod))
    }
}

fields!(Pod {
    "metadata" => metadata with object,
    "spec" => spec with optional,
    "status" => status with optional,
});

fields!(ObjectMeta {
    "annotations" => annotations,
    "creationTimestamp" => creation_timestamp,
    "deletionGracePeriodSeconds" => deletion_grace_period_seconds,
    "deletionTimestamp" => deletion_timestamp,
    "finalizers" => finalizers,
    "generateName" => generate_name,
    "generation" => generation,
    "labels" => labels,
    "managedFields" => managed_fields with skip,
    "name" => name,
    "namespace" => namespace,
    "ownerReferences" => owner_references,
    "resourceVersion" => resource_version,
    "selfLink" => self_link,
    "uid" => uid,
});

fields!(PodSpec {
    "activeDeadlineSeconds" => active_deadline_seconds,
    "affinity" => affinity,
    "automountServiceAccountToken" => automount_service_account_token,
    "containers" => containers with list,
    "dnsConfig" => dns_config,
    "dnsPolicy" => dns_policy,
    "enableServiceLinks" => enable_service_links,
    "ephemeralContainers" => ephemeral_containers with skip,
    "evictionResponders" => eviction_responders,
    "hostAliases" => host_aliases,
    "hostIPC" => host_ipc,
    "hostNetwork" => host_network,
    "hostPID" => host_pid,
    "hostUsers" => host_users,
    "hostname" => hostname,
    "hostnameOverride" => hostname_override,
    "imagePullSecrets" => image_pull_secrets,
    "initContainers" => init_containers with optional_list,
    "nodeName" => node_name,
    "nodeSelector" => node_selector,
    "os" => os,
    "overhead" => overhead,
    "preemptionPolicy" => preemption_policy,
    "priority" => priority,
    "priorityClassName" => priority_class_name,
    "readinessGates" => readiness_gates,
    "resourceClaims" => resource_claims,
    "resources" => resources,
    "restartPolicy" => restart_policy,
    "runtimeClassName" => runtime_class_name,
    "schedulerName" => scheduler_name,
    "schedulingGates" => scheduling_gates,
    "schedulingGroup" => scheduling_group,
    "securityContext" => security_context,
    "serviceAccount" => service_account,
    "serviceAccountName" => service_account_name,
    "setHostnameAsFQDN" => set_hostname_as_fqdn,
    "shareProcessNamespace" => share_process_namespace,
    "subdomain" => subdomain,
    "terminationGracePeriodSeconds" => termination_grace_period_seconds,
    "tolerations" => tolerations,
    "topologySpreadConstraints" => topology_spread_constraints,
    "volumes" => volumes with restricting_volumes,
});

fields!(Container {
    "image" => image,
    "name" => name,
    "ports" => ports,
    "resources" => resources,
    "restartPolicy" => restart_policy,
    "restartPolicyRules" => restart_policy_rules,
    ..
});

fields!(PodStatus {
    "allocatedResources" => allocated_resources,
    "conditions" => conditions,
    "containerStatuses" => container_statuses,
    "initContainerStatuses" => init_container_statuses,
    "nominatedNodeName" => nominated_node_name,
    "phase" => phase,
    "podIP" => pod_ip,
    "podIPs" => pod_ips,
    "reason" => reason,
    "resourceClaimStatuses" => resource_claim_statuses,
    "startTime" => start_time,
    ..
});

/// A volume with only the sources that affect the selection of a node: claims, images, and the disks of [`crate::volumes::inline_disk`].
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct PartialVolume {
    name: String,
    aws_elastic_block_store: Option<Box<AWSElasticBlockStoreVolumeSource>>,
    ephemeral: Option<Box<EphemeralVolumeSource>>,
    gce_persistent_disk: Option<Box<GCEPersistentDiskVolumeSource>>,
    image: Option<Box<ImageVolumeSource>>,
    iscsi: Option<Box<ISCSIVolumeSource>>,
    persistent_volume_claim: Option<PersistentVolumeClaimVolumeSource>,
}

impl PartialVolume {
    fn has_source(&self) -> bool {
        self.aws_elastic_block_store.is_some()
            || self.ephemeral.is_some()
            || self.gce_persistent_disk.is_some()
            || self.image.is_some()
            || self.iscsi.is_some()
            || self.persistent_volume_claim.is_some()
    }

    fn into_volume(self) -> Volume {
        Volume {
            name: self.name,
            aws_elastic_block_store: self.aws_elastic_block_store.map(|source| *source),
            ephemeral: self.ephemeral.map(|source| *source),
            gce_persistent_disk: self.gce_persistent_disk.map(|source| *source),
            image: self.image.map(|source| *source),
            iscsi: self.iscsi.map(|source| *source),
            persistent_volume_claim: self.persistent_volume_claim,
            ..Volume::default()
        }
    }
}

fn restricting_volumes<'de, A: MapAccess<'de>>(field: &mut Option<Vec<Volume>>, json: &mut A) -> Result<(), A::Error> {
    let all: Option<Vec<PartialVolume>> = json.next_value()?;
    *field = all.map(|all| all.into_iter().filter(PartialVolume::has_source).map(PartialVolume::into_volume).collect());
    Ok(())
}
