use super::pacer::Pacer;
use super::*;
use crate::cpu_budget::FREE_PER_POLL;
use crate::filters::request_info::RequestInfo;
use crate::registry::lane::compute;
use futures::FutureExt;
use std::task::Poll;

/// Exceeds a budget on a runtime with one thread.
const EXPENSIVE: Duration = Duration::from_millis(100);

fn request(user: UserInfo, is_remote: bool) -> RequestContext {
    let info = RequestInfo::from_parts(&::http::Method::GET, "/api/v1/pods", "").unwrap();
    let mut cx = RequestContext::new(info, Arc::new(user));
    cx.connection = is_remote.then(Arc::default);
    cx
}

/// Advances the paused clock within the current poll.
fn use_cpu(time: Duration) {
    let _ = tokio::time::advance(time).now_or_never();
}

async fn takes_turn(all: &Arc<CpuUse>, cx: &RequestContext) -> bool {
    futures::poll!(pin!(all.measure(cx, pin!(wait_if_over_budget())))).is_pending()
}

#[tokio::test(start_paused = true)]
async fn an_expensive_request_exceeds_only_the_budget_of_its_namespace_until_it_recovers() {
    let all = Arc::new(CpuUse::new(FREE_PER_POLL));
    let [first, same, other] = [("a", "x"), ("a", "y"), ("b", "x")]
        .map(|(namespace, name)| request(UserInfo::service_account(namespace, name, "1"), true));
    all.measure(&first, pin!(async { use_cpu(EXPENSIVE) })).await;
    assert_eq!([takes_turn(&all, &same).await, takes_turn(&all, &other).await], [true, false]);

    tokio::time::advance(Duration::from_secs(5)).await;
    assert!(!takes_turn(&all, &same).await);
    all.charge(&UserInfo::new("jane", ["g"]), EXPENSIVE);
    assert!(!all.was_charged(&first.user), "a recovered budget is removed");
}

#[tokio::test(start_paused = true)]
async fn administrators_and_local_clients_are_neither_charged_nor_limited() {
    for cx in [request(UserInfo::new("admin", [MASTERS]), true), request(UserInfo::new("scheduler", ["g"]), false)] {
        let all = Arc::new(CpuUse::new(FREE_PER_POLL));
        all.measure(&cx, pin!(async { use_cpu(EXPENSIVE) })).await;
        assert!(!all.is_exceeded(&cx.user));
        all.charge(&cx.user, EXPENSIVE);
        assert!(!takes_turn(&all, &cx).await);
    }
}

#[tokio::test(start_paused = true)]
async fn work_on_a_thread_of_its_own_is_not_charged() {
    let (all, cx) = (Arc::new(CpuUse::new(FREE_PER_POLL)), request(UserInfo::new("jane", ["g"]), true));
    let nested = || compute(|| compute(|| use_cpu(EXPENSIVE)));
    all.measure(&cx, pin!(async { nested() })).await;
    assert!(!all.is_exceeded(&cx.user));

    let with_rest = async {
        nested();
        use_cpu(EXPENSIVE);
    };
    all.measure(&cx, pin!(with_rest)).await;
    assert!(all.is_exceeded(&cx.user), "the rest of the poll is charged");
}

#[tokio::test(start_paused = true)]
async fn a_request_needs_a_further_turn_only_after_it_has_waited() {
    let (all, cx) = (Arc::new(CpuUse::new(FREE_PER_POLL)), request(UserInfo::new("jane", ["g"]), true));
    all.charge(&cx.user, EXPENSIVE);
    let work = async {
        wait_if_over_budget().await;
        assert!(futures::poll!(pin!(wait_if_over_budget())).is_ready());
        tokio::task::yield_now().await;
        assert!(futures::poll!(pin!(wait_if_over_budget())).is_pending());
    };
    all.measure(&cx, pin!(work)).await;
}

#[tokio::test(start_paused = true)]
async fn nested_work_is_charged_only_to_its_own_budget() {
    let [outer, inner] = [(); 2].map(|()| Arc::new(CpuUse::new(FREE_PER_POLL)));
    let cx = request(UserInfo::new("jane", ["g"]), true);
    outer.measure(&cx, pin!(inner.measure(&cx, pin!(async { use_cpu(EXPENSIVE) })))).await;
    assert_eq!([outer, inner].map(|all| all.is_exceeded(&cx.user)), [false, true]);
}

/// Returns two pacers of a user who is over the budget.
async fn exceeded_pacers(all: &Arc<CpuUse>, cx: &RequestContext) -> [Pacer; 2] {
    let mut pacers = all.measure(cx, pin!(async { [Pacer::current(), Pacer::current()] })).await;
    // Each poll is shorter than the free time of a handler.
    for _ in 0..1_000 {
        if all.is_exceeded(&cx.user) {
            break;
        }
        poll_fn(|task| pacers[0].poll(task, |_| Poll::Ready(FREE_PER_POLL / 2).map(use_cpu))).await;
    }
    assert!(all.is_exceeded(&cx.user));
    pacers
}

fn step(pacer: &mut Pacer) -> impl Future<Output = ()> + Unpin {
    poll_fn(|task| pacer.poll(task, |_| Poll::Ready(())))
}

#[tokio::test(start_paused = true)]
async fn an_unread_body_blocks_only_the_bodies_of_its_user_and_only_until_the_budget_recovers() {
    let (all, cx) = (Arc::new(CpuUse::new(FREE_PER_POLL)), request(UserInfo::new("jane", ["g"]), true));
    let [mut unread, mut other] = exceeded_pacers(&all, &cx).await;
    assert!(futures::poll!(step(&mut unread)).is_pending());

    let began = Instant::now();
    all.measure(&cx, pin!(wait_if_over_budget())).await;
    assert_eq!(began.elapsed(), Duration::ZERO, "handlers have their own queue");
    step(&mut other).await;
    assert_eq!(began.elapsed().as_secs(), crate::cpu_budget::RECOVERY_MAX.as_secs());
}
