//! Keeps the routes current, and serves the connections of clients.

use crate::body::SharedBody;
use crate::budget::{Budgets, Shares};
use crate::certificates::{Certificates, HTTP2};
use crate::client_socket::ClientSocket;
use crate::forward::{BUFFER_BYTES_MAX, Forwarder};
use crate::headers::Peer;
use crate::routes::{Routes, is_served};
use crate::unread::Unread;
use crate::{Informers, Options};
use daemon::Supervisor;
use daemon::frames::Frames;
use daemon::output_buffer::Measured;
use daemon::tls::Bounded;
use daemon::yielding::Yielding;
use http::Request;
use hyper::body::{Body, Incoming};
use hyper::server::conn::{http1, http2};
use hyper::service::{Service as _, service_fn};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use node_sockets::{Quota, accept, bind_when_free, spawn};
use parking_lot::Mutex;
use std::convert::Infallible;
use std::error::Error;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpStream;
use tokio::sync::Notify;
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsAcceptor;
use tokio_util::either::Either;
use tokio_util::io::{InspectReader, InspectWriter};
use tokio_util::sync::CancellationToken;

/// Limits for each of the two ports. Further connections are closed, or replace one of a client that has more.
const CONNECTIONS_MAX: usize = 4096;
const CONNECTIONS_PER_CLIENT_MAX: usize = 1024;
/// Time for the TLS handshake, and for the headers of the next request.
const HEADERS_MAX: Duration = Duration::from_secs(30);
/// Time for which a client may stop reading (nginx: `send_timeout`).
const STALL_MAX: Duration = Duration::from_secs(60);
/// Limits of an HTTP/2 connection. At its maximum age it takes no new requests, so that an idle one releases its slot.
const STREAMS_MAX: u32 = 100;
const _: () = assert!(STREAMS_MAX <= daemon::frames::OPEN_STREAMS_MAX);
const WINDOW_BYTES: u32 = 256 * 1024;
const AGE_MAX: Duration = Duration::from_secs(120);
/// Time after that for its remaining requests.
const DRAIN_MAX: Duration = Duration::from_secs(3600);
/// Limits for each of [`Frames::table_bytes`], [`Unread::kept_bytes`] and [`Unread::output_growth_bytes`]. Above the first, a connection
/// takes no new requests, as at its maximum age. Above the second it is closed. The difference is for the requests that are on their way:
/// [`STREAMS_MAX`] of them with 10 KiB of headers each. Response headers count twice, and can exceed both limits at once.
const KEPT_DRAIN_BYTES: usize = 1024 * 1024;
const KEPT_BYTES_MAX: usize = 3 * 1024 * 1024;
/// Shortest time between two updates of the routes.
const UPDATE_PAUSE: Duration = Duration::from_millis(100);

pub fn start(informers: Informers, options: Options, supervisor: &Supervisor) {
    spawn(supervisor, "Ingress routes", follow(informers, options, supervisor.clone()));
}

async fn follow(informers: Informers, options: Options, supervisor: Supervisor) {
    let Informers { ingresses, classes, services, slices, pods, secrets, .. } = &informers;
    tokio::join!(
        ingresses.synced(),
        classes.synced(),
        services.synced(),
        slices.synced(),
        pods.synced(),
        secrets.synced()
    );
    let changed = Arc::new(Notify::new());
    let [for_ingresses, for_classes, for_secrets] = [(); 3].map(|()| Arc::clone(&changed));
    ingresses.on_change(move |_| for_ingresses.notify_one());
    classes.on_change(move |_| for_classes.notify_one());
    secrets.on_change(move |_| for_secrets.notify_one());
    let (forwarder, certificates) =
        (Arc::new(Forwarder::new(informers.clone(), &supervisor)), Arc::<Certificates>::default());
    let open_ports = || {
        let ports = supervisor.child();
        for (address, tls) in [(options.http, None), (options.https, Some(Arc::clone(&certificates).acceptor()))] {
            let quota = Quota::per_network(CONNECTIONS_MAX, CONNECTIONS_PER_CLIENT_MAX);
            let budgets = Budgets::new();
            for ip in [address.ip()].into_iter().chain(options.virtual_address) {
                let address = SocketAddr::new(ip, address.port());
                let port =
                    listen(address, tls.clone(), quota.clone(), budgets.clone(), Arc::clone(&forwarder), ports.clone());
                spawn(&ports, "Ingress port", port);
            }
        }
        ports.token().clone().drop_guard()
    };
    let mut ports = None;
    loop {
        let (informers, certificates, forwarder) =
            (informers.clone(), Arc::clone(&certificates), Arc::clone(&forwarder));
        match spawn_blocking(move || update_routes(&informers, &certificates, &forwarder)).await {
            Ok(is_needed) => ports = is_needed.then(|| ports.unwrap_or_else(open_ports)),
            Err(error) => tracing::error!(%error, "failed to update the routes of Ingresses; keeping the old ones"),
        }
        sleep(UPDATE_PAUSE).await;
        changed.notified().await;
    }
}

/// Rebuilds all routes and loads new keys, which can take long. Returns true if there is an Ingress to serve.
fn update_routes(informers: &Informers, certificates: &Certificates, forwarder: &Forwarder) -> bool {
    let mut served = informers.ingresses.index().list();
    served.retain(|ingress| is_served(ingress, &informers.classes));
    let (is_needed, routes) = (!served.is_empty(), Routes::new(served));
    certificates.update(&routes.secrets, informers.secrets.index());
    // Freed after the lock is released, because requests wait for it.
    let _old = std::mem::replace(&mut *forwarder.routes.write(), routes);
    is_needed
}

async fn listen(
    address: SocketAddr,
    tls: Option<TlsAcceptor>,
    quota: Quota,
    budgets: Budgets,
    forwarder: Arc<Forwarder>,
    supervisor: Supervisor,
) {
    let listener = bind_when_free(address, node_sockets::listen).await;
    loop {
        let (stream, slot) = accept(&listener, &quota).await;
        let peer = Peer { address: slot.client(), is_tls: tls.is_some(), port: address.port() };
        let shares = budgets.shares(peer.address);
        let connection = serve(stream, tls.clone(), peer, shares, Arc::clone(&forwarder));
        let work = async move {
            if let Err(error) = connection.await {
                tracing::debug!(client = %peer.address, %error, "a connection to an Ingress failed");
            }
        };
        spawn(&supervisor, "Ingress connection", slot.hold(work));
    }
}

async fn serve(
    stream: TcpStream,
    tls: Option<TlsAcceptor>,
    peer: Peer,
    shares: Shares,
    forwarder: Arc<Forwarder>,
) -> Result<(), Box<dyn Error + Send + Sync>> {
    node_sockets::limit_stalls(&stream, STALL_MAX)?;
    let stream = Yielding::new(ClientSocket::new(stream));
    let (stream, is_http2) = match tls {
        None => (Either::Left(stream), false),
        Some(tls) => {
            let stream = timeout(HEADERS_MAX, tls.accept(stream)).await??;
            let is_http2 = stream.get_ref().1.alpn_protocol() == Some(HTTP2);
            (Either::Right(Bounded::new(stream)), is_http2)
        }
    };
    let unread = Unread::default();
    let for_bodies = is_http2.then(|| unread.clone());
    let service = service_fn(move |request: Request<Incoming>| {
        let forwarder = Arc::clone(&forwarder);
        // Without a body there is no reader, so that a long download does not keep the counters from being reset.
        let reader = for_bodies.as_ref().filter(|_| !request.body().is_end_stream()).map(Unread::reader);
        let request = request.map(|body| SharedBody::new(body, reader));
        async move { Ok::<_, Infallible>(forwarder.respond(request, peer).await) }
    });
    if !is_http2 {
        let (stream, backlog) = daemon::backlog::track(stream);
        let service = service_fn(move |request: Request<Incoming>| backlog.clone().admit(service.call(request)));
        let mut http = http1::Builder::new();
        http.timer(TokioTimer::new()).header_read_timeout(HEADERS_MAX).max_buf_size(BUFFER_BYTES_MAX);
        return Ok(http.serve_connection(TokioIo::new(stream), service).with_upgrades().await?);
    }
    let mut http = http2::Builder::new(TokioExecutor::new());
    http.timer(TokioTimer::new()).keep_alive_interval(HEADERS_MAX).max_concurrent_streams(STREAMS_MAX);
    http.initial_connection_window_size(WINDOW_BYTES).max_send_buf_size(BUFFER_BYTES_MAX);
    // At the total limits, the connection of another client can cancel either token.
    let close = CancellationToken::new();
    let drain = close.child_token();
    let check_limits = Mutex::new(limit_buffers(unread.clone(), shares, drain.clone(), close.clone()));
    let stream = InspectReader::new(stream, |input: &[u8]| check_limits.lock()(input));
    let stream = InspectWriter::new(stream, |output: &[u8]| unread.count_resets(output));
    let stream = Measured::new(stream, |bytes| {
        unread.set_output_growth_bytes(bytes);
        // Checks now, because the next input of the client may never come.
        check_limits.lock()(&[]);
    });
    let mut connection = pin!(http.serve_connection(TokioIo::new(stream), service));
    tokio::select! {
        biased;
        () = drain.cancelled() => {}
        () = sleep(AGE_MAX) => {}
        outcome = &mut connection => return Ok(outcome?),
    }
    connection.as_mut().graceful_shutdown();
    tokio::select! {
        biased;
        () = close.cancelled() => Err("the headers, unread bodies or reset streams of the connection may keep too much memory".into()),
        outcome = timeout(DRAIN_MAX, connection) => Ok(outcome??),
    }
}

/// Follows the input of an HTTP/2 connection, and cancels the tokens at the two limits of the buffers that it keeps.
fn limit_buffers(
    unread: Unread,
    mut shares: Shares,
    drain: CancellationToken,
    close: CancellationToken,
) -> impl FnMut(&[u8]) {
    let mut frames = Frames::default();
    move |mut input: &[u8]| {
        while let Some(head) = frames.next_head(&mut input) {
            unread.count(head);
        }
        let (table_bytes, reset_bytes) = (frames.table_bytes(), frames.reset_bytes() + unread.reset_bytes());
        let body_bytes = unread.kept_bytes() + unread.queue_bytes() + frames.decoded_trailer_bytes() + reset_bytes;
        // The count includes discarded frames, but flow control limits the others.
        let payload_bytes = unread.payload_bytes().min(WINDOW_BYTES as usize);
        let all_bytes = table_bytes + body_bytes + payload_bytes + unread.output_growth_bytes();
        let below_drain = shares.drain.resize(all_bytes, &drain);
        let below_close = shares.close.resize(all_bytes, &close);
        let kept_bytes = table_bytes.max(body_bytes).max(unread.output_growth_bytes());
        if !below_close || kept_bytes > KEPT_BYTES_MAX {
            close.cancel();
            drain.cancel();
        } else if !below_drain || kept_bytes > KEPT_DRAIN_BYTES {
            drain.cancel();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use daemon::frames::{DATA, END_HEADERS, END_STREAM, HEADERS, PREFACE_BYTES};

    /// Returns a connection that keeps 512 KiB, and the states of its tokens `drain` and `close`.
    fn half_mib_connection(budgets: &Budgets, client: u8) -> (impl FnMut(&[u8]) + use<>, [bool; 2]) {
        // Headers of 8 KiB, which count twice.
        let request = [vec![0, 0x20, 0, HEADERS, 0, 0, 0, 0, 1], vec![0; 0x2000]].concat();
        let (drain, close) = (CancellationToken::new(), CancellationToken::new());
        let shares = budgets.shares([192, 0, 2, client].into());
        let mut read = limit_buffers(Unread::default(), shares, drain.clone(), close.clone());
        read(&[0; PREFACE_BYTES]);
        for _ in 0..32 {
            read(&request);
        }
        (read, [drain.is_cancelled(), close.is_cancelled()])
    }

    #[test]
    fn the_connections_of_a_client_share_a_limit_for_their_buffers() {
        let budgets = Budgets::new();
        let connect = |client: u8| half_mib_connection(&budgets, client);
        let open: Vec<_> = (0..CONNECTIONS_PER_CLIENT_MAX).map(|_| connect(1)).collect();
        assert_eq!(open.iter().position(|one| one.1 == [true, false]), Some(256));
        assert_eq!(open.iter().position(|one| one.1 == [true, true]), Some(768));
        assert_eq!(connect(2).1, [false, false]);
        drop(open);
        assert_eq!(connect(1).1, [false, false]);
    }

    #[test]
    fn the_clients_with_the_most_buffers_lose_connections_at_the_total_limit() {
        let budgets = Budgets::new();
        // Headers of 8 KiB, which count twice.
        let request = [vec![0, 0x20, 0, HEADERS, 0, 0, 0, 0, 1], vec![0; 0x2000]].concat();
        // Returns a connection that keeps 2 MiB, and the token that closes it.
        let connect = |client: u8| {
            let close = CancellationToken::new();
            let shares = budgets.shares([192, 0, 2, client].into());
            let mut read = limit_buffers(Unread::default(), shares, close.child_token(), close.clone());
            read(&[0; PREFACE_BYTES]);
            for _ in 0..128 {
                read(&request);
            }
            (read, close)
        };
        let early = connect(100);
        let mut flood = Vec::new();
        for client in (0..8).cycle().take(600) {
            flood.push(connect(client));
            flood.retain(|one| !one.1.is_cancelled());
        }
        assert!((480..512).contains(&flood.len()), "{}", flood.len());
        let late: Vec<_> = (101..141).map(connect).collect();
        assert!(!early.1.is_cancelled() && late.iter().all(|one| !one.1.is_cancelled()));
        assert!(flood.iter().any(|one| one.1.is_cancelled()));
    }

    #[test]
    fn clients_with_many_buffers_cannot_make_others_reconnect() {
        let budgets = Budgets::new();
        let flood: Vec<_> = (0..4).cycle().take(1024).map(|client| half_mib_connection(&budgets, client)).collect();
        assert!(flood.iter().all(|one| one.1 == [false, false]));
        assert_eq!(half_mib_connection(&budgets, 100).1, [false, false]);
    }

    #[test]
    fn requests_with_large_cookies_that_are_on_their_way_do_not_close_the_connection() {
        let (drain, close) = (CancellationToken::new(), CancellationToken::new());
        let shares = Budgets::new().shares([192, 0, 2, 1].into());
        let mut read = limit_buffers(Unread::default(), shares, drain.clone(), close.clone());
        read(&[0; PREFACE_BYTES]);
        // Headers of 8 KiB.
        let request = [vec![0, 0x20, 0, HEADERS, 0, 0, 0, 0, 1], vec![0; 0x2000]].concat();
        while !drain.is_cancelled() {
            read(&request);
        }
        for _ in 0..STREAMS_MAX {
            read(&request);
        }
        assert!(!close.is_cancelled());
    }

    #[test]
    fn unread_payloads_count_for_the_limit_of_their_client() {
        let budgets = Budgets::new();
        let _others: Vec<_> = (0..255).map(|_| half_mib_connection(&budgets, 1)).collect();
        let frame = [vec![0, 0x40, 0, DATA, 0, 0, 0, 0, 1], vec![0; 0x4000]].concat();
        // Each upload fills the window of its connection.
        let uploads = [true, true, true, false, false, false].map(|is_read| {
            let (unread, drain) = (Unread::default(), CancellationToken::new());
            let (reader, shares) = (unread.reader(), budgets.shares([192, 0, 2, 1].into()));
            let mut read = limit_buffers(unread, shares, drain.clone(), CancellationToken::new());
            read(&[0; PREFACE_BYTES]);
            for _ in 0..16 {
                read(&frame);
                if is_read {
                    reader.read(&[0; 0x4000]);
                }
            }
            (read, drain.is_cancelled())
        });
        assert_eq!(uploads.iter().position(|one| one.1), Some(5));
    }

    #[test]
    fn a_connection_ends_before_its_trailers_keep_megabytes() {
        let close = CancellationToken::new();
        let shares = Budgets::new().shares([192, 0, 2, 1].into());
        let mut read = limit_buffers(Unread::default(), shares, close.child_token(), close.clone());
        read(&[0; PREFACE_BYTES]);
        // The first block of each stream is its request, the second one its trailers.
        for (flags, is_closed) in [(END_HEADERS, false), (END_HEADERS | END_STREAM, true)] {
            for stream in (1..200_u8).step_by(2) {
                read(&[0, 1, 0x80, HEADERS, flags, 0, 0, 0, stream]);
                // Each byte is a whole header from the static table of HPACK.
                read(&[0x95; 0x180]);
            }
            assert_eq!(close.is_cancelled(), is_closed);
        }
    }

    /// Opens these streams, numbered from 0, and resets each at once.
    fn cancelled_requests(numbers: std::ops::Range<u32>) -> Vec<u8> {
        const RST_STREAM: u8 = 3;
        let mut input = Vec::new();
        for number in numbers {
            for kind in [HEADERS, RST_STREAM] {
                input.extend([0, 0, 4, kind, 0]);
                input.extend((2 * number + 1).to_be_bytes());
                input.extend([0, 0, 0, 8]);
            }
        }
        input
    }

    #[test]
    fn a_connection_ends_before_its_reset_streams_keep_megabytes() {
        let (drain, close) = (CancellationToken::new(), CancellationToken::new());
        let shares = Budgets::new().shares([192, 0, 2, 1].into());
        let mut read = limit_buffers(Unread::default(), shares, drain.clone(), close.clone());
        read(&[0; PREFACE_BYTES]);
        read(&cancelled_requests(0..1000));
        assert!(!drain.is_cancelled());
        read(&cancelled_requests(1000..10_000));
        assert!(close.is_cancelled());
    }

    #[test]
    fn repeated_resets_of_one_stream_do_not_end_the_connection() {
        const RESET: [u8; 13] = [0, 0, 4, 3, 0, 0, 0, 0, 1, 0, 0, 0, 8];
        let drain = CancellationToken::new();
        let shares = Budgets::new().shares([192, 0, 2, 1].into());
        let mut read = limit_buffers(Unread::default(), shares, drain.clone(), CancellationToken::new());
        read(&[0; PREFACE_BYTES]);
        read(&cancelled_requests(0..1));
        read(&RESET.repeat(10_000));
        assert!(!drain.is_cancelled());
    }

    #[test]
    fn the_queue_for_short_frames_counts_even_after_their_request() {
        let short = [0, 0, 1, DATA, 0, 0, 0, 0, 1, b'x'].repeat(500);
        // Full frames of another stream refill the budget of h2 for short ones.
        let full = [vec![0, 0x40, 0, DATA, 0, 0, 0, 0, 3], vec![0; 0x4000]].concat().repeat(8);
        let budgets = Budgets::new();
        // Returns the connection, and true if it is closed.
        let connect = |rounds: usize| {
            let (unread, close) = (Unread::default(), CancellationToken::new());
            let (reader, shares) = (unread.reader(), budgets.shares([192, 0, 2, 1].into()));
            let mut read = limit_buffers(unread, shares, close.child_token(), close.clone());
            read(&[0; PREFACE_BYTES]);
            for _ in 0..rounds {
                read(&short);
                read(&full);
            }
            drop(reader);
            read(&[]);
            (read, close.is_cancelled())
        };
        assert!(connect(90).1);
        // Each of these is below `KEPT_BYTES_MAX`; together they exceed the budget of their client.
        let idle: Vec<_> = (0..300).map(|_| connect(8)).collect();
        assert_eq!([idle[0].1, idle[299].1], [false, true]);
    }
}
