//! `RangeStream` of etcd 3.7: a range in chunks, all of one revision, for results that are too large for one response.
//!
//! The rows are chosen once; each chunk is fetched when the client is ready to receive it.

use futures::Stream;
use futures::stream::try_unfold;
use prost::Message;
use std::sync::Arc;
use store_client::Error;
use store_mvcc::RangePlan;
use store_types::etcdserverpb as pb;
use store_types::etcdserverpb::range_request::{SortOrder, SortTarget};
use tonic::Status;

use super::status::status;
use crate::config::REQUEST_BYTES_MAX;
use crate::local_store::LocalStore;

/// Rows of the first chunk, as in etcd.
const FIRST_CHUNK_ROWS: usize = 10;
/// Rows of the largest chunk.
const CHUNK_ROWS_MAX: usize = 10_000;
/// Approximate size of a chunk.
const CHUNK_BYTES: usize = REQUEST_BYTES_MAX;

/// The part that is still to be sent.
struct Rest {
    store: Arc<LocalStore>,
    plan: RangePlan,
    more: bool,
    /// Rows of the next chunk.
    rows: usize,
    /// Suspensions of the member before the rows were chosen.
    suspensions: u64,
}

/// Rejects ranges that etcd does not stream either, and all other sort targets than the key: each chunk would be sorted separately.
pub(super) fn check(request: &pb::RangeRequest) -> Result<(), Status> {
    store_mvcc::check::range(request).map_err(|error| status(error.into()))?;
    if request.sort_target() != SortTarget::Key || request.sort_order() == SortOrder::Descend {
        return Err(Status::unimplemented("RangeStream does not support custom sort orders"));
    }
    let filters =
        [request.min_mod_revision, request.max_mod_revision, request.min_create_revision, request.max_create_revision];
    if filters != [0; 4] {
        return Err(Status::unimplemented("RangeStream does not support revision filters"));
    }
    Ok(())
}

/// The chunks. Header, `count` and `more` are in the last one.
pub(super) async fn chunks(
    store: Arc<LocalStore>,
    request: pb::RangeRequest,
) -> Result<impl Stream<Item = Result<pb::RangeStreamResponse, Status>> + Send, Status> {
    let suspensions = store.replica().state().suspensions();
    store.check_serving().map_err(status)?;
    if !request.serializable {
        store.linearize().await.map_err(status)?;
    }
    let state = Arc::clone(store.replica().state());
    let chosen = tokio::task::spawn_blocking(move || state.choose_now(&request)).await;
    let mut plan = chosen.map_err(|_| status(Error::STOPPED))?.map_err(status)?;
    let more = plan.keep_to_limit();
    let rest = Rest { store, plan, more, rows: FIRST_CHUNK_ROWS, suspensions };
    Ok(try_unfold(Some(rest), |rest| async {
        match rest {
            None => Ok(None),
            Some(rest) => rest.next().await.map(Some),
        }
    }))
}

impl Rest {
    async fn next(mut self) -> Result<(pb::RangeStreamResponse, Option<Self>), Status> {
        let (state, chunk) = (Arc::clone(self.store.replica().state()), self.plan.split_first(self.rows));
        let fetched = tokio::task::spawn_blocking(move || state.fetch_now(chunk)).await;
        // The plan and the earlier chunks may be wrong, even if the database has been repaired since.
        if self.store.replica().state().suspensions() != self.suspensions {
            return Err(status(Error::UNHEALTHY));
        }
        let fetched = fetched.map_err(|_| status(Error::STOPPED))?.map_err(status)?;
        let mut response = pb::RangeResponse { kvs: fetched.kvs, ..Default::default() };
        let bytes = response.encoded_len();
        if bytes < CHUNK_BYTES / 2 {
            self.rows = (self.rows * 2).min(CHUNK_ROWS_MAX);
        } else if bytes > CHUNK_BYTES * 2 {
            self.rows = (self.rows / 2).max(1);
        }
        let last = self.plan.rows() == 0;
        if last {
            response.header = Some(self.store.header(self.plan.revision()));
            response.more = self.more;
            response.count = self.plan.count();
        }
        let response = pb::RangeStreamResponse { range_response: Some(response) };
        Ok((response, (!last).then_some(self)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::StreamExt;

    #[tokio::test]
    async fn a_suspended_member_streams_no_range() {
        let (folder, supervisor) = (tempfile::tempdir().unwrap(), daemon::Supervisor::new());
        let config = crate::Config { segment_bytes: 1 << 20, ..crate::Config::single(folder.path()) };
        let member = crate::start(config, &supervisor).await.unwrap();
        let request = pb::RangeRequest { key: "k".into(), ..Default::default() };
        let mut opened = Box::pin(chunks(member.local_store(), request).await.unwrap());
        member.local_store().replica().suspend();
        assert_eq!(opened.next().await.unwrap().unwrap_err().code(), tonic::Code::Unavailable);
        for serializable in [true, false] {
            let request = pb::RangeRequest { key: "k".into(), serializable, ..Default::default() };
            let rejected = chunks(member.local_store(), request).await.err();
            assert_eq!(rejected.map(|status| status.code()), Some(tonic::Code::Unavailable));
        }
        member.shut_down().await;
    }

    #[tokio::test]
    async fn a_stream_that_waits_during_a_whole_repair_fails() {
        let (folder, supervisor) = (tempfile::tempdir().unwrap(), daemon::Supervisor::new());
        let config = crate::Config { segment_bytes: 1 << 20, ..crate::Config::single(folder.path()) };
        let member = crate::start(config, &supervisor).await.unwrap();
        let request = pb::RangeRequest { key: "k".into(), ..Default::default() };
        let mut opened = Box::pin(chunks(member.local_store(), request).await.unwrap());
        let state = Arc::clone(member.local_store().replica().state());
        let copy = state.backend().transient("copy");
        state.generation().checkpoint(&copy).unwrap();
        assert!(state.suspend());
        state.install(state.prepare(&copy).unwrap()).unwrap();
        assert!(state.resume());
        assert_eq!(opened.next().await.unwrap().unwrap_err().code(), tonic::Code::Unavailable);
        member.shut_down().await;
    }
}
