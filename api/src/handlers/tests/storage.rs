//! Protection of storage that is in use, and larger claims.

use super::Server;
use super::watches::Events;
use crate::auth::UserInfo;
use api_machinery::machines::PROVISIONER;
use serde_json::{Value, json};
use std::sync::Arc;
use store_client::MemoryStore;

const CLAIMS: &str = "/api/v1/namespaces/default/persistentvolumeclaims";
pub(super) const VOLUMES: &str = "/api/v1/persistentvolumes";

fn claim(name: &str, class: &str) -> Value {
    json!({"kind": "PersistentVolumeClaim", "apiVersion": "v1", "metadata": {"name": name}, "spec": {"storageClassName": class,
        "accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}})
}

// proves: EX-21
#[tokio::test]
async fn new_claims_and_volumes_are_protected() {
    let server = Server::start().await;
    let made = server.post(CLAIMS, &claim("c", "x")).await.expect(201);
    assert_eq!(made["metadata"]["finalizers"], json!(["kubernetes.io/pvc-protection"]));
    server.delete(&format!("{CLAIMS}/c")).await.expect(200);
    assert!(server.get(&format!("{CLAIMS}/c")).await.expect(200)["metadata"]["deletionTimestamp"].is_string());
    let volume = json!({"kind": "PersistentVolume", "apiVersion": "v1",
        "metadata": {"name": "v", "finalizers": ["kubernetes.io/pv-protection"]},
        "spec": {"capacity": {"storage": "1Gi"}, "accessModes": ["ReadWriteOnce"], "hostPath": {"path": "/tmp/v"}}});
    let made = server.post("/api/v1/persistentvolumes", &volume).await.expect(201);
    assert_eq!(made["metadata"]["finalizers"], json!(["kubernetes.io/pv-protection"]), "once");
}

// proves: EX-21
#[tokio::test]
async fn a_claim_grows_only_if_its_class_allows_it() {
    let store = Arc::new(MemoryStore::new());
    let server = Server::on(Arc::clone(&store), |registry| registry).await;
    for (name, can_grow) in [("fixed", false), ("flexible", true)] {
        let class = json!({"kind": "StorageClass", "apiVersion": "storage.k8s.io/v1", "metadata": {"name": name},
            "provisioner": "p", "allowVolumeExpansion": can_grow});
        server.post("/apis/storage.k8s.io/v1/storageclasses", &class).await.expect(201);
        server.post(CLAIMS, &claim(name, name)).await.expect(201);
    }
    let size = json!({"spec": {"resources": {"requests": {"storage": "2Gi"}}}});
    let grow = async |name: &str| server.patch(&format!("{CLAIMS}/{name}"), "merge-patch", &size).await;
    assert_eq!(grow("flexible").await.code, 422, "it has no volume yet");
    for name in ["fixed", "flexible"] {
        let bound = json!({"status": {"phase": "Bound", "capacity": {"storage": "1Gi"}}});
        server.patch(&format!("{CLAIMS}/{name}/status"), "merge-patch", &bound).await.expect(200);
    }
    store.fail_ranges(Some("/registry/storageclasses"));
    assert_eq!(grow("flexible").await.code, 500, "the class cannot be read");
    store.fail_ranges(None);
    assert_eq!(grow("flexible").await.expect(200)["spec"]["resources"]["requests"]["storage"], "2Gi");
    assert_eq!(
        grow("fixed").await.rejection().2,
        "persistentvolumeclaims \"fixed\" is forbidden: only dynamically provisioned pvc can be resized and the storageclass \
         that provisions the pvc must support resize"
    );
}

#[tokio::test]
async fn a_machine_cannot_remove_the_provisioner_from_its_volume() {
    let mut server = Server::start().await;
    let key = "pv.kubernetes.io/provisioned-by";
    let term = json!({"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "In", "values": ["x"]}]});
    let spec = json!({"accessModes": ["ReadWriteOnce"], "capacity": {"storage": "1Gi"}, "local": {"path": "/v"},
        "nodeAffinity": {"required": {"nodeSelectorTerms": [term]}}});
    let volume = json!({"metadata": {"name": "v", "annotations": {key: "raftsman.io/local-path"}}, "spec": spec});
    server.post("/api/v1/persistentvolumes", &volume).await.expect(201);
    server.user = machine();
    for path in ["/api/v1/persistentvolumes/v", "/api/v1/persistentvolumes/v/status"] {
        for (annotations, code) in [(json!({"a": "b"}), 200), (json!({key: null}), 403), (json!({key: "x"}), 403)] {
            server.patch(path, "merge-patch", &json!({"metadata": {"annotations": annotations}})).await.expect(code);
        }
    }
}

#[tokio::test]
async fn a_member_of_the_group_of_machines_without_a_node_cannot_write_volumes() {
    let mut server = Server::start().await;
    let spec = json!({"accessModes": ["ReadWriteOnce"], "capacity": {"storage": "1Gi"}, "hostPath": {"path": "/etc"}});
    let [old, new] = ["old", "new"].map(|name| json!({"metadata": {"name": name}, "spec": spec}));
    server.post("/api/v1/persistentvolumes", &old).await.expect(201);
    server.user = Arc::new(UserInfo::new("jane", ["raftsman:machines"]));
    server.post("/api/v1/persistentvolumes", &new).await.expect(403);
    let patch = json!({"spec": {"claimRef": {"namespace": "default", "name": "own"}}});
    server.patch("/api/v1/persistentvolumes/old", "merge-patch", &patch).await.expect(403);
}

pub(super) fn machine() -> Arc<UserInfo> {
    Arc::new(UserInfo::new("raftsman:machine:x", ["raftsman:machines"]))
}

/// Creates a class and a claim with this name. Returns the volume that [`machine`] would create for the claim.
pub(super) async fn request_volume(server: &Server, name: &str, provisioner: &str) -> Value {
    let class = json!({"metadata": {"name": name}, "provisioner": provisioner});
    server.post("/apis/storage.k8s.io/v1/storageclasses", &class).await.expect(201);
    let mut claim = claim(name, name);
    claim["metadata"]["annotations"] =
        json!({"volume.kubernetes.io/selected-node": "x", "volume.kubernetes.io/storage-provisioner": PROVISIONER});
    let claim = server.post(CLAIMS, &claim).await.expect(201);
    let uid = claim["metadata"]["uid"].as_str().unwrap();
    let term = json!({"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "In", "values": ["x"]}]});
    json!({"metadata": {"name": format!("pvc-{uid}"), "annotations": {"pv.kubernetes.io/provisioned-by": PROVISIONER}},
        "spec": {"accessModes": ["ReadWriteOnce"], "capacity": {"storage": "1Gi"}, "local": {"path": "/v"},
            "storageClassName": name, "claimRef": {"namespace": "default", "name": name, "uid": uid},
            "nodeAffinity": {"required": {"nodeSelectorTerms": [term]}}}})
}

#[tokio::test]
async fn admission_rejects_a_second_source_in_the_volume_of_a_machine() {
    let mut server = Server::start().await;
    let mut volume = request_volume(&server, "c", PROVISIONER).await;
    volume["spec"]["flexVolume"] = json!({"driver": "a/b"});
    server.user = machine();
    server.post(VOLUMES, &volume).await.expect(403);
}

#[tokio::test]
async fn a_machine_cannot_mark_its_volume_as_bound_by_the_controller() {
    check_machine_cannot_add("pv.kubernetes.io/bound-by-controller").await;
}

#[tokio::test]
async fn a_machine_cannot_hand_its_volume_to_another_provisioner() {
    check_machine_cannot_add("pv.kubernetes.io/migrated-to").await;
}

#[tokio::test]
async fn a_machine_cannot_change_the_annotations_of_other_controllers() {
    check_machine_cannot_add("example.com/backup").await;
    let mut server = Server::start().await;
    let mut volume = request_volume(&server, "c", PROVISIONER).await;
    volume["metadata"]["annotations"]["example.com/backup"] = json!("daily");
    server.post(VOLUMES, &volume).await.expect(201);
    server.user = machine();
    let path = format!("{VOLUMES}/{}", volume["metadata"]["name"].as_str().unwrap());
    for value in [json!("never"), Value::Null] {
        let patch = json!({"metadata": {"annotations": {"example.com/backup": value}}});
        let patched = server.patch(&path, "merge-patch", &patch).await.expect(200);
        assert_eq!(patched["metadata"]["annotations"], volume["metadata"]["annotations"]);
    }
}

async fn check_machine_cannot_add(name: &str) {
    let mut server = Server::start().await;
    let mut volume = request_volume(&server, "c", PROVISIONER).await;
    volume["metadata"]["annotations"][name] = json!("yes");
    server.user = machine();
    let created = server.post(VOLUMES, &volume).await.expect(201);
    let path = format!("{VOLUMES}/{}", volume["metadata"]["name"].as_str().unwrap());
    let patched =
        server.patch(&path, "merge-patch", &json!({"metadata": {"annotations": {name: "yes"}}})).await.expect(200);
    assert_eq!(
        [created, patched].map(|volume| volume["metadata"]["annotations"][name].clone()),
        [Value::Null, Value::Null]
    );
}

#[tokio::test]
async fn a_machine_creates_volumes_only_for_unbound_claims_of_its_provisioner() {
    let mut server = Server::start().await;
    let foreign = request_volume(&server, "foreign", "example.com/disks").await;
    let bound = request_volume(&server, "bound", PROVISIONER).await;
    let waiting = request_volume(&server, "waiting", PROVISIONER).await;
    let binding = json!({"spec": {"volumeName": "other"}});
    server.patch(&format!("{CLAIMS}/bound"), "merge-patch", &binding).await.expect(200);
    server.user = machine();
    for (volume, code) in [(&foreign, 403), (&bound, 403), (&waiting, 201)] {
        server.post(VOLUMES, volume).await.expect(code);
    }
    // The provisioner can repeat its request until it sees the binding.
    let binding = json!({"spec": {"volumeName": waiting["metadata"]["name"]}});
    server.patch(&format!("{CLAIMS}/waiting"), "merge-patch", &binding).await.expect(200);
    server.post(VOLUMES, &waiting).await.expect(409);
}

#[tokio::test]
async fn a_machine_reads_only_the_claims_and_volumes_of_its_node() {
    let mut server = Server::start().await;
    let mut volume = request_volume(&server, "own", PROVISIONER).await;
    volume["metadata"]["name"] = json!("own");
    server.post(VOLUMES, &volume).await.expect(201);
    volume["metadata"] = json!({"name": "foreign"});
    server.post(VOLUMES, &volume).await.expect(201);
    server.post(CLAIMS, &claim("foreign", "own")).await.expect(201);
    for (user, visible) in [("raftsman:machine:x", &["own"][..]), ("raftsman:machine:y", &[]), ("jane", &[])] {
        server.user = Arc::new(UserInfo::new(user, ["raftsman:machines"]));
        for path in [CLAIMS, VOLUMES] {
            let list = server.get(path).await.expect(200);
            let names = list["items"].as_array().unwrap().iter().map(api_machinery::meta::name);
            assert_eq!(Vec::from_iter(names), visible, "{user} {path}");
            for name in ["own", "foreign"] {
                server.get(&format!("{path}/{name}")).await.expect(if visible.contains(&name) { 200 } else { 403 });
            }
        }
    }
}

#[tokio::test]
async fn a_machine_watches_a_claim_only_while_its_node_is_selected() {
    let mut server = Server::start().await;
    server.post(CLAIMS, &claim("foreign", "x")).await.expect(201);
    server.post(CLAIMS, &claim("moved", "x")).await.expect(201);
    let administrator = std::mem::replace(&mut server.user, machine());
    let mut events = Events::open(&server, &format!("{CLAIMS}?watch=1"), "application/json").await;
    server.user = administrator;
    for (node, wanted) in [("x", "ADDED"), ("y", "DELETED")] {
        let patch = json!({"metadata": {"annotations": {"volume.kubernetes.io/selected-node": node}}});
        server.patch(&format!("{CLAIMS}/moved"), "merge-patch", &patch).await.expect(200);
        let event = events.next().await.unwrap();
        assert_eq!([&event["type"], &event["object"]["metadata"]["name"]], [wanted, "moved"]);
    }
}
