//! Lease that identifies this server in the cluster, and the deletion of Leases of stopped servers (in Kubernetes:
//! `pkg/controlplane/controller/apiserverleasegc` and `pkg/controlplane/apiserver`).

use super::Bootstrap;
use crate::registry::Part;
use crate::registry::options::DeleteOptions;
use api_machinery::status::Status;
use api_machinery::{meta, time, value};
use api_storage::ListOptions;
use jiff::{SignedDuration, Timestamp};
use serde_json::{Value, json};
use sha2::{Digest, Sha256};
use std::net::{IpAddr, SocketAddr};

const NAMESPACE: &str = "kube-system";
/// Label of the Leases of API servers.
const IDENTITY: (&str, &str) = ("apiserver.kubernetes.io/identity", "kube-apiserver");
const HOSTNAME: &str = "kubernetes.io/hostname";
/// Annotation with the address of this server for other servers.
const PEER_ADDRESS: &str = "kubernetes.io/peer-advertise-address";
/// Duration of the Lease; a server that does not renew it for so long counts as stopped. The same as in kube-apiserver.
const LEASE_SECONDS: i64 = 3600;
/// A server that has renewed its Lease within this time counts as running (kube-apiserver: the TTL of its endpoint).
const RUNNING_SECONDS: i64 = 15;
/// Number of bytes of the hash in the Lease's name.
const NAME_BYTES: usize = 16;

/// Identity of this server.
#[derive(Clone, Debug)]
pub struct Identity {
    hostname: String,
    lease: String,
    holder: String,
    address: Option<SocketAddr>,
}

impl Identity {
    /// The identity of a server on this host, which other servers reach at `address`. The Lease's name depends on the host;
    /// the holder is new at each start.
    pub fn new(hostname: &str, address: Option<SocketAddr>) -> Self {
        let mut hash = Sha256::new();
        for text in [hostname, IDENTITY.1] {
            hash.update(u16::try_from(text.len()).unwrap_or(u16::MAX).to_be_bytes());
            hash.update(text);
        }
        let lease = format!("apiserver-{}", base32(&hash.finalize()[..NAME_BYTES]));
        let holder = format!("{lease}_{}", uuid::Uuid::new_v4());
        Self { hostname: hostname.to_owned(), lease, holder, address }
    }

    /// The renewed Lease. Other fields are kept.
    fn renewed(&self, lease: &Value, now: Timestamp) -> Value {
        let mut lease = lease.clone();
        meta::set_label(&mut lease, IDENTITY.0, IDENTITY.1);
        meta::set_label(&mut lease, HOSTNAME, &self.hostname);
        if let Some(address) = self.address {
            value::set(&mut lease, &["metadata", "annotations", PEER_ADDRESS], address.to_string());
        }
        value::set(&mut lease, &["spec", "holderIdentity"], self.holder.as_str());
        value::set(&mut lease, &["spec", "leaseDurationSeconds"], LEASE_SECONDS);
        value::set(&mut lease, &["spec", "renewTime"], time::format_micros(now));
        lease
    }
}

/// Renews the Lease, or creates it if it is missing.
pub(super) async fn renew(bootstrap: &Bootstrap<'_>, identity: &Identity) -> Result<(), Status> {
    let kind = bootstrap.kind("coordination.k8s.io", "leases")?;
    let cx = bootstrap.cx(NAMESPACE);
    if bootstrap.find(kind, NAMESPACE, &identity.lease).await?.is_none() {
        let metadata = json!({"name": identity.lease, "namespace": NAMESPACE});
        let lease = json!({"kind": "Lease", "apiVersion": "coordination.k8s.io/v1", "metadata": metadata});
        return bootstrap.create(kind, identity.renewed(&lease, cx.now)).await;
    }
    let change = |old: &Value| Ok(identity.renewed(old, cx.now));
    bootstrap.registry.update(kind, &cx, &identity.lease, Part::Main, change).await.map(drop)
}

/// The addresses of the servers that have just renewed their Leases. A time far in the future does not count.
pub(super) async fn running(bootstrap: &Bootstrap<'_>) -> Result<Vec<IpAddr>, Status> {
    let kind = bootstrap.kind("coordination.k8s.io", "leases")?;
    let options = ListOptions { namespace: Some(NAMESPACE.to_owned()), ..ListOptions::default() };
    let leases = kind.store()?.list(options).await.map_err(|error| kind.status(&error, ""))?;
    let address = |lease: Value| {
        let renewed: Timestamp = lease["spec"]["renewTime"].as_str()?.parse().ok()?;
        let address: SocketAddr = lease["metadata"]["annotations"][PEER_ADDRESS].as_str()?.parse().ok()?;
        (Timestamp::now().duration_since(renewed).as_secs().abs() < RUNNING_SECONDS).then_some(address.ip())
    };
    Ok(leases.items.iter().filter_map(|stored| address(stored.decode().ok()?)).collect())
}

/// Deletes the Leases of servers that have not renewed them in time.
pub(super) async fn collect(bootstrap: &Bootstrap<'_>) -> Result<(), Status> {
    let kind = bootstrap.kind("coordination.k8s.io", "leases")?;
    let cx = bootstrap.cx(NAMESPACE);
    let options = ListOptions { namespace: Some(NAMESPACE.to_owned()), ..ListOptions::default() };
    let leases = kind.store()?.list(options).await.map_err(|error| kind.status(&error, ""))?;
    for stored in leases.items {
        let lease = stored.decode().map_err(|error| kind.status(&error, stored.name()))?;
        if meta::label(&lease, IDENTITY.0) != Some(IDENTITY.1) || !is_expired(&lease, cx.now) {
            continue;
        }
        // The precondition prevents the deletion of a Lease that has been renewed in the meantime.
        let resource_version = Some(stored.resource_version().to_string());
        let options = DeleteOptions { resource_version, ..DeleteOptions::default() };
        match bootstrap.registry.delete(kind, &cx, stored.name(), &options).await {
            Ok(_) => tracing::info!(lease = stored.name(), "deleted the lease of a stopped API server"),
            Err(status) => {
                tracing::info!(lease = stored.name(), error = %status, "failed to delete the lease of a stopped API server")
            }
        }
    }
    Ok(())
}

/// True if the Lease was not renewed in time, or has no time of renewal or duration.
fn is_expired(lease: &Value, now: Timestamp) -> bool {
    let renewed = value::str_or_empty(lease, &["spec", "renewTime"]).parse::<Timestamp>();
    let (Ok(renewed), Some(seconds)) = (renewed, value::i64_at(lease, &["spec", "leaseDurationSeconds"])) else {
        return true;
    };
    renewed.saturating_add(SignedDuration::from_secs(seconds)).is_ok_and(|end| end < now)
}

/// RFC 4648 without padding, in lower case because object names require it.
fn base32(bytes: &[u8]) -> String {
    const ALPHABET: &[u8; 32] = b"abcdefghijklmnopqrstuvwxyz234567";
    let mut out = String::new();
    let (mut bits, mut held) = (0_u32, 0_u32);
    for byte in bytes {
        bits = (bits << 8 | u32::from(*byte)) & 0xfff;
        held += 8;
        while held >= 5 {
            held -= 5;
            out.push(char::from(ALPHABET[(bits >> held & 31) as usize]));
        }
    }
    if held > 0 {
        out.push(char::from(ALPHABET[(bits << (5 - held) & 31) as usize]));
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lease_name_is_that_of_kube_apiserver_on_the_same_host() {
        let identity = Identity::new("vm", None);
        assert_eq!(identity.lease, "apiserver-wlv32tlttr4jl3gtroqexyxapa");
        assert!(identity.holder.starts_with("apiserver-wlv32tlttr4jl3gtroqexyxapa_"));
        assert_ne!(Identity::new("vm", None).holder, identity.holder);
        assert_eq!(base32(b"foobar"), "mzxw6ytboi");
        assert_eq!(base32(b""), "");
    }

    #[test]
    fn a_renewed_lease_contains_holder_time_and_address() {
        let now: Timestamp = "2026-01-31T10:00:00Z".parse().expect("a time");
        let identity = Identity::new("vm", Some(SocketAddr::from(([10, 0, 0, 9], 6443))));
        let old = json!({"metadata": {"labels": {"own": "x"}}, "spec": {"holderIdentity": "other", "strategy": "x"}});
        assert_eq!(
            identity.renewed(&old, now),
            json!({
                "metadata": {
                    "labels": {"own": "x", "apiserver.kubernetes.io/identity": "kube-apiserver",
                        "kubernetes.io/hostname": "vm"},
                    "annotations": {"kubernetes.io/peer-advertise-address": "10.0.0.9:6443"},
                },
                "spec": {"holderIdentity": identity.holder, "leaseDurationSeconds": 3600, "strategy": "x",
                    "renewTime": "2026-01-31T10:00:00.000000Z"},
            })
        );
    }

    #[test]
    fn a_lease_without_timely_renewal_or_with_missing_fields_is_expired() {
        let now: Timestamp = "2026-01-31T10:00:00Z".parse().expect("a time");
        let lease = |spec: Value| json!({"spec": spec});
        let at = |when: &str| lease(json!({"renewTime": when, "leaseDurationSeconds": 60}));
        assert!(!is_expired(&at("2026-01-31T09:59:00.000000Z"), now));
        assert!(is_expired(&at("2026-01-31T09:58:59.000000Z"), now));
        assert!(is_expired(&lease(json!({"renewTime": "2026-01-31T09:59:59.000000Z"})), now));
        assert!(is_expired(&lease(json!({"leaseDurationSeconds": 60})), now));
    }
}
