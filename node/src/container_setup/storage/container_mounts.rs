//! Computes the volume mounts of a container, and prepares their subPaths.

use super::{has_generated_files, may_have_remote_volumes, nested, volume_path, volumes_by_name};
use crate::container_setup::environment::expand;
use crate::pods::config::wants_recursive_read_only;
use crate::pods::observed::uid;
use crate::volumes::sub_path::{self, Content};
use crate::volumes::{SUB_PATHS, fail_if_abandoned, in_volumes, mounts, pod_folder};
use k8s_openapi::api::core::v1::{Container, Pod, VolumeMount};
use node_cri::{Mount, MountedImage, Propagation};
use std::cell::RefCell;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::{fs, io};

/// The kernel accepts no longer path.
const PATH_BYTES_MAX: usize = 4096;

/// Returns the volume mounts of a container.
///
/// # Errors
/// A mount refers to an unknown volume, or its path leads out of the volume. This is the message of
/// `CreateContainerConfigError`.
pub(crate) async fn mounts(
    root: &Path,
    pod: &Pod,
    container: &Container,
    lookup: impl Fn(&str) -> Option<String> + Copy,
) -> Result<Vec<Mount>, String> {
    let (mut list, mut generated) = (Vec::new(), BTreeSet::new());
    let (folder, volumes) = (pod_folder(root, uid(pod)), volumes_by_name(pod));
    for (index, mount) in container.volume_mounts.iter().flatten().enumerate() {
        // A container can have thousands of mounts, and looking up the folder of each does not yield.
        tokio::task::coop::consume_budget().await;
        let volume = volumes.get(mount.name.as_str()).copied();
        let volume = volume.ok_or_else(|| format!("volume {:?} is not in the pod", mount.name))?;
        let (mut host, is_read_only) = volume_path(root, uid(pod), volume);
        let content = if has_generated_files(volume) { Content::Generated } else { Content::Other };
        let (part, mut image) = (requested_sub_path(mount, lookup)?, None);
        if let Some(source) = &volume.image
            && !mounts::is_mounted_async(&host).await.map_err(|error| error.to_string())?
        {
            // The runtime mounts the image.
            let id = fs::read_to_string(host.with_added_extension("id")).map_err(|error| error.to_string())?;
            let (reference, sub_path) = (source.reference.clone().unwrap_or_default(), part.unwrap_or_default());
            (host, image) = (PathBuf::new(), Some(MountedImage { id, reference, sub_path }));
        } else if let Some(part) = part {
            let target = folder.join(SUB_PATHS).join(&mount.name);
            let target = target.join(&container.name).join(index.to_string());
            // Only the log has the cause: the pod's user must not learn which files exist on the host.
            let failed = |step: &str, error: &dyn std::fmt::Display| {
                let failed =
                    format!("failed to {step} for volumeMount {:?} of container {:?}", mount.name, container.name);
                tracing::warn!(pod = pod.metadata.name, %error, "{failed}");
                failed
            };
            let is_host_path = volume.host_path.is_some();
            let (folder, volume, bound) = (folder.clone(), host.clone(), target.clone());
            let prepared = in_volumes(pod, true, move |abandoned| {
                // Remove the mount of the previous container: the volume may have another file at this path by now.
                mounts::remove_bind(&bound)?;
                let part = is_host_path.then(|| sub_path::without_links(&volume, &part)).flatten().unwrap_or(part);
                let part = sub_path::open(&folder, &volume, &part, content, &abandoned);
                fail_if_abandoned(&abandoned)?;
                Ok::<_, io::Error>(part.and_then(|part| sub_path::bind(&part, &bound)))
            });
            let mounted = prepared.await.map_err(|error| failed("prepare subPath", &error))?;
            mounted.map_err(|error| failed(error.step, &error))?;
            host = target;
        }
        let host_path = host.to_string_lossy().into_owned();
        if content == Content::Generated {
            generated.insert(host_path.clone());
        }
        list.push(Mount {
            container_path: absolute(&mount.mount_path),
            host_path,
            readonly: mount.read_only == Some(true) || is_read_only,
            recursive_read_only: wants_recursive_read_only(mount),
            image,
            propagation: match mount.mount_propagation.as_deref() {
                Some("HostToContainer") => Propagation::HostToContainer,
                Some("Bidirectional") => Propagation::Bidirectional,
                _ => Propagation::Private,
            },
        });
    }
    let all = list.clone();
    let created = in_volumes(pod, may_have_remote_volumes(pod), move |abandoned| {
        nested::create_mount_points(&folder, all, &generated, &abandoned)
    });
    created.await.map_err(|error| error.to_string())?;
    Ok(list)
}

/// Makes a path in a container absolute; the kubelet accepts relative ones, too.
pub(crate) fn absolute(path: &str) -> String {
    if path.starts_with('/') { path.to_owned() } else { format!("/{path}") }
}

/// Returns the `subPath` of a mount, if any, with expanded variables.
fn requested_sub_path(mount: &VolumeMount, lookup: impl Fn(&str) -> Option<String>) -> Result<Option<String>, String> {
    if let Some(expression) = mount.sub_path_expr.as_deref().filter(|text| !text.is_empty()) {
        let missing = RefCell::new(BTreeSet::new());
        let text = expand(expression, |name| {
            let found = lookup(name).filter(|value| !value.is_empty());
            if found.is_none() {
                missing.borrow_mut().insert(name.to_owned());
            }
            found
        });
        let text = text.map_err(|error| format!("subPathExpr is {error}"))?;
        if text.len() > PATH_BYTES_MAX {
            return Err(format!(
                "subPathExpr is longer than {PATH_BYTES_MAX} bytes after its references were replaced"
            ));
        }
        let missing = Vec::from_iter(missing.into_inner()).join(", ");
        if !missing.is_empty() {
            return Err(format!("missing value for {missing}"));
        }
        // The API server has checked only the expression.
        if text.starts_with('/') {
            return Err(format!("error SubPath `{text}` must not be an absolute path"));
        }
        if text.split('/').any(|part| part == "..") {
            return Err(format!("unable to provision SubPath `{text}`: must not contain '..'"));
        }
        return Ok(Some(text));
    }
    Ok(mount.sub_path.clone().filter(|path| !path.is_empty()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::container_setup::storage::tests::pod;
    use crate::volumes::volume_folder;
    use serde_json::json;

    #[tokio::test]
    async fn mounts_refer_to_volumes_and_generated_volumes_are_read_only() {
        let pod = pod(
            json!([{"name": "cm", "configMap": {"name": "x"}}, {"name": "e", "emptyDir": {}},
                {"name": "h", "hostPath": {"path": "/srv"}},
                {"name": "d", "persistentVolumeClaim": {"claimName": "x"}}]),
            json!([{"name": "cm", "mountPath": "/a"}, {"name": "e", "mountPath": "b"}, {"name": "d", "mountPath": "/d"},
                {"name": "h", "mountPath": "/c", "readOnly": true, "mountPropagation": "HostToContainer"}]),
        );
        let container = &pod.spec.as_ref().unwrap().containers[0];
        let list = mounts(Path::new("/r"), &pod, container, |_| None).await.unwrap();
        let text: Vec<String> = list
            .iter()
            .map(|one| format!("{} {} {} {:?}", one.container_path, one.host_path, one.readonly, one.propagation))
            .collect();
        assert_eq!(
            text,
            [
                "/a /r/pods/u1/volumes/kubernetes.io~configmap/cm true Private",
                "/b /r/pods/u1/volumes/kubernetes.io~empty-dir/e false Private",
                "/d /r/pods/u1/volumes/kubernetes.io~local-volume/d false Private",
                "/c /srv true HostToContainer",
            ]
        );
    }

    #[test]
    fn sub_paths_are_expanded_and_unknown_variables_are_rejected() {
        let mount = |key: &str, value: &str| -> VolumeMount {
            serde_json::from_value(json!({"name": "v", "mountPath": "/", key: value})).unwrap()
        };
        let lookup = |name: &str| (name == "A").then(|| "x".to_owned());
        assert_eq!(requested_sub_path(&mount("subPath", "$(A)"), lookup), Ok(Some("$(A)".to_owned())));
        assert_eq!(requested_sub_path(&mount("subPathExpr", "$(A)/y"), lookup), Ok(Some("x/y".to_owned())));
        assert!(requested_sub_path(&mount("subPathExpr", "$(A)"), |_| Some("x".repeat(5000))).is_err());
        assert_eq!(requested_sub_path(&mount("subPathExpr", "$(B)"), lookup), Err("missing value for B".to_owned()));
        assert_eq!(
            requested_sub_path(&mount("subPathExpr", "$(C)/$(B)"), lookup),
            Err("missing value for B, C".to_owned())
        );
    }

    /// For an image volume, the runtime gets the path.
    #[test]
    fn an_expanded_sub_path_cannot_lead_out_of_its_volume() {
        let mount = VolumeMount { sub_path_expr: Some("$(A)".to_owned()), ..VolumeMount::default() };
        for (value, is_valid) in [("/etc", false), ("../../etc", false), ("a/..", false), ("./a..b/..c", true)] {
            assert_eq!(requested_sub_path(&mount, |_| Some(value.to_owned())).is_ok(), is_valid, "{value}");
        }
    }

    #[tokio::test]
    async fn a_volume_can_be_mounted_inside_a_config_map() {
        let root = tempfile::tempdir().unwrap();
        let folder = volume_folder(root.path(), "u1", "configmap", "cm");
        fs::create_dir_all(&folder).unwrap();
        fs::write(root.path().join("file"), "").unwrap();
        let pod = pod(
            json!([{"name": "cm", "configMap": {"name": "x"}}, {"name": "e", "emptyDir": {}},
                {"name": "f", "hostPath": {"path": root.path().join("file")}}]),
            json!([{"name": "e", "mountPath": "/app/a/b"}, {"name": "cm", "mountPath": "/app/"},
                {"name": "e", "mountPath": "/app/a/b/c"}, {"name": "e", "mountPath": "/app-2"},
                {"name": "e", "mountPath": "/app/d"}, {"name": "f", "mountPath": "/app/f"}]),
        );
        mounts(root.path(), &pod, &pod.spec.as_ref().unwrap().containers[0], |_| None).await.unwrap();
        assert_eq!(["a/b", "d", "a/b/c", "f"].map(|path| folder.join(path).is_dir()), [true, true, false, false]);
    }

    #[tokio::test]
    async fn a_volume_at_the_path_of_a_config_map_gets_no_mount_points() {
        let root = tempfile::tempdir().unwrap();
        let folder = volume_folder(root.path(), "u1", "empty-dir", "e");
        fs::create_dir_all(&folder).unwrap();
        let pod = pod(
            json!([{"name": "cm", "configMap": {"name": "x"}}, {"name": "e", "emptyDir": {}}]),
            json!([{"name": "cm", "mountPath": "/app"}, {"name": "e", "mountPath": "app"},
                {"name": "e", "mountPath": "/app/a"}]),
        );
        mounts(root.path(), &pod, &pod.spec.as_ref().unwrap().containers[0], |_| None).await.unwrap();
        assert!(!folder.join("a").exists());
    }

    #[tokio::test]
    async fn folders_in_a_config_map_count_for_the_limit() {
        let root = tempfile::tempdir().unwrap();
        let folder = volume_folder(root.path(), "u1", "configmap", "cm");
        fs::create_dir_all(&folder).unwrap();
        // The pod may create one more folder.
        fs::write(pod_folder(root.path(), "u1").join("created-folders"), vec![0_u8; 4_095]).unwrap();
        let volumes = json!([{"name": "cm", "configMap": {"name": "x"}}, {"name": "e", "emptyDir": {}}]);
        let inside = json!([{"name": "cm", "mountPath": "/app"}, {"name": "e", "mountPath": "/app/a/b"}]);
        let first = pod(volumes.clone(), inside);
        mounts(root.path(), &first, &first.spec.as_ref().unwrap().containers[0], |_| None).await.unwrap();
        assert_eq!(["a", "a/b"].map(|path| folder.join(path).is_dir()), [true, false]);

        let second = pod(volumes, json!([{"name": "cm", "mountPath": "/app", "subPath": "c"}]));
        let outcome = mounts(root.path(), &second, &second.spec.as_ref().unwrap().containers[0], |_| None).await;
        assert!(outcome.is_err_and(|message| message.starts_with("failed to create subPath directory")));
    }
}
