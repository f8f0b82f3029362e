//! Device plugins.

use super::cpus::{STATIC, guaranteed, options_with};
use super::plugin::{Messages, Server, one};
use super::*;
use crate::csi::messages::{PluginInfo, RegistrationStatus};
use crate::hardware::device_api::*;
use crate::hardware::device_plugins::{DevicePlugins, STOPPED_MAX};
use crate::rpc;
use futures::StreamExt;
use prost::Message;
use std::path::Path;
use tokio::sync::watch;

pub(super) const GPU: &str = "example.com/gpu";

/// A plugin that prefers the last devices, and cannot allocate the device `x`. Only `a` and `b` are on NUMA node 0.
/// `Allocate` of the device `h` hangs until the plugin is dropped, and then fails.
pub(super) struct Plugin {
    server: Server,
    /// Each letter is a device; capital ones are unhealthy. The stream of lists ends when this is dropped.
    devices: watch::Sender<&'static str>,
}

impl Plugin {
    fn start(socket: &Path, letters: &'static str) -> Self {
        let (devices, changes) = watch::channel(letters);
        Self { server: Server::start(socket, move |path, request| respond(path, request, changes.clone())), devices }
    }

    pub(super) async fn registered(root: &Path, letters: &'static str) -> Self {
        let plugin = Self::start(&root.join("device-plugins/gpu.sock"), letters);
        register(root, "v1beta1", GPU).await.unwrap();
        plugin
    }
}

fn respond(path: &str, request: &[u8], mut changes: watch::Receiver<&'static str>) -> Messages {
    match path {
        "/pluginregistration.Registration/GetInfo" => one(PluginInfo {
            kind: "DevicePlugin".into(),
            name: GPU.into(),
            endpoint: String::new(),
            supported_versions: vec!["v1alpha1".into(), "v1beta1".into()],
        }),
        "/v1beta1.DevicePlugin/GetDevicePluginOptions" => {
            one(PluginOptions { pre_start_required: true, get_preferred_allocation_available: true })
        }
        "/v1beta1.DevicePlugin/ListAndWatch" => {
            changes.mark_changed();
            let lists = futures::stream::unfold(changes, |mut changes| async move {
                changes.changed().await.ok()?;
                let letters = *changes.borrow_and_update();
                Some((DeviceList { devices: letters.chars().map(device).collect() }.encode_to_vec(), changes))
            });
            lists.boxed()
        }
        "/v1beta1.DevicePlugin/GetPreferredAllocation" => {
            let available = PreferenceRequest::decode(request).unwrap().containers.remove(0).available;
            one(IdsByContainer { containers: vec![DeviceIds { ids: available.into_iter().rev().collect() }] })
        }
        "/v1beta1.DevicePlugin/Allocate" => {
            let ids = IdsByContainer::decode(request).unwrap().containers[0].ids.concat();
            if ids == "h" {
                let hang = async move {
                    while changes.changed().await.is_ok() {}
                    AllocateResponse::default().encode_to_vec()
                };
                return futures::stream::once(hang).boxed();
            }
            let access = json!({
                "envs": {"GPUS": ids, "OWN": "plugin"},
                "mounts": [{"container_path": "/lib/gpu", "host_path": "/opt/gpu", "read_only": true}],
                "devices": [{"container_path": "/dev/gpu", "host_path": "/dev/null", "permissions": "rw"}],
                "annotations": {"vendor": "example"},
                "cdi_devices": [{"name": format!("{GPU}={ids}")}],
            });
            let containers = if ids == "x" { Vec::new() } else { vec![serde_json::from_value(access).unwrap()] };
            one(AllocateResponse { containers })
        }
        _ => one(()),
    }
}

fn device(letter: char) -> Device {
    let health = if letter.is_lowercase() { "Healthy" } else { "Unhealthy" };
    let topology = Some(TopologyInfo { nodes: vec![NumaNode { id: i64::from(!"ab".contains(letter)) }] });
    Device { id: letter.to_lowercase().to_string(), health: health.into(), topology }
}

async fn register(root: &Path, version: &str, name: &str) -> Result<(), String> {
    let request = RegisterRequest { version: version.into(), endpoint: "gpu.sock".into(), resource_name: name.into() };
    rpc::call(&root.join("device-plugins/kubelet.sock"), "/v1beta1.Registration/Register", request).await
}

async fn start(root: &Path) -> Node {
    Node::start(options(root).0, FakeApi::new([node(), idle_pod()]), FaultyRuntime::new()).await
}

pub(super) async fn reports(node: &Node, capacity: &str, allocatable: &str) {
    let is_wanted = |status: &Value| status["capacity"][GPU] == capacity && status["allocatable"][GPU] == allocatable;
    node.write(|write| is_wanted(&write.body["status"]).then_some(())).await;
}

pub(super) fn gpus(config: &ContainerConfig) -> &str {
    config.envs.iter().find(|(name, _)| name == "GPUS").map_or("", |(_, value)| value.as_str())
}

async fn rejection(node: &Node, name: &str, count: &str) -> String {
    node.api.change("pods", pod(name, json!({GPU: count})));
    let status = node.status(name, "Failed").await;
    assert_eq!(status["reason"], "UnexpectedAdmissionError");
    let cause = status["message"].as_str().unwrap().strip_prefix("Pod was rejected: Allocate failed due to ");
    cause.unwrap().strip_suffix(", which is unexpected").unwrap().to_owned()
}

// proves: KL-19
#[tokio::test]
async fn a_container_gets_the_devices_of_its_init_container_and_those_that_the_plugin_prefers() {
    let root = tempfile::tempdir().unwrap();
    let node = start(root.path()).await;
    let plugin = Plugin::registered(root.path(), "abcD").await;
    reports(&node, "4", "3").await;
    let mut pod = pod("p", json!({GPU: "2", "example.com/made-up": "1"}));
    pod["spec"]["initContainers"] = json!([container("init", json!({GPU: "1"}))]);
    pod["spec"]["containers"][0]["env"] = json!([{"name": "OWN", "value": "pod"}]);
    pod["spec"]["containers"][0]["args"] = json!(["$(GPUS)", "$(OWN)"]);
    node.api.change("pods", pod);
    assert_eq!(gpus(&node.container("init", 0).await), "c");
    node.end("init", 0).await;

    let config = node.container("p", 0).await;
    assert_eq!(config.args, ["bc", "pod"]);
    assert_eq!(Vec::from_iter(&config.cdi_devices), ["example.com/gpu=bc"]);
    assert_eq!((&*config.devices[0].host_path, &*config.devices[0].permissions), ("/dev/null", "rw"));
    assert!(config.mounts.iter().any(|mount| mount.host_path == "/opt/gpu" && mount.readonly));
    assert_eq!(config.annotations["vendor"], "example");
    let prepared = plugin.server.calls::<DeviceIds>("PreStartContainer");
    assert_eq!(Vec::from_iter(prepared.iter().map(|call| call.ids.concat())), ["c", "bc"]);
    assert!(!root.path().join("pods/idle/hardware.json").exists());

    plugin.devices.send_replace("abcde");
    reports(&node, "5", "5").await;
    drop(plugin);
    reports(&node, "5", "0").await;
}

#[tokio::test]
async fn devices_stay_assigned_across_a_restart_of_the_agent_until_their_pod_is_gone() {
    let (root, first) = (tempfile::tempdir().unwrap(), pod("first", json!({GPU: "1"})));
    let node = start(root.path()).await;
    let plugin = Plugin::registered(root.path(), "ab").await;
    reports(&node, "2", "2").await;
    node.api.change("pods", first.clone());
    node.status("first", "Running").await;
    let runtime = node.stop().await;
    drop(plugin);

    let api = FakeApi::new([super::node(), idle_pod(), ("pods", first.clone())]);
    let node = Node::start(options(root.path()).0, api, runtime).await;
    reports(&node, "0", "0").await;
    assert!(!root.path().join("device-plugins/gpu.sock").exists(), "the signal to register again");
    let cause = rejection(&node, "early", "1").await;
    assert_eq!(cause, "no healthy devices present; cannot allocate unhealthy devices example.com/gpu");
    let plugin = Plugin::registered(root.path(), "ab").await;
    reports(&node, "2", "2").await;
    node.end("first", 1).await;
    assert_eq!(gpus(&node.container("first", 1).await), "b");
    let cause = rejection(&node, "large", "2").await;
    assert_eq!(cause, "requested number of devices unavailable for example.com/gpu. Requested: 2, Available: 1");
    assert!(plugin.server.calls::<IdsByContainer>("Allocate").is_empty());

    // The next pod arrives while the devices are still in use.
    node.runtime.inject("stop_pod_sandbox", crate::testing::runtime::Fault::Fails);
    node.api.remove("pods", first);
    node.api.change("pods", pod("next", json!({GPU: "2"})));
    assert_eq!(gpus(&node.container("next", 0).await), "ab");
}

#[tokio::test]
async fn a_plugin_of_the_plugin_registry_is_used_and_its_failure_rejects_the_pod() {
    let root = tempfile::tempdir().unwrap();
    let plugin = Plugin::start(&root.path().join("plugins_registry/gpu.sock"), "x");
    let node = start(root.path()).await;
    reports(&node, "1", "1").await;
    assert_eq!(rejection(&node, "p", "1").await, "no containers return in allocation response");
    let notifications = || plugin.server.calls::<RegistrationStatus>("NotifyRegistrationStatus");
    until(|| !notifications().is_empty()).await;
    assert!(notifications()[0].plugin_registered);
}

#[tokio::test]
async fn a_hanging_plugin_does_not_delay_pods_that_need_other_hardware() {
    let (root, api) = (tempfile::tempdir().unwrap(), FakeApi::new([node(), idle_pod()]));
    let agent = Node::start(options_with(root.path(), STATIC), api, FaultyRuntime::new()).await;
    let plugin = Plugin::registered(root.path(), "h").await;
    reports(&agent, "1", "1").await;
    agent.api.change("pods", guaranteed("stuck", json!({"cpu": "2", GPU: "1"})));
    until(|| !plugin.server.calls::<IdsByContainer>("Allocate").is_empty()).await;
    // The CPUs 1 and 5 are reserved for the first pod until its admission fails.
    agent.api.change("pods", guaranteed("other", json!({"cpu": "2"})));
    assert_eq!(agent.container("other", 0).await.resources.cpuset_cpus, "2,6");
    drop(plugin);
    agent.status("stuck", "Failed").await;
    agent.api.change("pods", guaranteed("last", json!({"cpu": "4"})));
    assert_eq!(agent.container("last", 0).await.resources.cpuset_cpus, "1,3,5,7");
}

#[tokio::test]
async fn other_versions_and_names_of_native_resources_are_rejected() {
    let root = tempfile::tempdir().unwrap();
    let _node = start(root.path()).await;
    let error = register(root.path(), "v1", GPU).await.unwrap_err();
    assert!(error.contains("requested API version \"v1\" is not supported"), "{error}");
    for name in ["cpu", "kubernetes.io/gpu", "requests.a/b", "a/b/c", &"%ä/".repeat(100)] {
        let error = register(root.path(), "v1beta1", name).await.unwrap_err();
        assert_eq!(error, format!("rpc error: code = Unknown desc = the ResourceName {name:?} is invalid"));
    }
}

#[tokio::test]
async fn a_resource_without_a_plugin_is_forgotten_only_when_the_node_shows_no_capacity() {
    let root = tempfile::tempdir().unwrap();
    std::fs::write(root.path().join("device-resources.json"), json!([GPU]).to_string()).unwrap();
    for (capacity, time, is_known) in [("0", Duration::ZERO, true), ("2", STOPPED_MAX, true), ("0", STOPPED_MAX, false)]
    {
        let api =
            FakeApi::new([("nodes", json!({"metadata": {"name": "n1"}, "status": {"capacity": {GPU: capacity}}}))]);
        let load = || DevicePlugins::new(api.client(), root.path(), "n1");
        let plugins = load();
        plugins.expire(tokio::time::Instant::now() + time).await;
        assert_eq!([plugins, load()].map(|one| one.resources().contains_key(GPU)), [is_known; 2]);
    }
}
