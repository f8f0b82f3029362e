//! Watches Services, pods, nodes and slices, and carries out the plan.

use super::plan::{self, Groups, MANAGED_BY, MANAGER, SERVICE_NAME};
use super::selection::{pods_of, queue_on_change, queue_on_zone_change};
use super::topology::{self, Shares};
use crate::objects::{error_message, is_namespace_terminating, is_terminating, name, node_name};
use crate::trigger_time::{Tracker, set_trigger_time};
use crate::{Context, Informers};
use api_client::events::Level;
use api_client::slices::{has_endpoints, service_of};
use api_client::worker::{self, Next};
use api_client::{Informer, Key, Queue, Recorder, Writes};
use k8s_openapi::api::core::v1::{Pod, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use kube::api::{DeleteParams, PostParams};
use kube::{Api, Client, ResourceExt};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::convert::Infallible;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

const NAME: &str = "endpointslice-controller";
/// Source of events.
const COMPONENT: &str = "endpoint-slice-controller";
/// Reasons of events.
const HINTS_ENABLED: &str = "TopologyAwareHintsEnabled";
const HINTS_DISABLED: &str = "TopologyAwareHintsDisabled";
/// Services reconciled at a time (kube-controller-manager: 5).
const WORKERS: usize = 5;
/// Time after which a Service is reconciled again if the informer does not show this controller's own writes yet. Mostly the
/// watch triggers that earlier.
const STALE_RETRY: Duration = Duration::from_secs(1);
/// Longest delay after a failure. A pod whose Node was missing becomes an endpoint only at the next attempt, so this is shorter
/// than the 1000 s of kube-controller-manager.
const BACKOFF_MAX: Duration = Duration::from_secs(100);

pub fn start(context: &Context) {
    let informers = &context.informers;
    let queue: Queue<Key> = Queue::with_backoff_max("endpointslice", BACKOFF_MAX);
    queue_on_change(context, &queue);
    queue_on_zone_change(context, &queue);
    queue_on_slice_change(&informers.endpoint_slices, MANAGER, &queue);
    informers.endpoint_slices.queue_on_list(&informers.services, &queue);
    let controller = Arc::new(Controller {
        client: (context.client_for)(NAME),
        recorder: context.recorder.named(COMPONENT),
        informers: Arc::clone(informers),
        writes: Writes::new(&informers.endpoint_slices),
        tracker: Tracker::default(),
        shares: Mutex::new(Arc::new(topology::shares(&informers.nodes.index().list()))),
        hint_outcomes: Mutex::default(),
    });
    follow_nodes(context, Arc::clone(&controller), queue.clone());
    worker::start(&queue, WORKERS, &context.supervisor, move |key| {
        let controller = Arc::clone(&controller);
        async move { controller.reconcile(key).await }
    });
}

/// Keeps the shares of the zones current, and queues the Services that depend on them.
fn follow_nodes(context: &Context, controller: Arc<Controller>, services: Queue<Key>) {
    // The queue has only one key, so that one run handles the changes of many nodes.
    let queue: Queue<Key> = Queue::new("endpointslice_topology");
    let keys = queue.clone();
    context.informers.nodes.on_change(move |delta| {
        let [old, new] = delta.states();
        if old.and_then(topology::capacity) != new.and_then(topology::capacity) {
            keys.add(Key::default());
        }
    });
    worker::start(&queue, 1, &context.supervisor, move |_| {
        let shares = Arc::new(topology::shares(&controller.informers.nodes.index().list()));
        let old = std::mem::replace(&mut *controller.shares.lock(), Arc::clone(&shares));
        if old != shares {
            let all = controller.informers.services.index().list();
            for service in all.iter().filter(|service| topology::is_automatic(service)) {
                services.add(Key::of(service.as_ref()));
            }
        }
        std::future::ready(Ok::<_, Infallible>(Next::Wait))
    });
}

struct Controller {
    client: Client,
    recorder: Recorder,
    informers: Arc<Informers>,
    writes: Writes<EndpointSlice>,
    tracker: Tracker,
    shares: Mutex<Arc<Shares>>,
    /// The last outcomes of the Services with the topology mode `Auto`.
    hint_outcomes: Mutex<HashMap<Key, HintOutcomes>>,
}

/// Results of [`topology::add_hints`] by address family.
type HintOutcomes = HashMap<String, Result<(), String>>;

impl Controller {
    async fn reconcile(&self, key: Key) -> Result<Next, Failure> {
        if !self.writes.are_seen(&key) {
            return Ok(Next::After(STALE_RETRY));
        }
        let Some(service) = self.informers.services.index().get(&key) else {
            self.tracker.forget(&key);
            self.hint_outcomes.lock().remove(&key);
            return Ok(Next::Wait);
        };
        if !has_endpoints(&service) {
            self.tracker.forget(&key);
            return Ok(Next::Wait);
        }
        let mut pods = pods_of(&self.informers.pods, &service).await;
        let changed = self.tracker.last_change(&key, &service, &pods);
        let mut errors = self.skip_pods_without_node(&key, &service, &mut pods);
        let next = if errors.is_empty() { Next::Wait } else { Next::Retry };
        let mut slices = slices_of(&self.informers.endpoint_slices, &key, MANAGER);
        slices.retain(|slice| !is_terminating(&slice.metadata));
        let mut wanted = plan::wanted(&service, &pods, |node| self.zone(node));
        self.add_hints(&key, &service, &mut wanted);
        if wanted.len() > plan::groups_max(&service) {
            errors.push(
                "some endpoints are left out: the pods have too many different port numbers for a Service of this size"
                    .to_owned(),
            );
        }
        let mut plan = plan::plan(&service, wanted, &slices);
        plan.create.iter_mut().chain(&mut plan.update).for_each(|slice| set_trigger_time(&mut slice.metadata, changed));
        let api = Api::namespaced(self.client.clone(), &key.namespace);
        let outcome = carry_out(&api, plan, |slice| self.writes.record(&key, slice)).await;
        // A slice that is gone or has changed shows only that the informer is behind.
        if let Err(Failure { action, error }) = &outcome
            && !matches!(error, kube::Error::Api(status) if matches!(status.code, 404 | 409))
        {
            errors.push(format!("failed to {action} EndpointSlice for Service {key}: {}", error_message(error)));
            // Not after 503 or 504: a retry will succeed, and after a change of the selector this would remove all endpoints.
            if matches!(error, kube::Error::Api(status) if !matches!(status.code, 503 | 504)) {
                for slice in plan::without_former_addresses(&pods, &slices) {
                    // If this fails too, the next reconciliation repeats it.
                    if let Ok(updated) = api.replace(name(&slice.metadata), &PostParams::default(), &slice).await {
                        self.writes.record(&key, &updated);
                    }
                }
            }
        }
        if !errors.is_empty() {
            let all = if errors.len() == 1 { errors.remove(0) } else { format!("[{}]", errors.join(", ")) };
            let message = format!("Error updating Endpoint Slices for Service {key}: {all}");
            self.recorder.event(service.as_ref(), Level::Warning, "FailedToUpdateEndpointSlices", message);
        }
        outcome.map(|()| next)
    }

    /// Removes the pods whose Node the informer does not show, and returns an error message for each.
    fn skip_pods_without_node(&self, key: &Key, service: &Service, pods: &mut Vec<Arc<Pod>>) -> Vec<String> {
        let nodes = self.informers.nodes.index();
        let mut messages = Vec::new();
        pods.retain(|pod| {
            let (own, node) = (name(&pod.metadata), node_name(pod));
            let is_skipped = plan::needs_node(service, pod) && nodes.get(&Key::new("", node)).is_none();
            if is_skipped {
                messages.push(format!("skipping Pod {own} for Service {key}: Node {node} Not Found"));
            }
            !is_skipped
        });
        messages
    }

    fn zone(&self, node: &str) -> Option<String> {
        let node = self.informers.nodes.index().get(&Key::new("", node))?;
        topology::zone(&node).map(str::to_owned)
    }

    /// Adds the hints of the topology mode `Auto`. Events report when they begin and end, and why there are none. Unlike in
    /// kube-controller-manager an event is not repeated, because a change of one node reconciles all of these Services.
    fn add_hints(&self, key: &Key, service: &Service, wanted: &mut Groups) {
        let shares = self.shares.lock().clone();
        let old = self.hint_outcomes.lock().remove(key).unwrap_or_default();
        let mut new = HintOutcomes::new();
        for family in plan::families(service) {
            let outcome = topology::is_automatic(service).then(|| topology::add_hints(wanted, &family, &shares));
            let event = match (old.get(&family), outcome.as_ref()) {
                (before, now) if before == now => None,
                (_, Some(Ok(()))) => Some((Level::Normal, HINTS_ENABLED, "Topology Aware Hints has been enabled")),
                (_, Some(Err(text))) => Some((Level::Warning, HINTS_DISABLED, text.as_str())),
                (Some(Ok(())), None) => {
                    Some((Level::Warning, HINTS_DISABLED, "Topology Aware Hints has been disabled"))
                }
                (_, None) => None,
            };
            if let Some((level, reason, text)) = event {
                self.recorder.event(service, level, reason, format!("{text}, addressType: {family}"));
            }
            new.extend(outcome.map(|outcome| (family, outcome)));
        }
        if !new.is_empty() {
            self.hint_outcomes.lock().insert(key.clone(), new);
        }
    }
}

/// A failed write of a slice.
#[derive(Debug)]
pub(crate) struct Failure {
    /// The verb, and the name of the slice if it has one.
    action: String,
    error: kube::Error,
}

impl fmt::Display for Failure {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "failed to {} EndpointSlice: {}", self.action, self.error)
    }
}

/// Creates, updates and deletes the slices of a plan. Calls `record` for each slice that was written.
pub(crate) async fn carry_out(
    api: &Api<EndpointSlice>,
    plan: plan::Plan,
    record: impl Fn(&EndpointSlice),
) -> Result<(), Failure> {
    let parameters = PostParams::default();
    for slice in plan.create {
        match api.create(&parameters, &slice).await {
            Ok(created) => record(&created),
            Err(error) if is_namespace_terminating(&error) => return Ok(()),
            Err(error) => return Err(Failure { action: "create".to_owned(), error }),
        }
    }
    for slice in plan.update {
        let own = name(&slice.metadata);
        match api.replace(own, &parameters, &slice).await {
            Ok(updated) => record(&updated),
            Err(error) => return Err(Failure { action: format!("update {own}"), error }),
        }
    }
    for slice in plan.delete {
        match api.delete(&slice, &DeleteParams::default()).await {
            Ok(_) => {}
            Err(kube::Error::Api(status)) if status.code == 404 => {}
            Err(error) => return Err(Failure { action: format!("delete {slice}"), error }),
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

/// Queues the Service of each changed slice of the controller `manager`, also if the slice has lost these labels.
pub(crate) fn queue_on_slice_change(slices: &Informer<EndpointSlice>, manager: &'static str, queue: &Queue<Key>) {
    let keys = queue.clone();
    slices.on_change(move |delta| {
        let states = delta.states().into_iter().flatten();
        let managed = states.filter(|slice| slice.labels().get(MANAGED_BY).is_some_and(|label| label == manager));
        managed.filter_map(service_of).for_each(|key| keys.add(key));
    });
}
