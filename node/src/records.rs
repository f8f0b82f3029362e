//! State that survives a restart of the agent, as JSON files.

use crate::tasks::blocking_in_place;
use crate::volumes::pod_folder;
use parking_lot::Mutex;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// One file in the folder of each pod that has a record, and a copy in memory. If a pod is deleted while the agent does not run,
/// the removal of its folder as an orphan therefore also releases its record.
pub(crate) struct Records<T> {
    root: PathBuf,
    file: &'static str,
    by_pod: Mutex<BTreeMap<String, Arc<T>>>,
}

impl<T: Serialize + DeserializeOwned> Records<T> {
    pub(crate) fn load(root: &Path, file: &'static str) -> Self {
        let folders = fs::read_dir(pod_folder(root, "")).into_iter().flatten().flatten();
        let found = folders.filter_map(|folder| {
            let record: T = read(&folder.path().join(file))?;
            Some((folder.file_name().into_string().ok()?, Arc::new(record)))
        });
        Self { root: root.to_owned(), file, by_pod: Mutex::new(found.collect()) }
    }

    pub(crate) fn get(&self, uid: &str) -> Option<Arc<T>> {
        self.by_pod.lock().get(uid).cloned()
    }

    /// By the UID of the pod.
    pub(crate) fn all(&self) -> BTreeMap<String, Arc<T>> {
        self.by_pod.lock().clone()
    }

    /// The record is on disk when this returns. After an error the old one stays.
    pub(crate) fn set(&self, uid: &str, record: T) -> Result<(), String> {
        write(&pod_folder(&self.root, uid).join(self.file), &record)?;
        self.by_pod.lock().insert(uid.to_owned(), Arc::new(record));
        Ok(())
    }

    pub(crate) fn remove(&self, uid: &str) -> io::Result<()> {
        if self.get(uid).is_some() {
            match fs::remove_file(pod_folder(&self.root, uid).join(self.file)) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
                _ => drop(self.by_pod.lock().remove(uid)),
            }
        }
        Ok(())
    }
}

/// Returns `None` if the file is missing, or after a warning if it is damaged.
pub(crate) fn read<T: DeserializeOwned>(path: &Path) -> Option<T> {
    let parsed = fs::read(path).and_then(|bytes| serde_json::from_slice(&bytes).map_err(io::Error::from));
    if let Err(error) = &parsed
        && !matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory)
    {
        tracing::warn!(path = %path.display(), %error, "failed to read a checkpoint; ignoring it");
    }
    parsed.ok()
}

/// Replaces the file atomically.
pub(crate) fn write(path: &Path, value: &impl Serialize) -> Result<(), String> {
    let replace = || -> io::Result<()> {
        let (folder, new) = (path.with_file_name(""), path.with_extension("new"));
        fs::create_dir_all(&folder)?;
        let mut file = File::create(&new)?;
        file.write_all(&serde_json::to_vec(value)?)?;
        file.sync_all()?;
        fs::rename(new, path)?;
        File::open(folder)?.sync_all()
    };
    blocking_in_place(replace).map_err(|error| format!("failed to write checkpoint file {}: {error}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A value whose serialization fails unless another task runs meanwhile.
    struct Slow;

    impl Serialize for Slow {
        fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
            let (sender, receiver) = std::sync::mpsc::sync_channel(1);
            tokio::runtime::Handle::current().spawn(async move { sender.send(()) });
            receiver.recv_timeout(std::time::Duration::from_secs(60)).unwrap();
            serializer.serialize_unit()
        }
    }

    #[test]
    fn other_tasks_run_while_a_record_is_written() {
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).build().unwrap();
        let folder = tempfile::tempdir().unwrap();
        let writing = runtime.spawn(async move { write(&folder.path().join("record.json"), &Slow) });
        runtime.block_on(writing).unwrap().unwrap();
    }
}
