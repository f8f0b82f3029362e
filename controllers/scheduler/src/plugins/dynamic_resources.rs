//! DynamicResources: selects nodes on which the ResourceClaims of a pod have or can get their devices, and writes the
//! allocations before the pod is bound.
//!
//! Not implemented: shares of a device's capacity, derived attributes, and extended resources through device classes. Devices with
//! binding conditions are not allocated.

mod inventory;
mod pool;
mod pools;
mod request;
mod reservations;
mod search;
mod selector;
#[cfg(test)]
mod tests;

pub use reservations::Reservations;

use super::gang_scheduling::group_of;
use super::normalize;
use crate::framework::{
    ClusterEvent, Cycle, CycleState, Failure, Hint, Plugin, Rejection, Remedy, Step, Unschedulable,
};
use crate::node_view::NodeView;
use crate::pod_info::PodInfo;
use crate::snapshot::Snapshot;
use api_client::Key;
use api_client::devices::{CLAIMS_MAX, ClaimName, allocation, claims_of_pod, consumers, is_reserved_for};
use inventory::{Usage, selects_node};
use k8s_openapi::api::core::v1::Node;
use k8s_openapi::api::resource::v1::{DeviceTaintRule, ResourceClaim};
use parking_lot::Mutex;
use pools::Pools;
use request::Request;
use reservations::Chosen;
use search::{Goal, Limits, Solution};
use selector::Compiler;
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

const UNAVAILABLE: &str = "resourceclaim not available on the node";

pub struct DynamicResources(pub Arc<Reservations>);

/// The claims of a pod, and the state of the devices at the start of its cycle.
#[derive(Debug, Default)]
pub struct State {
    allocated: Vec<Arc<ResourceClaim>>,
    /// Claims whose allocation was chosen for another pod, and is not shown by the informer yet.
    shared: Vec<Chosen>,
    pending: Vec<Arc<ResourceClaim>>,
    /// The requests of all pending claims, each as a list of alternatives.
    requests: Vec<Vec<Request>>,
    compiler: Compiler,
    usage: Usage,
    pools: Pools,
    rules: Vec<Arc<DeviceTaintRule>>,
    limits: Limits,
    /// [`Solution::rank`] by position of the node. Preemption does not change it.
    ranks: Mutex<HashMap<usize, Result<i64, Rejection>>>,
}

impl Plugin for DynamicResources {
    fn name(&self) -> &'static str {
        "DynamicResources"
    }

    fn depends_on_pods(&self) -> bool {
        false
    }

    fn pre_enqueue(&self, pod: &PodInfo) -> Result<(), Rejection> {
        if pod.spec().resource_claims.is_none() {
            return Ok(());
        }
        self.claims(pod).map(drop).map_err(Rejection::unresolvable)
    }

    fn pre_filter(&self, state: &mut CycleState, pod: &PodInfo, _: &Snapshot) -> Result<(), Rejection> {
        state.devices = self.read(pod).map_err(Rejection::unresolvable)?;
        Ok(())
    }

    fn needs_filter(&self, state: &CycleState, _: &PodInfo) -> bool {
        state.devices.is_some()
    }

    fn filter(&self, state: &CycleState, _: &PodInfo, node: &NodeView) -> Result<(), Rejection> {
        self.rank(state, node).map(drop)
    }

    /// Deallocates a claim that keeps the pod from other nodes. If the claim has other consumers, removes only this pod's reservation.
    fn post_filter(&self, cycle: &Cycle, rejected: &mut Unschedulable) -> (String, Remedy) {
        let Some(state) = &cycle.state.devices else { return (String::new(), Remedy::None) };
        let is_pinned = rejected.reasons.contains_key(UNAVAILABLE);
        let is_local = |claim: &ResourceClaim| allocation(claim).is_some_and(|one| one.node_selector.is_some());
        let local = || state.allocated.iter().filter(|claim| is_pinned && is_local(claim));
        if let Some(claim) = local().find(|claim| consumers(claim).iter().all(|one| one.uid == cycle.pod.uid())) {
            return ("deallocation of ResourceClaim completed".to_owned(), Remedy::Repair(self.0.deallocate(claim)));
        }
        // The other consumers may be pending pods, too. The last one then deallocates the claim.
        let reserved = local().find(|claim| is_reserved_for(claim, &cycle.pod.pod));
        let remedy = reserved.map_or(Remedy::None, |claim| Remedy::Repair(self.0.release(claim, cycle.pod)));
        ("still not schedulable".to_owned(), remedy)
    }

    fn pre_score(&self, state: &mut CycleState, _: &PodInfo, _: &Snapshot, _: &[usize]) -> bool {
        state.devices.is_some()
    }

    fn score(&self, state: &CycleState, _: &PodInfo, node: &NodeView) -> i64 {
        self.rank(state, node).unwrap_or(0)
    }

    fn normalize(&self, scores: &mut [i64]) {
        normalize(scores, true);
    }

    fn reserve(&self, pod: &PodInfo, node: &str) -> Result<(), Rejection> {
        let Some(state) = self.read(pod).map_err(Rejection::unresolvable)? else { return Ok(()) };
        let node = self.0.listers.nodes.index().get(&Key::new("", node));
        let node = node.ok_or_else(|| Rejection::unresolvable("the selected node no longer exists"))?;
        let allocations = self.solve(&state, &node, Goal::Allocations)?.allocations.into_iter().map(Arc::new);
        self.0.reserve(pod, &state.allocated, state.pending.into_iter().zip(allocations).chain(state.shared));
        Ok(())
    }

    fn unreserve(&self, pod: &PodInfo, _: &str) {
        self.0.unreserve(pod);
    }

    fn pre_bind<'a>(&'a self, pod: &'a PodInfo, _: &'a str) -> Step<'a> {
        Box::pin(async {
            self.0.write(pod).await.map_err(|error| Failure::new(format!("failed to reserve a resourceclaim: {error}")))
        })
    }

    fn hint(&self, _: &PodInfo, event: &ClusterEvent) -> Hint {
        Hint::queue_if(match event {
            ClusterEvent::Devices | ClusterEvent::Updated => true,
            ClusterEvent::PodGone(gone) => gone.spec().resource_claims.is_some(),
            event => event.changes_node_labels(),
        })
    }
}

impl DynamicResources {
    /// `None` for a pod without claims. The error is the reason why the pod cannot run on any node yet.
    fn read(&self, pod: &PodInfo) -> Result<Option<State>, String> {
        if pod.spec().resource_claims.is_none() {
            return Ok(None);
        }
        // Before the informer is read, so that an allocation that moves from here to there is not missed.
        let (listers, assumed) = (&self.0.listers, self.0.assumed());
        let mut state = State { rules: listers.taint_rules.index().list(), ..State::default() };
        let claims = self.claims(pod)?;
        if claims.len() > CLAIMS_MAX {
            return Err(format!("the pod has more than {CLAIMS_MAX} ResourceClaims"));
        }
        if self.0.is_any_full(&claims, pod) {
            return Err("resourceclaim in use".to_owned());
        }
        for (key, claim) in claims {
            if allocation(&claim).is_some() {
                state.allocated.push(claim);
            } else if let Some(chosen) = assumed.get(&(key.clone(), claim.metadata.uid.clone())) {
                // A member of a gang cannot wait for the allocation: it is written only after the whole gang is placed.
                if group_of(&pod.pod).is_none() {
                    return Err(format!("resource claim {key} is in the process of being allocated"));
                }
                state.shared.push((claim, Arc::clone(chosen)));
            } else {
                let classes = listers.device_classes.index();
                request::read(&claim, state.pending.len(), classes, &mut state.compiler, &mut state.requests)?;
                state.pending.push(claim);
            }
        }
        if let Some(first) = state.pending.first() {
            // The pod may reuse the unconfirmed devices of its first pending claim. That claim is written before the others, and
            // a late write of its older version then fails with a conflict.
            let unconfirmed = self.0.unconfirmed_except(&Key::of(first.as_ref()));
            let claims = listers.resource_claims.index().list();
            let assumed = assumed.values().chain(&unconfirmed).map(Arc::as_ref);
            state.usage = Usage::of(claims.iter().filter_map(|claim| allocation(claim)).chain(assumed));
        }
        Ok(Some(state))
    }

    fn claims(&self, pod: &PodInfo) -> Result<BTreeMap<Key, Arc<ResourceClaim>>, String> {
        let (mut claims, own) = (BTreeMap::new(), Key::of(pod.pod.as_ref()));
        for (_, name) in claims_of_pod(&pod.pod).filter(|(_, name)| *name != ClaimName::NotNeeded) {
            let key = Key::new(
                pod.namespace(),
                name.get().ok_or_else(|| format!("pod \"{own}\": ResourceClaim not created yet"))?,
            );
            let claim = self.0.listers.resource_claims.index().get(&key);
            let claim = claim.ok_or_else(|| format!("could not find ResourceClaim \"{key}\""))?;
            if claim.metadata.deletion_timestamp.is_some() {
                return Err(format!("resourceclaim {:?} is being deleted", key.name));
            }
            if !name.accepts(&claim, &pod.pod) {
                return Err(format!("ResourceClaim {key} was not created for pod {own} (pod is not owner)"));
            }
            claims.insert(key, claim);
        }
        Ok(claims)
    }

    fn rank(&self, state: &CycleState, view: &NodeView) -> Result<i64, Rejection> {
        let (Some(state), Some(node)) = (&state.devices, &view.info.node) else { return Ok(0) };
        state.ranks.lock().entry(view.position).or_insert_with(|| Ok(self.solve(state, node, Goal::Rank)?.rank)).clone()
    }

    fn solve(&self, state: &State, node: &Node, goal: Goal) -> Result<Solution, Rejection> {
        let written = state.allocated.iter().filter_map(|claim| allocation(claim));
        let chosen = state.shared.iter().map(|(_, chosen)| chosen.as_ref());
        let mut selectors = written.chain(chosen).filter_map(|one| one.node_selector.as_ref());
        if !selectors.all(|selector| selects_node(selector, node)) {
            return Err(Rejection::unresolvable(UNAVAILABLE));
        }
        let (index, name) = (self.0.listers.resource_slices.index(), node.metadata.name.as_deref().unwrap_or_default());
        let pools = state.pools.of_node(index, name, &state.usage);
        search::solve(state, &inventory::of_node(&pools, node), name, goal)
    }
}
