//! Registers the CSI drivers that create a socket in `plugins_registry`, and lists them in the CSINode and the Node.
//! Plugins of other types are passed to [`Hardware`].

use super::Csi;
use super::driver::Driver;
use super::messages::{Map, PluginInfo, RegistrationStatus};
use crate::api_request::request;
use crate::hardware::{Hardware, Registration};
use crate::rpc::call;
use crate::volumes::{PLUGIN_FOLDERS, on_node};
use api_machinery::names::{CSI_NODE_ID_BYTES_MAX, DRIVER_NAME_BYTES_MAX, is_dns1123_subdomain};
use k8s_openapi::api::core::v1::Node;
use k8s_openapi::api::storage::v1::{CSINode, CSINodeDriver, VolumeNodeResources};
use kube::api::{Patch, PatchParams, PostParams};
use kube::{Api, Resource, ResourceExt};
use serde_json::json;
use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Time between two scans of the folder.
const PERIOD: Duration = Duration::from_secs(1);
/// Longest time before a failed registration is retried. A socket without a process can stay for ever.
const RETRY_MAX: Duration = Duration::from_secs(2 * 60);
/// Time limit of one registration, during which other plugins wait.
const REGISTRATION_MAX: Duration = Duration::from_secs(30);
/// Time after which unchanged drivers are written again. A deleted Node returns without its CSINode, topology labels and node IDs.
const ANNOUNCE_PERIOD: Duration = Duration::from_secs(5 * 60);
const SOCKETS_MAX: usize = 256;
const SERVICE: &str = "/pluginregistration.Registration";
const NODE_ID_ANNOTATION: &str = "csi.volume.kubernetes.io/nodeid";

/// The time at which a socket was created, in seconds and nanoseconds, and its path. A restarted plugin has a new one.
type Socket = (i64, i64, PathBuf);

enum Plugin {
    Registered(String, Arc<Driver>),
    Other { _registration: Registration },
    Failed { at: Instant, pause: Duration },
}

impl Csi {
    /// Follows the plugins of the node until the future is dropped.
    pub(super) async fn register_plugins(&self, hardware: &Hardware) {
        if let Err(error) = PLUGIN_FOLDERS.iter().try_for_each(|name| fs::create_dir_all(self.root.join(name))) {
            tracing::warn!(%error, "failed to create the folders for CSI drivers");
        }
        let (mut plugins, mut announced_at, mut last_error) = (BTreeMap::new(), None::<Instant>, None);
        let mut last_limits = Vec::new();
        loop {
            let has_changed = self.scan(&mut plugins, hardware).await;
            let limits: Vec<i64> = self.drivers.borrow().values().map(|driver| driver.limit()).collect();
            if has_changed || limits != last_limits || announced_at.is_none_or(|at| at.elapsed() >= ANNOUNCE_PERIOD) {
                last_limits = limits;
                let announced = self.announce().await;
                announced_at = (announced == Ok(true)).then(Instant::now);
                if announced.as_ref().err() != last_error.as_ref() {
                    last_error = announced.err().inspect(|error| tracing::warn!("{error}; retrying"));
                }
            }
            tokio::time::sleep(PERIOD).await;
        }
    }

    /// Returns true if drivers came or went.
    async fn scan(&self, plugins: &mut BTreeMap<Socket, Plugin>, hardware: &Hardware) -> bool {
        let sockets = sockets(&self.root.join("plugins_registry"));
        let mut has_changed = plugins.extract_if(.., |socket, _| !sockets.contains(socket)).count() > 0;
        for socket in sockets {
            let pause = match plugins.get(&socket) {
                None => PERIOD,
                Some(Plugin::Failed { at, pause }) if at.elapsed() >= *pause => (*pause * 2).min(RETRY_MAX),
                Some(_) => continue,
            };
            let registered = tokio::time::timeout(REGISTRATION_MAX, self.register(&socket.2, hardware)).await;
            let registered = registered.unwrap_or_else(|_| Err("the plugin does not respond".to_owned()));
            has_changed |= registered.is_ok();
            let plugin = registered.unwrap_or_else(|error| {
                tracing::warn!(socket = %socket.2.display(), error, "failed to register a plugin; retrying in {pause:?}");
                Plugin::Failed { at: Instant::now(), pause }
            });
            plugins.insert(socket, plugin);
        }
        // Of two plugins with one name, as during an upgrade, the newer one counts.
        let drivers = plugins.values().filter_map(|plugin| match plugin {
            Plugin::Registered(name, driver) => Some((name.clone(), Arc::clone(driver))),
            Plugin::Other { .. } | Plugin::Failed { .. } => None,
        });
        self.drivers.send_replace(drivers.collect());
        has_changed
    }

    async fn register(&self, socket: &Path, hardware: &Hardware) -> Result<Plugin, String> {
        let info: PluginInfo = call(socket, &format!("{SERVICE}/GetInfo"), ()).await?;
        let endpoint = if info.endpoint.is_empty() { socket } else { Path::new(&info.endpoint) };
        let plugin = if info.kind == "CSIPlugin" {
            self.connect(&info, endpoint).await
        } else {
            let endpoint = on_node(&self.root, endpoint);
            let registered = hardware.register(&info.kind, &info.name, &info.supported_versions, endpoint).await;
            registered.map(|registration| Plugin::Other { _registration: registration })
        };
        let status = RegistrationStatus {
            plugin_registered: plugin.is_ok(),
            error: plugin.as_ref().err().cloned().unwrap_or_default(),
        };
        let notified = call::<()>(socket, &format!("{SERVICE}/NotifyRegistrationStatus"), status).await;
        plugin.and_then(|plugin| notified.map(|()| plugin))
    }

    async fn connect(&self, info: &PluginInfo, endpoint: &Path) -> Result<Plugin, String> {
        check(info)?;
        let driver = Driver::connect(&self.root, endpoint).await?;
        check_node_id(&driver.node.node_id)?;
        Ok(Plugin::Registered(info.name.clone(), Arc::new(driver)))
    }

    /// Writes the registered drivers to the API server. Returns false if another call is needed.
    async fn announce(&self) -> Result<bool, String> {
        let (nodes, lists) = (Api::<Node>::all(self.client.clone()), Api::<CSINode>::all(self.client.clone()));
        let (name, mut drivers) = (self.node_name.as_str(), self.drivers.borrow().clone());
        let Some(node) = request("get the node", nodes.get_opt(name)).await? else { return Ok(false) };
        let mut list = request("get the CSINode", lists.get_opt(name)).await?.unwrap_or_default();
        for (driver, reason) in self.add_topology_labels(node.labels().clone(), &drivers).await? {
            tracing::warn!(driver, reason, "failed to label the node with the topology of a CSI driver");
            // As in the kubelet, a label that changes later does not remove a driver from the CSINode. That would prevent attachments.
            if list.spec.drivers.iter().all(|listed| listed.name != driver) {
                drivers.remove(&driver);
            }
        }
        let ids: Map = drivers.iter().map(|(name, driver)| (name.clone(), driver.node.node_id.clone())).collect();
        let ids = (!ids.is_empty()).then(|| json!(ids).to_string());
        let patch = Patch::Merge(json!({"metadata": {"annotations": {NODE_ID_ANNOTATION: ids}}}));
        request("annotate the node for its CSI drivers", nodes.patch(name, &PatchParams::default(), &patch)).await?;

        // An entry that cannot be changed is removed now, and added by the next call.
        let is_allowed = |new: &CSINodeDriver| {
            list.spec.drivers.iter().all(|old| old.name != new.name || can_replace(old, new, &drivers[&new.name]))
        };
        list.spec.drivers = drivers.iter().map(|(name, driver)| entry(name, driver)).filter(is_allowed).collect();
        list.metadata.owner_references = Some(Vec::from_iter(node.owner_ref(&())));
        match list.metadata.name.replace(name.to_owned()) {
            None => request("create the CSINode", lists.create(&PostParams::default(), &list)).await?,
            Some(_) => request("update the CSINode", lists.replace(name, &PostParams::default(), &list)).await?,
        };
        Ok(list.spec.drivers.len() == drivers.len())
    }

    /// Adds the labels of each driver to the node, which has `labels`. Returns the drivers whose labels conflict with existing ones or are
    /// rejected by the API server, each with the reason.
    async fn add_topology_labels(
        &self,
        mut labels: Map,
        drivers: &BTreeMap<String, Arc<Driver>>,
    ) -> Result<Vec<(String, String)>, String> {
        let (nodes, mut rejected) = (Api::<Node>::all(self.client.clone()), Vec::new());
        for (name, driver) in drivers {
            let mut missing = topology(driver);
            missing.retain(|key, value| labels.get(key) != Some(value));
            if let Some((key, value)) = missing.iter().find(|(key, _)| labels.contains_key(*key)) {
                let reason = format!("the driver reports {key}={value}, but the node has {key}={}", labels[key]);
                rejected.push((name.clone(), reason));
            } else if !missing.is_empty() {
                let patch = Patch::Merge(json!({"metadata": {"labels": missing}}));
                let rejection = async {
                    match nodes.patch(&self.node_name, &PatchParams::default(), &patch).await {
                        Err(kube::Error::Api(status)) if matches!(status.code, 403 | 422) => Ok(Some(status.message)),
                        outcome => outcome.map(|_| None),
                    }
                };
                match request("label the node for a CSI driver", rejection).await? {
                    Some(reason) => rejected.push((name.clone(), reason)),
                    None => labels.extend(missing),
                }
            }
        }
        Ok(rejected)
    }
}

/// Applies the limits of the API, because one entry that exceeds them would make the whole CSINode invalid.
fn check(info: &PluginInfo) -> Result<(), String> {
    if info.name.len() > DRIVER_NAME_BYTES_MAX || !is_dns1123_subdomain(&info.name.to_ascii_lowercase()).is_empty() {
        return Err(format!("{:?} is not a valid name of a driver", info.name));
    }
    let is_supported = info.supported_versions.iter().any(|version| version.trim_start_matches('v').starts_with("1."));
    if is_supported { Ok(()) } else { Err("the driver does not support CSI 1.x".to_owned()) }
}

fn check_node_id(id: &str) -> Result<(), String> {
    if id.is_empty() || id.len() > CSI_NODE_ID_BYTES_MAX {
        return Err(format!("NodeGetInfo: the node ID must have 1 to {CSI_NODE_ID_BYTES_MAX} bytes, not {}", id.len()));
    }
    Ok(())
}

fn topology(driver: &Driver) -> Map {
    driver.node.accessible_topology.clone().unwrap_or_default().segments
}

fn entry(name: &str, driver: &Driver) -> CSINodeDriver {
    let limit = driver.limit();
    CSINodeDriver {
        name: name.to_owned(),
        node_id: driver.node.node_id.clone(),
        topology_keys: Some(Vec::from_iter(topology(driver).into_keys())).filter(|keys| !keys.is_empty()),
        allocatable: (limit > 0).then(|| VolumeNodeResources { count: Some(limit.try_into().unwrap_or(i32::MAX)) }),
    }
}

/// Only the limit of an entry can change, and only in an API server that has `nodeAllocatableUpdatePeriodSeconds`.
fn can_replace(old: &CSINodeDriver, new: &CSINodeDriver, driver: &Driver) -> bool {
    old.node_id == new.node_id
        && old.topology_keys == new.topology_keys
        && (old.allocatable == new.allocatable || driver.has_updated_limit())
}

fn sockets(folder: &Path) -> Vec<Socket> {
    let sockets = fs::read_dir(folder).into_iter().flatten().flatten().take(SOCKETS_MAX).filter_map(|entry| {
        let found = entry.metadata().ok().filter(|found| found.file_type().is_socket())?;
        Some((found.mtime(), found.mtime_nsec(), entry.path()))
    });
    sockets.collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::csi::messages::Topology;
    use crate::testing::api::FakeApi;
    use serde_json::Value;

    fn in_zone(zone: &str) -> Arc<Driver> {
        let mut driver = Driver::default();
        driver.node.accessible_topology = Some(Topology { segments: [("zone".into(), zone.into())].into() });
        Arc::new(driver)
    }

    #[tokio::test]
    async fn a_driver_does_not_replace_a_label_of_the_node() {
        let known = json!([entry("a", &in_zone("x"))]);
        for (labels, listed_before, added_zones, listed_after) in [
            (json!({}), json!([]), vec!["x"], vec!["a"]),
            (json!({"zone": "y"}), json!([]), vec![], vec!["b"]),
            (json!({"zone": "y"}), known, vec![], vec!["a", "b"]),
        ] {
            let api = FakeApi::new([
                ("nodes", json!({"metadata": {"name": "n1", "labels": labels}})),
                ("csinodes", json!({"metadata": {"name": "n1"}, "spec": {"drivers": listed_before}})),
            ]);
            let root = tempfile::tempdir().unwrap();
            let csi = Csi::new(api.client(), root.path().to_owned(), "n1".into());
            csi.drivers.send_replace([("a".into(), in_zone("x")), ("b".into(), in_zone("y"))].into());
            assert_eq!(csi.announce().await, Ok(true));
            let writes: Vec<Value> = api.writes().into_iter().map(|write| write.body).collect();
            let zones: Vec<_> = writes.iter().filter_map(|body| body["metadata"]["labels"]["zone"].as_str()).collect();
            let listed = writes.last().unwrap()["spec"]["drivers"].as_array().unwrap();
            let listed: Vec<_> = listed.iter().filter_map(|entry| entry["name"].as_str()).collect();
            assert_eq!((zones, listed), (added_zones, listed_after), "{labels}");
        }
    }

    #[tokio::test]
    async fn only_403_and_422_reject_the_labels_of_a_driver() {
        for (code, rejected) in [(403, Some("a")), (422, Some("a")), (503, None)] {
            let (root, api) = (tempfile::tempdir().unwrap(), FakeApi::new([]));
            api.respond_at("/nodes/n1", json!({"kind": "Status", "status": "Failure", "message": "no", "code": code}));
            let csi = Csi::new(api.client(), root.path().to_owned(), "n1".into());
            let drivers = [("a".into(), in_zone("x")), ("without-topology".into(), Arc::default())].into();
            let outcome = csi.add_topology_labels(Map::new(), &drivers).await;
            let names = outcome.ok().map(|drivers| drivers.into_iter().map(|(name, _)| name).collect::<String>());
            assert_eq!(names.as_deref(), rejected, "{code}");
        }
    }

    #[test]
    fn the_lengths_of_driver_names_and_node_ids_are_validated() {
        let is_valid_name = |bytes: usize| {
            let name = format!("a.{}", "b".repeat(bytes - 2));
            check(&PluginInfo { name, supported_versions: vec!["1.0.0".into()], ..PluginInfo::default() }).is_ok()
        };
        assert_eq!([63, 64].map(is_valid_name), [true, false]);
        assert_eq!([0, 256, 257].map(|bytes| check_node_id(&"x".repeat(bytes)).is_ok()), [false, true, false]);
    }
}
