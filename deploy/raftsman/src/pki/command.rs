//! `raftsman pki`: creates the keys of several servers in advance.

use super::Pki;
use anyhow::{Context, Result};
use clap::Args;
use std::path::PathBuf;

/// Flags of `raftsman pki`.
#[derive(Args)]
pub(crate) struct Arguments {
    /// The folder to create; copy it to each server's `DATA_DIR/pki`
    #[arg(long, default_value = "pki")]
    dir: PathBuf,
    /// A server's name and its addresses or DNS names: `a=192.0.2.1,a.example`; once per server
    #[arg(long = "server", value_name = "NAME=ADDRESS[,ADDRESS...]", required = true)]
    servers: Vec<String>,
    /// Additional name or address of the API
    #[arg(long = "tls-san", value_name = "NAME")]
    tls_sans: Vec<String>,
}

pub(crate) fn run(arguments: &Arguments) -> Result<()> {
    let pki = Pki::create(&arguments.dir)?;
    for server in &arguments.servers {
        let (name, addresses) = server.split_once('=').with_context(|| format!("--server {server}: NAME=ADDRESS"))?;
        let mut names: Vec<String> = addresses.split(',').map(str::to_owned).collect();
        names.extend(arguments.tls_sans.iter().cloned());
        pki.ensure_server(name, &names)?;
    }
    println!("keys of {} servers are in {}", arguments.servers.len(), arguments.dir.display());
    Ok(())
}
