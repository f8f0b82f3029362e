//! Relays TCP connections, and responds to the health checks of load balancers.

use super::Listener;
use crate::route::Origin;
use api_client::Key;
use node_sockets::{accept, bind_when_free, listen, spawn};
use serde_json::json;
use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};
use tokio_util::io::InspectReader;
use tokio_util::sync::CancellationToken;

/// Time limit for connecting to a backend, and for a health check.
const STEP_MAX: Duration = Duration::from_secs(10);
const REQUEST_BYTES_MAX: u64 = 8192;
/// As in `tokio::io::copy`.
const BUFFER_BYTES: usize = 8192;
/// Time between two checks of a client while its backend is silent.
const CHECK_PERIOD: Duration = Duration::from_secs(60);

pub(super) async fn serve(listener: Arc<Listener>) {
    let socket = bind_when_free(listener.address, listen).await;
    loop {
        let (stream, slot) = accept(&socket, &listener.quota).await;
        let (shared, client) = (Arc::clone(&listener), slot.client());
        let work = async move {
            if let Err(error) = handle(&shared, stream, client).await {
                tracing::debug!(address = %shared.address, %error, "a connection to a Service failed");
            }
        };
        spawn(&listener.supervisor, "service connection", slot.hold(work));
    }
}

async fn handle(listener: &Listener, stream: TcpStream, client: IpAddr) -> io::Result<()> {
    let origin = listener.balancer.lock().route.origin.clone();
    if let Origin::HealthCheck { service, local_endpoints } = origin {
        return timeout(STEP_MAX, report_health(stream, &service, local_endpoints)).await?;
    }
    // A client that reaches no backend must not get an empty response.
    node_sockets::reset_on_close(&stream)?;
    let backend = listener.balancer.lock().select(client, Instant::now());
    let Some(backend) = backend else { return Ok(()) };
    daemon::descriptors::check_available()?;
    let backend = timeout(STEP_MAX, TcpStream::connect(backend)).await??;
    backend.set_nodelay(true)?;
    node_sockets::limit_unsent(&backend)?;
    daemon::keepalive::enable(&backend)?;
    relay(stream, backend).await
}

/// Copies in both directions. `copy_bidirectional` would not notice the loss of a client after its FIN, or while the backend does not read.
async fn relay(mut client: TcpStream, mut backend: TcpStream) -> io::Result<()> {
    // Each side gets a reset unless it has received all of its data. This is set first, because an eviction drops this future.
    node_sockets::reset_on_close(&client)?;
    node_sockets::reset_on_close(&backend)?;
    let close_normally = |stream: &TcpStream| rustix::net::sockopt::set_socket_linger(stream, None);
    let ((from_client, mut to_client), (mut from_backend, mut to_backend)) = (client.split(), backend.split());
    let (progress, uploaded) = (Notify::new(), CancellationToken::new());
    let upload = async {
        tokio::io::copy(&mut InspectReader::new(from_client, |_| progress.notify_one()), &mut to_backend).await?;
        uploaded.cancel();
        close_normally(to_backend.as_ref())?;
        to_backend.shutdown().await
    };
    let download = async {
        let mut buffer = vec![0; BUFFER_BYTES];
        while let bytes @ 1.. = unless_gone(to_client.as_ref(), &progress, from_backend.read(&mut buffer)).await?? {
            to_client.write_all(&buffer[..bytes]).await?;
        }
        close_normally(to_client.as_ref())?;
        to_client.shutdown().await?;
        unless_gone(to_client.as_ref(), &progress, uploaded.cancelled()).await
    };
    // The download comes first, because a backend can respond and then reset the upload.
    tokio::try_join!(biased; download, upload).map(drop)
}

/// Waits for `work`. Fails if the connection of the client has ended, and its upload has then made no `progress` for a [`CHECK_PERIOD`].
async fn unless_gone<T>(client: &TcpStream, progress: &Notify, work: impl Future<Output = T>) -> io::Result<T> {
    let gone = async {
        sleep(CHECK_PERIOD).await;
        while daemon::keepalive::check_connected(client).is_ok() {
            sleep(CHECK_PERIOD).await;
        }
        // The backend may still be reading the last input.
        while timeout(CHECK_PERIOD, progress.notified()).await.is_ok() {}
    };
    tokio::select! {
        biased;
        done = work => Ok(done),
        () = gone => Err(io::ErrorKind::TimedOut.into()),
    }
}

/// Sends the response of kube-proxy, which is the same for every request.
async fn report_health(mut stream: TcpStream, service: &Key, endpoints: usize) -> io::Result<()> {
    let mut request = BufReader::new((&mut stream).take(REQUEST_BYTES_MAX)).lines();
    while request.next_line().await?.is_some_and(|line| !line.is_empty()) {}
    let status = if endpoints > 0 { "200 OK" } else { "503 Service Unavailable" };
    let service = json!({"namespace": service.namespace, "name": service.name});
    let body = json!({"service": service, "localEndpoints": endpoints, "serviceProxyHealthy": true}).to_string();
    let response = format!(
        "HTTP/1.1 {status}\r\nContent-Type: application/json\r\nX-Load-Balancing-Endpoint-Weight: {endpoints}\r\n\
         Content-Length: {}\r\nConnection: close\r\n\r\n{body}",
        body.len()
    );
    stream.write_all(response.as_bytes()).await
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::pin::pin;
    use tokio::net::TcpListener;

    const HOUR: Duration = Duration::from_secs(3600);

    async fn pair() -> (TcpStream, TcpStream) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        (TcpStream::connect(listener.local_addr().unwrap()).await.unwrap(), listener.accept().await.unwrap().0)
    }

    async fn read_all(stream: &mut TcpStream) -> Vec<u8> {
        let mut bytes = Vec::new();
        stream.read_to_end(&mut bytes).await.unwrap();
        bytes
    }

    #[tokio::test]
    async fn a_half_closed_connection_lasts_until_its_client_is_gone() {
        let ((mut client, inner), (outer, mut backend)) = (pair().await, pair().await);
        let mut relayed = pin!(relay(inner, outer));
        client.shutdown().await.unwrap();
        tokio::select! {
            outcome = &mut relayed => panic!("{outcome:?}"),
            bytes = read_all(&mut backend) => assert!(bytes.is_empty()),
        }
        tokio::time::pause();
        timeout(HOUR, &mut relayed).await.expect_err("the client waits for a response");
        node_sockets::reset_on_close(&client).unwrap();
        drop(client);
        timeout(100 * HOUR, relayed).await.expect("the relay ends").unwrap_err();
    }

    #[tokio::test]
    async fn each_side_can_send_after_the_other_has_finished() {
        let sent: Vec<u8> = (0..=250).cycle().take(1 << 20).collect();
        for is_client_first in [true, false] {
            let ((client, inner), (outer, backend)) = (pair().await, pair().await);
            let (mut first, mut second) = if is_client_first { (client, backend) } else { (backend, client) };
            let request = async {
                first.write_all(&sent).await.unwrap();
                first.shutdown().await.unwrap();
                read_all(&mut first).await
            };
            let echo = async {
                let bytes = read_all(&mut second).await;
                second.write_all(&bytes).await.unwrap();
                second.shutdown().await.unwrap();
            };
            let (relayed, received, ()) = tokio::join!(relay(inner, outer), request, echo);
            assert!(relayed.is_ok() && received == sent, "{relayed:?}");
        }
    }

    #[tokio::test]
    async fn a_backend_gets_a_reset_instead_of_a_truncated_upload() {
        let ((client, inner), (outer, mut backend)) = (pair().await, pair().await);
        let mut relayed = pin!(relay(inner, outer));
        // Fills all buffers on the way.
        while timeout(Duration::from_millis(200), &mut relayed).await.is_err() && client.try_write(&[0]).is_ok() {
            while client.try_write(&[0; BUFFER_BYTES]).is_ok() {}
        }
        node_sockets::reset_on_close(&client).unwrap();
        drop(client);
        tokio::time::pause();
        timeout(100 * HOUR, relayed).await.expect("the relay ends").unwrap_err();
        backend.read_to_end(&mut Vec::new()).await.unwrap_err();
    }

    #[tokio::test]
    async fn a_reset_of_one_side_reaches_the_other() {
        for is_from_client in [true, false] {
            let ((client, inner), (outer, backend)) = (pair().await, pair().await);
            let (mut sender, mut receiver) = if is_from_client { (client, backend) } else { (backend, client) };
            let abort = async {
                sender.write_u8(1).await.unwrap();
                receiver.read_u8().await.unwrap();
                node_sockets::reset_on_close(&sender).unwrap();
                drop(sender);
                receiver.read_u8().await.unwrap_err().kind()
            };
            assert_eq!(tokio::join!(relay(inner, outer), abort).1, io::ErrorKind::ConnectionReset, "{is_from_client}");
        }
    }

    #[tokio::test]
    async fn an_evicted_connection_ends_with_a_reset() {
        let ((client, inner), (outer, backend)) = (pair().await, pair().await);
        timeout(Duration::ZERO, relay(inner, outer)).await.unwrap_err();
        for mut side in [client, backend] {
            assert_eq!(side.read_u8().await.unwrap_err().kind(), io::ErrorKind::ConnectionReset);
        }
    }

    #[tokio::test]
    async fn the_upload_of_a_lost_client_continues_while_it_makes_progress() {
        let ((client, mut inner), progress) = (pair().await, Notify::new());
        node_sockets::reset_on_close(&client).unwrap();
        drop(client);
        inner.read_u8().await.unwrap_err();
        tokio::time::pause();
        let upload = async {
            for _ in 0..20 {
                sleep(CHECK_PERIOD / 2).await;
                progress.notify_one();
            }
        };
        unless_gone(&inner, &progress, upload).await.unwrap();
    }
}
