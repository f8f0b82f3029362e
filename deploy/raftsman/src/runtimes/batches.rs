//! Makes a busy thread work in batches.
//!
//! Each watch event and each response would wake its thread, which takes system calls and a context switch, and starts with cold
//! CPU caches. A thread that runs out of work twice in a short time therefore pauses, and then handles everything that has
//! arrived. A thread that was idle reacts at once, and one with a backlog never pauses.
//!
//! While work arrives during every pause, tokio checks timers and sockets only once in 61 polls of tasks.

use std::cell::Cell;
use std::time::{Duration, Instant};

/// Length of a pause, and so the delay that it adds to an event or a response.
const PAUSE: Duration = Duration::from_millis(4);

thread_local! {
    /// Time when this thread last began to wait for work.
    static PARKED_AT: Cell<Option<Instant>> = const { Cell::new(None) };
    static MAY_PAUSE: Cell<bool> = const { Cell::new(true) };
}

/// Switches the pauses of the current thread off. It is for work that waits for one response after another.
pub(crate) fn never_pause() {
    MAY_PAUSE.set(false);
}

/// The hook for `on_thread_park`. tokio considers the thread awake meanwhile, so other threads only queue its tasks.
pub(super) fn pause_if_busy() {
    if needs_pause(Instant::now()) {
        std::thread::sleep(PAUSE);
    }
    PARKED_AT.set(Some(Instant::now()));
}

fn needs_pause(now: Instant) -> bool {
    MAY_PAUSE.get() && PARKED_AT.get().is_some_and(|at| now.duration_since(at) < PAUSE)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_thread_pauses_only_if_it_runs_out_of_work_again_soon() {
        assert!(!needs_pause(Instant::now()));
        pause_if_busy();
        let parked = PARKED_AT.get().unwrap();
        assert!(needs_pause(parked + PAUSE / 2));
        assert!(!needs_pause(parked + PAUSE));
        never_pause();
        assert!(!needs_pause(parked + PAUSE / 2));
    }
}
