//! Measures the CPU time that the requests of each client take on the threads that serve requests.
//!
//! Large requests take turns, but a size does not reveal every expensive request. So while a client is over its CPU budget, its small
//! requests take turns, too. They then continue one by one, and other tasks run in between.
//!
//! A server has two instances: one for handlers, by user, and one for filters, by the user or network of the connection.
//!
//! The elapsed time of a poll stands for its CPU time. It is much cheaper to measure, and the thread serves no other request meanwhile.

pub(crate) mod pacer;

use crate::auth::UserInfo;
use crate::auth::user::MASTERS;
use crate::cpu_budget::{CLIENT_PART, CpuBudget};
use crate::http::RequestContext;
use crate::outbound::turns::Turns;
use parking_lot::RwLock;
use std::cell::Cell;
use std::collections::HashMap;
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::Instant;

tokio::task_local! {
    /// `None` if the request is not measured.
    static REQUEST: Option<Request>;
}

#[derive(Debug)]
pub(crate) struct CpuUse {
    /// Time of each poll that is not charged.
    free_per_poll: Duration,
    /// By [`UserInfo::owner`]. Recovered budgets are removed when a user is added.
    budgets: RwLock<HashMap<String, CpuBudget>>,
    /// Seats and the limits of connections bound these queues.
    turns: Turns<1, { usize::MAX }>,
    /// The queues of [`pacer`]. They are separate, because an unread body can block them.
    response_turns: Turns<1, { usize::MAX }>,
}

struct Request {
    cpu_use: Arc<CpuUse>,
    user: Arc<UserInfo>,
    /// CPU time of the current poll within [`uncharged`].
    uncharged: Cell<Duration>,
    /// True if the current poll has got a turn.
    has_turn: Cell<bool>,
}

impl CpuUse {
    pub(crate) fn new(free_per_poll: Duration) -> Self {
        Self { free_per_poll, budgets: RwLock::default(), turns: Turns::default(), response_turns: Turns::default() }
    }

    /// Charges the polls of `work` to the user of the request. The clients in this process are exempt.
    pub(crate) fn measure<F: Future>(
        self: &Arc<Self>,
        cx: &RequestContext,
        work: Pin<&mut F>,
    ) -> impl Future<Output = F::Output> {
        self.measure_for(cx.connection.is_some().then_some(&cx.user), work)
    }

    /// Charges the polls of `work` to a user, unless there is none or it is an administrator. An enclosing measurement is not charged
    /// for this time.
    pub(crate) fn measure_for<'a, F: Future>(
        self: &Arc<Self>,
        user: Option<&Arc<UserInfo>>,
        mut work: Pin<&'a mut F>,
    ) -> impl Future<Output = F::Output> + use<'a, F> {
        let request = user.filter(|user| !user.in_group(MASTERS)).map(|user| Request {
            cpu_use: Arc::clone(self),
            user: Arc::clone(user),
            uncharged: Cell::default(),
            has_turn: Cell::default(),
        });
        let polls = poll_fn(move |task| {
            let before = with_request(|_| Instant::now());
            let outcome = work.as_mut().poll(task);
            if let Some(before) = before {
                with_request(|request| request.end_poll(before.elapsed()));
            }
            outcome
        });
        async move {
            let mut scoped = pin!(REQUEST.scope(request, polls));
            poll_fn(|task| uncharged(|| scoped.as_mut().poll(task))).await
        }
    }

    pub(crate) fn charge(&self, user: &UserInfo, cpu_time: Duration) {
        let mut budgets = self.budgets.write();
        if !budgets.contains_key(user.owner()) {
            budgets.retain(|_, budget| !budget.has_recovered());
        }
        budgets.entry(user.owner().to_owned()).or_default().charge(cpu_time, CLIENT_PART);
    }

    #[cfg(test)]
    pub(crate) fn was_charged(&self, user: &UserInfo) -> bool {
        self.budgets.read().contains_key(user.owner())
    }

    /// Takes the turn for which the forwarded responses of a user wait.
    #[cfg(test)]
    pub(crate) async fn block_responses(&self, user: &UserInfo) -> OwnedSemaphorePermit {
        self.response_turns.take(user, Duration::MAX).await.expect("the queue has no limit")
    }

    fn is_exceeded(&self, user: &UserInfo) -> bool {
        self.budgets.read().get(user.owner()).is_some_and(CpuBudget::is_exceeded)
    }

    /// Waits behind the user's other requests. Later ones wait until the result is dropped.
    pub(crate) async fn take_turn(&self, user: &UserInfo) -> OwnedSemaphorePermit {
        self.turns.take(user, Duration::MAX).await.expect("the queue has no limit")
    }
}

/// Waits for a turn if the user of the current request is over the budget, at most once per poll. Does nothing in work that is
/// not measured.
///
/// Call it before work whose cost the client controls, and again after each wait: many requests can resume at the same time.
/// The user can prolong this wait, so the caller must hold no lock that others need, and must not be within the timeout of a webhook.
pub(crate) async fn wait_if_over_budget() {
    if !needs_turn() {
        return;
    }
    let Some((cpu_use, user)) = with_request(|request| (Arc::clone(&request.cpu_use), Arc::clone(&request.user)))
    else {
        return;
    };
    // Boxed, because it would enlarge the futures of all requests.
    let _turn = Box::pin(cpu_use.take_turn(&user)).await;
    tokio::task::yield_now().await;
    with_request(|request| request.has_turn.set(true));
}

/// True if [`wait_if_over_budget`] would wait.
pub(crate) fn needs_turn() -> bool {
    with_request(|request| !request.has_turn.get() && request.cpu_use.is_exceeded(&request.user)).unwrap_or(false)
}

/// Runs `work` without charging it, as when another thread serves the requests meanwhile.
pub(crate) fn uncharged<T>(work: impl FnOnce() -> T) -> T {
    let Some((before, earlier)) = with_request(|request| (Instant::now(), request.uncharged.get())) else {
        return work();
    };
    let outcome = work();
    // Replaces the time that nested calls have added.
    with_request(|request| request.uncharged.set(earlier + before.elapsed()));
    outcome
}

fn with_request<T>(read: impl FnOnce(&Request) -> T) -> Option<T> {
    REQUEST.try_with(|request| request.as_ref().map(read)).ok().flatten()
}

impl Request {
    fn end_poll(&self, cpu_time: Duration) {
        self.has_turn.set(false);
        if let Some(cost) = cpu_time.checked_sub(self.uncharged.take() + self.cpu_use.free_per_poll) {
            self.cpu_use.charge(&self.user, cost);
        }
    }
}

#[cfg(test)]
mod tests;
