//! Rejects writes that add data while the objects in the watch caches exceed `--max-stored-bytes`.
//!
//! Deletions are not checked. "Stored objects" in ARCHITECTURE.md lists the other exceptions.

use super::{Cx, Kind, Part};
use crate::auth::user::{MASTERS, NETWORK_CONTROLLER, UserInfo};
use api_machinery::status::{Cause, STORED_BYTES_EXCEEDED, Status};
use api_machinery::{codec, meta};
use api_storage::Storage;
use parking_lot::Mutex;
use serde_json::Value;
use std::collections::HashMap;
use std::time::Duration;
use tokio::time::Instant;

/// Growth that the routine updates of one user may cause per [`PERIOD`] above the limit. Further ones get 403.
const ALLOWANCE_BYTES: usize = 64 * 1024;
/// The same for a node or bootstrap token. It applies per resource, so that pod statuses cannot block the renewal of certificates.
const MACHINE_ALLOWANCE_BYTES: usize = 128 * 1024;
/// Multiple of the limit at which machines lose their allowance. A bootstrap token can get the identities of any number of nodes.
const MACHINE_FACTOR_MAX: u64 = 2;
/// Charge for a new object in addition to its JSON, as in the watch caches.
const CREATE_BYTES: usize = 4096;
/// Size of the two lengths that are stored with a label.
const LABEL_OVERHEAD_BYTES: usize = 4;
/// Time after which allowances are renewed and the warning is repeated.
const PERIOD: Duration = Duration::from_secs(60);

pub(super) struct Limit {
    storage: Storage,
    period: Mutex<Period>,
}

#[derive(Default)]
struct Period {
    start: Option<Instant>,
    /// Used part of the allowance, by [`UserInfo::owner`]. The allowances of machines also have a resource.
    used_bytes: HashMap<(String, Option<String>), usize>,
}

impl Limit {
    pub(super) fn new(storage: &Storage) -> Self {
        Self { storage: storage.clone(), period: Mutex::default() }
    }

    /// `owners` are the encoded `managedFields` that are stored with the object.
    pub(super) fn check_create(
        &self,
        kind: &Kind,
        cx: &Cx<'_>,
        object: &Value,
        owners: Option<&[u8]>,
    ) -> Result<(), Status> {
        if !self.applies(kind, cx) {
            return Ok(());
        }
        let bytes = || CREATE_BYTES + counted_bytes(kind, object) + owners.unwrap_or_default().len();
        let has_allowance = is_machine(cx.user) && is_infrastructure(kind, cx.namespace) && self.machines_may_add();
        if has_allowance && self.use_allowance(kind, cx, bytes()) {
            return Ok(());
        }
        Err(rejection(kind, meta::name(object)))
    }

    pub(super) fn check_update(
        &self,
        kind: &Kind,
        cx: &Cx<'_>,
        part: Part,
        new: &Value,
        old: &Value,
    ) -> Result<(), Status> {
        if !self.applies(kind, cx) || cx.subresource == Some("eviction") {
            return Ok(());
        }
        let resource = kind.resource();
        let is_routine = part != Part::Main
            || cx.subresource == Some("scale")
            || matches!((resource.group, resource.resource), ("coordination.k8s.io", "leases") | ("", "nodes"))
            || meta::finalizers(new).count() < meta::finalizers(old).count();
        if is_routine && is_controller(cx.user) {
            return Ok(());
        }
        let has_allowance = if is_machine(cx.user) {
            // A node removes a deleted pod only after it has stored the final status.
            self.machines_may_add() || (resource.resource == "pods" && meta::deletion_timestamp(old).is_some())
        } else {
            is_routine || is_controller(cx.user)
        };
        let growth = counted_bytes(kind, new).saturating_sub(counted_bytes(kind, old));
        if growth == 0 || (has_allowance && self.use_allowance(kind, cx, growth)) {
            return Ok(());
        }
        Err(rejection(kind, meta::name(old)))
    }

    /// True if the limit is exceeded and the request is not exempt. Also starts the cache of the kind, and logs the warning.
    fn applies(&self, kind: &Kind, cx: &Cx<'_>) -> bool {
        let bytes_max = self.storage.cached_bytes_max();
        if bytes_max == 0 || cx.user.in_group(MASTERS) {
            return false;
        }
        // Otherwise a client could store any amount before the first list of the resource.
        if let Ok(store) = kind.store() {
            store.ensure_cache();
        }
        let bytes = self.storage.cached_bytes();
        if bytes <= bytes_max {
            return false;
        }
        if self.renew_period() {
            tracing::warn!(
                bytes,
                bytes_max,
                "the stored objects exceed --max-stored-bytes; rejecting writes that add data"
            );
        }
        !(is_controller(cx.user) && is_infrastructure(kind, cx.namespace))
    }

    /// Begins a new period and returns true, unless one is running.
    fn renew_period(&self) -> bool {
        let mut period = self.period.lock();
        let has_ended = period.start.is_none_or(|start| start.elapsed() >= PERIOD);
        if has_ended {
            *period = Period { start: Some(Instant::now()), used_bytes: HashMap::new() };
        }
        has_ended
    }

    fn machines_may_add(&self) -> bool {
        self.storage.cached_bytes() <= self.storage.cached_bytes_max().saturating_mul(MACHINE_FACTOR_MAX)
    }

    fn use_allowance(&self, kind: &Kind, cx: &Cx<'_>, bytes: usize) -> bool {
        let (resource, bytes_max) = if is_machine(cx.user) {
            (Some(kind.resource().resource.to_owned()), MACHINE_ALLOWANCE_BYTES)
        } else {
            (None, ALLOWANCE_BYTES)
        };
        let mut period = self.period.lock();
        let used = period.used_bytes.entry((cx.user.owner().to_owned(), resource)).or_default();
        let fits = *used + bytes <= bytes_max;
        if fits && !cx.dry_run {
            *used += bytes;
        }
        fits
    }
}

impl std::fmt::Debug for Limit {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Limit").finish_non_exhaustive()
    }
}

/// The size that the watch caches count: the JSON, a decoded copy, and the copies of labels and selectable fields.
/// Fixed overhead is left out.
fn counted_bytes(kind: &Kind, object: &Value) -> usize {
    let labels = meta::labels(object).into_iter().flatten();
    let label_bytes: usize =
        labels.map(|(key, value)| LABEL_OVERHEAD_BYTES + key.len() + value.as_str().map_or(0, str::len)).sum();
    let field_bytes: usize = kind.strategy.fields(object).iter().map(|(_, value)| value.len()).sum();
    let decoded_factor = kind.store().map_or(0, |store| store.resource().decoded_factor);
    codec::encode(object).len() * (1 + decoded_factor) + label_bytes + field_bytes
}

/// True for nodes, also while they join.
fn is_machine(user: &UserInfo) -> bool {
    user.node_name().is_some() || user.in_group("system:bootstrappers")
}

/// True for the scheduler and the controllers. They are not exempt in general, because they copy the data of tenants.
fn is_controller(user: &UserInfo) -> bool {
    matches!(
        user.owner(),
        "system:kube-scheduler"
            | NETWORK_CONTROLLER
            | "system:kube-controller-manager"
            | "system:serviceaccount:kube-system"
    )
}

/// True for the objects that servers and nodes need to start, to be elected and to renew certificates.
fn is_infrastructure(kind: &Kind, namespace: &str) -> bool {
    matches!(namespace, "kube-system" | "kube-node-lease")
        || (kind.custom().is_none()
            && matches!(kind.resource().resource, "nodes" | "csinodes" | "certificatesigningrequests"))
}

fn rejection(kind: &Kind, name: &str) -> Status {
    let why =
        "the stored objects of the cluster exceed the server's --max-stored-bytes; delete objects or raise the limit";
    let cause = Cause { reason: STORED_BYTES_EXCEEDED.to_owned(), ..Cause::default() };
    Status::forbidden(kind.resource(), name, why).with_cause(cause)
}
