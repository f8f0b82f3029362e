//! The parts of a support bundle that need no running server: versions, system information, checks, settings and logs.

use super::SOURCE_BYTES_MAX;
use crate::config::Settings;
use crate::{backup, check, files, version};
use anyhow::{Context, Result, anyhow, ensure};
use std::collections::VecDeque;
use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};
use std::path::Path;
use std::process::Stdio;

const PROGRAMS: [&str; 4] = ["containerd", "runc", "nft", "iptables"];
/// Not the command lines and mount options of the machine, which can contain passwords.
const SYSTEM_FILES: [&str; 11] = [
    "/etc/os-release",
    "/proc/version",
    "/proc/uptime",
    "/proc/loadavg",
    "/proc/meminfo",
    "/proc/pressure/cpu",
    "/proc/pressure/io",
    "/proc/pressure/memory",
    "/proc/diskstats",
    "/proc/net/dev",
    "/sys/fs/cgroup/cgroup.controllers",
];
const JOURNAL_ARGUMENTS: [&str; 5] =
    ["--unit=raftsman", "--unit=raftsman-agent", "--lines=50000", "--output=short-iso-precise", "--no-pager"];
const READ_BYTES: u64 = 64 << 10;
/// A longer message counts as a piece of an audit event. The journal splits lines at 48 KiB; this limit leaves a margin.
const JOURNAL_PIECE_BYTES_MIN: usize = 40 << 10;
const HAS_AUDIT_EVENTS: &str = "left out, because it contains audit events (--audit-log-path -)";

pub(super) fn is_agent(data_dir: &Path) -> bool {
    data_dir.join("agent").is_dir()
}

pub(super) fn versions() -> String {
    let own = format!("raftsman {} (Kubernetes {})\n", version::PRODUCT, version::KUBERNETES);
    own + &PROGRAMS.map(|program| section(program, output(program, &["--version"]))).concat()
}

pub(super) fn system() -> String {
    let cores = std::thread::available_parallelism().map_or(0, usize::from);
    let head = format!("time: {}\narchitecture: {}\ncores: {cores}\n", jiff::Timestamp::now(), std::env::consts::ARCH);
    head + &SYSTEM_FILES.map(|path| section(path, files::read(Path::new(path)))).concat()
}

/// The results of `raftsman check` for the settings of the last start.
pub(super) fn checks(data_dir: &Path) -> Result<String> {
    let mut settings = Settings::read(&data_dir.join(backup::SETTINGS_FILE)).unwrap_or_default();
    settings.data_dir = Some(data_dir.to_owned());
    let lines: Vec<String> = check::findings(settings, is_agent(data_dir))?.iter().map(ToString::to_string).collect();
    Ok(format!("# The ports of a running server or agent are reported as in use.\n{}\n", lines.join("\n")))
}

/// A configuration file without its token and its comments.
pub(super) fn settings(path: &Path) -> Result<String> {
    // The error of the parser quotes the line, which may be that of the token.
    let mut table: toml::Table =
        files::read(path)?.parse().map_err(|_| anyhow!("{} is not valid TOML", path.display()))?;
    table.remove("token");
    Ok(toml::to_string(&table)?)
}

pub(super) fn journal() -> Result<String> {
    let text = output("journalctl", &JOURNAL_ARGUMENTS)?;
    reject_audit_events_in_journal(&text)?;
    Ok(text)
}

/// As [`reject_audit_events`]. Also finds the later pieces of an event whose beginning is not in the text.
pub(super) fn reject_audit_events_in_journal(text: &str) -> Result<()> {
    // A line begins with `TIME HOST raftsman[PID]: `.
    let messages = || text.lines().filter_map(|line| Some(line.split_once("]: ")?.1));
    // This field follows `requestObject` and `responseObject`.
    let is_last_piece = |message: &str| message.contains(r#","requestReceivedTimestamp":""#);
    // journalctl shows `[48.0K blob data]` for a piece that is not printable, for example because it ends within a character.
    let follows_blob = messages().zip(messages().skip(1)).filter(|(previous, _)| previous.ends_with(" blob data]"));
    let has_last_piece = messages().take(1).chain(follows_blob.map(|(_, message)| message)).any(is_last_piece);
    ensure!(!has_last_piece && messages().all(|message| message.len() < JOURNAL_PIECE_BYTES_MIN), HAS_AUDIT_EVENTS);
    reject_audit_events(messages())
}

pub(super) fn log(path: &Path) -> Result<String> {
    let read = || -> io::Result<String> {
        let mut file = File::open(path)?;
        // One more byte, so that `tail` notices the cut.
        let start = file.metadata()?.len().saturating_sub(SOURCE_BYTES_MAX as u64 + 1);
        file.seek(SeekFrom::Start(start))?;
        tail(file, SOURCE_BYTES_MAX)
    };
    let text = read().with_context(|| format!("cannot read {}", path.display()))?;
    reject_audit_events(text.lines())?;
    Ok(text)
}

/// Fails for a log that contains the audit log, which can have the bodies of Secrets. Dropping its lines would not be enough, because
/// the journal splits long ones.
fn reject_audit_events<'a>(mut messages: impl Iterator<Item = &'a str>) -> Result<()> {
    let is_json = |message: &str| message.starts_with(r#"{"kind":"Event","apiVersion":"audit.k8s.io/"#);
    let is_legacy = |message: &str| message.split_once(' ').is_some_and(|(_time, rest)| rest.starts_with("AUDIT: "));
    ensure!(!messages.any(|message| is_json(message) || is_legacy(message)), HAS_AUDIT_EVENTS);
    Ok(())
}

/// The last lines, up to `bytes_max`. A line that is cut is dropped, since the rest of a token would not be recognized.
pub(super) fn tail(mut reader: impl Read, bytes_max: usize) -> io::Result<String> {
    let (mut kept, mut is_cut) = (VecDeque::<u8>::new(), false);
    while io::copy(&mut reader.by_ref().take(READ_BYTES), &mut kept)? > 0 {
        let excess = kept.len().saturating_sub(bytes_max);
        is_cut |= excess > 0;
        kept.drain(..excess);
    }
    let text = String::from_utf8_lossy(kept.make_contiguous()).into_owned();
    if !is_cut {
        return Ok(text);
    }
    Ok(format!("[earlier lines are left out]\n{}", text.split_once('\n').map_or("", |(_, rest)| rest)))
}

/// The end of the standard output of a program.
fn output(program: &str, arguments: &[&str]) -> Result<String> {
    let mut command = node::programs::command(program)?;
    let mut child =
        command.args(arguments).stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::null()).spawn()?;
    let text = tail(child.stdout.take().expect("the output is a pipe"), SOURCE_BYTES_MAX);
    let status = child.wait()?;
    ensure!(status.success(), "{program} failed: {status}");
    Ok(text?)
}

fn section(title: &str, content: Result<String>) -> String {
    format!("\n== {title}\n{}\n", content.unwrap_or_else(|error| format!("{error:#}")).trim_end())
}
