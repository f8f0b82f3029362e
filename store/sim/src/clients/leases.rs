//! Clients that hold a lease with a key for a while, as nodes and leaders of controllers do.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use rand::RngExt;
use rand::rngs::StdRng;
use store_types::etcdserverpb as pb;
use tokio_util::sync::CancellationToken;

use super::{Clients, call};
use crate::history::Lease;

/// Leases have between 2 (the minimum of the store) and this many seconds.
pub(crate) const TTL_SECONDS_MAX: i64 = 5;
/// Renewals of one lease, at most.
const RENEWALS_MAX: usize = 12;

/// Grants a lease, renews it for a while, then revokes or forgets it, and begins again.
pub(super) async fn run(clients: Arc<Clients>, mut random: StdRng, stop: CancellationToken) {
    while !stop.is_cancelled() {
        let pause = Duration::from_millis(random.random_range(10..500));
        tokio::time::sleep(pause).await;
        let Some(mut lease) = grant(&clients, &mut random).await else { continue };
        for _ in 0..random.random_range(0..RENEWALS_MAX) {
            let interval = Duration::from_secs(lease.ttl_seconds.unsigned_abs()) / 3;
            tokio::time::sleep(interval.mul_f64(random.random_range(0.5..2.8))).await;
            if stop.is_cancelled() || !renew(&clients, &mut lease, &mut random).await {
                break;
            }
        }
        if random.random_bool(0.3)
            && let Some((_, running)) = clients.choose_member(&mut random)
        {
            lease.revoked = Some(clients.cluster.trace.microseconds());
            // The lease may also have ended, or the outcome is unknown.
            let _ = call(&running, running.store.lease_revoke(pb::LeaseRevokeRequest { id: lease.id })).await;
        }
        clients.history.leases.lock().push(lease);
    }
}

/// Grants a lease and attaches a key to it.
async fn grant(clients: &Clients, random: &mut StdRng) -> Option<Lease> {
    let (_, running) = clients.choose_member(random)?;
    let renewed = clients.cluster.trace.microseconds();
    let ttl = random.random_range(2..=TTL_SECONDS_MAX);
    let granted = call(&running, running.store.lease_grant(pb::LeaseGrantRequest { ttl, id: 0 })).await.ok()?;
    let put = pb::PutRequest {
        key: Bytes::from(format!("/registry/leases/{:x}", granted.id)),
        lease: granted.id,
        ..Default::default()
    };
    // Without a response, the key may or may not be there.
    let _ = call(&running, running.store.put(put)).await;
    Some(Lease { id: granted.id, ttl_seconds: granted.ttl, renewed, revoked: None })
}

/// Renews a lease; false if it does not exist any more.
async fn renew(clients: &Clients, lease: &mut Lease, random: &mut StdRng) -> bool {
    let Some((_, running)) = clients.choose_member(random) else { return true };
    let asked = clients.cluster.trace.microseconds();
    match call(&running, running.store.lease_keep_alive(pb::LeaseKeepAliveRequest { id: lease.id })).await {
        Ok(response) if response.ttl > 0 => lease.renewed = asked,
        Ok(_) => return false,
        Err(_) => {}
    }
    true
}
