//! Passes volumes with `volumeMode: Block` to containers.

use super::{volume_path, volumes_by_name};
use crate::pods::observed::uid;
use crate::volumes::in_volumes;
use k8s_openapi::api::core::v1::{Container, Pod, VolumeDevice};
use node_cri::Device;
use std::os::unix::fs::FileTypeExt;
use std::path::Path;

pub(crate) async fn devices(root: &Path, pod: &Pod, container: &Container) -> Result<Vec<Device>, String> {
    let (volumes, mut list) = (volumes_by_name(pod), Vec::new());
    for VolumeDevice { name, device_path } in container.volume_devices.iter().flatten() {
        let volume = volumes.get(name.as_str()).copied();
        let (path, readonly) =
            volume_path(root, uid(pod), volume.ok_or_else(|| format!("volume {name:?} is not in the pod"))?);
        let host_path = path.to_string_lossy().into_owned();
        // For a folder, runtimes grant all devices in it, and a container can create one there for any disk of the host.
        let found = in_volumes(pod, true, move |_| path.metadata()).await;
        if !found.is_ok_and(|found| found.file_type().is_block_device()) {
            return Err(format!("volume {name} is not a block device, but is specified in volumeDevices"));
        }
        let permissions = if readonly { "r" } else { "mrw" }.to_owned();
        list.push(Device { container_path: device_path.clone(), host_path, permissions });
    }
    Ok(list)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{from_value, json};

    #[tokio::test]
    async fn a_folder_is_not_passed_as_a_device() {
        let pod = from_value(json!({"spec": {"volumes": [{"name": "v", "hostPath": {"path": "/dev"}}]}})).unwrap();
        let container = from_value(json!({"volumeDevices": [{"name": "v", "devicePath": "/d"}]})).unwrap();
        assert!(devices(Path::new("/r"), &pod, &container).await.unwrap_err().contains("not a block device"));
    }
}
