//! Watches Services, pods and slices, and carries out the plan.

use super::plan::{self, MANAGED_BY, MANAGER, SERVICE_NAME};
use super::selection::{has_endpoints, pods_of, queue_on_change};
use crate::Context;
use crate::objects::{is_namespace_terminating, is_terminating, name};
use crate::trigger_time::{Tracker, set_trigger_time};
use api_client::worker::{self, Next};
use api_client::{Informer, Key, Queue, Writes};
use k8s_openapi::api::core::v1::Node;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use kube::Api;
use kube::api::{DeleteParams, PostParams};
use std::sync::Arc;
use std::time::Duration;

const NAME: &str = "endpointslice-controller";
/// Services reconciled at a time (kube-controller-manager: 5).
const WORKERS: usize = 5;
/// Label with the zone of a node.
const ZONE: &str = "topology.kubernetes.io/zone";
/// Time after which a Service is reconciled again if the informer does not show this controller's own writes yet. Mostly the
/// watch triggers that earlier.
const STALE_RETRY: Duration = Duration::from_secs(1);

pub fn start(context: &Context) {
    let queue: Queue<Key> = Queue::new("endpointslice");
    queue_on_change(&context.informers, &queue);
    let (keys, writes) = (queue.clone(), Arc::new(Writes::new(&context.informers.endpoint_slices)));
    context.informers.endpoint_slices.on_change(move |delta| {
        let meta = &delta.object().metadata;
        let label = |key: &str| meta.labels.as_ref().and_then(|labels| labels.get(key)).map(String::as_str);
        if label(MANAGED_BY) == Some(MANAGER)
            && let Some(service) = label(SERVICE_NAME)
        {
            keys.add(Key::new(meta.namespace.clone().unwrap_or_default(), service));
        }
    });
    let (client, informers) = ((context.client_for)(NAME), context.informers.clone());
    let tracker = Arc::new(Tracker::default());
    worker::start(&queue, WORKERS, &context.supervisor, move |key| {
        let (client, informers, tracker) = (client.clone(), informers.clone(), Arc::clone(&tracker));
        let writes = Arc::clone(&writes);
        async move {
            if !writes.are_seen(&key) {
                return Ok(Next::After(STALE_RETRY));
            }
            let Some(service) = informers.services.index().get(&key) else {
                tracker.forget(&key);
                return Ok(Next::Wait);
            };
            if !has_endpoints(&service) {
                return Ok(Next::Wait);
            }
            let pods = pods_of(&informers.pods, &service);
            let changed = tracker.last_change(&key, &service, &pods);
            let mut slices = slices_of(&informers.endpoint_slices, &key, MANAGER);
            slices.retain(|slice| !is_terminating(&slice.metadata));
            let zone = |node: &str| zone(informers.nodes.index().get(&Key::new("", node)).as_deref());
            let mut plan = plan::plan(&service, &pods, &slices, zone);
            plan.create
                .iter_mut()
                .chain(&mut plan.update)
                .for_each(|slice| set_trigger_time(&mut slice.metadata, changed));
            let record = |slice: &EndpointSlice| writes.record(&key, slice);
            carry_out(&Api::namespaced(client, &key.namespace), plan, record).await.map(|()| Next::Wait)
        }
    });
}

fn zone(node: Option<&Node>) -> Option<String> {
    let zone = node?.metadata.labels.as_ref()?.get(ZONE)?;
    Some(zone.clone()).filter(|zone| !zone.is_empty())
}

/// Creates, updates and deletes the slices of a plan. Calls `record` for each slice that was written.
pub(crate) async fn carry_out(
    api: &Api<EndpointSlice>,
    plan: plan::Plan,
    record: impl Fn(&EndpointSlice),
) -> Result<(), kube::Error> {
    let parameters = PostParams::default();
    for slice in plan.create {
        match api.create(&parameters, &slice).await {
            Ok(created) => record(&created),
            Err(error) if is_namespace_terminating(&error) => return Ok(()),
            Err(error) => return Err(error),
        }
    }
    for slice in plan.update {
        record(&api.replace(name(&slice.metadata), &parameters, &slice).await?);
    }
    for slice in plan.delete {
        match api.delete(&slice, &DeleteParams::default()).await {
            Ok(_) => {}
            Err(kube::Error::Api(status)) if status.code == 404 => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

/// The slices of a Service that the controller `manager` manages.
pub(crate) fn slices_of(slices: &Informer<EndpointSlice>, service: &Key, manager: &str) -> Vec<Arc<EndpointSlice>> {
    let labels = [(SERVICE_NAME, service.name.as_str()), (MANAGED_BY, manager)];
    let labels = labels.map(|(key, value)| (key.to_owned(), value.to_owned())).into();
    slices.index().labelled(&service.namespace, &labels)
}
