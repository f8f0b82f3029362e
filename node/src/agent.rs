//! Runs the agent of one node: the heartbeat, the watch of its pods, and one worker per pod.
//!
//! A task that panics is restarted ([`crate::tasks`]). The heartbeat and the watch of pods never wait for the container
//! runtime.

mod addresses;
mod managers;
mod orphans;
mod placement;
mod removals;
mod statics;

use crate::container_setup::ContainerSetup;
use crate::events::Recorder;
use crate::locks::Locks;
use crate::logs::rotation;
use crate::node::heartbeat::{Heartbeat, long_delay};
use crate::node::object::Machine;
use crate::node::runtime::{self, RuntimeState};
use crate::node::state::State;
use crate::options::{Options, Real};
use crate::pods::admission;
use crate::pods::decoded::Decoded;
use crate::pods::observed::uid;
use crate::pods::overdue::OverduePods;
use crate::pods::roster::Roster;
use crate::pods::stored;
use crate::pods::unsupported::Rejection;
use crate::pods::worker::{Shared, Worker};
use crate::server::{self, Backend};
use crate::static_pods::{self, is_static, mirror};
use crate::stats::Samples;
use crate::tasks::{keep_running, spawn};
use daemon::{OnError, Supervisor, TaskKind};
use futures::future::BoxFuture;
use futures::{FutureExt, StreamExt, pin_mut};
use k8s_openapi::api::core::v1::{Node, Pod};
use kube::runtime::{WatchStreamExt, watcher};
use kube::{Api, Client};
use node_cri::{Change, Runtime};
use orphans::Orphans;
use removals::Removals;
use statics::Statics;
use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Mutex, Notify, OwnedMutexGuard, broadcast, watch};
use tokio_util::sync::CancellationToken;

const HEARTBEAT: TaskKind = TaskKind { name: "node heartbeat", on_error: OnError::Log };
const RUNTIME: TaskKind = TaskKind { name: "runtime status", on_error: OnError::Log };
const LOGS: TaskKind = TaskKind { name: "log rotation", on_error: OnError::Log };
const NODE: TaskKind = TaskKind { name: "node watch", on_error: OnError::Log };
const PODS: TaskKind = TaskKind { name: "node pods", on_error: OnError::Log };
const MIRRORS: TaskKind = TaskKind { name: "mirror pods", on_error: OnError::Log };
const WORKER: TaskKind = TaskKind { name: "pod worker", on_error: OnError::Log };
/// Longest duration of a watch of pods (kube's default).
const WATCH_MAX: Duration = Duration::from_secs(290);

/// The agent could not start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    #[error("container runtime: {0}")]
    Runtime(#[from] node_cri::Error),
    #[error("the agent's server: {0}")]
    Server(#[from] server::ServeError),
    /// The runtime's folder cannot be written.
    #[error("container runtime: {0}")]
    Folder(#[from] std::io::Error),
}

/// A running agent.
#[derive(Debug)]
pub struct Agent {
    /// The node's name.
    pub node_name: String,
}

/// Starts an agent on this container runtime. It runs until the supervisor's token is cancelled; its pods keep running
/// after that. `first_delay`, of at most 10 s, spreads the periodic requests of many agents that start together.
///
/// # Errors
/// The runtime does not respond, or the agent's server cannot start.
pub fn start(
    client: Client,
    options: Options,
    runtime: Arc<dyn Runtime>,
    first_delay: Duration,
    supervisor: &Supervisor,
) -> BoxFuture<'_, Result<Agent, StartError>> {
    let heartbeat = HeartbeatContext { client: client.clone(), supervisor: supervisor.clone() };
    start_with(client, options, runtime, first_delay, supervisor, heartbeat)
}

/// The client and the supervisor of the task that reports the node's status and renews its Lease.
pub(crate) struct HeartbeatContext {
    pub(crate) client: Client,
    pub(crate) supervisor: Supervisor,
}

/// As [`start`], for a heartbeat that runs on other threads than the rest of the agent.
pub(crate) fn start_with(
    client: Client,
    options: Options,
    runtime: Arc<dyn Runtime>,
    first_delay: Duration,
    supervisor: &Supervisor,
    heartbeat: HeartbeatContext,
) -> BoxFuture<'_, Result<Agent, StartError>> {
    // Boxed, because each crate that awaits an `async fn` compiles it again with all that it calls.
    start_agent(client, options, runtime, first_delay, supervisor, heartbeat).boxed()
}

async fn start_agent(
    client: Client,
    options: Options,
    runtime: Arc<dyn Runtime>,
    first_delay: Duration,
    supervisor: &Supervisor,
    for_heartbeat: HeartbeatContext,
) -> Result<Agent, StartError> {
    let version = runtime.version().await?;
    let mut options = options;
    if let Some(pods) = options.real.as_ref().and_then(|real| real.kubelet.max_pods) {
        options.capacity.pods = pods;
    }
    let cgroups = managers::cgroups(&options, runtime.as_ref()).await?;
    let (samples, (state, states)) = (Samples::default(), watch::channel(State::default()));
    let overdue = OverduePods::default();
    if let Some(server) = &options.server {
        let backend = Backend {
            client: client.clone(),
            runtime: Arc::clone(&runtime),
            runtime_name: version.name.clone(),
            samples: samples.clone(),
            node_name: options.node_name.clone(),
            logs: options.real.as_ref().map(Real::logs).unwrap_or_default(),
            overdue: overdue.clone(),
        };
        let restrictions = options.real.as_ref().map(|real| real.kubelet.restrictions).unwrap_or_default();
        options.server_port = server::start(server, restrictions, backend, supervisor).await?.port();
    }
    let machine = Machine::read(format!("{}://{}", version.name, reported_version(&version.version)));
    let options = Arc::new(options);
    let recorder = Recorder::start(client.clone(), &options.node_name, supervisor);
    // Simulated nodes have a runtime that is always ready.
    let runtime_state = options.real.as_ref().map(|_| watch_runtime(&runtime, supervisor));
    // The node's labels and taints are checked on real nodes only: one more watch for each simulated node would cost too
    // much.
    let node = options.real.as_ref().map(|_| watch_node(client.clone(), &options.node_name, supervisor));
    let heartbeat = {
        let node = node.clone();
        let (client, options, runtime, recorder) =
            (for_heartbeat.client, Arc::clone(&options), Arc::clone(&runtime), recorder.clone());
        move || {
            Heartbeat::new(
                &client,
                Arc::clone(&options),
                Arc::clone(&runtime),
                runtime_state.clone(),
                states.clone(),
                machine.clone(),
                recorder.clone(),
            )
            .watching(node.clone())
            .run(first_delay)
        }
    };
    spawn(&for_heartbeat.supervisor, HEARTBEAT, heartbeat);
    if let Some(real) = &options.real {
        let (folders, runtime) = (real.logs(), Arc::clone(&runtime));
        spawn(supervisor, LOGS, move || rotation::run(folders.clone(), Arc::clone(&runtime)));
    }
    let setup =
        options.real.clone().map(|real| Arc::new(ContainerSetup::new(client.clone(), Arc::clone(&options), real)));
    let shared = Arc::new(Shared {
        setup,
        recorder,
        client,
        runtime,
        options: Arc::clone(&options),
        runtime_name: version.name,
        roster: Roster::new(options.real.as_ref().map(|real| real.kubelet.hardware.pinned()).unwrap_or_default()),
        cgroups,
        overdue,
        state,
    });
    addresses::start(&shared, supervisor);
    managers::start(&shared, samples, supervisor);
    let pods = Arc::new(Mutex::new(Pods::new(shared, node, supervisor.clone())));
    let timeout = WATCH_MAX.saturating_sub(long_delay(first_delay));
    spawn(supervisor, PODS, move || {
        Arc::clone(&pods).lock_owned().then(move |mut pods| async move { pods.run(timeout).await })
    });
    Ok(Agent { node_name: options.node_name.clone() })
}

/// The runtime's version for the node's status. Of a version that is not semantic only the numbers are kept, since
/// distributions add suffixes such as `~ds1`.
fn reported_version(version: &str) -> &str {
    let version = version.strip_prefix('v').unwrap_or(version);
    let end = version.find(|c: char| !c.is_ascii_digit() && c != '.').unwrap_or(version.len());
    let is_semantic = version[..end].split('.').count() == 3 && version[end..].starts_with(['-', '+']);
    if is_semantic { version } else { &version[..end] }
}

/// Starts the task that checks the runtime's status.
fn watch_runtime(runtime: &Arc<dyn Runtime>, supervisor: &Supervisor) -> watch::Receiver<RuntimeState> {
    let (sender, receiver) = watch::channel(RuntimeState::default());
    let runtime = Arc::clone(runtime);
    spawn(supervisor, RUNTIME, move || runtime::watch(Arc::clone(&runtime), sender.clone()));
    receiver
}

/// The node's own object; `None` until the watch has returned it.
pub(crate) type OwnNode = watch::Receiver<Option<Arc<Node>>>;

/// Watches the node's own object. Admission checks new pods against its labels and taints.
fn watch_node(client: Client, name: &str, supervisor: &Supervisor) -> OwnNode {
    let (sender, receiver) = watch::channel(None);
    let config = watcher::Config::default().fields(&format!("metadata.name={name}"));
    spawn(supervisor, NODE, move || {
        let changes = watcher(Api::<Node>::all(client.clone()), config.clone()).default_backoff();
        let sender = sender.clone();
        changes.for_each(move |change| {
            match change {
                Ok(watcher::Event::Apply(node) | watcher::Event::InitApply(node)) => {
                    sender.send_replace(Some(Arc::new(node)));
                }
                Ok(_) => {}
                Err(error) => tracing::warn!(%error, "watch of the node interrupted; resuming"),
            }
            std::future::ready(())
        })
    });
    receiver
}

async fn until_known(node: Option<OwnNode>) -> Option<()> {
    node?.wait_for(Option::is_some).await.ok().map(drop)
}

/// Watches the node's pods and runs a worker for each of them.
struct Pods {
    shared: Arc<Shared>,
    /// `None` for simulated nodes.
    node: Option<OwnNode>,
    node_read: Option<placement::NodeRead>,
    supervisor: Supervisor,
    /// By pod UID.
    workers: BTreeMap<String, Handle>,
    /// One lock per pod UID. A worker holds it until it ends, which can be long after its pod has left `workers`.
    running: Locks,
    /// The pods in the initial list of the watch, while the list arrives.
    listed: Vec<Decoded>,
    /// UIDs of listed pods that could never be decoded. They have no worker, but their containers from an earlier run are no orphans.
    undecoded: BTreeSet<String>,
    /// `None` for simulated nodes, whose pods end with the agent.
    orphans: Option<Orphans>,
    removals: Removals,
    statics: Statics,
}

struct Handle {
    pod: watch::Sender<Arc<Pod>>,
    wake: Arc<Notify>,
    /// Cancelled when the pod is gone from the API server: the worker then removes its containers and folders. If the
    /// handle is only dropped, because the agent stops, they stay.
    removed: CancellationToken,
    /// Cancelled when the worker has ended.
    ended: CancellationToken,
}

impl Pods {
    fn new(shared: Arc<Shared>, node: Option<OwnNode>, supervisor: Supervisor) -> Self {
        let orphans = shared.options.real.as_ref().map(|_| Orphans::new(&shared, &supervisor));
        let statics = Statics::default();
        if node.is_some() {
            let (client, views) = (shared.client.clone(), statics.view.subscribe());
            spawn(&supervisor, MIRRORS, move || mirror::run(client.clone(), views.clone()));
        }
        let (workers, running, undecoded) = (BTreeMap::new(), Locks::default(), BTreeSet::new());
        let removals = Removals::default();
        Self {
            shared,
            node,
            node_read: None,
            statics,
            removals,
            supervisor,
            workers,
            running,
            listed: Vec::new(),
            undecoded,
            orphans,
        }
    }

    /// The watch is renewed after each `timeout`.
    async fn run(&mut self, timeout: Duration) {
        // Before the search for orphans, and without waiting for the API server.
        self.sync_static_pods();
        let has_manifests =
            self.shared.options.real.as_ref().is_some_and(|real| real.kubelet.static_pod_path.is_some());
        let mut scans = tokio::time::interval(static_pods::PERIOD);
        let mut unknown_node = self.node.clone();
        let fields = format!("spec.nodeName={}", self.shared.options.node_name);
        let config = watcher::Config::default().fields(&fields).timeout(timeout.as_secs() as u32);
        let stream = watcher(Api::<Decoded>::all(self.shared.client.clone()), config).default_backoff();
        pin_mut!(stream);
        let mut changes = self.shared.runtime.changes();
        loop {
            tokio::select! {
                _ = scans.tick(), if has_manifests => self.sync_static_pods(),
                Some(()) = until_known(unknown_node.clone()) => unknown_node = None,
                // Admission needs the node's labels and taints.
                event = stream.next(), if unknown_node.is_none() => match event {
                    Some(Ok(event)) => {
                        self.read_node_if_excluding(&event).await;
                        self.event(event);
                    }
                    Some(Err(error)) => tracing::warn!(%error, "watch of the node's pods interrupted; resuming"),
                    None => return,
                },
                change = changes.recv() => self.changed(change),
                (orphans, found) = orphans::found(&mut self.orphans) => {
                    let is_known = |uid: &str| self.workers.contains_key(uid) || self.undecoded.contains(uid);
                    let is_unread = self.statics.unread_pods(&found.sandboxes);
                    orphans.remove(found, |uid| is_known(uid) || is_unread(uid));
                }
            }
        }
    }

    fn event(&mut self, event: watcher::Event<Decoded>) {
        match event {
            watcher::Event::Init => self.listed.clear(),
            watcher::Event::InitApply(pod) => self.listed.push(pod),
            watcher::Event::InitDone => {
                let listed = std::mem::take(&mut self.listed);
                let uids: BTreeSet<&str> = listed.iter().map(|one| uid(&one.pod)).collect();
                self.forget(|uid, handle| !uids.contains(uid) && !is_static(&handle.pod.borrow()));
                self.undecoded.clear();
                listed.iter().filter(|one| !one.is_complete).for_each(|one| self.keep_undecoded(&one.pod));
                let mut listed: Vec<Pod> =
                    listed.into_iter().filter(|one| one.is_complete).map(|one| one.pod).collect();
                let mirrors = listed.extract_if(.., |pod| mirror::original(pod).is_some()).map(Arc::new).collect();
                self.change_mirrors(|all| *all = mirrors);
                // A new pod is admitted only beside the older ones, as by the kubelet. The list is in order of names.
                listed.sort_by_key(|pod| pod.metadata.creation_timestamp.as_ref().map(|time| time.0));
                listed.into_iter().for_each(|pod| self.apply(pod));
                self.orphans.iter().for_each(Orphans::find);
            }
            // Either the pod is known already, or it is new and has no containers.
            watcher::Event::Apply(Decoded { is_complete: false, .. }) => {}
            watcher::Event::Apply(Decoded { pod, .. }) if mirror::original(&pod).is_some() => {
                self.change_mirrors(|all| {
                    all.retain(|other| uid(other) != uid(&pod));
                    all.push(Arc::new(pod));
                })
            }
            watcher::Event::Apply(Decoded { mut pod, .. }) => {
                if !self.workers.contains_key(uid(&pod)) && !self.undecoded.contains(uid(&pod)) {
                    stored::clear_containers_and_resources(&mut pod);
                }
                self.apply(pod);
            }
            watcher::Event::Delete(Decoded { pod, .. }) => {
                self.change_mirrors(|all| all.retain(|other| uid(other) != uid(&pod)));
                self.forget(|other, _| other == uid(&pod));
                if self.undecoded.remove(uid(&pod)) {
                    self.orphans.iter().for_each(Orphans::find);
                }
            }
        }
        self.shared.roster.retry_resizes(&self.shared.options.allocatable());
    }

    fn keep_undecoded(&mut self, pod: &Pod) {
        if !self.workers.contains_key(uid(pod)) {
            self.undecoded.insert(uid(pod).to_owned());
        }
    }

    /// Removes pods that no longer exist. Their workers remove the containers.
    fn forget(&mut self, is_gone: impl Fn(&str, &Handle) -> bool) {
        for (uid, handle) in self.workers.extract_if(.., |uid, handle| is_gone(uid, handle)) {
            handle.removed.cancel();
            self.removals.add(&handle.pod.borrow(), handle.ended);
            self.shared.roster.remove(&uid);
        }
    }

    fn apply(&mut self, pod: Pod) {
        let key = uid(&pod).to_owned();
        self.undecoded.remove(&key);
        let pod = Arc::new(pod);
        match self.workers.get(&key) {
            Some(handle) if !handle.pod.is_closed() => {
                self.shared.roster.update(&pod, &self.shared.options.allocatable());
                handle.pod.send_replace(pod);
            }
            _ => {
                let rejection = self.rejection(&key, &pod);
                let wake = Arc::new(Notify::new());
                // The status of a static pod is kept in the roster, even if the pod is rejected.
                if rejection.is_none() || is_static(&pod) {
                    self.shared.roster.add(Arc::clone(&pod), Arc::clone(&wake));
                }
                let handle = self.start_worker(pod, rejection, wake);
                self.workers.insert(key, handle);
            }
        }
    }

    fn start_worker(&self, pod: Arc<Pod>, rejection: Option<Rejection>, wake: Arc<Notify>) -> Handle {
        let (sender, receiver) = watch::channel(Arc::clone(&pod));
        let (removed, ended) = (CancellationToken::new(), CancellationToken::new());
        let handle = Handle { pod: sender, wake: Arc::clone(&wake), removed: removed.clone(), ended: ended.clone() };
        let (turn, removals) = (self.worker_turn(uid(&pod)), self.removals.clone());
        let (shared, token) = (Arc::clone(&self.shared), self.supervisor.token().clone());
        self.supervisor.spawn(WORKER, async move {
            let _ended = ended.drop_guard();
            let make = || {
                let (shared, wake) = (Arc::clone(&shared), Arc::clone(&wake));
                Worker::new(shared, receiver.clone(), rejection.clone(), wake, removed.clone()).run(token.clone())
            };
            if let Some(_lock) = token.run_until_cancelled(turn).await
                && token.run_until_cancelled(removals.wait(&shared, pod, &removed)).await == Some(true)
            {
                keep_running(WORKER, &token, make).await;
            }
            Ok::<(), Infallible>(())
        });
        handle
    }

    /// Waits until nothing removes the containers and folders of this UID, and returns the lock for its new worker. The restore of a
    /// backup brings deleted pods back with their UIDs.
    fn worker_turn(&self, uid: &str) -> BoxFuture<'static, OwnedMutexGuard<()>> {
        let busy = self.orphans.as_ref().filter(|orphans| !orphans.cancel_removal(uid));
        let attempt = busy.map(|orphans| orphans.end_of_attempt(uid));
        let lock = self.running.lock(uid.to_owned());
        Box::pin(async move {
            let lock = lock.await;
            if let Some(attempt) = attempt {
                attempt.await;
            }
            lock
        })
    }

    /// Checks if a new pod can run on this node; see [`admission`]. Static pods run even on a full node.
    fn rejection(&self, key: &str, pod: &Pod) -> Option<Rejection> {
        let allowed = self.shared.options.real.as_ref().map_or(&[][..], |real| &real.kubelet.allowed_unsafe_sysctls);
        let forbidden = admission::sysctls::rejection(pod, allowed);
        if forbidden.is_some() || is_admitted(pod) || is_static(pod) {
            return forbidden;
        }
        let mut others = self.shared.roster.active_with_requests();
        others.retain(|(other, _)| uid(other) != key);
        let others = others.iter().map(|(other, requests)| (&**other, &**requests));
        let node = self.node_for_admission(pod);
        let allocatable = self.shared.options.allocatable();
        let of_state = self.shared.state.borrow().rejection(pod);
        // Simulated nodes accept every profile.
        let has_app_armor = self.shared.options.real.as_ref().is_none_or(|real| real.has_app_armor);
        let rejection = of_state.or_else(|| admission::rejection(pod, others, &allocatable, node.as_deref()));
        rejection.or_else(|| admission::app_armor::rejection(pod, has_app_armor))
    }

    fn changed(&self, change: Result<Change, broadcast::error::RecvError>) {
        match change {
            Ok(change) => {
                if let Some(handle) = self.workers.get(&change.pod_uid) {
                    handle.wake.notify_one();
                }
            }
            // Changes were lost because too many arrived at once: every worker checks its pod.
            Err(_) => self.workers.values().for_each(|handle| handle.wake.notify_one()),
        }
    }
}

/// True if an earlier run of the agent has admitted the pod.
fn is_admitted(pod: &Pod) -> bool {
    pod.status.as_ref().is_some_and(|status| status.container_statuses.is_some())
}

#[cfg(test)]
pub(crate) mod tests;
