//! `load schedule`: measures the scheduler with nodes that have no agents. Pods are created as fast as possible. The
//! time ends when a watcher of scheduled pods has seen the last one.

use crate::connection::{Connection, GO_STREAM_WINDOW_BYTES, JSON};
use crate::lines::Lines;
use crate::objects;
use crate::phase::{Phase, Request};
use crate::report::{MEBIBYTE, microseconds_each};
use crate::server::{NAMESPACE, Server, ServerArguments};
use anyhow::{Context, Result};
use bytes::Bytes;
use clap::{Args, ValueEnum};
use http::Method;
use serde_json::{Value, json};
use std::time::{Duration, Instant};
use tokio::task::JoinSet;
use tokio::time::timeout;

/// Start of a line for a newly scheduled pod. Later updates of the pod are MODIFIED events.
const ADDED: &[u8] = br#"{"type":"ADDED""#;
/// Number of clients that create objects, and of their connections.
const CREATORS: usize = 16;
const CONNECTIONS: usize = 4;
/// Maximum time until all pods are scheduled, from the first create.
const BOUND_SECONDS_MAX: u64 = 300;
/// Time before memory is measured, in which the allocator returns what was needed only for a moment.
const SETTLE_SECONDS: u64 = 20;
/// Pods with the same labels, to which their affinity or spreading refers.
const GROUP_PODS: u64 = 500;
const ZONES: u64 = 10;
const HOST: &str = "kubernetes.io/hostname";
const ZONE: &str = "topology.kubernetes.io/zone";

/// Flags of `load schedule`.
#[derive(Args)]
pub(crate) struct Arguments {
    #[command(flatten)]
    server: ServerArguments,
    /// Nodes with capacity for 110 pods each
    #[arg(long, default_value_t = 1000)]
    nodes: u64,
    /// Pods to schedule
    #[arg(long, default_value_t = 10_000)]
    pods: u64,
    /// Rules of the pods, which form groups of 500
    #[arg(long, value_enum, default_value_t = Placement::Plain)]
    placement: Placement,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Placement {
    Plain,
    /// Required anti-affinity by host and preferred affinity by zone; needs 500 nodes
    Affinity,
    /// Required spreading over zones and preferred spreading over hosts
    Spread,
}

pub(crate) async fn run(arguments: &Arguments) -> Result<bool> {
    let server = Server::start(&arguments.server).await?;
    println!(
        "schedule: 1 member, fsync on, TLS, HTTP/2, client certificate; {} pods ({:?}) for {} nodes",
        arguments.pods, arguments.placement, arguments.nodes
    );
    let mut drivers = JoinSet::new();
    let connections = Connection::open_many(&server.target, CONNECTIONS, GO_STREAM_WINDOW_BYTES, &mut drivers).await?;
    let create = Request { method: Method::POST, path: "/api/v1/nodes".to_owned(), accept: JSON, body: node };
    let nodes = Phase::new("create Node", arguments.nodes, CREATORS, create).run(&server, &connections, 0).await?;
    println!("{nodes}");

    let pods = format!("/api/v1/namespaces/{NAMESPACE}/pods");
    let bound = format!("{pods}?watch=1&fieldSelector=spec.nodeName!%3D");
    let response = connections[0].clone().send(Method::GET, &bound, JSON, Bytes::new()).await?;
    anyhow::ensure!(response.status().is_success(), "{bound}: {}", response.status());
    let mut bound = JoinSet::new();
    let (lines, count) = (Lines::of(response.into_body()), arguments.pods);
    bound.spawn(async move { timeout(Duration::from_secs(BOUND_SECONDS_MAX), until_bound(lines, count)).await });

    let rss_before = settled_rss_bytes(&server).await?;
    let cpu_before = server.cpu_seconds()?;
    let started = Instant::now();
    let body: fn(u64, usize) -> Bytes = match arguments.placement {
        Placement::Plain => |at, _| pod(at, |_| json!({})),
        Placement::Affinity => |at, _| pod(at, affinity),
        Placement::Spread => |at, _| pod(at, spread),
    };
    let create = Request { method: Method::POST, path: pods, accept: JSON, body };
    let created = Phase::new("create Pod", arguments.pods, CREATORS, create).run(&server, &connections, 0).await?;
    println!("{created}");
    let all = bound.join_next().await.context("one watcher was started")??;
    let (elapsed, cpu) = (started.elapsed(), server.cpu_seconds()? - cpu_before);
    match &all {
        Ok(Ok(())) => println!(
            "all bound in {:.1} s: {:.0} pods/s, CPU us per pod, including its create and events: {:.0}; \
             at most {} MiB resident",
            elapsed.as_secs_f64(),
            arguments.pods as f64 / elapsed.as_secs_f64(),
            microseconds_each(cpu, arguments.pods),
            server.peak_rss_bytes()? / MEBIBYTE
        ),
        Ok(Err(error)) => eprintln!("the watch of bound pods failed: {error:#}"),
        Err(_elapsed) => eprintln!("not all pods were bound within {BOUND_SECONDS_MAX} s"),
    }
    let rss = settled_rss_bytes(&server).await?.saturating_sub(rss_before);
    println!(
        "resident memory after {SETTLE_SECONDS} s: {:.1} KiB per pod",
        rss as f64 / 1024.0 / arguments.pods as f64
    );
    drop(connections);
    server.stop().await?;
    Ok(nodes.is_whole() && created.is_whole() && matches!(all, Ok(Ok(()))))
}

async fn settled_rss_bytes(server: &Server) -> Result<u64> {
    tokio::time::sleep(Duration::from_secs(SETTLE_SECONDS)).await;
    server.rss_bytes()
}

async fn until_bound(mut lines: Lines, count: u64) -> Result<()> {
    let mut bound = 0;
    while bound < count {
        bound += u64::from(lines.next().await?.starts_with(ADDED));
    }
    Ok(())
}

fn node(at: u64, _value_bytes: usize) -> Bytes {
    let name = format!("node-{at:05}");
    objects::node(&name, &json!({ HOST: name, ZONE: format!("zone-{}", at % ZONES) }))
}

/// `rules` returns fields of the spec for the selector of the pod's group.
fn pod(at: u64, rules: fn(&Value) -> Value) -> Bytes {
    let app = format!("group-{}", at / GROUP_PODS);
    objects::plain_pod(&format!("pod-{at:06}"), &app, rules(&json!({ "matchLabels": { "app": app } })))
}

fn affinity(selector: &Value) -> Value {
    let term = |key| json!({ "topologyKey": key, "labelSelector": selector });
    json!({ "affinity": {
        "podAntiAffinity": { "requiredDuringSchedulingIgnoredDuringExecution": [term(HOST)] },
        "podAffinity": { "preferredDuringSchedulingIgnoredDuringExecution": [{ "weight": 1, "podAffinityTerm": term(ZONE) }] },
    } })
}

fn spread(selector: &Value) -> Value {
    let rule = |key, action| json!({ "topologyKey": key, "maxSkew": 1, "whenUnsatisfiable": action, "labelSelector": selector });
    json!({ "topologySpreadConstraints": [rule(ZONE, "DoNotSchedule"), rule(HOST, "ScheduleAnyway")] })
}
