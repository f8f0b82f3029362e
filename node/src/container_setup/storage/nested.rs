//! Creates the mount points that are inside the volumes with generated files. Runtimes cannot, since these volumes are read-only.

use crate::volumes::fail_if_abandoned;
use crate::volumes::sub_path::{self, Content};
use node_cri::Mount;
use std::collections::BTreeSet;
use std::io;
use std::path::Path;
use tokio_util::sync::CancellationToken;

/// `generated` has the host paths of such volumes. A path in the container does not identify a volume: one can be mounted at `/a`,
/// and another at `a`. The runtime reports a mount point that cannot be created.
///
/// # Errors
/// `abandoned` is cancelled.
pub(super) fn create_mount_points(
    pod_folder: &Path,
    mut mounts: Vec<Mount>,
    generated: &BTreeSet<String>,
    abandoned: &CancellationToken,
) -> io::Result<()> {
    mounts.sort_by(|one, other| Path::new(&one.container_path).cmp(Path::new(&other.container_path)));
    let mut above: Vec<&Mount> = Vec::new();
    for mount in &mounts {
        fail_if_abandoned(abandoned)?;
        let path = Path::new(&mount.container_path);
        while above.pop_if(|outer| !path.starts_with(&outer.container_path)).is_some() {}
        if let Some(outer) = above.last().filter(|outer| generated.contains(&outer.host_path))
            && let Ok(inside) = path.strip_prefix(&outer.container_path)
            // A file can only be mounted on a file of the volume.
            && !Path::new(&mount.host_path).metadata().is_ok_and(|found| !found.is_dir())
        {
            let (volume, inside) = (Path::new(&outer.host_path), inside.to_string_lossy());
            if let Err(error) = sub_path::open(pod_folder, volume, &inside, Content::Generated, abandoned) {
                tracing::warn!(volume = outer.host_path, %error, "failed to create a mount point");
            }
        }
        above.push(mount);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_abandoned_pod_gets_no_mount_points() {
        let (volume, abandoned) = (tempfile::tempdir().unwrap(), CancellationToken::new());
        abandoned.cancel();
        let mounts = ["/app", "/app/a"].map(|path| Mount {
            container_path: path.to_owned(),
            host_path: volume.path().to_string_lossy().into_owned(),
            ..Mount::default()
        });
        let (pod_folder, generated) = (volume.path().join("removed"), BTreeSet::from([mounts[0].host_path.clone()]));
        let outcome = create_mount_points(&pod_folder, mounts.into(), &generated, &abandoned);
        assert!(!pod_folder.exists() && !volume.path().join("a").exists());
        assert!(outcome.is_err());
    }
}
