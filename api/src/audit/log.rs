//! The queue between requests and the audit log, and the task that writes it.
//!
//! Requests never write to the disk themselves. In blocking modes they wait until their event is written. The queue is limited in
//! number and bytes: above the limits, requests wait in blocking modes, and events are lost in the batch mode. Events of requests
//! whose client has disconnected, and of renewals of Leases, wait in tasks, which have a limit of their own. The last event of a
//! request that has run may exceed that limit; new requests then wait behind it.

use super::file::{Limits, RotatingFile};
use crate::metrics;
use daemon::{OnError, Supervisor, TaskKind};
use jiff::Timestamp;
use std::io::{self, Write};
use std::path::PathBuf;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};
use tokio::task::{JoinError, JoinHandle, spawn_blocking};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

const WRITER: TaskKind = TaskKind { name: "audit-log", on_error: OnError::Log };
/// Events in the queue (kube-apiserver's value for its buffer).
const QUEUE_EVENTS_MAX: usize = 10_000;
/// Length of the events in the queue, in units of [`UNIT_BYTES`].
const QUEUE_UNITS_MAX: u32 = 64 * 1024;
/// Length of the events that wait for the queue without their request, in the same units. Above this they are lost, except
/// those of [`Log::write_last`].
const LATE_UNITS_MAX: u32 = QUEUE_UNITS_MAX;
const UNIT_BYTES: usize = 1024;
/// Events that are written at once.
const BATCH_EVENTS_MAX: usize = 256;
/// If no batch ends in this time, the disk hangs: requests stop waiting, and events that are not in the queue are lost.
const WRITE_TIMEOUT: Duration = Duration::from_secs(10);

/// The relation between a response and its events.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Mode {
    /// Responses do not wait. Events are lost if the log is slower than the requests.
    Batch,
    /// Responses wait until their events are written, but not if that fails. Renewals of Leases do not wait.
    #[default]
    Blocking,
    /// As `Blocking`; and a request fails if the event of its arrival cannot be written.
    BlockingStrict,
}

/// The format of a line.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Format {
    #[default]
    Json,
    /// Text with a part of the information.
    Legacy,
}

/// Settings of the log.
#[derive(Clone, Debug, Default)]
pub struct Config {
    /// The file; `None` for the standard output.
    pub path: Option<PathBuf>,
    pub limits: Limits,
    pub format: Format,
    pub mode: Mode,
}

/// An open audit log.
pub(crate) struct Log {
    queue: Queue,
    /// Tasks that wait for the queue, and the memory for their events.
    late: TaskTracker,
    late_space: Arc<Semaphore>,
    /// Tasks of [`Self::write_last`] that got none of that memory.
    overflow: TaskTracker,
    runtime: Handle,
    closing: CancellationToken,
    closed: CancellationToken,
    format: Format,
    mode: Mode,
}

#[derive(Clone)]
struct Queue {
    lines: mpsc::Sender<Line>,
    space: Arc<Semaphore>,
    /// Number of batches that the writer has finished.
    batches: Arc<AtomicUsize>,
}

struct Line {
    text: Vec<u8>,
    /// Released when the line is written.
    _space: OwnedSemaphorePermit,
    /// Receives the result.
    written: Option<oneshot::Sender<bool>>,
}

impl Log {
    /// Opens the log and starts the task that writes it.
    ///
    /// # Errors
    /// The file cannot be opened.
    pub(crate) fn open(config: &Config, supervisor: &Supervisor) -> io::Result<Self> {
        let output = match &config.path {
            Some(path) => Output::File(RotatingFile::open(path, config.limits.clone())?),
            None => Output::Stdout,
        };
        let (sender, lines) = mpsc::channel(QUEUE_EVENTS_MAX);
        let (closing, closed) = (CancellationToken::new(), CancellationToken::new());
        let batches = Arc::new(AtomicUsize::new(0));
        let writer = Writer { output, batches: Arc::clone(&batches), maintenance: None, has_failed: false };
        let (stop, done) = (closing.clone(), closed.clone().drop_guard());
        supervisor.spawn(WRITER, async move {
            let _done = done;
            writer.run(lines, stop).await
        });
        Ok(Self {
            queue: Queue { lines: sender, space: Arc::new(Semaphore::new(QUEUE_UNITS_MAX as usize)), batches },
            late: TaskTracker::new(),
            late_space: Arc::new(Semaphore::new(LATE_UNITS_MAX as usize)),
            overflow: TaskTracker::new(),
            runtime: Handle::current(),
            closing,
            closed,
            format: config.format,
            mode: config.mode,
        })
    }

    pub(super) fn format(&self) -> Format {
        self.format
    }

    pub(super) fn mode(&self) -> Mode {
        self.mode
    }

    /// Writes a line. Returns false if that failed and the request must fail, too. In blocking modes, `on_queued` is called when
    /// the line is in the queue: from then on it is written even if this future is dropped.
    pub(super) async fn write(
        &self,
        encode: impl Fn() -> Vec<u8> + Send + Sync,
        on_queued: impl FnOnce() + Send,
    ) -> bool {
        if self.mode == Mode::Batch {
            self.write_later(encode());
            return true;
        }
        let is_written = self.queue.unless_stalled(self.written(encode, on_queued)).await.flatten();
        if is_written.is_none() {
            metrics::audit_error();
        }
        is_written == Some(true) || self.mode != Mode::BlockingStrict
    }

    /// Waits until the line is written. `None` if the log is closed.
    async fn written(
        &self,
        encode: impl Fn() -> Vec<u8> + Send + Sync,
        on_queued: impl FnOnce() + Send,
    ) -> Option<bool> {
        let (written, result) = oneshot::channel();
        let text = encode();
        let needed = units(&text);
        let (text, space) = match Arc::clone(&self.queue.space).try_acquire_many_owned(needed) {
            Ok(space) => (text, space),
            Err(_) => {
                // No limit counts the line yet, and it can be six times as large as its event.
                drop(text);
                let space = Arc::clone(&self.queue.space).acquire_many_owned(needed).await.ok()?;
                (encode(), space)
            }
        };
        self.queue.lines.send(Line { text, _space: space, written: Some(written) }).await.ok()?;
        on_queued();
        result.await.ok()
    }

    /// Writes a line that no request waits for. If the queue is full, the line is lost in the batch mode, and a task waits for
    /// capacity in the blocking modes.
    pub(super) fn write_later(&self, text: Vec<u8>) {
        if !self.try_write_later(text) {
            metrics::audit_error();
        }
    }

    /// Delays a new request while events exceed [`LATE_UNITS_MAX`], so that they cannot collect faster than they are written.
    pub(super) async fn admit(&self) {
        if !self.overflow.is_empty() {
            drop(self.queue.unless_stalled(self.queue.space.acquire()).await);
        }
    }

    /// As [`Self::write_later`], for the last event of a request that has passed [`Self::admit`]. In blocking modes, other events
    /// cannot displace it. Above the limit it is encoded again after the wait, because a line can be six times as large as its event.
    pub(super) fn write_last(&self, encode: impl Fn() -> Vec<u8> + Send + Sync + 'static) {
        let text = encode();
        if self.mode == Mode::Batch {
            return self.write_later(text);
        }
        let needed = units(&text);
        if self.try_write_later(text) {
            return;
        }
        let queue = self.queue.clone();
        let write = async move {
            let send = async {
                let space = Arc::clone(&queue.space).acquire_many_owned(needed).await.ok()?;
                queue.lines.send(Line { text: encode(), _space: space, written: None }).await.ok()
            };
            if queue.unless_stalled(send).await.flatten().is_none() {
                metrics::audit_error();
            }
        };
        self.late.spawn_on(self.overflow.track_future(write), &self.runtime);
    }

    /// Runs a task that finishes an event. [`Self::close`] waits for it.
    pub(super) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.late.spawn_on(task, &self.runtime);
    }

    /// Returns false if there is no capacity.
    fn try_write_later(&self, text: Vec<u8>) -> bool {
        let Err(text) = self.queue.try_send(text) else { return true };
        let late_space = match self.mode {
            Mode::Batch => None,
            Mode::Blocking | Mode::BlockingStrict => {
                Arc::clone(&self.late_space).try_acquire_many_owned(units(&text)).ok()
            }
        };
        let Some(late_space) = late_space else { return false };
        let queue = self.queue.clone();
        let write = async move {
            let _late_space = late_space;
            if queue.unless_stalled(queue.send(text)).await.flatten().is_none() {
                metrics::audit_error();
            }
        };
        self.late.spawn_on(write, &self.runtime);
        true
    }

    /// Occupies the queue, as if the disk did not respond.
    #[cfg(test)]
    pub(super) async fn fill(&self) -> OwnedSemaphorePermit {
        Arc::clone(&self.queue.space).acquire_many_owned(QUEUE_UNITS_MAX).await.expect("the log is open")
    }

    /// Occupies the memory for late events, as if many clients had disconnected.
    #[cfg(test)]
    pub(super) fn fill_late(&self) -> OwnedSemaphorePermit {
        Arc::clone(&self.late_space).try_acquire_many_owned(LATE_UNITS_MAX).expect("no event is late")
    }

    /// Writes what is in the queue or waits for it, and ends the task.
    pub(super) async fn close(&self) {
        self.late.close();
        self.late.wait().await;
        self.closing.cancel();
        self.closed.cancelled().await;
    }
}

impl Queue {
    /// Runs `wait`, or returns `None` if the disk hangs. With a fixed time limit, a client could hide its events behind a backlog.
    async fn unless_stalled<T>(&self, wait: impl Future<Output = T>) -> Option<T> {
        let mut wait = pin!(wait);
        loop {
            let batches = self.batches.load(Relaxed);
            let result = tokio::time::timeout(WRITE_TIMEOUT, &mut wait).await.ok();
            if result.is_some() || self.batches.load(Relaxed) == batches {
                return result;
            }
        }
    }

    /// Waits for capacity. `None` if the log is closed.
    async fn send(&self, text: Vec<u8>) -> Option<()> {
        let space = Arc::clone(&self.space).acquire_many_owned(units(&text)).await.ok()?;
        self.lines.send(Line { text, _space: space, written: None }).await.ok()
    }

    /// Returns the text if there is no capacity.
    fn try_send(&self, text: Vec<u8>) -> Result<(), Vec<u8>> {
        match Arc::clone(&self.space).try_acquire_many_owned(units(&text)) {
            Ok(space) => {
                let line = Line { text, _space: space, written: None };
                self.lines.try_send(line).map_err(|error| error.into_inner().text)
            }
            Err(_) => Err(text),
        }
    }
}

fn units(text: &[u8]) -> u32 {
    u32::try_from(text.len().div_ceil(UNIT_BYTES)).unwrap_or(u32::MAX).min(QUEUE_UNITS_MAX)
}

enum Output {
    Stdout,
    File(RotatingFile),
}

struct Writer {
    output: Output,
    batches: Arc<AtomicUsize>,
    /// Compression and removal of old files, which can take minutes.
    maintenance: Option<JoinHandle<()>>,
    /// True after an error, which is logged once.
    has_failed: bool,
}

impl Writer {
    async fn run(self, mut lines: mpsc::Receiver<Line>, stop: CancellationToken) -> Result<(), JoinError> {
        let (mut writer, mut batch) = (self, Vec::new());
        loop {
            let received = tokio::select! {
                biased;
                received = lines.recv_many(&mut batch, BATCH_EVENTS_MAX) => received,
                () = stop.cancelled(), if !lines.is_closed() => {
                    lines.close();
                    continue;
                }
            };
            if received == 0 {
                return Ok(());
            }
            (writer, batch) = spawn_blocking(move || {
                writer.write(&mut batch);
                (writer, batch)
            })
            .await?;
            writer.maintain();
        }
    }

    fn write(&mut self, batch: &mut Vec<Line>) {
        let texts = batch.iter().map(|line| &line.text[..]);
        let result = match &mut self.output {
            Output::Stdout => {
                let mut stdout = io::stdout().lock();
                texts.into_iter().try_for_each(|text| stdout.write_all(text)).and_then(|()| stdout.flush())
            }
            Output::File(file) => file.write(texts, Timestamp::now()),
        };
        if let Err(error) = &result {
            batch.iter().for_each(|_| metrics::audit_error());
            if !self.has_failed {
                tracing::error!(%error, "failed to write audit events; further errors are only counted");
            }
        }
        self.has_failed = result.is_err();
        self.batches.fetch_add(1, Relaxed);
        for line in batch.drain(..) {
            if let Some(written) = line.written {
                // The client may have disconnected.
                let _ = written.send(result.is_ok());
            }
        }
    }

    /// Starts to compress and remove old files, if there is a new one and the last run has ended.
    fn maintain(&mut self) {
        if let Output::File(file) = &mut self.output
            && self.maintenance.as_ref().is_none_or(JoinHandle::is_finished)
            && let Some(old) = file.take_maintenance()
        {
            self.maintenance = Some(spawn_blocking(move || {
                if let Err(error) = old.maintain(Timestamp::now()) {
                    tracing::warn!(%error, "failed to compress or remove old audit logs");
                }
            }));
        }
    }
}
