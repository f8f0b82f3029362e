//! The status and the Lease of the node.

use super::*;

#[test]
fn the_reported_version_of_the_runtime_has_no_distribution_suffix() {
    let reported = ["1.6.20~ds1", "v2.0.1", "1.7.0-rc.1", "1.7.0+x", "1.7", "1.7-x"].map(reported_version);
    assert_eq!(reported, ["1.6.20", "2.0.1", "1.7.0-rc.1", "1.7.0+x", "1.7", "1.7"]);
}

// proves: KL-01
#[tokio::test(start_paused = true)]
async fn a_runtime_that_hangs_makes_the_node_not_ready_and_does_not_stop_its_lease() {
    let (folder, runtime) = (tempfile::tempdir().unwrap(), FaultyRuntime::new());
    let api = FakeApi::new([("nodes", node()), ("pods", pod("p"))]);
    let supervisor = Supervisor::new();
    let options = options(folder.path()).0;
    start(api.client(), options, Arc::new(runtime.clone()), Duration::ZERO, &supervisor).await.unwrap();
    let ready = api.until(|write| condition(write, "Ready").filter(|_| write.path.ends_with("/nodes"))).await;
    assert_eq!(ready["status"], "True");

    runtime.inject("*", Fault::Hangs);
    let hangs_since = tokio::time::Instant::now();
    let is_renewal = |write: &Write| write.path.ends_with("/leases/n1");
    let before = api.writes().iter().filter(|write| is_renewal(write)).count();
    let message = api
        .until(|write| {
            let ready = condition(write, "Ready").filter(|_| write.path.ends_with("/nodes/n1/status"))?;
            (ready["status"] == "False").then(|| ready["message"].clone())
        })
        .await;
    assert_eq!(message, "container runtime is down");
    let renewals = api.writes().iter().filter(|write| is_renewal(write)).count() - before;
    let seconds = usize::try_from(hangs_since.elapsed().as_secs()).unwrap();
    assert!((30..=50).contains(&seconds) && renewals >= seconds / 10 - 1, "{renewals} renewals in {seconds} s");
}

#[tokio::test(start_paused = true)]
async fn a_registered_node_sends_heartbeats_although_nodes_cannot_be_created() {
    let (folder, supervisor) = (tempfile::tempdir().unwrap(), Supervisor::new());
    let options = options(folder.path()).0;
    let api = FakeApi::new([("nodes", json!({"metadata": crate::node::object::metadata(&options)}))]);
    api.hang_at("/nodes");
    start(api.client(), options, Arc::new(FaultyRuntime::new()), Duration::ZERO, &supervisor).await.unwrap();
    for path in ["/leases/n1", "/nodes/n1/status"] {
        until(|| api.writes().iter().any(|write| write.path.ends_with(path))).await;
    }
}

#[tokio::test(start_paused = true)]
async fn an_extended_resource_in_the_capacity_becomes_allocatable() {
    let (folder, api, supervisor) =
        (tempfile::tempdir().unwrap(), FakeApi::new([("nodes", node())]), Supervisor::new());
    start(api.client(), options(folder.path()).0, Arc::new(FaultyRuntime::new()), Duration::ZERO, &supervisor)
        .await
        .unwrap();
    until(|| api.writes().iter().any(|write| write.path.ends_with("/nodes/n1/status"))).await;
    api.change(
        "nodes",
        json!({"metadata": {"name": "n1", "resourceVersion": "10"}, "status": {"capacity": {"example.com/gpu": "2"}}}),
    );
    until(|| api.writes().iter().any(|write| write.body["status"]["allocatable"]["example.com/gpu"] == "2")).await;
}
