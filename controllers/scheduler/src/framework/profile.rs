//! Profiles: the plugins at each extension point, with their order and weights.

use super::Plugin;
use crate::metrics::Successes;
use crate::pod_info::PodInfo;
use serde::Deserialize;
use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::sync::Arc;

/// The `schedulerName` of pods that name none.
pub const DEFAULT_PROFILE: &str = "default-scheduler";

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum ExtensionPoint {
    PreEnqueue,
    QueueSort,
    PreFilter,
    Filter,
    PostFilter,
    PreScore,
    Score,
    Reserve,
    Permit,
    PreBind,
    Bind,
    PostBind,
}

impl ExtensionPoint {
    pub const ALL: [Self; 12] = {
        use ExtensionPoint::*;
        [
            PreEnqueue, QueueSort, PreFilter, Filter, PostFilter, PreScore, Score, Reserve, Permit, PreBind, Bind,
            PostBind,
        ]
    };
}

/// A plugin with the weight of its score.
#[derive(Clone)]
pub struct Weighted {
    pub plugin: Arc<dyn Plugin>,
    pub weight: i64,
}

/// The plugins for the pods with one `schedulerName`. Cheap to clone.
#[derive(Clone)]
pub struct Profile {
    pub name: &'static str,
    /// Share of all nodes that are enough to choose from, in percent; 0 adapts it to the size of the cluster.
    pub nodes_to_score_percent: usize,
    shared: Arc<Shared>,
}

struct Shared {
    points: [Vec<Weighted>; ExtensionPoint::ALL.len()],
    by_name: BTreeMap<&'static str, Arc<dyn Plugin>>,
    successes: Successes,
}

impl Profile {
    pub fn new(name: &'static str, plugins_at: impl FnMut(ExtensionPoint) -> Vec<Weighted>) -> Self {
        let points = ExtensionPoint::ALL.map(plugins_at);
        let by_name = points.iter().flatten().map(|one| (one.plugin.name(), Arc::clone(&one.plugin))).collect();
        Self {
            name,
            nodes_to_score_percent: 0,
            shared: Arc::new(Shared { points, by_name, successes: Successes::default() }),
        }
    }

    pub fn plugins(&self, point: ExtensionPoint) -> impl DoubleEndedIterator<Item = &Arc<dyn Plugin>> {
        self.weighted(point).iter().map(|weighted| &weighted.plugin)
    }

    pub fn weighted(&self, point: ExtensionPoint) -> &[Weighted] {
        &self.shared.points[point as usize]
    }

    pub fn plugin(&self, name: &str) -> Option<&Arc<dyn Plugin>> {
        self.shared.by_name.get(name)
    }

    pub(crate) fn successes(&self) -> &Successes {
        &self.shared.successes
    }

    /// Compares two pods for the order of the queue.
    pub fn compare(&self, left: &PodInfo, right: &PodInfo) -> Ordering {
        self.plugins(ExtensionPoint::QueueSort)
            .find_map(|plugin| plugin.queue_sort(left, right))
            .unwrap_or(Ordering::Equal)
    }

    /// Finds the profile of a pod. Pods without one belong to another scheduler.
    pub fn of<'a>(profiles: &'a [Self], pod: &PodInfo) -> Option<&'a Self> {
        let name = pod.spec().scheduler_name.as_deref().unwrap_or(DEFAULT_PROFILE);
        profiles.iter().find(|profile| profile.name == name)
    }
}
