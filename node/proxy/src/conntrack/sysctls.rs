//! Gives the conntrack table the size and the timeouts that kube-proxy uses by default.

use std::fs;
use std::path::Path;

/// Has the sysctls once a rule has loaded the kernel module.
const FOLDER: &str = "/proc/sys/net/netfilter";
/// The kernel drops new connections while the table is full. With 1 GiB of memory, its default is about 8,000 entries.
const ENTRIES_MIN: usize = 131_072;
const ENTRIES_MAX: usize = 1_048_576;
const ENTRIES_PER_CPU: usize = 32_768;
const ENTRIES_PER_BUCKET: usize = 4;
/// Each timeout with the values of the kernel and of kube-proxy. With the kernel's, lost connections fill the table for five days, and a
/// half-closed connection to a Service breaks after a minute of silence.
const TIMEOUTS_SECONDS: [(&str, usize, usize); 2] =
    [("nf_conntrack_tcp_timeout_established", 432_000, 86_400), ("nf_conntrack_tcp_timeout_close_wait", 60, 3_600)];

/// Enlarges the table if it is too small, and sets the timeouts that still have the kernel's default.
/// Returns false if the kernel has no table yet.
pub(crate) fn configure() -> bool {
    let folder = Path::new(FOLDER);
    let read = |name: &str| fs::read_to_string(folder.join(name)).ok()?.trim().parse().ok();
    if read("nf_conntrack_max").is_none() {
        return false;
    }
    for (name, value) in changes(read, std::thread::available_parallelism().map_or(1, usize::from)) {
        match fs::write(folder.join(name), value.to_string()) {
            Ok(()) => tracing::info!(name, value, "changed a sysctl of the conntrack table"),
            // The size is read-only in a container.
            Err(error) => tracing::debug!(name, %error, "failed to change a sysctl of the conntrack table"),
        }
    }
    true
}

fn changes(read: impl Fn(&str) -> Option<usize>, cpus: usize) -> Vec<(&'static str, usize)> {
    let entries = (cpus * ENTRIES_PER_CPU).clamp(ENTRIES_MIN, ENTRIES_MAX);
    let mut changes = vec![("nf_conntrack_buckets", entries / ENTRIES_PER_BUCKET), ("nf_conntrack_max", entries)];
    // A maximum of 0 means that there is none.
    changes.retain(|(name, wanted)| read(name).is_some_and(|value| (1..*wanted).contains(&value)));
    let defaults = TIMEOUTS_SECONDS.into_iter().filter(|(name, default, _)| read(name) == Some(*default));
    changes.extend(defaults.map(|(name, _, wanted)| (name, wanted)));
    changes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_table_grows_with_the_cpus_and_never_shrinks() {
        assert_eq!(changes(|_| Some(8_192), 1), [("nf_conntrack_buckets", 32_768), ("nf_conntrack_max", 131_072)]);
        assert_eq!(changes(|_| Some(262_144), 16), [("nf_conntrack_max", 524_288)]);
        assert_eq!(changes(|_| Some(262_144), 256), [("nf_conntrack_max", 1_048_576)]);
        for value in [Some(262_144), Some(0), None] {
            assert_eq!(changes(|_| value, 2), []);
        }
    }
}
