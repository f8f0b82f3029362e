//! Transactions without writes, run on the local state.

use std::sync::Arc;
use store_client::{Error, Result};
use store_mvcc::Mvcc;
use store_mvcc::read_txn::{Shared, read_txn};
use store_types::etcdserverpb as pb;

use super::{State, backend_error};
use crate::backend::Generation;

impl Shared for State {
    type Values = Arc<Generation>;

    fn step<T>(&self, step: impl FnOnce(&Mvcc) -> T) -> T {
        step(&self.mvcc())
    }

    fn values(&self) -> Arc<Generation> {
        self.generation()
    }
}

impl State {
    /// Runs a checked transaction without writes. Entries are applied meanwhile.
    pub(crate) async fn read_txn(self: &Arc<Self>, request: pb::TxnRequest) -> Result<pb::TxnResponse> {
        let state = Arc::clone(self);
        // It may read any number of keys.
        let read = crate::blocking::run(move || read_txn(&*state, &request));
        let read = read.await.map_err(|_| Error::STOPPED)?;
        read.map_err(|error| backend_error(&error))?.map_err(Error::from)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;
    use store_types::etcdserverpb::request_op::Request;

    #[test]
    fn a_transaction_that_only_reads_needs_no_write_lock() {
        let directory = tempfile::tempdir().unwrap();
        let commit_seconds = crate::metrics::Metrics::new().commit_seconds().clone();
        let state = Arc::new(State::open(directory.path(), Duration::from_secs(600), commit_seconds).unwrap());
        let range = pb::RangeRequest { key: "k".into(), ..Default::default() };
        let read = pb::RequestOp { request: Some(Request::RequestRange(range)) };
        let request = pb::TxnRequest { success: vec![read], ..Default::default() };
        let reading = state.mvcc();
        let (sender, receiver) = std::sync::mpsc::sync_channel(1);
        let shared = Arc::clone(&state);
        std::thread::spawn(move || sender.send(read_txn(&*shared, &request).unwrap()).unwrap());
        let response = receiver.recv_timeout(Duration::from_secs(20)).expect("it waits for another reader");
        drop(reading);
        assert_eq!(response.unwrap().responses.len(), 1);
    }
}
