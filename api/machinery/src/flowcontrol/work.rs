//! Estimates how much of a server's capacity a request needs, with the values of kube-apiserver.

use std::time::Duration;

/// Maximum number of seats of one request. kube-apiserver gives up to 100 to a list that reads from etcd, to limit its memory. Here
/// such lists have their own limit.
pub const SEATS_MAX: u32 = 10;
/// Length of the objects that a list can process for one seat.
const BYTES_PER_SEAT: u64 = 100_000;
/// Watches that a write can notify for one seat.
const WATCHES_PER_SEAT: u32 = 10;
/// Time that the notification of [`WATCHES_PER_SEAT`] watches takes.
const NOTIFICATION_TIME: Duration = Duration::from_millis(5);
/// Maximum number of watches that count for a write, which limits its final work to 2.5 seat-seconds. kube-apiserver has no limit,
/// so one user's watches can make each write of a kubelet or controller fill its priority level for seconds.
const COUNTED_WATCHES_MAX: u32 = 5_000;
/// The part of a level's nominal seats that one request can get.
const LEVEL_PART: f64 = 0.15;

/// The seats of a request: while it runs, and for some time after its response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Work {
    pub seats: u32,
    pub final_seats: u32,
    /// The time for which the final seats stay occupied after the response, for example by the events of a write.
    pub final_time: Duration,
}

impl Default for Work {
    fn default() -> Self {
        Self::of(1)
    }
}

impl Work {
    /// A request that frees its seats with its response.
    pub const fn of(seats: u32) -> Self {
        Self { seats, final_seats: 0, final_time: Duration::ZERO }
    }

    /// A list that processes objects of this total length.
    pub fn list(bytes: u64, seats_max: u32) -> Self {
        let seats = u32::try_from(bytes.div_ceil(BYTES_PER_SEAT)).unwrap_or(u32::MAX);
        Self::of(seats.clamp(1, seats_max.max(1)))
    }

    /// A write whose event goes to this many watches.
    pub fn write(watches: u32, seats_max: u32) -> Self {
        if watches < WATCHES_PER_SEAT {
            return Self::of(1);
        }
        let final_seats = watches.min(COUNTED_WATCHES_MAX).div_ceil(WATCHES_PER_SEAT);
        Self { seats: 1, final_seats, final_time: NOTIFICATION_TIME }.narrowed(seats_max.max(1))
    }

    /// The seats that the request occupies.
    pub fn width(&self) -> u32 {
        self.seats.max(self.final_seats)
    }

    /// The same work with at most this many final seats, and therefore for a longer time.
    pub fn narrowed(self, final_seats_max: u32) -> Self {
        if self.final_seats <= final_seats_max || final_seats_max == 0 {
            return self;
        }
        let time = self.final_time.mul_f64(f64::from(self.final_seats) / f64::from(final_seats_max));
        Self { final_seats: final_seats_max, final_time: time, ..self }
    }

    /// The work in seat-seconds, if the response takes this long.
    pub fn seat_seconds(&self, response_time: Duration) -> f64 {
        f64::from(self.seats) * response_time.as_secs_f64()
            + f64::from(self.final_seats) * self.final_time.as_secs_f64()
    }
}

/// Maximum number of seats that a request gets in a level with these nominal seats and `hand` candidate queues.
pub fn seats_max(nominal_seats: u32, hand: usize) -> u32 {
    let part = (f64::from(nominal_seats) * LEVEL_PART).ceil() as u32;
    part.min(nominal_seats / (hand as u32).max(1)).clamp(1, SEATS_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    // proves: OP-01
    #[test]
    fn a_list_needs_a_seat_per_100_kilobytes() {
        for (bytes, seats_max, seats) in
            [(0, 10, 1), (100_000, 10, 1), (100_001, 10, 2), (5_000_000, 10, 10), (u64::MAX, 3, 3), (500_000, 0, 1)]
        {
            assert_eq!(Work::list(bytes, seats_max), Work::of(seats), "{bytes} bytes");
        }
    }

    // proves: OP-01
    #[test]
    fn a_write_occupies_seats_while_its_event_is_sent_to_many_watches() {
        let write = |watches| Work::write(watches, 10);
        assert_eq!(write(9), Work::of(1));
        assert_eq!(write(25), Work { seats: 1, final_seats: 3, final_time: Duration::from_millis(5) });
        assert_eq!(write(1000), Work { seats: 1, final_seats: 10, final_time: Duration::from_millis(50) });
        assert_eq!(write(1000).width(), 10);
    }

    #[test]
    fn the_final_seats_of_a_write_end_soon_with_any_number_of_watches() {
        let longest = Work { seats: 1, final_seats: 10, final_time: Duration::from_millis(250) };
        for watches in [5_000, 100_000, u32::MAX] {
            assert_eq!(Work::write(watches, 10), longest, "{watches} watches");
        }
    }

    #[test]
    fn one_request_gets_a_small_part_of_a_level() {
        assert_eq!([seats_max(245, 6), seats_max(49, 6), seats_max(13, 4), seats_max(2, 8)], [10, 8, 2, 1]);
    }
}
