//! A machine with two sockets, each of which is a NUMA node with two cores of two threads, and with 4 GiB besides its huge pages.
//!
//! ```text
//! node 0: cores {0, 4} {1, 5}      node 1: cores {2, 6} {3, 7}
//! ```

use crate::KubeletConfig;
use crate::hardware::Settings;
use std::fs;

/// Parses a KubeletConfiguration with these lines on this machine.
pub(in crate::hardware) fn config(fields: &str) -> Result<KubeletConfig, String> {
    let system = tempfile::tempdir().unwrap();
    let write = |name: &str, text: &str| {
        let path = system.path().join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, format!("{text}\n")).unwrap();
    };
    write("cpu/online", "0-7");
    write("node/online", "0-1");
    let nodes = ["0-1,4-5", "2-3,6-7"];
    for (node, cpus) in nodes.into_iter().enumerate() {
        write(&format!("node/node{node}/cpulist"), cpus);
        write(&format!("node/node{node}/meminfo"), &format!("Node {node} MemTotal:  {} kB", 5 << 20));
        write(&format!("node/node{node}/hugepages/hugepages-2048kB/nr_hugepages"), "512");
    }
    for cpu in 0..8_usize {
        let core = cpu % 4;
        write(&format!("cpu/cpu{cpu}/topology/thread_siblings_list"), &format!("{core},{}", core + 4));
        write(&format!("cpu/cpu{cpu}/topology/core_siblings_list"), nodes[core / 2]);
    }
    // As in `testing::options`.
    let base = "cgroupsPerQOS: false\nevictionHard: {}";
    let text = format!("apiVersion: kubelet.config.k8s.io/v1beta1\nkind: KubeletConfiguration\n{base}\n{fields}");
    KubeletConfig::parse_for(text.as_bytes(), system.path())
}

pub(in crate::hardware) fn settings(fields: &str) -> Settings {
    config(fields).unwrap().hardware
}
