//! Simulated clients. Each talks to random members and records what it sees.

mod leases;
mod requests;
mod watches;

pub(crate) use leases::TTL_SECONDS_MAX;
pub(crate) use watches::{open as open_watch, receive};

use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use store_client::{Error, Result};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::cluster::{Cluster, Running};
use crate::history::History;

/// Timeout of a request, longer than the store's own deadline.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);
/// Clients that hold leases.
const LEASE_HOLDERS: usize = 4;
const WATCHERS: usize = 3;

/// The state that all clients share.
pub struct Clients {
    pub cluster: Arc<Cluster>,
    pub history: Arc<History>,
    /// Longest time between a response and the next request of a client.
    pause_max: Duration,
    values: AtomicU64,
    /// Highest revision in a response.
    revision: AtomicU64,
}

impl Clients {
    pub fn new(cluster: Arc<Cluster>, pause_max: Duration) -> Arc<Self> {
        let (values, revision) = (AtomicU64::new(1), AtomicU64::new(1));
        Arc::new(Self { cluster, history: Arc::default(), pause_max, values, revision })
    }

    /// Starts `requesters` clients that send requests, and some that hold leases and watch. All end soon after `stop`.
    pub fn start(self: &Arc<Self>, requesters: usize, random: &mut StdRng, stop: &CancellationToken) -> JoinSet<()> {
        let mut tasks = JoinSet::new();
        let mut next = || StdRng::seed_from_u64(random.random());
        for client in 0..requesters {
            tasks.spawn(requests::run(Arc::clone(self), client, next(), stop.clone()));
        }
        for _ in 0..LEASE_HOLDERS {
            tasks.spawn(leases::run(Arc::clone(self), next(), stop.clone()));
        }
        for watcher in 0..WATCHERS {
            tasks.spawn(watches::run(Arc::clone(self), watcher, next(), stop.clone()));
        }
        tasks
    }

    /// A random member that runs.
    fn choose_member(&self, random: &mut StdRng) -> Option<(usize, Arc<Running>)> {
        self.cluster.available().choose(random).cloned()
    }

    fn new_value(&self) -> u64 {
        self.values.fetch_add(1, Ordering::Relaxed)
    }

    fn saw_revision(&self, revision: i64) {
        self.revision.fetch_max(revision.unsigned_abs(), Ordering::Relaxed);
    }

    fn last_revision(&self) -> i64 {
        self.revision.load(Ordering::Relaxed).cast_signed()
    }
}

/// Sends a request to a member. The response is lost if the member ends meanwhile.
pub async fn call<T>(running: &Running, request: impl Future<Output = Result<T>>) -> Result<T> {
    tokio::select! {
        biased;
        () = running.process.killed() => Err(Error::TIMEOUT),
        response = tokio::time::timeout(RESPONSE_TIMEOUT, running.process.run(request)) =>
            response.unwrap_or(Err(Error::TIMEOUT)),
    }
}

/// Name of a shared key in the store.
pub fn key_name(key: usize) -> Bytes {
    Bytes::from(format!("/registry/pods/key-{key}"))
}

/// A value as stored: the number, and padding so that the log grows.
pub fn value_bytes(value: u64) -> Bytes {
    Bytes::from(format!("{value} {:0>200}", ""))
}

/// The number in a stored value.
pub fn value_number(value: &[u8]) -> u64 {
    let digits = value.iter().take_while(|byte| byte.is_ascii_digit());
    digits.fold(0, |number, digit| number * 10 + u64::from(digit - b'0'))
}
