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

#[tokio::test(start_paused = true)]
async fn a_new_image_ends_the_back_off_of_a_container() {
    let (folder, runtime, mut pod) = (tempfile::tempdir().unwrap(), FaultyRuntime::new(), pod("p"));
    pod["spec"]["containers"][0]["image"] = json!("exit:1");
    let (api, supervisor) = (FakeApi::new([("pods", pod.clone())]), Supervisor::new());
    let options = Options { real: None, ..options(folder.path()).0 };
    start(api.client(), options, Arc::new(runtime.clone()), Duration::ZERO, &supervisor).await.unwrap();
    until(|| api.writes().iter().any(|write| write.body["status"].to_string().contains("CrashLoopBackOff"))).await;
    pod["spec"]["containers"][0]["image"] = json!("web");
    api.change("pods", pod);
    let changed_at = tokio::time::Instant::now();
    until(|| runtime.created().iter().any(|one| one.image == "web")).await;
    assert!(changed_at.elapsed() < Duration::from_secs(1));
}

#[tokio::test(start_paused = true)]
async fn a_status_that_another_client_keeps_overwriting_is_restored_once_per_second() {
    let (folder, api, supervisor) =
        (tempfile::tempdir().unwrap(), FakeApi::new([("pods", pod("p"))]), Supervisor::new());
    let options = Options { real: None, ..options(folder.path()).0 };
    start(api.client(), options, Arc::new(FaultyRuntime::new()), Duration::ZERO, &supervisor).await.unwrap();
    let patches = || api.writes().iter().filter(|write| write.path.ends_with("/pods/p/status")).count();
    until(|| patches() > 0).await;
    let mut version = 10;
    let mut overwrite = async |times| {
        let before = patches();
        for _ in 0..times {
            version += 1;
            let mut changed = pod("p");
            changed["metadata"]["resourceVersion"] = version.to_string().into();
            api.change("pods", changed);
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        patches() - before
    };
    assert!(overwrite(10).await >= 10, "the first changes are handled at once");
    overwrite(100).await;
    let in_ten_seconds = overwrite(200).await;
    assert!((9..=11).contains(&in_ten_seconds), "{in_ten_seconds}");
}
