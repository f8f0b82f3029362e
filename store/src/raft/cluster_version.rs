//! Agreement on the cluster version, see [`store_types::version`]: the leader raises it to the newest version that all
//! members support. While a member cannot be reached its version is unknown, and nothing is raised.

use std::sync::Arc;
use std::time::Duration;
use store_types::{Operation, version};
use tokio_util::sync::CancellationToken;

use super::replica::Replica;
use crate::error::TooOld;
use crate::peer::proto::Greeting;

/// How often members are greeted while this one supports a newer version than the cluster has.
const GREETING_INTERVAL: Duration = Duration::from_secs(1);

/// Raises the cluster version while this member leads. Fails if the cluster has a version that is not supported.
pub(super) async fn run(replica: Arc<Replica>, stop: CancellationToken) -> Result<(), TooOld> {
    let mut leadership = replica.leadership();
    loop {
        let greetings = tokio::select! {
            biased;
            () = stop.cancelled() => return Ok(()),
            greetings = replica.greet() => greetings,
        };
        let supported = replica.supported_version();
        // A leader that has applied its own removal runs until it has handed over, and the others do not report that removal.
        if !replica.is_self_removed() {
            check(&greetings, supported)?;
        }
        let current = replica.state().cluster_version();
        if leadership.ready_term().is_some()
            && let Some(common) = common_version(supported, &greetings)
            && common > current
        {
            match replica.propose_as_leader(Operation::ClusterVersion(common)).await {
                Ok(_) => tracing::info!(from = current, to = common, "raised the cluster version"),
                Err(error) => tracing::debug!(%error, "failed to raise the cluster version"),
            }
        }
        let newer = replica.state().cluster_version() < supported;
        tokio::select! {
            biased;
            () = stop.cancelled() => return Ok(()),
            () = leadership.changed() => {}
            () = tokio::time::sleep(GREETING_INTERVAL), if newer => {}
        }
    }
}

/// Checks that no member reports a cluster version that is not supported. Ignores greetings that report the removal of this
/// member: it ends for that reason, and a newer release would not help it.
pub(super) fn check(greetings: &[Option<Greeting>], supported: u8) -> Result<(), TooOld> {
    let mut relevant = greetings.iter().flatten().filter(|greeting| !greeting.removed);
    relevant.try_for_each(|greeting| TooOld::check(number(greeting.cluster_version), supported))
}

/// The newest version that all members support; `None` if a member did not respond.
fn common_version(own: u8, greetings: &[Option<Greeting>]) -> Option<u8> {
    let others = greetings.iter().map(|greeting| Some(number(greeting.as_ref()?.supported_version)));
    others.chain([Some(own)]).min()?
}

/// A version from a greeting. Members of releases without cluster versions send 0, which means the oldest one.
fn number(version: u32) -> u8 {
    u8::try_from(version).unwrap_or(u8::MAX).max(version::OLDEST)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_common_version_is_that_of_the_oldest_member_and_unknown_while_one_is_silent() {
        let supports = |supported_version| Some(Greeting { supported_version, ..Default::default() });
        assert_eq!(common_version(3, &[]), Some(3));
        assert_eq!(common_version(3, &[supports(4), supports(2)]), Some(2));
        assert_eq!(common_version(3, &[supports(0)]), Some(1));
        assert_eq!(common_version(3, &[supports(4), None]), None);
    }
}
