//! Unstages the volumes that have lost their last pod. As in the kubelet, the pod does not wait for this, and the volume stays in
//! `volumesInUse` until it has succeeded.

use super::driver::Ability;
use super::record::Record;
use super::{Csi, shown};
use futures::stream::{FuturesUnordered, StreamExt};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::time::Duration;

/// Delay of the first retry; doubled each time.
const RETRY_MIN: Duration = Duration::from_millis(500);
const RETRY_MAX: Duration = Duration::from_secs(2 * 60);

impl Csi {
    /// Waits until no volume without a pod is staged.
    pub(crate) async fn until_unstaged(&self) {
        drop(self.to_unstage.subscribe().wait_for(BTreeMap::is_empty).await);
    }

    /// Passes the record of a pod to [`Self::unstage_volumes`]. Needs the lock of the volume.
    pub(super) fn unstage_later(&self, record: &Record) -> io::Result<()> {
        record.move_to_staging(&self.root)?;
        self.to_unstage.send_modify(|all| all.extend([(record.unique_name(), record.clone())]));
        Ok(())
    }

    /// Runs until the future is dropped. A volume that fails or hangs does not delay the others.
    pub(super) async fn unstage_volumes(&self) {
        let (mut wanted, mut started, mut running) =
            (self.to_unstage.subscribe(), BTreeSet::new(), FuturesUnordered::new());
        loop {
            for (name, record) in &*wanted.borrow_and_update() {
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
        let (name, mut pause) = (record.unique_name(), RETRY_MIN);
        while let Err(error) = self.unstage_if_unused(&record).await {
            tracing::warn!(volume = name, error, "failed to unstage a CSI volume; retrying in {pause:?}");
            tokio::time::sleep(pause).await;
            pause = (pause * 2).min(RETRY_MAX);
        }
        name
    }

    async fn unstage_if_unused(&self, record: &Record) -> Result<(), String> {
        let (_lock, name) = (self.lock(record).await, record.unique_name());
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
