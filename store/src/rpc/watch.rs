//! etcd's watch stream, which carries many watches.
//!
//! Step 12 of a write for gRPC clients. The connection polls the stream: while the client does not read, no responses are
//! produced, and its watches keep their positions in the history.

use bytes::Bytes;
use futures::future::OptionFuture;
use futures::{FutureExt, Stream, StreamExt};
use std::collections::{HashMap, VecDeque};
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use store_client::Error;
use store_types::etcdserverpb as pb;
use store_types::etcdserverpb::watch_request::RequestUnion;
use tokio::time::{Instant, sleep_until};
use tonic::{Request, Response, Status, Streaming};

use super::dispatch::OVERHEAD_BYTES;
use super::encoded::WatchResponse;
use super::proto::watch_server;
use super::services::{Services, requires_leader};
use super::status::{status, too_large};
use super::stream_end::until_stopped;
use crate::local_store::LocalStore;
use crate::metrics::GaugeGuard;
use crate::watch::{Selected, Step, Watcher, WatcherGroup, range_error};

/// Watches of one stream. Further ones are cancelled at once.
const WATCHES_MAX: usize = 100_000;
/// Watch id of a progress notification for the whole stream, and of a rejected watch.
const NO_WATCH: i64 = -1;

type Responses = Pin<Box<dyn Stream<Item = Result<WatchResponse, Status>> + Send>>;

#[tonic::async_trait]
impl watch_server::Watch for Services {
    type WatchStream = Responses;

    async fn watch(&self, request: Request<Streaming<pb::WatchRequest>>) -> Result<Response<Responses>, Status> {
        self.store.check_serving().map_err(status)?;
        let require_leader = requires_leader(&request);
        let session = Session {
            store: Arc::clone(&self.store),
            requests: request.into_inner(),
            requests_ended: false,
            ended: false,
            require_leader,
            group: Arc::new(WatcherGroup::default()),
            watches: HashMap::new(),
            next_id: 0,
            progress_wanted: false,
            out: VecDeque::new(),
            failed: None,
            notify_at: None,
            _counted: self.store.metrics().watch_stream(),
        };
        let responses = futures::stream::unfold(session, |mut session| async move {
            let response = session.next().await?;
            Some((response, session))
        });
        Ok(Response::new(until_stopped(responses, &self.stop)))
    }
}

/// One stream.
struct Session {
    store: Arc<LocalStore>,
    requests: Streaming<pb::WatchRequest>,
    /// The client sends no more requests. Its watches go on, as in etcd.
    requests_ended: bool,
    ended: bool,
    require_leader: bool,
    group: Arc<WatcherGroup>,
    watches: HashMap<i64, StreamWatch>,
    next_id: i64,
    progress_wanted: bool,
    out: VecDeque<WatchResponse>,
    failed: Option<Status>,
    /// Time of the next progress notifications for watches with `progress_notify`.
    notify_at: Option<Instant>,
    _counted: GaugeGuard,
}

struct StreamWatch {
    watcher: Watcher,
    progress_notify: bool,
    fragment: bool,
    /// True if no event was sent since the last progress notification.
    silent: bool,
}

enum Wakeup {
    Request(Option<Result<pb::WatchRequest, Status>>),
    Ready,
    Notify,
    LeaderLost,
}

impl Session {
    async fn next(&mut self) -> Option<Result<WatchResponse, Status>> {
        loop {
            if let Some(response) = self.out.pop_front() {
                return Some(Ok(response));
            }
            if let Some(failed) = self.failed.take() {
                self.ended = true;
                self.watches.clear();
                return Some(Err(failed));
            }
            if self.ended {
                return None;
            }
            if let Some(id) = self.group.pop_ready() {
                self.advance(id).await;
                // Steps and requests take turns: a watch whose client is slower than the writes never reaches the end.
                if !self.requests_ended
                    && let Some(request) = self.requests.next().now_or_never()
                {
                    self.receive(request);
                }
                continue;
            }
            if self.progress_wanted
                && let Some(revision) = Watcher::synced(self.store.replica().state().hub(), self.watchers())
            {
                self.progress_wanted = false;
                self.out.push_back(self.head(NO_WATCH, revision).into());
                continue;
            }
            match self.wait().await {
                Wakeup::Ready => {}
                Wakeup::Request(request) => self.receive(request),
                Wakeup::Notify => self.notify(),
                Wakeup::LeaderLost => self.failed = Some(status(Error::NO_LEADER)),
            }
        }
    }

    async fn wait(&mut self) -> Wakeup {
        let lost = self.require_leader.then(|| self.store.replica().leadership().leader_lost());
        let leader_lost = OptionFuture::from(lost);
        let notify_at = self.notify_at.unwrap_or_else(Instant::now);
        tokio::select! {
            biased;
            request = self.requests.next(), if !self.requests_ended => Wakeup::Request(request),
            () = self.group.changed() => Wakeup::Ready,
            () = sleep_until(notify_at), if self.notify_at.is_some() => Wakeup::Notify,
            Some(()) = leader_lost => Wakeup::LeaderLost,
        }
    }

    fn receive(&mut self, request: Option<Result<pb::WatchRequest, Status>>) {
        match request {
            Some(Ok(request)) => self.request(request),
            Some(Err(failed)) => self.failed = Some(too_large(failed)),
            None => self.requests_ended = true,
        }
    }

    fn request(&mut self, request: pb::WatchRequest) {
        match request.request_union {
            Some(RequestUnion::CreateRequest(create)) => self.create(&create),
            Some(RequestUnion::CancelRequest(cancel)) => self.cancel(cancel.watch_id),
            // etcd sends no response if the stream has no watches.
            Some(RequestUnion::ProgressRequest(_)) => self.progress_wanted = !self.watches.is_empty(),
            None => {}
        }
    }

    fn create(&mut self, create: &pb::WatchCreateRequest) {
        let reject = |session: &mut Self, reason: &str| {
            let head = session.head_now(NO_WATCH);
            let rejected = pb::WatchResponse { created: true, canceled: true, cancel_reason: reason.into(), ..head };
            session.out.push_back(rejected.into());
        };
        if self.watches.len() >= WATCHES_MAX {
            return reject(self, "etcdserver: too many watches on one stream");
        }
        if create.watch_id != 0 && self.watches.contains_key(&create.watch_id) {
            return reject(self, "mvcc: duplicate watch ID provided on the WatchStream");
        }
        // In the past of any compaction; etcd creates no watch for it either.
        if create.start_revision < 0 {
            return reject(self, &Error::COMPACTED.message);
        }
        if let Some(reason) = range_error(create) {
            return reject(self, reason);
        }
        let id = match create.watch_id {
            0 => {
                while self.watches.contains_key(&self.next_id) {
                    self.next_id += 1;
                }
                self.next_id += 1;
                self.next_id - 1
            }
            chosen => chosen,
        };
        let state = self.store.replica().state();
        let (watcher, now) = Watcher::open(state, create, id, &self.group);
        self.out.push_back(pb::WatchResponse { created: true, ..self.head(id, now) }.into());
        if let Some(compacted) = watcher.compacted_at_start() {
            return self.cancel_compacted(id, compacted);
        }
        if create.progress_notify && self.notify_at.is_none() {
            self.notify_at = Some(Instant::now() + state.watch_progress_notify_interval());
        }
        let watch =
            StreamWatch { watcher, progress_notify: create.progress_notify, fragment: create.fragment, silent: true };
        self.watches.insert(id, watch);
        self.group.push_ready(id);
    }

    /// Cancels a watch. As in etcd, there is no response for an unknown id.
    fn cancel(&mut self, id: i64) {
        if self.watches.remove(&id).is_some() {
            self.progress_wanted &= !self.watches.is_empty();
            let head = self.head_now(id);
            self.out.push_back(pb::WatchResponse { canceled: true, ..head }.into());
        }
    }

    /// Reads the next part of the history for one watch.
    async fn advance(&mut self, id: i64) {
        let Some(watch) = self.watches.get_mut(&id) else { return };
        match watch.watcher.step().await {
            Ok(Step::AtEnd) => {}
            Ok(Step::Compacted(compacted)) => {
                self.watches.remove(&id);
                self.progress_wanted &= !self.watches.is_empty();
                self.cancel_compacted(id, compacted);
            }
            Ok(Step::Selected(selected)) => {
                if !selected.is_empty() {
                    watch.silent = false;
                }
                if !watch.watcher.is_at_end() {
                    self.group.push_ready(id);
                }
                if let Err(error) = self.respond(id, selected) {
                    self.fail(&error);
                }
            }
            Err(error) => self.fail(&error),
        }
    }

    /// Queues responses with whole revisions each; a revision is cut only for a watch that allows it.
    fn respond(&mut self, id: i64, selected: Vec<Selected>) -> io::Result<()> {
        let Some(watch) = self.watches.get(&id) else { return Ok(()) };
        let state = self.store.replica().state();
        let head = self.head(id, state.revision());
        // etcd too cuts at its limit for a message.
        let fragment_bytes_max = self.store.request_bytes_max() + OVERHEAD_BYTES;
        let (mut events, mut bytes): (Vec<Bytes>, usize) = (Vec::new(), 0);
        let mut responses = Vec::new();
        let mut flush = |events: &mut Vec<Bytes>, fragment: bool| {
            let head = pb::WatchResponse { fragment, ..head.clone() };
            responses.push(WatchResponse { head, events: std::mem::take(events) });
        };
        for Selected { changes, indexes } in selected {
            let encoded = match watch.watcher.with_previous() {
                true => changes.encoded_with_previous(&*state.generation())?,
                false => changes.encoded(),
            };
            let revision: Vec<Bytes> = match indexes {
                None => encoded.to_vec(),
                Some(indexes) => indexes.into_iter().map(|index| encoded[index].clone()).collect(),
            };
            let revision_bytes: usize = revision.iter().map(Bytes::len).sum();
            if !events.is_empty() && bytes + revision_bytes > fragment_bytes_max {
                flush(&mut events, false);
                bytes = 0;
            }
            if watch.fragment && revision_bytes > fragment_bytes_max {
                for event in revision {
                    if !events.is_empty() && bytes + event.len() > fragment_bytes_max {
                        flush(&mut events, true);
                        bytes = 0;
                    }
                    bytes += event.len();
                    events.push(event);
                }
            } else {
                bytes += revision_bytes;
                events.extend(revision);
            }
        }
        if !events.is_empty() {
            flush(&mut events, false);
        }
        self.out.extend(responses);
        Ok(())
    }

    /// Sends progress notifications to watches with `progress_notify` that had no events and have delivered everything.
    fn notify(&mut self) {
        let hub = self.store.replica().state().hub();
        let mut marks = Vec::new();
        for (id, watch) in self.watches.iter_mut().filter(|(_, watch)| watch.progress_notify) {
            if watch.silent
                && let Some(revision) = Watcher::synced(hub, [&watch.watcher])
            {
                marks.push((*id, revision));
            }
            watch.silent = true;
        }
        for (id, revision) in marks {
            self.out.push_back(self.head(id, revision).into());
        }
        let interval = self.store.replica().state().watch_progress_notify_interval();
        self.notify_at = Some(Instant::now() + interval);
    }

    /// As in etcd, the response has neither a reason nor the current revision, only the compacted one.
    fn cancel_compacted(&mut self, id: i64, compact_revision: i64) {
        let canceled = pb::WatchResponse { canceled: true, compact_revision, ..self.head(id, 0) };
        self.out.push_back(canceled.into());
    }

    fn fail(&mut self, error: &io::Error) {
        tracing::error!(%error, "failed to read the history of a watch");
        self.failed = Some(Status::internal(format!("etcdserver: {error}")));
    }

    fn watchers(&self) -> impl Iterator<Item = &Watcher> + Clone {
        self.watches.values().map(|watch| &watch.watcher)
    }

    fn head(&self, watch_id: i64, revision: i64) -> pb::WatchResponse {
        pb::WatchResponse { header: Some(self.store.header(revision)), watch_id, ..Default::default() }
    }

    fn head_now(&self, watch_id: i64) -> pb::WatchResponse {
        self.head(watch_id, self.store.replica().state().revision())
    }
}
