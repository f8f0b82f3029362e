//! Writes of objects with thousands of short list items.

use super::{Server, count_polls, deployment};
use crate::bootstrap::own_write;
use crate::http::context::WARNINGS_MAX;
use crate::registry::Part;
use crate::registry::lane::BRIEF_OBJECT_BYTES_MAX;
use api_storage::ReadRevision;
use serde_json::{Value, json};

/// A Deployment with a warning for each of its variables except the first.
fn with_equal_variables(name: &str, count: usize) -> Value {
    let mut object = deployment(name);
    object["spec"]["template"]["spec"]["containers"][0]["env"] = vec![json!({"name": "a"}); count].into();
    object
}

#[tokio::test]
async fn a_write_keeps_no_more_warnings_than_its_response() {
    let server = Server::start().await;
    let (registry, cx) = (server.handlers.registry(), own_write(&server.user, "default"));
    let kind = registry.kinds().stored("apps", "deployments").unwrap();
    let created = registry.create(kind, &cx, with_equal_variables("a", 2 * WARNINGS_MAX)).await.unwrap();
    let change = |_: &Value| Ok(with_equal_variables("a", 3 * WARNINGS_MAX));
    let updated = registry.update(kind, &cx, "a", Part::Main, change).await.unwrap();
    assert_eq!([created.warnings.len(), updated.warnings.len()], [WARNINGS_MAX; 2]);
}

#[tokio::test]
async fn a_write_of_a_short_stored_object_with_many_maps_waits_for_a_turn() {
    let server = Server::start().await;
    let (registry, cx) = (server.handlers.registry(), own_write(&server.user, "default"));
    let kind = registry.kinds().stored("apps", "deployments").unwrap();
    for (name, count, waits) in [("few", 10, false), ("many", 1_500, true)] {
        registry.create(kind, &cx, with_equal_variables(name, count)).await.unwrap();
        let stored = kind.store().unwrap().get(Some("default"), name, ReadRevision::Consistent).await.unwrap();
        assert!(stored.json_bytes_max() <= BRIEF_OBJECT_BYTES_MAX);
        let (decoded, polls) = count_polls(registry.decode(&cx, kind, &stored)).await;
        assert_eq!((decoded.is_ok(), polls > 1), (true, waits), "{name}");
    }
}
