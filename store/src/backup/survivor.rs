//! A way out when the quorum is lost for good: one member goes on alone, as a new cluster with new ids, so that the others cannot
//! come back with other data.

use std::fs::{self, OpenOptions};
use std::io;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use store_types::etcdserverpb::AlarmType;
use store_types::version;

use super::restore::{Origin, Restored, restore};
use super::save::{Source, save};
use super::{Archive, RestoreError};
use crate::config::Config;
use crate::data_dir;
use crate::error::{StartError, TooOld};
use crate::raft::recover_offline;

/// The member that was kept.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Survivor {
    /// Its name.
    pub name: String,
    /// The new cluster.
    pub restored: Restored,
    /// Directory of the data from before.
    pub old_data: PathBuf,
    /// True if the old cluster had a CORRUPT alarm. The new one has no alarms.
    pub had_corrupt_alarm: bool,
}

impl Survivor {
    /// A warning for the operator if the data may be wrong.
    pub fn warning(&self) -> Option<&'static str> {
        self.had_corrupt_alarm.then_some(
            "the reset has cleared a CORRUPT alarm: the members had different data, and this one may have the wrong data; copy your \
             older backups before new ones replace them, and check the data or restore one of them",
        )
    }
}

/// Makes the member of a data directory that no process uses the only one of a new cluster. All entries of its log count, since it
/// is unknown which of them the lost members had confirmed. The old data is kept in a subdirectory.
///
/// # Errors
/// The directory is in use, damaged or without data, or there is no space for a copy.
pub async fn keep_one_member(data_dir: &Path) -> Result<Survivor, StartError> {
    reset(data_dir, Vec::new(), version::NEWEST).await
}

/// `configured_urls` become the peer URLs of a member whose log has its own removal.
async fn reset(data_dir: &Path, configured_urls: Vec<String>, supported_version: u8) -> Result<Survivor, StartError> {
    let data_dir = std::path::absolute(data_dir).map_err(failed)?;
    let (_lock, identity) = data_dir::claim_stopped(&data_dir)?;
    let recovered = recover_offline(&Config::single(&data_dir), identity.member_id, true).await?;
    let membership = recovered.state.position().membership;
    if membership.nodes().next().is_none() {
        recovered.close_async().await?;
        return Err(StartError::NoData);
    }
    if let Err(error) = TooOld::check(recovered.state.cluster_version(), supported_version) {
        recovered.close_async().await?;
        return Err(error.into());
    }
    let node = membership.get_node(&identity.member_id).cloned();
    let had_corrupt_alarm = !recovered.state.mvcc().alarms().list(AlarmType::Corrupt).is_empty();
    let kept = tokio::task::spawn_blocking(move || -> io::Result<Survivor> {
        // The membership lacks this member if the log has its removal.
        let name = data_dir::member_name(&data_dir)?.or_else(|| node.as_ref().map(|node| node.name.clone()));
        let name = name.unwrap_or_else(|| "default".to_owned());
        let (restored, old_data) = data_dir::replace_content(&data_dir, |new| {
            let backup = new.join("backup");
            let generation = recovered.state.generation();
            let source = Source {
                generation: &generation,
                identity,
                is_complete: false,
                files: Vec::new(),
                is_stopped: &|| false,
            };
            let path = backup.clone();
            save(source, |_| OpenOptions::new().write(true).create_new(true).mode(0o600).open(path))?;
            drop(generation);
            recovered.close();
            let archive = Archive::open(&backup).map_err(io::Error::other)?;
            // The archive keeps the file open.
            fs::remove_file(&backup)?;
            let config = Config {
                name: name.clone(),
                initial_advertise_peer_urls: node.map_or(configured_urls, |node| node.peer_urls),
                ..Config::single(new)
            };
            let origin = Origin::new(&archive, None).map_err(io::Error::other)?;
            restore(&archive, &config, origin).map_err(|error| match error {
                RestoreError::Io(error) => error,
                error => io::Error::other(error),
            })
        })?;
        Ok(Survivor { name, restored, old_data, had_corrupt_alarm })
    });
    kept.await.map_err(|error| failed(io::Error::other(error)))?.map_err(failed)
}

/// Calls [`keep_one_member`], unless the directory is new or its member is alone. So `--force-new-cluster` does not copy the data
/// at each start if it stays set. A member that was removed from its cluster gets the peer URLs of `config`.
///
/// # Errors
/// As for [`keep_one_member`].
pub async fn force_new_cluster(config: &Config) -> Result<Option<Survivor>, StartError> {
    let data_dir = config.data_dir.as_path();
    if !data_dir::is_in_use(data_dir).map_err(failed)? {
        return Ok(None);
    }
    let (lock, identity) = data_dir::claim_stopped(data_dir)?;
    // The start after the reset would fail this check.
    data_dir::check_owner(config)?;
    let recovered = recover_offline(&Config::single(data_dir), identity.member_id, false).await?;
    let is_alone = recovered.is_complete && recovered.state.position().membership.nodes().count() == 1;
    recovered.close_async().await?;
    drop(lock);
    let own = config.members().into_iter().find(|(name, _)| *name == config.name);
    let urls = own.map(|(_, urls)| urls).unwrap_or_default();
    if is_alone { Ok(None) } else { reset(data_dir, urls, config.supported_version).await.map(Some) }
}

fn failed(error: io::Error) -> StartError {
    StartError::State(error.to_string())
}
