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
        for volume in volumes {
            let name = volume.name.as_str();
            match bound.remove(name).or_else(|| inline(pod, volume)) {
                None => {}
                Some(Remote::Nfs(source, options)) => {
                    let target = volume_folder(&self.settings().root, uid(pod), kind(volume), name);
                    nfs::mount(&source, &options, &target).await.map_err(|error| of_volume(name, error.to_string()))?;
                }
                Some(Remote::Csi(mut found)) => {
                    if super::is_read_only(volume) {
                        found.source.read_only = Some(true);
                    }
                    let published = self.csi.set_up(pod, name, &found, state.published.contains(name)).await;
                    published.map_err(|error| of_volume(name, error))?;
                    state.published.insert(name.to_owned());
                }
            }
        }
        Ok(())
    }
}

fn inline(pod: &Pod, volume: &Volume) -> Option<Remote> {
    let csi = volume.csi.as_ref().map(|source| Remote::Csi(Box::new(csi::Volume::inline(pod, &volume.name, source))));
    csi.or_else(|| Some(Remote::Nfs(volume.nfs.clone()?, Vec::new())))
}
