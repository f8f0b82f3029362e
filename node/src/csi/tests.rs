//! Tests with a driver that records its calls, on a real socket.

mod unstage;

use super::driver::Ability;
use super::messages::*;
use super::*;
use crate::testing::api::FakeApi;
use axum::extract::{Request, State};
use k8s_openapi::api::core::v1::{Pod, SecretReference};
use parking_lot::Mutex;
use prost::Message;
use serde_json::{Value, from_value, json};
use std::fs;
use std::time::Duration;
use tokio::task::JoinSet;
use tonic::Code;

/// Method and message of each call.
type Calls = Arc<Mutex<Vec<(String, Vec<u8>)>>>;

/// The methods that fail. With `Code::Ok`, the response breaks off as in a crash of the driver. With
/// `Code::Cancelled`, there is no response.
type Failures = Arc<Mutex<BTreeMap<&'static str, Code>>>;

/// The driver's limit of volumes.
type Limit = Arc<Mutex<i64>>;

const IN_USE: &str = "kubernetes.io/csi/disks^h";
/// The handle of a volume that the driver publishes only in its own container.
const UNSHARED: &str = "unshared";
const WAIT_MAX: Duration = Duration::from_secs(60);

async fn serve(
    State((calls, failures, limit, root)): State<(Calls, Failures, Limit, PathBuf)>,
    request: Request,
) -> axum::response::Response {
    let method = request.uri().path().rsplit('/').next().unwrap().to_owned();
    let body = axum::body::to_bytes(request.into_body(), usize::MAX).await.unwrap();
    let message = match method.as_str() {
        "GetInfo" => {
            let endpoint = "/var/lib/kubelet/plugins_registry/disks.sock".into();
            PluginInfo {
                kind: "CSIPlugin".into(),
                name: "disks".into(),
                endpoint,
                supported_versions: vec!["1.0.0".into()],
            }
            .encode_to_vec()
        }
        "NodeGetInfo" => {
            let accessible_topology = Some(Topology { segments: [("zone".into(), "z".into())].into() });
            NodeInfo { node_id: "id".into(), max_volumes_per_node: *limit.lock(), accessible_topology }.encode_to_vec()
        }
        "NodeGetCapabilities" => {
            let capabilities =
                [Ability::Stage, Ability::Expand].map(|it| Capability { rpc: Some(Choice { value: it as i32 }) });
            Capabilities { capabilities: capabilities.into() }.encode_to_vec()
        }
        _ => Vec::new(),
    };
    let failure = failures.lock().get(method.as_str()).copied();
    if method == "NodePublishVolume" && failure.is_none() {
        let publish = Publish::decode(&body[5..]).unwrap();
        if publish.volume_id != UNSHARED {
            fs::create_dir_all(crate::volumes::on_node(&root, Path::new(&publish.target_path))).unwrap();
        }
    }
    calls.lock().push((method, body[5..].to_vec()));
    match failure {
        Some(Code::Ok) => {
            let broken = futures::stream::iter([Err::<Vec<u8>, _>("crash")]);
            return axum::response::Response::new(axum::body::Body::from_stream(broken));
        }
        Some(Code::Cancelled) => std::future::pending().await,
        Some(code) => return tonic::Status::new(code, "failure").into_http(),
        None => {}
    }
    let framed = [&[0][..], &u32::try_from(message.len()).unwrap().to_be_bytes(), &message].concat();
    let trailers = [("grpc-status".parse().unwrap(), 0.into())].into_iter().collect();
    let body = http_body_util::BodyExt::with_trailers(axum::body::Body::from(framed), async { Some(Ok(trailers)) });
    axum::response::Response::new(axum::body::Body::new(body))
}

struct Node {
    csi: Arc<Csi>,
    api: FakeApi,
    calls: Calls,
    failures: Failures,
    limit: Limit,
    _tasks: JoinSet<()>,
}

impl Node {
    /// Starts the driver and the registration, and waits for the CSINode.
    async fn start(root: &Path, rules: Value) -> Self {
        Self::with_attachment(root, rules, json!({"attached": true, "attachmentMetadata": {"lun": "4"}})).await
    }

    async fn with_attachment(root: &Path, rules: Value, attached: Value) -> Self {
        let status = json!({"volumesInUse": [IN_USE], "volumesAttached": [{"name": IN_USE}]});
        let attachment = format!("csi-{}", record::hash(&["hdisksn1"]));
        let api = FakeApi::new([
            ("nodes", json!({"metadata": {"name": "n1"}, "status": status})),
            ("csinodes", json!({"metadata": {"name": "n1"}, "spec": {"drivers": entries(3)}})),
            ("csidrivers", json!({"metadata": {"name": "disks"}, "spec": rules})),
            ("volumeattachments", json!({"metadata": {"name": attachment}, "status": attached})),
            ("secrets", json!({"metadata": {"name": "s"}, "data": {"key": "eA=="}})),
        ]);
        let socket = root.join("plugins_registry/disks.sock");
        crate::files::tree::remove(&socket).unwrap();
        fs::create_dir_all(socket.parent().unwrap()).unwrap();
        let (listener, calls) = (tokio::net::UnixListener::bind(socket).unwrap(), Calls::default());
        let (failures, limit) = (Failures::default(), Limit::new(Mutex::new(3)));
        let router = axum::Router::new().fallback(serve).with_state((
            Arc::clone(&calls),
            Arc::clone(&failures),
            Arc::clone(&limit),
            root.to_owned(),
        ));
        let csi = Arc::new(Csi::new(api.client(), root.to_owned(), "n1".into()));
        let (mut tasks, registry) = (JoinSet::new(), Arc::clone(&csi));
        tasks.spawn(async { axum::serve(listener, router).await.unwrap() });
        let hardware = Hardware::new(&api.client(), &crate::testing::options(root).1, "n1");
        tasks.spawn(async move { registry.run(&hardware).await });
        let drivers = api.until(|write| write.body["spec"].get("drivers").cloned()).await;
        assert_eq!(drivers, entries(3));
        let node = Self { csi, api, calls, failures, limit, _tasks: tasks };
        // Calls of the background work can follow those of the registration.
        let end = node.calls.lock().iter().position(|call| call.0 == "NotifyRegistrationStatus").unwrap();
        let (_, status) = node.calls.lock().drain(..=end).next_back().unwrap();
        assert!(RegistrationStatus::decode(&*status).unwrap().plugin_registered);
        node
    }

    async fn release(&self, uid: &str) {
        self.csi.tear_down(uid).await.unwrap();
        self.until_unstaged().await;
    }

    async fn until_unstaged(&self) {
        let mut pending = self.csi.to_unstage.subscribe();
        tokio::time::timeout(WAIT_MAX, pending.wait_for(BTreeMap::is_empty)).await.unwrap().unwrap();
    }

    fn last<M: Message + Default>(&self) -> M {
        M::decode(&*self.calls.lock().last().unwrap().1).unwrap()
    }

    fn take_calls(&self) -> Vec<String> {
        self.calls.lock().drain(..).map(|call| call.0).collect()
    }
}

/// The drivers of the CSINode.
fn entries(limit: i64) -> Value {
    json!([{"name": "disks", "nodeID": "id", "topologyKeys": ["zone"], "allocatable": {"count": limit}}])
}

fn pod(uid: &str) -> Pod {
    from_value(json!({"metadata": {"name": "p", "namespace": "a", "uid": uid}})).unwrap()
}

fn persistent(claim_status: Value) -> Volume {
    Volume {
        source: from_value(json!({"driver": "disks", "volumeHandle": "h"})).unwrap(),
        spec: from_value(json!({"capacity": {"storage": "2Ki"}})).unwrap(),
        claim: from_value(json!({"metadata": {"name": "c", "namespace": "a"}, "status": claim_status})).unwrap(),
    }
}

// proves: SV-03
#[tokio::test]
async fn a_volume_is_unstaged_with_its_last_pod_also_after_a_restart_of_the_agent() {
    let root = tempfile::tempdir().unwrap();
    let node = Node::start(root.path(), json!({})).await;
    for uid in ["a", "b"] {
        node.csi.set_up(&pod(uid), "v", &persistent(Value::Null), false).await.unwrap();
        let publish: Publish = node.last();
        assert_eq!(publish.target_path, format!("/var/lib/kubelet/pods/{uid}/volumes/kubernetes.io~csi/v/mount"));
        assert_eq!(publish.publish_context["lun"], "4");
        assert_eq!(node.take_calls(), ["NodeStageVolume", "NodePublishVolume"]);
    }
    let without_driver = Csi::new(node.api.client(), root.path().to_owned(), "n1".into());
    assert!(without_driver.tear_down("a").await.unwrap_err().contains("not found in the list of registered"));
    drop(node);

    let node = Node::start(root.path(), json!({})).await;
    node.release("a").await;
    assert_eq!(node.take_calls(), ["NodeUnpublishVolume"]);
    assert!(node.csi.in_use().borrow().contains(IN_USE));
    node.release("b").await;
    assert_eq!(node.take_calls(), ["NodeUnpublishVolume", "NodeUnstageVolume"]);
    assert!(node.csi.in_use().borrow().is_empty());
}

#[tokio::test]
async fn a_pod_gets_no_other_volume_after_its_claim_was_replaced() {
    let root = tempfile::tempdir().unwrap();
    let node = Node::start(root.path(), json!({"attachRequired": false})).await;
    let mut volume = persistent(Value::Null);
    node.csi.set_up(&pod("a"), "v", &volume, false).await.unwrap();
    node.take_calls();
    volume.source.volume_handle = "other".into();
    for is_published in [false, true] {
        let error = node.csi.set_up(&pod("a"), "v", &volume, is_published).await.unwrap_err();
        assert!(error.starts_with("the claim was replaced"), "{error}");
    }
    node.release("a").await;
    assert_eq!(node.take_calls(), ["NodeUnpublishVolume", "NodeUnstageVolume"]);
}

#[tokio::test]
async fn a_volume_is_not_used_if_the_driver_has_not_created_its_target_on_the_node() {
    let root = tempfile::tempdir().unwrap();
    let node = Node::start(root.path(), json!({"attachRequired": false})).await;
    let mut volume = persistent(Value::Null);
    volume.source.volume_handle = UNSHARED.into();
    let error = node.csi.set_up(&pod("a"), "v", &volume, false).await.unwrap_err();
    assert!(error.contains("kubernetes.io~csi/v/mount does not exist"), "{error}");
    node.take_calls();
    node.release("a").await;
    assert_eq!(node.take_calls(), ["NodeUnpublishVolume", "NodeUnstageVolume"]);
}

#[tokio::test]
async fn files_in_a_target_without_a_mount_keep_the_volume_from_being_released() {
    let root = tempfile::tempdir().unwrap();
    let node = Node::start(root.path(), json!({"attachRequired": false})).await;
    node.csi.set_up(&pod("a"), "v", &persistent(Value::Null), false).await.unwrap();
    let mut later = persistent(Value::Null);
    later.source.volume_handle = "later".into();
    node.csi.set_up(&pod("a"), "w", &later, false).await.unwrap();
    let file = published_path(root.path(), "a", "v").unwrap().join("only-copy");
    fs::write(&file, "data").unwrap();
    let error = node.csi.tear_down("a").await.unwrap_err();
    assert!(error.contains("move or delete them"), "{error}");
    assert!(!published_path(root.path(), "a", "w").unwrap().exists(), "the other volume is released");
    fs::remove_file(file).unwrap();
    node.release("a").await;
}

#[tokio::test]
async fn a_missing_driver_does_not_keep_the_volumes_of_other_drivers_published() {
    let root = tempfile::tempdir().unwrap();
    let node = Node::start(root.path(), json!({})).await;
    node.csi.set_up(&pod("a"), "w", &persistent(Value::Null), false).await.unwrap();
    let other = Record::of_pod(root.path(), "a").pop().unwrap().unwrap();
    let first = Record { name: "v".into(), driver: "absent".into(), ..other };
    first.write(root.path()).unwrap();
    first.set_unpublished(root.path(), false).unwrap();
    let target = published_path(root.path(), "a", "w").unwrap();
    let error = node.csi.tear_down("a").await.unwrap_err();
    assert!(error.contains("driver name absent not found"), "{error}");
    assert!(!target.exists());

    // The lock stands for a call that hangs.
    node.csi.set_up(&pod("a"), "w", &persistent(Value::Null), false).await.unwrap();
    let _hanging = node.csi.lock(&first).await;
    let mut in_use = node.csi.in_use();
    assert!(in_use.borrow().contains(IN_USE));
    tokio::select! {
        outcome = node.csi.tear_down("a") => panic!("the teardown has ended: {outcome:?}"),
        released = tokio::time::timeout(WAIT_MAX, in_use.wait_for(|names| names.is_empty())) => assert!(released.is_ok()),
    }
}

#[tokio::test]
async fn an_inline_volume_needs_the_consent_of_the_driver_and_cannot_forge_its_pod() {
    let root = tempfile::tempdir().unwrap();
    let key = "csi.storage.k8s.io/pod.namespace";
    let source = json!({"driver": "disks", "volumeAttributes": {key: "forged"}, "nodePublishSecretRef": {"name": "s"}});
    let (pod, source) = (pod("a"), from_value(source).unwrap());
    let volume = Volume::inline(&pod, "v", &source);
    let error = Node::start(root.path(), json!({})).await.csi.set_up(&pod, "v", &volume, false).await.unwrap_err();
    assert!(error.starts_with("volume mode \"Ephemeral\" not supported"), "{error}");

    let node = Node::start(root.path(), json!({"volumeLifecycleModes": ["Ephemeral"], "podInfoOnMount": true})).await;
    node.csi.set_up(&pod, "v", &volume, false).await.unwrap();
    let publish: Publish = node.last();
    assert_eq!((&*publish.volume_context[key], &*publish.secrets["key"]), ("a", "x"));
    node.release("a").await;
    assert_eq!(node.take_calls(), ["NodePublishVolume", "NodeUnpublishVolume"]);
}

// proves: KL-09
#[tokio::test]
async fn a_published_volume_is_expanded_when_its_claim_waits_for_the_node() {
    let root = tempfile::tempdir().unwrap();
    let node = Node::start(root.path(), json!({})).await;
    for status in [Value::Null, json!({"conditions": [{"type": "FileSystemResizePending"}]})] {
        node.csi.set_up(&pod("a"), "v", &persistent(status), true).await.unwrap();
    }
    assert_eq!(node.last::<Expand>().capacity_range.unwrap().required_bytes, 2048);
    assert_eq!(node.take_calls(), ["NodeExpandVolume"]);
    let status = node.api.writes().pop().unwrap().body["status"].take();
    assert_eq!((&status["capacity"]["storage"], &status["conditions"]), (&json!("2Ki"), &json!([])));
}

#[tokio::test]
async fn the_records_of_other_pods_are_read_only_for_the_last_release_of_a_persistent_volume() {
    let root = tempfile::tempdir().unwrap();
    let node = Node::start(root.path(), json!({"volumeLifecycleModes": ["Persistent", "Ephemeral"]})).await;
    // Each attempt to read all records fails.
    let damaged = root.path().join("pods/other/volumes/kubernetes.io~csi/v");
    fs::create_dir_all(&damaged).unwrap();
    fs::write(damaged.join("vol_data.json"), "damaged").unwrap();

    let inline = Volume::inline(&pod("a"), "v", &from_value(json!({"driver": "disks"})).unwrap());
    node.csi.set_up(&pod("a"), "v", &inline, false).await.unwrap();
    node.release("a").await;

    for name in ["u", "v", "w"] {
        node.csi.set_up(&pod("b"), name, &persistent(Value::Null), false).await.unwrap();
    }
    node.take_calls();
    assert!(node.csi.tear_down("b").await.is_err());
    assert_eq!(node.take_calls(), ["NodeUnpublishVolume"; 3]);
    assert!(node.csi.in_use().borrow().contains(IN_USE));

    fs::remove_dir_all(damaged).unwrap();
    node.release("b").await;
    assert_eq!(node.take_calls(), ["NodeUnpublishVolume", "NodeUnstageVolume"]);
    assert!(node.csi.in_use().borrow().is_empty());
}

#[tokio::test]
async fn a_secret_reference_cannot_change_the_request() {
    let root = tempfile::tempdir().unwrap();
    let api = FakeApi::new([("secrets", json!({"metadata": {"name": "s"}}))]);
    let csi = Csi::new(api.client(), root.path().to_owned(), "n1".into());
    for (namespace, name, is_found) in [("a", "s", true), ("a/secrets/s?", "x", false), ("a", "s?x", false)] {
        let reference: SecretReference = from_value(json!({"namespace": namespace, "name": name})).unwrap();
        assert_eq!(csi.secrets(Some(&reference)).await.is_ok(), is_found, "{namespace} {name}");
    }
}

#[tokio::test]
async fn a_damaged_record_does_not_hide_the_other_volumes_in_use() {
    let root = tempfile::tempdir().unwrap();
    let node = Node::start(root.path(), json!({})).await;
    node.csi.set_up(&pod("a"), "v", &persistent(Value::Null), false).await.unwrap();
    for uid in ["a", "b"] {
        let folder = root.path().join(format!("pods/{uid}/volumes/kubernetes.io~csi/damaged"));
        fs::create_dir_all(&folder).unwrap();
        fs::write(folder.join("vol_data.json"), "").unwrap();
    }
    let restarted = Csi::new(node.api.client(), root.path().to_owned(), "n1".into());
    assert!(restarted.in_use().borrow().contains(IN_USE));
}

#[tokio::test(start_paused = true)]
async fn a_missing_csi_node_is_created_again() {
    let (root, api) = (tempfile::tempdir().unwrap(), FakeApi::new([("nodes", json!({"metadata": {"name": "n1"}}))]));
    let csi = Csi::new(api.client(), root.path().to_owned(), "n1".into());
    let hardware = Hardware::new(&api.client(), &crate::testing::options(root.path()).1, "n1");
    // The fake server forgets each write. The paused clock advances only when no work is left.
    let limit = Duration::from_secs(6 * 60);
    assert!(tokio::time::timeout(limit, csi.register_plugins(&hardware)).await.is_err());
    assert_eq!(api.writes().iter().filter(|write| write.path.ends_with("/csinodes")).count(), 2);
}

#[tokio::test]
async fn only_calls_that_may_have_had_an_effect_are_undone() {
    let root = tempfile::tempdir().unwrap();
    let node = Node::start(root.path(), json!({})).await;
    let both = "NodeUnpublishVolume NodeUnstageVolume";
    let cases = [
        (false, "NodeStageVolume", Code::NotFound, ""),
        (false, "NodeStageVolume", Code::DeadlineExceeded, "NodeUnstageVolume"),
        (false, "NodePublishVolume", Code::Internal, "NodeUnstageVolume"),
        (false, "NodePublishVolume", Code::Aborted, both),
        (false, "NodePublishVolume", Code::Ok, both),
        (true, "NodeStageVolume", Code::NotFound, both),
        (true, "NodePublishVolume", Code::NotFound, both),
    ];
    for (has_succeeded_before, method, code, undone) in cases {
        let set_up = async || node.csi.set_up(&pod("a"), "v", &persistent(Value::Null), false).await;
        if has_succeeded_before {
            set_up().await.unwrap();
        }
        node.failures.lock().insert(method, code);
        set_up().await.unwrap_err();
        set_up().await.unwrap_err();
        node.failures.lock().clear();
        node.take_calls();
        node.release("a").await;
        assert_eq!(node.take_calls().join(" "), undone, "{method} {code:?}");
        assert!(node.csi.in_use().borrow().is_empty());
    }
}

#[tokio::test]
async fn a_volume_that_was_never_staged_is_released_without_its_driver() {
    let root = tempfile::tempdir().unwrap();
    let node = Node::start(root.path(), json!({})).await;
    node.failures.lock().insert("NodeStageVolume", Code::NotFound);
    node.csi.set_up(&pod("a"), "v", &persistent(Value::Null), false).await.unwrap_err();
    Csi::new(node.api.client(), root.path().to_owned(), "n1".into()).tear_down("a").await.unwrap();
}

#[tokio::test]
async fn a_failed_expansion_is_reported_and_an_impossible_one_does_not_block_the_pod() {
    let root = tempfile::tempdir().unwrap();
    let node = Node::start(root.path(), json!({})).await;
    let cases = [
        (Code::OutOfRange, "2Ki", true, "NodeResizeInfeasible"),
        (Code::FailedPrecondition, "2Ki", true, "NodeResizeInProgress"),
        (Code::Internal, "2Ki", false, "NodeResizeInProgress"),
        (Code::Internal, "1Ki", true, "NodeResizeInfeasible"),
    ];
    for (code, requested, starts, state) in cases {
        node.failures.lock().insert("NodeExpandVolume", code);
        let conditions = json!([{"type": "FileSystemResizePending"}]);
        let mut volume = persistent(json!({"conditions": conditions, "allocatedResources": {"storage": "2Ki"}}));
        volume.claim.as_mut().unwrap().spec =
            from_value(json!({"resources": {"requests": {"storage": requested}}})).unwrap();
        assert_eq!(node.csi.set_up(&pod("a"), "v", &volume, false).await.is_ok(), starts, "{code:?}");
        let status = node.api.writes().pop().unwrap().body["status"].take();
        assert_eq!(status["allocatedResourceStatuses"]["storage"], state);
        assert_eq!((&status["conditions"][1]["type"], &status["capacity"]), (&json!("NodeResizeError"), &Value::Null));

        node.failures.lock().clear();
        node.take_calls();
        node.csi.set_up(&pod("a"), "v", &persistent(status), true).await.unwrap();
        assert_eq!(node.take_calls().is_empty(), state == "NodeResizeInfeasible");
    }
}

#[tokio::test]
async fn a_failed_expansion_is_retried_with_a_resizer_that_sets_only_the_condition() {
    let root = tempfile::tempdir().unwrap();
    let node = Node::start(root.path(), json!({})).await;
    node.failures.lock().insert("NodeExpandVolume", Code::OutOfRange);
    let since = "2026-01-01T00:00:00Z";
    let conditions =
        json!([{"type": "FileSystemResizePending"}, {"type": "NodeResizeError", "lastTransitionTime": since}]);
    node.csi.set_up(&pod("a"), "v", &persistent(json!({"conditions": conditions})), false).await.unwrap();
    let status = node.api.writes().pop().unwrap().body["status"].take();

    node.take_calls();
    node.csi.set_up(&pod("a"), "v", &persistent(status.clone()), true).await.unwrap();
    assert_eq!(node.take_calls(), ["NodeExpandVolume"]);
    assert_eq!(status["conditions"][1]["lastTransitionTime"], since);
}

#[tokio::test]
async fn a_waiting_pod_releases_an_attachment_that_the_driver_does_not_need() {
    let (root, volume) = (tempfile::tempdir().unwrap(), persistent(Value::Null));
    let node = Node::start(root.path(), json!({})).await;
    node.failures.lock().insert("NodeStageVolume", Code::NotFound);
    for uid in ["a", "b"] {
        node.csi.set_up(&pod(uid), "v", &volume, false).await.unwrap_err();
    }
    drop(node);
    let node = Node::start(root.path(), json!({"attachRequired": false})).await;
    for (uid, is_in_use) in [("a", true), ("b", false)] {
        node.csi.set_up(&pod(uid), "v", &volume, false).await.unwrap();
        assert_eq!(node.csi.in_use().borrow().contains(IN_USE), is_in_use);
    }
}

#[tokio::test]
async fn the_limit_of_volumes_is_updated_without_removing_the_driver() {
    let root = tempfile::tempdir().unwrap();
    let node = Node::start(root.path(), json!({"nodeAllocatableUpdatePeriodSeconds": 1})).await;
    for limit in [2, 5] {
        *node.limit.lock() = limit;
        let written = node.api.until(|write| (write.body["spec"]["drivers"] == entries(limit)).then_some(()));
        tokio::time::timeout(WAIT_MAX, written).await.unwrap();
    }
    let lists: Vec<_> =
        node.api.writes().iter().filter_map(|write| write.body["spec"].get("drivers").cloned()).collect();
    assert_eq!(lists, [3, 2, 5].map(entries));
}

#[tokio::test]
async fn an_attachment_that_exceeds_the_limit_updates_it() {
    let root = tempfile::tempdir().unwrap();
    let status = json!({"attached": false, "attachError": {"errorCode": Code::ResourceExhausted as i32}});
    let node = Node::with_attachment(root.path(), json!({"nodeAllocatableUpdatePeriodSeconds": 3600}), status).await;
    let (pod, volume, mut in_use) = (pod("a"), persistent(Value::Null), node.csi.in_use());
    tokio::select! {
        biased;
        _ = in_use.changed() => {}
        outcome = node.csi.set_up(&pod, "v", &volume, false) => panic!("{outcome:?}"),
    }
    *node.limit.lock() = 2;
    assert_eq!(node.csi.check_limits("a").await.as_deref(), Some("v"));
    let written = node.api.until(|write| (write.body["spec"]["drivers"] == entries(2)).then_some(()));
    tokio::time::timeout(WAIT_MAX, written).await.unwrap();
}

#[tokio::test]
async fn the_volumes_of_a_pod_share_their_tokens() {
    let root = tempfile::tempdir().unwrap();
    let rules = json!({"volumeLifecycleModes": ["Ephemeral"], "tokenRequests": [{"audience": "vault"}]});
    let node = Node::start(root.path(), rules).await;
    let token = json!({"token": "t", "expirationTimestamp": "2100-01-01T00:00:00Z"});
    node.api.respond_at("/token", json!({"metadata": {}, "status": token}));
    let requests_after = async |uid: &str, name: &str| {
        let volume = Volume::inline(&pod(uid), name, &from_value(json!({"driver": "disks"})).unwrap());
        node.csi.set_up(&pod(uid), name, &volume, false).await.unwrap();
        let sent = &node.last::<Publish>().volume_context["csi.storage.k8s.io/serviceAccount.tokens"];
        assert_eq!(serde_json::from_str::<Value>(sent).unwrap(), json!({"vault": token}));
        node.api.writes().iter().filter(|write| write.path.ends_with("/token")).count()
    };
    assert_eq!(requests_after("a", "first").await, 1);
    assert_eq!(requests_after("a", "second").await, 1);
    assert_eq!(requests_after("b", "first").await, 2);
    node.release("a").await;
    assert_eq!(requests_after("a", "first").await, 3, "the tokens of a released pod are dropped");
}

impl Node {
    /// Runs `work` until the driver has received a call of this method.
    async fn until_call(&self, method: &str, work: impl Future) {
        let called = async {
            while !self.calls.lock().iter().any(|call| call.0 == method) {
                tokio::task::yield_now().await;
            }
        };
        tokio::select! {
            _ = work => panic!("the work has ended before {method}"),
            called = tokio::time::timeout(WAIT_MAX, called) => called.unwrap(),
        }
    }
}

#[tokio::test]
async fn a_volume_stays_locked_until_the_call_for_a_deleted_pod_has_ended() {
    for method in ["NodeStageVolume", "NodePublishVolume"] {
        let root = tempfile::tempdir().unwrap();
        let node = Node::start(root.path(), json!({})).await;
        node.failures.lock().insert(method, Code::Cancelled);
        node.until_call(method, Box::pin(node.csi.set_up(&pod("a"), "v", &persistent(Value::Null), false))).await;
        let lock = tokio::task::unconstrained(node.csi.locks.lock(IN_USE.to_owned()));
        assert!(futures::FutureExt::now_or_never(lock).is_none(), "{method}");
    }
}

#[tokio::test]
async fn a_broken_staging_mount_is_left_to_the_driver() {
    let root = tempfile::tempdir().unwrap();
    let node = Node::start(root.path(), json!({})).await;
    node.csi.set_up(&pod("a"), "v", &persistent(Value::Null), false).await.unwrap();
    // As with a FUSE mount without its process, the name exists but `stat` fails.
    let staging = root.path().join(Record::of_pod(root.path(), "a").pop().unwrap().unwrap().staging());
    fs::remove_dir(&staging).unwrap();
    std::os::unix::fs::symlink("missing", staging).unwrap();
    node.csi.set_up(&pod("b"), "v", &persistent(Value::Null), false).await.unwrap();
}

#[tokio::test]
async fn a_running_pod_does_not_wait_for_the_fs_group_of_another_one() {
    let root = tempfile::tempdir().unwrap();
    let (node, volume) = (Node::start(root.path(), json!({"fsGroupPolicy": "File"})).await, persistent(Value::Null));
    node.csi.set_up(&pod("a"), "v", &volume, false).await.unwrap();
    node.take_calls();
    let spec = json!({"containers": [], "securityContext": {"fsGroup": 1}});
    let new: Pod = from_value(json!({"metadata": {"namespace": "without-threads", "uid": "b"}, "spec": spec})).unwrap();
    // The change of ownership cannot begin while these keep all threads of the namespace.
    let (_keeps_threads, released) = tokio::sync::watch::channel(());
    let mut hanging = futures::future::join_all((0..64).map(|_| {
        let mut released = released.clone();
        crate::volumes::in_volumes(&new, true, move |_| Ok(futures::executor::block_on(released.changed())))
    }));
    assert!(futures::poll!(&mut hanging).is_pending());

    let mut starting = Box::pin(node.csi.set_up(&new, "v", &volume, false));
    node.until_call("NodePublishVolume", &mut starting).await;
    let running = pod("a");
    tokio::select! {
        outcome = starting => panic!("the change of ownership has ended: {outcome:?}"),
        refreshed = tokio::time::timeout(WAIT_MAX, node.csi.set_up(&running, "v", &volume, true)) => refreshed.unwrap().unwrap(),
    }
}
