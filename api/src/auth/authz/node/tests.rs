use super::*;
use crate::auth::UserInfo;
use crate::auth::authz::tests::asked;
use crate::auth::authz::{Authorizer, review};
use crate::auth::user::{MASTERS, NODES};
use crate::bootstrap::node_rules;
use crate::registry::Strategy;
use crate::resources::core::pod::Pod;
use api_storage::{Change, ContinueKey, NewObject, Preconditions, Resource, ResourceStore, Stored};
use futures::FutureExt;
use serde_json::{Value, json};
use std::convert::Infallible;
use std::sync::Arc;
use store_client::MemoryStore;

/// Pods in a store, and an authorizer that watches them.
struct Cluster {
    storage: Storage,
    pods: ResourceStore,
    authorizer: Authorizer,
}

impl Cluster {
    fn start() -> Self {
        let storage = Storage::new(Arc::new(MemoryStore::new()), ContinueKey::new(b"test"));
        let authorizer = Authorizer::default().with_nodes(NodeAuthorizer::new(&storage, node_rules()));
        let pods = Resource::new("", "v1", "pods", "Pod", true).indexed(Pod.indexed_fields());
        Self { pods: storage.resource(pods), storage, authorizer }
    }

    async fn create(&self, name: &str, node: &str, mut spec: Value) {
        spec["nodeName"] = node.into();
        let uid = uuid::Uuid::new_v4().to_string();
        let pod = json!({"metadata": {"name": name, "namespace": "a", "uid": uid}, "spec": spec});
        self.write(&pod).await;
    }

    async fn write(&self, pod: &Value) {
        let name = pod["metadata"]["name"].as_str().expect("a name");
        let new = NewObject { value: pod, fields: Pod.fields(pod) };
        self.pods.create(Some("a"), name, new, None).await.expect("created");
    }

    async fn delete(&self, name: &str) {
        self.pods.delete(Some("a"), name, &Preconditions::default()).await.expect("deleted");
    }

    /// The decision about a request of a node: `ok`, or the reason.
    async fn ask(&self, node: &str, verb: &str, what: &str) -> String {
        let (what, selector) = what.split_once('?').unwrap_or((what, ""));
        let user = kubelet(node);
        let attributes = Attributes { field_selector: selector, ..asked(&user, verb, what) };
        let decision = self.authorizer.decide(&attributes).await;
        assert_eq!(self.authorizer.allows(&attributes), decision.allowed, "{verb} {what}");
        if decision.allowed { "ok".to_owned() } else { decision.reason }
    }
}

fn kubelet(node: &str) -> UserInfo {
    UserInfo::new(format!("system:node:{node}"), [NODES])
}

const UNRELATED: &str = "node: no relationship found between node 'n1' and this object";

// proves: SE-11
#[tokio::test]
async fn a_node_may_read_its_own_objects_and_those_that_its_pods_refer_to() {
    let cluster = Cluster::start();
    let spec = json!({"serviceAccountName": "bot", "imagePullSecrets": [{"name": "pull"}], "volumes": [
        {"name": "c", "configMap": {"name": "map"}}, {"name": "d", "persistentVolumeClaim": {"claimName": "claim"}}]});
    cluster.create("p1", "n1", spec).await;
    cluster.create("p2", "n2", json!({"imagePullSecrets": [{"name": "other"}], "serviceAccountName": "admin"})).await;
    cluster.create("waiting", "", json!({"imagePullSecrets": [{"name": "unbound"}]})).await;
    let single = "node: can only get individual resources of this type";
    let leases = "node: can only access leases in the \"kube-node-lease\" system namespace";
    let own_lease = "node: can only access node lease with the same name as the requesting node";
    let pods = "node: can only list/watch pods with spec.nodeName field selector";
    for (verb, what, want) in [
        ("get", "a@secrets/pull", "ok"),
        ("list", "a@secrets/pull", "ok"),
        ("watch", "a@secrets/pull", "ok"),
        ("get", "a@secrets/other", UNRELATED),
        ("get", "a@secrets/unbound", UNRELATED),
        ("get", "a@secrets/map", UNRELATED),
        ("get", "b@secrets/pull", UNRELATED),
        ("list", "a@secrets", "node: No Object name found"),
        ("list", "secrets/pull", "node: can only read namespaced object of this type"),
        ("update", "a@secrets/pull", "node: can only read resources of this type"),
        ("get", "a@configmaps/map", "ok"),
        ("get", "a@configmaps/pull", UNRELATED),
        ("get", "a@persistentvolumeclaims/claim", "ok"),
        ("patch", "a@persistentvolumeclaims/claim/status", "ok"),
        ("patch", "a@persistentvolumeclaims/other/status", UNRELATED),
        ("delete", "a@persistentvolumeclaims/claim", single),
        ("get", "persistentvolumes/volume", UNRELATED),
        ("get", "a@serviceaccounts/bot", "ok"),
        ("create", "a@serviceaccounts/bot/token", "ok"),
        ("create", "a@serviceaccounts/admin/token", UNRELATED),
        ("create", "a@serviceaccounts/default/token", UNRELATED),
        ("create", "a@serviceaccounts/bot", "node: can only create token subresource of serviceaccount"),
        ("list", "a@serviceaccounts", "node: can only create tokens for individual service accounts"),
        ("get", "a@pods/p1", "ok"),
        ("get", "a@pods/p2", UNRELATED),
        ("get", "a@pods/waiting", UNRELATED),
        ("get", "a@pods/p1/log", ""),
        ("list", "pods?spec.nodeName=n1", "ok"),
        ("watch", "pods?status.phase!=Failed,spec.nodeName==n1", "ok"),
        ("list", "pods?spec.nodeName=n2", pods),
        ("list", "pods?spec.nodeName!=n1", pods),
        ("list", "pods?spec.nodeName=n1,%", pods),
        ("list", "pods", pods),
        ("list", "a@pods/p1", "ok"),
        ("watch", "a@pods/p2", UNRELATED),
        ("create", "a@pods", "ok"),
        ("delete", "a@pods/p2", "ok"),
        ("deletecollection", "a@pods?spec.nodeName=n1", ""),
        ("update", "a@pods/p1", ""),
        ("patch", "a@pods/p1/status", "ok"),
        ("create", "a@pods/p1/eviction", "ok"),
        ("create", "a@pods/p1/binding", ""),
        ("create", "a@pods/p1/exec", ""),
        ("get", "nodes/n1", "ok"),
        ("watch", "nodes/n1", "ok"),
        ("get", "nodes/n2", "node: node 'n1' cannot read 'n2', only its own Node object"),
        ("list", "nodes", "node: node 'n1' cannot read all nodes, only its own Node object"),
        ("create", "nodes", "ok"),
        ("patch", "nodes/n1/status", "ok"),
        ("get", "nodes/n1/proxy", ""),
        ("delete", "nodes/n1", ""),
        ("create", "coordination.k8s.io:kube-node-lease@leases", "ok"),
        ("patch", "coordination.k8s.io:kube-node-lease@leases/n1", "ok"),
        ("patch", "coordination.k8s.io:kube-node-lease@leases/n2", own_lease),
        ("patch", "coordination.k8s.io:kube-system@leases/n1", leases),
        ("get", "storage.k8s.io:csinodes/n1", "ok"),
        (
            "get",
            "storage.k8s.io:csinodes/n2",
            "node: can only access CSINode with the same name as the requesting node",
        ),
        ("create", "events.k8s.io:a@events", "ok"),
        ("list", "services", "ok"),
        ("update", "a@services/s", ""),
        ("create", "authorization.k8s.io:subjectaccessreviews", "ok"),
        ("list", "rbac.authorization.k8s.io:clusterroles", ""),
    ] {
        assert_eq!(cluster.ask("n1", verb, what).await, want, "{verb} {what}");
    }
    assert_eq!(cluster.ask("", "get", "a@secrets/pull").await, "node: unknown node for user \"system:node:\"");
}

#[tokio::test]
async fn a_node_may_read_the_resource_claims_of_its_pods_and_delete_its_slices() {
    let cluster = Cluster::start();
    let claims = json!([{"name": "x", "resourceClaimName": "named"}, {"name": "y", "resourceClaimTemplateName": "t"}]);
    let status = json!({
        "resourceClaimStatuses": [{"name": "y", "resourceClaimName": "generated"}],
        "extendedResourceClaimStatus": {"resourceClaimName": "extended"},
    });
    let metadata = json!({"name": "p", "namespace": "a", "uid": uuid::Uuid::new_v4().to_string()});
    let spec = json!({"nodeName": "n1", "resourceClaims": claims});
    cluster.write(&json!({"metadata": metadata, "spec": spec, "status": status})).await;
    cluster.create("other", "n2", json!({"resourceClaims": [{"name": "x", "resourceClaimName": "other"}]})).await;
    let single = "node: can only get individual resources of this type";
    let slices = "node: can only list/watch/deletecollection resourceslices with nodeName field selector";
    for (verb, what, want) in [
        ("get", "a@resourceclaims/named", "ok"),
        ("get", "a@resourceclaims/generated", "ok"),
        ("get", "a@resourceclaims/extended", "ok"),
        ("get", "a@resourceclaims/other", UNRELATED),
        ("get", "b@resourceclaims/named", UNRELATED),
        ("update", "a@resourceclaims/named", single),
        ("deletecollection", "resourceslices?spec.nodeName=n1,spec.driver=d", "ok"),
        ("deletecollection", "resourceslices?spec.nodeName=n2", slices),
        ("deletecollection", "resourceslices", slices),
        ("delete", "resourceslices/s", single),
    ] {
        assert_eq!(cluster.ask("n1", verb, &format!("resource.k8s.io:{what}")).await, want, "{verb} {what}");
    }
}

#[tokio::test]
async fn a_node_needs_both_the_group_and_the_name_prefix_of_nodes() {
    let cluster = Cluster::start();
    cluster.create("p", "n1", json!({"imagePullSecrets": [{"name": "pull"}]})).await;
    for user in [UserInfo::new("system:node:n1", ["dev"]), UserInfo::new("n1", [NODES]), UserInfo::new("x", [NODES])] {
        let decision = cluster.authorizer.decide(&asked(&user, "get", "a@secrets/pull")).await;
        assert_eq!((decision.allowed, decision.reason.as_str()), (false, ""), "{}", user.name);
    }
}

// proves: SE-11
#[tokio::test]
async fn a_node_may_read_the_secrets_of_a_new_pod_immediately_and_not_after_its_deletion() {
    let cluster = Cluster::start();
    for round in 0..50 {
        let secret = format!("s{round}");
        let what = format!("a@secrets/{secret}");
        cluster.create("p", "n1", json!({"imagePullSecrets": [{ "name": secret }]})).await;
        assert_eq!(cluster.ask("n1", "get", &what).await, "ok", "round {round}");
        assert_eq!(cluster.ask("n2", "get", &what).await, UNRELATED.replace("n1", "n2"));
        cluster.delete("p").await;
        cluster.pods.catch_up().await.expect("the cache catches up");
        assert_eq!(cluster.ask("n1", "get", &what).await, UNRELATED, "round {round}");
    }
}

// proves: SE-11
#[tokio::test]
async fn an_ephemeral_container_gives_the_node_access_to_the_secrets_that_it_needs() {
    let cluster = Cluster::start();
    cluster.create("p", "n1", json!({})).await;
    assert_eq!(cluster.ask("n1", "get", "a@secrets/s").await, UNRELATED);
    let debug = |_: &Arc<Stored>, mut pod: Value| {
        pod["spec"]["ephemeralContainers"] = json!([{"envFrom": [{"secretRef": {"name": "s"}}]}]);
        Ok::<_, Infallible>(Change::Write { fields: Pod.fields(&pod), value: pod })
    };
    cluster.pods.guaranteed_update(Some("a"), "p", &Preconditions::default(), None, debug).await.expect("changed");
    assert_eq!(cluster.ask("n1", "get", "a@secrets/s").await, "ok");
    assert_eq!(cluster.ask("n1", "get", "a@secrets/t").await, UNRELATED);
}

// proves: SE-11
#[tokio::test]
async fn a_node_may_read_the_volumes_of_its_claims_and_the_secrets_to_mount_them() {
    let cluster = Cluster::start();
    let claimed = |claim: &str| json!({"volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": claim}}]});
    cluster.create("p1", "n1", claimed("one")).await;
    cluster.create("p2", "n2", claimed("two")).await;
    let volumes = cluster.storage.resource(Resource::new("", "v1", "persistentvolumes", "PersistentVolume", false));
    let claims =
        cluster.storage.resource(Resource::new("", "v1", "persistentvolumeclaims", "PersistentVolumeClaim", true));
    for name in ["one", "two"] {
        let secret = |key: &str| json!({"namespace": "storage", "name": format!("{key}-{name}")});
        let csi = json!({"nodeStageSecretRef": secret("node"), "controllerPublishSecretRef": secret("controller")});
        let volume = json!({"metadata": {"name": name, "uid": name},
            "spec": {"claimRef": {"namespace": "a", "name": name}, "csi": csi}});
        let claim = json!({"metadata": {"namespace": "a", "name": name, "uid": name}, "spec": {"volumeName": name}});
        let new = |value| NewObject { value, fields: Default::default() };
        volumes.create(None, name, new(&volume), None).await.expect("created");
        claims.create(Some("a"), name, new(&claim), None).await.expect("created");
    }
    // In the last round the node has more claims than the cluster has volumes.
    for missing in ["x", "y"] {
        cluster.create(missing, "n1", claimed(missing)).await;
        for (what, want) in [
            ("storage@secrets/node-two", UNRELATED),
            ("persistentvolumes/one", "ok"),
            ("persistentvolumes/two", UNRELATED),
            ("storage@secrets/node-one", "ok"),
            ("storage@secrets/controller-one", UNRELATED),
            ("a@secrets/node-one", UNRELATED),
            ("a@secrets/one", UNRELATED),
        ] {
            assert_eq!(cluster.ask("n1", "get", what).await, want, "{what}");
        }
    }
}

// proves: SE-11
#[tokio::test]
async fn a_node_may_read_the_attachments_of_its_volumes() {
    let cluster = Cluster::start();
    let resource = Resource::new("storage.k8s.io", "v1", "volumeattachments", "VolumeAttachment", false);
    let attachment = json!({"metadata": {"name": "va", "uid": "1"}, "spec": {"nodeName": "n1"}});
    let new = NewObject { value: &attachment, fields: Default::default() };
    cluster.storage.resource(resource).create(None, "va", new, None).await.expect("created");
    assert_eq!(cluster.ask("n1", "get", "storage.k8s.io:volumeattachments/va").await, "ok");
    assert_eq!(cluster.ask("n1", "get", "storage.k8s.io:volumeattachments/other").await, UNRELATED);
    assert_ne!(cluster.ask("n2", "get", "storage.k8s.io:volumeattachments/va").await, "ok");
}

#[tokio::test]
async fn binding_a_pod_gives_its_node_access_to_the_secrets_of_the_pod() {
    let cluster = Cluster::start();
    cluster.create("first", "n1", json!({})).await;
    cluster.create("p", "", json!({"imagePullSecrets": [{"name": "s"}]})).await;
    assert_eq!(cluster.ask("n1", "get", "a@secrets/s").await, UNRELATED);
    let bind = |_: &Arc<Stored>, mut pod: Value| {
        pod["spec"]["nodeName"] = "n1".into();
        Ok::<_, Infallible>(Change::Write { fields: Pod.fields(&pod), value: pod })
    };
    cluster.pods.guaranteed_update(Some("a"), "p", &Preconditions::default(), None, bind).await.expect("bound");
    assert_eq!(cluster.ask("n1", "get", "a@secrets/s").await, "ok");
}

// proves: SE-11
#[tokio::test]
async fn a_mirror_pod_gives_its_node_no_access_to_other_objects() {
    let cluster = Cluster::start();
    let annotations = json!({ MIRROR_ANNOTATION: "hash" });
    let pod = json!({"metadata": {"name": "p", "namespace": "a", "uid": "u", "annotations": annotations},
        "spec": {"nodeName": "n1", "serviceAccountName": "admin", "imagePullSecrets": [{"name": "s"}]}});
    cluster.write(&pod).await;
    assert_eq!(cluster.ask("n1", "get", "a@pods/p").await, "ok");
    assert_eq!(cluster.ask("n1", "get", "a@secrets/s").await, UNRELATED);
    assert_eq!(cluster.ask("n1", "create", "a@serviceaccounts/admin/token").await, UNRELATED);
}

// proves: SE-11, SE-13
#[tokio::test]
async fn access_reviews_of_nodes_agree_with_the_authorization_of_their_requests() {
    let cluster = Cluster::start();
    cluster.create("p", "n1", json!({"imagePullSecrets": [{"name": "s"}]})).await;
    let ask = async |on: Value| {
        let spec = json!({"user": "system:node:n1", "groups": [NODES], "resourceAttributes": on});
        let node = review::subject(&spec);
        review::access(&cluster.authorizer, &node, &node, &spec).await
    };
    let secret = |name: &str| json!({"verb": "get", "resource": "secrets", "namespace": "a", "name": name});
    assert_eq!(ask(secret("s")).await, json!({"allowed": true}));
    assert_eq!(ask(secret("t")).await, json!({"allowed": false, "reason": UNRELATED}));
    let pods = |selector: Value| json!({"verb": "list", "resource": "pods", "fieldSelector": selector});
    let by_node = |operator: &str, node: &str| json!({"requirements": [{"key": "spec.nodeName", "operator": operator, "values": [node]}]});
    for (selector, want) in [
        (json!({"rawSelector": "spec.nodeName=n1"}), true),
        (json!({"rawSelector": "spec.nodeName=n2"}), false),
        (by_node("In", "n1"), true),
        (by_node("NotIn", "n1"), false),
        (by_node("In", "n2"), false),
        (Value::Null, false),
    ] {
        assert_eq!(ask(pods(selector.clone())).await["allowed"], want, "{selector}");
    }
    let rules = review::rules(&cluster.authorizer, &kubelet("n1"), "a");
    let error = "node authorizer does not support user rule resolution";
    assert_eq!((&rules["incomplete"], &rules["evaluationError"]), (&json!(true), &json!(error)));
    assert_eq!(rules["resourceRules"], json!([]));
}

#[tokio::test]
async fn a_node_may_create_and_watch_the_certificate_requests_of_its_pods() {
    let cluster = Cluster::start();
    for (verb, what, is_allowed) in [
        ("create", "a@podcertificaterequests", true),
        ("list", "podcertificaterequests?spec.nodeName=n1", true),
        ("watch", "podcertificaterequests?spec.nodeName=n1", true),
        ("watch", "podcertificaterequests?spec.nodeName=n2", false),
        ("list", "podcertificaterequests", false),
        ("get", "a@podcertificaterequests/r", false),
        ("create", "a@podcertificaterequests/r/status", false),
        ("delete", "a@podcertificaterequests/r", false),
    ] {
        let decision = cluster.ask("n1", verb, &format!("certificates.k8s.io:{what}")).await;
        assert_eq!(decision == "ok", is_allowed, "{verb} {what}: {decision}");
    }
}

#[tokio::test]
async fn decisions_about_a_node_with_many_pods_take_the_turns_of_their_caller() {
    let cluster = Cluster::start();
    for number in 0..=BRIEF_PODS_MAX {
        cluster.create(&format!("p{number}"), "n1", json!({})).await;
    }
    cluster.create("other", "n2", json!({})).await;
    for (node, what) in [("n1", "a@pods/p0"), ("n2", "a@pods/other")] {
        assert_eq!(cluster.ask(node, "get", what).await, "ok");
    }
    let (authorizer, tenant) = (&cluster.authorizer, UserInfo::new("tenant", ["dev"]));
    let (busy, other) = (kubelet("n1"), kubelet("n2"));
    let master = UserInfo::new("system:node:n1", [NODES, MASTERS]);
    let turn = authorizer.slow_turns.take(&tenant, Duration::MAX).await;
    for (user, what, waits) in [
        (&busy, "a@pods/p0", true),
        (&master, "a@pods/p0", true),
        (&busy, "coordination.k8s.io:kube-node-lease@leases/n1", false),
        (&other, "a@pods/other", false),
    ] {
        let attributes = Attributes { caller: &tenant, ..asked(user, "get", what) };
        assert_eq!(authorizer.decide(&attributes).now_or_never().is_none(), waits, "{user:?} {what}");
    }
    assert_eq!(cluster.ask("n1", "get", "a@secrets/x").await, UNRELATED, "the kubelet has its own turns");

    let attributes = Attributes { caller: &tenant, ..asked(&busy, "get", "a@secrets/x") };
    let denial = Denial { reason: UNRELATED.into(), is_unrelated: true };
    let mut recheck = Box::pin(authorizer.recheck(denial, &attributes));
    tokio::time::pause();
    assert!(
        tokio::time::timeout(Duration::from_secs(10), &mut recheck).await.is_err(),
        "after the cache has caught up"
    );
    drop(turn);
    assert!(recheck.await.unwrap().is_err());
}

#[tokio::test]
async fn a_node_loses_access_to_a_resource_claim_that_is_removed_from_the_status_of_its_pod() {
    let cluster = Cluster::start();
    cluster.create("p", "n1", json!({"resourceClaims": [{"name": "x", "resourceClaimName": "named"}]})).await;
    let generated = json!({"resourceClaimStatuses": [{"name": "y", "resourceClaimName": "generated"}]});
    for (status, want) in [(generated, "ok"), (json!({}), UNRELATED)] {
        let set = |_: &Arc<Stored>, mut pod: Value| {
            pod["status"] = status.clone();
            Ok::<_, Infallible>(Change::Write { fields: Pod.fields(&pod), value: pod })
        };
        cluster.pods.guaranteed_update(Some("a"), "p", &Preconditions::default(), None, set).await.expect("changed");
        cluster.pods.catch_up().await.expect("the cache catches up");
        assert_eq!(cluster.ask("n1", "get", "resource.k8s.io:a@resourceclaims/named").await, "ok");
        assert_eq!(cluster.ask("n1", "get", "resource.k8s.io:a@resourceclaims/generated").await, want);
    }
}

#[tokio::test]
async fn a_node_may_get_only_its_own_certificate_requests() {
    let cluster = Cluster::start();
    let resource = Resource::new("certificates.k8s.io", "v1", "podcertificaterequests", "PodCertificateRequest", true);
    let requests = cluster.storage.resource(resource);
    for (name, node) in [("own", "n1"), ("other", "n2")] {
        let value = json!({"metadata": {"name": name, "namespace": "a", "uid": name}, "spec": {"nodeName": node}});
        let fields = crate::resources::certificates::pod_request::PodCertificateRequest.fields(&value);
        requests.create(Some("a"), name, NewObject { value: &value, fields }, None).await.expect("created");
    }
    for (namespace, name, want) in [("a", "own", "ok"), ("a", "other", UNRELATED), ("b", "own", UNRELATED)] {
        let what = format!("certificates.k8s.io:{namespace}@podcertificaterequests/{name}");
        assert_eq!(cluster.ask("n1", "get", &what).await, want, "{what}");
    }
}

#[tokio::test]
async fn a_cached_pod_does_not_let_its_node_get_a_pod_that_was_found_on_another_node() {
    let cluster = Cluster::start();
    cluster.create("db-3", "n1", json!({})).await;
    let node = UserInfo::new("system:node:n1", ["system:nodes"]);
    let get = Attributes::on_object(&node, "get", "", "pods", "db-3").in_namespace("a");
    assert!(cluster.authorizer.decide(&get).await.allowed);
    assert!(!cluster.authorizer.decide(&Attributes { is_foreign_pod: true, ..get }).await.allowed);
}

#[tokio::test]
async fn a_mirror_pod_does_not_let_its_node_watch_other_pods_of_that_name() {
    let cluster = Cluster::start();
    let metadata = json!({"name": "db-3", "namespace": "a", "uid": "1", "annotations": {MIRROR_ANNOTATION: "1"}});
    cluster.write(&json!({"metadata": metadata, "spec": {"nodeName": "n1"}})).await;
    assert_eq!(cluster.ask("n1", "get", "a@pods/db-3").await, "ok");
    for verb in ["list", "watch"] {
        assert_eq!(cluster.ask("n1", verb, "a@pods/db-3").await, UNRELATED);
        assert_eq!(cluster.ask("n1", verb, "a@pods/db-3?spec.nodeName=n1").await, "ok");
    }
}
