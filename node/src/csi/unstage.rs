//! Unstages the volumes that have lost their last pod. As in the kubelet, the pod does not wait for this, and the volume stays in
//! `volumesInUse` until it has succeeded.

use super::driver::Ability;
use super::record::Record;
use super::{Csi, shown};
use futures::stream::{FuturesUnordered, StreamExt};
use std::collections::BTreeSet;
use std::io;
use std::time::Duration;
use tokio::time::Instant;

/// Limits of the delay of a retry. It equals the time since the release of the volume, so it doubles.
const RETRY_MIN: Duration = Duration::from_millis(500);
const RETRY_MAX: Duration = Duration::from_secs(2 * 60);
/// A volume that still fails this long after its release does not delay a shutdown.
const STUCK_AFTER: Duration = Duration::from_secs(3);

/// A volume that waits to be unstaged.
pub(super) struct Pending {
    record: Record,
    released_at: Instant,
    /// Time from the release to the latest failure.
    failed_after: Option<Duration>,
}

impl Pending {
    pub(super) fn new(record: Record) -> Self {
        Self { record, released_at: Instant::now(), failed_after: None }
    }

    fn is_stuck(&self) -> bool {
        self.failed_after.is_some_and(|time| time >= STUCK_AFTER)
    }
}

impl Csi {
    /// Waits until each volume without a pod is unstaged or keeps failing. A slow call is awaited: the driver may be writing data.
    pub(crate) async fn until_unstaged(&self) {
        drop(self.to_unstage.subscribe().wait_for(|all| all.values().all(Pending::is_stuck)).await);
    }

    /// Passes the record of a pod to [`Self::unstage_volumes`]. Needs the lock of the volume.
    pub(super) fn unstage_later(&self, record: &Record) -> io::Result<()> {
        record.move_to_staging(&self.root)?;
        self.to_unstage.send_modify(|all| all.extend([(record.unique_name(), Pending::new(record.clone()))]));
        Ok(())
    }

    /// Runs until the future is dropped. As in the kubelet, the only limit is one call per volume, so that volumes that
    /// hang do not delay the others.
    pub(super) async fn unstage_volumes(&self) {
        let (mut wanted, mut started, mut running) =
            (self.to_unstage.subscribe(), BTreeSet::new(), FuturesUnordered::new());
        loop {
            for (name, Pending { record, .. }) in &*wanted.borrow_and_update() {
                if started.insert(name.clone()) {
                    running.push(self.unstage_with_retries(record.clone()));
                }
            }
            tokio::select! {
                Some(name) = running.next() => { started.remove(&name); }
                _ = wanted.changed() => {}
            }
        }
    }

    /// Needs the lock of the volume.
    pub(super) async fn unstage(&self, record: &Record) -> Result<(), String> {
        if record.may_be_staged(&self.root) && self.driver(&record.driver)?.can(Ability::Stage) {
            self.undo("NodeUnstageVolume", record, &record.staging()).await?;
        }
        // The mount point is removed first, so that a crash leaves either the record or an empty folder.
        record.remove_staging(&self.root);
        record.remove_from_staging(&self.root).map_err(shown)?;
        record.remove_staging(&self.root);
        Ok(())
    }

    /// Returns the unique name of the volume.
    async fn unstage_with_retries(&self, record: Record) -> String {
        let (name, mut changes) = (record.unique_name(), self.to_unstage.subscribe());
        loop {
            let lock = self.lock(&record).await;
            let Err(error) = self.unstage_if_unused(&record).await else { return name };
            let mut pause = RETRY_MIN;
            self.to_unstage.send_modify(|all| {
                let Some(pending) = all.get_mut(&name) else { return };
                let age = pending.released_at.elapsed();
                (pending.failed_after, pause) = (Some(age), age.clamp(RETRY_MIN, RETRY_MAX));
            });
            drop(lock);
            tracing::warn!(volume = name, error, "failed to unstage a CSI volume; retrying in {pause:.1?}");
            let released_again = changes.wait_for(|all| all.get(&name).is_some_and(|it| it.failed_after.is_none()));
            drop(tokio::time::timeout(pause, released_again).await);
        }
    }

    /// Needs the lock of the volume.
    async fn unstage_if_unused(&self, record: &Record) -> Result<(), String> {
        let name = record.unique_name();
        if self.records_of_volume(record).await?.is_empty() {
            self.unstage(record).await?;
            self.in_use.send_if_modified(|names| names.remove(&name));
        } else {
            // A new pod has the volume, which stays staged until its last pod releases it.
            record.remove_from_staging(&self.root).map_err(shown)?;
        }
        self.to_unstage.send_if_modified(|all| all.remove(&name).is_some());
        Ok(())
    }
}
