//! Applies the CPU budget of a user to the responses of pods, nodes and extensions, which can be expensive to parse.
//!
//! All of a poll is charged, because one task can poll a body many times without yielding.

use super::{CpuUse, uncharged, with_request};
use crate::auth::UserInfo;
use crate::cpu_budget::RECOVERY_MAX;
use futures::FutureExt;
use futures::future::BoxFuture;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use tokio::time::Instant;

/// Charges the polls of one future or body. While the user is over the budget, each poll first waits for a turn.
pub(crate) struct Pacer {
    /// `None` if the user has no budget.
    account: Option<(Arc<CpuUse>, Arc<UserInfo>)>,
    turn: Option<BoxFuture<'static, ()>>,
}

impl Pacer {
    /// Uses the budget of the current request, also after its handler has ended.
    pub(crate) fn current() -> Self {
        let account = with_request(|request| (Arc::clone(&request.cpu_use), Arc::clone(&request.user)));
        Self { account, turn: None }
    }

    pub(crate) fn poll<T>(&mut self, cx: &mut Context<'_>, work: impl FnOnce(&mut Context<'_>) -> Poll<T>) -> Poll<T> {
        let Some((cpu_use, user)) = &self.account else { return work(cx) };
        if self.turn.is_none() && cpu_use.is_exceeded(user) {
            self.turn = Some(wait_for_turn(Arc::clone(cpu_use), Arc::clone(user)).boxed());
        }
        if let Some(turn) = &mut self.turn {
            ready!(turn.poll_unpin(cx));
            self.turn = None;
        }
        let before = Instant::now();
        // An enclosing measurement must not charge this time again.
        let outcome = uncharged(|| work(cx));
        cpu_use.charge(user, before.elapsed());
        outcome
    }
}

/// Runs `work` with a [`Pacer`]. The restrictions of [`super::wait_if_over_budget`] apply.
pub(crate) async fn paced<F: Future>(work: F) -> F::Output {
    let (mut pacer, mut work) = (Pacer::current(), pin!(work));
    poll_fn(|cx| pacer.poll(cx, |cx| work.as_mut().poll(cx))).await
}

/// Waits until the user gets a turn or is within the budget again.
///
/// A body whose client does not read is not polled, so it keeps its turn. The waiting bodies therefore check the budget again after
/// [`RECOVERY_MAX`]. Waiting in a spawned task would release that turn, but a client could then collect one turn per body and use all at once.
async fn wait_for_turn(cpu_use: Arc<CpuUse>, user: Arc<UserInfo>) {
    while cpu_use.is_exceeded(&user) {
        if let Ok(_turn) = cpu_use.response_turns.take(&user, RECOVERY_MAX).await {
            return tokio::task::yield_now().await;
        }
    }
}
