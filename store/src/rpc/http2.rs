//! Serves an HTTP/2 connection and all its requests in one task.
//!
//! With a task per request, a response takes two wake-ups, mostly on different threads, and has a write of its own. Here it takes one
//! wake-up, and responses that are ready together are written together.
//!
//! The requests of one connection therefore share one thread, and long computations need a task of their own. A request that
//! panics ends alone, as it would in a task.

use bytes::Bytes;
use daemon::gather::{Gathered, RECORD_BYTES};
use futures::future::{BoxFuture, CatchUnwind};
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use h2::server::{Builder, Connection};
use h2::{Ping, PingPong};
use prometheus::IntCounter;
use std::future::{pending, poll_fn};
use std::panic::AssertUnwindSafe;
use std::pin::pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::{sleep, timeout};
use tokio_util::io::{InspectReader, InspectWriter};
use tokio_util::sync::CancellationToken;

use super::connection::{BoxError, Service};
use super::exchange::Exchange;
use super::wakers::{Part, Wakers};
use crate::config::ConnectionLimits;

/// Flow-control window of one connection: bytes that a client may send before the server has read them.
const WINDOW_BYTES: u32 = 1 << 20;
/// Limit of h2 for the overhead of unread frames, at up to 256 bytes each. Above it, h2 closes the connection with all its watches.
/// It allows about 32,000 waiting renewals of leases (the default: 2,000). Each frame can also keep a read buffer of h2 in memory.
const FRAME_OVERHEAD_BYTES_MAX: usize = 8 << 20;
/// The largest frame that a client may send; the default of HTTP/2.
pub(super) const CLIENT_FRAME_BYTES_MAX: u32 = 16 << 10;
/// The largest frame that another member may send. Large frames save the sender system calls, and the receiver the
/// joining of pieces. Two fit into the window, so that one can be sent while the other is read.
pub(super) const MEMBER_FRAME_BYTES_MAX: u32 = WINDOW_BYTES / 2;
/// Output that is sent with one system call.
const GATHERED_BYTES_MAX: usize = 2 * RECORD_BYTES;
/// Size of the headers of a request.
const HEADER_BYTES_MAX: u32 = 16 << 10;
/// Requests that a client may cancel before the server has started them; more end the connection with all its watches. After a pause
/// of the process, the socket holds every request that has timed out meanwhile.
const CANCELLED_REQUESTS_MAX: usize = 10_000;
/// Streams that are remembered for some seconds after the server has reset them. Beyond this, they are forgotten at once.
const RESET_STREAMS_MAX: usize = 1024;

/// The requests that run on a connection.
type Requests = FuturesUnordered<CatchUnwind<AssertUnwindSafe<BoxFuture<'static, ()>>>>;

/// Serves a connection to its end. When `stop` is cancelled, no further requests are accepted, and running ones finish.
pub(super) async fn serve(
    io: impl AsyncRead + AsyncWrite + Unpin,
    frame_bytes_max: u32,
    limits: ConnectionLimits,
    service: impl Service,
    stop: CancellationToken,
) -> Result<(), BoxError> {
    let metrics = service.client_metrics();
    let io = InspectReader::new(io, count_bytes(metrics.map(|metrics| &metrics.client_received_bytes)));
    let io = InspectWriter::new(io, count_bytes(metrics.map(|metrics| &metrics.client_sent_bytes)));
    let io = Gathered::new(io, GATHERED_BYTES_MAX);
    let handshake = Builder::new()
        .max_concurrent_streams(limits.streams_max)
        .max_pending_accept_reset_streams(CANCELLED_REQUESTS_MAX)
        // The default is twice the limit of streams, which can be unlimited.
        .max_concurrent_reset_streams(RESET_STREAMS_MAX)
        .initial_connection_window_size(WINDOW_BYTES)
        .initial_window_size(WINDOW_BYTES)
        .data_frame_budget(FRAME_OVERHEAD_BYTES_MAX)
        .max_frame_size(frame_bytes_max)
        .max_header_list_size(HEADER_BYTES_MAX)
        .handshake(io.clone());
    let Some(connection) = stop.run_until_cancelled(handshake).await else { return Ok(()) };
    let mut connection = connection?;
    let mut unresponsive =
        pin!(until_unresponsive(connection.ping_pong(), limits.keepalive_interval, limits.keepalive_timeout));
    let mut stopped = pin!(stop.cancelled().fuse());
    let mut requests = Requests::new();
    let wakers = Wakers::new();

    let mut poll_part = |part, context: &mut Context<'_>| {
        match part {
            Part::Requests => while let Poll::Ready(Some(_)) = requests.poll_next_unpin(context) {},
            Part::Socket => return poll_socket(&mut connection, &service, &requests, &wakers, context),
            Part::End => {
                if stopped.poll_unpin(context).is_ready() {
                    connection.graceful_shutdown();
                    wakers.of(Part::Socket).wake_by_ref();
                }
                ready!(unresponsive.poll_unpin(context));
                return Poll::Ready(Err("the client did not respond to a ping".into()));
            }
        }
        Poll::Pending
    };
    // Every turn ends by sending the gathered output. If the client does not read, that waits with the waker of the socket.
    let socket = wakers.of(Part::Socket);
    poll_fn(|task| io.poll_turn(&mut Context::from_waker(socket), |_| wakers.poll(task, &mut poll_part))).await
}

fn count_bytes(counter: Option<&IntCounter>) -> impl FnMut(&[u8]) {
    move |bytes| {
        if let Some(counter) = counter {
            counter.inc_by(bytes.len() as u64);
        }
    }
}

/// Reads and writes frames, and starts the new requests. Ready when the connection has ended.
fn poll_socket(
    connection: &mut Connection<impl AsyncRead + AsyncWrite + Unpin, Bytes>,
    service: &impl Service,
    requests: &Requests,
    wakers: &Wakers,
    context: &mut Context<'_>,
) -> Poll<Result<(), BoxError>> {
    while let Some((request, reply)) = ready!(connection.poll_accept(context)).transpose()? {
        requests.push(AssertUnwindSafe(service.serve(Exchange { request, reply })).catch_unwind());
        wakers.of(Part::Requests).wake_by_ref();
    }
    Poll::Ready(Ok(()))
}

/// Sends pings, and returns when one has no response within `limit`. With an interval or limit of zero it sends none.
pub(super) async fn until_unresponsive(pings: Option<PingPong>, interval: Duration, limit: Duration) {
    let Some(mut pings) = pings.filter(|_| !interval.is_zero() && !limit.is_zero()) else { return pending().await };
    loop {
        sleep(interval).await;
        if !matches!(timeout(limit, pings.ping(Ping::opaque())).await, Ok(Ok(_))) {
            return;
        }
    }
}

#[cfg(test)]
pub(super) mod tests;
