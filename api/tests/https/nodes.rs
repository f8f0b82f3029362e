//! The permissions of a kubelet certificate, which limit what a compromised node can do.

use super::client::{Connection, Reply};
use super::{Method, Server, Value, json, server};

const DEFAULT: &str = "/api/v1/namespaces/default";
const LEASES: &str = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases";

/// Two nodes with a pod each, a connection of the administrator and one of the kubelet of the first node.
struct Cluster {
    _server: Server,
    admin: Connection,
    kubelet: Connection,
    /// The pod of the first node.
    own: Value,
    /// The pod of the second node.
    foreign: Value,
}

fn container() -> Value {
    json!([{"name": "c", "image": "i"}])
}

fn node(name: &str) -> Value {
    json!({"metadata": {"name": name, "labels": {"kubernetes.io/hostname": name}}})
}

async fn write(connection: &mut Connection, method: &str, path: &str, body: &Value) -> Reply {
    let kind = match (method, body) {
        ("PATCH", Value::Array(_)) => "application/json-patch+json",
        ("PATCH", _) => "application/merge-patch+json",
        _ => "application/json",
    };
    let method = Method::from_bytes(method.as_bytes()).expect("a method");
    connection.ask(method, path, &[("content-type", kind)], body.to_string().into_bytes()).await
}

impl Cluster {
    async fn start() -> Self {
        let server = server().await;
        let mut admin = server.admin().await;
        let identity = server.ca.client("system:node:n1", "system:nodes");
        let mut kubelet = server.dial(Some(&identity)).connect(server.address).await;
        for name in ["default", "admin"] {
            let account = json!({"metadata": { "name": name }});
            assert_eq!(admin.post(&format!("{DEFAULT}/serviceaccounts"), account).await.code, 201);
        }
        for name in ["own", "foreign"] {
            let secret = json!({"metadata": {"name": name}, "stringData": {"key": "value"}});
            assert_eq!(admin.post(&format!("{DEFAULT}/secrets"), secret).await.code, 201);
        }
        let registered = kubelet.post("/api/v1/nodes", node("n1")).await;
        assert_eq!(registered.code, 201, "{}", registered.text);
        assert_eq!(admin.post("/api/v1/nodes", node("n2")).await.code, 201);
        let own = pod(&mut admin, "own", "n1", "default").await;
        let foreign = pod(&mut admin, "foreign", "n2", "admin").await;
        Self { _server: server, admin, kubelet, own, foreign }
    }

    /// Sends a write as the kubelet. Returns the status code, and the message of an error.
    async fn attack(&mut self, method: &str, path: &str, body: &Value) -> (u16, String) {
        let reply = write(&mut self.kubelet, method, path, body).await;
        let message = if reply.code >= 400 { reply.json()["message"].as_str().map(str::to_owned) } else { None };
        (reply.code, message.unwrap_or_default())
    }
}

/// Creates a pod that uses the Secret with the same name.
async fn pod(admin: &mut Connection, name: &str, node: &str, account: &str) -> Value {
    let volume = json!({"name": "v", "secret": {"secretName": name}});
    let pod = json!({"metadata": {"name": name, "labels": {"app": name}}, "spec": {"nodeName": node,
        "serviceAccountName": account, "containers": container(), "volumes": [volume]}});
    let created = admin.post(&format!("{DEFAULT}/pods"), pod).await;
    assert_eq!(created.code, 201, "{}", created.text);
    created.json()
}

fn token_request(pod: &Value, audiences: &[&str]) -> Value {
    let bound =
        json!({"apiVersion": "v1", "kind": "Pod", "name": pod["metadata"]["name"], "uid": pod["metadata"]["uid"]});
    json!({"spec": {"audiences": audiences, "boundObjectRef": bound}})
}

// proves: SE-11, EX-24
#[tokio::test]
async fn a_kubelet_may_send_the_requests_that_it_needs() {
    let mut cluster = Cluster::start().await;
    let kubelet = &mut cluster.kubelet;
    for path in [
        "/api/v1/nodes/n1",
        "/api/v1/nodes?fieldSelector=metadata.name%3Dn1",
        "/api/v1/pods?fieldSelector=spec.nodeName%3Dn1",
        "/api/v1/services",
        "/api/v1/namespaces/default/pods/own",
        "/api/v1/namespaces/default/secrets/own",
        "/api/v1/namespaces/default/secrets?fieldSelector=metadata.name%3Down",
        "/api/v1/namespaces/default/configmaps/kube-root-ca.crt",
    ] {
        let reply = kubelet.get(path).await;
        // The ConfigMap of the pod's token volume does not exist, because no controller runs.
        assert_eq!(reply.code, if path.ends_with(".crt") { 404 } else { 200 }, "{path}: {}", reply.text);
    }
    let (status, metadata) = (json!({"status": {"phase": "Running"}}), json!({"metadata": {"labels": {"zone": "a"}}}));
    let lease = json!({"metadata": {"name": "n1"}, "spec": {"holderIdentity": "n1"}});
    let event = json!({"metadata": {"name": "e"}, "involvedObject": {"kind": "Pod", "name": "own", "namespace": "default"},
        "reason": "Started"});
    for (method, path, body, code) in [
        ("PATCH", "/api/v1/nodes/n1/status".to_owned(), json!({"status": {"phase": "Running"}}), 200),
        ("PATCH", "/api/v1/nodes/n1".to_owned(), metadata, 200),
        ("POST", LEASES.to_owned(), lease, 201),
        ("PATCH", format!("{LEASES}/n1"), json!({"spec": {"leaseDurationSeconds": 40}}), 200),
        ("PATCH", format!("{DEFAULT}/pods/own/status"), status, 200),
        ("POST", format!("{DEFAULT}/events"), event, 201),
        ("POST", format!("{DEFAULT}/serviceaccounts/default/token"), token_request(&cluster.own, &[]), 201),
        ("DELETE", format!("{DEFAULT}/pods/own"), json!({"gracePeriodSeconds": 0}), 200),
    ] {
        let reply = write(kubelet, method, &path, &body).await;
        assert_eq!(reply.code, code, "{method} {path}: {}", reply.text);
    }
}

// proves: SE-11
#[tokio::test]
async fn a_kubelet_cannot_read_objects_of_other_nodes() {
    let mut cluster = Cluster::start().await;
    for (path, why) in [
        ("/api/v1/secrets", "can only read namespaced object of this type"),
        ("/api/v1/namespaces/default/secrets", "No Object name found"),
        ("/api/v1/namespaces/default/secrets/foreign", "no relationship found between node 'n1' and this object"),
        ("/api/v1/namespaces/default/secrets?fieldSelector=metadata.name%3Dforeign", "no relationship found"),
        ("/api/v1/watch/namespaces/default/secrets/foreign", "no relationship found"),
        ("/api/v1/pods", "can only list/watch pods with spec.nodeName field selector"),
        ("/api/v1/pods?fieldSelector=spec.nodeName%3Dn2", "can only list/watch pods with spec.nodeName field selector"),
        (
            "/api/v1/pods?fieldSelector=spec.nodeName!%3Dn1",
            "can only list/watch pods with spec.nodeName field selector",
        ),
        ("/api/v1/watch/pods?fieldSelector=spec.nodeName%3Dn1&timeoutSeconds=1", "can only list/watch pods"),
        ("/api/v1/namespaces/default/pods/foreign", "no relationship found"),
        ("/api/v1/nodes", "node 'n1' cannot read all nodes, only its own Node object"),
        ("/api/v1/nodes/n2", "node 'n1' cannot read 'n2', only its own Node object"),
    ] {
        let reply = cluster.kubelet.get(path).await;
        assert_eq!(reply.code, 403, "{path}: {}", reply.text);
        let message = reply.json()["message"].as_str().unwrap_or_default().to_owned();
        assert!(message.contains(&format!(": node: {why}")), "{path}: {message}");
    }
    // The selector must not give access to the pod that the path names.
    let path = "/api/v1/watch/namespaces/default/pods/foreign?fieldSelector=spec.nodeName%3Dn1&timeoutSeconds=1";
    let seen = cluster.kubelet.get(path).await;
    assert!(!seen.text.contains("containers"), "{}", seen.text);
}

// proves: EX-24
#[tokio::test]
async fn a_kubelet_cannot_write_objects_of_other_nodes() {
    let mut cluster = Cluster::start().await;
    let patch = json!({"metadata": {"labels": {"a": "b"}}});
    let status = json!({"status": {"phase": "Failed"}});
    let eviction = json!({"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": "foreign"}});
    // The response must not reveal the outcome of the test operation.
    let test = |account: &str| json!([{"op": "test", "path": "/spec/serviceAccountName", "value": account}]);
    let wrong_uid = json!({"preconditions": {"uid": "x"}});
    let lease = |name: &str| json!({ "metadata": { "name": name } });
    let not_n2 = "node \"n1\" is not allowed to modify node \"n2\"";
    let own_status = "node \"n1\" can only update pod status for pods with spec.nodeName set to itself";
    let own_delete = "node \"n1\" can only delete pods with spec.nodeName set to itself";
    let own_lease = "can only access node lease with the same name as the requesting node";
    let pod = format!("{DEFAULT}/pods/foreign");
    for (method, path, body, why) in [
        ("PATCH", "/api/v1/nodes/n2".to_owned(), patch.clone(), not_n2),
        ("PATCH", "/api/v1/nodes/n2/status".to_owned(), status.clone(), not_n2),
        ("PUT", "/api/v1/nodes/n2".to_owned(), node("n2"), not_n2),
        ("POST", "/api/v1/nodes".to_owned(), node("n3"), "node \"n1\" is not allowed to modify node \"n3\""),
        (
            "POST",
            "/api/v1/nodes".to_owned(),
            json!({"metadata": {"generateName": "n1"}}),
            "is not allowed to modify node",
        ),
        ("DELETE", "/api/v1/nodes/n1".to_owned(), json!({}), "cannot delete resource \"nodes\""),
        ("PATCH", format!("{pod}/status"), status, own_status),
        ("PATCH", format!("{pod}/status"), test("admin"), own_status),
        ("PATCH", format!("{pod}/status"), test("other"), own_status),
        ("PATCH", pod.clone(), patch, "cannot patch resource \"pods\""),
        ("DELETE", pod.clone(), json!({}), own_delete),
        ("DELETE", pod.clone(), wrong_uid, own_delete),
        ("DELETE", format!("{pod}?dryRun=All"), json!({}), own_delete),
        ("POST", format!("{pod}/eviction"), eviction, "node n1 can only evict pods with spec.nodeName set to itself"),
        ("DELETE", format!("{DEFAULT}/pods?fieldSelector=spec.nodeName%3Dn1"), json!({}), "cannot deletecollection"),
        ("POST", LEASES.to_owned(), lease("n2"), own_lease),
        ("POST", LEASES.to_owned(), json!({"metadata": {"generateName": "n1"}}), own_lease),
        ("PUT", format!("{LEASES}/n2"), lease("n2"), own_lease),
        ("PUT", format!("{DEFAULT}/secrets/own"), json!({"metadata": {"name": "own"}}), "can only read resources"),
    ] {
        let (code, message) = cluster.attack(method, &path, &body).await;
        assert_eq!(code, 403, "{method} {path}: {message}");
        assert!(message.contains(why), "{method} {path}: {message}");
    }
    let still = cluster.admin.get(&pod).await.json();
    assert_eq!(still, cluster.foreign);
}

// proves: EX-24
#[tokio::test]
async fn a_kubelet_cannot_change_taints_owners_or_restricted_labels_of_its_node() {
    let mut cluster = Cluster::start().await;
    let restricted = json!({"metadata": {"labels": {"node-restriction.kubernetes.io/fips": "true"}}});
    let role = json!({"metadata": {"labels": {"node-role.kubernetes.io/control-plane": ""}}});
    let owner = json!({"apiVersion": "v1", "kind": "Pod", "name": "x", "uid": "x"});
    let owned = json!({"metadata": {"ownerReferences": [owner]}});
    let clean = json!({"spec": {"taints": null}});
    for path in ["/api/v1/nodes/n1", "/api/v1/nodes/n1/status"] {
        for (body, why) in [
            (&restricted, "is not allowed to modify labels: node-restriction.kubernetes.io/fips"),
            (&role, "is not allowed to modify labels: node-role.kubernetes.io/control-plane"),
            (&owned, "node \"n1\" is not allowed to modify ownerReferences"),
            (&clean, "node \"n1\" is not allowed to modify taints"),
        ] {
            let want = (403, format!("nodes \"n1\" is forbidden: {why}"));
            assert_eq!(cluster.attack("PATCH", path, body).await, want, "{path}");
        }
    }
    assert_eq!(write(&mut cluster.admin, "DELETE", "/api/v1/nodes/n1", &json!({})).await.code, 200);
    let mut node = node("n1");
    node["metadata"]["ownerReferences"] = json!([owner]);
    let message = "nodes \"n1\" is forbidden: node \"n1\" is not allowed to set ownerReferences".to_owned();
    assert_eq!(cluster.attack("POST", "/api/v1/nodes", &node).await, (403, message));
    node["metadata"]["ownerReferences"] = Value::Null;
    node["metadata"]["labels"]["k8s.io/a"] = json!("b");
    let message =
        "nodes \"n1\" is forbidden: node \"n1\" is not allowed to set the following labels: k8s.io/a".to_owned();
    assert_eq!(cluster.attack("POST", "/api/v1/nodes", &node).await, (403, message));
    let labels = json!({"metadata": {"labels": {"app": "other"}}});
    let (code, message) = cluster.attack("PATCH", &format!("{DEFAULT}/pods/own/status"), &labels).await;
    assert_eq!(
        (code, message.contains("node \"n1\" cannot update labels through pod status")),
        (403, true),
        "{message}"
    );
}

// proves: EX-24
#[tokio::test]
async fn a_kubelet_can_create_only_mirror_pods_without_references() {
    let mut cluster = Cluster::start().await;
    let uid = cluster.admin.get("/api/v1/nodes/n1").await.json()["metadata"]["uid"].clone();
    let owner = json!({"apiVersion": "v1", "kind": "Node", "name": "n1", "uid": uid, "controller": true});
    let mirror = json!({"metadata": {"name": "static", "annotations": {"kubernetes.io/config.mirror": "hash"},
        "ownerReferences": [owner]}, "spec": {"nodeName": "n1", "containers": container()}});
    let with = |path: &str, value: Value| {
        let mut pod = mirror.clone();
        *pod.pointer_mut(path).expect("a field") = value;
        pod
    };
    let volume = |source: Value| {
        let mut volume = json!({"name": "v"});
        volume.as_object_mut().expect("a map").extend(source.as_object().expect("a map").clone());
        json!({"nodeName": "n1", "containers": container(), "volumes": [volume]})
    };
    let account = json!({"nodeName": "n1", "containers": container(), "serviceAccount": "admin"});
    let secret = volume(json!({"secret": {"secretName": "foreign"}}));
    let map = volume(json!({"configMap": {"name": "m"}}));
    let claim = volume(json!({"persistentVolumeClaim": {"claimName": "c"}}));
    for (pod, why) in [
        (with("/metadata/annotations", json!({})), "node \"n1\" can only create mirror pods"),
        (with("/spec/nodeName", json!("n2")), "node \"n1\" can only create pods with spec.nodeName set to itself"),
        (with("/spec/nodeName", Value::Null), "node \"n1\" can only create pods with spec.nodeName set to itself"),
        (with("/metadata/ownerReferences", json!([])), "with an owner reference set to itself"),
        (with("/metadata/ownerReferences/0/name", json!("n2")), "with an owner reference set to itself"),
        (with("/metadata/ownerReferences/0/controller", json!(false)), "with a controller owner reference"),
        (with("/metadata/ownerReferences/0/uid", json!("x")), "node n1 UID mismatch: expected x got "),
        (with("/spec", account), "a mirror pod may not reference service accounts"),
        (with("/spec", secret), "a mirror pod may not reference secrets"),
        (with("/spec", map), "node \"n1\" can not create pods that reference configmaps"),
        (with("/spec", claim), "node \"n1\" can not create pods that reference persistentvolumeclaims"),
    ] {
        let (code, message) = cluster.attack("POST", &format!("{DEFAULT}/pods"), &pod).await;
        assert_eq!(code, 403, "{pod}: {message}");
        assert!(message.contains(why), "{message}");
    }
    assert_eq!(cluster.attack("POST", &format!("{DEFAULT}/pods"), &mirror).await, (201, String::new()));
}

/// The pod `own` is no mirror pod, so it does not count.
#[tokio::test]
async fn the_number_of_mirror_pods_of_a_node_is_limited() {
    let mut cluster = Cluster::start().await;
    let uid = cluster.admin.get("/api/v1/nodes/n1").await.json()["metadata"]["uid"].clone();
    let owner = json!({"apiVersion": "v1", "kind": "Node", "name": "n1", "uid": uid, "controller": true});
    let mirror = json!({"metadata": {"generateName": "static-", "annotations": {"kubernetes.io/config.mirror": "hash"},
        "ownerReferences": [owner]}, "spec": {"nodeName": "n1", "containers": container()}});
    let pods = format!("{DEFAULT}/pods");
    for _ in 0..500 {
        assert_eq!(cluster.attack("POST", &pods, &mirror).await, (201, String::new()));
    }
    let (code, message) = cluster.attack("POST", &pods, &mirror).await;
    assert_eq!(code, 403, "{message}");
    assert!(message.ends_with("node \"n1\" can not have more than 500 mirror pods"), "{message}");
}

/// Every user who may create pods can create mirror pods for any node. With a finalizer, the node cannot remove them.
#[tokio::test]
async fn forged_mirror_pods_do_not_block_those_of_another_namespace() {
    let mut cluster = Cluster::start().await;
    let uid = cluster.admin.get("/api/v1/nodes/n1").await.json()["metadata"]["uid"].clone();
    let owner = json!({"apiVersion": "v1", "kind": "Node", "name": "n1", "uid": uid, "controller": true});
    let mirror = json!({"metadata": {"generateName": "static-", "annotations": {"kubernetes.io/config.mirror": "hash"},
        "ownerReferences": [owner]}, "spec": {"nodeName": "n1", "containers": container()}});
    for _ in 0..500 {
        assert_eq!(cluster.admin.post(&format!("{DEFAULT}/pods"), mirror.clone()).await.code, 201);
    }
    let pods = "/api/v1/namespaces/kube-system/pods";
    for _ in 0..20 {
        assert_eq!(cluster.attack("POST", pods, &mirror).await, (201, String::new()));
    }
    assert_eq!(cluster.attack("POST", pods, &mirror).await.0, 403);
}

// proves: EX-24
#[tokio::test]
async fn a_kubelet_gets_tokens_only_for_its_own_pods_and_their_audiences() {
    let mut cluster = Cluster::start().await;
    let (own, foreign) = (cluster.own.clone(), cluster.foreign.clone());
    let token = |account: &str| format!("{DEFAULT}/serviceaccounts/{account}/token");
    let mut old = own.clone();
    old["metadata"]["uid"] = json!("x");
    let mut nameless = own.clone();
    nameless["metadata"]["uid"] = json!("");
    let to_node = json!({"spec": {"boundObjectRef": {"apiVersion": "v1", "kind": "Node", "name": "n1", "uid": "x"}}});
    for (account, request, why) in [
        ("admin", token_request(&own, &[]), "no relationship found between node 'n1' and this object"),
        ("admin", token_request(&foreign, &[]), "no relationship found between node 'n1' and this object"),
        ("default", json!({"spec": {}}), "node requested token not bound to a pod"),
        ("default", to_node, "node requested token not bound to a pod"),
        ("default", token_request(&nameless, &[]), "node requested token with a pod binding without a uid"),
        ("default", token_request(&old, &[]), "the UID in the bound object reference (x) does not match the UID"),
        ("default", token_request(&foreign, &[]), "node requested token bound to a pod scheduled on a different node"),
        ("default", token_request(&own, &["vault"]), "audience \"vault\" not found in pod spec volume"),
        ("default", token_request(&own, &["", "vault"]), "node may only request 0 or 1 audiences"),
    ] {
        let (code, message) = cluster.attack("POST", &token(account), &request).await;
        assert_eq!(code, 403, "{account} {request}: {message}");
        assert!(message.contains(why), "{message}");
    }
    assert_eq!(cluster.attack("POST", &token("default"), &token_request(&own, &[])).await.0, 201);
}

// proves: EX-24
#[tokio::test]
async fn a_kubelet_gets_tokens_for_the_csi_drivers_of_a_pod() {
    let mut cluster = Cluster::start().await;
    let admin = &mut cluster.admin;
    for name in ["inline", "claimed", "unused"] {
        let driver = json!({"metadata": {"name": name}, "spec": {"tokenRequests": [{"audience": name}]}});
        assert_eq!(admin.post("/apis/storage.k8s.io/v1/csidrivers", driver).await.code, 201);
    }
    let volume = json!({"metadata": {"name": "v"}, "spec": {"accessModes": ["ReadWriteOnce"],
        "capacity": {"storage": "1"}, "csi": {"driver": "claimed", "volumeHandle": "h"}}});
    assert_eq!(admin.post("/api/v1/persistentvolumes", volume).await.code, 201);
    let claim = json!({"metadata": {"name": "c"}, "spec": {"accessModes": ["ReadWriteOnce"],
        "resources": {"requests": {"storage": "1"}}, "volumeName": "v"}});
    assert_eq!(admin.post(&format!("{DEFAULT}/persistentvolumeclaims"), claim).await.code, 201);
    let volumes =
        json!([{"name": "a", "csi": {"driver": "inline"}}, {"name": "b", "persistentVolumeClaim": {"claimName": "c"}}]);
    let pod =
        json!({"metadata": {"name": "p"}, "spec": {"nodeName": "n1", "containers": container(), "volumes": volumes}});
    let pod = admin.post(&format!("{DEFAULT}/pods"), pod).await.json();

    let (path, plain) = (format!("{DEFAULT}/serviceaccounts/default/token"), cluster.own.clone());
    for (pod, audience, want) in
        [(&pod, "inline", 201), (&pod, "claimed", 201), (&pod, "unused", 403), (&plain, "inline", 403)]
    {
        let (code, message) = cluster.attack("POST", &path, &token_request(pod, &[audience])).await;
        assert_eq!(code, want, "{audience}: {message}");
    }
}

// proves: SE-09, SE-11
#[tokio::test]
async fn impersonated_requests_and_access_reviews_get_the_same_decisions_as_the_kubelet() {
    let mut cluster = Cluster::start().await;
    let headers = [("impersonate-user", "system:node:n1"), ("impersonate-group", "system:nodes")];
    for (name, code) in [("own", 200), ("foreign", 403)] {
        let path = format!("{DEFAULT}/secrets/{name}");
        assert_eq!(cluster.admin.ask(Method::GET, &path, &headers, Vec::new()).await.code, code, "{name}");
        let on = json!({"verb": "get", "resource": "secrets", "namespace": "default", "name": name});
        let path = "/apis/authorization.k8s.io/v1/subjectaccessreviews";
        let spec = json!({"user": "system:node:n1", "groups": ["system:nodes"], "resourceAttributes": on});
        let review = cluster.admin.post(path, json!({ "spec": spec })).await.json();
        assert_eq!(review["status"]["allowed"], code == 200, "{name}");
    }
    let path = "/apis/rbac.authorization.k8s.io/v1/clusterrolebindings/system:node";
    assert_eq!(cluster.admin.get(path).await.json().get("subjects"), None, "the role has no subjects");
}
