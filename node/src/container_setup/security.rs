//! Computes the privileges and resource limits of a container from its own settings and those of its pod. Pure.

use crate::pods::observed::{containers, is_sidecar, long_running};
use crate::pods::resources::{Size, qos_class, unclaimed_memory_bytes};
use crate::static_pods::is_static;
use api_client::volumes::annotation;
use k8s_openapi::api::core::v1::{AppArmorProfile, Capabilities, Container, Pod, SELinuxOptions, SecurityContext};
use node_cri::{Image, Profile, Resources, SeLinux, Security};
use std::path::Path;

/// Folder of seccomp profiles, in the agent's folder (kubelet: `seccomp` in its root folder).
const SECCOMP_FOLDER: &str = "seccomp";
/// Runtimes truncate higher user IDs, which can make them 0.
const UID_MAX: i64 = i32::MAX as i64;
const GUARANTEED_OOM_SCORE: i64 = -997;
const BEST_EFFORT_OOM_SCORE: i64 = 1000;

/// The privileges of a container, whose own settings override those of the pod. `root` is the agent's folder, which
/// contains the seccomp profiles.
pub fn security(pod: &Pod, container: &Container, root: &Path) -> Security {
    let of_pod = pod.spec.as_ref().and_then(|spec| spec.security_context.clone()).unwrap_or_default();
    let own = container.security_context.clone().unwrap_or_default();
    let capabilities = own.capabilities.unwrap_or_default();
    let seccomp = own.seccomp_profile.or(of_pod.seccomp_profile);
    let seccomp = seccomp.map(|named| {
        let file = root.join(SECCOMP_FOLDER).join(named.localhost_profile.unwrap_or_default());
        profile(&named.type_, file.display().to_string())
    });
    let of_field = |named: AppArmorProfile| profile(&named.type_, named.localhost_profile.unwrap_or_default());
    let app_armor = own.app_armor_profile.map(of_field).or_else(|| annotated_app_armor(pod, container));
    let app_armor = app_armor.or(of_pod.app_armor_profile.map(of_field));
    let mut groups = of_pod.supplemental_groups.unwrap_or_default();
    groups.extend(of_pod.fs_group.filter(|group| !groups.contains(group)));
    Security {
        privileged: is_privileged(container.security_context.as_ref()),
        needs_frame_filter: needs_frame_filter(pod, &capabilities),
        add_capabilities: capabilities.add.unwrap_or_default(),
        drop_capabilities: capabilities.drop.unwrap_or_default(),
        run_as_user: own.run_as_user.or(of_pod.run_as_user),
        run_as_group: own.run_as_group.or(of_pod.run_as_group),
        run_as_username: String::new(),
        supplemental_groups: groups,
        readonly_rootfs: own.read_only_root_filesystem.unwrap_or(false),
        no_new_privs: own.allow_privilege_escalation == Some(false),
        seccomp: seccomp.unwrap_or_default(),
        app_armor,
        selinux: own.se_linux_options.or(of_pod.se_linux_options).map(selinux),
        unmasked_proc: own.proc_mount.as_deref() == Some("Unmasked"),
        pid_target: None,
    }
}

/// True for a container with `NET_RAW`, which runtimes grant by default. A pod that may configure its network while it runs gets no filter,
/// because routers and virtual machines send from other addresses.
fn needs_frame_filter(pod: &Pod, own: &Capabilities) -> bool {
    let includes = |list: &Option<Vec<String>>, name: &str| {
        list.iter().flatten().any(|one| one.eq_ignore_ascii_case(name) || one.eq_ignore_ascii_case("ALL"))
    };
    let is_admin = |context: &SecurityContext| {
        is_privileged(Some(context)) || context.capabilities.as_ref().is_some_and(|all| includes(&all.add, "NET_ADMIN"))
    };
    (includes(&own.add, "NET_RAW") || !includes(&own.drop, "NET_RAW"))
        && !pod.spec.iter().flat_map(long_running).filter_map(|one| one.security_context.as_ref()).any(is_admin)
}

pub(super) fn is_privileged(context: Option<&SecurityContext>) -> bool {
    context.is_some_and(|context| context.privileged == Some(true))
}

/// True if the container or its pod selects a seccomp profile.
pub(super) fn has_seccomp_profile(pod: &Pod, container: &Container) -> bool {
    let of_pod = pod.spec.as_ref().and_then(|spec| spec.security_context.as_ref()?.seccomp_profile.as_ref());
    of_pod.is_some() || container.security_context.as_ref().is_some_and(|own| own.seccomp_profile.is_some())
}

/// An SELinux label for the runtime.
pub(super) fn selinux(options: SELinuxOptions) -> SeLinux {
    let SELinuxOptions { level, role, type_, user } = options;
    let [level, role, kind, user] = [level, role, type_, user].map(Option::unwrap_or_default);
    SeLinux { user, role, kind, level }
}

/// The AppArmor profile in the deprecated annotation of a static pod. For other pods the API server copies it to the container when
/// they are created. Their annotation is ignored here, because one that was added later has not passed PodSecurity.
fn annotated_app_armor(pod: &Pod, container: &Container) -> Option<Profile> {
    let key = format!("container.apparmor.security.beta.kubernetes.io/{}", container.name);
    match annotation(pod, &key).filter(|_| is_static(pod))? {
        "runtime/default" => Some(Profile::RuntimeDefault),
        "unconfined" => Some(Profile::Unconfined),
        other => other.strip_prefix("localhost/").map(|name| Profile::Localhost(name.to_owned())),
    }
}

fn profile(kind: &str, path: String) -> Profile {
    match kind {
        "Unconfined" => Profile::Unconfined,
        "Localhost" => Profile::Localhost(path),
        // Also for a misspelled type in a static pod, which the API server has not validated.
        _ => Profile::RuntimeDefault,
    }
}

/// Rejects a container that would run as root although `runAsNonRoot` is set.
///
/// # Errors
/// The container would run as root, or its user cannot be determined. The message is the kubelet's.
pub fn verify_non_root(pod: &Pod, container: &Container, image: &Image) -> Result<(), String> {
    let of_pod = pod.spec.as_ref().and_then(|spec| spec.security_context.clone()).unwrap_or_default();
    let own = container.security_context.clone().unwrap_or_default();
    if own.run_as_non_root.or(of_pod.run_as_non_root) != Some(true) {
        return Ok(());
    }
    let meta = &pod.metadata;
    let text = |value: &Option<String>| value.clone().unwrap_or_default();
    let pod_name = format!("{}_{}({})", text(&meta.name), text(&meta.namespace), text(&meta.uid));
    let subject = format!("(pod: {pod_name:?}, container: {})", container.name);
    match (own.run_as_user.or(of_pod.run_as_user), image.uid) {
        (Some(0), _) => Err(format!("container's runAsUser breaks non-root policy {subject}")),
        (Some(_), _) => Ok(()),
        (None, Some(1..=UID_MAX)) => Ok(()),
        (None, Some(uid)) if uid != 0 => {
            Err(format!("container has runAsNonRoot and image has an invalid user ID ({uid}) {subject}"))
        }
        (None, None) if !image.username.is_empty() => Err(format!(
            "container has runAsNonRoot and image has non-numeric user ({}), cannot verify user is non-root {subject}",
            image.username
        )),
        (None, _) => Err(format!("container has runAsNonRoot and image will run as root {subject}")),
    }
}

/// The resource settings of a container, computed from its requests and limits as by the kubelet.
pub fn resources(pod: &Pod, container: &Container, node_memory_bytes: u64) -> Resources {
    let size = Size::of_container(pod, container);
    let oom_score_adj = match qos_class(pod) {
        _ if is_node_critical(pod) => GUARANTEED_OOM_SCORE,
        "Guaranteed" => GUARANTEED_OOM_SCORE,
        "BestEffort" => BEST_EFFORT_OOM_SCORE,
        _ => {
            let share = protected_bytes(pod, container).saturating_mul(1000) / node_memory_bytes.max(1);
            // Always between the scores of guaranteed and best-effort pods.
            (1000 - share.min(1000).cast_signed()).clamp(1000 + GUARANTEED_OOM_SCORE, BEST_EFFORT_OOM_SCORE - 1)
        }
    };
    Resources { oom_score_adj, ..size.for_kernel() }
}

/// The memory request that counts for the OOM score. Sidecars are not killed before all app containers, and the part of
/// the pod's own request that no container claims is shared equally.
fn protected_bytes(pod: &Pod, container: &Container) -> u64 {
    let request = |container: &Container| Size::of_container(pod, container).memory_request;
    let Some(spec) = &pod.spec else { return 0 };
    let smallest = spec.containers.iter().map(request).min().filter(|_| is_sidecar(container));
    let rest = unclaimed_memory_bytes(spec);
    request(container).max(smallest.unwrap_or(0)).saturating_add(rest / containers(pod).count().max(1) as u64)
}

/// `system-node-critical` pods are killed last.
fn is_node_critical(pod: &Pod) -> bool {
    pod.spec.as_ref().and_then(|spec| spec.priority_class_name.as_deref()) == Some("system-node-critical")
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    fn pod(security: Value, qos: &str) -> Pod {
        serde_json::from_value(json!({"metadata": {"name": "p", "namespace": "n", "uid": "u"},
            "spec": {"containers": [], "securityContext": security}, "status": {"qosClass": qos}}))
        .unwrap()
    }

    fn container(spec: Value) -> Container {
        let mut object = json!({"name": "c"});
        object.as_object_mut().unwrap().extend(spec.as_object().unwrap().clone());
        serde_json::from_value(object).unwrap()
    }

    #[test]
    fn requests_and_limits_become_settings_of_the_kernel() {
        let run = |qos: &str, resources_of: Value| {
            let one = resources(&pod(json!({}), qos), &container(json!({ "resources": resources_of })), 4 << 30);
            (one.cpu_shares, one.cpu_quota, one.memory_limit_bytes, one.oom_score_adj)
        };
        assert_eq!(run("BestEffort", json!({})), (2, 0, 0, 1000));
        let half = json!({"limits": {"cpu": "500m", "memory": "64Mi"}});
        assert_eq!(run("Guaranteed", half), (512, 50_000, 64 << 20, -997));
        assert_eq!(run("Burstable", json!({"requests": {"cpu": "1", "memory": "1Gi"}})), (1024, 0, 0, 750));
        assert_eq!(run("Burstable", json!({"limits": {"cpu": "1m"}})), (2, 1000, 0, 999));
    }

    #[test]
    fn the_oom_score_shares_only_the_unclaimed_memory_request_of_the_pod() {
        let memory = |bytes: &str| json!({"requests": {"memory": bytes}});
        let score = |own: Value, init: &str, overhead: &str| {
            let app = container(json!({"resources": memory("100")}));
            let spec = json!({"resources": own, "overhead": {"memory": overhead}, "containers": [app],
                "initContainers": [{"name": "i", "resources": memory(init)}]});
            let pod: Pod = serde_json::from_value(json!({"metadata": {}, "spec": spec})).unwrap();
            resources(&pod, &app, 1000).oom_score_adj
        };
        assert_eq!(score(memory("500"), "0", "0"), 700);
        assert_eq!(score(memory("500"), "300", "0"), 800, "a large init container");
        assert_eq!(score(memory("500"), "0", "200"), 700, "overhead");
        assert_eq!(score(json!({"requests": {"cpu": "1"}}), "300", "200"), 900, "no memory request");
    }

    #[test]
    fn the_security_context_of_a_container_overrides_that_of_its_pod() {
        let pod = pod(
            json!({"runAsUser": 1, "runAsGroup": 2, "fsGroup": 3, "supplementalGroups": [4],
            "seLinuxOptions": {"level": "s0:c1"},
            "seccompProfile": {"type": "RuntimeDefault"}}),
            "BestEffort",
        );
        let own = json!({"securityContext": {"runAsUser": 9, "readOnlyRootFilesystem": true,
            "allowPrivilegeEscalation": false, "capabilities": {"add": ["NET_ADMIN"], "drop": ["ALL"]}}});
        let got = security(&pod, &container(own), Path::new("/r"));
        assert_eq!((got.run_as_user, got.run_as_group), (Some(9), Some(2)));
        assert_eq!(got.supplemental_groups, [4, 3]);
        assert_eq!(got.selinux, Some(SeLinux { level: "s0:c1".to_owned(), ..SeLinux::default() }));
        assert!(got.readonly_rootfs && got.no_new_privs && !got.privileged);
        assert_eq!((&got.seccomp, &got.app_armor), (&Profile::RuntimeDefault, &None));
        let local = json!({"securityContext": {
            "seccompProfile": {"type": "Localhost", "localhostProfile": "a/b.json"},
            "appArmorProfile": {"type": "Localhost", "localhostProfile": "mine"}}});
        let local = security(&pod, &container(local), Path::new("/r"));
        assert_eq!(local.seccomp, Profile::Localhost("/r/seccomp/a/b.json".to_owned()));
        assert_eq!(local.app_armor, Some(Profile::Localhost("mine".to_owned())));
        assert_eq!((got.add_capabilities, got.drop_capabilities), (vec!["NET_ADMIN".into()], vec!["ALL".into()]));
    }

    #[test]
    fn a_static_pod_gets_the_app_armor_profile_of_its_annotation() {
        let mut pod = pod(json!({}), "BestEffort");
        let annotations = json!({"kubernetes.io/config.hash": "u",
            "container.apparmor.security.beta.kubernetes.io/c": "localhost/strict"});
        pod.metadata.annotations = serde_json::from_value(annotations).unwrap();
        let selected = |pod: &Pod| security(pod, &container(json!({})), Path::new("/r")).app_armor;
        assert_eq!(selected(&pod), Some(Profile::Localhost("strict".to_owned())));
        pod.metadata.resource_version = Some("1".to_owned());
        assert_eq!(selected(&pod), None, "a pod of the API server");
    }

    #[test]
    fn an_unknown_type_of_profile_does_not_make_a_container_unconfined() {
        let misspelled = json!({"type": "runtimeDefault"});
        let pod = pod(json!({"seccompProfile": misspelled, "appArmorProfile": misspelled}), "BestEffort");
        let selected = security(&pod, &container(json!({})), Path::new("/r"));
        assert_eq!((selected.seccomp, selected.app_armor), (Profile::RuntimeDefault, Some(Profile::RuntimeDefault)));
    }

    #[test]
    fn run_as_non_root_rejects_a_container_that_would_run_as_root() {
        let check = |context: Value, uid: Option<i64>, username: &str| {
            let image = Image { uid, username: username.into(), ..Image::default() };
            let pod = pod(json!({"runAsNonRoot": true}), "BestEffort");
            verify_non_root(&pod, &container(json!({ "securityContext": context })), &image)
        };
        assert_eq!(check(json!({"runAsUser": 5}), None, ""), Ok(()));
        assert_eq!(check(json!({}), Some(5), ""), Ok(()));
        assert_eq!(check(json!({"runAsNonRoot": false}), Some(0), ""), Ok(()));
        let subject = "(pod: \"p_n(u)\", container: c)";
        let root = format!("container has runAsNonRoot and image will run as root {subject}");
        assert_eq!(check(json!({}), None, ""), Err(root.clone()));
        assert_eq!(check(json!({}), Some(0), ""), Err(root));
        let user = format!("container's runAsUser breaks non-root policy {subject}");
        assert_eq!(check(json!({"runAsUser": 0}), None, ""), Err(user));
        for uid in [1 << 32, -1] {
            assert!(check(json!({}), Some(uid), "").is_err(), "{uid}");
        }
        assert!(check(json!({}), None, "nobody").unwrap_err().contains("image has non-numeric user (nobody)"));
    }

    #[test]
    fn frames_are_filtered_for_net_raw_unless_the_pod_may_configure_its_network() {
        let admin = json!({"capabilities": {"add": ["NET_ADMIN"]}});
        for (own, other, wanted) in [
            (json!({}), json!({}), true),
            // containerd adds the prefix itself, so this name drops nothing.
            (json!({"drop": ["CAP_NET_RAW"]}), json!({}), true),
            (json!({"drop": ["ALL"], "add": ["net_raw"]}), json!({}), true),
            (json!({"drop": ["ALL"]}), json!({}), false),
            (json!({}), json!({"name": "init", "securityContext": admin}), true),
            (json!({}), json!({"name": "sidecar", "restartPolicy": "Always", "securityContext": admin}), false),
            (
                json!({}),
                json!({"name": "sidecar", "restartPolicy": "Always", "securityContext": {"privileged": true}}),
                false,
            ),
        ] {
            let app = container(json!({"securityContext": {"capabilities": own}}));
            let spec = json!({"containers": [app], "initContainers": [other]});
            let pod: Pod = serde_json::from_value(json!({"metadata": {}, "spec": spec})).unwrap();
            assert_eq!(security(&pod, &app, Path::new("/")).needs_frame_filter, wanted, "{own} {other}");
        }
    }
}
