//! Takes the members of a gang from the queue, out of order.

use super::{InFlight, Queued, SchedulingQueue, Stage};

impl SchedulingQueue {
    /// As [`Self::pop`] for a certain pod, also if it waits for a delay or an event. `None` if it is gated or in flight.
    pub(crate) fn pop_member(&mut self, uid: &str) -> Option<Queued> {
        if matches!(self.pods.get(uid)?.1, Stage::Gated | Stage::InFlight) {
            return None;
        }
        let mut queued = self.take(uid)?;
        queued.attempts += 1;
        self.in_flight.insert(uid.into(), InFlight { since: self.events, is_updated: false });
        self.pods.insert(uid.into(), (queued.clone(), Stage::InFlight));
        Some(queued)
    }
}
