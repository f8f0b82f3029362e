//! ImageLocality: prefers nodes that already have the images of a pod.

use crate::framework::{CycleState, Plugin, SCORE_MAX};
use crate::node_view::NodeView;
use crate::pod_info::PodInfo;
use crate::snapshot::Snapshot;

/// Smaller sums of image sizes score 0, as in kube-scheduler.
const SUM_BYTES_MIN: f64 = 23.0 * 1024.0 * 1024.0;
/// This size per container gives the highest score.
const CONTAINER_BYTES_MAX: f64 = 1000.0 * 1024.0 * 1024.0;

pub struct ImageLocality;

impl Plugin for ImageLocality {
    fn name(&self) -> &'static str {
        "ImageLocality"
    }

    fn is_shared(&self) -> bool {
        true
    }

    fn pre_score(&self, state: &mut CycleState, pod: &PodInfo, snapshot: &Snapshot, _: &[usize]) -> bool {
        for image in pod.images().chain(pod.volume_images()) {
            let image = if image.rfind(':') > image.rfind('/') { image.to_owned() } else { format!("{image}:latest") };
            let share = snapshot.nodes_with_image(&image) as f64 / snapshot.nodes().len() as f64;
            // Skip images that no node has: their names can be a megabyte long, and `score` hashes them for each node.
            if share > 0.0 {
                *state.images.entry(image).or_default() += share;
            }
        }
        !state.images.is_empty()
    }

    /// A rare image counts less, so that its pods do not all go to the first node that pulled it.
    fn score(&self, state: &CycleState, pod: &PodInfo, node: &NodeView) -> i64 {
        let sizes = state.images.iter().filter_map(|(image, share)| Some(*node.info.images.get(image)? as f64 * share));
        let containers = pod.spec().containers.len() + pod.spec().init_containers.as_ref().map_or(0, Vec::len);
        let range = CONTAINER_BYTES_MAX * containers as f64 - SUM_BYTES_MIN;
        (((sizes.sum::<f64>() - SUM_BYTES_MIN) / range).clamp(0.0, 1.0) * SCORE_MAX as f64) as i64
    }
}
