//! Informers that the controllers share.

use crate::{bootstrap_tokens, tokens};
use api_client::{Cached, Delta, Informer, InformerFactory};
use daemon::Supervisor;
use futures::future::BoxFuture;
use k8s_openapi::api::apps::v1::{ControllerRevision, DaemonSet, Deployment, ReplicaSet, StatefulSet};
use k8s_openapi::api::autoscaling::v2::HorizontalPodAutoscaler;
use k8s_openapi::api::batch::v1::{CronJob, Job};
use k8s_openapi::api::certificates::v1::{CertificateSigningRequest, ClusterTrustBundle, PodCertificateRequest};
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::{
    ConfigMap, Endpoints, Namespace, Node, PersistentVolume, PersistentVolumeClaim, Pod, ReplicationController,
    ResourceQuota, Secret, Service, ServiceAccount,
};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::api::networking::v1::{IPAddress, ServiceCIDR};
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use k8s_openapi::api::rbac::v1::ClusterRole;
use k8s_openapi::api::resource::v1::{DeviceTaintRule, ResourceClaim, ResourceClaimTemplate, ResourceSlice};
use k8s_openapi::api::storage::v1::{CSIDriver, StorageClass, VolumeAttachment, VolumeAttributesClass};
use k8s_openapi::api::storagemigration::v1::StorageVersionMigration;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::api::WatchParams;
use kube::core::ApiResource;
use kube::{Api, Client, Resource};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;

/// Namespace of the Leases of nodes.
pub(crate) const NODE_LEASES: &str = "kube-node-lease";
/// Name of the ConfigMap with the cluster CA in each namespace.
pub(crate) const ROOT_CA_CONFIG_MAP: &str = "kube-root-ca.crt";

pub(crate) type MetadataInformer = Informer<api_client::cached::Metadata>;

/// An informer, and the part of the term in which its kind is served.
type Running = (Arc<MetadataInformer>, Supervisor);

/// The full list of an informer of any kind. One object that cannot be decrypted keeps it from arriving.
pub(crate) trait FullList: Send + Sync {
    /// False before the list has arrived, and while the informer waits for a further one.
    fn is_current(&self) -> bool;
    fn arrival(&self) -> BoxFuture<'_, ()>;
}

impl<K: Cached> FullList for Informer<K> {
    fn is_current(&self) -> bool {
        Informer::is_current(self)
    }

    fn arrival(&self) -> BoxFuture<'_, ()> {
        Box::pin(self.synced())
    }
}

/// One informer per kind. Those with all objects of a kind are shared with the rest of the process.
pub struct Informers {
    pub deployments: Arc<Informer<Deployment>>,
    pub replica_sets: Arc<Informer<ReplicaSet>>,
    pub daemon_sets: Arc<Informer<DaemonSet>>,
    pub stateful_sets: Arc<Informer<StatefulSet>>,
    pub revisions: Arc<Informer<ControllerRevision>>,
    pub replication_controllers: Arc<Informer<ReplicationController>>,
    pub jobs: Arc<Informer<Job>>,
    pub cron_jobs: Arc<Informer<CronJob>>,
    pub budgets: Arc<Informer<PodDisruptionBudget>>,
    pub claims: Arc<Informer<PersistentVolumeClaim>>,
    pub volumes: Arc<Informer<PersistentVolume>>,
    pub volume_classes: Arc<Informer<VolumeAttributesClass>>,
    pub storage_classes: Arc<Informer<StorageClass>>,
    pub pods: Arc<Informer<Pod>>,
    pub quotas: Arc<Informer<ResourceQuota>>,
    pub services: Arc<Informer<Service>>,
    pub endpoints: Arc<Informer<Endpoints>>,
    pub endpoint_slices: Arc<Informer<EndpointSlice>>,
    pub namespaces: Arc<Informer<Namespace>>,
    pub nodes: Arc<Informer<Node>>,
    pub service_accounts: Arc<Informer<ServiceAccount>>,
    pub cluster_roles: Arc<Informer<ClusterRole>>,
    pub signing_requests: Arc<Informer<CertificateSigningRequest>>,
    pub pod_certificate_requests: Arc<Informer<PodCertificateRequest>>,
    pub service_cidrs: Arc<Informer<ServiceCIDR>>,
    pub ip_addresses: Arc<Informer<IPAddress>>,
    pub autoscalers: Arc<Informer<HorizontalPodAutoscaler>>,
    pub attachments: Arc<Informer<VolumeAttachment>>,
    pub csi_drivers: Arc<Informer<CSIDriver>>,
    pub trust_bundles: Arc<Informer<ClusterTrustBundle>>,
    pub migrations: Arc<Informer<StorageVersionMigration>>,
    pub resource_claims: Arc<Informer<ResourceClaim>>,
    pub claim_templates: Arc<Informer<ResourceClaimTemplate>>,
    pub resource_slices: Arc<Informer<ResourceSlice>>,
    pub taint_rules: Arc<Informer<DeviceTaintRule>>,
    /// Only Secrets with tokens of service accounts.
    pub token_secrets: Arc<Informer<Secret>>,
    /// Only Secrets with tokens of new nodes.
    pub bootstrap_secrets: Arc<Informer<Secret>>,
    /// Only the ConfigMap `kube-public/cluster-info`.
    pub cluster_info: Arc<Informer<ConfigMap>>,
    /// Only ConfigMaps with the name [`ROOT_CA_CONFIG_MAP`].
    pub root_ca_config_maps: Arc<Informer<ConfigMap>>,
    /// Only Leases of nodes.
    pub node_leases: Arc<Informer<Lease>>,
    /// The metadata of other kinds, by apiVersion and plural.
    metadata: Mutex<HashMap<(String, String), Running>>,
}

impl Informers {
    /// Starts the informers for a term. `client` reads the kinds of which only some objects are needed.
    pub fn start(factory: &InformerFactory, client: &Client, term: &Supervisor) -> Self {
        let fields = |selector: String| WatchParams::default().fields(&selector);
        let (named, tokens) =
            (fields(format!("metadata.name={ROOT_CA_CONFIG_MAP}")), fields(format!("type={}", tokens::plan::TYPE)));
        let bootstrap = fields(format!("type={}", bootstrap_tokens::TYPE));
        let (info_namespace, info) = bootstrap_tokens::CLUSTER_INFO;
        let info = fields(format!("metadata.name={info}"));
        Self {
            deployments: factory.informer(term),
            replica_sets: factory.informer(term),
            daemon_sets: factory.informer(term),
            stateful_sets: factory.informer(term),
            revisions: factory.informer(term),
            replication_controllers: factory.informer(term),
            jobs: factory.informer(term),
            cron_jobs: factory.informer(term),
            budgets: factory.informer(term),
            claims: factory.informer(term),
            volumes: factory.informer(term),
            volume_classes: factory.informer(term),
            storage_classes: factory.informer(term),
            pods: factory.informer(term),
            quotas: factory.informer(term),
            services: factory.informer(term),
            endpoints: factory.informer(term),
            endpoint_slices: factory.informer(term),
            namespaces: factory.informer(term),
            nodes: factory.informer(term),
            service_accounts: factory.informer(term),
            cluster_roles: factory.informer(term),
            signing_requests: factory.informer(term),
            pod_certificate_requests: factory.informer(term),
            service_cidrs: factory.informer(term),
            ip_addresses: factory.informer(term),
            autoscalers: factory.informer(term),
            attachments: factory.informer(term),
            csi_drivers: factory.informer(term),
            trust_bundles: factory.informer(term),
            migrations: factory.informer(term),
            resource_claims: factory.informer(term),
            claim_templates: factory.informer(term),
            resource_slices: factory.informer(term),
            taint_rules: factory.informer(term),
            token_secrets: Informer::start(Api::all(client.clone()), tokens, term),
            bootstrap_secrets: Informer::start(
                Api::namespaced(client.clone(), bootstrap_tokens::NAMESPACE),
                bootstrap,
                term,
            ),
            cluster_info: Informer::start(Api::namespaced(client.clone(), info_namespace), info, term),
            root_ca_config_maps: Informer::start(Api::all(client.clone()), named, term),
            node_leases: Informer::start(Api::namespaced(client.clone(), NODE_LEASES), WatchParams::default(), term),
            metadata: Mutex::default(),
        }
    }

    /// Calls `handler` with the metadata of each object of a kind, now and after each change, and with true if the object was
    /// deleted. Returns the first list of the informer, or `None` if there is no informer with all objects of the kind.
    pub(crate) fn on_metadata(
        &self,
        kind: &ApiResource,
        handler: impl Fn(&ObjectMeta, bool) + Send + 'static,
    ) -> Option<Arc<dyn FullList>> {
        macro_rules! find {
            ($($informer:ident)*) => {
                $(if is_kind(&self.$informer, kind) {
                    on_metadata(&self.$informer, handler);
                    let list: Arc<dyn FullList> = self.$informer.clone();
                    return Some(list);
                })*
            };
        }
        find!(deployments replica_sets daemon_sets stateful_sets revisions replication_controllers jobs cron_jobs budgets
            claims volumes volume_classes storage_classes pods quotas services
            endpoints endpoint_slices namespaces nodes service_accounts cluster_roles signing_requests
            pod_certificate_requests service_cidrs ip_addresses autoscalers attachments csi_drivers trust_bundles
            migrations resource_claims claim_templates resource_slices taint_rules);
        None
    }

    /// The informer with the metadata of a kind for which [`Self::on_metadata`] returns `None`. The first caller starts it.
    pub(crate) fn metadata(&self, client: &Client, kind: &ApiResource, term: &Supervisor) -> Arc<MetadataInformer> {
        let mut informers = self.metadata.lock();
        let (informer, _) = informers.entry((kind.api_version.clone(), kind.plural.clone())).or_insert_with(|| {
            let served = term.child();
            (Informer::start(Api::all_with(client.clone(), kind), WatchParams::default(), &served), served)
        });
        Arc::clone(informer)
    }

    /// Ends the informer of a kind that is no longer served in this version, or no longer preferred in it.
    pub(crate) fn stop_metadata(&self, kind: &ApiResource) {
        if let Some((_, served)) = self.metadata.lock().remove(&(kind.api_version.clone(), kind.plural.clone())) {
            served.shut_down();
        }
    }

    /// Creates informers without watches, for tests that apply events themselves.
    #[cfg(test)]
    pub(crate) fn detached() -> Self {
        Self {
            deployments: Informer::detached(),
            replica_sets: Informer::detached(),
            daemon_sets: Informer::detached(),
            stateful_sets: Informer::detached(),
            revisions: Informer::detached(),
            replication_controllers: Informer::detached(),
            jobs: Informer::detached(),
            cron_jobs: Informer::detached(),
            budgets: Informer::detached(),
            claims: Informer::detached(),
            volumes: Informer::detached(),
            volume_classes: Informer::detached(),
            storage_classes: Informer::detached(),
            pods: Informer::detached(),
            quotas: Informer::detached(),
            services: Informer::detached(),
            endpoints: Informer::detached(),
            endpoint_slices: Informer::detached(),
            namespaces: Informer::detached(),
            nodes: Informer::detached(),
            service_accounts: Informer::detached(),
            cluster_roles: Informer::detached(),
            signing_requests: Informer::detached(),
            pod_certificate_requests: Informer::detached(),
            service_cidrs: Informer::detached(),
            ip_addresses: Informer::detached(),
            autoscalers: Informer::detached(),
            attachments: Informer::detached(),
            csi_drivers: Informer::detached(),
            trust_bundles: Informer::detached(),
            migrations: Informer::detached(),
            resource_claims: Informer::detached(),
            claim_templates: Informer::detached(),
            resource_slices: Informer::detached(),
            taint_rules: Informer::detached(),
            token_secrets: Informer::detached(),
            bootstrap_secrets: Informer::detached(),
            cluster_info: Informer::detached(),
            root_ca_config_maps: Informer::detached(),
            node_leases: Informer::detached(),
            metadata: Mutex::default(),
        }
    }
}

fn is_kind<K: Resource<DynamicType = ()>>(_: &Informer<K>, kind: &ApiResource) -> bool {
    K::api_version(&()) == kind.api_version && K::kind(&()) == kind.kind
}

/// Calls `handler` as described at [`Informers::on_metadata`].
pub(crate) fn on_metadata<K: Cached>(informer: &Informer<K>, handler: impl Fn(&ObjectMeta, bool) + Send + 'static) {
    informer.on_change(move |delta| handler(delta.object().meta(), matches!(delta, Delta::Deleted(_))));
}
