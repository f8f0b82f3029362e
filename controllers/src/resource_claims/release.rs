//! Removes ended pods from a claim, releases its devices after the last one, and deletes generated claims.

use super::{Controller, POD_CLAIM_NAME, is_done};
use crate::objects::{annotation, controller_of, delete_exactly, has_finalizer, is_terminating, uid};
use api_client::Key;
use api_client::cached::unpack_claim;
use api_client::devices::{FINALIZER, allocation, consumers};
use api_client::errors::none_if_invalid_name;
use api_client::worker::Next;
use k8s_openapi::api::core::v1::Pod;
use kube::api::PostParams;
use kube::{Api, ResourceExt};
use std::sync::Arc;

impl Controller {
    pub(super) async fn sync_claim(self: Arc<Self>, key: Key) -> Result<Next, kube::Error> {
        let Some(known) = self.informers.resource_claims.index().get(&key) else { return Ok(Next::Wait) };
        let mut users = Vec::new();
        for consumer in consumers(&known) {
            let is_pod = consumer.api_group.as_deref().unwrap_or_default().is_empty() && consumer.resource == "pods";
            if !is_pod || !self.has_ended(&key.namespace, &consumer.name, &consumer.uid).await? {
                users.push(consumer.clone());
            }
        }
        let (is_unused, has_lost_users) = (users.is_empty(), users.len() < consumers(&known).len());
        // The scheduler adds the finalizer before it allocates, so a claim without users may be about to get one.
        let releases = is_unused
            && (has_lost_users || is_terminating(&known.metadata))
            && has_finalizer(&known.metadata, FINALIZER);
        let (api, mut claim) = (self.claims(&key), known.as_ref().clone());
        if has_lost_users || releases {
            unpack_claim(&mut claim);
        }
        if has_lost_users || releases && allocation(&claim).is_some() {
            let status = claim.status.get_or_insert_default();
            status.reserved_for = Some(users);
            if releases {
                (status.allocation, status.devices) = (None, None);
            }
            claim = api.replace_status(&key.name, &PostParams::default(), &claim).await?;
        }
        if releases {
            claim.finalizers_mut().retain(|finalizer| finalizer != FINALIZER);
            api.replace(&key.name, &PostParams::default(), &claim).await?;
        }
        let is_generated = annotation(&claim.metadata, POD_CLAIM_NAME).is_some();
        if is_unused
            && is_generated
            && !is_terminating(&claim.metadata)
            && let Some(owner) =
                controller_of(&claim.metadata).filter(|owner| owner.api_version == "v1" && owner.kind == "Pod")
            && let Some(pod) = self.informers.pods.index().get(&Key::new(&key.namespace, &owner.name))
            && uid(&pod.metadata) == owner.uid
            && is_done(&pod)
        {
            // The garbage collector deletes the claims of pods that are gone.
            delete_exactly(&api, &claim.metadata).await?;
        }
        Ok(Next::Wait)
    }

    async fn has_ended(&self, namespace: &str, name: &str, pod_uid: &str) -> Result<bool, kube::Error> {
        let is_same = |pod: &Pod| uid(&pod.metadata) == pod_uid;
        if let Some(pod) = self.informers.pods.index().get(&Key::new(namespace, name)).filter(|pod| is_same(pod)) {
            return Ok(is_done(&pod));
        }
        // The informer may not show a new pod yet.
        let live = Api::<Pod>::namespaced(self.client.clone(), namespace).get_opt(name).await;
        Ok(!none_if_invalid_name(live)?.as_ref().is_some_and(is_same))
    }
}
