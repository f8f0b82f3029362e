//! Built-in admission plugins, their selection and their settings.

use super::webhooks::PODS;
use super::*;
use crate::admission::Plugins;
use api_machinery::value::set;

fn plugins(enable: &str, disable: &str, settings: Value) -> Result<Plugins, String> {
    let file = tempfile::NamedTempFile::new().unwrap();
    let config =
        json!({"apiVersion": "apiserver.config.k8s.io/v1", "kind": "AdmissionConfiguration", "plugins": settings});
    std::fs::write(file.path(), config.to_string()).unwrap();
    let names = |list: &str| list.split_whitespace().map(str::to_owned).collect::<Vec<_>>();
    Plugins::new(&names(enable), &names(disable), Some(file.path()))
}

pub(super) async fn server_with(enable: &str, disable: &str, settings: Value) -> Server {
    Server::with(|registry| registry.with_plugins(plugins(enable, disable, settings).unwrap().into())).await
}

fn pod_with(field: &str, value: Value) -> Value {
    let mut pod = pod("p");
    set(&mut pod, &["spec", field], value);
    pod
}

// proves: EX-15
#[tokio::test]
async fn objects_need_an_active_namespace() {
    let server = Server::start().await;
    server.post("/api/v1/namespaces/n/configmaps", &map("a")).await.expect(404);
    server.post("/api/v1/namespaces", &json!({"metadata": {"name": "n"}})).await.expect(201);
    server.post("/api/v1/namespaces/n/configmaps", &map("a")).await.expect(201);
    server.delete("/api/v1/namespaces/n").await.expect(200);
    let rejected = server.post("/api/v1/namespaces/n/configmaps", &map("b")).await.expect(403);
    assert_eq!(rejected["details"]["causes"][0]["reason"], "NamespaceTerminating");
    server.delete("/api/v1/namespaces/n/configmaps/a").await.expect(200);
    server.delete("/api/v1/namespaces/kube-system").await.expect(403);
}

// proves: EX-19
#[tokio::test]
async fn pods_get_a_priority_and_tolerate_the_taint_of_new_nodes_for_a_while() {
    let server = Server::start().await;
    server.post(PODS, &pod_with("priority", json!(5))).await.expect(403);
    let pod = server.post(PODS, &pod_with("priorityClassName", json!("system-node-critical"))).await.expect(201);
    let node = server.post("/api/v1/nodes", &json!({"metadata": {"name": "n"}})).await.expect(201);
    assert_eq!(pod["spec"]["priority"], 2_000_001_000);
    assert_eq!(pod["spec"]["tolerations"][0]["tolerationSeconds"], 300);
    assert_eq!(node["spec"]["taints"], json!([{"key": "node.kubernetes.io/not-ready", "effect": "NoSchedule"}]));
}

#[tokio::test]
async fn an_update_cannot_make_a_second_priority_class_the_default() {
    let (server, classes) = (Server::start().await, "/apis/scheduling.k8s.io/v1/priorityclasses");
    for (name, is_default) in [("a", true), ("b", false)] {
        server
            .post(classes, &json!({"metadata": {"name": name}, "value": 1, "globalDefault": is_default}))
            .await
            .expect(201);
    }
    server.get(classes).await.expect(200);
    server.patch(&format!("{classes}/b"), "merge-patch", &json!({"globalDefault": true})).await.expect(403);
}

// proves: EX-22
#[tokio::test]
async fn a_pod_cannot_grow_beyond_its_node() {
    let server = Server::start().await;
    server
        .post("/api/v1/nodes", &json!({"metadata": {"name": "n"}, "status": {"allocatable": {"cpu": "2"}}}))
        .await
        .expect(201);
    let spec = |cpu: &str| json!({"nodeName": "n", "containers": [{"name": "c", "image": "i", "resources": {"requests": {"cpu": cpu}}}]});
    server.post(PODS, &json!({"metadata": {"name": "p"}, "spec": spec("1")})).await.expect(201);
    let resize = async |cpu: &str| {
        server.patch(&format!("{PODS}/p/resize"), "strategic-merge-patch", &json!({"spec": spec(cpu)})).await
    };
    resize("2").await.expect(200);
    assert!(resize("3").await.rejection().2.ends_with("cpu, requested: 3000, allocatable: 2000"));
}

// proves: SC-14
#[tokio::test]
async fn a_resize_needs_the_features_that_the_node_declares() {
    let server = Server::start().await;
    let feature = "InPlacePodVerticalScalingInitContainers";
    let init = |cpu: &str| json!([{"name": "i", "image": "i", "resources": {"requests": {"cpu": cpu}}}]);
    for (name, features) in [("new", json!([feature])), ("old", json!([]))] {
        let status = json!({"allocatable": {"cpu": "4"}, "declaredFeatures": features});
        server.post("/api/v1/nodes", &json!({"metadata": {"name": name}, "status": status})).await.expect(201);
        let spec = json!({"nodeName": name, "initContainers": init("1"), "containers": [{"name": "c", "image": "i"}]});
        server.post(PODS, &json!({"metadata": {"name": name}, "spec": spec})).await.expect(201);
    }
    let patch = json!({"spec": {"initContainers": init("2")}});
    server.patch(&format!("{PODS}/new/resize"), "strategic-merge-patch", &patch).await.expect(200);
    let (.., message) = server.patch(&format!("{PODS}/old/resize"), "strategic-merge-patch", &patch).await.rejection();
    let expected = format!("pod update requires features {feature} which are not available on node \"old\"");
    assert!(message.ends_with(&expected), "{message}");
}

// proves: EX-25
#[tokio::test]
async fn further_plugins_can_be_enabled() {
    let names = "AlwaysPullImages ExtendedResourceToleration PodNodeSelector LimitPodHardAntiAffinityTopology \
                 DenyServiceExternalIPs OwnerReferencesPermissionEnforcement";
    let selectors = json!({"podNodeSelectorPluginConfig": {"clusterDefaultNodeSelector": "pool=a"}});
    let mut server = server_with(
        names,
        "DefaultTolerationSeconds",
        json!([{"name": "PodNodeSelector", "configuration": selectors}]),
    )
    .await;
    server.post(PODS, &pod_with("nodeSelector", json!({"pool": "b"}))).await.expect(403);
    let apart =
        json!({"podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [{"topologyKey": "zone"}]}});
    server.post(PODS, &pod_with("affinity", apart)).await.expect(403);
    let containers = json!([{"name": "c", "image": "i:1", "resources": {"limits": {"example.com/gpu": "1"}}}]);
    let spec = server.post(PODS, &pod_with("containers", containers)).await.expect(201)["spec"].take();
    assert_eq!(spec["containers"][0]["imagePullPolicy"], "Always");
    assert_eq!(spec["tolerations"], json!([{"key": "example.com/gpu", "operator": "Exists", "effect": "NoSchedule"}]));
    assert_eq!(spec["nodeSelector"], json!({"pool": "a"}));
    let service = json!({"metadata": {"name": "s"}, "spec": {"ports": [{"port": 1}], "externalIPs": ["192.0.2.1"]}});
    server.post("/api/v1/namespaces/default/services", &service).await.expect(403);

    server.user = Arc::new(UserInfo::new("jane", ["dev"]));
    let owned = |uid: &str, blocks: bool| {
        json!({"metadata": {"name": "m", "ownerReferences": [
        {"apiVersion": "v1", "kind": "Pod", "name": "p", "uid": uid, "blockOwnerDeletion": blocks}]}})
    };
    server.post(MAPS, &owned("1", true)).await.expect(403);
    server.post(MAPS, &owned("1", false)).await.expect(201);
    server.put(&format!("{MAPS}/m"), &owned("2", false)).await.expect(403);
}

// proves: EX-26
#[tokio::test]
async fn a_file_sets_the_default_standard_and_its_exemptions() {
    let settings = |level: &str| {
        json!([{"name": "PodSecurity", "configuration": {
        "apiVersion": "pod-security.admission.config.k8s.io/v1", "kind": "PodSecurityConfiguration",
        "defaults": {"enforce": level}, "exemptions": {"namespaces": ["kube-system"]}}}])
    };
    let server = server_with("NodeRestriction", "ServiceAccount", settings("baseline")).await;
    let privileged = pod_with("hostPID", json!(true));
    assert!(server.post(PODS, &privileged).await.rejection().2.contains("baseline:latest"));
    let created = server.post("/api/v1/namespaces/kube-system/pods", &privileged).await.expect(201);
    assert!(created["spec"]["serviceAccountName"].is_null());
    let metrics = String::from_utf8(daemon::metrics::render()).unwrap();
    assert!(metrics.contains(r#"pod_security_exemptions_total{request_operation="create",resource="pod","#));
    for (enable, disable, level) in [
        ("Unknown", "", "baseline"),
        ("EventRateLimit", "", "baseline"),
        ("", "NodeRestriction", "baseline"),
        ("", "", "strict"),
    ] {
        assert!(plugins(enable, disable, settings(level)).is_err(), "{enable} {disable} {level}");
    }
}

#[tokio::test]
async fn plugins_decode_other_large_objects_in_turns() {
    const REQUESTS: usize = 25;
    let server = Server::start().await;
    let metadata = json!({"name": "n", "annotations": {"a": "x".repeat(40_000)}});
    let node = json!({"metadata": metadata, "status": {"allocatable": {"cpu": "2"}}});
    server.post("/api/v1/nodes", &node).await.expect(201);
    let spec = |cpu: &str| json!({"nodeName": "n", "containers": [{"name": "c", "image": "i", "resources": {"requests": {"cpu": cpu}}}]});
    server.post(PODS, &json!({"metadata": {"name": "p"}, "spec": spec("1")})).await.expect(201);
    let (path, patch) = (format!("{PODS}/p/resize?dryRun=All"), json!({"spec": spec("2")}));
    // Starts the caches.
    server.patch(&path, "strategic-merge-patch", &patch).await.expect(200);
    let requests = (0..REQUESTS).map(|_| server.patch(&path, "strategic-merge-patch", &patch));
    let (replies, polls) = count_polls(futures::future::join_all(requests)).await;
    assert!(replies.iter().all(|reply| reply.code == 200));
    assert!(polls >= REQUESTS, "{polls} polls");
}

#[tokio::test]
async fn finalize_needs_the_permission_to_delete_for_a_new_owner() {
    let mut server = server_with("OwnerReferencesPermissionEnforcement", "", json!([])).await;
    let mut namespace = server.post("/api/v1/namespaces", &json!({"metadata": {"name": "n"}})).await.expect(201);
    server.user = Arc::new(UserInfo::new("jane", ["dev"]));
    namespace = server.put("/api/v1/namespaces/n/finalize", &namespace).await.expect(200);
    namespace["metadata"]["ownerReferences"] =
        json!([{"apiVersion": "v1", "kind": "Node", "name": "gone", "uid": "1"}]);
    server.put("/api/v1/namespaces/n/finalize", &namespace).await.expect(403);
}

#[tokio::test]
async fn a_new_owner_needs_the_permission_to_delete_the_subresource() {
    let mut server = server_with("OwnerReferencesPermissionEnforcement", "", json!([])).await;
    let mut namespace = server.post("/api/v1/namespaces", &json!({"metadata": {"name": "n"}})).await.expect(201);
    namespace["metadata"]["ownerReferences"] = json!([{"apiVersion": "v1", "kind": "Node", "name": "a", "uid": "1"}]);
    server.user = Arc::new(UserInfo::new("jane", ["dev"]));
    for (resource, code) in [("namespaces", 403), ("namespaces/finalize", 200)] {
        let role = json!({"rules": [{"verbs": ["delete"], "apiGroups": [""], "resources": [resource]}]});
        let binding =
            json!({"roleRef": {"kind": "ClusterRole", "name": "r"}, "subjects": [{"kind": "Group", "name": "dev"}]});
        server.handlers.registry.authorizer().update(|policy| {
            policy.set_role("", "r", serde_json::from_value(role).unwrap());
            policy.set_binding("", "r", serde_json::from_value(binding).unwrap());
        });
        server.put("/api/v1/namespaces/n/finalize", &namespace).await.expect(code);
    }
}

#[tokio::test]
async fn a_new_owner_is_authorized_with_api_versions() {
    let webhook = crate::outbound::testing::Server::start(|_, _| json!({"status": {"allowed": true}})).await;
    let mut server = server_with("OwnerReferencesPermissionEnforcement", "", json!([])).await;
    let mut namespace = server.post("/api/v1/namespaces", &json!({"metadata": {"name": "n"}})).await.expect(201);
    namespace["metadata"]["ownerReferences"] =
        json!([{"apiVersion": "v1", "kind": "Node", "name": "a", "uid": "1", "blockOwnerDeletion": true}]);
    crate::auth::external::tests::add_webhook(server.handlers.registry().authorizer(), &webhook);
    server.user = Arc::new(UserInfo::new("jane", ["dev"]));
    server.put("/api/v1/namespaces/n", &namespace).await.expect(200);
    let versions: Vec<_> =
        webhook.take().iter().map(|review| review.body["spec"]["resourceAttributes"]["version"].clone()).collect();
    assert_eq!(versions, ["v1", "v1"]);
}

#[test]
fn the_configuration_may_have_the_group_of_its_first_version() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let config = json!({"apiVersion": "apiserver.k8s.io/v1alpha1", "kind": "AdmissionConfiguration", "plugins": []});
    std::fs::write(file.path(), config.to_string()).unwrap();
    Plugins::new(&[], &[], Some(file.path())).unwrap();
}

#[test]
fn a_second_entry_of_a_plugin_is_rejected() {
    let entry = json!({"name": "PodNodeSelector", "configuration": {"podNodeSelectorPluginConfig": {}}});
    assert!(plugins("", "", json!([entry])).is_ok());
    assert!(plugins("", "", json!([entry, entry])).is_err());
}

#[test]
fn a_repeated_key_in_an_admission_configuration_is_rejected() {
    let file = tempfile::NamedTempFile::new().unwrap();
    for count in [1, 2] {
        let head = "apiVersion: apiserver.config.k8s.io/v1\nkind: AdmissionConfiguration\n";
        std::fs::write(file.path(), head.to_owned() + &"plugins: []\n".repeat(count)).unwrap();
        assert_eq!(Plugins::new(&[], &[], Some(file.path())).is_ok(), count == 1);
    }
}

#[tokio::test]
async fn ephemeral_containers_always_pull_their_images() {
    let server = server_with("AlwaysPullImages", "", json!([])).await;
    let created = server.post(PODS, &pod("a")).await.expect(201);
    let path = format!("{PODS}/a/ephemeralcontainers");
    for (name, image) in [("same", &created["spec"]["containers"][0]["image"]), ("other", &json!("other:1"))] {
        let patch =
            json!({"spec": {"ephemeralContainers": [{"name": name, "image": image, "imagePullPolicy": "Never"}]}});
        let stored = server.patch(&path, "strategic-merge-patch", &patch).await.expect(200);
        for container in stored["spec"]["ephemeralContainers"].as_array().unwrap() {
            assert_eq!(container["imagePullPolicy"], "Always");
        }
    }
}

#[tokio::test]
async fn the_selector_of_a_runtime_class_must_be_allowed_in_the_namespace() {
    let allowed = json!({"podNodeSelectorPluginConfig": {"default": "pool=shared"}});
    let server =
        server_with("PodNodeSelector", "", json!([{"name": "PodNodeSelector", "configuration": allowed}])).await;
    for (pool, code) in [("gpu", 403), ("shared", 201)] {
        let class = json!({"metadata": {"name": pool}, "handler": "h", "scheduling": {"nodeSelector": {"pool": pool}}});
        server.post("/apis/node.k8s.io/v1/runtimeclasses", &class).await.expect(201);
        server.post(PODS, &pod_with("runtimeClassName", json!(pool))).await.expect(code);
    }
}

#[tokio::test]
async fn a_deleted_limit_range_does_not_apply_to_the_next_request() {
    let (server, ranges) = (Server::start().await, "/api/v1/namespaces/default/limitranges");
    let spec = json!({"limits": [{"type": "Pod", "min": {"cpu": "1"}}]});
    server.post(ranges, &json!({"metadata": {"name": "r"}, "spec": spec})).await.expect(201);
    server.post(PODS, &pod("p")).await.expect(403);
    server.delete(&format!("{ranges}/r")).await.expect(200);
    server.post(PODS, &pod("p")).await.expect(201);

    server.post(ranges, &json!({"metadata": {"name": "r", "finalizers": ["a.io/b"]}, "spec": spec})).await.expect(201);
    let mut held = server.delete(&format!("{ranges}/r")).await.expect(200);
    held["metadata"]["finalizers"] = json!([]);
    server.put(&format!("{ranges}/r"), &held).await.expect(200);
    server.post(PODS, &pod("q")).await.expect(201);
}

#[tokio::test]
async fn pod_security_finds_a_namespace_that_the_cache_lacks() {
    use store_client::Store;
    use store_types::etcdserverpb::{PutRequest, RangeRequest};
    let [store, other_store] = [(); 2].map(|()| Arc::new(MemoryStore::new()));
    let server = Server::on(Arc::clone(&store), |registry| registry).await;
    let other = Server::on(Arc::clone(&other_store), |registry| registry).await;
    server.get("/api/v1/namespaces?resourceVersion=0").await.expect(200);
    other.post("/api/v1/namespaces", &json!({"metadata": {"name": "n"}})).await.expect(201);
    let read = other_store.range(RangeRequest { key: "/registry/namespaces/n".into(), ..Default::default() });
    let written = read.await.unwrap().kvs.remove(0);
    // The cache does not run between these two writes.
    store.put(PutRequest { key: written.key, value: written.value, ..Default::default() }).await.unwrap();
    let (registry, cx) = (server.handlers.registry(), bootstrap::own_write(&server.user, "n"));
    registry.create(registry.kinds().stored("apps", "deployments").unwrap(), &cx, deployment("d")).await.unwrap();
}
