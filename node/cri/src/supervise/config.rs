//! Configuration of containerd and of the CNI plugins.

use crate::image::PAUSE_IMAGE;
use serde_json::{Value, json};
use std::ffi::CString;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

/// Name of the network bridge for the pods of this machine.
pub const BRIDGE: &str = "raftsman0";
/// Name of the CNI network with that bridge.
pub(super) const NETWORK: &str = "raftsman";
/// The folders in which CNI plugins install their programs and their configuration.
pub(super) const INSTALLED_CNI: [&str; 2] = ["/opt/cni/bin", "/etc/cni/net.d"];
/// The usual folder for an administrator's certificates and mirrors of registries.
const REGISTRY_HOSTS: &str = "/etc/containerd/certs.d";

/// The addresses at which a node serves DNS and the API to its pods (`node_proxy::host`). Host ports must not take them over.
pub const LOCAL_V4: &str = "169.254.53.53";
pub const LOCAL_V6: &str = "fd72:6166:7473::53";

/// The network of the pods of this machine.
#[derive(Clone, Debug)]
pub struct Bridge {
    /// Each pod gets an address of each range.
    pub ranges: Vec<ipnet::IpNet>,
    pub mtu: u64,
    /// True if the CNI plugin gives all packets that leave the ranges the address of the machine. It is set if the agent could not
    /// install its nftables rules.
    pub masquerades: bool,
}

pub(super) fn socket(directory: &Path) -> PathBuf {
    directory.join("containerd.sock")
}

/// Returns the configuration of containerd (format version 2) with one runtime and no TCP ports. All its data is in
/// `directory`, or behind the link `state` in it. The other folders have the programs and the configuration of CNI.
pub(super) fn containerd(
    directory: &Path,
    [plugins, network]: [&Path; 2],
    snapshotter: &str,
    can_lower_oom: bool,
) -> String {
    let quoted = |path: PathBuf| Value::from(path.to_string_lossy()).to_string();
    // With the bridge, the first address of a pod is from the first range of its node. containerd's default is IPv4.
    let first_address = if network == Path::new(INSTALLED_CNI[1]) { "ipv4" } else { "cni" };
    // With the path of the link, runc would have to pass through `directory` as the root user of a pod's user namespace.
    let state = directory.join("state");
    let state = std::fs::read_link(&state).unwrap_or(state);
    format!(
        r#"version = 2
root = {root}
state = {state}
disabled_plugins = [
    "io.containerd.internal.v1.opt",
    "io.containerd.internal.v1.restart",
    "io.containerd.snapshotter.v1.aufs",
    "io.containerd.snapshotter.v1.btrfs",
    "io.containerd.snapshotter.v1.devmapper",
    "io.containerd.snapshotter.v1.zfs",
]

[grpc]
address = {socket}

[plugins."io.containerd.grpc.v1.cri"]
disable_tcp_service = true
stream_server_address = "127.0.0.1"
sandbox_image = "{PAUSE_IMAGE}"
netns_mounts_under_state_dir = true
enable_cdi = true
restrict_oom_score_adj = {restrict_oom}
disable_hugetlb_controller = false
tolerate_missing_hugetlb_controller = true

[plugins."io.containerd.grpc.v1.cri".cni]
bin_dir = {plugins}
conf_dir = {network}
max_conf_num = 1
ip_pref = "{first_address}"

[plugins."io.containerd.grpc.v1.cri".registry]
config_path = {hosts}

[plugins."io.containerd.grpc.v1.cri".containerd]
snapshotter = "{snapshotter}"
default_runtime_name = "runc"
discard_unpacked_layers = false

[plugins."io.containerd.grpc.v1.cri".containerd.runtimes.runc]
runtime_type = "io.containerd.runc.v2"

[plugins."io.containerd.grpc.v1.cri".containerd.runtimes.runc.options]
SystemdCgroup = false
"#,
        restrict_oom = !can_lower_oom,
        root = quoted(directory.join("root")),
        state = quoted(state),
        socket = quoted(socket(directory)),
        plugins = quoted(plugins.to_owned()),
        network = quoted(network.to_owned()),
        hosts = quoted(format!("{}:{REGISTRY_HOSTS}", directory.join("certs.d").display()).into()),
    )
}

/// True if this process may lower the OOM score of others, which sandboxes need. This requires `CAP_SYS_RESOURCE`,
/// which nested containers often lack.
pub(super) fn can_lower_oom() -> bool {
    const CAP_SYS_RESOURCE: u32 = 24;
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let effective = status.lines().find_map(|line| line.strip_prefix("CapEff:"));
    let bits = effective.and_then(|hex| u64::from_str_radix(hex.trim(), 16).ok()).unwrap_or(0);
    bits >> CAP_SYS_RESOURCE & 1 == 1
}

/// Returns the CNI configuration: a bridge, masquerading if iptables is present, and
/// host ports if `portmap` is.
pub(super) fn network(bridge: &Bridge, addresses: &Path, has_portmap: bool, has_iptables: bool) -> String {
    let everywhere = |range: &ipnet::IpNet| if range.addr().is_ipv4() { "0.0.0.0/0" } else { "::/0" };
    let ranges: Value = bridge.ranges.iter().map(|range| json!([{ "subnet": range.trunc() }])).collect();
    let routes: Value = bridge.ranges.iter().map(|range| json!({ "dst": everywhere(range) })).collect();
    let mut plugins = vec![json!({
        "type": "bridge",
        "bridge": BRIDGE,
        "isGateway": true,
        "forceAddress": true,
        "mtu": bridge.mtu,
        "ipMasq": bridge.masquerades && has_iptables,
        "hairpinMode": true,
        "ipam": {
            "type": "host-local",
            "ranges": ranges,
            "routes": routes,
            "dataDir": addresses,
        },
    })];
    if has_portmap {
        // `snat` turns on `route_localnet`. Without the agent's nftables rules, that would open 127.0.0.0/8 to pods.
        let snat = !bridge.masquerades;
        plugins.push(json!({
            "type": "portmap",
            "snat": snat,
            "conditionsV4": ["!", "-d", LOCAL_V4],
            "conditionsV6": ["!", "-d", LOCAL_V6],
            "capabilities": { "portMappings": true },
        }));
    }
    format!("{:#}\n", json!({ "cniVersion": "0.4.0", "name": NETWORK, "plugins": plugins }))
}

/// Returns `overlayfs` if a test mount in `directory` succeeds, otherwise `native`, which copies files.
pub(super) fn snapshotter(directory: &Path) -> io::Result<&'static str> {
    let probe = directory.join("overlay-probe");
    // A killed agent may have left the probe mounted. Usually nothing is mounted, so the error is ignored.
    let _ = rustix::mount::unmount(probe.join("merged"), rustix::mount::UnmountFlags::DETACH);
    for name in ["lower", "upper", "work", "merged"] {
        std::fs::create_dir_all(probe.join(name))?;
    }
    let path = |name: &str| probe.join(name).display().to_string();
    let options = format!("lowerdir={},upperdir={},workdir={}", path("lower"), path("upper"), path("work"));
    let options = CString::new(options)?;
    let merged = CString::new(probe.join("merged").as_os_str().as_bytes())?;
    let mounted = rustix::mount::mount(
        c"overlay",
        merged.as_c_str(),
        c"overlay",
        rustix::mount::MountFlags::empty(),
        Some(options.as_c_str()),
    );
    let can = mounted.is_ok();
    if can {
        rustix::mount::unmount(merged.as_c_str(), rustix::mount::UnmountFlags::empty())?;
    }
    std::fs::remove_dir_all(&probe)?;
    Ok(if can { "overlayfs" } else { "native" })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn masquerading_and_host_ports_require_iptables() {
        let network = |has_iptables| {
            let bridge = Bridge { ranges: vec!["10.42.7.3/24".parse().unwrap()], mtu: 1500, masquerades: true };
            let text = network(&bridge, Path::new("/a"), has_iptables, has_iptables);
            serde_json::from_str::<Value>(&text).unwrap()
        };
        let full = network(true);
        assert_eq!(full["plugins"][0]["ipam"]["ranges"][0][0]["subnet"], "10.42.7.0/24");
        assert_eq!((&full["plugins"][0]["ipMasq"], &full["plugins"][1]["type"]), (&json!(true), &json!("portmap")));
        assert_eq!(full["plugins"][1]["snat"], false);
        let bare = network(false);
        assert_eq!((&bare["plugins"][0]["ipMasq"], bare["plugins"].get(1)), (&json!(false), None));
    }

    #[test]
    fn containerd_stores_everything_in_its_directory() {
        let text = containerd(
            Path::new("/data/containerd"),
            ["/usr/lib/cni", "/data/containerd/net.d"].map(Path::new),
            "overlayfs",
            true,
        );
        let paths: Vec<_> = text.lines().filter_map(|line| line.split_once(" = \"/")).collect();
        assert_eq!(paths.len(), 6, "{paths:?}");
        for (key, path) in paths {
            assert!(key == "bin_dir" || path.starts_with("data/containerd/"), "{key} {path}");
        }
    }

    #[test]
    fn containerd_gets_the_target_of_a_linked_state_folder() {
        let folder = tempfile::tempdir().unwrap();
        std::os::unix::fs::symlink("/run/other", folder.path().join("state")).unwrap();
        let text = containerd(folder.path(), INSTALLED_CNI.map(Path::new), "overlayfs", true);
        assert!(text.lines().any(|line| line == r#"state = "/run/other""#), "{text}");
    }
}
