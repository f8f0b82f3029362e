//! Stops the pods in the order of their priority before the machine shuts down (kubelet: graceful node shutdown).

mod logind;

use crate::kubelet_config::Fields;
use crate::pods::observed::uid;
use crate::pods::plan::PodFailure;
use crate::pods::resources::{CRITICAL_PRIORITY, priority};
use crate::pods::roster::Roster;
use crate::pods::worker::{Shared, grace};
use futures::future::{OptionFuture, join_all};
use serde::Deserialize;
use std::convert::Infallible;
use std::io;
use std::sync::Arc;
use std::time::Duration;

/// Time before another attempt to reach systemd-logind.
const RETRY: Duration = Duration::from_secs(60);
const MESSAGE: &str = "Pod was terminated in response to imminent node shutdown.";

/// The time for the pods from one priority up to that of the next stage.
#[derive(Clone, Debug, Deserialize)]
pub(crate) struct Stage {
    priority: i32,
    #[serde(rename = "shutdownGracePeriodSeconds")]
    seconds: u64,
}

/// Reads the stages, lowest priority first. Without any, the agent does not delay a shutdown.
pub(crate) fn stages(fields: &mut Fields) -> Result<Vec<Stage>, String> {
    let all = fields.duration("shutdownGracePeriod")?.unwrap_or_default().as_secs();
    let critical = fields.duration("shutdownGracePeriodCriticalPods")?.unwrap_or_default().as_secs();
    let normal = all.checked_sub(critical).ok_or("shutdownGracePeriodCriticalPods: exceeds shutdownGracePeriod")?;
    let mut stages: Vec<Stage> = fields.take("shutdownGracePeriodByPodPriority")?.unwrap_or_default();
    stages.sort_by_key(|stage| stage.priority);
    match all {
        0 => Ok(stages),
        _ if stages.is_empty() => {
            Ok(vec![Stage { priority: 0, seconds: normal }, Stage { priority: CRITICAL_PRIORITY, seconds: critical }])
        }
        _ => Err("shutdownGracePeriod: cannot be combined with shutdownGracePeriodByPodPriority".to_owned()),
    }
}

/// Handles shutdowns until the future is dropped.
pub(crate) async fn run(shared: Arc<Shared>) {
    let Some(real) = &shared.options.real else { return };
    while !real.kubelet.shutdown.is_empty() {
        let Err(error) = follow(&shared, &real.kubelet.shutdown).await;
        tracing::warn!(%error, "failed to watch for a shutdown of the machine; retrying in {RETRY:?}");
        tokio::time::sleep(RETRY).await;
    }
}

async fn follow(shared: &Shared, stages: &[Stage]) -> io::Result<Infallible> {
    let needed = stages.iter().map(|stage| stage.seconds).fold(0, u64::saturating_add);
    let allowed = logind::delay_max().await?.as_secs();
    if allowed < needed {
        tracing::warn!("a shutdown waits only {allowed} s for pods; set InhibitDelayMaxSec={needed} in logind.conf");
    }
    let mut signals = logind::Signals::start()?;
    loop {
        // A shutdown can be cancelled.
        signals.until_shutdown_is(false).await?;
        shared.state.send_modify(|state| state.is_shutting_down = false);
        let mut lock = logind::Lock::take()?;
        tokio::select! {
            begun = signals.until_shutdown_is(true) => begun?,
            error = lock.lost() => return Err(error),
        }
        shared.recorder.node("Shutdown", "Shutdown manager detected shutdown event".to_owned());
        shared.state.send_modify(|state| state.is_shutting_down = true);
        let until_unstaged = || OptionFuture::from(shared.setup.as_ref().map(|setup| setup.csi.until_unstaged()));
        stop_pods(&shared.roster, stages, until_unstaged).await;
    }
}

/// Stops the pods stage by stage. Each stage also waits for the unstaging of CSI volumes without a pod, because the next one
/// can stop their driver.
async fn stop_pods<F: Future>(roster: &Roster, stages: &[Stage], until_unstaged: impl Fn() -> F) {
    for (index, stage) in stages.iter().enumerate() {
        let mut pods = roster.active();
        pods.retain(|pod| stages.iter().rposition(|stage| stage.priority <= priority(pod)).unwrap_or(0) == index);
        let mut stops = Vec::new();
        for pod in &pods {
            let grace_seconds = Some(grace(pod, None).as_secs().min(stage.seconds).cast_signed());
            let failure = PodFailure {
                reason: "Terminated".into(),
                message: MESSAGE.into(),
                event: MESSAGE.into(),
                grace_seconds,
                is_disruption: true,
            };
            stops.push(roster.terminate(uid(pod), failure));
        }
        let stopped = async {
            join_all(stops).await;
            until_unstaged().await;
        };
        if tokio::time::timeout(Duration::from_secs(stage.seconds), stopped).await.is_err() {
            tracing::warn!(
                priority = stage.priority,
                "some pods did not stop and release their volumes within their part of the shutdown"
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::kubelet_config;
    use serde_json::json;
    use tokio::time::timeout;

    #[tokio::test(start_paused = true)]
    async fn a_stage_waits_for_unstaging_until_its_time_ends() {
        let config = kubelet_config("shutdownGracePeriod: 30s\nshutdownGracePeriodCriticalPods: 10s").unwrap();
        let (roster, pod) =
            (Roster::default(), json!({"metadata": {"uid": "driver"}, "spec": {"priority": CRITICAL_PRIORITY}}));
        roster.add(Arc::new(serde_json::from_value(pod).unwrap()), Arc::default());
        let mut stop = std::pin::pin!(stop_pods(&roster, &config.shutdown, std::future::pending::<()>));
        for (seconds, is_stopped) in [(5, false), (16, true)] {
            timeout(Duration::from_secs(seconds), &mut stop).await.unwrap_err();
            assert_eq!(roster.get("driver").unwrap().termination.is_some(), is_stopped);
        }
    }

    // proves: KL-22
    #[tokio::test(start_paused = true)]
    async fn critical_pods_are_stopped_last_and_a_pod_that_hangs_uses_only_the_time_of_its_stage() {
        let config = kubelet_config("shutdownGracePeriod: 30s\nshutdownGracePeriodCriticalPods: 10s").unwrap();
        let roster = Roster::default();
        let pods = [("quick", -5, 3), ("hangs", 1000, 600), ("critical", CRITICAL_PRIORITY, 600)];
        for (uid, priority, grace) in pods {
            let pod = json!({"metadata": {"uid": uid}, "spec": {"priority": priority, "terminationGracePeriodSeconds": grace}});
            roster.add(Arc::new(serde_json::from_value(pod).unwrap()), Arc::default());
        }
        let graces = || pods.map(|(uid, ..)| roster.get(uid)?.termination?.grace_seconds);
        let mut stop = std::pin::pin!(stop_pods(&roster, &config.shutdown, || async {}));
        timeout(Duration::from_secs(19), &mut stop).await.unwrap_err();
        assert_eq!(graces(), [Some(3), Some(20), None]);
        timeout(Duration::from_secs(2), &mut stop).await.unwrap_err();
        assert_eq!(graces(), [Some(3), Some(20), Some(10)]);
        roster.set_ended("critical");
        timeout(Duration::from_secs(1), stop).await.unwrap();
    }
}
