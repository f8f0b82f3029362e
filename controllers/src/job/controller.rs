//! Watches Jobs and their pods, and carries out the plan.

use super::backoff::Failures;
use super::observed::{Observed, TRACKING, end_of, has_finalizer};
use super::orphans::Orphans;
use super::plan::{self, Action, End};
use super::track::{self, Tracking};
use crate::objects::{controller_of, name, uid};
use crate::pods::Pods;
use crate::search::Search;
use crate::{Context, ownership};
use api_client::events::Level;
use api_client::selector::may_match_labels;
use api_client::worker::{self, Next};
use api_client::{Delta, Key, Queue, Recorder, Writes};
use jiff::Timestamp;
use k8s_openapi::api::batch::v1::{Job, JobStatus};
use k8s_openapi::api::core::v1::Pod;
use kube::api::PostParams;
use kube::{Api, Client};
use parking_lot::Mutex;
use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

/// Jobs reconciled at a time (kube-controller-manager: `--concurrent-job-syncs`).
const WORKERS: usize = 5;
const NAME: &str = "job-controller";
/// Value of `managedBy` for Jobs of this controller.
const MANAGER: &str = "kubernetes.io/job-controller";
/// Time during which changes of pods are collected, so that pods which end together cause few writes
/// (kube-controller-manager: 1 s).
const BATCH: Duration = Duration::from_millis(100);
/// Time after which a Job is reconciled again if the informers do not show this controller's own writes yet. Mostly the watch
/// triggers that earlier.
const STALE_RETRY: Duration = Duration::from_secs(1);
/// Longest delay after failures, such as an exceeded quota (kube-controller-manager: `MaxJobApiBackOff`).
const BACKOFF_MAX: Duration = Duration::from_secs(60);

pub fn start(context: &Context) {
    let controller = Controller::new(context);
    controller.orphans.start(&context.supervisor);
    let queue = controller.queue.clone();
    worker::start(&queue, WORKERS, &context.supervisor, move |key| {
        let controller = Arc::clone(&controller);
        async move { controller.reconcile(key).await }
    });
}

pub(super) struct Controller {
    client: Client,
    context: Context,
    recorder: Recorder,
    pods: Pods,
    /// Statuses that were written.
    writes: Writes<Job>,
    pub(super) orphans: Arc<Orphans>,
    /// State of unfinished Jobs that their status does not contain.
    memory: Mutex<HashMap<Key, Memory>>,
    pub(super) queue: Queue<Key>,
    jobs: Arc<Search<Job>>,
}

#[derive(Clone, Default)]
struct Memory {
    /// Uid of the Job.
    uid: String,
    failures: Failures,
    /// Uids of pods whose finalizer was removed, until the informer shows that.
    released: HashSet<String>,
}

impl Controller {
    pub(super) fn new(context: &Context) -> Arc<Self> {
        let client = (context.client_for)(NAME);
        let recorder = context.recorder.named(NAME);
        let queue = Queue::with_backoff_max("job", BACKOFF_MAX);
        let controller = Arc::new(Self {
            pods: Pods::new(client.clone(), recorder.clone(), &context.informers.pods),
            writes: Writes::new(&context.informers.jobs),
            orphans: Arc::new(Orphans::new(client.clone(), context)),
            client,
            context: context.clone(),
            recorder,
            memory: Mutex::default(),
            jobs: Search::delayed(&context.informers.jobs, &queue, &context.supervisor, BATCH),
            queue,
        });
        controller.watch();
        controller
    }

    fn watch(self: &Arc<Self>) {
        self.context.informers.pods.queue_on_list(&self.context.informers.jobs, &self.queue);
        let controller = Arc::clone(self);
        self.context.informers.jobs.on_change(move |delta| controller.job_changed(delta));
        let controller = Arc::clone(self);
        self.context.informers.pods.on_change(move |delta| controller.pod_changed(delta));
    }

    fn job_changed(&self, delta: &Delta<Job>) {
        let job = delta.object();
        // Not at each update of a finished Job: a tenant can make it the owner of any number of pods.
        let was_finished = matches!(delta, Delta::Applied { old: Some(old), .. } if end_of(old).is_some());
        if matches!(delta, Delta::Deleted(_)) || (end_of(job).is_some() && !was_finished) {
            self.orphans.add_pods_of(job);
        }
        let is_status_only = matches!(delta, Delta::Applied { old: Some(old), new }
            if old.metadata.generation == new.metadata.generation);
        self.queue.add_after(Key::of(job.as_ref()), if is_status_only { BATCH } else { Duration::ZERO });
    }

    fn pod_changed(&self, delta: &Delta<Pod>) {
        let pod = delta.object();
        let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
        if let Delta::Applied { new, .. } = delta {
            self.orphans.add_if_orphan(new);
        }
        let add = |meta: &Pod| {
            let owner = controller_of(&meta.metadata).filter(|owner| owner.kind == "Job");
            let Some(owner) = owner else { return false };
            if let Some(key) = self.context.informers.jobs.index().existing_key(namespace, &owner.name) {
                self.queue.add_after(key, BATCH);
            }
            true
        };
        let had_owner = matches!(delta, Delta::Applied { old: Some(old), .. } if add(old));
        if add(pod) || controller_of(&pod.metadata).is_some() {
            return;
        }
        let is_same =
            matches!(delta, Delta::Applied { old: Some(old), new } if old.metadata.labels == new.metadata.labels);
        if !is_same || had_owner {
            self.jobs.queue_selecting(namespace, &[Some(&**pod)], |job, labels| {
                may_match_labels(job.spec.as_ref().and_then(|spec| spec.selector.as_ref()), labels)
            });
        }
    }

    pub(super) async fn reconcile(&self, key: Key) -> Result<Next, kube::Error> {
        // Both are checked even if the Job is gone, because writes are remembered until they are seen.
        let (pods_are_seen, status_is_seen) = (self.pods.are_seen(&key), self.writes.are_seen(&key));
        let is_current = pods_are_seen && status_is_seen;
        let job = self.context.informers.jobs.index().get(&key).filter(|job| end_of(job).is_none());
        let Some(job) = job else {
            self.memory.lock().remove(&key);
            return Ok(if is_current { Next::Wait } else { Next::After(STALE_RETRY) });
        };
        if !is_current {
            return Ok(Next::After(STALE_RETRY));
        }
        let Some(spec) = job.spec.as_ref().filter(|_| is_own(&job)) else { return Ok(Next::Wait) };
        let pods = self.claim(&job, &key).await?;
        let memory = self.recall(&job, &key, &pods);
        let observed = Observed {
            job: &job,
            spec,
            pods: &pods,
            released: &memory.released,
            failures: memory.failures,
            now: Timestamp::now(),
        };
        let plan = plan::plan(&observed);
        // Before any request, because the retry after a failure can be later than the Job's deadline.
        if let Some(delay) = plan.recheck {
            self.queue.add_after(key.clone(), delay);
        }
        let outcome = self.carry_out(&observed, &key, &plan.action).await;
        let tracking = track::track(&observed, &plan, outcome.is_ok());
        let memory = Memory { failures: plan.failures, ..memory.clone() };
        self.count(&job, &key, tracking, memory, observed.now).await?;
        outcome.map(|()| Next::Wait)
    }

    async fn claim(&self, job: &Job, key: &Key) -> Result<Vec<Arc<Pod>>, kube::Error> {
        let index = self.context.informers.pods.index();
        let selector = job.spec.as_ref().and_then(|spec| spec.selector.as_ref());
        let candidates = index.claimable(&key.namespace, uid(&job.metadata));
        let jobs = Api::namespaced(self.client.clone(), &key.namespace);
        let pods = Api::namespaced(self.client.clone(), &key.namespace);
        ownership::claim_all_with_finalizer(job, &jobs, selector, candidates, &pods, Some(TRACKING)).await
    }

    /// Returns what is known about a Job, without the pods that the informer shows correctly by now.
    fn recall(&self, job: &Job, key: &Key, pods: &[Arc<Pod>]) -> Memory {
        let known = self.memory.lock().get(key).filter(|memory| memory.uid == uid(&job.metadata)).cloned();
        let mut memory = known.unwrap_or_else(|| Memory { uid: uid(&job.metadata).to_owned(), ..Memory::default() });
        if !memory.released.is_empty() {
            let held: HashSet<&str> =
                pods.iter().filter(|pod| has_finalizer(pod)).map(|pod| uid(&pod.metadata)).collect();
            memory.released.retain(|uid| held.contains(uid.as_str()));
        }
        memory
    }

    async fn carry_out(&self, observed: &Observed<'_>, key: &Key, action: &Action) -> Result<(), kube::Error> {
        let job = observed.job;
        match action {
            Action::Nothing => Ok(()),
            Action::Create(missing) => {
                let build = |position: usize| missing[position].build(observed);
                self.pods
                    .create(job, job.spec.as_ref().and_then(|spec| spec.selector.as_ref()), key, missing.len(), build)
                    .await
            }
            Action::Stop(pods) => self.pods.delete(job, key, pods).await,
            Action::Remove(pods) => {
                let (uids, outcome) = self.pods.release(key, pods, TRACKING).await;
                // The released pods are deleted even after an error, because they are not counted without the finalizer.
                let released: Vec<_> = pods.iter().filter(|pod| uids.contains(uid(&pod.metadata))).cloned().collect();
                outcome.and(self.pods.delete(job, key, &released).await)
            }
        }
    }

    /// Writes the status, removes the finalizers of pods that have ended, counts these pods, and ends the Job if it is finished.
    async fn count(
        &self,
        job: &Job,
        key: &Key,
        tracking: Tracking,
        mut memory: Memory,
        now: Timestamp,
    ) -> Result<(), kube::Error> {
        let Tracking { status, release, mut held, end, event } = tracking;
        let Some(written) = self.write_status(job, key, status).await? else { return Ok(()) };
        if let Some((reason, message)) = event {
            self.recorder.event(job, Level::Normal, reason, message);
        }
        let (released, outcome) = self.pods.release(key, &release, TRACKING).await;
        held.retain(|uid| !released.contains(uid));
        memory.released.extend(released);
        self.memory.lock().insert(key.clone(), memory);
        let mut status = written.status.clone().unwrap_or_default();
        track::count(&mut status, &held);
        let end = end.filter(|end| outcome.is_ok() && track::finish(&mut status, end, now));
        let written = self.write_status(&written, key, status).await?;
        if let (Some(job), Some(end)) = (written, end) {
            self.record_end(&job, &end);
        }
        outcome
    }

    fn record_end(&self, job: &Job, end: &End) {
        if !end.is_success {
            return self.recorder.event(job, Level::Warning, &end.reason, end.message.as_str());
        }
        let succeeded = job.status.as_ref().and_then(|status| status.succeeded);
        if job.spec.as_ref().and_then(|spec| spec.completions).is_some_and(|wanted| succeeded > Some(wanted)) {
            let message = "Too many succeeded pods running after completion count reached";
            self.recorder.event(job, Level::Warning, "TooManySucceededPods", message);
        }
        self.recorder.event(job, Level::Normal, "Completed", "Job completed");
    }

    /// Writes a status that has changed. Returns the stored Job, or `None` if it is gone.
    async fn write_status(&self, job: &Job, key: &Key, status: JobStatus) -> Result<Option<Job>, kube::Error> {
        let status = Some(status);
        if job.status == status {
            return Ok(Some(job.clone()));
        }
        let fresh = Job { status, ..job.clone() };
        let jobs: Api<Job> = Api::namespaced(self.client.clone(), &key.namespace);
        match jobs.replace_status(name(&job.metadata), &PostParams::default(), &fresh).await {
            Ok(written) => {
                self.writes.record(key, &written);
                Ok(Some(written))
            }
            Err(kube::Error::Api(status)) if status.code == 404 => Ok(None),
            Err(error) => Err(error),
        }
    }
}

/// True unless another controller manages the Job.
pub(super) fn is_own(job: &Job) -> bool {
    let manager = job.spec.as_ref().and_then(|spec| spec.managed_by.as_deref());
    manager.is_none_or(|manager| manager == MANAGER)
}
