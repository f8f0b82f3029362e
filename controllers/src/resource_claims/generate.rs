//! Creates the claims of a pod, and reserves claims for pods that were bound without the scheduler.

use super::{Controller, POD_CLAIM_NAME, is_done};
use crate::objects::{annotation, controller_reference, error_message, is_terminating, name, node_name, uid};
use api_client::Key;
use api_client::cached::unpack_claim;
use api_client::devices::{CLAIMS_MAX, ClaimName, allocation, claims_of_pod, consumer, is_reserved_for};
use api_client::events::Level;
use api_client::worker::Next;
use k8s_openapi::api::core::v1::{Pod, PodResourceClaim};
use k8s_openapi::api::resource::v1::ResourceClaim;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::Api;
use kube::api::{Patch, PatchParams, PostParams};
use serde_json::json;
use std::collections::HashMap;
use std::sync::Arc;

/// Longest prefix of a claim's name. The server would shorten longer ones at the end, and drop the name of the entry.
const PREFIX_BYTES_MAX: usize = 57;
/// Reason of events.
const CREATION_FAILED: &str = "FailedResourceClaimCreation";

impl Controller {
    pub(super) async fn sync_pod(self: Arc<Self>, key: Key) -> Result<Next, kube::Error> {
        if !self.writes.are_seen(&key) {
            return Ok(Next::Retry);
        }
        let pod = self.informers.pods.index().get(&key).filter(|pod| !is_done(pod) && !is_terminating(&pod.metadata));
        let Some(pod) = pod else { return Ok(Next::Wait) };
        // The scheduler and the node reject such a pod.
        if claims_of_pod(&pod).filter(|(entry, _)| entry.resource_claim_name.is_none()).count() > CLAIMS_MAX {
            let message = format!("the pod has more than {CLAIMS_MAX} ResourceClaims");
            self.recorder.event(pod.as_ref(), Level::Warning, CREATION_FAILED, message);
            return Ok(Next::Wait);
        }
        let (mut statuses, mut next) = (Vec::new(), Next::Wait);
        let existing = self.generated_claims(&pod);
        for (entry, claim_name) in claims_of_pod(&pod) {
            let claim = claim_name
                .get()
                .and_then(|name| self.informers.resource_claims.index().get(&Key::new(&key.namespace, name)));
            match (claim.filter(|claim| claim_name.accepts(claim, &pod)), claim_name) {
                (_, ClaimName::NotNeeded) => {}
                (None, ClaimName::Generated(_) | ClaimName::NotCreatedYet) => {
                    match self.generate(&key, &pod, entry, &existing).await {
                        Ok(name) => statuses.push(json!({ "name": entry.name, "resourceClaimName": name })),
                        Err(error) => {
                            let message = format!("PodResourceClaim {}: {error}", entry.name);
                            self.recorder.event(pod.as_ref(), Level::Warning, CREATION_FAILED, message);
                            next = Next::Retry;
                            break;
                        }
                    }
                }
                _ if node_name(&pod).is_empty() => {}
                (Some(claim), _) if is_reserved_for(&claim, &pod) => {}
                (Some(claim), _) if allocation(&claim).is_some() => {
                    let mut claim = claim.as_ref().clone();
                    unpack_claim(&mut claim);
                    claim.status.get_or_insert_default().reserved_for.get_or_insert_default().push(consumer(&pod));
                    self.claims(&key).replace_status(name(&claim.metadata), &PostParams::default(), &claim).await?;
                }
                _ => next = Next::Retry,
            }
        }
        if !statuses.is_empty() {
            let patch =
                json!({ "metadata": { "uid": pod.metadata.uid }, "status": { "resourceClaimStatuses": statuses } });
            let pods: Api<Pod> = Api::namespaced(self.client.clone(), &key.namespace);
            pods.patch_status(&key.name, &PatchParams::default(), &Patch::Strategic(patch)).await?;
        }
        Ok(next)
    }

    pub(super) fn claims(&self, key: &Key) -> Api<ResourceClaim> {
        Api::namespaced(self.client.clone(), &key.namespace)
    }

    /// The names of the claims that were created for a pod, by the name of their entry.
    fn generated_claims(&self, pod: &Pod) -> HashMap<String, String> {
        let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
        let owned = self.informers.resource_claims.index().owned_by(namespace, uid(&pod.metadata));
        let own = owned.iter().rev().map(|claim| &claim.metadata);
        own.filter_map(|meta| Some((annotation(meta, POD_CLAIM_NAME)?.to_owned(), name(meta).to_owned()))).collect()
    }

    /// Returns the name of the entry's claim. It exists already if an earlier sync failed to write the pod's status.
    async fn generate(
        &self,
        key: &Key,
        pod: &Pod,
        entry: &PodResourceClaim,
        existing: &HashMap<String, String>,
    ) -> Result<String, String> {
        if let Some(claim) = existing.get(&entry.name) {
            return Ok(claim.clone());
        }
        let wanted = entry.resource_claim_template_name.as_deref().unwrap_or_default();
        let template = self.informers.claim_templates.index().get(&Key::new(&key.namespace, wanted));
        let template = template.and_then(|template| template.spec.clone());
        let template = template.ok_or_else(|| format!("resource claim template {wanted:?}: not found"))?;
        let ObjectMeta { labels, mut annotations, .. } = template.metadata.unwrap_or_default();
        annotations.get_or_insert_default().insert(POD_CLAIM_NAME.to_owned(), entry.name.clone());
        let metadata = ObjectMeta {
            generate_name: Some(name_prefix(&key.name, &entry.name)),
            owner_references: Some(vec![controller_reference(pod)]),
            labels,
            annotations,
            ..ObjectMeta::default()
        };
        let mut claim = ResourceClaim { metadata, spec: template.spec, status: None };
        unpack_claim(&mut claim);
        let created = self.claims(key).create(&PostParams::default(), &claim).await;
        let created = created.map_err(|error| format!("create ResourceClaim: {}", error_message(&error)))?;
        self.writes.record(key, &created);
        Ok(name(&created.metadata).to_owned())
    }
}

/// The `generateName` of a claim. Long names of pod and entry are shortened in proportion, as by kube-controller-manager.
fn name_prefix(pod: &str, entry: &str) -> String {
    let whole = format!("{pod}-{entry}-");
    if whole.len() <= PREFIX_BYTES_MAX {
        return whole;
    }
    // A name must not begin with a hyphen, or have one after a dot.
    let [pod, entry] = [pod, entry].map(|part| {
        let length = (part.len() * PREFIX_BYTES_MAX / whole.len()).max(1);
        part.get(..length).unwrap_or(part).trim_end_matches('.')
    });
    format!("{pod}-{entry}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_of_claims_are_shortened_only_if_they_are_too_long() {
        let (p, e) = (|length: usize| "p".repeat(length), |length: usize| "e".repeat(length));
        assert_eq!(name_prefix(&p(52), "gpu"), format!("{}-gpu-", p(52)));
        assert_eq!(name_prefix(&p(80), &e(32)), format!("{}-{}", p(40), e(16)));
        assert_eq!(name_prefix(&format!("{}.{}", p(39), p(40)), &e(32)), format!("{}-{}", p(39), e(16)));
        assert_eq!(name_prefix("p", &e(63)), format!("p-{}", e(54)));
    }
}
