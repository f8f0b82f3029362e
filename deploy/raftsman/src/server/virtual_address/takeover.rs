//! Takes the Lease of the virtual address before it expires, if its renewal is late and no machine has the address.
//!
//! A short Lease would instead remove the address whenever the store is slow or elects a leader. The kernel of a holder responds
//! to connections however busy its process is. The write needs a quorum, so a server that is cut off takes nothing.

use super::{LEASE, holder};
use jiff::Timestamp;
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::MicroTime;
use kube::Api;
use kube::api::PostParams;
use node_proxy::CLOSED_PORT;
use std::io::ErrorKind;
use std::net::SocketAddr;
use std::time::Duration;
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep, timeout};

const READ_INTERVAL: Duration = Duration::from_millis(250);
/// A read can wait for a leader of the store that has failed together with the holder.
const READ_MAX: Duration = Duration::from_secs(1);
/// Age at which a Lease is late. The holder renews it every 2 s.
const LATE: Duration = Duration::from_millis(2250);
const PROBE_MAX: Duration = Duration::from_millis(200);

/// The last change of the Lease, and when this server first read it.
struct Renewal {
    version: Option<String>,
    seen: Instant,
}

/// Returns when it has written `identity` to the Lease of another holder. `probed` is the API's port of the virtual address.
pub(super) async fn run(leases: &Api<Lease>, identity: &str, probed: SocketAddr) {
    let mut renewal = Renewal { version: None, seen: Instant::now() };
    loop {
        sleep(READ_INTERVAL).await;
        // The election logs the errors of the API.
        let Ok(Ok(lease)) = timeout(READ_MAX, leases.get(LEASE)).await else { continue };
        if !(renewal.is_late(&lease, identity, Instant::now()) && is_absent(probed).await) {
            continue;
        }
        let former = holder(&lease).to_owned();
        // A renewal since the read causes a conflict.
        match leases.replace(LEASE, &PostParams::default(), &taken(lease, identity)).await {
            Ok(_) => return tracing::warn!(former, "the virtual address does not respond; taking it over"),
            Err(error) => tracing::debug!(former, %error, "failed to take over the virtual address"),
        }
    }
}

pub(super) async fn until_absent(probed: SocketAddr) {
    while !is_absent(probed).await {
        sleep(READ_INTERVAL).await;
    }
}

impl Renewal {
    /// Records a read. A released Lease is never late, because the election takes it.
    fn is_late(&mut self, lease: &Lease, identity: &str, now: Instant) -> bool {
        if lease.metadata.resource_version != self.version {
            *self = Self { version: lease.metadata.resource_version.clone(), seen: now };
        }
        !["", identity].contains(&holder(lease)) && now >= self.seen + LATE
    }
}

/// True if no machine accepts or refuses connections. The machine of a killed server refuses them until the address expires.
async fn is_absent(address: SocketAddr) -> bool {
    // The kernel responds at the closed port even if the API's backlog is full.
    // Single packets can be lost, and a firewall may drop those for the closed port.
    for port in [address.port(), CLOSED_PORT, address.port(), CLOSED_PORT] {
        match timeout(PROBE_MAX, TcpStream::connect((address.ip(), port))).await {
            Err(_) => {}
            Ok(Err(error)) if error.kind() == ErrorKind::HostUnreachable => {}
            Ok(_) => return false,
        }
    }
    true
}

fn taken(mut lease: Lease, identity: &str) -> Lease {
    let (spec, now) = (lease.spec.get_or_insert_default(), MicroTime(Timestamp::now()));
    spec.holder_identity = Some(identity.to_owned());
    (spec.acquire_time, spec.renew_time) = (Some(now.clone()), Some(now));
    spec.lease_transitions = Some(spec.lease_transitions.unwrap_or(0).saturating_add(1));
    lease
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{from_value, json};

    #[test]
    fn only_the_lease_of_another_holder_can_be_late() {
        let start = Instant::now();
        let mut renewal = Renewal { version: None, seen: start };
        for (milliseconds, version, holder, is_late) in [
            (9_000, "1", "a", false),
            (11_000, "1", "a", false),
            (11_250, "1", "a", true),
            (12_000, "2", "a", false),
            (15_000, "2", "a", true),
            (16_000, "3", "own", false),
            (20_000, "3", "own", false),
            (21_000, "4", "", false),
            (25_000, "4", "", false),
        ] {
            let lease = json!({"metadata": {"resourceVersion": version}, "spec": {"holderIdentity": holder}});
            let now = start + Duration::from_millis(milliseconds);
            assert_eq!(renewal.is_late(&from_value(lease).unwrap(), "own", now), is_late, "{milliseconds}");
        }
    }

    #[tokio::test]
    async fn the_address_of_a_stalled_or_killed_server_is_not_absent() {
        let stalled = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let address = stalled.local_addr().unwrap();
        assert!(!is_absent(address).await);
        drop(stalled);
        assert!(!is_absent(address).await);
    }
}
