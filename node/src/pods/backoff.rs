//! Back-off of containers that keep ending (`CrashLoopBackOff`).

use super::observed::containers;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;
use std::collections::HashMap;

/// Delay of the second restart, as in the kubelet. The first restart is immediate.
const FIRST_SECONDS: i64 = 10;
/// Longest delay, as in the kubelet.
const MAX_SECONDS: i64 = 300;
/// The back-off of a container that ran for longer than this begins again (kubelet: twice the longest delay).
const RESET_SECONDS: i64 = 2 * MAX_SECONDS;

/// The back-off of each container of one pod.
#[derive(Clone, Debug, Default)]
pub struct Backoff {
    /// By container name: the delay in seconds, and the time of the last restart.
    waits: HashMap<String, (i64, Timestamp)>,
}

impl Backoff {
    /// Seconds until a container that ended at `finished` may be restarted; 0 if it may start now.
    pub fn seconds_left(&self, container: &str, finished: Timestamp, now: Timestamp) -> i64 {
        let Some((wait, started)) = self.waits.get(container) else { return 0 };
        if finished.as_second() - started.as_second() > RESET_SECONDS {
            return 0;
        }
        // Negative if the clock was set back.
        let waited = now.as_second() - finished.as_second();
        if (0..*wait).contains(&waited) { wait - waited } else { 0 }
    }

    /// The current delay in seconds, for the message of `CrashLoopBackOff`.
    pub fn wait_seconds(&self, container: &str) -> i64 {
        self.waits.get(container).map_or(0, |(wait, _)| *wait)
    }

    /// Ends the back-off of the containers whose image or resources have changed, as the kubelet does.
    pub fn reset_changed(&mut self, old: &Pod, new: &Pod) {
        for (old, new) in containers(old).zip(containers(new)) {
            if old.image != new.image || old.resources != new.resources {
                self.waits.remove(&new.name);
            }
        }
    }

    /// Records a restart, which doubles the next delay.
    pub fn restarted(&mut self, container: &str, finished: Timestamp, now: Timestamp) {
        let next = match self.waits.get(container) {
            Some((wait, started)) if finished.as_second() - started.as_second() <= RESET_SECONDS => {
                (wait * 2).min(MAX_SECONDS)
            }
            _ => FIRST_SECONDS,
        };
        self.waits.insert(container.to_owned(), (next, now));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_clock_that_is_set_back_does_not_lengthen_the_back_off() {
        let (ahead, now) = (Timestamp::from_second(100_000).unwrap(), Timestamp::from_second(1000).unwrap());
        let mut backoff = Backoff::default();
        backoff.restarted("c", ahead, ahead);
        assert_eq!(backoff.seconds_left("c", ahead, now), 0);
    }
}
