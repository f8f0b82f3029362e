//! Estimates the memory that h2 keeps for the request bodies of a connection until their endpoints read them.
//! Also counts the resets that the connection has sent, and the growth of its output buffer.
//!
//! Each unread DATA frame keeps the whole input buffer in which it arrived. Flow control limits only the payloads, so the other input
//! between the frames of a body is counted here. Reading ahead into a copy would not help: hyper then lets the client send more.

use bytes::Bytes;
use daemon::frames::{DATA, HEAD_BYTES, Head, SentResets};
use parking_lot::Mutex;
use std::mem::{replace, take};
use std::sync::Arc;

/// Usual size of an input buffer of h2.
const BUFFER_BYTES: usize = 16 * 1024;
/// Memory of a frame in the queue of h2, when that has just doubled its capacity.
const QUEUED_FRAME_BYTES: usize = 512;

/// The unread frames of one HTTP/2 connection. Clones share them.
#[derive(Clone, Default)]
pub(crate) struct Unread(Arc<Mutex<Counters>>);

#[derive(Default)]
struct Counters {
    /// Number of [`Reader`]s.
    readers: usize,
    /// DATA frames that no reader has taken. Includes those that h2 has discarded, until no reader is left.
    frames: usize,
    /// Total length of these frames.
    payload_bytes: usize,
    /// Other input that these frames may keep.
    kept_bytes: usize,
    /// The highest value of `frames` so far.
    frames_peak: usize,
    /// Stream of the latest DATA frame, and the length of its frames since the last one of another stream.
    stream: u32,
    run_bytes: usize,
    /// Input since the latest DATA frame.
    gap_bytes: usize,
    sent_resets: SentResets,
    output_growth_bytes: usize,
}

impl Unread {
    /// Counts a frame that the client sends.
    pub(crate) fn count(&self, head: Head) {
        let counters = &mut *self.0.lock();
        let bytes = HEAD_BYTES + head.payload_bytes;
        if head.kind != DATA || head.payload_bytes == 0 {
            counters.gap_bytes += bytes;
            return;
        }
        if replace(&mut counters.stream, head.stream) != head.stream {
            counters.gap_bytes += take(&mut counters.run_bytes);
        }
        counters.run_bytes += bytes;
        counters.frames += 1;
        counters.frames_peak = counters.frames_peak.max(counters.frames);
        counters.payload_bytes += head.payload_bytes;
        counters.kept_bytes += take(&mut counters.gap_bytes).min(BUFFER_BYTES);
    }

    pub(crate) fn payload_bytes(&self) -> usize {
        self.0.lock().payload_bytes
    }

    /// Memory that the unread frames may keep in addition to their payloads.
    pub(crate) fn kept_bytes(&self) -> usize {
        self.0.lock().kept_bytes
    }

    /// Memory of the queue in which h2 keeps unread frames. It never shrinks.
    pub(crate) fn queue_bytes(&self) -> usize {
        self.0.lock().frames_peak * QUEUED_FRAME_BYTES
    }

    /// Counts the resets in the output of the server.
    pub(crate) fn count_resets(&self, output: &[u8]) {
        self.0.lock().sent_resets.count(output);
    }

    /// Memory that h2 may keep for the streams that the server has reset.
    pub(crate) fn reset_bytes(&self) -> usize {
        self.0.lock().sent_resets.bytes()
    }

    pub(crate) fn set_output_growth_bytes(&self, bytes: usize) {
        self.0.lock().output_growth_bytes = bytes;
    }

    /// Memory that response headers have added to h2's output and HPACK buffers; see [`daemon::output_buffer`].
    pub(crate) fn output_growth_bytes(&self) -> usize {
        self.0.lock().output_growth_bytes
    }

    pub(crate) fn reader(&self) -> Reader {
        self.0.lock().readers += 1;
        Reader(self.clone())
    }
}

/// Counts the frames that are read from one request body. It must live as long as the body.
pub(crate) struct Reader(Unread);

impl Reader {
    /// Returns a copy of the payload, because the frame can wait again in the connection to the endpoint.
    pub(crate) fn read(&self, payload: &[u8]) -> Bytes {
        if !payload.is_empty() {
            let counters = &mut *self.0.0.lock();
            counters.frames = counters.frames.saturating_sub(1);
            counters.payload_bytes = counters.payload_bytes.saturating_sub(payload.len());
            counters.kept_bytes = counters.kept_bytes.min(counters.frames * BUFFER_BYTES);
        }
        Bytes::copy_from_slice(payload)
    }
}

impl Drop for Reader {
    fn drop(&mut self) {
        let counters = &mut *self.0.0.lock();
        counters.readers -= 1;
        if counters.readers == 0 {
            (counters.frames, counters.payload_bytes, counters.kept_bytes) = (0, 0, 0);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const UNKNOWN: u8 = 0xff;
    const FULL: usize = 16 * 1024;

    fn head(kind: u8, stream: u32, payload_bytes: usize) -> Head {
        Head { kind, flags: 0, stream, payload_bytes }
    }

    #[test]
    fn unread_frames_count_with_the_input_between_them() {
        for filler in [UNKNOWN, DATA] {
            let unread = Unread::default();
            let (stalled, fast) = (unread.reader(), unread.reader());
            for _ in 0..1000 {
                unread.count(head(filler, 3, FULL));
                if filler == DATA {
                    fast.read(&[0; FULL]);
                }
                unread.count(head(DATA, 1, 256));
            }
            assert_eq!(unread.kept_bytes() / BUFFER_BYTES, 1000);
            drop(fast);
            for _ in 0..990 {
                stalled.read(&[0; 256]);
            }
            assert_eq!(unread.kept_bytes() / BUFFER_BYTES, 10);
            drop(stalled);
            assert_eq!(unread.kept_bytes(), 0);
        }
    }

    #[test]
    fn ordinary_uploads_to_slow_endpoints_keep_little() {
        const WINDOW_BYTES: usize = 256 * 1024;
        for (uploads, payload_bytes) in [(1, 256), (100, FULL)] {
            let unread = Unread::default();
            let reader = unread.reader();
            for (sent, stream) in (1..=uploads).cycle().take(10_000).enumerate() {
                if sent * payload_bytes >= WINDOW_BYTES {
                    reader.read(&[0]);
                }
                unread.count(head(DATA, stream, payload_bytes));
                assert!(unread.kept_bytes() <= WINDOW_BYTES);
            }
        }
    }
}
