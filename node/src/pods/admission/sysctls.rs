//! Checks the kernel parameters of a pod.

use crate::pods::unsupported::Rejection;
use k8s_openapi::api::core::v1::Pod;

/// Sysctls that affect only the pod itself and that every pod may set (Kubernetes: the safe sysctls).
const SAFE_SYSCTLS: [&str; 14] = [
    "kernel.shm_rmid_forced",
    "net.ipv4.ip_local_port_range",
    "net.ipv4.tcp_syncookies",
    "net.ipv4.ping_group_range",
    "net.ipv4.ip_unprivileged_port_start",
    "net.ipv4.ip_local_reserved_ports",
    "net.ipv4.tcp_keepalive_time",
    "net.ipv4.tcp_fin_timeout",
    "net.ipv4.tcp_keepalive_intvl",
    "net.ipv4.tcp_keepalive_probes",
    "net.ipv4.tcp_rmem",
    "net.ipv4.tcp_wmem",
    "net.ipv4.tcp_slow_start_after_idle",
    "net.ipv4.tcp_notsent_lowat",
];

/// Rejects sysctls that are neither safe nor in `allowed`, whose entries can end with `*`.
pub(crate) fn rejection(pod: &Pod, allowed: &[String]) -> Option<Rejection> {
    let spec = pod.spec.as_ref()?;
    spec.security_context.as_ref()?.sysctls.iter().flatten().find_map(|sysctl| {
        let name = with_dots(&sysctl.name);
        let matches =
            |pattern: String| pattern.strip_suffix('*').map_or(pattern == name, |start| name.starts_with(start));
        let is_allowed = SAFE_SYSCTLS.contains(&name.as_str()) || allowed.iter().any(|one| matches(with_dots(one)));
        // In a namespace of the host the setting would change the whole node.
        let cause = match namespace(&name) {
            _ if !is_allowed => "not allowlisted",
            Some(Namespace::Net) if spec.host_network == Some(true) => "not allowed with host Net enabled",
            Some(Namespace::Ipc) if spec.host_ipc == Some(true) => "not allowed with host IPC enabled",
            _ => return None,
        };
        Some(Rejection::new("SysctlForbidden", format!("forbidden sysctl: {name:?} {cause}")))
    })
}

pub(crate) enum Namespace {
    Net,
    Ipc,
}

/// The kernel namespace of a sysctl; `None` if it applies to the whole machine.
pub(crate) fn namespace(name: &str) -> Option<Namespace> {
    let name = with_dots(name);
    let is_ipc = ["kernel.shm", "kernel.msg", "kernel.sem", "fs.mqueue."].iter().any(|start| name.starts_with(start));
    if is_ipc { Some(Namespace::Ipc) } else { name.starts_with("net.").then_some(Namespace::Net) }
}

/// Converts a name whose separator is the slash. Its dots, as in the interface `eth0.1`, become slashes (sysctl.d(5)).
pub(crate) fn with_dots(name: &str) -> String {
    if name.chars().find(|c| matches!(c, '.' | '/')) != Some('/') {
        return name.to_owned();
    }
    name.split('/').map(|part| part.replace('.', "/")).collect::<Vec<_>>().join(".")
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    // proves: KL-21
    #[test]
    fn only_safe_and_allowed_sysctls_in_namespaces_of_the_pod_are_admitted() {
        for (name, on_host, cause) in [
            ("net/ipv4/tcp_syncookies", false, None),
            ("net.ipv4.tcp_slow_start_after_idle", false, None),
            ("net.core.somaxconn", false, None),
            ("kernel.msgmax", false, Some("not allowlisted")),
            ("net.core.somaxconn", true, Some("not allowed with host Net enabled")),
            ("kernel.shm_rmid_forced", true, Some("not allowed with host IPC enabled")),
        ] {
            let context = json!({"sysctls": [{"name": name, "value": "1"}]});
            let pod = json!({"spec": {"hostNetwork": on_host, "hostIPC": on_host, "securityContext": context}});
            let found = rejection(&serde_json::from_value(pod).unwrap(), &["net.core.*".to_owned()]);
            assert_eq!(found.map(|it| it.message), cause.map(|cause| format!("forbidden sysctl: {name:?} {cause}")));
        }
        assert_eq!(with_dots("net/ipv4/conf/eth0.1/rp_filter"), "net.ipv4.conf.eth0/1.rp_filter");
    }
}
