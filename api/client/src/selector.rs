//! Matches typed objects against the selectors inside other objects: label selectors, node selectors and node affinity.

use api_machinery::selector::Operator;
use k8s_openapi::api::core::v1::{Node, NodeSelectorRequirement, NodeSelectorTerm, PodSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use std::collections::BTreeMap;

/// The only field of a node that a term can select by.
pub const NODE_NAME: &str = "metadata.name";

/// Number of labels, of requirements and of values per requirement that [`may_match_labels`] reads.
const CHECKED_MAX: usize = 16;

type Labels = BTreeMap<String, String>;

/// True if the labels match. An absent selector matches nothing, an empty one everything.
pub fn matches_labels(selector: Option<&LabelSelector>, labels: Option<&Labels>) -> bool {
    let Some(selector) = selector else { return false };
    has_all(labels, selector.match_labels.iter().flatten())
        && selector.match_expressions.iter().flatten().all(|one| {
            let values = one.values.as_deref().unwrap_or_default();
            holds(&one.operator, value(labels, &one.key), values)
        })
}

/// False only if the labels do not match. Unlike [`matches_labels`], this reads a limited part of the selector, so true is not certain.
/// The handlers of informers use it, because they share one thread and run for each change.
pub fn may_match_labels(selector: Option<&LabelSelector>, labels: Option<&Labels>) -> bool {
    let Some(selector) = selector else { return false };
    may_have_all(labels, selector.match_labels.iter().flatten())
        && selector.match_expressions.iter().flatten().take(CHECKED_MAX).all(|one| {
            let values = one.values.as_deref().unwrap_or_default();
            values.len() > CHECKED_MAX || holds(&one.operator, value(labels, &one.key), values)
        })
}

/// Like [`may_match_labels`], for the plain selector of a Service or ReplicationController.
pub fn may_have_all<'a>(labels: Option<&Labels>, wanted: impl Iterator<Item = (&'a String, &'a String)>) -> bool {
    has_all(labels, wanted.take(CHECKED_MAX))
}

/// True if the selector has no requirements.
pub fn selects_all(selector: &LabelSelector) -> bool {
    selector.match_labels.as_ref().is_none_or(Labels::is_empty)
        && selector.match_expressions.as_ref().is_none_or(Vec::is_empty)
}

/// Number of labels, expressions and values of expressions in a selector.
pub fn selector_size(selector: Option<&LabelSelector>) -> usize {
    let Some(selector) = selector else { return 0 };
    let expressions = selector.match_expressions.iter().flatten();
    let sizes = expressions.map(|one| 1 + one.values.as_ref().map_or(0, Vec::len));
    selector.match_labels.as_ref().map_or(0, Labels::len) + sizes.sum::<usize>()
}

/// True if the node has the labels of the pod's `nodeSelector` and matches a required term of its node affinity.
pub fn matches_node(pod: &PodSpec, node: &Node) -> bool {
    let affinity = pod.affinity.as_ref().and_then(|affinity| affinity.node_affinity.as_ref());
    let required = affinity.and_then(|affinity| affinity.required_during_scheduling_ignored_during_execution.as_ref());
    has_all(node.metadata.labels.as_ref(), pod.node_selector.iter().flatten())
        && required.is_none_or(|required| required.node_selector_terms.iter().any(|term| matches_term(term, node)))
}

/// True if the node meets all requirements of the term. A term without requirements matches no node.
pub fn matches_term(term: &NodeSelectorTerm, node: &Node) -> bool {
    let expressions = term.match_expressions.as_deref().unwrap_or_default();
    let fields = term.match_fields.as_deref().unwrap_or_default();
    let labels = node.metadata.labels.as_ref();
    let name = |key: &str| node.metadata.name.as_deref().filter(|_| key == NODE_NAME);
    let is_met = |one: &NodeSelectorRequirement, value: Option<&str>| {
        holds(&one.operator, value, one.values.as_deref().unwrap_or_default())
    };
    !(expressions.is_empty() && fields.is_empty())
        && expressions.iter().all(|one| is_met(one, value(labels, &one.key)))
        && fields.iter().all(|one| is_met(one, name(&one.key)))
}

/// True if the labels contain all wanted keys with their values.
pub fn has_all<'a>(labels: Option<&Labels>, mut wanted: impl Iterator<Item = (&'a String, &'a String)>) -> bool {
    wanted.all(|(key, wanted)| value(labels, key) == Some(wanted))
}

fn value<'a>(labels: Option<&'a Labels>, key: &str) -> Option<&'a str> {
    labels?.get(key).map(String::as_str)
}

/// An unknown operator never holds.
fn holds(operator: &str, value: Option<&str>, values: &[String]) -> bool {
    Operator::from_name(operator).is_some_and(|operator| operator.holds(value, values))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    #[test]
    fn label_selectors_match_as_documented() {
        let labels: Labels = [("app".to_owned(), "web".to_owned())].into();
        for (selector, expected) in [
            (json!({}), true),
            (json!({"matchLabels": {"app": "web"}}), true),
            (json!({"matchLabels": {"app": "db"}}), false),
            (json!({"matchExpressions": [{"key": "app", "operator": "In", "values": ["web", "db"]}]}), true),
            (json!({"matchExpressions": [{"key": "app", "operator": "NotIn", "values": ["web"]}]}), false),
            (json!({"matchExpressions": [{"key": "tier", "operator": "NotIn", "values": ["web"]}]}), true),
            (json!({"matchExpressions": [{"key": "tier", "operator": "Exists"}]}), false),
            (json!({"matchExpressions": [{"key": "tier", "operator": "DoesNotExist"}]}), true),
        ] {
            let selector: LabelSelector = serde_json::from_value(selector).unwrap();
            assert_eq!(matches_labels(Some(&selector), Some(&labels)), expected, "{selector:?}");
        }
        assert!(!matches_labels(None, Some(&labels)));
    }

    #[test]
    fn a_long_selector_may_match_if_the_part_that_is_read_matches() {
        let labels: Labels = [("app".to_owned(), "web".to_owned())].into();
        let one_of = |count: usize| json!({"key": "app", "operator": "In", "values": vec!["db"; count]});
        let after = |count: usize| [vec![json!({"key": "app", "operator": "Exists"}); count], vec![one_of(1)]].concat();
        for (expressions, expected) in [
            (vec![one_of(CHECKED_MAX)], false),
            (vec![one_of(CHECKED_MAX + 1)], true),
            (after(CHECKED_MAX - 1), false),
            (after(CHECKED_MAX), true),
        ] {
            let selector: LabelSelector = serde_json::from_value(json!({"matchExpressions": expressions})).unwrap();
            assert_eq!(may_match_labels(Some(&selector), Some(&labels)), expected, "{selector:?}");
        }
    }

    #[test]
    fn a_pod_selects_nodes_by_labels_and_name() {
        let node = json!({"metadata": {"name": "n", "labels": {"zone": "a", "size": "5"}}});
        let node: Node = serde_json::from_value(node).unwrap();
        let requires = |terms: Value| {
            let required = json!({"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": terms}});
            json!({"affinity": {"nodeAffinity": required}, "containers": []})
        };
        let by_label = |key: &str, operator: &str, values: Value| {
            requires(json!([{"matchExpressions": [{"key": key, "operator": operator, "values": values}]}]))
        };
        for (spec, expected) in [
            (json!({"containers": []}), true),
            (json!({"containers": [], "nodeSelector": {"zone": "a"}}), true),
            (json!({"containers": [], "nodeSelector": {"zone": "b"}}), false),
            (by_label("zone", "In", json!(["a", "b"])), true),
            (by_label("zone", "NotIn", json!(["a"])), false),
            (by_label("none", "DoesNotExist", json!([])), true),
            (by_label("none", "Exists", json!([])), false),
            (by_label("size", "Gt", json!(["4"])), true),
            (by_label("size", "Lt", json!(["4"])), false),
            (requires(json!([{"matchFields": [{"key": "metadata.name", "operator": "In", "values": ["n"]}]}])), true),
            (requires(json!([{"matchFields": [{"key": "metadata.name", "operator": "In", "values": ["m"]}]}])), false),
            (requires(json!([{}])), false),
        ] {
            let pod: PodSpec = serde_json::from_value(spec.clone()).unwrap();
            assert_eq!(matches_node(&pod, &node), expected, "{spec}");
        }
    }
}
