//! `raftsman status`: the state of the cluster, from a server on this machine.

mod report;

pub(crate) use report::{Member, Objects, Report};

use crate::version::Output;
use crate::{data_dir, local_socket};
use anyhow::{Context, Result, bail};
use clap::Args;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The socket in the data directory on which a server reports its state.
pub(crate) const SOCKET: &str = "status.sock";
/// A server responds within seconds, also when other servers or its own API do not.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(15);
/// Maximum size of a response; a member takes about 100.
const RESPONSE_BYTES_MAX: u64 = 1 << 20;

/// Flags of `raftsman status`.
#[derive(Args)]
pub(crate) struct Arguments {
    /// The server's data directory [default: /var/lib/raftsman or that of deploy/up]
    #[arg(long)]
    data_dir: Option<PathBuf>,
    /// Output format
    #[arg(short, long, value_enum, default_value_t)]
    output: Output,
}

pub(crate) fn run(arguments: &Arguments) -> Result<()> {
    let (data_dir, report) = find(arguments.data_dir.as_deref())?;
    match arguments.output {
        Output::Json => println!("{}", serde_json::to_string_pretty(&report)?),
        Output::Text => println!("{report}data in {}", data_dir.display()),
    }
    if !report.ready {
        bail!("the server is not ready");
    }
    Ok(())
}

/// The running server of this data directory, or of one of those that are used by default.
///
/// # Errors
/// No server runs there, or it does not respond.
pub(crate) fn find(data_dir: Option<&Path>) -> Result<(PathBuf, Report)> {
    let candidates = data_dir.map_or_else(data_dir::usual, |data_dir| vec![data_dir.to_owned()]);
    let mut failure = None;
    for candidate in &candidates {
        match data_dir::resolve(Some(candidate.as_path())).and_then(|checked| receive(&checked)) {
            Ok(Some(report)) => return Ok((candidate.clone(), report)),
            Ok(None) => {}
            Err(error) => {
                failure =
                    Some(error.context(format!("failed to read the status of the server in {}", candidate.display())))
            }
        }
    }
    match failure {
        Some(error) => Err(error),
        None => {
            let names: Vec<String> = candidates.iter().map(|candidate| candidate.display().to_string()).collect();
            let hint = if data_dir.is_none() { "; give --data-dir if it is elsewhere" } else { "" };
            bail!("no server is running in {}{hint}", names.join(" or "))
        }
    }
}

fn receive(data_dir: &Path) -> Result<Option<Report>> {
    let Some(server) = local_socket::connect(data_dir, SOCKET)? else { return Ok(None) };
    server.set_read_timeout(Some(RESPONSE_TIMEOUT))?;
    let mut response = Vec::new();
    server.take(RESPONSE_BYTES_MAX).read_to_end(&mut response).context("no response")?;
    Ok(Some(serde_json::from_slice(&response).context("unexpected response")?))
}
