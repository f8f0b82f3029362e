//! Follows the frames of an HTTP/2 connection, and estimates the memory that h2 keeps for them in its HPACK table and its table of streams.
//!
//! h2 does not copy the values of pseudo-headers such as `:path`, so each entry of the table can keep the whole buffer in which it
//! arrived. Announcing a smaller table does not help, because h2 shrinks its table only when the client asks for it.

use crate::unsent::HEADER_OVERHEAD_BYTES;

/// The beginning of every HTTP/2 connection.
pub const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
pub const PREFACE_BYTES: usize = PREFACE.len();
pub const HEAD_BYTES: usize = 9;
/// Types of frames.
pub const DATA: u8 = 0;
pub const HEADERS: u8 = 1;
const RST_STREAM: u8 = 3;
pub const PUSH_PROMISE: u8 = 5;
pub const CONTINUATION: u8 = 9;
/// Length of a RST_STREAM frame, which ends with its error code.
const RESET_FRAME_BYTES: usize = HEAD_BYTES + 4;
/// Error codes.
const NO_ERROR: u8 = 0;
const STREAM_CLOSED: u8 = 5;
const REFUSED_STREAM: u8 = 7;
/// The flag of the last frame of a request.
pub const END_STREAM: u8 = 1;
/// The flag of the last frame of a header block.
pub const END_HEADERS: u8 = 4;
/// Maximum number of entries in the HPACK table, which has 4 KiB. The smallest pseudo-header, an empty `:path`, takes 37 bytes.
pub const TABLE_ENTRIES_MAX: usize = 4096 / 37;
/// Estimated memory per byte of input. Buffers grow by doubling, and Huffman decoding expands by up to 8/5.
pub const MEMORY_PER_INPUT_BYTE: usize = 2;
/// Estimated memory of a stream that either side has reset. If it was waiting for the window of the connection, h2 keeps it in its table
/// of streams until the connection ends, but no longer counts it as concurrent.
pub const RESET_STREAM_BYTES: usize = 512;
/// Upper bound for the concurrent streams of a connection. A server that uses [`Frames`] must not allow more.
pub const OPEN_STREAMS_MAX: u32 = 100;
/// Maximum memory of an empty header block after decoding. h2 reserves up to 96 entries, depending on the earlier blocks.
const EMPTY_BLOCK_BYTES: usize = 11 * 1024;
/// Size of a new input buffer of h2. It can grow to four times the length of a frame.
const BUFFER_BYTES_MIN: usize = 8 * 1024;
const BUFFER_PER_FRAME_BYTE: usize = 4;

/// The head of a frame.
#[derive(Clone, Copy, Debug)]
pub struct Head {
    pub kind: u8,
    pub flags: u8,
    pub stream: u32,
    pub payload_bytes: usize,
}

/// Position in the frames that a client sends.
#[derive(Debug)]
pub struct Frames {
    /// The first bytes of the next frame head.
    head: [u8; HEAD_BYTES],
    head_bytes: usize,
    /// Bytes until the next frame head.
    skipped_bytes: usize,
    /// Input since the latest frame of a header block.
    gap_bytes: usize,
    /// Length of the latest frame, together with the earlier frames of its header block.
    block_bytes: usize,
    /// Size of the largest buffer that h2 may have had.
    buffer_bytes: usize,
    /// Memory of all buffers in which headers have arrived.
    header_buffers_bytes: usize,
    newest_stream: u32,
    /// True if the latest header block ends a stream that an earlier one has opened.
    is_trailer: bool,
    trailer_bytes: usize,
    /// Number of trailer blocks, up to one for each stream that can be open.
    trailer_blocks: u32,
    /// Upper bound for the open streams that `resets` does not cover yet.
    open_streams: u32,
    resets: usize,
}

impl Default for Frames {
    fn default() -> Self {
        Self {
            head: [0; HEAD_BYTES],
            head_bytes: 0,
            skipped_bytes: PREFACE_BYTES,
            gap_bytes: 0,
            block_bytes: 0,
            buffer_bytes: BUFFER_BYTES_MIN,
            header_buffers_bytes: 0,
            newest_stream: 0,
            is_trailer: false,
            trailer_bytes: 0,
            trailer_blocks: 0,
            open_streams: 0,
            resets: 0,
        }
    }
}

impl Frames {
    /// Advances `input` to the end of the next frame head. Returns `None` when all of it is consumed.
    pub fn next_head(&mut self, input: &mut &[u8]) -> Option<Head> {
        let skipped = self.skipped_bytes.min(input.len());
        self.skipped_bytes -= skipped;
        *input = &input[skipped..];
        while self.head_bytes < HEAD_BYTES {
            let (first, rest) = input.split_first()?;
            self.head[self.head_bytes] = *first;
            self.head_bytes += 1;
            *input = rest;
        }
        let [length @ .., kind, flags, _, _, _, _] = self.head;
        let [_, _, _, _, _, stream @ ..] = self.head;
        let payload_bytes = decode_length(length);
        (self.head_bytes, self.skipped_bytes) = (0, payload_bytes);
        self.count(kind, payload_bytes);
        let head = Head { kind, flags, stream: u32::from_be_bytes(stream) & !(1 << 31), payload_bytes };
        self.count_resets(head);
        self.count_trailers(head);
        Some(head)
    }

    /// True if the whole payload of the latest frame has been consumed.
    pub fn is_payload_complete(&self) -> bool {
        self.skipped_bytes == 0
    }

    /// The most memory that the HPACK table can keep after the frames so far. The headers are not decoded, so an ordinary client that
    /// sends many large requests has the same result as a hostile one, although it keeps far less.
    pub fn table_bytes(&self) -> usize {
        self.header_buffers_bytes.min(TABLE_ENTRIES_MAX * self.buffer_bytes)
    }

    /// The most memory that h2 keeps for the streams that the client has reset.
    pub fn reset_bytes(&self) -> usize {
        self.resets * RESET_STREAM_BYTES
    }

    /// The encoded size of all trailers so far.
    pub fn trailer_bytes(&self) -> usize {
        self.trailer_bytes
    }

    /// The most memory that these trailers need: each byte can be a whole header. h2 keeps them until the response has been sent, even
    /// if the body of the request was dropped.
    pub fn decoded_trailer_bytes(&self) -> usize {
        self.trailer_bytes * HEADER_OVERHEAD_BYTES + self.trailer_blocks as usize * EMPTY_BLOCK_BYTES
    }

    /// Counts no more resets than streams. A client may send one for each DATA frame that arrives after it has cancelled a download.
    fn count_resets(&mut self, head: Head) {
        if head.kind == HEADERS {
            self.open_streams = OPEN_STREAMS_MAX.min(self.open_streams + 1);
        } else if head.kind == RST_STREAM && self.open_streams > 0 {
            self.open_streams -= 1;
            self.resets += 1;
        }
    }

    fn count_trailers(&mut self, Head { kind, flags, stream, payload_bytes }: Head) {
        if kind == HEADERS {
            self.is_trailer = stream <= self.newest_stream && flags & END_STREAM != 0;
            self.trailer_blocks = OPEN_STREAMS_MAX.min(self.trailer_blocks + u32::from(self.is_trailer));
            self.newest_stream = stream.max(self.newest_stream);
        }
        if self.is_trailer && matches!(kind, HEADERS | CONTINUATION) {
            self.trailer_bytes += payload_bytes;
        }
    }

    fn count(&mut self, kind: u8, payload_bytes: usize) {
        self.block_bytes = payload_bytes + if kind == CONTINUATION { self.block_bytes } else { 0 };
        self.buffer_bytes = self.buffer_bytes.max(self.block_bytes * BUFFER_PER_FRAME_BYTE);
        self.gap_bytes += HEAD_BYTES + payload_bytes;
        if matches!(kind, HEADERS | CONTINUATION) {
            // A further buffer is needed only when the client has filled the previous one.
            let gap_bytes = std::mem::take(&mut self.gap_bytes);
            self.header_buffers_bytes += self.buffer_bytes.min(gap_bytes * MEMORY_PER_INPUT_BYTE);
        }
    }
}

/// Counts the streams that a server resets, for a protocol error of the client or because a response has failed.
#[derive(Debug, Default)]
pub struct SentResets {
    /// The first bytes of the next frame.
    start: [u8; RESET_FRAME_BYTES],
    start_bytes: usize,
    /// Bytes until the next frame.
    skipped_bytes: usize,
    resets: usize,
}

impl SentResets {
    /// Follows the output of the server.
    pub fn count(&mut self, mut output: &[u8]) {
        while let Some([first, rest @ ..]) = output.get(self.skipped_bytes..) {
            (output, self.skipped_bytes) = (rest, 0);
            self.start[self.start_bytes] = *first;
            self.start_bytes += 1;
            let [high, middle, low, kind, .., code] = self.start;
            if self.start_bytes == HEAD_BYTES && kind != RST_STREAM {
                (self.start_bytes, self.skipped_bytes) = (0, decode_length([high, middle, low]));
            } else if self.start_bytes == RESET_FRAME_BYTES {
                self.start_bytes = 0;
                // Ordinary clients get these codes, but only for streams that have no response left to send.
                self.resets += usize::from(!matches!(code, NO_ERROR | STREAM_CLOSED | REFUSED_STREAM));
            }
        }
        self.skipped_bytes -= output.len();
    }

    /// The most memory that h2 keeps for these streams.
    pub fn bytes(&self) -> usize {
        self.resets * RESET_STREAM_BYTES
    }
}

fn decode_length(bytes: [u8; 3]) -> usize {
    bytes.into_iter().fold(0_usize, |length, byte| length << 8 | usize::from(byte))
}

#[cfg(test)]
mod tests {
    use super::*;

    const FULL: u16 = 16 * 1024;

    /// The result after frames of these types and lengths, in KiB.
    fn table_kibibytes(sent: &[(u8, u16)]) -> usize {
        let mut input = vec![b'x'; PREFACE_BYTES];
        for (kind, length) in sent {
            let [high, low] = length.to_be_bytes();
            input.extend([0, high, low, *kind, 0, 0, 0, 0, 1]);
            input.resize(input.len() + usize::from(*length), HEADERS);
        }
        let mut frames = Frames::default();
        for mut piece in input.chunks(1000) {
            while frames.next_head(&mut piece).is_some() {}
        }
        frames.table_bytes() / 1024
    }

    #[test]
    fn only_buffers_with_headers_count_for_the_table() {
        let upload = [vec![(HEADERS, 100)], vec![(DATA, FULL); 200], vec![(HEADERS, 100)]].concat();
        assert_eq!(table_kibibytes(&upload), 64);
        assert_eq!(table_kibibytes(&[(HEADERS, 100), (DATA, 2000)].repeat(1000)), 110 * 8);
        assert_eq!(table_kibibytes(&[(DATA, FULL), (DATA, FULL), (HEADERS, 5)].repeat(200)), 110 * 64);
        assert_eq!(table_kibibytes(&[(HEADERS, FULL), (CONTINUATION, FULL)].repeat(100)), 200 * 32 + 3);
    }

    #[test]
    fn empty_trailers_count_as_memory() {
        let input = [&[b'x'; PREFACE_BYTES][..], &[0, 0, 0, HEADERS, END_HEADERS, 0, 0, 0, 1]].concat();
        let trailers = [0, 0, 0, HEADERS, END_HEADERS | END_STREAM, 0, 0, 0, 1];
        let mut frames = Frames::default();
        for (mut sent, bytes) in [(&input[..], 0), (&trailers[..], EMPTY_BLOCK_BYTES)] {
            while frames.next_head(&mut sent).is_some() {}
            assert_eq!(frames.decoded_trailer_bytes(), bytes);
        }
    }
}
