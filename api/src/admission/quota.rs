//! ResourceQuota: charges requests to the quotas of their namespace.
//!
//! The new usage is stored in the same transaction as the object. So requests to several servers never exceed a quota
//! together, and a write that fails or whose outcome is unknown leaves no wrong usage behind. Only the resourcequota controller
//! lowers the usage.

use crate::registry::{Cx, FieldManager, Kind, Part, Registry};
use api_machinery::amounts::{self, Amounts};
use api_machinery::quota::{self, Coverage, LimitedResource, Request};
use api_machinery::status::Status;
use api_machinery::value;
use api_storage::{Companion, ListOptions, Stored};
use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::Value;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::OwnedMutexGuard;

/// Longest wait for earlier requests that change the same quotas; as in kube-apiserver.
const WAIT_MAX: Duration = Duration::from_secs(10);
/// Namespaces whose newest quotas are kept. When there are more, those without waiting requests are forgotten; the next
/// request in them may need a second attempt.
const NAMESPACES_MAX: usize = 1_000;
/// Memory for the decoded quotas of a namespace: about 2,000 ordinary ones. With more, requests that can use a quota get 403.
const QUOTAS_BYTES_MAX: usize = 32 * 1024 * 1024;
/// Manager of the usage in `metadata.managedFields`.
const MANAGER: &str = "kube-apiserver";

/// A ResourceQuotaConfiguration.
#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
pub(super) struct Config {
    limited_resources: Vec<LimitedResource>,
}

/// Orders the requests of this server that change the same quotas. Otherwise most of their transactions would conflict.
#[derive(Debug, Default)]
pub(crate) struct Quotas(Mutex<HashMap<String, Arc<tokio::sync::Mutex<Newest>>>>);

/// The quotas of a namespace that requests of this server have changed, by name. They can be newer than the cache.
#[derive(Debug, Default)]
struct Newest {
    quotas: HashMap<String, Arc<Stored>>,
    /// True if a quota was deleted that may still be in the cache.
    is_cache_old: bool,
}

/// The changes of quotas that belong to a write. While they exist, other requests that change these quotas wait.
#[derive(Debug, Default)]
pub(crate) struct Charges {
    changes: Vec<Companion>,
    turn: Option<OwnedMutexGuard<Newest>>,
}

impl Charges {
    /// The changes, to be stored in the transaction of the write.
    pub(crate) fn companions(&mut self) -> &mut [Companion] {
        &mut self.changes
    }
}

impl Drop for Charges {
    /// Remembers the quotas as they are after the write.
    fn drop(&mut self) {
        let Some(newest) = &mut self.turn else { return };
        for change in &self.changes {
            match change.current() {
                Some(stored) => {
                    newest.quotas.insert(stored.name().to_owned(), Arc::clone(stored));
                }
                None => newest.is_cache_old = true,
            }
        }
    }
}

impl Quotas {
    /// Waits until no other request of this queue changes quotas. A namespace has one queue for Events and one for other objects.
    async fn turn(&self, queue: &str) -> Result<OwnedMutexGuard<Newest>, Status> {
        let turns = {
            let mut namespaces = self.0.lock();
            if namespaces.len() >= NAMESPACES_MAX && !namespaces.contains_key(queue) {
                namespaces.retain(|_, turns| Arc::strong_count(turns) > 1);
            }
            Arc::clone(namespaces.entry(queue.to_owned()).or_default())
        };
        let waited = tokio::time::timeout(WAIT_MAX, turns.lock_owned()).await;
        waited.map_err(|_| Status::internal_error("resource quota evaluation timed out"))
    }
}

/// Charges a create or an update of the final object to the quotas of its namespace. `old` is `None` for a create.
///
/// # Errors
/// The object exceeds a quota, needs one that is missing, or does not have the amounts that a quota limits.
pub(crate) async fn charge(
    registry: &Registry,
    kind: &Kind,
    cx: &Cx<'_>,
    new: &Value,
    old: Option<&Value>,
) -> Result<Charges, Status> {
    let request = Request { resource: kind.resource(), subresource: cx.subresource, new, old, now: cx.now };
    if !kind.info.namespaced || !kind.info.stored || !request.can_use_more() {
        return Ok(Charges::default());
    }
    let cached = super::stored_in(registry, "resourcequotas", cx.namespace).await?;
    let coverage = Coverage::needed(&registry.plugins().quota.limited_resources, &request);
    let is_event = kind.key() == ("", "events");
    let applies = cached.iter().any(|quota| !is_event || may_count_events(quota)) || !coverage.is_empty();
    let Some(quotas) = registry.kinds().stored("", "resourcequotas").filter(|_| applies) else {
        return Ok(Charges::default());
    };
    let is_free = super::with_rules(registry, cx, &cached, || {
        let decoded = decode(quotas, &cached, &request)?;
        let used = coverage.check(&decoded, &request).and_then(|()| quota::charge(&decoded, &request));
        Ok(used.is_ok_and(|used| cx.dry_run || used.iter().all(Option::is_none)))
    })
    .await?;
    if is_free {
        return Ok(Charges::default());
    }
    // Events have their own queue, so that a new pod does not wait for the Events of earlier ones.
    let queue = if is_event { &format!("{}/events", cx.namespace) } else { cx.namespace };
    let mut turn = registry.quotas().turn(queue).await?;
    let mut current = turn.update(super::stored_in(registry, "resourcequotas", cx.namespace).await?);
    let mut charged = evaluate(registry, cx, quotas, &current, &request, &coverage).await?;
    // A quota can have been raised or deleted, or its usage lowered, since the cache was updated.
    if charged.is_err() || std::mem::take(&mut turn.is_cache_old) {
        let options = ListOptions { namespace: Some(cx.namespace.to_owned()), ..ListOptions::default() };
        let listed = quotas.store()?.list(options).await.map_err(|error| quotas.status(&error, ""))?;
        current = turn.update(listed.items);
        charged = evaluate(registry, cx, quotas, &current, &request, &coverage).await?;
    }
    let changes = charged.map_err(|why| Status::forbidden(kind.resource(), super::name_of(new), why))?;
    if cx.dry_run {
        return Ok(Charges::default());
    }
    Ok(Charges { changes, turn: Some(turn) })
}

/// False if the quota has no limit for Events. It searches the JSON, so that no quota is decoded for most Events.
fn may_count_events(quota: &Stored) -> bool {
    memchr::memmem::find(&quota.stored_json(), b"count/events").is_some()
}

impl Newest {
    /// Replaces quotas by newer states that this server has written, and forgets these states otherwise.
    fn update(&mut self, mut quotas: Vec<Arc<Stored>>) -> Vec<Arc<Stored>> {
        let mut known = std::mem::take(&mut self.quotas);
        for quota in &mut quotas {
            if let Some(newer) =
                known.remove(quota.name()).filter(|it| it.resource_version() > quota.resource_version())
            {
                self.quotas.insert(quota.name().to_owned(), Arc::clone(&newer));
                *quota = newer;
            }
        }
        quotas
    }
}

/// The changes of quotas that the request causes. The inner error is the reason to reject the request.
async fn evaluate(
    registry: &Registry,
    cx: &Cx<'_>,
    kind: &Kind,
    quotas: &[Arc<Stored>],
    request: &Request<'_>,
    coverage: &Coverage<'_>,
) -> Result<Result<Vec<Companion>, String>, Status> {
    let work = || {
        let decoded = decode(kind, quotas, request)?;
        let used = match coverage.check(&decoded, request).and_then(|()| quota::charge(&decoded, request)) {
            Ok(used) => used,
            Err(why) => return Ok(Err(why)),
        };
        let all = quotas.iter().zip(&decoded).zip(used);
        let changes = all.filter_map(|((stored, quota), used)| Some(change(kind, cx, stored, quota, &used?)));
        changes.collect::<Result<Vec<_>, Status>>().map(Ok)
    };
    super::with_rules(registry, cx, quotas, work).await
}

/// Decodes quotas up to [`QUOTAS_BYTES_MAX`]. Their memory is not reserved, so a request must drop them before it waits.
fn decode(kind: &Kind, quotas: &[Arc<Stored>], request: &Request<'_>) -> Result<Vec<Value>, Status> {
    let (mut decoded, mut total_bytes) = (Vec::new(), 0);
    for stored in quotas {
        let (quota, bytes) = stored.decode_measured().map_err(|error| kind.status(&error, ""))?;
        total_bytes += bytes;
        if total_bytes > QUOTAS_BYTES_MAX {
            let why = format!("the quotas of the namespace need more than {} MiB of memory", QUOTAS_BYTES_MAX >> 20);
            return Err(Status::forbidden(request.resource, super::name_of(request.new), why));
        }
        decoded.push(quota);
    }
    Ok(decoded)
}

/// The change of a quota's `status.used`.
fn change(kind: &Kind, cx: &Cx<'_>, stored: &Arc<Stored>, old: &Value, used: &Amounts) -> Result<Companion, Status> {
    let mut new = old.clone();
    value::set(&mut new, &["status", "used"], amounts::to_value(used));
    let manager = FieldManager { name: MANAGER, ..FieldManager::default() };
    kind.record(&Cx { subresource: Some("status"), manager, ..*cx }, Part::Status, Some(old), &mut new);
    let companion = kind.store()?.companion(stored, &new, &kind.strategy.fields(&new));
    companion.map_err(|error| kind.status(&error, stored.name()))
}
