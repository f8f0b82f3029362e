//! Connects the scheduler to the API server: watches update the cache and the queue, one task selects nodes, and other tasks
//! bind.

mod attempt;
mod gang;
mod state;
#[cfg(test)]
mod tests;

use crate::algorithm::Algorithm;
use crate::bind;
use crate::config::{Config, Shared};
use crate::decide::{Decision, decide};
use crate::extender::Extender;
use crate::framework::{ClusterEvent, Cycle, DEFAULT_PROFILE, Failure, Profile};
use crate::listers::Listers;
use crate::metrics::metrics;
use crate::pod_info::PodInfo;
use crate::queue::SchedulingQueue;
use crate::snapshot::Snapshot;
use api_client::leader::Fence;
use api_client::{Delta, Informer, InformerFactory, Poster, Recorder};
use attempt::Attempt;
use daemon::{OnError, Supervisor, TaskKind};
use futures::FutureExt;
use futures::future::BoxFuture;
use k8s_openapi::api::core::v1::{Node, Pod};
use kube::Client;
use parking_lot::Mutex;
use state::{State, was_finished};
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Notify, Semaphore};
use tokio::time::Instant;

const SCHEDULING: TaskKind = TaskKind { name: "scheduler", on_error: OnError::ShutDown };
const DEVICE_EXPIRY: TaskKind = TaskKind { name: "device-expiry", on_error: OnError::ShutDown };
const BINDER: TaskKind = TaskKind { name: "binding", on_error: OnError::Log };
/// Bindings and status updates in flight. Scheduling waits for a free slot beyond that.
const WRITES_IN_FLIGHT_MAX: usize = 64;
/// After a decision that took longer, the pending requests are sent before the next decision. They share its thread.
const SLOW_DECISION: Duration = Duration::from_millis(10);

/// Starts the scheduler; it runs until the supervisor's token is cancelled. `fence` must be that of `poster`.
pub fn start<'a>(
    poster: Poster,
    fence: Fence,
    informers: &'a InformerFactory,
    config: Config,
    supervisor: &'a Supervisor,
) -> BoxFuture<'a, ()> {
    // Boxed, because each crate that awaits an `async fn` compiles it again with all that it calls.
    start_scheduler(poster, fence, informers, config, supervisor).boxed()
}

async fn start_scheduler(
    poster: Poster,
    fence: Fence,
    informers: &InformerFactory,
    config: Config,
    supervisor: &Supervisor,
) {
    let listers = Arc::new(Listers::start(informers, supervisor).await);
    let shared = Shared::new(&poster, &listers);
    let profiles = config.profiles(&shared, &fence);
    let queue = SchedulingQueue::new(profiles.clone(), config.backoff);
    let scheduler = Arc::new(Scheduler {
        client: poster.client().clone(),
        recorder: Recorder::start_with(poster, DEFAULT_PROFILE, supervisor),
        state: Mutex::new(State::new(queue)),
        profiles,
        extenders: config.extenders,
        gangs: gang::Gangs::new(&listers),
        nodes: Arc::clone(&listers.nodes),
        pods: Arc::clone(&listers.pods),
        changed: Notify::new(),
        writes: Arc::new(Semaphore::new(WRITES_IN_FLIGHT_MAX)),
        supervisor: supervisor.clone(),
    });
    scheduler.watch_gangs(&listers);
    let own = Arc::clone(&scheduler);
    listers.nodes.on_change(move |delta| own.change(|state| state.node_changed(delta)));
    let own = Arc::clone(&scheduler);
    listers.on_event(&(Arc::new(move |event: &ClusterEvent| own.change(|state| state.handle_event(event))) as _));
    let own = Arc::clone(&scheduler);
    listers.pods.on_change(move |delta| own.pod_changed(delta));
    let (after_nodes, after_pods) = (Arc::clone(&scheduler), Arc::clone(&scheduler));
    listers.nodes.on_list(move || after_nodes.changed.notify_one());
    listers.pods.on_list(move || after_pods.changed.notify_one());
    let (own, token) = (Arc::clone(&scheduler), supervisor.token().clone());
    supervisor.spawn(DEVICE_EXPIRY, async move {
        while token.run_until_cancelled(shared.devices.next_expiry()).await.is_some() {
            own.change(|state| state.handle_event(&ClusterEvent::Devices));
        }
        Ok::<(), Infallible>(())
    });
    let token = supervisor.token().clone();
    supervisor.spawn(SCHEDULING, async move {
        tokio::select! {
            () = token.cancelled() => {}
            () = scheduler.schedule_pods() => {}
        }
        Ok::<(), Infallible>(())
    });
}

struct Scheduler {
    client: Client,
    recorder: Recorder,
    profiles: Vec<Profile>,
    extenders: Vec<Arc<Extender>>,
    gangs: gang::Gangs,
    nodes: Arc<Informer<Node>>,
    pods: Arc<Informer<Pod>>,
    state: Mutex<State>,
    changed: Notify,
    writes: Arc<Semaphore>,
    supervisor: Supervisor,
}

impl Scheduler {
    /// Changes the state, and wakes the scheduling task if it has to act.
    fn change<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        let (result, needs_task) = self.state.lock().change(change);
        if needs_task {
            self.changed.notify_one();
        }
        result
    }

    fn pod_changed(&self, delta: &Delta<Pod>) {
        if was_finished(delta) {
            return;
        }
        let pod = Arc::new(PodInfo::new(Arc::clone(delta.object())));
        self.change(|state| state.pod_changed(delta, &pod));
    }

    /// Schedules one pod after another.
    async fn schedule_pods(self: Arc<Self>) {
        let (mut snapshot, mut algorithm) = (Snapshot::default(), Algorithm::default());
        loop {
            let changed = self.changed.notified();
            let slot = match Arc::clone(&self.writes).acquire_owned().await {
                Ok(slot) => slot,
                Err(_) => return,
            };
            let (popped, nominated, due) = {
                let mut state = self.state.lock();
                // While the changes of a list are handled, deleted pods still occupy their nodes, and some new ones are missing.
                // Read under the lock, because the first change can arrive at any time.
                let is_listing = self.pods.is_listing() || self.nodes.is_listing();
                let popped = if is_listing { None } else { state.queue.pop(Instant::now()) };
                state.cache.refresh(&mut snapshot);
                state.report();
                let nominated =
                    popped.as_ref().and_then(|queued| state.cache.nomination(queued.pod.uid())).map(str::to_owned);
                (popped, nominated, state.queue.next_due().filter(|_| !is_listing))
            };
            let since = Instant::now();
            let Some(queued) = popped else {
                drop(slot);
                match due {
                    None => changed.await,
                    Some(at) => tokio::select! {
                        () = changed => {}
                        () = tokio::time::sleep_until(at) => {}
                    },
                }
                continue;
            };
            let has_group = queued.pod.spec().scheduling_group.is_some();
            if has_group && self.schedule_member(&queued, &mut snapshot, &mut algorithm).await {
                // A trial can be slow, and its requests share this thread.
                tokio::task::yield_now().await;
                continue;
            }
            let profile =
                Profile::of(&self.profiles, &queued.pod).expect("only pods with a profile are queued").clone();
            let timer = metrics().algorithm_seconds.start_timer();
            let cycle = Cycle::new(&profile, &snapshot, &queued.pod, nominated.as_deref());
            let decision = self.decide(&mut algorithm, cycle).await;
            timer.observe_duration();
            let (scheduler, nodes) = (Arc::clone(&self), snapshot.nodes().len());
            let attempt = Attempt { scheduler, profile, pod: queued.pod, number: queued.attempts, nodes, since };
            let work = decision.map_or_else(|failure| attempt.abort(failure), |decision| attempt.begin(decision));
            self.supervisor.spawn(BINDER, attempt.finish(work, slot).map(Ok::<(), Infallible>));
            if since.elapsed() > SLOW_DECISION {
                tokio::task::yield_now().await;
            }
        }
    }

    async fn decide(&self, algorithm: &mut Algorithm, cycle: Cycle<'_>) -> Result<Decision, Failure> {
        let pod = cycle.pod;
        let extenders: Vec<&Extender> =
            self.extenders.iter().map(AsRef::as_ref).filter(|one| one.is_interested(pod)).collect();
        let whole = match extenders.is_empty() {
            true => Arc::clone(&pod.pod),
            false => Arc::new(bind::pods(&self.client, pod).get(pod.name()).await.map_err(Failure::of_request)?),
        };
        decide(algorithm, cycle, &extenders, &whole).await.map_err(Failure::new)
    }
}
