//! Watches DaemonSets, their pods and the nodes, and carries out the plan.

use super::fit::{HASH, fit, template_for};
use super::plan::{self, Observed, Plan};
use crate::history::{self, History, Source};
use crate::objects::{controller_of, is_terminating, name, uid};
use crate::pods::{Pods, from_template, queue_when_available};
use crate::replacements::Replacements;
use crate::search::Search;
use crate::{Context, ownership};
use api_client::events::Level;
use api_client::selector::may_match_labels;
use api_client::worker::{self, Next};
use api_client::{Cached, Delta, Key, Queue, Recorder};
use jiff::Timestamp;
use k8s_openapi::api::apps::v1::{ControllerRevision, DaemonSet, DaemonSetStatus};
use k8s_openapi::api::core::v1::{Node, Pod};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::api::PostParams;
use kube::{Api, Client};
use std::collections::HashSet;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

/// DaemonSets reconciled at a time (kube-controller-manager: `--concurrent-daemonset-syncs`).
const WORKERS: usize = 2;
const NAME: &str = "daemon-set-controller";
/// Source of events, which differs from the name of the service account in kube-controller-manager.
const COMPONENT: &str = "daemonset-controller";
/// Time after which a set is reconciled again if the informer does not show this controller's own writes yet. Mostly the watch
/// triggers that earlier.
const STALE_RETRY: Duration = Duration::from_secs(1);
/// Longest delay before a pod that has ended is replaced.
const REPLACE_AFTER_MAX: Duration = Duration::from_secs(15 * 60);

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
    pods: Pods,
    /// Delays before pods are replaced, by the uid and generation of the set, and by node.
    replacements: Replacements<(Option<String>, Option<i64>, String)>,
    pub(super) queue: Queue<Key>,
    sets: Arc<Search<DaemonSet>>,
}

impl Controller {
    pub(super) fn new(context: &Context) -> Arc<Self> {
        let client = (context.client_for)(NAME);
        let recorder = context.recorder.named(COMPONENT);
        let queue = Queue::new("daemonset");
        let controller = Arc::new(Self {
            pods: Pods::new(client.clone(), recorder.clone(), &context.informers.pods),
            client,
            recorder,
            context: context.clone(),
            replacements: Replacements::new(REPLACE_AFTER_MAX),
            sets: Search::new(&context.informers.daemon_sets, &queue, &context.supervisor),
            queue,
        });
        controller.watch();
        controller
    }

    fn watch(self: &Arc<Self>) {
        self.context.informers.pods.queue_on_list(&self.context.informers.daemon_sets, &self.queue);
        self.context.informers.revisions.queue_on_list(&self.context.informers.daemon_sets, &self.queue);
        let keys = self.queue.clone();
        self.context.informers.daemon_sets.on_change(move |delta| keys.add(Key::of(delta.object().as_ref())));
        let controller = Arc::clone(self);
        self.context.informers.pods.on_change(move |delta| {
            if let Delta::Applied { old: Some(old), .. } = delta {
                controller.child_changed(old);
            }
            controller.child_changed(delta.object());
        });
        let controller = Arc::clone(self);
        self.context.informers.revisions.on_change(move |delta| controller.child_changed(delta.object()));
        // The queue has only one key, so that one run handles many changes of nodes.
        let (changes, controller) = (Queue::new("daemonset_nodes"), Arc::clone(self));
        worker::start(&changes, 1, &self.context.supervisor, move |_| Arc::clone(&controller).queue_all());
        self.context.informers.nodes.on_change(move |delta| {
            if changes_placement(delta) {
                changes.add(Key::default());
            }
        });
    }

    /// A change of a pod or a revision concerns its owner, or every set that may adopt it.
    fn child_changed(&self, child: &Arc<impl Cached>) {
        let namespace = child.meta().namespace.as_deref().unwrap_or_default();
        match controller_of(child.meta()) {
            Some(owner) if owner.kind == "DaemonSet" => {
                if let Some(key) = self.context.informers.daemon_sets.index().existing_key(namespace, &owner.name) {
                    self.queue.add(key);
                }
            }
            Some(_) => {}
            None => {
                self.sets.queue_selecting(namespace, &[Some(&**child)], |set, labels| {
                    may_match_labels(Some(&set.spec.selector), labels)
                });
            }
        }
    }

    async fn queue_all(self: Arc<Self>) -> Result<Next, Infallible> {
        for set in self.context.informers.daemon_sets.index().list() {
            tokio::task::coop::consume_budget().await;
            self.queue.add(Key::of(set.as_ref()));
        }
        Ok(Next::Wait)
    }

    pub(super) async fn reconcile(&self, key: Key) -> Result<Next, kube::Error> {
        let is_current = self.pods.are_seen(&key);
        let retry = (!is_current).then_some(STALE_RETRY);
        let wait = |time: Option<Duration>| time.map_or(Next::Wait, Next::After);
        let Some(set) = self.context.informers.daemon_sets.index().get(&key) else { return Ok(wait(retry)) };
        // The garbage collector may already have deleted the revisions of a set that is being deleted.
        if is_terminating(&set.metadata) {
            return Ok(wait(retry));
        }
        let spec = &set.spec;
        let sets: Api<DaemonSet> = Api::namespaced(self.client.clone(), &key.namespace);
        let revisions: Api<ControllerRevision> = Api::namespaced(self.client.clone(), &key.namespace);
        let Some(mut history) = self.history(&set, &sets, &revisions).await? else { return Ok(Next::Retry) };
        let index = self.context.informers.pods.index();
        let candidates = index.claimable(&key.namespace, uid(&set.metadata));
        let api = Api::namespaced(self.client.clone(), &key.namespace);
        let pods = ownership::claim_all(set.as_ref(), &sets, Some(&spec.selector), candidates, &api).await?;
        let duplicates = history.take_duplicates();
        let hash = hash_of(&history.current.metadata).unwrap_or_default();
        if is_current && self.merge_revisions(&key, &duplicates, hash, &pods, &revisions).await? {
            return Ok(Next::After(STALE_RETRY));
        }
        let mut nodes = Vec::new();
        for node in self.context.informers.nodes.index().list() {
            // Lets other tasks run: a template can have tens of thousands of tolerations and affinity terms.
            tokio::task::coop::consume_budget().await;
            nodes.push((fit(&set, &node), node));
        }
        let observed = Observed { set: &set, nodes: &nodes, pods: &pods, hash, now: Timestamp::now() };
        queue_when_available(&self.queue, &key, &pods, spec.min_ready_seconds, observed.now);
        let mut outcome = Ok(None);
        if is_current {
            outcome = self.carry_out(&observed, &key, plan::plan(&observed)).await;
        }
        self.update_status(&set, &sets, plan::status(&observed, is_current)).await?;
        let ended = outcome?;
        let in_use: HashSet<&str> = pods.iter().filter_map(|pod| hash_of(&pod.metadata)).collect();
        history::clean_up(&history, spec.revision_history_limit, &in_use, &revisions).await?;
        Ok(wait(retry.into_iter().chain(ended).min()))
    }

    /// Finds or creates the revision of the current template. `None` if another template has the same hash; the set's number of
    /// collisions was increased then.
    async fn history(
        &self,
        set: &DaemonSet,
        sets: &Api<DaemonSet>,
        api: &Api<ControllerRevision>,
    ) -> Result<Option<History>, kube::Error> {
        let collisions = set.status.as_ref().and_then(|status| status.collision_count).unwrap_or(0);
        let source =
            Source { selector: &set.spec.selector, template: &set.spec.template, collisions, hash_label: HASH };
        let index = self.context.informers.revisions.index();
        if let Ok(history) = history::current(set, sets, &source, index, api).await? {
            return Ok(Some(history));
        }
        let mut status = set.status.clone().unwrap_or_default();
        status.collision_count = Some(history::count_collision(set, collisions, &self.recorder)?);
        self.update_status(set, sets, status).await?;
        Ok(None)
    }

    /// Gives the current hash to the pods of duplicate revisions, and deletes these revisions. True if a pod was changed.
    /// kube-controller-manager also relabels the pods of other templates, which are then never updated.
    async fn merge_revisions(
        &self,
        key: &Key,
        duplicates: &[Arc<ControllerRevision>],
        hash: &str,
        pods: &[Arc<Pod>],
        api: &Api<ControllerRevision>,
    ) -> Result<bool, kube::Error> {
        let hashes: HashSet<&str> = duplicates.iter().filter_map(|one| hash_of(&one.metadata)).collect();
        let mut has_changed = false;
        for pod in pods {
            if hash_of(&pod.metadata).is_some_and(|own| own != hash && hashes.contains(own)) {
                self.pods.set_label(key, pod, HASH, hash).await?;
                has_changed = true;
            }
        }
        for revision in duplicates {
            history::delete(revision, api).await?;
        }
        Ok(has_changed)
    }

    /// Creates and deletes pods. Returns the time until the next pod that has ended may be replaced.
    async fn carry_out(&self, observed: &Observed<'_>, key: &Key, plan: Plan) -> Result<Option<Duration>, kube::Error> {
        let set = observed.set;
        // The creation stops at an error, so each retry begins with another node.
        let mut nodes = plan.create;
        let first = (self.queue.failures(key) as usize).checked_rem(nodes.len()).unwrap_or(0);
        nodes.rotate_left(first);
        let build = |position: usize| from_template(set, template_for(set, observed.hash, &nodes[position]));
        let created = self.pods.create(set, Some(&set.spec.selector), key, nodes.len(), build).await;
        let (mut delete, mut next) = (plan.delete, None);
        for pod in plan.ended {
            let node = super::fit::target(&pod).unwrap_or_default().to_owned();
            match self.replacements.try_begin((set.metadata.uid.clone(), set.metadata.generation, node)) {
                Err(left) => next = Some(next.map_or(left, |next: Duration| next.min(left))),
                Ok(()) => {
                    let (reason, message) = plan::ended_event(&pod);
                    let level = if reason.starts_with("Failed") { Level::Warning } else { Level::Normal };
                    self.recorder.event(set, level, reason, message);
                    delete.push(pod);
                }
            }
        }
        self.pods.delete(set, key, &delete).await?;
        created.map(|()| next)
    }

    async fn update_status(
        &self,
        set: &DaemonSet,
        sets: &Api<DaemonSet>,
        status: DaemonSetStatus,
    ) -> Result<(), kube::Error> {
        if set.status.as_ref() == Some(&status) {
            return Ok(());
        }
        let fresh = DaemonSet { status: Some(status), ..set.clone() };
        match sets.replace_status(name(&set.metadata), &PostParams::default(), &fresh).await {
            Ok(_) => Ok(()),
            Err(kube::Error::Api(status)) if status.code == 404 => Ok(()),
            Err(error) => Err(error),
        }
    }
}

fn hash_of(metadata: &ObjectMeta) -> Option<&str> {
    metadata.labels.as_ref()?.get(HASH).map(String::as_str)
}

/// True if the change can affect where pods may run. Heartbeats cannot.
fn changes_placement(delta: &Delta<Node>) -> bool {
    let Delta::Applied { old: Some(old), new } = delta else { return true };
    let taints = |node: &Node| node.spec.as_ref().and_then(|spec| spec.taints.clone());
    old.metadata.labels != new.metadata.labels || taints(old) != taints(new)
}
