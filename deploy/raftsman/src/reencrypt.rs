//! `raftsman reencrypt`: encrypts all objects in the store with the current keys, while the server runs.
//!
//! The command connects to a socket in the data directory. The response is one line of JSON, when the work is done.

use crate::files::PRIVATE_FILE_MODE;
use crate::local_socket;
use crate::server::Keys;
use crate::version::Output;
use anyhow::{Context, Result, anyhow, bail};
use api::server::Handle;
use clap::Args;
use daemon::{OnError, Supervisor, TaskKind};
use serde::{Deserialize, Serialize};
use std::convert::Infallible;
use std::fmt;
use std::io::{BufRead, BufReader, Read};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::io::AsyncWriteExt;
use tokio::net::{UnixListener, UnixStream};

const SOCKET: &str = "reencrypt.sock";
const TASK: TaskKind = TaskKind { name: "reencrypt socket", on_error: OnError::Log };
/// Longest response.
const LINE_BYTES_MAX: u64 = 1 << 20;
/// A client that does not read for this long loses its response.
const WRITE_TIMEOUT: Duration = Duration::from_secs(5);
/// Pause after a failed accept, such as for lack of file descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_secs(1);

/// Flags of `raftsman reencrypt`.
#[derive(Args)]
pub(crate) struct Arguments {
    /// The data directory of a running server [default: /var/lib/raftsman or that of deploy/up]
    #[arg(long)]
    data_dir: Option<PathBuf>,
    /// Output format
    #[arg(short, long, value_enum, default_value_t)]
    output: Output,
}

/// The objects of one resource.
#[derive(Debug, Deserialize, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Resource {
    resource: String,
    /// Objects that had the current key already.
    current: usize,
    rewritten: usize,
    /// Objects that no key can decrypt.
    unreadable: usize,
    unreadable_keys: Vec<String>,
    /// Absent in the response of an earlier version.
    #[serde(default)]
    too_large_keys: Vec<String>,
}

impl fmt::Display for Resource {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { resource, current, rewritten, unreadable, .. } = self;
        write!(out, "{resource}: {rewritten} encrypted again, {current} unchanged, {unreadable} unreadable")
    }
}

pub(crate) fn run(arguments: &Arguments) -> Result<()> {
    let data_dir = crate::data_dir::resolve(arguments.data_dir.as_deref())?;
    let resources = request(&data_dir)?;
    match arguments.output {
        Output::Json => println!("{}", serde_json::to_string_pretty(&resources)?),
        Output::Text if resources.is_empty() => println!("the server encrypts nothing"),
        Output::Text => {
            resources.iter().for_each(|resource| println!("{resource}"));
        }
    }
    let unreadable: Vec<&str> =
        resources.iter().flat_map(|resource| &resource.unreadable_keys).map(|key| &**key).collect();
    if !unreadable.is_empty() {
        bail!("the configuration lacks the keys of some objects, such as {}", unreadable.join(" "));
    }
    let too_large: Vec<&str> =
        resources.iter().flat_map(|resource| &resource.too_large_keys).map(|key| &**key).collect();
    if !too_large.is_empty() {
        bail!(
            "some objects are too large for the store with the current key; shrink or delete {}",
            too_large.join(" ")
        );
    }
    Ok(())
}

/// Asks the server that uses the data directory, and waits until it is done.
pub(crate) fn request(data_dir: &Path) -> Result<Vec<Resource>> {
    let failed = || format!("no response from the server in {}: see its log", data_dir.display());
    let server = local_socket::connect(data_dir, SOCKET).with_context(failed)?;
    let server = server.with_context(|| format!("no server runs in {}", data_dir.display()))?;
    let mut response = String::new();
    BufReader::new(server.take(LINE_BYTES_MAX)).read_line(&mut response).with_context(failed)?;
    let reply: Result<Vec<Resource>, String> = serde_json::from_str(&response).with_context(failed)?;
    reply.map_err(|error| anyhow!(error))
}

/// Serves requests until the shutdown, one after another.
pub(crate) fn serve(data_dir: &Path, keys: Arc<Keys>, api: Handle, supervisor: &Supervisor) {
    let listener = match local_socket::bind(data_dir, SOCKET, PRIVATE_FILE_MODE) {
        Ok(listener) => listener,
        Err(error) => {
            tracing::warn!(%error, "failed to open the socket of `raftsman reencrypt`, which does not work");
            return;
        }
    };
    let (token, socket) = (supervisor.token().clone(), data_dir.join(SOCKET));
    supervisor.spawn(TASK, async move {
        token.run_until_cancelled(accept(listener, &keys, &api)).await;
        // The next start removes it otherwise.
        let _ = std::fs::remove_file(socket);
        Ok::<(), Infallible>(())
    });
}

async fn accept(listener: UnixListener, keys: &Keys, api: &Handle) {
    loop {
        let served = match listener.accept().await {
            Ok((client, _)) => respond(client, keys, api).await,
            Err(error) => {
                tokio::time::sleep(ACCEPT_PAUSE).await;
                Err(error.into())
            }
        };
        if let Err(error) = served {
            tracing::debug!("a request to encrypt objects again ended: {error:#}");
        }
    }
}

async fn respond(mut client: UnixStream, keys: &Keys, api: &Handle) -> Result<()> {
    local_socket::check_client(&client)?;
    let reply = reencrypt(keys, api).await.map_err(|error| format!("{error:#}"));
    let mut line = serde_json::to_vec(&reply)?;
    line.push(b'\n');
    tokio::time::timeout(WRITE_TIMEOUT, client.write_all(&line)).await??;
    Ok(())
}

async fn reencrypt(keys: &Keys, api: &Handle) -> Result<Vec<Resource>> {
    // The operator removes the old key after a success, so objects must not be rewritten with it.
    keys.require_current()?;
    let done = api.reencrypt().await?;
    let resources = done.into_iter().map(|(resource, done)| Resource {
        resource,
        current: done.current,
        rewritten: done.rewritten,
        unreadable: done.unreadable,
        unreadable_keys: done.unreadable_keys,
        too_large_keys: done.too_large_keys,
    });
    Ok(resources.collect())
}
