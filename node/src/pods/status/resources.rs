//! Computes the resources in the status of a pod.

use crate::pods::resources;
use api_machinery::amounts::to_value;
use k8s_openapi::api::core::v1::PodSpec;
use serde_json::{Map, Value};

/// Returns `resources` and `allocatedResources` of a pod's status, without empty lists.
pub(super) fn of_pod(spec: &PodSpec) -> (Value, Option<Value>) {
    let (requests, limits) = (resources::requests(spec), resources::limits(spec));
    let mut resources = Map::new();
    for (name, amounts) in [("limits", &limits), ("requests", &requests)] {
        if !amounts.is_empty() {
            resources.insert(name.into(), to_value(amounts));
        }
    }
    (Value::Object(resources), Some(&requests).filter(|requests| !requests.is_empty()).map(to_value))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn check(spec: Value, resources: Value, allocated: Value) {
        let found = of_pod(&serde_json::from_value(spec.clone()).unwrap());
        assert_eq!((found.0, found.1.unwrap_or(Value::Null)), (resources, allocated), "{spec}");
    }

    #[test]
    fn the_resources_of_a_pod_are_computed_from_its_containers() {
        check(json!({"containers": [{"name": "a"}]}), json!({}), Value::Null);
        let a = json!({"requests": {"cpu": "10m", "memory": "1Mi"}, "limits": {"cpu": "20m", "memory": "2Mi"}});
        let b = json!({"requests": {"cpu": "10m", "memory": "3Mi"}, "limits": {"cpu": "1980m"}});
        check(
            json!({"containers": [{"name": "a", "resources": a}, {"name": "b", "resources": b}]}),
            json!({"limits": {"cpu": "2", "memory": "2Mi"}, "requests": {"cpu": "20m", "memory": "4Mi"}}),
            json!({"cpu": "20m", "memory": "4Mi"}),
        );
        let first = json!({"requests": {"cpu": "50m", "memory": "512Ki"}, "limits": {"cpu": "60m"}});
        let containers = json!([{"name": "a", "resources": a}]);
        check(
            json!({"initContainers": [{"name": "i", "resources": first}], "containers": containers}),
            json!({"limits": {"cpu": "60m", "memory": "2Mi"}, "requests": {"cpu": "50m", "memory": "1Mi"}}),
            json!({"cpu": "50m", "memory": "1Mi"}),
        );
        check(
            json!({"initContainers": [{"name": "s", "restartPolicy": "Always", "resources": first}, {"name": "i", "resources": first}],
                "containers": containers}),
            json!({"limits": {"cpu": "120m", "memory": "2Mi"}, "requests": {"cpu": "100m", "memory": "1536Ki"}}),
            json!({"cpu": "100m", "memory": "1536Ki"}),
        );
        check(
            json!({"resources": {"requests": {"cpu": "1"}}, "containers": containers}),
            json!({"limits": {"cpu": "20m", "memory": "2Mi"}, "requests": {"cpu": "1", "memory": "1Mi"}}),
            json!({"cpu": "1", "memory": "1Mi"}),
        );
    }
}
