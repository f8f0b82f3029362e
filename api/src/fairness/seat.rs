//! The seats of one request.

use super::flow::Flow;
use super::webhook_wait::ReleasableSeats;
use crate::filters::request_info::Verb;
use crate::http::RequestContext;
use crate::metrics;
use api_machinery::flowcontrol::{Key, Rejection, Work};
use std::sync::Arc;
use std::time::Duration;

/// Responses from this length on keep their seats while they are sent, because encryption takes as long as the handler.
const SENT_BYTES_MIN: u64 = 1024 * 1024;
/// The rate at which a client must read a long response to keep the seats. A slower one no longer occupies them.
const SENT_BYTES_PER_SECOND_MIN: u64 = 64 * 1024 * 1024;

/// The seats of a request, or its place in a queue. Freed when dropped.
pub(crate) struct Seat {
    flow: Arc<Flow>,
    key: Key,
    width: u32,
    verb: Verb,
    /// The beginning of the wait, or of the work if the request runs.
    since: Duration,
    is_running: bool,
    waited: Duration,
}

impl Seat {
    /// Waits for the seats.
    pub(super) async fn take(
        flow: &Arc<Flow>,
        cx: &Arc<RequestContext>,
        work: Work,
        wait_max: Duration,
    ) -> Result<Self, Rejection> {
        let rejected = |reason: &Rejection| flow.metrics.rejected(*reason);
        let started = flow.level().start(flow.hash(cx), work, flow, cx).inspect_err(rejected)?;
        let (key, width, verb) = (started.key, work.width(), cx.info.verb());
        let is_running = started.wait.is_none();
        let mut seat =
            Self { flow: Arc::clone(flow), key, width, verb, since: started.at, is_running, waited: Duration::ZERO };
        match started.wait {
            Some((granted, queue_length)) => {
                flow.metrics.queue(width, queue_length);
                if !matches!(tokio::time::timeout(wait_max, granted).await, Ok(Ok(()))) {
                    return Err(Rejection::TimeOut);
                }
                let now = flow.level().now();
                seat.waited = now.saturating_sub(seat.since);
                flow.metrics.leave_queue(width, seat.waited, true);
                (seat.since, seat.is_running) = (now, true);
            }
            None => flow.metrics.skip_queue(),
        }
        flow.metrics.run(width);
        metrics::in_flight(!verb.is_read()).inc();
        Ok(seat)
    }

    /// A handle that frees the seats before the request ends.
    pub(super) fn releasable(&self) -> ReleasableSeats {
        ReleasableSeats::new(Arc::clone(self.flow.level()), self.key)
    }

    /// The time for which the request has waited.
    pub(crate) fn waited(&self) -> Duration {
        self.waited
    }

    /// True if a response of this length keeps the seats while it is sent. They are freed after the time that a client with a
    /// fast connection needs, even if this one has not read all by then.
    pub(crate) fn is_kept_for(&self, bytes: u64) -> bool {
        let is_kept = bytes >= SENT_BYTES_MIN;
        if is_kept {
            let time = Duration::from_secs_f64(bytes as f64 / SENT_BYTES_PER_SECOND_MIN as f64);
            self.flow.level().end_within(self.key, time);
        }
        is_kept
    }
}

impl Drop for Seat {
    fn drop(&mut self) {
        let now = self.flow.level().finish(self.key);
        let time = now.saturating_sub(self.since);
        if self.is_running {
            self.flow.metrics.finish(self.width, time, self.verb == Verb::Watch);
            metrics::in_flight(!self.verb.is_read()).dec();
        } else {
            self.flow.metrics.leave_queue(self.width, time, false);
            self.flow.metrics.rejected(Rejection::TimeOut);
        }
    }
}

impl std::fmt::Debug for Seat {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Seat({} of {})", self.width, self.flow.name())
    }
}
