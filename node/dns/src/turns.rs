//! Round-robin scheduling among clients, for TCP queries and for long responses about the targets of external names.
//!
//! A response of 64 KB takes milliseconds to build, and each of 2,048 connections can always have a query ready. The node agent and
//! the controllers run on the same threads.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;
use tokio::sync::Mutex;

#[derive(Default)]
pub(crate) struct Turns {
    all: Arc<Mutex<()>>,
    by_client: HashMap<IpAddr, Arc<Queue>>,
}

/// The queue of all connections of one client.
pub(crate) struct Queue {
    own: Mutex<()>,
    all: Arc<Mutex<()>>,
}

impl Turns {
    pub(crate) fn queue_of(&mut self, client: IpAddr) -> Arc<Queue> {
        self.by_client.retain(|_, queue| Arc::strong_count(queue) > 1);
        let new = || Arc::new(Queue { own: Mutex::default(), all: Arc::clone(&self.all) });
        Arc::clone(self.by_client.entry(client).or_insert_with(new))
    }
}

impl Queue {
    /// Waits for the earlier queries of this client and for one query of each other client, then yields to other tasks.
    /// The order comes from tokio's mutexes, which are first in, first out. They protect no data.
    pub(crate) async fn wait_for_turn(&self) {
        let _own = self.own.lock().await;
        let _all = self.all.lock().await;
        tokio::task::yield_now().await;
    }
}
