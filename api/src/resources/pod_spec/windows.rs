//! Validation of pods for Windows: Linux-only fields are forbidden, and HostProcess containers have their own rules.

use crate::resources::value::{flag, has, list};
use api_machinery::field::{Error, ErrorList, Path};
use serde_json::Value;

const FORBIDDEN: &str = "cannot be set for a windows pod";
/// Fields of a pod's security context that do not exist on Windows, in kube-apiserver's order.
const OF_POD: [&str; 11] = [
    "appArmorProfile",
    "seLinuxOptions",
    "seccompProfile",
    "fsGroup",
    "fsGroupChangePolicy",
    "sysctls",
    "runAsUser",
    "runAsGroup",
    "supplementalGroups",
    "supplementalGroupsPolicy",
    "seLinuxChangePolicy",
];
/// Fields of a container's security context that do not exist on Windows.
const OF_CONTAINER: [&str; 10] = [
    "appArmorProfile",
    "seLinuxOptions",
    "seccompProfile",
    "capabilities",
    "readOnlyRootFilesystem",
    "privileged",
    "allowPrivilegeEscalation",
    "procMount",
    "runAsUser",
    "runAsGroup",
];

/// Rejects fields that only exist on Linux.
pub(super) fn validate(spec: &Value, path: &Path, errors: &mut ErrorList) {
    let mut reject = |value: &Value, key: &'static str, path: &Path| {
        if has(value, key) {
            errors.push(Error::forbidden(&path.child(key), FORBIDDEN));
        }
    };
    OF_POD.iter().for_each(|key| reject(&spec["securityContext"], key, &path.child("securityContext")));
    reject(spec, "hostUsers", path);
    for key in ["hostPID", "hostIPC"] {
        if flag(spec, key) {
            reject(spec, key, path);
        }
    }
    reject(spec, "shareProcessNamespace", path);
    for (container, path) in containers(spec, path) {
        OF_CONTAINER.iter().for_each(|key| reject(&container["securityContext"], key, &path.child("securityContext")));
    }
}

/// Either all containers of a pod are HostProcess containers or none; they require the host network.
pub(super) fn validate_host_processes(spec: &Value, path: &Path, errors: &mut ErrorList) {
    let of = |value: &Value| value["securityContext"]["windowsOptions"]["hostProcess"].as_bool();
    let of_pod = of(spec);
    let (mut all, mut of_host) = (0, 0);
    for (container, path) in containers(spec, path) {
        let own = of(container);
        if let (Some(of_pod), Some(own)) = (of_pod, own)
            && of_pod != own
        {
            let path = path.child("securityContext").child("windowsOptions").child("hostProcess");
            let text = format!("pod hostProcess value must be identical if both are specified, was {of_pod}");
            errors.push(Error::invalid(&path, own, text));
        }
        all += 1;
        of_host += usize::from(own.or(of_pod) == Some(true));
    }
    if of_host == 0 {
        return;
    }
    if of_host != all {
        let text = "If pod contains any hostProcess containers then all containers must be HostProcess containers";
        errors.push(Error::invalid(path, "", text));
    }
    if !flag(spec, "hostNetwork") {
        let text = "hostNetwork must be true if pod contains any hostProcess containers";
        errors.push(Error::invalid(&path.child("hostNetwork"), false, text));
    }
}

/// All containers with their paths.
fn containers<'a>(spec: &'a Value, path: &Path) -> Vec<(&'a Value, Path)> {
    let keys = ["initContainers", "containers", "ephemeralContainers"];
    let of = |key: &'static str| {
        let path = path.child(key);
        list(spec, key).iter().enumerate().map(move |(index, container)| (container, path.index(index)))
    };
    keys.into_iter().flat_map(of).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::resources::testing::messages;
    use serde_json::json;

    // proves: AM-33
    #[test]
    fn a_windows_pod_cannot_have_linux_fields() {
        let spec = json!({
            "securityContext": {"runAsUser": 5, "windowsOptions": {}},
            "hostPID": false,
            "hostUsers": true,
            "containers": [{"securityContext": {"privileged": false}}],
        });
        let mut errors = ErrorList::new();
        validate(&spec, &Path::root("spec"), &mut errors);
        assert_eq!(
            messages(errors),
            [
                "spec.securityContext.runAsUser: Forbidden: cannot be set for a windows pod",
                "spec.hostUsers: Forbidden: cannot be set for a windows pod",
                "spec.containers[0].securityContext.privileged: Forbidden: cannot be set for a windows pod",
            ]
        );
    }

    // proves: AM-33
    #[test]
    fn host_process_containers_cannot_be_mixed_with_others() {
        let host = |is: bool| json!({"securityContext": {"windowsOptions": {"hostProcess": is}}});
        let of = |spec: Value| {
            let mut errors = ErrorList::new();
            validate_host_processes(&spec, &Path::root("spec"), &mut errors);
            messages(errors)
        };
        assert_eq!(of(json!({"containers": [{}]})), [""; 0]);
        assert_eq!(of(json!({"hostNetwork": true, "containers": [host(true), host(true)]})), [""; 0]);
        let mut mixed = host(true);
        mixed["containers"] = json!([{}, host(false)]);
        assert_eq!(
            of(mixed),
            [
                "spec.containers[1].securityContext.windowsOptions.hostProcess: Invalid value: false: pod hostProcess \
                 value must be identical if both are specified, was true",
                "spec: Invalid value: \"\": If pod contains any hostProcess containers then all containers must be \
                 HostProcess containers",
                "spec.hostNetwork: Invalid value: false: hostNetwork must be true if pod contains any hostProcess \
                 containers",
            ]
        );
    }
}
