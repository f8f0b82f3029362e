//! Decides when the flows of ended pods are deleted.

use crate::conntrack;
use crate::sync::PAUSE;
use api_client::isolation::SandboxAddresses;
use std::collections::HashSet;
use std::net::IpAddr;
use std::time::Duration;
use std::{io, mem};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until};

/// Minimum time between two deletions, unless a released address is in use again. Each reads all flows of the machine.
const DELETION_INTERVAL: Duration = Duration::from_secs(1);
const RETRY_INTERVAL: Duration = Duration::from_secs(10);

/// Calls [`conntrack::forget`] for the addresses that sandboxes release.
pub(crate) fn forget_flows(sandboxes: watch::Receiver<SandboxAddresses>) -> impl Future<Output = ()> {
    follow(sandboxes, conntrack::forget)
}

/// Collects released addresses and passes them to `forget` in batches.
///
/// This is no `async fn`, so that it also notices addresses that are released before the future is first polled.
fn follow<F: Future<Output = io::Result<()>>>(
    mut sandboxes: watch::Receiver<SandboxAddresses>,
    mut forget: impl FnMut(HashSet<IpAddr>) -> F,
) -> impl Future<Output = ()> {
    let mut known = sandboxes.borrow_and_update().clone();
    async move {
        let (mut released, mut due) = (HashSet::<IpAddr>::new(), Instant::now());
        loop {
            // A pod can start and end within the interval, so changes are also read meanwhile.
            tokio::select! {
                Ok(()) = sandboxes.changed() => {}
                () = sleep_until(due), if !released.is_empty() => {}
                else => return,
            }
            let before = mem::replace(&mut known, sandboxes.borrow_and_update().clone());
            released.extend(before.released_in(&known));
            let is_reused = released.iter().any(|address| known.contains(*address));
            if released.is_empty() || (Instant::now() < due && !is_reused) {
                continue;
            }
            if let Err(error) = forget(released.clone()).await {
                tracing::warn!(%error, "failed to delete the flows of ended pods; retrying");
                // For an address that is in use again, a late deletion would end the connections of the new pod.
                released.retain(|address| !known.contains(*address));
                due = Instant::now() + RETRY_INTERVAL;
            } else {
                released.clear();
                due = Instant::now() + DELETION_INTERVAL;
            }
            sleep(PAUSE).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use api_client::isolation::SandboxPod;

    /// Runs one pod after another, each for 70 ms. Returns the addresses of each deletion. Addresses are given by their last byte.
    /// The first `failures` deletions fail.
    async fn deletions(pods: impl IntoIterator<Item = u8>, failures: usize) -> Vec<Vec<u8>> {
        let address = |last: u8| IpAddr::from([10, 42, 0, last]);
        let (sender, receiver) = watch::channel(SandboxAddresses::default());
        let mut deletions: Vec<Vec<u8>> = Vec::new();
        let following = follow(receiver, |released| {
            deletions.push((0..=u8::MAX).filter(|last| released.contains(&address(*last))).collect());
            std::future::ready(if deletions.len() > failures { Ok(()) } else { Err(io::Error::other("on purpose")) })
        });
        let running = async move {
            for (number, last) in pods.into_iter().enumerate() {
                let uid = number.to_string();
                sender.send_if_modified(|all| all.set(SandboxPod::new(&uid, "n", "pod"), vec![address(last)]));
                sleep(Duration::from_millis(70)).await;
                sender.send_if_modified(|all| all.remove(&uid));
            }
            drop(sender);
        };
        tokio::join!(following, running);
        deletions.retain(|addresses| !addresses.is_empty());
        deletions
    }

    #[tokio::test(start_paused = true)]
    async fn pods_that_end_quickly_share_a_deletion_of_flows() {
        assert_eq!(deletions(1..=5, 0).await, [vec![1_u8], vec![2, 3, 4, 5]]);
    }

    #[tokio::test(start_paused = true)]
    async fn the_flows_of_a_reused_address_are_deleted_at_once() {
        assert_eq!(deletions([1, 2, 3, 2, 4], 0).await, [vec![1_u8], vec![2, 3], vec![2, 4]]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_failed_deletion_of_flows_is_repeated() {
        assert_eq!(deletions([1], 1).await, [vec![1_u8], vec![1]]);
    }
}
