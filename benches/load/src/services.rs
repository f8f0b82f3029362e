//! `load services`: measures the time from the write of an EndpointSlice until a new connection reaches the new endpoint, on a
//! real node with many Services.
//!
//! The node changes rules and routes, so this runs only in an empty network namespace: `sudo unshare --net load services`.

use crate::connection::{Connection, GO_STREAM_WINDOW_BYTES, JSON};
use crate::phase::{Phase, Request};
use crate::report::{Latencies, MEBIBYTE, compared_with_goal};
use crate::server::{NAMESPACE, Server, ServerArguments};
use anyhow::{Context, Result};
use bytes::Bytes;
use clap::Args;
use http::Method;
use serde_json::{Value, json};
use std::net::Ipv4Addr;
use std::time::{Duration, Instant};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio::time::timeout;

const CREATORS: usize = 16;
const PORT: u16 = 8080;
/// The measured Service alternates between these endpoints, which are addresses of this machine.
const PROBES: [Ipv4Addr; 2] = [Ipv4Addr::new(192, 0, 2, 1), Ipv4Addr::new(192, 0, 2, 2)];
const POLL_INTERVAL: Duration = Duration::from_millis(5);
const CHANGE_MAX: Duration = Duration::from_secs(300);
const GOAL_MILLISECONDS: f64 = 1000.0;

/// Flags of `load services`.
#[derive(Args)]
pub(crate) struct Arguments {
    #[command(flatten)]
    server: ServerArguments,
    /// Services besides the measured one
    #[arg(long, default_value_t = 5000)]
    services: u64,
    /// Endpoints of each of them
    #[arg(long, default_value_t = 10)]
    endpoints: usize,
    /// Changes to measure, one after the other
    #[arg(long, default_value_t = 100)]
    changes: usize,
    /// Mode of the service proxy
    #[arg(long, default_value = "nftables")]
    proxy_mode: String,
}

pub(crate) async fn run(arguments: &Arguments) -> Result<bool> {
    let Arguments { services: count, endpoints, changes, proxy_mode, .. } = arguments;
    crate::network::set_up().await?;
    let server = Server::start_with_node(&arguments.server, &[format!("--proxy-mode={proxy_mode}")]).await?;
    println!(
        "services: 1 member, fsync on, {proxy_mode}; {count} Services with {endpoints} endpoints each; {changes} changes"
    );
    let mut drivers = JoinSet::new();
    let mut api = Connection::open(&server.target, GO_STREAM_WINDOW_BYTES, &mut drivers).await?;
    let services = format!("/api/v1/namespaces/{NAMESPACE}/services");
    let slices = format!("/apis/discovery.k8s.io/v1/namespaces/{NAMESPACE}/endpointslices");
    let create = |name, path: &str, body| {
        Phase::new(name, *count, CREATORS, Request { method: Method::POST, path: path.to_owned(), accept: JSON, body })
    };
    let mut is_whole = true;
    let bodies: [fn(u64, usize) -> Bytes; 2] = [|number, _| service(&format!("s{number}")), numbered_slice];
    for phase in [create("create Service", &services, bodies[0]), create("create slice", &slices, bodies[1])] {
        let outcome = phase.run(&server, std::slice::from_ref(&api), *endpoints).await?;
        println!("{outcome}");
        is_whole &= outcome.is_whole();
    }

    let created: Value = serde_json::from_slice(&api.fetch(Method::POST, &services, service("probe")).await?.1)?;
    let cluster_ip = created["spec"]["clusterIP"].as_str().context("failed to create the Service")?.parse()?;
    let backend = TcpListener::bind((Ipv4Addr::UNSPECIFIED, PORT)).await?;
    let mut change = async |method, path: &str, endpoint| {
        let start = Instant::now();
        api.count(method, path, JSON, slice("probe", [endpoint].into_iter())).await?;
        timeout(CHANGE_MAX, until_reached(cluster_ip, &backend, endpoint)).await.context("the change has no effect")?;
        anyhow::Ok(start.elapsed())
    };
    println!("the last Service works after {:.2?}", change(Method::POST, &slices, PROBES[1]).await?);
    let mut latencies = Latencies::new();
    for endpoint in PROBES.into_iter().cycle().take(*changes) {
        latencies.record(change(Method::PUT, &format!("{slices}/probe"), endpoint).await?);
    }
    let goal = compared_with_goal(latencies.milliseconds(1.0), GOAL_MILLISECONDS);
    println!("changed endpoint: {} {goal}; server: {} MiB", latencies.summary(), server.rss_bytes()? / MEBIBYTE);
    drivers.shutdown().await;
    server.stop().await?;
    Ok(is_whole)
}

async fn until_reached(cluster_ip: Ipv4Addr, backend: &TcpListener, endpoint: Ipv4Addr) {
    loop {
        let _client = timeout(POLL_INTERVAL, TcpStream::connect((cluster_ip, PORT))).await;
        // Waiting for a further connection is the pause between two attempts.
        while let Ok(Ok((accepted, _))) = timeout(POLL_INTERVAL, backend.accept()).await {
            if accepted.local_addr().is_ok_and(|address| address.ip() == endpoint) {
                return;
            }
        }
    }
}

fn service(name: &str) -> Bytes {
    json!({"metadata": {"name": name}, "spec": {"ports": [{"port": PORT}]}}).to_string().into()
}

fn numbered_slice(number: u64, endpoints: usize) -> Bytes {
    let first = Ipv4Addr::new(10, 128, 0, 0).to_bits() + number as u32 * endpoints as u32;
    slice(&format!("s{number}"), (first..).take(endpoints).map(Ipv4Addr::from))
}

fn slice(name: &str, addresses: impl Iterator<Item = Ipv4Addr>) -> Bytes {
    let endpoints: Vec<_> = addresses.map(|address| json!({"addresses": [address], "nodeName": "other"})).collect();
    let metadata = json!({"name": name, "labels": {"kubernetes.io/service-name": name}});
    json!({"metadata": metadata, "addressType": "IPv4", "ports": [{"port": PORT}], "endpoints": endpoints})
        .to_string()
        .into()
}
