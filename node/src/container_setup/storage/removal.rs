//! Finds and removes the folders of pods.

use crate::container_setup::{ContainerSetup, HOSTS_FILE};
use crate::files;
use crate::logs::folders;
use crate::pods::observed::uid;
use crate::tasks::blocking;
use crate::volumes::{SUB_PATHS, VOLUMES, mounts, pod_folder};
use k8s_openapi::api::core::v1::Pod;
use std::path::PathBuf;
use std::{fs, io};

/// A folder of a pod, by its name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Folder {
    /// That of its volumes and other files.
    Pod(String),
    Logs(String),
}

impl Folder {
    pub(crate) fn pod_uid(&self) -> &str {
        match self {
            Self::Pod(uid) => uid,
            Self::Logs(name) => folders::pod_uid(name),
        }
    }
}

impl ContainerSetup {
    /// Unmounts and removes all files of a pod, including its logs.
    ///
    /// # Errors
    /// A mount remains, or a file cannot be removed.
    pub async fn remove(&self, pod: &Pod) -> io::Result<()> {
        self.remove_folder(Folder::Pod(uid(pod).to_owned())).await?;
        self.remove_folder(Folder::Logs(folders::name(pod))).await
    }

    /// As [`Self::remove`], for one folder.
    pub(crate) async fn remove_folder(&self, folder: Folder) -> io::Result<()> {
        let settings = self.settings().clone();
        match folder {
            Folder::Pod(uid) => mounts::remove_async(pod_folder(&settings.root, &uid)).await,
            Folder::Logs(name) => blocking(move || settings.logs().remove(&name)).await,
        }
    }

    /// Unmounts and removes the volumes of a pod that has ended. Its logs and termination messages stay.
    ///
    /// # Errors
    /// As [`Self::remove`].
    pub async fn remove_volumes(&self, pod: &Pod) -> io::Result<()> {
        let folder = pod_folder(&self.settings().root, uid(pod));
        // These are bind mounts of the volumes or of their parts.
        mounts::remove_async(folder.join(SUB_PATHS)).await?;
        mounts::remove_async(folder.join(VOLUMES)).await
    }

    /// Empties `/etc/hosts` of a pod that has ended, and `/etc/hostname` and `/etc/resolv.conf` in these folders of its sandboxes.
    /// Its containers can have filled the disk with them, and the files stay until the pod is deleted.
    pub(crate) async fn empty_network_files(&self, pod: &Pod, sandboxes: Vec<PathBuf>) -> io::Result<()> {
        let hosts = pod_folder(&self.settings().root, uid(pod)).join(HOSTS_FILE);
        let of_sandboxes =
            sandboxes.into_iter().flat_map(|folder| ["hostname", "resolv.conf"].map(|name| folder.join(name)));
        blocking(move || of_sandboxes.chain([hosts]).map(|file| files::empty(&file)).fold(Ok(()), Result::and)).await
    }

    /// Lists the folders of all pods of this node.
    pub(crate) async fn folders(&self) -> Vec<Folder> {
        let (pods, logs) = (pod_folder(&self.settings().root, ""), self.settings().logs());
        let list = move || {
            let entries = fs::read_dir(pods).into_iter().flatten().flatten();
            let uids = entries.filter_map(|entry| entry.file_name().into_string().ok());
            uids.map(Folder::Pod).chain(logs.list().into_iter().map(Folder::Logs)).collect::<Vec<_>>()
        };
        tokio::task::spawn_blocking(list).await.unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{self, api::FakeApi};
    use std::sync::Arc;

    #[tokio::test]
    async fn folders_of_volumes_and_logs_are_found_with_their_pods() {
        let root = tempfile::tempdir().unwrap();
        let made = ["pods/u1", "logs/n_p_u2"].map(|one| root.path().join(one));
        made.iter().for_each(|folder| fs::create_dir_all(folder).unwrap());
        let (options, real) = testing::options(root.path());
        let found = ContainerSetup::new(FakeApi::new([]).client(), Arc::new(options), real).folders().await;
        assert_eq!(found, [Folder::Pod("u1".to_owned()), Folder::Logs("n_p_u2".to_owned())]);
        assert_eq!(Vec::from_iter(found.iter().map(Folder::pod_uid)), ["u1", "u2"]);
    }

    /// The threads for blocking work lack the privilege to unmount here.
    #[test]
    fn unmounts_do_not_occupy_threads_for_blocking_work() {
        if !rustix::process::geteuid().is_root() {
            return eprintln!("skipped: mounts need root");
        }
        let root = tempfile::tempdir().unwrap();
        let point = root.path().join("pods/u1/volume");
        fs::create_dir_all(&point).unwrap();
        mounts::memory(&point, 0o700, None, None).unwrap();
        let unprivileged = || rustix::thread::set_thread_uid(rustix::process::Uid::from_raw(65_534)).unwrap();
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().on_thread_start(unprivileged).build();
        runtime.unwrap().block_on(async {
            let (options, real) = testing::options(root.path());
            let setup = ContainerSetup::new(FakeApi::new([]).client(), Arc::new(options), real);
            // They cannot remove the folders either.
            let _ = setup.remove_folder(Folder::Pod("u1".to_owned())).await;
        });
        let is_mounted = mounts::is_mounted(&point).unwrap();
        mounts::unmount_all(&point).unwrap();
        assert!(!is_mounted);
    }
}
