//! The record of one request, from its arrival to the end of its response.

use super::event::{ANNOTATION_BYTES_MAX, Event, Stage, UNAUTHENTICATED_BYTES_MAX, escaped_bytes};
use super::objects::{self, Collected, OBJECT_BYTES_MAX};
use super::policy::{Level, Settings};
use super::{Audit, Format, Mode, managed_fields};
use crate::auth::UserInfo;
use crate::filters::contain::Panicked;
use crate::filters::deadline;
use crate::http::usage::{Usage, unless_closed};
use crate::http::{Body, respond};
use crate::registry::memory::Reserved;
use ::http::{HeaderMap, Response, StatusCode};
use api_machinery::codec;
use api_machinery::message::cut;
use api_machinery::status::{SUCCESS, Status, reason};
use bytes::Bytes;
use jiff::Timestamp;
use parking_lot::Mutex;
use serde_json::Value;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};
use tokio_util::task::task_tracker::TaskTrackerToken;

/// Longest response body in the event of a write; YAML can exceed it. Shorter bodies stay in memory until their event is written, even if
/// their connection is closed. The seats of Priority and Fairness limit their number.
const WRITE_RESPONSE_BYTES_MAX: usize = 2 * 1024 * 1024;
/// Annotation of events whose object is missing because it was too large or could not be decoded.
const TRUNCATED: &str = "audit.k8s.io/truncated";
/// Annotations from all calls of one webhook for one request. Further ones are dropped.
const WEBHOOK_ANNOTATIONS_MAX: usize = 256;
/// Length of their values. Further values are cut at [`SHORT_ANNOTATION_BYTES`], so that long ones cannot hide short ones.
const WEBHOOK_ANNOTATIONS_BYTES_MAX: usize = 2 * ANNOTATION_BYTES_MAX;
const SHORT_ANNOTATION_BYTES: usize = 256;

/// The event of a request. If nothing else has finished it, the last event is written when the record is dropped: at the end of
/// a stream, or when a client has disconnected.
pub(crate) struct Record {
    audit: Arc<Audit>,
    settings: Settings,
    event: Arc<Mutex<Event>>,
    /// The memory of the object in the request, until the connection counts it.
    memory: Mutex<Option<Reserved>>,
    /// The stage of the last event. `None` when that event is in the queue of the log.
    last: Mutex<Option<Stage>>,
    /// The end of a copied response. Its event can be written much later.
    ended: OnceLock<Timestamp>,
    /// True if the task of a write records the response.
    is_left_to_task: AtomicBool,
    /// True if the request has waited for the log and may run. From then on its last event must not be lost.
    is_admitted: AtomicBool,
    /// True for the renewal of a Lease, which waits only for an event whose loss would fail it.
    is_renewal: bool,
    /// Makes [`Audit::close`] wait for the last event.
    _unfinished: TaskTrackerToken,
}

impl Record {
    pub(super) fn new(audit: Arc<Audit>, settings: Settings, event: Event, is_renewal: bool) -> Self {
        let last = Mutex::new(Some(Stage::ResponseComplete));
        let (event, memory) = (Arc::new(Mutex::new(event)), Mutex::new(None));
        let (is_left_to_task, is_admitted) = (AtomicBool::new(false), AtomicBool::new(false));
        let (ended, _unfinished) = (OnceLock::new(), audit.records.token());
        Self { audit, settings, event, memory, last, ended, is_left_to_task, is_admitted, is_renewal, _unfinished }
    }

    /// Writes the event of the stage RequestReceived.
    ///
    /// # Errors
    /// kube-apiserver's response if the event could not be written and the log must be complete.
    #[expect(clippy::result_large_err, reason = "the caller returns this response at once")]
    pub(crate) async fn received(&self) -> Result<(), Response<Body>> {
        if self.write(Stage::RequestReceived, || {}).await {
            if !self.is_renewal {
                self.audit.log.admit().await;
                self.is_admitted.store(true, Relaxed);
            }
            return Ok(());
        }
        crate::metrics::audit_rejected();
        let text = "Internal Server Error: failed to store audit event\n";
        Err(respond::text(StatusCode::INTERNAL_SERVER_ERROR, text))
    }

    /// Writes the only event of a request that could not be authenticated.
    pub(crate) async fn unauthenticated(&self, status: &Status) {
        self.event.lock().status = Some(status.clone());
        if self.settings.level == Level::RequestResponse {
            self.response_json(status.to_json());
        }
        self.finish(Stage::ResponseStarted).await;
    }

    pub(crate) fn impersonated(&self, user: &Arc<UserInfo>, mode: Option<&'static str>) {
        let mut event = self.event.lock();
        event.impersonated = Some(Arc::clone(user));
        event.impersonation_mode = mode;
    }

    /// Adds an annotation, unless it has a value already.
    pub(crate) fn annotate(&self, key: impl Into<std::borrow::Cow<'static, str>>, value: impl Into<String>) {
        let mut value: String = value.into();
        cut(&mut value, ANNOTATION_BYTES_MAX);
        self.event.lock().annotations.entry(key.into()).or_insert(value);
    }

    /// As [`Self::annotate`], but replaces an earlier value.
    pub(crate) fn set_annotation(&self, key: &'static str, value: &str) {
        self.event.lock().annotations.remove(key);
        self.annotate(key, value);
    }

    /// As [`Self::annotate`], for a key that a webhook has chosen. All keys of that webhook begin with `prefix`.
    pub(crate) fn annotate_for_webhook(&self, prefix: &str, key: String, mut value: String) {
        let (count, bytes) = {
            let event = self.event.lock();
            let own = event.annotations.iter().filter(|(key, _)| key.starts_with(prefix));
            own.fold((0, 0), |(count, bytes), (_, value)| (count + 1, bytes + value.len()))
        };
        if count < WEBHOOK_ANNOTATIONS_MAX {
            cut(&mut value, WEBHOOK_ANNOTATIONS_BYTES_MAX.saturating_sub(bytes).max(SHORT_ANNOTATION_BYTES));
            self.annotate(key, value);
        }
    }

    /// True if the event may reveal the content of the request.
    pub(crate) fn has_objects(&self) -> bool {
        self.settings.level >= Level::Request
    }

    /// Records the object in the request. `complete` returns it with its defaults; it is called only if the event has the object.
    ///
    /// # Errors
    /// 413 or 429 if the event cannot keep the object. The request must end, or its content would be missing from the log.
    pub(crate) fn request_object(&self, object: &Value, complete: impl FnOnce() -> Value) -> Result<(), Status> {
        self.event.lock().describe(object);
        self.request_options(complete)
    }

    /// As [`Self::request_object`], for a body that does not name the target of the request, such as DeleteOptions.
    pub(crate) fn request_options(&self, complete: impl FnOnce() -> Value) -> Result<(), Status> {
        if !self.has_objects() {
            return Ok(());
        }
        self.request_json(self.cleaned(codec::encode_with_splice_point(&complete()).0))
    }

    /// As [`Self::request_object`], for a patch. As in kube-apiserver, it keeps its managedFields, because it can change them.
    pub(crate) fn patch(&self, json: impl FnOnce() -> Bytes) -> Result<(), Status> {
        if self.has_objects() { self.request_json(json()) } else { Ok(()) }
    }

    /// Length of the request's object in the event.
    pub(crate) fn request_bytes(&self) -> usize {
        self.event.lock().request_object.as_ref().map_or(0, Bytes::len)
    }

    fn request_json(&self, json: Bytes) -> Result<(), Status> {
        let bytes = escaped_bytes(&json);
        if bytes > OBJECT_BYTES_MAX {
            return Err(Status::request_entity_too_large("the object is too large for the audit log"));
        }
        let mut event = self.event.lock();
        let memory = self.audit.requests.reserve(event.user.owner(), bytes)?;
        *self.memory.lock() = Some(memory);
        event.request_object = Some(json);
        Ok(())
    }

    fn response_json(&self, json: Bytes) {
        let is_too_long = json.len() > UNAUTHENTICATED_BYTES_MAX && self.event.lock().is_unauthenticated;
        let held = if is_too_long { None } else { self.audit.budget.hold(self.cleaned(json)) };
        if held.is_none() {
            self.annotate(TRUNCATED, "true");
        }
        self.event.lock().response_object = held;
    }

    /// Records a response that was collected while it was sent.
    fn response_copy(&self, headers: &HeaderMap, content: Collected) {
        let body = content.into_bytes();
        // The copy is incomplete if the client has disconnected.
        if objects::is_invalid_json(headers, &body, self.is_for_resource()) {
            return self.annotate(TRUNCATED, "true");
        }
        self.response_body(headers, &body);
    }

    fn response_body(&self, headers: &HeaderMap, body: &Bytes) {
        match objects::to_json(headers, body, self.is_for_resource()) {
            Some(json) => self.response_json(json),
            None if objects::needs_decoding(headers) => self.annotate(TRUNCATED, "true"),
            None => {}
        }
    }

    fn is_for_resource(&self) -> bool {
        self.event.lock().has_target()
    }

    fn cleaned(&self, json: Bytes) -> Bytes {
        if self.settings.omits_managed_fields { managed_fields::without(json) } else { json }
    }

    /// Makes [`Self::respond`] do nothing, because the task of a write calls [`Self::complete_write`]. The task has the result of the
    /// write even if the client has disconnected or got a timeout.
    pub(crate) fn leave_to_task(&self) {
        self.is_left_to_task.store(true, Relaxed);
    }

    /// Records the response, unless a task does that.
    pub(crate) async fn respond(self: Arc<Self>, is_long_running: bool, response: Response<Body>) -> Response<Body> {
        if self.is_left_to_task.load(Relaxed) { response } else { self.complete(is_long_running, response).await }
    }

    /// Records the response of a write, which counts as memory of the connection until the event is written. Waits for `turn`
    /// before the event is encoded.
    pub(crate) async fn complete_write(
        self: Arc<Self>,
        response: Response<Body>,
        connection: Option<&Arc<Usage>>,
        turn: impl Future<Output = ()>,
    ) -> Response<Body> {
        let bytes = response.body().whole().map_or(0, |body| body.len());
        let _held = connection.map(|usage| usage.hold_until_dropped(bytes));
        if bytes <= WRITE_RESPONSE_BYTES_MAX {
            turn.await;
            return self.complete(false, response).await;
        }
        if self.settings.level == Level::RequestResponse {
            self.annotate(TRUNCATED, "true");
        }
        let empty = respond::text(response.status(), "");
        let mut writing = pin!(async {
            turn.await;
            self.complete(false, empty).await
        });
        if unless_closed(connection.map(Arc::as_ref), &mut writing).await.is_some() {
            return response;
        }
        drop(response);
        writing.await;
        // The connection is being closed. If the client still gets this 504, it treats the outcome as unknown.
        deadline::exceeded()
    }

    /// Records the response, and writes the events that are due before it is sent.
    async fn complete(self: Arc<Self>, is_long_running: bool, response: Response<Body>) -> Response<Body> {
        if let Some(Panicked(message)) = response.extensions().get() {
            let status = Status::failure(500, reason::INTERNAL_ERROR, format!("APIServer panic'd: {message}"));
            self.event.lock().status = Some(status);
            self.finish(Stage::Panic).await;
            return response;
        }
        let code = response.status().as_u16();
        let whole = response.body().whole();
        let status = whole.as_ref().and_then(|body| objects::status(response.headers(), body));
        let is_of_extension = response.extensions().get::<ExtensionResponse>().is_some();
        // Streams have no object, but errors instead of a stream do.
        let wants_object =
            self.settings.level == Level::RequestResponse && (!is_long_running || status.is_some()) && !is_of_extension;
        let mut status = status.unwrap_or_else(|| Status { status: String::new(), ..Status::failure(code, "", "") });
        status.code = code;
        self.event.lock().set_status(status);
        if wants_object && let Some(body) = &whole {
            self.response_body(response.headers(), body);
        }
        if is_long_running {
            self.write(Stage::ResponseStarted, || {}).await;
        }
        // The response of an extension has no minimum rate, so a client could withhold its event by not reading it.
        let is_session = is_long_running || response.status() == StatusCode::SWITCHING_PROTOCOLS;
        if whole.is_some() || (is_of_extension && !is_session) {
            self.finish(Stage::ResponseComplete).await;
            return response;
        }
        // The client decides how long this response takes, so the object in the request now counts as memory of its connection.
        *self.memory.lock() = None;
        let copy = wants_object.then(|| (response.headers().clone(), Collected::new(&self.audit.copies)));
        response.map(|body| body.audited(Ending { record: self, copy }))
    }

    /// Writes the last event before the response is sent. If the client disconnects before the event is in the queue, the event
    /// is written when the record is dropped.
    async fn finish(&self, stage: Stage) {
        *self.last.lock() = Some(stage);
        self.write(stage, || *self.last.lock() = None).await;
        // Another attempt would fail, too.
        *self.last.lock() = None;
    }

    /// `on_queued` is called when the event is written even if this future is dropped.
    async fn write(&self, stage: Stage, on_queued: impl FnOnce() + Send) -> bool {
        if self.settings.omits(stage) {
            return true;
        }
        let now = Timestamp::now();
        let encode = move || line(&self.event.lock(), self.audit.log.format(), stage, now);
        let is_required = stage == Stage::RequestReceived && self.audit.log.mode() == Mode::BlockingStrict;
        if self.is_renewal && !is_required {
            self.audit.log.write_later(encode());
            return true;
        }
        self.audit.log.write(encode, on_queued).await
    }
}

fn line(event: &Event, format: Format, stage: Stage, now: Timestamp) -> Vec<u8> {
    match format {
        Format::Json => event.to_json(stage, now),
        Format::Legacy => event.to_text(stage),
    }
}

impl Drop for Record {
    fn drop(&mut self) {
        let Some(last) = self.last.get_mut().take().filter(|last| !self.settings.omits(*last)) else { return };
        self.event.lock().status.get_or_insert_with(|| {
            let mut status = Status::failure(200, "", "Connection closed early");
            status.status = SUCCESS.to_owned();
            status
        });
        let log = &self.audit.log;
        let (event, format, ended) = (Arc::clone(&self.event), log.format(), *self.ended.get_or_init(Timestamp::now));
        let encode = move || line(&event.lock(), format, last, ended);
        if self.is_admitted.load(Relaxed) { log.write_last(encode) } else { log.write_later(encode()) }
    }
}

impl std::fmt::Debug for Record {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Record")
    }
}

/// Marks the response of an extension API server. Its body is not recorded at any level.
#[derive(Clone)]
pub(crate) struct ExtensionResponse;

/// Keeps the record of a response that is produced while it is sent.
pub(crate) struct Ending {
    record: Arc<Record>,
    /// The headers and the content of the response, if they are part of the event.
    copy: Option<(HeaderMap, Collected)>,
}

impl Ending {
    /// True if the event includes the response, so that [`Self::sent`] must get all frames.
    pub(crate) fn copies_response(&self) -> bool {
        self.copy.is_some()
    }

    /// Memory of the event that the client can choose, without the copy of the response, which has a budget of its own.
    pub(crate) fn memory_bytes(&self) -> usize {
        self.record.event.lock().request_bytes()
    }

    /// Collects a part of the response. The event has no object if there is no memory for it.
    pub(crate) fn sent(&mut self, frame: &[u8]) {
        if let Some((_, content)) = &mut self.copy
            && !content.append(frame)
        {
            self.copy = None;
            self.record.annotate(TRUNCATED, "true");
        }
    }
}

impl Drop for Ending {
    fn drop(&mut self) {
        let Some((headers, mut content)) = self.copy.take() else { return };
        self.record.ended.get_or_init(Timestamp::now);
        if !content.is_slow_to_convert() {
            return self.record.response_copy(&headers, content);
        }
        // The event no longer counts as memory of its connection while it waits.
        if !content.reserve_extra(self.memory_bytes()) {
            return self.record.annotate(TRUNCATED, "true");
        }
        let (record, audit) = (Arc::clone(&self.record), Arc::clone(&self.record.audit));
        let user = Arc::clone(&record.event.lock().user);
        self.record.audit.log.spawn(async move {
            let _turn = tokio::select! {
                turn = audit.conversions.acquire_for(user.owner()) => turn,
                () = audit.out_of_time() => return record.annotate(TRUNCATED, "true"),
            };
            // Dropping the record writes the event, also after a panic.
            let _ = tokio::task::spawn_blocking(move || record.response_copy(&headers, content)).await;
        });
    }
}
