//! Creates a data directory from a backup.
//!
//! The restored state continues above every revision that the old cluster can have served: all revisions are raised by the
//! same number, and the history is marked as compacted. So no client sees a revision twice or a lower one, for the store as a
//! whole or for one key, and watches from old revisions are cancelled instead of missing events. The cluster gets new ids,
//! and members of the old one reject its messages.
//!
//! A backup has no record of earlier restores. deploy/RESTORE.md lists when a restore soon after another one can lower revisions.

use sha2::{Digest, Sha256};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::fs;
use std::io;
use std::str::FromStr;
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use store_mvcc::Meta;

use super::archive::{Archive, count_keys};
use crate::backend::Backend;
use crate::config::Config;
use crate::data_dir;
use crate::identity::{self, Identity};
use crate::raft::records::LogIdRecord;
use crate::raft::types::{Membership, Node, StoredMembership};
use crate::raft::{RESTORED_POSITION, create_log};

/// More writes per second than a cluster can apply. Revisions are raised by this for each second since the backup.
const WRITES_PER_SECOND_MAX: i64 = 100_000;
/// Added if the clock is behind the backup's date or revision, in case clocks differ by hours.
const CLOCK_MARGIN: i64 = 1_000_000_000;
/// Assumed age of a snapshot of etcd, which has no date.
const UNKNOWN_AGE: Duration = Duration::from_secs(365 * 24 * 60 * 60);

/// Parameters that all members of a restored cluster must share, besides the backup: a random number, and the number by
/// which revisions are raised. The restore of each further member takes them as text.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Origin {
    nonce: u64,
    pub(super) raise: i64,
    /// The beginning of the backup's hash. With another backup, the raise could be too small or put revisions far ahead of the clock.
    backup: u32,
}

/// A finished restore.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Restored {
    /// The new cluster, and this member.
    pub identity: Identity,
    /// Keys that exist.
    pub keys: i64,
    /// Revision of the state.
    pub revision: i64,
}

/// The restore failed. The caller must remove the incomplete directory.
#[derive(Debug, thiserror::Error)]
pub enum RestoreError {
    /// The configuration contradicts itself.
    #[error("configuration: {0}")]
    Config(String),
    /// The revisions cannot be raised so far.
    #[error("revisions cannot be raised by {0}: they would not stay between 1 and 2^63")]
    Raise(i64),
    /// The origin was made for another backup.
    #[error(
        "--restore-id belongs to another backup: restore all members from the same file, the first one without --restore-id"
    )]
    OtherBackup,
    /// Backup or directory failed.
    #[error("failed to restore the state: {0}")]
    Io(#[from] io::Error),
}

impl Origin {
    /// For the first member. Revisions are raised by `raise`, or by more than can have been written since the backup.
    ///
    /// # Errors
    /// The revisions cannot be raised so far.
    pub fn new(archive: &Archive, raise: Option<i64>) -> Result<Self, RestoreError> {
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let created = archive.manifest().map(|manifest| Duration::from_secs(manifest.created_unix_seconds));
        let raise = raise.unwrap_or_else(|| default_raise(archive.first_revision(), archive.revision(), created, now));
        if raise < 1 || archive.revision().checked_add(raise).is_none() {
            return Err(RestoreError::Raise(raise));
        }
        Ok(Self { nonce: rand::random(), raise, backup: short_hash(archive) })
    }

    /// The number by which revisions are raised.
    pub fn raise(&self) -> i64 {
        self.raise
    }

    /// Depends on the backup, so that members restored from different ones reject each other.
    fn restore_id(&self, archive: &Archive) -> u64 {
        let mut hash = Sha256::new();
        hash.update(self.nonce.to_be_bytes());
        hash.update(self.raise.to_be_bytes());
        hash.update(archive.hash());
        let digest = hash.finalize();
        let mut id = [0; 8];
        id.copy_from_slice(&digest[..8]);
        u64::from_be_bytes(id).max(1)
    }
}

impl fmt::Display for Origin {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{:x}-{}-{:08x}", self.nonce, self.raise, self.backup)
    }
}

impl FromStr for Origin {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let parse = || {
            let [nonce, raise, backup] = Vec::from_iter(text.split('-')).try_into().ok()?;
            let (nonce, backup) = (u64::from_str_radix(nonce, 16).ok()?, u32::from_str_radix(backup, 16).ok()?);
            let origin = Self { nonce, raise: raise.parse().ok()?, backup };
            (origin.raise > 0).then_some(origin)
        };
        parse().ok_or_else(|| format!("{text:?} is not an id that `raftsman restore` printed"))
    }
}

fn short_hash(archive: &Archive) -> u32 {
    let [a, b, c, d, ..] = archive.hash();
    u32::from_be_bytes([a, b, c, d])
}

/// The raise for a backup with revisions from `first` to `last`. `created` and `now` are Unix times. Revisions get ahead of the clock
/// as little as possible: until it has caught up, the restore of another backup lowers them.
fn default_raise(first: i64, last: i64, created: Option<Duration>, now: Duration) -> i64 {
    let age = created.map_or(Some(UNKNOWN_AGE), |created| now.checked_sub(created));
    let to_clock = raise_to_clock(last, now);
    let margin = if age.is_some() && to_clock > 0 { 0 } else { CLOCK_MARGIN };
    raise_above_served(first, last, age.unwrap_or_default()).saturating_add(margin).max(to_clock)
}

/// Raises the lowest revision of a backup, and so all others, above everything that was served since.
fn raise_above_served(first: i64, last: i64, age: Duration) -> i64 {
    let seconds = i64::try_from(age.as_secs()).unwrap_or(i64::MAX).saturating_add(1);
    last.saturating_sub(first).saturating_add(seconds.saturating_mul(WRITES_PER_SECOND_MAX))
}

/// The amount that raises `last` to the Unix time in microseconds, which is below 2^53 until the year 2255. A backup has no record
/// of the restores since it was saved, so only the clock keeps the new revisions above theirs.
fn raise_to_clock(last: i64, now: Duration) -> i64 {
    i64::try_from(now.as_micros()).unwrap_or(0).saturating_sub(last)
}

/// Makes the data directory of one member, which must not exist. The caller syncs it and moves it to its place.
///
/// # Errors
/// See [`RestoreError`].
pub fn restore(archive: &Archive, config: &Config, origin: Origin) -> Result<Restored, RestoreError> {
    if !config.members().iter().any(|(name, _)| *name == config.name) {
        return Err(RestoreError::Config(format!("this member, {:?}, is missing from --initial-cluster", config.name)));
    }
    if origin.backup != short_hash(archive) {
        return Err(RestoreError::OtherBackup);
    }
    let revision = archive.revision().checked_add(origin.raise).ok_or(RestoreError::Raise(origin.raise))?;
    let meta = Meta { revision, compacted: revision };
    fs::create_dir_all(&config.data_dir)?;
    let restore_id = origin.restore_id(archive);
    let backend = Backend::open(&config.data_dir.join("state"))?;
    let keys = {
        let generation = backend.generation();
        let mut import = generation.import()?;
        archive.changes(origin.raise, |revision, row| import.change(revision, row))?;
        archive.leases(|lease| import.lease(&lease))?;
        if let Some(version) = archive.cluster_version() {
            import.cluster_version(version);
        }
        import.finish(RESTORED_POSITION, &members(config, restore_id)?, meta)?;
        count_keys(&generation.recover()?.mvcc)?
    };
    backend.close();
    let log_id = create_log(&config.data_dir)?;
    let identity = identity::derive(config, restore_id);
    data_dir::write_restored(config, identity, restore_id, log_id)?;
    Ok(Restored { identity, keys, revision })
}

/// The membership that the state begins with.
fn members(config: &Config, restore_id: u64) -> io::Result<StoredMembership> {
    let members = identity::initial_members(config, restore_id);
    let voters: BTreeSet<u64> = members.iter().map(|member| member.id).collect();
    let nodes: BTreeMap<u64, Node> =
        members.into_iter().map(|member| (member.id, Node::initial(member.name, member.peer_urls))).collect();
    let membership = Membership::new(vec![voters], nodes).map_err(io::Error::other)?;
    Ok(StoredMembership::new(Some(LogIdRecord::into(RESTORED_POSITION)), membership))
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY: Duration = Duration::from_secs(24 * 60 * 60);
    const MINUTE: Duration = Duration::from_secs(60);
    const NOW: Duration = Duration::from_secs(1_800_000_000);

    #[test]
    fn every_revision_ends_above_all_that_were_served() {
        for (first, last, age) in [(2, 2, DAY), (2, 5_000_000, DAY), (1_000_000_000, 1_000_000_100, 30 * DAY)] {
            let served_max = last + age.as_secs() as i64 * WRITES_PER_SECOND_MAX;
            assert!(first + default_raise(first, last, Some(NOW - age), NOW) > served_max);
        }
    }

    #[test]
    fn restores_a_minute_apart_do_not_lower_revisions() {
        let (first, last) = (2, 1_000_000);
        let restored = |now| last + default_raise(first, last, Some(NOW - DAY), now);
        // A backup of the restored cluster is restored, and then the old backup again.
        let newer = restored(NOW) + 1_000;
        let second = newer + default_raise(newer - last, newer, Some(NOW + MINUTE / 2), NOW + MINUTE);
        let served_max = second + 60 * WRITES_PER_SECOND_MAX;
        assert!(restored(NOW + 2 * MINUTE) - (last - first) > served_max);
    }

    #[test]
    fn a_clock_that_is_behind_the_backup_adds_a_margin() {
        assert!(default_raise(2, 5, Some(NOW), MINUTE) > CLOCK_MARGIN, "behind its date");
        let ahead = (NOW + MINUTE).as_micros() as i64;
        assert!(default_raise(ahead, ahead, Some(NOW), NOW) > CLOCK_MARGIN, "behind its revision");
    }

    #[test]
    fn revisions_grow_steadily_over_many_restores() {
        let (mut first, mut last) = (2, 1_000_000);
        for _ in 0..1_000 {
            let raise = default_raise(first, last, Some(NOW - DAY), NOW);
            (first, last) = (first + raise, last + raise);
        }
        // Clients that keep numbers as 64-bit floats are exact up to here.
        assert!(last < 1 << 53, "{last}");
    }

    #[test]
    fn an_origin_survives_the_round_trip_as_text() {
        let origin = Origin { nonce: 0xab, raise: 17, backup: 0xcd };
        assert_eq!(origin.to_string().parse(), Ok(origin));
        for text in ["", "ab", "ab-17", "ab--1", "ab--5-1", "ab-0-1", "x-1-1", "ab-1-x"] {
            assert!(text.parse::<Origin>().is_err(), "{text}");
        }
    }
}
