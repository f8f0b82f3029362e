//! Divides the memory of a watch event among the responses that have not yet sent it.
//!
//! If it counted in full for each, one large object with many watchers would make the server close their connections.

use crate::http::body::Kept;
use bytes::Bytes;
use parking_lot::Mutex;
use std::collections::BTreeMap;

/// Shorter frames count in full.
const DIVIDED_BYTES_MIN: usize = 16 * 1024;

/// Address and length of a frame.
type Buffer = (usize, usize);

/// The number of [`Share`]s of each buffer.
static SHARES: Mutex<BTreeMap<Buffer, usize>> = Mutex::new(BTreeMap::new());

/// One response's part of a frame. It keeps the frame, so that no other one gets its address.
pub(crate) struct Share(Bytes);

impl Share {
    /// `None` if the frame counts in full, because it is short or has no other owner.
    pub(crate) fn of(frame: &Bytes) -> Option<Self> {
        if frame.len() < DIVIDED_BYTES_MIN || frame.is_unique() {
            return None;
        }
        let share = Self(frame.clone());
        *SHARES.lock().entry(share.buffer()).or_default() += 1;
        Some(share)
    }

    fn buffer(&self) -> Buffer {
        (self.0.as_ptr().addr(), self.0.len())
    }
}

impl Kept for Share {
    fn kept_bytes(&self) -> usize {
        self.0.len() / SHARES.lock()[&self.buffer()]
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        let mut shares = SHARES.lock();
        match shares.get_mut(&self.buffer()) {
            Some(count @ 2..) => *count -= 1,
            _ => drop(shares.remove(&self.buffer())),
        }
    }
}
