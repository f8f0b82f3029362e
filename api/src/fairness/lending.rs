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
/// Smaller reviews count as this size, which limits the number of writes.
const REVIEW_BYTES_MIN: usize = 2 << 10;
/// Time for which a write keeps its seats during a call.
const SEATED_TIME: Duration = Duration::from_millis(100);

/// The seats of a running write.
pub(crate) struct Lendable {
    level: Arc<Level>,
    key: Key,
    waiting: OnceLock<OwnedSemaphorePermit>,
}

impl Lendable {
    pub(super) fn new(level: Arc<Level>, key: Key) -> Self {
        Self { level, key, waiting: OnceLock::new() }
    }

    fn lend(&self, review_bytes: usize) {
        let bytes = u32::try_from(review_bytes.max(REVIEW_BYTES_MIN)).unwrap_or(u32::MAX);
        if let Ok(permit) = Arc::clone(self.level.waiting_bytes()).try_acquire_many_owned(bytes)
            && self.waiting.set(permit).is_ok()
        {
            self.level.end_within(self.key, Duration::ZERO);
        }
    }
}

impl std::fmt::Debug for Lendable {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Lendable({})", self.level.name())
    }
}

/// Waits for the call of a webhook, and frees the seats of the request if it takes long.
pub(crate) async fn wait_for_webhook<T>(cx: &RequestContext, review_bytes: usize, call: impl Future<Output = T>) -> T {
    let mut call = pin!(call);
    if let Some(seats) = cx.seats.get() {
        match tokio::time::timeout(SEATED_TIME, &mut call).await {
            Ok(response) => return response,
            Err(_) => seats.lend(review_bytes),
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
    use api_machinery::flowcontrol::Work;

    #[test]
    fn writes_keep_their_seats_when_the_memory_for_waiting_ones_is_used() {
        let level = Arc::new(Level::new("level", &Arc::default()));
        level.set_seats(1);
        let flow = Arc::new(Flow::new("flow", "", None, Arc::clone(&level), ""));
        let info = RequestInfo::from_parts(&::http::Method::POST, "/api/v1/namespaces", "").unwrap();
        let cx = Arc::new(RequestContext::new(info, Arc::new(UserInfo::default())));
        let work = Work { seats: 1, final_seats: 0, final_time: Duration::ZERO };
        let start = || level.start(0, work, &flow, &cx).map(|started| Lendable::new(Arc::clone(&level), started.key));
        let first = start().unwrap();
        assert!(start().is_err());
        first.lend(WAITING_BYTES_MAX);
        let second = start().unwrap();
        second.lend(1);
        assert!(start().is_err());
        drop(first);
        second.lend(1);
        assert!(start().is_ok());
    }
}
