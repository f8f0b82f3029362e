//! Puts that are sent at fixed times, and threads that take processor time away.

use crate::kv::connection::{Connection, PUT};
use crate::kv::message;
use anyhow::{Context, Result};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use tokio::sync::watch;
use tokio::task::JoinSet;

/// Time between two puts to a member.
const INTERVAL: Duration = Duration::from_millis(10);
/// A put without a response is given up after this time, which bounds the number of puts in flight.
const PUT_TIMEOUT: Duration = Duration::from_secs(5);

/// Sends puts to several members until it is dropped.
pub(super) struct Writes {
    latest: watch::Receiver<Success>,
    _tasks: JoinSet<()>,
}

/// The successful put that was sent last.
struct Success {
    sent: Instant,
    replied: Instant,
}

impl Writes {
    pub(super) fn start(authorities: impl Iterator<Item = String>) -> Self {
        let now = Instant::now();
        let (sender, latest) = watch::channel(Success { sent: now, replied: now });
        let sender = Arc::new(sender);
        let mut tasks = JoinSet::new();
        for authority in authorities {
            tasks.spawn(write(authority, Arc::clone(&sender)));
        }
        Self { latest, _tasks: tasks }
    }

    /// Waits for the first success of a put that was sent after `time`, and returns the time of its response.
    pub(super) async fn first_sent_after(&mut self, time: Instant) -> Result<Instant> {
        let success = self.latest.wait_for(|success| success.sent > time).await.context("all writers have ended")?;
        Ok(success.replied)
    }
}

async fn write(authority: String, latest: Arc<watch::Sender<Success>>) {
    let mut ticks = tokio::time::interval(INTERVAL);
    let mut puts = JoinSet::new();
    let mut drivers = JoinSet::new();
    let body = message::put(format!("failover/{authority}").as_bytes(), b"x");
    let mut connection = None;
    loop {
        ticks.tick().await;
        while puts.try_join_next().is_some() {}
        if connection.is_none() {
            connection = Connection::open(&authority, &mut drivers).await.ok();
        }
        let Some(mut connection) = connection.clone() else { continue };
        let (body, latest) = (body.clone(), Arc::clone(&latest));
        puts.spawn(async move {
            let sent = Instant::now();
            if let Ok(Ok(_)) = tokio::time::timeout(PUT_TIMEOUT, connection.call(PUT, body)).await {
                let replied = Instant::now();
                latest.send_if_modified(|success| {
                    let is_newer = sent > success.sent;
                    if is_newer {
                        *success = Success { sent, replied };
                    }
                    is_newer
                });
            }
        });
    }
}

/// Threads that use a processor each until this is dropped.
pub(super) struct BusyThreads(Arc<AtomicBool>);

impl BusyThreads {
    pub(super) fn start(count: usize) -> Self {
        let stop = Arc::<AtomicBool>::default();
        for _ in 0..count {
            let stop = Arc::clone(&stop);
            std::thread::spawn(move || while !stop.load(Ordering::Relaxed) {});
        }
        Self(stop)
    }
}

impl Drop for BusyThreads {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}
