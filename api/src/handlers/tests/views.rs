//! Tables and bare metadata.

use super::{MAPS, Server, map, pod};
use http::Method;
use serde_json::json;

const TABLE: &str = "application/json;as=Table;v=v1;g=meta.k8s.io,application/json";
const PARTIAL: &str = "application/json;as=PartialObjectMetadata;v=v1;g=meta.k8s.io";
const PARTIAL_LIST: &str = "application/json;as=PartialObjectMetadataList;v=v1;g=meta.k8s.io";

// proves: AM-30
#[tokio::test]
async fn a_table_has_the_columns_of_the_kind_and_one_row_per_object() {
    let server = Server::start().await;
    let pods = "/api/v1/namespaces/default/pods";
    server.post(pods, &pod("p")).await.expect(201);
    let table = server.get_as(pods, TABLE).await.expect(200);
    assert_eq!((&table["kind"], &table["apiVersion"]), (&json!("Table"), &json!("meta.k8s.io/v1")));
    let columns: Vec<&str> = table["columnDefinitions"]
        .as_array()
        .expect("columns")
        .iter()
        .filter(|column| column["priority"] == 0)
        .filter_map(|column| column["name"].as_str())
        .collect();
    assert_eq!(columns, ["Name", "Ready", "Status", "Restarts", "Age"]);
    let row = &table["rows"][0];
    assert_eq!((&row["cells"][0], &row["cells"][1], &row["cells"][2]), (&json!("p"), &json!("0/1"), &json!("Pending")));
    assert_eq!(row["object"]["kind"], "PartialObjectMetadata");
    assert_eq!(row["object"]["metadata"]["name"], "p");
    assert_eq!(row["object"].get("spec"), None);
    let one = server.get_as(&format!("{pods}/p?includeObject=Object"), TABLE).await.expect(200);
    assert_eq!(one["rows"][0]["object"]["spec"]["containers"][0]["name"], "c");
    let bare = server.get_as(&format!("{pods}?includeObject=None"), TABLE).await.expect(200);
    assert_eq!(bare["rows"][0]["object"], json!(null));
    assert_eq!(server.get_as(&format!("{pods}?includeObject=All"), TABLE).await.code / 100, 4);
}

// proves: AM-30
#[tokio::test]
async fn every_kind_that_is_stored_prints_as_a_table_with_a_cell_for_every_column() {
    let server = Server::start().await;
    for kind in server.handlers.registry().snapshot().kinds().iter().filter(|kind| kind.info.stored) {
        let root = if kind.info.group.is_empty() { "/api".to_owned() } else { format!("/apis/{}", kind.info.group) };
        let path = format!("{root}/{}/{}", kind.info.version, kind.info.resource);
        let table = server.get_as(&path, TABLE).await.expect(200);
        let columns = table["columnDefinitions"].as_array().expect("columns").len();
        for row in table["rows"].as_array().expect("rows") {
            assert_eq!(row["cells"].as_array().map(Vec::len), Some(columns), "{path}");
        }
    }
}

// proves: AM-30
#[tokio::test]
async fn objects_and_lists_are_served_as_partial_metadata() {
    let server = Server::start().await;
    let created = server.post(MAPS, &map("a")).await.expect(201);
    let one = server.get_as(&format!("{MAPS}/a"), PARTIAL).await.expect(200);
    let want =
        json!({"kind": "PartialObjectMetadata", "apiVersion": "meta.k8s.io/v1", "metadata": created["metadata"]});
    assert_eq!(one, want);
    let list = server.get_as(MAPS, PARTIAL_LIST).await.expect(200);
    assert_eq!((&list["kind"], &list["items"][0]), (&json!("PartialObjectMetadataList"), &want));
    let old = server.get_as(MAPS, &PARTIAL_LIST.replace("v1", "v1beta1")).await.expect(200);
    assert_eq!(
        (&old["apiVersion"], &old["items"][0]["apiVersion"]),
        (&json!("meta.k8s.io/v1beta1"), &old["apiVersion"])
    );
    assert_eq!(old["items"][0]["metadata"], want["metadata"]);
    let table = server.get_as(MAPS, &TABLE.replace("v1", "v1beta1")).await.expect(200);
    assert_eq!((&table["apiVersion"], &table["rows"][0]["object"]), (&old["apiVersion"], &old["items"][0]));
    assert_eq!(server.get_as(MAPS, PARTIAL).await.code, 406);
    assert_eq!(server.get_as(&format!("{MAPS}/a"), PARTIAL_LIST).await.code, 406);
    assert_eq!(server.get_as(MAPS, "application/xml").await.code, 406);
}

// proves: AM-30
#[tokio::test]
async fn objects_that_are_not_stored_have_no_table() {
    let server = Server::start().await;
    let pods = "/api/v1/namespaces/default/pods";
    server.post(pods, &pod("p")).await.expect(201);
    let review = json!({"spec": {"nonResourceAttributes": {"path": "/", "verb": "get"}}});
    let eviction = json!({"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": "p"}});
    let table_only = TABLE.strip_suffix(",application/json").expect("the second choice");
    for (path, body) in
        [("/apis/authorization.k8s.io/v1/selfsubjectaccessreviews", review), (&format!("{pods}/p/eviction"), eviction)]
    {
        let post = async |accept| server.send(Method::POST, path, &[("accept", accept)], body.to_string()).await;
        assert_eq!(post(table_only).await.code, 406, "{path}");
        assert_ne!(post(TABLE).await.expect(201)["kind"], "Table", "{path}");
    }
}

#[tokio::test]
async fn a_table_of_a_long_list_lets_others_run_while_it_is_built() {
    const MAPS_IN_LIST: usize = 1_000;
    let server = Server::start().await;
    for number in 0..MAPS_IN_LIST {
        server.post(MAPS, &map(&format!("m{number}"))).await.expect(201);
    }
    let turns = async |accept: &str| {
        let mut request = std::pin::pin!(server.get_as(MAPS, accept));
        let mut turns = 0;
        loop {
            if let std::task::Poll::Ready(reply) = futures::poll!(&mut request) {
                reply.expect(200);
                return turns;
            }
            turns += 1;
            tokio::task::yield_now().await;
        }
    };
    let of_objects = turns("application/json").await;
    for view in [TABLE, PARTIAL_LIST] {
        let of_view = turns(view).await;
        assert!(of_view >= of_objects + MAPS_IN_LIST / 200, "{view}: {of_view} turns, {of_objects} for the objects");
    }
}

#[tokio::test]
async fn the_row_of_a_pod_that_has_ended_has_the_condition_completed() {
    let server = Server::start().await;
    let pods = "/api/v1/namespaces/default/pods";
    for (name, phase) in [("a", "Succeeded"), ("b", "Failed"), ("c", "Running")] {
        server.post(pods, &pod(name)).await.expect(201);
        let patch = json!({"status": {"phase": phase}});
        server.patch(&format!("{pods}/{name}/status"), "merge-patch", &patch).await.expect(200);
    }
    let completed = |reason: &str, message: &str| json!([{"type": "Completed", "status": "True", "reason": reason, "message": message}]);
    let table = server.get_as(pods, TABLE).await.expect(200);
    assert_eq!(table["rows"][0]["conditions"], completed("Succeeded", "The pod has completed successfully."));
    assert_eq!(table["rows"][1]["conditions"], completed("Failed", "The pod failed."));
    assert_eq!(table["rows"][2].get("conditions"), None);
}

#[tokio::test]
async fn a_table_of_flow_schemas_is_sorted_by_precedence() {
    let server = Server::start().await;
    let schemas = "/apis/flowcontrol.apiserver.k8s.io/v1/flowschemas";
    for (name, precedence) in [("a", 1000), ("b", 200), ("c", 200)] {
        let spec = json!({"priorityLevelConfiguration": {"name": "l"}, "matchingPrecedence": precedence});
        server
            .post(schemas, &json!({"metadata": {"name": name, "labels": {"t": "1"}}, "spec": spec}))
            .await
            .expect(201);
    }
    let table = server.get_as(&format!("{schemas}?labelSelector=t"), TABLE).await.expect(200);
    let names: Vec<_> = table["rows"].as_array().expect("rows").iter().map(|row| &row["cells"][0]).collect();
    assert_eq!(names, ["b", "c", "a"]);
}
