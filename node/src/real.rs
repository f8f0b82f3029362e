//! Starts a node with real containers, on an existing container runtime or on a containerd that the agent runs itself.

mod state_folder;
mod stop;

use crate::agent::{self, StartError};
use crate::disk_reserve;
use crate::files::tree;
use crate::options::{Capacity, Options};
use crate::pod_network::{self, Peers};
use crate::tasks::{blocking_in_place, keep_running, spawn};
use daemon::{OnError, Supervisor, TaskKind};
use futures::FutureExt;
use futures::future::BoxFuture;
use kube::Client;
use node_cri::supervise::{Containerd, Mirror, Settings, Tools};
use std::convert::Infallible;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;

pub use stop::stop_containers;

const CONTAINERD: TaskKind = TaskKind { name: "containerd", on_error: OnError::Log };
const WATCH: TaskKind = TaskKind { name: "runtime watch", on_error: OnError::Log };
const RESERVE: TaskKind = TaskKind { name: "disk reserve", on_error: OnError::Log };
const START: TaskKind = TaskKind { name: "node start", on_error: OnError::Log };
/// Time before a node agent that failed to start is started again.
const START_RETRY: Duration = Duration::from_secs(30);
/// Longest time that [`start_real`] waits for the first attempt.
const FIRST_ATTEMPT_MAX: Duration = Duration::from_secs(60);
/// Maximum number of pods of one node (kubelet: `maxPods`).
const PODS_MAX: u64 = 110;

/// The container runtime of a node.
#[derive(Clone)]
#[allow(clippy::large_enum_variant, reason = "a process has one")]
pub enum Engine {
    /// An existing runtime that listens at this socket.
    Socket(PathBuf),
    /// A containerd that the agent starts and supervises.
    Own {
        /// Folder for the configuration, images and socket of containerd.
        directory: PathBuf,
        /// The programs that containerd needs.
        tools: Tools,
        /// The built-in network of pods; `None` for the CNI plugin that is installed on the machine.
        network: Option<Peers>,
        mirrors: Vec<Mirror>,
        /// Folder with archives of images that are imported at each start.
        images: PathBuf,
    },
}

/// Starts the agent of a real node. It runs until the supervisor's token is cancelled; its pods keep running after that.
///
/// A failed start does not end the process, which also runs the API server and the store, but is retried in the
/// background. This function returns after the first attempt, or when that takes too long.
pub fn start_real(client: Client, options: Options, engine: Engine, supervisor: &Supervisor) -> BoxFuture<'_, ()> {
    // Boxed for the same reason as `agent::start`.
    start_node(client, options, engine, supervisor).boxed()
}

async fn start_node(client: Client, options: Options, engine: Engine, supervisor: &Supervisor) {
    let engine = match (engine, options.real.as_ref().and_then(|real| real.kubelet.runtime_socket.clone())) {
        (Engine::Own { .. }, Some(socket)) => Engine::Socket(socket),
        (engine, _) => engine,
    };
    if !matches!(engine, Engine::Own { network: Some(_), .. }) {
        pod_network::loopback::start(supervisor);
    }
    let tried = Arc::new(Notify::new());
    let parts = (client, options, engine, supervisor.clone(), Arc::clone(&tried));
    spawn(supervisor, START, move || {
        let (client, options, engine, supervisor, tried) = parts.clone();
        async move {
            while !attempt(client.clone(), options.clone(), engine.clone(), supervisor.child()).await {
                tried.notify_one();
                tokio::time::sleep(START_RETRY).await;
            }
            tried.notify_one();
        }
    });
    if tokio::time::timeout(FIRST_ATTEMPT_MAX, tried.notified()).await.is_err() {
        tracing::warn!("the node agent is still starting: the container runtime does not respond");
    }
}

/// Returns true if the agent has started. After a failure none of its tasks keeps running.
async fn attempt(client: Client, options: Options, engine: Engine, supervisor: Supervisor) -> bool {
    let begun = supervisor.token().clone().drop_guard();
    match try_to_start(client, options, engine, &supervisor).await {
        Ok(()) => drop(begun.disarm()),
        Err(error) => {
            let seconds = START_RETRY.as_secs();
            tracing::error!(%error, seconds, "failed to start the node agent: no containers run here; retrying");
            return false;
        }
    }
    true
}

async fn try_to_start(
    client: Client,
    options: Options,
    engine: Engine,
    supervisor: &Supervisor,
) -> Result<(), StartError> {
    let root = options.real.as_ref().map(|real| real.root.clone());
    if let Some(root) = &root {
        // The disk can have become full since the process started.
        blocking_in_place(|| disk_reserve::release_if_full(root));
    }
    let runtime = match engine {
        Engine::Socket(socket) => node_cri::Client::connect(&socket),
        Engine::Own { directory, tools, network, mirrors, images } => {
            let containerd = configure_containerd(&directory, tools, network.is_none(), mirrors)?;
            let runtime = node_cri::Client::connect(&containerd.socket());
            run_containerd(&containerd, supervisor);
            containerd.ready(&runtime).await?;
            tracing::info!(socket = %containerd.socket().display(), "containerd is ready");
            containerd.importer().import_folder(&images).await;
            let mut runtime =
                runtime.supervised(containerd.importer(), tree::remove).with_budget(containerd.config_bytes_max());
            if let Some(peers) = network {
                runtime = runtime.restricting_sources();
                pod_network::start(peers, &options.node_name, containerd, runtime.clone(), supervisor);
            }
            runtime
        }
    };
    let watched = runtime.clone();
    spawn(supervisor, WATCH, move || watched.clone().watch());
    agent::start(client, options, Arc::new(runtime), Duration::ZERO, supervisor).await?;
    if let Some(root) = root {
        spawn(supervisor, RESERVE, move || disk_reserve::keep(root.clone()));
    }
    Ok(())
}

/// Checks that no containers run whose `directory` of containerd was deleted or moved.
///
/// # Errors
/// There are such containers.
pub fn check_no_lost_containers(directory: &Path) -> std::io::Result<()> {
    state_folder::check_no_lost_containers(directory, Path::new(state_folder::PARENT))
}

fn configure_containerd(
    directory: &Path,
    tools: Tools,
    has_installed_cni: bool,
    mirrors: Vec<Mirror>,
) -> std::io::Result<Containerd> {
    state_folder::prepare(directory, Path::new(state_folder::PARENT))?;
    let memory_bytes = daemon::memory::usable_bytes().unwrap_or(0);
    Containerd::configure(directory, tools, &Settings { has_installed_cni, mirrors, memory_bytes })
}

/// Runs containerd until the supervisor's token is cancelled, then stops it gracefully.
fn run_containerd(containerd: &Containerd, supervisor: &Supervisor) {
    let (containerd, token) = (containerd.clone(), supervisor.token().clone());
    supervisor.spawn(CONTAINERD, async move {
        keep_running(CONTAINERD, &token, || containerd.clone().run(token.clone())).await;
        Ok::<(), Infallible>(())
    });
}

impl Capacity {
    /// Reads the capacity of this machine. The storage is that of the file system of `directory`.
    ///
    /// # Errors
    /// The file system or the number of CPUs cannot be read.
    pub fn read(directory: &Path) -> std::io::Result<Self> {
        let system = rustix::system::sysinfo();
        let files = rustix::fs::statvfs(directory)?;
        let cpus = std::thread::available_parallelism()?.get();
        Ok(Self {
            milli_cpu: u64::try_from(cpus).unwrap_or(u64::MAX).saturating_mul(1000),
            memory_bytes: u64::from(system.mem_unit).saturating_mul(system.totalram as u64),
            ephemeral_storage_bytes: files.f_frsize.saturating_mul(files.f_blocks),
            pods: PODS_MAX,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_capacity_is_that_of_the_machine() {
        let capacity = Capacity::read(Path::new("/")).unwrap();
        let memory = std::fs::read_to_string("/proc/meminfo").unwrap();
        let total_kib: u64 = memory.split_whitespace().nth(1).unwrap().parse().unwrap();
        assert!(capacity.memory_bytes.abs_diff(total_kib * 1024) < capacity.memory_bytes / 100);
        assert!(capacity.milli_cpu >= 1000 && capacity.ephemeral_storage_bytes > 0);
    }
}
