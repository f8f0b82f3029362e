//! Registers device plugins, follows their lists of devices, and calls them.
//!
//! The devices of a plugin that has stopped stay in the node's capacity for [`STOPPED_MAX`], but are not allocatable. The names of
//! the resources are stored, so that after a restart of the agent no pod starts without its devices.

use super::assignment::Allocation;
use super::device_api::{
    AllocateResponse, Device, DeviceIds, DeviceList, IdsByContainer, PluginOptions, PreferenceRequest, RegisterRequest,
};
use super::device_choice::Choice;
use super::device_server::Connection;
use super::topology::{Mask, mask_of};
use crate::api_request::request;
use crate::files::by_descriptor;
use crate::node::state::{DeviceCount, State};
use crate::records;
use crate::rpc;
use crate::volumes::DEVICE_PLUGINS;
use api_machinery::names::is_qualified_name;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use k8s_openapi::api::core::v1::Node;
use kube::{Api, Client};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::os::fd::OwnedFd;
use std::os::unix::fs::{FileTypeExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::{Notify, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

const VERSION: &str = "v1beta1";
const SOCKET: &str = "kubelet.sock";
/// File in the agent's folder with the names of the resources.
const NAMES_FILE: &str = "device-resources.json";
/// As in the kubelet (`endpointStopGracePeriod`).
pub(super) const STOPPED_MAX: Duration = Duration::from_secs(5 * 60);
/// Time between two searches for expired resources, and between two attempts to listen.
const PERIOD: Duration = Duration::from_secs(30);
/// A plugin may begin to listen this long after it has registered, as with the kubelet.
const CONNECT_MAX: Duration = Duration::from_secs(10);
const CONNECT_RETRY: Duration = Duration::from_millis(200);
/// Time limit of `PreStartContainer`, as in the kubelet.
const PRE_START_MAX: Duration = Duration::from_secs(30);
/// A connection to the agent's socket is closed after this time.
const CONNECTION_MAX: Duration = Duration::from_secs(60);
/// Further clients wait in the kernel's backlog.
const CONNECTIONS_MAX: usize = 64;
/// Further resources are rejected.
const RESOURCES_MAX: usize = 256;

/// By name, such as `nvidia.com/gpu`.
pub(super) type Resources = BTreeMap<String, Resource>;

#[derive(Clone)]
pub(super) struct Resource {
    /// Set from the plugin's first list of devices until its stream ends.
    pub(super) plugin: Option<Arc<Plugin>>,
    /// By ID.
    devices: Arc<BTreeMap<String, Device>>,
    /// Meaningful only without a plugin.
    stopped_at: Instant,
}

pub(super) struct Plugin {
    socket: PathBuf,
    options: PluginOptions,
}

pub(super) struct DevicePlugins {
    nodes: Api<Node>,
    node_name: String,
    root: PathBuf,
    resources: watch::Sender<Resources>,
    /// Plugins whose devices are not followed yet, by resource.
    pending: Mutex<BTreeMap<String, Plugin>>,
    registered: Notify,
}

impl Resource {
    fn new() -> Self {
        Self { plugin: None, devices: Arc::default(), stopped_at: Instant::now() }
    }

    pub(super) fn healthy(&self) -> impl Iterator<Item = &Device> {
        self.devices.values().filter(|device| self.plugin.is_some() && device.health == "Healthy")
    }

    /// The NUMA nodes of each device, limited to those in `among`.
    pub(super) fn numa_nodes(&self, among: Mask) -> BTreeMap<String, Mask> {
        let nodes = |device: &Device| {
            let nodes = device.topology.iter().flat_map(|topology| &topology.nodes);
            nodes.fold(0, |all: Mask, node| all | mask_of(node.id)) & among
        };
        self.devices.iter().map(|(id, device)| (id.clone(), nodes(device))).collect()
    }

    fn count(&self) -> DeviceCount {
        DeviceCount { capacity: self.devices.len() as u64, healthy: self.healthy().count() as u64 }
    }
}

impl Plugin {
    /// Completes the choice, and lets the plugin allocate the devices.
    pub(super) async fn allocate(&self, choice: Choice) -> Result<Allocation, String> {
        let mut preferred = Vec::new();
        if let Some(candidates) = choice.candidates().filter(|_| self.options.get_preferred_allocation_available) {
            let request = PreferenceRequest { containers: vec![candidates] };
            let response = rpc::call(&self.socket, "/v1beta1.DevicePlugin/GetPreferredAllocation", request).await;
            let response: IdsByContainer = response
                .map_err(|error| format!("device plugin GetPreferredAllocation rpc failed with err: {error}"))?;
            preferred = response.containers.into_iter().next().unwrap_or_default().ids;
        }
        let ids = choice.complete(&preferred);
        let request = IdsByContainer { containers: vec![DeviceIds { ids: ids.iter().cloned().collect() }] };
        let response: AllocateResponse = rpc::call(&self.socket, "/v1beta1.DevicePlugin/Allocate", request).await?;
        let access = response.containers.into_iter().next().ok_or("no containers return in allocation response")?;
        Ok(Allocation { ids, access, needs_pre_start: self.options.pre_start_required })
    }
}

impl DevicePlugins {
    pub(super) fn new(client: Client, root: &Path, node_name: &str) -> Self {
        let names: Vec<String> = records::read(&root.join(NAMES_FILE)).unwrap_or_default();
        Self {
            nodes: Api::all(client),
            node_name: node_name.to_owned(),
            root: root.to_owned(),
            resources: watch::Sender::new(names.into_iter().map(|name| (name, Resource::new())).collect()),
            pending: Mutex::default(),
            registered: Notify::new(),
        }
    }

    pub(super) fn resources(&self) -> Resources {
        self.resources.borrow().clone()
    }

    pub(super) async fn run(&self, state: &watch::Sender<State>) {
        let expire = async {
            loop {
                tokio::time::sleep(PERIOD).await;
                self.expire(Instant::now()).await;
            }
        };
        tokio::join!(self.report(state), self.serve(), self.follow_plugins(), expire);
    }

    /// Connects to a plugin. It replaces an earlier one of the same resource.
    pub(super) async fn register(&self, name: &str, versions: &[String], socket: PathBuf) -> Result<(), String> {
        check(name, versions)?;
        let (began, method) = (Instant::now(), "/v1beta1.DevicePlugin/GetDevicePluginOptions");
        let options: PluginOptions = loop {
            match rpc::call_within(CONNECT_MAX, &socket, method, ()).await {
                Ok(options) => break options,
                Err(_) if began.elapsed() < CONNECT_MAX => tokio::time::sleep(CONNECT_RETRY).await,
                Err(error) => return Err(format!("failed to get device plugin options: {error}")),
            }
        };
        self.change(name, |resource| resource.stopped_at = Instant::now())?;
        self.pending.lock().insert(name.to_owned(), Plugin { socket, options });
        self.registered.notify_one();
        Ok(())
    }

    /// Calls `PreStartContainer` if the plugin requires it.
    pub(super) async fn pre_start(&self, name: &str, allocation: &Allocation) -> Result<(), String> {
        let plugin = self.resources.borrow().get(name).and_then(|resource| resource.plugin.clone());
        match plugin {
            Some(plugin) if plugin.options.pre_start_required => {
                let request = DeviceIds { ids: allocation.ids.iter().cloned().collect() };
                let method = "/v1beta1.DevicePlugin/PreStartContainer";
                let response = rpc::call_within(PRE_START_MAX, &plugin.socket, method, request).await;
                response.map_err(|error| format!("device plugin PreStartContainer rpc failed with err: {error}"))
            }
            None if allocation.needs_pre_start => Err(format!("the device plugin of {name} is not registered")),
            _ => Ok(()),
        }
    }

    /// Sets the capacity of a resource to 0 if its plugin has been gone for [`STOPPED_MAX`]. The resource is forgotten only after the
    /// Node shows this 0. Otherwise the old capacity would look like one that an administrator has set, and become allocatable.
    pub(super) async fn expire(&self, now: Instant) {
        let is_expired = |one: &Resource| one.plugin.is_none() && now.duration_since(one.stopped_at) >= STOPPED_MAX;
        if !self.resources().values().any(is_expired) {
            return;
        }
        let node = request("get the node", self.nodes.get(&self.node_name)).await;
        let capacity = node.ok().map(|node| node.status.and_then(|status| status.capacity).unwrap_or_default());
        let is_zero = |name: &str| capacity.as_ref().is_some_and(|all| all.get(name).is_none_or(|one| one.0 == "0"));
        self.resources.send_modify(|all| {
            all.values_mut().filter(|one| is_expired(one)).for_each(|one| one.devices = Arc::default());
            all.retain(|name, one| !(is_expired(one) && is_zero(name)));
            if let Err(error) = records::write(&self.root.join(NAMES_FILE), &Vec::from_iter(all.keys())) {
                tracing::warn!("{error}");
            }
        });
    }

    /// Changes a resource. An unknown one is stored and added first.
    fn change(&self, name: &str, change: impl FnOnce(&mut Resource)) -> Result<(), String> {
        let mut result = Ok(());
        self.resources.send_modify(|all| {
            if !all.contains_key(name) {
                let names = Vec::from_iter(all.keys().map(String::as_str).chain([name]));
                result = match names.len() <= RESOURCES_MAX {
                    true => records::write(&self.root.join(NAMES_FILE), &names),
                    false => Err(format!("the node has {RESOURCES_MAX} resources of device plugins already")),
                };
            }
            if result.is_ok() {
                change(all.entry(name.to_owned()).or_insert_with(Resource::new));
            }
        });
        result
    }

    /// Passes the numbers of devices to the heartbeat.
    async fn report(&self, state: &watch::Sender<State>) {
        let mut changes = self.resources.subscribe();
        changes.mark_changed();
        while changes.changed().await.is_ok() {
            let counts: BTreeMap<_, _> = self.resources().into_iter().map(|(name, one)| (name, one.count())).collect();
            if state.borrow().devices != counts {
                state.send_modify(|state| state.devices = counts);
            }
        }
    }

    async fn follow_plugins(&self) {
        let (mut streams, mut guards) = (FuturesUnordered::new(), BTreeMap::new());
        loop {
            let pending = std::mem::take(&mut *self.pending.lock());
            for (name, plugin) in pending {
                let replaced = CancellationToken::new();
                // This drops the guard of the previous plugin, which ends its stream.
                guards.insert(name.clone(), replaced.clone().drop_guard());
                streams.push(replaced.run_until_cancelled_owned(self.follow(name, Arc::new(plugin))));
            }
            tokio::select! {
                () = self.registered.notified() => {}
                Some(_) = streams.next() => {}
            }
        }
    }

    async fn follow(&self, name: String, plugin: Arc<Plugin>) {
        let set = |new: Resource| {
            if let Err(error) = self.change(&name, |resource| *resource = new) {
                tracing::warn!(resource = name, error, "failed to update the devices of a plugin");
            }
        };
        let mut devices = Arc::new(BTreeMap::new());
        let receive = |list: DeviceList| {
            devices = Arc::new(list.devices.into_iter().map(|device| (device.id.clone(), device)).collect());
            set(Resource { plugin: Some(Arc::clone(&plugin)), devices: Arc::clone(&devices), ..Resource::new() });
        };
        let ended = rpc::stream(&plugin.socket, "/v1beta1.DevicePlugin/ListAndWatch", receive).await;
        tracing::warn!(resource = name, error = ended.err(), "a device plugin has stopped; its devices are unhealthy");
        set(Resource { devices, ..Resource::new() });
    }

    async fn serve(&self) {
        let listener = loop {
            match listen(&self.root.join(DEVICE_PLUGINS)) {
                Ok(listener) => break listener,
                Err(error) => tracing::warn!(%error, "failed to create the socket for device plugins; retrying"),
            }
            tokio::time::sleep(PERIOD).await;
        };
        let mut connections = FuturesUnordered::new();
        loop {
            tokio::select! {
                socket = accept(&listener), if connections.len() < CONNECTIONS_MAX => {
                    connections.push(tokio::time::timeout(CONNECTION_MAX, self.serve_connection(socket)));
                }
                Some(_) = connections.next() => {}
            }
        }
    }

    async fn serve_connection(&self, socket: UnixStream) -> io::Result<()> {
        let mut connection = Connection::open(socket).await?;
        loop {
            let call = connection.receive().await?;
            let result = match call.request.clone() {
                Ok(RegisterRequest { version, endpoint, resource_name }) if !endpoint.contains("..") => {
                    let socket = self.root.join(DEVICE_PLUGINS).join(endpoint.trim_start_matches('/'));
                    self.register(&resource_name, &[version], socket).await
                }
                Ok(request) => Err(format!("the endpoint {:?} is invalid", request.endpoint)),
                Err(error) => Err(error),
            };
            if let Err(error) = &result {
                tracing::warn!(%error, "failed to register a device plugin");
            }
            connection.respond(&call, result).await?;
        }
    }
}

fn check(name: &str, versions: &[String]) -> Result<(), String> {
    if !versions.iter().any(|version| version == VERSION) {
        let requested = versions.join(",");
        return Err(format!(
            "requested API version {requested:?} is not supported by kubelet. Supported version is [{VERSION:?}]"
        ));
    }
    let is_extended = name.contains('/') && !name.contains("kubernetes.io/") && !name.starts_with("requests.");
    // A quota must be able to name the resource.
    match is_extended && is_qualified_name(&format!("requests.{name}")).is_empty() {
        true => Ok(()),
        false => Err(format!("the ResourceName {name:?} is invalid")),
    }
}

/// Removes all sockets of the folder first: that is the signal for plugins to register again.
fn listen(folder: &Path) -> io::Result<UnixListener> {
    fs::create_dir_all(folder)?;
    for entry in fs::read_dir(folder)?.flatten() {
        if entry.file_type().is_ok_and(|kind| kind.is_socket()) {
            // The plugin may have removed it meanwhile.
            let _ = fs::remove_file(entry.path());
        }
    }
    // The path itself can be longer than the 108 bytes of a socket address.
    let open = OwnedFd::from(fs::File::open(folder)?);
    let listener = UnixListener::bind(format!("{}/{SOCKET}", by_descriptor(&open)))?;
    fs::set_permissions(folder.join(SOCKET), fs::Permissions::from_mode(0o600))?;
    Ok(listener)
}

async fn accept(listener: &UnixListener) -> UnixStream {
    loop {
        match listener.accept().await {
            Ok((socket, _)) => return socket,
            Err(error) => tracing::warn!(%error, "failed to accept a connection of a device plugin; retrying"),
        }
        tokio::time::sleep(CONNECT_MAX).await;
    }
}
