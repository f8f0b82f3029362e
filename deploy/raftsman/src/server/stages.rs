//! The order of stopping: clients of the API, then the API server, then the store.

use crate::runtimes::ClientThreads;
use anyhow::{Result, anyhow, bail};
use api::server::Handle;
use daemon::Supervisor;
use std::future::Future;
use std::time::Duration;

/// Time for the tasks of one stage to end.
pub(super) const STAGE_MAX: Duration = Duration::from_secs(10);

/// One supervisor per stage.
#[derive(Default)]
pub(super) struct Stages {
    pub(super) clients: Supervisor,
    /// The stage of the clients, on the [`ClientThreads`] with a single purpose.
    pub(super) candidates: Supervisor,
    pub(super) informers: Supervisor,
    pub(super) scheduler: Supervisor,
    pub(super) heartbeats: Supervisor,
    pub(super) ingress: Supervisor,
    pub(super) api: Supervisor,
    pub(super) store: Supervisor,
}

impl Stages {
    /// Supervisors of a server whose consensus and clients run on these runtimes.
    pub(super) fn new(consensus: &tokio::runtime::Handle, threads: &ClientThreads) -> Self {
        let [clients, store] = [threads.others.handle(), consensus].map(|one| Supervisor::new().on(one.clone()));
        let [candidates, informers, scheduler, heartbeats, ingress] =
            [&threads.elections, &threads.informers, &threads.scheduler, &threads.heartbeats, &threads.ingress]
                .map(|one| clients.on(one.handle().clone()));
        Self { candidates, informers, scheduler, heartbeats, ingress, clients, api: Supervisor::new(), store }
    }

    /// Runs code that starts clients. The tasks, timers and sockets that it creates belong to the runtime of the clients, also those
    /// of libraries.
    pub(super) async fn start_clients<T>(&self, start: impl Future<Output = T>) -> T {
        let mut start = std::pin::pin!(start);
        std::future::poll_fn(|context| {
            let _entered = self.clients.runtime().map(tokio::runtime::Handle::enter);
            start.as_mut().poll(context)
        })
        .await
    }

    /// Waits until a vital task of the store has failed, and returns why.
    pub(super) async fn store_failure(&self) -> anyhow::Error {
        self.store.token().cancelled().await;
        anyhow!(self.store.failure().unwrap_or_else(|| "the store stopped".to_owned()))
    }

    /// Waits for a signal, or for a vital task of any stage to fail.
    pub(super) async fn until_stopped(&self, signal: impl Future<Output = std::io::Result<()>>) -> Result<()> {
        tokio::select! {
            outcome = signal => outcome?,
            () = self.api.token().cancelled() => {}
            () = self.store.token().cancelled() => {}
        }
        Ok(())
    }

    /// Stops the stages one after the other, logs tasks that do not end in time, and returns the first failure.
    pub(super) async fn shut_down(&self, api: &Handle, member: &store::Member) -> Result<()> {
        self.shut_down_with(api, member.shut_down()).await
    }

    /// The same for any store.
    pub(super) async fn shut_down_with(&self, api: &Handle, close_store: impl Future<Output = ()>) -> Result<()> {
        stop("clients", &self.clients).await;
        api.drain().await;
        stop("API server", &self.api).await;
        close_store.await;
        stop("store", &self.store).await;
        let failures = [&self.store, &self.api, &self.clients].map(Supervisor::failure);
        match failures.into_iter().flatten().next() {
            Some(failure) => bail!(failure),
            None => Ok(()),
        }
    }
}

async fn stop(stage: &str, supervisor: &Supervisor) {
    supervisor.shut_down();
    let late = supervisor.wait(STAGE_MAX).await;
    if !late.is_empty() {
        tracing::warn!(stage, ?late, "tasks did not end in time");
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::task::JoinSet;

    #[test]
    fn tasks_that_clients_start_do_not_run_on_the_threads_of_requests() {
        let requests = tokio::runtime::Builder::new_current_thread().build().unwrap();
        let threads = ClientThreads::start().unwrap();
        let stages = Stages::new(requests.handle(), &threads);
        let thread_of_a_task = async || {
            tokio::task::yield_now().await;
            let task = async { std::thread::current().name().map(str::to_owned) };
            JoinSet::from_iter([task]).join_all().await.pop().flatten()
        };
        let (of_client, of_request) =
            requests.block_on(async { (stages.start_clients(thread_of_a_task()).await, thread_of_a_task().await) });
        assert_eq!(of_client.as_deref(), Some("clients"));
        assert_eq!(of_request.as_deref(), std::thread::current().name());
    }

    #[test]
    fn systemd_waits_for_all_stages() {
        let unit = include_str!("../../../packaging/raftsman.service");
        let seconds = unit.lines().find_map(|line| line.strip_prefix("TimeoutStopSec=")?.parse::<u64>().ok());
        assert!(seconds > Some(3 * STAGE_MAX.as_secs() + api::server::DRAIN_SECONDS_MAX), "{seconds:?}");
    }
}
