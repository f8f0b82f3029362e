//! The queue between the threads that log and the one that writes.

use parking_lot::{Condvar, Mutex};
use std::collections::VecDeque;
use std::io::{self, Write};
use std::time::Duration;
use tracing::Metadata;
use tracing_subscriber::fmt::MakeWriter;

/// Maximum size of the waiting lines. Beyond it the oldest are dropped, because the last ones explain a crash. Lines that the writing
/// thread has taken from the queue do not count.
const QUEUE_BYTES_MAX: usize = 4 << 20;
pub(super) const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);

static QUEUE: Mutex<Queue> =
    Mutex::new(Queue { lines: VecDeque::new(), bytes: 0, dropped: 0, pushed: 0, finished: 0, is_blocked: false });
static PUSHED: Condvar = Condvar::new();
static FINISHED: Condvar = Condvar::new();

struct Queue {
    lines: VecDeque<Vec<u8>>,
    bytes: usize,
    /// Dropped lines that are not reported yet.
    dropped: u64,
    /// Number of lines queued since the start of the process.
    pushed: u64,
    /// Number of these lines that are written, or reported as dropped.
    finished: u64,
    /// True from the timeout of a flush until the writing thread has caught up. Meanwhile no flush waits.
    is_blocked: bool,
}

/// Queues each write as one line.
#[derive(Default)]
pub(super) struct Sender {
    /// True if the process ends after the line, so the caller must wait until it is written.
    is_fatal: bool,
}

impl<'a> MakeWriter<'a> for Sender {
    type Writer = Self;

    fn make_writer(&'a self) -> Self {
        Self::default()
    }

    fn make_writer_for(&'a self, metadata: &Metadata<'_>) -> Self {
        Self { is_fatal: metadata.fields().field("fatal").is_some() }
    }
}

impl Write for Sender {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        push(line.to_vec());
        if self.is_fatal {
            flush();
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Waits until the lines that are queued now are written, or until the timeout.
pub(super) fn flush() {
    let mut queue = QUEUE.lock();
    let wanted = queue.pushed;
    FINISHED.wait_while_for(&mut queue, |queue| queue.finished < wanted && !queue.is_blocked, FLUSH_TIMEOUT);
    queue.is_blocked |= queue.finished < wanted;
}

/// Writes each queued line to all of `outputs`. Never returns.
pub(super) fn write_forever(mut outputs: Vec<impl Write>) {
    loop {
        let (lines, dropped, pushed) = {
            let mut queue = QUEUE.lock();
            PUSHED.wait_while(&mut queue, |queue| queue.finished == queue.pushed);
            queue.bytes = 0;
            (std::mem::take(&mut queue.lines), std::mem::take(&mut queue.dropped), queue.pushed)
        };
        for line in lines {
            for output in &mut outputs {
                // A failed write cannot be reported anywhere.
                let _ = output.write_all(&line);
            }
        }
        if dropped > 0 {
            // A flush also waits for this line, which the next round writes.
            tracing::warn!(lines = dropped, "dropped log lines because the output was blocked or too slow");
            continue;
        }
        let mut queue = QUEUE.lock();
        (queue.finished, queue.is_blocked) = (pushed, false);
        FINISHED.notify_all();
    }
}

fn push(line: Vec<u8>) {
    let mut queue = QUEUE.lock();
    queue.bytes += line.len();
    while queue.bytes > QUEUE_BYTES_MAX
        && let Some(oldest) = queue.lines.pop_front()
    {
        queue.bytes -= oldest.len();
        queue.dropped += 1;
    }
    queue.lines.push_back(line);
    queue.pushed += 1;
    PUSHED.notify_one();
}
