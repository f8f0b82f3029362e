//! A container runtime that runs nothing, for simulated nodes and tests. Its sandboxes and containers are entries of a
//! table.
//!
//! It is cheap, because it needs no task or timer per container. A container that ends by itself changes its state when
//! its status is read or when [`FakeRuntime::tick`] is called. The image determines the behaviour of a container:
//!
//! ```text
//! anything     runs until it is stopped
//! exit:3       ends at once with code 3
//! exit:0:5     ends with code 0 after 5 seconds
//! missing...   cannot be pulled
//! ```
//!
//! A container logs one line when it starts and one when it ends.

mod state;

use crate::runtime::{Error, ErrorKind, Result, Runtime};
use crate::types::*;
use async_trait::async_trait;
use jiff::Timestamp;
use parking_lot::Mutex;
use state::{Container, Sandbox, State};
use std::net::Ipv4Addr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::broadcast;
use tokio::time::Instant;

/// Maximum number of changes that a receiver may be behind. Then it gets a `Lagged` error and must list all pods again.
/// Each of thousands of simulated nodes allocates memory for this many.
const CHANGES_MAX: usize = 64;

/// Behaviour of a fake runtime.
#[derive(Clone, Debug)]
pub struct Options {
    /// Time from the start call until the container runs.
    pub start_latency: Duration,
    /// Number of failures per thousand calls that create a sandbox or start a container.
    pub failures_per_mille: u32,
    /// IP address of the first pod. The following ones are assigned in order.
    pub first_ip: Ipv4Addr,
    /// Number of addresses. After the last one, the first is assigned again.
    pub ips: u32,
    /// Seed that determines which calls fail.
    pub seed: u64,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            start_latency: Duration::ZERO,
            failures_per_mille: 0,
            first_ip: Ipv4Addr::new(10, 244, 0, 2),
            ips: 250,
            seed: 0,
        }
    }
}

/// A fake runtime. Cheap to clone.
#[derive(Clone)]
pub struct FakeRuntime {
    options: Arc<Options>,
    state: Arc<Mutex<State>>,
    changes: broadcast::Sender<Change>,
}

impl FakeRuntime {
    pub fn new(options: Options) -> Self {
        let state = State { random: options.seed, ..State::default() };
        Self {
            options: Arc::new(options),
            state: Arc::new(Mutex::new(state)),
            changes: broadcast::Sender::new(CHANGES_MAX),
        }
    }

    /// Ends a running container as if its process had ended.
    pub fn crash(&self, container: &str, exit_code: i32) {
        let mut state = self.state.lock();
        if let Some(container) = state.containers.get_mut(container) {
            container.end(exit_code, Timestamp::now());
            let uid = container.pod_uid.clone();
            drop(state);
            self.changed(uid);
        }
    }

    /// Ends only the process of a sandbox. Its containers keep running, with their network.
    pub fn kill_sandbox_process(&self, sandbox: &str) {
        let mut state = self.state.lock();
        let Some(found) = state.sandboxes.get_mut(sandbox) else { return };
        found.ready = false;
        let uid = found.uid.clone();
        drop(state);
        self.changed(uid);
    }

    /// Ends a sandbox and its containers as if its process had crashed. It keeps its address until it is stopped.
    pub fn crash_sandbox(&self, sandbox: &str) {
        let mut state = self.state.lock();
        let Some(found) = state.sandboxes.get_mut(sandbox) else { return };
        found.ready = false;
        let uid = found.uid.clone();
        for container in state.containers.values_mut().filter(|container| container.sandbox_id == sandbox) {
            container.end(137, Timestamp::now());
        }
        drop(state);
        self.changed(uid);
    }

    /// Time at which the next container ends by itself. The caller should call [`Self::tick`] then.
    pub fn next_end(&self) -> Option<Timestamp> {
        self.state.lock().containers.values().filter_map(Container::ends_at).min()
    }

    /// Reports containers that have ended in the meantime.
    pub fn tick(&self) {
        let now = Timestamp::now();
        let mut state = self.state.lock();
        let mut ended = Vec::new();
        for container in state.containers.values_mut() {
            if container.end_if_due(now) {
                ended.push(container.pod_uid.clone());
            }
        }
        drop(state);
        ended.into_iter().for_each(|uid| self.changed(uid));
    }

    fn changed(&self, pod_uid: String) {
        // Sending fails only if there is no receiver.
        let _ = self.changes.send(Change { pod_uid });
    }

    fn fail_sometimes(&self, what: &str) -> Result<()> {
        if self.options.failures_per_mille > 0
            && self.state.lock().random_below(1000) < u64::from(self.options.failures_per_mille)
        {
            return Err(Error::new(ErrorKind::Other, format!("{what}: injected failure")));
        }
        Ok(())
    }
}

fn not_found(what: &str, id: &str) -> Error {
    Error::new(ErrorKind::NotFound, format!("{what} {id:?}: not found"))
}

#[async_trait]
impl Runtime for FakeRuntime {
    async fn version(&self) -> Result<Version> {
        Ok(Version { name: "fake".to_owned(), version: env!("CARGO_PKG_VERSION").to_owned() })
    }

    async fn status(&self) -> Result<RuntimeStatus> {
        Ok(RuntimeStatus { runtime_ready: true, network_ready: true, ..RuntimeStatus::default() })
    }

    async fn run_pod_sandbox(&self, config: &SandboxConfig) -> Result<String> {
        self.fail_sometimes("sandbox")?;
        let mut state = self.state.lock();
        let id = state.next_id();
        let ips = if config.host.network { Vec::new() } else { vec![state.next_ip(&self.options)] };
        let sandbox = Sandbox::new(id.clone(), config, ips, Timestamp::now());
        state.sandboxes.insert(id.clone(), sandbox);
        drop(state);
        self.changed(config.uid.clone());
        Ok(id)
    }

    async fn stop_pod_sandbox(&self, id: &str) -> Result<()> {
        let now = Timestamp::now();
        let mut state = self.state.lock();
        let Some(sandbox) = state.sandboxes.get_mut(id) else { return Ok(()) };
        sandbox.ready = false;
        sandbox.ips.clear();
        let uid = sandbox.uid.clone();
        for container in state.containers.values_mut().filter(|container| container.sandbox_id == id) {
            container.end(137, now);
        }
        drop(state);
        self.changed(uid);
        Ok(())
    }

    async fn remove_pod_sandbox(&self, id: &str) -> Result<()> {
        let mut state = self.state.lock();
        let Some(sandbox) = state.sandboxes.remove(id) else { return Ok(()) };
        state.containers.retain(|_, container| container.sandbox_id != id);
        drop(state);
        self.changed(sandbox.uid);
        Ok(())
    }

    async fn pod_sandbox_status(&self, id: &str) -> Result<SandboxStatus> {
        self.state.lock().sandboxes.get(id).map(Sandbox::status).ok_or_else(|| not_found("sandbox", id))
    }

    async fn list_pod_sandboxes(&self, pod_uid: Option<&str>) -> Result<Vec<SandboxStatus>> {
        let state = self.state.lock();
        let wanted = |sandbox: &&Sandbox| pod_uid.is_none_or(|uid| sandbox.uid == uid);
        Ok(state.sandboxes.values().filter(wanted).map(Sandbox::status).collect())
    }

    async fn create_container(&self, sandbox: &str, config: &ContainerConfig, pod: &SandboxConfig) -> Result<String> {
        let mut state = self.state.lock();
        if !state.sandboxes.get(sandbox).is_some_and(|sandbox| sandbox.ready) {
            return Err(not_found("sandbox", sandbox));
        }
        let id = state.next_id();
        state.containers.insert(id.clone(), Container::new(id.clone(), sandbox, config, pod, Timestamp::now()));
        Ok(id)
    }

    async fn start_container(&self, id: &str) -> Result<()> {
        if let Err(error) = self.fail_sometimes("container") {
            if let Some(container) = self.state.lock().containers.get_mut(id) {
                container.fail_to_start(&error.message, Timestamp::now());
            }
            return Err(error);
        }
        if !self.options.start_latency.is_zero() {
            tokio::time::sleep(self.options.start_latency).await;
        }
        let mut state = self.state.lock();
        let container = state.containers.get_mut(id).ok_or_else(|| not_found("container", id))?;
        container.start(Timestamp::now());
        let uid = container.pod_uid.clone();
        drop(state);
        self.changed(uid);
        Ok(())
    }

    async fn stop_container(&self, id: &str, _grace: Duration) -> Result<()> {
        let mut state = self.state.lock();
        let Some(container) = state.containers.get_mut(id) else { return Ok(()) };
        container.end(143, Timestamp::now());
        let uid = container.pod_uid.clone();
        drop(state);
        self.changed(uid);
        Ok(())
    }

    async fn remove_container(&self, id: &str) -> Result<()> {
        self.state.lock().containers.remove(id);
        Ok(())
    }

    async fn container_status(&self, id: &str) -> Result<ContainerStatus> {
        let mut state = self.state.lock();
        let container = state.containers.get_mut(id).ok_or_else(|| not_found("container", id))?;
        container.end_if_due(Timestamp::now());
        Ok(container.status())
    }

    async fn list_containers(&self, pod_uid: Option<&str>) -> Result<Vec<ContainerStatus>> {
        let now = Timestamp::now();
        let mut state = self.state.lock();
        let wanted = |container: &&mut Container| pod_uid.is_none_or(|uid| container.pod_uid == uid);
        let status = |container: &mut Container| {
            container.end_if_due(now);
            container.status()
        };
        Ok(state.containers.values_mut().filter(wanted).map(status).collect())
    }

    async fn stream_url(&self, _id: &str, _stream: &Stream) -> Result<String> {
        Err(Error::new(ErrorKind::Other, "the containers of a simulated node have no processes and no ports"))
    }

    async fn exec_sync(&self, id: &str, command: &[String], _timeout: Duration) -> Result<ExecOutput> {
        let state = self.state.lock();
        let container = state.containers.get(id).ok_or_else(|| not_found("container", id))?;
        if container.state != ContainerState::Running {
            return Err(Error::new(ErrorKind::Other, format!("container {id:?} is not running")));
        }
        // No command runs. `false` fails, so that tests can simulate failing probes.
        Ok(ExecOutput {
            exit_code: i32::from(command.first().is_some_and(|name| name == "false")),
            ..ExecOutput::default()
        })
    }

    async fn writable_layer(&self, _id: &str) -> Result<LayerUsage> {
        Ok(LayerUsage::default())
    }

    async fn reopen_container_log(&self, _id: &str) -> Result<()> {
        Ok(())
    }

    async fn log(&self, id: &str) -> Result<String> {
        let mut state = self.state.lock();
        let container = state.containers.get_mut(id).ok_or_else(|| not_found("container", id))?;
        container.end_if_due(Timestamp::now());
        Ok(container.log())
    }

    async fn pull_image(&self, image: &str, _credentials: Option<&Credentials>) -> Result<String> {
        if image.starts_with("missing") {
            return Err(Error::new(ErrorKind::NotFound, format!("failed to pull image {image:?}: not found")));
        }
        self.state.lock().images.insert(image.to_owned());
        Ok(image_ref(image))
    }

    async fn image_status(&self, image: &str) -> Result<Option<Image>> {
        Ok(self.list_images().await?.into_iter().find(|one| one.id == image || one.tags == [image]))
    }

    async fn list_images(&self) -> Result<Vec<Image>> {
        let state = self.state.lock();
        let image = |name: &String| Image { id: image_ref(name), tags: vec![name.clone()], ..Image::default() };
        Ok(state.images.iter().map(image).collect())
    }

    async fn cgroup_driver(&self) -> Result<Option<CgroupDriver>> {
        Ok(None)
    }

    async fn update_container_resources(&self, id: &str, _resources: &Resources) -> Result<()> {
        self.container_status(id).await.map(drop)
    }

    async fn remove_image(&self, id: &str) -> Result<()> {
        self.state.lock().images.retain(|name| image_ref(name) != id);
        Ok(())
    }

    async fn image_store(&self) -> Result<Option<ImageStore>> {
        Ok(None)
    }

    async fn mount_image(&self, _id: &str, _target: &Path) -> Result<bool> {
        Ok(false)
    }

    async fn unmount_image(&self, _target: &Path) -> Result<()> {
        Ok(())
    }

    fn changes(&self) -> broadcast::Receiver<Change> {
        self.changes.subscribe()
    }

    fn listed_at(&self) -> Instant {
        Instant::now()
    }
}

fn image_ref(image: &str) -> String {
    format!("fake://{image}")
}

#[cfg(test)]
mod tests;
