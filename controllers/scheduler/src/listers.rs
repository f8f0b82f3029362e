//! Informers from which the plugins read.

use crate::framework::ClusterEvent;
use api_client::{Cached, Delta, Informer, InformerFactory, Key};
use daemon::Supervisor;
use k8s_openapi::api::apps::v1::{ReplicaSet, StatefulSet};
use k8s_openapi::api::core::v1::{
    Namespace, Node, PersistentVolume, PersistentVolumeClaim, Pod, ReplicationController, Service,
};
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use k8s_openapi::api::resource::v1::{DeviceClass, DeviceTaintRule, ResourceClaim, ResourceSlice};
use k8s_openapi::api::scheduling::v1beta1::PodGroup;
use k8s_openapi::api::storage::v1::{CSIDriver, CSINode, CSIStorageCapacity, StorageClass, VolumeAttachment};
use std::sync::Arc;

macro_rules! listers {
    ($($field:ident: $kind:ty,)*) => {
        pub struct Listers {
            $(pub $field: Arc<Informer<$kind>>,)*
        }

        impl Listers {
            /// Starts the informers and waits for their first lists.
            pub(crate) async fn start(factory: &InformerFactory, term: &Supervisor) -> Self {
                let listers = Self { $($field: factory.informer(term),)* };
                $(listers.$field.synced().await;)*
                listers
            }

            #[cfg(test)]
            pub(crate) fn detached() -> Self {
                Self { $($field: Informer::detached(),)* }
            }
        }
    };
}

listers! {
    nodes: Node,
    pods: Pod,
    namespaces: Namespace,
    services: Service,
    replica_sets: ReplicaSet,
    replication_controllers: ReplicationController,
    stateful_sets: StatefulSet,
    budgets: PodDisruptionBudget,
    claims: PersistentVolumeClaim,
    volumes: PersistentVolume,
    classes: StorageClass,
    csi_nodes: CSINode,
    csi_drivers: CSIDriver,
    capacities: CSIStorageCapacity,
    attachments: VolumeAttachment,
    resource_claims: ResourceClaim,
    resource_slices: ResourceSlice,
    device_classes: DeviceClass,
    taint_rules: DeviceTaintRule,
    pod_groups: PodGroup,
}

type Handler = Arc<dyn Fn(&ClusterEvent) + Send + Sync>;

impl Listers {
    /// True if the pod was deleted or replaced, or is terminating.
    pub(crate) fn is_deleted(&self, pod: &Pod) -> bool {
        let live = self.pods.index().get(&Key::of(pod));
        live.is_none_or(|live| live.metadata.uid != pod.metadata.uid || live.metadata.deletion_timestamp.is_some())
    }

    /// Reports the changes that may help waiting pods, except for those of nodes and pods.
    pub(crate) fn on_event(&self, handler: &Handler) {
        forward(&self.resource_claims, handler, |_| ClusterEvent::Devices);
        forward(&self.resource_slices, handler, |_| ClusterEvent::Devices);
        forward(&self.device_classes, handler, |_| ClusterEvent::Devices);
        forward(&self.taint_rules, handler, |_| ClusterEvent::Devices);
        forward(&self.claims, handler, |delta| ClusterEvent::Storage(Some(Key::of(delta.object().as_ref()))));
        forward(&self.volumes, handler, |_| ClusterEvent::Storage(None));
        forward(&self.classes, handler, |_| ClusterEvent::Storage(None));
        forward(&self.csi_nodes, handler, |_| ClusterEvent::Storage(None));
        forward(&self.csi_drivers, handler, |_| ClusterEvent::Storage(None));
        forward(&self.capacities, handler, |_| ClusterEvent::Storage(None));
        forward(&self.attachments, handler, |_| ClusterEvent::Storage(None));
        let handler = Arc::clone(handler);
        self.namespaces.on_change(move |delta| {
            if let [Some(old), Some(new)] = delta.states()
                && old.metadata.labels != new.metadata.labels
            {
                handler(&ClusterEvent::NamespaceLabels);
            }
        });
    }
}

fn forward<K: Cached>(informer: &Informer<K>, handler: &Handler, event: fn(&Delta<K>) -> ClusterEvent) {
    let handler = Arc::clone(handler);
    informer.on_change(move |delta| handler(&event(delta)));
}
