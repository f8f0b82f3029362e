//! Bounds the total memory of the decoded objects that requests keep while they wait for the store. A decoded object can
//! occupy more than ten times its length, so a request of a few bytes can make the server decode tens of megabytes.

use super::{Kind, Registry};
use api_machinery::codec::DECODED_BYTES_MAX;
use api_machinery::status::Status;
use api_storage::Stored;
use serde_json::Value;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// Memory for the decoded objects of all requests in flight: four of the largest. When it is used up, further requests with
/// large objects get a 429, and clients retry after a second.
const BYTES_MAX: usize = 4 * DECODED_BYTES_MAX;
/// Smaller objects are not counted: the limit on requests in flight bounds them.
const COUNTED_BYTES_MIN: usize = 256 * 1024;

/// Counts the memory of decoded objects.
#[derive(Debug, Default)]
pub(crate) struct Memory(Arc<AtomicUsize>);

/// Memory reserved for a request, released on drop.
#[derive(Debug)]
pub(crate) struct Reserved {
    total: Arc<AtomicUsize>,
    bytes: usize,
}

impl Memory {
    /// Reserves memory for a decoded object, or returns a 429.
    pub(crate) fn reserve(&self, bytes: usize) -> Result<Reserved, Status> {
        let bytes = if bytes < COUNTED_BYTES_MIN { 0 } else { bytes };
        let reserved = Reserved { total: Arc::clone(&self.0), bytes };
        if bytes > 0 && self.0.fetch_add(bytes, Ordering::Relaxed) + bytes > BYTES_MAX {
            return Err(Status::too_many_requests("Too many requests, please try again later.", 1));
        }
        Ok(reserved)
    }
}

impl Registry {
    /// Decodes a stored object that a write changes. Reserves memory for it and for its new state, which is about as large.
    ///
    /// # Errors
    /// 429 if the objects of other requests use all of the memory.
    pub(crate) fn decode(&self, kind: &Kind, stored: &Stored) -> Result<(Value, Reserved), Status> {
        self.decode_measured(kind, stored).map(|(object, _, memory)| (object, memory))
    }

    /// As [`Self::decode`]. Also returns the approximate memory in bytes that the object uses.
    pub(crate) fn decode_measured(&self, kind: &Kind, stored: &Stored) -> Result<(Value, usize, Reserved), Status> {
        let (object, bytes) = stored.decode_measured().map_err(|error| kind.status(&error, stored.name()))?;
        // A larger object must not be rejected while no other request is in flight.
        let memory = self.memory.reserve(2 * bytes.min(DECODED_BYTES_MAX))?;
        Ok((object, bytes, memory))
    }
}

impl Drop for Reserved {
    fn drop(&mut self) {
        if self.bytes > 0 {
            self.total.fetch_sub(self.bytes, Ordering::Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_objects_are_rejected_while_others_fill_the_memory_and_small_ones_never() {
        let memory = Memory::default();
        let mut reserved: Vec<Reserved> =
            (0..4).map(|_| memory.reserve(BYTES_MAX / 4).expect("the memory is not full")).collect();
        assert_eq!(memory.reserve(COUNTED_BYTES_MIN).map(drop).expect_err("the memory is full").code, 429);
        assert!(memory.reserve(COUNTED_BYTES_MIN - 1).is_ok());
        reserved.pop();
        assert!(memory.reserve(COUNTED_BYTES_MIN).is_ok());
    }
}
