//! An address of the API and of Ingresses that moves to another server when its server fails. The holder of a Lease adds it to its
//! network device.
//!
//! The address has a lifetime of seconds, which the holder extends. So the kernel removes it before the Lease expires, even if
//! the process is killed or hangs. Other servers take the Lease as soon as the address is gone: see [`takeover`].
//!
//! The holder keeps the address while it reads its name in the Lease, because administrators need the address to repair a full store
//! or a webhook that rejects renewals. A server that takes an expired Lease therefore waits until the address is gone.

mod takeover;

use super::clients;
use super::control::CONTROLLER_MANAGER;
use crate::config::Config;
use anyhow::{Context, Result, ensure};
use api::server::Handle;
use api_client::leader::{self, Election, Fence, Term};
use daemon::{OnError, Supervisor, TaskKind};
use k8s_openapi::api::coordination::v1::Lease;
use kube::Api;
use node::pod_network::host;
use node::programs;
use std::convert::Infallible;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

const LEASE: &str = "raftsman-virtual-address";
const CANDIDATE: TaskKind = TaskKind { name: "virtual address", on_error: OnError::ShutDown };
/// Time for which the address outlives a killed process. No other server takes it before that.
const LIFETIME: Duration = Duration::from_secs(4);
/// Maximum time for which a server has the address after it lost the Lease, with a margin of a second.
const HANDOVER_MAX: Duration = Duration::from_secs(leader::RENEW_DEADLINE.as_secs() + LIFETIME.as_secs() + 1);
const REFRESH_INTERVAL: Duration = Duration::from_millis(500);
/// Pause between the announcements with which neighbors update their ARP caches. They are repeated because they can be lost.
const ANNOUNCE_INTERVAL: Duration = Duration::from_secs(1);

struct Candidate {
    address: Ipv4Addr,
    /// Selects the network device.
    own: IpAddr,
    /// The API's port of the virtual address.
    probed: SocketAddr,
    identity: String,
    leases: Api<Lease>,
}

/// Competes for the virtual address, if there is one. `candidates` has the thread of elections, so that a server with too many
/// requests keeps the address.
pub(super) fn start(config: &Config, identity: &str, api: &Handle, candidates: &Supervisor) {
    let Some(address) = config.virtual_address else { return };
    let (own, probed) = (config.advertise_address, SocketAddr::from((address, config.secure_port)));
    let (identity, api, token) = (identity.to_owned(), api.clone(), candidates.token().clone());
    candidates.spawn(CANDIDATE, async move {
        let leases = Api::namespaced(clients::component(&api, CONTROLLER_MANAGER, &Fence::open()), "kube-system");
        let candidate = &Candidate { address, own, probed, identity, leases };
        // A new election finds the Lease that was taken over in its first attempt.
        loop {
            let election = Election { lease: LEASE, identity: candidate.identity.clone() };
            let elected = leader::run(candidate.leases.clone(), election, token.clone(), |term| candidate.lead(term));
            tokio::select! {
                () = elected => return Ok::<(), Infallible>(()),
                () = takeover::run(&candidate.leases, &candidate.identity, probed) => {}
            }
        }
    });
}

impl Candidate {
    /// A failure ends the term, so that another server can try.
    async fn lead(&self, term: Term) {
        if let Err(error) = self.hold(&term).await {
            tracing::error!(error = format!("{error:#}"), "failed to hold the virtual address; releasing the lease");
        }
        term.token.cancel();
    }

    /// Holds the address until the end of the term.
    async fn hold(&self, term: &Term) -> Result<()> {
        let Self { address, own, probed, .. } = *self;
        // A shutdown does not interrupt this wait: it would release the Lease, and the next server would add the address at once.
        if term.follows_expiry && timeout(HANDOVER_MAX, takeover::until_absent(probed)).await.is_err() {
            tracing::warn!(%address, "the virtual address still responds after the term of its former holder");
        }
        if term.token.is_cancelled() {
            return Ok(());
        }
        let has_own = |interface: &host::Interface| interface.addresses.iter().any(|network| network.addr() == own);
        let found = host::interfaces().await?.into_iter().find(has_own);
        let device = found.with_context(|| format!("no network device has the address {own}"))?.name;
        let extended = self.extend(&device, &term.fence).await?;
        tracing::info!(%address, device, "serving the virtual address");
        let outcome = tokio::select! {
            biased;
            () = term.token.cancelled() => Ok(()),
            () = term.extend_by_reads(&self.leases, LEASE, &self.identity) => Ok(()),
            outcome = self.keep(&device, &term.fence, extended) => outcome,
            () = announce(address.to_string(), &device) => Ok(()),
        };
        let removed = programs::run("ip", &["address", "delete", &format!("{address}/32"), "dev", &device]).await;
        outcome.and(removed.map(drop).map_err(Into::into))
    }

    /// Extends the lifetime until that fails.
    async fn keep(&self, device: &str, fence: &Fence, mut extended: Instant) -> Result<()> {
        loop {
            sleep(REFRESH_INTERVAL).await;
            // The address has expired while this process was stalled, so the open fence proves nothing.
            if extended.elapsed() >= LIFETIME {
                let lease = self.leases.get(LEASE).await?;
                ensure!(holder(&lease) == self.identity, "{} has taken it over", holder(&lease));
            }
            extended = self.extend(device, fence).await?;
        }
    }

    /// Adds the address or renews its lifetime. Returns the earliest time at which the new lifetime began.
    async fn extend(&self, device: &str, fence: &Fence) -> Result<Instant> {
        let (network, seconds, began) =
            (format!("{}/32", self.address), LIFETIME.as_secs().to_string(), Instant::now());
        fence.check()?;
        let arguments =
            ["address", "replace", &network, "dev", device, "valid_lft", &seconds, "preferred_lft", &seconds];
        programs::run("ip", &arguments).await?;
        Ok(began)
    }
}

/// Empty for a released Lease.
fn holder(lease: &Lease) -> &str {
    lease.spec.as_ref().and_then(|spec| spec.holder_identity.as_deref()).unwrap_or_default()
}

async fn announce(address: String, device: &str) {
    let arguments = ["arping", "-U", "-c", "1", "-w", "1", "-I", device, "-s", &address, &address];
    if let Err(error) = programs::run("busybox", &arguments).await {
        tracing::warn!(%error, "failed to announce the virtual address; clients find it when their ARP caches expire");
    }
    loop {
        sleep(ANNOUNCE_INTERVAL).await;
        // The first failure was logged.
        let _ = programs::run("busybox", &arguments).await;
    }
}
