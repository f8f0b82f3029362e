//! Limits the memory of containerd. Streams and images of tenants can make it allocate without end, outside of their pods' cgroups.
//!
//! A cgroup would also contain the shims, and the kernel could kill these instead.
//! The start has a higher limit, because containerd loads all images then. If loading needs even more, every start fails.

use std::time::Duration;

/// containerd may grow by the usable memory divided by this.
const MEMORY_DIVISOR: u64 = 8;
/// The limit on small machines.
const LIMIT_BYTES_MIN: u64 = 512 << 20;
/// Until containerd is ready, the limit is this many times as high.
const START_FACTOR: u64 = 4;
/// Assumed memory of containerd per byte in the configurations of containers. containerd 1.6 needs about five.
const CONFIG_FACTOR: u64 = 8;
/// Time between two checks. containerd can grow by about 500 MB per second.
const PERIOD: Duration = Duration::from_millis(250);

pub(super) fn growth_bytes_max(memory_bytes: u64) -> u64 {
    (memory_bytes / MEMORY_DIVISOR).max(LIMIT_BYTES_MIN)
}

pub(super) fn config_bytes_max(memory_bytes: u64) -> u64 {
    growth_bytes_max(memory_bytes) / CONFIG_FACTOR
}

/// Waits until the process exceeds its limit before or after `ready`, and returns that limit.
pub(super) async fn until_exceeded(pid: u32, ready: impl Future<Output = ()>, growth_bytes_max: u64) -> u64 {
    let start_bytes_max = START_FACTOR * growth_bytes_max;
    tokio::select! {
        () = until_grown(pid, start_bytes_max) => return start_bytes_max,
        () = ready => until_grown(pid, growth_bytes_max).await,
    }
    growth_bytes_max
}

/// Waits until the memory of a process has grown by more than the limit. Mapped files do not count.
async fn until_grown(pid: u32, limit_bytes: u64) {
    let path = format!("/proc/{pid}/status");
    let used_bytes = || sum_bytes(&path, &["RssAnon", "VmSwap"]);
    let bytes_max = used_bytes() + limit_bytes;
    while used_bytes() <= bytes_max {
        tokio::time::sleep(PERIOD).await;
    }
}

/// Adds the values of lines such as `RssAnon: 1024 kB`. A file that cannot be read counts as 0.
fn sum_bytes(path: &str, names: &[&str]) -> u64 {
    let text = std::fs::read_to_string(path).unwrap_or_default();
    let fields = text.lines().filter_map(|line| line.split_once(':')).filter(|(name, _)| names.contains(name));
    fields.filter_map(|(_, value)| value.trim_end_matches("kB").trim().parse::<u64>().ok()).sum::<u64>() * 1024
}
