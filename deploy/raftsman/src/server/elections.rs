//! Leader elections of a server. The candidates have a thread of their own, so that the work of a leader cannot delay the renewal of
//! its Lease: their requests run on their own thread, too.

use api_client::leader::{self, Election, Fence, Term};
use daemon::{OnError, Supervisor, TaskKind};
use futures::FutureExt;
use kube::{Api, Client};
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;
use tokio::runtime::Handle;

const CANDIDATE: TaskKind = TaskKind { name: "leader election", on_error: OnError::ShutDown };
const TERM: TaskKind = TaskKind { name: "term of leadership", on_error: OnError::ShutDown };
/// How long the tasks of a lost term may take to end before the next term may begin.
const TERM_END_MAX: Duration = Duration::from_secs(5);

pub(super) struct Elections {
    /// A member's name is its own as long as its data directory is locked, so a restarted server takes its lease back at once.
    identity: String,
    /// Creates the client of a component.
    connect: Arc<dyn Fn(&'static str) -> Client + Send + Sync>,
    candidates: Supervisor,
    terms: Supervisor,
}

impl Elections {
    /// The candidates run on the threads of `candidates`, and the terms on those of the caller.
    pub(super) fn new(
        identity: String,
        connect: impl Fn(&'static str) -> Client + Send + Sync + 'static,
        candidates: &Supervisor,
    ) -> Self {
        let terms = candidates.on(Handle::current());
        Self { identity, connect: Arc::new(connect), candidates: candidates.clone(), terms }
    }

    /// Runs the terms on the threads of `terms`.
    pub(super) fn with_terms_on(self, terms: &Supervisor) -> Self {
        Self { terms: terms.clone(), ..self }
    }

    /// Runs `start` in a supervisor of its own for each term of leadership. The Lease is written as `component`.
    pub(super) fn compete<F, R>(&self, component: &'static str, lease: &'static str, start: F)
    where
        F: Fn(Supervisor, Fence) -> R + Send + Sync + 'static,
        R: Future<Output = ()> + Send + 'static,
    {
        let election = Election { lease, identity: self.identity.clone() };
        let (terms, start) = (self.terms.clone(), Arc::new(start));
        let body = move |term: Term| {
            let start = Arc::clone(&start);
            terms.spawn(TERM, async move { lead(lease, term, &*start).map(Ok::<(), Infallible>).await }).map(drop)
        };
        let (connect, token) = (Arc::clone(&self.connect), self.candidates.token().clone());
        self.candidates.spawn(CANDIDATE, async move {
            // A client has a task, which runs where the client was created.
            leader::run(Api::namespaced(connect(component), "kube-system"), election, token, body).await;
            Ok::<(), Infallible>(())
        });
    }
}

async fn lead<R: Future<Output = ()>>(
    lease: &str,
    Term { token, fence, .. }: Term,
    start: impl Fn(Supervisor, Fence) -> R,
) {
    // Handlers of informers start tasks from another thread.
    let term = Supervisor::new().on(Handle::current());
    tokio::select! {
        () = async { start(term.clone(), fence).await; term.token().cancelled().await } => {}
        () = token.cancelled() => {}
    }
    if let Some(failure) = term.failure() {
        tracing::error!(lease, failure, "a vital task failed; releasing the lease");
    }
    term.shut_down();
    token.cancel();
    let late = term.wait(TERM_END_MAX).await;
    if !late.is_empty() {
        tracing::warn!(lease, ?late, "tasks of the term did not end in time");
    }
}

#[cfg(test)]
mod tests {
    use super::super::Stages;
    use super::*;
    use http::{Method, Request, Response};
    use kube::client::Body;
    use std::sync::mpsc::{SyncSender, sync_channel};
    use std::thread;

    /// A server with a free Lease that reports its writes.
    fn client(writes: SyncSender<()>) -> Client {
        let respond = move |request: Request<Body>| {
            if request.method() == Method::PUT {
                // Only the first write is read.
                let _ = writes.try_send(());
            }
            std::future::ready(Ok::<_, Infallible>(Response::new(Body::from(b"{}".to_vec()))))
        };
        Client::new(tower::service_fn(respond), "default")
    }

    #[tokio::test(start_paused = true)]
    async fn a_rejected_lease_is_logged() {
        let log = tempfile::NamedTempFile::new().unwrap();
        let subscriber = tracing_subscriber::fmt().with_writer(log.reopen().unwrap()).finish();
        let _guard = tracing::subscriber::set_default(subscriber);
        let server = api_client::testing::Server::default();
        server.fail_requests(Some(403));
        let leases = Api::namespaced(server.client(), "kube-system");
        let election = Election { lease: "rejected", identity: "a".to_owned() };
        let running = leader::run(leases, election, Supervisor::new().token().clone(), |_| std::future::ready(()));
        assert!(tokio::time::timeout(Duration::from_secs(5), running).await.is_err());
        assert!(std::fs::read_to_string(log.path()).unwrap().contains("failed to acquire the lease"));
    }

    #[test]
    fn a_lease_is_written_while_the_threads_of_requests_are_busy_and_its_term_runs_on_them() {
        // Its tasks run only during `block_on`.
        let requests = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let own = crate::runtimes::ClientThreads::start().unwrap();
        let stages = Stages::new(requests.handle(), &own);
        let ((writes, written), (threads, mut started)) = (sync_channel(1), tokio::sync::mpsc::channel(1));
        let _context = requests.enter();
        let elections = Elections::new("a".to_owned(), move |_| client(writes.clone()), &stages.candidates);
        elections.compete("component", "lease", move |_, _| {
            threads.try_send(thread::current().id()).unwrap();
            std::future::ready(())
        });
        written.recv_timeout(Duration::from_secs(60)).expect("the Lease is written");
        assert_eq!(requests.block_on(started.recv()), Some(thread::current().id()));
        stages.clients.shut_down();
        assert_eq!(requests.block_on(stages.clients.wait(Duration::from_secs(60))), [""; 0]);
    }
}
