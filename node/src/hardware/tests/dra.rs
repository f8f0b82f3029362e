//! Dynamic Resource Allocation.

use super::plugin::{Server, one};
use super::*;
use crate::csi::messages::{PluginInfo, RegistrationStatus};
use crate::hardware::dra::Dra;
use crate::hardware::dra_api::*;
use crate::hardware::dra_drivers::{ABSENCE_MAX, Drivers};
use crate::records;
use prost::Message;
use std::path::Path;
use tokio::time::Instant;

const PREPARE: &str = "NodePrepareResources";
const UNPREPARE: &str = "NodeUnprepareResources";

/// Starts the driver `d.io`, which cannot prepare the claim `broken` or unprepare the claim `stuck`.
fn driver(root: &Path) -> Server {
    Server::start(&root.join("plugins_registry/dra.sock"), |path, request| {
        let uid = || ClaimsRequest::decode(request).unwrap().claims.remove(0).uid;
        match path {
            "/pluginregistration.Registration/GetInfo" => one(PluginInfo {
                kind: "DRAPlugin".into(),
                name: "d.io".into(),
                endpoint: "/var/lib/kubelet/plugins_registry/dra.sock".into(),
                supported_versions: vec!["v1beta1.DRAPlugin".into(), "v1.DRAPlugin".into()],
            }),
            "/k8s.io.kubelet.pkg.apis.dra.v1.DRAPlugin/NodePrepareResources" => {
                let device = PreparedDevice { request_names: Vec::new(), cdi_device_ids: vec!["d.io/gpu=0".into()] };
                let error = if uid() == "broken" { "on purpose" } else { "" }.to_owned();
                one(PrepareResponse { claims: [(uid(), Prepared { devices: vec![device], error })].into() })
            }
            "/k8s.io.kubelet.pkg.apis.dra.v1.DRAPlugin/NodeUnprepareResources" => {
                let error = if uid() == "stuck" { "on purpose" } else { "" }.to_owned();
                one(UnprepareResponse { claims: [(uid(), Unprepared { error })].into() })
            }
            _ => one(()),
        }
    })
}

/// A claim that is reserved for the pods `a` and `b`.
fn claim(name: &str) -> (&'static str, Value) {
    let result = json!({"request": "r", "driver": "d.io", "pool": "p", "device": name});
    let status = json!({"allocation": {"devices": {"results": [result]}}, "reservedFor": [{"uid": "a"}, {"uid": "b"}]});
    ("resourceclaims", json!({"metadata": {"name": name, "namespace": "a", "uid": name}, "status": status}))
}

fn user(name: &str, claim: &str) -> Value {
    let mut pod = pod(name, json!({}));
    pod["spec"]["resourceClaims"] = json!([{"name": "x", "resourceClaimName": claim}]);
    pod["spec"]["containers"][0]["resources"]["claims"] = json!([{"name": "x"}]);
    pod
}

/// The UIDs of the claims in the calls of a method.
fn calls(driver: &Server, method: &str) -> Vec<String> {
    driver.calls::<ClaimsRequest>(method).into_iter().flat_map(|call| call.claims).map(|claim| claim.uid).collect()
}

async fn fails_with(node: &Node, cause: &str) {
    let is_wanted =
        |event: &Value| event["reason"] == "FailedPrepareDynamicResources" && event.to_string().contains(cause);
    node.write(|write| is_wanted(&write.body).then_some(())).await;
}

// proves: KL-19
#[tokio::test]
async fn a_shared_claim_is_prepared_once_and_unprepared_with_its_last_pod_also_after_a_restart() {
    let root = tempfile::tempdir().unwrap();
    let api = FakeApi::new([node(), idle_pod(), claim("c"), ("pods", user("a", "c")), ("pods", user("b", "c"))]);
    let first = Node::start(options(root.path()).0, api, FaultyRuntime::new()).await;
    fails_with(&first, "DRA driver d.io is not registered").await;
    assert!(first.runtime.inner.list_pod_sandboxes(Some("a")).await.unwrap().is_empty());
    let driver = driver(root.path());
    for name in ["a", "b"] {
        first.status(name, "Running").await;
        assert_eq!(Vec::from_iter(first.container(name, 0).await.cdi_devices), ["d.io/gpu=0"]);
    }
    assert!(first.container("idle", 0).await.cdi_devices.is_empty());
    let runtime = first.stop().await;

    // The pod `b` is deleted while the agent does not run.
    let api = FakeApi::new([node(), idle_pod(), ("pods", user("a", "c"))]);
    let second = Node::start(options(root.path()).0, api, runtime).await;
    until(|| !root.path().join("pods/b").exists()).await;
    second.end("a", 1).await;
    assert_eq!(Vec::from_iter(second.container("a", 1).await.cdi_devices), ["d.io/gpu=0"]);
    assert!(calls(&driver, UNPREPARE).is_empty());
    second.api.remove("pods", user("a", "c"));
    until(|| !root.path().join("pods/a").exists()).await;
    assert_eq!([calls(&driver, PREPARE), calls(&driver, UNPREPARE)], [["c"]; 2]);
}

#[tokio::test]
async fn a_pod_does_not_start_with_a_claim_that_is_not_reserved_for_it_or_not_prepared() {
    let root = tempfile::tempdir().unwrap();
    let (driver, api) = (driver(root.path()), FakeApi::new([node(), idle_pod(), claim("c"), claim("broken")]));
    let node = Node::start(options(root.path()).0, api, FaultyRuntime::new()).await;
    until(|| !driver.calls::<RegistrationStatus>("NotifyRegistrationStatus").is_empty()).await;
    node.api.change("pods", user("intruder", "c"));
    fails_with(&node, "pod intruder (intruder) is not allowed to use ResourceClaim c (c)").await;
    node.api.change("pods", user("a", "broken"));
    fails_with(&node, "NodePrepareResources failed for ResourceClaim broken: on purpose").await;
    assert_eq!(node.runtime.inner.list_pod_sandboxes(None).await.unwrap().len(), 1);
    assert!(calls(&driver, PREPARE).iter().all(|uid| uid == "broken"));

    node.api.remove("pods", user("a", "broken"));
    until(|| calls(&driver, UNPREPARE) == ["broken"]).await;
}

#[tokio::test]
async fn a_container_with_claims_does_not_start_if_the_runtime_would_ignore_its_devices() {
    let (root, mut runtime) = (tempfile::tempdir().unwrap(), FaultyRuntime::new());
    runtime.version = Some(node_cri::Version { name: "containerd".into(), version: "1.6.20".into() });
    let _driver = driver(root.path());
    let api = FakeApi::new([node(), idle_pod(), claim("c"), ("pods", user("a", "c"))]);
    let node = Node::start(options(root.path()).0, api, runtime).await;
    let message = "containerd 1.6.20 does not support the CDI devices of ResourceClaims";
    node.write(|write| write.body.to_string().contains(message).then_some(())).await;
    assert!(node.runtime.created().iter().all(|one| one.name == "idle"));
}

#[tokio::test]
async fn a_missing_driver_does_not_keep_the_other_claims_of_a_pod_prepared() {
    let (root, api) = (tempfile::tempdir().unwrap(), FakeApi::new([]));
    let record = |uid: &str, driver: &str| {
        let id = json!({"namespace": "a", "uid": uid, "name": uid});
        json!({"id": id, "allocated": [[driver, "p", "0"]], "prepared": []})
    };
    let file = root.path().join("pods/a/claims.json");
    let mut claims = json!({"1": record("1", "gone.io")});
    for uid in ["2", "stuck", "waiting"] {
        claims[uid] = record(uid, "d.io");
    }
    records::write(&file, &claims).unwrap();
    let (dra, server) = (Dra::new(api.client(), root.path(), "n1"), driver(root.path()));
    let socket = root.path().join("plugins_registry/dra.sock");
    let _registered = dra.drivers.register("d.io", &["v1.DRAPlugin".to_owned()], socket).unwrap();
    assert_eq!(dra.unprepare("a").await.unwrap_err(), "DRA driver gone.io is not registered");
    assert_eq!(calls(&server, UNPREPARE), ["2", "stuck"], "a driver gets no call after its first failure");
    claims.as_object_mut().unwrap().remove("2");
    assert_eq!(records::read::<Value>(&file), Some(claims));
}

/// Prepares a pod that names the claim `c`, which has this UID and no devices.
fn preparation(root: &Path, uid: &str) -> impl AsyncFn() -> Result<(), String> + use<> {
    let status = json!({"allocation": {}, "reservedFor": [{"uid": "a"}]});
    let api = FakeApi::new([("resourceclaims", json!({"metadata": {"name": "c", "uid": uid}, "status": status}))]);
    let dra = Dra::new(api.client(), root, "n1");
    async move || dra.prepare(&serde_json::from_value(user("a", "c")).unwrap(), &Default::default()).await
}

#[tokio::test]
async fn a_pod_gets_no_sandbox_after_its_prepared_claim_was_replaced() {
    let root = tempfile::tempdir().unwrap();
    preparation(root.path(), "old")().await.unwrap();
    let error = preparation(root.path(), "new")().await.unwrap_err();
    assert_eq!(error, "ResourceClaim c was replaced after it was prepared for the pod");
}

#[tokio::test]
async fn an_unchanged_record_is_not_written_again() {
    let root = tempfile::tempdir().unwrap();
    let (prepare, file) = (preparation(root.path(), "1"), root.path().join("pods/a/claims.json"));
    prepare().await.unwrap();
    std::fs::remove_file(&file).unwrap();
    prepare().await.unwrap();
    assert!(!file.exists());
}

#[tokio::test]
async fn the_claims_of_a_pod_are_limited() {
    let (root, mut pod) = (tempfile::tempdir().unwrap(), user("a", "c"));
    let claim = |name: usize| json!({"name": name.to_string(), "resourceClaimName": name.to_string()});
    pod["spec"]["resourceClaims"] = (0..257).map(claim).collect();
    let dra = Dra::new(FakeApi::new([]).client(), root.path(), "n1");
    let error = dra.prepare(&serde_json::from_value(pod).unwrap(), &Default::default()).await.unwrap_err();
    assert_eq!(error, "the pod has more than 256 ResourceClaims");
}

#[tokio::test]
async fn a_simulated_node_rejects_a_pod_with_claims() {
    let options = Options { real: None, ..options(Path::new("/r")).0 };
    let node = Node::start(options, FakeApi::new([idle_pod(), ("pods", user("a", "c"))]), FaultyRuntime::new()).await;
    assert_eq!(node.status("a", "Failed").await["reason"], "UnsupportedPodSpec");
}

#[tokio::test]
async fn the_slices_of_a_driver_are_deleted_once_when_it_has_been_gone_for_a_while() {
    let (root, api) = (tempfile::tempdir().unwrap(), FakeApi::new([]));
    let (load, services) = (|| Drivers::new(api.client(), root.path(), "n1"), ["v1.DRAPlugin".to_owned()]);
    let deleted = || Vec::from_iter(api.writes().into_iter().map(|write| write.query.replace("%3D", "=")));
    let (drivers, _server) = (load(), driver(root.path()));
    let crashed = root.path().join("crashed.sock");
    drop(std::os::unix::net::UnixListener::bind(&crashed).unwrap());
    let _alive = drivers.register("d.io", &services, root.path().join("plugins_registry/dra.sock")).unwrap();
    let _crashed = drivers.register("crashed.io", &services, crashed).unwrap();
    assert!(drivers.register("a,b", &services, root.path().to_owned()).is_err());
    for (time, count) in [(Duration::ZERO, 0), (ABSENCE_MAX, 1), (ABSENCE_MAX, 1)] {
        drivers.delete_abandoned_slices(Instant::now() + time).await;
        assert_eq!(deleted().len(), count);
    }
    assert!(deleted()[0].ends_with("spec.nodeName=n1%2Cspec.driver=crashed.io"), "{:?}", deleted());

    let restarted = load();
    restarted.delete_abandoned_slices(Instant::now() + ABSENCE_MAX).await;
    assert!(deleted().len() == 2 && deleted()[1].ends_with("spec.driver=d.io"), "{:?}", deleted());
}

#[tokio::test]
async fn the_older_instance_of_a_driver_is_used_if_the_newer_one_has_crashed() {
    let (root, services) = (tempfile::tempdir().unwrap(), ["v1.DRAPlugin".to_owned()]);
    let (drivers, _server) = (Drivers::new(FakeApi::new([]).client(), root.path(), "n1"), driver(root.path()));
    let crashed = root.path().join("crashed.sock");
    drop(std::os::unix::net::UnixListener::bind(&crashed).unwrap());
    let older = drivers.register("d.io", &services, root.path().join("plugins_registry/dra.sock")).unwrap();
    let newer = drivers.register("d.io", &services, crashed).unwrap();
    assert!(Arc::ptr_eq(&drivers.get("d.io").unwrap(), &newer));
    drivers.delete_abandoned_slices(Instant::now()).await;
    assert!(Arc::ptr_eq(&drivers.get("d.io").unwrap(), &older));
}

/// After a restore, the scheduler can allocate a device again that a running pod still has.
#[tokio::test]
async fn a_device_of_a_running_pod_is_prepared_for_another_claim_only_if_it_may_be_shared() {
    for (name, field, value, is_prepared) in [
        ("d", "adminAccess", json!(false), false),
        ("d", "adminAccess", json!(true), true),
        ("d", "shareID", json!("1"), true),
        ("d", "device", json!("other"), true),
        ("c", "device", json!("other"), false),
    ] {
        let (root, (_, mut second)) = (tempfile::tempdir().unwrap(), claim(name));
        let result = &mut second["status"]["allocation"]["devices"]["results"][0];
        result["device"] = "c".into();
        result[field] = value;
        let (roster, _server) = (crate::pods::roster::Roster::default(), driver(root.path()));
        // Each call has a new `Dra`, as after a restart of the agent.
        let prepare = async |pod: Value, claim: Value| {
            let dra = Dra::new(FakeApi::new([("resourceclaims", claim)]).client(), root.path(), "n1");
            let socket = root.path().join("plugins_registry/dra.sock");
            let _registered = dra.drivers.register("d.io", &["v1.DRAPlugin".to_owned()], socket).unwrap();
            let pod = std::sync::Arc::new(serde_json::from_value(pod).unwrap());
            roster.add(std::sync::Arc::clone(&pod), Default::default());
            dra.prepare(&pod, &roster).await
        };
        prepare(user("a", "c"), claim("c").1).await.unwrap();
        assert_eq!(prepare(user("b", name), second).await.is_ok(), is_prepared, "{name} with {field}");
    }
}

#[tokio::test]
async fn a_device_is_prepared_for_only_one_of_two_pods_that_start_together() {
    let (root, mut duplicate) = (tempfile::tempdir().unwrap(), claim("d"));
    duplicate.1["status"] = claim("c").1["status"].take();
    let api = FakeApi::new([claim("a"), claim("b"), claim("c"), duplicate]);
    let (dra, _server) = (Dra::new(api.client(), root.path(), "n1"), driver(root.path()));
    let socket = root.path().join("plugins_registry/dra.sock");
    let _registered = dra.drivers.register("d.io", &["v1.DRAPlugin".to_owned()], socket).unwrap();
    let roster = crate::pods::roster::Roster::default();
    // Each pod first waits for the driver because of a claim of its own.
    let prepare = async |name: &str, contested: &str| {
        let (mut pod, second) = (user(name, name), json!({"name": "y", "resourceClaimName": contested}));
        pod["spec"]["resourceClaims"].as_array_mut().unwrap().push(second);
        let pod = std::sync::Arc::new(serde_json::from_value(pod).unwrap());
        roster.add(std::sync::Arc::clone(&pod), Default::default());
        dra.prepare(&pod, &roster).await
    };
    let (first, second) = tokio::join!(prepare("a", "c"), prepare("b", "d"));
    assert_ne!(first.is_ok(), second.is_ok(), "{first:?}, {second:?}");
}
