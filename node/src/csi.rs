//! Mounts the volumes of CSI drivers: the node's side of the Container Storage Interface v1.
//!
//! ```text
//! set up:     write the record, report volumesInUse, wait for the attachment, stage, publish, expand
//! tear down:  unpublish, remove the empty target and the record; the last record of a staged volume moves to its staging folder instead
//! afterwards: unstage, remove that record, remove the volume from volumesInUse
//! ```
//!
//! The only lasting state is the records, their `unpublished` markers, and the staging folders. Each record and folder
//! exists before the first call and until after the last, and all calls are idempotent, so the agent may crash at any step.
//!
//! A step is undone only if it may have had an effect. A driver that rejects a volume also rejects its release, and the pod could then
//! never be deleted.

mod driver;
mod expansion;
mod limits;
pub(crate) mod messages;
mod record;
mod registration;
mod set_up;
#[cfg(test)]
mod tests;
mod unstage;
mod volume;

use crate::hardware::Hardware;
use crate::locks::Locks;
use crate::tasks::blocking;
use crate::volumes::tokens::Tokens;
use daemon::Finisher;
use driver::Driver;
use futures::future::join_all;
use kube::Client;
use messages::Release;
use record::Record;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use tokio::sync::{Mutex, OwnedMutexGuard, watch};
use unstage::Pending;

pub(crate) use record::published_path;
pub(crate) use volume::Volume;

/// The CSI drivers and volumes of one node.
pub(crate) struct Csi {
    client: Client,
    root: PathBuf,
    node_name: String,
    /// By name.
    drivers: watch::Sender<BTreeMap<String, Arc<Driver>>>,
    /// By unique name. CSI allows only one operation at a time for a volume. Applying an `fsGroup` takes a second lock,
    /// named `fsGroup of NAME`.
    locks: Locks,
    /// Completes the calls of deleted pods.
    finisher: Finisher,
    /// The node's `status.volumesInUse`, which keeps the controller from detaching these volumes. An entry changes only
    /// under the lock of its volume.
    in_use: watch::Sender<BTreeSet<String>>,
    /// The records in staging folders, by unique name. An entry changes only under the lock of its volume.
    to_unstage: watch::Sender<BTreeMap<String, Pending>>,
    /// The tokens that drivers have requested, by the uid of their pod. A pod can have thousands of inline volumes.
    tokens: parking_lot::Mutex<BTreeMap<String, Arc<Mutex<Tokens>>>>,
}

impl Csi {
    pub(crate) fn new(client: Client, root: PathBuf, node_name: String) -> Self {
        let of_pods = Record::of_node(&root);
        if of_pods.iter().all(Result::is_ok) {
            record::remove_unused_staging(&root, of_pods.iter().flatten());
        }
        let [of_pods, staged] = [of_pods, Record::of_staging(&root)].map(|records| {
            records.into_iter().filter_map(|record| {
                record.inspect_err(|error| tracing::warn!(%error, "failed to list some CSI volumes in use")).ok()
            })
        });
        let staged: Vec<Record> = staged.collect();
        let attached = of_pods.chain(staged.iter().cloned()).filter(|record| record.is_attached);
        let in_use = watch::Sender::new(attached.map(|record| record.unique_name()).collect());
        let pending = staged.into_iter().map(|record| (record.unique_name(), Pending::new(record)));
        let to_unstage = watch::Sender::new(pending.collect());
        Self {
            client,
            root,
            node_name,
            drivers: watch::Sender::default(),
            locks: Locks::default(),
            finisher: Finisher::default(),
            in_use,
            to_unstage,
            tokens: parking_lot::Mutex::default(),
        }
    }

    /// Does the work that belongs to no pod, until the future is dropped.
    pub(crate) async fn run(&self, hardware: &Hardware) {
        tokio::join!(self.register_plugins(hardware), self.unstage_volumes(), self.update_limits());
    }

    pub(crate) fn in_use(&self) -> watch::Receiver<BTreeSet<String>> {
        self.in_use.subscribe()
    }

    /// Unpublishes all volumes of a pod. Unused ones are unstaged in the background, or here if their record cannot be moved.
    pub(crate) async fn tear_down(&self, uid: &str) -> Result<(), String> {
        self.tokens.lock().remove(uid);
        let (root, uid) = (self.root.clone(), uid.to_owned());
        let mut records: Vec<Record> =
            blocking(move || Record::of_pod(&root, &uid).into_iter().collect()).await.map_err(shown)?;
        records.sort_by_cached_key(Record::unique_name);
        // A driver that hangs does not delay the others.
        let by_driver = records.chunk_by(|one, next| one.driver == next.driver);
        join_all(by_driver.map(|records| self.tear_down_volumes(records))).await.into_iter().collect()
    }

    /// Returns the first error. The records must be sorted by their unique name.
    async fn tear_down_volumes(&self, records: &[Record]) -> Result<(), String> {
        let mut outcome = Ok(());
        for (index, record) in records.iter().enumerate() {
            let failed =
                |error: String| format!("UnmountVolume.TearDown failed for volume {:?} : {error}", record.name);
            let is_last = records.get(index + 1).is_none_or(|next| next.unique_name() != record.unique_name());
            // The other volumes do not wait for one that fails, so that other nodes can use them.
            outcome = outcome.and(self.tear_down_volume(record, is_last).await.map_err(failed));
        }
        outcome
    }

    async fn tear_down_volume(&self, record: &Record, is_last: bool) -> Result<(), String> {
        let _lock = self.lock(record).await;
        if !record.is_unpublished(&self.root) {
            self.undo("NodeUnpublishVolume", record, &record.target()).await?;
        }
        record.remove_target(&self.root).map_err(shown)?;
        self.release(record, is_last).await
    }

    /// Removes the record of an unpublished volume, whose lock the caller holds. `is_last` is false if the pod has further records of
    /// the same volume.
    async fn release(&self, record: &Record, is_last: bool) -> Result<(), String> {
        let name = record.unique_name();
        let is_staged = record.may_be_staged(&self.root);
        let is_reported = self.in_use.borrow().contains(&name);
        // A pod can have thousands of inline volumes, or name one claim as often. Neither causes a scan for each record.
        let is_unused = is_last
            && (is_staged || is_reported)
            && self.records_of_volume(record).await?.iter().all(|other| other == record);
        if is_unused && is_staged {
            let Err(error) = self.unstage_later(record) else { return Ok(()) };
            // The folders can be on different file systems.
            tracing::debug!(volume = name, %error, "failed to move the record of a CSI volume; its pod waits until it is unstaged");
            self.unstage(record).await?;
        }
        record.remove(&self.root).map_err(shown)?;
        if is_unused {
            self.in_use.send_if_modified(|names| names.remove(&name));
        }
        Ok(())
    }

    async fn undo(&self, method: &str, record: &Record, path: &Path) -> Result<(), String> {
        let driver = self.driver(&record.driver)?;
        Ok(driver.run(method, Release { volume_id: record.handle.clone(), path: driver.path(path) }).await?)
    }

    /// The records with the same volume as this one. Reads the records of all pods.
    async fn records_of_volume(&self, record: &Record) -> Result<Vec<Record>, String> {
        let root = self.root.clone();
        let all: Vec<Record> = blocking(move || Record::of_node(&root).into_iter().collect()).await.map_err(shown)?;
        Ok(all.into_iter().filter(|other| other.handle == record.handle && other.driver == record.driver).collect())
    }

    fn driver(&self, name: &str) -> Result<Arc<Driver>, String> {
        let driver = self.drivers.borrow().get(name).cloned();
        driver.ok_or_else(|| format!("driver name {name} not found in the list of registered CSI drivers"))
    }

    fn lock(&self, record: &Record) -> impl Future<Output = OwnedMutexGuard<()>> + use<> {
        self.locks.lock(record.unique_name())
    }
}

fn shown(error: std::io::Error) -> String {
    error.to_string()
}
