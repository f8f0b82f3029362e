//! Reads the usage of the machine from `/proc` (proc(5)) and from its file systems.

use crate::cgroups::Usage;
use jiff::Timestamp;
use std::fs::File;
use std::io::Read;
use std::path::Path;

/// The unit of the times in `/proc/stat`.
const TICK_NANOSECONDS: u64 = 10_000_000;
/// The rest of a longer file is ignored. A pod can create any number of network interfaces.
const FILE_BYTES_MAX: u64 = 256 << 10;
const INTERFACES_MAX: usize = 32;

/// The free and the total amount of a resource.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Level {
    pub(crate) available: u64,
    pub(crate) capacity: u64,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct FileSystem {
    pub(crate) bytes: Level,
    pub(crate) inodes: Level,
    pub(super) used_bytes: u64,
}

pub(super) struct Interface {
    pub(super) name: String,
    /// Bytes, packets, errors and dropped packets.
    pub(super) received: [u64; 4],
    pub(super) transmitted: [u64; 4],
}

impl FileSystem {
    pub(crate) fn read(path: &Path) -> Option<Self> {
        let found = rustix::fs::statvfs(path).ok()?;
        let bytes = |blocks: u64| blocks.saturating_mul(found.f_frsize);
        Some(Self {
            bytes: Level { available: bytes(found.f_bavail), capacity: bytes(found.f_blocks) },
            inodes: Level { available: found.f_favail, capacity: found.f_files },
            used_bytes: bytes(found.f_blocks.saturating_sub(found.f_bfree)),
        })
    }
}

/// The usage of the whole machine. Its working set is the memory that the kernel cannot make available: the kubelet also
/// counts active file cache, and can therefore evict pods from a machine that has enough memory.
pub(crate) fn usage() -> Usage {
    let (memory, faults) = (text("meminfo"), text("vmstat"));
    let bytes = |key| value(&memory, key).unwrap_or(0) * 1024;
    let total = bytes("MemTotal:");
    let ticks = match numbers(text("stat").lines().next().unwrap_or_default())[..] {
        [user, nice, system, _idle, _waiting, interrupts, soft, ..] => user + nice + system + interrupts + soft,
        _ => 0,
    };
    Usage {
        path: "/".to_owned(),
        cpu_nanoseconds: ticks.saturating_mul(TICK_NANOSECONDS),
        memory_bytes: total.saturating_sub(bytes("MemFree:")),
        working_set_bytes: total.saturating_sub(bytes("MemAvailable:")),
        rss_bytes: bytes("AnonPages:"),
        cache_bytes: bytes("Cached:"),
        limit_bytes: Some(total),
        page_faults: value(&faults, "pgfault").unwrap_or(0),
        major_page_faults: value(&faults, "pgmajfault").unwrap_or(0),
        ..Usage::default()
    }
}

pub(super) fn booted_at() -> Timestamp {
    Timestamp::from_second(value(&text("stat"), "btime").unwrap_or(0).cast_signed()).unwrap_or_default()
}

pub(crate) fn pids() -> Option<Level> {
    let capacity =
        ["sys/kernel/pid_max", "sys/kernel/threads-max"].iter().flat_map(|name| numbers(&text(name))).min()?;
    let used = *numbers(text("loadavg").split_once('/')?.1).first()?;
    Some(Level { available: capacity.saturating_sub(used), capacity })
}

/// The interfaces in the network namespace of a process, without loopback and the host's ends of pod interfaces.
pub(super) fn interfaces(process: &str) -> Vec<Interface> {
    let interface = |line: &str| {
        let (name, rest) =
            line.trim().split_once(':').filter(|(name, _)| *name != "lo" && !name.starts_with("veth"))?;
        let counters = numbers(rest);
        Some(Interface {
            name: name.to_owned(),
            received: *counters.first_chunk()?,
            transmitted: *counters.get(8..)?.first_chunk()?,
        })
    };
    text(&format!("{process}/net/dev")).lines().filter_map(interface).take(INTERFACES_MAX).collect()
}

/// The number in the line `KEY NUMBER` of a kernel's file.
pub(crate) fn value(text: &str, key: &str) -> Option<u64> {
    text.lines().find_map(|line| line.strip_prefix(key)?.strip_prefix(' ')?.split_whitespace().next()?.parse().ok())
}

fn numbers(text: &str) -> Vec<u64> {
    text.split_whitespace().filter_map(|word| word.parse().ok()).collect()
}

fn text(name: &str) -> String {
    let mut text = String::new();
    let read =
        File::open(Path::new("/proc").join(name)).and_then(|file| file.take(FILE_BYTES_MAX).read_to_string(&mut text));
    read.map(|_| text).unwrap_or_default()
}
