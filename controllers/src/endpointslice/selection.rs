//! Finds the pods that a Service selects, and the Services that select a pod.

use super::topology::zone;
use crate::Context;
use crate::objects::{Labels, selected};
use crate::search::Search;
use api_client::selector::{has_all, may_have_all};
use api_client::worker::{self, Next};
use api_client::{Informer, Key, Queue};
use k8s_openapi::api::core::v1::{Pod, Service};
use std::convert::Infallible;
use std::sync::Arc;

/// Labels of a selector that are passed to the index, which compares them without yielding.
const INDEXED_LABELS_MAX: usize = 8;

pub async fn pods_of(pods: &Informer<Pod>, service: &Service) -> Vec<Arc<Pod>> {
    let Some(selector) = service.spec.as_ref().and_then(|spec| spec.selector.as_ref()) else { return Vec::new() };
    let namespace = service.metadata.namespace.as_deref().unwrap_or_default();
    if selector.len() <= INDEXED_LABELS_MAX {
        return pods.index().labelled(namespace, selector);
    }
    let first: Labels =
        selector.iter().take(INDEXED_LABELS_MAX).map(|(key, value)| (key.clone(), value.clone())).collect();
    let candidates = pods.index().labelled(namespace, &first);
    selected(candidates, selector.len(), |pod| has_all(pod.metadata.labels.as_ref(), selector.iter())).await
}

/// Queues a Service when it changes, or when a pod that it selects changes.
pub fn queue_on_change(context: &Context, queue: &Queue<Key>) {
    let (informers, keys) = (&context.informers, queue.clone());
    informers.services.on_change(move |delta| keys.add(Key::of(delta.object().as_ref())));
    let services = Search::new(&informers.services, queue, &context.supervisor);
    informers.pods.on_change(move |delta| {
        let namespace = delta.object().metadata.namespace.as_deref().unwrap_or_default();
        services.queue_selecting(namespace, &delta.states(), may_select);
    });
}

/// Queues a Service when the node of one of its pods gets another zone.
pub(super) fn queue_on_zone_change(context: &Context, queue: &Queue<Key>) {
    let (informers, nodes) = (&context.informers, Queue::<Key>::new("endpointslice_zones"));
    let keys = nodes.clone();
    informers.nodes.on_change(move |delta| {
        // Not for additions: each term of leadership begins with one for each node. A Service with a missing node is retried.
        if let [Some(old), Some(new)] = delta.states()
            && zone(old) != zone(new)
        {
            keys.add(Key::of(new));
        }
    });
    // A worker reads the pods, because any number of them can name one node.
    let (all, search) = (Arc::clone(&informers.pods), Search::new(&informers.services, queue, &context.supervisor));
    worker::start(&nodes, 1, &context.supervisor, move |node| {
        let (pods, services) = (all.index().on_node(&node.name), Arc::clone(&search));
        async move {
            for pod in pods {
                tokio::task::coop::consume_budget().await;
                let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
                services.queue_selecting(namespace, &[Some(pod.as_ref())], may_select);
            }
            Ok::<_, Infallible>(Next::Wait)
        }
    });
}

fn may_select(service: &Service, labels: Option<&Labels>) -> bool {
    let Some(selector) = service.spec.as_ref().and_then(|spec| spec.selector.as_ref()) else { return false };
    !selector.is_empty() && may_have_all(labels, selector.iter())
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn the_long_selector_of_a_service_is_not_read_for_each_change_of_a_pod() {
        let labels: Labels = (0..60_000).map(|number| (format!("k{number}"), String::new())).collect();
        let service = json!({"metadata": {"namespace": "shop", "name": "web"}, "spec": {"selector": labels}});
        let service = serde_json::from_value(service).unwrap();
        for _ in 0..5000 {
            assert!(may_select(&service, Some(&labels)));
        }
    }
}
