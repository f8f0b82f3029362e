//! Runs a containerd for the node agent: configures, starts, restarts and stops it.
//!
//! All its files are in one directory, whose entry `state` can be a link to another folder. It shares only CNI's cache with
//! another containerd of the machine. Containers survive a restart, because their parent processes are the shims, not containerd.

mod cni_state;
mod config;
mod memory;
mod mirrors;
mod process;
mod tools;

pub use config::{BRIDGE, Bridge, LOCAL_V4, LOCAL_V6};
pub use mirrors::Mirror;
pub use tools::{Missing, Tools, find as find_program};

use crate::image::Importer;
use crate::runtime::{Error, ErrorKind, Result, Runtime};
use crate::{Client, image};
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio_util::sync::CancellationToken;

/// Contains the reserved addresses of pods, in one folder per network.
const ADDRESSES_FOLDER: &str = "net.addresses";
/// Maximum time until containerd responds after its start.
const START_MAX: Duration = Duration::from_secs(60);
/// Time between two checks if containerd responds.
const START_PERIOD: Duration = Duration::from_millis(100);
/// Time before the first restart. It doubles with each failed start.
const BACKOFF_MIN: Duration = Duration::from_secs(1);
/// Maximum time before a restart.
const BACKOFF_MAX: Duration = Duration::from_secs(60);

/// Settings of containerd.
#[derive(Clone, Debug, Default)]
pub struct Settings {
    /// True to use the CNI plugin that is installed on the machine, instead of [`Containerd::use_bridge`].
    pub has_installed_cni: bool,
    pub mirrors: Vec<Mirror>,
    /// The usable memory of the machine, from which the limits of containerd are derived. 0 if it is unknown.
    pub memory_bytes: u64,
}

/// A configured containerd.
#[derive(Clone, Debug)]
pub struct Containerd {
    directory: PathBuf,
    tools: Tools,
    snapshotter: &'static str,
    memory_bytes: u64,
}

impl Containerd {
    /// Writes the configuration of containerd to `directory`, and repairs the state of CNI after a power loss.
    pub fn configure(directory: &Path, tools: Tools, settings: &Settings) -> io::Result<Self> {
        let network = directory.join("net.d");
        std::fs::create_dir_all(&network)?;
        cni_state::repair(&directory.join(ADDRESSES_FOLDER).join(config::NETWORK));
        let snapshotter = config::snapshotter(directory)?;
        if !tools.has_iptables {
            tracing::warn!("iptables is missing: host ports are not forwarded");
        }
        mirrors::write(&directory.join("certs.d"), &settings.mirrors)?;
        let cni = match settings.has_installed_cni {
            true => config::INSTALLED_CNI.map(Path::new),
            false => [tools.cni_directory.as_path(), &network],
        };
        let text = config::containerd(directory, cni, snapshotter, config::can_lower_oom());
        std::fs::write(directory.join("config.toml"), text)?;
        Ok(Self { directory: directory.to_owned(), tools, snapshotter, memory_bytes: settings.memory_bytes })
    }

    /// Connects new pods to a bridge. containerd notices the changed file, which also stays for its next start.
    pub fn use_bridge(&self, bridge: &Bridge) -> io::Result<()> {
        let (addresses, has_iptables) = (self.directory.join(ADDRESSES_FOLDER), self.tools.has_iptables);
        let list = config::network(bridge, &addresses, has_iptables && self.tools.has_portmap, has_iptables);
        let path = self.directory.join("net.d/10-raftsman.conflist");
        if std::fs::read_to_string(&path).is_ok_and(|existing| existing == list) {
            return Ok(());
        }
        std::fs::write(path.with_extension("part"), list)?;
        std::fs::rename(path.with_extension("part"), path)
    }

    /// Path of the CRI socket.
    pub fn socket(&self) -> PathBuf {
        config::socket(&self.directory)
    }

    /// The limit for [`Client::with_budget`] that keeps containerd within its memory.
    pub fn config_bytes_max(&self) -> u64 {
        memory::config_bytes_max(self.memory_bytes)
    }

    pub fn importer(&self) -> Importer {
        Importer {
            ctr: self.tools.ctr.clone(),
            busybox: self.tools.busybox.clone(),
            socket: self.socket(),
            snapshotter: self.snapshotter,
        }
    }

    /// Runs containerd until the token is cancelled, and restarts it if it ends. Containers keep running.
    pub async fn run(self, token: CancellationToken) {
        let (client, mut backoff) = (Client::connect(&self.socket()), BACKOFF_MIN);
        let growth_bytes_max = memory::growth_bytes_max(self.memory_bytes);
        process::end_predecessor(&self.directory).await;
        loop {
            let ready = async {
                while client.version().await.is_err() {
                    tokio::time::sleep(START_PERIOD).await;
                }
                // Only failed starts lengthen the delay, because tenants can crash a running containerd again and again.
                backoff = BACKOFF_MIN;
            };
            let ended = process::run(&self.tools.containerd, &self.directory, ready, growth_bytes_max, &token).await;
            if token.is_cancelled() {
                return;
            }
            let log = process::log_file(&self.directory);
            match ended {
                Ok(status) => tracing::warn!(%status, log = %log.display(), "containerd exited; restarting"),
                Err(error) if error.kind() == io::ErrorKind::OutOfMemory => {
                    tracing::error!(%error, log = %log.display(), "containerd exceeded its memory limit; restarting");
                }
                Err(error) => tracing::warn!(%error, "failed to start containerd; retrying"),
            }
            tokio::select! {
                () = token.cancelled() => return,
                () = tokio::time::sleep(backoff) => backoff = (backoff * 2).min(BACKOFF_MAX),
            }
        }
    }

    /// Waits until containerd responds, and imports the image of sandboxes if it is missing.
    ///
    /// # Errors
    /// containerd does not respond in time, or the import fails.
    pub async fn ready(&self, client: &Client) -> Result<()> {
        ensure_pause_image(&self.importer(), client).await
    }
}

/// Imports the image of sandboxes if it is missing, and waits until CRI lists it.
pub(crate) async fn ensure_pause_image(importer: &Importer, client: &Client) -> Result<()> {
    let deadline = tokio::time::Instant::now() + START_MAX;
    let mut is_imported = false;
    loop {
        // Call CRI instead of only connecting: the socket accepts connections before CRI is ready.
        let state = match client.version().await {
            Ok(_) => client.image_status(image::PAUSE_IMAGE).await,
            Err(error) => Err(error),
        };
        match state {
            Ok(Some(_)) => return Ok(()),
            Ok(None) if !is_imported => {
                importer.import_pause().await?;
                is_imported = true;
                continue;
            }
            Ok(None) | Err(_) if tokio::time::Instant::now() < deadline => {}
            Ok(None) => {
                let message = format!("{} was imported but is not listed", image::PAUSE_IMAGE);
                return Err(Error::new(ErrorKind::Other, message));
            }
            Err(error) => return Err(error),
        }
        tokio::time::sleep(START_PERIOD).await;
    }
}
