//! Manages the volumes of a pod, which are folders below `ROOT/pods/UID/volumes/kubernetes.io~KIND/NAME`.
//!
//! The files of a volume are computed first ([`payload`], pure) and then written so that a container sees either the old
//! files or the new ones ([`atomic`]). Secrets are kept in memory file systems. A pod's folder is removed only after
//! everything below it is unmounted: removing through a mount would delete files of the host ([`mounts`]).

pub mod atomic;
pub mod certificates;
pub(crate) mod claims;
mod disk;
pub(crate) mod exclusive;
pub mod host_path;
pub mod mounts;
pub(crate) mod nfs;
pub(crate) mod ownership;
pub mod payload;
pub mod sub_path;
pub mod tokens;
pub mod trust_bundles;
mod turns;
pub(crate) mod users;

use crate::slots::Slots;
use crate::tasks::blocking;
use k8s_openapi::api::core::v1::Pod;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;
use tokio_util::sync::CancellationToken;

/// Concurrent work in volumes whose contents a pod controls. It can take hours, and never ends if an NFS server does not respond.
const THREADS_MAX: usize = 256;

pub(crate) static THREADS: LazyLock<Slots> = LazyLock::new(|| Slots::new(THREADS_MAX));

/// The kubelet's folder, which the manifests of CSI drivers name.
pub(crate) const KUBELET_ROOT: &str = "/var/lib/kubelet";
/// The folders in it that drivers mount.
pub(crate) const PLUGIN_FOLDERS: [&str; 4] = ["pods", "plugins", "plugins_registry", DEVICE_PLUGINS];
pub(crate) const DEVICE_PLUGINS: &str = "device-plugins";

/// Maps the kubelet's folder and its [`PLUGIN_FOLDERS`] to the agent's folder, so that the manifests of CSI drivers work
/// unchanged. Other paths stay as they are.
pub(crate) fn on_node(root: &Path, path: &Path) -> PathBuf {
    let is_mapped = |rest: &&Path| rest.as_os_str().is_empty() || PLUGIN_FOLDERS.iter().any(|it| rest.starts_with(it));
    path.strip_prefix(KUBELET_ROOT).ok().filter(is_mapped).map_or_else(|| path.to_owned(), |rest| root.join(rest))
}

pub fn pod_folder(root: &Path, uid: &str) -> PathBuf {
    root.join("pods").join(uid)
}

/// Folder of the volumes, in the folder of their pod.
pub const VOLUMES: &str = "volumes";
/// Folder of the bind mounts for `subPath`s and read-only mounts, in the folder of their pod.
pub const SUB_PATHS: &str = "volume-subpaths";

pub fn volume_folder(root: &Path, uid: &str, kind: &str, name: &str) -> PathBuf {
    pod_folder(root, uid).join(VOLUMES).join(format!("kubernetes.io~{kind}")).join(name)
}

/// Runs blocking work in the volumes of a pod. Only work that may hang waits for other work of the namespace that does.
///
/// The token is cancelled when the future is dropped. The work must then create nothing more: its pod may be gone.
pub(crate) async fn in_volumes<T: Send + 'static>(
    pod: &Pod,
    may_hang: bool,
    work: impl FnOnce(CancellationToken) -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
    let abandoned = CancellationToken::new();
    let _guard = abandoned.clone().drop_guard();
    let work = move || work(abandoned);
    if may_hang { THREADS.run(namespace, work).await } else { blocking(work).await }
}

/// Fails if the caller of [`in_volumes`] no longer waits for the work.
pub(crate) fn fail_if_abandoned(abandoned: &CancellationToken) -> io::Result<()> {
    if abandoned.is_cancelled() { Err(io::Error::other("the pod has ended")) } else { Ok(()) }
}
