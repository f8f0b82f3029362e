//! Data types of sandboxes, containers and images, with the fields of CRI v1 that the node agent uses.

use jiff::Timestamp;
use std::collections::{BTreeMap, BTreeSet};

/// Labels and annotations.
pub type Map = BTreeMap<String, String>;

/// Label with the pod's name, as set by kubelet.
pub const LABEL_POD_NAME: &str = "io.kubernetes.pod.name";
/// Label with the pod's namespace.
pub const LABEL_POD_NAMESPACE: &str = "io.kubernetes.pod.namespace";
/// Label with the pod's uid.
pub const LABEL_POD_UID: &str = "io.kubernetes.pod.uid";
/// Label with the container's name.
pub const LABEL_CONTAINER_NAME: &str = "io.kubernetes.container.name";

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Version {
    /// For example `containerd`.
    pub name: String,
    /// For example `1.6.20`.
    pub version: String,
}

/// Readiness of a runtime.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RuntimeStatus {
    /// True if containers can run.
    pub runtime_ready: bool,
    /// True if pods get addresses.
    pub network_ready: bool,
    /// Reasons if something is not ready.
    pub message: String,
    /// Sorted by name. Empty if the runtime is too old to report them.
    pub handlers: Vec<Handler>,
    /// True if the runtime obeys [`SandboxConfig::strict_groups`]; `None` if it is too old to report features.
    pub has_strict_groups: Option<bool>,
}

/// A way to run pods that a RuntimeClass can select.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Handler {
    /// Empty for the runtime's default.
    pub name: String,
    pub has_user_namespaces: bool,
    pub has_recursive_read_only: bool,
}

/// The way in which a runtime creates cgroups.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CgroupDriver {
    Cgroupfs,
    Systemd,
}

/// Usage of the writable layer of a container.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LayerUsage {
    pub bytes: u64,
    pub inodes: u64,
}

/// The folder in which a runtime keeps images and writable layers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ImageStore {
    pub path: std::path::PathBuf,
    pub used_bytes: u64,
}

/// Namespaces of the host that a pod uses.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HostNamespaces {
    pub network: bool,
    pub pid: bool,
    pub ipc: bool,
    /// One process namespace for all containers of the pod.
    pub shared_pid: bool,
    /// IDs of the pod's own user namespace. Old runtimes ignore them: check [`Handler::has_user_namespaces`] first.
    pub own_users: Option<IdRange>,
}

/// User and group IDs of the host to which the IDs from 0 in a user namespace are mapped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct IdRange {
    pub first: u32,
    pub length: u32,
}

/// Configuration of a sandbox.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SandboxConfig {
    /// Name of the pod.
    pub name: String,
    /// Namespace of the pod.
    pub namespace: String,
    /// Uid of the pod.
    pub uid: String,
    /// Number of earlier sandboxes of the pod.
    pub attempt: u32,
    /// Host name in the pod.
    pub hostname: String,
    /// Directory of the container logs.
    pub log_directory: String,
    pub dns: Dns,
    /// Host ports to forward.
    pub port_mappings: Vec<PortMapping>,
    pub labels: Map,
    pub annotations: Map,
    pub host: HostNamespaces,
    /// True if any container is privileged.
    pub privileged: bool,
    /// Parent of the pod's cgroups.
    pub cgroup_parent: String,
    /// Handler of the pod's RuntimeClass; empty for the runtime's default.
    pub runtime_handler: String,
    /// Resources of the whole pod, from which some runtimes compute the size of a virtual machine.
    pub resources: Resources,
    /// Kernel parameters for the namespaces of the pod.
    pub sysctls: Map,
    /// User of the sandbox's own process; 65535 by default.
    pub run_as_user: Option<i64>,
    /// Group of the sandbox's own process; 65535 by default.
    pub run_as_group: Option<i64>,
    /// Supplemental groups of all processes.
    pub supplemental_groups: Vec<i64>,
    /// True if the processes of all containers do not get the groups from `/etc/group` of their image. Old runtimes ignore it.
    pub strict_groups: bool,
    pub selinux: Option<SeLinux>,
}

/// DNS configuration of a pod.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Dns {
    /// Addresses of the name servers.
    pub servers: Vec<String>,
    /// Search domains.
    pub searches: Vec<String>,
    /// Options such as `ndots:5`.
    pub options: Vec<String>,
}

/// A host port that is forwarded to a pod.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PortMapping {
    /// `TCP`, `UDP` or `SCTP`.
    pub protocol: String,
    pub container_port: i32,
    pub host_port: i32,
    /// Address on the host; empty for all.
    pub host_ip: String,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SandboxStatus {
    pub id: String,
    /// Name of the pod.
    pub name: String,
    /// Namespace of the pod.
    pub namespace: String,
    /// Uid of the pod.
    pub uid: String,
    /// Number of earlier sandboxes of the pod.
    pub attempt: u32,
    /// True if containers can be started in it.
    pub ready: bool,
    pub created_at: Timestamp,
    /// Addresses of the pod, the primary one first. Empty if the pod uses the host's network.
    pub ips: Vec<String>,
    /// Name of its [`Handler`].
    pub runtime_handler: String,
}

/// Configuration of a container.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ContainerConfig {
    /// Name in the pod.
    pub name: String,
    /// Number of earlier containers with this name in the pod.
    pub attempt: u32,
    /// ID or name of the image.
    pub image: String,
    /// Name of the image in the pod.
    pub image_reference: String,
    /// Entry point; empty for that of the image.
    pub command: Vec<String>,
    /// Arguments; empty for those of the image.
    pub args: Vec<String>,
    /// Working directory; empty for that of the image.
    pub working_dir: String,
    /// Environment variables, in order.
    pub envs: Vec<(String, String)>,
    pub mounts: Vec<Mount>,
    pub devices: Vec<Device>,
    /// Names of the Container Device Interface, such as `example.com/gpu=0`.
    pub cdi_devices: BTreeSet<String>,
    pub labels: Map,
    pub annotations: Map,
    /// Log file, relative to the log directory of the sandbox.
    pub log_path: String,
    /// Keep standard input open.
    pub stdin: bool,
    /// Close standard input after the first client.
    pub stdin_once: bool,
    /// Allocate a terminal.
    pub tty: bool,
    pub resources: Resources,
    pub security: Security,
}

/// A file or directory of the host that is mounted in a container.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Mount {
    /// Path in the container.
    pub container_path: String,
    /// Path on the host.
    pub host_path: String,
    pub readonly: bool,
    /// True if the mounts below it are read-only, too. Check [`Handler::has_recursive_read_only`] first.
    pub recursive_read_only: bool,
    pub propagation: Propagation,
    /// If set, the runtime mounts this instead of `host_path`.
    pub image: Option<MountedImage>,
}

/// The image of an image volume.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MountedImage {
    pub id: String,
    /// Its name in the pod.
    pub reference: String,
    /// Path in the image; empty for all of it.
    pub sub_path: String,
}

/// A device of the host that a container may open.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Device {
    pub container_path: String,
    pub host_path: String,
    /// Letters for read, write and mknod: `r`, `w` and `m`.
    pub permissions: String,
}

/// Visibility of mounts that are created later.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Propagation {
    /// Neither side sees mounts of the other.
    #[default]
    Private,
    /// The container sees mounts of the host.
    HostToContainer,
    /// Both sides see the mounts of the other.
    Bidirectional,
}

/// Limits of a container in the units of the kernel. 0 means no limit.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Resources {
    /// Length of a scheduling period in microseconds.
    pub cpu_period: i64,
    /// CPU time per period in microseconds.
    pub cpu_quota: i64,
    /// Relative weight.
    pub cpu_shares: i64,
    /// The CPUs that the container may use, such as `0-3,8`; empty for all.
    pub cpuset_cpus: String,
    /// The NUMA nodes whose memory it may use, in the same form.
    pub cpuset_mems: String,
    pub memory_limit_bytes: i64,
    /// Limit of the sum of memory and swap, for cgroup v1.
    pub memory_and_swap_limit_bytes: i64,
    /// Limit of swap, which can be 0. Runtimes reject it without cgroup v2.
    pub swap_limit_bytes: Option<u64>,
    /// Bytes by page size, such as `2MB`. Here 0 allows no pages.
    pub huge_page_limits: Vec<(String, u64)>,
    /// From -1000 to 1000.
    pub oom_score_adj: i64,
    /// True if an OOM kill ends all processes of the container. Runtimes reject this without cgroup v2.
    pub oom_kills_all: bool,
}

/// Security settings of a container.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Security {
    /// True if the container has all privileges.
    pub privileged: bool,
    /// Capabilities in addition to the default ones.
    pub add_capabilities: Vec<String>,
    /// Capabilities to remove.
    pub drop_capabilities: Vec<String>,
    /// Let the pod send only frames with its own addresses, if it is on the built-in bridge.
    pub needs_frame_filter: bool,
    /// Numeric user; `None` for that of the image.
    pub run_as_user: Option<i64>,
    /// Numeric group; `None` for that of the user in `/etc/passwd`, or 0.
    pub run_as_group: Option<i64>,
    /// User name; empty for that of the image.
    pub run_as_username: String,
    pub supplemental_groups: Vec<i64>,
    /// Mount the root file system read-only.
    pub readonly_rootfs: bool,
    /// Do not allow processes to gain privileges.
    pub no_new_privs: bool,
    /// Profile that limits the system calls.
    pub seccomp: Profile,
    /// `None` leaves the choice to the runtime.
    pub app_armor: Option<Profile>,
    /// `None` leaves the choice to the runtime.
    pub selinux: Option<SeLinux>,
    /// Do not hide the sensitive paths of `/proc`.
    pub unmasked_proc: bool,
    /// ID of another container of the pod, whose process namespace this one joins.
    pub pid_target: Option<String>,
}

/// The parts of an SELinux label; the runtime chooses the empty ones. Without SELinux the runtime ignores all of them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SeLinux {
    pub user: String,
    pub role: String,
    pub kind: String,
    pub level: String,
}

/// A seccomp or AppArmor profile.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Profile {
    /// No restrictions.
    #[default]
    Unconfined,
    /// The default profile of the runtime.
    RuntimeDefault,
    /// A profile of this machine: for seccomp the path of its file, for AppArmor its name in the kernel.
    Localhost(String),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ContainerState {
    /// Created but not started.
    Created,
    Running,
    Exited,
    /// The runtime does not know the state.
    Unknown,
}

/// State of a container.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ContainerStatus {
    pub id: String,
    pub sandbox_id: String,
    /// Name in the pod.
    pub name: String,
    /// Number of earlier containers with this name in the pod.
    pub attempt: u32,
    pub state: ContainerState,
    pub created_at: Timestamp,
    pub started_at: Option<Timestamp>,
    pub finished_at: Option<Timestamp>,
    pub exit_code: i32,
    /// For example `Completed`, `Error` or `OOMKilled`.
    pub reason: String,
    /// Details for users.
    pub message: String,
    /// Image reference as requested.
    pub image: String,
    /// Image reference by digest.
    pub image_ref: String,
    /// Log file on the host. Empty if the runtime has no log files; use [`crate::Runtime::log`] then.
    pub log_path: String,
    /// User of the first process, if the runtime reports it.
    pub user: Option<User>,
    pub labels: Map,
    pub annotations: Map,
}

/// User and groups of a process.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct User {
    pub uid: i64,
    pub gid: i64,
    /// Supplemental groups.
    pub groups: Vec<i64>,
}

/// Credentials for an image registry.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Credentials {
    pub username: String,
    pub password: String,
    /// Replaces user name and password.
    pub identity_token: String,
    /// The registry or pattern for which they are. Not sent to the runtime.
    pub server: String,
}

impl std::fmt::Debug for Credentials {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Credentials({}@{})", self.username, self.server)
    }
}

/// An interactive connection to a container or sandbox.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Stream {
    /// Runs a command in a container.
    Exec(Vec<String>, Stdio),
    /// Connects to the main process of a container.
    Attach(Stdio),
    /// Connects to ports of a sandbox.
    PortForward(Vec<u16>),
}

/// The standard streams of a process that a client uses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Stdio {
    pub stdin: bool,
    pub stdout: bool,
    pub stderr: bool,
    pub tty: bool,
}

/// Output and exit code of a command.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ExecOutput {
    pub stdout: Vec<u8>,
    pub stderr: Vec<u8>,
    pub exit_code: i32,
}

/// An image on this node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Image {
    /// Digest of the image configuration.
    pub id: String,
    /// Names with tags.
    pub tags: Vec<String>,
    /// Names with digests.
    pub digests: Vec<String>,
    pub size_bytes: u64,
    /// Numeric user of the image.
    pub uid: Option<i64>,
    /// User name of the image.
    pub username: String,
    /// True if the runtime needs the image, for example for sandboxes.
    pub pinned: bool,
}

/// Notification that sandboxes or containers of a pod have changed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Change {
    /// Uid of the pod.
    pub pod_uid: String,
}
