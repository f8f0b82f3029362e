//! Rejects writes that add data while the objects in the watch caches exceed `--max-stored-bytes`.
//!
//! Deletions are not checked. "Stored objects" in ARCHITECTURE.md lists the other exceptions.

use super::{Cx, Kind, Part};
use crate::auth::user::{MASTERS, UserInfo};
use api_machinery::status::Status;
use api_machinery::{codec, meta};
use api_storage::Storage;
use parking_lot::Mutex;
use serde_json::Value;
use std::collections::HashMap;
use std::time::Duration;
use tokio::time::Instant;

/// Growth that the routine updates of one user may cause per [`PERIOD`] above the limit. Further ones get 403.
const ALLOWANCE_BYTES: usize = 64 * 1024;
/// Time after which allowances are renewed and the warning is repeated.
const PERIOD: Duration = Duration::from_secs(60);

pub(super) struct Limit {
    storage: Storage,
    period: Mutex<Period>,
}

#[derive(Default)]
struct Period {
    start: Option<Instant>,
    /// Used part of the allowance, by [`UserInfo::owner`].
    used_bytes: HashMap<String, usize>,
}

impl Limit {
    pub(super) fn new(storage: &Storage) -> Self {
        Self { storage: storage.clone(), period: Mutex::default() }
    }

    pub(super) fn check_create(&self, kind: &Kind, cx: &Cx<'_>, name: &str) -> Result<(), Status> {
        if self.applies(kind, cx) { Err(rejection(kind, name)) } else { Ok(()) }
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
        let is_system = is_component(cx.user);
        if is_routine && is_system {
            return Ok(());
        }
        let growth = codec::encode(new).len().saturating_sub(codec::encode(old).len());
        if growth == 0 || ((is_routine || is_system) && self.use_allowance(cx.user, growth)) {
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
        !(is_component(cx.user) && is_infrastructure(kind, cx.namespace))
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

    fn use_allowance(&self, user: &UserInfo, bytes: usize) -> bool {
        let mut period = self.period.lock();
        let used = period.used_bytes.entry(user.owner().to_owned()).or_default();
        let fits = *used + bytes <= ALLOWANCE_BYTES;
        if fits {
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

/// True for nodes, also while they join, the scheduler and the controllers. They are not exempt in general, because they
/// copy the data of tenants.
fn is_component(user: &UserInfo) -> bool {
    user.node_name().is_some()
        || user.in_group("system:bootstrappers")
        || matches!(
            user.owner(),
            "system:kube-scheduler"
                | "system:raftsman-network-controller"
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
    Status::forbidden(kind.resource(), name, why)
}
