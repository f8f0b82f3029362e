//! The data directory of a member: locked while the member runs, and bound to one member and one log.
//!
//! `identity.json` names the member, the cluster and the log. A directory of another member or cluster is rejected, and so
//! is one that has lost its log or its state: a member without its log has lost its vote and the writes that it
//! acknowledged.

mod offline;
mod reset;

pub use offline::finish_reset;
pub(crate) use offline::{check_log, check_owner, claim_stopped, member_name, write_restored};
pub(crate) use reset::replace_content;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use crate::config::Config;
use crate::error::StartError;
use crate::identity::{self, Identity};
use crate::probe;

const IDENTITY_FILE: &str = "identity.json";
const LOCK_FILE: &str = "lock";
/// In a directory with this mode bit, users can only remove their own files.
const STICKY: u32 = 0o1000;
/// Version of the data directory as a whole.
const FORMAT: u32 = 1;

/// Content of `identity.json`. Directories made before the later fields existed lack them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Record {
    format: u32,
    /// Missing until the first start of a restored directory.
    #[serde(flatten)]
    identity: Option<Identity>,
    /// Random id of the restore or the single member that began the cluster; 0 for none. See [`crate::identity`].
    #[serde(default, skip_serializing_if = "is_zero")]
    restore_id: u64,
    /// Id of the log in `wal/`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    log_id: Option<u64>,
    /// The logs, by member id, with which this member agreed to bootstrap the cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    bootstrap: Option<BTreeMap<u64, u64>>,
    /// Name of the member. Its ids are kept, also if `--initial-cluster` changes later.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    name: Option<String>,
    /// Set if the member joined a running cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    joined: Option<JoinedCluster>,
    /// True if this member has learned that it belonged to the cluster with another log.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    had_other_log: bool,
}

/// A running cluster as a member found it when it joined.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct JoinedCluster {
    /// Index of an entry with a membership that had this member.
    pub(crate) membership_index: u64,
    /// Ids and peer URLs of the other members, which are used until the log has newer ones.
    pub(crate) others: Vec<(u64, Vec<String>)>,
}

fn is_zero(number: &u64) -> bool {
    *number == 0
}

/// Holds the lock of a data directory until it is dropped.
#[derive(Debug)]
pub(crate) struct DirectoryLock {
    _file: File,
}

/// `identity.json` of a locked directory.
#[derive(Debug)]
pub(crate) struct IdentityFile {
    directory: PathBuf,
    identity: Identity,
    record: Mutex<Record>,
}

/// The log and the state as they were found when the member started.
#[derive(Clone, Copy, Debug)]
pub(crate) struct StorageStatus {
    /// Id of the log; a new one if there was none.
    pub(crate) log_id: u64,
    /// True if the log holds neither entries nor a vote.
    pub(crate) log_is_empty: bool,
    /// Last entry that was purged from the log.
    pub(crate) purged_index: Option<u64>,
    /// Last entry that the state has applied.
    pub(crate) applied_index: Option<u64>,
    /// True if the last applied entry has a higher term than the stored vote. A vote is stored before any entry of its term, so the
    /// log has lost its end.
    pub(crate) is_vote_behind_state: bool,
}

/// True if a member has started in this directory before.
pub(crate) fn is_in_use(directory: &Path) -> io::Result<bool> {
    Ok(reset::is_committed(directory)? || read(directory)?.is_some())
}

/// Creates and locks the data directory and checks that it belongs to this member. `joining` has the ids of a member that joins
/// a running cluster.
pub(crate) fn claim(
    config: &Config,
    joining: Option<(Identity, JoinedCluster)>,
) -> Result<(DirectoryLock, IdentityFile), StartError> {
    let directory = config.data_dir.as_path();
    let failed = |error| StartError::DataDir { path: directory.to_owned(), error };
    if !directory.is_dir() {
        fs::create_dir_all(directory).map_err(failed)?;
        sync_directory(&directory.join("..")).map_err(failed)?;
    }
    restrict(directory).map_err(failed)?;
    let lock = lock(directory)?;
    let found = read(directory).map_err(failed)?;
    if let Some(found) = found.as_ref().filter(|found| found.format != FORMAT) {
        return Err(StartError::DataDirFormat { path: directory.to_owned(), found: found.format, known: FORMAT });
    }
    let record = match (&found, joining) {
        (Some(found), _) => {
            let identity = owner(config, found)?;
            Record { identity: Some(identity), name: Some(config.name.clone()), ..found.clone() }
        }
        (None, Some((identity, joined))) => Record { joined: Some(joined), ..Record::new(identity, config) },
        (None, None) => {
            // The only member of a new cluster needs no agreement on ids. If it loses this directory after other members have joined,
            // it must not begin another cluster with the same ids.
            let restore_id = if config.members().len() == 1 { config.inputs.random().max(1) } else { 0 };
            Record { restore_id, ..Record::new(identity::derive(config, restore_id), config) }
        }
    };
    let identity = record.identity.expect("set above");
    let identity_file = IdentityFile { directory: directory.to_owned(), identity, record: Mutex::new(record.clone()) };
    if found.as_ref() != Some(&record) {
        identity_file.write(record).map_err(failed)?;
    }
    Ok((lock, identity_file))
}

/// The ids of this member in a directory that exists.
fn owner(config: &Config, found: &Record) -> Result<Identity, StartError> {
    let rejected = |found, expected| Err(StartError::DataDirOfOther { path: config.data_dir.clone(), found, expected });
    let derived = identity::derive(config, found.restore_id);
    match (found.identity, &found.name) {
        (None, _) => Ok(derived),
        (Some(identity), Some(name)) if *name == config.name => Ok(identity),
        (Some(_), Some(name)) => rejected(format!("member {name:?}"), format!("member {:?}", config.name)),
        // Written by a release whose members could not change.
        (Some(identity), None) if identity == derived => Ok(identity),
        (Some(identity), None) => rejected(identity.to_string(), derived.to_string()),
    }
}

/// Locks the directory, and recovers it from an interrupted reset.
fn lock(directory: &Path) -> Result<DirectoryLock, StartError> {
    let failed = |error| StartError::DataDir { path: directory.to_owned(), error };
    let file =
        File::options().create(true).truncate(false).write(true).open(directory.join(LOCK_FILE)).map_err(failed)?;
    match rustix::fs::flock(&file, rustix::fs::FlockOperation::NonBlockingLockExclusive) {
        Ok(()) => reset::recover(directory).map(|()| DirectoryLock { _file: file }).map_err(failed),
        Err(rustix::io::Errno::WOULDBLOCK) => Err(StartError::DataDirInUse(directory.to_owned())),
        Err(error) => Err(failed(error.into())),
    }
}

impl Record {
    fn new(identity: Identity, config: &Config) -> Self {
        Self {
            format: FORMAT,
            identity: Some(identity),
            restore_id: 0,
            log_id: None,
            bootstrap: None,
            name: Some(config.name.clone()),
            joined: None,
            had_other_log: false,
        }
    }
}

impl IdentityFile {
    pub(crate) fn identity(&self) -> Identity {
        self.identity
    }

    pub(crate) fn restore_id(&self) -> u64 {
        self.record.lock().restore_id
    }

    /// Set if this member joined a running cluster.
    pub(crate) fn joined(&self) -> Option<JoinedCluster> {
        self.record.lock().joined.clone()
    }

    /// Checks that a member of a new cluster still has the configuration that its ids were derived from.
    pub(crate) fn check_new(&self, config: &Config) -> Result<(), StartError> {
        let expected = identity::derive(config, self.restore_id());
        if expected == self.identity {
            return Ok(());
        }
        Err(StartError::InitialClusterChanged(self.directory.clone()))
    }

    /// The logs, by member id, with which this member agreed to bootstrap the cluster.
    pub(crate) fn bootstrap(&self) -> Option<BTreeMap<u64, u64>> {
        self.record.lock().bootstrap.clone()
    }

    /// Makes the agreement to a bootstrap durable.
    pub(crate) fn agree_to_bootstrap(&self, logs: BTreeMap<u64, u64>) -> io::Result<()> {
        let record = Record { bootstrap: Some(logs), ..self.record.lock().clone() };
        self.write(record)
    }

    pub(crate) fn had_other_log(&self) -> bool {
        self.record.lock().had_other_log
    }

    /// Durably records that this member belonged to the cluster with another log.
    pub(crate) fn record_other_log(&self) -> io::Result<()> {
        let record = Record { had_other_log: true, ..self.record.lock().clone() };
        self.write(record)
    }

    /// Binds the directory to its log at the first start. Later starts fail with another or an older log, a lost state or lost ids.
    pub(crate) fn check(&self, found: StorageStatus) -> Result<(), StartError> {
        let known = self.record.lock().log_id;
        let lost = match known {
            Some(known) => known != found.log_id,
            // Directories made before log ids were noted.
            None => found.log_is_empty && found.applied_index.is_some(),
        };
        if lost || found.is_vote_behind_state {
            return Err(StartError::LogLost(self.directory.join("wal")));
        }
        if found.purged_index > found.applied_index {
            return Err(StartError::StateLost(self.directory.join("state")));
        }
        if known.is_some() {
            return Ok(());
        }
        // Random ids are bound to a log before its first entry, so these are not the ids in this log.
        if self.restore_id() != 0 && !found.log_is_empty {
            return Err(StartError::IdentityLost(self.directory.join(IDENTITY_FILE)));
        }
        let record = Record { log_id: Some(found.log_id), ..self.record.lock().clone() };
        self.write(record).map_err(|error| StartError::DataDir { path: self.directory.clone(), error })
    }

    fn write(&self, record: Record) -> io::Result<()> {
        let text = serde_json::to_vec(&record).map_err(io::Error::other)?;
        write_durably(&self.directory.join(IDENTITY_FILE), &text)?;
        *self.record.lock() = record;
        Ok(())
    }
}

fn read(directory: &Path) -> io::Result<Option<Record>> {
    match fs::read(directory.join(IDENTITY_FILE)) {
        Ok(text) => serde_json::from_slice(&text).map(Some).map_err(|error| {
            let remedy = format!("put back a copy of it, or {}", store_wal::REMEDY);
            io::Error::new(io::ErrorKind::InvalidData, format!("{IDENTITY_FILE} is damaged: {error}; {remedy}"))
        }),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}

/// Writes a small file so that a crash leaves the old or the new content, never a mixture.
pub(crate) fn write_durably(path: &Path, content: &[u8]) -> io::Result<()> {
    let temporary = path.with_extension("tmp");
    probe::writing();
    let mut file = File::create(&temporary)?;
    file.write_all(content)?;
    file.sync_all()?;
    probe::writing();
    fs::rename(&temporary, path)?;
    probe::writing();
    sync_directory(path.parent().unwrap_or(Path::new(".")))
}

pub(crate) fn sync_directory(path: &Path) -> io::Result<()> {
    File::open(path)?.sync_all()
}

/// Closes the directory to other users. Fails if it belongs to all of them, as `/tmp` does.
fn restrict(directory: &Path) -> io::Result<()> {
    use std::os::unix::fs::PermissionsExt;
    if fs::metadata(directory)?.permissions().mode() & STICKY != 0 {
        return Err(io::Error::other("all users share this directory: choose one below it"));
    }
    fs::set_permissions(directory, fs::Permissions::from_mode(0o700))
}

#[cfg(test)]
mod tests;
