//! Checks if progress notifications of the store are reliable.
//!
//! etcd before 3.4.31 and 3.5.13 may respond to a progress request with a revision whose events it has not yet delivered
//! (etcd#15220), and relying on it loses events. kube-apiserver also checks the etcd version.

use parking_lot::Mutex;
use store_client::Store;
use store_types::etcdserverpb::StatusRequest;

/// Result of the latest successful check.
#[derive(Default)]
pub(crate) struct Progress(Mutex<Option<bool>>);

impl Progress {
    /// True if progress requests can be used. False also if the store rejects status requests.
    ///
    /// # Errors
    /// The store is unavailable. `false` would be wrong then: a watch on the store keeps the result for as long as it runs.
    pub(crate) async fn is_trusted(&self, store: &dyn Store) -> store_client::Result<bool> {
        let known = *self.0.lock();
        match known {
            Some(is_trusted) => Ok(is_trusted),
            None => self.check(store).await,
        }
    }

    /// As [`Self::is_trusted`], but checks a remote store again: after a failover, the member can have another version.
    /// Call it after the watch has opened, so that a failover between the two ends the watch.
    pub(crate) async fn is_trusted_for_new_watch(&self, store: &dyn Store) -> store_client::Result<bool> {
        if store.is_remote() { self.check(store).await } else { self.is_trusted(store).await }
    }

    async fn check(&self, store: &dyn Store) -> store_client::Result<bool> {
        match store.status(StatusRequest {}).await {
            Ok(status) => Ok(*self.0.lock().insert(trusted(&status.version))),
            Err(error) if error.retryable() => Err(error),
            Err(_) => Ok(self.0.lock().unwrap_or(false)),
        }
    }
}

fn trusted(version: &str) -> bool {
    // Ignore suffixes such as `-rc.1`.
    let mut numbers = version.split('.').map(|part| {
        let digits = part.find(|character: char| !character.is_ascii_digit()).unwrap_or(part.len());
        part[..digits].parse::<u32>().ok()
    });
    let mut next = || numbers.next().flatten();
    match (next(), next(), next()) {
        (Some(3), Some(4), Some(patch)) => patch >= 31,
        (Some(3), Some(5), Some(patch)) => patch >= 13,
        (Some(major), Some(minor), Some(_)) => (major, minor) >= (3, 6),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::trusted;

    #[test]
    fn progress_is_trusted_only_for_etcd_releases_with_the_fix() {
        for (version, expected) in [
            ("3.3.99", false),
            ("3.4.23", false),
            ("3.4.31", true),
            ("3.5.12", false),
            ("3.5.13", true),
            ("3.6.0-rc.1", true),
            ("3.7.0", true),
            ("4.0.0", true),
            ("", false),
            ("3.5", false),
            ("unknown", false),
        ] {
            assert_eq!(trusted(version), expected, "{version:?}");
        }
    }
}
