//! `load definitions`: memory of a server with many custom resource definitions, and the time of its restart.
//!
//! The server runs its controllers, so the garbage collector watches every kind. The files stay in the kernel's page cache between
//! the starts.

mod generate;

use crate::connection::{Connection, GO_STREAM_WINDOW_BYTES, JSON};
use crate::lines::Lines;
use crate::objects::DEFINITIONS;
use crate::phase::{Phase, Request};
use crate::report::compared_with_goal;
use crate::served::{SERVED_WITHIN, until_success};
use crate::server::{Server, ServerArguments};
use anyhow::{Result, ensure};
use bytes::Bytes;
use clap::Args;
use http::Method;
use rustix::process::Signal;
use std::time::{Duration, Instant};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

/// Goal for the growth of resident memory with 1,000 definitions, in megabytes.
const MEGABYTES_GOAL: f64 = 150.0;
/// Goal for the time of a restart, in seconds.
const RESTART_SECONDS_GOAL: f64 = 2.0;
/// One of this many kinds is watched.
const WATCHED_EVERY: usize = 10;
/// Concurrent creates of definitions, each on its own connection. The watches share these connections.
const CLIENTS: usize = 4;
/// Time in which the controllers of a new server start, before its memory is read.
const IDLE: Duration = Duration::from_secs(5);

/// Flags of `load definitions`.
#[derive(Args)]
pub(crate) struct Arguments {
    #[command(flatten)]
    server: ServerArguments,
    /// Definitions to create; the goals are for 1,000
    #[arg(long, default_value_t = 1000, value_parser = clap::value_parser!(u64).range(1..))]
    definitions: u64,
    /// Time after the last write in which the garbage collector starts its watches, and the allocator returns free memory
    #[arg(long, default_value_t = 20)]
    settle_seconds: u64,
}

/// Returns false if a definition could not be created.
pub(crate) async fn run(arguments: &Arguments) -> Result<bool> {
    let count = arguments.definitions;
    let mut server = Server::start(&arguments.server).await?;
    println!(
        "definitions: 1 member, fsync on, with controllers; {count} definitions of {} bytes, each with an \
         object, 1 of {WATCHED_EVERY} watched",
        generate::definition(0).len()
    );
    let mut drivers = JoinSet::new();
    let connections = Connection::open_many(&server.target, CLIENTS, GO_STREAM_WINDOW_BYTES, &mut drivers).await?;
    sleep(IDLE).await;
    let before = server.rss_bytes()?;
    let growth = |bytes: u64| bytes.saturating_sub(before) as f64 / 1e6;

    let body: fn(u64, usize) -> Bytes = |at, _| generate::definition(at);
    let request = Request { method: Method::POST, path: DEFINITIONS.to_owned(), accept: JSON, body };
    let outcome = Phase::new("create definition", count, CLIENTS, request).run(&server, &connections, 0).await?;
    println!("{outcome}");
    if !outcome.is_whole() {
        return Ok(false);
    }
    let mut connection = connections[0].clone();
    for at in 0..count {
        let path = generate::collection(at);
        until_success(async || connection.count(Method::POST, &path, JSON, generate::object(at)).await).await?;
    }
    let mut watches = Vec::new();
    for (at, connection) in (0..count).step_by(WATCHED_EVERY).zip(connections.iter().cycle()) {
        watches.push(watch(connection.clone(), at).await?);
    }
    sleep(Duration::from_secs(arguments.settle_seconds)).await;
    println!(
        "more resident MB, {} s after the last write: {}; at most {:.0} before",
        arguments.settle_seconds,
        compared_with_goal(growth(server.rss_bytes()?), MEGABYTES_GOAL),
        growth(server.peak_rss_bytes()?)
    );
    drop((watches, connection, connections, drivers));

    let last = format!("{}/{}", generate::collection(count - 1), generate::OBJECT);
    for (name, signal) in [("SIGKILL", Signal::KILL), ("SIGTERM", Signal::TERM)] {
        let started = server.restart(signal).await?;
        let (ready, served) =
            tokio::try_join!(seconds_until(&server, "/readyz", started), seconds_until(&server, &last, started))?;
        let [ready, served] = [ready, served].map(|seconds| compared_with_goal(seconds, RESTART_SECONDS_GOAL));
        println!("start after {name}: seconds until ready: {ready}; until the last object is served: {served}");
        sleep(Duration::from_secs(arguments.settle_seconds)).await;
        println!("  more resident MB than the empty server, without watches: {:.0}", growth(server.rss_bytes()?));
    }
    server.stop().await?;
    Ok(true)
}

/// Opens a watch of a kind, and reads the event of its object.
async fn watch(mut connection: Connection, at: u64) -> Result<Lines> {
    let path = format!("{}?watch=true", generate::collection(at));
    let response = connection.send(Method::GET, &path, JSON, Bytes::new()).await?;
    let mut lines = Lines::of(response.into_body());
    let event: serde_json::Value = serde_json::from_slice(&timeout(SERVED_WITHIN, lines.next()).await??)?;
    ensure!(event["type"] == "ADDED", "{path}: the watch begins with {event}");
    Ok(lines)
}

/// The time from `started` until a GET on a new connection succeeds.
async fn seconds_until(server: &Server, path: &str, started: Instant) -> Result<f64> {
    until_success(async || {
        let mut drivers = JoinSet::new();
        let mut connection = Connection::open(&server.target, GO_STREAM_WINDOW_BYTES, &mut drivers).await?;
        connection.count(Method::GET, path, "*/*", Bytes::new()).await
    })
    .await?;
    Ok(started.elapsed().as_secs_f64())
}
