use super::super::policy::{Level, Standard, Version};
use super::evaluate;
use serde_json::{Value, json};

/// Details of the violations; empty if the pod meets the standard.
fn details(level: Level, minor: u32, pod: &Value) -> String {
    let version = if minor == u32::MAX { Version::Latest } else { Version::Minor(minor) };
    evaluate(pod, Standard { level, version }).map(|violations| violations.details).unwrap_or_default()
}

fn pod(spec: Value, container: Value) -> Value {
    let mut pod = json!({"metadata": {}, "spec": spec});
    let mut first = container;
    first["name"] = json!("a");
    pod["spec"]["containers"] = json!([first]);
    pod
}

// proves: EX-20
#[test]
fn a_plain_pod_meets_the_baseline_and_violates_the_restricted_level() {
    let plain = pod(json!({}), json!({}));
    assert_eq!(details(Level::Privileged, u32::MAX, &plain), "");
    assert_eq!(details(Level::Baseline, u32::MAX, &plain), "");
    assert_eq!(
        details(Level::Restricted, u32::MAX, &plain),
        "allowPrivilegeEscalation != false (container \"a\" must set securityContext.allowPrivilegeEscalation=false), \
         unrestricted capabilities (container \"a\" must set securityContext.capabilities.drop=[\"ALL\"]), runAsNonRoot != \
         true (pod or container \"a\" must set securityContext.runAsNonRoot=true), seccompProfile (pod or container \"a\" \
         must set securityContext.seccompProfile.type to \"RuntimeDefault\" or \"Localhost\")"
    );
    assert_eq!(
        details(Level::Restricted, 7, &plain),
        "runAsNonRoot != true (pod or container \"a\" must set securityContext.runAsNonRoot=true)"
    );
    let hardened = pod(
        json!({"securityContext": {"runAsNonRoot": true, "seccompProfile": {"type": "RuntimeDefault"}}}),
        json!({"securityContext": {"allowPrivilegeEscalation": false, "capabilities": {"drop": ["ALL"]}}}),
    );
    assert_eq!(details(Level::Restricted, u32::MAX, &hardened), "");
}

// proves: EX-20
#[test]
fn violations_of_the_baseline_have_the_messages_of_kube_apiserver() {
    let context = |context: Value| json!({ "securityContext": context });
    let (none, any) = (json!({}), u32::MAX);
    for (spec, container, minor, want) in [
        (
            json!({"hostNetwork": true, "hostIPC": true}),
            json!({"ports": [{"hostPort": 80}, {"hostPort": 443}, {"containerPort": 1}]}),
            any,
            "host namespaces (hostNetwork=true, hostIPC=true), hostPort (container \"a\" uses hostPorts 443, 80)",
        ),
        (
            json!({"volumes": [{"name": "v", "hostPath": {"path": "/"}}, {"name": "w", "emptyDir": {}}]}),
            context(json!({"privileged": true, "procMount": "Unmasked"})),
            any,
            "hostPath volumes (volume \"v\"), privileged (container \"a\" must not set securityContext.privileged=true), \
             procMount (container \"a\" must not set securityContext.procMount to \"Unmasked\")",
        ),
        (json!({"hostUsers": false}), context(json!({"procMount": "Unmasked"})), 35, ""),
        (
            context(json!({"appArmorProfile": {"type": "Unconfined"}, "seccompProfile": {"type": "Unconfined"}})),
            context(json!({"capabilities": {"add": ["SYS_ADMIN", "CHOWN", "NET_RAW"]}})),
            any,
            "forbidden AppArmor profile (pod must not set AppArmor profile type to \"Unconfined\"), non-default capabilities \
             (container \"a\" must not include \"NET_RAW\", \"SYS_ADMIN\" in securityContext.capabilities.add), seccompProfile \
             (pod must not set securityContext.seccompProfile.type to \"Unconfined\")",
        ),
        (
            context(json!({"seLinuxOptions": {"type": "container_engine_t", "role": "r"}})),
            context(json!({"seLinuxOptions": {"type": "x_t", "user": "u"}, "windowsOptions": {"hostProcess": true}})),
            30,
            "seLinuxOptions (pod and container \"a\" set forbidden securityContext.seLinuxOptions: types \
             \"container_engine_t\", \"x_t\"; user may not be set; role may not be set), hostProcess (container \"a\" must not \
             set securityContext.windowsOptions.hostProcess=true)",
        ),
        (
            context(json!({"sysctls": [{"name": "net.ipv4.tcp_rmem"}, {"name": "net.ipv4.tcp_syncookies"}]})),
            none.clone(),
            31,
            "forbidden sysctls (net.ipv4.tcp_rmem)",
        ),
        (context(json!({"sysctls": [{"name": "net.ipv4.tcp_rmem"}]})), none.clone(), 32, ""),
        (
            none.clone(),
            json!({"livenessProbe": {"httpGet": {"host": "h"}}, "lifecycle": {"preStop": {"httpGet": {"host": "g"}}}}),
            34,
            "probe or lifecycle host (container \"a\" uses probe or lifecycle hosts \"g\", \"h\")",
        ),
        (none, json!({"livenessProbe": {"httpGet": {"host": "h"}}}), 33, ""),
    ] {
        assert_eq!(details(Level::Baseline, minor, &pod(spec, container)), want);
    }
}

// proves: EX-20
#[test]
fn annotations_select_profiles_in_old_versions() {
    let mut annotated = pod(json!({}), json!({}));
    annotated["metadata"]["annotations"] = json!({
        "seccomp.security.alpha.kubernetes.io/pod": "unconfined",
        "container.seccomp.security.alpha.kubernetes.io/a": "runtime/default",
        "container.apparmor.security.beta.kubernetes.io/a": "unconfined",
    });
    let armor = "forbidden AppArmor profile (annotation must not set AppArmor profile type to \
                 \"container.apparmor.security.beta.kubernetes.io/a=\"unconfined\"\")";
    assert_eq!(details(Level::Baseline, 19, &annotated), armor);
    let seccomp = "seccompProfile (forbidden annotation seccomp.security.alpha.kubernetes.io/pod=\"unconfined\")";
    assert_eq!(details(Level::Baseline, 18, &annotated), format!("{armor}, {seccomp}"));
}

// proves: EX-20
#[test]
fn the_restricted_level_replaces_weaker_checks_of_the_baseline() {
    let safe = json!({"allowPrivilegeEscalation": false, "runAsNonRoot": true, "seccompProfile": {"type": "Localhost"},
        "capabilities": {"drop": ["ALL"], "add": ["CHOWN"]}});
    let spec = json!({"volumes": [{"name": "v", "hostPath": {"path": "/"}}, {"name": "w", "nfs": {"server": "s"}}],
        "securityContext": {"runAsUser": 0}});
    let mut risky = pod(spec, json!({ "securityContext": safe }));
    assert_eq!(
        details(Level::Restricted, u32::MAX, &risky),
        "unrestricted capabilities (container \"a\" must not include \"CHOWN\" in securityContext.capabilities.add), \
         restricted volume types (volumes \"v\", \"w\" use restricted volume types \"hostPath\", \"nfs\"), runAsUser=0 (pod \
         must not set runAsUser=0)"
    );
    risky["spec"]["volumes"] = json!([]);
    risky["spec"]["hostUsers"] = json!(false);
    risky["spec"]["containers"][0]["securityContext"]["runAsNonRoot"] = json!(false);
    risky["spec"]["containers"][0]["securityContext"]["capabilities"] = json!({"drop": ["ALL"]});
    assert_eq!(details(Level::Restricted, 35, &risky), "", "its root is another user on the node");
    assert_eq!(
        details(Level::Restricted, 34, &risky),
        "runAsNonRoot != true (container \"a\" must not set securityContext.runAsNonRoot=false), runAsUser=0 (pod must not set \
         runAsUser=0)"
    );
}

// proves: EX-20
#[test]
fn windows_pods_need_no_linux_settings() {
    let windows = pod(json!({"os": {"name": "windows"}, "securityContext": {"runAsNonRoot": true}}), json!({}));
    assert_eq!(details(Level::Restricted, 25, &windows), "");
    assert_ne!(details(Level::Restricted, 24, &windows), "");
}

#[test]
fn two_more_sysctls_are_allowed_since_1_37() {
    let names = ["net.ipv4.tcp_slow_start_after_idle", "net.ipv4.tcp_notsent_lowat"];
    let sysctls = names.map(|name| json!({"name": name}));
    let tuned = pod(json!({"securityContext": {"sysctls": sysctls}}), json!({}));
    assert_eq!(details(Level::Baseline, 37, &tuned), "");
    assert_eq!(details(Level::Baseline, 36, &tuned), format!("forbidden sysctls ({})", names.join(", ")));
}
