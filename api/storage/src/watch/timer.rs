//! Timer for bookmarks and the timeout of a watch.

use crate::woken::WhenWoken;
use rand::RngExt;
use std::future::Future;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::time::{Instant, Sleep, sleep_until};

/// Longest time between bookmarks; `defaultBookmarkFrequency` of kube-apiserver.
const BOOKMARK_SECONDS_MAX: f64 = 60.0;
/// Bookmarks are sent up to this much earlier, at random, so that those of many watches are spread.
const BOOKMARK_SPREAD_SECONDS: f64 = 10.0;

pub(crate) struct Timer {
    sleep: WhenWoken<Sleep>,
    bookmarks: bool,
    end: Option<Instant>,
}

/// Result of [`Timer::poll`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Due {
    Nothing,
    Bookmark,
    End,
}

impl Timer {
    /// `None` if the watch has neither bookmarks nor a timeout.
    pub(crate) fn new(bookmarks: bool, timeout: Option<Duration>) -> Option<Self> {
        if !bookmarks && timeout.is_none() {
            return None;
        }
        // A timeout beyond the range of the clock never expires.
        let end = timeout.and_then(|timeout| Instant::now().checked_add(timeout));
        Some(Self { sleep: WhenWoken::new(sleep_until(next(bookmarks, end))), bookmarks, end })
    }

    pub(crate) fn bookmarks(&self) -> bool {
        self.bookmarks
    }

    /// Returns the event that is due, or registers the waker.
    pub(crate) fn poll(&mut self, context: &mut Context<'_>) -> Due {
        while let Poll::Ready(()) = Pin::new(&mut self.sleep).poll(context) {
            let sleep = self.sleep.inner_mut();
            if self.end.is_some_and(|end| Instant::now() >= end) {
                return Due::End;
            }
            sleep.reset(next(self.bookmarks, self.end));
            if self.bookmarks {
                // Registers the waker for the next deadline.
                let _ = Pin::new(&mut self.sleep).poll(context);
                return Due::Bookmark;
            }
        }
        Due::Nothing
    }
}

fn next(bookmarks: bool, end: Option<Instant>) -> Instant {
    let far = Duration::from_secs(24 * 3600);
    let seconds = BOOKMARK_SECONDS_MAX - rand::rng().random_range(0.0..BOOKMARK_SPREAD_SECONDS);
    let bookmark = Instant::now() + if bookmarks { Duration::from_secs_f64(seconds) } else { far };
    end.map_or(bookmark, |end| end.min(bookmark))
}
