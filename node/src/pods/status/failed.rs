//! Ends the containers in the status of a failed pod that never ran or are lost (kubelet: `TerminatePod`). Pure.

use k8s_openapi::api::core::v1::Pod;
use serde_json::{Value, json};

const INIT: &str = "initContainerStatuses";
const APP: &str = "containerStatuses";

/// Marks containers as terminated, except for those whose turn never came because the initialisation did not finish. A list that
/// is not in `status` is taken from the pod.
pub(super) fn end_containers(pod: &Pod, status: &mut Value) {
    let [init, app] = [INIT, APP].map(|key| {
        let list = status.get(key).cloned().unwrap_or_else(|| json!(pod.status)[key].clone());
        serde_json::from_value::<Vec<Value>>(list).unwrap_or_default()
    });
    let has_begun = |one: &Value| one["state"]["waiting"].is_null() || !one["lastState"]["terminated"].is_null();
    let is_initialised =
        init.last().is_none_or(|last| last["state"]["terminated"]["exitCode"] == 0) || app.iter().any(has_begun);
    let init_count = init.iter().rposition(has_begun).unwrap_or(0) + 1;
    let app_count = if is_initialised { app.len() } else { 0 };
    for (key, mut list, count) in [(INIT, init, init_count), (APP, app, app_count)] {
        for one in list.iter_mut().take(count).filter(|one| one["state"]["terminated"].is_null()) {
            one["state"] = json!({"terminated": {
                "exitCode": 137,
                "reason": "ContainerStatusUnknown",
                "message": "The container could not be located when the pod was terminated",
            }});
        }
        if !list.is_empty() {
            status[key] = Value::Array(list);
        }
    }
}
