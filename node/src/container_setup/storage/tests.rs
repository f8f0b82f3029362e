//! Tests of the creation and update of volumes.

use super::*;
use crate::testing::{self, api::FakeApi};
use futures::FutureExt;
use serde_json::{Value, json};
use std::fs;
use std::sync::Arc;

pub(super) fn pod(volumes: Value, mounts: Value) -> Pod {
    serde_json::from_value(json!({"metadata": {"name": "p", "namespace": "n", "uid": "u1"},
        "spec": {"containers": [{"name": "c", "volumeMounts": mounts}], "volumes": volumes}}))
    .unwrap()
}

#[tokio::test]
async fn a_missing_source_matters_only_if_its_volume_is_mounted() {
    let root = tempfile::tempdir().unwrap();
    let (options, real) = testing::options(root.path());
    let setup = ContainerSetup::new(FakeApi::new([]).client(), Arc::new(options), real);
    let volumes = json!([{"name": "cm", "configMap": {"name": "missing"}}, {"name": "e", "emptyDir": {}}]);
    let unused = pod(volumes.clone(), json!([{"name": "e", "mountPath": "/e"}]));
    setup.ensure_volumes(&unused, &[], &mut State::default()).await.unwrap();
    assert!(empty_dir_folder(root.path(), "u1", "e").exists());
    let used = pod(volumes, json!([{"name": "cm", "mountPath": "/cm"}]));
    let error = setup.ensure_volumes(&used, &[], &mut State::default()).await.unwrap_err();
    assert_eq!(error, "MountVolume.SetUp failed for volume \"cm\" : configmap \"missing\" not found");
}

#[test]
fn a_volume_in_memory_is_no_larger_than_the_memory_limit_of_the_pod() {
    let size = |limits: [Value; 2], own: Value| {
        let mount = json!([{"name": "e", "mountPath": "/e"}]);
        let [one, other] =
            limits.map(|limits| json!({"name": "c", "volumeMounts": mount, "resources": {"limits": limits}}));
        let volume = json!({"name": "e", "emptyDir": {"medium": "Memory", "sizeLimit": own}});
        let pod = json!({"spec": {"containers": [one, other], "volumes": [volume]}});
        let pod = with_mounted_volumes(&serde_json::from_value(pod).unwrap(), 4096);
        pod.spec.unwrap().volumes.unwrap().remove(0).empty_dir.unwrap().size_limit.map(|limit| limit.0)
    };
    let limits = || [json!({"memory": "1Ki"}), json!({"memory": "2Ki"})];
    assert_eq!(size(limits(), Value::Null).as_deref(), Some("3072"));
    assert_eq!(size(limits(), json!("1Gi")).as_deref(), Some("3072"));
    assert_eq!(size(limits(), json!("1k")).as_deref(), Some("1k"));
    for own in [Value::Null, json!("1Pi")] {
        assert_eq!(size([json!({"memory": "1Ki"}), json!({})], own).as_deref(), Some("4096"));
    }
}

#[tokio::test]
async fn a_volume_of_another_node_is_not_mounted() {
    let root = tempfile::tempdir().unwrap();
    let volumes = json!([{"name": "d", "persistentVolumeClaim": {"claimName": "x"}}]);
    let pod = pod(volumes, json!([{"name": "d", "mountPath": "/d"}]));
    for (disk, wanted) in [("other", "does not match this node"), ("own", "does not exist")] {
        let term = json!({"matchExpressions": [{"key": "disk", "operator": "In", "values": [disk]}]});
        let volume = json!({"metadata": {"name": "v"}, "spec": {"claimRef": {"uid": "x1"},
            "local": {"path": root.path().join("missing")}, "nodeAffinity": {"required": {"nodeSelectorTerms": [term]}}}});
        let claim = json!({"metadata": {"name": "x", "uid": "x1", "annotations": {"pv.kubernetes.io/bind-completed": "yes"}},
            "spec": {"volumeName": "v"}, "status": {"phase": "Bound"}});
        let node = json!({"metadata": {"name": "n1", "labels": {"disk": "own"}}});
        let api = FakeApi::new([("persistentvolumes", volume), ("persistentvolumeclaims", claim), ("nodes", node)]);
        let (options, real) = testing::options(root.path());
        let setup = ContainerSetup::new(api.client(), Arc::new(options), real);
        let error = setup.ensure_volumes(&pod, &[], &mut State::default()).await.unwrap_err();
        assert!(error.ends_with(wanted), "{error}");
    }
}

#[tokio::test]
async fn a_missing_config_map_does_not_prevent_updates_of_other_volumes() {
    let root = tempfile::tempdir().unwrap();
    let (options, real) = testing::options(root.path());
    let setup = ContainerSetup::new(FakeApi::new([]).client(), Arc::new(options), real);
    let items = json!([{"path": "name", "fieldRef": {"fieldPath": "metadata.name"}}]);
    let pod = pod(
        json!([{"name": "cm", "configMap": {"name": "missing"}}, {"name": "d", "downwardAPI": {"items": items}}]),
        json!([{"name": "cm", "mountPath": "/cm"}, {"name": "d", "mountPath": "/d"}]),
    );
    setup.ensure_volumes(&pod, &[], &mut State::default()).await.unwrap_err();
    assert_eq!(fs::read(volume_folder(root.path(), "u1", "downward-api", "d").join("name")).unwrap(), b"p");
}

#[tokio::test]
async fn an_unreadable_object_fails_only_its_own_volume() {
    let root = tempfile::tempdir().unwrap();
    let (options, real) = testing::options(root.path());
    let object = |name: &str, data: Value| ("configmaps", json!({"metadata": {"name": name}, "data": data}));
    let api = FakeApi::new([object("a", json!("cannot be decoded")), object("b", json!({"k": "v"}))]);
    let setup = ContainerSetup::new(api.client(), Arc::new(options), real);
    let volumes = ["a", "b"].map(|name| json!({"name": name, "configMap": {"name": name, "optional": true}}));
    let pod = pod(json!(volumes), json!([{"name": "a", "mountPath": "/a"}, {"name": "b", "mountPath": "/b"}]));
    let error = setup.ensure_volumes(&pod, &[], &mut State::default()).await.unwrap_err();
    assert_eq!(fs::read(volume_folder(root.path(), "u1", "configmap", "b").join("k")).unwrap(), b"v");
    assert!(error.contains("failed to get configmap \"a\""), "{error}");
}

#[tokio::test]
async fn an_ephemeral_container_does_not_wait_for_volumes_that_the_pod_already_uses() {
    let root = tempfile::tempdir().unwrap();
    let (options, real) = testing::options(root.path());
    let setup = ContainerSetup::new(FakeApi::new([]).client(), Arc::new(options), real);
    let volumes = json!([{"name": "cm", "configMap": {"name": "missing"}}, {"name": "e", "emptyDir": {}}]);
    let mut pod = pod(volumes, json!([{"name": "e", "mountPath": "/e"}]));
    let mut state = State::default();
    setup.ensure_volumes(&pod, &[], &mut state).await.unwrap();
    let debuggers: [EphemeralContainer; 2] = ["e", "cm"].map(|name| {
        serde_json::from_value(json!({"name": name, "volumeMounts": [{"name": name, "mountPath": "/v"}]})).unwrap()
    });
    pod.spec.as_mut().unwrap().ephemeral_containers = Some(debuggers.to_vec());
    setup.ensure_volumes(&pod, &[], &mut state).await.unwrap_err();
    assert_eq!(debuggers.map(|one| state.is_made_for(&one)), [true, false]);
}

#[tokio::test]
async fn a_failed_remote_volume_does_not_prevent_updates_of_the_next_one() {
    let root = tempfile::tempdir().unwrap();
    let (options, real) = testing::options(root.path());
    let setup = ContainerSetup::new(FakeApi::new([]).client(), Arc::new(options), real);
    // The server is rejected after the mount point has been created.
    let nfs = json!({"server": "-invalid", "path": "/"});
    let pod = pod(json!([{"name": "first", "nfs": nfs}, {"name": "next", "nfs": nfs}]), json!([]));
    for made_at in [None, Some(Instant::now())] {
        let mut state = State { made_at, ..State::default() };
        let error = setup.ensure_remote(&pod, BTreeMap::new(), &mut state).await.unwrap_err();
        assert!(error.contains("first"), "{error}");
        assert_eq!(volume_folder(root.path(), "u1", NFS, "next").exists(), made_at.is_some());
    }
}

#[tokio::test(start_paused = true)]
async fn volumes_that_repeat_a_short_object_wait_for_a_slot() {
    let root = tempfile::tempdir().unwrap();
    let (options, real) = testing::options(root.path());
    let object = |name: &str, bytes: usize| json!({"metadata": {"name": name}, "data": {"k": "x".repeat(bytes)}});
    let api = FakeApi::new([("configmaps", object("short", 100_000)), ("configmaps", object("long", 3 << 20))]);
    let setup = ContainerSetup::new(api.client(), Arc::new(options), real);
    let [once, repeated, long] = [("short", 1), ("short", 30), ("long", 1)].map(|(name, copies)| {
        let items: Value = (0..copies).map(|path: u32| json!({"key": "k", "path": path.to_string()})).collect();
        let volumes = json!([{"name": "v", "configMap": {"name": name, "items": items}}]);
        pod(volumes, json!([{"name": "v", "mountPath": "/v"}]))
    });
    let namespace = long.metadata.namespace.as_deref().unwrap_or_default();
    let with_slot = setup.fetcher().fetch_for_volumes(namespace, &payload::references(&long)).await.unwrap();
    setup.ensure_volumes(&once, &[], &mut State::default()).await.unwrap();
    let error = setup.ensure_volumes(&repeated, &[], &mut State::default()).await.unwrap_err();
    assert!(error.contains("waiting for other pods"), "{error}");
    drop(with_slot);
    for one in [&repeated, &long] {
        setup.ensure_volumes(one, &[], &mut State::default()).await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn the_slot_for_long_objects_is_free_while_a_claim_is_mounted() {
    const NAMESPACE: &str = "slow-claims";
    let root = tempfile::tempdir().unwrap();
    let volumes = json!([{"name": "d", "persistentVolumeClaim": {"claimName": "x"}}, {"name": "m", "configMap": {"name": "long"}}]);
    let mut pod = pod(volumes, json!([{"name": "d", "mountPath": "/d"}, {"name": "m", "mountPath": "/m"}]));
    pod.metadata.namespace = Some(NAMESPACE.into());
    let volume =
        json!({"metadata": {"name": "v"}, "spec": {"claimRef": {"uid": "x1"}, "local": {"path": root.path()}}});
    let claim = json!({"metadata": {"name": "x", "uid": "x1", "annotations": {"pv.kubernetes.io/bind-completed": "yes"}},
        "spec": {"volumeName": "v"}, "status": {"phase": "Bound"}});
    let long = json!({"metadata": {"name": "long"}, "data": {"k": "x".repeat(3 << 20)}});
    let api = FakeApi::new([("persistentvolumes", volume), ("persistentvolumeclaims", claim), ("configmaps", long)]);
    let (options, real) = testing::options(root.path());
    let setup = ContainerSetup::new(api.client(), Arc::new(options), real);
    // The mount waits for one of these threads.
    let _threads: Vec<_> = std::iter::from_fn(|| crate::volumes::THREADS.acquire(NAMESPACE).now_or_never()).collect();

    let mut state = State::default();
    let (outcome, slot) = tokio::join!(setup.ensure_volumes(&pod, &[], &mut state), async {
        tokio::time::sleep(Duration::from_secs(1)).await;
        tokio::time::timeout(Duration::from_secs(1), setup.fetcher().slot(NAMESPACE)).await.is_ok()
    });
    assert_eq!(outcome.unwrap_err(), "too many slow operations of pods are in progress");
    assert!(slot, "the pod holds the slot");
}

#[tokio::test]
async fn a_provisioned_volume_is_mounted_only_on_the_node_with_its_name() {
    let root = tempfile::tempdir().unwrap();
    let volumes = json!([{"name": "d", "persistentVolumeClaim": {"claimName": "x"}}]);
    let pod = pod(volumes, json!([{"name": "d", "mountPath": "/d"}]));
    for (owner, wanted) in [("n2", "was provisioned by node n2, not by n1"), ("n1", "does not exist")] {
        let label = "kubernetes.io/hostname";
        let term = json!({"matchExpressions": [{"key": label, "operator": "In", "values": [owner]}]});
        let annotations = json!({"pv.kubernetes.io/provisioned-by": "raftsman.io/local-path"});
        let volume = json!({"metadata": {"name": "v", "annotations": annotations}, "spec": {"claimRef": {"uid": "x1"},
            "local": {"path": root.path().join("missing")}, "nodeAffinity": {"required": {"nodeSelectorTerms": [term]}}}});
        let claim = json!({"metadata": {"name": "x", "uid": "x1", "annotations": {"pv.kubernetes.io/bind-completed": "yes"}},
            "spec": {"volumeName": "v"}, "status": {"phase": "Bound"}});
        let node = json!({"metadata": {"name": "n1", "labels": {label: owner}}});
        let api = FakeApi::new([("persistentvolumes", volume), ("persistentvolumeclaims", claim), ("nodes", node)]);
        let (options, real) = testing::options(root.path());
        let setup = ContainerSetup::new(api.client(), Arc::new(options), real);
        let error = setup.ensure_volumes(&pod, &[], &mut State::default()).await.unwrap_err();
        assert!(error.ends_with(wanted), "{error}");
    }
}

/// An agent whose claim `x` is bound to a volume with this spec, and a pod that mounts the claim as `d`.
fn with_claim(root: &Path, mut spec: Value) -> (ContainerSetup, Pod) {
    spec["claimRef"] = json!({"uid": "x1"});
    let volume = json!({"metadata": {"name": "v"}, "spec": spec});
    let annotations = json!({"pv.kubernetes.io/bind-completed": "yes"});
    let claim = json!({"metadata": {"name": "x", "uid": "x1", "annotations": annotations},
        "spec": {"volumeName": "v"}, "status": {"phase": "Bound"}});
    let api = FakeApi::new([("persistentvolumes", volume), ("persistentvolumeclaims", claim)]);
    let (options, real) = testing::options(root);
    let volumes = json!([{"name": "d", "persistentVolumeClaim": {"claimName": "x"}}]);
    let pod = pod(volumes, json!([{"name": "d", "mountPath": "/d"}]));
    (ContainerSetup::new(api.client(), Arc::new(options), real), pod)
}

#[tokio::test]
async fn a_replaced_claim_cannot_change_between_a_csi_volume_and_another_one() {
    for (used, spec) in [
        ("csi", json!({"local": {"path": "/missing"}})),
        ("csi", json!({"nfs": {"server": "-", "path": "/"}})),
        (CLAIM, json!({"csi": {"driver": "disks", "volumeHandle": "h"}})),
    ] {
        let root = tempfile::tempdir().unwrap();
        let (setup, pod) = with_claim(root.path(), spec.clone());
        fs::create_dir_all(volume_folder(root.path(), "u1", used, "d")).unwrap();
        let error = setup.ensure_volumes(&pod, &[], &mut State::default()).await.unwrap_err();
        assert!(error.contains("the claim was replaced"), "{spec}: {error}");
    }
}

#[tokio::test]
async fn the_mount_options_of_a_local_volume_restrict_its_mount() {
    use rustix::fs::StatVfsMountFlags as Flags;
    if !rustix::process::geteuid().is_root() {
        return eprintln!("skipped: mounts need root");
    }
    let (root, disk) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    // It has `nosuid`, which the volume must keep.
    crate::volumes::mounts::memory(disk.path(), 0o700, None, None).unwrap();
    let spec = json!({"local": {"path": disk.path()}, "mountOptions": ["ro", "discard,noexec"]});
    let (setup, mut pod) = with_claim(root.path(), spec);
    pod.spec.as_mut().unwrap().security_context = serde_json::from_value(json!({"fsGroup": 5})).unwrap();
    setup.ensure_volumes(&pod, &[], &mut State::default()).await.unwrap();
    let wanted = Flags::RDONLY | Flags::NOEXEC | Flags::NOSUID;
    let flags = |path: &Path| rustix::fs::statvfs(path).unwrap().f_flag & wanted;
    let group = rustix::fs::stat(disk.path()).unwrap().st_gid;
    let found = (flags(&volume_folder(root.path(), "u1", CLAIM, "d")), flags(disk.path()), group);
    setup.remove_volumes(&pod).await.unwrap();
    crate::volumes::mounts::unmount_all(disk.path()).unwrap();
    assert_eq!(found, (wanted, Flags::NOSUID, 0));
}

#[tokio::test]
async fn no_sub_path_is_created_in_a_read_only_claim() {
    if !rustix::process::geteuid().is_root() {
        return eprintln!("skipped: mounts need root");
    }
    let (root, disk) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let (setup, _) = with_claim(root.path(), json!({"local": {"path": disk.path()}}));
    let volumes = json!([{"name": "d", "persistentVolumeClaim": {"claimName": "x", "readOnly": true}}]);
    let pod = pod(volumes, json!([{"name": "d", "mountPath": "/d", "subPath": "typo"}]));
    setup.ensure_volumes(&pod, &[], &mut State::default()).await.unwrap();
    let mounted = mounts(root.path(), &pod, &pod.spec.as_ref().unwrap().containers[0], |_| None).await;
    setup.remove_volumes(&pod).await.unwrap();
    assert_eq!((mounted.is_ok(), disk.path().join("typo").exists()), (false, false));
}

#[tokio::test]
async fn a_sub_path_of_a_host_path_may_have_absolute_links_that_stay_in_the_volume() {
    if !rustix::process::geteuid().is_root() {
        return eprintln!("skipped: mounts need root");
    }
    let (root, host) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    fs::create_dir(host.path().join("5")).unwrap();
    for (name, target, is_valid) in [("inside", host.path().join("5"), true), ("outside", "/etc".into(), false)] {
        std::os::unix::fs::symlink(target, host.path().join(name)).unwrap();
        let volumes = json!([{"name": "h", "hostPath": {"path": host.path()}}]);
        let pod = pod(volumes, json!([{"name": "h", "mountPath": "/h", "subPath": name}]));
        let mounted = mounts(root.path(), &pod, &pod.spec.as_ref().unwrap().containers[0], |_| None).await;
        crate::volumes::mounts::unmount_all(root.path()).unwrap();
        assert_eq!(mounted.is_ok(), is_valid, "{name}");
    }
}

#[tokio::test]
async fn an_update_of_other_volumes_does_not_create_a_host_path_again() {
    let root = tempfile::tempdir().unwrap();
    let (options, real) = testing::options(root.path());
    let setup = ContainerSetup::new(FakeApi::new([]).client(), Arc::new(options), real);
    let flag = root.path().join("flag");
    let volumes = json!([{"name": "h", "hostPath": {"path": flag, "type": "FileOrCreate"}},
        {"name": "cm", "configMap": {"name": "missing", "optional": true}}]);
    let mut pod = pod(volumes, json!([{"name": "h", "mountPath": "/h"}, {"name": "cm", "mountPath": "/cm"}]));
    let mut state = State::default();
    setup.ensure_volumes(&pod, &[], &mut state).await.unwrap();
    fs::remove_file(&flag).unwrap();
    pod.metadata.labels = Some([("starts".to_owned(), "an-update".to_owned())].into());
    setup.ensure_volumes(&pod, &[], &mut state).await.unwrap();
    assert!(!flag.exists());
}

#[tokio::test]
async fn an_fs_group_does_not_change_a_local_volume_that_another_pod_uses() {
    use std::os::unix::fs::{MetadataExt, PermissionsExt};
    if !rustix::process::geteuid().is_root() {
        return eprintln!("skipped: mounts need root");
    }
    let (root, disk) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let (setup, pod) = with_claim(root.path(), json!({"local": {"path": disk.path()}}));
    let pods = [("u1", 5), ("u2", 6), ("u3", 7)].map(|(uid, group)| {
        let mut pod = pod.clone();
        pod.metadata.uid = Some(uid.to_owned());
        pod.spec.as_mut().unwrap().security_context = serde_json::from_value(json!({"fsGroup": group})).unwrap();
        pod
    });
    let data = disk.path().join("data");
    fs::create_dir(&data).unwrap();
    let group_and_mode = || data.metadata().map(|found| (found.gid(), found.mode() & 0o777)).unwrap();
    setup.ensure_volumes(&pods[0], &[], &mut State::default()).await.unwrap();
    fs::set_permissions(&data, fs::Permissions::from_mode(0o700)).unwrap();
    setup.ensure_volumes(&pods[1], &[], &mut State::default()).await.unwrap();
    let while_used = group_and_mode();
    // The first pod has stopped, and the mount of the second one is lost, as in a reboot.
    users::release(root.path(), "u1").await.unwrap();
    crate::volumes::mounts::unmount_all(&crate::volumes::pod_folder(root.path(), "u2")).unwrap();
    setup.ensure_volumes(&pods[2], &[], &mut State::default()).await.unwrap();
    crate::volumes::mounts::unmount_all(root.path()).unwrap();
    assert_eq!([while_used, group_and_mode()], [(5, 0o700), (7, 0o770)]);
}

#[tokio::test]
async fn a_read_write_once_pod_volume_is_mounted_for_one_pod_at_a_time() {
    if !rustix::process::geteuid().is_root() {
        return eprintln!("skipped: mounts need root");
    }
    for (mode, is_shared) in [("ReadWriteOnce", true), ("ReadWriteOncePod", false)] {
        let (root, disk) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let spec = json!({"local": {"path": disk.path()}, "accessModes": [mode]});
        let (setup, first) = with_claim(root.path(), spec.clone());
        setup.ensure_volumes(&first, &[], &mut State::default()).await.unwrap();
        let (restarted, mut second) = with_claim(root.path(), spec);
        second.metadata.uid = Some("u2".to_owned());
        let meanwhile = restarted.ensure_volumes(&second, &[], &mut State::default()).await;
        let again = restarted.ensure_volumes(&first, &[], &mut State::default()).await;
        restarted.remove_volumes(&first).await.unwrap();
        let afterwards = restarted.ensure_volumes(&second, &[], &mut State::default()).await;
        restarted.remove_volumes(&second).await.unwrap();
        assert_eq!((meanwhile.is_ok(), again, afterwards), (is_shared, Ok(()), Ok(())), "{mode}");
    }
}

#[tokio::test]
async fn a_pod_that_waits_for_a_claim_reserves_no_read_write_once_pod_volume() {
    let root = tempfile::tempdir().unwrap();
    let volume = |name: &str| {
        let local = json!({"path": root.path().join("missing")});
        let spec = json!({"claimRef": {"uid": name}, "accessModes": ["ReadWriteOncePod"], "local": local});
        ("persistentvolumes", json!({"metadata": {"name": name}, "spec": spec}))
    };
    let claim = |name: &str| {
        let metadata = json!({"name": name, "uid": name, "annotations": {"pv.kubernetes.io/bind-completed": "yes"}});
        let claim = json!({"metadata": metadata, "spec": {"volumeName": name}, "status": {"phase": "Bound"}});
        ("persistentvolumeclaims", claim)
    };
    let api = FakeApi::new([volume("x"), volume("y"), claim("x"), claim("y")]);
    // A pod that has its reservations fails at the mount, so the test does not need root.
    let (reserved, in_use) = ("does not exist", "in use by another pod");
    for (uid, names, wanted) in [
        ("u1", vec!["x"], reserved),
        ("u2", vec!["y", "x"], in_use),
        ("u3", vec!["y", "unknown"], "failed to fetch PVC"),
        ("u1", vec!["x", "y"], reserved),
        ("u2", vec!["y"], in_use),
    ] {
        let volumes = names.iter().map(|name| json!({"name": name, "persistentVolumeClaim": {"claimName": name}}));
        let mounts = names.iter().map(|name| json!({"name": name, "mountPath": name}));
        let mut pod = pod(volumes.collect(), mounts.collect());
        pod.metadata.uid = Some(uid.to_owned());
        let (options, real) = testing::options(root.path());
        let restarted = ContainerSetup::new(api.client(), Arc::new(options), real);
        let error = restarted.ensure_volumes(&pod, &[], &mut State::default()).await.unwrap_err();
        assert!(error.contains(wanted), "{uid} {names:?}: {error}");
    }
}

#[tokio::test]
async fn a_pod_causes_a_limited_number_of_token_requests() {
    for (audiences, requests, is_made) in [(2, 2, true), (150, 100, false)] {
        let (root, api) = (tempfile::tempdir().unwrap(), FakeApi::new([]));
        let status = json!({"token": "t", "expirationTimestamp": "2100-01-01T00:00:00Z"});
        api.respond_at("/token", json!({"metadata": {}, "spec": {"audiences": []}, "status": status}));
        let (options, real) = testing::options(root.path());
        let setup = ContainerSetup::new(api.client(), Arc::new(options), real);
        let source = |at: usize| json!({"serviceAccountToken": {"path": at.to_string(), "audience": (at % audiences).to_string()}});
        let volumes = json!([{"name": "v", "projected": {"sources": (0..150).map(source).collect::<Value>()}}]);
        let pod = pod(volumes, json!([{"name": "v", "mountPath": "/v"}]));
        let outcome = setup.ensure_volumes(&pod, &[], &mut State::default()).await;
        setup.remove_volumes(&pod).await.unwrap();
        assert_eq!((api.writes().len(), outcome.is_ok()), (requests, is_made), "{outcome:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn tokens_and_trust_bundles_count_for_the_request_rate_of_their_namespace() {
    let token = |at: usize| json!({"serviceAccountToken": {"path": at.to_string(), "audience": at.to_string()}});
    let bundle =
        |at: usize| json!({"clusterTrustBundle": {"path": at.to_string(), "name": at.to_string(), "optional": true}});
    let cases: [(Value, u128); 3] =
        [(json!([token(0)]), 0), ((0..51).map(token).collect(), 500), ((0..50).map(bundle).collect(), 500)];
    for (sources, milliseconds) in cases {
        let root = tempfile::tempdir().unwrap();
        let (options, real) = testing::options(root.path());
        let setup = ContainerSetup::new(FakeApi::new([]).client(), Arc::new(options), real);
        let pod =
            pod(json!([{"name": "v", "projected": {"sources": sources}}]), json!([{"name": "v", "mountPath": "/v"}]));
        // Uses up the burst.
        setup.rates.wait(pod.metadata.namespace.as_deref().unwrap_or_default(), usize::MAX).await;
        let began = tokio::time::Instant::now();
        let _ = setup.ensure_volumes(&pod, &[], &mut State::default()).await;
        // The paused clock rounds timers up.
        assert_eq!(began.elapsed().as_millis() / 10 * 10, milliseconds);
        setup.remove_volumes(&pod).await.unwrap();
    }
}

/// Reads the claim `x` for three volumes of a pod. Returns the number of usable volumes, the error and the number of requests.
async fn fetch_three_times(mut metadata: Value) -> (usize, Option<String>, usize) {
    metadata["name"] = json!("x");
    metadata["annotations"] = json!({"pv.kubernetes.io/bind-completed": "yes"});
    let claim = json!({"metadata": metadata, "spec": {"volumeName": "v"}, "status": {"phase": "Bound"}});
    let volume = json!({"metadata": {"name": "v"}, "spec": {"claimRef": {}, "local": {"path": "/v"}}});
    let api = FakeApi::new([("persistentvolumes", volume), ("persistentvolumeclaims", claim)]);
    let root = tempfile::tempdir().unwrap();
    let (options, real) = testing::options(root.path());
    let volumes = ["a", "b", "c"].map(|name| json!({"name": name, "persistentVolumeClaim": {"claimName": "x"}}));
    let pod = pod(json!(volumes), json!([]));
    let setup = ContainerSetup::new(api.client(), Arc::new(options), real);
    let (usable, error) = setup.fetch_claims(&pod, claims_of_pod(&pod).collect()).await;
    (usable.len(), error, api.reads())
}

#[tokio::test]
async fn a_claim_is_read_once_for_all_volumes_that_name_it() {
    assert_eq!(fetch_three_times(json!({})).await, (3, None, 2));
}

#[tokio::test]
async fn a_deleted_claim_is_mounted_only_while_it_is_protected() {
    for (finalizer, wanted) in [("kubernetes.io/pvc-protection", 3), ("example.com/backup", 0)] {
        let metadata = json!({"deletionTimestamp": "2027-01-01T00:00:00Z", "finalizers": [finalizer]});
        let (usable, error, _) = fetch_three_times(metadata).await;
        let is_rejected = error.is_some_and(|error| error.ends_with("PVC is being deleted"));
        assert_eq!((usable, is_rejected), (wanted, wanted == 0), "{finalizer}");
    }
}

#[tokio::test]
async fn a_pod_cannot_fill_the_memory_by_keeping_replaced_files_open() {
    if !rustix::process::geteuid().is_root() {
        return eprintln!("skipped: mounts need root");
    }
    let root = tempfile::tempdir().unwrap();
    let (options, real) = testing::options(root.path());
    let setup =
        ContainerSetup::new(FakeApi::new([]).client(), Arc::new(options), crate::Real { may_mount: true, ..real });
    // Each version has 50 MB.
    let item =
        |number: usize| json!({"path": number.to_string(), "fieldRef": {"fieldPath": "metadata.annotations['a']"}});
    let volumes = json!([{"name": "d", "downwardAPI": {"items": (0..50).map(item).collect::<Value>()}}]);
    let (mut pod, mut state) = (pod(volumes, json!([{"name": "d", "mountPath": "/d"}])), State::default());
    let folder = volume_folder(root.path(), "u1", "downward-api", "d");
    let (mut open, mut errors) = (Vec::new(), Vec::new());
    for version in ["1", "2", "3", "4", "5"] {
        if version == "5" {
            open.clear();
            // A child that another test forks keeps these files open until its exec.
            let folders = local::memory_folders(root.path(), &pod);
            for _ in (0..600).take_while(|_| local::check_memory(&folders).is_err()) {
                tokio::time::sleep(std::time::Duration::from_millis(100)).await;
            }
        }
        pod.metadata.annotations = Some([("a".to_owned(), version.repeat(1_000_000))].into());
        errors.push(setup.ensure_volumes(&pod, &[], &mut state).await.err());
        open.extend((0..50).map(|number| fs::File::open(folder.join(number.to_string())).unwrap()));
    }
    drop(open);
    setup.remove_volumes(&pod).await.unwrap();
    let is_rejected = |error: &Option<String>| error.as_ref().map(|error| error.contains("keep replaced files open"));
    assert_eq!(errors.iter().map(is_rejected).collect::<Vec<_>>(), [None, None, None, Some(true), None], "{errors:?}");
}

#[tokio::test]
async fn the_token_is_written_although_the_objects_of_other_volumes_are_too_long() {
    let root = tempfile::tempdir().unwrap();
    let object = |name: &str, text: String| ("configmaps", json!({"metadata": {"name": name}, "data": {"k": text}}));
    let api = FakeApi::new([object("big", "x".repeat(65 << 20)), object("kube-root-ca.crt", "ca".into())]);
    let status = json!({"token": "t", "expirationTimestamp": "2100-01-01T00:00:00Z"});
    api.respond_at("/token", json!({"metadata": {}, "spec": {"audiences": []}, "status": status}));
    let (options, real) = testing::options(root.path());
    let setup = ContainerSetup::new(api.client(), Arc::new(options), real);
    let sources = json!([{"serviceAccountToken": {"path": "token"}}, {"configMap": {"name": "kube-root-ca.crt"}}]);
    let volumes = json!([{"name": "a", "configMap": {"name": "big", "optional": true}}, {"name": "b", "projected": {"sources": sources}}]);
    let pod = pod(volumes, json!([{"name": "a", "mountPath": "/a"}, {"name": "b", "mountPath": "/b"}]));
    let error = setup.ensure_volumes(&pod, &[], &mut State::default()).await.unwrap_err();
    let token = fs::read_to_string(volume_folder(root.path(), "u1", "projected", "b").join("token"));
    let is_emptied = volume_folder(root.path(), "u1", "configmap", "a").exists();
    setup.remove_volumes(&pod).await.unwrap();
    assert_eq!((token.ok().as_deref(), is_emptied), (Some("t"), false));
    assert!(error.contains("are longer than"), "{error}");
}

#[tokio::test]
async fn thousands_of_missing_claims_cause_few_requests() {
    let (root, api) = (tempfile::tempdir().unwrap(), FakeApi::new([]));
    let (options, real) = testing::options(root.path());
    let setup = ContainerSetup::new(api.client(), Arc::new(options), real);
    let volume =
        |number: u32| json!({"name": number.to_string(), "persistentVolumeClaim": {"claimName": number.to_string()}});
    let pod = pod((0..2000).map(volume).collect(), json!([]));
    let (_, error) = setup.fetch_claims(&pod, claims_of_pod(&pod).collect()).await;
    let reads = api.reads();
    assert!(error.is_some() && reads < 100, "{reads}");
}

#[tokio::test(start_paused = true)]
async fn a_pod_that_needs_only_the_root_ca_does_not_wait_for_the_reads_of_others() {
    let root = tempfile::tempdir().unwrap();
    let (options, real) = testing::options(root.path());
    let setup = ContainerSetup::new(FakeApi::new([]).client(), Arc::new(options), real);
    setup.rates.wait("n", 2000).await;
    let began = tokio::time::Instant::now();
    // The second pod is rejected without a request.
    for names in [vec!["kube-root-ca.crt".to_owned()], (0..2000).map(|number| number.to_string()).collect()] {
        let volumes = names.iter().map(|name| json!({"name": name, "configMap": {"name": name}})).collect();
        let _ = setup.fetch_sources(&pod(volumes, json!([])), &mut Vec::new()).await;
        assert_eq!(began.elapsed(), Duration::ZERO, "{}", names.len());
    }
}
