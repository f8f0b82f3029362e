use super::controller::Controller;
use super::plan::{UNMOUNT_WAIT_MAX, Volume, conflict};
use crate::Informers;
use crate::testing::{context, context_with_events, posted_events, typed};
use api_client::Key;
use api_client::testing::Server;
use k8s_openapi::api::core::v1::{PersistentVolume, Pod};
use serde_json::{Value, json};
use std::sync::Arc;
use std::time::Duration;

const ATTACHMENTS: &str = "/apis/storage.k8s.io/v1/volumeattachments";
/// The SHA-256 sum of "abc": handle, driver and node.
const ON_C: &str = "csi-ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad";
const UNIQUE_NAME: &str = "kubernetes.io/csi/b^a";

// proves: CT-28
#[tokio::test(start_paused = true)]
async fn an_exclusive_volume_moves_to_another_node_only_after_the_first_is_given_up() {
    let server = Server::default();
    let context = context(&server.client());
    let (informers, controller) = (&context.informers, Controller::new(&context));
    let set_node = |name: &str, status: Value| {
        let (path, annotations) = (
            format!("/api/v1/nodes/{name}"),
            json!({"volumes.kubernetes.io/controller-managed-attach-detach": "true"}),
        );
        server.put(&path, json!({"metadata": {"name": name, "annotations": annotations}, "status": status}));
        informers.nodes.apply(typed(server.get(&path).unwrap()));
    };
    let sync = async |node: &str| controller.reconcile(&Key::new("", node)).await.map(|_| server.writes()).unwrap();
    let spec = json!({"csi": {"driver": "b", "volumeHandle": "a"}, "claimRef": {"namespace": "n", "name": "data"}});
    informers.volumes.apply(typed(json!({"metadata": {"name": "v"}, "spec": spec})));
    for (node, claim) in [("c", "data"), ("d", "data"), ("e", "stolen")] {
        set_node(node, json!({}));
        let metadata =
            json!({"name": claim, "namespace": "n", "annotations": {"pv.kubernetes.io/bind-completed": "yes"}});
        informers.claims.apply(typed(json!({"metadata": metadata, "spec": {"volumeName": "v"}})));
        let spec = json!({"nodeName": node, "volumes": [{"name": "x", "persistentVolumeClaim": {"claimName": claim}}]});
        informers.pods.apply(typed(json!({"metadata": {"name": node, "namespace": "n"}, "spec": spec})));
    }
    assert!(sync("e").await.is_empty(), "the volume belongs to another claim");
    assert_eq!(sync("c").await, [format!("POST {ATTACHMENTS}")]);
    assert!(sync("d").await.is_empty(), "the informer does not show the attachment yet");
    let mut attachment = server.get(&format!("{ATTACHMENTS}/{ON_C}")).unwrap();
    attachment["status"] = json!({"attached": true});
    informers.attachments.apply(typed(attachment));
    sync("c").await;
    let mut status = server.get("/api/v1/nodes/c").unwrap()["status"].take();
    assert_eq!(status["volumesAttached"][0]["name"], UNIQUE_NAME);

    status["volumesInUse"] = json!([UNIQUE_NAME]);
    set_node("c", status);
    informers.pods.delete(&Key::new("n", "c"));
    assert!(sync("c").await.is_empty() && sync("d").await.is_empty(), "the volume is still mounted");
    tokio::time::advance(UNMOUNT_WAIT_MAX).await;
    assert_eq!(sync("c").await, ["PATCH /api/v1/nodes/c/status", &format!("DELETE {ATTACHMENTS}/{ON_C}")]);
    informers.attachments.delete(&Key::new("", ON_C));
    assert_eq!(sync("d").await, [format!("POST {ATTACHMENTS}")]);
}

#[test]
fn a_multi_attach_error_names_the_users_in_the_same_namespace() {
    let pod = |namespace: &str, name: &str| -> Arc<Pod> {
        Arc::new(typed(json!({"metadata": {"namespace": namespace, "name": name}})))
    };
    let (waiting, users) = (pod("n", "p"), [pod("n", "x"), pod("n", "y"), pod("m", "z")]);
    assert!(conflict(&waiting, &[]).starts_with("Volume is already exclusively attached"));
    assert_eq!(conflict(&waiting, &users[..2]), "Volume is already used by pod(s) x, y");
    assert_eq!(conflict(&waiting, &users[2..]), "Volume is already used by 1 pod(s) in different namespaces");
    assert_eq!(
        conflict(&waiting, &users),
        "Volume is already used by pod(s) x, y and 1 pod(s) in different namespaces"
    );
}

#[tokio::test(start_paused = true)]
async fn thousands_of_exclusive_volumes_find_their_attachments_in_linear_time() {
    let server = Server::default();
    let context = context(&server.client());
    let informers = &context.informers;
    let annotations = json!({"volumes.kubernetes.io/controller-managed-attach-detach": "true"});
    informers.nodes.apply(typed(json!({"metadata": {"name": "d", "annotations": annotations}})));
    let mut mounts = Vec::new();
    for name in (0..4000).map(|number| format!("v{number}")) {
        let spec = json!({"csi": {"driver": "b", "volumeHandle": name}, "claimRef": {"namespace": "n", "name": name}});
        let volume: PersistentVolume = typed(json!({"metadata": {"name": name}, "spec": spec}));
        let mut attachment = Volume::of(&volume).unwrap().attachment("c");
        if name == "v0" {
            // The disk is also exclusive if it was attached through a PersistentVolume that is gone.
            attachment.spec.source.persistent_volume_name = Some("gone".to_owned());
        }
        informers.attachments.apply(attachment);
        informers.volumes.apply(volume);
        let metadata =
            json!({"name": name, "namespace": "n", "annotations": {"pv.kubernetes.io/bind-completed": "yes"}});
        informers.claims.apply(typed(json!({"metadata": metadata, "spec": {"volumeName": name}})));
        mounts.push(json!({"name": name, "persistentVolumeClaim": {"claimName": name}}));
    }
    let spec = json!({"nodeName": "d", "volumes": mounts});
    informers.pods.apply(typed(json!({"metadata": {"name": "p", "namespace": "n"}, "spec": spec})));
    Controller::new(&context).reconcile(&Key::new("", "d")).await.unwrap();
    assert!(server.writes().is_empty());
}

#[tokio::test(start_paused = true)]
async fn an_attachment_that_may_exist_keeps_an_exclusive_volume_from_other_nodes() {
    // The last column counts the attachments that the second node creates at once, and much later.
    for (code, is_stored, expected) in
        [(504, true, [0, 0]), (409, true, [0, 0]), (504, false, [0, 1]), (403, false, [1, 0])]
    {
        let server = Server::default();
        let context = context(&server.client());
        let (informers, controller) = (&context.informers, Controller::new(&context));
        let spec = json!({"csi": {"driver": "b", "volumeHandle": "a"}, "claimRef": {"namespace": "n", "name": "data"}});
        let volume: PersistentVolume = typed(json!({"metadata": {"name": "v"}, "spec": spec}));
        if is_stored {
            server.put(&format!("{ATTACHMENTS}/{ON_C}"), json!(Volume::of(&volume).unwrap().attachment("c")));
        }
        informers.volumes.apply(volume);
        let metadata =
            json!({"name": "data", "namespace": "n", "annotations": {"pv.kubernetes.io/bind-completed": "yes"}});
        informers.claims.apply(typed(json!({"metadata": metadata, "spec": {"volumeName": "v"}})));
        for node in ["c", "d"] {
            let annotations = json!({"volumes.kubernetes.io/controller-managed-attach-detach": "true"});
            informers.nodes.apply(typed(json!({"metadata": {"name": node, "annotations": annotations}})));
            let spec =
                json!({"nodeName": node, "volumes": [{"name": "x", "persistentVolumeClaim": {"claimName": "data"}}]});
            informers.pods.apply(typed(json!({"metadata": {"name": node, "namespace": "n"}, "spec": spec})));
        }
        server.fail_requests(Some(code));
        for _ in 0..2 {
            controller.reconcile(&Key::new("", "c")).await.unwrap_err();
        }
        assert_eq!(server.writes().len(), 2, "the first node tries again");
        server.fail_requests(None);
        for count in expected {
            controller.reconcile(&Key::new("", "d")).await.unwrap();
            assert_eq!(server.writes().len(), count, "{code} {is_stored}");
            tokio::time::advance(UNMOUNT_WAIT_MAX).await;
        }
    }
}

#[tokio::test]
async fn a_node_that_is_out_of_service_loses_its_volumes_without_its_annotation() {
    let (server, path) = (Server::default(), format!("{ATTACHMENTS}/{ON_C}"));
    let context = context(&server.client());
    let (informers, controller) = (&context.informers, Controller::new(&context));
    let volume: PersistentVolume =
        typed(json!({"metadata": {"name": "v"}, "spec": {"csi": {"driver": "b", "volumeHandle": "a"}}}));
    server.put(&path, json!(Volume::of(&volume).unwrap().attachment("c")));
    informers.volumes.apply(typed(json!(volume)));
    informers.attachments.apply(typed(server.get(&path).unwrap()));
    for (version, taint, is_kept) in [("1", "other", true), ("2", "node.kubernetes.io/out-of-service", false)] {
        let metadata = json!({"name": "c", "resourceVersion": version});
        informers.nodes.apply(typed(json!({"metadata": metadata, "spec": {"taints": [{"key": taint}]}})));
        controller.reconcile(&Key::new("", "c")).await.unwrap();
        assert_eq!(server.get(&path).is_some(), is_kept);
    }
}

#[tokio::test]
async fn a_node_that_is_out_of_service_cannot_keep_its_volumes_by_changing_its_status() {
    let (server, path) = (Server::default(), format!("{ATTACHMENTS}/{ON_C}"));
    let context = context(&server.client());
    let (informers, controller) = (&context.informers, Controller::new(&context));
    let volume: PersistentVolume =
        typed(json!({"metadata": {"name": "v"}, "spec": {"csi": {"driver": "b", "volumeHandle": "a"}}}));
    server.put(&path, json!(Volume::of(&volume).unwrap().attachment("c")));
    informers.volumes.apply(typed(json!(volume)));
    informers.attachments.apply(typed(server.get(&path).unwrap()));
    let mut node = json!({"metadata": {"name": "c", "uid": "c"}, "status": {"volumesAttached": [{"name": "x", "devicePath": ""}]},
        "spec": {"taints": [{"key": "node.kubernetes.io/out-of-service"}]}});
    server.put("/api/v1/nodes/c", node.clone());
    node["metadata"]["resourceVersion"] = json!("outdated");
    informers.nodes.apply(typed(node));
    controller.reconcile(&Key::new("", "c")).await.unwrap();
    assert!(server.get(&path).is_none());
}

#[tokio::test(start_paused = true)]
async fn an_attachment_whose_volume_is_gone_is_deleted_after_its_pod() {
    for is_replaced in [false, true] {
        let server = Server::default();
        let context = context(&server.client());
        let (informers, controller) = (&context.informers, Controller::new(&context));
        let volume = |handle: &str| -> PersistentVolume {
            let csi = json!({"driver": "b", "volumeHandle": handle});
            typed(
                json!({"metadata": {"name": "v"}, "spec": {"csi": csi, "claimRef": {"namespace": "n", "name": "data"}}}),
            )
        };
        informers.attachments.apply(Volume::of(&volume("a")).unwrap().attachment("c"));
        informers.volumes.apply(volume("a"));
        let metadata =
            json!({"name": "data", "namespace": "n", "annotations": {"pv.kubernetes.io/bind-completed": "yes"}});
        informers.claims.apply(typed(json!({"metadata": metadata, "spec": {"volumeName": "v"}})));
        let spec = json!({"nodeName": "c", "volumes": [{"name": "x", "persistentVolumeClaim": {"claimName": "data"}}]});
        informers.pods.apply(typed(json!({"metadata": {"name": "p", "namespace": "n", "uid": "p"}, "spec": spec})));
        // The node `c` is deleted, so only the wait protects its attachments.
        let writes_after_wait = async || {
            controller.reconcile(&Key::new("", "c")).await.unwrap();
            tokio::time::advance(UNMOUNT_WAIT_MAX).await;
            controller.reconcile(&Key::new("", "c")).await.unwrap();
            server.writes()
        };
        assert!(writes_after_wait().await.is_empty());
        informers.volumes.delete(&Key::new("", "v"));
        if is_replaced {
            informers.volumes.apply(volume("other"));
        }
        assert!(writes_after_wait().await.is_empty(), "the pod still uses the disk");
        informers.pods.delete(&Key::new("n", "p"));
        let deletion = (!is_replaced).then(|| format!("DELETE {ATTACHMENTS}/{ON_C}"));
        assert_eq!(writes_after_wait().await, Vec::from_iter(deletion));
    }
}

#[tokio::test]
async fn a_volume_is_not_detached_from_a_node_whose_copy_is_outdated() {
    const NODE: &str = "/api/v1/nodes/c";
    let annotations = json!({"volumes.kubernetes.io/controller-managed-attach-detach": "true"});
    let mut node = json!({"metadata": {"name": "c", "annotations": annotations}});
    let (server, path) = (Server::with([(NODE, node.clone())]), format!("{ATTACHMENTS}/{ON_C}"));
    let context = context(&server.client());
    context.informers.nodes.apply(typed(server.get(NODE).unwrap()));
    node["status"] = json!({"volumesInUse": [UNIQUE_NAME]});
    server.put(NODE, node);
    let volume: PersistentVolume =
        typed(json!({"metadata": {"name": "v"}, "spec": {"csi": {"driver": "b", "volumeHandle": "a"}}}));
    server.put(&path, json!(Volume::of(&volume).unwrap().attachment("c")));
    context.informers.attachments.apply(typed(server.get(&path).unwrap()));
    context.informers.volumes.apply(volume);
    let outcome = Controller::new(&context).reconcile(&Key::new("", "c")).await;
    assert!(outcome.is_err() && server.get(&path).is_some());
}

/// Adds a node and a pod on it with a volume of its own. Pod, claim, volume and handle have the same name.
fn add_pod_with_volume(informers: &Informers, node: &str, name: &str) {
    let annotations = json!({"volumes.kubernetes.io/controller-managed-attach-detach": "true"});
    informers.nodes.apply(typed(json!({"metadata": {"name": node, "annotations": annotations}})));
    let spec = json!({"csi": {"driver": "b", "volumeHandle": name}, "accessModes": ["ReadWriteMany"],
        "claimRef": {"namespace": "n", "name": name}});
    informers.volumes.apply(typed(json!({"metadata": {"name": name}, "spec": spec})));
    let metadata = json!({"name": name, "namespace": "n", "annotations": {"pv.kubernetes.io/bind-completed": "yes"}});
    informers.claims.apply(typed(json!({"metadata": metadata, "spec": {"volumeName": name}})));
    let spec = json!({"nodeName": node, "volumes": [{"name": "x", "persistentVolumeClaim": {"claimName": name}}]});
    informers.pods.apply(typed(json!({"metadata": {"name": name, "namespace": "n", "uid": name}, "spec": spec})));
}

#[tokio::test(start_paused = true)]
async fn many_nodes_get_their_volumes_as_fast_as_the_informer_follows() {
    const NODES: usize = 30;
    let server = Server::default();
    let context = context(&server.client());
    super::start(&context);
    for name in (0..NODES).map(|number| format!("n{number}")) {
        add_pod_with_volume(&context.informers, &name, &name);
    }
    let mut shown = std::collections::HashSet::new();
    for _ in 0..2 * NODES {
        tokio::time::sleep(Duration::from_millis(20)).await;
        for (_, attachment) in server.objects().into_iter().filter(|(path, _)| shown.insert(path.clone())) {
            context.informers.attachments.apply(typed(attachment));
        }
    }
    assert_eq!(shown.len(), NODES);
}

#[tokio::test(start_paused = true)]
async fn a_rejected_attachment_is_reported_and_blocks_no_other_volume_of_the_node() {
    // An attachment with the same name remains from a deleted PersistentVolume, or was just created by a request that has failed.
    for (is_leftover, expected) in [(true, &[true][..]), (false, &[])] {
        let (server, spec) = (Server::default(), json!({"nodeName": "c", "source": {"persistentVolumeName": "gone"}}));
        let existing = json!({"metadata": {"name": ON_C}, "spec": spec});
        server.put(&format!("{ATTACHMENTS}/{ON_C}"), existing.clone());
        let (context, events) = context_with_events(&server.client());
        for volume in ["a", "z"] {
            add_pod_with_volume(&context.informers, "c", volume);
        }
        if is_leftover {
            context.informers.attachments.apply(typed(existing));
        }
        Controller::new(&context).reconcile(&Key::new("", "c")).await.unwrap_err();
        assert_eq!(server.objects().len(), 2);
        let is_failure = |event: &String| event.ends_with(r#"failed for volume "a" : AlreadyExists"#);
        assert_eq!(posted_events(&events).await.iter().map(is_failure).collect::<Vec<_>>(), expected);
    }
}
