//! Keeps a member able to delete data when its disk is full.
//!
//! When little space is left, the member pauses if the others can continue without it (`raft/replica/pause.rs`).
//! Otherwise it raises the NOSPACE alarm, and all members reject writes that add data. The remaining space is
//! for deletions, compactions and the log. Other programs may fill the disk all the same. So a reserve file keeps some space
//! allocated. Half of it is released when the disk is full: at a start, and while the member runs.
//!
//! The file is shorter than configured from the first shortage on until there is enough space again. That outlives a
//! restart, and distinguishes this alarm from one that the quota has raised: only this one ends by itself.
//!
//! A log on another file system (`--wal-dir`) has the same limits and a reserve of its own.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use store_types::Operation;
use store_types::etcdserverpb as pb;
use store_types::etcdserverpb::alarm_request::AlarmAction;
use tokio::time::{Instant, MissedTickBehavior, interval};
use tokio_util::sync::CancellationToken;

use crate::backend::free_bytes;
use crate::config::DiskLimits;
use crate::raft::Replica;

const RESERVE_FILE: &str = "reserve";
/// How often the free space is measured.
const MEASURE_INTERVAL: Duration = Duration::from_secs(1);
/// While the member runs, the reserve is halved at most this often: another program may take what is released. Shorter than
/// the 30 seconds for which the log waits for space before it fails.
const RELEASE_INTERVAL: Duration = Duration::from_secs(20);
/// The reserve is never shorter than this, so that the shortage is remembered. Nothing is allocated for a file of this length.
const RESERVE_BYTES_MIN: u64 = 4096;

/// The space on the disks of one member.
pub(crate) struct DiskSpace {
    disks: Vec<Disk>,
}

/// One file system, with its reserve in `directory`.
struct Disk {
    directory: PathBuf,
    limits: DiskLimits,
    released_at: Mutex<Option<Instant>>,
    /// True after a shortage during which the reserve could not be changed, so that its length may not show the shortage.
    has_unrecorded_shortage: AtomicBool,
}

/// Result of a measurement of the free space. Ordered from best to worst; with several disks, the worst counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Space {
    /// Nothing to do.
    Enough,
    /// The alarm can end; then [`DiskSpace::refill`].
    EnoughAgain,
    /// The member must pause, or raise the alarm.
    Short,
}

impl DiskSpace {
    pub(crate) fn new(data_dir: &Path, limits: DiskLimits) -> Self {
        let mut disks = vec![Disk::new(data_dir, limits)];
        let device = |path: &Path| fs::metadata(path).ok().map(|metadata| metadata.dev());
        let wal = data_dir.join("wal");
        // A simulated log has no real files.
        if !cfg!(simulation) && device(&wal).is_some_and(|own| Some(own) != device(data_dir)) {
            disks.push(Disk::new(&wal, limits));
        }
        Self { disks }
    }

    /// Releases space if a start needs it, or allocates the reserves at the first start. Errors are logged: the member may be able
    /// to start all the same.
    pub(crate) fn prepare(&self) {
        self.disks.iter().for_each(Disk::prepare);
    }

    /// A shortage is reported even if another disk cannot be measured.
    fn measure(&self) -> io::Result<Space> {
        let (mut worst, mut failure) = (Space::Enough, None);
        for disk in &self.disks {
            match free_bytes(&disk.directory).and_then(|free| disk.assess(free)) {
                Ok(space) => worst = worst.max(space),
                Err(error) => failure = Some(error),
            }
        }
        match failure {
            Some(error) if worst != Space::Short => Err(error),
            _ => Ok(worst),
        }
    }

    /// Allocates the whole reserves again. Skips a disk that never had space for one, because a reserve would cause a shortage there.
    fn refill(&self) -> io::Result<()> {
        for disk in &self.disks {
            if disk.reserved_bytes()?.is_some() || disk.has_unrecorded_shortage.load(Ordering::Relaxed) {
                disk.refill()?;
            }
        }
        Ok(())
    }
}

impl Disk {
    fn new(directory: &Path, limits: DiskLimits) -> Self {
        Self {
            directory: directory.to_owned(),
            limits,
            released_at: Mutex::default(),
            has_unrecorded_shortage: AtomicBool::new(false),
        }
    }

    fn prepare(&self) {
        if self.limits.free_bytes_min == 0 {
            return;
        }
        if let Err(error) = free_bytes(&self.directory).and_then(|free| self.assess(free)) {
            tracing::warn!(directory = %self.directory.display(), %error, "failed to allocate the disk space reserve");
        }
    }

    /// Compares the free space with the limits. Releases some of the reserve if the disk is full, and allocates the first one.
    fn assess(&self, free: u64) -> io::Result<Space> {
        let DiskLimits { free_bytes_min, reserve_bytes } = self.limits;
        let found = self.reserved_bytes()?;
        let reserved = found.unwrap_or(0);
        if free < free_bytes_min {
            let needs_release = free < reserve_bytes / 2 && self.may_release();
            let target = if needs_release { reserved / 2 } else { reserved.min(reserve_bytes - RESERVE_BYTES_MIN) };
            // Creating the file needs space, and with copy-on-write so does truncating it.
            if let Err(error) = self.resize(target.max(RESERVE_BYTES_MIN)) {
                tracing::warn!(%error, "failed to release reserved disk space; if NOSPACE outlasts a restart, run `etcdctl alarm disarm`");
                self.has_unrecorded_shortage.store(true, Ordering::Relaxed);
            }
            return Ok(Space::Short);
        }
        let is_unrecorded = self.has_unrecorded_shortage.load(Ordering::Relaxed);
        if reserved >= reserve_bytes && !is_unrecorded {
            return Ok(Space::Enough);
        }
        // A quarter more than needed, or the alarm would come and go.
        let fits = free >= free_bytes_min + free_bytes_min / 4 + reserve_bytes.saturating_sub(reserved);
        let was_short = found.is_some() || is_unrecorded;
        match (was_short, fits) {
            (false, true) => self.refill().map(|()| Space::Enough),
            // There was no shortage yet, only too little space for a reserve.
            (false, false) => Ok(Space::Enough),
            (true, true) => Ok(Space::EnoughAgain),
            (true, false) => Ok(Space::Short),
        }
    }

    /// Allocates the whole reserve again.
    fn refill(&self) -> io::Result<()> {
        self.has_unrecorded_shortage.store(false, Ordering::Relaxed);
        self.resize(self.limits.reserve_bytes)
    }

    fn may_release(&self) -> bool {
        let mut released_at = self.released_at.lock();
        let may = released_at.is_none_or(|at| at.elapsed() >= RELEASE_INTERVAL);
        if may {
            *released_at = Some(Instant::now());
        }
        may
    }

    /// Length of the reserve; `None` before there was space for one or a shortage.
    fn reserved_bytes(&self) -> io::Result<Option<u64>> {
        match fs::metadata(self.directory.join(RESERVE_FILE)) {
            Ok(metadata) => Ok(Some(metadata.len())),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }

    fn resize(&self, bytes: u64) -> io::Result<()> {
        let path = self.directory.join(RESERVE_FILE);
        let file = File::options().create(true).truncate(false).write(true).open(path)?;
        let length = file.metadata()?.len();
        if length == bytes {
            return Ok(());
        }
        if length > bytes {
            tracing::info!(directory = %self.directory.display(), bytes = length - bytes, "releasing reserved disk space");
        } else if bytes > RESERVE_BYTES_MIN {
            match rustix::fs::fallocate(&file, rustix::fs::FallocateFlags::empty(), 0, bytes) {
                Ok(()) => return Ok(()),
                // The file system cannot allocate ahead; an empty file still remembers a shortage.
                Err(rustix::io::Errno::OPNOTSUPP) => {}
                Err(error) => return Err(error.into()),
            }
        }
        file.set_len(bytes)
    }
}

/// Pauses this member or raises its NOSPACE alarm while space is short. Runs until `stop`.
pub(crate) async fn monitor(
    replica: Arc<Replica>,
    space: Arc<DiskSpace>,
    stop: CancellationToken,
) -> Result<(), std::convert::Infallible> {
    let member_id = replica.identity().member_id;
    // True if an activation had no response: it may be applied at any later time.
    let mut may_be_raised = false;
    let mut ticks = interval(MEASURE_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            biased;
            () = stop.cancelled() => return Ok(()),
            _ = ticks.tick() => {}
        }
        let measured = Arc::clone(&space);
        let measured = crate::blocking::run(move || measured.measure()).await;
        let state = match measured {
            Err(_) => return Ok(()),
            Ok(Err(error)) => {
                tracing::warn!(%error, "failed to measure the free disk space");
                replica.end_pause();
                continue;
            }
            Ok(Ok(state)) => state,
        };
        if state != Space::Short {
            replica.end_pause();
        } else if replica.try_pause().await {
            continue;
        }
        let is_raised = replica.state().mvcc().alarms().is_active(pb::AlarmType::Nospace, member_id);
        let action = match state {
            Space::Short if !is_raised => AlarmAction::Activate,
            // Also if the alarm is not active here yet: this command comes after the one that raises it.
            Space::EnoughAgain => AlarmAction::Deactivate,
            Space::Enough if is_raised && may_be_raised => AlarmAction::Deactivate,
            Space::Short | Space::Enough => continue,
        };
        let alarm = pb::AlarmRequest { action: action as i32, member_id, alarm: pb::AlarmType::Nospace as i32 };
        match replica.propose(Operation::Alarm(alarm)).await {
            Ok(_) if state == Space::Short => {
                tracing::error!("the disk is almost full: writes that add data are rejected until there is more space");
            }
            Ok(_) => {
                tracing::info!("there is enough disk space again: writes are accepted");
                refill(&space).await;
            }
            Err(error) => {
                may_be_raised |= action == AlarmAction::Activate;
                tracing::warn!(%error, "failed to change the NOSPACE alarm; retrying");
            }
        }
    }
}

async fn refill(space: &Arc<DiskSpace>) {
    let space = Arc::clone(space);
    if let Ok(Err(error)) = crate::blocking::run(move || space.refill()).await {
        tracing::warn!(%error, "failed to allocate the disk space reserve");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMITS: DiskLimits = DiskLimits { free_bytes_min: 1 << 20, reserve_bytes: 256 << 10 };

    fn space(directory: &Path) -> Disk {
        Disk::new(directory, LIMITS)
    }

    #[tokio::test(start_paused = true)]
    async fn the_reserve_is_halved_when_nothing_is_left_and_the_shortage_remembered_until_it_is_refilled() {
        let directory = tempfile::tempdir().unwrap();
        let first = space(directory.path());
        let reserved = || first.reserved_bytes().unwrap().unwrap();
        first.refill().unwrap();
        assert_eq!(first.assess(LIMITS.free_bytes_min).unwrap(), Space::Enough);
        assert_eq!(first.assess(LIMITS.free_bytes_min - 1).unwrap(), Space::Short);
        assert_eq!(reserved(), LIMITS.reserve_bytes - RESERVE_BYTES_MIN, "nothing had to be released yet");
        assert_eq!(first.assess(0).unwrap(), Space::Short);
        let half = (LIMITS.reserve_bytes - RESERVE_BYTES_MIN) / 2;
        assert_eq!(reserved(), half);
        assert_eq!(first.assess(0).unwrap(), Space::Short);
        assert_eq!(reserved(), half, "not again so soon");
        // The next start releases more at once.
        let second = space(directory.path());
        assert_eq!(second.assess(0).unwrap(), Space::Short);
        assert_eq!(reserved(), half / 2);
        for _ in 0..20 {
            tokio::time::advance(RELEASE_INTERVAL).await;
            second.assess(0).unwrap();
        }
        assert_eq!(reserved(), RESERVE_BYTES_MIN);
        assert_eq!(second.assess(LIMITS.free_bytes_min).unwrap(), Space::Short, "the reserve needs space too");
        assert_eq!(second.assess(2 * LIMITS.free_bytes_min).unwrap(), Space::EnoughAgain);
        second.refill().unwrap();
        assert_eq!(second.assess(2 * LIMITS.free_bytes_min).unwrap(), Space::Enough);
    }

    #[test]
    fn a_disk_without_space_for_the_first_reserve_is_not_short_above_the_limit() {
        let directory = tempfile::tempdir().unwrap();
        let space = space(directory.path());
        assert_eq!(space.assess(LIMITS.free_bytes_min).unwrap(), Space::Enough);
        assert_eq!(space.reserved_bytes().unwrap(), None);
        assert_eq!(space.assess(2 * LIMITS.free_bytes_min).unwrap(), Space::Enough);
        assert_eq!(space.reserved_bytes().unwrap(), Some(LIMITS.reserve_bytes));
    }

    #[test]
    fn a_shortage_begins_and_ends_although_the_reserve_cannot_be_written() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("missing");
        let space = space(&path);
        assert_eq!(space.assess(0).unwrap(), Space::Short);
        fs::create_dir(&path).unwrap();
        assert_eq!(space.assess(2 * LIMITS.free_bytes_min).unwrap(), Space::EnoughAgain);
        space.refill().unwrap();
        assert_eq!(space.assess(2 * LIMITS.free_bytes_min).unwrap(), Space::Enough);
    }

    #[test]
    fn an_error_of_one_disk_does_not_hide_the_shortage_of_the_other() {
        let directory = tempfile::tempdir().unwrap();
        let short = Disk::new(directory.path(), DiskLimits { free_bytes_min: u64::MAX, ..LIMITS });
        let both = DiskSpace { disks: vec![space(&directory.path().join("missing")), short] };
        assert_eq!(both.measure().unwrap(), Space::Short);
    }

    #[test]
    fn a_shortage_is_remembered_without_allocating_space() {
        let directory = tempfile::tempdir().unwrap();
        assert_eq!(space(directory.path()).assess(0).unwrap(), Space::Short);
        let file = fs::metadata(directory.path().join(RESERVE_FILE)).unwrap();
        assert_eq!((file.len(), file.blocks()), (RESERVE_BYTES_MIN, 0));
    }
}
