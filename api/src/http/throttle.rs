//! Limits the CPU time that the connections of one client take.
//!
//! Input is parsed before authentication and fairness, and can be very expensive: `HeaderMap` needs quadratic time for names with the
//! same hash. So each turn (one poll) of a connection is measured, whatever it does. Ordinary turns are free. While a client has exceeded
//! its budget, its connections read one after another, with pauses. Only input waits: running requests can hold locks that others need.

use crate::auth::user::MASTERS;
use crate::http::usage::Usage;
use futures::FutureExt;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use rustix::time::{ClockId, clock_gettime};
use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::time::Instant;

/// CPU time of each turn that is not charged.
const FREE_PER_TURN: Duration = Duration::from_micros(250);
/// Further free time for the output of a turn, so that lists and watches are not throttled.
const FREE_PER_SENT_BYTE: Duration = Duration::from_nanos(10);
/// One client gets this fraction (1/3) of the time of the runtime's threads.
const CLIENT_PART: u32 = 3;
/// All unauthenticated clients together get this fraction (1/2).
const UNAUTHENTICATED_PART: u32 = 2;
/// A budget is exceeded if it is spent further into the future than this.
const BURST: Duration = Duration::from_millis(200);
/// A connection reads this much without waiting, so that a client can authenticate from the address of an attacker.
const FIRST_INPUT_BYTES: usize = 4096;
/// That exception ends when the connection has been charged this much. TLS key updates do not count as input.
const FIRST_INPUT_COST_MAX: Duration = Duration::from_millis(2);

/// The budgets of all clients of a server.
#[derive(Debug, Default)]
pub(super) struct Budgets {
    clients: Mutex<HashMap<Client, Arc<Budget>>>,
    unauthenticated: Budget,
}

/// Applies the budgets to one connection.
pub(super) struct Throttle {
    budgets: Arc<Budgets>,
    usage: Arc<Usage>,
    is_authenticated: bool,
    /// The budget of the client; `None` for `system:masters`.
    own: Option<Arc<Budget>>,
    waiting: Option<BoxFuture<'static, ()>>,
    charged: Duration,
    cpu_time: fn() -> Duration,
}

#[derive(Debug, PartialEq, Eq, Hash)]
enum Client {
    /// A user, or all service accounts of a namespace.
    User(String),
    Address(IpAddr),
}

#[derive(Debug, Default)]
struct Budget {
    spent_until: Mutex<Option<Instant>>,
    /// Held by the connection that may read next.
    queue: tokio::sync::Mutex<()>,
}

impl Budgets {
    /// Forgets clients that have no connection and whose budget has recovered.
    pub(super) fn remove_unused(&self) {
        let now = Some(Instant::now());
        self.clients.lock().retain(|_, budget| Arc::strong_count(budget) > 1 || *budget.spent_until.lock() > now);
    }

    fn of(&self, client: Client) -> Arc<Budget> {
        Arc::clone(self.clients.lock().entry(client).or_default())
    }
}

impl Throttle {
    pub(super) fn new(budgets: Arc<Budgets>, address: IpAddr, usage: Arc<Usage>) -> Self {
        let own = Some(budgets.of(Client::Address(address)));
        Self {
            budgets,
            usage,
            is_authenticated: false,
            own,
            waiting: None,
            charged: Duration::ZERO,
            cpu_time: thread_cpu_time,
        }
    }

    /// The bytes that the next turn may read, if the connection has to wait. The task is woken when the wait ends.
    pub(super) fn input_limit(&mut self, cx: &mut Context<'_>) -> Option<usize> {
        self.update_client();
        self.poll_ready(cx).is_pending().then(|| {
            let first_bytes = if self.charged < FIRST_INPUT_COST_MAX { FIRST_INPUT_BYTES } else { 0 };
            first_bytes.saturating_sub(self.usage.received_bytes())
        })
    }

    /// Runs a turn, and charges its CPU time to the budgets.
    pub(super) fn charge<T>(&mut self, turn: impl FnOnce() -> T) -> T {
        let Some(own) = &self.own else { return turn() };
        let (time_before, sent_before) = ((self.cpu_time)(), self.usage.sent_bytes());
        let outcome = turn();
        let sent_bytes = u32::try_from(self.usage.sent_bytes().wrapping_sub(sent_before)).unwrap_or(u32::MAX);
        let free = FREE_PER_TURN + FREE_PER_SENT_BYTE * sent_bytes;
        if let Some(cost) = (self.cpu_time)().checked_sub(time_before + free) {
            self.charged += cost;
            own.charge(cost * CLIENT_PART);
            if !self.is_authenticated {
                self.budgets.unauthenticated.charge(cost * UNAUTHENTICATED_PART);
            }
        }
        outcome
    }

    /// Changes to the budget of the user after the first authenticated request.
    fn update_client(&mut self) {
        let Some(user) = self.usage.user().filter(|_| !self.is_authenticated) else { return };
        self.own = (!user.in_group(MASTERS)).then(|| self.budgets.of(Client::User(user.owner().to_owned())));
        (self.is_authenticated, self.waiting) = (true, None);
    }

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let Some(own) = &self.own else { return Poll::Ready(()) };
        let shared = (!self.is_authenticated).then_some(&self.budgets);
        if self.waiting.is_none() && (own.is_exceeded() || shared.is_some_and(|all| all.unauthenticated.is_exceeded()))
        {
            let (own, shared) = (Arc::clone(own), shared.cloned());
            self.waiting = Some(Box::pin(async move {
                // Each address has only one connection in the shared queue, so addresses take turns.
                let _first_of_client = own.wait().await;
                if let Some(all) = shared {
                    drop(all.unauthenticated.wait().await);
                }
            }));
        }
        if let Some(waiting) = &mut self.waiting {
            ready!(waiting.poll_unpin(cx));
            self.waiting = None;
        }
        Poll::Ready(())
    }
}

impl Budget {
    /// Spends the budget for as long as all threads together need to provide this CPU time.
    fn charge(&self, cpu_time: Duration) {
        let threads = u32::try_from(tokio::runtime::Handle::current().metrics().num_workers()).unwrap_or(u32::MAX);
        let (mut spent_until, now) = (self.spent_until.lock(), Instant::now());
        *spent_until = Some(spent_until.unwrap_or(now).max(now) + cpu_time / threads);
    }

    fn is_exceeded(&self) -> bool {
        !self.delay().is_zero()
    }

    fn delay(&self) -> Duration {
        self.spent_until.lock().map_or(Duration::ZERO, |until| until.saturating_duration_since(Instant::now() + BURST))
    }

    /// Waits behind the earlier callers, and then for the budget. Later ones wait until the guard is dropped.
    async fn wait(&self) -> tokio::sync::MutexGuard<'_, ()> {
        let first = self.queue.lock().await;
        if self.is_exceeded() {
            tokio::time::sleep(self.delay()).await;
        }
        first
    }
}

/// Elapsed time would also charge a client for the other processes of a busy machine.
fn thread_cpu_time() -> Duration {
    Duration::try_from(clock_gettime(ClockId::ThreadCPUTime)).unwrap_or_default()
}

#[cfg(test)]
mod tests;
