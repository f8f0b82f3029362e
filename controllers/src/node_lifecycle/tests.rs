//! Tests of the node lifecycle controller against an in-memory server.

use crate::{Context, testing};
use api_client::testing::Server;
use serde_json::{Value, json};
use std::time::Duration;

const NODE: &str = "/api/v1/nodes/n";

fn pod_path(name: &str) -> String {
    format!("/api/v1/namespaces/a/pods/{name}")
}

/// Starts the controller with a node and the ready pods `denied` and `other`. The server rejects all writes of the first one.
fn start(taints: &Value, conditions: &Value) -> (Server, Context) {
    let node = json!({"metadata": {"name": "n"}, "spec": {"taints": taints}, "status": {"conditions": conditions}});
    let server = Server::with([(NODE, node)]);
    let own = server.clone();
    let client =
        testing::client_with(&server, move |_, path| own.fail_requests(path.contains("denied").then_some(403)));
    let context = testing::context(&client);
    context.informers.nodes.apply(testing::typed(server.get(NODE).unwrap()));
    for name in ["denied", "other"] {
        let pod = json!({"metadata": {"name": name, "namespace": "a", "uid": name}, "spec": {"nodeName": "n"},
            "status": {"conditions": [{"type": "Ready", "status": "True"}]}});
        server.put(&pod_path(name), pod.clone());
        context.informers.pods.apply(testing::typed(pod));
    }
    super::start(&context);
    (server, context)
}

#[tokio::test(start_paused = true)]
async fn a_pod_that_cannot_be_evicted_does_not_protect_the_others() {
    let (server, context) =
        start(&json!([{"key": "x", "effect": "NoExecute"}]), &json!([{"type": "Ready", "status": "True"}]));
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert_eq!(server.get(&pod_path("other")), None);
    // The errors do not delay the checks of the node.
    tokio::time::sleep(Duration::from_secs(55)).await;
    assert_eq!(server.get(NODE).unwrap()["status"]["conditions"][0]["status"], "Unknown");
    context.supervisor.shut_down();
}

#[tokio::test(start_paused = true)]
async fn the_pods_of_a_silent_node_become_unready_also_if_an_earlier_leader_marked_the_node() {
    let conditions = ["Ready", "MemoryPressure", "DiskPressure", "PIDPressure"];
    let (server, context) = start(&json!([]), &json!(conditions.map(|one| json!({"type": one, "status": "Unknown"}))));
    let ready = || server.get(&pod_path("other")).unwrap()["status"]["conditions"][0]["status"].clone();
    tokio::time::sleep(Duration::from_secs(45)).await;
    assert_eq!(ready(), "True");
    tokio::time::sleep(Duration::from_secs(15)).await;
    assert_eq!(ready(), "False");
    context.supervisor.shut_down();
}
