//! Reads the kubelet's configuration file (`KubeletConfiguration` of `kubelet.config.k8s.io/v1beta1`).
//!
//! Fields that the agent does not use are logged and ignored, so that files of kubeadm and other installers work. Defaults are
//! the kubelet's, except for the free disk space of eviction and image garbage collection, for `cgroupRoot` and for `podLogsDir`.

mod fields;

use crate::eviction::{self, Signal};
use crate::memory::swap;
use crate::options::Capacity;
use crate::pods::admission::sysctls;
use crate::server::access::Restrictions;
use crate::{hardware, image_gc, shutdown, user_namespaces};
use api_machinery::codec::{self, Format};
use api_machinery::quantity::Quantity;
use node_cri::CgroupDriver;
use serde_json::Value;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

pub(crate) use fields::Fields;

const API_VERSION: &str = "kubelet.config.k8s.io/v1beta1";
const KIND: &str = "KubeletConfiguration";

/// Settings of a real node.
#[derive(Clone, Debug)]
pub struct KubeletConfig {
    /// Socket of `containerRuntimeEndpoint`. It replaces the agent's own containerd.
    pub(crate) runtime_socket: Option<PathBuf>,
    pub(crate) max_pods: Option<u64>,
    pub(crate) pod_pids_limit: Option<u64>,
    /// Sum of `systemReserved` and `kubeReserved`.
    pub(crate) reserved: Reserved,
    pub(crate) hardware: hardware::Settings,
    pub(crate) cgroups_per_qos: bool,
    /// Used if the runtime does not report its driver.
    pub(crate) cgroup_driver: CgroupDriver,
    /// Parent of the cgroup `kubepods`. Without it, that cgroup gets a name that no other agent of the machine has.
    pub(crate) cgroup_root: Option<String>,
    single_process_oom_kill: bool,
    pub(crate) swap: swap::Behavior,
    pub(crate) eviction: eviction::Policy,
    pub(crate) image_gc: image_gc::Policy,
    pub(crate) allowed_unsafe_sysctls: Vec<String>,
    pub(crate) seccomp_default: bool,
    /// Length of the ID range of a pod's user namespace.
    pub(crate) ids_per_pod: u32,
    /// A manifest, or a folder of them.
    pub(crate) static_pod_path: Option<PathBuf>,
    /// Parent of the log folders of new pods. Without it, they are in the agent's folder.
    pub pod_logs_dir: Option<PathBuf>,
    pub cluster_dns: Vec<IpAddr>,
    pub cluster_domain: Option<String>,
    /// `authentication.x509.clientCAFile`.
    pub(crate) client_ca_file: Option<PathBuf>,
    /// Address of the agent's server; `None` for `0.0.0.0` and `::`.
    pub(crate) address: Option<IpAddr>,
    pub(crate) restrictions: Restrictions,
    pub(crate) shutdown: Vec<shutdown::Stage>,
}

/// Resources for the processes outside of pods.
#[derive(Clone, Debug, Default)]
pub(crate) struct Reserved {
    pub(crate) milli_cpu: u64,
    pub(crate) memory_bytes: u64,
    pub(crate) storage_bytes: u64,
    pub(crate) pids: u64,
}

impl Default for KubeletConfig {
    fn default() -> Self {
        Self::from_fields(&mut Fields::default()).expect("the defaults are valid")
    }
}

impl KubeletConfig {
    /// Reads a file in YAML or JSON.
    ///
    /// # Errors
    /// The file cannot be read, or a field is invalid. The message names both.
    pub fn read(path: &Path) -> std::io::Result<Self> {
        let config = std::fs::read(path).map_err(|error| error.to_string()).and_then(|text| Self::parse(&text));
        let mut config =
            config.map_err(|error| std::io::Error::other(format!("failed to load {}: {error}", path.display())))?;
        // A relative path begins at the folder of the file.
        config.static_pod_path = config.static_pod_path.map(|pods| path.with_file_name("").join(pods));
        config.client_ca_file = config.client_ca_file.map(|file| path.with_file_name("").join(file));
        Ok(config)
    }

    /// The field `address`, unless `--bind-address` names a single address.
    pub fn listen_address(&self, bind_address: Option<IpAddr>) -> Option<IpAddr> {
        self.address.filter(|_| bind_address.is_none_or(|address| address.is_unspecified()))
    }

    pub(crate) fn parse(text: &[u8]) -> Result<Self, String> {
        Self::parse_for(text, Path::new("/sys/devices/system"))
    }

    /// `system` describes the CPUs and NUMA nodes of the machine.
    pub(crate) fn parse_for(text: &[u8], system: &Path) -> Result<Self, String> {
        let mut fields = match codec::decode(Format::Yaml, text).map_err(|error| error.to_string())?.value {
            Value::Object(fields) => Fields(fields),
            _ => Fields::default(),
        };
        if fields.text("apiVersion")?.as_deref() != Some(API_VERSION) || fields.text("kind")?.as_deref() != Some(KIND) {
            return Err(format!("expected kind {KIND} with apiVersion {API_VERSION}"));
        }
        let mut config = Self::from_fields(&mut fields)?;
        config.hardware = hardware::Settings::read(&mut fields, &mut config, system)?;
        if !fields.0.is_empty() {
            tracing::warn!(fields = ?Vec::from_iter(fields.0.keys()), "ignoring fields of the {KIND}");
        }
        Ok(config)
    }

    fn from_fields(fields: &mut Fields) -> Result<Self, String> {
        let allowed_unsafe_sysctls: Vec<String> = fields.take("allowedUnsafeSysctls")?.unwrap_or_default();
        if let Some(pattern) = allowed_unsafe_sysctls.iter().find(|pattern| sysctls::namespace(pattern).is_none()) {
            return Err(format!("allowedUnsafeSysctls: the sysctls {pattern:?} are not known to be namespaced"));
        }
        let endpoint = fields.text("containerRuntimeEndpoint")?;
        let runtime_socket = endpoint.map(|text| PathBuf::from(text.trim_start_matches("unix://")));
        if runtime_socket.as_ref().is_some_and(|path| path.is_relative()) {
            return Err("containerRuntimeEndpoint: must have the form unix:///PATH".to_owned());
        }
        let pod_logs_dir = fields.text("podLogsDir")?.map(PathBuf::from);
        if pod_logs_dir.as_ref().is_some_and(|path| path.is_relative() || path.file_name().is_none()) {
            return Err("podLogsDir: must be an absolute path that ends with the name of a folder".to_owned());
        }
        let address = fields.text("address")?.map(|text| text.parse::<IpAddr>()).transpose();
        let address = address.map_err(|error| format!("address: {error}"))?;
        Ok(Self {
            runtime_socket,
            pod_logs_dir,
            cluster_dns: fields.take("clusterDNS")?.unwrap_or_default(),
            cluster_domain: fields.text("clusterDomain")?,
            client_ca_file: client_ca_file(fields)?,
            address: address.filter(|address| !address.is_unspecified()),
            restrictions: restrictions(fields)?,
            max_pods: fields.take("maxPods")?.filter(|pods| *pods > 0),
            pod_pids_limit: fields.take::<i64>("podPidsLimit")?.filter(|pids| *pids > 0).map(i64::unsigned_abs),
            reserved: reserved(fields)?,
            hardware: hardware::Settings::default(),
            cgroups_per_qos: fields.take("cgroupsPerQOS")?.unwrap_or(true),
            cgroup_driver: match fields.text("cgroupDriver")?.as_deref() {
                None | Some("cgroupfs") => CgroupDriver::Cgroupfs,
                Some("systemd") => CgroupDriver::Systemd,
                Some(other) => return Err(format!("cgroupDriver: {other:?} is neither cgroupfs nor systemd")),
            },
            cgroup_root: fields.text("cgroupRoot")?,
            single_process_oom_kill: fields.take("singleProcessOOMKill")?.unwrap_or(false),
            swap: swap::Behavior::from_fields(fields)?,
            eviction: eviction::Policy::from_fields(fields)?,
            image_gc: image_gc::Policy::from_fields(fields)?,
            allowed_unsafe_sysctls,
            ids_per_pod: user_namespaces::ids_per_pod(fields)?,
            static_pod_path: fields.text("staticPodPath")?.map(PathBuf::from),
            shutdown: shutdown::stages(fields)?,
            seccomp_default: fields.take("seccompDefault")?.unwrap_or(false),
        })
    }

    /// True if an OOM kill ends all processes of a container, so that it does not run on without one of them.
    pub(crate) fn oom_kills_all(&self, has_cgroup_v2: bool) -> bool {
        has_cgroup_v2 && !self.single_process_oom_kill
    }

    /// The capacity without the reserved resources and without the amounts that hard eviction keeps free.
    pub(crate) fn allocatable(&self, capacity: &Capacity) -> Capacity {
        let rest = |all: u64, reserved, signal| {
            all.saturating_sub(reserved).saturating_sub(self.eviction.kept_free(signal, all))
        };
        Capacity {
            milli_cpu: capacity.milli_cpu.saturating_sub(self.reserved.milli_cpu),
            memory_bytes: rest(capacity.memory_bytes, self.reserved.memory_bytes, Signal::Memory),
            ephemeral_storage_bytes: rest(
                capacity.ephemeral_storage_bytes,
                self.reserved.storage_bytes,
                Signal::NodeBytes,
            ),
            pods: capacity.pods,
        }
    }
}

/// Leaves `authentication` among the fields that are logged as ignored, because its other parts are.
fn client_ca_file(fields: &Fields) -> Result<Option<PathBuf>, String> {
    match fields.0.get("authentication").and_then(|all| all.pointer("/x509/clientCAFile")) {
        None | Some(Value::Null) => Ok(None),
        Some(Value::String(path)) => Ok((!path.is_empty()).then(|| PathBuf::from(path))),
        Some(_) => Err("authentication: x509.clientCAFile must be a path".to_owned()),
    }
}

fn restrictions(fields: &mut Fields) -> Result<Restrictions, String> {
    let rejects_tokens = match fields.0.get("authentication").and_then(|all| all.pointer("/webhook/enabled")) {
        None | Some(Value::Null) => false,
        Some(Value::Bool(is_enabled)) => !*is_enabled,
        Some(_) => return Err("authentication: webhook.enabled must be true or false".to_owned()),
    };
    let rejects_debugging = fields.take::<bool>("enableDebuggingHandlers")? == Some(false);
    Ok(Restrictions { rejects_tokens, rejects_debugging, ..Restrictions::default() })
}

fn reserved(fields: &mut Fields) -> Result<Reserved, String> {
    let mut sum = Reserved::default();
    for field in ["systemReserved", "kubeReserved"] {
        for (resource, text) in fields.map(field)?.unwrap_or_default() {
            let amount = text.parse().ok().filter(|amount: &Quantity| !amount.is_negative());
            let amount = amount.ok_or_else(|| format!("{field}: invalid quantity {text:?} for {resource}"))?;
            let (total, more) = match resource.as_str() {
                "cpu" => (&mut sum.milli_cpu, amount.milli_value()),
                "memory" => (&mut sum.memory_bytes, amount.value()),
                "ephemeral-storage" => (&mut sum.storage_bytes, amount.value()),
                "pid" => (&mut sum.pids, amount.value()),
                _ => return Err(format!("{field}: cannot reserve {resource:?} resource")),
            };
            *total += more.unsigned_abs();
        }
    }
    Ok(sum)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::kubelet_config;

    // proves: KL-16, KL-24
    #[test]
    fn reserved_resources_and_hard_thresholds_are_not_allocatable() {
        let all = Capacity { milli_cpu: 4000, memory_bytes: 4 << 30, ephemeral_storage_bytes: 1000 << 30, pods: 9 };
        let check = |text: &str| {
            let rest = kubelet_config(text).unwrap().allocatable(&all);
            (rest.milli_cpu, rest.memory_bytes >> 20, rest.ephemeral_storage_bytes >> 30)
        };
        assert_eq!(check("healthzPort: 10248\nimageMinimumGCAge: 0s"), (4000, 3996, 999));
        assert_eq!(check("systemReserved: {cpu: 500m, memory: 1Gi}\nkubeReserved: {cpu: 1}"), (2500, 2972, 999));
        assert_eq!(check("evictionHard: {nodefs.available: 25%}"), (4000, 4096, 750));
        assert_eq!(
            check("evictionHard: {nodefs.available: 100%}\nmergeDefaultEvictionSettings: true"),
            (4000, 3996, 1000)
        );
    }

    #[test]
    fn with_cgroup_v2_an_oom_kill_ends_the_whole_container_by_default() {
        let check = |text: &str| [true, false].map(|is_v2| kubelet_config(text).unwrap().oom_kills_all(is_v2));
        assert_eq!(check("maxPods: 1"), [true, false]);
        assert_eq!(check("singleProcessOOMKill: true"), [false, false]);
    }

    #[test]
    fn the_error_names_the_invalid_field() {
        for text in [
            "maxPods: -1",
            "clusterDNS: [kube-dns]",
            "podLogsDir: pods",
            "podLogsDir: /",
            "cgroupDriver: none",
            "kubeReserved: {gpu: 1}",
            "systemReserved: {cpu: -1}",
            "evictionHard: {memory: 1Gi}",
            "evictionHard: {memory.available: 101%}",
            "evictionSoft: {memory.available: 1Gi}",
            "imageGCLowThresholdPercent: 90",
            "imageMinimumGCAge: soon",
            "allowedUnsafeSysctls: [vm.swappiness]",
            "containerRuntimeEndpoint: tcp://a:1",
            "authentication: {x509: {clientCAFile: [a]}}",
            "authentication: {webhook: {enabled: never}}",
            "enableDebuggingHandlers: never",
            "address: localhost",
        ] {
            let error = kubelet_config(text).unwrap_err();
            assert_eq!(error.split(':').next(), text.split(':').next(), "{error}");
        }
        assert!(KubeletConfig::parse(b"kind: Pod").unwrap_err().starts_with("expected kind"));
    }
}
