//! Load generators that start the server they measure: requests (`load api`), watches (`load fanout`), informers that
//! start at once (`load sync`), pods to schedule (`load schedule`), one busy user among others (`load fairness`), puts and ranges
//! (`load kv`), the loss of leaders (`load failover`) and starts with many keys (`load restart`) compared with etcd, the loss
//! of a member with its disk (`load replace`), many custom resources (`load definitions`), and a large cluster (`load scale`).
//!
//! Each prints the conditions of the measurement: members, fsync, sizes, clients, connections. In an open loop,
//! latencies count from when a write was due, not from when it was sent.

mod api;
mod connection;
mod definitions;
mod failover;
mod fairness;
mod fanout;
mod kubeconfig;
mod kv;
mod lines;
mod network;
mod objects;
mod phase;
mod replace;
mod report;
mod restart;
mod scale;
mod schedule;
mod served;
mod server;
mod services;
mod sync;
mod transfer;

use anyhow::Result;
use clap::{Parser, Subcommand};
use std::process::ExitCode;

/// Load generators for a Raftsman server.
#[derive(Parser)]
#[command(name = "load", disable_help_subcommand = true)]
struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// GET, create, apply and LIST in a closed loop: rate, latencies, CPU time; optionally compared with kube-apiserver
    Api(api::Arguments),
    /// Many custom resource definitions, each with an object: memory, time of a restart
    Definitions(definitions::Arguments),
    /// Members of which the leader is killed again and again: time without writes, changes of the leader without a reason
    Failover(failover::Arguments),
    /// One user with many long lists: latency of other users' GETs, and renewal of all Leases
    Fairness(fairness::Arguments),
    /// Many watchers of one stream of writes: latency, order, CPU time per event and memory per watch
    Fanout(fanout::Arguments),
    /// Durable puts and linearizable ranges compared with etcd: rate, latencies, CPU time per operation
    Kv(kv::Arguments),
    /// A member that is lost with its disk under load: time until it is replaced, lost writes
    Replace(replace::Arguments),
    /// A store with many keys: time of a start, memory, time of compactions under load
    Restart(restart::Arguments),
    /// Thousands of simulated nodes with a rolling update: readiness of nodes, cut watches, latency of GETs, CPU time, memory
    Scale(scale::Arguments),
    /// Pods for many nodes without agents: scheduled pods per second, CPU time per pod
    Schedule(schedule::Arguments),
    /// A real node with many Services: time until a changed endpoint gets connections
    Services(services::Arguments),
    /// Informers that start at once: time until all are in sync, CPU time per object, memory
    Sync(sync::Arguments),
    /// Copying, encryption and sending without a server: an estimate of the least CPU time per listed object
    Transfer(transfer::Arguments),
}

fn main() -> ExitCode {
    match run(Arguments::parse().command) {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::from(2),
        Err(error) => {
            eprintln!("error: {error:#}");
            ExitCode::FAILURE
        }
    }
}

/// Runs a benchmark. Returns false if a request failed or an event was lost; a missed goal is only printed.
fn run(command: Command) -> Result<bool> {
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build()?;
    runtime.block_on(async {
        match command {
            Command::Api(arguments) => api::run(&arguments).await,
            Command::Definitions(arguments) => definitions::run(&arguments).await,
            Command::Failover(arguments) => failover::run(&arguments).await,
            Command::Fairness(arguments) => fairness::run(&arguments).await,
            Command::Fanout(arguments) => fanout::run(&arguments).await,
            Command::Kv(arguments) => kv::run(&arguments).await,
            Command::Replace(arguments) => replace::run(&arguments).await,
            Command::Restart(arguments) => restart::run(&arguments).await,
            Command::Scale(arguments) => scale::run(&arguments).await,
            Command::Schedule(arguments) => schedule::run(&arguments).await,
            Command::Services(arguments) => services::run(&arguments).await,
            Command::Sync(arguments) => sync::run(&arguments).await,
            Command::Transfer(arguments) => transfer::run(&arguments).await,
        }
    })
}
