//! Watches CronJobs and their Jobs, and carries out the plan.

use super::plan::{self, Observed, Plan, Start};
use super::schedule;
use crate::Context;
use crate::discover::none_if_absent;
use crate::objects::{controller_of, error_message, is_namespace_terminating, name, uid};
use api_client::errors::is_denied_by_webhook;
use api_client::events::Level;
use api_client::worker::{self, Next};
use api_client::{Delta, Key, Queue, Recorder, Writes};
use jiff::Timestamp;
use jiff::tz::TimeZone;
use k8s_openapi::api::batch::v1::{CronJob, CronJobStatus, Job};
use k8s_openapi::api::core::v1::ObjectReference;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, Time};
use kube::api::{DeleteParams, PostParams, Preconditions};
use kube::{Api, Client};
use parking_lot::Mutex;
use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

/// CronJobs reconciled at a time (kube-controller-manager: `--concurrent-cron-job-syncs`).
const WORKERS: usize = 5;
const NAME: &str = "cronjob-controller";
/// Time after which a CronJob is reconciled again if the informers do not show this controller's own writes yet. Mostly the
/// watch triggers that earlier.
const STALE_RETRY: Duration = Duration::from_secs(1);

pub fn start(context: &Context) {
    let controller = Controller::new(context);
    let queue = controller.queue.clone();
    worker::start(&queue, WORKERS, &context.supervisor, move |key| {
        let controller = Arc::clone(&controller);
        async move { controller.reconcile(key, Timestamp::now()).await }
    });
}

pub(super) struct Controller {
    client: Client,
    context: Context,
    recorder: Recorder,
    /// Jobs that were created and deleted, and statuses that were written.
    jobs: Writes<Job>,
    statuses: Writes<CronJob>,
    /// CronJobs whose schedule has changed. The change itself starts no run for a time that has passed, but a later event can.
    rescheduled: Mutex<HashSet<Key>>,
    /// The uid of each CronJob and the time of its last run. If the status cannot be written, and the Job is deleted when it ends,
    /// nothing else prevents a second run.
    last_runs: Mutex<HashMap<Key, (String, Timestamp)>>,
    pub(super) queue: Queue<Key>,
}

impl Controller {
    pub(super) fn new(context: &Context) -> Arc<Self> {
        let controller = Arc::new(Self {
            client: (context.client_for)(NAME),
            context: context.clone(),
            recorder: context.recorder.named(NAME),
            jobs: Writes::new(&context.informers.jobs),
            statuses: Writes::new(&context.informers.cron_jobs),
            rescheduled: Mutex::default(),
            last_runs: Mutex::default(),
            queue: Queue::new("cronjob"),
        });
        controller.watch();
        controller
    }

    fn watch(self: &Arc<Self>) {
        self.context.informers.jobs.queue_on_list(&self.context.informers.cron_jobs, &self.queue);
        let controller = Arc::clone(self);
        self.context.informers.cron_jobs.on_change(move |delta| {
            let key = Key::of(delta.object().as_ref());
            let schedule = |cron_job: &CronJob| (cron_job.spec.schedule.clone(), cron_job.spec.time_zone.clone());
            if matches!(delta, Delta::Applied { old: Some(old), new } if schedule(old) != schedule(new)) {
                controller.rescheduled.lock().insert(key.clone());
            }
            controller.queue.add(key);
        });
        let controller = Arc::clone(self);
        self.context.informers.jobs.on_change(move |delta| {
            let old = if let Delta::Applied { old: Some(old), .. } = delta { Some(old) } else { None };
            for job in old.into_iter().chain([delta.object()]) {
                if let Some(owner) = controller_of(&job.metadata).filter(|owner| owner.kind == "CronJob") {
                    let namespace = job.metadata.namespace.as_deref().unwrap_or_default();
                    if let Some(key) =
                        controller.context.informers.cron_jobs.index().existing_key(namespace, &owner.name)
                    {
                        controller.queue.add(key);
                    }
                }
            }
        });
    }

    pub(super) async fn reconcile(&self, key: Key, now: Timestamp) -> Result<Next, kube::Error> {
        // Both are checked even if the CronJob is gone, because writes are remembered until they are seen.
        let (jobs_are_seen, status_is_seen) = (self.jobs.are_seen(&key), self.statuses.are_seen(&key));
        if !jobs_are_seen || !status_is_seen {
            return Ok(Next::After(STALE_RETRY));
        }
        let is_rescheduled = self.rescheduled.lock().remove(&key);
        let Some(cron_job) = self.context.informers.cron_jobs.index().get(&key) else {
            self.last_runs.lock().remove(&key);
            return Ok(Next::Wait);
        };
        let jobs = self.context.informers.jobs.index().owned_by(&key.namespace, uid(&cron_job.metadata));
        let missing = self.missing(&cron_job, &jobs).await?;
        let local = TimeZone::system();
        let observed = Observed { cron_job: &cron_job, jobs: &jobs, missing: &missing, now, local: &local };
        if is_rescheduled && let Ok(schedule) = schedule::parse(&observed) {
            return Ok(schedule::wait(&observed, &schedule).map_or(Next::Wait, Next::After));
        }
        let plan = plan::plan(&observed);
        let next = plan.next;
        if let Err(error) = self.carry_out(&cron_job, &key, plan).await {
            // The backoff can be longer than the time until the next run.
            next.inspect(|next| self.queue.add_after(key, *next));
            return Err(error);
        }
        Ok(next.map_or(Next::Wait, Next::After))
    }

    /// The uids of active Jobs in the status that no longer exist. The informer can be older than the status, so the server is
    /// asked.
    async fn missing(&self, cron_job: &CronJob, jobs: &[Arc<Job>]) -> Result<HashSet<String>, kube::Error> {
        let api: Api<Job> = self.api(cron_job);
        let known: HashSet<&str> = jobs.iter().map(|job| uid(&job.metadata)).collect();
        let mut missing = HashSet::new();
        for reference in cron_job.status.iter().flat_map(|status| status.active.iter().flatten()) {
            let (Some(name), Some(uid)) = (&reference.name, &reference.uid) else { continue };
            if known.contains(uid.as_str()) {
                continue;
            }
            let live = none_if_absent(api.get_metadata(name).await)?;
            if live.is_none_or(|job| job.metadata.uid.as_ref() != Some(uid)) {
                missing.insert(uid.clone());
            }
        }
        Ok(missing)
    }

    fn api<K>(&self, cron_job: &CronJob) -> Api<K>
    where
        K: kube::Resource<DynamicType = (), Scope = k8s_openapi::NamespaceResourceScope>,
    {
        Api::namespaced(self.client.clone(), cron_job.metadata.namespace.as_deref().unwrap_or_default())
    }

    async fn carry_out(&self, cron_job: &CronJob, key: &Key, plan: Plan) -> Result<(), kube::Error> {
        for note in plan.events {
            self.recorder.event(cron_job, note.level, note.reason, note.message);
        }
        for job in &plan.surplus {
            // A failure must not stop the schedule. It has an event, and the next reconciliation tries again.
            let _ = self.delete(cron_job, key, &job.metadata).await;
        }
        let mut status = plan.status;
        let outcome = match plan.start {
            Some(start) => self.start_job(cron_job, key, start, &plan.replace, &mut status).await,
            None => Ok(()),
        };
        self.write_status(cron_job, key, status).await?;
        outcome
    }

    /// Deletes the active Jobs that the new one replaces, creates it, and adds it to the status.
    async fn start_job(
        &self,
        cron_job: &CronJob,
        key: &Key,
        start: Start,
        replaced: &[ObjectReference],
        status: &mut CronJobStatus,
    ) -> Result<(), kube::Error> {
        for reference in replaced {
            let meta = ObjectMeta { name: reference.name.clone(), uid: reference.uid.clone(), ..ObjectMeta::default() };
            self.delete(cron_job, key, &meta).await?;
            status.active.iter_mut().for_each(|active| active.retain(|one| one.uid != reference.uid));
        }
        status.active.take_if(|active| active.is_empty());
        let jobs: Api<Job> = self.api(cron_job);
        let is_own = |job: &Job| controller_of(&job.metadata).is_some_and(|owner| owner.uid == uid(&cron_job.metadata));
        let run = (uid(&cron_job.metadata).to_owned(), start.time);
        let has_run = self.last_runs.lock().get(key) == Some(&run);
        if has_run {
            let job = jobs.get_opt(name(&start.job.metadata)).await?;
            record_run(status, start.time, job.as_ref().filter(|job| is_own(job)));
            return Ok(());
        }
        let job = match jobs.create(&PostParams::default(), &start.job).await {
            Ok(job) => {
                self.jobs.record(key, &job);
                let message = format!("Created job {}", name(&job.metadata));
                self.recorder.event(cron_job, Level::Normal, "SuccessfulCreate", message);
                job
            }
            Err(error) if is_namespace_terminating(&error) => return Err(error),
            // The status was not written after an earlier creation, or another client has created the Job.
            Err(kube::Error::Api(error)) if error.code == 409 => {
                let job = jobs.get(name(&start.job.metadata)).await?;
                if !is_own(&job) {
                    return Ok(());
                }
                job
            }
            Err(error) => {
                let message = format!("Error creating job: {}", error_message(&error));
                self.recorder.event(cron_job, Level::Warning, "FailedCreate", message);
                return Err(error);
            }
        };
        self.last_runs.lock().insert(key.clone(), run);
        record_run(status, start.time, Some(&job));
        Ok(())
    }

    async fn delete(&self, cron_job: &CronJob, key: &Key, job: &ObjectMeta) -> Result<(), kube::Error> {
        let jobs: Api<Job> = self.api(cron_job);
        let preconditions = Preconditions { uid: job.uid.clone(), resource_version: None };
        let parameters = DeleteParams { preconditions: Some(preconditions), ..DeleteParams::background() };
        match jobs.delete(name(job), &parameters).await {
            Ok(_) => {}
            Err(kube::Error::Api(status)) if status.code == 404 && !is_denied_by_webhook(&status) => return Ok(()),
            Err(error) => {
                let message = format!("Deleted job: {}", error_message(&error));
                self.recorder.event(cron_job, Level::Warning, "FailedDelete", message);
                return Err(error);
            }
        }
        let known = self.context.informers.jobs.index().get(&Key::new(key.namespace.as_str(), name(job)));
        if let Some(known) = known.filter(|known| known.metadata.uid == job.uid) {
            self.jobs.record_deletion(key, &known);
        }
        let message = format!("Deleted job {}", name(job));
        self.recorder.event(cron_job, Level::Normal, "SuccessfulDelete", message);
        Ok(())
    }

    async fn write_status(&self, cron_job: &CronJob, key: &Key, status: CronJobStatus) -> Result<(), kube::Error> {
        if cron_job.status.clone().unwrap_or_default() == status {
            return Ok(());
        }
        let fresh = CronJob { status: Some(status), ..cron_job.clone() };
        let cron_jobs: Api<CronJob> = self.api(cron_job);
        match cron_jobs.replace_status(name(&cron_job.metadata), &PostParams::default(), &fresh).await {
            Ok(written) => self.statuses.record(key, &written),
            Err(kube::Error::Api(status)) if status.code == 404 => {}
            Err(error) => return Err(error),
        }
        Ok(())
    }
}

/// Adds a run to the status. `job` is `None` if it is gone already.
fn record_run(status: &mut CronJobStatus, time: Timestamp, job: Option<&Job>) {
    status.last_schedule_time = Some(Time(time));
    let Some(job) = job else { return };
    let active = status.active.get_or_insert_default();
    if active.iter().all(|reference| reference.uid != job.metadata.uid) {
        active.push(reference(&job.metadata));
    }
}

fn reference(job: &ObjectMeta) -> ObjectReference {
    ObjectReference {
        api_version: Some("batch/v1".to_owned()),
        kind: Some("Job".to_owned()),
        namespace: job.namespace.clone(),
        name: job.name.clone(),
        uid: job.uid.clone(),
        resource_version: job.resource_version.clone(),
        field_path: None,
    }
}
