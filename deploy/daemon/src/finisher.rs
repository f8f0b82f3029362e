//! Finishes the calls to other servers whose callers are cancelled.
//!
//! The other server may continue its work after a disconnect. If the call then released its permits, a client could exceed any limit
//! of concurrent calls by cancelling its requests.

use futures::FutureExt;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::task::JoinSet;

/// Calls without a caller. Further ones are dropped, because their memory no longer counts for a connection.
const CALLS_MAX: usize = 256;

/// Owns the calls that have lost their callers. Dropping it ends them.
#[derive(Debug, Default)]
pub struct Finisher(Mutex<JoinSet<()>>);

impl Finisher {
    /// Runs `call` in the caller's task, and moves it to a task of its own if the caller is cancelled. It must have a time limit.
    pub async fn run<T: 'static>(&self, call: impl Future<Output = T> + Send + 'static) -> T {
        let mut running = Running { finisher: self, call: None };
        let result = running.call.insert(call.boxed()).await;
        running.call = None;
        result
    }
}

struct Running<'a, T: 'static> {
    finisher: &'a Finisher,
    /// `None` after the call has ended.
    call: Option<BoxFuture<'static, T>>,
}

impl<T> Drop for Running<'_, T> {
    fn drop(&mut self) {
        // A future that has panicked must not be polled again.
        let Some(call) = self.call.take().filter(|_| !std::thread::panicking()) else { return };
        let mut tasks = self.finisher.0.lock();
        while tasks.try_join_next().is_some() {}
        if tasks.len() < CALLS_MAX
            && let Ok(runtime) = Handle::try_current()
        {
            tasks.spawn_on(call.map(drop), &runtime);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Arc;
    use std::time::Duration;
    use tokio::time::sleep;

    #[tokio::test(start_paused = true)]
    async fn a_limited_number_of_cancelled_calls_run_to_their_end() {
        let (finisher, calls) = (Finisher::default(), Arc::new(()));
        for _round in 0..2 {
            for _ in 0..2 * CALLS_MAX {
                let held = Arc::clone(&calls);
                assert!(finisher.run(sleep(Duration::from_secs(2)).map(|()| drop(held))).now_or_never().is_none());
            }
            sleep(Duration::from_secs(1)).await;
            assert_eq!(Arc::strong_count(&calls), 1 + CALLS_MAX);
            sleep(Duration::from_secs(2)).await;
            assert_eq!(Arc::strong_count(&calls), 1);
        }
    }
}
