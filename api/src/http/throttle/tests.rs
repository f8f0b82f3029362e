use super::*;
use crate::auth::UserInfo;
use futures::future::join_all;
use futures::stream::{FuturesUnordered, StreamExt};
use std::cell::Cell;
use tokio::time::Instant;

const SECOND: Duration = Duration::from_secs(1);

thread_local! {
    static CPU_TIME: Cell<Duration> = const { Cell::new(Duration::ZERO) };
}

fn connect(budgets: &Arc<Budgets>, host: u8, user: Option<UserInfo>) -> Throttle {
    let usage = Arc::new(Usage::default());
    if let Some(user) = user {
        usage.set_user(&Arc::new(user));
    }
    Throttle { cpu_time: || CPU_TIME.get(), ..Throttle::new(Arc::clone(budgets), [192, 0, 2, host].into(), usage) }
}

/// Runs one turn as soon as the connection may read without a limit, and returns the whole seconds for which it has waited.
async fn turn(mut throttle: Throttle, cost: Duration, sent_bytes: usize) -> u64 {
    let (start, usage) = (Instant::now(), Arc::clone(&throttle.usage));
    std::future::poll_fn(|cx| throttle.input_limit(cx).map_or(Poll::Ready(()), |_| Poll::Pending)).await;
    throttle.charge(|| {
        CPU_TIME.set(CPU_TIME.get() + cost);
        usage.sent(sent_bytes);
    });
    (start.elapsed() + SECOND / 2).as_secs()
}

#[tokio::test(start_paused = true)]
async fn expensive_turns_delay_only_their_own_namespace() {
    let budgets = Arc::default();
    let account = |namespace, name| Some(UserInfo::service_account(namespace, name, "1"));
    let users = [account("a", "x"), account("a", "y"), account("a", "z"), account("b", "x"), None];
    assert_eq!(join_all(users.map(|user| turn(connect(&budgets, 1, user), SECOND, 0))).await, [0, 3, 6, 0, 0]);
}

#[tokio::test(start_paused = true)]
async fn strangers_share_a_budget_and_their_addresses_take_turns() {
    let budgets = Arc::default();
    let turns = [1, 2, 2, 2, 3].map(|host| turn(connect(&budgets, host, None), SECOND, 0));
    assert_eq!(join_all(turns).await, [0, 2, 6, 9, 4]);
}

#[tokio::test(start_paused = true)]
async fn short_turns_downloads_and_administrators_are_not_throttled() {
    let budgets = Arc::default();
    let administrator = Some(UserInfo::new("admin", [MASTERS]));
    for (user, cost, sent_bytes) in
        [(None, FREE_PER_POLL, 0), (None, SECOND / 100, 1 << 20), (administrator, SECOND, 0)]
    {
        for _ in 0..2000 {
            assert!(turn(connect(&budgets, 1, user.clone()), cost, sent_bytes).now_or_never().is_some(), "{cost:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_connection_leaves_the_queue_of_its_address_when_it_is_authenticated() {
    let budgets = Arc::default();
    turn(connect(&budgets, 1, None), SECOND, 0).await;
    let throttle = connect(&budgets, 1, None);
    let usage = Arc::clone(&throttle.usage);
    // This set polls a future again only after a wake-up.
    let mut turns = FuturesUnordered::from_iter([turn(throttle, SECOND, 0)]);
    assert_eq!(turns.next().now_or_never(), None);
    usage.set_user(&Arc::new(UserInfo::new("a", ["g"])));
    assert_eq!(turns.next().await, Some(0));
}

#[tokio::test(start_paused = true)]
async fn a_new_connection_from_the_address_of_an_attacker_may_read_a_short_request() {
    let budgets = Arc::default();
    turn(connect(&budgets, 1, None), SECOND, 0).await;
    let (mut throttle, cx) = (connect(&budgets, 1, None), &mut Context::from_waker(std::task::Waker::noop()));
    throttle.usage.received(1000);
    assert_eq!(throttle.input_limit(cx), Some(FIRST_INPUT_BYTES - 1000));
    throttle.charge(|| CPU_TIME.set(CPU_TIME.get() + SECOND));
    assert_eq!(throttle.input_limit(cx), Some(0));
}

#[tokio::test(start_paused = true)]
async fn budgets_recover_soon_after_a_long_attack() {
    let budgets = Arc::default();
    turn(connect(&budgets, 1, None), 600 * SECOND, 0).await;
    assert_eq!(turn(connect(&budgets, 1, None), SECOND, 0).await, 5);
}

#[tokio::test(start_paused = true)]
async fn a_client_without_connections_is_kept_until_its_budget_has_recovered() {
    let budgets: Arc<Budgets> = Arc::default();
    turn(connect(&budgets, 1, None), SECOND, 0).await;
    for clients in [1, 0] {
        tokio::time::advance(2 * SECOND).await;
        budgets.remove_unused();
        assert_eq!(budgets.clients.lock().len(), clients);
    }
}
