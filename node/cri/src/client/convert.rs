//! Converts between the types of this crate and the messages of CRI.

use super::{pins, proto};
use crate::types::*;
use jiff::Timestamp;
use std::path::Path;
use std::sync::LazyLock;

/// A longer message of a container is truncated. That of a failed start can quote the whole command.
const MESSAGE_BYTES_MAX: usize = 16 << 10;

/// Paths hidden from containers unless they request an unmasked `/proc` (kubelet: `defaultMaskedPaths`). Always sent,
/// because the runtime hides nothing if the list is empty.
const MASKED_PATHS: [&str; 12] = [
    "/proc/asound",
    "/proc/acpi",
    "/proc/interrupts",
    "/proc/kcore",
    "/proc/keys",
    "/proc/latency_stats",
    "/proc/timer_list",
    "/proc/timer_stats",
    "/proc/sched_debug",
    "/proc/scsi",
    "/sys/firmware",
    "/sys/devices/virtual/powercap",
];
/// Hidden too, because these counters reveal the load of other pods.
static THROTTLE_PATHS: LazyLock<Vec<String>> = LazyLock::new(|| throttle_paths(Path::new("/sys/devices/system/cpu")));
/// Paths that containers cannot write (kubelet: `defaultReadonlyPaths`).
const READONLY_PATHS: [&str; 5] = ["/proc/bus", "/proc/fs", "/proc/irq", "/proc/sys", "/proc/sysrq-trigger"];
/// containerd copies the labels of an image to its containers. With this one, its restart plugin would run a program of the host that
/// another label names. An empty value overrides that of the image.
const LABEL_RESTART: &str = "containerd.io/restart.status";
/// A manifest can claim any size for a layer that the node has already. Above 63 bits, the API server would reject the node's status.
const IMAGE_BYTES_MAX: u64 = 1 << 40;
/// Default user and group of a sandbox's process, as in Kubernetes' pause image. The built-in image has no user, because pods also run
/// its busybox as root.
const SANDBOX_USER_ID: i64 = 65_535;

pub(super) fn selector(pod_uid: Option<&str>) -> Map {
    pod_uid.map(|uid| (LABEL_POD_UID.to_owned(), uid.to_owned())).into_iter().collect()
}

pub(super) fn runtime_status(response: proto::StatusResponse) -> RuntimeStatus {
    let conditions = response.status.unwrap_or_default().conditions;
    let is_true = |name: &str| conditions.iter().any(|condition| condition.r#type == name && condition.status);
    let failing = conditions.iter().filter(|condition| !condition.status);
    // Like kubelet, join them: `container runtime network not ready: NetworkReady=false reason:... message:...`.
    let message = failing
        .map(|one| format!("{}=false reason:{} message:{}", one.r#type, one.reason, one.message))
        .collect::<Vec<_>>()
        .join(", ");
    let mut handlers: Vec<Handler> = response.runtime_handlers.into_iter().map(handler).collect();
    // Runtimes can return them in any order.
    handlers.sort_by(|one, other| one.name.cmp(&other.name));
    RuntimeStatus {
        runtime_ready: is_true("RuntimeReady"),
        network_ready: is_true("NetworkReady"),
        message,
        handlers,
        has_strict_groups: response.features.map(|has| has.supplemental_groups_policy),
    }
}

fn handler(handler: proto::RuntimeHandler) -> Handler {
    let has = handler.features.unwrap_or_default();
    Handler {
        name: handler.name,
        has_user_namespaces: has.user_namespaces,
        has_recursive_read_only: has.recursive_read_only_mounts,
    }
}

pub(super) fn sandbox_config(config: &SandboxConfig) -> proto::PodSandboxConfig {
    let mut labels = config.labels.clone();
    // Needed to filter lists by pod.
    labels.insert(LABEL_POD_UID.to_owned(), config.uid.clone());
    proto::PodSandboxConfig {
        metadata: Some(proto::PodSandboxMetadata {
            name: config.name.clone(),
            uid: config.uid.clone(),
            namespace: config.namespace.clone(),
            attempt: config.attempt,
        }),
        hostname: config.hostname.clone(),
        log_directory: config.log_directory.clone(),
        // Without this configuration, the runtime copies the resolver configuration of the host.
        dns_config: (config.dns != Dns::default()).then(|| proto::DnsConfig {
            servers: config.dns.servers.clone(),
            searches: config.dns.searches.clone(),
            options: config.dns.options.clone(),
        }),
        port_mappings: config.port_mappings.iter().map(port_mapping).collect(),
        labels,
        annotations: config.annotations.clone(),
        linux: Some(proto::LinuxPodSandboxConfig {
            cgroup_parent: config.cgroup_parent.clone(),
            security_context: Some(proto::LinuxSandboxSecurityContext {
                namespace_options: Some(namespaces(config.host)),
                run_as_user: Some(proto::Int64Value { value: config.run_as_user.unwrap_or(SANDBOX_USER_ID) }),
                run_as_group: Some(proto::Int64Value { value: config.run_as_group.unwrap_or(SANDBOX_USER_ID) }),
                supplemental_groups: config.supplemental_groups.clone(),
                supplemental_groups_policy: groups_policy(config),
                privileged: config.privileged,
                selinux_options: config.selinux.as_ref().map(selinux),
                seccomp: Some(profile(if config.privileged { &Profile::Unconfined } else { &Profile::RuntimeDefault })),
            }),
            sysctls: config.sysctls.clone(),
            resources: Some(resources(&config.resources)),
        }),
    }
}

/// With a policy for signatures, CRI-O creates no container without `user_specified_image`.
pub(super) fn image_spec(name: &str) -> proto::ImageSpec {
    proto::ImageSpec { image: name.to_owned(), user_specified_image: name.to_owned() }
}

/// Completes a name such as `db` or `sha256:db`, which containerd would also take as the beginning of an image's ID. A tenant could
/// then guess the ID of a private image digit by digit, or supply the image for such a name.
pub(super) fn unambiguous_image_name(image: &str) -> String {
    const ID_DIGITS: usize = 64;
    let is_part_of_id = |text: &str| text.len() < ID_DIGITS && text.bytes().all(|byte| byte.is_ascii_hexdigit());
    match image.strip_prefix("sha256:") {
        Some(digits) if is_part_of_id(digits) => format!("docker.io/library/{image}"),
        None if is_part_of_id(image) => format!("{image}:latest"),
        _ => image.to_owned(),
    }
}

pub(super) fn container_config(config: &ContainerConfig, pod: &SandboxConfig) -> proto::ContainerConfig {
    let mut labels = config.labels.clone();
    labels.insert(LABEL_POD_UID.to_owned(), pod.uid.clone());
    labels.insert(LABEL_CONTAINER_NAME.to_owned(), config.name.clone());
    labels.insert(LABEL_RESTART.to_owned(), String::new());
    let env = |(key, value): &(String, String)| proto::KeyValue { key: key.clone(), value: value.clone() };
    proto::ContainerConfig {
        metadata: Some(proto::ContainerMetadata { name: config.name.clone(), attempt: config.attempt }),
        image: Some(proto::ImageSpec { image: config.image.clone(), ..image_spec(&config.image_reference) }),
        command: config.command.clone(),
        args: config.args.clone(),
        working_dir: config.working_dir.clone(),
        envs: config.envs.iter().map(env).collect(),
        mounts: config.mounts.iter().map(|one| mount(one, pod.host.own_users)).collect(),
        devices: config.devices.iter().map(device).collect(),
        cdi_devices: config.cdi_devices.iter().map(|name| proto::CdiDevice { name: name.clone() }).collect(),
        labels,
        annotations: config.annotations.clone(),
        log_path: config.log_path.clone(),
        stdin: config.stdin,
        stdin_once: config.stdin_once,
        tty: config.tty,
        linux: Some(proto::LinuxContainerConfig {
            resources: Some(resources(&config.resources)),
            security_context: Some(security(&config.security, pod)),
        }),
    }
}

pub(super) fn resources(resources: &Resources) -> proto::LinuxContainerResources {
    let oom_group = resources.oom_kills_all.then(|| ("memory.oom.group".to_owned(), "1".to_owned()));
    let swap = resources.swap_limit_bytes.map(|bytes| ("memory.swap.max".to_owned(), bytes.to_string()));
    let pages = |(size, limit): &(String, u64)| proto::HugepageLimit { page_size: size.clone(), limit: *limit };
    proto::LinuxContainerResources {
        cpu_period: resources.cpu_period,
        cpu_quota: resources.cpu_quota,
        cpu_shares: resources.cpu_shares,
        cpuset_cpus: resources.cpuset_cpus.clone(),
        cpuset_mems: resources.cpuset_mems.clone(),
        memory_limit_in_bytes: resources.memory_limit_bytes,
        oom_score_adj: resources.oom_score_adj,
        unified: oom_group.into_iter().chain(swap).collect(),
        memory_swap_limit_in_bytes: resources.memory_and_swap_limit_bytes,
        hugepage_limits: resources.huge_page_limits.iter().map(pages).collect(),
    }
}

fn security(security: &Security, pod: &SandboxConfig) -> proto::LinuxContainerSecurityContext {
    let host = pod.host;
    let value = |value: i64| proto::Int64Value { value };
    let paths = |fixed: &[&str], found: &[String]| match security.unmasked_proc {
        true => Vec::new(),
        false => fixed.iter().map(|path| (*path).to_owned()).chain(found.iter().cloned()).collect(),
    };
    let mut namespaces = namespaces(host);
    if let Some(target) = security.pid_target.clone().filter(|_| !host.pid && !host.shared_pid) {
        (namespaces.pid, namespaces.target_id) = (proto::NamespaceMode::Target.into(), target);
    }
    proto::LinuxContainerSecurityContext {
        capabilities: Some(proto::Capability {
            add_capabilities: security.add_capabilities.clone(),
            drop_capabilities: security.drop_capabilities.clone(),
        }),
        privileged: security.privileged,
        namespace_options: Some(namespaces),
        run_as_user: security.run_as_user.map(value),
        run_as_username: security.run_as_username.clone(),
        readonly_rootfs: security.readonly_rootfs,
        supplemental_groups: security.supplemental_groups.clone(),
        supplemental_groups_policy: groups_policy(pod),
        no_new_privs: security.no_new_privs,
        run_as_group: security.run_as_group.map(value),
        masked_paths: paths(&MASKED_PATHS, THROTTLE_PATHS.as_slice()),
        readonly_paths: paths(&READONLY_PATHS, &[]),
        seccomp: Some(profile(&security.seccomp)),
        apparmor: security.app_armor.as_ref().map(profile),
        selinux_options: security.selinux.as_ref().map(selinux),
    }
}

/// The folders `thermal_throttle` of the CPUs that have one.
fn throttle_paths(cpus: &Path) -> Vec<String> {
    let paths = std::fs::read_dir(cpus).into_iter().flatten().flatten().map(|cpu| cpu.path().join("thermal_throttle"));
    paths.filter(|path| path.exists()).map(|path| path.display().to_string()).collect()
}

fn groups_policy(pod: &SandboxConfig) -> i32 {
    use proto::SupplementalGroupsPolicy::{Merge, Strict};
    i32::from(if pod.strict_groups { Strict } else { Merge })
}

fn selinux(label: &SeLinux) -> proto::SeLinuxOption {
    let SeLinux { user, role, kind, level } = label.clone();
    proto::SeLinuxOption { user, role, r#type: kind, level }
}

fn profile(profile: &Profile) -> proto::SecurityProfile {
    use proto::security_profile::ProfileType;
    let (profile_type, localhost_ref) = match profile {
        Profile::Unconfined => (ProfileType::Unconfined, String::new()),
        Profile::RuntimeDefault => (ProfileType::RuntimeDefault, String::new()),
        Profile::Localhost(name) => (ProfileType::Localhost, name.clone()),
    };
    proto::SecurityProfile { profile_type: profile_type.into(), localhost_ref }
}

pub(super) fn credentials(credentials: &Credentials) -> proto::AuthConfig {
    proto::AuthConfig {
        username: credentials.username.clone(),
        password: credentials.password.clone(),
        auth: String::new(),
        // Empty as with the kubelet: containerd drops the credentials unless this is a URL with the exact host of the registry.
        server_address: String::new(),
        identity_token: credentials.identity_token.clone(),
    }
}

fn namespaces(host: HostNamespaces) -> proto::NamespaceOption {
    use proto::NamespaceMode::{Container, Node, Pod};
    let pid = match host {
        HostNamespaces { pid: true, .. } => Node,
        HostNamespaces { shared_pid: true, .. } => Pod,
        _ => Container,
    };
    proto::NamespaceOption {
        network: if host.network { Node } else { Pod }.into(),
        pid: pid.into(),
        ipc: if host.ipc { Node } else { Pod }.into(),
        target_id: String::new(),
        userns_options: host.own_users.map(|_| proto::UserNamespace {
            mode: Pod.into(),
            uids: id_mappings(host.own_users),
            gids: id_mappings(host.own_users),
        }),
    }
}

fn id_mappings(range: Option<IdRange>) -> Vec<proto::IdMapping> {
    range.iter().map(|range| proto::IdMapping { host_id: range.first, container_id: 0, length: range.length }).collect()
}

fn port_mapping(mapping: &PortMapping) -> proto::PortMapping {
    let protocol = proto::Protocol::from_str_name(&mapping.protocol).unwrap_or(proto::Protocol::Tcp);
    proto::PortMapping {
        protocol: protocol.into(),
        container_port: mapping.container_port,
        host_port: mapping.host_port,
        host_ip: mapping.host_ip.clone(),
    }
}

fn device(device: &Device) -> proto::Device {
    let Device { container_path, host_path, permissions } = device.clone();
    proto::Device { container_path, host_path, permissions }
}

fn mount(mount: &Mount, own_users: Option<IdRange>) -> proto::Mount {
    let propagation = match mount.propagation {
        Propagation::Private => proto::MountPropagation::PropagationPrivate,
        Propagation::HostToContainer => proto::MountPropagation::PropagationHostToContainer,
        Propagation::Bidirectional => proto::MountPropagation::PropagationBidirectional,
    };
    let image = mount.image.as_ref();
    proto::Mount {
        container_path: mount.container_path.clone(),
        host_path: mount.host_path.clone(),
        readonly: mount.readonly,
        recursive_read_only: mount.recursive_read_only,
        propagation: propagation.into(),
        uid_mappings: id_mappings(own_users),
        gid_mappings: id_mappings(own_users),
        image: image.map(|image| proto::ImageSpec { image: image.id.clone(), ..image_spec(&image.reference) }),
        image_sub_path: image.map(|image| image.sub_path.clone()).unwrap_or_default(),
    }
}

/// Converts a listed sandbox. Lists do not contain the addresses.
pub(super) fn listed_sandbox(listed: proto::PodSandbox) -> SandboxStatus {
    let proto::PodSandbox { id, metadata, state, created_at, runtime_handler } = listed;
    sandbox_status(proto::PodSandboxStatus { id, metadata, state, created_at, network: None, runtime_handler })
}

pub(super) fn sandbox_status(status: proto::PodSandboxStatus) -> SandboxStatus {
    let metadata = status.metadata.unwrap_or_default();
    let network = status.network.unwrap_or_default();
    let ips = std::iter::once(network.ip).chain(network.additional_ips.into_iter().map(|one| one.ip));
    SandboxStatus {
        id: status.id,
        name: metadata.name,
        namespace: metadata.namespace,
        uid: metadata.uid,
        attempt: metadata.attempt,
        ready: status.state == i32::from(proto::PodSandboxState::SandboxReady),
        created_at: time(status.created_at).unwrap_or_default(),
        ips: ips.filter(|ip| !ip.is_empty()).collect(),
        runtime_handler: status.runtime_handler,
    }
}

pub(super) fn ready_sandboxes() -> proto::PodSandboxFilter {
    let ready = proto::PodSandboxStateValue { state: proto::PodSandboxState::SandboxReady.into() };
    proto::PodSandboxFilter { state: Some(ready), ..Default::default() }
}

pub(super) fn container_status(sandbox_id: String, status: proto::ContainerStatus) -> ContainerStatus {
    let metadata = status.metadata.unwrap_or_default();
    let state = match proto::ContainerState::try_from(status.state) {
        Ok(proto::ContainerState::ContainerCreated) => ContainerState::Created,
        Ok(proto::ContainerState::ContainerRunning) => ContainerState::Running,
        Ok(proto::ContainerState::ContainerExited) => ContainerState::Exited,
        Ok(proto::ContainerState::ContainerUnknown) | Err(_) => ContainerState::Unknown,
    };
    ContainerStatus {
        id: status.id,
        sandbox_id,
        name: metadata.name,
        attempt: metadata.attempt,
        state,
        created_at: time(status.created_at).unwrap_or_default(),
        started_at: time(status.started_at),
        finished_at: time(status.finished_at),
        exit_code: status.exit_code,
        reason: status.reason,
        message: status.message[..status.message.floor_char_boundary(MESSAGE_BYTES_MAX)].to_owned(),
        image: status.image.unwrap_or_default().image,
        image_ref: pins::reference_without_pin(&status.image_ref).unwrap_or(status.image_ref),
        log_path: status.log_path,
        user: status.user.and_then(|user| user.linux).map(|user| User {
            uid: user.uid,
            gid: user.gid,
            groups: user.supplemental_groups,
        }),
        labels: status.labels,
        annotations: status.annotations,
    }
}

pub(super) fn image(image: proto::Image) -> Image {
    Image {
        id: image.id,
        tags: image.repo_tags,
        digests: pins::without_pins(image.repo_digests),
        size_bytes: image.size.min(IMAGE_BYTES_MAX),
        uid: image.uid.map(|uid| uid.value),
        username: image.username,
        pinned: image.pinned,
    }
}

/// Converts nanoseconds since 1970. 0 means that the time is not set.
fn time(nanoseconds: i64) -> Option<Timestamp> {
    (nanoseconds != 0).then(|| Timestamp::from_nanosecond(i128::from(nanoseconds)).unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::NamespaceMode::{Container, Node, Pod};

    #[test]
    fn a_long_message_of_a_container_is_truncated() {
        let status = proto::ContainerStatus { message: "x".repeat(500_000), ..Default::default() };
        assert_eq!(container_status(String::new(), status).message.len(), 16 << 10);
    }

    #[test]
    fn pods_use_their_own_namespaces_unless_they_request_those_of_the_host() {
        let modes = |host| {
            let options = namespaces(host);
            [options.network, options.pid, options.ipc].map(|mode| proto::NamespaceMode::try_from(mode).unwrap())
        };
        let host = HostNamespaces::default();
        assert_eq!(modes(host), [Pod, Container, Pod]);
        assert_eq!(modes(HostNamespaces { shared_pid: true, ..host }), [Pod, Pod, Pod]);
        assert_eq!(
            modes(HostNamespaces { network: true, pid: true, ipc: true, shared_pid: true, ..host }),
            [Node, Node, Node]
        );
    }

    #[test]
    fn a_container_names_the_images_that_the_user_specified() {
        let image = crate::MountedImage { id: "7".to_owned(), reference: "data:1".to_owned(), sub_path: String::new() };
        let mounts = vec![Mount { image: Some(image), ..Mount::default() }];
        let config = ContainerConfig {
            image: "3".to_owned(),
            image_reference: "web:1".to_owned(),
            mounts,
            ..ContainerConfig::default()
        };
        let converted = container_config(&config, &SandboxConfig::default());
        assert_eq!(converted.image.unwrap().user_specified_image, "web:1");
        let volume = converted.mounts[0].image.clone().unwrap();
        assert_eq!([volume.image, volume.user_specified_image], ["7", "data:1"]);
    }

    #[test]
    fn a_container_is_in_the_namespaces_of_its_sandbox() {
        let host = HostNamespaces { network: true, pid: true, ..HostNamespaces::default() };
        let pod = SandboxConfig { host, ..SandboxConfig::default() };
        let container = container_config(&ContainerConfig::default(), &pod).linux.unwrap().security_context.unwrap();
        let sandbox = sandbox_config(&pod).linux.unwrap().security_context.unwrap();
        assert_eq!(container.namespace_options, Some(namespaces(host)));
        assert_eq!(container.namespace_options, sandbox.namespace_options);
    }

    #[test]
    fn the_ids_of_a_user_namespace_are_sent_for_sandbox_container_and_mounts() {
        let config = ContainerConfig { mounts: vec![Mount::default()], ..ContainerConfig::default() };
        let mapping = proto::IdMapping { host_id: 131_072, container_id: 0, length: 65_536 };
        for (own_users, ids) in [(Some(IdRange { first: 131_072, length: 65_536 }), vec![mapping]), (None, Vec::new())]
        {
            let host = HostNamespaces { own_users, ..HostNamespaces::default() };
            let pod = SandboxConfig { host, ..SandboxConfig::default() };
            let container = container_config(&config, &pod);
            assert_eq!((&container.mounts[0].uid_mappings, &container.mounts[0].gid_mappings), (&ids, &ids));
            let wanted =
                own_users.map(|_| proto::UserNamespace { mode: Pod.into(), uids: ids.clone(), gids: ids.clone() });
            let of_sandbox = sandbox_config(&pod).linux.unwrap().security_context.unwrap().namespace_options;
            let of_container = container.linux.unwrap().security_context.unwrap().namespace_options;
            for options in [of_sandbox, of_container] {
                assert_eq!(options.unwrap().userns_options, wanted);
            }
        }
    }

    #[test]
    fn a_sandbox_does_not_run_as_root_by_default() {
        let context = sandbox_config(&SandboxConfig::default()).linux.unwrap().security_context.unwrap();
        let sent = prost::Message::encode_to_vec(&context);
        // The fields `run_as_user` and `run_as_group` of CRI, each with the value 65535.
        for field in [3_u8, 8] {
            let wanted = [(field << 3) | 2, 4, 8, 0xff, 0xff, 3];
            assert!(sent.windows(wanted.len()).any(|bytes| bytes == wanted), "{context:?}");
        }
    }

    #[test]
    fn the_policy_for_groups_is_sent_for_sandbox_and_container() {
        for (strict_groups, policy) in [(false, 0), (true, 1)] {
            let pod = SandboxConfig { strict_groups, ..SandboxConfig::default() };
            let sandbox = sandbox_config(&pod).linux.unwrap().security_context.unwrap();
            let container = security(&Security::default(), &pod);
            assert_eq!([sandbox.supplemental_groups_policy, container.supplemental_groups_policy], [policy; 2]);
        }
    }

    #[test]
    fn handlers_are_sorted_and_support_only_the_features_that_they_report() {
        let features = Some(proto::RuntimeHandlerFeatures { user_namespaces: true, recursive_read_only_mounts: true });
        let reported = [("b", features), ("a", None)]
            .map(|(name, features)| proto::RuntimeHandler { name: name.to_owned(), features });
        let response = proto::StatusResponse { runtime_handlers: reported.to_vec(), ..Default::default() };
        let found = runtime_status(response).handlers;
        let found: Vec<_> =
            found.iter().map(|one| (one.name.as_str(), one.has_user_namespaces, one.has_recursive_read_only)).collect();
        assert_eq!(found, [("a", false, false), ("b", true, true)]);
    }

    #[test]
    fn containers_have_a_label_with_the_pod_uid_and_masked_paths() {
        let pod = SandboxConfig { uid: "u".into(), ..SandboxConfig::default() };
        let config = container_config(&ContainerConfig::default(), &pod);
        let mut labels = selector(Some("u"));
        labels.insert(LABEL_CONTAINER_NAME.to_owned(), String::new());
        labels.insert(LABEL_RESTART.to_owned(), String::new());
        assert_eq!(config.labels, labels);
        let context = config.linux.unwrap().security_context.unwrap();
        assert!(context.masked_paths.contains(&"/proc/kcore".to_owned()));
        let unmasked = Security { unmasked_proc: true, ..Security::default() };
        assert!(security(&unmasked, &pod).masked_paths.is_empty());
    }

    #[test]
    fn the_thermal_counters_of_cpus_are_found() {
        let cpus = tempfile::tempdir().unwrap();
        let counters = cpus.path().join("cpu0/thermal_throttle");
        std::fs::create_dir_all(&counters).unwrap();
        std::fs::create_dir(cpus.path().join("cpu1")).unwrap();
        assert_eq!(throttle_paths(cpus.path()), [counters.display().to_string()]);
    }

    #[test]
    fn files_of_cgroup_v2_are_set_only_on_request() {
        let files = |oom_kills_all| resources(&Resources { oom_kills_all, ..Resources::default() }).unified;
        assert_eq!(Vec::from_iter(files(true)), [("memory.oom.group".to_owned(), "1".to_owned())]);
        assert!(files(false).is_empty());
        let no_swap = resources(&Resources { swap_limit_bytes: Some(0), ..Resources::default() }).unified;
        assert_eq!(Vec::from_iter(no_swap), [("memory.swap.max".to_owned(), "0".to_owned())]);
    }

    #[test]
    fn credentials_are_sent_without_the_pattern_that_has_selected_them() {
        let selected = Credentials { username: "u".into(), server: "*.registry.test".into(), ..Credentials::default() };
        let sent = credentials(&selected);
        assert_eq!((sent.username.as_str(), sent.server_address.as_str()), ("u", ""));
    }

    #[test]
    fn a_time_of_zero_means_not_set() {
        let status = container_status("s".into(), proto::ContainerStatus { created_at: 1_000, ..Default::default() });
        assert_eq!((status.started_at, status.finished_at), (None, None));
        assert_eq!(status.created_at.as_nanosecond(), 1_000);
    }

    #[test]
    fn conditions_that_are_not_ready_are_reported_like_kubelet_does() {
        let condition = |name: &str, status, message: &str| proto::RuntimeCondition {
            r#type: name.into(),
            status,
            reason: "Why".into(),
            message: message.into(),
        };
        let conditions = vec![condition("RuntimeReady", true, ""), condition("NetworkReady", false, "no cni")];
        let status = Some(proto::RuntimeStatus { conditions });
        let status = runtime_status(proto::StatusResponse { status, ..Default::default() });
        assert_eq!((status.runtime_ready, status.network_ready), (true, false));
        assert_eq!(status.message, "NetworkReady=false reason:Why message:no cni");
    }

    #[test]
    fn a_forged_size_of_an_image_fits_into_the_status_of_a_node() {
        assert!(i64::try_from(image(proto::Image { size: u64::MAX, ..Default::default() }).size_bytes).is_ok());
    }

    #[test]
    fn the_labels_of_an_image_cannot_turn_on_the_restart_plugin() {
        let sent = container_config(&ContainerConfig::default(), &SandboxConfig::default());
        assert_eq!(sent.labels.get("containerd.io/restart.status").map(String::as_str), Some(""));
    }
}
