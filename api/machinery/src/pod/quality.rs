//! Quality-of-service (QoS) class of a pod, computed from its requests and limits of CPU and memory.

use crate::quantity::Quantity;
use crate::value::{field, items_at};
use serde_json::Value;

/// Returns `Guaranteed`, `Burstable` or `BestEffort` for the spec of a pod.
pub fn class(spec: &Value) -> &'static str {
    let (mut requests, mut limits) = ([0_i64; 2], [0_i64; 2]);
    let mut guaranteed = true;
    let whole_pod = spec.get("resources").filter(|resources| resources.as_object().is_some_and(|map| !map.is_empty()));
    let each = items_at(spec, &["containers"])
        .iter()
        .chain(items_at(spec, &["initContainers"]))
        .map(|each| &each["resources"]);
    let resources: Vec<&Value> = match whole_pod {
        Some(resources) => vec![resources],
        None => each.collect(),
    };
    for resources in resources {
        add(resources, "requests", &mut requests);
        guaranteed &= add(resources, "limits", &mut limits) == 2;
    }
    if requests == [0, 0] && limits == [0, 0] {
        "BestEffort"
    } else if guaranteed && requests == limits {
        "Guaranteed"
    } else {
        "Burstable"
    }
}

/// Adds the non-zero amounts of CPU and memory, in thousandths, and returns their number.
fn add(resources: &Value, key: &str, sums: &mut [i64; 2]) -> usize {
    let amounts = field(resources, key);
    let mut found = 0;
    for (name, sum) in ["cpu", "memory"].into_iter().zip(sums) {
        let Some(amount) = amounts.get(name) else { continue };
        let amount = Quantity::from_value(amount).map_or(0, Quantity::milli_value);
        if amount > 0 {
            found += 1;
            *sum = sum.saturating_add(amount);
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::class;
    use serde_json::json;

    // proves: AM-33
    #[test]
    fn the_class_follows_requests_and_limits_of_cpu_and_memory() {
        let with = |resources: serde_json::Value| json!({"containers": [{"name": "a", "resources": resources}]});
        let full = json!({"limits": {"cpu": "1", "memory": "1Gi"}, "requests": {"cpu": "1000m", "memory": "1Gi"}});
        for (spec, want) in [
            (with(json!({})), "BestEffort"),
            (with(json!({"requests": {"example.com/gpu": "1"}})), "BestEffort"),
            (with(json!({"requests": {"cpu": "0"}})), "BestEffort"),
            (with(json!({"requests": {"cpu": "1m"}})), "Burstable"),
            (with(full.clone()), "Guaranteed"),
            (with(json!({"limits": {"cpu": "1"}, "requests": {"cpu": "1"}})), "Burstable"),
            (json!({"containers": [{"resources": full}, {"resources": {}}]}), "Burstable"),
        ] {
            assert_eq!(class(&spec), want, "{spec}");
        }
    }
}
