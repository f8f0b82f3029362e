//! Watches ReplicaSets or ReplicationControllers and their pods, and carries out the plan.

use super::kind::Kind;
use super::plan::{self, Action};
use crate::objects::{Labels, controller_of, error_message, is_active, is_terminating, name, selected, uid};
use crate::pods::{Pods, from_template, queue_when_available};
use crate::search::Search;
use crate::{Context, ownership};
use api_client::events::Level;
use api_client::selector::{has_all, matches_labels, selector_size};
use api_client::worker::{self, Next};
use api_client::{Delta, Informer, Key, Queue};
use jiff::Timestamp;
use k8s_openapi::api::apps::v1::{ReplicaSet, ReplicaSetStatus};
use k8s_openapi::api::core::v1::{Pod, ReplicationController};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};
use kube::api::PostParams;
use kube::{Api, Client};
use std::sync::Arc;
use std::time::Duration;

/// Objects of each kind reconciled at a time (kube-controller-manager: `--concurrent-replicaset-syncs`, `--concurrent-rc-syncs`).
const WORKERS: usize = 5;
/// Time after which a set is reconciled again if the informer does not show this controller's own writes yet. Mostly the
/// watch triggers that earlier.
const STALE_RETRY: Duration = Duration::from_secs(1);

/// Starts the controllers of ReplicaSets and ReplicationControllers.
pub fn start(context: &Context) {
    start_for::<ReplicaSet>(context);
    start_for::<ReplicationController>(context);
}

fn start_for<K: Kind>(context: &Context) {
    let controller = Controller::<K>::new(context);
    let queue = controller.queue.clone();
    worker::start(&queue, WORKERS, &context.supervisor, move |key| {
        let controller = Arc::clone(&controller);
        async move { controller.reconcile(key).await }
    });
}

pub(super) struct Controller<K> {
    client: Client,
    context: Context,
    informer: Arc<Informer<K>>,
    pods: Pods,
    pub(super) queue: Queue<Key>,
    sets: Arc<Search<K>>,
}

impl<K: Kind> Controller<K> {
    /// Creates a controller that fills its queue from the context's informers.
    pub(super) fn new(context: &Context) -> Arc<Self> {
        let client = (context.client_for)(K::NAME);
        let (informer, queue) = (Arc::clone(K::informer(&context.informers)), Queue::new(K::QUEUE));
        let controller = Arc::new(Self {
            pods: Pods::new(client.clone(), context.recorder.named(K::NAME), &context.informers.pods),
            client,
            context: context.clone(),
            sets: Search::new(&informer, &queue, &context.supervisor),
            informer,
            queue,
        });
        controller.watch();
        controller
    }

    fn watch(self: &Arc<Self>) {
        self.context.informers.pods.queue_on_list(&self.informer, &self.queue);
        let keys = self.queue.clone();
        self.informer.on_change(move |delta| {
            let set = delta.object().as_ref();
            keys.add_after(Key::of(set), plan::batch_delay(set.reported_pods()));
        });
        let controller = Arc::clone(self);
        self.context.informers.pods.on_change(move |delta| controller.pod_changed(delta));
    }

    fn pod_changed(&self, delta: &Delta<Pod>) {
        let pod = delta.object();
        let key = |owner: &OwnerReference| {
            self.informer.index().existing_key(pod.metadata.namespace.as_deref().unwrap_or_default(), &owner.name)
        };
        let old = match delta {
            Delta::Applied { old, .. } => old.as_ref(),
            Delta::Deleted(_) => None,
        };
        let owner = owner_of::<K>(&pod.metadata);
        if let Some(lost) = old.and_then(|old| owner_of::<K>(&old.metadata))
            && owner.is_none_or(|owner| owner.uid != lost.uid)
            && let Some(lost) = key(lost)
        {
            self.queue.add(lost);
        }
        let Some(owner) = owner else {
            let is_same = old.is_some_and(|old| {
                old.metadata.labels == pod.metadata.labels && controller_of(&old.metadata).is_none()
            });
            if !is_same {
                self.orphan_changed(pod);
            }
            return;
        };
        let Some(key) = key(owner) else { return };
        let pods = self.informer.index().get(&key).map_or(0, |set| set.reported_pods());
        self.queue.add_after(key, plan::batch_delay(pods));
    }

    fn orphan_changed(&self, pod: &Arc<Pod>) {
        if controller_of(&pod.metadata).is_some() {
            return;
        }
        let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
        self.sets.queue_selecting(namespace, &[Some(&**pod)], K::may_select);
    }

    pub(super) async fn reconcile(&self, key: Key) -> Result<Next, kube::Error> {
        let is_current = self.pods.are_seen(&key);
        // Also for a deleted set: its writes are remembered until they are seen.
        let mut retry = (!is_current).then_some(STALE_RETRY);
        let Some(object) = self.informer.index().get(&key) else {
            return Ok(retry.map_or(Next::Wait, Next::After));
        };
        let (owner, set) = (object.as_ref(), object.as_set());
        let pods = self.claim(owner, &set, &key).await?;
        let now = Timestamp::now();
        queue_when_available(&self.queue, &key, &pods, set.spec.min_ready_seconds, now);
        let mut failure = None;
        let mut outcome = Ok(());
        if is_current && !is_terminating(&set.metadata) {
            match plan::plan(&set, &pods, || self.related(&set), now) {
                Action::Nothing => {}
                Action::Delay(delay) => {
                    // Not the remaining time, so that repetitions are counted in one event.
                    let seconds = plan::REPLACEMENT_DELAY.as_secs();
                    let message =
                        format!("Many pods have failed recently; waiting up to {seconds}s before creating more");
                    self.context.recorder.named(K::NAME).event(owner, Level::Warning, "DelayedCreate", message);
                    retry = Some(delay);
                }
                Action::Create(count) => {
                    let build = |_| from_template(owner, set.spec.template.clone().unwrap_or_default());
                    outcome = self.pods.create(owner, Some(&set.spec.selector), &key, count, build).await;
                    failure = outcome.as_ref().err().map(|error| ("FailedCreate", error_message(error)));
                }
                Action::Delete(surplus) => {
                    outcome = self.pods.delete(owner, &key, &surplus).await;
                    let message = outcome.as_ref().err().map(error_message);
                    failure = message.map(|message| ("FailedDelete", format!("unable to delete pods: {message}")));
                }
            }
        }
        let fully_labeled_replicas = count_fully_labeled(&set, &pods).await;
        let status = ReplicaSetStatus { fully_labeled_replicas, ..plan::status(&set, &pods, failure, now) };
        self.update_status(owner, status).await?;
        outcome?;
        Ok(retry.map_or(Next::Wait, Next::After))
    }

    async fn claim(&self, owner: &K, set: &ReplicaSet, key: &Key) -> Result<Vec<Arc<Pod>>, kube::Error> {
        let index = self.context.informers.pods.index();
        let selector = Some(&set.spec.selector);
        let matches = |pod: &Pod| matches_labels(selector, pod.metadata.labels.as_ref());
        // Pods that are finished or being deleted are neither adopted nor released.
        let counts = |pod: &Pod| is_active(pod) || (controller_of(&pod.metadata).is_some() && matches(pod));
        let claimable = index.claimable(&key.namespace, uid(&set.metadata));
        let candidates = selected(claimable, selector_size(selector), counts).await;
        let owners = Api::namespaced(self.client.clone(), &key.namespace);
        let pods = Api::namespaced(self.client.clone(), &key.namespace);
        ownership::claim_all(owner, &owners, selector, candidates, &pods).await
    }

    /// The pods of all sets that have the same owner as this set. Without an owner there are none, as in kube-controller-manager.
    fn related(&self, set: &ReplicaSet) -> Vec<Arc<Pod>> {
        let Some(owner) = controller_of(&set.metadata) else { return Vec::new() };
        let (namespace, index) =
            (set.metadata.namespace.as_deref().unwrap_or_default(), self.context.informers.pods.index());
        let siblings = self.informer.index().owned_by(namespace, &owner.uid);
        siblings.iter().flat_map(|sibling| index.owned_by(namespace, uid(sibling.meta()))).collect()
    }

    async fn update_status(&self, object: &K, status: ReplicaSetStatus) -> Result<(), kube::Error> {
        let fresh = object.with_status(status);
        if object.as_set().status == fresh.as_set().status {
            return Ok(());
        }
        let api: Api<K> = Api::namespaced(self.client.clone(), object.meta().namespace.as_deref().unwrap_or_default());
        match api.replace_status(name(object.meta()), &PostParams::default(), &fresh).await {
            Ok(_) => Ok(()),
            Err(kube::Error::Api(status)) if status.code == 404 => Ok(()),
            Err(error) => Err(error),
        }
    }
}

/// Reference to the object of this kind that controls an object.
fn owner_of<K: Kind>(meta: &ObjectMeta) -> Option<&OwnerReference> {
    controller_of(meta).filter(|owner| owner.kind == K::kind(&()))
}

/// Number of active pods that have all labels of the template, or `None` for zero.
async fn count_fully_labeled(set: &ReplicaSet, pods: &[Arc<Pod>]) -> Option<i32> {
    let labels = set.spec.template.as_ref().and_then(|template| template.metadata.as_ref()?.labels.as_ref());
    let is_labeled = |pod: &Pod| is_active(pod) && has_all(pod.metadata.labels.as_ref(), labels.into_iter().flatten());
    let count = selected(pods.to_vec(), labels.map_or(0, Labels::len), is_labeled).await.len();
    (count > 0).then_some(i32::try_from(count).unwrap_or(i32::MAX))
}
