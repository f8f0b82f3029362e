//! Tests of a running scheduler. They apply objects to its informers and read its requests.

mod gangs;
mod nominations;

use crate::testing::{failure, node, object, pod};
use crate::{Config, start};
use api_client::devices::FINALIZER;
use api_client::leader::Fence;
use api_client::volumes::SELECTED_NODE;
use api_client::{Informer, InformerFactory, Key};
use daemon::Supervisor;
use k8s_openapi::api::core::v1::{Namespace, Node, PersistentVolumeClaim, Pod};
use k8s_openapi::api::resource::v1::{DeviceClass, ResourceClaim, ResourceSlice};
use k8s_openapi::api::scheduling::v1beta1::PodGroup;
use k8s_openapi::api::storage::v1::StorageClass;
use kube::client::Body;
use parking_lot::Mutex;
use serde_json::{Value, json};
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

/// Longer than several backoffs, and shorter than the time after which pods are retried without an event.
const SETTLE: Duration = Duration::from_secs(30);

struct Cluster {
    nodes: Arc<Informer<Node>>,
    namespaces: Arc<Informer<Namespace>>,
    pods: Arc<Informer<Pod>>,
    groups: Arc<Informer<PodGroup>>,
    claims: Arc<Informer<ResourceClaim>>,
    volume_claims: Arc<Informer<PersistentVolumeClaim>>,
    /// Method, path and body of each request.
    requests: Arc<Mutex<Vec<String>>>,
}

impl Cluster {
    /// A cluster with one node that has 4 CPUs and one device. Its API server accepts bindings, except those of the pods `forbidden` and
    /// `missing`, and has no objects. Requests for a single ResourceClaim hang, except for `late`, whose writes time out.
    /// The deletion of the pod `protected` is denied.
    async fn start() -> Self {
        Self::with(Config::default()).await
    }

    async fn with(config: Config) -> Self {
        let requests = Arc::new(Mutex::new(Vec::new()));
        let log = Arc::clone(&requests);
        let server = tower::service_fn(move |request: http::Request<Body>| {
            let log = Arc::clone(&log);
            async move {
                let (head, body) = request.into_parts();
                let (path, body) = (head.uri.path(), body.collect_bytes().await.unwrap());
                log.lock().push(format!("{} {path} {}", head.method, String::from_utf8_lossy(&body)));
                if path.ends_with("/resourceclaims/late") {
                    return Ok(http::Response::new(Body::from(serde_json::to_vec(&device_claim("late")).unwrap())));
                } else if path.ends_with("/resourceclaims/late/status") {
                    return Ok(failure(504, ""));
                } else if path.contains("/resourceclaims/") {
                    std::future::pending::<()>().await;
                }
                if head.method == http::Method::GET && path.contains("/pods/s") {
                    tokio::time::sleep(Duration::from_secs(1)).await;
                    return Ok(http::Response::new(Body::from(serde_json::to_vec(&Pod::default()).unwrap())));
                }
                let code: u16 = match path.strip_suffix("/binding") {
                    Some(target) if target.ends_with("/forbidden") => 403,
                    Some(target) if target.ends_with("/missing") => 404,
                    Some(_) => 201,
                    None if path.ends_with("/pods/protected") => 403,
                    None => 404,
                };
                Ok::<_, Infallible>(failure(code, ""))
            }
        });
        let (client, term) = (kube::Client::new(server, "a"), Supervisor::new());
        let informers = InformerFactory::new(client.clone());
        start(client.into(), Fence::open(), &informers, config, &term).await;
        let nodes = informers.informer::<Node>(&term);
        nodes.apply(Arc::unwrap_or_clone(node("n cpu=4")));
        let class = json!({"metadata": {"name": "c"}, "provisioner": "p", "volumeBindingMode": "WaitForFirstConsumer"});
        informers.informer::<StorageClass>(&term).apply(object(class));
        informers.informer::<DeviceClass>(&term).apply(object(json!({"metadata": {"name": "gpu"}})));
        let slice = json!({"nodeName": "n", "pool": {"resourceSliceCount": 1}, "devices": [{"name": "only"}]});
        informers.informer::<ResourceSlice>(&term).apply(object(json!({"metadata": {"name": "s"}, "spec": slice})));
        let (claims, volume_claims) = (informers.informer(&term), informers.informer(&term));
        Self {
            nodes,
            namespaces: informers.informer(&term),
            pods: informers.informer(&term),
            groups: informers.informer(&term),
            claims,
            volume_claims,
            requests,
        }
    }

    fn set_node(&self, text: &str, version: u32) {
        let mut changed = Arc::unwrap_or_clone(node(text));
        changed.metadata.resource_version = Some(version.to_string());
        self.nodes.apply(changed);
    }

    fn add(&self, text: &str) {
        self.pods.apply((*pod(text).pod).clone());
    }

    /// Adds a pod with the claim `data`, whose volume is being provisioned on the node `n`.
    fn add_with_volume(&self, text: &str) {
        let metadata = json!({"namespace": "a", "name": "data", "annotations": {SELECTED_NODE: "n"}});
        self.volume_claims.apply(object(json!({"metadata": metadata, "spec": {"storageClassName": "c"}})));
        let volume = json!({"name": "v", "persistentVolumeClaim": {"claimName": "data"}});
        self.add(&format!("{text} spec={}", json!({"volumes": [volume]})));
    }

    /// Advances the paused clock. Returns the names of the pods that were bound since the last call, and all requests.
    async fn settle(&self) -> (String, String) {
        tokio::time::sleep(SETTLE).await;
        let requests = std::mem::take(&mut *self.requests.lock());
        let mut bound: Vec<&str> =
            requests.iter().filter_map(|line| line.split_once("/binding ")?.0.rsplit('/').next()).collect();
        bound.sort_unstable();
        (bound.join(" "), requests.join("\n"))
    }
}

/// The argument of [`pod`] for an affinity to the zone of a pod with the label `app: web`, in the namespaces with these labels.
fn near_web(namespace_labels: &Value) -> String {
    let term = json!({"topologyKey": "zone", "labelSelector": {"matchLabels": {"app": "web"}},
        "namespaceSelector": {"matchLabels": namespace_labels}});
    format!("spec={}", json!({"affinity": {"podAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [term]}}}))
}

fn device_claim(name: &str) -> ResourceClaim {
    let spec = json!({"devices": {"requests": [{"name": "r", "exactly": {"deviceClassName": "gpu"}}]}});
    object(json!({"metadata": {"namespace": "a", "name": name, "finalizers": [FINALIZER]}, "spec": spec}))
}

#[tokio::test(start_paused = true)]
async fn a_pod_is_retried_when_an_unconfirmed_allocation_expires() {
    let cluster = Cluster::start().await;
    for name in ["late", "next"] {
        cluster.claims.apply(device_claim(name));
        cluster.add(&format!("{name} spec={}", json!({"resourceClaims": [{"name": "x", "resourceClaimName": name}]})));
        cluster.settle().await;
    }
    let mut ended = Pod::clone(&pod(r#"late status={"phase":"Failed"}"#).pod);
    ended.metadata.resource_version = Some("7".to_owned());
    cluster.pods.apply(ended);
    let mut is_allocated = Vec::new();
    for _ in 0..5 {
        is_allocated.push(cluster.settle().await.1.contains("/resourceclaims/next"));
    }
    assert!(matches!(is_allocated.iter().position(|one| *one), Some(3 | 4)), "{is_allocated:?}");
}

#[tokio::test(start_paused = true)]
async fn slow_writes_of_resource_claims_do_not_delay_other_pods() {
    let cluster = Cluster::start().await;
    for number in 0..crate::run::WRITES_IN_FLIGHT_MAX {
        let name = format!("p{number}");
        cluster.claims.apply(object(json!({"metadata": {"namespace": "a", "name": name}, "spec": {}})));
        cluster.add(&format!("{name} spec={}", json!({"resourceClaims": [{"name": "x", "resourceClaimName": name}]})));
    }
    assert_eq!(cluster.settle().await.1.matches("/resourceclaims/").count(), 16);
    cluster.add("other");
    assert_eq!(cluster.settle().await.0, "other");
}

#[tokio::test(start_paused = true)]
async fn the_error_of_a_binding_begins_with_its_plugin() {
    let cluster = Cluster::start().await;
    cluster.add("forbidden");
    let (_, requests) = cluster.settle().await;
    assert!(requests.contains(r#""message":"running Bind plugin"#), "{requests}");
}

#[tokio::test(start_paused = true)]
async fn a_failed_binding_of_volumes_is_a_scheduler_error() {
    let cluster = Cluster::start().await;
    cluster.add_with_volume("p");
    assert_eq!(cluster.settle().await.0, "");
    let mut changed = Arc::unwrap_or_clone(cluster.pods.index().get(&Key::new("a", "p")).unwrap());
    changed.metadata.resource_version = Some("7".to_owned());
    cluster.pods.apply(changed);
    // The provisioner gives up, and removes the selected node.
    let metadata = json!({"namespace": "a", "name": "data", "resourceVersion": "8"});
    cluster.volume_claims.apply(object(json!({"metadata": metadata, "spec": {"storageClassName": "c"}})));
    let (_, requests) = cluster.settle().await;
    let status = requests.lines().find(|line| line.contains("/pods/p/status")).unwrap();
    let message =
        r#""running PreBind plugin \"VolumeBinding\": binding volumes: provisioning failed for PVC \"data\"""#;
    for part in [r#""reason":"SchedulerError""#, message, r#""resourceVersion":"7""#] {
        assert!(status.contains(part), "{part} is not in {status}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_pod_is_not_tried_until_its_resource_claims_exist() {
    let cluster = Cluster::start().await;
    let entries = ["first", "second"].map(|name| json!({"name": name, "resourceClaimName": name}));
    let spec = json!({"resourceClaims": entries});
    cluster.add(&format!("p spec={spec}"));
    cluster.add(&format!("gated gate=g spec={spec}"));
    for name in ["first", "second"] {
        let (_, requests) = cluster.settle().await;
        assert!(!requests.contains("/pods/p/") && !requests.contains("FailedScheduling"), "{requests}");
        cluster.claims.apply(object(json!({"metadata": {"namespace": "a", "name": name}, "spec": {}})));
    }
    // The binding of `p` begins with a request for its first claim.
    let (_, requests) = cluster.settle().await;
    assert!(requests.matches("/resourceclaims/").count() == 1 && !requests.contains("/pods/gated/"), "{requests}");
}

#[tokio::test(start_paused = true)]
async fn a_victim_that_waits_for_its_volume_is_not_deleted() {
    let cluster = Cluster::start().await;
    cluster.add_with_volume("low cpu=4");
    assert_eq!(cluster.settle().await.0, "");
    // Both pods select the same victim.
    cluster.add("p cpu=2 priority=9");
    cluster.add("q cpu=2 priority=9");
    let (bound, requests) = cluster.settle().await;
    assert!(!requests.contains("DELETE ") && !requests.contains("DisruptionTarget"), "{requests}");
    assert_eq!(bound, "p q");
    for part in [r#"\"VolumeBinding\": preempted by DefaultPreemption"#, "on node n (in kube-scheduler memory)."] {
        assert!(requests.contains(part), "{part} is not in {requests}");
    }
    // The victim is in the queue again.
    assert!(requests.lines().any(|line| line.contains("/pods/low/status") && line.contains("Insufficient cpu")));
}

#[tokio::test(start_paused = true)]
async fn a_pod_is_retried_when_the_filter_that_prevented_its_preemption_accepts_the_node() {
    let cluster = Cluster::start().await;
    cluster.set_node("n label=zone:1", 1);
    cluster.add("low cpu=4 node=n");
    cluster.add(&format!("p cpu=2 priority=9 {}", near_web(&json!({}))));
    let (_, requests) = cluster.settle().await;
    assert!(requests.contains("Insufficient cpu") && !requests.contains("/pods/low"), "{requests}");
    cluster.add("web label=app:web priority=9 node=n");
    let (_, requests) = cluster.settle().await;
    assert!(requests.contains("DELETE /api/v1/namespaces/a/pods/low"), "{requests}");
}

#[tokio::test(start_paused = true)]
async fn a_pod_is_retried_when_a_namespace_gets_the_labels_that_its_affinity_selects() {
    let cluster = Cluster::start().await;
    cluster.set_node("n label=zone:1", 1);
    cluster.add("web namespace=x label=app:web node=n");
    cluster.add(&format!("p {}", near_web(&json!({"team": "own"}))));
    for (version, team, bound) in [("1", "other", ""), ("2", "own", "p")] {
        let metadata = json!({"name": "x", "resourceVersion": version, "labels": {"team": team}});
        cluster.namespaces.apply(object(json!({ "metadata": metadata })));
        assert_eq!(cluster.settle().await.0, bound);
    }
}

#[tokio::test(start_paused = true)]
async fn a_binding_that_fails_with_404_is_retried_until_the_watch_reports_the_deletion() {
    let cluster = Cluster::start().await;
    cluster.add("missing");
    let (bound, requests) = cluster.settle().await;
    assert!(bound.starts_with("missing missing") && requests.contains("SchedulerError"), "{requests}");
    cluster.pods.delete(&Key::new("a", "missing"));
    assert_eq!(cluster.settle().await.0, "");
}

#[tokio::test(start_paused = true)]
async fn deleted_pods_do_not_wait_for_their_volumes() {
    let cluster = Cluster::start().await;
    let volumes = Vec::from_iter((0..200).map(|number| {
        let name = format!("c{number}");
        let metadata = json!({"namespace": "a", "name": name, "annotations": {SELECTED_NODE: "n"}});
        cluster.volume_claims.apply(object(json!({"metadata": metadata, "spec": {"storageClassName": "c"}})));
        json!({"name": name, "persistentVolumeClaim": {"claimName": name}})
    }));
    let mut pods = Vec::new();
    for number in 0..20 {
        let key = Key::new("a", format!("p{number}"));
        cluster.add(&format!("{} spec={}", key.name, json!({"volumes": volumes})));
        tokio::time::sleep(Duration::from_millis(100)).await;
        pods.push(Arc::downgrade(&cluster.pods.index().get(&key).unwrap()));
        cluster.pods.delete(&key);
    }
    // The scheduler's caches can still have the first and the last pods.
    let kept = pods.iter().filter(|pod| pod.strong_count() > 0).count();
    assert!(kept <= 3, "{kept}");
}

#[tokio::test(start_paused = true)]
async fn no_pod_is_scheduled_while_the_changes_of_a_list_are_handled() {
    let cluster = Cluster::start().await;
    cluster.add("deleted cpu=2 node=n priority=9");
    cluster.add("low cpu=2 node=n");
    cluster.pods.begin_list();
    cluster.add("new cpu=2 priority=9");
    let (_, requests) = cluster.settle().await;
    assert!(!requests.contains("/pods/"), "{requests}");
    cluster.pods.end_list(&["low", "new"].map(|name| Key::new("a", name)).into());
    let (bound, requests) = cluster.settle().await;
    assert_eq!((bound.as_str(), requests.contains("/pods/low")), ("new", false), "{requests}");
}
