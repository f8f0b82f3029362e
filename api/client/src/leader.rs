//! Leader election on a Lease (client-go: `tools/leaderelection`, with the durations of kube-controller-manager).

mod fence;

#[cfg(test)]
mod tests;

pub use fence::{Fence, Fenced, NotLeading};

use crate::metrics;
use jiff::Timestamp;
use k8s_openapi::api::coordination::v1::{Lease, LeaseSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{MicroTime, ObjectMeta};
use kube::Api;
use kube::api::PostParams;
use std::future::Future;
use std::time::Duration;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// Time without a renewal after which another candidate may take the Lease.
const LEASE_DURATION: Duration = Duration::from_secs(15);
/// Time since its last renewal after which the holder stops leading.
pub const RENEW_DEADLINE: Duration = Duration::from_secs(10);
/// Time between two attempts to acquire or renew the Lease.
const RETRY_PERIOD: Duration = Duration::from_secs(2);
/// Time between two reads of [`Term::extend_by_reads`].
const READ_PERIOD: Duration = Duration::from_millis(500);

/// The Lease and the candidate of an election.
#[derive(Clone, Debug)]
pub struct Election {
    pub lease: &'static str,
    /// Identifies this process among the candidates.
    pub identity: String,
}

/// A period in which this process leads.
#[derive(Clone, Debug)]
pub struct Term {
    /// Cancelled when the term ends.
    pub token: CancellationToken,
    /// Rejects writes after the end of the term. All writes as the leader must go through it.
    pub fence: Fence,
    /// True if the Lease was taken from a holder that had not released it.
    pub follows_expiry: bool,
}

impl Term {
    /// Continues the term while reads show `identity` as the holder, even if renewals fail. Ends the term and returns when they
    /// show another holder. Reads need a quorum, so the term of a server that is cut off still ends.
    ///
    /// The Lease can then expire during the term. Therefore a successor with [`Self::follows_expiry`] must wait for
    /// [`RENEW_DEADLINE`], or verify that this process has stopped acting.
    pub async fn extend_by_reads(&self, leases: &Api<Lease>, name: &str, identity: &str) {
        loop {
            tokio::time::sleep(READ_PERIOD).await;
            let began = Instant::now();
            // The renewals log the errors of the API.
            let Ok(Ok(lease)) = tokio::time::timeout(RETRY_PERIOD, leases.get(name)).await else { continue };
            let holder = lease.spec.and_then(|spec| spec.holder_identity);
            if holder.as_deref() != Some(identity) || self.fence.check().is_err() {
                self.fence.close();
                return self.token.cancel();
            }
            self.fence.extend(began + RENEW_DEADLINE);
        }
    }
}

/// Runs `body` for each term in which this process leads, and returns when `token` is cancelled. `body` must end soon after
/// the token of its term is cancelled, and may cancel that token itself to end the term. The Lease is released at the end of
/// a term, so that a successor need not wait.
pub async fn run<F, R>(leases: Api<Lease>, election: Election, token: CancellationToken, mut body: F)
where
    F: FnMut(Term) -> R,
    R: Future<Output = ()>,
{
    let mut candidate = Candidate { leases, election, observed: None, follows_expiry: false };
    let gauge = metrics::leader(candidate.election.lease);
    while let Some(acquired) = candidate.acquire(&token).await {
        tracing::info!(lease = candidate.election.lease, "started leading");
        gauge.set(1);
        let term = Term {
            token: token.child_token(),
            fence: Fence::until(acquired + RENEW_DEADLINE),
            follows_expiry: candidate.follows_expiry,
        };
        let renewing = async {
            candidate.hold(&term).await;
            term.token.cancel();
        };
        tokio::join!(renewing, body(term.clone()));
        // Tasks that did not end in time must not write while another process leads.
        term.fence.close();
        gauge.set(0);
        candidate.release().await;
        if !token.is_cancelled() {
            tracing::warn!(lease = candidate.election.lease, "stopped leading");
            // Other candidates get a chance first.
            pause(&token, RETRY_PERIOD).await;
        }
    }
}

/// Waits until the token is cancelled, but at most this long.
async fn pause(token: &CancellationToken, at_most: Duration) {
    let _ = tokio::time::timeout(at_most, token.cancelled()).await;
}

struct Candidate {
    leases: Api<Lease>,
    election: Election,
    /// The Lease as last read, and when it was first read in this state. Expiry is measured by this clock, never by the
    /// holder's.
    observed: Option<(LeaseSpec, Instant)>,
    /// See [`Term::follows_expiry`]. Set before the write, whose response can be lost.
    follows_expiry: bool,
}

/// Result of one attempt to write the Lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Attempt {
    /// This candidate holds it.
    Held,
    /// Another candidate holds it, or held it and has released it.
    Lost,
    /// It changed between the read and the write: try again.
    Changed,
}

impl Candidate {
    /// Acquires the Lease. Returns when the successful attempt began, or `None` if the token was cancelled first.
    async fn acquire(&mut self, token: &CancellationToken) -> Option<Instant> {
        while !token.is_cancelled() {
            let began = Instant::now();
            tokio::select! {
                () = token.cancelled() => return None,
                outcome = tokio::time::timeout(RENEW_DEADLINE, self.attempt(false)) => match outcome {
                    Ok(Ok(Attempt::Held)) => return Some(began),
                    Ok(Ok(_)) => {}
                    Ok(Err(error)) => tracing::warn!(lease = self.election.lease, %error, "failed to acquire the lease; retrying"),
                    Err(_) => tracing::warn!(lease = self.election.lease, "timed out acquiring the lease; retrying"),
                }
            }
            pause(token, RETRY_PERIOD).await;
        }
        None
    }

    /// Renews the Lease until the term ends, another candidate holds the Lease, or the fence closes because no renewal
    /// succeeded in time. A process that was stopped for too long finds the fence closed and does not try to renew.
    async fn hold(&mut self, term: &Term) {
        while let Some(deadline) = term.fence.end() {
            let left = deadline.saturating_duration_since(Instant::now());
            pause(&term.token, left.min(RETRY_PERIOD)).await;
            if term.token.is_cancelled() || term.fence.check().is_err() {
                return;
            }
            let began = Instant::now();
            match tokio::time::timeout_at(deadline, self.attempt(true)).await {
                Ok(Ok(Attempt::Held)) => term.fence.extend(began + RENEW_DEADLINE),
                Ok(Ok(Attempt::Changed)) => {}
                Ok(Ok(Attempt::Lost)) => {
                    tracing::warn!(lease = self.election.lease, "another candidate holds the lease");
                    return term.fence.close();
                }
                Ok(Err(error)) => tracing::warn!(lease = self.election.lease, %error, "failed to renew the lease"),
                Err(_) => tracing::warn!(lease = self.election.lease, "timed out renewing the lease"),
            }
        }
    }

    async fn attempt(&mut self, is_leading: bool) -> Result<Attempt, kube::Error> {
        let (name, identity, now) = (self.election.lease, self.election.identity.as_str(), Timestamp::now());
        let Some(mut lease) = self.leases.get_opt(name).await? else {
            let metadata = ObjectMeta { name: Some(name.to_owned()), ..ObjectMeta::default() };
            let lease = Lease { metadata, spec: Some(claim(&LeaseSpec::default(), identity, now)) };
            return attempt_result(self.leases.create(&PostParams::default(), &lease).await);
        };
        let spec = lease.spec.clone().unwrap_or_default();
        if self.observed.as_ref().is_none_or(|(seen, _)| *seen != spec) {
            self.observed = Some((spec.clone(), Instant::now()));
        }
        let since = self.observed.as_ref().map_or(Duration::ZERO, |(_, at)| at.elapsed());
        let is_ours = spec.holder_identity.as_deref() == Some(identity);
        if !is_ours && (is_leading || !may_acquire(&spec, since)) {
            return Ok(Attempt::Lost);
        }
        if !is_ours {
            self.follows_expiry = spec.holder_identity.as_ref().is_some_and(|holder| !holder.is_empty());
        }
        lease.spec = Some(claim(&spec, identity, now));
        attempt_result(self.leases.replace(name, &PostParams::default(), &lease).await)
    }

    /// Releases the Lease if this candidate holds it, so that others can take it at once.
    async fn release(&self) {
        let release = async {
            let Some(mut lease) = self.leases.get_opt(self.election.lease).await? else { return Ok(()) };
            let ours = |spec: &&mut LeaseSpec| spec.holder_identity.as_ref() == Some(&self.election.identity);
            let Some(spec) = lease.spec.as_mut().filter(ours) else { return Ok(()) };
            spec.holder_identity = Some(String::new());
            spec.lease_duration_seconds = Some(1);
            self.leases.replace(self.election.lease, &PostParams::default(), &lease).await.map(drop)
        };
        let outcome: Result<Result<(), kube::Error>, _> = tokio::time::timeout(RETRY_PERIOD, release).await;
        match outcome {
            Ok(Ok(())) => {}
            Ok(Err(error)) => tracing::debug!(lease = self.election.lease, %error, "failed to release the lease"),
            Err(_) => tracing::debug!(lease = self.election.lease, "timed out releasing the lease"),
        }
    }
}

fn attempt_result(outcome: Result<Lease, kube::Error>) -> Result<Attempt, kube::Error> {
    match outcome {
        Ok(_) => Ok(Attempt::Held),
        Err(kube::Error::Api(status)) if matches!(status.code, 404 | 409) => Ok(Attempt::Changed),
        Err(error) => Err(error),
    }
}

/// True if the Lease of another holder is free or was not renewed for its whole duration.
fn may_acquire(spec: &LeaseSpec, unchanged_for: Duration) -> bool {
    let seconds = u64::try_from(spec.lease_duration_seconds.unwrap_or(0)).unwrap_or(0);
    spec.holder_identity.as_deref().unwrap_or_default().is_empty() || unchanged_for >= Duration::from_secs(seconds)
}

fn claim(old: &LeaseSpec, identity: &str, now: Timestamp) -> LeaseSpec {
    let ours = old.holder_identity.as_deref() == Some(identity);
    let transitions = old.lease_transitions.unwrap_or(0);
    LeaseSpec {
        holder_identity: Some(identity.to_owned()),
        lease_duration_seconds: i32::try_from(LEASE_DURATION.as_secs()).ok(),
        acquire_time: if ours { old.acquire_time.clone() } else { Some(MicroTime(now)) },
        renew_time: Some(MicroTime(now)),
        lease_transitions: Some(transitions.saturating_add(i32::from(!ours && old.holder_identity.is_some()))),
        ..LeaseSpec::default()
    }
}
