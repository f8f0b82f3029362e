//! Fakes and settings that the tests of this crate share.

pub(crate) mod api;
pub(crate) mod plugin;
pub(crate) mod runtime;

use crate::KubeletConfig;
use crate::options::{HollowOptions, Options, Real};
use crate::programs::run;
use std::fs::File;
use std::io::Read;
use std::path::Path;
use std::process::{Child, Command, Stdio};

/// Settings of a real node `n1` with this folder.
pub(crate) fn options(root: &Path) -> (Options, Real) {
    let real = Real {
        root: root.to_owned(),
        // Tests neither change the cgroups of the machine nor depend on its free memory and disk space.
        kubelet: kubelet_config("cgroupsPerQOS: false\nevictionHard: {}").unwrap().into(),
        memory: Default::default(),
        credential_providers: Default::default(),
        cluster_domain: "cluster.local".to_owned(),
        cluster_dns: Vec::new(),
        firewall: None,
        sandboxes: tokio::sync::watch::Sender::default(),
        enforcement: tokio::sync::watch::Sender::default(),
        may_mount: false,
        has_app_armor: false,
    };
    let options = Options {
        node_name: "n1".to_owned(),
        node_ip: "192.0.2.1".parse().unwrap(),
        second_ip: None,
        server_port: 0,
        labels: Default::default(),
        capacity: HollowOptions::default().capacity,
        server: None,
        real: Some(real.clone()),
    };
    (options, real)
}

/// Parses a KubeletConfiguration with these lines.
pub(crate) fn kubelet_config(fields: &str) -> Result<KubeletConfig, String> {
    let text = format!("apiVersion: kubelet.config.k8s.io/v1beta1\nkind: KubeletConfiguration\n{fields}");
    KubeletConfig::parse(text.as_bytes())
}

/// True if `RAFTSMAN_E2E_NO_DISKS` is set. Otherwise tests with disks fail without root, loop devices or `mkfs.ext4`.
pub(crate) fn skips_loop_devices() -> bool {
    std::env::var_os("RAFTSMAN_E2E_NO_DISKS").is_some()
}

/// Creates a disk with these bytes, followed by zeros. It exists until the returned file is closed. `None` if the test must be skipped.
pub(crate) async fn loop_device(folder: &Path, start: &[u8]) -> Option<(String, File)> {
    if skips_loop_devices() {
        return None;
    }
    let image = folder.join("image");
    std::fs::write(&image, [start, &vec![0; 4 << 20]].concat()).unwrap();
    let path = run("losetup", &["--find", "--show", image.to_str().unwrap()]).await;
    let path = path.expect("root and a loop device").trim().to_owned();
    let open = File::open(&path).unwrap();
    run("losetup", &["--detach", &path]).await.unwrap();
    Some((path, open))
}

/// The names in a folder, sorted.
pub(crate) fn file_names(folder: &Path) -> Vec<String> {
    let entries = std::fs::read_dir(folder).unwrap();
    let mut names: Vec<String> = entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
    names.sort();
    names
}

/// A process that has a write lease on a file and never releases it.
pub(crate) struct Lease(Child);

impl Lease {
    pub(crate) fn take(file: &Path) -> Self {
        // `F_SETLEASE` needs unsafe code in Rust. It fails while a process that another test starts has the file open.
        let script = "$SIG{IO} = 'IGNORE'; open F, '<', $ARGV[0] or die;
            for (1..600) { if (fcntl F, 1024, 1) { syswrite STDOUT, 'x'; <STDIN>; exit } select undef, undef, undef, 0.1 }";
        let mut perl = Command::new("perl");
        let mut lease =
            Self(perl.args(["-e", script]).arg(file).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap());
        lease.0.stdout.take().unwrap().read_exact(&mut [0]).unwrap();
        lease
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        // Closes its input.
        let _ = self.0.wait();
    }
}
