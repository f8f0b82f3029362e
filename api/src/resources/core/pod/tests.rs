mod creates;
mod reads;
mod status_updates;
mod updates;
mod validation;

use super::*;
use crate::resources::testing::{created, errors_of, messages, row, updated, with_cx};

fn pod() -> Value {
    json!({
        "metadata": {"name": "web", "namespace": "default", "creationTimestamp": "2026-01-01T00:00:00Z"},
        "spec": {"containers": [{"name": "a", "image": "nginx"}]},
    })
}

fn with(key: &str, value: Value) -> Value {
    let mut pod = pod();
    pod["spec"][key] = value;
    pod
}
