//! A watch for a caller in this process: one watcher as a stream.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use store_client::{WatchEvent, WatchHandle};
use store_types::Event;
use store_types::etcdserverpb::WatchCreateRequest;
use tokio::time::{Instant, sleep_until};

use super::watcher::Selected;
use super::{Step, Watcher, WatcherGroup, range_error};
use crate::probe::{Bug, planted};
use crate::state::State;

struct LocalWatch {
    state: Arc<State>,
    watcher: Watcher,
    group: Arc<WatcherGroup>,
    progress: Arc<AtomicBool>,
    ready: VecDeque<WatchEvent>,
    /// Memory of the latest step without its first revision, which is returned at once.
    buffered_bytes: Arc<AtomicUsize>,
    ended: bool,
    is_paused: Box<dyn Fn() -> bool + Send + Sync>,
    /// Time of the next periodic progress notification, with its interval.
    notify: Option<(Instant, std::time::Duration)>,
}

/// Opens a watch. While the member is paused, it ends instead of reporting progress, because it would get no further events.
pub(crate) fn open(
    state: &Arc<State>,
    request: &WatchCreateRequest,
    is_paused: impl Fn() -> bool + Send + Sync + 'static,
) -> WatchHandle {
    let group = Arc::new(WatcherGroup::default());
    let progress = Arc::new(AtomicBool::new(false));
    let (watcher, now) = Watcher::open(state, request, 0, &group);
    let interval = state.watch_progress_notify_interval();
    let mut watch = LocalWatch {
        state: Arc::clone(state),
        watcher,
        group: Arc::clone(&group),
        progress: Arc::clone(&progress),
        ready: VecDeque::from([WatchEvent::Created { revision: now }]),
        buffered_bytes: Arc::default(),
        ended: false,
        is_paused: Box::new(is_paused),
        notify: request.progress_notify.then(|| (Instant::now() + interval, interval)),
    };
    if let Some(reason) = range_error(request) {
        watch.end(WatchEvent::Canceled { compact_revision: 0, reason: reason.into() });
    } else if let Some(compacted) = watch.watcher.compacted_at_start() {
        watch.end_compacted(compacted);
    }
    let buffered_bytes = Arc::clone(&watch.buffered_bytes);
    let events = futures::stream::unfold(watch, |mut watch| async move {
        let event = watch.next().await?;
        Some((event, watch))
    });
    WatchHandle::new(events, move || {
        progress.store(true, Ordering::Release);
        group.wake();
    })
    .reporting(buffered_bytes)
}

impl LocalWatch {
    async fn next(&mut self) -> Option<WatchEvent> {
        loop {
            if let Some(event) = self.ready.pop_front() {
                self.postpone_notify();
                return Some(event);
            }
            if self.ended {
                return None;
            }
            if planted(Bug::ProgressBeforeEvents) && self.progress.swap(false, Ordering::AcqRel) {
                return Some(WatchEvent::Progress { revision: self.state.revision() });
            }
            while self.group.pop_ready().is_some() {}
            match self.watcher.step().await {
                Ok(Step::Selected(selected)) => {
                    for selected in selected {
                        if let Err(error) = self.deliver(selected) {
                            self.end_failed(&error);
                            break;
                        }
                    }
                    let bytes = self.ready.iter().skip(1).map(WatchEvent::memory_bytes).sum();
                    self.buffered_bytes.store(bytes, Ordering::Relaxed);
                }
                Ok(Step::Compacted(compacted)) => self.end_compacted(compacted),
                Ok(Step::AtEnd) if (self.is_paused)() => return None,
                Ok(Step::AtEnd) => {
                    if let Some(revision) = self.progress_due() {
                        return Some(WatchEvent::Progress { revision });
                    }
                    self.wait().await;
                }
                Err(error) => self.end_failed(&error),
            }
        }
    }

    fn deliver(&mut self, selected: Selected) -> io::Result<()> {
        let Selected { changes, indexes } = selected;
        let events = match self.watcher.with_previous() {
            true => changes.events_with_previous(&*self.state.generation())?,
            false => changes.events(),
        };
        let events: Arc<[Event]> = match indexes {
            None => Arc::clone(events),
            Some(indexes) => indexes.into_iter().map(|index| events[index].clone()).collect(),
        };
        self.ready.push_back(WatchEvent::Events { revision: self.state.revision(), events });
        Ok(())
    }

    /// The revision for a progress notification, if one was requested or is due, and if all events were delivered.
    fn progress_due(&mut self) -> Option<i64> {
        let due = self.notify.is_some_and(|(at, _)| at <= Instant::now());
        if !due && !self.progress.load(Ordering::Acquire) {
            return None;
        }
        // If events are pending, a periodic notification is skipped; a requested one is sent later.
        if due {
            self.postpone_notify();
        }
        let revision = Watcher::synced(self.state.hub(), [&self.watcher])?;
        self.progress.store(false, Ordering::Release);
        self.postpone_notify();
        Some(revision)
    }

    async fn wait(&self) {
        match self.notify {
            Some((at, _)) => {
                tokio::select! {
                    biased;
                    () = self.group.changed() => {}
                    () = sleep_until(at) => {}
                }
            }
            None => self.group.changed().await,
        }
    }

    fn postpone_notify(&mut self) {
        if let Some((at, interval)) = &mut self.notify {
            *at = Instant::now() + *interval;
        }
    }

    fn end_compacted(&mut self, compact_revision: i64) {
        let reason = store_client::Error::COMPACTED.message;
        self.end(WatchEvent::Canceled { compact_revision, reason: reason.into_owned().into() });
    }

    fn end_failed(&mut self, error: &io::Error) {
        self.end(WatchEvent::Canceled { compact_revision: 0, reason: error.to_string().into() });
    }

    fn end(&mut self, last: WatchEvent) {
        self.ready.push_back(last);
        self.ended = true;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::types::LogId;
    use futures::StreamExt;
    use std::time::Duration;
    use store_types::etcdserverpb::{DeleteRangeRequest, PutRequest};
    use store_types::{Command, Operation};

    /// A client gets the response to its write before the write is announced, and can open a watch in between.
    #[tokio::test(start_paused = true)]
    async fn a_progress_request_before_the_newest_revision_is_announced_is_served_afterwards() {
        let directory = tempfile::tempdir().unwrap();
        let commit_seconds = crate::metrics::Metrics::new().commit_seconds().clone();
        let state = Arc::new(State::open(directory.path(), Duration::from_secs(600), commit_seconds).unwrap());
        let put = PutRequest { key: "elsewhere".into(), ..Default::default() };
        let command = Command { time_unix_ms: 0, operation: Operation::Put(put) };
        let applied = state.apply(LogId::new_term_index(1, 1), &[command]).unwrap();
        let mut watch = open(&state, &WatchCreateRequest { key: "k".into(), ..Default::default() }, || false);
        assert_eq!(watch.next().await, Some(WatchEvent::Created { revision: 2 }));
        watch.request_progress();
        assert!(futures::poll!(watch.next()).is_pending());
        state.hub().announce(applied.changes);
        let event = tokio::time::timeout(Duration::from_secs(60), watch.next()).await;
        assert_eq!(event.expect("the request is forgotten"), Some(WatchEvent::Progress { revision: 2 }));
    }

    #[tokio::test]
    async fn a_watch_reports_the_events_that_it_has_read_ahead() {
        let directory = tempfile::tempdir().unwrap();
        let commit_seconds = crate::metrics::Metrics::new().commit_seconds().clone();
        let state = Arc::new(State::open(directory.path(), Duration::from_secs(600), commit_seconds).unwrap());
        for index in 1..=3 {
            let put = PutRequest { key: "k".into(), value: vec![0; 10_000].into(), ..Default::default() };
            let command = Command { time_unix_ms: 0, operation: Operation::Put(put) };
            state.hub().announce(state.apply(LogId::new_term_index(1, index), &[command]).unwrap().changes);
        }
        let mut watch =
            open(&state, &WatchCreateRequest { key: "k".into(), start_revision: 2, ..Default::default() }, || false);
        assert_eq!(watch.next().await, Some(WatchEvent::Created { revision: 4 }));
        let first_bytes = watch.next().await.unwrap().memory_bytes();
        assert!((10_000..11_000).contains(&first_bytes), "{first_bytes}");
        assert_eq!(watch.buffered_bytes(), 2 * first_bytes);
    }

    #[tokio::test]
    async fn previous_values_count_towards_the_size_of_a_step() {
        let directory = tempfile::tempdir().unwrap();
        let commit_seconds = crate::metrics::Metrics::new().commit_seconds().clone();
        let state = Arc::new(State::open(directory.path(), Duration::from_secs(600), commit_seconds).unwrap());
        let put = |key: &'static str| {
            Operation::Put(PutRequest { key: key.into(), value: vec![0; 1 << 20].into(), ..Default::default() })
        };
        let delete =
            |key: &'static str| Operation::DeleteRange(DeleteRangeRequest { key: key.into(), ..Default::default() });
        let keys = ["a", "b", "c"];
        // The last writes displace the deletions from the history in memory.
        let operations = keys.map(put).into_iter().chain(keys.map(delete)).chain(["z"; 40].map(put));
        for (index, operation) in (1..).zip(operations) {
            let applied = state.apply(LogId::new_term_index(1, index), &[Command { time_unix_ms: 0, operation }]);
            state.hub().announce(applied.unwrap().changes);
        }
        let request = WatchCreateRequest {
            key: "a".into(),
            range_end: "d".into(),
            start_revision: 5,
            prev_kv: true,
            ..Default::default()
        };
        let (mut watcher, _) = Watcher::open(&state, &request, 0, &Arc::default());
        for revision in 5..8 {
            let Ok(Step::Selected(selected)) = watcher.step().await else { panic!("no changes at {revision}") };
            assert_eq!(selected.iter().map(|one| one.changes.revision()).collect::<Vec<_>>(), [revision]);
        }
    }

    #[tokio::test]
    async fn previous_values_also_end_a_step_through_recent_history() {
        let directory = tempfile::tempdir().unwrap();
        let commit_seconds = crate::metrics::Metrics::new().commit_seconds().clone();
        let state = Arc::new(State::open(directory.path(), Duration::from_secs(600), commit_seconds).unwrap());
        let request = WatchCreateRequest {
            key: "a".into(),
            range_end: "d".into(),
            start_revision: 5,
            prev_kv: true,
            ..Default::default()
        };
        // With an open watcher, the changes stay in memory.
        let (mut watcher, _) = Watcher::open(&state, &request, 0, &Arc::default());
        let keys = ["a", "b", "c"];
        let puts = keys.map(|key| PutRequest { key: key.into(), value: vec![0; 1 << 20].into(), ..Default::default() });
        let deletes = keys.map(|key| DeleteRangeRequest { key: key.into(), ..Default::default() });
        let operations = puts.map(Operation::Put).into_iter().chain(deletes.map(Operation::DeleteRange));
        for (index, operation) in (1..).zip(operations) {
            let applied = state.apply(LogId::new_term_index(1, index), &[Command { time_unix_ms: 0, operation }]);
            state.hub().announce(applied.unwrap().changes);
        }
        for revision in 5..8 {
            let Ok(Step::Selected(selected)) = watcher.step().await else { panic!("no changes at {revision}") };
            assert_eq!(selected.iter().map(|one| one.changes.revision()).collect::<Vec<_>>(), [revision]);
        }
    }

    #[test]
    fn other_blocking_work_does_not_wait_for_all_watches_of_old_history() {
        use futures::FutureExt;
        const WATCHES: usize = 48;
        let runtime = tokio::runtime::Builder::new_current_thread().max_blocking_threads(1).build().unwrap();
        let directory = tempfile::tempdir().unwrap();
        runtime.block_on(async {
            let commit_seconds = crate::metrics::Metrics::new().commit_seconds().clone();
            let state = Arc::new(State::open(directory.path(), Duration::from_secs(600), commit_seconds).unwrap());
            let put = PutRequest { key: "k".into(), ..Default::default() };
            let command = Command { time_unix_ms: 0, operation: Operation::Put(put) };
            // Without watchers, the change does not stay in memory.
            state.hub().announce(state.apply(LogId::new_term_index(1, 1), &[command]).unwrap().changes);
            let request = WatchCreateRequest { key: "k".into(), start_revision: 2, ..Default::default() };
            let mut watchers: Vec<Watcher> =
                (0..WATCHES).map(|_| Watcher::open(&state, &request, 0, &Arc::default()).0).collect();
            // Occupies the only thread until the sender is dropped. The receiver reports the start.
            let occupy = || {
                let (release, released) = std::sync::mpsc::sync_channel::<()>(1);
                let (start, started) = tokio::sync::oneshot::channel::<()>();
                drop(tokio::task::spawn_blocking(move || (start.send(()), released.recv())));
                (release, started)
            };
            let (first, _) = occupy();
            let mut steps: Vec<_> = watchers.iter_mut().map(|watcher| Box::pin(watcher.step())).collect();
            assert!(steps.iter_mut().all(|step| step.as_mut().now_or_never().is_none()));
            tokio::task::yield_now().await;
            let (other, started) = occupy();
            drop(first);
            started.await.unwrap();
            tokio::task::yield_now().await;
            steps.retain_mut(|step| step.as_mut().now_or_never().is_none());
            assert!(steps.len() > WATCHES / 2, "only {} reads are left", steps.len());
            drop(other);
            // Watches that are not polled do not block later ones.
            while let Some(step) = steps.pop() {
                assert!(step.await.is_ok());
            }
        });
    }

    #[tokio::test]
    async fn writes_to_other_keys_between_its_steps_do_not_keep_a_watcher_busy() {
        let directory = tempfile::tempdir().unwrap();
        let commit_seconds = crate::metrics::Metrics::new().commit_seconds().clone();
        let state = Arc::new(State::open(directory.path(), Duration::from_secs(600), commit_seconds).unwrap());
        let write = |index: u64, key: &'static str| {
            let operation = Operation::Put(PutRequest { key: key.into(), ..Default::default() });
            let applied = state.apply(LogId::new_term_index(1, index), &[Command { time_unix_ms: 0, operation }]);
            state.hub().announce(applied.unwrap().changes);
        };
        let group = Arc::new(WatcherGroup::default());
        let request = WatchCreateRequest { key: "k".into(), ..Default::default() };
        let (mut watcher, _) = Watcher::open(&state, &request, 7, &group);
        for index in [1, 3] {
            write(index, "k");
            assert_eq!((group.pop_ready(), group.pop_ready()), (Some(7), None));
            let Ok(Step::Selected(selected)) = watcher.step().await else { panic!("no changes at entry {index}") };
            assert_eq!(selected.len(), 1);
            write(index + 1, "other");
            assert_eq!(Watcher::synced(state.hub(), [&watcher]), Some(state.revision()));
            assert!(matches!(watcher.step().await, Ok(Step::AtEnd)));
        }
    }

    /// Writes `count` values of 1 MiB to another key, and then the key `k`.
    fn write_other_values_first(state: &State, count: usize) {
        let other = PutRequest { key: "other".into(), value: vec![0; 1 << 20].into(), ..Default::default() };
        let puts = std::iter::repeat_n(other, count).chain([PutRequest { key: "k".into(), ..Default::default() }]);
        for (index, put) in (1..).zip(puts) {
            let command = Command { time_unix_ms: 0, operation: Operation::Put(put) };
            state.hub().announce(state.apply(LogId::new_term_index(1, index), &[command]).unwrap().changes);
        }
    }

    #[tokio::test]
    async fn large_values_of_other_keys_end_a_step_through_older_history() {
        let directory = tempfile::tempdir().unwrap();
        let commit_seconds = crate::metrics::Metrics::new().commit_seconds().clone();
        let state = Arc::new(State::open(directory.path(), Duration::from_secs(600), commit_seconds).unwrap());
        write_other_values_first(&state, 20);
        let request = WatchCreateRequest { key: "k".into(), start_revision: 2, ..Default::default() };
        let (mut watcher, _) = Watcher::open(&state, &request, 0, &Arc::default());
        for expected in [0, 1] {
            let Ok(Step::Selected(selected)) = watcher.step().await else { panic!("the history has ended") };
            assert_eq!(selected.len(), expected);
        }
    }

    #[tokio::test]
    async fn the_watchers_of_a_stream_yield_while_they_skip_recent_history() {
        let directory = tempfile::tempdir().unwrap();
        let commit_seconds = crate::metrics::Metrics::new().commit_seconds().clone();
        let state = Arc::new(State::open(directory.path(), Duration::from_secs(600), commit_seconds).unwrap());
        let group = Arc::new(WatcherGroup::default());
        let request = WatchCreateRequest { key: "unchanged".into(), ..Default::default() };
        let mut watchers: Vec<Watcher> = (0..20).map(|tag| Watcher::open(&state, &request, tag, &group).0).collect();
        write_other_values_first(&state, 0);
        let mut turns = Box::pin(async {
            for watcher in &mut watchers {
                assert!(matches!(watcher.step().await, Ok(Step::Selected(_))));
            }
        });
        assert!(futures::poll!(turns.as_mut()).is_pending());
        turns.await;
    }

    #[tokio::test]
    async fn a_watch_yields_while_it_skips_recent_history() {
        let directory = tempfile::tempdir().unwrap();
        let commit_seconds = crate::metrics::Metrics::new().commit_seconds().clone();
        let state = Arc::new(State::open(directory.path(), Duration::from_secs(600), commit_seconds).unwrap());
        let mut watch = open(&state, &WatchCreateRequest { key: "k".into(), ..Default::default() }, || false);
        assert_eq!(watch.next().await, Some(WatchEvent::Created { revision: 1 }));
        write_other_values_first(&state, 10);
        assert!(futures::poll!(watch.next()).is_pending());
        assert!(matches!(watch.next().await, Some(WatchEvent::Events { .. })));
    }

    #[tokio::test]
    async fn a_watch_of_a_client_skips_recent_history_in_turns() {
        let directory = tempfile::tempdir().unwrap();
        let commit_seconds = crate::metrics::Metrics::new().commit_seconds().clone();
        let state = Arc::new(State::open(directory.path(), Duration::from_secs(600), commit_seconds).unwrap());
        let request = |prev_kv| WatchCreateRequest { key: "k".into(), prev_kv, ..Default::default() };
        let [mut of_cache, mut of_client] =
            [false, true].map(|prev_kv| open(&state, &request(prev_kv), || false).skip(11));
        // No step is empty. The selectors of a client can discard these events.
        for index in 1..=1100 {
            let put = PutRequest { key: if index % 100 == 0 { "k" } else { "other" }.into(), ..Default::default() };
            let command = Command { time_unix_ms: 0, operation: Operation::Put(put) };
            state.hub().announce(state.apply(LogId::new_term_index(1, index), &[command]).unwrap().changes);
        }
        assert!(futures::poll!(of_cache.next()).is_ready());
        assert!(futures::poll!(of_client.next()).is_pending());
        assert!(matches!(of_client.next().await, Some(WatchEvent::Events { .. })));
    }
}
