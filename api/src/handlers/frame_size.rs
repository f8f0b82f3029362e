//! The size of the frames in which a list is sent.
//!
//! Large frames need fewer system calls and wakeups. But a list whose client reads slowly keeps two of them in memory, so only a few
//! lists at a time get them.

use tokio::sync::{Semaphore, SemaphorePermit};

/// Size of a frame. A smaller list is sent as a whole with its length.
pub(super) const FRAME_BYTES: usize = 64 * 1024;
const LARGE_FRAME_BYTES: usize = 256 * 1024;
/// Capacity of a buffer beyond the size of its frame. It grows, and is copied, only if its last item is larger.
const EXCESS_BYTES: usize = 16 * 1024;
/// Shorter lists get no large frames.
const LARGE_LIST_BYTES_MIN: usize = 4 * LARGE_FRAME_BYTES;
/// Lists that are sent in large frames at the same time; further ones get small frames.
const LARGE_LISTS_MAX: usize = 16;

static LARGE_LISTS: Semaphore = Semaphore::const_new(LARGE_LISTS_MAX);

pub(super) struct FrameSize {
    large: Option<SemaphorePermit<'static>>,
}

impl FrameSize {
    pub(super) fn for_list(list_bytes: usize) -> Self {
        Self { large: if list_bytes < LARGE_LIST_BYTES_MIN { None } else { LARGE_LISTS.try_acquire().ok() } }
    }

    /// Length at which a frame is complete.
    pub(super) fn bytes(&self) -> usize {
        if self.large.is_some() { LARGE_FRAME_BYTES } else { FRAME_BYTES }
    }

    pub(super) fn capacity_bytes(&self) -> usize {
        self.bytes() + EXCESS_BYTES
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_few_long_lists_get_large_frames() {
        assert_eq!(FrameSize::for_list(LARGE_LIST_BYTES_MIN - 1).bytes(), FRAME_BYTES);
        let sizes: Vec<_> = (0..100).map(|_| FrameSize::for_list(LARGE_LIST_BYTES_MIN)).collect();
        assert!(sizes.iter().filter(|size| size.bytes() > FRAME_BYTES).count() <= LARGE_LISTS_MAX);
    }
}
