//! Counts what one connection uses: running requests, unread responses and memory.
//!
//! [`connections`](super::connections) and [`connection`](super::connection) enforce their limits by these numbers.

use crate::auth::UserInfo;
use crate::filters::blocked::Permits;
use crate::http::body::Kept;
use ::http::HeaderMap;
use api_storage::OwnerQueues;
use daemon::unsent::HEADER_OVERHEAD_BYTES;
use futures::task::AtomicWaker;
use parking_lot::Mutex;
use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, OnceLock, Weak};
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// Spare capacity of `Usage::kept` that a connection without responses can keep.
const IDLE_KEPT_SLOTS_MAX: usize = 16;
/// rustls buffers this much of an incomplete message, such as a key update.
const ENCRYPTED_BYTES_MAX: usize = 64 * 1024;
/// Maximum input that the HTTP parser keeps while a request is incomplete.
const INPUT_BYTES_MAX: usize =
    super::connection::HEADER_BYTES_MAX as usize + super::connection::FRAME_BYTES_MAX as usize;
/// Initial size of hyper's input buffer for HTTP/1.1, and of its buffer for response headers.
const HTTP1_BUFFER_BYTES: usize = 8 * 1024;
/// Size of the output buffers of TLS and HTTP, which are full when the client does not read.
const OUTPUT_BUFFERS_BYTES: usize = 128 * 1024;

/// A response has no time limit while the client reads at this rate. A lower rate would keep old versions of objects in
/// memory for longer.
const READ_BYTES_PER_SECOND_MIN: usize = 16 * 1024;

/// Input of a connection before its first authenticated request; more ends the connection. HTTP/2 can keep all of it in
/// memory: its header compression refers to earlier input.
const UNAUTHENTICATED_INPUT_BYTES_MAX: usize = 4 * 1024 * 1024;

/// Per this many sent bytes, one received byte is assumed to be an acknowledgement (an HTTP/2 window update), which the
/// parser does not keep. Go's client sends one per 157 bytes.
const SENT_PER_ACKNOWLEDGED_BYTE: usize = 64;

/// Limit of [`Usage::reserve_or_close`]. It is above that of the periodic check, which closes the largest connections instead of the next one.
pub(crate) const USER_RESPONSE_BYTES_MAX: usize = super::connections::MEMORY_BYTES_MAX * 3 / 2;

/// The client that a connection is counted for. `Name` is a borrowed or an owned string.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Client<Name> {
    /// A user, or all service accounts of a namespace ([`UserInfo::owner`]).
    User(Name),
    /// The address of a connection without an authenticated request.
    Address(IpAddr),
}

/// Memory for the large responses and frames of each user, with one permit per byte.
pub(super) type ResponseMemory = OwnerQueues<USER_RESPONSE_BYTES_MAX, { usize::MAX }>;

/// Counters of one connection.
pub(crate) struct Usage {
    opened: Instant,
    /// The user of the first authenticated request.
    user: OnceLock<Arc<UserInfo>>,
    user_waker: AtomicWaker,
    has_asked: AtomicBool,
    running: AtomicUsize,
    pub(crate) permits: Permits,
    idle_since: Mutex<Instant>,
    unread: Mutex<Unread>,
    /// Bytes of responses and request bodies in memory.
    held_bytes: AtomicUsize,
    /// Memory that responses keep in addition.
    kept: Mutex<Vec<Weak<dyn Kept>>>,
    /// Bytes that arrived since the last request began, without request bodies and acknowledgements.
    input_bytes: AtomicUsize,
    /// Bytes that arrived before the first authenticated request.
    unauthenticated_bytes: AtomicUsize,
    /// Encrypted bytes that arrived after the handshake and since the last decrypted ones.
    encrypted_bytes: AtomicUsize,
    /// All bytes that arrived.
    received_bytes: AtomicUsize,
    sent_bytes: AtomicUsize,
    /// The `since` of each [`UnreadBody`].
    unread_bodies: Mutex<Vec<usize>>,
    /// Memory that HTTP may keep until the connection ends; see [`frame_counters`](super::frame_counters) and [`Self::count_input_buffer`].
    retained_bytes: AtomicUsize,
    /// See [`Self::count_output_buffer`].
    output_growth_bytes: AtomicUsize,
    table_bytes: AtomicUsize,
    reset_bytes: AtomicUsize,
    /// The time since which the socket has accepted no bytes.
    blocked_since: Mutex<Option<Instant>>,
    is_draining: AtomicBool,
    close: CancellationToken,
    /// Shared by all connections of the server.
    response_memory: Arc<ResponseMemory>,
    /// The part of `response_memory` that belongs to `user`. It is kept, because the lookup takes a lock of all connections.
    user_memory: OnceLock<Arc<Semaphore>>,
}

/// Responses that the client has not read completely, without those of long-running requests.
#[derive(Debug, Default)]
struct Unread {
    next_id: u64,
    /// The id of each response and the time from which its client counts as too slow; see [`Usage::unread`].
    responses: Vec<(u64, Instant)>,
}

impl std::fmt::Debug for Usage {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Usage")
            .field("running", &self.running)
            .field("held_bytes", &self.held_bytes)
            .finish_non_exhaustive()
    }
}

impl Default for Usage {
    fn default() -> Self {
        let now = Instant::now();
        Self {
            opened: now,
            user: OnceLock::new(),
            user_waker: AtomicWaker::new(),
            has_asked: AtomicBool::default(),
            running: AtomicUsize::default(),
            permits: Permits::default(),
            idle_since: Mutex::new(now),
            unread: Mutex::default(),
            held_bytes: AtomicUsize::default(),
            kept: Mutex::default(),
            input_bytes: AtomicUsize::default(),
            unauthenticated_bytes: AtomicUsize::default(),
            encrypted_bytes: AtomicUsize::default(),
            received_bytes: AtomicUsize::default(),
            sent_bytes: AtomicUsize::default(),
            unread_bodies: Mutex::default(),
            retained_bytes: AtomicUsize::default(),
            output_growth_bytes: AtomicUsize::default(),
            table_bytes: AtomicUsize::default(),
            reset_bytes: AtomicUsize::default(),
            blocked_since: Mutex::default(),
            is_draining: AtomicBool::default(),
            close: CancellationToken::new(),
            response_memory: Arc::default(),
            user_memory: OnceLock::new(),
        }
    }
}

impl Usage {
    pub(super) fn new(response_memory: Arc<ResponseMemory>) -> Self {
        Self { response_memory, ..Self::default() }
    }

    /// Reserves memory of the user for a response, or else closes the connection. The periodic check of all connections alone is
    /// too late: a burst of requests can allocate gigabytes before it runs.
    pub(super) fn reserve_or_close(&self, bytes: usize) -> Option<OwnedSemaphorePermit> {
        let join = |owner| self.response_memory.join(owner).expect("the number of references has no limit");
        let memory = match self.user() {
            Some(user) => Arc::clone(self.user_memory.get_or_init(|| join(user.owner()))),
            None => join(""),
        };
        let reserved = bytes.try_into().ok().and_then(|bytes| memory.try_acquire_many_owned(bytes).ok());
        if reserved.is_none() && !self.is_closed() {
            crate::metrics::connection_closed();
            self.close();
        }
        reserved
    }

    /// Counts a request as running until the returned value is dropped.
    pub(crate) fn begin(self: &Arc<Self>) -> Running {
        self.has_asked.store(true, Relaxed);
        self.running.fetch_add(1, Relaxed);
        self.input_bytes.store(0, Relaxed);
        Running(Arc::clone(self))
    }

    /// Number of requests whose response has not been read completely, including watches.
    pub(crate) fn running(&self) -> usize {
        self.running.load(Relaxed)
    }

    /// True once a request has arrived.
    pub(crate) fn has_asked(&self) -> bool {
        self.has_asked.load(Relaxed)
    }

    /// The age of the connection.
    pub(crate) fn age(&self) -> Duration {
        self.opened.elapsed()
    }

    /// For how long the connection has been idle; `None` while a request is running.
    pub(crate) fn idle(&self) -> Option<Duration> {
        (self.running() == 0).then(|| self.idle_since.lock().elapsed())
    }

    /// Sets the user after a request has been authenticated. Only the first call has an effect.
    pub(crate) fn set_user(&self, user: &Arc<UserInfo>) {
        if self.user.get().is_none() && self.user.set(Arc::clone(user)).is_ok() {
            self.user_waker.wake();
        }
    }

    /// Ready after [`Self::set_user`], which with HTTP/2 runs in another task. Only the task of the connection may call this.
    pub(super) fn poll_user(&self, cx: &Context<'_>) -> Poll<&UserInfo> {
        self.user_waker.register(cx.waker());
        self.user().map_or(Poll::Pending, Poll::Ready)
    }

    /// The user of the first authenticated request on this connection.
    pub(crate) fn user(&self) -> Option<&UserInfo> {
        self.user.get().map(|user| &**user)
    }

    /// As [`Self::user`], for callers that keep the user.
    pub(crate) fn shared_user(&self) -> Option<Arc<UserInfo>> {
        self.user.get().cloned()
    }

    /// Adds an unread response. [`Self::taken`] removes it by the returned id.
    pub(crate) fn ready(&self) -> u64 {
        let mut unread = self.unread.lock();
        let id = unread.next_id;
        unread.next_id += 1;
        unread.responses.push((id, Instant::now()));
        id
    }

    /// Notes that the client has read this many bytes of a response.
    pub(crate) fn taken_in_part(&self, id: u64, bytes: usize) {
        let time = Duration::from_secs_f64(bytes as f64 / READ_BYTES_PER_SECOND_MIN as f64);
        if let Some((_, since)) = self.unread.lock().responses.iter_mut().find(|(other, _)| *other == id) {
            *since = (*since + time).min(Instant::now());
        }
    }

    /// Removes a response that the client has read completely.
    pub(crate) fn taken(&self, id: u64) {
        let mut unread = self.unread.lock();
        if let Some(at) = unread.responses.iter().position(|(other, _)| *other == id) {
            unread.responses.swap_remove(at);
        }
    }

    /// The longest delay of an unread response: the time since it was ready, minus the time that the bytes read so far take
    /// at [`READ_BYTES_PER_SECOND_MIN`].
    pub(crate) fn unread(&self) -> Option<Duration> {
        self.unread.lock().responses.iter().map(|(_, since)| since.elapsed()).max()
    }

    /// Counts bytes that are kept in memory for the client.
    pub(crate) fn hold(&self, bytes: usize) {
        self.held_bytes.fetch_add(bytes, Relaxed);
    }

    /// Subtracts bytes that [`Self::hold`] counted.
    pub(crate) fn release(&self, bytes: usize) {
        self.held_bytes.fetch_sub(bytes, Relaxed);
    }

    /// Bytes of responses and request bodies in memory.
    pub(crate) fn held_bytes(&self) -> usize {
        self.held_bytes.load(Relaxed)
    }

    /// Counts what a response keeps in memory, until the response is dropped.
    pub(crate) fn keep(&self, kept: Weak<dyn Kept>) {
        self.kept.lock().push(kept);
    }

    fn kept_bytes(&self) -> usize {
        let mut kept = self.kept.lock();
        kept.retain(|kept| kept.strong_count() > 0);
        // Otherwise an idle connection would keep a slot for each request of its busiest interval.
        if kept.capacity() > 4 * kept.len() + IDLE_KEPT_SLOTS_MAX {
            kept.shrink_to_fit();
        }
        kept.iter().filter_map(Weak::upgrade).map(|kept| kept.kept_bytes()).sum()
    }

    /// Input that can contain frames of an [`UnreadBody`].
    pub(crate) fn bytes_since_unread_body(&self) -> usize {
        let oldest = self.unread_bodies.lock().iter().copied().min();
        oldest.map_or(0, |since| self.received_bytes.load(Relaxed).saturating_sub(since))
    }

    /// Estimated memory that the connection occupies.
    pub(crate) fn memory_bytes(&self) -> usize {
        let output = if self.blocked().is_some() { OUTPUT_BUFFERS_BYTES } else { 0 };
        let input = match self.user() {
            None => self.unauthenticated_bytes(),
            Some(_) => self.input_bytes.load(Relaxed).min(INPUT_BYTES_MAX).max(self.bytes_since_unread_body()),
        };
        let retained = self.retained_bytes.load(Relaxed) + self.output_growth_bytes.load(Relaxed);
        let encrypted = self.encrypted_bytes.load(Relaxed).min(ENCRYPTED_BYTES_MAX);
        self.held_bytes() + self.kept_bytes() + retained + encrypted + input + output
    }

    /// Bytes that arrived before the first authenticated request.
    pub(crate) fn unauthenticated_bytes(&self) -> usize {
        self.unauthenticated_bytes.load(Relaxed)
    }

    /// Counts encrypted input until [`Self::received`] shows that its message is complete.
    pub(super) fn received_encrypted(&self, bytes: usize) {
        self.encrypted_bytes.fetch_add(bytes, Relaxed);
    }

    /// Counts bytes that arrived. Returns false if the client sent too much without authentication.
    pub(crate) fn received(&self, bytes: usize) -> bool {
        if bytes > 0 {
            self.encrypted_bytes.store(0, Relaxed);
        }
        self.received_bytes.fetch_add(bytes, Relaxed);
        self.input_bytes.fetch_add(bytes, Relaxed);
        self.user().is_some()
            || self.unauthenticated_bytes.fetch_add(bytes, Relaxed) + bytes <= UNAUTHENTICATED_INPUT_BYTES_MAX
    }

    pub(crate) fn set_retained_bytes(&self, bytes: usize) {
        self.retained_bytes.store(bytes, Relaxed);
    }

    /// Counts the growth of the input buffer of HTTP/1.1, which never shrinks.
    pub(super) fn count_input_buffer(&self, bytes: usize) {
        self.retained_bytes.fetch_max(bytes.saturating_sub(HTTP1_BUFFER_BYTES), Relaxed);
    }

    /// As [`Self::count_input_buffer`], when the headers of a request are complete. They are in that buffer all at once.
    pub(super) fn count_buffered_headers(&self) {
        self.count_input_buffer(self.input_bytes.load(Relaxed).min(INPUT_BYTES_MAX));
    }

    /// Counts the bytes by which response headers have enlarged the output buffer of HTTP. It never shrinks.
    pub(super) fn count_output_buffer(&self, growth_bytes: usize) {
        self.output_growth_bytes.fetch_max(growth_bytes, Relaxed);
    }

    /// As [`Self::count_output_buffer`], for the headers of an HTTP/1.1 response. hyper copies them into that buffer all at once.
    pub(super) fn count_http1_headers(&self, headers: &HeaderMap) {
        self.count_output_buffer(text_bytes(headers).saturating_sub(HTTP1_BUFFER_BYTES));
    }

    pub(crate) fn set_table_bytes(&self, bytes: usize) {
        self.table_bytes.store(bytes, Relaxed);
    }

    pub(crate) fn set_reset_bytes(&self, bytes: usize) {
        self.reset_bytes.store(bytes, Relaxed);
    }

    /// The most memory that h2 keeps for the streams that either side has reset.
    pub(crate) fn reset_bytes(&self) -> usize {
        self.reset_bytes.load(Relaxed)
    }

    /// The most memory that the HPACK table or the reset streams can keep, whichever is larger. Ordinary clients reach both estimates but
    /// keep far less, so the two are not added and are no part of [`Self::memory_bytes`].
    pub(crate) fn table_bytes(&self) -> usize {
        self.table_bytes.load(Relaxed).max(self.reset_bytes())
    }

    /// Counts the headers of a request until the returned value is dropped.
    pub(crate) fn hold_headers(self: &Arc<Self>, headers: &HeaderMap) -> HeldBytes {
        // The capacity covers only the first value of each name.
        let slots = headers.capacity() + headers.len() - headers.keys_len();
        self.hold_until_dropped(text_bytes(headers) + slots * HEADER_OVERHEAD_BYTES)
    }

    pub(crate) fn hold_until_dropped(self: &Arc<Self>, bytes: usize) -> HeldBytes {
        self.hold(bytes);
        HeldBytes { usage: Arc::clone(self), bytes }
    }

    /// Counts bytes that TLS accepted for sending.
    pub(crate) fn sent(&self, bytes: usize) {
        self.sent_bytes.fetch_add(bytes, Relaxed);
        self.consumed(bytes / SENT_PER_ACKNOWLEDGED_BYTE);
    }

    pub(crate) fn received_bytes(&self) -> usize {
        self.received_bytes.load(Relaxed)
    }

    pub(crate) fn sent_bytes(&self) -> usize {
        self.sent_bytes.load(Relaxed)
    }

    /// Subtracts received bytes that no longer belong to an incomplete request.
    pub(crate) fn consumed(&self, bytes: usize) {
        self.input_bytes.update(Relaxed, Relaxed, |all| all.saturating_sub(bytes));
    }

    /// Records that the socket accepts no bytes, or that it accepts some again.
    pub(crate) fn set_blocked(&self, is_blocked: bool) {
        let mut since = self.blocked_since.lock();
        *since = is_blocked.then(|| since.unwrap_or_else(Instant::now));
    }

    /// For how long the socket has accepted no bytes; `None` if it accepts some.
    pub(crate) fn blocked(&self) -> Option<Duration> {
        self.blocked_since.lock().as_ref().map(Instant::elapsed)
    }

    /// Requests a graceful shutdown of the connection at its next periodic check. That delay limits the rate of new handshakes.
    pub(crate) fn drain(&self) {
        self.is_draining.store(true, Relaxed);
    }

    pub(super) fn is_draining(&self) -> bool {
        self.is_draining.load(Relaxed)
    }

    /// Requests that the connection is closed immediately, or records that it has ended.
    pub(crate) fn close(&self) {
        self.close.cancel();
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.close.is_cancelled()
    }

    /// Waits for [`Self::close`].
    pub(crate) async fn closed(&self) {
        self.close.cancelled().await;
    }
}

/// Runs `work`, or drops it and returns `None` when the connection is closed. The task of a write outlives its connection, so its
/// memory is limited only with this.
pub(crate) async fn unless_closed<T>(connection: Option<&Usage>, work: impl Future<Output = T>) -> Option<T> {
    let Some(connection) = connection else { return Some(work.await) };
    tokio::select! {
        biased;
        () = connection.closed() => None,
        result = work => Some(result),
    }
}

/// Memory that a request needs to generate its response. It counts for the connection until this value is dropped.
pub(crate) struct WorkingBytes(AtomicUsize);

impl WorkingBytes {
    pub(crate) fn new(connection: Option<&Usage>, bytes: usize) -> Arc<Self> {
        let working = Arc::new(Self(AtomicUsize::new(bytes)));
        if let Some(connection) = connection {
            let kept: Weak<dyn Kept> = Arc::<Self>::downgrade(&working);
            connection.keep(kept);
        }
        working
    }

    pub(crate) fn set(&self, bytes: usize) {
        self.0.store(bytes, Relaxed);
    }

    pub(crate) fn add(&self, bytes: usize) {
        self.0.fetch_add(bytes, Relaxed);
    }
}

impl Kept for WorkingBytes {
    fn kept_bytes(&self) -> usize {
        self.0.load(Relaxed)
    }
}

/// Bytes of a request that count as memory of its connection.
#[derive(Debug)]
pub(crate) struct HeldBytes {
    usage: Arc<Usage>,
    bytes: usize,
}

impl Drop for HeldBytes {
    fn drop(&mut self) {
        self.usage.release(self.bytes);
    }
}

/// A request body whose frames wait in HTTP/2. Even a frame of one byte keeps its whole input buffer in memory, so all input of the
/// connection since the oldest of these frames counts.
#[derive(Debug)]
pub(crate) struct UnreadBody {
    usage: Arc<Usage>,
    /// Offset in the input of the connection. All frames of this body that arrived before it have been read.
    since: usize,
    /// The next value of `since`. It applies when `taken_bytes` reaches the flow-control window, which limits the unread bytes.
    next: usize,
    /// Bytes of the body that were read since `next` was set.
    taken_bytes: usize,
}

impl UnreadBody {
    pub(crate) fn new(usage: Arc<Usage>) -> Self {
        let since = usage.received_bytes.load(Relaxed);
        usage.unread_bodies.lock().push(since);
        Self { usage, since, next: since, taken_bytes: 0 }
    }

    pub(crate) fn usage(&self) -> &Arc<Usage> {
        &self.usage
    }

    /// Records that this many bytes of the body were read.
    pub(crate) fn taken(&mut self, bytes: usize) {
        self.taken_bytes += bytes;
        if self.taken_bytes >= super::connection::STREAM_WINDOW_BYTES as usize {
            self.usage.unread_bodies.lock().push(self.next);
            self.remove();
            (self.since, self.next, self.taken_bytes) = (self.next, self.usage.received_bytes.load(Relaxed), 0);
        }
    }

    fn remove(&self) {
        let mut bodies = self.usage.unread_bodies.lock();
        if let Some(at) = bodies.iter().position(|since| *since == self.since) {
            bodies.swap_remove(at);
        }
    }
}

impl Drop for UnreadBody {
    fn drop(&mut self) {
        self.remove();
    }
}

/// A running request of a connection.
#[derive(Debug)]
pub(crate) struct Running(Arc<Usage>);

impl Running {
    pub(crate) fn usage(&self) -> &Arc<Usage> {
        &self.0
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        if self.0.running.fetch_sub(1, Relaxed) == 1 {
            *self.0.idle_since.lock() = Instant::now();
        }
    }
}

/// The length of all names and values.
pub(crate) fn text_bytes(headers: &HeaderMap) -> usize {
    headers.iter().map(|(name, value)| name.as_str().len() + value.len()).sum()
}

#[cfg(test)]
mod tests;
