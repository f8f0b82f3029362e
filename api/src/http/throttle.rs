//! Limits the CPU time that the connections of one client take.
//!
//! Input is parsed before authentication and fairness, and can be very expensive: `HeaderMap` needs quadratic time for names with the
//! same hash. So each turn (one poll) of a connection is measured, whatever it does. With HTTP/1.1 it includes the request handler.
//!
//! While a client has exceeded its budget, its connections read one after another, with pauses. Only input waits, because
//! running requests can hold locks that others need.

use crate::auth::user::MASTERS;
use crate::cpu_budget::{CLIENT_PART, CpuBudget, FREE_PER_POLL};
use crate::http::usage::{Client, Usage};
use futures::FutureExt;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use rustix::time::{ClockId, clock_gettime};
use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

/// CPU time that is not charged for the output of a turn, so that lists and watches are not throttled.
const FREE_PER_SENT_BYTE: Duration = Duration::from_nanos(10);
/// Divisor: all unauthenticated clients together may use half.
const UNAUTHENTICATED_PART: u32 = 2;
/// Input that a new connection may read despite an exceeded budget, so that it can authenticate.
const FIRST_INPUT_BYTES: usize = 4096;
/// CPU time after which [`FIRST_INPUT_BYTES`] no longer applies. TLS key updates cost time but add no input bytes.
const FIRST_INPUT_COST_MAX: Duration = Duration::from_millis(2);

/// The budgets of all clients of a server.
#[derive(Debug, Default)]
pub(super) struct Budgets {
    clients: Mutex<HashMap<Client<String>, Arc<Budget>>>,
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

#[derive(Debug, Default)]
struct Budget {
    cpu: Mutex<CpuBudget>,
    /// Held by the connection that may read next.
    queue: tokio::sync::Mutex<()>,
}

impl Budgets {
    /// Forgets clients that have no connection and whose budget has recovered.
    pub(super) fn remove_unused(&self) {
        self.clients.lock().retain(|_, budget| Arc::strong_count(budget) > 1 || !budget.cpu.lock().has_recovered());
    }

    fn of(&self, client: Client<String>) -> Arc<Budget> {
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

    /// The bytes that the next turn may read; `None` if it is not throttled. The task is woken when the wait ends.
    pub(super) fn input_limit(&mut self, cx: &mut Context<'_>) -> Option<usize> {
        self.update_client(cx);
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
        let free = FREE_PER_POLL + FREE_PER_SENT_BYTE * sent_bytes;
        if let Some(cost) = (self.cpu_time)().checked_sub(time_before + free) {
            self.charged += cost;
            own.cpu.lock().charge(cost, CLIENT_PART);
            if !self.is_authenticated {
                self.budgets.unauthenticated.cpu.lock().charge(cost, UNAUTHENTICATED_PART);
            }
        }
        outcome
    }

    /// Changes to the budget of the user after the first authenticated request.
    fn update_client(&mut self, cx: &Context<'_>) {
        if self.is_authenticated {
            return;
        }
        let Poll::Ready(user) = self.usage.poll_user(cx) else { return };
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
    fn is_exceeded(&self) -> bool {
        self.cpu.lock().is_exceeded()
    }

    /// Waits behind the earlier callers, and then for the budget. Later ones wait until the guard is dropped.
    async fn wait(&self) -> tokio::sync::MutexGuard<'_, ()> {
        let first = self.queue.lock().await;
        let delay = self.cpu.lock().delay();
        if !delay.is_zero() {
            tokio::time::sleep(delay).await;
        }
        first
    }
}

/// CPU time of the current thread. Elapsed time would also charge a client for the other processes of a busy machine.
fn thread_cpu_time() -> Duration {
    Duration::try_from(clock_gettime(ClockId::ThreadCPUTime)).unwrap_or_default()
}

#[cfg(test)]
mod tests;
