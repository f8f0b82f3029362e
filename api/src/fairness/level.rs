//! A priority level: the shared seats of its requests, behind a lock that is never held for longer than one operation.

use super::flow::Flow;
use super::timer::Timer;
use super::webhook_wait::WAITING_BYTES_MAX;
use crate::auth::UserInfo;
use crate::http::RequestContext;
use api_machinery::flowcontrol::shares::{self, Limits, Share};
use api_machinery::flowcontrol::work::{self, SEATS_MAX};
use api_machinery::flowcontrol::{Key, Mode, QueueSet, Rejection, RetryAfter, Work};
use parking_lot::Mutex;
use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;
use tokio::sync::{Semaphore, oneshot};

pub(crate) struct Level {
    name: String,
    timer: Arc<Timer>,
    /// Random, so that a client cannot choose a name that shares its queues with another user.
    hasher: RandomState,
    request_seats_max: AtomicU32,
    state: Mutex<State>,
    retry_after: Mutex<RetryAfter>,
    waiting_bytes: Arc<Semaphore>,
}

struct State {
    requests: QueueSet<Entry>,
    mode: Mode,
    share: Share,
    limits: Limits,
    /// The smoothed demand for seats.
    demand: f64,
    seats: u32,
}

/// A waiting or running request.
pub(super) struct Entry {
    /// `None` after the response. The final seats of a write can last longer, and must not keep its memory or its audit event.
    pub(super) cx: Option<Arc<RequestContext>>,
    user: Arc<UserInfo>,
    pub(super) flow: Arc<Flow>,
    /// Notified when a waiting request gets its seats.
    granted: Option<oneshot::Sender<()>>,
}

/// A request that runs, or that waits for `granted` in a queue of length `queue_length`.
pub(super) struct Started {
    pub(super) key: Key,
    pub(super) at: Duration,
    pub(super) wait: Option<(oneshot::Receiver<()>, usize)>,
}

impl Level {
    pub(super) fn new(name: &str, timer: &Arc<Timer>) -> Self {
        let state = State {
            requests: QueueSet::new(timer.now(), Mode::Reject, 0),
            mode: Mode::Reject,
            share: Share::default(),
            limits: Limits::default(),
            demand: 0.0,
            seats: 0,
        };
        Self {
            name: name.to_owned(),
            timer: Arc::clone(timer),
            hasher: RandomState::new(),
            request_seats_max: AtomicU32::new(SEATS_MAX),
            state: Mutex::new(state),
            retry_after: Mutex::default(),
            waiting_bytes: Arc::new(Semaphore::new(WAITING_BYTES_MAX)),
        }
    }

    pub(super) fn name(&self) -> &str {
        &self.name
    }

    pub(super) fn now(&self) -> Duration {
        self.timer.now()
    }

    /// Memory for writes that wait for a webhook without seats.
    pub(super) fn waiting_bytes(&self) -> &Arc<Semaphore> {
        &self.waiting_bytes
    }

    /// Maximum number of seats of one request.
    pub(super) fn request_seats_max(&self) -> u32 {
        self.request_seats_max.load(Ordering::Relaxed)
    }

    /// Identifies a flow. The result outlasts changes of the configuration, so that a busy flow gets no further queues.
    pub(super) fn hash(&self, schema: &str, distinguisher: &str) -> u64 {
        self.hasher.hash_one((schema, distinguisher))
    }

    /// Adds a request. `hash` identifies its flow.
    pub(super) fn start(
        &self,
        hash: u64,
        work: Work,
        flow: &Arc<Flow>,
        cx: &Arc<RequestContext>,
    ) -> Result<Started, Rejection> {
        let entry =
            Entry { cx: Some(Arc::clone(cx)), user: Arc::clone(&cx.user), flow: Arc::clone(flow), granted: None };
        let mut state = self.state.lock();
        let at = self.now();
        let requests = &mut state.requests;
        let key = match overtaking_work(requests, work, cx) {
            Some(work) => requests.overtake(at, work, entry),
            None => requests.start(at, hash, work, entry)?,
        };
        let wait = requests.is_waiting(key).then(|| {
            let (granted, receiver) = oneshot::channel();
            if let Some(entry) = requests.info_mut(key) {
                entry.granted = Some(granted);
            }
            (receiver, requests.queue_length_of(key))
        });
        self.wake(&mut state);
        Ok(Started { key, at, wait })
    }

    /// Removes a request. Returns the current time.
    pub(super) fn finish(&self, key: Key) -> Duration {
        let mut state = self.state.lock();
        let now = self.now();
        if let Some(entry) = state.requests.info_mut(key) {
            entry.cx = None;
        }
        state.requests.finish(now, key);
        self.wake(&mut state);
        now
    }

    /// Frees the seats of a running request after this time, if it has not finished by then.
    pub(super) fn end_within(&self, key: Key, time: Duration) {
        let mut state = self.state.lock();
        state.requests.end_by(key, self.now() + time);
        self.wake(&mut state);
    }

    /// Frees the seats whose time has ended.
    pub(super) fn advance(&self) {
        let mut state = self.state.lock();
        state.requests.advance(self.now());
        self.wake(&mut state);
    }

    /// Checks if a request of this flow could run or wait now.
    pub(super) fn check(&self, hash: u64, cx: &RequestContext) -> Result<(), Rejection> {
        let mut state = self.state.lock();
        if overtaking_work(&state.requests, Work::of(1), cx).is_some() {
            return Ok(());
        }
        let outcome = state.requests.check(self.now(), hash);
        self.wake(&mut state);
        outcome
    }

    /// Counts a rejected request. Returns the seconds after which its client should try again.
    pub(super) fn reject(&self) -> u64 {
        self.retry_after.lock().reject(self.now().as_secs())
    }

    /// True if no request waits or occupies seats. Requests refer to their level, so only then can it be freed.
    pub(super) fn is_idle(&self) -> bool {
        self.read(|requests| requests.is_idle() && requests.seats() == 0)
    }

    pub(super) fn share(&self) -> Share {
        self.state.lock().share
    }

    /// Changes the configuration. The seats change with the next adjustment.
    pub(super) fn configure(&self, mode: Mode, share: Share) {
        let mut state = self.state.lock();
        (state.mode, state.share) = (mode, share);
        let seats = state.seats;
        state.requests.configure(self.now(), mode, seats);
        self.wake(&mut state);
    }

    pub(super) fn limit(&self, limits: Limits) {
        let mut state = self.state.lock();
        state.limits = limits;
        let hand = if let Mode::Queue { hand, .. } = state.mode { hand } else { 0 };
        let seats_max = if hand == 0 { SEATS_MAX } else { work::seats_max(limits.nominal, hand) };
        self.request_seats_max.store(seats_max, Ordering::Relaxed);
    }

    /// The demand since the last call.
    pub(super) fn observe(&self) -> shares::Level {
        let mut state = self.state.lock();
        let now = self.now();
        state.requests.advance(now);
        let observed = state.requests.demand_mut().take(now);
        state.demand = observed.smooth(state.demand);
        let State { limits, share, demand, .. } = *state;
        self.wake(&mut state);
        shares::Level { limits, is_exempt: share.is_exempt, observed, smoothed: demand }
    }

    /// Sets the number of seats until the next adjustment.
    pub(super) fn set_seats(&self, seats: u32) {
        let mut state = self.state.lock();
        state.seats = seats;
        let mode = state.mode;
        state.requests.configure(self.now(), mode, seats);
        self.wake(&mut state);
    }

    /// Reads the requests, for debugging.
    pub(super) fn read<R>(&self, read: impl FnOnce(&QueueSet<Entry>) -> R) -> R {
        read(&self.state.lock().requests)
    }

    /// Wakes the requests that have got their seats, and the timer if others wait for seats that will be free at a known time.
    fn wake(&self, state: &mut State) {
        for key in state.requests.take_granted() {
            let granted = state.requests.info_mut(key).and_then(|entry| entry.granted.take());
            if let Some(granted) = granted {
                // A request that no longer waits frees its seats itself.
                let _ = granted.send(());
            }
        }
        if let Some(end) = state.requests.next_end() {
            self.timer.set(end);
        }
    }
}

/// The work with which the request may overtake the queues, if it may.
fn overtaking_work(requests: &QueueSet<Entry>, work: Work, cx: &RequestContext) -> Option<Work> {
    requests.overtaking_work(work, |other| client_of(&other.user) == client_of(&cx.user))
}

/// The name under which the seats of a request count. The service accounts of a namespace share one, except in `kube-system`: a tenant
/// that keeps one controller busy must not block the others.
fn client_of(user: &UserInfo) -> &str {
    match user.owner() {
        "system:serviceaccount:kube-system" => &user.name,
        owner => owner,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::filters::request_info::RequestInfo;

    #[tokio::test(start_paused = true)]
    async fn the_final_seats_of_a_write_do_not_keep_its_context() {
        let level = Arc::new(Level::new("level", &Arc::default()));
        level.set_seats(1);
        let flow = Arc::new(Flow::new("flow", "", None, Arc::clone(&level), ""));
        let info = RequestInfo::from_parts(&::http::Method::POST, "/api/v1/namespaces", "").unwrap();
        let cx = Arc::new(RequestContext::new(info, Arc::default()));
        let work = Work { seats: 1, final_seats: 1, final_time: Duration::from_millis(5) };
        level.finish(level.start(0, work, &flow, &cx).unwrap().key);
        assert!(!level.is_idle());
        assert_eq!(Arc::strong_count(&cx), 1);
    }
}
