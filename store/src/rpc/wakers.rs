//! Polls only those parts of a connection's task that were woken.
//!
//! The parts wake each other: a request that has a response wakes the socket. With the task's own waker, tokio would schedule the
//! task once more for each of these, and wake another thread to run it.

use futures::task::AtomicWaker;
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};
use std::task::{Context, Poll, Wake, Waker};

/// Times that each part is polled before other tasks run.
const ROUNDS_MAX: usize = 4;
/// Bit of [`Shared::state`] that is set while the task runs, or has been scheduled to continue.
const RUNNING: u8 = 0x80;

/// A part of the task.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Part {
    /// The reasons to end the connection.
    End,
    /// The running requests.
    Requests,
    /// Reading and writing of frames.
    Socket,
}

impl Part {
    /// In the order in which they are polled.
    const ALL: [Self; 3] = [Self::End, Self::Requests, Self::Socket];

    fn bit(self) -> u8 {
        1 << self as u8
    }
}

/// A waker for each part.
pub(super) struct Wakers {
    shared: Arc<Shared>,
    parts: [Waker; Part::ALL.len()],
}

struct Shared {
    /// [`RUNNING`], and the bits of the woken parts. Unless it is 0, the task is running or has been woken.
    state: AtomicU8,
    task: AtomicWaker,
}

struct PartWaker {
    shared: Arc<Shared>,
    part: Part,
}

impl Wake for PartWaker {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        if self.shared.state.fetch_or(self.part.bit(), Ordering::AcqRel) == 0 {
            self.shared.task.wake();
        }
    }
}

impl Wakers {
    /// At first all parts count as woken.
    pub(super) fn new() -> Self {
        let state = AtomicU8::new(Part::ALL.into_iter().map(Part::bit).sum());
        let shared = Arc::new(Shared { state, task: AtomicWaker::new() });
        let parts = Part::ALL.map(|part| Arc::new(PartWaker { shared: Arc::clone(&shared), part }).into());
        Self { shared, parts }
    }

    pub(super) fn of(&self, part: Part) -> &Waker {
        &self.parts[part as usize]
    }

    /// Calls `poll` for the woken parts, each with its own waker. Ready as soon as one of them is.
    pub(super) fn poll<T>(
        &self,
        task: &Context<'_>,
        mut poll: impl FnMut(Part, &mut Context<'_>) -> Poll<T>,
    ) -> Poll<T> {
        let state = &self.shared.state;
        self.shared.task.register(task.waker());
        state.fetch_or(RUNNING, Ordering::AcqRel);
        for _ in 0..ROUNDS_MAX {
            for part in Part::ALL {
                if state.fetch_and(!part.bit(), Ordering::AcqRel) & part.bit() != 0
                    && let Poll::Ready(outcome) = poll(part, &mut Context::from_waker(self.of(part)))
                {
                    return Poll::Ready(outcome);
                }
            }
            if state.compare_exchange(RUNNING, 0, Ordering::AcqRel, Ordering::Acquire).is_ok() {
                return Poll::Pending;
            }
        }
        task.waker().wake_by_ref();
        Poll::Pending
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::atomic::AtomicUsize;

    /// Counts how often it is woken.
    #[derive(Default)]
    struct Task(AtomicUsize);

    impl Wake for Task {
        fn wake(self: Arc<Self>) {
            self.0.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Runs the task once. Returns the polled parts, and the wake-ups of the task so far.
    fn run(task: &Arc<Task>, wakers: &Wakers, each: impl Fn(Part)) -> (Vec<Part>, usize) {
        let mut polled = Vec::new();
        let outcome = wakers.poll(&Context::from_waker(&Arc::clone(task).into()), |part, _| {
            polled.push(part);
            each(part);
            Poll::<()>::Pending
        });
        assert!(outcome.is_pending());
        (polled, task.0.load(Ordering::Relaxed))
    }

    #[test]
    fn a_part_that_another_one_wakes_is_polled_without_waking_the_task() {
        let (task, wakers) = (Arc::default(), Wakers::new());
        assert_eq!(run(&task, &wakers, |_| {}), (Part::ALL.to_vec(), 0));
        wakers.of(Part::Socket).wake_by_ref();
        wakers.of(Part::Socket).wake_by_ref();
        let accept = |part| {
            if part == Part::Socket {
                wakers.of(Part::Requests).wake_by_ref();
            }
        };
        assert_eq!(run(&task, &wakers, accept), (vec![Part::Socket, Part::Requests], 1));
    }

    #[test]
    fn a_part_that_always_has_work_lets_other_tasks_run_and_continues_later() {
        let (task, wakers) = (Arc::default(), Wakers::new());
        let (_, wake_ups) = run(&task, &wakers, |_| wakers.of(Part::Requests).wake_by_ref());
        assert_eq!(wake_ups, 1);
        assert_eq!(run(&task, &wakers, |_| {}), (vec![Part::Requests], 1));
        wakers.of(Part::End).wake_by_ref();
        assert_eq!(run(&task, &wakers, |_| {}), (vec![Part::End], 2));
    }
}
