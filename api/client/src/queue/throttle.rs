//! Limits how often one key is processed.
//!
//! The writes of a controller queue its keys again, so an object that never converges would be reconciled without a pause.
//! kube-controller-manager limits each controller to 20 requests per second instead, which also delays all other objects.

use std::collections::{HashMap, VecDeque};
use std::hash::Hash;
use std::time::Duration;
use tokio::time::Instant;

const WINDOW: Duration = Duration::from_secs(10);
/// Number of times that a key is queued without a pause in each [`WINDOW`].
const BURST: u32 = 100;
/// Delay of each add beyond [`BURST`]. So a key is processed at most 20 times per second on average.
const PAUSE: Duration = Duration::from_millis(100);

#[derive(Debug)]
pub(super) struct Throttle<T> {
    window_start: Instant,
    counts: HashMap<T, u32>,
    /// Keys with the ends of their pauses, earliest first.
    paused: VecDeque<(Instant, T)>,
}

impl<T: Clone + Eq + Hash> Throttle<T> {
    pub(super) fn new(now: Instant) -> Self {
        Self { window_start: now, counts: HashMap::new(), paused: VecDeque::new() }
    }

    /// Returns the key if it needs no pause. Otherwise [`Self::pop_due`] returns it later.
    pub(super) fn admit(&mut self, key: T, now: Instant) -> Option<T> {
        if now - self.window_start >= WINDOW {
            (self.window_start, self.counts) = (now, HashMap::new());
        }
        let count = self.counts.entry(key.clone()).or_default();
        if *count < BURST {
            *count += 1;
            return Some(key);
        }
        self.paused.push_back((now + PAUSE, key));
        None
    }

    pub(super) fn next_due(&self) -> Option<Instant> {
        self.paused.front().map(|(due, _)| *due)
    }

    pub(super) fn pop_due(&mut self, now: Instant) -> Option<T> {
        self.next_due().filter(|due| *due <= now)?;
        self.paused.pop_front().map(|(_, key)| key)
    }

    pub(super) fn paused_count(&self) -> usize {
        self.paused.len()
    }
}
