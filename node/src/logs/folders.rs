//! Creates, finds and removes the folders of pods' logs, and the links to them that log collectors read.
//!
//! ```text
//! POD_LOGS_DIR/NAMESPACE_POD_UID/CONTAINER/ATTEMPT.log           a log
//! POD_LOGS_DIR/../containers/POD_NAMESPACE_CONTAINER-ID.log      a link to it
//! ROOT/logs/NAMESPACE_POD_UID                                    a link to the pod's folder, or that folder itself
//! ```
//!
//! Other nodes and a kubelet may use the same `POD_LOGS_DIR`, so the agent never lists it: `ROOT/logs` has an entry for each
//! folder of this node. That entry also lets a pod keep its folder when `podLogsDir` changes.

use super::rotation;
use crate::files::tree;
use crate::volumes::mounts;
use k8s_openapi::api::core::v1::Pod;
use std::fs;
use std::io;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

const LOGS: &str = "logs";
const LINKS: &str = "containers";
const LINK_SUFFIX: &str = ".log";
/// Longest name of a file. Longer names of links are truncated before their suffix, as by the kubelet.
const NAME_BYTES_MAX: usize = 255;

/// The log folders of one node. Its functions take the [`name`] of a pod's folder.
#[derive(Clone, Debug, Default)]
pub struct LogFolders {
    /// `ROOT/logs`.
    own: PathBuf,
    /// Parent of the folders of new pods.
    pod_logs_dir: PathBuf,
}

impl LogFolders {
    /// `root` is the agent's folder, which also has the logs if there is no `pod_logs_dir`.
    pub(crate) fn new(root: &Path, pod_logs_dir: Option<PathBuf>) -> Self {
        Self { own: root.join(LOGS), pod_logs_dir: pod_logs_dir.unwrap_or_else(|| root.join(LOGS)) }
    }

    /// The names of the folders that belong to this node.
    pub(crate) fn list(&self) -> Vec<String> {
        let entries = fs::read_dir(&self.own).into_iter().flatten().flatten();
        entries.filter_map(|entry| entry.file_name().into_string().ok()).collect()
    }

    /// The path of a pod's folder, which need not exist yet.
    pub(crate) fn path(&self, name: &str) -> PathBuf {
        let entry = self.own.join(name);
        match fs::read_link(&entry) {
            // A pod that mounts `ROOT/logs` must not make the agent read or remove other folders of the host.
            Ok(target) if target.is_absolute() && target.ends_with(name) && name.split('_').count() == 3 => target,
            Err(error) if error.kind() == io::ErrorKind::NotFound => self.pod_logs_dir.join(name),
            _ => entry,
        }
    }

    /// Creates a pod's folder if it is missing, and returns its path.
    pub(crate) fn create(&self, name: &str) -> io::Result<PathBuf> {
        let folder = self.path(name);
        fs::create_dir_all(&folder)?;
        fs::create_dir_all(&self.own)?;
        match symlink(&folder, self.own.join(name)) {
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => Err(error),
            _ => Ok(folder),
        }
    }

    /// Creates the link to `log` in a pod's folder. It replaces that of an earlier container with the same log, which the runtime
    /// has lost: collectors would read each line twice.
    pub(crate) fn link(&self, name: &str, log: &str, link_name: &str) -> io::Result<()> {
        let folder = self.path(name);
        let (links, log) = (links_of(&folder), folder.join(log));
        remove_links(&links, &log)?;
        fs::create_dir_all(&links)?;
        symlink(log, links.join(link_name))
    }

    /// Removes `log` in a pod's folder, with its link and its rotated files.
    pub(crate) fn remove_log(&self, name: &str, log: &str) -> io::Result<()> {
        let folder = self.path(name);
        remove_links(&links_of(&folder), &folder.join(log))?;
        rotation::remove(&folder.join(log))
    }

    /// Removes a pod's folder and all links into it.
    pub(crate) fn remove(&self, name: &str) -> io::Result<()> {
        let folder = self.path(name);
        remove_links(&links_of(&folder), &folder)?;
        mounts::remove(&folder)?;
        // Last, so that an interrupted removal is repeated.
        tree::remove(&self.own.join(name))
    }
}

/// The name of a pod's folder: `NAMESPACE_POD_UID`.
pub(crate) fn name(pod: &Pod) -> String {
    let meta = &pod.metadata;
    [&meta.namespace, &meta.name, &meta.uid].map(|text| text.as_deref().unwrap_or_default()).join("_")
}

/// The UID in the [`name`] of a pod's folder.
pub(crate) fn pod_uid(name: &str) -> &str {
    name.rsplit('_').next().unwrap_or_default()
}

/// The name of the link to a container's log. Collectors take the pod, namespace and container from it.
pub(crate) fn link_name(pod: &Pod, container: &str, id: &str) -> String {
    let [name, namespace] = [&pod.metadata.name, &pod.metadata.namespace].map(|it| it.as_deref().unwrap_or_default());
    let whole = format!("{name}_{namespace}_{container}-{id}");
    whole.chars().take(NAME_BYTES_MAX - LINK_SUFFIX.len()).chain(LINK_SUFFIX.chars()).collect()
}

fn links_of(pod_folder: &Path) -> PathBuf {
    pod_folder.parent().unwrap_or(pod_folder).with_file_name(LINKS)
}

/// Removes the links that lead to `target` or into it.
fn remove_links(links: &Path, target: &Path) -> io::Result<()> {
    let all = fs::read_dir(links).into_iter().flatten().flatten().map(|entry| entry.path());
    let mut own = all.filter(|link| fs::read_link(link).is_ok_and(|found| found.starts_with(target)));
    own.try_for_each(|link| tree::remove(&link))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::logs::LogFile;
    use crate::testing::file_names;
    use serde_json::json;

    #[tokio::test]
    async fn a_pod_keeps_its_logs_when_the_setting_changes() {
        let top = tempfile::tempdir().unwrap();
        let settings = [None, Some(top.path().join("first/pods")), Some(top.path().join("second/pods"))];
        let all = settings.map(|setting| LogFolders::new(&top.path().join("node"), setting));
        for (folders, parent) in all.iter().zip(["node/logs", "first/pods", "second/pods"]) {
            let folder = folders.create("n_p_u").unwrap();
            assert_eq!(folder, top.path().join(parent).join("n_p_u"));
            let log = folder.join("c/0.log");
            fs::create_dir(folder.join("c")).unwrap();
            fs::write(&log, "2026-01-01T00:00:01Z stdout F one\n").unwrap();
            for later in &all {
                assert_eq!(later.create("n_p_u").unwrap(), folder);
                assert_eq!(LogFile::new(later, log.to_str().unwrap()).termination_message().await.unwrap(), "one\n");
            }
            all[1].remove("n_p_u").unwrap();
            assert!(!folder.exists() && folders.list().is_empty());
        }
    }

    #[test]
    fn a_log_has_one_link_until_it_is_removed() {
        let root = tempfile::tempdir().unwrap();
        let folders = LogFolders::new(root.path(), None);
        for (log, link) in [("c/0.log", "lost"), ("c/0.log", "first"), ("c/1.log", "second")] {
            folders.link("n_p_u", log, link).unwrap();
        }
        assert_eq!(file_names(&root.path().join(LINKS)), ["first", "second"]);
        folders.remove_log("n_p_u", "c/0.log").unwrap();
        assert_eq!(file_names(&root.path().join(LINKS)), ["second"]);
    }

    #[test]
    fn a_link_to_another_folder_of_the_host_is_not_followed() {
        let root = tempfile::tempdir().unwrap();
        let (folders, other) = (LogFolders::new(root.path(), None), root.path().join("other"));
        fs::create_dir(&other).unwrap();
        fs::create_dir(&folders.own).unwrap();
        symlink(&other, folders.own.join("n_p_u")).unwrap();
        symlink(&other, folders.own.join("other")).unwrap();
        folders.list().iter().for_each(|name| folders.remove(name).unwrap());
        assert!(other.exists() && folders.list().is_empty());
    }

    #[test]
    fn a_long_name_of_a_link_is_truncated_before_its_suffix() {
        let pod = serde_json::from_value(json!({"metadata": {"name": "p".repeat(245), "namespace": "n"}})).unwrap();
        assert_eq!(link_name(&pod, "c", "1234"), format!("{}_n_c-1.log", "p".repeat(245)));
    }
}
