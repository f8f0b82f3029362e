//! Measures the file systems of the volumes of claims, as the kubelet does for `local` and NFS volumes.
//!
//! A read of a network file system can hang and cannot be cancelled. Each read has its own thread, and a volume is skipped until
//! its last read has ended.

use super::machine::FileSystem;
use crate::volumes::mounts;
use serde_json::{Value, json};
use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::sync::oneshot::{self, error::TryRecvError};

const READ_TIMEOUT: Duration = Duration::from_secs(2);
/// No further volume of a namespace is measured while this many of its reads hang.
const HANGING_PER_NAMESPACE_MAX: usize = 8;
/// The same limit for all namespaces together.
const HANGING_MAX: usize = 128;

pub(super) struct Usage {
    /// Name of the volume in the pod.
    volume: String,
    claim: String,
    files: FileSystem,
}

#[derive(Default)]
pub(super) struct Meter {
    hanging: HashMap<PathBuf, Hanging>,
}

struct Hanging {
    namespace: String,
    result: oneshot::Receiver<Option<FileSystem>>,
}

impl Usage {
    /// The `VolumeStats` of `stats/v1alpha1`.
    pub(super) fn entry(&self, namespace: Option<&str>, time: &str) -> Value {
        let FileSystem { bytes, inodes, used_bytes } = self.files;
        json!({
            "name": self.volume, "time": time, "pvcRef": { "name": self.claim, "namespace": namespace },
            "usedBytes": used_bytes, "availableBytes": bytes.available, "capacityBytes": bytes.capacity,
            "inodesUsed": inodes.capacity.saturating_sub(inodes.available),
            "inodesFree": inodes.available, "inodes": inodes.capacity,
        })
    }
}

impl Meter {
    /// `None` for a volume that is not mounted, is a block device, or does not respond.
    pub(super) async fn measure(
        &mut self,
        namespace: &str,
        volume: &str,
        claim: String,
        path: PathBuf,
    ) -> Option<Usage> {
        let files = self.read(namespace, path, read_mounted).await?;
        Some(Usage { volume: volume.to_owned(), claim, files })
    }

    async fn read(
        &mut self,
        namespace: &str,
        path: PathBuf,
        read: impl FnOnce(&Path) -> Option<FileSystem> + Send + 'static,
    ) -> Option<FileSystem> {
        self.hanging.retain(|_, hanging| matches!(hanging.result.try_recv(), Err(TryRecvError::Empty)));
        let of_namespace = self.hanging.values().filter(|hanging| hanging.namespace == namespace).count();
        if of_namespace >= HANGING_PER_NAMESPACE_MAX
            || self.hanging.len() >= HANGING_MAX
            || self.hanging.contains_key(&path)
        {
            return None;
        }
        let ((sender, mut result), own) = (oneshot::channel(), path.clone());
        // Not a blocking task: the runtime would wait for it when the process ends.
        std::thread::Builder::new().spawn(move || sender.send(read(&own)).is_ok()).ok()?;
        let Ok(files) = tokio::time::timeout(READ_TIMEOUT, &mut result).await else {
            self.hanging.insert(path, Hanging { namespace: namespace.to_owned(), result });
            return None;
        };
        files.ok().flatten()
    }
}

fn read_mounted(path: &Path) -> Option<FileSystem> {
    if mounts::is_mounted(path).ok()? && path.is_dir() { FileSystem::read(path) } else { None }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::stats::machine::Level;
    use std::sync::mpsc::sync_channel;

    #[test]
    fn a_mounted_volume_is_reported_with_its_claim() {
        assert!(read_mounted(Path::new("/proc")).is_some());
        assert!(read_mounted(tempfile::tempdir().unwrap().path()).is_none());
        let (bytes, inodes) = (Level { available: 60, capacity: 100 }, Level { available: 7, capacity: 10 });
        let files = FileSystem { bytes, inodes, used_bytes: 35 };
        let usage = Usage { volume: "data".to_owned(), claim: "data-0".to_owned(), files };
        let expected = json!({"name": "data", "time": "t", "pvcRef": {"name": "data-0", "namespace": "a"},
            "usedBytes": 35, "availableBytes": 60, "capacityBytes": 100, "inodesUsed": 3, "inodesFree": 7, "inodes": 10});
        assert_eq!(usage.entry(Some("a"), "t"), expected);
    }

    #[tokio::test(start_paused = true)]
    async fn a_volume_that_hangs_takes_only_one_thread() {
        let (mut meter, (_release, released)) = (Meter::default(), sync_channel(1));
        assert!(meter.read("a", "/a".into(), move |_| released.recv().ok()).await.is_none());
        let (started, has_started) = sync_channel(1);
        assert!(meter.read("a", "/a".into(), move |_| started.send(()).ok().and(None)).await.is_none());
        assert!(has_started.recv().is_err(), "the volume was read again");
    }

    #[tokio::test(start_paused = true)]
    async fn hanging_volumes_of_one_namespace_do_not_block_those_of_another() {
        let (mut meter, mut releases) = (Meter::default(), Vec::new());
        for number in 0..HANGING_MAX {
            let (release, released) = sync_channel(1);
            releases.push(release);
            assert!(meter.read("a", format!("/a{number}").into(), move |_| released.recv().ok()).await.is_none());
        }
        assert_eq!(meter.hanging.len(), HANGING_PER_NAMESPACE_MAX);
        let (started, has_started) = sync_channel(1);
        assert!(meter.read("b", "/b".into(), move |_| started.send(()).ok().and(None)).await.is_none());
        assert!(has_started.recv().is_ok(), "the volume of the other namespace was not read");
        drop(releases);
    }
}
