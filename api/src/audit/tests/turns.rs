//! Long responses are parsed for their events in turns of the user.

use super::*;

#[tokio::test]
async fn large_responses_are_parsed_for_their_events_in_turns() {
    const MAPS: &str = "/api/v1/namespaces/default/configmaps";
    const REQUESTS: usize = 25;
    for level in ["Metadata", "RequestResponse"] {
        let (folder, supervisor) = (tempfile::tempdir().unwrap(), Supervisor::new());
        let server = start(level, Mode::Batch, folder.path().join("log"), &supervisor).await;
        let service = server.local_service(UserInfo::new("admin", ["system:masters"]));
        // With this annotation, the response begins like a Status.
        let map = json!({"metadata": {"name": "a", "annotations": {"Status": "x".repeat(40_000)}}});
        let request = Request::post(MAPS).header("content-type", "application/json");
        let request = request.body(Full::new(Bytes::from(map.to_string()))).unwrap();
        assert_eq!(service.clone().oneshot(request).await.unwrap().status(), 201);
        let get = || {
            let request = Request::get(format!("{MAPS}/a")).header("accept", "application/vnd.kubernetes.protobuf");
            service.clone().oneshot(request.body(Full::new(Bytes::new())).unwrap())
        };
        let (mut all, mut polls) = (futures::future::join_all((0..REQUESTS).map(|_| get())), 0);
        let responses = std::future::poll_fn(|task| {
            polls += 1;
            all.poll_unpin(task)
        })
        .await;
        assert!(responses.into_iter().all(|response| response.unwrap().status() == 200));
        assert!(polls >= REQUESTS, "{level}: {polls} polls");
    }
}

#[tokio::test]
async fn large_responses_of_short_writes_are_parsed_for_their_events_in_turns() {
    const REQUESTS: usize = 14;
    let (folder, supervisor) = (tempfile::tempdir().unwrap(), Supervisor::new());
    let server = start("RequestResponse", Mode::Batch, folder.path().join("log"), &supervisor).await;
    let service = server.local_service(UserInfo::new("admin", ["system:masters"]));
    // 21 kB in JSON, and twice as much in YAML.
    let map = json!({"metadata": {"name": "a"}, "data": {"lines": "x\n".repeat(7_000)}}).to_string();
    let create = || {
        let request = Request::post("/api/v1/namespaces/default/configmaps?dryRun=All");
        let request = request.header("content-type", "application/json").header("accept", "application/yaml");
        service.clone().oneshot(request.body(Full::new(Bytes::from(map.clone()))).unwrap())
    };
    assert_eq!(create().await.unwrap().status(), 201);
    // Writes run in tasks of their own, so this counts the rounds of the runtime.
    let (mut all, mut rounds) = (futures::future::join_all((0..REQUESTS).map(|_| create())), 0);
    while futures::poll!(&mut all).is_pending() {
        rounds += 1;
        tokio::task::yield_now().await;
    }
    assert!(rounds >= REQUESTS, "{rounds} rounds");
}
