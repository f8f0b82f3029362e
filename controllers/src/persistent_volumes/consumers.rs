//! Posts the event `WaitForPodScheduled` on the claims that wait for a pod without a node.
//!
//! Each pod has its own event. kube-controller-manager names all pods of a claim in one, which needs an index of pods by claim.

use crate::objects::{is_finished, node_name};
use crate::{Context, Informers};
use api_client::events::Level;
use api_client::volumes::{
    SELECTED_NODE, annotation, claims_of_pod, class_of_claim, distinct_claims, volume_name, waits_for_consumer,
};
use api_client::worker::{self, Next};
use api_client::{Key, Queue, Recorder};
use k8s_openapi::api::core::v1::Pod;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

/// Pods that are scheduled within this time cause no event (kube-controller-manager: `--pvclaimbinder-sync-period`).
const DELAY: Duration = Duration::from_secs(15);

pub(super) fn start(context: &Context, recorder: Recorder) {
    let queue: Queue<Key> = Queue::new("persistentvolume_consumers");
    let keys = queue.clone();
    context.informers.pods.on_change(move |delta| {
        let pod = delta.object().as_ref();
        if waits_with_claims(pod) {
            keys.add_after(Key::of(pod), DELAY);
        }
    });
    let informers = Arc::clone(&context.informers);
    worker::start(&queue, 1, &context.supervisor, move |key| {
        report(&key, &informers, &recorder);
        std::future::ready(Ok::<_, Infallible>(Next::Wait))
    });
}

fn waits_with_claims(pod: &Pod) -> bool {
    claims_of_pod(pod).next().is_some() && node_name(pod).is_empty() && !is_finished(pod)
}

fn report(key: &Key, informers: &Informers, recorder: &Recorder) {
    let Some(pod) = informers.pods.index().get(key).filter(|pod| waits_with_claims(pod)) else { return };
    for own in distinct_claims(&pod) {
        let Some(claim) = informers.claims.index().get(&Key::new(&key.namespace, own.claim)) else { continue };
        let class = informers.storage_classes.index().get(&Key::new("", class_of_claim(&claim)));
        if class.as_deref().is_some_and(waits_for_consumer)
            && volume_name(&claim).is_empty()
            && annotation(claim.as_ref(), SELECTED_NODE).is_none()
        {
            let message = format!("waiting for pod {} to be scheduled", key.name);
            recorder.event(claim.as_ref(), Level::Normal, "WaitForPodScheduled", message);
        }
    }
}
