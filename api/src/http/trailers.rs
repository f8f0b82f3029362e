//! Counts request trailers, short DATA frames and large header blocks on an HTTP/2 connection.
//!
//! Clients of Kubernetes do not send trailers. hyper cannot reject them, and h2 keeps them in memory until the response ends, which
//! takes an hour for a watch. Each unread DATA frame takes a slot in a queue of h2, which never shrinks.
//!
//! h2 does not copy the values of pseudo-headers such as `:path`, so each entry of its HPACK table can keep the buffer of a whole
//! header block. The first frame of a block is not counted, because every request has one. Blocks above 16 KiB go on in
//! CONTINUATION frames, which are counted.

/// Trailers that a client may send on one connection. More end the connection.
pub(crate) const TRAILER_BYTES_MAX: usize = 4 * 1024;

const PREFACE_BYTES: usize = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".len();
const HEAD_BYTES: usize = 9;
const DATA: u8 = 0;
const HEADERS: u8 = 1;
const CONTINUATION: u8 = 9;
const END_STREAM: u8 = 1;
/// Shorter DATA frames are counted, except the first and the last one of a body. Ordinary clients send very few.
const LONG_FRAME_BYTES_MIN: usize = 1024;
/// Memory of a slot, in a queue that has just doubled its capacity.
const SLOT_BYTES: usize = 512;
/// Maximum number of entries in the HPACK table, which has 4 KiB. The smallest pseudo-header, an empty `:path`, takes 37 bytes.
const TABLE_ENTRIES_MAX: usize = 4096 / 37;
/// Estimated memory per byte of a header block. Buffers grow by doubling, and Huffman decoding expands by up to 8/5.
const MEMORY_PER_BLOCK_BYTE: usize = 2;

/// Position in the frames that a client sends.
#[derive(Debug)]
pub(crate) struct Trailers {
    /// The first bytes of the next frame head.
    head: [u8; HEAD_BYTES],
    head_bytes: usize,
    /// Bytes until the next frame head.
    skipped_bytes: usize,
    newest_stream: u32,
    /// True if the latest header block is not the first one of its stream.
    is_trailer: bool,
    bytes: usize,
    newest_stream_with_data: u32,
    short_frames: usize,
    /// Bytes of CONTINUATION frames: in the current header block, in the largest block, and in all blocks.
    continued_bytes: usize,
    continued_bytes_max: usize,
    continued_bytes_total: usize,
}

impl Default for Trailers {
    fn default() -> Self {
        Self {
            head: [0; HEAD_BYTES],
            head_bytes: 0,
            skipped_bytes: PREFACE_BYTES,
            newest_stream: 0,
            is_trailer: false,
            bytes: 0,
            newest_stream_with_data: 0,
            short_frames: 0,
            continued_bytes: 0,
            continued_bytes_max: 0,
            continued_bytes_total: 0,
        }
    }
}

impl Trailers {
    /// Follows the input. Returns the encoded size of all trailers so far.
    pub(crate) fn read(&mut self, mut input: &[u8]) -> usize {
        while !input.is_empty() {
            if self.skipped_bytes > 0 {
                let skipped = self.skipped_bytes.min(input.len());
                self.skipped_bytes -= skipped;
                input = &input[skipped..];
                continue;
            }
            self.head[self.head_bytes] = input[0];
            self.head_bytes += 1;
            input = &input[1..];
            if self.head_bytes == HEAD_BYTES {
                self.head_bytes = 0;
                self.begin_frame();
            }
        }
        self.bytes
    }

    /// Memory that h2 may keep for the short frames and large header blocks so far. It never decreases, because the client decides
    /// when an entry leaves the HPACK table.
    pub(crate) fn retained_bytes(&self) -> usize {
        let block_bytes = self.continued_bytes_total.min(TABLE_ENTRIES_MAX * self.continued_bytes_max);
        self.short_frames * SLOT_BYTES + block_bytes * MEMORY_PER_BLOCK_BYTE
    }

    fn begin_frame(&mut self) {
        let [length @ .., _, _, _, _, _, _] = self.head;
        let [_, _, _, kind, flags, stream @ ..] = self.head;
        let stream = u32::from_be_bytes(stream) & !(1 << 31);
        self.skipped_bytes = length.into_iter().fold(0, |length, byte| length << 8 | usize::from(byte));
        if kind == DATA {
            let is_inner = stream <= self.newest_stream_with_data && flags & END_STREAM == 0;
            self.short_frames += usize::from(is_inner && (1..LONG_FRAME_BYTES_MIN).contains(&self.skipped_bytes));
            self.newest_stream_with_data = stream.max(self.newest_stream_with_data);
        }
        if kind == HEADERS {
            self.is_trailer = stream <= self.newest_stream;
            self.newest_stream = stream.max(self.newest_stream);
        }
        if kind == CONTINUATION {
            self.continued_bytes += self.skipped_bytes;
            self.continued_bytes_max = self.continued_bytes.max(self.continued_bytes_max);
            self.continued_bytes_total += self.skipped_bytes;
        } else {
            self.continued_bytes = 0;
        }
        if self.is_trailer && matches!(kind, HEADERS | CONTINUATION) {
            self.bytes += self.skipped_bytes;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn frame(kind: u8, stream: u32, bytes: usize) -> Vec<u8> {
        let length = u32::try_from(bytes).expect("short").to_be_bytes();
        [&length[1..], &[kind, 0], &stream.to_be_bytes(), &vec![HEADERS; bytes]].concat()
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
        assert_eq!(Trailers::default().read(&input), 7);
        let mut trailers = Trailers::default();
        assert_eq!(input.chunks(5).map(|piece| trailers.read(piece)).last(), Some(7));
    }
}
