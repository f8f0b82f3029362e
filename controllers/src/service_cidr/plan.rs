//! Decides on finalizer and condition of a ServiceCIDR.

use crate::objects::has_finalizer;
use ipnet::IpNet;
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::networking::v1::{IPAddress, ServiceCIDR};
use std::net::IpAddr;

/// Keeps a ServiceCIDR while services have addresses of it.
pub const FINALIZER: &str = "networking.k8s.io/service-cidr-finalizer";
/// Time between the deletion and the removal of the finalizer. API servers may still assign addresses until they know of the
/// deletion.
const DELETION_DELAY: SignedDuration = SignedDuration::from_secs(10);
/// Label of the addresses that API servers have assigned.
const MANAGED_BY: (&str, &str) = ("ipaddress.kubernetes.io/managed-by", "ipallocator.k8s.io");

/// The condition `Ready` that a ServiceCIDR must have.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ready {
    pub status: &'static str,
    pub reason: &'static str,
    pub message: &'static str,
}

const READY: Ready = Ready { status: "True", reason: "", message: "Kubernetes Service CIDR is ready" };
const TERMINATING: Ready = Ready {
    status: "False",
    reason: "Terminating",
    message: "There are still IPAddresses referencing the ServiceCIDR, please remove them or create a new ServiceCIDR",
};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    Nothing,
    AddFinalizer,
    RemoveFinalizer,
    /// Remove the finalizer after this time.
    Wait(SignedDuration),
    SetReady(Ready),
}

/// The next step for `range`, which is one of `all`.
pub fn step(range: &ServiceCIDR, all: &[&ServiceCIDR], addresses: &[&IPAddress], now: Timestamp) -> Step {
    let has_finalizer = has_finalizer(&range.metadata, FINALIZER);
    let wanted = match &range.metadata.deletion_timestamp {
        None if !has_finalizer => return Step::AddFinalizer,
        None => READY,
        Some(_) if !has_finalizer => return Step::Nothing,
        Some(deleted) if !is_needed(range, all, addresses) => {
            let left = DELETION_DELAY - now.duration_since(deleted.0);
            return if left.is_positive() { Step::Wait(left) } else { Step::RemoveFinalizer };
        }
        Some(_) => TERMINATING,
    };
    let conditions = range.status.as_ref().and_then(|status| status.conditions.as_deref()).unwrap_or_default();
    let is_set = conditions.iter().any(|condition| {
        let found = (condition.status.as_str(), condition.reason.as_str(), condition.message.as_str());
        condition.type_ == "Ready" && found == (wanted.status, wanted.reason, wanted.message)
    });
    if is_set { Step::Nothing } else { Step::SetReady(wanted) }
}

/// True if a service has an address in this ServiceCIDR and in no other. Those that are being deleted do not count: two that overlap
/// would otherwise both lose their finalizers.
fn is_needed(range: &ServiceCIDR, all: &[&ServiceCIDR], addresses: &[&IPAddress]) -> bool {
    let others: Vec<IpNet> = all
        .iter()
        .filter(|other| other.metadata.name != range.metadata.name && other.metadata.deletion_timestamp.is_none())
        .flat_map(|other| networks(other))
        .collect();
    let own: Vec<IpNet> = networks(range).collect();
    addresses.iter().any(|address| {
        let label = address.metadata.labels.as_ref().and_then(|labels| labels.get(MANAGED_BY.0));
        let parsed = address.metadata.name.as_deref().and_then(|name| name.parse::<IpAddr>().ok());
        let is_in = |networks: &[IpNet]| parsed.is_some_and(|ip| networks.iter().any(|network| offers(network, ip)));
        label.is_some_and(|label| label == MANAGED_BY.1) && is_in(&own) && !is_in(&others)
    })
}

/// True if Services can get this address from the network. They get neither its first address nor, with IPv4, its last one.
fn offers(network: &IpNet, address: IpAddr) -> bool {
    network.contains(&address) && address != network.network() && (address.is_ipv6() || address != network.broadcast())
}

fn networks(range: &ServiceCIDR) -> impl Iterator<Item = IpNet> + '_ {
    range.spec.iter().flat_map(|spec| spec.cidrs.iter().flatten()).filter_map(|cidr| cidr.parse().ok())
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn range(name: &str, cidr: &str, deleted: bool, finalizers: &[&str]) -> ServiceCIDR {
        let deleted = deleted.then_some("2026-01-01T00:00:00Z");
        serde_json::from_value(json!({"spec": {"cidrs": [cidr]},
            "metadata": {"name": name, "deletionTimestamp": deleted, "finalizers": finalizers}}))
        .expect("a range")
    }

    fn address() -> IPAddress {
        serde_json::from_value(json!({"metadata": {"name": "10.1.0.5", "labels": {MANAGED_BY.0: MANAGED_BY.1}}}))
            .expect("an address")
    }

    // proves: CT-31
    #[test]
    fn a_range_is_kept_while_services_need_it() {
        let now: Timestamp = "2026-01-01T00:00:04Z".parse().expect("a time");
        let address = address();
        let next = |range: &ServiceCIDR, other: &ServiceCIDR, addresses: &[&IPAddress]| {
            step(range, &[range, other], addresses, now)
        };
        let (around, apart) = (range("b", "10.0.0.0/8", false, &[]), range("b", "10.2.0.0/16", false, &[]));
        assert_eq!(next(&range("a", "10.1.0.0/16", false, &[]), &apart, &[]), Step::AddFinalizer);
        assert_eq!(next(&range("a", "10.1.0.0/16", false, &[FINALIZER]), &apart, &[]), Step::SetReady(READY));
        let deleted = range("a", "10.1.0.0/16", true, &[FINALIZER]);
        assert_eq!(next(&deleted, &apart, &[&address]), Step::SetReady(TERMINATING));
        assert_eq!(next(&deleted, &around, &[&address]), Step::Wait(SignedDuration::from_secs(6)));
        let later = now + SignedDuration::from_secs(6);
        assert_eq!(step(&deleted, &[&deleted], &[], later), Step::RemoveFinalizer);
        assert_eq!(next(&range("a", "10.1.0.0/16", true, &["other"]), &apart, &[]), Step::Nothing);
    }

    #[test]
    fn two_deleted_ranges_do_not_release_each_other() {
        let [a, b] = ["a", "b"].map(|name| range(name, "10.1.0.0/16", true, &[FINALIZER]));
        let later = "2026-01-01T01:00:00Z".parse().expect("a time");
        assert_eq!(step(&a, &[&a, &b], &[&address()], later), Step::SetReady(TERMINATING));
    }

    #[test]
    fn a_range_does_not_take_over_its_first_and_last_address() {
        let (deleted, inner) = (range("a", "10.1.0.0/16", true, &[FINALIZER]), range("b", "10.1.1.0/24", false, &[]));
        let later = "2026-01-01T01:00:00Z".parse().expect("a time");
        for (name, is_kept) in [("10.1.1.0", true), ("10.1.1.1", false), ("10.1.1.255", true)] {
            let mut address = address();
            address.metadata.name = Some(name.to_owned());
            assert_eq!(
                step(&deleted, &[&deleted, &inner], &[&address], later) != Step::RemoveFinalizer,
                is_kept,
                "{name}"
            );
        }
    }
}
