//! Tests of the StatefulSet controller against an in-memory server, with informers that the tests update.

use super::super::controller::{self, Controller};
use super::set;
use crate::{Context, testing};
use api_client::Key;
use api_client::testing::Server;
use k8s_openapi::api::apps::v1::StatefulSet;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use std::sync::Arc;
use std::sync::atomic::Ordering;

const SET: &str = "/apis/apps/v1/namespaces/a/statefulsets/db";
const PODS: &str = "/api/v1/namespaces/a/pods";
const CLAIMS: &str = "/api/v1/namespaces/a/persistentvolumeclaims";
const REVISIONS: &str = "/apis/apps/v1/namespaces/a/controllerrevisions";

/// A server with a set, and a controller whose informers show the state of the server after each reconciliation.
struct Cluster {
    server: Server,
    context: Context,
    controller: Arc<Controller>,
}

impl Cluster {
    fn new(set: &StatefulSet) -> Self {
        let server = Server::with([(SET, serde_json::to_value(set).unwrap())]);
        let context = testing::context(&server.client());
        let controller = Controller::new(&context);
        let cluster = Self { server, context, controller };
        cluster.show();
        cluster
    }

    /// Updates the informers.
    fn show(&self) {
        let informers = &self.context.informers;
        let mut objects = self.server.objects();
        // The newest version is the last one, as in a watch.
        objects
            .sort_by_key(|(_, object)| object["metadata"]["resourceVersion"].as_str().unwrap().parse::<u64>().unwrap());
        for (path, object) in objects {
            match path.rsplit_once('/').unwrap().0 {
                PODS => informers.pods.apply(typed(object)),
                CLAIMS => informers.claims.apply(typed(object)),
                REVISIONS => informers.revisions.apply(typed(object)),
                _ => informers.stateful_sets.apply(typed(object)),
            }
        }
        for pod in informers.pods.index().list() {
            let key = Key::of(pod.as_ref());
            if self.server.get(&format!("{PODS}/{}", key.name)).is_none() {
                informers.pods.delete(&key);
            }
        }
    }

    /// Reconciles the set and returns the writes of pods, claims and revisions.
    async fn reconcile(&self) -> Vec<String> {
        self.server.requests();
        self.controller.reconcile(Key::new("a", "db")).await.unwrap();
        self.show();
        self.server.writes().into_iter().filter(|write| !write.ends_with("/status")).collect()
    }

    fn change(&self, path: &str, change: impl Fn(&mut Value)) {
        let mut object = self.server.get(path).unwrap();
        change(&mut object);
        self.server.put(path, object);
        self.show();
    }

    fn run(&self, pod: &str) {
        let ready = json!({"phase": "Running", "conditions": [{"type": "Ready", "status": "True"}]});
        self.change(&format!("{PODS}/{pod}"), |object| object["status"] = ready.clone());
    }

    fn status(&self, field: &str) -> Value {
        self.server.get(SET).unwrap()["status"][field].clone()
    }
}

fn typed<K: DeserializeOwned>(object: Value) -> K {
    serde_json::from_value(object).unwrap()
}

// proves: CT-04
#[tokio::test(start_paused = true)]
async fn claims_are_created_before_their_pod_and_kept_when_it_is_replaced() {
    let cluster = Cluster::new(&set(json!({"replicas": 1})));
    let create = [REVISIONS, CLAIMS, PODS].map(|path| format!("POST {path}"));
    assert_eq!(cluster.reconcile().await, create);
    assert_eq!(cluster.reconcile().await, [""; 0]);
    cluster.run("db-0");
    assert_eq!(cluster.reconcile().await, [""; 0]);
    assert_eq!((cluster.status("readyReplicas"), cluster.status("currentReplicas")), (json!(1), json!(1)));

    let first = cluster.status("currentRevision");
    cluster.change(SET, |set| set["spec"]["template"]["metadata"]["labels"]["version"] = json!("2"));
    assert_eq!(cluster.reconcile().await, [format!("POST {REVISIONS}"), format!("DELETE {PODS}/db-0")]);
    assert_eq!((cluster.status("currentRevision"), cluster.status("currentReplicas")), (first.clone(), Value::Null));
    assert_eq!(cluster.reconcile().await, [format!("POST {PODS}")]);
    cluster.run("db-0");
    cluster.reconcile().await;
    assert_ne!(cluster.status("currentRevision"), first);
    assert_eq!(cluster.status("currentRevision"), cluster.status("updateRevision"));
}

// proves: CT-04
#[tokio::test(start_paused = true)]
async fn revisions_above_the_limit_are_deleted_and_the_current_template_returns_with_a_rollback() {
    let cluster = Cluster::new(&set(json!({"replicas": 0, "revisionHistoryLimit": 1})));
    let template = |version: &str| {
        let version = json!(version);
        cluster.change(SET, |set| set["spec"]["template"]["metadata"]["labels"]["version"] = version.clone());
    };
    for version in ["1", "2", "3"] {
        template(version);
        cluster.reconcile().await;
        // The revision from which the set was updated is in use until the update is complete.
        cluster.reconcile().await;
    }
    let numbers = || {
        let revisions = cluster.server.objects().into_iter().filter(|(path, _)| path.starts_with(REVISIONS));
        let mut numbers: Vec<_> = revisions.map(|(_, object)| object["revision"].as_i64().unwrap()).collect();
        numbers.sort_unstable();
        numbers
    };
    assert_eq!(numbers(), [2, 3]);
    template("2");
    cluster.reconcile().await;
    assert_eq!(numbers(), [3, 4], "the template has its old revision with a new number");
}

#[tokio::test(start_paused = true)]
async fn only_the_pod_of_a_claim_that_is_about_to_be_deleted_waits() {
    let policy = json!({"whenScaled": "Delete", "whenDeleted": "Retain"});
    let parallel =
        json!({"replicas": 5, "podManagementPolicy": "Parallel", "persistentVolumeClaimRetentionPolicy": policy});
    let cluster = Cluster::new(&set(parallel));
    let claim = format!("{CLAIMS}/data-db-1");
    let earlier = json!({"apiVersion": "v1", "kind": "Pod", "name": "db-1", "uid": "earlier", "controller": true});
    let metadata = json!({"name": "data-db-1", "namespace": "a", "ownerReferences": [earlier]});
    cluster.server.put(&claim, json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": metadata}));
    cluster.show();
    let pods = || {
        let paths = cluster.server.objects().into_iter().map(|(path, _)| path);
        paths.filter_map(|path| Some(path.strip_prefix(PODS)?.to_owned())).collect::<Vec<_>>()
    };
    cluster.reconcile().await;
    assert_eq!(pods(), ["/db-0", "/db-2", "/db-3", "/db-4"]);

    // Another client keeps the claim.
    let wait = || tokio::time::sleep(std::time::Duration::from_secs(10));
    controller::start(&cluster.context);
    for _ in 0..3 {
        wait().await;
        cluster.show();
    }
    wait().await;
    assert_eq!(pods().len(), 4);
    let mut kept = cluster.server.get(&claim).unwrap();
    kept["metadata"]["ownerReferences"] = json!([]);
    cluster.server.put(&claim, kept);
    cluster.context.informers.claims.apply(typed(cluster.server.get(&claim).unwrap()));
    wait().await;
    assert_eq!(pods(), ["/db-0", "/db-1", "/db-2", "/db-3", "/db-4"]);
    cluster.context.supervisor.shut_down();
}

#[tokio::test(start_paused = true)]
async fn a_pod_without_an_owner_is_adopted_only_with_the_name_of_a_pod_of_the_set() {
    let cluster =
        Cluster::new(&set(json!({"replicas": 1, "volumeClaimTemplates": [], "updateStrategy": {"type": "OnDelete"}})));
    let orphan = |name: &str| {
        json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name, "namespace": "a", "labels": {"app": "db"}},
            "spec": {"containers": []}, "status": {"phase": "Running", "conditions": [{"type": "Ready", "status": "True"}]}})
    };
    for name in ["db-0", "other-0"] {
        cluster.server.put(&format!("{PODS}/{name}"), orphan(name));
    }
    cluster.show();
    let writes = cluster.reconcile().await;
    assert_eq!(writes[1], format!("PATCH {PODS}/db-0"), "{writes:?}");
    assert!(writes.iter().all(|write| !write.contains("other-0")), "{writes:?}");
    let labels = &cluster.server.get(&format!("{PODS}/db-0")).unwrap()["metadata"]["labels"];
    assert_eq!(labels["statefulset.kubernetes.io/pod-name"], "db-0");
}

#[tokio::test(start_paused = true)]
async fn few_pods_with_a_large_template_are_created_at_a_time() {
    for (bytes, expected) in [(1, 4), (600_000, 1)] {
        let template = json!({"metadata": {"labels": {"app": "db"}, "annotations": {"note": "x".repeat(bytes)}},
            "spec": {"containers": []}});
        let set = set(json!({"replicas": 7, "podManagementPolicy": "Parallel", "template": template}));
        let server = Server::with([(SET, serde_json::to_value(&set).unwrap())]);
        let (client, most) = testing::slow_client(&server);
        let context = testing::context(&client);
        context.informers.stateful_sets.apply(typed(server.get(SET).unwrap()));
        Controller::new(&context).reconcile(Key::new("a", "db")).await.unwrap();
        let created = server.writes().iter().filter(|write| **write == format!("POST {PODS}")).count();
        assert_eq!((created, most.load(Ordering::SeqCst)), (7, expected), "{bytes} bytes");
    }
}

#[tokio::test(start_paused = true)]
async fn a_terminating_set_counts_its_pods_and_creates_nothing() {
    let cluster = Cluster::new(&set(json!({"replicas": 2})));
    cluster.reconcile().await;
    cluster.run("db-0");
    cluster.change(SET, |set| {
        set["metadata"]["finalizers"] = json!(["foregroundDeletion"]);
        set["metadata"]["deletionTimestamp"] = json!(super::NOW);
        set["spec"]["template"]["metadata"]["labels"]["version"] = json!("2");
    });
    assert_eq!(cluster.reconcile().await, [""; 0]);
    assert_eq!(cluster.status("readyReplicas"), 1);
}

#[tokio::test(start_paused = true)]
async fn a_stateful_set_stops_creating_revisions_that_collide() {
    let mut colliding = set(json!({"replicas": 0}));
    colliding.status.get_or_insert_default().collision_count = Some(98);
    let cluster = Cluster::new(&colliding);
    let revisions = || cluster.server.objects().into_iter().filter(|(path, _)| path.starts_with(REVISIONS));
    let mut has_failed = false;
    for _ in 0..10 {
        has_failed = cluster.controller.reconcile(Key::new("a", "db")).await.is_err();
        for (path, mut revision) in revisions() {
            revision["data"]["spec"]["template"]["metadata"]["labels"]["changed"] = json!("yes");
            cluster.server.put(&path, revision);
        }
        cluster.show();
    }
    assert_eq!((revisions().count(), has_failed), (3, true));
}

#[tokio::test(start_paused = true)]
async fn claims_of_a_rejected_pod_are_deleted_with_the_set() {
    let policy = json!({"whenScaled": "Retain", "whenDeleted": "Delete"});
    let server = Server::with([(SET, json!(set(json!({"persistentVolumeClaimRetentionPolicy": policy}))))]);
    let failing = server.clone();
    let client = testing::client_with(&server, move |_, path| failing.fail_requests((path == PODS).then_some(403)));
    let context = testing::context(&client);
    let cluster = Cluster { server, controller: Controller::new(&context), context };
    for _ in 0..2 {
        cluster.show();
        assert!(cluster.controller.reconcile(Key::new("a", "db")).await.is_err());
    }
    let claim = cluster.server.get(&format!("{CLAIMS}/data-db-0")).unwrap();
    assert_eq!(claim["metadata"]["ownerReferences"][0]["kind"], "StatefulSet");
}

#[tokio::test(start_paused = true)]
async fn other_tasks_run_between_large_pods_that_wait_for_their_claims() {
    let template = json!({"metadata": {"name": "data", "annotations": {"note": "x".repeat(600_000)}}});
    let cluster = Cluster::new(&set(json!({"replicas": 50, "podManagementPolicy": "Parallel",
        "volumeClaimTemplates": [template], "persistentVolumeClaimRetentionPolicy": {"whenScaled": "Delete"}})));
    for ordinal in 0..50 {
        let earlier = json!({"apiVersion": "v1", "kind": "Pod", "name": format!("db-{ordinal}"), "uid": "earlier"});
        let metadata = json!({"name": format!("data-db-{ordinal}"), "namespace": "a", "ownerReferences": [earlier]});
        cluster.context.informers.claims.apply(typed(json!({"metadata": metadata})));
    }
    let (outcome, polls) = testing::count_polls(cluster.reconcile()).await;
    assert_eq!(outcome, [format!("POST {REVISIONS}")]);
    assert!(polls > 50, "{polls}");
}

#[tokio::test(start_paused = true)]
async fn a_stateful_set_with_a_rejected_pod_is_queued_when_another_becomes_available() {
    let set = set(json!({"podManagementPolicy": "Parallel", "minReadySeconds": 600, "volumeClaimTemplates": []}));
    let mut ready = json!(super::new_pod(&set, set.spec.template.clone(), 0, "db-1"));
    ready["status"] = testing::just_ready();
    let server = Server::with([(SET, json!(set))]);
    let failing = server.clone();
    let client = testing::client_with(&server, move |_, path| failing.fail_requests((path == PODS).then_some(403)));
    let context = testing::context(&client);
    context.informers.stateful_sets.apply(typed(server.get(SET).unwrap()));
    context.informers.pods.apply(typed(ready));
    let controller = Controller::new(&context);
    assert!(controller.reconcile(Key::new("a", "db")).await.is_err());
    assert!(testing::has_delayed_key(&controller.queue).await);
}

#[tokio::test(start_paused = true)]
async fn a_pod_that_fails_repeatedly_is_replaced_with_a_growing_delay() {
    let (cluster, path) = (Cluster::new(&set(json!({"replicas": 1}))), format!("{PODS}/db-0"));
    let create_and_fail = async || {
        cluster.reconcile().await;
        cluster.change(&path, |pod| pod["status"] = json!({"phase": "Failed"}));
    };
    for seconds in [0, 1, 2, 4] {
        create_and_fail().await;
        for _ in 0..seconds {
            assert_eq!(cluster.reconcile().await, [""; 0]);
            tokio::time::advance(std::time::Duration::from_secs(1)).await;
        }
        cluster.reconcile().await;
        assert_eq!(cluster.server.get(&path), None);
    }
    create_and_fail().await;
    // Takes the expired timer out of the queue, which keeps only the earliest one of a key.
    cluster.controller.queue.done(&cluster.controller.queue.next().await);
    assert_eq!(cluster.reconcile().await, [""; 0]);
    // A new template ends the delay.
    cluster.change(SET, |set| set["spec"]["template"]["metadata"]["annotations"] = json!({"a": "b"}));
    cluster.reconcile().await;
    assert_eq!(cluster.server.get(&path), None);
    assert!(testing::has_delayed_key(&cluster.controller.queue).await);
}

#[tokio::test]
async fn a_pod_that_the_selector_excludes_is_not_created() {
    let excluded = json!([{"key": "apps.kubernetes.io/pod-index", "operator": "DoesNotExist"}]);
    let cluster = Cluster::new(&set(json!({"selector": {"matchExpressions": excluded}})));
    let outcome = cluster.controller.reconcile(Key::new("a", "db")).await;
    assert_eq!(cluster.server.get(&format!("{PODS}/db-0")), None);
    assert!(outcome.unwrap_err().0.contains("selector"));
}

#[tokio::test(start_paused = true)]
async fn a_set_waits_until_the_informer_shows_the_new_owner_of_a_claim() {
    let policy = json!({"whenScaled": "Delete", "whenDeleted": "Retain"});
    let spec = json!({"podManagementPolicy": "Parallel", "persistentVolumeClaimRetentionPolicy": policy});
    let cluster = Cluster::new(&set(spec));
    cluster.reconcile().await;
    ["db-0", "db-1", "db-2"].into_iter().for_each(|pod| cluster.run(pod));
    cluster.change(SET, |set| set["spec"]["replicas"] = json!(2));
    let (claim, informers) = (format!("{CLAIMS}/data-db-2"), &cluster.context.informers);
    cluster.controller.reconcile(Key::new("a", "db")).await.unwrap();
    assert_eq!(cluster.server.get(&claim).unwrap()["metadata"]["ownerReferences"][0]["name"], "db-2");

    // The informers show all changes except that of the claim. Nothing may be decided from its old owners.
    informers.pods.delete(&Key::new("a", "db-2"));
    let mut set = cluster.server.get(SET).unwrap();
    set["spec"]["replicas"] = json!(3);
    cluster.server.put(SET, set);
    informers.stateful_sets.apply(typed(cluster.server.get(SET).unwrap()));
    assert_eq!(cluster.reconcile().await, [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn the_first_revision_is_recorded_although_the_set_has_changed_meanwhile() {
    let cluster = Cluster::new(&set(json!({"replicas": 1})));
    let mut set = cluster.server.get(SET).unwrap();
    set["spec"]["template"]["metadata"]["labels"]["version"] = json!("2");
    cluster.server.put(SET, set);
    cluster.reconcile().await;
    cluster.reconcile().await;
    assert!(cluster.status("currentRevision").is_string());
    assert_ne!(cluster.status("currentRevision"), cluster.status("updateRevision"));
}

impl Cluster {
    /// A set with three running pods that own no claims yet.
    async fn running(when_scaled: &str, when_deleted: &str) -> Self {
        let policy = json!({"whenScaled": when_scaled, "whenDeleted": when_deleted});
        let cluster = Self::new(&set(json!({"persistentVolumeClaimRetentionPolicy": policy})));
        for pod in ["db-0", "db-1", "db-2"] {
            cluster.reconcile().await;
            cluster.run(pod);
        }
        cluster.reconcile().await;
        cluster
    }

    fn fail_first_pod(&self) {
        self.change(&format!("{PODS}/db-0"), |pod| pod["status"]["conditions"] = json!([]));
    }

    fn owned_claims(&self) -> usize {
        let claims = self.server.objects().into_iter().filter(|(path, _)| path.starts_with(CLAIMS));
        claims.filter(|(_, claim)| !claim["metadata"]["ownerReferences"][0].is_null()).count()
    }
}

#[tokio::test(start_paused = true)]
async fn a_change_to_retain_applies_to_all_claims_although_the_first_pod_is_not_ready() {
    let cluster = Cluster::running("Retain", "Delete").await;
    assert_eq!(cluster.owned_claims(), 3);
    cluster.server.remove(&format!("{PODS}/db-2"));
    cluster.fail_first_pod();
    cluster.change(SET, |set| set["spec"]["persistentVolumeClaimRetentionPolicy"]["whenDeleted"] = json!("Retain"));
    cluster.reconcile().await;
    assert_eq!(cluster.owned_claims(), 0);
}

#[tokio::test(start_paused = true)]
async fn pods_that_are_wanted_again_release_their_claims_although_the_first_pod_is_not_ready() {
    let cluster = Cluster::running("Delete", "Retain").await;
    cluster.change(SET, |set| set["spec"]["replicas"] = json!(1));
    cluster.reconcile().await;
    assert_eq!(cluster.owned_claims(), 2);
    cluster.fail_first_pod();
    cluster.change(SET, |set| set["spec"]["replicas"] = json!(3));
    cluster.reconcile().await;
    assert_eq!(cluster.server.get(&format!("{CLAIMS}/data-db-1")).unwrap()["metadata"]["ownerReferences"], json!([]));
    assert_eq!(cluster.owned_claims(), 1, "the claim of the deleted pod is left to the garbage collector");
}

#[tokio::test(start_paused = true)]
async fn a_set_is_queued_when_a_foreign_pod_frees_one_of_its_names() {
    let cluster = Cluster::new(&set(json!({})));
    let (pods, queue) = (&cluster.context.informers.pods, &cluster.controller.queue);
    pods.apply(typed(json!({"metadata": {"name": "db-0", "namespace": "a"}})));
    let next = async || tokio::time::timeout(std::time::Duration::from_secs(1), queue.next()).await.ok();
    while let Some(key) = next().await {
        queue.done(&key);
    }
    pods.delete(&Key::new("a", "db-0"));
    assert_eq!(next().await, Some(Key::new("a", "db")));
}

#[tokio::test(start_paused = true)]
async fn a_claim_that_cannot_be_released_keeps_its_pod_but_does_not_cancel_the_plan() {
    let cluster = Cluster::running("Retain", "Delete").await;
    let owner = cluster.server.get(&format!("{PODS}/db-1")).unwrap()["metadata"]["uid"].take();
    let reference = json!({"apiVersion": "v1", "kind": "Pod", "name": "db-1", "uid": owner, "controller": true});
    cluster.change(&format!("{CLAIMS}/data-db-1"), |claim| claim["metadata"]["ownerReferences"] = json!([reference]));
    for pod in ["db-0", "db-1"] {
        cluster.change(&format!("{PODS}/{pod}"), |pod| pod["status"]["phase"] = json!("Failed"));
    }
    cluster.change(SET, |set| {
        set["spec"]["persistentVolumeClaimRetentionPolicy"]["whenDeleted"] = json!("Retain");
        set["spec"]["podManagementPolicy"] = json!("Parallel");
    });
    // The informer has an old version of this claim, so all its writes fail.
    let path = format!("{CLAIMS}/data-db-1");
    cluster.server.put(&path, cluster.server.get(&path).unwrap());

    cluster.controller.reconcile(Key::new("a", "db")).await.unwrap_err();
    assert_eq!(cluster.owned_claims(), 1);
    assert_eq!(["db-0", "db-1"].map(|pod| cluster.server.get(&format!("{PODS}/{pod}")).is_some()), [false, true]);
}
