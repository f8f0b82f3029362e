//! Turns an object into short lines that are the same in every run.

use regex::{Captures, Regex};
use serde_json::Value;
use std::collections::BTreeSet;
use std::sync::LazyLock;

/// Paths and values. Each item of a list is one value, with a path that ends in `[]`; the order of items is lost.
pub(crate) type Fields = BTreeSet<(String, String)>;

/// Fields that the first line of a block contains, or that depend on the number and order of writes.
const PATHS_OMITTED: [&str; 9] = [
    "apiVersion",
    "kind",
    "metadata.name",
    "metadata.namespace",
    "metadata.uid",
    "metadata.creationTimestamp",
    "metadata.generation",
    "metadata.annotations.endpoints.kubernetes.io/last-change-trigger-time",
    // Its items lose their kind in responses to Protobuf clients.
    "spec.volumeClaimTemplates",
];

/// Defaults that the API server sets in every pod and pod template.
const DEFAULTS: [(&str, &str); 7] = [
    ("dnsPolicy", "ClusterFirst"),
    ("enableServiceLinks", "true"),
    ("imagePullPolicy", "Always"),
    ("schedulerName", "default-scheduler"),
    ("terminationGracePeriodSeconds", "30"),
    ("terminationMessagePath", "/dev/termination-log"),
    ("terminationMessagePolicy", "File"),
];

/// Texts that differ between runs, and their placeholders.
static VARYING: LazyLock<[(Regex, &str); 9]> = LazyLock::new(|| {
    [
        (r"(?s)^-----BEGIN CERTIFICATE.*|^LS0tLS1CRUdJTiBDRVJUSUZJQ0FURS0t.*", "{certificate}"),
        (r"^ZXlK.*", "{token}"),
        (r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}", "{uid}"),
        (r"\d{4}-\d\d-\d\dT[\d:.]+(Z|[+-]\d\d:\d\d)", "{time}"),
        (r"-[23]\d{7}\b", "-{minute}"),
        (r"-[bcdfghj-np-tv-xz24-9]{5}\b", "-{random}"),
        (r"csi-[0-9a-f]{56}", "csi-..."),
        // During a rollout, the reason of the condition Progressing depends on the order of writes.
        (r"^(NewReplicaSetCreated|FoundNewReplicaSet|ReplicaSetUpdated)$", "{in progress}"),
        (r"^(?:Created new replica set|Found new replica set|ReplicaSet) (\S+)(?: is progressing\.)?$", "$1"),
    ]
    .map(|(pattern, placeholder)| (Regex::new(pattern).expect("the pattern is valid"), placeholder))
});

static HASH: LazyLock<Regex> = LazyLock::new(|| Regex::new(r"\b[bcdf4-9]{6,10}\b").expect("the pattern is valid"));

pub(crate) fn of(object: &Value) -> Fields {
    let mut fields = Fields::new();
    collect(&simplify(object, &object["metadata"]["generation"]), "", &mut fields);
    fields
}

/// A line for each new value, and for each value that is gone without a successor.
pub(crate) fn difference(old: &Fields, new: &Fields) -> Vec<String> {
    let is_replaced = |path: &str| !path.ends_with("[]") && new.iter().any(|field| field.0 == path);
    let removed = old.difference(new).filter(|(path, _)| !is_replaced(path));
    let removed = removed.map(|(path, value)| format!("  - {path}: {value}"));
    removed.chain(new.difference(old).map(|(path, value)| format!("  + {path}: {value}"))).collect()
}

pub(crate) fn generalize(text: &str) -> String {
    VARYING.iter().fold(text.to_owned(), |text, (pattern, placeholder)| pattern.replace_all(&text, *placeholder).into())
}

/// Replaces each hash of a pod template with its position in `known`. Hashes differ between versions of Kubernetes.
pub(crate) fn number_hashes(line: &str, known: &mut Vec<String>) -> String {
    let number = |found: &Captures| {
        let position = known.iter().position(|hash| *hash == found[0]).unwrap_or_else(|| {
            known.push(found[0].to_owned());
            known.len() - 1
        });
        format!("{{hash{}}}", position + 1)
    };
    HASH.replace_all(line, number).into()
}

/// Removes defaults, empty values and resourceVersions, and replaces values that differ between runs.
fn simplify(value: &Value, generation: &Value) -> Value {
    match value {
        Value::String(text) => generalize(text).into(),
        Value::Array(items) => items.iter().map(|item| simplify(item, generation)).collect(),
        Value::Object(members) => {
            let simplified = members.iter().map(|(key, value)| match key.as_str() {
                "observedGeneration" => (key.clone(), if value == generation { "current" } else { "old" }.into()),
                _ => (key.clone(), simplify(value, generation)),
            });
            let is_kept = |(key, value): &(String, Value)| {
                let text = inline(value);
                let is_empty = ["null", "{}", "[]"].contains(&text.as_str());
                !is_empty && key != "resourceVersion" && !DEFAULTS.contains(&(key.as_str(), text.as_str()))
            };
            simplified.filter(is_kept).collect()
        }
        other => other.clone(),
    }
}

fn collect(value: &Value, path: &str, fields: &mut Fields) {
    match value {
        _ if PATHS_OMITTED.contains(&path) => {}
        Value::Object(members) => {
            for (key, member) in members {
                collect(member, format!("{path}.{key}").trim_start_matches('.'), fields);
            }
        }
        Value::Array(items) if path.ends_with("conditions") => {
            for item in items {
                let mut rest = item.as_object().cloned().unwrap_or_default();
                rest.retain(|key, _| key != "type" && key != "observedGeneration" && !key.ends_with("Time"));
                fields.insert((format!("{path}[{}]", inline(&item["type"])), inline(&rest.into())));
            }
        }
        Value::Array(items) => fields.extend(items.iter().map(|item| (format!("{path}[]"), inline(item)))),
        _ => fields.extend([(path.to_owned(), inline(value))]),
    }
}

/// A value in one line, with sorted members and items.
fn inline(value: &Value) -> String {
    let sorted = |mut parts: Vec<String>| {
        parts.sort();
        parts.join(", ")
    };
    match value {
        Value::String(text) if !text.is_empty() => text.clone(),
        Value::Array(items) => format!("[{}]", sorted(items.iter().map(inline).collect())),
        Value::Object(members) => {
            format!("{{{}}}", sorted(members.iter().map(|(key, value)| format!("{key}: {}", inline(value))).collect()))
        }
        other => other.to_string(),
    }
}
