//! Results that equal pods share. They are kept per node until the node changes.
//!
//! Pods are equal if the plugins with [`crate::framework::Plugin::is_shared`] cannot distinguish them. After a pod was placed,
//! these plugins run on one node for the next pod of its class.

use crate::framework::{Cycle, ExtensionPoint, PluginRejection};
use crate::pod_info::{PodInfo, json_bytes};
use std::collections::{HashSet, VecDeque};
use std::sync::Arc;

/// Classes whose results are kept; the least recently used one is dropped. Each takes about 100 bytes per node.
const CLASSES_MAX: usize = 32;
/// Total length as JSON of the classes' example pods, which stay in memory after their deletion. The most recent class is always kept.
const EXAMPLES_BYTES_MAX: usize = 512 * 1024;
/// Different rejections that a class remembers for sharing. When there are more, all are forgotten.
const DISTINCT_REJECTIONS_MAX: usize = 256;

/// Recent classes, the most recent first.
#[derive(Debug, Default)]
pub(super) struct Classes {
    classes: VecDeque<Class>,
    epoch: u64,
}

#[derive(Debug)]
pub(super) struct Class {
    profile: &'static str,
    example: Arc<PodInfo>,
    example_bytes: usize,
    pub(super) rejections: PerNode<Option<Arc<PluginRejection>>>,
    pub(super) distinct_rejections: DistinctRejections,
    /// Scores before normalization, in the order of the profile's plugins.
    pub(super) scores: Vec<PerNode<i64>>,
}

/// A result for each node, with the generation of the node for which it holds.
#[derive(Clone, Debug, Default)]
pub(super) struct PerNode<T>(Vec<(u64, T)>);

impl<T: Default> PerNode<T> {
    pub(super) fn get_or_compute(&mut self, generations: &[u64], position: usize, compute: impl FnOnce() -> T) -> &T {
        if self.0.is_empty() {
            self.0.resize_with(generations.len(), Default::default);
        }
        let entry = &mut self.0[position];
        if entry.0 != generations[position] {
            *entry = (generations[position], compute());
        }
        &entry.1
    }
}

/// One copy of each rejection. With long names of resources a rejection has 5 KB, and most nodes have the same one.
#[derive(Debug, Default)]
pub(super) struct DistinctRejections(HashSet<Arc<PluginRejection>>);

impl DistinctRejections {
    pub(super) fn share(&mut self, rejection: PluginRejection) -> Arc<PluginRejection> {
        if let Some(known) = self.0.get(&rejection) {
            return Arc::clone(known);
        }
        if self.0.len() >= DISTINCT_REJECTIONS_MAX {
            self.0.clear();
        }
        let rejection = Arc::new(rejection);
        self.0.insert(Arc::clone(&rejection));
        rejection
    }
}

impl Classes {
    pub(super) fn of(&mut self, cycle: &Cycle) -> &mut Class {
        if std::mem::replace(&mut self.epoch, cycle.snapshot.epoch()) != self.epoch {
            self.classes.clear();
        }
        let is_member = |class: &Class| class.profile == cycle.profile.name && are_equal(&class.example, cycle.pod);
        let known = self.classes.iter().position(is_member).and_then(|at| self.classes.remove(at));
        self.classes.push_front(known.unwrap_or_else(|| Class {
            profile: cycle.profile.name,
            example: Arc::clone(cycle.pod),
            example_bytes: json_bytes(&*cycle.pod.pod),
            rejections: PerNode::default(),
            distinct_rejections: DistinctRejections::default(),
            scores: vec![PerNode::default(); cycle.profile.weighted(ExtensionPoint::Score).len()],
        }));
        let mut bytes = 0;
        let fitting = self.classes.iter().take_while(|class| {
            bytes += class.example_bytes;
            bytes <= EXAMPLES_BYTES_MAX
        });
        let kept = fitting.count().clamp(1, CLASSES_MAX);
        self.classes.truncate(kept);
        &mut self.classes[0]
    }
}

/// Compares everything that shared plugins may read of a pod.
fn are_equal(left: &PodInfo, right: &PodInfo) -> bool {
    left.requests == right.requests
        && left.scored == right.scored
        && left.host_ports == right.host_ports
        && left.images().eq(right.images())
        && left.volume_images().eq(right.volume_images())
        && left.node_name() == right.node_name()
        && left.spec().node_selector == right.spec().node_selector
        && left.node_affinity() == right.node_affinity()
        && left.tolerations() == right.tolerations()
}

#[cfg(test)]
mod tests {
    use crate::testing::Bench;

    #[test]
    fn nodes_with_equal_rejections_share_one_copy() {
        let mut bench = Bench::new(&["a", "b cpu=1", "c", "d cpu=1"], &[]);
        assert_eq!(bench.feasible("p cpu=2 a.io/b=1"), "");
        let cached = bench.algorithm.classes.classes[0].rejections.0.iter();
        let copies: std::collections::HashSet<_> =
            cached.map(|(_, one)| std::ptr::from_ref(one.as_deref().unwrap())).collect();
        assert_eq!(copies.len(), 2);
    }

    #[test]
    fn few_classes_of_large_pods_are_kept() {
        let mut bench = Bench::new(&["a"], &[]);
        for (image_bytes, classes) in [(1, 1), (300_000, 2), (2, 3), (300_001, 2), (600_000, 1), (3, 1)] {
            assert_eq!(bench.feasible(&format!("p image={}", "i".repeat(image_bytes))), "a");
            assert_eq!(bench.algorithm.classes.classes.len(), classes, "{image_bytes}");
        }
    }
}
