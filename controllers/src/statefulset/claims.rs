//! Creates the claims of pods from the StatefulSet's templates, and sets their owners.

use super::{identity, retention};
use crate::objects::{controller_of, error_message, ignore_gone_or_changed, name, uid};
use crate::ownership;
use crate::replacements::Replacements;
use api_client::events::Level;
use api_client::{Informer, Key, Recorder, Writes};
use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod};
use kube::api::PostParams;
use kube::core::NamespaceResourceScope;
use kube::{Api, Client, Resource};
use std::collections::HashSet;
use std::fmt;
use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;
use std::time::Duration;

/// Claims that may fail for one pod, or in one call of [`Claims::release`]; the others are tried in a later reconciliation. A set can have
/// thousands of templates, and unlike kube-controller-manager this controller has no limit on its requests per second.
const FAILURES_MAX: usize = 10;
/// Longest delay before a claim is created again if its template has owners.
const REPLACE_AFTER_MAX: Duration = Duration::from_secs(60);

/// Message of a failed step, as in its event.
#[derive(Debug)]
pub(super) struct Failure(pub String);

impl Failure {
    fn of_owners(claim: &str, error: &kube::Error) -> Self {
        Self(format!("could not update claim {claim} for delete policy ownerRefs: {}", error_message(error)))
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.0)
    }
}

impl From<kube::Error> for Failure {
    fn from(error: kube::Error) -> Self {
        Self(error_message(&error))
    }
}

/// Reads and writes the claims of pods.
pub(super) struct Claims {
    client: Client,
    informer: Arc<Informer<PersistentVolumeClaim>>,
    /// Changes of owners, which the informer must show first. Otherwise a pod could be deleted while it still owns its claim.
    pub(super) writes: Writes<PersistentVolumeClaim>,
    recorder: Recorder,
    /// Delays before claims are created again, by uid of the set and name of the claim.
    replacements: Replacements<(String, String)>,
}

impl Claims {
    pub(super) fn new(client: Client, informer: &Arc<Informer<PersistentVolumeClaim>>, recorder: Recorder) -> Self {
        Self {
            client,
            informer: Arc::clone(informer),
            writes: Writes::new(informer),
            recorder,
            replacements: Replacements::new(REPLACE_AFTER_MAX),
        }
    }

    /// True if a claim of a new pod is about to be deleted together with an earlier pod of that name.
    pub(super) fn are_stale(&self, set: &StatefulSet, pod: &Pod) -> bool {
        retention::deletes_when_scaled(set)
            && self.existing(set, pod).iter().any(|claim| retention::is_stale(claim, pod))
    }

    /// Creates the missing claims of a pod.
    ///
    /// # Errors
    /// A claim could not be created or is being deleted. The others were created nevertheless, unless many have failed.
    pub(super) async fn create_missing(&self, set: &StatefulSet, pod: &Pod) -> Result<(), Failure> {
        let mut failures = Vec::new();
        for (key, template) in identity::claims(set, pod) {
            let known = self.informer.index().get(&key);
            let existing = match known {
                Some(known) => Some(known),
                None => match self.create(set, pod, &identity::new_claim(set, &key, template)).await {
                    Ok(existing) => existing.map(Arc::new),
                    Err(failure) => {
                        failures.push(failure);
                        None
                    }
                },
            };
            if existing.is_some_and(|existing| existing.metadata.deletion_timestamp.is_some()) {
                failures.push(format!("pvc {} is being deleted", key.name));
            }
            if failures.len() >= FAILURES_MAX {
                break;
            }
        }
        match failures.len() {
            0 => Ok(()),
            1 => Err(Failure(failures.remove(0))),
            _ => Err(Failure(format!("[{}]", failures.join(", ")))),
        }
    }

    /// Creates a claim. Returns the existing one if the informer does not show it yet.
    async fn create(
        &self,
        set: &StatefulSet,
        pod: &Pod,
        claim: &PersistentVolumeClaim,
    ) -> Result<Option<PersistentVolumeClaim>, String> {
        let (api, own) = (self.api(set), name(&claim.metadata));
        // If these owners do not exist, the garbage collector deletes each new claim at once.
        let has_owners = claim.metadata.owner_references.as_ref().is_some_and(|owners| !owners.is_empty());
        if has_owners && self.replacements.try_begin((uid(&set.metadata).to_owned(), own.to_owned())).is_err() {
            let existing = api.get_opt(own).await.map_err(|error| error_message(&error))?;
            return existing.map(Some).ok_or_else(|| format!("waiting before the next attempt to create PVC {own}"));
        }
        let about = |middle: &str| {
            format!("Create Claim {own} {middle} {} in StatefulSet {}", name(&pod.metadata), name(&set.metadata))
        };
        let error = match api.create(&PostParams::default(), claim).await {
            Ok(_) => {
                let message = format!("{} success", about("Pod"));
                self.recorder.event(set, Level::Normal, "SuccessfulCreate", message);
                return Ok(None);
            }
            Err(kube::Error::Api(status)) if status.code == 409 => match api.get_opt(own).await {
                Ok(Some(existing)) => return Ok(Some(existing)),
                Ok(None) => return Err(format!("failed to create PVC {own}: {}", status.message)),
                Err(error) => error,
            },
            Err(error) => error,
        };
        let error = error_message(&error);
        let message = format!("{} failed error: {error}", about("for Pod"));
        self.recorder.event(set, Level::Warning, "FailedCreate", message);
        Err(format!("failed to create PVC {own}: {error}"))
    }

    /// True if the claims of a pod have the owners that the retention policy requires.
    pub(super) fn have_owners(&self, set: &StatefulSet, pod: &Pod) -> bool {
        self.existing(set, pod).iter().all(|claim| retention::owners(claim, set, pod).is_none())
    }

    /// Sets the owners that the retention policy requires.
    pub(super) async fn set_owners(&self, set: &StatefulSet, pod: &Pod) -> Result<(), Failure> {
        for claim in self.existing(set, pod) {
            let own = name(&claim.metadata);
            if retention::has_conflict(&claim, set, pod) {
                let message = format!(
                    "PersistentVolumeClaim {own} has a conflicting OwnerReference that acts as a managing controller, \
                     the retention policy is ignored for this claim"
                );
                self.recorder.event(set, Level::Warning, "ConflictingController", message);
            }
            let changed = self.change_owners(set, pod, PersistentVolumeClaim::clone(&claim)).await;
            changed.map_err(|error| Failure::of_owners(own, &error))?;
        }
        Ok(())
    }

    /// Removes these owners from the claims of the set, also from those without a pod. Returns true if a claim has lost its owner.
    ///
    /// # Errors
    /// A claim could not be written. The others were written nevertheless, unless many have failed.
    pub(super) async fn release(&self, set: &StatefulSet, owners: &[&str]) -> Result<bool, Failure> {
        let templates = set.spec.volume_claim_templates.iter().flatten();
        let templates: HashSet<&str> = templates.map(|template| name(&template.metadata)).collect();
        let namespace = set.metadata.namespace.as_deref().unwrap_or_default();
        let mut claims: Vec<_> =
            owners.iter().flat_map(|owner| self.informer.index().owned_by(namespace, owner)).collect();
        claims.retain(|claim| {
            identity::template_name(set, name(&claim.metadata)).is_some_and(|template| templates.contains(template))
        });
        // In random order, so that claims that always fail do not keep the others from being tried.
        let order = RandomState::new();
        claims.sort_by_cached_key(|claim| order.hash_one(name(&claim.metadata)));
        let (mut has_changed, mut failures) = (false, Vec::new());
        for claim in claims {
            match self.remove_controller(set, PersistentVolumeClaim::clone(&claim)).await {
                Ok(()) => has_changed = true,
                Err(failure) => failures.push(failure),
            }
            if failures.len() >= FAILURES_MAX {
                break;
            }
        }
        failures.pop().map_or(Ok(has_changed), Err)
    }

    async fn remove_controller(&self, set: &StatefulSet, mut claim: PersistentVolumeClaim) -> Result<(), Failure> {
        claim.metadata.owner_references.get_or_insert_default().retain(|owner| owner.controller != Some(true));
        let own = name(&claim.metadata);
        let failure = match self.api(set).replace(own, &PostParams::default(), &claim).await {
            Ok(written) => {
                self.writes.record(&Key::of(set), &written);
                if controller_of(&written.metadata).is_none() {
                    return Ok(());
                }
                Failure(format!("admission has restored the owner of claim {own}"))
            }
            Err(error) => {
                let failure = Failure::of_owners(own, &error);
                // An outdated claim in the informer needs no event.
                if ignore_gone_or_changed::<()>(Err(error)).is_ok() {
                    return Err(failure);
                }
                failure
            }
        };
        self.recorder.event(set, Level::Warning, "FailedUpdate", failure.to_string());
        Err(failure)
    }

    async fn change_owners(
        &self,
        set: &StatefulSet,
        pod: &Pod,
        mut claim: PersistentVolumeClaim,
    ) -> Result<(), kube::Error> {
        let (api, own) = (self.api(set), name(&claim.metadata).to_owned());
        let mut is_live = false;
        while let Some(owners) = retention::owners(&claim, set, pod) {
            // The set can have been deleted with `--cascade=orphan` since this reconciliation began. The garbage collector would then
            // delete the claim because of the new reference. The check also fails after a cascading deletion, so the claim
            // then stays despite `whenDeleted: Delete`.
            if owners.iter().any(|owner| owner.uid == uid(&set.metadata)) {
                ownership::check_live(set, &self.api(set)).await?;
            }
            claim.metadata.owner_references = Some(owners);
            match api.replace(&own, &PostParams::default(), &claim).await {
                // A new claim changes several times while it is bound.
                Err(kube::Error::Api(status)) if status.code == 409 && !is_live => {
                    let live = api.get(&own).await?;
                    // A restored claim with this name must not be deleted together with the old pod.
                    if live.metadata.uid != claim.metadata.uid {
                        return Err(kube::Error::Api(status));
                    }
                    (claim, is_live) = (live, true);
                }
                outcome => return outcome.map(|written| self.writes.record(&Key::of(set), &written)),
            }
        }
        Ok(())
    }

    /// The claims of a pod that the informer shows.
    fn existing(&self, set: &StatefulSet, pod: &Pod) -> Vec<Arc<PersistentVolumeClaim>> {
        identity::claims(set, pod).iter().filter_map(|(key, _)| self.informer.index().get(key)).collect()
    }

    fn api<K: Resource<DynamicType = (), Scope = NamespaceResourceScope>>(&self, set: &StatefulSet) -> Api<K> {
        Api::namespaced(self.client.clone(), set.metadata.namespace.as_deref().unwrap_or_default())
    }
}
