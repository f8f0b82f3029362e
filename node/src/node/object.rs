//! Builds the metadata and the status of the Node object. Pure.

use super::firewall::network_condition;
use super::state::{Pressure, State, condition};
use crate::options::{Capacity, Options};
use crate::user_namespaces::handlers;
use api_machinery::quantity::{Format, Quantity};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Node;
use node_cri::{Handler, Image};
use serde_json::{Value, json};
use std::collections::BTreeSet;

/// The kubelet version with which this agent is compatible. Clients read it from the node's status.
pub const KUBELET_VERSION: &str = "v1.37.0";

/// Maximum number of images in a node's status (kubelet: `nodeStatusMaxImages`).
const IMAGES_MAX: usize = 50;
/// Maximum number of names of one image in a node's status, as in the kubelet.
const IMAGE_NAMES_MAX: usize = 5;
const USER_NAMESPACE: &str = "runningInUserNamespace";
/// The features of NodeDeclaredFeatures that this agent has, sorted. See `pods::worker::resizing` and `pods::plan::restart_rules`.
const DECLARED_FEATURES: [&str; 3] = [
    "InPlacePodLevelResourcesVerticalScaling",
    "InPlacePodVerticalScalingInitContainers",
    "RestartAllContainersOnContainerExits",
];
/// Fields of `nodeInfo` that older API servers drop.
const NEW_FIELDS: [&str; 2] = [USER_NAMESPACE, "swap"];
/// Fields that a new status has only if they have changed.
const HANDLERS: &str = "runtimeHandlers";
const FEATURES: &str = "features";

/// Facts about the machine and its runtime.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Machine {
    /// Such as `containerd://1.6.20`.
    pub runtime_version: String,
    /// Such as `6.1.0-18-amd64`.
    pub kernel_version: String,
    /// Such as `Debian GNU/Linux 12 (bookworm)`.
    pub os_image: String,
    /// `/etc/machine-id`.
    pub machine_id: String,
    /// From the firmware; empty if it has none.
    pub system_uuid: String,
    /// Changes at each boot.
    pub boot_id: String,
    /// True if this process runs in a user namespace of its own.
    pub in_user_namespace: bool,
}

impl Machine {
    pub fn read(runtime_version: String) -> Self {
        let text = |path: &str| std::fs::read_to_string(path).unwrap_or_default().trim().to_owned();
        let release = text("/etc/os-release");
        let pretty = release.lines().find_map(|line| line.strip_prefix("PRETTY_NAME="));
        Self {
            runtime_version,
            kernel_version: text("/proc/sys/kernel/osrelease"),
            os_image: pretty.unwrap_or("Linux").trim_matches('"').to_owned(),
            machine_id: text("/etc/machine-id"),
            system_uuid: text("/sys/class/dmi/id/product_uuid"),
            boot_id: text("/proc/sys/kernel/random/boot_id"),
            in_user_namespace: maps_users(&text("/proc/self/uid_map")),
        }
    }
}

/// True if this map of user IDs is not that of the initial user namespace, which maps every ID to itself.
fn maps_users(map: &str) -> bool {
    !map.is_empty() && map.split_whitespace().ne(["0", "0", "4294967295"])
}

/// The node's metadata: the labels that every node has, the configured labels, and an annotation with which the kubelet
/// announces by default that a controller attaches volumes.
pub fn metadata(options: &Options) -> Value {
    let mut labels = json!({
        "kubernetes.io/hostname": options.node_name,
        "kubernetes.io/os": "linux",
        "kubernetes.io/arch": architecture(),
        "beta.kubernetes.io/os": "linux",
        "beta.kubernetes.io/arch": architecture(),
    });
    if let Some(map) = labels.as_object_mut() {
        map.extend(options.labels.iter().map(|(key, value)| (key.clone(), json!(value))));
    }
    let annotations = json!({ "volumes.kubernetes.io/controller-managed-attach-detach": "true" });
    json!({ "name": options.node_name, "labels": labels, "annotations": annotations })
}

/// The node's current state.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Health {
    /// Reason why the container runtime is not ready, if it is not.
    pub runtime_error: Option<String>,
    pub pressure: Pressure,
    pub is_firewall_failing: bool,
    pub images: Vec<Image>,
    pub handlers: Vec<Handler>,
    /// True if the runtime supports `supplementalGroupsPolicy: Strict`; `None` if it reports no features.
    pub has_strict_groups: Option<bool>,
    pub volumes_in_use: Option<BTreeSet<String>>,
}

/// The node's status. Conditions that did not change keep their transition time from `current`.
pub fn status(options: &Options, machine: &Machine, health: &Health, current: Option<&Node>, now: Timestamp) -> Value {
    let resources = |capacity: &Capacity| {
        json!({
            "cpu": format_cpu(capacity.milli_cpu),
            "memory": kibibytes(capacity.memory_bytes),
            "ephemeral-storage": quantity(capacity.ephemeral_storage_bytes, Format::DecimalSi),
            "pods": capacity.pods.to_string(),
            "hugepages-1Gi": "0",
            "hugepages-2Mi": "0",
        })
    };
    let mut allocatable = resources(&options.allocatable());
    if let Some(status) = current.and_then(|node| node.status.as_ref()) {
        // Administrators add and remove extended resources in the capacity only. Null removes one.
        let names = status.capacity.iter().chain(&status.allocatable).flat_map(|list| list.keys());
        for name in names.filter(|name| name.contains('/')) {
            allocatable[name] = json!(status.capacity.as_ref().and_then(|capacity| capacity.get(name)));
        }
    }
    let in_use = current.and_then(|node| node.status.as_ref()?.volumes_in_use.as_ref());
    let mut conditions = health.pressure.conditions().to_vec();
    conditions.extend(network_condition(health.is_firewall_failing, current));
    conditions.push(match &health.runtime_error {
        None => condition("Ready", "True", "KubeletReady", "kubelet is posting ready status"),
        Some(why) => condition("Ready", "False", "KubeletNotReady", why),
    });
    for condition in &mut conditions {
        condition["lastHeartbeatTime"] = json!(seconds(now));
        let before = transition(current, &condition["type"], &condition["status"]);
        condition["lastTransitionTime"] = json!(before.unwrap_or_else(|| seconds(now)));
    }
    let ips = options.node_ips().into_iter();
    let mut addresses: Vec<Value> = ips.map(|ip| json!({ "type": "InternalIP", "address": ip })).collect();
    addresses.push(json!({ "type": "Hostname", "address": options.node_name }));
    let mut status = json!({
        "capacity": resources(&options.capacity),
        "allocatable": allocatable,
        "conditions": conditions,
        "addresses": addresses,
        "images": images(&health.images),
        "volumesInUse": health.volumes_in_use.as_ref().map_or_else(|| json!(in_use), |names| json!(names)),
        "declaredFeatures": DECLARED_FEATURES,
        "daemonEndpoints": { "kubeletEndpoint": { "Port": options.server_port } },
        "nodeInfo": {
            "machineID": machine.machine_id, "bootID": machine.boot_id,
            "systemUUID": if machine.system_uuid.is_empty() { &machine.machine_id } else { &machine.system_uuid },
            "kernelVersion": machine.kernel_version, "osImage": machine.os_image,
            "containerRuntimeVersion": machine.runtime_version, "kubeletVersion": KUBELET_VERSION,
            "kubeProxyVersion": "", "operatingSystem": "linux", "architecture": architecture(),
            USER_NAMESPACE: machine.in_user_namespace,
        },
    });
    if let Some(real) = &options.real {
        real.memory.report(current, &mut status);
    }
    if let Some(changed) = handlers::changed(&health.handlers, current) {
        status[HANDLERS] = changed;
    }
    let stored = current.and_then(|node| node.status.as_ref()?.features.as_ref()?.supplemental_groups_policy);
    if stored != health.has_strict_groups {
        status[FEATURES] =
            health.has_strict_groups.map_or(Value::Null, |has| json!({ "supplementalGroupsPolicy": has }));
    }
    status
}

fn kibibytes(bytes: u64) -> String {
    quantity(bytes / 1024 * 1024, Format::BinarySi)
}

/// Formats a quantity in the canonical form, in which the API server stores it. In another form, each heartbeat would
/// change the Node.
pub(crate) fn quantity(units: u64, format: Format) -> String {
    Quantity::from_units(i64::try_from(units).unwrap_or(i64::MAX), format).to_string()
}

/// Adds the resources of device plugins to a status. Unlike with other extended resources, not all of the capacity is allocatable.
pub fn add_devices(status: &mut Value, state: &State) {
    for (name, count) in &state.devices {
        status["capacity"][name] = json!(quantity(count.capacity, Format::DecimalSi));
        status["allocatable"][name] = json!(quantity(count.healthy, Format::DecimalSi));
    }
}

/// True if the new status differs from the current one in more than the times of the heartbeat.
pub fn differs(current: Option<&Node>, new: &Value) -> bool {
    if new.get(HANDLERS).is_some() || new.get(FEATURES).is_some() {
        return true;
    }
    let Some(status) = current.and_then(|node| serde_json::to_value(node.status.as_ref()).ok()) else { return true };
    // Older API servers drop this field.
    if status.get("declaredFeatures").is_some_and(|stored| *stored != new["declaredFeatures"]) {
        return true;
    }
    ["capacity", "allocatable", "addresses", "daemonEndpoints", "nodeInfo", "images", "volumesInUse"].iter().any(
        |key| {
            let new = &new[key];
            // The API server adds fields: compare only those that the agent sets.
            match (new.as_object(), status[key].as_object()) {
                (Some(new), Some(old)) => new.iter().any(|(name, value)| {
                    old.get(name).map_or(!NEW_FIELDS.contains(&name.as_str()), |old| old != value)
                }),
                _ => status[key] != *new && !(status[key].is_null() && new.as_array().is_some_and(Vec::is_empty)),
            }
        },
    ) || new["conditions"].as_array().into_iter().flatten().any(|wanted| {
        let same = |old: &Value| ["type", "status", "reason", "message"].iter().all(|key| old[key] == wanted[key]);
        !status["conditions"].as_array().into_iter().flatten().any(same)
    })
}

/// The strategic merge patch that sets this status. Addresses are merged by their type, so a list with two of one type has to be
/// replaced.
pub fn status_patch(current: Option<&Node>, status: &Value) -> Value {
    let stored = current.and_then(|node| node.status.as_ref()?.addresses.as_ref()).into_iter().flatten();
    let had_two = stored.filter(|address| address.type_ == "InternalIP").count() > 1;
    let mut patch = json!({ "status": status });
    if let Some(addresses) = patch["status"]["addresses"].as_array_mut()
        && (had_two || addresses.iter().filter(|address| address["type"] == "InternalIP").count() > 1)
    {
        addresses.push(json!({ "$patch": "replace" }));
    }
    patch
}

/// Lists the largest images first, each with some of its names.
fn images(images: &[Image]) -> Value {
    let mut images: Vec<&Image> = images.iter().collect();
    images.sort_by_key(|image| (std::cmp::Reverse(image.size_bytes), &image.id));
    images.truncate(IMAGES_MAX);
    let one = |image: &&Image| {
        let names: Vec<&String> = image.digests.iter().chain(&image.tags).take(IMAGE_NAMES_MAX).collect();
        json!({ "names": names, "sizeBytes": image.size_bytes })
    };
    images.iter().map(one).collect()
}

fn transition(current: Option<&Node>, type_: &Value, status: &Value) -> Option<String> {
    let conditions = current?.status.as_ref()?.conditions.as_ref()?;
    let same = conditions.iter().find(|old| *type_ == old.type_.as_str() && *status == old.status.as_str())?;
    same.last_transition_time.as_ref().map(|time| seconds(time.0))
}

fn seconds(time: Timestamp) -> String {
    time.strftime("%Y-%m-%dT%H:%M:%SZ").to_string()
}

fn format_cpu(milli: u64) -> String {
    if milli.is_multiple_of(1000) { (milli / 1000).to_string() } else { format!("{milli}m") }
}

fn architecture() -> &'static str {
    match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        other => other,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quantities_are_sent_in_the_form_that_the_server_stores() {
        let quantities = [1536u64, 4 << 10, 16_384_000 << 10, 256 << 30, 0].map(kibibytes);
        assert_eq!(quantities, ["1Ki", "4Ki", "16000Mi", "256Gi", "0"]);
    }

    #[test]
    fn a_user_namespace_is_recognized_by_its_map_of_ids() {
        assert!(!maps_users("0          0 4294967295"));
        assert!(maps_users("0       1000          1"));
        assert!(!maps_users(""), "the map cannot be read");
    }

    fn options() -> Options {
        Options {
            node_name: "n1".into(),
            node_ip: "192.0.2.1".parse().unwrap(),
            second_ip: None,
            server_port: 10250,
            server: None,
            labels: [("role".to_owned(), "x".to_owned())].into(),
            real: None,
            capacity: crate::HollowOptions::default().capacity,
        }
    }

    #[test]
    fn the_addresses_are_replaced_if_the_node_has_or_had_two() {
        let [one, two] = [None, "2001:db8::1".parse().ok()].map(|second_ip| {
            let options = Options { second_ip, ..options() };
            status(&options, &Machine::default(), &Health::default(), None, Timestamp::UNIX_EPOCH)
        });
        assert_eq!(two["addresses"][1], json!({"type": "InternalIP", "address": "2001:db8::1"}));
        for (old, new, is_replaced) in [(&one, &one, false), (&one, &two, true), (&two, &one, true)] {
            let node: Node = serde_json::from_value(json!({"status": old})).unwrap();
            let patch = status_patch(Some(&node), new);
            let addresses = patch["status"]["addresses"].as_array().unwrap();
            assert_eq!(addresses.contains(&json!({"$patch": "replace"})), is_replaced);
        }
    }

    // proves: KL-01
    #[test]
    fn the_node_object_has_capacity_conditions_images_and_labels() {
        let now: Timestamp = "2026-01-01T00:00:00Z".parse().unwrap();
        let image = |id: &str, size_bytes| Image {
            id: id.into(),
            tags: vec![format!("{id}:1")],
            digests: vec![format!("{id}@sha256:0")],
            size_bytes,
            ..Image::default()
        };
        let health = Health {
            runtime_error: Some("no network".into()),
            images: vec![image("small", 1), image("large", 2)],
            ..Health::default()
        };
        let status = status(&options(), &Machine::default(), &health, None, now);
        assert_eq!(status["images"][0], json!({"names": ["large@sha256:0", "large:1"], "sizeBytes": 2}));
        assert_eq!(status["allocatable"]["cpu"], "32");
        assert_eq!(status["addresses"][0]["address"], "192.0.2.1");
        let ready =
            status["conditions"].as_array().unwrap().iter().find(|condition| condition["type"] == "Ready").unwrap();
        assert_eq!(
            (&ready["status"], &ready["reason"], &ready["message"]),
            (&json!("False"), &json!("KubeletNotReady"), &json!("no network"))
        );
        let metadata = metadata(&options());
        assert_eq!(metadata["labels"]["kubernetes.io/hostname"], "n1");
        assert_eq!(metadata["annotations"]["volumes.kubernetes.io/controller-managed-attach-detach"], "true");
    }

    #[test]
    fn a_heartbeat_keeps_transition_times_and_is_not_a_change() {
        let (before, now): (Timestamp, Timestamp) =
            ("2026-01-01T00:00:00Z".parse().unwrap(), "2026-01-01T01:00:00Z".parse().unwrap());
        let good = Health::default();
        let first = status(&options(), &Machine::default(), &good, None, before);
        let node: Node = serde_json::from_value(json!({"metadata": {"name": "n1"}, "status": first})).unwrap();
        let second = status(&options(), &Machine::default(), &good, Some(&node), now);
        assert_eq!(second["conditions"][3]["lastTransitionTime"], "2026-01-01T00:00:00Z");
        assert!(!differs(Some(&node), &second));
        let bad = Health { runtime_error: Some("x".into()), ..Health::default() };
        let failed = status(&options(), &Machine::default(), &bad, Some(&node), now);
        assert!(differs(Some(&node), &failed));
        assert_eq!(failed["conditions"][3]["lastTransitionTime"], "2026-01-01T01:00:00Z");
    }

    #[test]
    fn the_features_of_the_runtime_are_sent_when_they_change() {
        let with = |has_strict_groups, node: Option<&Node>| {
            let health = Health { has_strict_groups, ..Health::default() };
            status(&options(), &Machine::default(), &health, node, Timestamp::UNIX_EPOCH)
        };
        let node: Node = serde_json::from_value(json!({"status": with(Some(true), None)})).unwrap();
        let changes = [Some(true), Some(false), None].map(|has| differs(Some(&node), &with(has, Some(&node))));
        assert_eq!(changes, [false, true, true]);
    }

    // proves: SC-14
    #[test]
    fn declared_features_are_sorted_and_replace_those_of_another_agent() {
        assert!(DECLARED_FEATURES.is_sorted());
        let sent = status(&options(), &Machine::default(), &Health::default(), None, Timestamp::UNIX_EPOCH);
        for (features, expected) in [(json!(DECLARED_FEATURES), false), (Value::Null, false), (json!(["Other"]), true)]
        {
            let mut stored = sent.clone();
            stored["declaredFeatures"] = features;
            let node: Node = serde_json::from_value(json!({"status": stored})).unwrap();
            assert_eq!(differs(Some(&node), &sent), expected);
        }
    }

    #[test]
    fn a_field_that_an_older_api_server_drops_is_not_a_change() {
        let sent = status(&options(), &Machine::default(), &Health::default(), None, Timestamp::UNIX_EPOCH);
        let stored_without = |key: &str, name: &str| {
            let mut status = sent.clone();
            status[key].as_object_mut().unwrap().remove(name).unwrap();
            serde_json::from_value::<Node>(json!({"status": status})).unwrap()
        };
        assert!(!differs(Some(&stored_without("nodeInfo", "runningInUserNamespace")), &sent));
        assert!(differs(Some(&stored_without("capacity", "cpu")), &sent));
    }
}
