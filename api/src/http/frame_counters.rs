//! Counts request trailers, short DATA frames and large header blocks on an HTTP/2 connection.
//!
//! Clients of Kubernetes do not send trailers. hyper cannot reject them, and h2 keeps them in memory until the response ends, which
//! takes an hour for a watch. Each unread DATA frame takes a slot in a queue of h2, which never shrinks.
//!
//! Each entry of the HPACK table can keep the buffer of a whole header block (`daemon::frames`). Blocks above 16 KiB go on in
//! CONTINUATION frames, which are counted. The first frame of a block has a separate limit, because every request has one.

use crate::http::connection::{FRAME_BYTES_MAX, HEADER_BYTES_MAX};
use daemon::frames::{
    CONTINUATION, DATA, END_HEADERS, END_STREAM, Frames, HEADERS, Head, MEMORY_PER_INPUT_BYTE, PUSH_PROMISE,
    SentResets, TABLE_ENTRIES_MAX,
};
use daemon::unsent::HEADER_OVERHEAD_BYTES;

/// Trailers that a client may send on one connection. More end the connection.
pub(crate) const TRAILER_BYTES_MAX: usize = 4 * 1024;

/// Maximum number of headers that h2 keeps for a block. HPACK adds 32 bytes to the size of each.
const HEADERS_MAX: usize = HEADER_BYTES_MAX as usize / 32;
/// Shorter DATA frames are counted, except the first and the last one of a body. Ordinary clients send very few.
const LONG_FRAME_BYTES_MIN: usize = 1024;
/// Memory of a slot, in a queue that has just doubled its capacity.
const SLOT_BYTES: usize = 512;

/// Counters of the frames that a client sends, and of the resets that it gets.
#[derive(Debug, Default)]
pub(crate) struct FrameCounters {
    frames: Frames,
    sent_resets: SentResets,
    newest_stream_with_data: u32,
    short_frames: usize,
    /// DATA frames that are neither short nor full, and the most of them that can have been unread at the same time.
    medium_frames: usize,
    queued_medium_frames: usize,
    /// Bytes of CONTINUATION frames: in the current header block, in the largest block, and in all blocks.
    continued_bytes: usize,
    continued_bytes_max: usize,
    continued_bytes_total: usize,
    /// True if the latest frame belongs to a header block and does not end it.
    expects_continuation: bool,
    /// Bytes of a header block that h2 has decoded while it waits for the rest. Each of them can be a whole header.
    incomplete_block_bytes: usize,
}

impl FrameCounters {
    /// Follows the input. Returns the encoded size of all trailers so far.
    pub(crate) fn read(&mut self, mut input: &[u8]) -> usize {
        while let Some(head) = self.frames.next_head(&mut input) {
            self.end_frame();
            self.begin_frame(head);
        }
        if self.frames.is_payload_complete() {
            self.end_frame();
        }
        self.frames.trailer_bytes()
    }

    /// Counts the resets in the output of the server.
    pub(crate) fn sent(&mut self, output: &[u8]) {
        self.sent_resets.count(output);
    }

    /// Counts the medium frames that fit into `unread_bytes` of input. Ordinary clients can send many, but few of those wait at once.
    pub(crate) fn count_queued_frames(&mut self, unread_bytes: usize) {
        let queued = self.medium_frames.min(unread_bytes / LONG_FRAME_BYTES_MIN);
        self.queued_medium_frames = queued.max(self.queued_medium_frames);
    }

    /// See [`Frames::table_bytes`].
    pub(crate) fn table_bytes(&self) -> usize {
        self.frames.table_bytes()
    }

    /// See [`Frames::reset_bytes`] and [`SentResets`].
    pub(crate) fn reset_bytes(&self) -> usize {
        self.frames.reset_bytes() + self.sent_resets.bytes()
    }

    /// Memory that h2 may keep for the trailers, DATA frames and large header blocks so far, and for an incomplete block. Only the last
    /// part decreases, because the client decides when an entry leaves the HPACK table.
    pub(crate) fn retained_bytes(&self) -> usize {
        let block_bytes = self.continued_bytes_total.min(TABLE_ENTRIES_MAX * self.continued_bytes_max);
        let incomplete_bytes = self.incomplete_block_bytes.min(HEADERS_MAX) * HEADER_OVERHEAD_BYTES;
        let decoded_bytes = incomplete_bytes + self.frames.decoded_trailer_bytes();
        let queue_bytes = (self.short_frames + self.queued_medium_frames) * SLOT_BYTES;
        queue_bytes + block_bytes * MEMORY_PER_INPUT_BYTE + decoded_bytes
    }

    fn end_frame(&mut self) {
        if !self.expects_continuation {
            self.incomplete_block_bytes = 0;
        }
    }

    fn begin_frame(&mut self, Head { kind, flags, stream, payload_bytes }: Head) {
        // h2 rejects the PUSH_PROMISE of a client only when its block is complete.
        self.expects_continuation = matches!(kind, HEADERS | PUSH_PROMISE | CONTINUATION) && flags & END_HEADERS == 0;
        if self.expects_continuation {
            self.incomplete_block_bytes += payload_bytes;
        }
        if kind == DATA {
            let is_inner = stream <= self.newest_stream_with_data && flags & END_STREAM == 0;
            self.short_frames += usize::from(is_inner && (1..LONG_FRAME_BYTES_MIN).contains(&payload_bytes));
            let is_medium = (LONG_FRAME_BYTES_MIN..FRAME_BYTES_MAX as usize).contains(&payload_bytes);
            self.medium_frames += usize::from(is_inner && is_medium);
            self.newest_stream_with_data = stream.max(self.newest_stream_with_data);
        }
        if kind == CONTINUATION {
            self.continued_bytes += payload_bytes;
            self.continued_bytes_max = self.continued_bytes.max(self.continued_bytes_max);
            self.continued_bytes_total += payload_bytes;
        } else {
            self.continued_bytes = 0;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use daemon::frames::PREFACE_BYTES;

    fn frame(kind: u8, stream: u32, bytes: usize) -> Vec<u8> {
        let length = u32::try_from(bytes).expect("short").to_be_bytes();
        [&length[1..], &[kind, END_STREAM], &stream.to_be_bytes(), &vec![HEADERS; bytes]].concat()
    }

    #[test]
    fn only_later_header_blocks_of_a_stream_are_trailers() {
        let input = [
            vec![b'x'; PREFACE_BYTES],
            frame(HEADERS, 1, 300),
            frame(CONTINUATION, 1, 20),
            frame(HEADERS, 3, 70_000),
            frame(DATA, 1, 10),
            frame(HEADERS, 1, 5),
            frame(CONTINUATION, 1, 2),
            frame(HEADERS, 5, 40),
            frame(DATA, 5, 0),
        ]
        .concat();
        assert_eq!(FrameCounters::default().read(&input), 7);
        let mut counters = FrameCounters::default();
        assert_eq!(input.chunks(5).map(|piece| counters.read(piece)).last(), Some(7));
    }
}
