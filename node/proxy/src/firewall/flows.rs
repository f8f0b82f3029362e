//! Decides when the flows of ended pods are deleted.

use crate::conntrack;
use crate::sync::PAUSE;
use api_client::isolation::SandboxAddresses;
use std::collections::HashSet;
use std::net::IpAddr;
use std::{io, mem};
use tokio::sync::watch;
use tokio::time::sleep;

/// Calls [`conntrack::forget`] for the addresses that sandboxes release.
pub(crate) fn forget_flows(sandboxes: watch::Receiver<SandboxAddresses>) -> impl Future<Output = ()> {
    follow(sandboxes, conntrack::forget)
}

/// This is no `async fn`, so that it also notices addresses that are released before the future is first polled.
fn follow<F: Future<Output = io::Result<()>>>(
    mut sandboxes: watch::Receiver<SandboxAddresses>,
    mut forget: impl FnMut(HashSet<IpAddr>) -> F,
) -> impl Future<Output = ()> {
    let mut known = sandboxes.borrow_and_update().clone();
    async move {
        while sandboxes.changed().await.is_ok() {
            let before = mem::replace(&mut known, sandboxes.borrow_and_update().clone());
            if let Err(error) = forget(before.released_in(&known)).await {
                tracing::warn!(%error, "failed to delete the flows of ended pods");
            }
            sleep(PAUSE).await;
        }
    }
}
