//! Runs one phase: each client sends its next request after the response to the last one.

use super::connection::{Connection, PUT, RANGE};
use super::member::Member;
use super::{Arguments, message};
use crate::report::{Latencies, microseconds_each};
use anyhow::{Result, ensure};
use bytes::Bytes;
use std::time::{Duration, Instant};
use tokio::task::JoinSet;

/// Number of keys per client. The requests are encoded in advance and sent in turn.
const KEYS_PER_CLIENT: usize = 50;
/// Number of failures after which a client stops.
const FAILURES_MAX: u64 = 10;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Operation {
    Put,
    /// A linearizable read of one key that was put before.
    Range,
}

/// Result of a phase.
pub(super) struct Outcome {
    pub(super) latencies: Latencies,
    pub(super) failures: u64,
    pub(super) elapsed: Duration,
    pub(super) cpu_seconds: f64,
}

/// Sends requests until the time is over. The CPU time is that of all members.
pub(super) async fn phase(
    members: &[Member],
    arguments: &Arguments,
    operation: Operation,
    clients: usize,
) -> Result<Outcome> {
    let mut drivers = JoinSet::new();
    let mut connections = Vec::new();
    for member in members.iter().cycle().take(clients.div_ceil(arguments.clients_per_connection.max(1))) {
        connections.push(Connection::open(&member.authority, &mut drivers).await?);
    }
    let bodies: Vec<Vec<Bytes>> = (0..clients).map(|client| operation.bodies(client, arguments.value_bytes)).collect();
    let cpu_seconds = || members.iter().map(Member::cpu_seconds).sum::<Result<f64>>();
    let cpu_before = cpu_seconds()?;
    let started = Instant::now();
    let limit = Duration::from_secs(arguments.seconds);
    let mut tasks = JoinSet::new();
    for (connection, bodies) in connections.iter().cycle().zip(bodies) {
        let mut connection = connection.clone();
        tasks.spawn(async move {
            let (mut latencies, mut failures) = (Latencies::new(), 0);
            for body in bodies.iter().cycle() {
                let sent = Instant::now();
                if sent - started >= limit || failures == FAILURES_MAX {
                    break;
                }
                match operation.call(&mut connection, body.clone()).await {
                    Ok(()) => latencies.record(sent.elapsed()),
                    Err(error) => {
                        failures += 1;
                        eprintln!("failure: {error:#}");
                    }
                }
            }
            (latencies, failures)
        });
    }
    let (mut latencies, mut failures) = (Latencies::new(), 0);
    while let Some(done) = tasks.join_next().await {
        let (of_client, failed) = done?;
        latencies.merge(&of_client);
        failures += failed;
    }
    let cpu_seconds = cpu_seconds()? - cpu_before;
    Ok(Outcome { latencies, failures, elapsed: started.elapsed(), cpu_seconds })
}

impl Operation {
    pub(super) const ALL: [Self; 2] = [Self::Put, Self::Range];

    /// Encodes the requests of a client. Ranges read its first key, which exists also after few puts.
    fn bodies(self, client: usize, value_bytes: usize) -> Vec<Bytes> {
        let key = |number: usize| format!("load/{client:04}/{number:08}").into_bytes();
        let value = |number: usize| message::value((client * KEYS_PER_CLIENT + number) as u64, value_bytes);
        match self {
            Self::Put => (0..KEYS_PER_CLIENT).map(|number| message::put(&key(number), &value(number))).collect(),
            Self::Range => vec![message::get(&key(0))],
        }
    }

    async fn call(self, connection: &mut Connection, body: Bytes) -> Result<()> {
        match self {
            Self::Put => drop(connection.call(PUT, body).await?),
            Self::Range => ensure!(message::counted(&connection.call(RANGE, body).await?)? == 1, "the key is missing"),
        }
        Ok(())
    }
}

impl std::fmt::Display for Operation {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Put => "put",
            Self::Range => "range",
        })
    }
}

impl Outcome {
    /// Operations per second.
    pub(super) fn rate(&self) -> f64 {
        self.latencies.len() as f64 / self.elapsed.as_secs_f64()
    }
}

impl std::fmt::Display for Outcome {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(
            f,
            "{:.0}/s, {}, CPU us each: {:.1}, {} failures",
            self.rate(),
            self.latencies.summary(),
            microseconds_each(self.cpu_seconds, self.latencies.len()),
            self.failures
        )
    }
}
