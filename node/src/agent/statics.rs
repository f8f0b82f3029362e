//! Starts and stops the workers of static pods, and connects them with their mirror pods.

use super::Pods;
use crate::pods::observed::uid;
use crate::static_pods::mirror::{self, View};
use crate::static_pods::{Files, is_static, key};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{OwnerReference, Time};
use kube::Resource;
use node_cri::SandboxStatus;
use std::collections::BTreeSet;
use std::sync::Arc;
use tokio::sync::watch;

#[derive(Default)]
pub(super) struct Statics {
    files: Files,
    pub(super) view: watch::Sender<View>,
}

impl Statics {
    /// Returns a check for the UIDs of pods that must be kept because their manifests may be unreadable. It excludes the old versions
    /// of readable manifests, which would run beside the new ones.
    pub(super) fn unread_pods<'a>(&'a self, sandboxes: &[SandboxStatus]) -> impl Fn(&str) -> bool + use<'a> {
        let view = self.view.borrow();
        let has_manifest = |one: &&SandboxStatus| view.pods.iter().any(|pod| key(pod) == (&*one.namespace, &*one.name));
        let readable: BTreeSet<String> = sandboxes.iter().filter(has_manifest).map(|one| one.uid.clone()).collect();
        move |uid| self.files.may_be_unread(uid) && !readable.contains(uid)
    }
}

impl Pods {
    /// Makes the workers follow the manifests. A changed pod starts after its old version has stopped, since both use the
    /// same ports and files.
    pub(super) fn sync_static_pods(&mut self) {
        let options = Arc::clone(&self.shared.options);
        let Some(path) = options.real.as_ref().and_then(|real| real.kubelet.static_pod_path.as_ref()) else { return };
        let wanted = self.statics.files.scan(path, &options.node_name);
        self.forget(|_, handle| handle.pod.is_closed() && is_static(&handle.pod.borrow()));
        let present = self.workers.keys().filter_map(|uid| self.shared.roster.get(uid)).map(|entry| entry.pod);
        let present: Vec<Arc<Pod>> = present.filter(|pod| is_static(pod)).collect();
        for old in present.iter().filter(|old| old.metadata.deletion_timestamp.is_none()) {
            if !wanted.iter().any(|pod| uid(pod) == uid(old)) {
                let mut deleted = Pod::clone(old);
                deleted.metadata.deletion_timestamp = Some(Time(Timestamp::now()));
                self.apply(deleted);
            }
        }
        for new in wanted.iter().filter(|new| !present.iter().any(|old| key(old) == key(new))) {
            // A restored manifest has its old UID. If the pod must wait, the next scan tries again.
            if self.orphans.as_ref().is_none_or(|orphans| orphans.cancel_removal(uid(new))) {
                self.apply(Pod::clone(new));
            }
        }
        // A node that registers again has a new UID. The first owner is set only with the list of mirror pods.
        let owner = self.mirror_owner().filter(|_| self.statics.view.borrow().owner.is_some());
        self.change_view(|view| (view.pods, view.owner) = (wanted, owner));
    }

    /// Changes the list of mirror pods after an event of the watch.
    pub(super) fn change_mirrors(&self, change: impl FnOnce(&mut Vec<Arc<Pod>>)) {
        self.change_view(|view| {
            view.owner = self.mirror_owner();
            change(&mut view.mirrors);
        });
    }

    fn mirror_owner(&self) -> Option<OwnerReference> {
        let owner = self.node.as_ref()?.borrow().as_ref()?.controller_owner_ref(&())?;
        // Nodes are not allowed to set `blockOwnerDeletion`.
        Some(OwnerReference { block_owner_deletion: None, ..owner })
    }

    fn change_view(&self, change: impl FnOnce(&mut View)) {
        self.statics.view.send_modify(change);
        let view = self.statics.view.borrow();
        for pod in &view.pods {
            self.shared.roster.set_mirror(uid(pod), view.mirrors.iter().find(|mirror| mirror::shows(mirror, pod)));
        }
    }
}
