//! Validation of pods for Windows: Linux-only fields are forbidden, and HostProcess containers have their own rules.

use crate::resources::check;
use crate::resources::value::{flag, has, list};
use api_machinery::field::{Error, ErrorList, Path};
use api_machinery::names::is_dns1123_label;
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

const CREDENTIAL_SPEC_BYTES_MAX: usize = 64 * 1024;
const DOMAIN_BYTES_MAX: usize = 255;
const NET_BIOS_CHARS_MAX: usize = 15;
const USER_BYTES_MAX: usize = 104;
const FORBIDDEN_IN_NET_BIOS: &str = r#"/:*?"<>|"#;
const FORBIDDEN_IN_USER: &str = r#""/\:;|=,+*?<>@[]"#;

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

/// Validates `windowsOptions` in the security context of a pod or container.
pub(super) fn validate_options(context: &Value, path: &Path, errors: &mut ErrorList) {
    let Some(options) = context.get("windowsOptions") else { return };
    let path = path.child("windowsOptions");
    if let Some(name) = options["gmsaCredentialSpecName"].as_str() {
        check::subdomain(name, &path.child("gmsaCredentialSpecName"), errors);
    }
    if let Some(spec) = options["gmsaCredentialSpec"].as_str() {
        let path = path.child("gmsaCredentialSpec");
        if spec.is_empty() {
            errors.push(Error::invalid(&path, spec, "gmsaCredentialSpec cannot be an empty string"));
        } else if spec.len() > CREDENTIAL_SPEC_BYTES_MAX {
            errors.push(Error::invalid(&path, spec, "gmsaCredentialSpec size must be under 64 KiB"));
        }
    }
    if let Some(name) = options["runAsUserName"].as_str() {
        check::add_invalid(user_name_problems(name), name, &path.child("runAsUserName"), errors);
    }
}

/// Checks a name of the form `user` or `domain\user`.
fn user_name_problems(name: &str) -> Vec<String> {
    let (domain, user) = name.split_once('\\').map_or((None, name), |(domain, user)| (Some(domain), user));
    let of_name = [
        (name.is_empty(), "cannot be an empty string"),
        (name.contains(|c: char| c.is_ascii_control()), "cannot contain control characters"),
        (user.contains('\\'), "cannot contain more than one backslash"),
    ];
    if let Some((_, problem)) = of_name.into_iter().find(|(applies, _)| *applies) {
        return vec![format!("runAsUserName {problem}")];
    }
    let characters = format!("User cannot contain the following characters: {FORBIDDEN_IN_USER}");
    let of_parts = [
        (domain.is_some_and(|domain| domain.len() > DOMAIN_BYTES_MAX), "Domain length must be under 256 characters"),
        (domain.is_some_and(|domain| !is_domain(domain)), "Domain doesn't match the NetBios nor the DNS format"),
        (user.is_empty(), "User cannot be empty"),
        (user.len() > USER_BYTES_MAX, "User length must not be longer than 104 characters"),
        (!user.is_empty() && user.trim_matches(['.', ' ']).is_empty(), "User cannot contain only periods or spaces"),
        (user.contains(|c: char| FORBIDDEN_IN_USER.contains(c)), characters.as_str()),
    ];
    of_parts
        .into_iter()
        .filter(|(applies, _)| *applies)
        .map(|(_, problem)| format!("runAsUserName's {problem}"))
        .collect()
}

/// True for a NetBIOS name, and for a DNS name in upper or lower case.
fn is_domain(domain: &str) -> bool {
    let is_net_bios = (1..=NET_BIOS_CHARS_MAX).contains(&domain.chars().count())
        && !domain.starts_with('.')
        && !domain.contains(|c: char| FORBIDDEN_IN_NET_BIOS.contains(c));
    is_net_bios || domain.to_ascii_lowercase().split('.').all(|label| is_dns1123_label(label).is_empty())
}

/// Either all containers of a pod are HostProcess containers or none; they require the host network.
pub(super) fn validate_host_processes(spec: &Value, path: &Path, errors: &mut ErrorList) {
    let of = |value: &Value| value["securityContext"]["windowsOptions"]["hostProcess"].as_bool();
    let of_pod = of(spec);
    let is_set_in = |key: &str| list(spec, key).iter().any(|container| of(container).is_some());
    if of_pod.is_none() && !["initContainers", "containers", "ephemeralContainers"].into_iter().any(is_set_in) {
        return;
    }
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
