//! Tests of the nominated nodes of pods that preempt.

use super::*;

const NOMINATED: &str = r#"status={"nominatedNodeName":"n"}"#;

#[tokio::test(start_paused = true)]
async fn a_victim_that_cannot_be_deleted_does_not_cause_more_preemptions() {
    let cluster = Cluster::start().await;
    cluster.add("victim cpu=2 priority=5 node=n");
    cluster.add("protected cpu=2 node=n");
    cluster.add("h cpu=4 priority=9");
    assert!(cluster.settle().await.1.contains("DELETE /api/v1/namespaces/a/pods/victim"));
    cluster.pods.delete(&Key::new("a", "victim"));
    cluster.add("replacement cpu=2 priority=5");
    let (bound, requests) = cluster.settle().await;
    assert_eq!(bound, "");
    assert!(requests.contains("DELETE /api/v1/namespaces/a/pods/protected"), "{requests}");
}

#[tokio::test(start_paused = true)]
async fn a_pod_that_loses_its_nomination_preempts_on_another_node() {
    let cluster = Cluster::start().await;
    cluster.set_node("other cpu=4", 1);
    cluster.add("victim cpu=4 node=n deleted=PreemptionByScheduler");
    cluster.add("second cpu=4 priority=1 node=other");
    let mut waiting = Pod::clone(&pod(&format!("d cpu=4 priority=5 {NOMINATED}")).pod);
    waiting.metadata.resource_version = Some("7".to_owned());
    cluster.pods.apply(waiting);
    assert!(!cluster.settle().await.1.contains("DELETE "));
    cluster.add("h cpu=4 priority=9");
    let (_, requests) = cluster.settle().await;
    assert!(requests.contains("DELETE /api/v1/namespaces/a/pods/second"), "{requests}");
    // The removal of the old nomination must not overwrite the new one.
    let removal = requests.lines().find(|line| line.contains("/pods/d/status") && !line.contains("conditions"));
    assert!(removal.unwrap().contains(r#""resourceVersion":"7""#), "{requests}");
}

#[tokio::test(start_paused = true)]
async fn a_pod_whose_attempts_end_with_an_error_does_not_block_its_nominated_node() {
    let cluster = Cluster::slow().await;
    cluster.add(&format!("failing cpu=4 priority=9 {NOMINATED}"));
    cluster.add("small cpu=1");
    assert_eq!(cluster.settle().await.0, "small");
}
