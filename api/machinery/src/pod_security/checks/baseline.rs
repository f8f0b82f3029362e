//! Checks of the baseline level.

use super::{Pod, Set, Violation, capabilities as changed, has, named, plural, quoted, text};
use crate::gotext::quote;
use crate::value::{bool_at, i64_at, items_at, map_at};
use serde_json::Value;
use std::collections::BTreeSet;

const CAPABILITIES: &[&str] = &[
    "AUDIT_WRITE",
    "CHOWN",
    "DAC_OVERRIDE",
    "FOWNER",
    "FSETID",
    "KILL",
    "MKNOD",
    "NET_BIND_SERVICE",
    "SETFCAP",
    "SETGID",
    "SETPCAP",
    "SETUID",
    "SYS_CHROOT",
];
/// Allowed sysctls, with the first minor version in which they are.
const SYSCTLS: &[(&str, u32)] = &[
    ("kernel.shm_rmid_forced", 0),
    ("net.ipv4.ip_local_port_range", 0),
    ("net.ipv4.tcp_syncookies", 0),
    ("net.ipv4.ping_group_range", 0),
    ("net.ipv4.ip_unprivileged_port_start", 0),
    ("net.ipv4.ip_local_reserved_ports", 27),
    ("net.ipv4.tcp_keepalive_time", 29),
    ("net.ipv4.tcp_fin_timeout", 29),
    ("net.ipv4.tcp_keepalive_intvl", 29),
    ("net.ipv4.tcp_keepalive_probes", 29),
    ("net.ipv4.tcp_rmem", 32),
    ("net.ipv4.tcp_wmem", 32),
    ("net.ipv4.tcp_slow_start_after_idle", 37),
    ("net.ipv4.tcp_notsent_lowat", 37),
];
/// Allowed SELinux types, with the first minor version in which they are.
const SE_LINUX_TYPES: &[(&str, u32)] =
    &[("", 0), ("container_t", 0), ("container_init_t", 0), ("container_kvm_t", 0), ("container_engine_t", 31)];
const APP_ARMOR_ANNOTATION: &str = "container.apparmor.security.beta.kubernetes.io/";
const SECCOMP_ANNOTATION: &str = "seccomp.security.alpha.kubernetes.io/pod";
const SECCOMP_CONTAINER_ANNOTATION: &str = "container.seccomp.security.alpha.kubernetes.io/";

fn is_allowed(list: &[(&str, u32)], name: &str, minor: u32) -> bool {
    list.iter().any(|(allowed, since)| *allowed == name && *since <= minor)
}

/// True for the profile types that confine a container.
pub(super) fn is_confined(profile: &str) -> bool {
    matches!(profile, "RuntimeDefault" | "Localhost")
}

pub(super) fn app_armor(pod: &Pod<'_>) -> Option<Violation> {
    let mut values = Set::new();
    let mut setters: Vec<String> = pod
        .setters(|context| {
            let profile = text(context, &["appArmorProfile", "type"]);
            let is_bad = has(context, &["appArmorProfile"]) && !is_confined(profile);
            if is_bad {
                values.insert(profile);
            }
            is_bad
        })
        .into_iter()
        .collect();
    let mut values: Vec<String> = values.into_iter().map(str::to_owned).collect();
    let annotations = map_at(pod.metadata, &["annotations"]).into_iter().flatten().filter(|(key, value)| {
        let value = value.as_str().unwrap_or_default();
        let is_fine = matches!(value, "" | "runtime/default") || value.starts_with("localhost/");
        key.starts_with(APP_ARMOR_ANNOTATION) && !is_fine
    });
    let annotations: BTreeSet<String> = annotations.map(annotation_text).collect();
    if !annotations.is_empty() {
        setters.push(format!("annotation{}", plural(annotations.len())));
        values.extend(annotations);
    }
    (!setters.is_empty()).then(|| Violation {
        reason: if values.len() == 1 { "forbidden AppArmor profile" } else { "forbidden AppArmor profiles" },
        detail: format!(
            "{} must not set AppArmor profile type to {}",
            setters.join(" and "),
            quoted(values.iter().map(String::as_str))
        ),
    })
}

fn annotation_text((key, value): (&String, &Value)) -> String {
    format!("{key}={}", quote(value.as_str().unwrap_or_default()))
}

pub(super) fn capabilities(pod: &Pod<'_>) -> Option<Violation> {
    let mut added = Set::new();
    let bad = pod.containers_with(|container| {
        let bad: Vec<&str> = changed(container, "add").filter(|name| !CAPABILITIES.contains(name)).collect();
        added.extend(&bad);
        !bad.is_empty()
    });
    (!bad.is_empty()).then(|| Violation {
        reason: "non-default capabilities",
        detail: format!(
            "{} must not include {} in securityContext.capabilities.add",
            named("container", &bad),
            quoted(added)
        ),
    })
}

pub(super) fn host_namespaces(pod: &Pod<'_>) -> Option<Violation> {
    let used = ["hostNetwork", "hostPID", "hostIPC"].into_iter().filter(|key| bool_at(pod.spec, &[key]) == Some(true));
    let used: Vec<String> = used.map(|key| format!("{key}=true")).collect();
    (!used.is_empty()).then(|| Violation { reason: "host namespaces", detail: used.join(", ") })
}

pub(super) fn host_path_volumes(pod: &Pod<'_>) -> Option<Violation> {
    let volumes = items_at(pod.spec, &["volumes"]).iter().filter(|volume| has(volume, &["hostPath"]));
    let volumes: Vec<&str> = volumes.map(|volume| text(volume, &["name"])).collect();
    (!volumes.is_empty()).then(|| Violation { reason: "hostPath volumes", detail: named("volume", &volumes) })
}

pub(super) fn host_ports(pod: &Pod<'_>) -> Option<Violation> {
    let mut ports = BTreeSet::new();
    let bad = pod.containers_with(|container| {
        let used = items_at(container, &["ports"]).iter().filter_map(|port| i64_at(port, &["hostPort"]));
        let used: Vec<String> = used.filter(|port| *port != 0).map(|port| port.to_string()).collect();
        let is_bad = !used.is_empty();
        ports.extend(used);
        is_bad
    });
    (!bad.is_empty()).then(|| Violation {
        reason: "hostPort",
        detail: format!(
            "{} {} hostPort{} {}",
            named("container", &bad),
            if bad.len() == 1 { "uses" } else { "use" },
            plural(ports.len()),
            ports.into_iter().collect::<Vec<_>>().join(", ")
        ),
    })
}

pub(super) fn probe_hosts(pod: &Pod<'_>) -> Option<Violation> {
    const HANDLERS: [&[&str]; 5] = [
        &["livenessProbe"],
        &["readinessProbe"],
        &["startupProbe"],
        &["lifecycle", "postStart"],
        &["lifecycle", "preStop"],
    ];
    let mut hosts = Set::new();
    let bad = pod.containers_with(|container| {
        let of = |handler: &[&str]| {
            ["httpGet", "tcpSocket"].map(|action| text(container, &[handler, &[action, "host"]].concat()))
        };
        let used: Vec<&str> = HANDLERS.into_iter().flat_map(of).filter(|host| !host.is_empty()).collect();
        hosts.extend(&used);
        !used.is_empty()
    });
    let bad: Set<'_> = bad.into_iter().collect();
    (!bad.is_empty()).then(|| Violation {
        reason: "probe or lifecycle host",
        detail: format!(
            "{} {} probe or lifecycle host{} {}",
            named("container", &bad),
            if bad.len() == 1 { "uses" } else { "use" },
            plural(hosts.len()),
            quoted(hosts)
        ),
    })
}

pub(super) fn privileged(pod: &Pod<'_>) -> Option<Violation> {
    let bad = pod.containers_with(|container| bool_at(container, &["securityContext", "privileged"]) == Some(true));
    (!bad.is_empty()).then(|| Violation {
        reason: "privileged",
        detail: format!("{} must not set securityContext.privileged=true", named("container", &bad)),
    })
}

/// Since 1.35, pods with their own users may see an unmasked `/proc`.
pub(super) fn proc_mount(pod: &Pod<'_>) -> Option<Violation> {
    if pod.minor >= 35 && pod.has_own_users() { None } else { masked_proc_mount(pod) }
}

pub(super) fn masked_proc_mount(pod: &Pod<'_>) -> Option<Violation> {
    let mut kinds = Set::new();
    let bad = pod.containers_with(|container| {
        let kind = text(container, &["securityContext", "procMount"]);
        let is_bad = has(container, &["securityContext", "procMount"]) && kind != "Default";
        if is_bad {
            kinds.insert(kind);
        }
        is_bad
    });
    (!bad.is_empty()).then(|| Violation {
        reason: "procMount",
        detail: format!("{} must not set securityContext.procMount to {}", named("container", &bad), quoted(kinds)),
    })
}

pub(super) fn se_linux(pod: &Pod<'_>) -> Option<Violation> {
    let (mut types, mut sets_user, mut sets_role) = (Set::new(), false, false);
    let setters = pod.setters(|context| {
        let of = |key| text(context, &["seLinuxOptions", key]);
        let (kind, has_user, has_role) = (of("type"), !of("user").is_empty(), !of("role").is_empty());
        let is_type_bad = !is_allowed(SE_LINUX_TYPES, kind, pod.minor);
        if is_type_bad {
            types.insert(kind);
        }
        sets_user |= has_user;
        sets_role |= has_role;
        is_type_bad || has_user || has_role
    })?;
    let mut bad = Vec::new();
    if !types.is_empty() {
        bad.push(named("type", &types));
    }
    if sets_user {
        bad.push("user may not be set".to_owned());
    }
    if sets_role {
        bad.push("role may not be set".to_owned());
    }
    let detail = format!("{setters} set forbidden securityContext.seLinuxOptions: {}", bad.join("; "));
    Some(Violation { reason: "seLinuxOptions", detail })
}

pub(super) fn seccomp(pod: &Pod<'_>) -> Option<Violation> {
    if pod.minor < 19 { seccomp_annotations(pod) } else { seccomp_fields(pod) }
}

fn seccomp_annotations(pod: &Pod<'_>) -> Option<Violation> {
    let containers =
        pod.containers().map(|container| format!("{SECCOMP_CONTAINER_ANNOTATION}{}", text(container, &["name"])));
    let keys: BTreeSet<String> = containers.chain([SECCOMP_ANNOTATION.to_owned()]).collect();
    let annotations = map_at(pod.metadata, &["annotations"]);
    let bad = keys.iter().filter_map(|key| {
        let value = annotations?.get(key)?.as_str()?;
        let is_fine = matches!(value, "runtime/default" | "docker/default") || value.starts_with("localhost/");
        (!is_fine).then(|| format!("{key}={}", quote(value)))
    });
    let bad: Vec<String> = bad.collect();
    let detail = || format!("forbidden annotation{} {}", plural(bad.len()), bad.join(", "));
    (!bad.is_empty()).then(|| Violation { reason: "seccompProfile", detail: detail() })
}

/// Rejects profiles that do not confine a container. Profiles that are not set are fine.
pub(super) fn seccomp_fields(pod: &Pod<'_>) -> Option<Violation> {
    let mut kinds = Set::new();
    let setters = pod.setters(|context| {
        let kind = text(context, &["seccompProfile", "type"]);
        let is_bad = has(context, &["seccompProfile"]) && !is_confined(kind);
        if is_bad {
            kinds.insert(kind);
        }
        is_bad
    })?;
    let detail = format!("{setters} must not set securityContext.seccompProfile.type to {}", quoted(kinds));
    Some(Violation { reason: "seccompProfile", detail })
}

pub(super) fn sysctls(pod: &Pod<'_>) -> Option<Violation> {
    let used = items_at(pod.spec, &["securityContext", "sysctls"]).iter().map(|sysctl| text(sysctl, &["name"]));
    let bad: Vec<&str> = used.filter(|name| !is_allowed(SYSCTLS, name, pod.minor)).collect();
    (!bad.is_empty()).then(|| Violation { reason: "forbidden sysctls", detail: bad.join(", ") })
}

pub(super) fn windows_host_process(pod: &Pod<'_>) -> Option<Violation> {
    let setters = pod.setters(|context| bool_at(context, &["windowsOptions", "hostProcess"]) == Some(true))?;
    let detail = format!("{setters} must not set securityContext.windowsOptions.hostProcess=true");
    Some(Violation { reason: "hostProcess", detail })
}
