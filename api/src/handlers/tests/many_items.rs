//! Writes of objects with thousands of short list items.

use super::{Server, deployment};
use crate::bootstrap::own_write;
use crate::http::context::WARNINGS_MAX;
use crate::registry::Part;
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
