//! Reads from sysfs how the CPUs of the machine form cores, sockets and NUMA nodes, and the memory of these nodes.

use super::topology::{Mask, mask_of};
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

/// Higher numbers of CPUs are rejected, so that a range cannot fill the memory. The kernel supports 8,192 CPUs.
const NUMBER_MAX: u32 = 65_535;

pub(super) type Cpus = BTreeSet<u32>;

/// The position of a logical CPU.
#[derive(Clone, Copy, Debug)]
pub(super) struct Location {
    pub(super) node: u32,
    /// The lowest CPU of the socket.
    pub(super) socket: u32,
    /// The lowest CPU of the physical core.
    pub(super) core: u32,
}

#[derive(Clone, Debug, Default)]
pub(super) struct Layout {
    /// The CPUs that are online.
    pub(super) cpus: BTreeMap<u32, Location>,
    /// The NUMA nodes, also those without CPUs.
    pub(super) nodes: Mask,
}

impl Layout {
    /// `system` is `/sys/devices/system`. A kernel without NUMA has everything in node 0.
    pub(super) fn read(system: &Path) -> Result<Self, String> {
        let list = |name: String| {
            let path = system.join(name);
            let text =
                fs::read_to_string(&path).map_err(|error| format!("failed to read {}: {error}", path.display()))?;
            parse_list(&text).ok_or_else(|| format!("{} has no list of numbers", path.display()))
        };
        let mut cpus = BTreeMap::new();
        for cpu in list("cpu/online".to_owned())? {
            let lowest = |name: &str| list(format!("cpu/cpu{cpu}/topology/{name}")).map(|all| all.first().copied());
            let (socket, core) = (lowest("core_siblings_list")?, lowest("thread_siblings_list")?);
            cpus.insert(cpu, Location { node: 0, socket: socket.unwrap_or(cpu), core: core.unwrap_or(cpu) });
        }
        let mut nodes = 0;
        for node in list("node/online".to_owned()).unwrap_or_default() {
            nodes |= mask_of(node);
            for cpu in list(format!("node/node{node}/cpulist"))? {
                cpus.entry(cpu).and_modify(|location| location.node = node);
            }
        }
        Ok(Self { cpus, nodes: if nodes == 0 { 1 } else { nodes } })
    }

    /// The CPUs for whose location `is_wanted` returns true.
    pub(super) fn select(&self, is_wanted: impl Fn(&Location) -> bool) -> Cpus {
        self.cpus.iter().filter(|(_, location)| is_wanted(location)).map(|(cpu, _)| *cpu).collect()
    }

    /// The number of cores, sockets or NUMA nodes with CPUs.
    pub(super) fn count(&self, group: impl Fn(&Location) -> u32) -> usize {
        BTreeSet::from_iter(self.cpus.values().map(group)).len()
    }
}

/// The bytes of each NUMA node of a layout, without those in huge pages.
pub(super) fn read_memory(system: &Path, layout: &Layout) -> Result<BTreeMap<u32, u64>, String> {
    let mut sizes = BTreeMap::new();
    for node in (0..Mask::BITS).filter(|node| mask_of(*node) & layout.nodes != 0) {
        let folder = system.join(format!("node/node{node}"));
        let text = fs::read_to_string(folder.join("meminfo")).unwrap_or_default();
        let total = text.split_whitespace().skip_while(|word| *word != "MemTotal:").nth(1);
        let total_kib: u64 = total
            .and_then(|word| word.parse().ok())
            .ok_or_else(|| format!("failed to read the size of the memory from {}", folder.display()))?;
        let pools = fs::read_dir(folder.join("hugepages")).into_iter().flatten().flatten();
        let huge_kib: u64 = pools.filter_map(|pool| pool_kib(&pool.path())).sum();
        sizes.insert(node, total_kib.saturating_sub(huge_kib) * 1024);
    }
    Ok(sizes)
}

/// The size of a pool of huge pages, from a folder such as `hugepages-2048kB`.
fn pool_kib(folder: &Path) -> Option<u64> {
    let page_kib: u64 = folder.file_name()?.to_str()?.strip_prefix("hugepages-")?.strip_suffix("kB")?.parse().ok()?;
    let pages: u64 = fs::read_to_string(folder.join("nr_hugepages")).ok()?.trim().parse().ok()?;
    Some(page_kib * pages)
}

/// Parses the kernel's list format, such as `0-3,8`.
pub(super) fn parse_list(text: &str) -> Option<BTreeSet<u32>> {
    let mut all = BTreeSet::new();
    for range in text.split(',').map(str::trim).filter(|range| !range.is_empty()) {
        let (first, last) = range.split_once('-').unwrap_or((range, range));
        let (first, last): (u32, u32) = (first.parse().ok()?, last.parse().ok()?);
        if first > last || last > NUMBER_MAX {
            return None;
        }
        all.extend(first..=last);
    }
    Some(all)
}

pub(super) fn format_list(numbers: &BTreeSet<u32>) -> String {
    let firsts = numbers.iter().filter(|number| number.checked_sub(1).is_none_or(|before| !numbers.contains(&before)));
    let lasts = numbers.iter().filter(|number| number.checked_add(1).is_none_or(|after| !numbers.contains(&after)));
    let range = |(first, last): (&u32, &u32)| if first == last { first.to_string() } else { format!("{first}-{last}") };
    Vec::from_iter(firsts.zip(lasts).map(range)).join(",")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lists_are_parsed_and_formatted_with_ranges() {
        for (text, wanted) in [("0-2,3, 8\n", Some("0-3,8")), ("\n", Some("")), ("3-1", None), ("0-99999999", None)] {
            assert_eq!(parse_list(text).map(|list| format_list(&list)).as_deref(), wanted, "{text}");
        }
    }

    #[test]
    fn the_layout_of_this_machine_has_the_cpus_of_this_process() {
        let layout = Layout::read(Path::new("/sys/devices/system")).unwrap();
        assert!(layout.cpus.len() >= std::thread::available_parallelism().unwrap().get());
        assert!(layout.cpus.iter().all(|(cpu, location)| location.socket <= location.core && location.core <= *cpu));
    }
}
