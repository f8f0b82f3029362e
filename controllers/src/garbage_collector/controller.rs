//! Updates the graph from watches, and deletes and changes objects as the graph requires.

use super::graph::{self, Action, FOREGROUND, Graph, Identity, Node, ORPHAN, Owner, Wait, Work};
use super::kinds::{self, Kinds};
use crate::Context;
use crate::discover::{self, Kind};
use crate::informers::on_metadata;
use crate::objects::{has_finalizer, name, uid};
use api_client::errors::{is_denied_by_webhook, is_invalid_name};
use api_client::events::Level;
use api_client::worker::{self, Next};
use api_client::{Key, Queue, Recorder};
use daemon::{OnError, TaskKind};
use k8s_openapi::api::core::v1::ObjectReference;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};
use kube::api::{DeleteParams, DynamicObject, Patch, PatchParams, Preconditions, PropagationPolicy};
use kube::{Api, Client, Error};
use parking_lot::Mutex;
use serde_json::{Value, json};
use std::collections::{HashMap, HashSet};
use std::convert::Infallible;
use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::Instant;

const NAME: &str = "generic-garbage-collector";
/// Name of the controller in events.
const EVENTS_NAME: &str = "garbage-collector-controller";
/// Objects processed at a time (kube-controller-manager: 20).
const WORKERS: usize = 20;
/// Time between two discovery requests (kube-controller-manager: 30 s).
const DISCOVERY_PERIOD: Duration = Duration::from_secs(30);
/// The interval until the first request has succeeded, and until the lists of new kinds have arrived.
const RETRY_PERIOD: Duration = Duration::from_secs(1);
/// Longest wait for the first list of a kind, whose conversion webhook may be down (kube-controller-manager: 30 s).
const FIRST_LIST_WAIT_MAX: Duration = Duration::from_secs(30);
/// Missing owners that are remembered. When there are more, all are forgotten (kube-controller-manager: 500).
const ABSENT_MAX: usize = 500;
/// Longest identity of a missing owner that is remembered. Others are read again for each dependent.
const ABSENT_IDENTITY_BYTES_MAX: usize = 1024;
/// Deleted owners that are remembered, in case their kind is deleted next. When there are more, all are forgotten.
const DELETED_MAX: usize = 20_000;
/// Time before the finalizer of an orphaning owner is removed. After it, dependents are searched for again: one that was
/// created shortly before may not have been in the graph, and would be deleted after its owner.
const ORPHANING_PERIOD: Duration = Duration::from_secs(1);
/// After a failure that took this long, as with a webhook that hangs, an attempt to orphan skips the other dependents of that kind.
const SLOW_FAILURE_THRESHOLD: Duration = Duration::from_secs(5);
/// Marks the keys of owners whose dependents have been orphaned once.
const ORPHANED: &str = "orphaned";
const WATCHES: TaskKind = TaskKind { name: "garbage collector watches", on_error: OnError::ShutDown };

/// Starts the controller. Its workers start when the first list of every kind has arrived, or after 30 s.
pub fn start(context: &Context) {
    let collector = Arc::new(Collector::new((context.client_for)(NAME), context.recorder.named(EVENTS_NAME)));
    let own = context.clone();
    context.supervisor.spawn(WATCHES, async move {
        tokio::select! {
            () = own.supervisor.token().cancelled() => {}
            () = collector.run(&own) => {}
        }
        Ok::<(), Infallible>(())
    });
}

pub(super) struct Collector {
    pub(super) client: Client,
    recorder: Recorder,
    graph: Mutex<Graph>,
    pub(super) kinds: Kinds,
    /// Owners that do not exist on the server. Since uids are never reused, they never will.
    absent: Mutex<HashSet<Identity>>,
    /// By uid, the namespaces of owners whose deletion a watch has shown; empty for cluster-scoped ones.
    deleted: Mutex<HashMap<String, String>>,
    /// Notified when a CustomResourceDefinition has changed.
    kinds_changed: Notify,
    /// True while objects have left the graph and the watch of their new version has not been added.
    is_switching: AtomicBool,
    pub(super) queue: Queue<Key>,
}

/// The result of looking up an owner.
enum Found {
    Owner(Owner),
    /// It exists, but no watch has shown it yet. If it is deleted before that, no event reports the deletion.
    Unseen,
    /// The server does not serve its kind at present.
    UnknownKind,
    /// It is namespaced and cannot own a cluster-scoped object, or no object can have its name. The dependent stays.
    Invalid,
}

/// Uid and state of the objects that were read for the references of one dependent, by apiVersion, kind and name. Thousands of
/// references with different uids can name the same large object.
type OwnerCache = HashMap<[String; 3], (String, Owner)>;

impl Collector {
    pub(super) fn new(client: Client, recorder: Recorder) -> Self {
        Self {
            client,
            recorder,
            graph: Mutex::default(),
            kinds: Kinds::default(),
            absent: Mutex::default(),
            deleted: Mutex::default(),
            kinds_changed: Notify::new(),
            is_switching: AtomicBool::new(false),
            queue: Queue::new("garbage-collector"),
        }
    }

    async fn run(self: Arc<Self>, context: &Context) {
        while let Err(error) = self.follow_discovery(context).await {
            tracing::warn!(%error, "discovery failed; garbage collection waits for it");
            tokio::time::sleep(RETRY_PERIOD).await;
        }
        // A kind that cannot be listed holds up only orphaning, which needs all dependents.
        if tokio::time::timeout(FIRST_LIST_WAIT_MAX, self.kinds.synced()).await.is_err() {
            tracing::warn!(kinds = ?self.kinds.unsynced(Duration::MAX), "garbage collection starts without the lists of some kinds");
        }
        let collector = Arc::clone(&self);
        worker::start(&self.queue, WORKERS, &context.supervisor, move |key| {
            let collector = Arc::clone(&collector);
            async move { collector.work(&key).await }
        });
        loop {
            let _ = tokio::time::timeout(DISCOVERY_PERIOD, self.kinds_changed.notified()).await;
            // Definitions usually come in groups.
            tokio::time::sleep(RETRY_PERIOD).await;
            if let Err(error) = self.follow_discovery(context).await {
                tracing::warn!(%error, "failed to discover new kinds; retrying");
            }
        }
    }

    /// Observes the objects of kinds that were not served before. It uses the controllers' informer of a kind if there is one.
    /// The watches of kinds that are no longer served end.
    pub(super) async fn follow_discovery(self: &Arc<Self>, context: &Context) -> Result<(), Error> {
        let (served, gaps) = discover::kinds_and_gaps(&self.client).await?;
        let served = self.kinds.fill_gaps(served, &gaps);
        self.is_switching.store(true, Ordering::SeqCst);
        for (kind, watch) in self.kinds.remove_others(&served) {
            context.informers.stop_metadata(&kind.resource);
            watch.iter().flat_map(|watch| watch.index().list()).for_each(|object| self.forget(uid(&object.metadata)));
        }
        for kind in served {
            if !self.kinds.contains(&kind) {
                self.add_kind(kind, context);
            }
        }
        self.is_switching.store(false, Ordering::SeqCst);
        Ok(())
    }

    pub(super) fn add_kind(self: &Arc<Self>, kind: Kind, context: &Context) {
        if !kinds::is_collected(&kind) {
            return self.kinds.add(kind, None);
        }
        let shared = context.informers.on_metadata(&kind.resource, self.observer(&kind));
        if let Some(list) = shared {
            return self.kinds.add_shared(kind, list);
        }
        let informer = context.informers.metadata(&self.client, &kind.resource, &context.supervisor);
        on_metadata(&informer, self.observer(&kind));
        self.kinds.add(kind, Some(informer));
    }

    fn observer(self: &Arc<Self>, kind: &Kind) -> impl Fn(&ObjectMeta, bool) + Send + 'static {
        let (collector, resource) = (Arc::clone(self), kind.resource.clone());
        let defines_kinds = resource == discover::definitions();
        move |meta, is_deleted| {
            if defines_kinds {
                collector.kinds_changed.notify_one();
            }
            match is_deleted {
                false => collector.observe(&resource.api_version, &resource.kind, meta),
                true => collector.observe_deletion(uid(meta), meta.namespace.as_deref().unwrap_or_default()),
            }
        }
    }

    pub(super) fn observe_deletion(&self, uid: &str, namespace: &str) {
        let is_owner = self.graph.lock().dependents(uid).next().is_some();
        if is_owner {
            let mut deleted = self.deleted.lock();
            if deleted.len() >= DELETED_MAX {
                deleted.clear();
            }
            deleted.insert(uid.to_owned(), namespace.to_owned());
        }
        self.forget(uid);
    }

    pub(super) fn observe(&self, api_version: &str, kind: &str, meta: &ObjectMeta) {
        let work = self.graph.lock().observe(api_version, kind, meta);
        self.enqueue(work);
    }

    pub(super) fn forget(&self, uid: &str) {
        let work = self.graph.lock().forget(uid);
        self.enqueue(work);
    }

    /// Adds the work to the queue. The name of the key is the object's uid, its namespace the kind of work.
    fn enqueue(&self, work: Vec<Work>) {
        for work in work {
            self.queue.add(match work {
                Work::Collect(uid) => Key::new("", uid),
                Work::Orphan(uid) => Key::new(ORPHAN, uid),
            });
        }
    }

    pub(super) async fn work(&self, key: &Key) -> Result<Next, Error> {
        let Some(node) = self.graph.lock().node(&key.name).cloned() else { return Ok(Next::Wait) };
        let collects = key.namespace.is_empty();
        if collects && !node.waits_for_dependents {
            // The owners may have been seen since the object was queued.
            let is_done = node.is_terminating || self.graph.lock().has_all_owners(&node);
            return if is_done { Ok(Next::Wait) } else { self.collect(&node.identity).await };
        }
        // While a kind waits for a list, the graph lacks its new dependents. Those that a foreground
        // deletion misses are collected later, but those that orphaning misses would be lost.
        let wait_max = if collects { FIRST_LIST_WAIT_MAX } else { Duration::MAX };
        if self.is_switching.load(Ordering::SeqCst) || !self.kinds.unsynced(wait_max).is_empty() {
            return Ok(Next::After(RETRY_PERIOD));
        }
        if collects {
            return self.continue_foreground_deletion(&node.identity).await;
        }
        self.orphan_dependents(&node).await?;
        if key.namespace == ORPHANED {
            self.remove_finalizer(&node.identity, ORPHAN).await?;
        } else {
            self.queue.add_after(Key::new(ORPHANED, key.name.as_str()), ORPHANING_PERIOD);
        }
        Ok(Next::Wait)
    }

    /// Deletes an object if all of its owners are gone or wait for its deletion.
    async fn collect(&self, identity: &Identity) -> Result<Next, Error> {
        let Some(api) = self.kinds.api(&self.client, identity) else { return Ok(Next::Retry) };
        let Some(live) = live(&api, identity).await? else {
            self.forget(&identity.uid);
            return Ok(Next::Wait);
        };
        if live.deletion_timestamp.is_some() {
            return Ok(Next::Wait);
        }
        let (mut owners, mut next) = (Vec::new(), Next::Wait);
        let mut read = OwnerCache::new();
        for reference in live.owner_references.clone().unwrap_or_default() {
            let owner = match self.find(identity, &reference, &mut read).await? {
                Found::Owner(owner) => owner,
                Found::Unseen => {
                    next = Next::Retry;
                    Owner::Solid
                }
                Found::UnknownKind => return Ok(Next::Retry),
                Found::Invalid => return Ok(Next::Wait),
            };
            owners.push((reference, owner));
        }
        let has_dependents = self.graph.lock().dependents(&identity.uid).next().is_some();
        match graph::decide(&owners, has_dependents) {
            Action::Keep => {}
            Action::Unlink(gone) => {
                let gone: HashSet<String> = gone.into_iter().collect();
                let kept: Vec<_> =
                    owners.iter().map(|(owner, _)| owner).filter(|owner| !gone.contains(&owner.uid)).collect();
                replace_list(&api, &live, "ownerReferences", json!(live.owner_references), json!(kept)).await?;
            }
            Action::DeleteInForeground => delete(&api, &live, PropagationPolicy::Foreground).await?,
            Action::Delete => delete(&api, &live, policy(&live)).await?,
        }
        Ok(next)
    }

    /// Continues a foreground deletion.
    async fn continue_foreground_deletion(&self, identity: &Identity) -> Result<Next, Error> {
        let wait = self.graph.lock().wait(&identity.uid);
        match wait {
            Wait::Over => self.remove_finalizer(identity, FOREGROUND).await?,
            Wait::ForDependents => {}
            Wait::InCycle(dependents) => {
                for dependent in dependents {
                    self.change_references(&dependent, |references| {
                        let to_owner = references.iter_mut().filter(|reference| reference.uid == identity.uid);
                        to_owner.for_each(|reference| reference.block_owner_deletion = Some(false));
                    })
                    .await?;
                }
            }
        }
        Ok(Next::Wait)
    }

    /// Removes the references to the owner from its dependents. Objects in other namespaces are skipped, because their users could
    /// make the patch fail forever. Cluster-scoped ones are not skipped.
    async fn orphan_dependents(&self, owner: &Node) -> Result<(), Error> {
        let own = owner.identity.uid.as_str();
        let mut dependents: Vec<Identity> = self
            .graph
            .lock()
            .dependents(own)
            .filter(|node| node.identity.namespace.is_empty() || owner.can_own(&node.identity))
            .map(|node| node.identity.clone())
            .collect();
        // A slow failure skips the remaining dependents of its kind. The order is random, so that each attempt skips different ones.
        let random = RandomState::new();
        dependents.sort_by_cached_key(|dependent| random.hash_one(&dependent.uid));
        // After a failure an administrator may remove the finalizer, which would delete all dependents that were not reached.
        let (mut outcome, mut skipped_kinds) = (Ok(()), HashSet::new());
        for dependent in &dependents {
            let kind = (&dependent.api_version, &dependent.kind);
            if skipped_kinds.contains(&kind) {
                continue;
            }
            let change = |references: &mut Vec<OwnerReference>| references.retain(|reference| reference.uid != own);
            let started = Instant::now();
            let changed = self.change_references(&dependent.uid, change).await;
            if changed.is_err() && started.elapsed() >= SLOW_FAILURE_THRESHOLD {
                skipped_kinds.insert(kind);
            }
            outcome = outcome.and(changed);
        }
        outcome
    }

    /// Looks up an owner: in the graph if it is there and not waiting for its dependents, otherwise on the server.
    async fn find(
        &self,
        dependent: &Identity,
        reference: &OwnerReference,
        read: &mut OwnerCache,
    ) -> Result<Found, Error> {
        let known = self.graph.lock().node(&reference.uid).cloned();
        if let Some(known) = &known {
            if known.matches_reference(reference, dependent) && !known.waits_for_dependents {
                return Ok(Found::Owner(Owner::Solid));
            }
            if !known.can_own(dependent) {
                self.report_foreign_owner(dependent, reference);
            }
        }
        let unserved = || {
            let could_own = |namespace: &String| namespace.is_empty() || *namespace == dependent.namespace;
            if self.deleted.lock().get(&reference.uid).is_some_and(could_own) {
                Found::Owner(Owner::Absent)
            } else {
                Found::UnknownKind
            }
        };
        let Some(is_namespaced) = self.kinds.is_namespaced(&reference.api_version, &reference.kind) else {
            return Ok(unserved());
        };
        if is_namespaced && dependent.namespace.is_empty() {
            return Ok(Found::Invalid);
        }
        let identity = Identity {
            api_version: reference.api_version.clone(),
            kind: reference.kind.clone(),
            namespace: if is_namespaced { dependent.namespace.clone() } else { String::new() },
            name: reference.name.clone(),
            uid: reference.uid.clone(),
        };
        if self.absent.lock().contains(&identity) {
            return Ok(Found::Owner(Owner::Absent));
        }
        let Some(api) = self.kinds.api(&self.client, &identity) else { return Ok(Found::UnknownKind) };
        let found = match read_owner(&api, &identity, read).await {
            Err(error) if discover::is_unserved(&error) => return Ok(unserved()),
            Err(error) if is_invalid_name(&error) => return Ok(Found::Invalid),
            found => found?,
        };
        Ok(match found {
            Owner::Absent if identity.text_bytes() <= ABSENT_IDENTITY_BYTES_MAX => {
                let mut absent = self.absent.lock();
                if absent.len() >= ABSENT_MAX {
                    absent.clear();
                }
                absent.insert(identity);
                Found::Owner(Owner::Absent)
            }
            Owner::Solid if known.is_none() => Found::Unseen,
            owner => Found::Owner(owner),
        })
    }

    /// Posts an event about an owner reference to an object in another namespace.
    fn report_foreign_owner(&self, dependent: &Identity, reference: &OwnerReference) {
        let OwnerReference { api_version, kind, name, uid, .. } = reference;
        let namespace = &dependent.namespace;
        let object = ObjectReference {
            api_version: Some(dependent.api_version.clone()),
            kind: Some(dependent.kind.clone()),
            namespace: Some(namespace.clone()).filter(|namespace| !namespace.is_empty()),
            name: Some(dependent.name.clone()),
            uid: Some(dependent.uid.clone()),
            ..ObjectReference::default()
        };
        let message = format!(
            "ownerRef [{api_version}/{kind}, namespace: {namespace}, name: {name}, uid: {uid}] does not exist in namespace \
             \"{namespace}\""
        );
        self.recorder.event_about(object, Level::Warning, "OwnerRefInvalidNamespace", message);
    }

    /// Changes the owner references of an object in the graph, if it still exists.
    async fn change_references(&self, uid: &str, change: impl FnOnce(&mut Vec<OwnerReference>)) -> Result<(), Error> {
        let Some(identity) = self.graph.lock().node(uid).map(|node| node.identity.clone()) else { return Ok(()) };
        let Some(api) = self.kinds.api(&self.client, &identity) else { return Ok(()) };
        let Some(live) = live(&api, &identity).await? else { return Ok(()) };
        let mut references = live.owner_references.clone().unwrap_or_default();
        change(&mut references);
        if live.owner_references.as_ref() == Some(&references) {
            return Ok(());
        }
        replace_list(&api, &live, "ownerReferences", json!(live.owner_references), json!(references)).await
    }

    async fn remove_finalizer(&self, identity: &Identity, finalizer: &str) -> Result<(), Error> {
        let Some(api) = self.kinds.api(&self.client, identity) else { return Ok(()) };
        let Some(live) = live(&api, identity).await?.filter(|live| has_finalizer(live, finalizer)) else {
            return Ok(());
        };
        let kept: Vec<_> = live.finalizers.iter().flatten().filter(|name| *name != finalizer).collect();
        replace_list(&api, &live, "finalizers", json!(live.finalizers), json!(kept)).await
    }
}

/// Reads the state of an owner from the server, unless an object with its name has already been read.
async fn read_owner(api: &Api<DynamicObject>, owner: &Identity, read: &mut OwnerCache) -> Result<Owner, Error> {
    let key = [owner.api_version.clone(), owner.kind.clone(), owner.name.clone()];
    if !read.contains_key(&key)
        && let Some(meta) = read_metadata(api, &owner.name).await?
    {
        let waits = meta.deletion_timestamp.is_some() && has_finalizer(&meta, FOREGROUND);
        read.insert(key.clone(), (uid(&meta).to_owned(), if waits { Owner::Waiting } else { Owner::Solid }));
    }
    Ok(read.get(&key).filter(|(uid, _)| *uid == owner.uid).map_or(Owner::Absent, |(_, state)| *state))
}

/// Reads the object's metadata from the server; `None` if it is gone or another object has its name.
async fn live(api: &Api<DynamicObject>, identity: &Identity) -> Result<Option<ObjectMeta>, Error> {
    let found = read_metadata(api, &identity.name).await?;
    Ok(found.filter(|meta| meta.uid.as_deref() == Some(identity.uid.as_str())))
}

async fn read_metadata(api: &Api<DynamicObject>, name: &str) -> Result<Option<ObjectMeta>, Error> {
    match api.get_metadata(name).await {
        // The object may exist in another version.
        Err(error) if discover::is_unserved(&error) => Err(error),
        Err(Error::Api(status)) if status.code == 404 => Ok(None),
        found => Ok(Some(found?.metadata)),
    }
}

/// Deletes an object unless its owners have changed since it was read. Other changes are ignored, so that an object that is
/// written often can still be deleted.
async fn delete(api: &Api<DynamicObject>, read: &ObjectMeta, policy: PropagationPolicy) -> Result<(), Error> {
    let with = |resource_version: Option<String>| DeleteParams {
        propagation_policy: Some(policy.clone()),
        preconditions: Some(Preconditions { uid: read.uid.clone(), resource_version }),
        ..DeleteParams::default()
    };
    let mut outcome = api.delete(name(read), &with(read.resource_version.clone())).await.map(drop);
    if matches!(&outcome, Err(Error::Api(status)) if status.code == 409) {
        let now = api.get_metadata_opt(name(read)).await?.map(|now| now.metadata);
        if now.is_some_and(|now| now.uid == read.uid && now.owner_references == read.owner_references) {
            outcome = api.delete(name(read), &with(None)).await.map(drop);
        }
    }
    ignore_gone(outcome)
}

/// Replaces a list in the metadata of an object, unless the list has changed since it was read. Other changes are ignored, so that
/// an object that is written often can still be patched.
async fn replace_list(
    api: &Api<DynamicObject>,
    read: &ObjectMeta,
    field: &str,
    old: Value,
    new: Value,
) -> Result<(), Error> {
    let (name, params) = (name(read), PatchParams::default());
    let metadata = json!({ "uid": read.uid, "resourceVersion": read.resource_version, field: new });
    let mut outcome = api.patch_metadata(name, &params, &Patch::Merge(json!({ "metadata": metadata }))).await;
    // The JSON patch is only the fallback: its `test` always fails if the stored list has a field that `ObjectMeta` drops, such as a null.
    if matches!(&outcome, Err(Error::Api(status)) if status.code == 409) {
        let path = format!("/metadata/{field}");
        let operations = json!([
            {"op": "test", "path": "/metadata/uid", "value": read.uid},
            {"op": "test", "path": path, "value": old},
            {"op": "replace", "path": path, "value": new},
        ]);
        let patch = Patch::<()>::Json(serde_json::from_value(operations).map_err(Error::SerdeError)?);
        outcome = api.patch_metadata(name, &params, &patch).await;
    }
    ignore_gone(outcome.map(drop))
}

/// The propagation policy that the object's finalizers require.
fn policy(live: &ObjectMeta) -> PropagationPolicy {
    if has_finalizer(live, ORPHAN) {
        PropagationPolicy::Orphan
    } else if has_finalizer(live, FOREGROUND) {
        PropagationPolicy::Foreground
    } else {
        PropagationPolicy::Background
    }
}

fn ignore_gone(outcome: Result<(), Error>) -> Result<(), Error> {
    match outcome {
        Err(Error::Api(status)) if status.code == 404 && !is_denied_by_webhook(&status) => Ok(()),
        outcome => outcome,
    }
}
