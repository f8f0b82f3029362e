//! Lets clients that occupy few seats overtake the queues of a full priority level. kube-apiserver has no such rule.
//!
//! Fair queuing only divides the seats that become free. It does not help while one client holds all of them with slow requests, or
//! fills all queues under many names.
//!
//! An overtaking request runs at once, so the level can exceed its seats by a tenth. Waiting requests run only when the level is below its
//! limit again, and therefore always have nine tenths of the seats.

use super::{Key, Mode, QueueSet, Request};
use crate::flowcontrol::work::Work;
use std::time::Duration;

/// All overtaking requests together occupy at most the level's seats divided by this.
const OVERTAKING_SEATS_DIVISOR: u32 = 10;
/// A client may overtake if it then occupies at most the level's seats divided by this.
const CLIENT_SEATS_DIVISOR: u32 = 20;

impl<T> QueueSet<T> {
    /// The work to pass to [`Self::overtake`]; `None` if the request need not wait, or may not overtake. `is_same_client` selects the
    /// other requests of its client.
    pub fn overtaking_work(&self, work: Work, is_same_client: impl Fn(&T) -> bool) -> Option<Work> {
        // With a single queue, the administrator has asked for the order of arrival.
        let is_fair = matches!(self.mode, Mode::Queue { queues: 2.., .. });
        let allowed = self.seats_max / CLIENT_SEATS_DIVISOR;
        if self.runs_at_once(work.width()) || !is_fair || allowed == 0 {
            return None;
        }
        // Other clients can raise the estimate of a request with their objects and watches.
        let work = Work { seats: work.seats.min(allowed), ..work.narrowed(allowed) };
        if self.overtaking_seats + work.width() > self.seats_max / OVERTAKING_SEATS_DIVISOR {
            return None;
        }
        let mut own = self.requests().filter(|(_, request)| request.started.is_some() && is_same_client(&request.info));
        own.try_fold(allowed - work.width(), |left, (_, request)| left.checked_sub(request.work.width()))?;
        Some(work)
    }

    /// Adds a request that runs at once.
    pub fn overtake(&mut self, now: Duration, work: Work, info: T) -> Key {
        self.advance(now);
        let request = Request { has_overtaken: true, ..self.new_request(now, None, work, info) };
        let key = self.requests.insert(request);
        self.run(key);
        self.measure();
        key
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: Duration = Duration::ZERO;
    const BUSY_CLIENT: u32 = 0;

    /// A level whose 40 seats are all occupied by one client, and the requests of that client.
    fn full(mode: Mode) -> (QueueSet<u32>, Vec<Key>) {
        let mut set = QueueSet::new(NOW, mode, 40);
        assert_eq!(overtake(&mut set, 1, Work::of(1)), None, "seats are free");
        let keys = (0..40).map(|_| set.start(NOW, 0, Work::of(1), BUSY_CLIENT).unwrap()).collect();
        (set, keys)
    }

    fn queues(queues: u32) -> Mode {
        Mode::Queue { queues, hand: 1, length_max: 50 }
    }

    fn overtake(set: &mut QueueSet<u32>, client: u32, work: Work) -> Option<Key> {
        set.overtaking_work(work, |other| *other == client).map(|work| set.overtake(NOW, work, client))
    }

    #[test]
    fn overtaking_is_limited_per_client_and_in_total() {
        let (mut set, _) = full(queues(8));
        let table = [
            (BUSY_CLIENT, 1, false),
            (1, 1, true),
            (1, 2, false),
            (1, 1, true),
            (1, 1, false),
            (2, 10, true),
            (3, 1, false),
        ];
        for (client, seats, may) in table {
            assert_eq!(
                overtake(&mut set, client, Work::of(seats)).is_some(),
                may,
                "client {client} with {seats} seats"
            );
        }
    }

    #[test]
    fn levels_without_fair_queuing_allow_no_overtaking() {
        for mode in [Mode::Reject, Mode::Exempt, queues(1)] {
            assert_eq!(overtake(&mut full(mode).0, 1, Work::of(1)), None, "{mode:?}");
        }
    }

    #[test]
    fn final_seats_count_until_they_are_freed() {
        let (mut set, _) = full(queues(8));
        let write = Work { seats: 1, final_seats: 2, final_time: Duration::from_millis(5) };
        for client in [1, 2] {
            let key = overtake(&mut set, client, write).unwrap();
            set.finish(NOW, key);
        }
        assert_eq!(overtake(&mut set, 3, Work::of(1)), None);
        set.advance(write.final_time);
        assert!(overtake(&mut set, 1, write).is_some());
    }

    #[test]
    fn overtaking_clients_cannot_starve_the_queues() {
        let (mut set, running) = full(queues(8));
        let waiting = set.start(NOW, 0, Work::of(10), BUSY_CLIENT).unwrap();
        for (client, key) in (1..).zip(&running[..4 + 10]) {
            assert!(set.is_waiting(waiting));
            overtake(&mut set, client, Work::of(1));
            set.finish(NOW, *key);
        }
        assert_eq!(set.take_granted(), [waiting]);
    }
}
