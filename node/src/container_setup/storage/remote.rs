//! Mounts the volumes of a pod that are not on the node: NFS and CSI.

use super::{State, kind, of_volume};
use crate::container_setup::ContainerSetup;
use crate::csi;
use crate::pods::observed::uid;
use crate::volumes::claims::Remote;
use crate::volumes::{nfs, volume_folder};
use k8s_openapi::api::core::v1::{Pod, Volume};
use std::collections::BTreeMap;

impl ContainerSetup {
    /// Mounts the inline volumes, and those of claims, which `bound` has by their name in the pod.
    pub(super) async fn ensure_remote(
        &self,
        pod: &Pod,
        mut bound: BTreeMap<String, Remote>,
        state: &mut State,
    ) -> Result<(), String> {
        let Some(volumes) = pod.spec.as_ref().and_then(|spec| spec.volumes.as_ref()) else { return Ok(()) };
        let mut outcome = Ok(());
        for volume in volumes {
            let Some(source) = bound.remove(&volume.name).or_else(|| inline(pod, volume)) else { continue };
            let mounted = self.mount_remote(pod, volume, source, state).await;
            outcome = outcome.and(mounted.map_err(|error| of_volume(&volume.name, error)));
            // A new pod cannot start anyway, and each attempt can take minutes. A running one needs the updates of the others.
            if outcome.is_err() && !state.is_made() {
                break;
            }
        }
        outcome
    }

    async fn mount_remote(&self, pod: &Pod, volume: &Volume, source: Remote, state: &mut State) -> Result<(), String> {
        let name = volume.name.as_str();
        match source {
            Remote::Nfs(mut source, options) => {
                if super::is_read_only(volume) {
                    source.read_only = Some(true);
                }
                let target = volume_folder(&self.settings().root, uid(pod), kind(volume), name);
                nfs::mount(&source, &options, &target).await.map_err(|error| error.to_string())
            }
            Remote::Csi(mut found) => {
                if super::is_read_only(volume) {
                    found.source.read_only = Some(true);
                }
                self.csi.set_up(pod, name, &found, state.published.contains(name)).await?;
                state.published.insert(name.to_owned());
                Ok(())
            }
        }
    }
}

fn inline(pod: &Pod, volume: &Volume) -> Option<Remote> {
    let csi = volume.csi.as_ref().map(|source| Remote::Csi(Box::new(csi::Volume::inline(pod, &volume.name, source))));
    csi.or_else(|| Some(Remote::Nfs(volume.nfs.clone()?, Vec::new())))
}
