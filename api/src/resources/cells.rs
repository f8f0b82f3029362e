//! Formatting of table cells that several kinds share.

use crate::resources::value::{list, pairs, text};
use api_machinery::duration;
use api_machinery::selector::LabelSelector;
use jiff::Timestamp;
use serde_json::Value;

pub(crate) fn age(object: &Value, now: Timestamp) -> Value {
    since(text(&object["metadata"], "creationTimestamp"), now).into()
}

/// Time since a timestamp; `<unknown>` if it is absent or invalid.
pub(crate) fn since(moment: &str, now: Timestamp) -> String {
    match moment.parse::<Timestamp>() {
        Ok(moment) => duration::human(now.as_second() - moment.as_second()),
        Err(_) => "<unknown>".to_owned(),
    }
}

/// Names and images of containers, each joined by commas.
pub(crate) fn containers(pod_spec: &Value) -> [Value; 2] {
    let join = |key| {
        let parts: Vec<&str> = list(pod_spec, "containers").iter().map(|container| text(container, key)).collect();
        Value::String(parts.join(","))
    };
    [join("name"), join("image")]
}

/// A map formatted as `a=b,c=d`; `<none>` if it is empty. Whole pairs are sorted, so `a.b=c` comes before `a=c`.
pub(crate) fn labels(object: &Value, key: &str) -> String {
    let mut parts: Vec<String> =
        pairs(object, key).map(|(key, value)| format!("{key}={}", value.as_str().unwrap_or(""))).collect();
    parts.sort();
    or_none(parts.join(","))
}

/// A `LabelSelector` object in string form; `<none>` if it is empty.
pub(crate) fn selector(selector: &Value) -> String {
    match LabelSelector::from_object(Some(selector)) {
        Ok(selector) => or_none(selector.to_string()),
        Err(_) => "<error>".to_owned(),
    }
}

/// The string at `key`, or `<unset>` if it is absent.
pub(crate) fn or_unset(object: &Value, key: &str) -> Value {
    object[key].as_str().unwrap_or("<unset>").into()
}

/// The text, or `<none>` if it is empty.
pub(crate) fn or_none(text: String) -> String {
    or(text, "<none>")
}

/// The text, or `otherwise` if it is empty.
pub(crate) fn or(text: String, otherwise: &str) -> String {
    if text.is_empty() { otherwise.to_owned() } else { text }
}

/// The first `shown` items of a list, followed by the number of remaining ones.
pub(crate) fn first(items: &[String], shown: usize) -> String {
    first_of(&items[..items.len().min(shown)], items.len())
}

/// The first items of a list with `count` items, followed by the number of remaining ones.
pub(crate) fn first_of(shown: &[String], count: usize) -> String {
    let text = shown.join(",");
    match count.saturating_sub(shown.len()) {
        0 => text,
        more => format!("{text} + {more} more..."),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn labels_are_sorted_as_whole_pairs() {
        let spec = json!({"selector": {"app": "a", "app.kubernetes.io/name": "b"}});
        assert_eq!(labels(&spec, "selector"), "app.kubernetes.io/name=b,app=a");
    }
}
