//! Checks if a reset of a stopped member would give two clusters, or lose writes that a running member still has.

use bytes::Bytes;
use futures::future::{join_all, join3};
use prost::Message;
use std::path::Path;
use std::time::Duration;

use crate::config::{Config, Tls};
use crate::data_dir;
use crate::error::StartError;
use crate::peer::proto::Greeting;
use crate::peer::{CLUSTER_MISMATCH, CallError, GrpcTransport, Method, Target, Transport};
use crate::raft::records::LogIdRecord;
use crate::raft::recover_offline;

/// Timeout of one call, with its connection. The calls to all members run at the same time.
const CALL_TIMEOUT: Duration = Duration::from_secs(3);

/// The state of a cluster without one of its members.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Quorum {
    /// The others have a quorum. Contains the names of those that responded.
    Reached(Vec<String>),
    /// The named member responded for another cluster, as after a reset or restore.
    OtherCluster(String),
    /// The named member runs, but one side rejects the other's certificate, as after a rotation that the stopped member has missed.
    Untrusted(String),
    /// There is no quorum, but the named member has the newest log of those that responded, and a newer one than the stopped member.
    NewerMember(String),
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
    let own_last = recovered.state.applied().map(LogIdRecord::from).map_or((0, 0), |last| (last.term, last.index));
    recovered.close_async().await?;

    // The membership lacks this member if the log has its removal.
    let name = match membership.get_node(&identity.member_id) {
        Some(node) => Some(node.name.clone()),
        None => {
            data_dir::member_name(data_dir).map_err(|error| StartError::DataDir { path: data_dir.to_owned(), error })?
        }
    };
    let tls = name.and_then(|name| tls(&name));
    let others: Vec<_> = membership.nodes().filter(|(id, _)| **id != identity.member_id).collect();
    if tls.is_none() && others.iter().flat_map(|(_, node)| &node.peer_urls).any(|url| url.starts_with("https://")) {
        return Ok(Quorum::Unknown);
    }
    let transport = GrpcTransport::new(identity, tls);
    let targets: Vec<Target> =
        others.iter().map(|(id, node)| Target { id: **id, urls: node.peer_urls.clone() }).collect();
    let call_all = |method: Method| {
        join_all(targets.iter().map(|target| transport.call(target, method, Bytes::new(), CALL_TIMEOUT)))
    };
    let handshakes = join_all(targets.iter().map(|target| transport.shows_certificate(target, CALL_TIMEOUT)));
    let (greetings, indexes, handshakes) =
        join3(call_all(Method::Greet), call_all(Method::ReadIndex), handshakes).await;
    // The id, the name and the last entry of each member that responded. Those with an empty log take no part in consensus.
    let mut running = Vec::new();
    for (((id, node), response), shows_certificate) in others.into_iter().zip(greetings).zip(handshakes) {
        match response.map(Greeting::decode) {
            Ok(Ok(reply)) if reply.bootstrapped => {
                running.push((*id, node.name.clone(), (reply.last_term, reply.last_index)))
            }
            Err(CallError::Rejected(reason)) if reason.starts_with(CLUSTER_MISMATCH) => {
                return Ok(Quorum::OtherCluster(node.name.clone()));
            }
            Err(CallError::NotConnected(_) | CallError::Unreachable(_)) if shows_certificate => {
                return Ok(Quorum::Untrusted(node.name.clone()));
            }
            _ => {}
        }
    }

    // A read index proves a quorum even if the members have changed since this one stopped. A majority of the voters counts, too,
    // because it has no read index while it elects a successor to this member.
    let voters: Vec<u64> = membership.membership().voter_ids().collect();
    let is_majority = 2 * running.iter().filter(|(id, ..)| voters.contains(id)).count() > voters.len();
    if is_majority || indexes.iter().any(Result::is_ok) {
        return Ok(Quorum::Reached(running.into_iter().map(|(_, name, _)| name).collect()));
    }
    let newest = running.into_iter().max_by_key(|(.., last)| *last).filter(|(.., last)| *last > own_last);
    Ok(newest.map_or(Quorum::NotReached, |(_, name, _)| Quorum::NewerMember(name)))
}
