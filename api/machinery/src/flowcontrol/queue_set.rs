//! The seats of one priority level, and the queues in which its requests wait for them.
//!
//! The queues share the seats fairly: the request runs next that would end first if all queues that have requests were
//! served at the same rate. The progress of that ideal service is the virtual time, in seat-seconds per queue. Each queue
//! has a position in it, which advances by the work of its requests (fair queuing, as in kube-apiserver).
//!
//! Every call takes the current time and first frees the seats whose time has ended. Requests that leave a queue are
//! returned by [`QueueSet::take_granted`].

mod overtake;
mod queue;
mod slab;

use super::demand::Demand;
use super::shuffle::{self, HAND_MAX};
use super::work::Work;
use slab::Slab;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

pub use queue::Queue;
pub use slab::Key;

/// Estimated time until the response of a request. The position of its queue is corrected when the real time is known.
const RESPONSE_TIME: Duration = Duration::from_millis(3);

/// Idle queues that are kept in memory.
const IDLE_QUEUES_MAX: usize = 32;

/// The treatment of requests for which no seat is free.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    /// Seats are counted, but not limited.
    Exempt,
    /// The requests are rejected.
    Reject,
    /// The requests wait in queues.
    Queue {
        queues: u32,
        /// Number of candidate queues of a flow.
        hand: usize,
        /// Waiting requests per queue.
        length_max: usize,
    },
}

/// The reason why a request is rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rejection {
    /// No seat is free, and the level has no queues.
    ConcurrencyLimit,
    /// The queue is full.
    QueueFull,
    /// The request has waited too long.
    TimeOut,
}

/// A waiting or running request.
#[derive(Debug)]
pub struct Request<T> {
    /// The queue that the request came from; `None` in levels without queues, or if it has overtaken them.
    pub queue: Option<u32>,
    pub work: Work,
    pub arrived: Duration,
    /// `None` while the request waits.
    pub started: Option<Duration>,
    pub info: T,
    /// The virtual time of the arrival.
    arrival: f64,
    /// The response is complete; only the final seats are still occupied.
    has_responded: bool,
    has_overtaken: bool,
    /// The time at which the seats are freed, if it is known.
    end: Option<Duration>,
}

/// Totals since the start.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Totals {
    pub dispatched: u64,
    pub rejected: u64,
    /// Requests that left their queue because of a timeout or because their client disconnected.
    pub cancelled: u64,
}

/// The requests of a priority level. `T` is the information that the caller keeps for each.
#[derive(Debug)]
pub struct QueueSet<T> {
    mode: Mode,
    seats_max: u32,
    requests: Slab<Request<T>>,
    /// All queues that have requests or occupied seats, and some idle ones.
    queues: BTreeMap<u32, Queue>,
    /// The number of queues that have waiting or running requests.
    active_queues: usize,
    ends: BTreeSet<(Duration, Key)>,
    now: Duration,
    virtual_time: f64,
    /// The queue whose request ran last; the search for the next one begins after it.
    last_queue: u32,
    arrivals: usize,
    waiting: usize,
    waiting_seats: u32,
    running: usize,
    seats: u32,
    /// The part of `seats` whose requests have overtaken the queues.
    overtaking_seats: u32,
    granted: Vec<Key>,
    demand: Demand,
    totals: Totals,
}

impl<T> QueueSet<T> {
    pub fn new(now: Duration, mode: Mode, seats_max: u32) -> Self {
        let mut demand = Demand::default();
        demand.take(now);
        Self {
            mode,
            seats_max,
            requests: Slab::default(),
            queues: BTreeMap::new(),
            active_queues: 0,
            ends: BTreeSet::new(),
            now,
            virtual_time: 0.0,
            last_queue: 0,
            arrivals: 0,
            waiting: 0,
            waiting_seats: 0,
            running: 0,
            seats: 0,
            overtaking_seats: 0,
            granted: Vec::new(),
            demand,
            totals: Totals::default(),
        }
    }

    /// Changes the settings. Requests that already wait keep their queue.
    pub fn configure(&mut self, now: Duration, mode: Mode, seats_max: u32) {
        self.advance(now);
        (self.mode, self.seats_max) = (mode, seats_max);
        self.dispatch();
    }

    /// Adds a request. It runs at once if [`Self::is_waiting`] returns false. `hash` identifies its flow.
    ///
    /// # Errors
    /// No seat is free, and the request cannot wait.
    pub fn start(&mut self, now: Duration, hash: u64, work: Work, info: T) -> Result<Key, Rejection> {
        self.advance(now);
        let queue = match self.mode {
            Mode::Exempt => None,
            Mode::Reject if self.has_seats(work.width()) => None,
            Mode::Reject => return Err(self.reject(Rejection::ConcurrencyLimit)),
            Mode::Queue { queues, hand, length_max } => {
                let queue = self.choose(hash, queues, hand);
                if self.is_busy() && self.queue_length(queue) >= length_max {
                    return Err(self.reject(Rejection::QueueFull));
                }
                Some(queue)
            }
        };
        let arrival = self.virtual_time;
        let key = self.requests.insert(self.new_request(now, queue, work, info));
        match queue {
            Some(queue) if !self.runs_at_once(work.width()) => {
                self.change_queue(queue, |queue| queue.push(key, arrival, work.seat_seconds(RESPONSE_TIME)));
                self.waiting += 1;
                self.waiting_seats += work.width();
                self.dispatch();
            }
            _ => self.run(key),
        }
        self.measure();
        Ok(key)
    }

    /// Removes a request: the client has its response, or no longer waits for it.
    pub fn finish(&mut self, now: Duration, key: Key) {
        self.advance(now);
        let Some(request) = self.requests.get(key) else { return };
        match request.started {
            None => self.cancel(key),
            Some(_) if !request.has_responded => self.respond(key),
            Some(_) => {}
        }
        self.dispatch();
        self.measure();
    }

    /// Frees the seats of a running request at this time if it has not finished by then.
    pub fn end_by(&mut self, key: Key, end: Duration) {
        if let Some(request) =
            self.requests.get_mut(key).filter(|request| request.started.is_some() && request.end.is_none())
        {
            request.end = Some(end);
            self.ends.insert((end, key));
        }
    }

    /// Frees the seats whose time has ended, and lets waiting requests run.
    pub fn advance(&mut self, now: Duration) {
        while let Some((end, key)) = self.ends.first().copied().filter(|(end, _)| *end <= now) {
            self.ends.pop_first();
            self.pass_time(end);
            let has_responded = self.requests.get(key).is_some_and(|request| request.has_responded);
            if has_responded {
                self.free(key)
            } else {
                self.respond(key)
            }
            self.dispatch();
            self.measure();
        }
        self.pass_time(now);
    }

    /// The time at which [`Self::advance`] must be called because requests wait for seats that will be free then.
    pub fn next_end(&self) -> Option<Duration> {
        self.ends.first().map(|(end, _)| *end).filter(|_| self.waiting > 0)
    }

    /// The requests that left a queue and run since the last call.
    pub fn take_granted(&mut self) -> Vec<Key> {
        std::mem::take(&mut self.granted)
    }

    /// Checks if a request of this flow could run or wait now.
    ///
    /// # Errors
    /// It would be rejected.
    pub fn check(&mut self, now: Duration, hash: u64) -> Result<(), Rejection> {
        self.advance(now);
        match self.mode {
            Mode::Reject if !self.has_seats(1) => Err(self.reject(Rejection::ConcurrencyLimit)),
            Mode::Queue { queues, hand, length_max } if self.is_busy() => {
                let is_full = |queue: &u32| self.queue_length(*queue) >= length_max;
                match Hand::new(hash, queues, hand).iter().all(is_full) {
                    true => Err(self.reject(Rejection::QueueFull)),
                    false => Ok(()),
                }
            }
            _ => Ok(()),
        }
    }

    pub fn is_waiting(&self, key: Key) -> bool {
        self.requests.get(key).is_some_and(|request| request.started.is_none())
    }

    /// Number of requests in the queue of this one.
    pub fn queue_length_of(&self, key: Key) -> usize {
        self.requests.get(key).and_then(|request| request.queue).map_or(0, |queue| self.queue_length(queue))
    }

    /// True if the level has no requests.
    pub fn is_idle(&self) -> bool {
        self.waiting == 0 && self.running == 0
    }

    pub fn get(&self, key: Key) -> Option<&Request<T>> {
        self.requests.get(key)
    }

    pub fn info_mut(&mut self, key: Key) -> Option<&mut T> {
        self.requests.get_mut(key).map(|request| &mut request.info)
    }

    /// The demand for seats, with the time since its last reset.
    pub fn demand_mut(&mut self) -> &mut Demand {
        &mut self.demand
    }

    /// All waiting and running requests, and those that still occupy seats after their response.
    pub fn requests(&self) -> impl Iterator<Item = (Key, &Request<T>)> {
        self.requests.iter()
    }

    /// The queues in memory. All others are empty.
    pub fn queues(&self) -> impl Iterator<Item = (u32, &Queue)> {
        self.queues.iter().map(|(index, queue)| (*index, queue))
    }

    pub fn mode(&self) -> Mode {
        self.mode
    }

    /// Numbers of waiting and of running requests.
    pub fn counts(&self) -> (usize, usize) {
        (self.waiting, self.running)
    }

    /// Occupied seats.
    pub fn seats(&self) -> u32 {
        self.seats
    }

    pub fn totals(&self) -> Totals {
        self.totals
    }

    fn new_request(&self, arrived: Duration, queue: Option<u32>, work: Work, info: T) -> Request<T> {
        let arrival = self.virtual_time;
        Request {
            queue,
            work,
            arrived,
            started: None,
            info,
            arrival,
            has_responded: false,
            has_overtaken: false,
            end: None,
        }
    }

    fn runs_at_once(&self, width: u32) -> bool {
        !self.is_busy() && self.has_seats(width)
    }

    fn reject(&mut self, rejection: Rejection) -> Rejection {
        self.totals.rejected += 1;
        rejection
    }

    /// True if all seats are occupied, or the free ones are too few for the next waiting request. kube-apiserver limits the length of its
    /// queues only in the first case.
    fn is_busy(&self) -> bool {
        self.waiting > 0 || self.seats >= self.seats_max
    }

    /// True if a request can run now. One that is wider than the whole level runs alone.
    fn has_seats(&self, width: u32) -> bool {
        if width > self.seats_max { self.running == 0 } else { self.seats + width <= self.seats_max }
    }

    /// The candidate queue with the least waiting work.
    fn choose(&mut self, hash: u64, queues: u32, hand: usize) -> u32 {
        if self.waiting == 0 {
            return shuffle::first(hash, queues);
        }
        let hand = Hand::new(hash, queues, hand);
        // Begins with another candidate each time, because many queues are equally empty.
        let first = self.arrivals % hand.len();
        self.arrivals = self.arrivals.wrapping_add(1);
        let (before, after) = hand.split_at(first);
        let work = |queue: &u32| self.queues.get(queue).map_or(0.0, Queue::waiting_work);
        let candidates = after.iter().chain(before).copied();
        candidates.min_by(|one, other| work(one).total_cmp(&work(other))).unwrap_or_default()
    }

    fn queue_length(&self, queue: u32) -> usize {
        self.queues.get(&queue).map_or(0, Queue::len)
    }

    /// Lets waiting requests run while seats are free.
    fn dispatch(&mut self) {
        while self.waiting > 0 && self.seats < self.seats_max {
            let Some((index, key)) = self.next_request() else { return };
            let width = self.requests.get(key).map_or(0, |request| request.work.width());
            if !self.has_seats(width) {
                return;
            }
            self.waiting -= 1;
            self.waiting_seats -= width;
            self.run(key);
            self.keep_up(index);
            self.granted.push(key);
        }
    }

    /// The request that would end first, and its queue. The queues take turns if several would end at the same time.
    fn next_request(&self) -> Option<(u32, Key)> {
        let behind = self.queues.range(self.last_queue.saturating_add(1)..);
        let queues = behind.chain(self.queues.range(..=self.last_queue));
        let heads = queues.filter_map(|(index, queue)| queue.head().map(|(key, end)| (end, *index, key)));
        heads.min_by(|one, other| one.0.total_cmp(&other.0)).map(|(_, index, key)| (index, key))
    }

    fn run(&mut self, key: Key) {
        let (now, seats_max) = (self.now, self.seats_max);
        let Some(request) = self.requests.get_mut(key) else { return };
        request.started = Some(now);
        if self.mode != Mode::Exempt {
            request.work = request.work.narrowed(seats_max);
        }
        let (work, queue, arrival) = (request.work, request.queue, request.arrival);
        self.running += 1;
        self.seats += work.width();
        if request.has_overtaken {
            self.overtaking_seats += work.width();
        }
        self.totals.dispatched += 1;
        if let Some(index) = queue {
            self.last_queue = index;
            self.change_queue(index, |queue| queue.run(key, arrival, &work, RESPONSE_TIME));
        }
    }

    /// Removes a waiting request.
    fn cancel(&mut self, key: Key) {
        let Some(request) = self.requests.remove(key) else { return };
        self.waiting -= 1;
        self.waiting_seats -= request.work.width();
        self.totals.cancelled += 1;
        self.totals.rejected += 1;
        if let Some(index) = request.queue {
            self.change_queue(index, |queue| queue.remove(key));
            self.keep_up(index);
        }
    }

    /// Ends the response of a running request. Final seats stay occupied.
    fn respond(&mut self, key: Key) {
        let now = self.now;
        let Some(request) = self.requests.get_mut(key) else { return };
        request.has_responded = true;
        self.running -= 1;
        let (work, queue) = (request.work, request.queue);
        let took = now.saturating_sub(request.started.unwrap_or(now));
        let end = (!work.final_time.is_zero()).then(|| now + work.final_time);
        if let Some(last) = std::mem::replace(&mut request.end, end) {
            self.ends.remove(&(last, key));
        }
        self.ends.extend(end.map(|end| (end, key)));
        if let Some(index) = queue {
            let excess = took.as_secs_f64() - RESPONSE_TIME.as_secs_f64();
            self.change_queue(index, |queue| queue.respond(f64::from(work.seats) * excess));
            self.keep_up(index);
        }
        if end.is_none() {
            self.free(key);
        }
    }

    /// Frees the seats of a request that has responded.
    fn free(&mut self, key: Key) {
        let Some(request) = self.requests.remove(key) else { return };
        if let Some(end) = request.end {
            self.ends.remove(&(end, key));
        }
        let width = request.work.width();
        self.seats -= width;
        if request.has_overtaken {
            self.overtaking_seats -= width;
        }
        if let Some(index) = request.queue {
            self.change_queue(index, |queue| queue.free(width));
        }
    }

    /// Moves a queue forward to the arrival of its first waiting request, so that it cannot save up time.
    fn keep_up(&mut self, index: u32) {
        let head = self.queues.get(&index).and_then(Queue::head);
        let arrival = head.and_then(|(key, _)| self.requests.get(key)).map(|request| request.arrival);
        if let (Some(arrival), Some(queue)) = (arrival, self.queues.get_mut(&index)) {
            queue.move_to(arrival);
        }
    }

    fn change_queue(&mut self, index: u32, change: impl FnOnce(&mut Queue)) {
        let queue = self.queues.entry(index).or_default();
        let was_active = queue.is_active();
        change(queue);
        let is_active = queue.is_active();
        // Some are kept, because requests that never wait would otherwise create and remove their queue each time.
        if !is_active && queue.seats() == 0 && self.queues.len() > IDLE_QUEUES_MAX {
            self.queues.remove(&index);
        }
        self.active_queues = self.active_queues + usize::from(is_active) - usize::from(was_active);
    }

    fn pass_time(&mut self, now: Duration) {
        let seconds = now.saturating_sub(self.now).as_secs_f64();
        if self.active_queues > 0 {
            let seats = (self.seats + self.waiting_seats).min(self.seats_max);
            self.virtual_time += seconds * f64::from(seats) / self.active_queues as f64;
        }
        self.now = self.now.max(now);
    }

    fn measure(&mut self) {
        self.demand.set(self.now, f64::from(self.seats + self.waiting_seats));
    }
}

/// The candidate queues of a flow.
struct Hand {
    queues: [u32; HAND_MAX],
    len: usize,
}

impl Hand {
    fn new(hash: u64, queues: u32, hand: usize) -> Self {
        let mut dealt = Self { queues: [0; HAND_MAX], len: hand.min(queues as usize).clamp(1, HAND_MAX) };
        shuffle::deal(hash, queues, &mut dealt.queues[..dealt.len]);
        dealt
    }
}

impl std::ops::Deref for Hand {
    type Target = [u32];

    fn deref(&self) -> &[u32] {
        &self.queues[..self.len]
    }
}

#[cfg(test)]
mod tests;
