//! Frees the seats of a write that waits for a slow admission webhook, so that the webhook does not fill the priority level.
//!
//! Seats also limit the memory of running writes. A write without seats therefore counts in [`WAITING_BYTES_MAX`] until it ends.

use super::level::Level;
use crate::http::RequestContext;
use api_machinery::flowcontrol::Key;
use std::pin::pin;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::OwnedSemaphorePermit;

/// Size of the reviews of all writes without seats in one priority level. Further writes keep their seats.
pub(super) const WAITING_BYTES_MAX: usize = 8 << 20;
/// Smaller reviews count as this size, which limits the number of writes. Each can keep some hundred KiB that no other limit counts:
/// its headers and small decoded objects.
const REVIEW_BYTES_MIN: usize = 16 << 10;
/// Time for which a write keeps its seats during a call.
const SEATED_TIME: Duration = Duration::from_millis(100);

/// The seats of a running write.
pub(crate) struct ReleasableSeats {
    level: Arc<Level>,
    key: Key,
    waiting: OnceLock<OwnedSemaphorePermit>,
}

impl ReleasableSeats {
    pub(super) fn new(level: Arc<Level>, key: Key) -> Self {
        Self { level, key, waiting: OnceLock::new() }
    }

    fn release(&self, review_bytes: usize) {
        let bytes = u32::try_from(review_bytes.max(REVIEW_BYTES_MIN)).unwrap_or(u32::MAX);
        if let Ok(permit) = Arc::clone(self.level.waiting_bytes()).try_acquire_many_owned(bytes)
            && self.waiting.set(permit).is_ok()
        {
            self.level.end_within(self.key, Duration::ZERO);
        }
    }
}

impl std::fmt::Debug for ReleasableSeats {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "ReleasableSeats({})", self.level.name())
    }
}

/// Waits for the call of a webhook, and frees the seats of the request if it takes long.
///
/// The seats are kept while the webhook is overloaded. Only they limit the queue of its calls, and with a long queue one user could
/// make calls time out, which skips a webhook with the failure policy Ignore.
pub(crate) async fn wait_for_webhook<T>(
    cx: &RequestContext,
    review_bytes: usize,
    is_overloaded: impl Fn() -> bool,
    call: impl Future<Output = T>,
) -> T {
    let mut call = pin!(call);
    while let Some(seats) = cx.seats.get() {
        if let Ok(response) = tokio::time::timeout(SEATED_TIME, &mut call).await {
            return response;
        }
        if !is_overloaded() {
            seats.release(review_bytes);
            break;
        }
    }
    call.await
}

#[cfg(test)]
mod tests {
    use super::super::flow::Flow;
    use super::*;
    use crate::auth::UserInfo;
    use crate::filters::request_info::RequestInfo;
    use api_machinery::flowcontrol::{Rejection, Work};

    fn context() -> RequestContext {
        let info = RequestInfo::from_parts(&::http::Method::POST, "/api/v1/namespaces", "").unwrap();
        RequestContext::new(info, Arc::new(UserInfo::default()))
    }

    /// A function that starts a write in a level with one seat.
    fn one_seat() -> impl Fn() -> Result<ReleasableSeats, Rejection> {
        let level = Arc::new(Level::new("level", &Arc::default()));
        level.set_seats(1);
        let flow = Arc::new(Flow::new("flow", "", None, Arc::clone(&level), ""));
        let (cx, work) = (Arc::new(context()), Work { seats: 1, final_seats: 0, final_time: Duration::ZERO });
        move || level.start(0, work, &flow, &cx).map(|started| ReleasableSeats::new(Arc::clone(&level), started.key))
    }

    #[tokio::test(start_paused = true)]
    async fn writes_keep_their_seats_while_the_webhook_is_overloaded() {
        let (start, cx) = (one_seat(), context());
        cx.seats.set(start().unwrap()).unwrap();
        for is_overloaded in [true, false] {
            let call = wait_for_webhook(&cx, 1, || is_overloaded, std::future::pending::<()>());
            assert!(tokio::time::timeout(SEATED_TIME * 10, call).await.is_err());
            assert_eq!(start().is_err(), is_overloaded);
        }
    }

    #[test]
    fn only_some_hundred_writes_with_small_reviews_wait_without_seats() {
        let (start, mut running) = (one_seat(), Vec::new());
        while let Ok(write) = start() {
            write.release(1);
            running.push(write);
        }
        assert_eq!(running.len(), 512 + 1);
    }

    #[test]
    fn writes_keep_their_seats_when_the_memory_for_waiting_ones_is_used() {
        let start = one_seat();
        let first = start().unwrap();
        assert!(start().is_err());
        first.release(WAITING_BYTES_MAX);
        let second = start().unwrap();
        second.release(1);
        assert!(start().is_err());
        drop(first);
        second.release(1);
        assert!(start().is_ok());
    }
}
