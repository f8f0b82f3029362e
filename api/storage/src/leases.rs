//! Leases for objects with a TTL. As in kube-apiserver, many objects share a lease, because one lease per object would cost
//! the store more than the objects themselves.

use crate::error::StorageError;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;
use store_client::Store;
use store_types::etcdserverpb::LeaseGrantRequest;
use tokio::sync::OnceCell;
use tokio::time::Instant;

/// Time during which new objects get the same lease. The lease lives this much longer than the objects' TTL.
const REUSE_SECONDS: u64 = 60;
/// Maximum number of objects that share a lease.
const OBJECTS_MAX: u32 = 1_000;
/// Once the objects of a lease have this length, further ones get a new lease. They expire in one revision, and each watch of the
/// store's history reads its own copy of all objects that a revision has deleted.
const BYTES_MAX: usize = 4 << 20;

pub(crate) struct Leases {
    store: Arc<dyn Store>,
    /// Current lease per TTL in seconds. There are few, because each kind has one TTL.
    current: Mutex<HashMap<u64, Lease>>,
}

struct Lease {
    /// Empty until the store has granted the lease. All writes that wait for that are woken at once.
    id: Arc<OnceCell<i64>>,
    until: Instant,
    objects: u32,
    bytes: usize,
}

impl Leases {
    pub(crate) fn new(store: Arc<dyn Store>) -> Self {
        Self { store, current: Mutex::new(HashMap::new()) }
    }

    /// A lease that lives for at least `ttl`, for an object of this length.
    pub(crate) async fn lease_for(&self, ttl: Duration, bytes: usize) -> Result<i64, StorageError> {
        let ttl_seconds = ttl.as_secs().max(1);
        let lease_seconds = i64::try_from(ttl_seconds.saturating_add(REUSE_SECONDS)).unwrap_or(i64::MAX);
        let grant = || async {
            Ok(self.store.lease_grant(LeaseGrantRequest { ttl: lease_seconds, ..Default::default() }).await?.id)
        };
        self.join(ttl_seconds, bytes).get_or_try_init(grant).await.copied()
    }

    /// Stops using a lease that no longer exists, for example because an administrator revoked it.
    pub(crate) fn forget(&self, id: i64) {
        self.current.lock().retain(|_, lease| lease.id.get() != Some(&id));
    }

    /// Counts an object for the current lease of this TTL, or for a new one.
    fn join(&self, ttl_seconds: u64, bytes: usize) -> Arc<OnceCell<i64>> {
        let (mut current, now) = (self.current.lock(), Instant::now());
        current.retain(|_, lease| lease.objects < OBJECTS_MAX && lease.bytes < BYTES_MAX && now < lease.until);
        let new =
            || Lease { id: Arc::default(), until: now + Duration::from_secs(REUSE_SECONDS), objects: 0, bytes: 0 };
        let lease = current.entry(ttl_seconds).or_insert_with(new);
        lease.objects += 1;
        lease.bytes += bytes;
        Arc::clone(&lease.id)
    }
}
