//! Restarts the agent's tasks when they panic. API server and store share the process and must keep running, so a panic
//! is logged and counted, and the task starts again after a delay.

use daemon::{Supervisor, TaskKind};
use futures::FutureExt;
use prometheus::{IntCounterVec, Opts};
use std::convert::Infallible;
use std::future::Future;
use std::panic::AssertUnwindSafe;
use std::sync::OnceLock;
use std::time::Duration;
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// Delay of the first restart; doubled each time.
const BACKOFF_MIN: Duration = Duration::from_secs(1);
/// Longest delay of a restart. After a run of more than this time the delay starts from the shortest again.
const BACKOFF_MAX: Duration = Duration::from_secs(60);

/// Starts a task that runs until the agent stops.
pub(crate) fn spawn<F: Future<Output = ()> + Send + 'static>(
    supervisor: &Supervisor,
    kind: TaskKind,
    make: impl FnMut() -> F + Send + 'static,
) {
    let token = supervisor.token().clone();
    supervisor.spawn(kind, async move {
        token.run_until_cancelled(keep_running(kind, &token, make)).await;
        Ok::<(), Infallible>(())
    });
}

/// Runs the future that `make` returns, and a new one after each panic. `token` cancels only the delay between two runs.
pub(crate) async fn keep_running<F: Future<Output = ()>>(
    kind: TaskKind,
    token: &CancellationToken,
    mut make: impl FnMut() -> F,
) {
    let mut backoff = BACKOFF_MIN;
    loop {
        let started = Instant::now();
        // Unwind safe: each run has new state, or state behind a lock that is consistent after every step.
        if AssertUnwindSafe(async { make().await }).catch_unwind().await.is_ok() {
            return;
        }
        panics().with_label_values(&[kind.name]).inc();
        if started.elapsed() > BACKOFF_MAX {
            backoff = BACKOFF_MIN;
        }
        tracing::error!(task = kind.name, seconds = backoff.as_secs(), "task panicked; restarting it after a delay");
        tokio::select! {
            () = token.cancelled() => return,
            () = tokio::time::sleep(backoff) => backoff = (backoff * 2).min(BACKOFF_MAX),
        }
    }
}

/// Runs work that blocks on a thread for such work.
pub(crate) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> std::io::Result<T> + Send + 'static,
) -> std::io::Result<T> {
    tokio::task::spawn_blocking(work).await.map_err(std::io::Error::other)?
}

/// Runs work that blocks, while another thread takes over the other tasks of this one. Unlike with [`blocking`], the work cannot
/// outlast a cancelled caller, and so cannot write to the folder of a pod after its removal.
pub(crate) fn blocking_in_place<T>(work: impl FnOnce() -> T) -> T {
    match Handle::try_current().map(|runtime| runtime.runtime_flavor()) {
        Ok(RuntimeFlavor::MultiThread) => tokio::task::block_in_place(work),
        _ => work(),
    }
}

fn panics() -> &'static IntCounterVec {
    static PANICS: OnceLock<IntCounterVec> = OnceLock::new();
    PANICS.get_or_init(|| {
        let options = Opts::new("node_task_panics_total", "Tasks of node agents that panicked and were started again");
        let panics = IntCounterVec::new(options, &["task"]).expect("the name and label are literals");
        if let Err(error) = daemon::metrics::registry().register(Box::new(panics.clone())) {
            tracing::warn!(%error, "a metric was registered twice");
        }
        panics
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use daemon::OnError;
    use std::cell::Cell;

    const KIND: TaskKind = TaskKind { name: "a test's task", on_error: OnError::Log };

    #[tokio::test(start_paused = true)]
    async fn a_task_that_panics_is_counted_and_restarted_with_growing_delays() {
        let (runs, started) = (Cell::new(0), Instant::now());
        let run = || {
            runs.set(runs.get() + 1);
            assert!(runs.get() > 3, "on purpose");
            async {}
        };
        keep_running(KIND, &CancellationToken::new(), run).await;
        assert_eq!((runs.get(), started.elapsed().as_secs()), (4, 1 + 2 + 4));
        assert_eq!(panics().with_label_values(&[KIND.name]).get(), 3);
    }

    #[tokio::test(start_paused = true)]
    async fn a_task_that_panics_is_not_restarted_when_the_agent_stops() {
        // A kind of its own: the other test counts the panics of its kind.
        let kind = TaskKind { name: "a stopping test's task", ..KIND };
        let token = CancellationToken::new();
        let run = || async {
            token.cancel();
            panic!("on purpose");
        };
        keep_running(kind, &token, run).await;
    }
}
