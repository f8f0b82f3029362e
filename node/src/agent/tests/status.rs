//! Patches of the status of pods.

use super::*;

#[tokio::test(start_paused = true)]
async fn a_status_is_not_written_again_before_the_watch_shows_it() {
    let (folder, api) = (tempfile::tempdir().unwrap(), FakeApi::new([("pods", pod("p"))]));
    let mut running = pod("p");
    running["metadata"]["resourceVersion"] = json!("2");
    running["status"]["phase"] = json!("Running");
    api.respond_at("/pods/p/status", running);
    let (options, supervisor) = (Options { real: None, ..options(folder.path()).0 }, Supervisor::new());
    start(api.client(), options, Arc::new(FaultyRuntime::new()), Duration::ZERO, &supervisor).await.unwrap();
    let count = || api.writes().iter().filter(|write| write.body["status"]["phase"] == "Running").count();
    until(|| count() > 0).await;
    // The changes of the runtime wake the worker again.
    let reported = tokio::time::Instant::now();
    until(|| reported.elapsed() > Duration::from_secs(10)).await;
    assert_eq!(count(), 1);
}
