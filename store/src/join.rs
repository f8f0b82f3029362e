//! Finds the running cluster that a new member joins, and the ids that the cluster has for it.

use bytes::Bytes;
use futures::future::join_all;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

use crate::config::Config;
use crate::data_dir::JoinedCluster;
use crate::error::StartError;
use crate::identity::Identity;
use crate::peer::{GrpcTransport, Method, Target, Transport};
use crate::raft::KnownCluster;

/// How long members are asked until one knows this member, which was added a moment ago.
const FIND_TIMEOUT: Duration = Duration::from_secs(20);
/// Timeout of one call.
const CALL_TIMEOUT: Duration = Duration::from_secs(2);
/// Pause between two rounds.
const ROUND_INTERVAL: Duration = Duration::from_millis(500);

/// Asks the other members of `--initial-cluster` for this one, which must have been added and must not have started before.
pub(crate) async fn find(config: &Config) -> Result<(Identity, JoinedCluster), StartError> {
    let unknown = Identity { cluster_id: 0, member_id: 0 };
    let transport: Arc<dyn Transport> = match &config.transport {
        Some(transport) => Arc::clone(transport),
        None => Arc::new(GrpcTransport::new(unknown, config.peer_tls.clone())),
    };
    let (own, others): (Vec<_>, Vec<_>) = config.members().into_iter().partition(|(name, _)| *name == config.name);
    let own: Vec<String> = own.into_iter().flat_map(|(_, urls)| urls).collect();
    let deadline = Instant::now() + FIND_TIMEOUT;
    loop {
        let mut failure = "--initial-cluster has no other member".to_owned();
        let calls: Vec<_> = others.iter().map(|(_, urls)| request_cluster(&*transport, urls)).collect();
        let responses = join_all(calls).await;
        let mut found = Vec::new();
        for ((name, _), response) in others.iter().zip(responses) {
            match response.map(|cluster| (cluster.membership_index(), cluster.find(&own))) {
                Ok((index, Some(member))) => found.push((index, member)),
                Ok((_, None)) => {
                    failure = format!(
                        "it has no member with the peer URLs {}; add this one first, with `raftsman member add` or \
                         `etcdctl member add`",
                        own.join(", ")
                    );
                }
                Err(error) => failure = format!("member {name:?} did not return its members: {error}"),
            }
        }
        // A member that is behind can still list a removed member that had the same URLs.
        if let Some((_, newest)) = found.into_iter().max_by_key(|(index, _)| *index) {
            return newest.map_err(StartError::Join);
        }
        if Instant::now() >= deadline || others.is_empty() {
            return Err(StartError::Join(failure));
        }
        tokio::time::sleep(ROUND_INTERVAL).await;
    }
}

async fn request_cluster(transport: &dyn Transport, urls: &[String]) -> Result<KnownCluster, String> {
    let target = Target { id: 0, urls: urls.to_vec() };
    let response = transport.call(&target, Method::Members, Bytes::new(), CALL_TIMEOUT).await;
    KnownCluster::decode(&response.map_err(|error| error.to_string())?)
}
