//! Watches StatefulSets and their pods, and carries out the plan.

use super::claims::{Claims, Failure};
use super::plan::{self, Observed, Plan, Step};
use super::{identity, retention};
use crate::history::{self, History, Source};
use crate::objects::{
    controller_of, ignore_gone_or_changed, is_finished, is_namespace_terminating, is_terminating, name, uid,
};
use crate::pods::{pods_at_a_time, queue_when_available};
use crate::replacements::Replacements;
use crate::search::Search;
use crate::{Context, ownership};
use api_client::events::Level;
use api_client::selector::may_match_labels;
use api_client::worker::{self, Next};
use api_client::{Delta, Key, Queue, Recorder, Writes};
use futures::future::join_all;
use jiff::Timestamp;
use k8s_openapi::api::apps::v1::{ControllerRevision, StatefulSet, StatefulSetStatus};
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod};
use kube::api::{DeleteParams, Patch, PatchParams, PostParams, Preconditions};
use kube::{Api, Client};
use serde_json::json;
use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

/// StatefulSets reconciled at a time (kube-controller-manager: `--concurrent-statefulset-syncs`).
const WORKERS: usize = 5;
const NAME: &str = "statefulset-controller";
/// Label of a revision with the hash of its template.
const HASH: &str = "controller.kubernetes.io/hash";
/// Time after which a set is reconciled again if the informers do not show this controller's own writes yet. Mostly the watch
/// triggers that earlier.
const STALE_RETRY: Duration = Duration::from_secs(1);
/// Longest delay before a pod that has ended is replaced, as for the restart of a container.
const REPLACE_AFTER_MAX: Duration = Duration::from_secs(5 * 60);

pub fn start(context: &Context) {
    let controller = Controller::new(context);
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
    claims: Claims,
    pod_writes: Writes<Pod>,
    set_writes: Writes<StatefulSet>,
    /// Delays before pods are replaced, by uid of the set, its update revision, and ordinal.
    replacements: Replacements<(String, String, i32)>,
    pub(super) queue: Queue<Key>,
    sets: Arc<Search<StatefulSet>>,
}

impl Controller {
    /// Creates a controller that fills its queue from the context's informers.
    pub(super) fn new(context: &Context) -> Arc<Self> {
        let client = (context.client_for)(NAME);
        let recorder = context.recorder.named(NAME);
        let queue = Queue::new("statefulset");
        let controller = Arc::new(Self {
            claims: Claims::new(client.clone(), &context.informers.claims, recorder.clone()),
            client,
            recorder,
            context: context.clone(),
            pod_writes: Writes::new(&context.informers.pods),
            set_writes: Writes::new(&context.informers.stateful_sets),
            replacements: Replacements::new(REPLACE_AFTER_MAX),
            sets: Search::new(&context.informers.stateful_sets, &queue, &context.supervisor),
            queue,
        });
        controller.watch();
        controller
    }

    fn watch(self: &Arc<Self>) {
        self.context.informers.pods.queue_on_list(&self.context.informers.stateful_sets, &self.queue);
        self.context.informers.claims.queue_on_list(&self.context.informers.stateful_sets, &self.queue);
        let keys = self.queue.clone();
        self.context.informers.stateful_sets.on_change(move |delta| keys.add(Key::of(delta.object().as_ref())));
        let controller = Arc::clone(self);
        self.context.informers.pods.on_change(move |delta| controller.pod_changed(delta));
        let controller = Arc::clone(self);
        self.context.informers.claims.on_change(move |delta| controller.claim_changed(delta));
    }

    /// A pod that needs a new claim waits until the old one is gone or has other owners.
    fn claim_changed(&self, delta: &Delta<PersistentVolumeClaim>) {
        let claim = delta.object();
        if let Delta::Applied { old, .. } = delta
            && old.as_ref().is_none_or(|old| old.metadata.owner_references == claim.metadata.owner_references)
        {
            return;
        }
        let namespace = claim.metadata.namespace.as_deref().unwrap_or_default();
        let claim = name(&claim.metadata).to_owned();
        self.sets.queue(namespace, move |set| identity::is_claim(set, &claim));
    }

    /// A change of a pod concerns its owner, or every set that may adopt it.
    fn pod_changed(&self, delta: &Delta<Pod>) {
        let pod = delta.object();
        let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
        let old = match delta {
            Delta::Applied { old, .. } => old.as_ref(),
            Delta::Deleted(_) => None,
        };
        let owners = [Some(pod), old].into_iter().flatten().filter_map(|pod| controller_of(&pod.metadata));
        for owner in owners.filter(|owner| owner.kind == "StatefulSet") {
            if let Some(key) = self.context.informers.stateful_sets.index().existing_key(namespace, &owner.name) {
                self.queue.add(key);
            }
        }
        // Any pod can have had the name that a set needs.
        if let (Delta::Deleted(_), Some((set, _))) = (delta, name(&pod.metadata).rsplit_once('-'))
            && let Some(key) = self.context.informers.stateful_sets.index().existing_key(namespace, set)
        {
            self.queue.add(key);
        }
        if controller_of(&pod.metadata).is_some() {
            return;
        }
        self.sets.queue_selecting(namespace, &[Some(&**pod)], |set, labels| {
            may_match_labels(Some(&set.spec.selector), labels)
        });
    }

    pub(super) async fn reconcile(&self, key: Key) -> Result<Next, Failure> {
        if !(self.pod_writes.are_seen(&key) && self.set_writes.are_seen(&key) && self.claims.writes.are_seen(&key)) {
            return Ok(Next::After(STALE_RETRY));
        }
        let Some(set) = self.context.informers.stateful_sets.index().get(&key) else { return Ok(Next::Wait) };
        let sets: Api<StatefulSet> = Api::namespaced(self.client.clone(), &key.namespace);
        if is_terminating(&set.metadata) {
            return self.count_pods(&set, &key, &sets).await.map(|()| Next::Wait);
        }
        let revisions: Api<ControllerRevision> = Api::namespaced(self.client.clone(), &key.namespace);
        let Some(history) = self.history(&set, &key, &sets, &revisions).await? else { return Ok(Next::Retry) };
        let pods = self.pods(&set, &key, &sets).await?;
        let current = current_revision(&set, &history);
        let template = history::template_of(current).ok_or_else(|| {
            Failure(format!("ControllerRevision {} contains no pod template", name(&current.metadata)))
        })?;
        let observed = Observed {
            set: &set,
            pods: &pods,
            current: name(&current.metadata),
            current_template: &template,
            update: name(&history.current.metadata),
            now: Timestamp::now(),
        };
        queue_when_available(&self.queue, &key, &pods, set.spec.min_ready_seconds, observed.now);
        // Before the plan, which can wait forever for one pod. The changed claims queue the set again.
        let released = self.claims.release(&set, &retention::retaining_owners(&set, &pods)).await;
        let plan = if let Ok(true) = released { Plan::default() } else { plan::plan(&observed) };
        let outdated = plan.outdated;
        let outcome = self.carry_out(&observed, &key, plan).await;
        let status = plan::status(&observed, if outcome.is_ok() { outdated } else { 0 });
        self.update_status(&set, &key, &sets, status).await?;
        clean_up(&set, &history, &observed, &revisions).await?;
        outcome.and(released).map(|_| Next::Wait)
    }

    /// Updates the status of a set that is being deleted. The garbage collector may already have deleted its revisions, so their
    /// names come from the status.
    async fn count_pods(&self, set: &StatefulSet, key: &Key, sets: &Api<StatefulSet>) -> Result<(), Failure> {
        let Some(StatefulSetStatus { current_revision: Some(current), update_revision: Some(update), .. }) =
            &set.status
        else {
            return Ok(());
        };
        let pods = self.pods(set, key, sets).await?;
        let observed =
            Observed { set, pods: &pods, current, current_template: &set.spec.template, update, now: Timestamp::now() };
        self.update_status(set, key, sets, plan::status(&observed, 0)).await
    }

    /// Finds or creates the revision of the set's template. `None` if another template has the same hash; the set's number of
    /// collisions was increased then.
    async fn history(
        &self,
        set: &StatefulSet,
        key: &Key,
        sets: &Api<StatefulSet>,
        api: &Api<ControllerRevision>,
    ) -> Result<Option<History>, Failure> {
        let collisions = set.status.as_ref().and_then(|status| status.collision_count).unwrap_or(0);
        let source =
            Source { selector: &set.spec.selector, template: &set.spec.template, collisions, hash_label: HASH };
        let index = self.context.informers.revisions.index();
        if let Ok(history) = history::current(set, sets, &source, index, api).await? {
            return Ok(Some(history));
        }
        let mut status = set.status.clone().unwrap_or_default();
        status.collision_count = Some(history::count_collision(set, collisions, &self.recorder)?);
        self.update_status(set, key, sets, status).await?;
        Ok(None)
    }

    /// The pods that belong to the set. Adopts those that match it and have the name of one of its pods.
    async fn pods(&self, set: &StatefulSet, key: &Key, sets: &Api<StatefulSet>) -> Result<Vec<Arc<Pod>>, kube::Error> {
        let index = self.context.informers.pods.index();
        let mut candidates = index.claimable(&key.namespace, uid(&set.metadata));
        candidates.retain(|pod| identity::ordinal(set, pod).is_some());
        let api = Api::namespaced(self.client.clone(), &key.namespace);
        ownership::claim_all(set, sets, Some(&set.spec.selector), candidates, &api).await
    }

    /// Carries out the steps of each phase: one after the other, or in growing batches if the set is parallel, so that an
    /// exceeded quota or an invalid template costs few requests.
    async fn carry_out(&self, observed: &Observed<'_>, key: &Key, plan: Plan) -> Result<(), Failure> {
        let batch_max = match observed.is_parallel() {
            true => pods_at_a_time(&(&observed.set.spec, observed.current_template)),
            false => 1,
        };
        for steps in plan.phases {
            let (mut left, mut batch) = (&steps[..], 1);
            while !left.is_empty() {
                let (now, later) = left.split_at(batch.min(left.len()));
                let results = join_all(now.iter().map(|step| self.take(observed, key, step))).await;
                results.into_iter().collect::<Result<(), Failure>>()?;
                // Steps that find nothing to do send no request, but read all claim templates. `Create` also copies them,
                // so it always yields. The cheaper steps yield only when the task has used up its budget in tokio.
                match now.iter().any(|step| matches!(step, Step::Create(_))) {
                    true => tokio::task::yield_now().await,
                    false => tokio::task::coop::consume_budget().await,
                }
                left = later;
                batch = batch_max.min(batch * 2);
            }
        }
        Ok(())
    }

    async fn take(&self, observed: &Observed<'_>, key: &Key, step: &Step) -> Result<(), Failure> {
        let set = observed.set;
        match step {
            Step::Create(ordinal) => self.create(set, key, &observed.new_pod(*ordinal)).await,
            Step::AddClaims(pod) => {
                self.claims.create_missing(set, pod).await?;
                self.report("Update", set, pod, self.claims.set_owners(set, pod).await, false)
            }
            Step::Repair(pod) => self.repair(set, key, pod).await,
            Step::OwnClaims(pod) => self.claims.set_owners(set, pod).await,
            Step::Delete(pod) => match self.try_begin_replacement(observed, pod) {
                Ok(()) => self.delete(set, key, pod).await,
                Err(left) => {
                    self.queue.add_after(key.clone(), left);
                    Ok(())
                }
            },
        }
    }

    /// Applies [`Replacements::try_begin`] if the pod has ended and will be created again. kube-controller-manager has no such
    /// delay, but limits its requests per second.
    fn try_begin_replacement(&self, observed: &Observed<'_>, pod: &Pod) -> Result<(), Duration> {
        let set = observed.set;
        match identity::ordinal(set, pod) {
            Some(ordinal) if is_finished(pod) && identity::ordinals(set).contains(&ordinal) => {
                self.replacements.try_begin((uid(&set.metadata).to_owned(), observed.update.to_owned(), ordinal))
            }
            _ => Ok(()),
        }
    }

    async fn create(&self, set: &StatefulSet, key: &Key, pod: &Pod) -> Result<(), Failure> {
        // `claim_changed` queues the set when the earlier claims are gone. Other pods of a parallel set do not wait for that.
        if self.claims.are_stale(set, pod) {
            return Ok(());
        }
        let selected = ownership::check_selected(Some(&set.spec.selector), pod).await;
        self.report("Create", set, pod, selected.map_err(Failure::from), false)?;
        if let Err(failure) = self.claims.create_missing(set, pod).await {
            return self.report("Create", set, pod, Err(failure), true);
        }
        let api: Api<Pod> = Api::namespaced(self.client.clone(), &key.namespace);
        let created = match api.create(&PostParams::default(), pod).await {
            Ok(created) => created,
            // A pod without an owner that does not match the set has the name.
            Err(kube::Error::Api(status)) if status.code == 409 => return Err(Failure(status.message)),
            Err(error) if is_namespace_terminating(&error) => return Ok(()),
            Err(error) => {
                // Claims get their owners when their pod is seen, but this one may never exist.
                self.report("Update", set, pod, self.claims.set_owners(set, pod).await, false)?;
                return self.report("Create", set, pod, Err(error.into()), true);
            }
        };
        self.pod_writes.record(key, &created);
        self.report("Create", set, pod, Ok(()), true)
    }

    /// Corrects labels, volumes and owners of claims.
    async fn repair(&self, set: &StatefulSet, key: &Key, pod: &Arc<Pod>) -> Result<(), Failure> {
        let Some(ordinal) = identity::ordinal(set, pod) else { return Ok(()) };
        let mut patch = json!({"metadata": {"uid": uid(&pod.metadata)}});
        let has_volumes = identity::has_volumes(set, pod, ordinal);
        if !identity::has_identity(pod) {
            patch["metadata"]["labels"] = json!(identity::identity_labels(name(&pod.metadata), ordinal));
        }
        if !has_volumes {
            self.claims.create_missing(set, pod).await?;
            patch["spec"]["volumes"] = json!(identity::volumes(set, ordinal));
        }
        let has_owners = self.claims.have_owners(set, pod);
        if has_volumes && has_owners && identity::has_identity(pod) {
            return Ok(());
        }
        let outcome = async {
            self.claims.set_owners(set, pod).await?;
            let api: Api<Pod> = Api::namespaced(self.client.clone(), &key.namespace);
            let patched = api.patch(name(&pod.metadata), &PatchParams::default(), &Patch::Strategic(patch)).await?;
            self.pod_writes.record(key, &patched);
            Ok::<(), Failure>(())
        };
        self.report("Update", set, pod, outcome.await, true)
    }

    async fn delete(&self, set: &StatefulSet, key: &Key, pod: &Arc<Pod>) -> Result<(), Failure> {
        // The release at the start of the reconciliation may have failed.
        if !retention::deletes_with_pod(set, pod) {
            self.claims.release(set, &[uid(&pod.metadata)]).await?;
        }
        let api: Api<Pod> = Api::namespaced(self.client.clone(), &key.namespace);
        let preconditions = Preconditions { uid: pod.metadata.uid.clone(), resource_version: None };
        let parameters = DeleteParams { preconditions: Some(preconditions), ..DeleteParams::default() };
        let outcome = ignore_gone_or_changed(api.delete(name(&pod.metadata), &parameters).await);
        if outcome.is_ok() {
            self.pod_writes.record_deletion(key, pod);
        }
        self.report("Delete", set, pod, outcome.map_err(Failure::from), true)
    }

    /// Posts an event about the outcome of an action for a pod; about a success only if `always` is set.
    fn report(
        &self,
        verb: &str,
        set: &StatefulSet,
        pod: &Pod,
        outcome: Result<(), Failure>,
        always: bool,
    ) -> Result<(), Failure> {
        let about = format!("{verb} Pod {} in StatefulSet {}", name(&pod.metadata), name(&set.metadata));
        let (level, reason, message) = match &outcome {
            Ok(()) if !always => return Ok(()),
            Ok(()) => (Level::Normal, "Successful", format!("{about} successful")),
            Err(error) => (Level::Warning, "Failed", format!("{about} failed error: {error}")),
        };
        self.recorder.event(set, level, &format!("{reason}{verb}"), message);
        outcome
    }

    async fn update_status(
        &self,
        set: &StatefulSet,
        key: &Key,
        sets: &Api<StatefulSet>,
        status: StatefulSetStatus,
    ) -> Result<(), Failure> {
        if set.status.as_ref() == Some(&status) {
            return Ok(());
        }
        let (own, params) = (name(&set.metadata), PostParams::default());
        let fresh = StatefulSet { status: Some(status), ..set.clone() };
        let mut outcome = sets.replace_status(own, &params, &fresh).await;
        // The next reconciliation cannot compute `currentRevision` again if the template has changed.
        if matches!(&outcome, Err(kube::Error::Api(status)) if status.code == 409)
            && let Some(live) = sets.get_opt(own).await?
            && live.metadata.uid == set.metadata.uid
            && live.status == set.status
        {
            outcome = sets.replace_status(own, &params, &StatefulSet { status: fresh.status, ..live }).await;
        }
        match outcome {
            Ok(written) => self.set_writes.record(key, &written),
            Err(kube::Error::Api(status)) if status.code == 404 => {}
            Err(error) => return Err(error.into()),
        }
        Ok(())
    }
}

/// The revision from which the set is being updated. A new set has only one.
fn current_revision<'a>(set: &StatefulSet, history: &'a History) -> &'a ControllerRevision {
    let current = set.status.as_ref().and_then(|status| status.current_revision.as_ref());
    history.old.iter().find(|revision| revision.metadata.name.as_ref() == current).unwrap_or(&history.current)
}

/// Deletes the oldest revisions above the limit. Those in use do not count.
async fn clean_up(
    set: &StatefulSet,
    history: &History,
    observed: &Observed<'_>,
    revisions: &Api<ControllerRevision>,
) -> Result<(), kube::Error> {
    let mut in_use: HashSet<&str> = observed.pods.iter().filter_map(|pod| plan::revision(pod)).collect();
    in_use.extend([observed.current, observed.update]);
    let is_unused = |revision: &&Arc<ControllerRevision>| !in_use.contains(name(&revision.metadata));
    let unused = history.old.iter().filter(is_unused).cloned().collect();
    let history = History { current: Arc::clone(&history.current), old: unused };
    history::clean_up(&history, set.spec.revision_history_limit, &HashSet::new(), revisions).await
}
