//! Watches the status of the container runtime for the node's `Ready` condition.
//!
//! A separate task calls the runtime, so that a runtime that hangs delays neither the node's Lease nor its status.
//! Messages and times are those of the kubelet.

use crate::pods::status::duration;
use node_cri::{Error, Handler, Image, Runtime, RuntimeStatus};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;

/// Time between two status calls.
const STATUS_PERIOD: Duration = Duration::from_secs(5);
/// The same time while the runtime of a new agent is not ready, for at most [`STARTING_MAX`] (kubelet: `fastStatusUpdateOnce`).
const STARTING_PERIOD: Duration = Duration::from_millis(100);
const STARTING_MAX: Duration = Duration::from_secs(120);
/// Time between two lists of the images.
const IMAGES_PERIOD: Duration = Duration::from_secs(30);
/// A runtime that was not ready for this long counts as down (kubelet: `maxWaitForContainerRuntime`).
const DOWN_AFTER: Duration = Duration::from_secs(30);
/// Longest time without a complete list of sandboxes and containers (kubelet: the PLEG's `RelistThreshold`).
const UNLISTED_MAX: Duration = Duration::from_secs(3 * 60);

/// The last known state of the runtime.
#[derive(Clone, Debug, Default)]
pub struct RuntimeState {
    ready_at: Option<Instant>,
    /// Message of the runtime's last status, if it was not ready.
    error: Option<String>,
    pub images: Vec<Image>,
    pub handlers: Vec<Handler>,
    pub has_strict_groups: Option<bool>,
}

impl RuntimeState {
    fn update(&mut self, status: Result<RuntimeStatus, Error>, now: Instant) {
        // A failed call changes nothing. After enough of them `ready_at` is so old that the runtime counts as down.
        let Ok(status) = status else { return };
        self.error = match (status.runtime_ready, status.network_ready) {
            (true, true) => None,
            (false, _) => Some(format!("container runtime not ready: {}", status.message)),
            (true, false) => Some(format!("container runtime network not ready: {}", status.message)),
        };
        if status.runtime_ready {
            self.ready_at = Some(now);
        }
        self.handlers = status.handlers;
        self.has_strict_groups = status.has_strict_groups;
    }

    /// True after the first response of the runtime.
    pub fn has_responded(&self) -> bool {
        self.ready_at.is_some() || self.error.is_some()
    }

    /// True if the runtime has reported that it or its network is not ready.
    pub fn has_error(&self) -> bool {
        self.error.is_some()
    }

    /// The reason why the node is not ready, if any. `listed_at` is the time of the last complete list of containers.
    pub fn not_ready_reason(&self, listed_at: Instant, now: Instant) -> Option<String> {
        let mut errors = Vec::new();
        match self.ready_at {
            None => errors.push("container runtime status check may not have completed yet".to_owned()),
            Some(at) if now - at >= DOWN_AFTER => errors.push("container runtime is down".to_owned()),
            Some(_) => {}
        }
        if now - listed_at > UNLISTED_MAX {
            let [ago, most] = [now - listed_at, UNLISTED_MAX].map(|time| duration(time.as_secs().cast_signed()));
            errors.push(format!("PLEG is not healthy: pleg was last seen active {ago} ago; threshold is {most}"));
        }
        errors.extend(self.error.clone());
        match errors.as_slice() {
            [] | [_] => errors.pop(),
            several => Some(format!("[{}]", several.join(", "))),
        }
    }
}

/// Sends the state of the runtime to `sender` until the future is dropped.
pub async fn watch(runtime: Arc<dyn Runtime>, sender: watch::Sender<RuntimeState>) {
    let status = async {
        let started = Instant::now();
        loop {
            let status = runtime.status().await;
            if let Err(error) = &status {
                tracing::warn!(%error, "failed to read the container runtime's status");
            }
            sender.send_modify(|state| state.update(status, Instant::now()));
            let is_starting = sender.borrow().has_error() && started.elapsed() < STARTING_MAX;
            tokio::time::sleep(if is_starting { STARTING_PERIOD } else { STATUS_PERIOD }).await;
        }
    };
    let images = async {
        loop {
            if let Ok(images) = runtime.list_images().await {
                sender.send_modify(|state| state.images = images);
            }
            tokio::time::sleep(IMAGES_PERIOD).await;
        }
    };
    tokio::join!(status, images);
}

#[cfg(test)]
mod tests {
    use super::*;
    use node_cri::ErrorKind;

    #[test]
    fn a_runtime_that_hangs_or_is_not_ready_is_reported_as_by_the_kubelet() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let ready = |runtime_ready, network_ready| {
            Ok(RuntimeStatus {
                runtime_ready,
                network_ready,
                message: "X=false".to_owned(),
                ..RuntimeStatus::default()
            })
        };
        let mut state = RuntimeState::default();
        let unknown = "container runtime status check may not have completed yet";
        assert_eq!(state.not_ready_reason(start, start).as_deref(), Some(unknown));
        state.update(ready(true, true), start);
        state.update(Err(Error::new(ErrorKind::DeadlineExceeded, "hangs")), at(20));
        assert_eq!(state.not_ready_reason(start, at(29)), None);
        assert_eq!(state.not_ready_reason(start, at(30)).as_deref(), Some("container runtime is down"));
        let both =
            "[container runtime is down, PLEG is not healthy: pleg was last seen active 3m5s ago; threshold is 3m0s]";
        assert_eq!(state.not_ready_reason(start, at(185)).as_deref(), Some(both));
        state.update(ready(true, false), at(200));
        let network = "container runtime network not ready: X=false";
        assert_eq!(state.not_ready_reason(at(200), at(201)).as_deref(), Some(network));
        state.update(ready(false, false), at(205));
        assert_eq!(state.not_ready_reason(at(205), at(206)).as_deref(), Some("container runtime not ready: X=false"));
        state.update(ready(true, true), at(210));
        assert_eq!(state.not_ready_reason(at(210), at(211)), None);
    }
}
