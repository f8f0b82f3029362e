//! Lets a round of consensus wait briefly for the clients of the previous round.
//!
//! A round is an entry or a read index. It costs much more than a request, and all queued requests share it. Busy clients send their
//! next request as soon as they have a response. Without the wait, the first of them would get a round of their own, and the others
//! would have to wait for its end.

use parking_lot::Mutex;
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout_at};

/// After a round with fewer clients, the next one does not wait. It would save little, and timers are only exact to a millisecond.
/// The simulation has few clients, and must reach the wait too.
const CLIENTS_MIN: usize = if cfg!(simulation) { 3 } else { 16 };
/// Replaces [`CLIENTS_MIN`] for slow clients. They return one by one, so without the wait their rounds would rarely reach that size.
const SLOW_CLIENTS_MIN: usize = if cfg!(simulation) { 3 } else { 8 };
/// A round with this many new requests waits for no further ones.
const ENOUGH_REQUESTS: usize = 256;
/// Replaces [`ENOUGH_REQUESTS`] for slow clients. If a round waited for all of them, the CPU and the disk would work in turn.
const ENOUGH_SLOW_REQUESTS: usize = if cfg!(simulation) { 3 } else { 16 };
/// Time that a round waits for each client. It is short because the wait is wasted if the clients do not return.
const WAIT_PER_CLIENT: Duration = Duration::from_micros(125);
/// Time that a round waits for all clients, at most.
const WAIT_MAX: Duration = Duration::from_millis(10);

/// Counts the clients that have got a response and have not sent another request. Any request counts as that of such a client.
#[derive(Default)]
pub(super) struct ReturningClients {
    /// True if the clients compute for long between their requests.
    are_slow: bool,
    counts: Mutex<Counts>,
    returned: Notify,
}

#[derive(Default)]
struct Counts {
    /// Clients that have not returned yet.
    expected: usize,
    /// Requests since the last wait ended.
    arrived: usize,
    deadline: Option<Instant>,
}

impl ReturningClients {
    pub(super) fn new(are_slow: bool) -> Self {
        Self { are_slow, ..Self::default() }
    }

    /// Records the end of a round. Must be called before its clients get their responses.
    pub(super) fn expect(&self, clients: usize) {
        let clients_min = if self.are_slow { SLOW_CLIENTS_MIN } else { CLIENTS_MIN };
        if clients >= clients_min {
            let wait = WAIT_MAX.min(WAIT_PER_CLIENT * clients.min(ENOUGH_REQUESTS) as u32);
            let mut counts = self.counts.lock();
            counts.expected = counts.expected.max(clients);
            counts.deadline = counts.deadline.max(Some(Instant::now() + wait));
        }
    }

    /// Counts a request. Must be called after it was queued, so that the round that this wakes finds it.
    pub(super) fn arrive(&self) {
        let mut counts = self.counts.lock();
        let was_enough = self.is_enough(&counts);
        counts.expected = counts.expected.saturating_sub(1);
        counts.arrived += 1;
        if !was_enough && self.is_enough(&counts) {
            drop(counts);
            self.returned.notify_waiters();
        }
    }

    /// Waits until the next round should begin.
    pub(super) async fn wait(&self) {
        let returned = self.returned.notified();
        let deadline = {
            let counts = self.counts.lock();
            counts.deadline.filter(|deadline| !self.is_enough(&counts) && Instant::now() < *deadline)
        };
        if let Some(deadline) = deadline {
            // A timeout is normal: a client may have no further request.
            let _ = timeout_at(deadline, returned).await;
        }
        *self.counts.lock() = Counts::default();
    }

    fn is_enough(&self, counts: &Counts) -> bool {
        counts.expected == 0 || counts.arrived >= if self.are_slow { ENOUGH_SLOW_REQUESTS } else { ENOUGH_REQUESTS }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The wait of the next round, if `returning` of its predecessor's `clients` send a request after a millisecond.
    async fn wait_after(are_slow: bool, clients: usize, returning: usize) -> Duration {
        let (counter, started) = (ReturningClients::new(are_slow), Instant::now());
        counter.expect(clients);
        let round = async {
            counter.wait().await;
            started.elapsed()
        };
        let requests = async {
            tokio::time::sleep_until(started + Duration::from_millis(1)).await;
            (0..returning).for_each(|_| counter.arrive());
        };
        futures::join!(round, requests).0
    }

    #[tokio::test(start_paused = true)]
    async fn a_round_waits_until_the_clients_have_returned_or_their_time_is_over() {
        let cases = [
            (CLIENTS_MIN - 1, 0, 0),
            (32, 32, 1),
            (32, 31, 4),
            (1_000, ENOUGH_REQUESTS, 1),
            (1_000, ENOUGH_REQUESTS - 1, 10),
        ];
        for (clients, returning, milliseconds) in cases {
            let waited = wait_after(false, clients, returning).await;
            assert_eq!(waited, Duration::from_millis(milliseconds), "{returning} of {clients} clients");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_round_waits_for_only_a_few_slow_clients() {
        assert_eq!(wait_after(true, 64, ENOUGH_SLOW_REQUESTS).await, Duration::from_millis(1));
        assert_eq!(wait_after(true, 64, ENOUGH_SLOW_REQUESTS - 1).await, 64 * WAIT_PER_CLIENT);
    }

    #[tokio::test(start_paused = true)]
    async fn slow_clients_are_awaited_after_smaller_rounds() {
        assert_eq!(wait_after(true, 8, 0).await, 8 * WAIT_PER_CLIENT);
        assert_eq!(wait_after(true, 7, 0).await, Duration::ZERO);
        assert_eq!(wait_after(false, 8, 0).await, Duration::ZERO);
    }

    #[tokio::test(start_paused = true)]
    async fn clients_that_did_not_return_delay_only_one_round() {
        let (counter, started) = (ReturningClients::default(), Instant::now());
        counter.expect(1_000);
        counter.arrive();
        counter.wait().await;
        counter.arrive();
        counter.wait().await;
        assert_eq!(started.elapsed(), WAIT_MAX);
    }
}
