//! Swap and huge pages: the amounts of the machine, and the limits of containers.
//!
//! A limit is set only if the kernel has its cgroup controller, because runtimes fail to start the container otherwise.

pub(crate) mod huge_pages;
pub(crate) mod swap;

use crate::cgroups::Controllers;
use crate::node::object::quantity;
use crate::options::Options;
use crate::stats::machine::value;
use api_machinery::quantity::Format;
use k8s_openapi::api::core::v1::{Container, Node, Pod};
use node_cri::Resources;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

/// The swap space and the huge pages of a machine at the start of the agent.
#[derive(Debug, Default)]
pub struct MachineMemory {
    pub(crate) swap_bytes: u64,
    /// The bytes in huge pages, for each page size that the kernel has.
    pub(crate) huge_pages: BTreeMap<u64, u64>,
}

impl MachineMemory {
    pub fn read() -> Self {
        let swap_kibibytes = value(&fs::read_to_string("/proc/meminfo").unwrap_or_default(), "SwapTotal:");
        Self {
            swap_bytes: swap_kibibytes.unwrap_or(0).saturating_mul(1024),
            huge_pages: read_huge_pages(Path::new("/sys/kernel/mm/hugepages")),
        }
    }

    /// Adds huge pages and swap to the status of a node.
    pub(crate) fn report(&self, current: Option<&Node>, status: &mut Value) {
        for (page_bytes, bytes) in &self.huge_pages {
            for list in ["capacity", "allocatable"] {
                status[list][huge_pages::resource_name(*page_bytes)] = json!(quantity(*bytes, Format::BinarySi));
            }
        }
        if self.swap_bytes > 0 {
            status["nodeInfo"]["swap"] = json!({ "capacity": self.swap_bytes });
        } else if current.and_then(|node| node.status.as_ref()?.node_info.as_ref()?.swap.as_ref()).is_some() {
            status["nodeInfo"]["swap"] = Value::Null;
        }
    }
}

/// Adds the limits of swap and huge pages to the resources of a real container.
pub(crate) fn limit(options: &Options, pod: &Pod, container: &Container, resources: &mut Resources) {
    if options.real.is_some() {
        limit_with(Controllers::of_machine(), options, pod, container, resources);
    }
}

fn limit_with(kernel: Controllers, options: &Options, pod: &Pod, container: &Container, resources: &mut Resources) {
    let Some(real) = &options.real else { return };
    if kernel.has_swap && kernel.is_v2 {
        let (memory_bytes, swap_bytes) = (options.capacity.memory_bytes, real.memory.swap_bytes);
        resources.swap_limit_bytes = Some(real.kubelet.swap.limit_bytes(pod, container, memory_bytes, swap_bytes));
    } else if kernel.has_swap {
        // cgroup v1 limits only the sum, so it cannot keep a container without a memory limit from swapping.
        resources.memory_and_swap_limit_bytes = resources.memory_limit_bytes;
    }
    if kernel.has_hugetlb {
        resources.huge_page_limits = huge_pages::container_limits(&real.memory, pod, container);
    }
}

/// Reads the files `hugepages-SIZEkB/nr_hugepages`.
fn read_huge_pages(folder: &Path) -> BTreeMap<u64, u64> {
    let read = |entry: fs::DirEntry| {
        let name = entry.file_name().into_string().ok()?;
        let kibibytes: u64 = name.strip_prefix("hugepages-")?.strip_suffix("kB")?.parse().ok()?;
        let pages: u64 = fs::read_to_string(entry.path().join("nr_hugepages")).ok()?.trim().parse().ok()?;
        let page_bytes = kibibytes.checked_mul(1024)?;
        Some((page_bytes, page_bytes.saturating_mul(pages)))
    };
    fs::read_dir(folder).into_iter().flatten().flatten().filter_map(read).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::object::{Health, Machine, differs, status};
    use crate::testing;
    use jiff::Timestamp;

    /// A node with 256 GiB of memory, of which 1 GiB are pages of 2 MiB.
    fn options(swap_bytes: u64) -> Options {
        let (options, mut real) = testing::options(Path::new("/r"));
        real.memory = MachineMemory { swap_bytes, huge_pages: [(2 << 20, 1 << 30)].into() }.into();
        Options { real: Some(real), ..options }
    }

    #[test]
    fn huge_pages_are_read_by_size() {
        let root = tempfile::tempdir().unwrap();
        for (name, pages) in [("hugepages-2048kB", "3\n"), ("hugepages-1048576kB", "0\n"), ("other", "1\n")] {
            fs::create_dir(root.path().join(name)).unwrap();
            fs::write(root.path().join(name).join("nr_hugepages"), pages).unwrap();
        }
        assert_eq!(read_huge_pages(root.path()), BTreeMap::from([(2 << 20, 6 << 20), (1 << 30, 0)]));
        assert!(read_huge_pages(&root.path().join("missing")).is_empty());
    }

    // proves: KL-23
    #[test]
    fn only_the_limits_that_the_kernel_has_are_set() {
        let plain = Resources { memory_limit_bytes: 4096, ..Resources::default() };
        let check = |is_v2, has_swap, has_hugetlb| {
            let (kernel, mut resources) = (Controllers { is_v2, has_swap, has_hugetlb }, plain.clone());
            limit_with(kernel, &options(1 << 30), &Pod::default(), &Container::default(), &mut resources);
            resources
        };
        assert_eq!(check(false, false, false), plain);
        assert_eq!(check(true, false, false), plain);
        assert_eq!(check(false, true, false), Resources { memory_and_swap_limit_bytes: 4096, ..plain.clone() });
        assert_eq!(check(true, true, false), Resources { swap_limit_bytes: Some(0), ..plain.clone() });
        assert_eq!(check(true, false, true).huge_page_limits, [("2MB".to_owned(), 0)]);
    }

    // proves: KL-23
    #[test]
    fn the_node_reports_swap_and_huge_pages_which_are_not_allocatable_memory() {
        let report = |swap_bytes, current: Option<&Node>| {
            status(&options(swap_bytes), &Machine::default(), &Health::default(), current, Timestamp::UNIX_EPOCH)
        };
        let stored = |status: &Value| serde_json::from_value::<Node>(json!({ "status": status })).unwrap();
        let first = report(4096, None);
        for (list, memory) in [("capacity", "256Gi"), ("allocatable", "255Gi")] {
            let found = ["memory", "hugepages-2Mi", "hugepages-1Gi"].map(|name| first[list][name].as_str().unwrap());
            assert_eq!(found, [memory, "1Gi", "0"]);
        }
        assert_eq!(first["nodeInfo"]["swap"], json!({"capacity": 4096}));
        assert!(!differs(Some(&stored(&first)), &first));
        assert!(!differs(Some(&stored(&report(0, None))), &first), "an older API server drops the field");
        assert_eq!(report(0, None)["nodeInfo"].get("swap"), None);
        assert_eq!(report(0, Some(&stored(&first)))["nodeInfo"].get("swap"), Some(&Value::Null));
    }
}
