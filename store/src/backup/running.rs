//! Backups of a running member.

use std::io::{self, Write};
use std::sync::Arc;
use store_client::Error;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use super::manifest::AttachedFile;
use super::save::{Saved, Source, check_has_data, save};
use crate::local_store::LocalStore;

/// Maximum number of backups at one time, for all clients together: each takes a thread, and keeps RocksDB from deleting old data.
/// Further ones are rejected.
pub(crate) const BACKUPS_MAX: usize = 4;

/// Makes backups of one member. Cheap to clone.
#[derive(Clone)]
pub struct Backups {
    store: Arc<LocalStore>,
    stop: CancellationToken,
}

impl Backups {
    pub(crate) fn new(store: &Arc<LocalStore>, stop: &CancellationToken) -> Self {
        Self { store: Arc::clone(store), stop: stop.clone() }
    }

    /// Writes a backup to the writer that `open` returns for the size of the file. The backup has everything that was acknowledged
    /// before this call; without a quorum, everything that this member has applied.
    ///
    /// `open` and the writer run on a thread for blocking work.
    ///
    /// # Errors
    /// The writer failed, the member stops, or too many backups are under way.
    pub async fn save<W: Write + Send + 'static>(
        &self,
        files: Vec<AttachedFile>,
        open: impl FnOnce(u64) -> io::Result<W> + Send + 'static,
    ) -> io::Result<(W, Saved)> {
        let stop = self.stop.clone();
        let running = self.store.begin_backup(files, move || stop.is_cancelled(), open).await;
        running.map_err(io::Error::other)?.await.map_err(io::Error::other)?
    }
}

/// A backup under way on a thread of its own.
pub(crate) type Running<W> = JoinHandle<io::Result<(W, Saved)>>;

impl LocalStore {
    /// Begins a backup with everything that was acknowledged before this call. Without a quorum, it has everything that this
    /// member has applied. It is aborted when `is_stopped` returns true.
    ///
    /// # Errors
    /// Too many are under way.
    pub(crate) async fn begin_backup<W: Write + Send + 'static>(
        &self,
        files: Vec<AttachedFile>,
        is_stopped: impl Fn() -> bool + Send + 'static,
        open: impl FnOnce(u64) -> io::Result<W> + Send + 'static,
    ) -> Result<Running<W>, Error> {
        self.check_serving()?;
        let permit = Arc::clone(self.backups()).try_acquire_owned().map_err(|_| Error::TOO_MANY_REQUESTS)?;
        let confirmed = self.replica().linearize().await;
        // The database may have been found damaged meanwhile.
        self.check_serving()?;
        if let Err(error) = &confirmed {
            tracing::warn!(%error, "no quorum confirmed the newest revision: the backup may lack the newest writes");
        }
        let (state, identity) = (Arc::clone(self.replica().state()), self.replica().identity());
        Ok(tokio::task::spawn_blocking(move || {
            let _permit = permit;
            check_has_data(&state)?;
            let generation = state.generation();
            let is_complete = confirmed.is_ok();
            let source = Source { generation: &generation, identity, is_complete, files, is_stopped: &is_stopped };
            save(source, open)
        }))
    }
}
