//! `load fairness`: measures the GETs of several users, first alone and then while many clients of another user list all pods
//! in a loop, or send short but expensive requests. Checks that every Lease is renewed in time.
//!
//! The GETs run on a thread of their own, so that the decryption of the lists does not delay them in this program.

mod backend;
mod expensive;
mod leases;
pub(crate) mod users;

use crate::connection::{Connection, GO_STREAM_WINDOW_BYTES, JSON};
use crate::kubeconfig::Target;
use crate::objects;
use crate::phase::{Phase, Request};
use crate::report::{Latencies, MEBIBYTE, compared_with_goal};
use crate::server::{NAMESPACE, Server, ServerArguments};
use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use clap::Args;
use expensive::{Expensive, Repeated};
use http::header::RETRY_AFTER;
use http::{Method, StatusCode};
use http_body_util::BodyExt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};
use tokio::task::JoinSet;

/// Goal for the 99th percentile of the other users' GETs, in milliseconds.
const GET_GOAL_MILLISECONDS: f64 = 1000.0;
/// Number of clients that create the pods.
const CREATORS: usize = 16;
/// Pause of a user between two GETs.
const GET_PAUSE: Duration = Duration::from_millis(20);

/// Flags of `load fairness`.
#[derive(Args)]
pub(crate) struct Arguments {
    #[command(flatten)]
    server: ServerArguments,
    /// Clients of the busy user, with one connection each
    #[arg(long, default_value_t = 50)]
    clients: usize,
    /// Instead of lists, each client sends 100 such requests at a time, as a user of another namespace
    #[arg(long)]
    expensive: Option<Expensive>,
    /// Pods in each list
    #[arg(long, default_value_t = 5000)]
    pods: u64,
    /// Other users, each of which sends one GET after the other
    #[arg(long, default_value_t = 10)]
    users: usize,
    /// Simulated nodes, whose Leases must be renewed
    #[arg(long, default_value_t = 20)]
    nodes: usize,
    /// Duration of each of the two measurements
    #[arg(long, default_value_t = 30)]
    seconds: u64,
    /// Limit requests in flight instead of using priority levels
    #[arg(long)]
    no_priority_and_fairness: bool,
}

/// Results of the busy user's clients.
#[derive(Default)]
struct Results {
    is_over: AtomicBool,
    completed: AtomicU64,
    rejected: AtomicU64,
    bytes: AtomicU64,
}

pub(crate) async fn run(arguments: &Arguments) -> Result<bool> {
    let flags = [
        format!("--hollow-nodes={}", arguments.nodes),
        format!("--enable-priority-and-fairness={}", !arguments.no_priority_and_fairness),
    ];
    if arguments.expensive == Some(Expensive::Proxies) {
        crate::network::set_up().await?;
    }
    let server = Server::start_with(&arguments.server, &flags).await?;
    let work = match arguments.expensive {
        Some(expensive) => format!("each send {} expensive requests at a time ({expensive:?})", expensive::STREAMS),
        None => format!("list {} pods", arguments.pods),
    };
    println!(
        "fairness: 1 member, fsync on, TLS, HTTP/2, tokens; {} clients of one user {work}, {} other users send GETs, {} \
         nodes, priority and fairness: {}",
        arguments.clients, arguments.users, arguments.nodes, !arguments.no_priority_and_fairness
    );
    let mut drivers = JoinSet::new();
    let mut admins = Connection::open_many(&server.target, 4, GO_STREAM_WINDOW_BYTES, &mut drivers).await?;
    let path = format!("/api/v1/namespaces/{NAMESPACE}/pods");
    let create = Request { method: Method::POST, path: path.clone(), accept: JSON, body: pod };
    let created = Phase::new("create Pod", arguments.pods, CREATORS, create).run(&server, &admins, 0).await?;
    println!("{created}");
    let mut users = users::create(&server.target, &mut admins[0], arguments.users + 1).await?;
    let lister = users.pop().context("there is at least one user")?;
    let (busy, request, streams) = match arguments.expensive {
        Some(expensive) => {
            let tenant = users::create_tenant(&server.target, &mut admins[0], expensive::NAMESPACE).await?;
            (tenant, expensive.prepare(&mut admins[0], &mut drivers).await?, expensive::STREAMS)
        }
        None => (lister, Repeated::get(path.clone(), JSON), 1),
    };

    let seconds = Duration::from_secs(arguments.seconds);
    let get = format!("{path}/load-{:08}", 0);
    println!("GET alone: {}", gets(users.clone(), get.clone(), seconds).await?.summary());

    let results = Arc::new(Results::default());
    let connections = Connection::open_many(&busy, arguments.clients, GO_STREAM_WINDOW_BYTES, &mut drivers).await?;
    let mut clients = JoinSet::new();
    for connection in connections.into_iter().flat_map(|connection| std::iter::repeat_n(connection, streams)) {
        clients.spawn(repeat(connection, request.clone(), Arc::clone(&results)));
    }
    let cpu_before = server.cpu_seconds()?;
    let observed = leases::observe(&mut admins[1], seconds);
    let (latencies, leases) = tokio::join!(gets(users, get, seconds), observed);
    let cpu = server.cpu_seconds()? - cpu_before;
    results.is_over.store(true, Ordering::Relaxed);
    let (latencies, leases) = (latencies?, leases?);
    while let Some(client) = clients.join_next().await {
        client??;
    }
    let count = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
    let p99 = compared_with_goal(latencies.milliseconds(0.99), GET_GOAL_MILLISECONDS);
    println!("GET beside the busy user: {}; p99 in ms: {p99}", latencies.summary());
    println!(
        "busy user: {} completed, {} rejected, {} MiB; the server used {:.1} s of CPU in {} s, {} MiB resident at most",
        count(&results.completed),
        count(&results.rejected),
        count(&results.bytes) / MEBIBYTE,
        cpu,
        arguments.seconds,
        server.peak_rss_bytes()? / MEBIBYTE
    );
    println!("{leases}");
    drop(admins);
    server.stop().await?;
    Ok(created.is_whole() && leases.are_renewed() && count(&results.completed) > 0)
}

/// Sends one GET after the other for each user, on a thread of its own.
async fn gets(users: Vec<Target>, path: String, time: Duration) -> Result<Latencies> {
    tokio::task::spawn_blocking(move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        runtime.block_on(async {
            let (mut drivers, mut clients) = (JoinSet::new(), JoinSet::new());
            let end = Instant::now() + time;
            for user in &users {
                let mut connection = Connection::open(user, GO_STREAM_WINDOW_BYTES, &mut drivers).await?;
                let path = path.clone();
                clients.spawn(async move {
                    let mut latencies = Latencies::new();
                    while Instant::now() < end {
                        let sent = Instant::now();
                        connection.count(Method::GET, &path, JSON, Bytes::new()).await?;
                        latencies.record(sent.elapsed());
                        tokio::time::sleep(GET_PAUSE).await;
                    }
                    Ok::<_, anyhow::Error>(latencies)
                });
            }
            let mut latencies = Latencies::new();
            while let Some(client) = clients.join_next().await {
                latencies.merge(&client??);
            }
            Ok(latencies)
        })
    })
    .await?
}

/// Sends a request in a loop. Waits after a 429, as client-go does.
async fn repeat(mut connection: Connection, request: Repeated, results: Arc<Results>) -> Result<()> {
    let Repeated { method, path, accept, body, status, token } = request;
    if token.is_some() {
        // After a 401, the server closes a connection that has had no authenticated request.
        connection.fetch(Method::GET, "/api", Bytes::new()).await?;
        connection.token = token;
    }
    while !results.is_over.load(Ordering::Relaxed) {
        let response = connection.send(method.clone(), &path, accept, body.clone()).await?;
        if response.status() == StatusCode::TOO_MANY_REQUESTS {
            results.rejected.fetch_add(1, Ordering::Relaxed);
            let delay = response.headers().get(RETRY_AFTER).and_then(|value| value.to_str().ok()?.parse().ok());
            tokio::time::sleep(Duration::from_secs(delay.unwrap_or(1))).await;
            continue;
        }
        ensure!(response.status() == status, "{path}: {}", response.status());
        let mut body = response.into_body();
        while let Some(frame) = body.frame().await {
            let bytes = frame.context("the response is incomplete")?.data_ref().map_or(0, |data| data.len() as u64);
            results.bytes.fetch_add(bytes, Ordering::Relaxed);
        }
        results.completed.fetch_add(1, Ordering::Relaxed);
    }
    Ok(())
}

fn pod(at: u64, _value_bytes: usize) -> Bytes {
    objects::pod(&objects::name(at))
}
