//! Computes how long the replacement of a failed pod is delayed.

use crate::objects::{created, sidecar_statuses};
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::Pod;
use std::sync::Arc;
use std::time::Duration;

/// Delay after the first failure. Each further one doubles it (kube-controller-manager: `DefaultJobPodFailureBackOff`).
const DELAY: Duration = Duration::from_secs(10);
const DELAY_MAX: Duration = Duration::from_secs(600);

/// The failures of a Job since its last success.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Failures {
    pub count: usize,
    pub last: Option<Timestamp>,
}

impl Failures {
    /// Adds pods that have ended and were not counted before.
    pub(super) fn after(self, succeeded: &[&Arc<Pod>], failed: &[&Arc<Pod>]) -> Self {
        let success = succeeded.iter().map(|pod| finished_at(pod)).max();
        let since = failed.iter().map(|pod| finished_at(pod)).filter(|time| success.is_none_or(|last| *time > last));
        let before = if success.is_some() { Self::default() } else { self };
        let (count, last) = since.fold((0, None), |(count, last), time| (count + 1, last.max(Some(time))));
        Self { count: before.count.saturating_add(count), last: last.or(before.last) }
    }

    /// Time until a pod may be created; zero if it may be created now.
    pub(super) fn delay(self, now: Timestamp) -> Duration {
        let Some(last) = self.last else { return Duration::ZERO };
        let doublings = u32::try_from(self.count.saturating_sub(1)).unwrap_or(u32::MAX);
        let delay = DELAY.saturating_mul(2_u32.saturating_pow(doublings)).min(DELAY_MAX);
        // A time in the future counts as now.
        delay.saturating_sub(Duration::try_from(now.duration_since(last)).unwrap_or_default())
    }
}

/// The time at which a pod ended: that of its last container. Without it, the time at which the pod stopped being ready, or
/// its deletion began.
pub(super) fn finished_at(pod: &Pod) -> Timestamp {
    last_exit(pod).or_else(|| unready_since(pod)).or_else(|| deleted_at(pod)).unwrap_or_else(|| created(&pod.metadata))
}

/// `None` if a container has not ended. Sidecars end last.
fn last_exit(pod: &Pod) -> Option<Timestamp> {
    let status = pod.status.as_ref()?;
    let exits = status
        .container_statuses
        .iter()
        .flatten()
        .chain(sidecar_statuses(pod))
        .map(|container| container.state.as_ref()?.terminated.as_ref()?.finished_at.as_ref().map(|time| time.0));
    exits.collect::<Option<Vec<_>>>()?.into_iter().max()
}

fn unready_since(pod: &Pod) -> Option<Timestamp> {
    let conditions = pod.status.as_ref()?.conditions.as_deref()?;
    let ready = conditions.iter().find(|condition| condition.type_ == "Ready" && condition.status == "False")?;
    ready.last_transition_time.as_ref().map(|time| time.0)
}

/// The deletion timestamp is the end of the grace period.
fn deleted_at(pod: &Pod) -> Option<Timestamp> {
    let end = pod.metadata.deletion_timestamp.as_ref()?.0;
    let grace = SignedDuration::from_secs(pod.metadata.deletion_grace_period_seconds.unwrap_or(0));
    end.checked_sub(grace).ok()
}
