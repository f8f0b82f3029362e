//! `load fanout`: measures many watchers of one stream of writes in an open loop.
//!
//! Every event contains its number and the time at which it was due. Each watcher checks that the numbers arrive
//! without gaps, duplicates or disorder. Latency counts from the due time, so a delay of the server or of this machine
//! cannot hide it. Some watchers stop reading during the writes and continue afterwards. They must also receive every
//! event.
//!
//! The steps are: writes without watchers (their CPU time is subtracted later), idle watches (memory), writes with
//! watchers, and the stalled watchers catching up.

mod events;
mod watcher;
mod writer;

use crate::connection::Connection;
use crate::report::{Latencies, compared_with_goal, microseconds_each};
use crate::server::{NAMESPACE, Server, ServerArguments};
use anyhow::{Context, Result};
use bytes::Bytes;
use clap::Args;
use http::Method;
use std::time::{Duration, Instant};
use tokio::sync::watch;
use tokio::task::JoinSet;
use watcher::{Orders, Watched};
use writer::Writer;

/// Goal for the CPU time per delivered event, in microseconds.
const EVENT_GOAL: f64 = 5.0;
/// Goal for the memory of an idle watch, in KiB.
const IDLE_WATCH_KIB_GOAL: f64 = 8.0;
/// Flow control window of a watch. It is small, so that the server cannot send to a watcher that stops reading.
const STREAM_WINDOW_BYTES: u32 = 64 * 1024;
/// Time between opening the watches and reading the memory use, in which the server frees temporary memory.
const SETTLE_SECONDS: u64 = 12;
/// Time after the last write in which every watcher must have received all events.
const CATCH_UP_SECONDS_MAX: u64 = 60;

/// Flags of `load fanout`.
#[derive(Args)]
pub(crate) struct Arguments {
    #[command(flatten)]
    server: ServerArguments,
    /// Watchers of all ConfigMaps of a namespace
    #[arg(long, default_value_t = 500)]
    watchers: usize,
    /// HTTP/2 connections that the watchers share; at most 100 watches fit on one
    #[arg(long, default_value_t = 500)]
    connections: usize,
    /// One watcher of this many stops reading during the writes; 0 for none
    #[arg(long, default_value_t = 10)]
    stalled_every: usize,
    /// Events per second
    #[arg(long, default_value_t = 100)]
    rate: u64,
    /// Duration of the writes in seconds
    #[arg(long, default_value_t = 30)]
    seconds: u64,
    /// Objects that are updated in turn; each has one write in flight at most
    #[arg(long, default_value_t = 8)]
    objects: usize,
    /// Size of the value in each object, in bytes
    #[arg(long, default_value_t = 1024)]
    value_bytes: usize,
    /// A label selector for all watches, such as `!absent`; it must match objects without labels
    #[arg(long)]
    selector: Option<String>,
}

pub(crate) async fn run(arguments: &Arguments) -> Result<bool> {
    let server = Server::start(&arguments.server).await?;
    println!(
        "fanout: 1 member, fsync on, TLS, HTTP/2, client certificate; {} watchers on {} connections, {} events a second \
         of {} bytes for {} s, {} objects, every {}th watcher stalled",
        arguments.watchers,
        arguments.connections,
        arguments.rate,
        arguments.value_bytes,
        arguments.seconds,
        arguments.objects,
        arguments.stalled_every
    );
    println!("server pid {}", server.pid().unwrap_or_default());
    let mut drivers = JoinSet::new();
    let control = Connection::open(&server.target, STREAM_WINDOW_BYTES, &mut drivers).await?;
    let mut writer = Writer::new(control.clone(), arguments.objects, arguments.value_bytes);
    writer.create().await?;

    let cpu_before = server.cpu_seconds()?;
    let alone = writer.run(arguments.rate, arguments.seconds).await?;
    let cpu_of_writes = server.cpu_seconds()? - cpu_before;
    println!("writes alone: {}, {:.2} s of CPU", alone.summary(), cpu_of_writes);

    let (resume, resumed) = watch::channel(false);
    let mut watchers = JoinSet::new();
    let rss_before = server.rss_bytes()?;
    let started = Instant::now();
    open_watches(arguments, &server, &writer, &resumed, &mut watchers, &mut drivers).await?;
    let opening = started.elapsed();
    tokio::time::sleep(Duration::from_secs(SETTLE_SECONDS)).await;
    let rss_bytes = server.rss_bytes()?.saturating_sub(rss_before);
    println!(
        "{} idle watches: opened in {:.1} s, KiB of memory a watch: {}",
        arguments.watchers,
        opening.as_secs_f64(),
        compared_with_goal(rss_bytes as f64 / 1024.0 / arguments.watchers as f64, IDLE_WATCH_KIB_GOAL)
    );

    let cpu_before = server.cpu_seconds()?;
    let writes = writer.run(arguments.rate, arguments.seconds).await?;
    println!("writes with watchers: {}", writes.summary());
    resume.send_replace(true);
    let outcome = collect(&mut watchers).await?;
    let cpu = server.cpu_seconds()? - cpu_before;
    outcome.print(arguments, writes.len(), cpu - cpu_of_writes);
    drop(control);
    server.stop().await?;
    Ok(outcome.is_whole())
}

/// Opens all watches from the current revision on. Returns when the server has responded to each.
async fn open_watches(
    arguments: &Arguments,
    server: &Server,
    writer: &Writer,
    resumed: &watch::Receiver<bool>,
    watchers: &mut JoinSet<Watched>,
    drivers: &mut JoinSet<()>,
) -> Result<()> {
    let connections =
        Connection::open_many(&server.target, arguments.connections, STREAM_WINDOW_BYTES, drivers).await?;
    let revision = writer.revision().await?;
    let selector = arguments.selector.as_ref().map(|selector| format!("&labelSelector={selector}")).unwrap_or_default();
    let path = format!("/api/v1/namespaces/{NAMESPACE}/configmaps?watch=1&resourceVersion={revision}{selector}");
    // The second run of the writer continues the numbers of the first.
    let orders = Orders::new(writer.written(), writer.plan(arguments.rate * arguments.seconds));
    for (at, connection) in connections.iter().cycle().take(arguments.watchers).enumerate() {
        let response = connection.clone().send(Method::GET, &path, "application/json", Bytes::new()).await?;
        anyhow::ensure!(response.status().is_success(), "watch {at}: {}", response.status());
        let is_stalled = arguments.stalled_every > 0 && at % arguments.stalled_every == arguments.stalled_every - 1;
        let resumed = is_stalled.then(|| resumed.clone());
        let epoch = writer.epoch();
        watchers.spawn(watcher::watch(response.into_body(), orders.clone(), epoch, resumed));
    }
    Ok(())
}

/// Combined results of all watchers.
struct Outcome {
    reading: Latencies,
    stalled: Latencies,
    gaps: u64,
    repetitions: u64,
    cut: u64,
    late: u64,
    whole: usize,
    of: usize,
}

async fn collect(watchers: &mut JoinSet<Watched>) -> Result<Outcome> {
    let deadline = tokio::time::Instant::now() + Duration::from_secs(CATCH_UP_SECONDS_MAX);
    let of = watchers.len();
    let (reading, stalled) = (Latencies::new(), Latencies::new());
    let mut outcome = Outcome { reading, stalled, gaps: 0, repetitions: 0, cut: 0, late: 0, whole: 0, of };
    loop {
        let watched = match tokio::time::timeout_at(deadline, watchers.join_next()).await {
            Ok(Some(watched)) => watched.context("a watcher failed")?,
            Ok(None) => break,
            Err(_elapsed) => {
                outcome.late = watchers.len() as u64;
                watchers.abort_all();
                break;
            }
        };
        let latencies = if watched.was_stalled { &mut outcome.stalled } else { &mut outcome.reading };
        latencies.merge(&watched.latencies);
        outcome.gaps += watched.order.gaps();
        outcome.repetitions += watched.order.repetitions();
        outcome.cut += u64::from(watched.end.is_some());
        outcome.whole += usize::from(watched.is_whole());
        if let (Some(reason), 1) = (watched.end, outcome.cut) {
            eprintln!("first watch that the server ended: {reason}");
        }
    }
    Ok(outcome)
}

impl Outcome {
    fn is_whole(&self) -> bool {
        self.whole == self.of
    }

    fn print(&self, arguments: &Arguments, writes: u64, cpu_seconds: f64) {
        let delivered = self.reading.len() + self.stalled.len();
        println!("latency since the due time, reading watchers: {}", self.reading.summary());
        println!("latency since the due time, stalled watchers: {}", self.stalled.summary());
        println!(
            "delivered {delivered} of {}: {} of {} watchers received every event once and in order; {} gaps, {} repeated or \
             out of order, {} ended by the server, {} not done in time",
            writes * arguments.watchers as u64,
            self.whole,
            self.of,
            self.gaps,
            self.repetitions,
            self.cut,
            self.late
        );
        println!(
            "CPU us per delivered event: {}",
            compared_with_goal(microseconds_each(cpu_seconds, delivered), EVENT_GOAL)
        );
    }
}
