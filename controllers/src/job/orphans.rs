//! Removes the finalizer from pods that no Job will count: their Job is gone or finished, or no longer owns them.

use super::controller::is_own;
use super::observed::{TRACKING, end_of, has_finalizer};
use crate::discover::none_if_absent;
use crate::objects::{controller_of, ignore_gone_or_changed, name, uid};
use crate::pods::without_finalizer;
use crate::{Context, Informers};
use api_client::worker::{self, Next};
use api_client::{Key, Queue};
use daemon::Supervisor;
use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::core::v1::Pod;
use kube::api::PatchParams;
use kube::{Api, Client};
use std::sync::Arc;

/// Pods processed at a time, as in kube-controller-manager.
const WORKERS: usize = 5;

pub(super) struct Orphans {
    client: Client,
    informers: Arc<Informers>,
    pub(super) queue: Queue<Key>,
}

impl Orphans {
    pub(super) fn new(client: Client, context: &Context) -> Self {
        Self { client, informers: Arc::clone(&context.informers), queue: Queue::new("job_orphan_pod") }
    }

    pub(super) fn start(self: &Arc<Self>, supervisor: &Supervisor) {
        let orphans = Arc::clone(self);
        worker::start(&self.queue, WORKERS, supervisor, move |key| {
            let orphans = Arc::clone(&orphans);
            async move { orphans.reconcile(key).await }
        });
    }

    /// Adds the pods of a Job that is gone or finished.
    pub(super) fn add_pods_of(&self, job: &Job) {
        let namespace = job.metadata.namespace.as_deref().unwrap_or_default();
        for pod in self.informers.pods.index().owned_by(namespace, uid(&job.metadata)) {
            self.add_if_orphan(&pod);
        }
    }

    pub(super) fn add_if_orphan(&self, pod: &Pod) {
        if has_finalizer(pod) && !self.is_counted_later(pod) {
            self.queue.add(Key::of(pod));
        }
    }

    /// True if the pod belongs to another controller or to a Job that is not finished.
    fn is_counted_later(&self, pod: &Pod) -> bool {
        let Some(owner) = controller_of(&pod.metadata) else { return false };
        if owner.kind != "Job" || owner.api_version != "batch/v1" {
            return true;
        }
        let key = Key::new(pod.metadata.namespace.as_deref().unwrap_or_default(), owner.name.as_str());
        let job = self.informers.jobs.index().get(&key).filter(|job| uid(&job.metadata) == owner.uid);
        job.is_some_and(|job| !is_own(&job) || end_of(&job).is_none())
    }

    pub(super) async fn reconcile(&self, key: Key) -> Result<Next, kube::Error> {
        let pod = self.informers.pods.index().get(&key);
        let Some(pod) = pod.filter(|pod| has_finalizer(pod) && !self.is_counted_later(pod)) else {
            return Ok(Next::Wait);
        };
        if let Some(owner) = controller_of(&pod.metadata) {
            // The informer may not show a new Job yet.
            let jobs: Api<Job> = Api::namespaced(self.client.clone(), &key.namespace);
            let live = none_if_absent(jobs.get(&owner.name).await)?.filter(|job| uid(&job.metadata) == owner.uid);
            if live.is_some_and(|job| !is_own(&job) || end_of(&job).is_none()) {
                return Ok(Next::Wait);
            }
        }
        let pods: Api<Pod> = Api::namespaced(self.client.clone(), &key.namespace);
        let patch = without_finalizer(&pod, TRACKING);
        ignore_gone_or_changed(pods.patch(name(&pod.metadata), &PatchParams::default(), &patch).await)?;
        Ok(Next::Wait)
    }
}
