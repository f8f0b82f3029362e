//! Runs `raftsman server` with a temporary data directory, on a free port.
//!
//! It has only simulated nodes: with a real node, a killed server would leave containers behind.

use crate::{Process, binary};
use anyhow::{Context, Result, bail};
use k8s_openapi::api::core::v1::Node;
use kube::api::ListParams;
use kube::config::{KubeConfigOptions, Kubeconfig};
use kube::{Api, Client, Config};
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};
use tempfile::TempDir;

/// Maximum time until a server and all its nodes are ready.
const READY_TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// A request fails after this time without data. A killed server does not respond.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);
/// Ports for servers. The kernel does not use this range for outgoing connections, so a killed server can bind its port
/// again.
const PORTS: std::ops::Range<u16> = 20_000..30_000;

/// A running server.
#[derive(Debug)]
pub struct Server {
    process: Process,
    folder: TempDir,
    port: u16,
    hollow_nodes: usize,
    flags: Vec<String>,
}

impl Server {
    /// Starts a server with an empty directory and waits until it and its nodes are ready.
    ///
    /// # Errors
    /// It does not become ready in time.
    pub async fn start(hollow_nodes: usize) -> Result<Self> {
        Self::start_with(hollow_nodes, Vec::new()).await
    }

    /// Like [`Self::start`], with further flags.
    pub async fn start_with(hollow_nodes: usize, flags: Vec<String>) -> Result<Self> {
        // rustls needs a default provider, because several are compiled in. Later calls have no effect.
        let _ = rustls::crypto::aws_lc_rs::default_provider().install_default();
        let folder = tempfile::Builder::new()
            .prefix("raftsman-e2e")
            .tempdir()
            .context("failed to create a temporary directory")?;
        let port = free_port()?;
        let process = spawn(folder.path(), port, hollow_nodes, &flags)?;
        let mut server = Self { process, folder, port, hollow_nodes, flags };
        server.until_ready().await?;
        Ok(server)
    }

    /// Kills the server and restarts it with the same data and port, without waiting until it is ready.
    ///
    /// # Errors
    /// The process cannot be killed or started.
    pub fn crash(&mut self) -> Result<()> {
        self.process.kill()?;
        self.process = spawn(self.folder.path(), self.port, self.hollow_nodes, &self.flags)?;
        Ok(())
    }

    /// Stops the server with SIGTERM, calls `change`, which may replace the data directory, and restarts the server.
    ///
    /// # Errors
    /// The process does not end or start, or `change` fails.
    pub fn restart_after(&mut self, change: impl FnOnce(&Path) -> Result<()>) -> Result<()> {
        self.process.terminate()?;
        change(&self.data_dir())?;
        self.process = spawn(self.folder.path(), self.port, self.hollow_nodes, &self.flags)?;
        Ok(())
    }

    /// Waits until `/readyz` succeeds and every node is Ready.
    ///
    /// # Errors
    /// This takes too long, or the process ends.
    pub async fn until_ready(&mut self) -> Result<()> {
        let (kubeconfig, hollow_nodes) = (self.kubeconfig(), self.hollow_nodes);
        until(&mut self.process, async || ready(client_of(&kubeconfig).await?, hollow_nodes).await).await
    }

    /// A new client with the administrator's certificate.
    ///
    /// # Errors
    /// The server has not written its kubeconfig yet.
    pub async fn client(&self) -> Result<Client> {
        client_of(&self.kubeconfig()).await
    }

    pub fn data_dir(&self) -> PathBuf {
        self.folder.path().join("data")
    }

    /// The administrator's kubeconfig.
    pub fn kubeconfig(&self) -> PathBuf {
        self.data_dir().join("admin.kubeconfig")
    }

    pub fn process(&mut self) -> &mut Process {
        &mut self.process
    }
}

/// Repeats `check` until it succeeds. Fails if the process ends, or after [`READY_TIMEOUT`].
pub(crate) async fn until(process: &mut Process, check: impl AsyncFn() -> Result<()>) -> Result<()> {
    let deadline = Instant::now() + READY_TIMEOUT;
    loop {
        let Err(missing) = check().await else { return Ok(()) };
        process.check()?;
        if Instant::now() > deadline {
            bail!("not ready within {READY_TIMEOUT:?}: {missing:#}\n{}", process.log_tail());
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// A client for a kubeconfig, with [`REQUEST_TIMEOUT`].
///
/// # Errors
/// The kubeconfig is missing or invalid.
pub async fn client_of(kubeconfig: &Path) -> Result<Client> {
    let written = Kubeconfig::read_from(kubeconfig).context("kubeconfig")?;
    let mut config =
        Config::from_custom_kubeconfig(written, &KubeConfigOptions::default()).await.context("kubeconfig")?;
    config.connect_timeout = Some(REQUEST_TIMEOUT);
    config.read_timeout = Some(REQUEST_TIMEOUT);
    Client::try_from(config).context("client")
}

async fn ready(client: Client, hollow_nodes: usize) -> Result<()> {
    client.request_text(readiness()?).await.context("/readyz")?;
    let nodes = Api::<Node>::all(client).list(&ListParams::default()).await.context("nodes")?;
    let ready = nodes.items.iter().filter(|node| is_ready(node)).count();
    if ready < hollow_nodes {
        bail!("{ready} of {hollow_nodes} nodes are Ready");
    }
    Ok(())
}

fn readiness() -> Result<http::Request<Vec<u8>>> {
    http::Request::get("/readyz").body(Vec::new()).context("no request")
}

fn is_ready(node: &Node) -> bool {
    let conditions = node.status.as_ref().and_then(|status| status.conditions.as_ref());
    conditions.is_some_and(|all| all.iter().any(|condition| condition.type_ == "Ready" && condition.status == "True"))
}

fn spawn(folder: &Path, port: u16, hollow_nodes: usize, flags: &[String]) -> Result<Process> {
    let mut command = Command::new(binary::raftsman()?);
    command.arg("server").arg("--data-dir").arg(folder.join("data")).args(flags);
    command.args(["--no-node", "--secure-port", &port.to_string(), "--hollow-nodes", &hollow_nodes.to_string()]);
    Process::start(command, &folder.join("server.log"))
}

/// A port of the loopback address that is currently free.
///
/// # Errors
/// All ports of the range are in use.
pub fn free_port() -> Result<u16> {
    let start = (std::process::id() as u16) % (PORTS.end - PORTS.start);
    static TAKEN: std::sync::atomic::AtomicU16 = std::sync::atomic::AtomicU16::new(0);
    for _ in PORTS {
        let turn = TAKEN.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
        let port = PORTS.start + start.wrapping_add(turn) % (PORTS.end - PORTS.start);
        if TcpListener::bind(("127.0.0.1", port)).is_ok() {
            return Ok(port);
        }
    }
    bail!("no free port in {PORTS:?}")
}
