//! Checks if the cluster of a stopped member still works. A reset of that member would then give two clusters.

use bytes::Bytes;
use futures::future::join_all;
use std::path::Path;
use std::time::Duration;

use crate::config::{Config, Tls};
use crate::data_dir;
use crate::error::StartError;
use crate::peer::{GrpcTransport, Method, Target, Transport};
use crate::raft::recover_offline;

/// Timeout of one call, with its connection. The calls to all members run at the same time.
const CALL_TIMEOUT: Duration = Duration::from_secs(3);

/// The state of a cluster without one of its members.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Quorum {
    /// The others have a quorum. Contains the names of those that responded.
    Reached(Vec<String>),
    /// Too few of the others responded, or there are none.
    NotReached,
    /// The others use TLS, and there is no certificate to call them with.
    Unknown,
}

/// Calls the other members of a stopped member. `tls` returns the files for peer connections, given the name of that member.
///
/// # Errors
/// The directory is in use or damaged.
pub async fn find_quorum(data_dir: &Path, tls: impl FnOnce(&str) -> Option<Tls>) -> Result<Quorum, StartError> {
    let (_lock, identity) = data_dir::claim_stopped(data_dir)?;
    // The whole log, because after a crash the newest members may not be marked as committed.
    let recovered = recover_offline(&Config::single(data_dir), identity.member_id, true).await?;
    let membership = recovered.state.position().membership;
    let closed = tokio::task::spawn_blocking(move || recovered.close()).await;
    closed.map_err(|error| StartError::State(error.to_string()))?;

    let tls = membership.get_node(&identity.member_id).and_then(|node| tls(&node.name));
    let others: Vec<_> = membership.nodes().filter(|(id, _)| **id != identity.member_id).collect();
    if tls.is_none() && others.iter().flat_map(|(_, node)| &node.peer_urls).any(|url| url.starts_with("https://")) {
        return Ok(Quorum::Unknown);
    }
    let transport = GrpcTransport::new(identity, tls);
    let targets: Vec<Target> =
        others.iter().map(|(id, node)| Target { id: **id, urls: node.peer_urls.clone() }).collect();
    let calls = |method: Method| join_all(targets.iter().map(|target| responds(&transport, target, method)));
    let (running, confirmed) = futures::future::join(calls(Method::Describe), calls(Method::ReadIndex)).await;
    let running: Vec<_> = others.iter().zip(running).filter(|(_, runs)| *runs).map(|(other, _)| *other).collect();

    // A read index proves a quorum even if the members have changed since this one stopped. A majority of the voters counts, too,
    // because it has no read index while it elects a successor to this member.
    let voters: Vec<u64> = membership.membership().voter_ids().collect();
    let is_majority = 2 * running.iter().filter(|(id, _)| voters.contains(id)).count() > voters.len();
    if is_majority || confirmed.contains(&true) {
        return Ok(Quorum::Reached(running.iter().map(|(_, node)| node.name.clone()).collect()));
    }
    Ok(Quorum::NotReached)
}

/// True if a call without arguments succeeds. Members of another cluster reject it.
async fn responds(transport: &GrpcTransport, target: &Target, method: Method) -> bool {
    transport.call(target, method, Bytes::new(), CALL_TIMEOUT).await.is_ok()
}
