//! Defaults and validation of a pod's status.

mod devices;

use crate::resources::check;
use crate::resources::value::{
    by_text, child, default_absent, existing_mut, has, int, items_mut, list, remove, set, text,
};
use api_machinery::field::{Error, ErrorList, Path};
use api_machinery::names::inclusive_range_error;
use serde_json::{Value, json};
use std::collections::{HashMap, HashSet, VecDeque};
use std::net::IpAddr;

/// Condition types without a qualified name.
const SYSTEM_CONDITIONS: &[&str] = &["PodScheduled", "Ready", "Initialized"];

/// Sets defaults: addresses, and the fields of conditions and containers that kube-apiserver writes even if they are empty.
pub(super) fn default_status(status: &mut Value) {
    // The feature gates of these fields are off by default in kube-apiserver.
    remove(status, "nodeAllocatableResourceClaimStatuses");
    remove(status, "volumeHealth");
    default_addresses(status);
    for condition in items_mut(status, "conditions") {
        default_absent(condition, "lastProbeTime", Value::Null);
        default_absent(condition, "lastTransitionTime", Value::Null);
    }
    for key in ["containerStatuses", "initContainerStatuses", "ephemeralContainerStatuses"] {
        for container in items_mut(status, key) {
            for key in ["state", "lastState"] {
                let Some(state) = child(container, key) else { continue };
                if let Some(running) = existing_mut(state, "running") {
                    default_absent(running, "startedAt", Value::Null);
                }
                if let Some(terminated) = existing_mut(state, "terminated") {
                    default_absent(terminated, "exitCode", 0);
                    default_absent(terminated, "startedAt", Value::Null);
                    default_absent(terminated, "finishedAt", Value::Null);
                }
            }
            items_mut(container, "volumeMounts").for_each(|mount| remove(mount, "volumeStatus"));
            default_absent(container, "image", "");
            default_absent(container, "imageID", "");
            default_absent(container, "ready", false);
            default_absent(container, "restartCount", 0);
        }
    }
}

/// Makes `podIP` and the first of `podIPs` equal. Either may be missing; old kubelets only send `podIP`.
fn default_addresses(status: &mut Value) {
    let address = text(status, "podIP").to_owned();
    let first = list(status, "podIPs").first().map(|first| text(first, "ip").to_owned());
    match first {
        Some(first) if address.is_empty() => set(status, "podIP", first),
        Some(first) if first == address => {}
        _ if address.is_empty() => {}
        _ => set(status, "podIPs", json!([{ "ip": address }])),
    }
}

/// Keeps the observed generations of the status and its conditions if the update omits them.
pub(super) fn keep_observed_generations(new: &mut Value, old: &Value) {
    let observed = |object: &Value| int(object, "observedGeneration").unwrap_or(0);
    if observed(new) == 0 && observed(old) != 0 {
        set(new, "observedGeneration", observed(old));
    }
    let mut stored: HashMap<&str, VecDeque<i64>> = HashMap::new();
    for condition in list(old, "conditions") {
        stored.entry(text(condition, "type")).or_default().push_back(observed(condition));
    }
    for condition in items_mut(new, "conditions") {
        let before = stored.get_mut(text(condition, "type")).and_then(VecDeque::pop_front).unwrap_or(0);
        if observed(condition) == 0 && before != 0 {
            set(condition, "observedGeneration", before);
        }
    }
}

/// Validates an update of the status.
pub(super) fn validate(new: &Value, old: &Value) -> ErrorList {
    let mut errors = ErrorList::new();
    let (status, stored) = (&new["status"], &old["status"]);
    let conditions = Path::of(&["status", "conditions"]);
    for (index, condition) in list(status, "conditions").iter().enumerate() {
        let kind = text(condition, "type");
        let observed = int(condition, "observedGeneration").unwrap_or(0);
        check::observed_generation(observed, &conditions.index(index).child("observedGeneration"), &mut errors);
        if !SYSTEM_CONDITIONS.contains(&kind) {
            let path = conditions.index(index).child("Type");
            check::qualified_name(kind, &path, &mut errors);
        }
    }
    let path = Path::root("status");
    let observed = int(status, "observedGeneration").unwrap_or(0);
    check::observed_generation(observed, &path.child("observedGeneration"), &mut errors);
    let nominated = text(status, "nominatedNodeName");
    if !nominated.is_empty() && nominated != text(stored, "nominatedNodeName") {
        check::subdomain(nominated, &path.child("nominatedNodeName"), &mut errors);
        if !text(&old["spec"], "nodeName").is_empty() {
            let text = "may not be set on pods that are already bound to a node";
            errors.push(Error::forbidden(&path.child("nominatedNodeName"), text));
        }
    }
    check::immutable(&status["qosClass"], &stored["qosClass"], &path.child("qosClass"), &mut errors);
    validate_restarts(status, old, &mut errors);
    devices::validate_claims(status, &old["spec"], &mut errors);
    devices::validate_extended_claim(status, &old["spec"], &mut errors);
    validate_addresses(status, "podIPs", &path.child("podIPs"), &mut errors);
    if list(status, "podIPs").first().is_some_and(|first| text(first, "ip").is_empty()) {
        let text = "podIP and podIPs must either both be set or both be unset";
        errors.push(invalid_addresses(status, "podIPs", &path.child("podIPs"), text));
    }
    if let Some(first) = list(status, "hostIPs").first() {
        let path = path.child("hostIPs");
        if text(first, "ip") != text(status, "hostIP") {
            let text_ = "must be equal to `hostIP`";
            errors.push(Error::invalid(&path.index(0).child("ip"), text(first, "ip"), text_));
        }
        validate_addresses(status, "hostIPs", &path, &mut errors);
    }
    validate_users(status, &old["spec"], &mut errors);
    devices::validate_health(status, &old["spec"], &mut errors);
    errors
}

/// Validates the user and the groups with which the containers run.
fn validate_users(status: &Value, spec: &Value, errors: &mut ErrorList) {
    for key in ["containerStatuses", "initContainerStatuses", "ephemeralContainerStatuses"] {
        for (index, container) in list(status, key).iter().enumerate() {
            let Some(user) = container["user"].get("linux") else { continue };
            let path = Path::of(&["status", key]).index(index).child("user").child("linux");
            if text(&spec["os"], "name") == "windows" {
                errors.push(Error::forbidden(&path, "cannot be set for a windows pod"));
                continue;
            }
            for id in ["uid", "gid"] {
                validate_id(&user[id], &path.child(id), errors);
            }
            for (index, group) in list(user, "supplementalGroups").iter().enumerate() {
                validate_id(group, &path.child("supplementalGroups").index(index), errors);
            }
        }
    }
}

/// Accepts all IDs of Linux, unlike a security context: an image can have any, and a pod is stuck if its status is rejected.
/// kube-apiserver does so only for the uid.
fn validate_id(id: &Value, path: &Path, errors: &mut ErrorList) {
    if let Some(id) = id.as_i64().filter(|id| u32::try_from(*id).is_err()) {
        errors.push(Error::invalid(path, id, inclusive_range_error(0, u32::MAX.into())));
    }
}

/// Rejects transitions of terminated containers to other states, unless a restart is allowed. The policy of a container
/// overrides that of the pod.
fn validate_restarts(status: &Value, old: &Value, errors: &mut ErrorList) {
    let spec = &old["spec"];
    let containers = list(spec, "containers").iter().chain(list(spec, "initContainers"));
    // A shortcut for most pods, which saves the comparison of their statuses.
    let always_restart = text(spec, "restartPolicy") == "Always"
        && containers.clone().all(|container| matches!(text(container, "restartPolicy"), "" | "Always"));
    let mut rules = containers.flat_map(|container| list(container, "restartPolicyRules"));
    if !always_restart && !rules.any(|rule| rule["action"] == "RestartAllContainers") {
        for (key, statuses) in [("containers", "containerStatuses"), ("initContainers", "initContainerStatuses")] {
            let containers = by_text(spec, key, "name");
            let restarts = |name: &str, code: i64| {
                let with_policy = containers.get(name).copied().filter(|container| has(container, "restartPolicy"));
                restarts_after(with_policy.unwrap_or(spec), code)
            };
            validate_transitions(statuses, restarts, status, &old["status"], errors);
        }
    }
    validate_transitions("ephemeralContainerStatuses", |_, _| false, status, &old["status"], errors);
}

/// True if the restart policy or a restart rule of a container or PodSpec allows a restart after this exit code.
fn restarts_after(owner: &Value, code: i64) -> bool {
    let matches = |rule: &Value| {
        let is_listed = list(&rule["exitCodes"], "values").iter().any(|value| value.as_i64() == Some(code));
        is_listed == (rule["exitCodes"]["operator"] == "In")
    };
    let policy = text(owner, "restartPolicy");
    policy == "Always" || (policy == "OnFailure" && code != 0) || list(owner, "restartPolicyRules").iter().any(matches)
}

/// Validates the list `key` of a status. `restarts` gets the name and the exit code of a container.
fn validate_transitions(
    key: &'static str,
    restarts: impl Fn(&str, i64) -> bool,
    new: &Value,
    old: &Value,
    errors: &mut ErrorList,
) {
    // Unlike kube-apiserver, skip an unchanged list. A repeated name can look like a restart, and would block all later updates.
    if list(new, key) == list(old, key) {
        return;
    }
    let active = list(new, key).iter().filter(|container| !has(&container["state"], "terminated"));
    let mut active: HashSet<&str> = active.map(|container| text(container, "name")).collect();
    for (index, stored) in list(old, key).iter().enumerate() {
        let (name, terminated) = (text(stored, "name"), &stored["state"]["terminated"]);
        // The name is removed, so that the rules of a container are evaluated only once.
        if !terminated.is_null() && active.remove(name) && !restarts(name, int(terminated, "exitCode").unwrap_or(0)) {
            let path = Path::root("status").child(key).index(index).child("state");
            errors.push(Error::forbidden(&path, "may not be transitioned to non-terminated state"));
        }
    }
}

/// Validates that there is at most one address per IP family.
fn validate_addresses(status: &Value, key: &str, path: &Path, errors: &mut ErrorList) {
    let addresses = list(status, key);
    for (index, address) in addresses.iter().enumerate() {
        check::ip(text(address, "ip"), &path.index(index), errors);
    }
    if addresses.len() < 2 {
        return;
    }
    let unreadable = addresses.iter().position(|address| text(address, "ip").parse::<IpAddr>().is_err());
    if let Some(index) = unreadable {
        let address = text(&addresses[index], "ip");
        let text = format!("failed to check for dual stack with error:invalid IP[{index}]: {address}");
        errors.push(Error::internal(path, text));
    }
    let six = addresses.iter().filter(|address| text(address, "ip").contains(':')).count();
    if unreadable.is_some() || addresses.len() != 2 || six != 1 {
        let text = "may specify no more than one IP for each IP family";
        errors.push(invalid_addresses(status, key, path, text));
    }
}

/// An error that shows the addresses with Go's field names.
fn invalid_addresses(status: &Value, key: &str, path: &Path, detail: &str) -> Error {
    let shown: Vec<String> =
        list(status, key).iter().map(|address| format!("{{\"IP\":{}}}", Value::from(text(address, "ip")))).collect();
    Error::invalid(path, status[key].clone(), detail).shown(format!("[{}]", shown.join(",")))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::resources::testing::messages;

    fn rejections(status: Value) -> Vec<String> {
        let old = json!({"spec": {"restartPolicy": "Always"}, "status": {}});
        messages(validate(&json!({ "status": status }), &old))
    }

    // proves: AM-35
    #[test]
    fn invalid_addresses_and_generations_get_the_error_messages_of_kube_apiserver() {
        let ip = "must be a valid IP address, (e.g. 10.9.8.7 or 2001:db8::ffff)";
        let family = "may specify no more than one IP for each IP family";
        assert_eq!(rejections(json!({"podIPs": [{"ip": "10.0.0.1"}, {"ip": "fd00::1"}]})), [""; 0]);
        assert_eq!(
            rejections(json!({"podIPs": [{"ip": "10.0.0.1"}, {"ip": "10.0.0.1"}]})),
            [format!("status.podIPs: Invalid value: [{{\"IP\":\"10.0.0.1\"}},{{\"IP\":\"10.0.0.1\"}}]: {family}")]
        );
        let shown = r#"[{"IP":""},{"IP":"10.0.0.2"}]"#;
        assert_eq!(
            rejections(json!({"podIPs": [{}, {"ip": "10.0.0.2"}]})),
            [
                format!("status.podIPs[0]: Invalid value: \"\": {ip}"),
                "status.podIPs: Internal error: failed to check for dual stack with error:invalid IP[0]: ".to_owned(),
                format!("status.podIPs: Invalid value: {shown}: {family}"),
                format!(
                    "status.podIPs: Invalid value: {shown}: podIP and podIPs must either both be set or both be unset"
                ),
            ]
        );
        assert_eq!(
            rejections(json!({"observedGeneration": -1, "conditions": [{"type": "a", "observedGeneration": -2}]})),
            [
                "status.conditions[0].observedGeneration: Invalid value: -2: must be a non-negative integer",
                "status.observedGeneration: Invalid value: -1: must be a non-negative integer",
            ]
        );
        let unnamed = rejections(json!({"conditions": [{"status": "True"}]}));
        assert_eq!(unnamed[0], "status.conditions[0].Type: Invalid value: \"\": name part must be non-empty");
    }

    // proves: AM-35
    #[test]
    fn status_fields_of_disabled_features_are_dropped() {
        let mut status = json!({"phase": "Running", "volumeHealth": [{"name": "v"}],
            "nodeAllocatableResourceClaimStatuses": [{"resourceClaimName": "c"}],
            "containerStatuses": [{"name": "a", "image": "i", "imageID": "", "ready": true, "restartCount": 0,
                "state": {}, "lastState": {"terminated": {"exitCode": 1}},
                "volumeMounts": [{"name": "v", "mountPath": "/v", "volumeStatus": {"image": {"imageRef": "r"}}}]}]});
        default_status(&mut status);
        assert_eq!((status.get("volumeHealth"), status.get("nodeAllocatableResourceClaimStatuses")), (None, None));
        let container = &status["containerStatuses"][0];
        assert_eq!(container["volumeMounts"], json!([{"name": "v", "mountPath": "/v"}]));
        assert_eq!(container["lastState"]["terminated"], json!({"exitCode": 1, "startedAt": null, "finishedAt": null}));
    }

    #[test]
    fn a_container_restarts_by_its_own_policy_and_rules() {
        let rule = |action: &str, operator: &str| {
            json!({"name": "a", "restartPolicy": "Never",
                "restartPolicyRules": [{"action": action, "exitCodes": {"operator": operator, "values": [42]}}]})
        };
        let policy = |policy: &str| json!({"name": "a", "restartPolicy": policy});
        for (container, code, wanted) in [
            (policy("Always"), 0, true),
            (policy("OnFailure"), 1, true),
            (policy("OnFailure"), 0, false),
            (rule("Restart", "In"), 42, true),
            (rule("Restart", "In"), 1, false),
            (rule("Restart", "NotIn"), 1, true),
            (rule("RestartAllContainers", "In"), 0, true),
        ] {
            for (key, statuses) in [("containers", "containerStatuses"), ("initContainers", "initContainerStatuses")] {
                let pod = |state: Value| {
                    json!({"spec": {"restartPolicy": "Never", key: [container]},
                        "status": {statuses: [{"name": "a", "state": state}]}})
                };
                let errors = validate(&pod(json!({"running": {}})), &pod(json!({"terminated": {"exitCode": code}})));
                assert_eq!(errors.is_empty(), wanted, "{key}: {container}, exit code {code}");
            }
        }
    }

    #[test]
    fn the_restart_policy_of_a_container_overrides_that_of_the_pod() {
        for policy in ["Always", "OnFailure"] {
            let containers = json!([{"name": "a", "restartPolicy": "Never"}, {"name": "b"}]);
            let pod = |state: Value| {
                json!({"spec": {"restartPolicy": policy, "containers": containers},
                    "status": {"containerStatuses": [{"name": "a", "state": state}, {"name": "b", "state": state}]}})
            };
            let errors = validate(&pod(json!({"running": {}})), &pod(json!({"terminated": {"exitCode": 1}})));
            let want = "status.containerStatuses[0].state: Forbidden: may not be transitioned to non-terminated state";
            assert_eq!(messages(errors), [want], "{policy}");
        }
    }

    #[test]
    fn the_user_of_an_image_may_have_ids_of_32_bits() {
        let errors = |id: i64| {
            let user = json!({"linux": {"uid": id, "gid": id, "supplementalGroups": [id]}});
            validate(&json!({"status": {"containerStatuses": [{"name": "a", "user": user}]}}), &json!({})).len()
        };
        assert_eq!([errors(u32::MAX.into()), errors(1 << 32)], [0, 3]);
    }

    #[test]
    fn claims_users_and_the_health_of_devices_must_fit_the_spec() {
        let resources = json!({"requests": {"a.b/gpu": "1"}, "claims": [{"name": "c", "request": "r"}]});
        let old =
            json!({"spec": {"resourceClaims": [{"name": "c"}], "containers": [{"name": "a", "resources": resources}]}});
        let health = |name: &str, devices: Value| {
            let resource = json!({"name": name, "resources": devices});
            json!({"containerStatuses": [{"name": "a", "allocatedResourcesStatus": [resource]}]})
        };
        let extended = |container: &str, resource: &str| {
            let mapping = json!({"containerName": container, "resourceName": resource, "requestName": "r"});
            json!({"extendedResourceClaimStatus": {"resourceClaimName": "x", "requestMappings": [mapping]}})
        };
        let user = |uid: i64| json!({"containerStatuses": [{"name": "a", "user": {"linux": {"uid": uid, "gid": 0}}}]});
        let device = json!({"resourceID": "d", "health": "Healthy"});
        let of_container = |field: &str| format!("status.containerStatuses[0].{field}");
        let of_resource = |field: &str| of_container(&format!("allocatedResourcesStatus[0].{field}"));
        let of_mapping = |field: &str| format!("status.extendedResourceClaimStatus.requestMappings[0].{field}");
        for (status, want) in [
            (json!({"resourceClaimStatuses": [{"name": "c", "resourceClaimName": "x"}]}), String::new()),
            (json!({"resourceClaimStatuses": [{"name": "d"}]}), "status.resourceClaimStatuses[0].name".to_owned()),
            (extended("a", "a.b/gpu"), String::new()),
            (extended("b", "a.b/gpu"), of_mapping("containerName")),
            (extended("a", "a.b/other"), of_mapping("resourceName")),
            (user(0), String::new()),
            (user(-1), of_container("user.linux.uid")),
            (health("a.b/gpu", json!([device])), String::new()),
            (health("claim:c/r", json!([device])), String::new()),
            (health("claim:c", json!([device])), of_resource("name")),
            (health("a.b/gpu", json!([device, device])), of_resource("resources[1].resourceID")),
            (health("a.b/gpu", json!([{"resourceID": "d", "health": "Fine"}])), of_resource("resources[0].health")),
        ] {
            let errors = messages(validate(&json!({ "status": status }), &old));
            let paths: Vec<&str> = errors.iter().filter_map(|error| error.split(':').next()).collect();
            assert_eq!(paths.concat(), want, "{errors:?}");
        }
    }

    #[test]
    fn the_devices_of_a_container_with_a_long_name_are_checked_in_linear_time() {
        let resources = vec![json!({}); 100_000];
        let container = json!({"name": "a".repeat(3 << 20), "allocatedResourcesStatus": resources});
        let old = json!({"spec": {"restartPolicy": "Always", "containers": [{"name": "a"}]}, "status": {}});
        assert!(validate(&json!({"status": {"containerStatuses": [container]}}), &old).is_empty());
    }

    #[test]
    fn a_repeated_container_name_does_not_block_later_updates() {
        let states = [json!({"terminated": {"exitCode": 0}}), json!({"waiting": {}})];
        let status = json!({"ephemeralContainerStatuses": states.map(|state| json!({"name": "x", "state": state}))});
        assert_eq!(rejections(status.clone()), [""; 0]);
        let pod = json!({"spec": {"restartPolicy": "Always"}, "status": status});
        assert_eq!(messages(validate(&pod, &pod)), [""; 0]);
    }
}
