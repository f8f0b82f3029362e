//! `raftsman backup`: backups of state, keys and settings, made on demand and regularly.
//!
//! A backup holds every Secret and every key of the cluster. It is not available over the network: a server writes it to
//! a socket in its data directory ([`socket`]), which only users who can read the keys there can open.

pub(crate) mod attached;
pub(crate) mod named;
pub(crate) mod regular;
pub(crate) mod socket;
mod target;

use crate::version::Output;
use anyhow::{Context, Result, bail};
use clap::{Args, Subcommand};
use std::path::{Path, PathBuf};
use store::backup::{Archive, DamageError, Manifest, OpenError};
pub(crate) use target::Target;

/// The settings of a server's last start, in its data directory; part of a backup.
pub(crate) const SETTINGS_FILE: &str = "settings.toml";

/// Flags of `raftsman backup`.
#[derive(Args)]
pub(crate) struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Write a backup: state, certificates, keys and settings in one file
    Save(Save),
    /// Check a backup to its last byte and print what is in it
    #[command(visible_alias = "status")]
    Verify(Verify),
}

#[derive(Args)]
struct Save {
    /// The file to write; not a link, pipe or device
    file: PathBuf,
    /// The data directory of a server or store, running or stopped [default: /var/lib/raftsman or that of deploy/up]
    #[arg(long)]
    data_dir: Option<PathBuf>,
}

#[derive(Args)]
struct Verify {
    /// The backup, or a snapshot of etcd
    file: PathBuf,
    /// Output format
    #[arg(short, long, value_enum, default_value_t)]
    output: Output,
}

pub(crate) fn run(arguments: Arguments) -> Result<()> {
    match arguments.command {
        Command::Save(save) => save.run(),
        Command::Verify(verify) => verify.run(),
    }
}

impl Save {
    fn run(self) -> Result<()> {
        let data_dir = crate::data_dir::resolve(self.data_dir.as_deref())?;
        let archive = save(&data_dir, &self.file)?;
        println!("saved revision {} to {} ({} bytes)", archive.revision(), self.file.display(), archive.bytes());
        warn_if_incomplete(&archive);
        warn_if_keys_are_lacking(&archive);
        let files = archive.files()?;
        if attached::is_of_server(&files) && !data_dir.join(SETTINGS_FILE).exists() {
            eprintln!("warning: {} has no {SETTINGS_FILE}: the backup lacks the server's settings", data_dir.display());
        }
        for named::Named { setting, path } in named::lacking(&files) {
            eprintln!("warning: the backup has no copy of {path:?} (--{setting}): a new machine needs it, too");
        }
        Ok(())
    }
}

pub(crate) fn warn_if_incomplete(archive: &Archive) {
    if let Err(error) = check_complete(archive) {
        eprintln!("warning: {error}");
    }
}

fn check_complete(archive: &Archive) -> Result<()> {
    check_no_alarm(archive)?;
    archive.manifest().and_then(Manifest::defect).map_or(Ok(()), |defect| bail!(defect))
}

fn check_no_alarm(archive: &Archive) -> Result<()> {
    if archive.has_corrupt_alarm() {
        bail!(Manifest::CORRUPT);
    }
    Ok(())
}

fn check_keys(archive: &Archive) -> Result<()> {
    attached::check(&archive.files()?)
}

fn check_keys_and_secrets(archive: &Archive) -> Result<()> {
    check_keys(archive)?;
    attached::check_secrets(archive)
}

fn check_is_of_server(archive: &Archive) -> Result<()> {
    if !attached::is_of_server(&archive.files()?) {
        bail!("the new backup has only a store, without the keys and settings of a server");
    }
    Ok(())
}

pub(crate) fn warn_if_keys_are_lacking(archive: &Archive) {
    if let Err(error) = check_keys_and_secrets(archive) {
        eprintln!("warning: {error}");
    }
}

/// Writes a backup of a running or stopped server, and opens it. If `file` has a better backup or one of another cluster, the new
/// one is saved as `FILE.incomplete`, and the result is an error.
pub(crate) fn save(data_dir: &Path, file: &Path) -> Result<Archive> {
    if data_dir.join(crate::server::etcd::FOLDER).exists() {
        bail!("the state of this server is in etcd (--etcd-servers), and not in {}", data_dir.display());
    }
    if let Some(server) = server_of_store(data_dir) {
        bail!(
            "{} is only the store of a server, so the backup would lack its keys; use --data-dir {}",
            data_dir.display(),
            server.display()
        );
    }
    let mut target = Target::create(file)?;
    let is_running = socket::receive(data_dir, &mut target)?;
    if !is_running {
        target = save_stopped(data_dir, target)?;
    }
    // Verify the file on disk, not the stream.
    let archive = Archive::open(target.part()).context("the backup that was written cannot be used")?;
    if let Err(error) = check_may_replace(&archive, file) {
        let mut other = file.with_added_extension("incomplete");
        // Opening a FIFO, which another user can create in a shared folder, would block.
        if other.is_file() && check_may_replace(&archive, &other).is_err() {
            other.add_extension("incomplete");
        }
        target.commit_as(other.clone())?;
        bail!("kept the earlier backup {}, and saved the new one as {}: {error}", file.display(), other.display());
    }
    target.commit()?;
    Ok(archive)
}

/// The data directory of a server, if `directory` is its folder `store`.
fn server_of_store(directory: &Path) -> Option<PathBuf> {
    let directory = std::path::absolute(directory).ok()?;
    let is_store = directory.ends_with("store") && !directory.join("store").is_dir();
    // A store that runs alone can have its own certificates in a folder `pki`, too.
    let has_keys = |parent: &Path| parent.join(attached::PKI).join("service-account.key").exists();
    directory.parent().filter(|parent| is_store && has_keys(parent)).map(Path::to_owned)
}

/// Fails if the new backup has a defect, and the one in `file` either lacks it or cannot be read. A damaged file may be replaced.
/// Also fails if the two are of different clusters.
pub(crate) fn check_may_replace(new: &Archive, file: &Path) -> Result<()> {
    check_same_cluster(new, file)?;
    // The alarm has a check of its own, so that a backup that may be wrong does not replace one that is only unconfirmed.
    for check in [check_no_alarm, check_complete, check_is_of_server, check_keys, attached::check_secrets] {
        let Err(error) = check(new) else { continue };
        match Archive::open(file) {
            Ok(old) if check(&old).is_ok() => return Err(error),
            Err(OpenError::Damage(DamageError::Read(cause))) if cause.kind() == std::io::ErrorKind::NotFound => {}
            Err(cause @ (OpenError::Damage(DamageError::Read(_)) | OpenError::Format(_) | OpenError::Version(_))) => {
                bail!("{error}, and the earlier one may be better: {cause}");
            }
            Ok(_) | Err(OpenError::Damage(_) | OpenError::Content(_)) => {}
        }
    }
    Ok(())
}

/// Fails if `file` has a backup of another cluster, as after a server has started on an empty mount point. Compares the key of
/// service-account tokens, which a restore, a reset and a rotation of the CAs all keep.
fn check_same_cluster(new: &Archive, file: &Path) -> Result<()> {
    let name = format!("{}/service-account.key", attached::PKI);
    let key = |archive: &Archive| Some(archive.files().ok()?.into_iter().find(|file| file.name == name)?.content);
    // A truncated key is a defect of its backup, and no sign of another cluster.
    let whole_key = |archive: &Archive| key(archive).filter(|key| !crate::pki::is_truncated(key));
    // Opening a FIFO would block.
    let Some(new_key) = whole_key(new).filter(|_| file.is_file()) else { return Ok(()) };
    if Archive::open(file).ok().and_then(|old| whole_key(&old)).is_some_and(|old_key| old_key != new_key) {
        bail!(
            "they have different service-account keys, so they are of different clusters; if that is intended, move the earlier one away"
        );
    }
    Ok(())
}

/// A backup of a data directory that no process uses.
fn save_stopped(data_dir: &Path, target: Target) -> Result<Target> {
    let store_dir = crate::data_dir::prepare_stopped_store(data_dir)?;
    let files = attached::collect(data_dir)?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let (target, _) = runtime.block_on(store::backup::save_stopped(&store_dir, files, |_| Ok(target)))?;
    Ok(target)
}

impl Verify {
    fn run(self) -> Result<()> {
        let archive = Archive::open(&self.file).with_context(|| self.file.display().to_string())?;
        let keys = archive.count_keys().context("the state in the backup cannot be restored")?;
        let has_keys = check_keys_and_secrets(&archive);
        let files: Vec<String> = archive.files()?.into_iter().map(|file| file.name).collect();
        let hash = hex::encode(archive.hash());
        let manifest = archive.manifest();
        let created = manifest.map(|manifest| i64::try_from(manifest.created_unix_seconds).unwrap_or(i64::MAX));
        let created = created.and_then(|seconds| jiff::Timestamp::from_second(seconds).ok());
        match self.output {
            Output::Json => println!(
                "{:#}",
                serde_json::json!({
                    "revision": archive.revision(),
                    "compactedRevision": archive.compacted_revision(),
                    "keys": keys,
                    "bytes": archive.bytes(),
                    "sha256": hash,
                    "created": created.map(|created| created.to_string()),
                    "clusterId": manifest.map(|manifest| &manifest.cluster_id),
                    "memberId": manifest.map(|manifest| &manifest.member_id),
                    "programVersion": manifest.map(|manifest| &manifest.program_version),
                    "isComplete": manifest.map(|manifest| manifest.is_complete),
                    "files": files,
                })
            ),
            Output::Text => {
                println!("revision  {} (history from {})", archive.revision(), archive.compacted_revision().max(1));
                println!("keys      {keys}");
                println!("size      {} bytes", archive.bytes());
                println!("sha256    {hash}");
                match (manifest, created) {
                    (Some(manifest), Some(created)) => {
                        println!("created   {created} by raftsman {}", manifest.program_version);
                        println!("cluster   {}", manifest.cluster_id);
                    }
                    _ => println!("created   by etcd"),
                }
                println!("files     {}", if files.is_empty() { "none".to_owned() } else { files.join(" ") });
            }
        }
        check_complete(&archive)?;
        has_keys
    }
}
