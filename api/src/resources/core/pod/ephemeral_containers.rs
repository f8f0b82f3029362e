//! `pods/ephemeralcontainers`: adds containers for debugging to a running pod.

use crate::resources::lifecycle::{bump_generation, keep_metadata};
use crate::resources::pod_spec::containers::validate_devices_for_host_users;
use crate::resources::value::{by_text, keep, list, same, set, text};
use api_machinery::field::{Error, ErrorList, Path};
use api_machinery::schema::Schema;
use api_machinery::textdiff;
use serde_json::Value;

/// Further changed containers are reported without their differences, each of which can take millions of steps.
const DIFFERENCES_MAX: usize = 4;

/// Takes everything but the ephemeral containers from the stored pod.
pub(super) fn prepare(new: &mut Value, old: &Value) {
    let mut spec = old["spec"].clone();
    keep(&mut spec, &new["spec"], "ephemeralContainers");
    set(new, "spec", spec);
    keep(new, old, "status");
    keep_metadata(new, old);
    bump_generation(new, old, &["spec"]);
}

/// Validates added containers, and that existing ones are unchanged. Patches do not preserve their order.
pub(super) fn validate(new: &Value, old: &Value, errors: &mut ErrorList) {
    let path = Path::of(&["spec", "ephemeralContainers"]);
    let existing = by_text(&old["spec"], "ephemeralContainers", "name");
    for (index, container) in list(&new["spec"], "ephemeralContainers").iter().enumerate() {
        if !existing.contains_key(text(container, "name")) {
            validate_devices_for_host_users(&new["spec"], container, &path.index(index), errors);
        }
    }
    let containers = by_text(&new["spec"], "ephemeralContainers", "name");
    let mut differences = 0;
    for stored in list(&old["spec"], "ephemeralContainers") {
        let name = Value::from(text(stored, "name"));
        let text = match containers.get(text(stored, "name")) {
            None => format!("existing ephemeral containers {name} may not be removed\n"),
            Some(container) if same(container, stored) => continue,
            Some(_) if differences == DIFFERENCES_MAX => {
                format!("existing ephemeral containers {name} may not be changed\n")
            }
            Some(container) => {
                differences += 1;
                let [old, new] = [stored, container].map(|it| Schema::internal_lines("EphemeralContainer", it));
                let difference = textdiff::unified(&old, &new);
                format!("existing ephemeral containers {name} may not be changed\n{difference}")
            }
        };
        errors.push(Error::forbidden(&path, text));
    }
}

#[cfg(test)]
mod tests {
    use super::super::Pod;
    use crate::registry::strategy::{Cx, Strategy};
    use crate::resources::testing::{created, messages, with_cx};
    use serde_json::{Value, json};

    /// The changed pod and the errors of an update of its ephemeral containers.
    fn changed(old: &Value, containers: Value) -> (Value, Vec<String>) {
        let mut new = old.clone();
        new["spec"]["ephemeralContainers"] = containers;
        new["spec"]["nodeName"] = json!("other");
        Pod.default(&mut new);
        with_cx(|cx| {
            let cx = Cx { subresource: Some("ephemeralcontainers"), ..*cx };
            Pod.prepare_for_status_update(&cx, &mut new, old);
            let errors = messages(Pod.validate_subresource_update(&cx, &new, old));
            (new, errors)
        })
    }

    // proves: AM-36
    #[test]
    fn ephemeral_containers_can_be_added_but_not_changed() {
        let spec = json!({"containers": [{"name": "a", "image": "x"}]});
        let old = created(&Pod, json!({"metadata": {"name": "p", "namespace": "default"}, "spec": spec}));
        let container = |name: &str, image: &str| json!({"name": name, "image": image});
        let (pod, errors) = changed(&old, json!([container("debug", "busybox")]));
        assert_eq!(errors, [""; 0]);
        assert_eq!((&pod["metadata"]["generation"], pod["spec"].get("nodeName")), (&json!(2), None));
        assert_eq!(pod["spec"]["ephemeralContainers"][0]["terminationMessagePath"], "/dev/termination-log");

        let (_, errors) = changed(&pod, json!([container("more", "busybox"), container("debug", "busybox")]));
        assert_eq!(errors, [""; 0]);
        let (_, errors) = changed(&pod, json!([]));
        let path = "spec.ephemeralContainers: Forbidden: existing ephemeral containers \"debug\"";
        assert_eq!(errors, [format!("{path} may not be removed\n")]);
        let (_, errors) = changed(&pod, json!([container("debug", "nginx")]));
        assert!(errors[0].starts_with(&format!("{path} may not be changed\n")), "{errors:?}");
        let (_, errors) = changed(&pod, json!([container("debug", "busybox"), container("a", "busybox")]));
        assert_eq!(errors, ["spec.ephemeralContainers[1].name: Duplicate value: \"a\""]);
    }

    #[test]
    fn only_the_first_changed_containers_are_shown_with_differences() {
        let pod = |image: &str| {
            let containers: Value = (0..6).map(|index| json!({"name": format!("c{index}"), "image": image})).collect();
            json!({"spec": {"ephemeralContainers": containers}})
        };
        let mut errors = super::ErrorList::new();
        super::validate(&pod("new"), &pod("old"), &mut errors);
        let shown: Vec<bool> = errors.iter().map(|error| error.detail.contains("@@")).collect();
        assert_eq!(shown, [true, true, true, true, false, false]);
    }

    #[test]
    fn a_pod_with_a_user_namespace_gets_no_container_with_a_device() {
        let volumes = json!([{"name": "v", "persistentVolumeClaim": {"claimName": "c"}}]);
        let spec = json!({"hostUsers": false, "volumes": volumes, "containers": [{"name": "a", "image": "x"}]});
        let old = created(&Pod, json!({"metadata": {"name": "p", "namespace": "default"}, "spec": spec}));
        let devices = json!([{"name": "v", "devicePath": "/dev/v"}]);
        let (_, errors) = changed(&old, json!([{"name": "debug", "image": "x", "volumeDevices": devices}]));
        assert_eq!(errors, ["spec.ephemeralContainers[0].volumeDevices: Forbidden: when `hostUsers` is false"]);
    }

    #[test]
    fn a_linux_pod_gets_no_container_with_options_for_windows() {
        let spec = json!({"os": {"name": "linux"}, "containers": [{"name": "a", "image": "x"}]});
        let old = created(&Pod, json!({"metadata": {"name": "p", "namespace": "default"}, "spec": spec}));
        let context = json!({"windowsOptions": {"runAsUserName": "a"}});
        let (_, errors) = changed(&old, json!([{"name": "debug", "image": "x", "securityContext": context}]));
        let path = "spec.ephemeralContainers[0].securityContext.windowsOptions";
        assert_eq!(errors, [format!("{path}: Forbidden: windows options cannot be set for a linux pod")]);
    }
}
