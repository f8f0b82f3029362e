//! Watches the kinds that quotas count, and writes the computed usage.

use super::plan::{self, Counting};
use crate::discover::{self, Kind};
use crate::informers::{MetadataInformer, on_metadata};
use crate::objects::name;
use crate::search::Search;
use crate::{Context, Informers};
use api_client::errors::is_denied_by_webhook;
use api_client::lists;
use api_client::worker::{self, Next};
use api_client::{Delta, Key, Queue};
use api_machinery::amounts::{Amounts, add};
use api_machinery::gvk::GroupResource;
use daemon::Supervisor;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::ResourceQuota;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::api::{DynamicObject, ListParams, PostParams};
use kube::{Api, Client, Error};
use parking_lot::Mutex;
use serde::de::IgnoredAny;
use serde_json::Value;
use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

const NAME: &str = "resourcequota-controller";
/// Quotas recomputed at a time (kube-controller-manager: 5), at most one per namespace.
const WORKERS: usize = 5;
/// Time after which a quota is recomputed without a reason (kube-controller-manager: 5 min).
const RESYNC_PERIOD: Duration = Duration::from_secs(300);
/// Time after which a quota with new limits is recomputed. API servers that did not have the quota in their cache have not
/// charged objects to it.
const RECHECK_AFTER: Duration = Duration::from_secs(10);
/// Time in which deletions are collected before the usage is recomputed.
const COLLECT_FOR: Duration = Duration::from_millis(100);
/// Pause after a conflict with a request that was charged to the quota.
const CONFLICT_PAUSE: Duration = Duration::from_millis(250);
/// Shortest time between two discovery requests.
const DISCOVERY_PERIOD: Duration = Duration::from_secs(30);
/// Time after a change of a CustomResourceDefinition in which API servers and the shared informers follow it.
const DEFINITION_DELAY: Duration = Duration::from_secs(3);
/// Page size of lists of objects that are counted by their content.
const PAGE_OBJECTS: u32 = 500;
/// Another name of the core group's Events, which are counted as `count/events`.
const IGNORED: (&str, &str) = ("events.k8s.io", "events");

pub fn start(context: &Context) {
    let client = (context.client_for)(NAME);
    let controller = Arc::new(Controller::new(client, Arc::clone(&context.informers), context.supervisor.clone()));
    let own = Arc::clone(&controller);
    context.informers.quotas.on_change(move |delta| match delta {
        // The usage is changed by charged requests and by this controller.
        Delta::Applied { old: Some(old), new } if old.spec == new.spec => {}
        delta => own.queue.add(Key::of(delta.object().as_ref())),
    });
    let own = Arc::clone(&controller);
    context.informers.pods.on_change(move |delta| {
        if own.informers.quotas.index().is_empty() {
            return;
        }
        let is_recounted = match delta {
            Delta::Applied { old, new } => old.as_ref().is_some_and(|old| plan::is_recounted(old, new)),
            Delta::Deleted(_) => true,
        };
        if is_recounted {
            own.recount(GroupResource { group: "", resource: "pods" }, &delta.object().metadata);
        }
    });
    let own = Arc::clone(&controller);
    let definitions = context.informers.metadata(&own.client, &discover::definitions(), &context.supervisor);
    on_metadata(&definitions, move |meta, _| own.definition_changed(name(meta)));
    let queue = controller.queue.clone();
    worker::start(&queue, WORKERS, &context.supervisor, move |key| {
        let controller = Arc::clone(&controller);
        async move { controller.work(&key).await }
    });
}

pub(super) struct Controller {
    client: Client,
    informers: Arc<Informers>,
    term: Supervisor,
    pub(super) queue: Queue<Key>,
    search: Arc<Search<ResourceQuota>>,
    pub(super) kinds: tokio::sync::Mutex<Kinds>,
    /// Kinds whose deletions are watched, as `deployments.apps`, with their informer if it can end.
    watched: Mutex<HashMap<String, Option<Weak<MetadataInformer>>>>,
    /// True if `kinds` must be discovered again.
    are_kinds_old: AtomicBool,
}

/// The namespaced kinds that the server serves.
#[derive(Default)]
pub(super) struct Kinds {
    pub(super) all: Vec<Kind>,
    pub(super) discovered: Option<Instant>,
}

impl Controller {
    pub(super) fn new(client: Client, informers: Arc<Informers>, term: Supervisor) -> Self {
        let queue = Queue::fair("resource-quota");
        let search = Search::delayed(&informers.quotas, &queue, &term, COLLECT_FOR);
        // The informer of pods calls the controller directly.
        let watched = Mutex::new(HashMap::from([("pods".to_owned(), None)]));
        Self {
            client,
            informers,
            term,
            queue,
            search,
            kinds: tokio::sync::Mutex::default(),
            watched,
            are_kinds_old: AtomicBool::new(false),
        }
    }

    /// Queues the quotas that count the objects of a definition.
    fn definition_changed(&self, name: &str) {
        self.are_kinds_old.store(true, Ordering::SeqCst);
        let (resource, group) = name.split_once('.').unwrap_or_default();
        for quota in self.informers.quotas.index().list() {
            if plan::may_count(&quota, GroupResource { group, resource }) {
                self.queue.add_after(Key::of(quota.as_ref()), DEFINITION_DELAY);
            }
        }
    }

    /// Queues the quotas that count an object, and possibly others of its namespace.
    pub(super) fn recount(&self, resource: GroupResource<'_>, meta: &ObjectMeta) {
        let (group, plural) = (resource.group.to_owned(), resource.resource.to_owned());
        let counts =
            move |quota: &ResourceQuota| plan::may_count(quota, GroupResource { group: &group, resource: &plural });
        self.search.queue(meta.namespace.as_deref().unwrap_or_default(), counts);
    }

    /// Recomputes the usage of a quota. The quota is read before the objects, and written only if it has not changed: so no
    /// request that was charged in the meantime is lost.
    pub(super) async fn work(self: &Arc<Self>, key: &Key) -> Result<Next, Error> {
        let quotas: Api<ResourceQuota> = Api::namespaced(self.client.clone(), &key.namespace);
        // The role allows lists, but not gets.
        let named = ListParams::default().fields(&format!("metadata.name={}", key.name));
        let found = quotas.list(&named).await?.items.into_iter().find(|quota| name(&quota.metadata) == key.name);
        let Some(mut quota) = found else { return Ok(Next::Wait) };
        let (mut used, mut failure) = (Amounts::new(), None);
        for kind in self.counted_kinds(&quota).await? {
            match self.usage(&quota, &kind).await {
                Ok(own) => add(&mut used, &own),
                // A kind that cannot be listed keeps its last usage. The other limits must still be enforced and released.
                Err(error) => {
                    self.are_kinds_old.fetch_or(discover::is_unserved(&error), Ordering::SeqCst);
                    failure = Some(error);
                }
            }
        }
        let mut pause = RESYNC_PERIOD;
        if let Some(status) = plan::status(&quota, &used) {
            let is_limit_new = quota.status.as_ref().is_none_or(|old| old.hard != status.hard);
            quota.status = Some(status);
            match quotas.replace_status(&key.name, &PostParams::default(), &quota).await {
                Ok(_) if is_limit_new => pause = RECHECK_AFTER,
                Ok(_) => {}
                Err(Error::Api(status)) if is_denied_by_webhook(&status) => return Err(Error::Api(status)),
                Err(Error::Api(status)) if status.code == 409 => return Ok(Next::After(CONFLICT_PAUSE)),
                Err(Error::Api(status)) if status.code == 404 => return Ok(Next::Wait),
                Err(error) => return Err(error),
            }
        }
        failure.map_or(Ok(Next::After(pause)), Err)
    }

    /// The part of a quota that the objects of one kind use.
    async fn usage(self: &Arc<Self>, quota: &ResourceQuota, kind: &Kind) -> Result<Amounts, Error> {
        let (resource, now) = (group_resource(kind), Timestamp::now());
        // An informer would keep the Events of all namespaces. Expired ones are released after `RESYNC_PERIOD` instead.
        if (resource.group, resource.resource) != ("", "events") {
            self.watch(kind);
        }
        let namespace = quota.metadata.namespace.as_deref().unwrap_or_default();
        let api: Api<DynamicObject> = Api::namespaced_with(self.client.clone(), namespace, &kind.resource);
        let collection = kube::core::Request::new(api.resource_url());
        if plan::counting(quota, resource) == Counting::Number {
            let (mut used, mut listed) = (Amounts::new(), 0);
            let request = collection.list(&ListParams::default().limit(1)).map_err(Error::BuildRequest)?;
            let page = lists::for_each(&self.client, request, |_: IgnoredAny| listed += 1).await?;
            let is_last = page.continue_.is_none_or(|token| token.is_empty());
            // An extension API server need not report the rest. Its objects are then counted below.
            if let Some(rest) = page.remaining_item_count.or(is_last.then_some(0)) {
                plan::add_number(quota, resource, listed + usize::try_from(rest).unwrap_or(0), &mut used);
                return Ok(used);
            }
        }
        let (mut sum, mut params) = (plan::Sum::new(quota, resource), ListParams::default().limit(PAGE_OBJECTS));
        loop {
            let request = collection.list(&params).map_err(Error::BuildRequest)?;
            let page =
                lists::for_each(&self.client, request, |object: Value| sum.count(resource, &object, now)).await?;
            match page.continue_.filter(|token| !token.is_empty()) {
                Some(token) => params = params.continue_token(&token),
                None => return Ok(sum.used),
            }
        }
    }

    /// The kinds that a quota limits. They are discovered again if a limit fits none of them.
    async fn counted_kinds(&self, quota: &ResourceQuota) -> Result<Vec<Kind>, Error> {
        let mut kinds = self.kinds.lock().await;
        if self.are_kinds_old.swap(false, Ordering::SeqCst) {
            *kinds = Kinds::default();
        }
        let is_known = |kinds: &Kinds, limit: &String| {
            kinds.all.iter().any(|kind| api_machinery::quota::is_limited(group_resource(kind), limit))
        };
        let is_recent = kinds.discovered.is_some_and(|when| when.elapsed() < DISCOVERY_PERIOD);
        if !is_recent && !plan::hard(quota).keys().all(|limit| is_known(&kinds, limit)) {
            let mut all = discover::kinds(&self.client).await?;
            all.retain(|kind| {
                kind.is_preferred
                    && kind.namespaced
                    && kind.supports("list")
                    && (kind.resource.group.as_str(), kind.resource.plural.as_str()) != IGNORED
            });
            *kinds = Kinds { all, discovered: Some(Instant::now()) };
        }
        let is_counted = |kind: &&Kind| plan::counting(quota, group_resource(kind)) != Counting::Nothing;
        Ok(kinds.all.iter().filter(is_counted).cloned().collect())
    }

    /// Observes the deletions of a kind from now on.
    fn watch(self: &Arc<Self>, kind: &Kind) {
        let mut watched = self.watched.lock();
        let has_informer = || self.informers.on_metadata(&kind.resource, self.observer(kind)).is_some();
        let Some(known) =
            watched.entry(group_resource(kind).to_string()).or_insert_with(|| (!has_informer()).then(Weak::new))
        else {
            return;
        };
        let informer = self.informers.metadata(&self.client, &kind.resource, &self.term);
        if !std::ptr::eq(known.as_ptr(), Arc::as_ptr(&informer)) {
            on_metadata(&informer, self.observer(kind));
            *known = Arc::downgrade(&informer);
        }
    }

    fn observer(self: &Arc<Self>, kind: &Kind) -> impl Fn(&ObjectMeta, bool) + Send + 'static {
        let (controller, kind) = (Arc::clone(self), kind.clone());
        // Objects of these kinds can use less after a change, which rarely happens.
        let can_shrink = matches!(kind.resource.plural.as_str(), "services" | "persistentvolumeclaims");
        move |meta, is_deleted| {
            if is_deleted || can_shrink {
                controller.recount(group_resource(&kind), meta);
            }
        }
    }
}

fn group_resource(kind: &Kind) -> GroupResource<'_> {
    GroupResource { group: &kind.resource.group, resource: &kind.resource.plural }
}
