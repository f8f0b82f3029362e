//! Reads the counters of a cgroup, with the meanings that cAdvisor gives them.

use super::hierarchy::Hierarchy;
use crate::stats::machine::value;
use std::fs::{self, File};
use std::io::{BufRead, BufReader};

/// cgroup v1 shows a number above this one if memory is not limited.
const LIMIT_BYTES_MAX: u64 = 1 << 62;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Usage {
    /// Path of the cgroup.
    pub(crate) path: String,
    pub(crate) cpu_nanoseconds: u64,
    pub(crate) periods: u64,
    pub(crate) throttled_periods: u64,
    pub(crate) throttled_nanoseconds: u64,
    pub(crate) memory_bytes: u64,
    /// The memory without the file cache that was not used recently.
    pub(crate) working_set_bytes: u64,
    pub(crate) rss_bytes: u64,
    pub(crate) cache_bytes: u64,
    pub(crate) limit_bytes: Option<u64>,
    pub(crate) page_faults: u64,
    pub(crate) major_page_faults: u64,
    pub(crate) oom_kills: u64,
    pub(crate) threads: u64,
    /// ID of a process in the cgroup itself.
    pub(crate) process: Option<u32>,
}

impl Usage {
    /// Returns `None` if the cgroup does not exist.
    pub(super) fn read(hierarchy: &Hierarchy, path: String) -> Option<Self> {
        let either = |v2, v1| if hierarchy.is_v2 { v2 } else { v1 };
        let text = |name: &str| fs::read_to_string(hierarchy.file(&path, name)).unwrap_or_default();
        let number = |name: &str| text(name).trim().parse::<u64>().ok();
        let memory_bytes = number(either("memory.current", "memory.usage_in_bytes"))?;
        let (cpu, memory) = (text("cpu.stat"), text("memory.stat"));
        let cpu = |key| value(&cpu, key).unwrap_or(0);
        let memory = |v2, v1| value(&memory, either(v2, v1)).unwrap_or(0);
        let (cpu_nanoseconds, throttled_nanoseconds) = match hierarchy.is_v2 {
            true => (cpu("usage_usec").saturating_mul(1000), cpu("throttled_usec").saturating_mul(1000)),
            false => (number("cpuacct.usage").unwrap_or(0), cpu("throttled_time")),
        };
        let processes = File::open(hierarchy.folder("memory", &path).join("cgroup.procs")).ok();
        Some(Self {
            cpu_nanoseconds,
            periods: cpu("nr_periods"),
            throttled_periods: cpu("nr_throttled"),
            throttled_nanoseconds,
            memory_bytes,
            working_set_bytes: memory_bytes.saturating_sub(memory("inactive_file", "total_inactive_file")),
            rss_bytes: memory("anon", "total_rss"),
            cache_bytes: memory("file", "total_cache"),
            limit_bytes: number(either("memory.max", "memory.limit_in_bytes")).filter(|bytes| *bytes < LIMIT_BYTES_MAX),
            page_faults: memory("pgfault", "total_pgfault"),
            major_page_faults: memory("pgmajfault", "total_pgmajfault"),
            oom_kills: value(&text(either("memory.events", "memory.oom_control")), "oom_kill").unwrap_or(0),
            threads: number("pids.current").unwrap_or(0),
            process: processes.and_then(|file| BufReader::new(file).lines().next()?.ok()?.parse().ok()),
            path,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_cgroup_versions_give_the_same_usage() {
        let folder = tempfile::tempdir().unwrap();
        for (name, text) in [
            ("a/memory.current", "100\n"),
            ("a/memory.max", "max\n"),
            ("a/memory.stat", "anon_thp 1\nanon 60\ninactive_file 30\n"),
            ("a/cpu.stat", "usage_usec 5\n"),
            ("memory/a/memory.usage_in_bytes", "100\n"),
            ("memory/a/memory.limit_in_bytes", "9223372036854771712\n"),
            ("memory/a/memory.stat", "inactive_file 1\ntotal_rss 60\ntotal_inactive_file 30\n"),
            ("cpuacct/a/cpuacct.usage", "5000\n"),
        ] {
            let file = folder.path().join(name);
            fs::create_dir_all(file.parent().unwrap()).unwrap();
            fs::write(file, text).unwrap();
        }
        for is_v2 in [true, false] {
            let hierarchy = Hierarchy { mount: folder.path().into(), is_v2 };
            let used = Usage::read(&hierarchy, "/a".into()).unwrap();
            assert_eq!(
                (used.cpu_nanoseconds, used.working_set_bytes, used.rss_bytes, used.limit_bytes),
                (5000, 70, 60, None)
            );
            assert_eq!(Usage::read(&hierarchy, "/b".into()), None);
        }
    }
}
