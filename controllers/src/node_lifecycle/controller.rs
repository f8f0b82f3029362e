//! Watches nodes and their Leases, writes conditions and taints, and evicts pods.

use super::plan::{self, Eviction, Planned, SeenTaints};
use super::zones::Zones;
use crate::informers::NODE_LEASES;
use crate::objects::{charge_comparison, is_terminating, name, uid};
use crate::{Context, pods};
use api_client::events::Level;
use api_client::worker::{self, Next};
use api_client::{Delta, Key, Queue, Recorder};
use jiff::Timestamp;
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::{Node, Pod, Taint};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::api::{Patch, PatchParams};
use kube::{Api, Client};
use parking_lot::Mutex;
use serde_json::json;
use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

const NAME: &str = "node-controller";
/// Component name in events about evictions. It has no service account of its own.
const EVICTION_NAME: &str = "taint-eviction-controller";
/// Nodes reconciled at a time.
const WORKERS: usize = 4;
/// Time between two checks of a node that does not change (kube-controller-manager: `--node-monitor-period`).
const MONITOR_PERIOD: Duration = Duration::from_secs(5);

/// Time for a new node to report its status for the first time (kube-controller-manager: `--node-startup-grace-period`).
const STARTUP_GRACE_PERIOD: Duration = Duration::from_secs(60);

pub fn start(context: &Context) {
    let controller = Arc::new(Controller {
        client: (context.client_for)(NAME),
        recorder: context.recorder.named(NAME),
        evictions: context.recorder.named(EVICTION_NAME),
        context: context.clone(),
        heartbeats: Mutex::default(),
        read_leases: Mutex::default(),
        marked: Mutex::default(),
        evicted: Mutex::default(),
        planned: Mutex::default(),
        taints: Mutex::default(),
        zones: Mutex::default(),
        began: (Timestamp::now(), Instant::now()),
    });
    let queue: Queue<Key> = Queue::with_backoff_max("node-lifecycle", MONITOR_PERIOD);
    let (keys, own) = (queue.clone(), Arc::clone(&controller));
    context.informers.nodes.on_change(move |delta| {
        let key = Key::of(delta.object().as_ref());
        if matches!(delta, Delta::Deleted(_)) {
            own.heartbeats.lock().remove(&key.name);
            own.read_leases.lock().remove(&key.name);
            own.marked.lock().remove(&key.name);
            own.evicted.lock().remove(&key.name);
            own.planned.lock().remove(&key.name);
            own.taints.lock().remove(&key.name);
        }
        if let Delta::Applied { old: Some(old), new } = delta
            && plan::has_reported_since(old, new)
        {
            own.heartbeats.lock().insert(key.name.clone(), Instant::now());
        }
        own.report_membership(delta);
        keys.add(key);
    });
    let own = Arc::clone(&controller);
    context.informers.node_leases.on_change(move |delta| {
        if let Delta::Applied { new, .. } = delta {
            own.heartbeats.lock().insert(name(&new.metadata).to_owned(), Instant::now());
        }
    });
    worker::start(&queue, WORKERS, &context.supervisor, move |key| {
        let controller = Arc::clone(&controller);
        async move { controller.reconcile(&key).await }
    });
}

/// Entries by the name of a node and the uid of a pod.
type PodsByNode<T> = Mutex<HashMap<String, HashMap<String, T>>>;

struct Controller {
    client: Client,
    recorder: Recorder,
    evictions: Recorder,
    context: Context,
    /// Time at which the Lease of each node, or the heartbeat in its status, was last seen to change, by the local clock.
    heartbeats: Mutex<HashMap<String, Instant>>,
    /// The resourceVersion with which the Lease of a node was last read from the server, and not from the informer.
    read_leases: Mutex<HashMap<String, Option<String>>>,
    /// Nodes without heartbeats whose pods were all marked as not ready.
    marked: Mutex<HashSet<String>>,
    /// Uids of the pods whose eviction was reported, by node, until they are gone.
    evicted: PodsByNode<Timestamp>,
    /// Uids of the pods that will be evicted later, by node.
    planned: PodsByNode<Planned>,
    /// Times at which the `NoExecute` taints were first seen, by node.
    taints: Mutex<HashMap<String, SeenTaints>>,
    zones: Mutex<Zones>,
    /// The start of the controller. Tolerations are timed from here, so that a step of the wall clock does not end them.
    began: (Timestamp, Instant),
}

impl Controller {
    async fn reconcile(&self, key: &Key) -> Result<Next, kube::Error> {
        let Some(node) = self.context.informers.nodes.index().get(key) else { return Ok(Next::Wait) };
        let now = Timestamp::now();
        let nodes: Api<Node> = Api::all(self.client.clone());
        // A node without a heartbeat since this process leads gets the full grace period.
        let last_heartbeat = *self.heartbeats.lock().entry(key.name.clone()).or_insert_with(Instant::now);
        let grace = match plan::has_reported(&node) {
            true => self.context.options.node_monitor_grace_period,
            false => STARTUP_GRACE_PERIOD,
        };
        let is_silent = last_heartbeat.elapsed() > grace;
        if is_silent && let Some(conditions) = plan::unknown_conditions(&node, now) {
            if self.has_missed_renewal(&key.name).await {
                self.heartbeats.lock().insert(key.name.clone(), Instant::now());
                return Ok(Next::After(Duration::ZERO));
            }
            let was_ready = plan::is_ready(&node);
            // Replaces the list, because a strategic merge patch keeps repeated conditions.
            let metadata = json!({ "resourceVersion": node.metadata.resource_version });
            let patch = Patch::Merge(json!({ "metadata": metadata, "status": { "conditions": conditions } }));
            let node = nodes.patch_status(&key.name, &PatchParams::default(), &patch).await?;
            if was_ready {
                // A node that was not ready before has already reported that itself.
                let message = format!("Node {} status is now: NodeNotReady", key.name);
                self.recorder.event(&node, Level::Normal, "NodeNotReady", message);
            }
            self.mark_pods_unready(&key.name).await?;
            return Ok(Next::After(MONITOR_PERIOD));
        }
        // A pod that cannot be marked does not hold up taints and evictions.
        let mut marking = Ok(());
        if is_silent {
            marking = self.mark_pods_unready(&key.name).await;
        } else {
            self.marked.lock().remove(&key.name);
        }
        let evicts = |has_taint| {
            let mut zones = self.zones.lock();
            zones.count(|| self.context.informers.nodes.index().list(), Instant::now());
            zones.evicts(&node, has_taint, Instant::now())
        };
        if let Some(taints) = plan::taints(&node, now, evicts) {
            let patch = json!({ "metadata": { "resourceVersion": node.metadata.resource_version }, "spec": { "taints": taints } });
            nodes.patch(&key.name, &PatchParams::default(), &Patch::Merge(patch)).await?;
            return Ok(Next::After(MONITOR_PERIOD));
        }
        let due = self.evict(&node, self.began.0 + self.began.1.elapsed()).await?;
        marking.map(|()| Next::After(due.map_or(MONITOR_PERIOD, |due| due.min(MONITOR_PERIOD))))
    }

    /// True if the server has a version of the node's Lease that was not seen before, because the informer lags. An error counts as
    /// no renewal, so that an unreadable Lease cannot keep a dead node ready.
    async fn has_missed_renewal(&self, node: &str) -> bool {
        // Before the request, during which the informer can catch up.
        let cached = self.context.informers.node_leases.index().get(&Key::new(NODE_LEASES, node));
        let leases: Api<Lease> = Api::namespaced(self.client.clone(), NODE_LEASES);
        let read = leases.get_metadata(node).await;
        let Ok(lease) = read.inspect_err(|error| tracing::debug!(node, %error, "failed to read the Lease of a node"))
        else {
            return false;
        };
        let version = lease.metadata.resource_version;
        let read_before = self.read_leases.lock().insert(node.to_owned(), version.clone()).flatten();
        version != read_before && cached.is_none_or(|cached| cached.metadata.resource_version != version)
    }

    fn report_membership(&self, delta: &Delta<Node>) {
        let node = delta.object();
        let name = name(&node.metadata);
        let (reason, what) = match delta {
            Delta::Applied { old: None, .. } => ("RegisteredNode", format!("Registered Node {name} in Controller")),
            Delta::Applied { .. } => return,
            Delta::Deleted(_) => ("RemovingNode", format!("Removing Node {name} from Controller")),
        };
        self.recorder.event(node.as_ref(), Level::Normal, reason, format!("Node {name} event: {what}"));
    }

    /// Evicts all pods whose time has come, also after an error. Returns the time until the next eviction.
    /// `now` is counted from `began`, and can differ from the wall clock.
    async fn evict(&self, node: &Node, now: Timestamp) -> Result<Option<Duration>, kube::Error> {
        let taints = node.spec.as_ref().and_then(|spec| spec.taints.as_deref()).unwrap_or_default();
        let own = name(&node.metadata);
        let taints = &self.taints_as_seen(own, taints, now);
        // Most nodes have no `NoExecute` taint, and nothing to cancel.
        if taints.is_empty() && !self.evicted.lock().contains_key(own) && !self.planned.lock().contains_key(own) {
            return Ok(None);
        }
        let pods = self.pods_on(own);
        let uids: HashSet<&str> = pods.iter().map(|pod| uid(&pod.metadata)).collect();
        retain_pods(&self.evicted, own, &uids);
        retain_pods(&self.planned, own, &uids);
        let (mut next, mut outcome) = (None, Ok(()));
        for pod in pods {
            charge_comparison(pod.spec.as_ref().and_then(|spec| spec.tolerations.as_ref()).map_or(0, Vec::len)).await;
            let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
            let planned = self.planned.lock().get(own).and_then(|planned| planned.get(uid(&pod.metadata)).copied());
            let planned = planned.unwrap_or(Planned { seen: now, due_seconds: i64::MAX });
            match planned.eviction(&pod, taints, now) {
                Eviction::Never => {
                    if self.cancel_eviction(node, &pod) && !is_terminating(&pod.metadata) {
                        let message = format!("Cancelling deletion of Pod {namespace}/{}", name(&pod.metadata));
                        self.evictions.event(pod.as_ref(), Level::Normal, "TaintManagerEviction", message);
                    }
                    continue;
                }
                Eviction::In(0) => {}
                Eviction::In(seconds) => {
                    let planned = Planned { due_seconds: now.as_second().saturating_add(seconds), ..planned };
                    let pod_uid = uid(&pod.metadata).to_owned();
                    self.planned.lock().entry(own.to_owned()).or_default().insert(pod_uid, planned);
                    let due = Duration::from_secs(u64::try_from(seconds).unwrap_or(0));
                    next = Some(next.map_or(due, |next: Duration| next.min(due)));
                    continue;
                }
            }
            let pod_uid = uid(&pod.metadata).to_owned();
            if self.evicted.lock().entry(name(&node.metadata).to_owned()).or_default().insert(pod_uid, now).is_some() {
                continue;
            }
            let message = format!("Marking for deletion Pod {namespace}/{}", name(&pod.metadata));
            self.evictions.event(pod.as_ref(), Level::Normal, "TaintManagerEviction", message);
            if let Err(error) = self.mark_and_delete(&pod, Timestamp::now()).await {
                // The eviction stays planned, so the toleration does not start again. The next attempt posts the event again.
                self.evicted.lock().entry(name(&node.metadata).to_owned()).or_default().remove(uid(&pod.metadata));
                outcome = Err(error);
            } else {
                self.cancel_eviction(node, &pod);
            }
        }
        outcome.map(|()| next)
    }

    /// The `NoExecute` taints of a node, with `timeAdded` set to the time at which this controller first saw each.
    fn taints_as_seen(&self, node: &str, taints: &[Taint], now: Timestamp) -> Vec<Taint> {
        let mut by_node = self.taints.lock();
        let mut seen = by_node.remove(node).unwrap_or_default();
        let dated = seen.update(taints, now);
        if !dated.is_empty() {
            by_node.insert(node.to_owned(), seen);
        }
        dated
    }

    /// Cancels the later eviction of a pod. Returns false if none was planned.
    fn cancel_eviction(&self, node: &Node, pod: &Pod) -> bool {
        let mut planned = self.planned.lock();
        planned.get_mut(name(&node.metadata)).is_some_and(|planned| planned.remove(uid(&pod.metadata)).is_some())
    }

    async fn mark_and_delete(&self, pod: &Pod, now: Timestamp) -> Result<(), kube::Error> {
        pods::evict(&self.client, pod, "DeletionByTaintManager", "Taint manager: deleting due to NoExecute taint", now)
            .await
    }

    /// Marks the pods of an unreachable node as not ready, so that Services send them no traffic.
    async fn mark_pods_unready(&self, node: &str) -> Result<(), kube::Error> {
        if self.marked.lock().contains(node) {
            return Ok(());
        }
        let mut outcome = Ok(());
        for pod in self.pods_on(node) {
            let Some(ready) = crate::objects::ready_condition(&pod) else { continue };
            let mut condition = json!(ready);
            condition["status"] = json!("False");
            condition["lastTransitionTime"] = json!(Time(Timestamp::now()));
            match pods::patch_condition(&self.client, &pod, condition).await {
                Ok(()) => self.recorder.event(pod.as_ref(), Level::Warning, "NodeNotReady", "Node is not ready"),
                Err(error) => outcome = Err(error),
            }
        }
        outcome?;
        self.marked.lock().insert(node.to_owned());
        Ok(())
    }

    fn pods_on(&self, node: &str) -> Vec<Arc<Pod>> {
        self.context.informers.pods.index().on_node(node)
    }
}

/// Removes the entries of a node except those of these pods.
fn retain_pods<T>(known: &PodsByNode<T>, node: &str, uids: &HashSet<&str>) {
    let mut known = known.lock();
    if let Some(pods) = known.get_mut(node) {
        pods.retain(|uid, _| uids.contains(uid.as_str()));
        if pods.is_empty() {
            known.remove(node);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{self, typed};
    use api_client::testing::Server;

    const POD: &str = "/api/v1/namespaces/a/pods/p";

    fn controller_with(context: Context) -> Controller {
        Controller {
            client: context.client.clone(),
            recorder: context.recorder.clone(),
            evictions: context.recorder.clone(),
            context,
            heartbeats: Mutex::default(),
            read_leases: Mutex::default(),
            marked: Mutex::default(),
            evicted: Mutex::default(),
            planned: Mutex::default(),
            taints: Mutex::default(),
            zones: Mutex::default(),
            began: (Timestamp::now(), Instant::now()),
        }
    }

    /// A server with a pod on the node `n` that tolerates all taints for 300 s, and a controller that knows the pod.
    fn with_tolerating_pod() -> (Server, Controller) {
        let spec = json!({"nodeName": "n", "tolerations": [{"operator": "Exists", "tolerationSeconds": 300}]});
        let server = Server::with([(POD, json!({"metadata": {"name": "p", "namespace": "a"}, "spec": spec}))]);
        let context = testing::context(&server.client());
        context.informers.pods.apply(typed(server.get(POD).unwrap()));
        (server, controller_with(context))
    }

    #[tokio::test]
    async fn taints_that_replace_each_other_do_not_postpone_an_eviction() {
        let (_server, controller) = with_tolerating_pod();
        for (second, key, left) in [(1000, "a", Some(300)), (1200, "b", Some(100)), (1300, "a", None)] {
            let taint = json!({"key": key, "effect": "NoExecute"});
            let node: Node = typed(json!({"metadata": {"name": "n"}, "spec": {"taints": [taint]}}));
            let due = controller.evict(&node, Timestamp::from_second(second).unwrap()).await.unwrap();
            assert_eq!(due, left.map(Duration::from_secs));
        }
    }

    #[tokio::test]
    async fn a_node_that_alternates_between_not_ready_and_unreachable_loses_its_pods() {
        let (server, controller) = with_tolerating_pod();
        for (second, key, left) in
            [(1000, plan::NOT_READY, Some(300)), (1200, plan::UNREACHABLE, Some(100)), (1300, plan::NOT_READY, None)]
        {
            let now = Timestamp::from_second(second).unwrap();
            let taint = json!({"key": key, "effect": "NoExecute", "timeAdded": Time(now)});
            let node: Node = typed(json!({"metadata": {"name": "n"}, "spec": {"taints": [taint]}}));
            assert_eq!(controller.evict(&node, now).await.unwrap(), left.map(Duration::from_secs));
        }
        assert_eq!(server.get(POD), None);
    }

    #[tokio::test]
    async fn a_taint_from_an_old_backup_is_tolerated_for_the_whole_time() {
        let (server, controller) = with_tolerating_pod();
        let taint = json!({"key": plan::UNREACHABLE, "effect": "NoExecute", "timeAdded": Time(Timestamp::UNIX_EPOCH)});
        let node: Node = typed(json!({"metadata": {"name": "n"}, "spec": {"taints": [taint]}}));
        for (second, left) in [(1000, Some(300)), (1200, Some(100)), (1300, None)] {
            let due = controller.evict(&node, Timestamp::from_second(second).unwrap()).await.unwrap();
            assert_eq!((due, server.get(POD).is_some()), (left.map(Duration::from_secs), left.is_some()));
        }
    }

    #[tokio::test]
    async fn a_second_taint_is_tolerated_from_its_own_start() {
        let spec = json!({"nodeName": "n", "tolerations": [
            {"key": "long", "operator": "Exists", "tolerationSeconds": 3600},
            {"key": "short", "operator": "Exists", "tolerationSeconds": 300},
        ]});
        let context = testing::context(&Server::default().client());
        context.informers.pods.apply(typed(json!({"metadata": {"name": "p", "namespace": "a"}, "spec": spec})));
        let controller = controller_with(context);
        for (second, keys, left) in
            [(1000, "long", 3600), (1600, "long short", 300), (1700, "long", 2900), (1800, "long short", 300)]
        {
            let taints = Vec::from_iter(keys.split(' ').map(|key| json!({"key": key, "effect": "NoExecute"})));
            let node: Node = typed(json!({"metadata": {"name": "n"}, "spec": {"taints": taints}}));
            let due = controller.evict(&node, Timestamp::from_second(second).unwrap()).await.unwrap();
            assert_eq!(due, Some(Duration::from_secs(left)), "{second}");
        }
    }

    /// The wall clock stands still while the paused clock advances.
    #[tokio::test(start_paused = true)]
    async fn a_toleration_depends_neither_on_the_wall_clock_nor_on_the_time_of_the_taint() {
        let (server, controller) = with_tolerating_pod();
        let taint = json!({"key": "x", "effect": "NoExecute", "timeAdded": "2999-01-01T00:00:00Z"});
        let status = json!({"conditions": [{"type": "Ready", "status": "True"}]});
        let node: Node = typed(json!({"metadata": {"name": "n"}, "spec": {"taints": [taint]}, "status": status}));
        let key = Key::of(&node);
        controller.context.informers.nodes.apply(node);
        for (seconds, exists) in [(0, true), (298, true), (3, false)] {
            tokio::time::advance(Duration::from_secs(seconds)).await;
            controller.heartbeats.lock().insert("n".to_owned(), Instant::now());
            controller.reconcile(&key).await.unwrap();
            assert_eq!(server.get(POD).is_some(), exists, "{seconds}");
        }
    }

    #[tokio::test]
    async fn a_failed_eviction_does_not_start_the_toleration_again() {
        let (server, controller) = with_tolerating_pod();
        let node: Node =
            typed(json!({"metadata": {"name": "n"}, "spec": {"taints": [{"key": "x", "effect": "NoExecute"}]}}));
        for (second, failure) in [(1000, None), (1300, Some(500)), (1301, None)] {
            server.fail_requests(failure);
            let outcome = controller.evict(&node, Timestamp::from_second(second).unwrap()).await;
            assert_eq!(outcome.is_err(), failure.is_some(), "{second}");
        }
        assert_eq!(server.get(POD), None);
    }

    #[tokio::test]
    async fn other_tasks_run_between_pods_with_many_tolerations() {
        let context = testing::context(&Server::default().client());
        let tolerations = vec![json!({"operator": "Exists"}); 10_000];
        for number in 0..5 {
            let metadata = json!({"name": number.to_string(), "namespace": "a"});
            let spec = json!({"nodeName": "n", "tolerations": tolerations});
            context.informers.pods.apply(typed(json!({"metadata": metadata, "spec": spec})));
        }
        let controller = controller_with(context);
        let node: Node =
            typed(json!({"metadata": {"name": "n"}, "spec": {"taints": [{"key": "x", "effect": "NoExecute"}]}}));
        let (outcome, polls) = testing::count_polls(controller.evict(&node, Timestamp::now())).await;
        assert_eq!(outcome.unwrap(), None);
        assert!(polls >= 5, "{polls}");
    }

    #[tokio::test(start_paused = true)]
    async fn a_node_stays_ready_while_it_renews_a_lease_whose_watch_lags() {
        const NODE: &str = "/api/v1/nodes/n";
        let status = json!({"conditions": [{"type": "Ready", "status": "True"}]});
        let server = Server::with([(NODE, json!({"metadata": {"name": "n"}, "status": status}))]);
        let controller = controller_with(testing::context(&server.client()));
        controller.context.informers.nodes.apply(typed(server.get(NODE).unwrap()));
        for (is_renewed, ready) in [(true, "True"), (true, "True"), (true, "True"), (false, "Unknown")] {
            if is_renewed {
                let lease = json!({"metadata": {"name": "n", "namespace": "kube-node-lease"}});
                server.put("/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases/n", lease);
            }
            controller.reconcile(&Key::new("", "n")).await.unwrap();
            assert_eq!(server.get(NODE).unwrap()["status"]["conditions"][0]["status"], ready);
            tokio::time::advance(controller.context.options.node_monitor_grace_period * 2).await;
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_lease_that_the_informer_had_before_it_was_read_is_no_renewal() {
        const LEASE: &str = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases/n";
        let server = Server::with([(LEASE, json!({"metadata": {"name": "n", "namespace": NODE_LEASES}}))]);
        for is_cached_before in [true, false] {
            let controller = controller_with(testing::context(&server.client()));
            let mut renewed = std::pin::pin!(controller.has_missed_renewal("n"));
            if !is_cached_before {
                assert!(futures::poll!(&mut renewed).is_pending());
            }
            controller.context.informers.node_leases.apply(typed(server.get(LEASE).unwrap()));
            assert_eq!(renewed.await, !is_cached_before);
        }
    }
}
