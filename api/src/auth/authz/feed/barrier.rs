//! Lets a request wait until the policy has all acknowledged changes of one RBAC kind in its namespace.

use super::backlog::Backlog;
use api_storage::ResourceStore;
use std::task::{Context, Poll};
use tokio::sync::{mpsc, oneshot};

/// Maximum number of requests that the feed has not received yet. Further ones wait.
const REQUESTS_MAX: usize = 256;

/// A namespace, which is empty for a cluster-scoped kind, and the sender that ends the wait.
type Request = (String, oneshot::Sender<()>);

/// Sends requests to the [`Waiters`] of a kind.
#[derive(Debug)]
pub(crate) struct Barrier {
    store: ResourceStore,
    requests: mpsc::Sender<Request>,
}

/// The requests that wait for the feed of a kind.
pub(super) struct Waiters {
    sender: mpsc::Sender<Request>,
    incoming: mpsc::Receiver<Request>,
    /// Requests whose changes may not have reached the backlog.
    received: Vec<Request>,
    /// Requests that wait for the backlog up to a serial number. Later writes do not delay them.
    queued: Vec<(u64, Request)>,
}

impl Barrier {
    /// Returns `None` if the store does not respond or the feed has stopped. The caller must limit the time.
    pub(crate) async fn wait(&self, namespace: &str) -> Option<()> {
        if let Err(error) = self.store.catch_up().await {
            tracing::warn!(%error, "failed to read the current roles and bindings");
            return None;
        }
        let namespace = if self.store.resource().namespaced { namespace } else { "" };
        let (sender, applied) = oneshot::channel();
        self.requests.send((namespace.to_owned(), sender)).await.ok()?;
        applied.await.ok()
    }
}

impl Waiters {
    pub(super) fn new() -> Self {
        let (sender, incoming) = mpsc::channel(REQUESTS_MAX);
        Self { sender, incoming, received: Vec::new(), queued: Vec::new() }
    }

    pub(super) fn barrier(&self, store: &ResourceStore) -> Barrier {
        Barrier { store: store.clone(), requests: self.sender.clone() }
    }

    /// Receives new requests. Call it before polling the watch, which then returns all changes that they wait for.
    pub(super) fn receive(&mut self, context: &mut Context<'_>) {
        self.received.retain(|(_, sender)| !sender.is_closed());
        while let Poll::Ready(Some(request)) = self.incoming.poll_recv(context) {
            self.received.push(request);
        }
    }

    pub(super) fn has_received(&self) -> bool {
        !self.received.is_empty()
    }

    /// Records that the backlog or the policy has all changes from before the last [`Self::receive`].
    pub(super) fn mark_as_queued(&mut self, backlog: &Backlog) {
        self.queued.extend(self.received.drain(..).map(|request| (backlog.last_serial(), request)));
    }

    /// Ends the waits whose changes are applied.
    pub(super) fn release(&mut self, backlog: &Backlog) {
        let is_over = |(serial, (namespace, sender)): &mut (u64, Request)| {
            sender.is_closed() || !backlog.has_up_to(namespace, *serial)
        };
        for (_, (_, sender)) in self.queued.extract_if(.., is_over) {
            // The request may have ended.
            let _ = sender.send(());
        }
    }
}
