//! VolumeBinding: selects nodes on which the claims of a pod are or can be bound, and binds the claims before the pod.

mod choice;

pub use choice::PodClaims;

use super::node_resources_fit::{CurvePoint, interpolate};
use crate::framework::{ClusterEvent, CycleState, Failure, Hint, Permit, Plugin, Rejection};
use crate::listers::Listers;
use crate::node_view::NodeView;
use crate::pod_info::PodInfo;
use crate::snapshot::Snapshot;
use api_client::Key;
use api_client::volumes::{
    BOUND_BY_CONTROLLER, SELECTED_NODE, annotation, belongs_to, claim_of, claims_of_pod, fits_node, is_bound,
    reference_to, volume_name,
};
use choice::{Choice, Objects};
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim, Pod};
use k8s_openapi::api::storage::v1::{CSIStorageCapacity, StorageClass};
use kube::api::{Patch, PatchParams};
use kube::{Api, Client};
use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::json;
use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

/// Time between two checks. Thousands of pods can wait for hundreds of claims each.
const POLL_INTERVAL_PER_CLAIM: Duration = Duration::from_millis(100);
/// Prefers the nodes with the most storage, as in kube-scheduler.
const DEFAULT_SHAPE: &[CurvePoint] =
    &[CurvePoint { utilization: 0, score: 10 }, CurvePoint { utilization: 100, score: 0 }];

pub struct VolumeBinding {
    pub shared: Arc<Shared>,
    pub args: Args,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
pub struct Args {
    /// Longest wait for the binding of a pod's claims.
    bind_timeout_seconds: u32,
    /// Score of a node by the share of its storage that the unbound claims need. Empty for the default.
    pub shape: Vec<CurvePoint>,
}

impl Default for Args {
    fn default() -> Self {
        Self { bind_timeout_seconds: 600, shape: Vec::new() }
    }
}

/// State that all profiles share.
pub struct Shared {
    client: Client,
    listers: Arc<Listers>,
    /// By uid of the pods that are being bound.
    reservations: Mutex<HashMap<String, Reservation>>,
}

/// The bindings of a pod's claims, which the informers may not show yet. Other pods do not get its volumes, and those that share a
/// claim follow it.
struct Reservation {
    node: String,
    choices: Vec<Choice>,
}

impl VolumeBinding {
    fn read(&self, pod: &PodInfo) -> Result<PodClaims, String> {
        let namespace = pod.pod.metadata.namespace.as_deref().unwrap_or_default();
        PodClaims::read(&pod.pod, &Known { shared: &self.shared, namespace })
    }
}

/// The objects that the informers show.
struct Known<'a> {
    shared: &'a Shared,
    namespace: &'a str,
}

impl Objects for Known<'_> {
    fn claim(&self, name: &str) -> Option<Arc<PersistentVolumeClaim>> {
        self.shared.listers.claims.index().get(&Key::new(self.namespace, name))
    }

    fn volume(&self, name: &str) -> Option<Arc<PersistentVolume>> {
        self.shared.listers.volumes.index().get(&Key::new("", name))
    }

    fn class(&self, name: &str) -> Option<Arc<StorageClass>> {
        self.shared.listers.classes.index().get(&Key::new("", name))
    }

    fn capacities(&self, class: &StorageClass) -> Option<Vec<Arc<CSIStorageCapacity>>> {
        let driver = self.shared.listers.csi_drivers.index().get(&Key::new("", &class.provisioner))?;
        let mut capacities = driver.spec.storage_capacity?.then(|| self.shared.listers.capacities.index().list())?;
        capacities.retain(|capacity| Some(&capacity.storage_class_name) == class.metadata.name.as_ref());
        Some(capacities)
    }

    fn volumes(&self) -> Vec<Arc<PersistentVolume>> {
        let reservations = self.shared.reservations.lock();
        let promised =
            reservations.values().flat_map(|reservation| &reservation.choices).filter_map(|choice| match choice {
                Choice::Volume(claim, volume) => Some((volume.metadata.name.as_deref()?, claim)),
                Choice::Provision(_) => None,
            });
        let promised: HashMap<_, _> = promised.collect();
        let mut volumes = self.shared.listers.volumes.index().list();
        // Another claim may have got a volume since the promise. Hiding that would let the next pod overwrite its binding.
        for volume in volumes.iter_mut().filter(|volume| claim_of(volume).is_none()) {
            if let Some(claim) = promised.get(volume.metadata.name.as_deref().unwrap_or_default()) {
                Arc::make_mut(volume).spec.get_or_insert_default().claim_ref = Some(reference_to(claim));
            }
        }
        volumes
    }

    fn reserved_nodes(&self, claims: &HashSet<&str>) -> HashMap<String, String> {
        let mut nodes = HashMap::new();
        for Reservation { node, choices } in self.shared.reservations.lock().values() {
            for choice in choices {
                if let Choice::Provision(claim) = choice
                    && claim.metadata.namespace.as_deref() == Some(self.namespace)
                    && let Some(name) = claim.metadata.name.as_ref().filter(|name| claims.contains(name.as_str()))
                {
                    nodes.insert(name.clone(), node.clone());
                }
            }
        }
        nodes
    }
}

impl Plugin for VolumeBinding {
    fn name(&self) -> &'static str {
        "VolumeBinding"
    }

    fn depends_on_pods(&self) -> bool {
        false
    }

    fn pre_filter(&self, state: &mut CycleState, pod: &PodInfo, _: &Snapshot) -> Result<(), Rejection> {
        if claims_of_pod(&pod.pod).next().is_some() {
            state.claims = Some(self.read(pod).map_err(Rejection::unresolvable)?);
        }
        Ok(())
    }

    fn needs_filter(&self, state: &CycleState, _: &PodInfo) -> bool {
        state.claims.is_some()
    }

    fn filter(&self, state: &CycleState, _: &PodInfo, node: &NodeView) -> Result<(), Rejection> {
        let (Some(claims), Some(node)) = (&state.claims, &node.info.node) else { return Ok(()) };
        let reasons = match claims.choose(node) {
            Ok(_) => return Ok(()),
            Err(reasons) => reasons.into_iter().map(Into::into).collect(),
        };
        Err(Rejection { reasons, is_final: true, is_error: false })
    }

    fn pre_score(&self, state: &mut CycleState, _: &PodInfo, _: &Snapshot, _: &[usize]) -> bool {
        state.claims.as_ref().is_some_and(PodClaims::has_known_storage)
    }

    /// The rounded mean over the storage classes.
    fn score(&self, state: &CycleState, _: &PodInfo, node: &NodeView) -> i64 {
        let (Some(claims), Some(node)) = (&state.claims, &node.info.node) else { return 0 };
        let shape = if self.args.shape.is_empty() { DEFAULT_SHAPE } else { &self.args.shape };
        let scores = claims.utilizations(node).into_iter().map(|percent| interpolate(shape, percent));
        let (sum, count) = scores.fold((0, 0_i64), |(sum, count), score| (sum + score, count + 1));
        (sum + count / 2) / count.max(1)
    }

    fn reserve(&self, pod: &PodInfo, name: &str) -> Result<(), Rejection> {
        if claims_of_pod(&pod.pod).next().is_none() {
            return Ok(());
        }
        let claims = self.read(pod).map_err(Rejection::unresolvable)?;
        let node = self.shared.listers.nodes.index().get(&Key::new("", name));
        let node = node.ok_or_else(|| Rejection::unresolvable("the selected node no longer exists"))?;
        let mut choices = claims.choose(&node).map_err(|reasons| Rejection::unresolvable(reasons.join(", ")))?;
        choices.iter_mut().for_each(Choice::trim_claim);
        if !choices.is_empty() {
            self.shared
                .reservations
                .lock()
                .insert(pod.uid().to_owned(), Reservation { node: name.to_owned(), choices });
        }
        Ok(())
    }

    fn unreserve(&self, pod: &PodInfo, _: &str) {
        self.shared.reservations.lock().remove(pod.uid());
    }

    fn post_bind(&self, pod: &PodInfo, _: &str) {
        self.shared.reservations.lock().remove(pod.uid());
    }

    /// kube-scheduler binds claims in `PreBind`. Here the pod waits for a permission, which does not delay other pods.
    fn permit(&self, pod: &PodInfo, node: &str) -> Result<Permit, Rejection> {
        let choices = self.shared.reservations.lock().get(pod.uid()).map(|reservation| reservation.choices.clone());
        let Some(choices) = choices else { return Ok(Permit::Allow) };
        let (shared, pod, node) = (Arc::clone(&self.shared), Arc::clone(&pod.pod), node.to_owned());
        let timeout = Duration::from_secs(self.args.bind_timeout_seconds.into());
        Ok(Permit::Wait(Box::pin(async move {
            let bound = tokio::time::timeout(timeout, shared.bind(&pod, &node, choices)).await;
            bound.unwrap_or_else(|_| Err("binding volumes: context deadline exceeded".to_owned())).map_err(Failure::new)
        })))
    }

    fn hint(&self, pod: &PodInfo, event: &ClusterEvent) -> Hint {
        Hint::queue_if(match event {
            // A pod that was not bound releases the volumes that were promised to it, and no object changes.
            ClusterEvent::PodGone(gone) => gone.node_name().is_empty() && claims_of_pod(&gone.pod).next().is_some(),
            ClusterEvent::Updated => true,
            event => event.changes_node_labels() || event.changes_storage_of(pod),
        })
    }
}

impl Shared {
    /// `client` has the identity of the scheduler.
    pub fn new(client: Client, listers: Arc<Listers>) -> Self {
        Self { client, listers, reservations: Mutex::default() }
    }

    /// Requests the bindings and waits until they are complete. The error is a message.
    async fn bind(&self, pod: &Pod, node: &str, choices: Vec<Choice>) -> Result<(), String> {
        let mut waiting = Vec::with_capacity(choices.len());
        for choice in &choices {
            let requested = self.request(node, choice).await;
            waiting.push(requested.map_err(|error| match error {
                kube::Error::Api(status) => status.message,
                error => error.to_string(),
            })?);
        }
        self.wait(pod, node, &waiting).await.map_err(|error| format!("binding volumes: {error}"))
    }

    /// Waits until the claims that [`Self::request`] returned are bound.
    async fn wait(&self, pod: &Pod, node: &str, waiting: &[(Key, u64, bool)]) -> Result<(), String> {
        loop {
            let mut is_complete = true;
            for (key, version, selected) in waiting {
                let claim = self.listers.claims.index().get(key).ok_or_else(|| format!("claim {key} was deleted"))?;
                if version_of(&claim) < *version {
                    is_complete = false;
                } else if !is_bound(&claim) {
                    // A provisioner removes the annotation when it cannot create a volume for the node.
                    if *selected && annotation(claim.as_ref(), SELECTED_NODE) != Some(node) {
                        return Err(format!("provisioning failed for PVC {:?}", key.name));
                    }
                    is_complete = false;
                } else {
                    is_complete &= self.has_usable_volume(&claim, node)?;
                }
            }
            if is_complete {
                return Ok(());
            }
            if self.listers.is_deleted(pod) {
                return Err("pod does not exist any more".to_owned());
            }
            let claims = waiting.len().try_into().unwrap_or(u32::MAX);
            tokio::time::sleep(POLL_INTERVAL_PER_CLAIM.saturating_mul(claims)).await;
        }
    }

    /// False until the informer shows the volume of a bound claim. It can be another one than the chosen one: the error is the
    /// message if the node cannot use it.
    fn has_usable_volume(&self, claim: &PersistentVolumeClaim, node: &str) -> Result<bool, String> {
        let name = volume_name(claim);
        let Some(volume) = self.listers.volumes.index().get(&Key::new("", name)) else { return Ok(false) };
        match self.listers.nodes.index().get(&Key::new("", node)) {
            Some(node) if fits_node(&volume, &node) => Ok(true),
            _ => Err(format!("pv {name:?} node affinity doesn't match node {node:?}")),
        }
    }

    /// Writes a choice. Returns the claim, the version from which on the informer shows the choice, and true if a provisioner
    /// creates the volume. A conflict means that the object has changed since the decision.
    async fn request(&self, node: &str, choice: &Choice) -> Result<(Key, u64, bool), kube::Error> {
        let parameters = PatchParams::default();
        match choice {
            Choice::Volume(claim, volume) => {
                let key = Key::of(claim.as_ref());
                let reference = reference_to(claim);
                let mut metadata = json!({ "resourceVersion": volume.metadata.resource_version });
                if !belongs_to(volume, claim) {
                    metadata["annotations"] = json!({ BOUND_BY_CONTROLLER: "yes" });
                }
                let patch = Patch::Merge(json!({ "metadata": metadata, "spec": { "claimRef": reference } }));
                let volumes: Api<PersistentVolume> = Api::all(self.client.clone());
                volumes.patch(volume.metadata.name.as_deref().unwrap_or_default(), &parameters, &patch).await?;
                Ok((key, 0, false))
            }
            Choice::Provision(claim) => {
                let key = Key::of(claim.as_ref());
                if annotation(claim.as_ref(), SELECTED_NODE) == Some(node) {
                    return Ok((key, 0, true));
                }
                let annotations = json!({ SELECTED_NODE: node });
                let metadata =
                    json!({ "resourceVersion": claim.metadata.resource_version, "annotations": annotations });
                let claims: Api<PersistentVolumeClaim> = Api::namespaced(self.client.clone(), &key.namespace);
                let written =
                    claims.patch(&key.name, &parameters, &Patch::Merge(json!({ "metadata": metadata }))).await?;
                Ok((key, version_of(&written), true))
            }
        }
    }
}

/// The resourceVersion as a number, which grows with each write.
fn version_of(claim: &PersistentVolumeClaim) -> u64 {
    claim.metadata.resource_version.as_ref().and_then(|version| version.parse().ok()).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{object, pod};

    #[tokio::test(start_paused = true)]
    async fn a_pod_with_many_claims_checks_them_less_often() {
        let shared = Shared::new(api_client::testing::Server::default().client(), Arc::new(Listers::detached()));
        shared.listers.claims.apply(object(json!({"metadata": {"namespace": "a", "name": "c"}})));
        let (pod, began) = (pod("p"), tokio::time::Instant::now());
        shared.listers.pods.apply((*pod.pod).clone());
        let waiting = vec![(Key::new("a", "c"), 0, false); 200];
        let deletion = async {
            tokio::task::yield_now().await;
            shared.listers.claims.delete(&Key::new("a", "c"));
        };
        assert!(tokio::join!(shared.wait(&pod.pod, "n", &waiting), deletion).0.is_err());
        assert_eq!(began.elapsed().as_secs(), 20);
    }
}
