//! Sends one kind of request from several clients until a total number is reached.

use crate::connection::Connection;
use crate::objects;
use crate::report::{Latencies, compared_with_goal, microseconds_each};
use crate::server::Server;
use anyhow::Result;
use bytes::Bytes;
use http::Method;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};
use tokio::task::JoinSet;

/// Number of failures after which a client stops. The other clients send the remaining requests.
const FAILURES_MAX: u64 = 10;

/// Stands in a path for the name of the object with the number of the request.
pub(crate) const NAME: &str = "{name}";

/// A request to repeat.
#[derive(Clone)]
pub(crate) struct Request {
    pub(crate) method: Method,
    /// Path and query; see [`NAME`].
    pub(crate) path: String,
    /// Value of the Accept header.
    pub(crate) accept: &'static str,
    /// Returns the body of the request with this number. The second argument is the size of values.
    pub(crate) body: fn(u64, usize) -> Bytes,
}

/// One kind of request and the number of repetitions.
#[derive(Clone)]
pub(crate) struct Phase {
    name: &'static str,
    count: u64,
    /// Number of the first request.
    first: u64,
    clients: usize,
    /// Number of objects in each response. The goal is per object.
    objects: u64,
    goal: Option<f64>,
    request: Request,
    accepts_gzip: bool,
}

/// Result of a phase.
pub(crate) struct Outcome {
    pub(crate) name: &'static str,
    latencies: Latencies,
    objects: u64,
    goal: Option<f64>,
    bytes: u64,
    failures: u64,
    clients: usize,
    elapsed: Duration,
    cpu_seconds: f64,
}

#[derive(Default)]
struct Shared {
    next: AtomicU64,
    bytes: AtomicU64,
    failures: AtomicU64,
}

impl Phase {
    /// Creates a phase of `count` requests by `clients`, which each wait for their responses.
    pub(crate) fn new(name: &'static str, count: u64, clients: usize, request: Request) -> Self {
        Self { name, count, first: 0, clients, objects: 1, goal: None, request, accepts_gzip: false }
    }

    /// Sets the number of objects in each response. CPU time is then reported per object.
    pub(crate) fn of_objects(self, objects: u64) -> Self {
        Self { objects, ..self }
    }

    /// Sets the number of the first request, so that it creates other objects than an earlier phase.
    pub(crate) fn starting_at(self, first: u64) -> Self {
        Self { first, ..self }
    }

    /// Sets the goal for the CPU time per operation or object, in microseconds.
    pub(crate) fn with_goal(self, goal: f64) -> Self {
        Self { goal: Some(goal), ..self }
    }

    /// Asks for compressed responses, as client-go does by default. They are not decompressed.
    pub(crate) fn with_gzip(self) -> Self {
        Self { accepts_gzip: true, ..self }
    }

    /// Divides the requests into at most `rounds` phases. All but the last have a request for each client.
    pub(crate) fn split(&self, rounds: u64) -> Vec<Self> {
        let each = self.count.div_ceil(rounds).max(self.clients as u64).max(1);
        let part = |done: u64| Self { first: self.first + done, count: each.min(self.count - done), ..self.clone() };
        (0..self.count.max(1)).step_by(each as usize).map(part).collect()
    }

    /// Sends all requests.
    pub(crate) async fn run(&self, server: &Server, connections: &[Connection], value_bytes: usize) -> Result<Outcome> {
        let shared = Arc::new(Shared { next: AtomicU64::new(self.first), ..Shared::default() });
        let (end, request) = (self.first + self.count, Arc::new(self.request.clone()));
        let cpu_before = server.cpu_seconds()?;
        let started = Instant::now();
        let mut clients = JoinSet::new();
        for connection in connections.iter().cycle().take(self.clients) {
            let (mut connection, shared, request) = (connection.clone(), Arc::clone(&shared), Arc::clone(&request));
            connection.accepts_gzip = self.accepts_gzip;
            clients.spawn(async move {
                let (mut latencies, mut failures) = (Latencies::new(), 0);
                while failures < FAILURES_MAX {
                    let at = shared.next.fetch_add(1, Ordering::Relaxed);
                    if at >= end {
                        break;
                    }
                    let body = (request.body)(at, value_bytes);
                    let path = request.path.replace(NAME, &objects::name(at));
                    let sent = Instant::now();
                    match connection.count(request.method.clone(), &path, request.accept, body).await {
                        Ok(bytes) => {
                            latencies.record(sent.elapsed());
                            shared.bytes.fetch_add(bytes, Ordering::Relaxed);
                        }
                        Err(error) => {
                            failures += 1;
                            if shared.failures.fetch_add(1, Ordering::Relaxed) == 0 {
                                eprintln!("first failure: {error:#}");
                            }
                        }
                    }
                }
                latencies
            });
        }
        let mut latencies = Latencies::new();
        while let Some(of_client) = clients.join_next().await {
            latencies.merge(&of_client?);
        }
        Ok(Outcome {
            name: self.name,
            latencies,
            objects: self.objects,
            goal: self.goal,
            bytes: shared.bytes.load(Ordering::Relaxed),
            failures: shared.failures.load(Ordering::Relaxed),
            clients: self.clients,
            elapsed: started.elapsed(),
            cpu_seconds: server.cpu_seconds()? - cpu_before,
        })
    }
}

impl Outcome {
    /// Adds the result of another round of the same phase.
    pub(crate) fn merged(mut self, other: Self) -> Self {
        self.latencies.merge(&other.latencies);
        self.bytes += other.bytes;
        self.failures += other.failures;
        self.elapsed += other.elapsed;
        self.cpu_seconds += other.cpu_seconds;
        self
    }

    pub(crate) fn without_goal(self) -> Self {
        Self { goal: None, ..self }
    }

    /// True if every request succeeded and there was at least one.
    pub(crate) fn is_whole(&self) -> bool {
        self.failures == 0 && self.latencies.len() > 0
    }

    /// CPU time per operation or object.
    pub(crate) fn cpu_microseconds(&self) -> f64 {
        microseconds_each(self.cpu_seconds, self.latencies.len() * self.objects)
    }
}

impl std::fmt::Display for Outcome {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let responses = self.latencies.len();
        let objects = responses * self.objects;
        let each = if self.objects > 1 { "object" } else { "operation" };
        let cpu = self.cpu_microseconds();
        let cpu = self.goal.map_or_else(|| format!("{cpu:.2}"), |goal| compared_with_goal(cpu, goal));
        write!(
            f,
            "{}: {:.0} op/s, {}, {} clients, {} bytes per {each}, CPU us per {each}: {}, {} failures",
            self.name,
            responses as f64 / self.elapsed.as_secs_f64(),
            self.latencies.summary(),
            self.clients,
            self.bytes / objects.max(1),
            cpu,
            self.failures,
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rounds_have_each_request_once() {
        let request = Request { method: Method::GET, path: String::new(), accept: "", body: |_, _| Bytes::new() };
        let parts = |count, rounds| -> Vec<(u64, u64)> {
            let phase = Phase::new("", count, 2, request.clone()).starting_at(100);
            phase.split(rounds).iter().map(|part| (part.first, part.count)).collect()
        };
        assert_eq!(parts(10, 1), [(100, 10)]);
        assert_eq!(parts(10, 3), [(100, 4), (104, 4), (108, 2)]);
        assert_eq!(parts(3, 20), [(100, 2), (102, 1)]);
        assert_eq!(parts(0, 20), [(100, 0)]);
    }
}
