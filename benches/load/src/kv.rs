//! `load kv`: compares durable puts and linearizable ranges in the store with those in etcd, over the etcd v3 protocol in a closed loop.
//!
//! Each round starts each server on an empty directory with default settings, so with fsync. The servers run
//! alternately, so that changes in the speed of the machine affect both. The client implements gRPC itself and sends
//! messages that are encoded in advance, because it shares the CPU cores with the server.

pub(crate) mod connection;
pub(crate) mod fill;
pub(crate) mod member;
pub(crate) mod message;
mod run;

use crate::report::Latencies;
use anyhow::Result;
use clap::Args;
use member::{Kind, Stores};
use run::{Operation, Outcome};

/// Goal for the rate of puts with the highest number of clients, relative to etcd.
const RATE_GOAL: f64 = 2.0;
/// Goal for the CPU time per operation with the highest number of clients, relative to etcd.
const CPU_GOAL: f64 = 0.25;
/// Goal for the median latency of puts with the lowest number of clients, relative to etcd.
const LATENCY_GOAL: f64 = 1.0;

/// Flags of `load kv`.
#[derive(Args)]
pub(crate) struct Arguments {
    #[command(flatten)]
    stores: Stores,
    /// Number of members; the connections are spread over all of them
    #[arg(long, default_value_t = 1)]
    members: u16,
    /// Number of rounds; each starts and measures every server
    #[arg(long, default_value_t = 3)]
    rounds: u32,
    /// Duration of each phase in seconds
    #[arg(long, default_value_t = 5)]
    seconds: u64,
    /// Numbers of clients, with a phase of puts and one of ranges each; each client has one call in flight
    #[arg(long, value_delimiter = ',', default_value = "1,256")]
    clients: Vec<usize>,
    /// Clients per connection
    #[arg(long, default_value_t = 16)]
    clients_per_connection: usize,
    /// Size of a value in bytes
    #[arg(long, default_value_t = 1024)]
    value_bytes: usize,
}

/// Combined results of all rounds of one server with one operation and number of clients.
struct Total {
    kind: Kind,
    operation: Operation,
    clients: usize,
    latencies: Latencies,
    rates: Vec<f64>,
    cpu_seconds: f64,
}

/// Runs all rounds. Returns false if a call failed.
pub(crate) async fn run(arguments: &Arguments) -> Result<bool> {
    let kinds = arguments.stores.kinds();
    println!(
        "members: {}, fsync on, http, values of {} bytes, {} clients per connection, {} rounds with {} s per phase",
        arguments.members, arguments.value_bytes, arguments.clients_per_connection, arguments.rounds, arguments.seconds
    );
    let mut totals: Vec<Total> = Vec::new();
    let mut whole = true;
    for round in 1..=arguments.rounds {
        for kind in &kinds {
            let (_folder, mut members) = arguments.stores.start(kind, arguments.members).await?;
            // The first clients use the first member. Its role must not differ between the runs that are compared.
            let leader = member::until_one_leads(&mut members).await?;
            members.rotate_left(leader);
            for clients in &arguments.clients {
                for operation in Operation::ALL {
                    let outcome = run::phase(&members, arguments, operation, *clients).await?;
                    println!("round {round}, {kind}, {operation}, {clients} clients: {outcome}");
                    whole &= outcome.failures == 0;
                    add(&mut totals, kind, operation, *clients, outcome);
                }
            }
            for member in &mut members {
                println!(
                    "round {round}, {kind}, {}: {} MiB resident at the end",
                    member.name,
                    member.rss_bytes()? >> 20
                );
                match kind {
                    // A program that `deploy/build-pgo` trains writes its counts when it exits.
                    Kind::Raftsman(_) => member.stop().await?,
                    Kind::Etcd(_) => member.kill().await?,
                }
            }
        }
    }
    for total in &totals {
        println!("{total}");
    }
    compare(&totals);
    Ok(whole)
}

fn add(totals: &mut Vec<Total>, kind: &Kind, operation: Operation, clients: usize, outcome: Outcome) {
    let rate = outcome.rate();
    match totals.iter_mut().find(|total| (&total.kind, total.operation, total.clients) == (kind, operation, clients)) {
        Some(total) => {
            total.latencies.merge(&outcome.latencies);
            total.rates.push(rate);
            total.cpu_seconds += outcome.cpu_seconds;
        }
        None => totals.push(Total {
            kind: kind.clone(),
            operation,
            clients,
            latencies: outcome.latencies,
            rates: vec![rate],
            cpu_seconds: outcome.cpu_seconds,
        }),
    }
}

/// Prints the ratios for the goals: latency with the lowest number of clients, rate and CPU time with the highest.
fn compare(totals: &[Total]) {
    let of = |ours: bool, operation: Operation| {
        totals
            .iter()
            .filter(move |total| matches!(total.kind, Kind::Raftsman(_)) == ours && total.operation == operation)
    };
    let fewest = |ours| of(ours, Operation::Put).min_by_key(|total| total.clients);
    for operation in Operation::ALL {
        let most = |ours| of(ours, operation).max_by_key(|total| total.clients);
        let (Some(ours), Some(etcd)) = (most(true), most(false)) else { continue };
        let (rate, cpu) = (ours.rate() / etcd.rate(), ours.cpu_microseconds() / etcd.cpu_microseconds());
        let clients = ours.clients;
        if operation == Operation::Put {
            println!(
                "{clients} clients: rate of puts {rate:.2} times etcd's (goal {RATE_GOAL}, {})",
                met(rate >= RATE_GOAL)
            );
        }
        println!(
            "{clients} clients: CPU per {operation} {cpu:.2} of etcd's (goal {CPU_GOAL}, {})",
            met(cpu <= CPU_GOAL)
        );
    }
    if let (Some(ours), Some(etcd)) = (fewest(true), fewest(false)) {
        let share = ours.latencies.milliseconds(0.5) / etcd.latencies.milliseconds(0.5);
        let met = met(share <= LATENCY_GOAL);
        println!("{} clients: p50 of puts {share:.2} of etcd's (goal {LATENCY_GOAL}, {met})", ours.clients);
    }
}

fn met(met: bool) -> &'static str {
    if met { "met" } else { "MISSED" }
}

impl Total {
    /// Median rate of the rounds.
    fn rate(&self) -> f64 {
        let mut rates = self.rates.clone();
        rates.sort_by(f64::total_cmp);
        rates[rates.len() / 2]
    }

    fn cpu_microseconds(&self) -> f64 {
        crate::report::microseconds_each(self.cpu_seconds, self.latencies.len())
    }
}

impl std::fmt::Display for Total {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(
            f,
            "all rounds, {}, {}, {} clients: median {:.0}/s, {}, CPU us each: {:.1}",
            self.kind,
            self.operation,
            self.clients,
            self.rate(),
            self.latencies.summary(),
            self.cpu_microseconds()
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    fn outcome(puts: u64) -> Outcome {
        let mut latencies = Latencies::new();
        (0..puts).for_each(|_| latencies.record(Duration::from_millis(1)));
        Outcome { latencies, failures: 0, elapsed: Duration::from_secs(1), cpu_seconds: 1.0 }
    }

    #[test]
    fn rounds_of_one_server_add_up_and_the_median_is_kept() {
        let mut totals = Vec::new();
        for puts in [10, 30, 20] {
            add(&mut totals, &Kind::Etcd("etcd".into()), Operation::Put, 1, outcome(puts));
        }
        add(&mut totals, &Kind::Etcd("etcd".into()), Operation::Put, 256, outcome(1));
        assert_eq!(totals.len(), 2);
        assert_eq!((totals[0].rate(), totals[0].latencies.len()), (20.0, 60));
        assert!((totals[0].cpu_microseconds() - 50_000.0).abs() < 1e-6);
    }
}
