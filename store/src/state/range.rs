//! Reads of the local state, in two steps: choose rows under a short lock, fetch them without it.

use std::sync::Arc;
use store_client::{Error, Result};
use store_mvcc::range::FetchError;
use store_mvcc::{RangePlan, Revision, Values};
use store_types::KeyValue;
use store_types::etcdserverpb as pb;

use super::{State, backend_error};

/// Keys chosen before the lock is released for others. Ranges with more are read on a thread for blocking work, even with a small
/// limit, because the response counts all keys.
const CHOOSE_KEYS_MAX: usize = 2_000;
/// Ranges that may be larger than this are read on a thread for blocking work, so that requests behind them do not wait.
const INLINE_KEYS_MAX: usize = 64;
/// A range of few keys is also read on such a thread once its values exceed this length.
const INLINE_BYTES_MAX: usize = 1 << 20;
/// Values that are fetched between two checks of [`INLINE_BYTES_MAX`]. The index does not have their lengths.
const INLINE_STEP_KEYS: usize = 4;

impl State {
    /// Reads the local state. For a linearizable read, the caller has waited until it is current.
    pub(crate) async fn range(self: &Arc<Self>, request: pb::RangeRequest) -> Result<pb::RangeResponse> {
        let small = request.range_end.is_empty() || (1..=INLINE_KEYS_MAX as i64).contains(&request.limit);
        if small
            && !request.count_only
            && let Some(plan) = self.choose_in_one_step(&request)?
        {
            // If the values are too large, compacted or unreadable, `range_now` below reads again and reports any error.
            if let Ok(response) = plan.fetch(&Inline(&*self.generation())) {
                return Ok(response);
            }
        }
        let state = Arc::clone(self);
        crate::blocking::run(move || state.range_now(&request)).await.map_err(|_| Error::STOPPED)?
    }

    /// [`Self::range`] on this thread.
    pub(crate) fn range_now(&self, request: &pb::RangeRequest) -> Result<pb::RangeResponse> {
        loop {
            let plan = self.choose_now(request)?;
            let at = plan.at();
            // Taken after the rows are chosen: a snapshot may have brought rows that the old database does not have.
            match plan.fetch(&*self.generation()) {
                Ok(response) => return Ok(response),
                Err(FetchError::Missing(_)) if self.mvcc().check_revision(at).is_err() => {
                    if request.revision > 0 {
                        return Err(Error::COMPACTED);
                    }
                }
                Err(error) => return Err(backend_error(&error)),
            }
        }
    }

    /// Chooses all rows of a read.
    pub(crate) fn choose_now(&self, request: &pb::RangeRequest) -> Result<RangePlan> {
        store_mvcc::check::range(request)?;
        loop {
            let mut mvcc = self.mvcc();
            let mut plan = mvcc.plan_range(request)?;
            loop {
                match plan.choose(&mvcc, CHOOSE_KEYS_MAX) {
                    Ok(true) => return Ok(plan),
                    Ok(false) => parking_lot::RwLockReadGuard::bump(&mut mvcc),
                    // A read of the newest state begins again at a newer revision.
                    Err(store_mvcc::Error::Compacted) if request.revision <= 0 => break,
                    Err(error) => return Err(error.into()),
                }
            }
        }
    }

    /// As [`Self::choose_now`], but `None` if the range has more than [`CHOOSE_KEYS_MAX`] keys.
    fn choose_in_one_step(&self, request: &pb::RangeRequest) -> Result<Option<RangePlan>> {
        store_mvcc::check::range(request)?;
        let mvcc = self.mvcc();
        let mut plan = mvcc.plan_range(request)?;
        let is_complete = plan.choose(&mvcc, CHOOSE_KEYS_MAX)?;
        Ok(is_complete.then_some(plan))
    }

    /// Reads the rows that `plan` has selected from the database.
    pub(crate) fn fetch_now(&self, plan: RangePlan) -> Result<pb::RangeResponse> {
        let at = plan.at();
        match plan.fetch(&*self.generation()) {
            Ok(response) => Ok(response),
            Err(FetchError::Missing(_)) if self.mvcc().check_revision(at).is_err() => Err(Error::COMPACTED),
            Err(error) => Err(backend_error(&error)),
        }
    }
}

/// A reader of values for async threads. It fails instead of reading much more than [`INLINE_BYTES_MAX`].
struct Inline<V>(V);

impl<V: Values> Values for Inline<V> {
    type Error = ();

    fn get(&self, revision: Revision) -> std::result::Result<Option<KeyValue>, ()> {
        self.0.get(revision).map_err(drop)
    }

    fn get_many(&self, revisions: &[Revision], values: &mut Vec<KeyValue>) -> std::result::Result<(), ()> {
        values.reserve(revisions.len());
        let mut bytes = 0;
        for step in revisions.chunks(INLINE_STEP_KEYS) {
            if bytes > INLINE_BYTES_MAX {
                return Err(());
            }
            let start = values.len();
            self.0.get_many(step, values).map_err(drop)?;
            // A row is missing. The caller finds it by the number of values.
            if values.len() - start < step.len() {
                break;
            }
            bytes += values[start..].iter().map(|kv| kv.value.len()).sum::<usize>();
        }
        Ok(())
    }
}
