//! `raftsman stop-containers`: stops the containers of a server, which keep running when it stops.

use crate::config::{PodNetwork, Settings};
use crate::server::{DEFAULT_LOG_FILTER, etcd};
use crate::{agent, backup, data_dir, files, runtimes};
use anyhow::{Context, Result};
use clap::Args;
use daemon::logs;
use node::Tools;
use std::fs::File;
use std::path::{Path, PathBuf};

/// Flags of `raftsman stop-containers`.
#[derive(Args)]
pub(crate) struct Arguments {
    /// Data directory of the server or agent, which must not be running [default: that of the systemd service]
    #[arg(long)]
    data_dir: Option<PathBuf>,
}

pub(crate) fn run(arguments: &Arguments) -> Result<()> {
    let data_dir = arguments.data_dir.clone().unwrap_or_else(|| {
        let of_agent = data_dir::of_agent_service();
        if of_agent.join("node").is_dir() { of_agent } else { data_dir::of_service() }
    });
    let directory = data_dir.join("node/containerd");
    if !directory.is_dir() {
        println!("no containers to stop: {} has never run any", data_dir.display());
        // A node with another container runtime has network services, too.
        return if data_dir.join("node").is_dir() { remove_network() } else { Ok(()) };
    }
    let _lock = lock(&data_dir)?;
    let last_settings = Settings::read(&data_dir.join(backup::SETTINGS_FILE)).unwrap_or_default();
    let has_installed_cni = last_settings.pod_network == Some(PodNetwork::Cni);
    logs::init(logs::Format::Text, DEFAULT_LOG_FILTER);
    let tools = Tools::find().context("containers cannot be stopped")?;
    let stopped = runtimes::one()?.block_on(node::stop_containers(&directory, tools, has_installed_cni));
    let removed = remove_network();
    println!("stopped {} pods", stopped.context("not all containers could be stopped")?);
    removed
}

fn remove_network() -> Result<()> {
    runtimes::one()?.block_on(crate::network::remove()).context("failed to remove the network of the node")
}

/// The lock of the server or agent, so that it cannot start meanwhile.
fn lock(data_dir: &Path) -> Result<File> {
    let mut folders = [("an agent", agent::FOLDER), ("a server", etcd::FOLDER)].into_iter();
    let (owner, path) =
        folders.find(|(_, folder)| data_dir.join(folder).is_dir()).unwrap_or(("a server", "store/lock"));
    files::lock(&data_dir.join(path), || format!("{owner} is running on {}", data_dir.display()))
}
