//! Detects a member that was moved or copied to another address.
//!
//! The others cannot reach it and give it no votes ([`super::processes`]). This check ends its start with an error that names the cause.

use openraft::RaftLogReader;
use std::net::SocketAddr;

use super::log_store::LogStore;
use super::types::{Membership, Payload};
use crate::config::ListenUrl;
use crate::error::StartError;
use crate::state::State;

/// Fails if other voters know the member `id` only at addresses that `configured` lacks. Host names and 0.0.0.0 always pass.
pub(super) async fn check(state: &State, log: &LogStore, id: u64, configured: &[String]) -> Result<(), StartError> {
    if configured.is_empty() {
        return Ok(());
    }
    let membership = newest_membership(state, log).await?;
    match membership.get_node(&id) {
        Some(own) if membership.voter_ids().any(|voter| voter != id) && is_moved(&own.peer_urls, configured) => {
            Err(StartError::Moved { known: own.peer_urls.join(","), configured: configured.join(",") })
        }
        _ => Ok(()),
    }
}

/// After a crash, the newest membership may not be marked as committed, and so is not applied yet.
async fn newest_membership(state: &State, log: &LogStore) -> Result<Membership, StartError> {
    let first = state.applied().map_or(0, |applied| applied.index + 1);
    let entries =
        log.clone().try_get_log_entries(first..).await.map_err(|error| StartError::Raft(error.to_string()))?;
    let logged = entries.into_iter().rev().find_map(|entry| match entry.payload {
        Payload::Membership(membership) => Some(membership),
        _ => None,
    });
    Ok(logged.unwrap_or_else(|| state.position().membership.membership().clone()))
}

fn is_moved(known: &[String], configured: &[String]) -> bool {
    let (Some(known), Some(configured)) = (addresses(known), addresses(configured)) else { return false };
    known.iter().all(|address| !configured.contains(address))
}

/// `None` unless there are URLs, and each has a specific IP address.
fn addresses(urls: &[String]) -> Option<Vec<SocketAddr>> {
    let address = |url: &String| {
        let url = ListenUrl::parse(url).ok()?;
        let address = SocketAddr::new(url.host.parse().ok()?, url.port);
        (!address.ip().is_unspecified()).then_some(address)
    };
    urls.iter().map(address).collect::<Option<Vec<_>>>().filter(|addresses| !addresses.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_different_ip_addresses_prove_a_move() {
        let urls = |hosts: &str| Vec::from_iter(hosts.split_whitespace().map(|host| format!("https://{host}")));
        for (known, configured, wanted) in [
            ("10.0.0.1:1", "10.0.0.2:1", true),
            ("10.0.0.1:1", "10.0.0.1:2", true),
            ("10.0.0.1:1", "10.0.0.2:1 10.0.0.1:1/", false),
            ("[fd00::1]:1", "[fd00:0::1]:1", false),
            ("10.0.0.1:1", "0.0.0.0:1", false),
            ("10.0.0.1:1", "10.0.0.2:1 host:1", false),
            ("host:1", "10.0.0.1:1", false),
            ("10.0.0.1:1", "", false),
        ] {
            assert_eq!(is_moved(&urls(known), &urls(configured)), wanted, "{known} {configured}");
        }
    }
}
