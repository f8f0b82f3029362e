//! Rejects requests that an administrator has blocked with a rule in the ConfigMap `kube-system/blocked-requests`.
//!
//! All servers of a cluster read the same rules. The group `system:masters` is never blocked, so that it can always remove a
//! rule.

use crate::auth::user::{MASTERS, UserInfo};
use crate::filters::request_info::{RequestInfo, Verb};
use crate::filters::{authorize, impersonate};
use crate::follow::{RETRY_INTERVAL, follow};
use crate::http::{Body, respond};
use crate::registry::Registry;
use ::http::Response;
use ::http::header::{HeaderMap, USER_AGENT};
use api_machinery::flowcontrol::block::{BLOCKS_MAX, Block, CONFIG_MAP, NAMESPACE, Target};
use api_machinery::gvk::GroupResource;
use api_machinery::selector::FieldSelector;
use api_machinery::status::Status;
use api_storage::{Predicate, ReadRevision, ResourceStore, StorageError, WatchOptions};
use futures::task::AtomicWaker;
use parking_lot::{Mutex, RwLock};
use serde::Deserialize;
use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::task::{Context, Poll};
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

/// Rules see only this many bytes of a User-Agent, because watches keep it.
const USER_AGENT_BYTES_MAX: usize = 1024;
/// The rules in use.
#[derive(Debug, Default)]
pub struct Blocked {
    blocks: RwLock<Vec<Block>>,
    /// Number of rules. Most requests read only this, because it is 0.
    count: AtomicUsize,
    /// Number of changes.
    changes: AtomicUsize,
}

/// A long-running or upgraded request, which ends when it is blocked.
#[derive(Debug)]
pub(crate) struct Permit {
    state: Arc<PermitState>,
    /// The number of changes when the request was last compared with the rules.
    checked: usize,
}

/// The part of a [`Permit`] that its connection can see.
#[derive(Debug)]
struct PermitState {
    blocked: Arc<Blocked>,
    /// The forms of the request that rules can match, for each user that is not exempt.
    targets: Box<[Target]>,
    waker: AtomicWaker,
    /// True if the request was blocked at the latest [`Permits::wake_blocked`].
    was_blocked: AtomicBool,
}

/// The permits of one connection. A request compares itself with the rules only when it is polled, which never happens while it is idle
/// or its client does not read.
#[derive(Debug, Default)]
pub(crate) struct Permits(Mutex<Vec<Weak<PermitState>>>);

impl Blocked {
    /// # Errors
    /// 403 if a rule blocks the request.
    pub fn check(&self, info: &RequestInfo, user: &UserInfo, headers: &HeaderMap) -> Result<(), Status> {
        if self.count.load(Ordering::Relaxed) == 0 || is_exempt(info, user) {
            return Ok(());
        }
        self.check_start(info, user, headers)
    }

    /// Checks an update or patch as a create. The handler returns the error if the request would create its object. Other requests pass.
    ///
    /// # Errors
    /// 403 if a rule blocks such creates.
    pub(crate) fn check_create(&self, info: &RequestInfo, user: &UserInfo, headers: &HeaderMap) -> Result<(), Status> {
        let can_create = matches!(info.verb(), Verb::Update | Verb::Patch);
        if self.count.load(Ordering::Relaxed) == 0 || is_exempt(info, user) || !can_create {
            return Ok(());
        }
        self.apply_rules(info, &create_target(info, user, headers))
    }

    /// Checks the sender of a request with impersonation headers, before these cause calls of an authorization webhook. Public paths are
    /// not exempt. Other requests pass.
    ///
    /// # Errors
    /// 403 if a rule blocks the request.
    pub(crate) fn check_impersonator(
        &self,
        info: &RequestInfo,
        user: &UserInfo,
        headers: &HeaderMap,
    ) -> Result<(), Status> {
        if self.count.load(Ordering::Relaxed) == 0 || user.in_group(MASTERS) || !impersonate::is_requested(headers) {
            return Ok(());
        }
        self.check_start(info, user, headers)
    }

    /// Checks a new request against the rules. A watch with initial events also counts as a list, because informers use it as one.
    fn check_start(&self, info: &RequestInfo, user: &UserInfo, headers: &HeaderMap) -> Result<(), Status> {
        let is_list = info.verb() == Verb::Watch && info.query().wants_initial_events();
        let list = is_list.then(|| Target { verb: "list", ..target(info, user, headers) });
        targets(info, user, headers).chain(list).try_for_each(|target| self.apply_rules(info, &target))
    }

    fn apply_rules(&self, info: &RequestInfo, target: &Target) -> Result<(), Status> {
        let Some(name) = self.find(target) else { return Ok(()) };
        let resource = GroupResource { group: info.group(), resource: info.resource() };
        let why = format!(
            "an administrator has blocked such requests with the rule {name:?} in the ConfigMap {NAMESPACE}/{CONFIG_MAP}"
        );
        Err(Status::forbidden(resource, info.name(), why))
    }

    /// Lets a long-running or upgraded request end when it is blocked later for one of its users. `None` for other requests.
    pub(crate) fn permit(
        self: &Arc<Self>,
        info: &RequestInfo,
        users: &[&UserInfo],
        headers: &HeaderMap,
    ) -> Option<Permit> {
        let checked = self.changes.load(Ordering::Relaxed);
        // Extension API servers can upgrade a request for any path, which then has no time limit.
        let is_stream = info.is_long_running() || api_streams::headers::upgrade(headers).is_some();
        let affected = users.iter().copied().filter(|user| is_stream && !is_exempt(info, user));
        let targets: Box<[Target]> = affected.flat_map(|user| targets(info, user, headers)).collect();
        if targets.is_empty() {
            return None;
        }
        let state =
            PermitState { blocked: Arc::clone(self), targets, waker: AtomicWaker::new(), was_blocked: false.into() };
        Some(Permit { state: Arc::new(state), checked })
    }

    /// The name of the rule that blocks a request.
    fn find(&self, target: &Target) -> Option<String> {
        self.blocks.read().iter().find(|block| block.matches(target)).map(|block| block.name.clone())
    }

    fn set(&self, blocks: Vec<Block>) {
        let mut current = self.blocks.write();
        if *current != blocks {
            let names: Vec<&str> = blocks.iter().map(|block| &*block.name).collect();
            tracing::warn!(rules = ?names, "the rules for blocked requests have changed");
            self.count.store(blocks.len(), Ordering::Relaxed);
            *current = blocks;
            self.changes.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Reads the rules.
    ///
    /// # Errors
    /// Storage cannot be read, for example without a quorum. The last rules then stay in use.
    pub async fn load(&self, registry: &Registry) -> Result<(), Status> {
        #[derive(Deserialize)]
        struct ConfigMap {
            #[serde(default)]
            data: BTreeMap<String, String>,
        }
        // The watch can be ahead of the cache, for example if it began while an unreadable ConfigMap blocked the cache.
        let blocks = match store(registry)?.get(Some(NAMESPACE), CONFIG_MAP, ReadRevision::Consistent).await {
            Ok(stored) => {
                let object = serde_json::from_slice::<ConfigMap>(&stored.stored_json());
                object.map_err(|error| Status::internal_error(error.to_string()))?.data
            }
            Err(StorageError::NotFound { .. }) => BTreeMap::new(),
            Err(error) => return Err(error.status(GroupResource { group: "", resource: "configmaps" }, CONFIG_MAP)),
        };
        let parse = |(name, text): (&String, &String)| {
            let parsed = Block::parse(name, text);
            parsed.inspect_err(|error| tracing::error!(rule = name, error, "ignoring an invalid rule")).ok()
        };
        self.set(blocks.iter().filter_map(parse).take(BLOCKS_MAX).collect());
        Ok(())
    }

    /// Follows changes of the rules until `stop` is cancelled.
    ///
    /// # Errors
    /// None. Failures are logged and retried.
    pub async fn run(self: Arc<Self>, registry: Arc<Registry>, stop: CancellationToken) -> Result<(), Status> {
        let (has_news, store) = (Notify::new(), store(&registry)?);
        let options = WatchOptions {
            namespace: Some(NAMESPACE.to_owned()),
            predicate: Predicate::fields(FieldSelector::one("metadata.name", CONFIG_MAP)),
            ..WatchOptions::default()
        };
        let reload = async {
            loop {
                has_news.notified().await;
                if let Err(error) = self.load(&registry).await {
                    tracing::warn!(%error, "failed to read the rules for blocked requests; retrying");
                    tokio::time::sleep(RETRY_INTERVAL).await;
                    has_news.notify_one();
                }
            }
        };
        tokio::select! {
            () = stop.cancelled() => {}
            _ = follow(store, options, &has_news) => {}
            () = reload => {}
        }
        Ok(())
    }
}

impl Permit {
    /// True if a rule now blocks the request. Otherwise [`Permits::wake_blocked`] wakes the task if that changes.
    pub(crate) fn is_revoked(&mut self, task: &Context<'_>) -> bool {
        self.state.waker.register(task.waker());
        let changes = self.state.blocked.changes.load(Ordering::Relaxed);
        let has_changed = std::mem::replace(&mut self.checked, changes) != changes;
        has_changed && self.state.is_blocked()
    }

    /// Memory of the resource names, user names and user agents. The client chooses their lengths.
    pub(crate) fn memory_bytes(&self) -> usize {
        let texts = self.state.targets.iter().flat_map(|one| one.resources.iter().chain([&one.user, &one.user_agent]));
        texts.map(String::capacity).sum()
    }
}

impl PermitState {
    fn is_blocked(&self) -> bool {
        self.targets.iter().any(|target| self.blocked.find(target).is_some())
    }
}

impl Permits {
    pub(crate) fn add(&self, permit: &Permit) {
        let mut all = self.0.lock();
        all.retain(|state| state.strong_count() > 0);
        all.push(Arc::downgrade(&permit.state));
    }

    /// Wakes the blocked requests, so that they end. Returns the number of those that the previous call has already woken.
    pub(crate) fn wake_blocked(&self) -> usize {
        let mut overdue = 0;
        for state in self.0.lock().iter().filter_map(Weak::upgrade) {
            let is_blocked = state.is_blocked();
            let was_blocked = state.was_blocked.swap(is_blocked, Ordering::Relaxed);
            if is_blocked {
                state.waker.wake();
                overdue += usize::from(was_blocked);
            }
        }
        overdue
    }
}

/// Waits for the response to a request, or returns 403 if a long-running one is blocked before that. This ends proxied uploads,
/// which have no time limit. Other requests are not interrupted: a write would still be stored after its client got 403.
pub(crate) async fn unless_revoked(
    permit: &mut Option<Permit>,
    info: &RequestInfo,
    mut response: Pin<&mut impl Future<Output = Response<Body>>>,
) -> Response<Body> {
    std::future::poll_fn(|task| {
        if permit.take_if(|permit| info.is_long_running() && permit.is_revoked(task)).is_none() {
            return response.as_mut().poll(task);
        }
        let resource = GroupResource { group: info.group(), resource: info.resource() };
        let status = Status::forbidden(resource, info.name(), "an administrator has blocked such requests");
        Poll::Ready(respond::status(&status))
    })
    .await
}

/// True for requests that no rule can block: those of administrators, and reads of health and version.
fn is_exempt(info: &RequestInfo, user: &UserInfo) -> bool {
    user.in_group(MASTERS) || authorize::is_public_read(info)
}

/// The forms of a request that rules can match. A WebSocket for exec begins with GET, but is also authorized as a create.
fn targets(info: &RequestInfo, user: &UserInfo, headers: &HeaderMap) -> impl Iterator<Item = Target> {
    let is_connection = matches!(info.subresource(), "exec" | "attach" | "portforward" | "proxy");
    let is_create = is_connection && api_streams::headers::upgrade(headers).is_some();
    std::iter::once(target(info, user, headers)).chain(is_create.then(|| create_target(info, user, headers)))
}

fn target(info: &RequestInfo, user: &UserInfo, headers: &HeaderMap) -> Target {
    let suffix = match info.subresource() {
        "" => String::new(),
        subresource => format!("/{subresource}"),
    };
    let (group, resource) = (info.group(), info.resource());
    let full = GroupResource { group, resource }.to_string();
    let resources = match info.is_resource() {
        true => [format!("{resource}{suffix}"), format!("{full}{suffix}")],
        // Documents are served with and without trailing slashes.
        false => ["", "/"].map(|end| format!("{}{end}", info.path().trim_end_matches('/'))),
    };
    let user_agent = headers.get(USER_AGENT).map(|agent| &agent.as_bytes()[..agent.len().min(USER_AGENT_BYTES_MAX)]);
    let user_agent = String::from_utf8_lossy(user_agent.unwrap_or_default()).into_owned();
    let (user, verb) = (user.name.clone(), info.verb().as_str());
    Target { user, user_agent, verb, resources }
}

fn create_target(info: &RequestInfo, user: &UserInfo, headers: &HeaderMap) -> Target {
    Target { verb: "create", ..target(info, user, headers) }
}

fn store(registry: &Registry) -> Result<&ResourceStore, Status> {
    let kind = registry.kinds().stored("", "configmaps");
    kind.ok_or_else(|| Status::internal_error("kind not found: configmaps"))?.store()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::registry::Settings;
    use ::http::Method;
    use api_storage::{ContinueKey, NewObject, Storage};
    use serde_json::json;
    use store_client::MemoryStore;

    fn task() -> Context<'static> {
        Context::from_waker(std::task::Waker::noop())
    }

    // proves: AD-15
    #[test]
    fn blocked_requests_get_403_but_never_those_of_masters() {
        let blocked = Arc::new(Blocked::default());
        let info = |path| RequestInfo::from_parts(&Method::GET, path, "").expect("a good path");
        let (jane, headers) = (UserInfo::new("jane", ["dev"]), HeaderMap::new());
        let (pods, watch) = (info("/api/v1/pods"), info("/api/v1/watch/pods"));
        let mut running = blocked.permit(&watch, &[&jane], &headers).expect("it is long-running");
        assert!(blocked.check(&pods, &jane, &headers).is_ok() && !running.is_revoked(&task()));
        let block = |rule: &str| blocked.set(vec![Block::parse("bot", rule).expect("a valid rule")]);
        block("user=jane,resource=pods");
        let error = blocked.check(&pods, &jane, &headers).expect_err("blocked");
        assert_eq!(
            error.message,
            "pods is forbidden: an administrator has blocked such requests with the rule \"bot\" in the ConfigMap \
             kube-system/blocked-requests"
        );
        assert!(running.is_revoked(&task()));
        assert!(blocked.check(&info("/api/v1/nodes"), &jane, &headers).is_ok());
        block("verb=*");
        assert!(blocked.check(&info("/metrics"), &jane, &headers).is_err());
        assert!(blocked.check(&info("/readyz"), &jane, &headers).is_ok());
        let write = RequestInfo::from_parts(&Method::POST, "/readyz", "").expect("a good path");
        assert!(blocked.check(&write, &jane, &headers).is_err(), "it would reach the authorizers");
        assert!(blocked.check(&pods, &UserInfo::new("jane", [MASTERS]), &headers).is_ok());
        blocked.set(Vec::new());
        assert!(blocked.check(&pods, &jane, &headers).is_ok());
    }

    #[test]
    fn a_rule_matches_the_other_forms_of_its_request() {
        let (blocked, jane) = (Blocked::default(), UserInfo::new("jane", ["dev"]));
        let websocket = api_streams::headers::upgrading(::http::HeaderValue::from_static("websocket"));
        for (rule, path, headers, is_blocked) in [
            ("resource=/openapi/v2", "/openapi/v2/", &HeaderMap::new(), true),
            ("resource=/openapi/v2/", "/openapi/v2", &HeaderMap::new(), true),
            ("verb=create,resource=pods/exec", "/api/v1/namespaces/a/pods/b/exec", &websocket, true),
            ("verb=create", "/api/v1/namespaces/a/pods/b/log", &websocket, false),
            ("verb=create", "/api/v1/namespaces/a/pods/b/proxy", &HeaderMap::new(), false),
        ] {
            blocked.set(vec![Block::parse("a", rule).expect("a valid rule")]);
            let info = RequestInfo::from_parts(&Method::GET, path, "").expect("a good path");
            assert_eq!(blocked.check(&info, &jane, headers).is_err(), is_blocked, "{rule} {path}");
        }
    }

    #[test]
    fn a_rule_against_lists_blocks_the_watches_that_begin_with_all_objects() {
        let (blocked, jane) = (Blocked::default(), UserInfo::new("jane", ["dev"]));
        blocked.set(vec![Block::parse("a", "verb=list").expect("a valid rule")]);
        for (query, is_blocked) in [
            ("watch=1", true),
            ("watch=1&resourceVersion=0", true),
            ("watch=1&resourceVersion=5&sendInitialEvents=true", true),
            ("watch=1&resourceVersion=5", false),
            ("watch=1&sendInitialEvents=false", false),
        ] {
            let info = RequestInfo::from_parts(&Method::GET, "/api/v1/pods", query).expect("a good path");
            assert_eq!(blocked.check(&info, &jane, &HeaderMap::new()).is_err(), is_blocked, "{query}");
        }
    }

    #[test]
    fn an_upgraded_connection_to_an_extension_ends_when_its_user_is_blocked() {
        let (blocked, jane) = (Arc::new(Blocked::default()), UserInfo::new("jane", ["dev"]));
        let path = "/apis/example.com/v1/namespaces/a/machines/one/console";
        let info = RequestInfo::from_parts(&Method::GET, path, "").expect("a good path");
        assert!(blocked.permit(&info, &[&jane], &HeaderMap::new()).is_none());
        let headers = api_streams::headers::upgrading(::http::HeaderValue::from_static("websocket"));
        let mut running = blocked.permit(&info, &[&jane], &headers).expect("it has no time limit");
        assert!(!running.is_revoked(&task()));
        blocked.set(vec![Block::parse("jane", "user=jane").expect("a valid rule")]);
        assert!(running.is_revoked(&task()));
    }

    #[test]
    fn a_watch_keeps_only_the_beginning_of_its_user_agent() {
        let info = RequestInfo::from_parts(&Method::GET, "/api/v1/watch/pods", "").expect("a good path");
        let headers = HeaderMap::from_iter([(USER_AGENT, vec![0xff; 100_000].try_into().expect("a header"))]);
        assert!(target(&info, &UserInfo::new("jane", ["dev"]), &headers).user_agent.capacity() < 10_000);
    }

    #[tokio::test]
    async fn a_rule_is_loaded_before_it_has_reached_the_cache() {
        let storage = Storage::new(Arc::new(MemoryStore::new()), ContinueKey::new(b"test"));
        let settings = Settings { service_cidr: "10.96.0.0/24".parse().unwrap(), node_ports: 30_000..=30_099 };
        let registry = Registry::new(crate::resources::TABLE, &storage, Arc::default(), &settings);
        let config_maps = store(&registry).unwrap();
        config_maps.catch_up().await.unwrap();
        let value = json!({"metadata": {"name": CONFIG_MAP, "namespace": NAMESPACE, "uid": "1"},
            "data": {"jane": "user=jane"}});
        let new = NewObject { value: &value, fields: Default::default() };
        config_maps.create(Some(NAMESPACE), CONFIG_MAP, new, None).await.unwrap();

        // The task that feeds the cache has not run since the write.
        let blocked = Blocked::default();
        blocked.load(&registry).await.unwrap();
        assert_eq!(blocked.count.load(Ordering::Relaxed), 1);
    }

    #[test]
    fn only_streams_keep_their_permit_and_count_its_memory() {
        let (blocked, jane) = (Arc::new(Blocked::default()), UserInfo::new("jane", ["dev"]));
        let path = format!("/api/v1/watch/pods/a/{}", "x".repeat(8_000));
        let info = RequestInfo::from_parts(&Method::GET, &path, "").unwrap();
        let permit = || blocked.permit(&info, &[&jane], &HeaderMap::new());
        let _rejection = Body::full("no").permitted(permit());
        assert_eq!(Arc::strong_count(&blocked), 1);
        assert!(Body::boxed(Body::empty()).permitted(permit()).occupied_bytes() >= 16_000);
    }
}
