//! `load api`: measures GET, create, apply and LIST requests in a closed loop: each client sends its next request after the
//! response to the last one. CPU times are those of the whole server process, including work of its controllers that a
//! request causes. With `--kube-apiserver` or `--baseline`, each phase runs against all servers, one after the other.

mod compare;

use crate::connection::{Connection, GO_STREAM_WINDOW_BYTES, JSON, PROTOBUF};
use crate::objects::{self, GROUP, name};
use crate::phase::{NAME, Outcome, Phase, Request};
use crate::report::compared_with_goal;
use crate::served::until_success;
use crate::server::{NAMESPACE, Server, ServerArguments};
use anyhow::Result;
use bytes::Bytes;
use clap::Args;
use http::Method;
use std::path::PathBuf;
use std::time::Duration;
use tokio::task::JoinSet;

/// Goal for the CPU time of a GET, in microseconds.
const GET_GOAL: f64 = 60.0;
/// Goal for the CPU time of a create, in microseconds.
const CREATE_GOAL: f64 = 200.0;
/// Goal for the CPU time per listed object, in microseconds.
const LISTED_OBJECT_GOAL: f64 = 5.0;
/// Goal for the growth of resident memory per created pod, in kilobytes.
const POD_KILOBYTES_GOAL: f64 = 25.0;
/// The components that kube-apiserver does not have, and that run on a server without a node.
const CONTROLLERS: [&str; 5] = ["controllers", "scheduler", "load-balancer", "ingress", "network-policy"];
/// Resources that admission reads, and that controllers usually watch.
const ADMISSION_PATHS: [&str; 2] = ["/api/v1/namespaces", "/api/v1/serviceaccounts"];
/// Name of the server that the goals for ratios refer to.
const KUBE_APISERVER: &str = "kube-apiserver and etcd";
/// The phase whose memory is measured.
const CREATE_POD: &str = "create Pod";
/// Time for which the CPU use of the idle server is measured.
const IDLE_SECONDS: u64 = 3;

/// Flags of `load api`.
#[derive(Args)]
pub(crate) struct Arguments {
    #[command(flatten)]
    server: ServerArguments,
    /// Run the server without controllers and scheduler
    #[arg(long)]
    no_controllers: bool,
    /// Program of kube-apiserver, against which each phase is repeated; implies --no-controllers
    #[arg(long)]
    kube_apiserver: Option<PathBuf>,
    /// Program of etcd, for kube-apiserver
    #[arg(long, default_value = "/usr/bin/etcd")]
    etcd: PathBuf,
    /// Another build of the server, against which each phase is repeated; may be given several times
    #[arg(long)]
    baseline: Vec<PathBuf>,
    /// Rounds per phase, in which the servers take turns, so that changes of the machine's speed affect all alike
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u64).range(1..))]
    rounds: u64,
    /// Concurrent clients; each waits for the response to its last request
    #[arg(long, default_value_t = 16)]
    clients: usize,
    /// HTTP/2 connections that the clients share
    #[arg(long, default_value_t = 4)]
    connections: usize,
    /// GETs of one ConfigMap, and of one custom object
    #[arg(long, default_value_t = 40_000)]
    gets: u64,
    /// ConfigMaps to create, and objects of each custom kind
    #[arg(long, default_value_t = 5000)]
    creates: u64,
    /// Pods to create, which are then listed
    #[arg(long, default_value_t = 5000)]
    pods: u64,
    /// Deployments to create by server-side apply, and then to change by it
    #[arg(long, default_value_t = 2000)]
    applies: u64,
    /// LISTs of all pods, in each encoding
    #[arg(long, default_value_t = 40)]
    lists: u64,
    /// Concurrent clients for LISTs
    #[arg(long, default_value_t = 2)]
    list_clients: usize,
    /// Size of the value in each ConfigMap, in bytes
    #[arg(long, default_value_t = 1024)]
    value_bytes: usize,
}

/// A server that is measured.
struct Subject {
    /// Name in the results. Empty for the server under test.
    name: String,
    server: Server,
}

pub(crate) async fn run(arguments: &Arguments) -> Result<bool> {
    let has_controllers = !arguments.no_controllers && arguments.kube_apiserver.is_none();
    let disabled = CONTROLLERS.map(|name| format!("--disable={name}"));
    let flags: &[String] = if has_controllers { &[] } else { &disabled };
    let server = Server::start_with(&arguments.server, flags).await?;
    println!(
        "api: 1 member, fsync on, TLS, HTTP/2, client certificate, {} controllers; values of {} bytes, {} clients on {} connections",
        if has_controllers { "with" } else { "without" },
        arguments.value_bytes,
        arguments.clients,
        arguments.connections
    );
    println!("server pid {}", server.pid().unwrap_or_default());
    let mut subjects = vec![Subject::new(String::new(), server, arguments).await?];
    for (number, program) in (0..).zip(&arguments.baseline) {
        let server = Server::start_with(&arguments.server.for_other(program, number), flags).await?;
        subjects.push(Subject::new(program.display().to_string(), server, arguments).await?);
    }
    if let Some(program) = &arguments.kube_apiserver {
        let server = subjects[0].server.start_kube_apiserver(&arguments.server, program, &arguments.etcd).await?;
        subjects.push(Subject::new(KUBE_APISERVER.to_owned(), server, arguments).await?);
    }

    let mut whole = true;
    for (phase, ratio_goal) in phases(arguments) {
        whole &= measure(&subjects, &phase, ratio_goal, arguments).await?;
    }
    whole &= compare::run(&subjects[0], arguments).await?;
    for subject in subjects.into_iter().rev() {
        subject.server.stop().await?;
    }
    Ok(whole)
}

/// Runs a phase against all servers, and compares the first with the others. Returns false if a request failed.
async fn measure(subjects: &[Subject], phase: &Phase, ratio_goal: Option<f64>, arguments: &Arguments) -> Result<bool> {
    let rss_before = subjects.iter().map(|subject| subject.server.rss_bytes()).collect::<Result<Vec<_>>>()?;
    let outcomes = run_in_turns(subjects, phase, arguments).await?;
    let (whole, own_microseconds) = (outcomes.iter().all(Outcome::is_whole), outcomes[0].cpu_microseconds());
    for ((subject, outcome), rss_before) in subjects.iter().zip(outcomes).zip(rss_before) {
        let outcome = if subject.name.is_empty() { outcome } else { outcome.without_goal() };
        println!("{}{outcome}", subject.label());
        if outcome.name == CREATE_POD {
            let kilobytes =
                subject.server.rss_bytes()?.saturating_sub(rss_before) as f64 / 1000.0 / arguments.pods as f64;
            println!("{}resident KB per pod: {}", subject.label(), compared_with_goal(kilobytes, POD_KILOBYTES_GOAL));
        }
        let ratio = outcome.cpu_microseconds() / own_microseconds;
        if subject.name == KUBE_APISERVER {
            let verdict = |goal| if ratio.is_finite() && ratio >= goal { "met" } else { "MISSED" };
            let goal = ratio_goal.map(|goal| format!(" (goal 1/{goal:.0}, {})", verdict(goal)));
            println!("  CPU time compared with {KUBE_APISERVER}: 1/{ratio:.1}{}", goal.unwrap_or_default());
        } else if !subject.name.is_empty() {
            println!("  CPU time compared with {}: {:+.0} %", subject.name, 100.0 / ratio - 100.0);
        }
    }
    Ok(whole)
}

/// Returns the total of each server. Each round begins with another one.
async fn run_in_turns(subjects: &[Subject], phase: &Phase, arguments: &Arguments) -> Result<Vec<Outcome>> {
    let mut outcomes: Vec<Vec<Outcome>> = subjects.iter().map(|_| Vec::new()).collect();
    for (round, part) in phase.split(arguments.rounds).iter().enumerate() {
        for turn in 0..subjects.len() {
            let at = (round + turn) % subjects.len();
            let (connections, _drivers) = connect(&subjects[at].server, arguments).await?;
            outcomes[at].push(part.run(&subjects[at].server, &connections, arguments.value_bytes).await?);
        }
    }
    Ok(outcomes.into_iter().filter_map(|rounds| rounds.into_iter().reduce(Outcome::merged)).collect())
}

/// The phases, each with the goal for the CPU time of kube-apiserver and etcd divided by that of the server.
fn phases(arguments: &Arguments) -> Vec<(Phase, Option<f64>)> {
    let Arguments { clients, gets, creates, pods, applies, lists, list_clients, .. } = *arguments;
    let [config_maps, plain, checked, pods_path, deployments] = collections();
    let get = |title, path: &str| {
        let request = Request { method: Method::GET, path: format!("{path}/one"), accept: JSON, body: no_body };
        Phase::new(title, gets, clients, request).with_goal(GET_GOAL)
    };
    let create = |title, count, path: &str, body: fn(u64, usize) -> Bytes| {
        let request = Request { method: Method::POST, path: path.to_owned(), accept: JSON, body };
        Phase::new(title, count, clients, request).with_goal(CREATE_GOAL)
    };
    let list = |title, count, accept| {
        let request = Request { method: Method::GET, path: pods_path.clone(), accept, body: no_body };
        Phase::new(title, count, list_clients, request).of_objects(pods)
    };
    let apply = |title, body: fn(u64, usize) -> Bytes| {
        let path = format!("{deployments}/{NAME}?fieldManager=load");
        Phase::new(title, applies, clients, Request { method: Method::PATCH, path, accept: JSON, body })
    };
    vec![
        (get("GET ConfigMap", &config_maps), Some(25.0)),
        (get("GET custom object", &plain), None),
        (
            create("create ConfigMap", creates, &config_maps, |at, bytes| objects::config_map(&name(at), bytes)),
            Some(15.0),
        ),
        (create("create custom object", creates, &plain, |at, bytes| objects::custom("Plain", &name(at), bytes)), None),
        (
            create("create with CEL rule", creates, &checked, |at, bytes| objects::custom("Check", &name(at), bytes)),
            None,
        ),
        (create(CREATE_POD, pods, &pods_path, |at, _| objects::pod(&name(at))), Some(12.0)),
        (list("LIST pods", lists, JSON).with_goal(LISTED_OBJECT_GOAL), Some(25.0)),
        // Raftsman converts each object once, and keeps the result.
        (list("first LIST in protobuf", 1, PROTOBUF), None),
        (list("LIST pods in protobuf", lists, PROTOBUF).with_goal(LISTED_OBJECT_GOAL), Some(25.0)),
        // Raftsman compresses only the parts of a list that have changed since the last one.
        (list("first LIST with gzip", 1, JSON).with_gzip(), None),
        (list("LIST pods with gzip", lists, JSON).with_gzip(), Some(25.0)),
        (list("first LIST in protobuf with gzip", 1, PROTOBUF).with_gzip(), None),
        (list("LIST pods in protobuf with gzip", lists, PROTOBUF).with_gzip(), Some(25.0)),
        (apply("apply new Deployment", |at, _| objects::deployment(&name(at), "1.42.0")), Some(10.0)),
        (apply("apply changed Deployment", |at, _| objects::deployment(&name(at), "1.43.0")), Some(10.0)),
    ]
}

/// The paths of ConfigMaps, of the custom kinds without and with a rule, of pods and of Deployments.
fn collections() -> [String; 5] {
    let custom = format!("apis/{GROUP}/v1");
    let custom = custom.as_str();
    [
        ("api/v1", "configmaps"),
        (custom, "plains"),
        (custom, "checks"),
        ("api/v1", "pods"),
        ("apis/apps/v1", "deployments"),
    ]
    .map(|(version, resource)| format!("/{version}/namespaces/{NAMESPACE}/{resource}"))
}

fn no_body(_at: u64, _value_bytes: usize) -> Bytes {
    Bytes::new()
}

/// Opens the connections for one phase. Those of an earlier phase can be closed, after being idle while the other server was measured.
async fn connect(server: &Server, arguments: &Arguments) -> Result<(Vec<Connection>, JoinSet<()>)> {
    let mut drivers = JoinSet::new();
    let connections =
        Connection::open_many(&server.target, arguments.connections, GO_STREAM_WINDOW_BYTES, &mut drivers).await?;
    Ok((connections, drivers))
}

impl Subject {
    /// Connects, creates the objects that the phases need, and measures the idle server.
    async fn new(name: String, server: Server, arguments: &Arguments) -> Result<Self> {
        let (connections, _drivers) = connect(&server, arguments).await?;
        let mut connection = connections[0].clone();
        for definition in
            [objects::definition("Plain", &[]), objects::definition("Check", &["self.value.size() < 1000000"])]
        {
            connection.count(Method::POST, objects::DEFINITIONS, JSON, definition).await?;
        }
        // The lists also start the watch caches of Raftsman; those of kube-apiserver always run.
        for path in collections().into_iter().chain(ADMISSION_PATHS.map(String::from)) {
            let path = format!("{path}?resourceVersion=0");
            until_success(async || connection.count(Method::GET, &path, JSON, Bytes::new()).await).await?;
        }
        let [config_maps, plain, ..] = collections();
        connection.count(Method::POST, &config_maps, JSON, objects::config_map("one", arguments.value_bytes)).await?;
        connection.count(Method::POST, &plain, JSON, objects::custom("Plain", "one", arguments.value_bytes)).await?;

        let before = server.cpu_seconds()?;
        tokio::time::sleep(Duration::from_secs(IDLE_SECONDS)).await;
        let idle = (server.cpu_seconds()? - before) / IDLE_SECONDS as f64;
        let subject = Self { name, server };
        println!("{}idle: {:.1} ms of CPU a second", subject.label(), idle * 1000.0);
        Ok(subject)
    }

    /// Prefix of its results.
    fn label(&self) -> String {
        if self.name.is_empty() { String::new() } else { format!("  {}: ", self.name) }
    }
}
