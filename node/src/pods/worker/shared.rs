//! The state that all workers share, and the release of the resources that a stopped pod has on the node.

use crate::cgroups::Cgroups;
use crate::container_setup::{ContainerSetup, storage};
use crate::events::Recorder;
use crate::node::state::State;
use crate::options::Options;
use crate::pods::observed::Observed;
use crate::pods::overdue::{OverduePods, enforce_stop};
use crate::pods::roster::Roster;
use crate::user_namespaces;
use crate::volumes::{SUB_PATHS, exclusive, mounts, pod_folder, users};
use kube::Client;
use node_cri::Runtime;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

/// Grace period of containers whose pod was deleted from the API server by force, as in the kubelet.
const GRACE_FORCED: Duration = Duration::from_secs(1);

/// State that all workers of an agent share.
pub struct Shared {
    pub(crate) client: Client,
    pub(crate) runtime: Arc<dyn Runtime>,
    pub(crate) recorder: Recorder,
    pub(crate) options: Arc<Options>,
    /// Prepares real containers; `None` for simulated nodes.
    pub(crate) setup: Option<Arc<ContainerSetup>>,
    /// The scheme of container IDs.
    pub(crate) runtime_name: String,
    pub(crate) roster: Roster,
    /// `None` if pods get no cgroups of their own.
    pub(crate) cgroups: Option<Cgroups>,
    pub(crate) overdue: OverduePods,
    pub(crate) state: watch::Sender<State>,
}

impl Shared {
    /// Stops the containers of a pod that is gone from the API server. Returns the pod's state before that.
    pub(crate) async fn stop_deleted_containers(&self, uid: &str) -> node_cri::Result<Observed> {
        let runtime = self.runtime.as_ref();
        let observed = Observed::read(runtime, uid).await?;
        let stops = observed.running().map(|one| runtime.stop_container(&one.id, GRACE_FORCED));
        enforce_stop(self, uid, GRACE_FORCED, futures::future::try_join_all(stops)).await?;
        Ok(observed)
    }

    /// Reports to the firewall that all sandboxes of a pod are stopped.
    pub(crate) fn release_addresses(&self, uid: &str) {
        let Some(real) = &self.options.real else { return };
        real.sandboxes.send_if_modified(|all| all.remove(uid));
    }

    /// Releases the emptyDirs of a stopped pod, and its resources outside of its folder. The folder must stay until this has succeeded.
    pub(crate) async fn release(&self, uid: &str) -> std::io::Result<()> {
        let Some(real) = &self.options.real else { return Ok(()) };
        self.release_addresses(uid);
        // First, since other pods may be waiting for its devices and ReadWriteOncePod volumes.
        self.setup.iter().try_for_each(|setup| setup.hardware.release(uid))?;
        users::release(&real.root, uid).await?;
        exclusive::release(&real.root, uid).await?;
        if let Some(cgroups) = &self.cgroups
            && let Err(error) = cgroups.remove_pod(uid, &self.roster).await
        {
            tracing::warn!(uid, %error, "failed to remove the cgroup of a pod");
        }
        user_namespaces::release(&real.root, uid)?;
        // Concurrently: a driver that is missing, or an unmount that hangs, must not keep the other resources.
        let (unprepared, released) = tokio::join!(self.unprepare_claims(uid), self.release_volumes(&real.root, uid));
        unprepared.and(released)
    }

    async fn unprepare_claims(&self, uid: &str) -> std::io::Result<()> {
        let Some(setup) = &self.setup else { return Ok(()) };
        setup.hardware.dra.unprepare(uid).await.map_err(|error| driver_failure(uid, error))
    }

    async fn release_volumes(&self, root: &Path, uid: &str) -> std::io::Result<()> {
        // These mounts would keep the devices of the volumes busy.
        mounts::remove_async(pod_folder(root, uid).join(SUB_PATHS)).await?;
        // Drivers and thousands of image volumes can take minutes. Further pods would be evicted for this space meanwhile.
        let freeing = mounts::remove_async(storage::empty_dir_folder(root, uid, ""));
        // The removal of the remaining folders tries again after a failure, and logs it.
        let (_, released) = tokio::join!(freeing, self.release_csi_and_images(root, uid));
        released
    }

    async fn release_csi_and_images(&self, root: &Path, uid: &str) -> std::io::Result<()> {
        if let Some(setup) = &self.setup {
            setup.csi.tear_down(uid).await.map_err(|error| driver_failure(uid, error))?;
        }
        self.unmount_images(root, uid).await
    }
}

/// Logs the error of a DRA or CSI driver, and returns it.
fn driver_failure(uid: &str, error: String) -> std::io::Error {
    tracing::warn!(uid, "{error}; retrying");
    std::io::Error::other(error)
}
