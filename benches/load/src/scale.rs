//! `load scale`: a large cluster of simulated nodes in one process. Deployments fill it with pods, and the largest one gets a
//! rolling update. No node may lose its readiness and no watch may be cut, while a user's GETs stay fast.

mod probe;
mod watch;

use crate::connection::{Connection, GO_STREAM_WINDOW_BYTES, JSON};
use crate::fairness::users;
use crate::kubeconfig::Target;
use crate::objects::{self, name};
use crate::phase::{NAME, Phase, Request};
use crate::report::{Latencies, MEBIBYTE, compared_with_goal};
use crate::server::{NAMESPACE, Server, ServerArguments};
use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use clap::Args;
use http::Method;
use serde_json::Value;
use std::time::{Duration, Instant};
use tokio::task::JoinSet;
use watch::Watch;

/// Goal for the 99th percentile of GETs during the rolling update, in milliseconds.
const GET_GOAL_MILLISECONDS: f64 = 100.0;
/// Number of clients that create the Deployments.
const CREATORS: usize = 4;
/// Maximum duration of a phase.
const PHASE_MAX: Duration = Duration::from_secs(900);
/// Time between two checks of the server's memory.
const CHECK_EVERY: Duration = Duration::from_millis(500);
/// Name of the Deployment that gets the rolling update.
const ROLLED: &str = "rolled";
/// Counts the watches that the server has ended with an error, also those of its own controllers and nodes.
const TERMINATED_WATCHES: &str = "apiserver_terminated_watchers_total{";
/// Counts the watches that were too late for the cache, which is the first sign of an overload.
const HISTORY_WATCHES: &str = "apiserver_watch_cache_history_watches_total{";

/// Flags of `load scale`.
#[derive(Args)]
pub(crate) struct Arguments {
    #[command(flatten)]
    server: ServerArguments,
    /// Simulated nodes
    #[arg(long, default_value_t = 5000)]
    nodes: usize,
    /// Pods of all Deployments
    #[arg(long, default_value_t = 50_000)]
    pods: usize,
    /// Pods of the Deployment that gets the rolling update
    #[arg(long, default_value_t = 5000)]
    rolled_pods: usize,
    /// Pods of each other Deployment
    #[arg(long, default_value_t = 100)]
    deployment_pods: usize,
    /// Duration of the phase in which all pods run and nothing changes
    #[arg(long, default_value_t = 30)]
    idle_seconds: u64,
    /// Resident memory of the server at which the run is aborted
    #[arg(long, default_value_t = 12 * 1024)]
    memory_mebibytes_max: u64,
}

pub(crate) async fn run(arguments: &Arguments) -> Result<bool> {
    let Arguments { nodes, pods, rolled_pods, deployment_pods, .. } = *arguments;
    let other_pods = pods.saturating_sub(rolled_pods);
    ensure!(
        other_pods > 0 && other_pods.is_multiple_of(deployment_pods),
        "--pods minus --rolled-pods must be a positive multiple of --deployment-pods"
    );
    let others = other_pods / deployment_pods;
    println!(
        "scale: 1 member, fsync on, TLS, HTTP/2; {nodes} simulated nodes, {others} Deployments of {deployment_pods} pods and one \
         of {rolled_pods}; a service account sends a GET every {:?}",
        probe::INTERVAL
    );
    let server = Server::start_with(&arguments.server, &[format!("--hollow-nodes={nodes}")]).await?;
    let mut tasks = JoinSet::new();
    // Requests share the connection of the watches, because the server closes an idle one.
    let mut admin = Connection::open(&server.target, GO_STREAM_WINDOW_BYTES, &mut tasks).await?;
    let user = users::create(&server.target, &mut admin, 1).await?.pop().context("one user was created")?;
    let path = format!("/apis/apps/v1/namespaces/{NAMESPACE}/deployments");
    let node_watch = Watch::start(&admin, "/api/v1/nodes", Some(is_ready), &mut tasks).await?;
    let pod_watch = Watch::start(&admin, "/api/v1/pods", None, &mut tasks).await?;
    let deployments = Watch::start(&admin, &path, Some(is_complete), &mut tasks).await?;
    let meter = Meter { server: &server, user, memory_bytes_max: arguments.memory_mebibytes_max * MEBIBYTE };

    meter.measure("until all nodes are ready", None, node_watch.until(|seen| seen.ready == nodes)).await?;

    let path = format!("{path}/{NAME}?fieldManager=load");
    let apply_rolled = async |tag| {
        let body = objects::plain_deployment(ROLLED, rolled_pods, tag);
        admin.clone().count(Method::PATCH, &path.replace(NAME, ROLLED), JSON, body).await
    };
    let fill = async {
        let body = |at, replicas| objects::plain_deployment(&name(at), replicas, "1");
        let apply = Request { method: Method::PATCH, path: path.clone(), accept: JSON, body };
        let phase = Phase::new("apply Deployment", others as u64, CREATORS, apply);
        let applied = phase.run(&server, std::slice::from_ref(&admin), deployment_pods).await?;
        ensure!(applied.is_whole(), "{applied}");
        apply_rolled("1").await?;
        deployments.until(|seen| seen.ready == others + 1).await
    };
    meter.measure("until all pods are available", None, fill).await?;

    let pod = stable_pod(&mut admin.clone()).await?;
    let idle = async {
        tokio::time::sleep(Duration::from_secs(arguments.idle_seconds)).await;
        Ok(())
    };
    meter.measure("idle", Some(&pod), idle).await?;

    let before = deployments.seen().setbacks;
    let roll = async {
        apply_rolled("2").await?;
        deployments.until(|seen| seen.setbacks > before && seen.ready == others + 1).await
    };
    let gets = meter.measure("rolling update", Some(&pod), roll).await?;
    let p99 = compared_with_goal(gets.milliseconds(0.99), GET_GOAL_MILLISECONDS);
    println!("p99 of GET during the rolling update in ms: {p99}");

    let unready = node_watch.seen().setbacks;
    let own = [&node_watch, &pod_watch, &deployments].iter().filter(|watch| watch.seen().is_cut).count();
    let terminated = sum_of_counter(&mut admin, TERMINATED_WATCHES).await?;
    println!("watches that read the store's history: {}", sum_of_counter(&mut admin, HISTORY_WATCHES).await?);
    println!(
        "nodes that lost their readiness: {unready}; cut watches: {own} of this program, {terminated} counted by the server; {} \
         events of pods; at most {} MiB resident",
        pod_watch.seen().events,
        server.peak_rss_bytes()? / MEBIBYTE
    );
    tasks.shutdown().await;
    server.stop().await?;
    Ok(unready == 0 && own == 0 && terminated == 0)
}

/// Measures the server during each phase.
struct Meter<'a> {
    server: &'a Server,
    user: Target,
    memory_bytes_max: u64,
}

impl Meter<'_> {
    /// Prints time, CPU time and memory until `work` is done. Meanwhile the user reads the object at `get`.
    async fn measure(
        &self,
        phase: &str,
        get: Option<&str>,
        work: impl Future<Output = Result<()>>,
    ) -> Result<Latencies> {
        let (started, cpu_before) = (Instant::now(), self.server.cpu_seconds()?);
        let work = async {
            tokio::select! {
                done = work => done,
                exceeded = self.enforce_limits(started) => exceeded,
            }
        };
        let gets = match get {
            Some(path) => probe::during(work, &self.user, path).await,
            None => work.await.map(|()| Latencies::new()),
        };
        let gets = gets.with_context(|| format!("the phase \"{phase}\" failed"))?;
        let (seconds, cpu) = (started.elapsed().as_secs_f64(), self.server.cpu_seconds()? - cpu_before);
        println!(
            "{phase}: {seconds:.1} s, {cpu:.1} s of CPU ({:.2} cores), then {} MiB resident{}",
            cpu / seconds,
            self.server.rss_bytes()? / MEBIBYTE,
            get.map(|_| format!("; GET {}", gets.summary())).unwrap_or_default()
        );
        Ok(gets)
    }

    /// Fails when the phase takes too long or the server takes too much memory.
    async fn enforce_limits(&self, started: Instant) -> Result<()> {
        while started.elapsed() < PHASE_MAX {
            let bytes = self.server.rss_bytes()?;
            ensure!(bytes <= self.memory_bytes_max, "the server has {} MiB resident", bytes / MEBIBYTE);
            tokio::time::sleep(CHECK_EVERY).await;
        }
        bail!("not done within {PHASE_MAX:?}")
    }
}

/// True if a node is ready and the node controller has removed the taint of new nodes.
fn is_ready(node: &Value) -> bool {
    let mut conditions = node["status"]["conditions"].as_array().into_iter().flatten();
    conditions.any(|condition| condition["type"] == "Ready" && condition["status"] == "True")
        && node["spec"]["taints"].as_array().is_none_or(Vec::is_empty)
}

/// True if all pods of a Deployment are updated and available, and the old ones are gone.
fn is_complete(deployment: &Value) -> bool {
    let (status, wanted) = (&deployment["status"], &deployment["spec"]["replicas"]);
    status["observedGeneration"] == deployment["metadata"]["generation"]
        && ["replicas", "updatedReplicas", "availableReplicas"].iter().all(|count| status[count] == *wanted)
        && status["terminatingReplicas"].as_u64().unwrap_or(0) == 0
}

/// The path of a pod that the rolling update does not replace.
async fn stable_pod(admin: &mut Connection) -> Result<String> {
    let pods = format!("/api/v1/namespaces/{NAMESPACE}/pods");
    let first = format!("{pods}?limit=1&labelSelector=app%3D{}", name(0));
    let list: Value = serde_json::from_slice(&admin.fetch(Method::GET, &first, Bytes::new()).await?.1)?;
    let name = list["items"][0]["metadata"]["name"].as_str().with_context(|| format!("{first}: {list}"))?;
    Ok(format!("{pods}/{name}"))
}

/// Adds up the values of the server's metrics whose lines begin with `prefix`.
async fn sum_of_counter(admin: &mut Connection, prefix: &str) -> Result<u64> {
    let (status, metrics) = admin.fetch(Method::GET, "/metrics", Bytes::new()).await?;
    let lines = std::str::from_utf8(&metrics)?.lines().filter(|line| line.starts_with(prefix));
    let counts: Option<Vec<u64>> = lines.map(|line| line.rsplit_once(' ')?.1.parse().ok()).collect();
    let counts = counts.filter(|counts| !counts.is_empty());
    Ok(counts.with_context(|| format!("/metrics ({status}) has no line that begins with {prefix}"))?.iter().sum())
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn a_deployment_is_complete_when_only_available_pods_of_its_last_generation_exist() {
        let check = |field: &str, value: u64| {
            let mut status =
                json!({ "observedGeneration": 2, "replicas": 3, "updatedReplicas": 3, "availableReplicas": 3 });
            status[field] = value.into();
            is_complete(&json!({ "metadata": { "generation": 2 }, "spec": { "replicas": 3 }, "status": status }))
        };
        assert!(check("terminatingReplicas", 0));
        for field in ["observedGeneration", "replicas", "updatedReplicas", "availableReplicas", "terminatingReplicas"] {
            assert!(!check(field, 1), "{field}");
        }
    }
}
