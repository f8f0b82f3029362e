//! The process of a simulated member: its tasks can be stopped for a while, as by SIGSTOP, or ended at once, as by SIGKILL.

use std::cell::RefCell;
use std::future::Future;
use std::io;
use std::path::Path;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::task::{Context, Poll, Waker};

use parking_lot::Mutex;
use tokio::task::{AbortHandle, JoinHandle};
use tokio_util::sync::CancellationToken;

use super::hooks::Observer;

/// Finished tasks are forgotten when the list has reached this length, or twice the number of running ones.
const TASKS_MIN: usize = 64;

thread_local! {
    /// The process of the task that runs now.
    static CURRENT: RefCell<Option<Process>> = const { RefCell::new(None) };
}

/// A simulated process. Tasks that are started by its tasks belong to it too. Cheap to clone.
#[derive(Clone)]
pub struct Process {
    inner: Arc<Inner>,
}

struct Inner {
    observer: Arc<dyn Observer>,
    killed: CancellationToken,
    paused: AtomicBool,
    /// Tasks that were woken during the pause.
    waiting: Mutex<Vec<Waker>>,
    tasks: Mutex<Tasks>,
    disk_full: AtomicBool,
    /// Changes of files until the process ends; 0 for never.
    writes_left: AtomicU64,
}

#[derive(Default)]
struct Tasks {
    running: Vec<AbortHandle>,
    /// Length of the list at which finished tasks are removed.
    limit: usize,
}

/// A future that runs as a part of a process.
struct InProcess<F> {
    process: Process,
    future: Pin<Box<F>>,
}

/// Starts a task in the current process.
#[allow(clippy::disallowed_methods, reason = "the simulation owns all tasks of its runtime")]
pub(crate) fn spawn<F>(future: F) -> JoinHandle<F::Output>
where
    F: Future + Send + 'static,
    F::Output: Send + 'static,
{
    match current() {
        Some(process) => process.spawn(future),
        None => tokio::spawn(future),
    }
}

/// Bytes that the current process can still write to the disk of its state.
pub(crate) fn free_bytes(_path: &Path) -> io::Result<u64> {
    let is_full = current().is_some_and(|process| process.inner.disk_full.load(Ordering::Relaxed));
    Ok(if is_full { 0 } else { u64::MAX })
}

pub(super) fn current() -> Option<Process> {
    CURRENT.with_borrow(Clone::clone)
}

impl Process {
    /// A process without tasks.
    pub fn new(observer: Arc<dyn Observer>) -> Self {
        let inner = Inner {
            observer,
            killed: CancellationToken::new(),
            paused: AtomicBool::new(false),
            waiting: Mutex::default(),
            tasks: Mutex::default(),
            disk_full: AtomicBool::new(false),
            writes_left: AtomicU64::new(0),
        };
        Self { inner: Arc::new(inner) }
    }

    /// Starts a task of this process.
    #[allow(clippy::disallowed_methods, reason = "the simulation owns all tasks of its runtime")]
    pub fn spawn<F>(&self, future: F) -> JoinHandle<F::Output>
    where
        F: Future + Send + 'static,
        F::Output: Send + 'static,
    {
        let task = tokio::spawn(self.run(future));
        if self.is_killed() {
            task.abort();
        }
        self.inner.tasks.lock().add(task.abort_handle());
        task
    }

    /// Runs a future as a part of this process, for example the call of a client.
    pub fn run<F: Future>(&self, future: F) -> impl Future<Output = F::Output> + use<F> {
        InProcess { process: self.clone(), future: Box::pin(future) }
    }

    /// Stops all tasks until [`Self::resume`]. The clock goes on.
    pub fn pause(&self) {
        self.inner.paused.store(true, Ordering::Relaxed);
    }

    /// Continues after [`Self::pause`].
    pub fn resume(&self) {
        self.inner.paused.store(false, Ordering::Relaxed);
        let waiting = std::mem::take(&mut *self.inner.waiting.lock());
        waiting.into_iter().for_each(Waker::wake);
    }

    /// Ends all tasks where they are. They are dropped when the runtime runs next.
    pub fn kill(&self) {
        self.inner.killed.cancel();
        let running = std::mem::take(&mut self.inner.tasks.lock().running);
        running.iter().for_each(AbortHandle::abort);
    }

    /// Ends the process from within, like `abort`: the calling code does not continue.
    pub fn abort(&self) -> ! {
        self.kill();
        std::panic::resume_unwind(Box::new("the simulated process has ended"))
    }

    pub fn is_killed(&self) -> bool {
        self.inner.killed.is_cancelled()
    }

    /// Waits for the end of the process.
    pub async fn killed(&self) {
        self.inner.killed.cancelled().await;
    }

    /// Makes flushes of the state fail for lack of space, or ends that.
    pub fn set_disk_full(&self, full: bool) {
        self.inner.disk_full.store(full, Ordering::Relaxed);
    }

    /// Ends the process just before the n-th change of a file from now; 1 is the next one.
    pub fn kill_at_write(&self, writes_ahead: u64) {
        self.inner.writes_left.store(writes_ahead, Ordering::Relaxed);
    }

    pub(super) fn count_write(&self) {
        let left = self.inner.writes_left.load(Ordering::Relaxed);
        if left > 0 && !self.is_killed() {
            self.inner.writes_left.store(left - 1, Ordering::Relaxed);
            if left == 1 {
                self.abort();
            }
        }
    }

    pub(super) fn observer(&self) -> Option<Arc<dyn Observer>> {
        (!self.is_killed()).then(|| Arc::clone(&self.inner.observer))
    }
}

impl Tasks {
    fn add(&mut self, task: AbortHandle) {
        if self.running.len() >= self.limit {
            self.running.retain(|task| !task.is_finished());
            self.limit = (2 * self.running.len()).max(TASKS_MIN);
        }
        self.running.push(task);
    }
}

impl<F: Future> Future for InProcess<F> {
    type Output = F::Output;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<F::Output> {
        let inner = &self.process.inner;
        if inner.paused.load(Ordering::Relaxed) && !self.process.is_killed() {
            inner.waiting.lock().push(context.waker().clone());
            return Poll::Pending;
        }
        let outer = CURRENT.replace(Some(self.process.clone()));
        // Restored also if the process ends in this call.
        let _restore = Restore(outer);
        self.future.as_mut().poll(context)
    }
}

struct Restore(Option<Process>);

impl Drop for Restore {
    fn drop(&mut self) {
        CURRENT.set(self.0.take());
    }
}
