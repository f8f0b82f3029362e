//! Creates the mount points that are inside the volumes with generated files. Runtimes cannot, since these volumes are read-only.

use crate::volumes::sub_path::{self, Content};
use node_cri::Mount;
use std::collections::BTreeSet;
use std::path::Path;

/// `generated` has the paths of such volumes in the container. The runtime reports a mount point that cannot be created.
pub(super) fn create_mount_points(pod_folder: &Path, mut mounts: Vec<Mount>, generated: &BTreeSet<String>) {
    mounts.sort_by(|one, other| Path::new(&one.container_path).cmp(Path::new(&other.container_path)));
    let mut above: Vec<&Mount> = Vec::new();
    for mount in &mounts {
        let path = Path::new(&mount.container_path);
        while above.pop_if(|outer| !path.starts_with(&outer.container_path)).is_some() {}
        if let Some(outer) = above.last().filter(|outer| generated.contains(&outer.container_path))
            && let Ok(inside) = path.strip_prefix(&outer.container_path)
            // A file can only be mounted on a file of the volume.
            && !Path::new(&mount.host_path).metadata().is_ok_and(|found| !found.is_dir())
            && let Err(error) =
                sub_path::open(pod_folder, Path::new(&outer.host_path), &inside.to_string_lossy(), Content::Generated)
        {
            tracing::warn!(volume = outer.host_path, %error, "failed to create a mount point");
        }
        above.push(mount);
    }
}
