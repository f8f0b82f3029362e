//! A body in the gzip format (RFC 1952), made of newly compressed frames and of segments from the cache.
//!
//! The encoder is flushed to a byte boundary after each frame, and reset before and after each segment. So segments can be joined
//! into one deflate stream. One gzip member per segment would be simpler, but some clients read only the first member.

use super::Compressor;
use super::cache::Compressed;
use crate::auth::UserInfo;
use crate::http::body::Kept;
use crate::http::segments::SegmentKey;
use crate::http::{Body, BoxError};
use bytes::{BufMut, Bytes};
use flate2::{Compress, CompressError, Compression, FlushCompress};
use http_body::Frame;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::task::JoinSet;

/// The fastest level at which zlib-rs adapts its codes to the data, as kube-apiserver's level 1 does.
const LEVEL: u32 = 2;
/// A large frame is compressed in steps of this size, so that no response occupies a thread for long.
pub(super) const STEP_BYTES: usize = 64 * 1024;
/// The output buffer grows by at least this size.
const GROWTH_BYTES: usize = 8 * 1024;
/// Output is collected until it has this length, or until the inner body waits.
const SENT_BYTES_MIN: usize = 32 * 1024;
/// Magic number, method deflate, no flags, no time, unknown operating system.
const HEADER: [u8; 10] = [0x1f, 0x8b, 8, 0, 0, 0, 0, 0, 0, 0xff];
/// An empty deflate block that is marked as the last one.
const LAST_BLOCK: [u8; 2] = [3, 0];

/// A compressed response body. Each frame is compressed in a task, so that a client that stops reading cannot hold a turn.
pub(super) struct GzipBody {
    /// `None` while the task has it, and at the end.
    gzip: Option<Box<Gzip>>,
    running: JoinSet<Result<Box<Gzip>, BoxError>>,
}

pub(super) struct Gzip {
    inner: Body,
    /// True if `inner` is one buffer. `apply` has already counted it, so `frame_bytes` stays 0.
    is_whole: bool,
    compressor: Arc<Compressor>,
    user: Arc<UserInfo>,
    /// `None` if the next block must not refer to earlier content.
    encoder: Option<Compress>,
    /// The part of the current frame that is not compressed yet.
    input: Bytes,
    /// Set while the current frame is a segment.
    segment: Option<NewSegment>,
    output: Vec<u8>,
    /// Checksum and length of all content so far.
    checksum: crc32fast::Hasher,
    content_bytes: u64,
    has_ended: bool,
    memory: Arc<Memory>,
}

/// Memory of the content.
#[derive(Default)]
struct Memory {
    /// Length of the current frame. 0 for a segment, which is compressed within one turn.
    frame_bytes: AtomicUsize,
    /// Output that the task has finished, until the connection takes it.
    output_bytes: AtomicUsize,
    of_body: Option<Weak<dyn Kept>>,
}

impl Kept for Memory {
    fn kept_bytes(&self) -> usize {
        let of_body = self.of_body.as_ref().and_then(Weak::upgrade).map_or(0, |kept| kept.kept_bytes());
        self.frame_bytes.load(Relaxed) + self.output_bytes.load(Relaxed) + of_body
    }
}

/// A segment that is being compressed.
struct NewSegment {
    key: SegmentKey,
    /// Position of its first block in the output.
    start: usize,
    checksum: crc32fast::Hasher,
    content_bytes: usize,
}

impl Gzip {
    pub(super) fn new(inner: Body, compressor: Arc<Compressor>, user: Arc<UserInfo>) -> Self {
        let memory = Arc::new(Memory { of_body: inner.kept(), ..Memory::default() });
        Self {
            is_whole: inner.is_whole(),
            inner,
            compressor,
            user,
            encoder: None,
            input: Bytes::new(),
            segment: None,
            output: HEADER.to_vec(),
            checksum: crc32fast::Hasher::new(),
            content_bytes: 0,
            has_ended: false,
            memory,
        }
    }

    pub(super) fn kept(&self) -> Weak<dyn Kept> {
        Arc::<Memory>::downgrade(&self.memory)
    }

    pub(super) fn into_body(self) -> GzipBody {
        GzipBody { gzip: Some(Box::new(self)), running: JoinSet::new() }
    }

    /// Compresses until there is output to send.
    async fn fill_output(mut self: Box<Self>) -> Result<Box<Self>, BoxError> {
        self.run_turn().await?;
        while self.output.is_empty() {
            // The inner body can wait for long, so this takes no turn.
            poll_fn(|cx| self.poll_input(cx)).await?;
            self.run_turn().await?;
        }
        // Only the length of a frame counts as memory of the connection.
        self.output.shrink_to_fit();
        self.memory.output_bytes.store(self.output.len(), Relaxed);
        Ok(self)
    }

    /// Compresses until a frame is complete or the inner body waits.
    async fn run_turn(&mut self) -> Result<(), BoxError> {
        let _turn = self.compressor.turns.take(&self.user, Duration::MAX).await;
        while !self.has_frame() {
            if !self.input.is_empty() {
                self.compress_step()?;
                tokio::task::yield_now().await;
            } else if futures::poll!(poll_fn(|cx| self.poll_input(cx)))?.is_pending() {
                break;
            }
        }
        Ok(())
    }

    /// Takes the next frame as input, or copies it from the cache to the output, or ends the output.
    fn poll_input(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), BoxError>> {
        let mut key = None;
        if let Some(segments) = self.inner.segments()
            && let Some(begun) = segments.begin_segment()
        {
            self.encoder = None;
            if let Some(cached) = self.compressor.cache.get(&begun) {
                segments.skip_segment();
                self.output.put_slice(&cached.blocks);
                self.add_content(&cached.checksum, cached.content_bytes);
                return Poll::Ready(Ok(()));
            }
            key = Some(begun);
        }
        match ready!(http_body::Body::poll_frame(Pin::new(&mut self.inner), cx)) {
            Some(frame) => self.begin_frame(frame?.into_data().unwrap_or_default(), key),
            None => self.end(),
        }
        Poll::Ready(Ok(()))
    }

    fn begin_frame(&mut self, content: Bytes, key: Option<SegmentKey>) {
        let mut checksum = crc32fast::Hasher::new();
        checksum.update(&content);
        self.add_content(&checksum, content.len());
        self.segment =
            key.map(|key| NewSegment { key, start: self.output.len(), checksum, content_bytes: content.len() });
        if self.segment.is_none() && !self.is_whole {
            self.memory.frame_bytes.store(content.len(), Relaxed);
        }
        self.input = content;
    }

    fn add_content(&mut self, checksum: &crc32fast::Hasher, bytes: usize) {
        self.checksum.combine(checksum);
        self.content_bytes += bytes as u64;
    }

    fn compress_step(&mut self) -> Result<(), CompressError> {
        let is_last = self.input.len() <= STEP_BYTES;
        let (step, flush) = if is_last {
            self.memory.frame_bytes.store(0, Relaxed);
            (std::mem::take(&mut self.input), FlushCompress::Sync)
        } else {
            (self.input.split_to(STEP_BYTES), FlushCompress::None)
        };
        let encoder = self.encoder.get_or_insert_with(|| Compress::new(Compression::new(LEVEL), false));
        deflate(encoder, &step, flush, &mut self.output)?;
        if is_last && let Some(NewSegment { key, start, checksum, content_bytes }) = self.segment.take() {
            let blocks = Bytes::copy_from_slice(&self.output[start..]);
            self.compressor.cache.insert(key, Compressed { blocks, checksum, content_bytes });
            self.encoder = None;
        }
        Ok(())
    }

    fn end(&mut self) {
        self.output.put_slice(&LAST_BLOCK);
        self.output.put_u32_le(self.checksum.clone().finalize());
        // The format has only the lower 32 bits of the length.
        self.output.put_u32_le(self.content_bytes as u32);
        (self.encoder, self.has_ended) = (None, true);
    }

    /// True if the output can be sent. A segment stays in it until it is complete, because the cache gets a copy.
    fn has_frame(&self) -> bool {
        self.has_ended || (self.segment.is_none() && self.output.len() >= SENT_BYTES_MIN)
    }
}

impl http_body::Body for GzipBody {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        if let Some(gzip) = self.gzip.take() {
            self.running.spawn(gzip.fill_output());
        }
        let Some(joined) = ready!(self.running.poll_join_next(cx)) else { return Poll::Ready(None) };
        let mut gzip = joined??;
        let output = std::mem::take(&mut gzip.output);
        gzip.memory.output_bytes.store(0, Relaxed);
        self.gzip = (!gzip.has_ended).then_some(gzip);
        Poll::Ready(Some(Ok(Frame::data(output.into()))))
    }
}

/// Passes all of `input` to the encoder, and appends the blocks that it returns.
fn deflate(
    encoder: &mut Compress,
    mut input: &[u8],
    flush: FlushCompress,
    output: &mut Vec<u8>,
) -> Result<(), CompressError> {
    loop {
        output.reserve(GROWTH_BYTES);
        let read_before = encoder.total_in();
        encoder.compress_vec(input, output, flush)?;
        input = &input[(encoder.total_in() - read_before) as usize..];
        // If the buffer is full, the encoder may have more output.
        if input.is_empty() && output.len() < output.capacity() {
            return Ok(());
        }
    }
}
