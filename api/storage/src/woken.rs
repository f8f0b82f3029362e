//! Polls a future only after it has woken its task.
//!
//! A task polls all its futures whenever one of them wakes it. A watch would thus lock the shared shutdown token and register its
//! timer again for every event.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};

/// A future that is polled much more often than it makes progress.
pub struct WhenWoken<F> {
    future: Pin<Box<F>>,
    /// The waker that the future has registered; `None` unless its latest poll was pending.
    waker: Option<Arc<FlagWaker>>,
}

struct FlagWaker {
    is_woken: AtomicBool,
    task: Waker,
}

impl<F> WhenWoken<F> {
    pub fn new(future: F) -> Self {
        Self { future: Box::pin(future), waker: None }
    }

    /// The inner future. The next poll reaches it, because the caller may change it.
    pub fn inner_mut(&mut self) -> Pin<&mut F> {
        self.waker = None;
        self.future.as_mut()
    }
}

impl<F: Future> Future for WhenWoken<F> {
    type Output = F::Output;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<F::Output> {
        if let Some(waker) = &self.waker
            && !waker.is_woken.load(Ordering::Acquire)
            && waker.task.will_wake(cx.waker())
        {
            return Poll::Pending;
        }
        let waker = Arc::new(FlagWaker { is_woken: AtomicBool::new(false), task: cx.waker().clone() });
        let outcome = self.future.as_mut().poll(&mut Context::from_waker(&Arc::clone(&waker).into()));
        self.waker = outcome.is_pending().then_some(waker);
        outcome
    }
}

impl Wake for FlagWaker {
    fn wake(self: Arc<Self>) {
        self.is_woken.store(true, Ordering::Release);
        self.task.wake_by_ref();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::cell::RefCell;

    #[test]
    fn the_future_is_polled_again_only_after_a_wakeup_a_change_or_a_move_to_another_task() {
        let registered = RefCell::new(Vec::new());
        let mut future = WhenWoken::new(std::future::poll_fn(|cx| {
            registered.borrow_mut().push(cx.waker().clone());
            Poll::<()>::Pending
        }));
        let tasks = [(); 2].map(|()| Arc::new(FlagWaker { is_woken: false.into(), task: Waker::noop().clone() }));
        let wakers = tasks.clone().map(Waker::from);
        let polls_after = |future: &mut WhenWoken<_>, task: usize| {
            assert!(Pin::new(future).poll(&mut Context::from_waker(&wakers[task])).is_pending());
            registered.borrow().len()
        };
        assert_eq!([0, 0, 1, 1].map(|task| polls_after(&mut future, task)), [1, 1, 2, 2]);

        registered.borrow()[1].wake_by_ref();
        assert_eq!(tasks.map(|task| task.is_woken.load(Ordering::Acquire)), [false, true]);
        assert_eq!([1, 1].map(|task| polls_after(&mut future, task)), [3, 3]);

        future.inner_mut();
        assert_eq!(polls_after(&mut future, 1), 4);
    }
}
