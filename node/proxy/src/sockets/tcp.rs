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
use tokio::time::timeout;

/// Time limit for connecting to a backend, and for a health check.
const STEP_MAX: Duration = Duration::from_secs(10);
const REQUEST_BYTES_MAX: u64 = 8192;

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

async fn handle(listener: &Listener, mut stream: TcpStream, client: IpAddr) -> io::Result<()> {
    let origin = listener.balancer.lock().route.origin.clone();
    if let Origin::HealthCheck { service, local_endpoints } = origin {
        return timeout(STEP_MAX, report_health(stream, &service, local_endpoints)).await?;
    }
    let backend = listener.balancer.lock().select(client, Instant::now());
    let Some(backend) = backend else {
        // Resets the connection.
        return Ok(rustix::net::sockopt::set_socket_linger(&stream, Some(Duration::ZERO))?);
    };
    daemon::descriptors::check_available()?;
    let mut backend = timeout(STEP_MAX, TcpStream::connect(backend)).await??;
    backend.set_nodelay(true)?;
    node_sockets::limit_unsent(&backend)?;
    tokio::io::copy_bidirectional(&mut stream, &mut backend).await.map(drop)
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
