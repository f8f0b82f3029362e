//! `load schedule`: measures the scheduler with nodes that have no agents. Pods are created as fast as possible. The
//! time ends when a watcher of scheduled pods has seen the last one.
//!
//! The CPU time of the built-in scheduler is that of the server's threads `scheduler` and `informers`.

use crate::connection::{Connection, GO_STREAM_WINDOW_BYTES, JSON};
use crate::lines::Lines;
use crate::objects;
use crate::phase::{Phase, Request};
use crate::report::{MEBIBYTE, compared_with_goal, microseconds_each};
use crate::server::{NAMESPACE, Server, ServerArguments, cpu_seconds};
use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use clap::{Args, ValueEnum};
use http::Method;
use serde_json::{Value, json};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::{Duration, Instant};
use tokio::process::Command;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

/// Start of a line for a newly scheduled pod. Later updates of the pod are MODIFIED events.
const ADDED: &[u8] = br#"{"type":"ADDED""#;
/// Number of clients that create objects, and of their connections.
const CREATORS: usize = 16;
const CONNECTIONS: usize = 4;
/// Maximum time until all pods are scheduled, from the first create.
const BOUND_SECONDS_MAX: u64 = 300;
/// Time after the last binding that still counts for the CPU time, since the scheduler posts events in the background.
const EVENTS_WITHIN: Duration = Duration::from_secs(1);
/// Flags of a server for kube-scheduler. Controllers would taint the nodes, which send no heartbeats, before it has finished.
/// Without controllers, nodes would keep the taint that admission adds.
const WITHOUT_SCHEDULER: [&str; 3] =
    ["--disable=scheduler", "--disable=controllers", "--disable-admission-plugins=TaintNodesByCondition"];
const KUBE_SCHEDULER_FLAGS: [&str; 4] =
    ["--leader-elect=false", "--secure-port=0", "--kube-api-qps=100000", "--kube-api-burst=100000"];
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
    /// Program of kube-scheduler, with which the run is repeated
    #[arg(long)]
    kube_scheduler: Option<PathBuf>,
    /// Time before memory is measured, in which the allocator returns what was needed only for a moment
    #[arg(long, default_value_t = 20)]
    settle_seconds: u64,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Placement {
    Plain,
    /// Required anti-affinity by host and preferred affinity by zone; needs 500 nodes
    Affinity,
    /// Required spreading over zones and preferred spreading over hosts
    Spread,
}

impl Placement {
    /// Goal for the CPU time of the scheduler per pod, in microseconds.
    fn goal(self) -> f64 {
        match self {
            Self::Plain => 100.0,
            Self::Affinity | Self::Spread => 300.0,
        }
    }

    fn body(self) -> fn(u64, usize) -> Bytes {
        match self {
            Self::Plain => |at, _| pod(at, |_| json!({})),
            Self::Affinity => |at, _| pod(at, affinity),
            Self::Spread => |at, _| pod(at, spread),
        }
    }
}

pub(crate) async fn run(arguments: &Arguments) -> Result<bool> {
    println!(
        "schedule: 1 member, fsync on, TLS, HTTP/2, client certificate; {} pods ({:?}) for {} nodes",
        arguments.pods, arguments.placement, arguments.nodes
    );
    let Some(own) = with_built_in(arguments).await? else { return Ok(false) };
    let Some(program) = &arguments.kube_scheduler else { return Ok(true) };
    println!("the same with kube-scheduler:");
    let Some(other) = with_kube_scheduler(arguments, program).await? else { return Ok(false) };
    println!("CPU time compared with kube-scheduler: 1/{:.1}", other / own);
    Ok(true)
}

/// Returns the CPU time of the scheduler per pod in microseconds, or `None` after a failure.
async fn with_built_in(arguments: &Arguments) -> Result<Option<f64>> {
    let server = Server::start(&arguments.server).await?;
    let has_nodes = create_nodes(&server, arguments).await?;
    let rss_before = server.rss_bytes()?;
    let cpu = || Ok([server.thread_cpu_seconds("scheduler")?, server.thread_cpu_seconds("informers")?]);
    let used = schedule(&server, arguments, cpu).await?;
    if let Some([own, informers]) = used {
        let sum = compared_with_goal(own + informers, arguments.placement.goal());
        println!("scheduler: CPU us per pod: {sum}, of which {informers:.0} in the informers");
    }
    sleep(Duration::from_secs(arguments.settle_seconds)).await;
    let rss = server.rss_bytes()?.saturating_sub(rss_before);
    println!(
        "resident memory after {} s: {:.1} KiB per pod",
        arguments.settle_seconds,
        rss as f64 / 1024.0 / arguments.pods as f64
    );
    server.stop().await?;
    Ok(used.filter(|_| has_nodes).map(|parts| parts.iter().sum()))
}

/// Like [`with_built_in`], for kube-scheduler.
async fn with_kube_scheduler(arguments: &Arguments, program: &Path) -> Result<Option<f64>> {
    let server = Server::start_with(&arguments.server, &WITHOUT_SCHEDULER.map(str::to_owned)).await?;
    let mut command = Command::new(program);
    command.args(KUBE_SCHEDULER_FLAGS).arg("--kubeconfig").arg(server.kubeconfig());
    command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).kill_on_drop(true);
    let mut child = command.spawn().with_context(|| format!("failed to start {}", program.display()))?;
    let has_nodes = create_nodes(&server, arguments).await?;
    if let Some(status) = child.try_wait()? {
        bail!("kube-scheduler ended with {status}");
    }
    let stat = format!("/proc/{}/stat", child.id().context("kube-scheduler has exited")?);
    let used = schedule(&server, arguments, || Ok([cpu_seconds(&std::fs::read_to_string(&stat)?)?])).await?;
    if let Some([all]) = used {
        println!("kube-scheduler: CPU us per pod: {all:.0}");
    }
    child.kill().await?;
    server.stop().await?;
    Ok(used.filter(|_| has_nodes).map(|[all]| all))
}

/// Creates the nodes and lets the server settle. Returns false if a request failed.
async fn create_nodes(server: &Server, arguments: &Arguments) -> Result<bool> {
    let mut drivers = JoinSet::new();
    let connections = Connection::open_many(&server.target, CONNECTIONS, GO_STREAM_WINDOW_BYTES, &mut drivers).await?;
    let create = Request { method: Method::POST, path: "/api/v1/nodes".to_owned(), accept: JSON, body: node };
    let nodes = Phase::new("create Node", arguments.nodes, CREATORS, create).run(server, &connections, 0).await?;
    println!("{nodes}");
    sleep(Duration::from_secs(arguments.settle_seconds)).await;
    Ok(nodes.is_whole())
}

/// Creates the pods and waits until they are bound. Returns the growth of each of the times of `cpu_seconds` in microseconds
/// per pod, or `None` after a failure.
async fn schedule<const PARTS: usize>(
    server: &Server,
    arguments: &Arguments,
    cpu_seconds: impl Fn() -> Result<[f64; PARTS]>,
) -> Result<Option<[f64; PARTS]>> {
    let mut drivers = JoinSet::new();
    let connections = Connection::open_many(&server.target, CONNECTIONS, GO_STREAM_WINDOW_BYTES, &mut drivers).await?;
    let pods = format!("/api/v1/namespaces/{NAMESPACE}/pods");
    let bound = format!("{pods}?watch=1&fieldSelector=spec.nodeName!%3D");
    let response = connections[0].clone().send(Method::GET, &bound, JSON, Bytes::new()).await?;
    ensure!(response.status().is_success(), "{bound}: {}", response.status());
    let mut bound = JoinSet::new();
    let (lines, count) = (Lines::of(response.into_body()), arguments.pods);
    bound.spawn(async move { timeout(Duration::from_secs(BOUND_SECONDS_MAX), until_bound(lines, count)).await });

    let (started, server_before, before) = (Instant::now(), server.cpu_seconds()?, cpu_seconds()?);
    let create = Request { method: Method::POST, path: pods, accept: JSON, body: arguments.placement.body() };
    let created = Phase::new("create Pod", count, CREATORS, create).run(server, &connections, 0).await?;
    println!("{created}");
    let all = bound.join_next().await.context("one watcher was started")??;
    let elapsed = started.elapsed().as_secs_f64();
    sleep(EVENTS_WITHIN).await;
    let (server_cpu, after) = (server.cpu_seconds()? - server_before, cpu_seconds()?);
    match &all {
        Ok(Ok(())) => println!(
            "all bound in {elapsed:.1} s: {:.0} pods/s, {} events, CPU us of the server per pod, including its create: {:.0}; \
             at most {} MiB resident",
            count as f64 / elapsed,
            count_events(connections[0].clone()).await?,
            microseconds_each(server_cpu, count),
            server.peak_rss_bytes()? / MEBIBYTE
        ),
        Ok(Err(error)) => eprintln!("the watch of bound pods failed: {error:#}"),
        Err(_elapsed) => eprintln!("not all pods were bound within {BOUND_SECONDS_MAX} s"),
    }
    let is_whole = created.is_whole() && matches!(all, Ok(Ok(())));
    Ok(is_whole.then(|| std::array::from_fn(|part| microseconds_each(after[part] - before[part], count))))
}

/// Number of events in the namespace of the pods. Schedulers drop events under load, which saves CPU time.
async fn count_events(mut connection: Connection) -> Result<u64> {
    let path = format!("/api/v1/namespaces/{NAMESPACE}/events?limit=1");
    let (status, body) = connection.fetch(Method::GET, &path, Bytes::new()).await?;
    ensure!(status.is_success(), "{path}: {status}");
    let list: Value = serde_json::from_slice(&body)?;
    Ok(u64::from(list["items"][0].is_object()) + list["metadata"]["remainingItemCount"].as_u64().unwrap_or(0))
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
