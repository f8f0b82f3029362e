//! Extension points of the scheduling framework, as in kube-scheduler.
//!
//! Order of a cycle: `PreEnqueue` (before the pod is queued), `QueueSort`, `PreFilter`, `Filter` per node, `PostFilter` if
//! no node fits, `PreScore`, `Score` per node, `NormalizeScore`, `Reserve`, `Permit`. Outside of the cycle follow the wait
//! for permission, `PreBind`, `Bind` and `PostBind`, or `Unreserve` if one of them fails.

pub mod binding;
pub mod cycle;
pub mod hint;
pub mod points;
pub mod profile;
pub mod rejection;

pub use binding::{Failure, Permit, Step};
pub use cycle::{Cycle, CycleState};
pub use hint::{ClusterEvent, Hint};
pub use profile::{DEFAULT_PROFILE, ExtensionPoint, Profile};
pub use rejection::{PluginRejection, Rejection, Remedy, Unschedulable};

use crate::node_view::NodeView;
use crate::pod_info::PodInfo;
use crate::snapshot::Snapshot;
use std::cmp::Ordering;

/// Highest score of a node after normalization.
pub const SCORE_MAX: i64 = 100;

/// A plugin. It takes part in the extension points whose methods it implements.
#[allow(unused_variables, reason = "the default methods do nothing")]
pub trait Plugin: Send + Sync {
    /// Name of the plugin, as in kube-scheduler.
    fn name(&self) -> &'static str;

    /// True if equal pods share the results of `filter` and `score`. These may then depend only on the one node and on the
    /// fields of the pod that `algorithm/classes.rs` compares.
    fn is_shared(&self) -> bool {
        false
    }

    /// False if the result of `filter` does not depend on the pods of the node. Preemption then calls it once for each node, and
    /// not for each possible victim.
    fn depends_on_pods(&self) -> bool {
        true
    }

    /// Rejects a pod that must not be queued yet.
    fn pre_enqueue(&self, pod: &PodInfo) -> Result<(), Rejection> {
        Ok(())
    }

    /// Compares two pods for the order of the queue. `None` leaves the order to other plugins.
    fn queue_sort(&self, left: &PodInfo, right: &PodInfo) -> Option<Ordering> {
        None
    }

    /// Rejects the pod for all nodes, or prepares data for `filter`. Called once per cycle.
    fn pre_filter(&self, state: &mut CycleState, pod: &PodInfo, snapshot: &Snapshot) -> Result<(), Rejection> {
        Ok(())
    }

    /// False if `filter` accepts every node of the snapshot, so that it can be skipped.
    fn needs_filter(&self, state: &CycleState, pod: &PodInfo) -> bool {
        true
    }

    /// Rejects a node on which the pod cannot run.
    fn filter(&self, state: &CycleState, pod: &PodInfo, node: &NodeView) -> Result<(), Rejection> {
        Ok(())
    }

    /// Called if no node fits. Returns a message for the pod's event, and a way to help a later attempt. It may add to
    /// [`Unschedulable::plugins`], whose hints select the events for a retry.
    fn post_filter(&self, cycle: &Cycle, rejected: &mut Unschedulable) -> (String, Remedy) {
        (String::new(), Remedy::None)
    }

    /// Prepares the scores. False skips [`Self::score`] for this pod.
    fn pre_score(&self, state: &mut CycleState, pod: &PodInfo, snapshot: &Snapshot, feasible: &[usize]) -> bool {
        false
    }

    /// Rates how well the pod fits on the node, in any range (see [`Self::normalize`]).
    fn score(&self, state: &CycleState, pod: &PodInfo, node: &NodeView) -> i64 {
        0
    }

    /// Scales the scores of all nodes to the range from 0 to [`SCORE_MAX`].
    fn normalize(&self, scores: &mut [i64]) {}

    /// Reserves resources for the pod on the node. An error returns the pod to the queue.
    fn reserve(&self, pod: &PodInfo, node: &str) -> Result<(), Rejection> {
        Ok(())
    }

    /// Releases the resources that [`Self::reserve`] reserved.
    fn unreserve(&self, pod: &PodInfo, node: &str) {}

    /// Allows or rejects the binding, or makes the pod wait.
    fn permit(&self, pod: &PodInfo, node: &str) -> Result<Permit, Rejection> {
        Ok(Permit::Allow)
    }

    /// Prepares the binding.
    fn pre_bind<'a>(&'a self, pod: &'a PodInfo, node: &'a str) -> Step<'a> {
        Box::pin(std::future::ready(Ok(())))
    }

    /// Binds the pod. `None` leaves this to the next plugin.
    fn bind<'a>(&'a self, pod: &'a PodInfo, node: &'a str) -> Option<Step<'a>> {
        None
    }

    /// Called after the pod was bound.
    fn post_bind(&self, pod: &PodInfo, node: &str) {}

    /// True if `hint` needs [`ClusterEvent::PodAdded`], the most frequent event.
    fn awaits_pods(&self) -> bool {
        false
    }

    /// Reports whether the event may make a pod schedulable that this plugin rejected.
    fn hint(&self, pod: &PodInfo, event: &ClusterEvent) -> Hint {
        Hint::Queue
    }
}
