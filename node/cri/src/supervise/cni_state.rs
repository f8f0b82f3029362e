//! Removes the files of CNI that a power loss has left empty. CNI does not sync them.

use std::fs::{self, File};
use std::path::Path;

/// The cache of libcni, whose path is fixed. containerd 1.6 can never stop a sandbox whose file is empty, but accepts a missing one.
const RESULTS: &str = "/var/lib/cni/results";
/// The plugin `host-local` locks this empty file while it reserves an address.
const LOCK: &str = "lock";

/// `addresses` is the folder of `host-local` for one network. An empty file in it names no sandbox, so its address is never released.
pub(super) fn repair(addresses: &Path) {
    remove_empty_files(Path::new(RESULTS));
    // The containerd of a killed agent can still be running the plugin.
    if let Ok(lock) = File::open(addresses.join(LOCK))
        && lock.try_lock().is_ok()
    {
        remove_empty_files(addresses);
    }
}

fn remove_empty_files(folder: &Path) {
    for entry in fs::read_dir(folder).into_iter().flatten().flatten() {
        let path = entry.path();
        if !path.ends_with(LOCK)
            && entry.metadata().is_ok_and(|found| found.is_file() && found.len() == 0)
            && let Err(error) = fs::remove_file(&path)
        {
            tracing::warn!(path = %path.display(), %error, "failed to remove an empty file of CNI");
        }
    }
}
