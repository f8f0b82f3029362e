//! `raftsman support-bundle`: writes one archive with the state of this machine and its cluster, for a bug report.
//!
//! Only the sources in [`sources`] are read; keys, Secrets, pods and the store are not among them. All texts also pass [`redact`].
//! A source that fails or hangs is named in `errors.txt`, and does not affect the others.

mod cluster;
mod machine;
mod redact;
#[cfg(test)]
mod tests;

use crate::files::PRIVATE_FILE_MODE;
use crate::{backup, config, data_dir, member, status};
use anyhow::{Context, Result, anyhow, ensure};
use clap::Args;
use flate2::Compression;
use flate2::write::GzEncoder;
use redact::Redactor;
use std::fs::OpenOptions;
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::mpsc::sync_channel;
use std::time::{Duration, Instant};

/// Bytes that are read from one source. Of a longer log the end is kept, of other sources the beginning.
const SOURCE_BYTES_MAX: usize = 8 << 20;
/// The folder in the archive.
const FOLDER: &str = "raftsman-support";

/// Flags of `raftsman support-bundle`.
#[derive(Args)]
pub(crate) struct Arguments {
    /// The archive, which must not exist yet [default: raftsman-support-TIME.tar.gz]
    file: Option<PathBuf>,
    /// The data directory of a server or an agent [default: that of the service or of deploy/up]
    #[arg(long)]
    data_dir: Option<PathBuf>,
    /// Time after which the parts that are not complete are left out
    #[arg(long, default_value = "30s")]
    timeout: String,
}

/// The name of a file in the archive, and the function that returns its content.
type Source = (&'static str, Box<dyn FnOnce() -> Result<String> + Send>);
type Part = (&'static str, Result<String>);

pub(crate) fn run(arguments: &Arguments) -> Result<()> {
    let timeout = config::parse_duration("--timeout", &arguments.timeout)?;
    ensure!(!timeout.is_zero(), "--timeout: must be more than 0");
    let data_dir = data_dir::resolve_or(arguments.data_dir.as_deref(), || {
        let (of_server, of_agent) = (data_dir::existing(), data_dir::of_agent_service());
        if !of_server.join(backup::SETTINGS_FILE).exists() && of_agent.exists() { of_agent } else { of_server }
    })?;
    let dated = || format!("{FOLDER}-{}.tar.gz", jiff::Timestamp::now().strftime("%Y%m%d-%H%M%S")).into();
    let path = arguments.file.clone().unwrap_or_else(dated);
    let parts = collect(sources(&data_dir), timeout);
    let missing: Vec<&str> = parts.iter().filter(|(_, content)| content.is_err()).map(|(name, _)| *name).collect();
    write(&path, &archive(parts)?).with_context(|| format!("cannot write {}", path.display()))?;
    println!("wrote {} for {}", path.display(), data_dir.display());
    if !missing.is_empty() {
        println!("not available (see errors.txt in it): {}", missing.join(", "));
    }
    println!("it contains names and addresses of your cluster: read it before you share it");
    Ok(())
}

fn sources(data_dir: &Path) -> Vec<Source> {
    let source = |name: &'static str, read: fn(&Path) -> Result<String>| -> Source {
        let data_dir = data_dir.to_owned();
        (name, Box::new(move || read(&data_dir)))
    };
    vec![
        source("versions.txt", |_| Ok(machine::versions())),
        source("system.txt", |_| Ok(machine::system())),
        source("check.txt", machine::checks),
        source("settings/last-start.toml", |dir| machine::settings(&dir.join(backup::SETTINGS_FILE))),
        source("settings/service.toml", |dir| {
            let file = if machine::is_agent(dir) { data_dir::AGENT_SERVICE_FILE } else { data_dir::SERVICE_FILE };
            machine::settings(Path::new(file))
        }),
        source("logs/journal.log", |_| machine::journal()),
        source("logs/server.log", |dir| machine::log(&dir.join("server.log"))),
        source("logs/containerd.log", |dir| {
            machine::log(&dir.join(data_dir::CONTAINERD_FOLDER).join("containerd.log"))
        }),
        source("status.json", |dir| Ok(serde_json::to_string_pretty(&status::find(Some(dir))?.1)?)),
        source("members.json", |dir| {
            Ok(serde_json::to_string_pretty(&member::socket::request(dir, &member::Request::List)?)?)
        }),
        source("cluster/metrics.txt", |dir| cluster::page(dir, "/metrics")),
        source("cluster/nodes.jsonl", |dir| cluster::objects(dir, "/api/v1/nodes")),
        source("cluster/events.jsonl", |dir| cluster::objects(dir, "/api/v1/events")),
    ]
}

/// Reads each source on its own thread. A read of a broken disk cannot be cancelled, so late threads run until the process ends.
fn collect(sources: Vec<Source>, timeout: Duration) -> Vec<Part> {
    let start = Instant::now();
    let mut started = Vec::new();
    for (name, read) in sources {
        let (sender, receiver) = sync_channel(1);
        std::thread::spawn(move || drop(sender.send(read())));
        started.push((name, receiver));
    }
    let mut parts = Vec::new();
    for (name, receiver) in started {
        let content = receiver.recv_timeout(timeout.saturating_sub(start.elapsed()));
        parts.push((name, content.unwrap_or_else(|_| Err(anyhow!("no result within {timeout:?}")))));
    }
    parts
}

/// A tar archive of the redacted parts and errors.
fn archive(parts: Vec<Part>) -> Result<Vec<u8>> {
    let (redactor, mut archive, mut errors) = (Redactor::new()?, node::tar::Writer::default(), String::new());
    let mut add = |name: &str, text: &str| {
        // Some patterns span lines, so one object could otherwise remove those of other tenants.
        let redacted = match name.ends_with(".jsonl") {
            true => text.lines().map(|line| redactor.apply(line) + "\n").collect(),
            false => redactor.apply(text),
        };
        archive.file(&format!("{FOLDER}/{name}"), redacted.as_bytes(), PRIVATE_FILE_MODE)
    };
    for (name, content) in parts {
        match content {
            Ok(text) => add(name, &text)?,
            Err(error) => errors += &format!("{name}: {error:#}\n"),
        }
    }
    add("errors.txt", &errors)?;
    Ok(archive.finish())
}

fn write(path: &Path, archive: &[u8]) -> std::io::Result<()> {
    let file = OpenOptions::new().write(true).create_new(true).mode(PRIVATE_FILE_MODE).open(path)?;
    let mut compressed = GzEncoder::new(file, Compression::default());
    compressed.write_all(archive)?;
    compressed.finish().map(drop)
}
