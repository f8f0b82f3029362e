//! Fakes and settings that the tests of this crate share.

pub(crate) mod api;
pub(crate) mod runtime;

use crate::KubeletConfig;
use crate::options::{HollowOptions, Options, Real};
use std::path::Path;

/// Settings of a real node `n1` with this folder.
pub(crate) fn options(root: &Path) -> (Options, Real) {
    let real = Real {
        root: root.to_owned(),
        // Tests neither change the cgroups of the machine nor depend on its free memory and disk space.
        kubelet: kubelet_config("cgroupsPerQOS: false\nevictionHard: {}").unwrap().into(),
        cluster_domain: "cluster.local".to_owned(),
        cluster_dns: Vec::new(),
        secrets_in_memory: false,
    };
    let options = Options {
        node_name: "n1".to_owned(),
        node_ip: "192.0.2.1".parse().unwrap(),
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
