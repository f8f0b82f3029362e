//! A pod whose responses are expensive to parse.
//!
//! The server does not proxy to loopback addresses. So this adds an address, and runs only in an empty network namespace.

use super::expensive::NAMESPACE;
use super::users::post;
use crate::connection::Connection;
use anyhow::{Result, ensure};
use bytes::Bytes;
use http::Method;
use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;

/// Informational responses before the final one.
const INFORMATIONAL_RESPONSES: usize = 16_000;

/// Creates the pod, and returns the path of its proxy. The pod responds until `tasks` is dropped.
pub(super) async fn start(admin: &mut Connection, tasks: &mut JoinSet<()>) -> Result<String> {
    let listener = TcpListener::bind((crate::network::ADDRESS, 0)).await?;
    let port = listener.local_addr()?.port();
    let response = Bytes::from("HTTP/1.1 102\r\n\r\n".repeat(INFORMATIONAL_RESPONSES) + "HTTP/1.1 200 OK\r\n\r\n");
    tasks.spawn(async move {
        let mut connections = JoinSet::new();
        while let Ok((stream, _)) = listener.accept().await {
            connections.spawn(respond(stream, response.clone()));
            while connections.try_join_next().is_some() {}
        }
    });

    let pods = format!("/api/v1/namespaces/{NAMESPACE}/pods");
    // No scheduler has this name, so no node overwrites the status.
    let spec = json!({ "schedulerName": "none", "serviceAccountName": "user-0", "containers": [{ "name": "a", "image": "a" }] });
    let mut pod = post(admin, &pods, &json!({ "metadata": { "name": "a" }, "spec": spec })).await?;
    pod["status"]["podIP"] = crate::network::ADDRESS.to_string().into();
    let (status, _) = admin.fetch(Method::PUT, &format!("{pods}/a/status"), pod.to_string().into()).await?;
    ensure!(status.is_success(), "failed to set the address of the pod: {status}");
    Ok(format!("{pods}/a:{port}/proxy/"))
}

async fn respond(mut stream: TcpStream, response: Bytes) -> std::io::Result<()> {
    // Unread input would reset the connection when it is closed. The request fits into one segment.
    let _request_bytes = stream.read(&mut [0; 4096]).await?;
    stream.write_all(&response).await
}
