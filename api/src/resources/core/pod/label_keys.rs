//! Merges `matchLabelKeys` and `mismatchLabelKeys` of a new pod into the selectors of its affinity terms and spread constraints.

use crate::resources::pod_spec::affinity::{PREFERRED, REQUIRED};
use crate::resources::value::{default_absent, existing_mut, items_mut, list, set, text, texts};
use serde_json::{Value, json};
use std::collections::HashSet;

/// Maximum number of requirements that are added to a pod. Each needs almost 1 KB, which the memory limit of requests does not count.
/// The built-in scheduler merges further keys itself.
const MERGED_KEYS_MAX: usize = 1_000;
/// Longer values of labels are invalid. They are not copied, because any number of terms can refer to them.
const VALUE_BYTES_MAX: usize = 63;

pub(super) fn merge(pod: &mut Value) {
    let Some(mut spec) = pod.get_mut("spec").map(Value::take) else { return };
    let labels = &pod["metadata"]["labels"];
    let mut keys_left = MERGED_KEYS_MAX;
    let mut merge_term = |term: &mut Value| {
        let added = missing_requirements(term, labels, keys_left);
        if let Some(selector) = existing_mut(term, "labelSelector").filter(|_| !added.is_empty()) {
            keys_left -= added.len();
            default_absent(selector, "matchExpressions", json!([]));
            if let Some(requirements) = selector["matchExpressions"].as_array_mut() {
                requirements.extend(added);
            }
        }
    };
    items_mut(&mut spec, "topologySpreadConstraints").for_each(&mut merge_term);
    for kind in ["podAffinity", "podAntiAffinity"] {
        if let Some(terms) = existing_mut(&mut spec, "affinity").and_then(|affinity| existing_mut(affinity, kind)) {
            items_mut(terms, REQUIRED).for_each(&mut merge_term);
            let preferred = items_mut(terms, PREFERRED).filter_map(|term| existing_mut(term, "podAffinityTerm"));
            preferred.for_each(&mut merge_term);
        }
    }
    set(pod, "spec", spec);
}

/// The requirements for the keys of a term that the pod has as labels. Those that the selector has already are left out, because a
/// create is repeated if its generated name is taken.
fn missing_requirements(term: &Value, labels: &Value, count_max: usize) -> Vec<Value> {
    let mut present = HashSet::new();
    for requirement in list(&term["labelSelector"], "matchExpressions") {
        if let [Value::String(value)] = list(requirement, "values") {
            present.insert((text(requirement, "key"), text(requirement, "operator"), value.as_str()));
        }
    }
    let mut missing = Vec::new();
    for (field, operator) in [("matchLabelKeys", "In"), ("mismatchLabelKeys", "NotIn")] {
        for key in texts(term, field) {
            if let Some(value) = labels[key].as_str().filter(|value| value.len() <= VALUE_BYTES_MAX)
                && missing.len() < count_max
                && present.insert((key, operator, value))
            {
                missing.push(json!({"key": key, "operator": operator, "values": [value]}));
            }
        }
    }
    missing
}
