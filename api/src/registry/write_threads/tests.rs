use super::*;
use crate::audit::{self, Mode};
use crate::auth::UserInfo;
use ::http::Request;
use bytes::Bytes;
use daemon::Supervisor;
use futures::future::join_all;
use http_body_util::Full;
use serde_json::json;
use std::pin::pin;
use tokio::time::timeout;
use tower::ServiceExt;

const WAIT_MAX: Duration = Duration::from_secs(60);

pub(crate) async fn occupy(threads: &WriteThreads, owner: &str) -> Vec<Permits> {
    join_all((0..OWNER_THREADS_MAX).map(|_| threads.reserve(owner))).await
}

#[test]
fn other_tasks_run_while_a_large_write_computes() {
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_time().build().unwrap();
    let (handle, threads) = (runtime.handle().clone(), WriteThreads::default());
    let write = async move {
        mark_as_large();
        for _step in 0..2 {
            threads.enter("a").await.unwrap();
            let (sender, receiver) = std::sync::mpsc::sync_channel(1);
            handle.spawn(async move { sender.send(()) });
            receiver.recv_timeout(WAIT_MAX).expect("the other task runs");
            tokio::task::yield_now().await;
        }
    };
    runtime.block_on(runtime.spawn(async { run(Instant::now() + WAIT_MAX, pin!(write)).await })).unwrap();
}

/// Otherwise its owner could make it hold shared locks, or exceed the timeout of a webhook.
#[tokio::test(start_paused = true)]
async fn a_write_releases_its_thread_when_it_waits_and_continues_without_one() {
    let threads = WriteThreads::default();
    let write = pin!(async {
        mark_as_large();
        threads.enter("a").await.unwrap();
        let _all = occupy(&threads, "a").await;
        tokio::task::yield_now().await;
    });
    timeout(WAIT_MAX, run(Instant::now() + WAIT_MAX, write)).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn the_wait_for_a_thread_ends_at_the_deadline() {
    let threads = WriteThreads::default();
    let _all = occupy(&threads, "a").await;
    let write = pin!(async {
        mark_as_large();
        threads.enter("a").await
    });
    let outcome = timeout(2 * WAIT_MAX, run(Instant::now() + WAIT_MAX, write)).await.unwrap();
    assert_eq!(outcome.unwrap_err().http_code(), 504);
}

#[tokio::test(start_paused = true)]
async fn only_the_cleanups_of_a_write_do_not_wait_for_a_thread() {
    let threads = WriteThreads::default();
    let _all = occupy(&threads, "a").await;
    let enter_after = async |seconds| {
        tokio::time::sleep(Duration::from_secs(seconds)).await;
        threads.enter("a").await.is_ok()
    };
    let write = pin!(async {
        mark_as_large();
        tokio::join!(without_waiting(enter_after(1)), enter_after(2), without_waiting(enter_after(3)))
    });
    assert_eq!(run(Instant::now() + WAIT_MAX, write).await, (true, false, true));
}

#[tokio::test]
async fn the_busy_threads_of_a_user_delay_only_the_large_writes_of_that_user() {
    let (folder, supervisor) = (tempfile::tempdir().unwrap(), Supervisor::new());
    let server = audit::tests::start("None", Mode::Batch, folder.path().join("log"), &supervisor).await;
    let user = |name: &str| UserInfo::new(name, ["system:masters"]);
    let apply = async |sender: &str, name: &str, bytes: usize| {
        let data = json!({"a": "x".repeat(bytes)});
        let object = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}, "data": data});
        let request = Request::patch(format!("/api/v1/namespaces/default/configmaps/{name}?fieldManager=m"));
        let request = request.header("content-type", "application/apply-patch+yaml");
        let request = request.body(Full::new(Bytes::from(object.to_string()))).unwrap();
        assert!(server.local_service(user(sender)).oneshot(request).await.unwrap().status().is_success());
    };
    let registry = &server.app().registry;
    // First the body is large, then only the stored object.
    for bytes in [100_000, 10] {
        let permits = occupy(&registry.write_threads, "busy").await;
        let mut delayed = Box::pin(apply("busy", "delayed", bytes));
        assert!(futures::poll!(&mut delayed).is_pending());
        apply("other", "large", 100_000).await;
        apply("busy", "small", 10).await;
        // Reads of large objects need this turn.
        timeout(WAIT_MAX, registry.wait_for_turn(&user("busy"))).await.unwrap();
        assert!(futures::poll!(&mut delayed).is_pending(), "{bytes}");
        drop(permits);
        delayed.await;
    }
}
