//! Shared functions for tests of kinds.

use crate::auth::UserInfo;
use crate::filters::deadline::Deadline;
use crate::registry::FieldManager;
use crate::registry::strategy::{Cx, Strategy};
use api_machinery::field::ErrorList;
use jiff::Timestamp;
use serde_json::Value;

pub(crate) fn messages(errors: ErrorList) -> Vec<String> {
    errors.iter().map(ToString::to_string).collect()
}

/// Calls `act` with a request context.
pub(crate) fn with_cx<R>(act: impl FnOnce(&Cx<'_>) -> R) -> R {
    let user = UserInfo::default();
    let now: Timestamp = "2026-01-01T00:00:00Z".parse().expect("a timestamp");
    act(&Cx {
        now,
        user: &user,
        namespace: "default",
        subresource: None,
        dry_run: false,
        request: None,
        deadline: Deadline::NONE,
        manager: FieldManager::default(),
    })
}

/// The object as a create request would store it, without allocated values.
pub(crate) fn created(strategy: &dyn Strategy, mut object: Value) -> Value {
    strategy.default(&mut object);
    with_cx(|cx| strategy.prepare_for_create(cx, &mut object));
    strategy.canonicalize(&mut object);
    object
}

/// The object as an update would store it, without allocated values.
pub(crate) fn updated(strategy: &dyn Strategy, mut new: Value, old: &Value) -> Value {
    strategy.default(&mut new);
    with_cx(|cx| strategy.prepare_for_update(cx, &mut new, old));
    strategy.canonicalize(&mut new);
    new
}

/// Validation errors of a new object.
pub(crate) fn errors_of(strategy: &dyn Strategy, object: Value) -> Vec<String> {
    messages(strategy.validate(&created(strategy, object)))
}

/// The cells of a table row at time `now`, as text.
pub(crate) fn row(strategy: &dyn Strategy, object: &Value, now: &str) -> String {
    let cells = strategy.row(object, now.parse().expect("a timestamp"));
    assert_eq!(cells.len(), strategy.columns().len(), "one cell per column");
    let texts = cells.iter().map(|cell| cell.as_str().map_or_else(|| cell.to_string(), str::to_owned));
    texts.collect::<Vec<_>>().join(" | ")
}

/// A copy of `object` with the changes of a JSON merge patch.
pub(crate) fn merged(object: &Value, patch: &Value) -> Value {
    let Value::Object(changes) = patch else { return patch.clone() };
    let mut fields = object.as_object().cloned().unwrap_or_default();
    for (key, change) in changes {
        if change.is_null() {
            fields.remove(key);
        } else {
            let value = merged(fields.get(key).unwrap_or(&Value::Null), change);
            fields.insert(key.clone(), value);
        }
    }
    fields.into()
}
