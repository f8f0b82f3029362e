//! Records events (core/v1) about objects. A repeated event raises the count of the existing one (client-go: `tools/record`,
//! and `tools/events` for events with an action).

mod correlate;

use crate::{Poster, metrics};
use correlate::{Correlator, Decision};
use daemon::{OnError, Supervisor, TaskKind};
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Event, EventSeries, EventSource, ObjectReference};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{MicroTime, ObjectMeta, Time};
use kube::api::{Patch, PatchParams};
use kube::{Api, Client, Resource};
use serde_json::json;
use std::convert::Infallible;
use std::sync::Arc;
use tokio::sync::mpsc;

const RECORDER: TaskKind = TaskKind { name: "event recorder", on_error: OnError::Log };
/// Events that wait to be posted. Further ones are dropped and counted (client-go: 1,000).
const QUEUE_EVENTS_MAX: usize = 1000;
/// Events that are posted at the same time. The next one waits until one of them is done. The scheduler has as many bindings in
/// flight, and posts an event for each.
const POSTS_IN_FLIGHT_MAX: usize = 64;
/// Longest message of an event with an action, in bytes; longer ones are truncated (client-go: 1,024).
const ACTION_MESSAGE_BYTES_MAX: usize = 1024;
/// Longer messages in conditions are truncated. One long value of a tenant can appear in the statuses of many objects, and
/// `--max-stored-bytes` does not stop controllers from writing statuses.
const CONDITION_MESSAGE_BYTES_MAX: usize = 4096;
/// Longest message of other events, in bytes. client-go has no limit here, but messages can quote errors with user input.
const MESSAGE_BYTES_MAX: usize = 16 * 1024;
/// File in which the kernel reports the host name.
const HOST_NAME: &str = "/proc/sys/kernel/hostname";

/// Type of an event.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Level {
    Normal,
    Warning,
}

/// Posts events in the background. It never blocks, and its errors do not reach the caller. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Recorder {
    component: &'static str,
    host: Option<Arc<str>>,
    queue: mpsc::Sender<Note>,
}

/// An event that waits to be posted.
#[derive(Clone, Debug, PartialEq)]
struct Note {
    component: &'static str,
    host: Option<Arc<str>>,
    level: Level,
    reason: String,
    message: String,
    object: ObjectReference,
    /// The action that was taken or tried; set for events in the newer form (client-go: `tools/events`).
    action: Option<&'static str>,
    /// True if it combines several similar events. It then names no reporter.
    is_combined: bool,
}

impl Recorder {
    /// Starts the task that posts events. `component` becomes their source.
    pub fn start(client: Client, component: &'static str, supervisor: &Supervisor) -> Self {
        Self::start_with(client.into(), component, supervisor)
    }

    /// Like [`Self::start`], for a component that posts many events.
    pub fn start_with(poster: Poster, component: &'static str, supervisor: &Supervisor) -> Self {
        let (queue, notes) = mpsc::channel(QUEUE_EVENTS_MAX);
        let token = supervisor.token().clone();
        supervisor.spawn(RECORDER, async move {
            tokio::select! {
                () = token.cancelled() => {}
                () = post_all(poster, notes) => {}
            }
            Ok::<(), Infallible>(())
        });
        Self { component, host: None, queue }
    }

    /// A recorder that drops its events.
    #[cfg(any(test, feature = "testing"))]
    pub fn disconnected(component: &'static str) -> Self {
        Self { component, host: None, queue: mpsc::channel(1).0 }
    }

    /// Adds a host to the source of the events, for agents that run on every node.
    #[must_use]
    pub fn on_host(self, host: &str) -> Self {
        Self { host: Some(host.into()), ..self }
    }

    /// Returns a recorder for another component that shares this one's queue.
    pub fn named(&self, component: &'static str) -> Self {
        Self { component, ..self.clone() }
    }

    /// Posts an event about an object.
    pub fn event<K>(&self, object: &K, level: Level, reason: &str, message: impl Into<String>)
    where
        K: Resource<DynamicType = ()>,
    {
        self.post(object, level, reason, None, message.into());
    }

    /// Posts an event in the newer form, with the action that was taken or tried and the instance that did so.
    pub fn action<K>(&self, object: &K, level: Level, reason: &str, action: &'static str, message: impl Into<String>)
    where
        K: Resource<DynamicType = ()>,
    {
        self.post(object, level, reason, Some(action), cut(message.into(), ACTION_MESSAGE_BYTES_MAX));
    }

    /// Posts an event about the object that `object` refers to.
    pub fn event_about(&self, object: ObjectReference, level: Level, reason: &str, message: impl Into<String>) {
        self.send(object, level, reason, None, message.into());
    }

    fn post<K>(&self, object: &K, level: Level, reason: &str, action: Option<&'static str>, message: String)
    where
        K: Resource<DynamicType = ()>,
    {
        let meta = object.meta();
        let object = ObjectReference {
            api_version: Some(K::api_version(&()).into_owned()),
            kind: Some(K::kind(&()).into_owned()),
            namespace: meta.namespace.clone().filter(|namespace| !namespace.is_empty()),
            name: meta.name.clone(),
            uid: meta.uid.clone(),
            resource_version: meta.resource_version.clone(),
            field_path: None,
        };
        self.send(object, level, reason, action, message);
    }

    fn send(&self, object: ObjectReference, level: Level, reason: &str, action: Option<&'static str>, message: String) {
        let note = Note {
            component: self.component,
            host: self.host.clone(),
            level,
            reason: reason.to_owned(),
            message: cut(message, MESSAGE_BYTES_MAX),
            object,
            action,
            is_combined: false,
        };
        if self.queue.try_send(note).is_err() {
            metrics::events_dropped().inc();
        }
    }
}

/// Truncates a message for a condition in a status.
pub fn condition_message(message: String) -> String {
    cut(message, CONDITION_MESSAGE_BYTES_MAX)
}

/// Truncates a long message and appends dots, as client-go does.
fn cut(mut message: String, bytes_max: usize) -> String {
    const DOTS: &str = " ...";
    if message.len() > bytes_max {
        message.truncate(message.floor_char_boundary(bytes_max - DOTS.len()));
        message.push_str(DOTS);
        message.shrink_to_fit();
    }
    message
}

async fn post_all(poster: Poster, notes: mpsc::Receiver<Note>) {
    let host = tokio::fs::read_to_string(HOST_NAME).await.unwrap_or_default();
    let mut correlator = Correlator::default();
    let begin = |mut note: Note| {
        let now = Timestamp::now();
        // Names are made as in client-go, from the object's name and the time in hexadecimal nanoseconds.
        let name = format!("{}.{:x}", note.object.name.as_deref().unwrap_or_default(), now.as_nanosecond());
        let decision = correlator.decide(&mut note, &name, now);
        let event = render(note, name, host.trim_end(), now);
        match decision {
            Decision::Create => Some((Order::Any, create(&poster, &event).left_future())),
            // The event whose count is raised must exist first.
            Decision::Repeat(name, count) => {
                Some((Order::AfterAll, Box::pin(repeat(&poster, event, name, count, now)).right_future()))
            }
            Decision::Drop => None,
        }
    };
    carry_out(notes, begin).await;
}

/// Condition for the start of a post.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Order {
    Any,
    /// All earlier posts are complete.
    AfterAll,
}

/// Starts a post for each note, several at a time, and completes it even if no further notes arrive.
async fn carry_out<T, P: Future<Output = ()>>(
    mut notes: mpsc::Receiver<T>,
    mut begin: impl FnMut(T) -> Option<(Order, P)>,
) {
    let mut posts = FuturesUnordered::new();
    loop {
        let note = tokio::select! {
            Some(()) = posts.next(), if !posts.is_empty() => continue,
            note = notes.recv() => note,
        };
        let Some(note) = note else { break };
        let Some((order, post)) = begin(note) else { continue };
        let in_flight_max = if order == Order::Any { POSTS_IN_FLIGHT_MAX - 1 } else { 0 };
        while posts.len() > in_flight_max {
            posts.next().await;
        }
        posts.push(post);
    }
    while posts.next().await.is_some() {}
}

fn create<'a>(poster: &'a Poster, event: &Event) -> impl Future<Output = ()> + use<'a> {
    let namespace = event.metadata.namespace.as_deref().unwrap_or_default();
    poster.post(["/api/v1/namespaces/", namespace, "/events"].concat(), event).map(|outcome| {
        if let Err(error) = outcome {
            tracing::debug!(%error, "failed to create an event");
        }
    })
}

/// Raises the count of the event with this name.
async fn repeat(poster: &Poster, mut event: Event, name: String, count: i32, now: Timestamp) {
    let namespace = event.metadata.namespace.as_deref().unwrap_or_default();
    let events: Api<Event> = Api::namespaced(poster.client().clone(), namespace);
    let patch = if event.event_time.is_some() {
        event.series = Some(EventSeries { count: Some(count), last_observed_time: Some(MicroTime(now)) });
        json!({ "series": event.series })
    } else {
        event.count = Some(count);
        json!({ "count": count, "lastTimestamp": Time(now), "message": event.message })
    };
    match events.patch(&name, &PatchParams::default(), &Patch::Merge(patch)).await {
        Ok(_) => {}
        // The event has expired, or was never stored. It keeps its name, which the next repetition patches.
        Err(kube::Error::Api(status)) if status.code == 404 => {
            event.metadata.name = Some(name);
            create(poster, &event).await;
        }
        Err(error) => tracing::debug!(%error, "failed to update the count of an event"),
    }
}

fn render(note: Note, name: String, host: &str, now: Timestamp) -> Event {
    // Events of cluster-scoped objects are in the namespace `default`.
    let namespace = note.object.namespace.clone().unwrap_or_else(|| "default".to_owned());
    let mut event = Event {
        metadata: ObjectMeta { name: Some(name), namespace: Some(namespace), ..ObjectMeta::default() },
        involved_object: note.object,
        reason: Some(note.reason),
        message: Some(note.message),
        type_: Some(match note.level {
            Level::Normal => "Normal".to_owned(),
            Level::Warning => "Warning".to_owned(),
        }),
        reporting_component: (!note.is_combined).then(|| note.component.to_owned()),
        ..Event::default()
    };
    if let Some(action) = note.action {
        event.action = Some(action.to_owned());
        event.event_time = Some(MicroTime(now));
        event.reporting_instance = Some([note.component, "-", host].concat());
    } else {
        let own_host = note.host.as_deref().map(str::to_owned);
        event.source = Some(EventSource { component: Some(note.component.to_owned()), host: own_host.clone() });
        event.reporting_instance = own_host.filter(|_| !note.is_combined);
        (event.first_timestamp, event.last_timestamp, event.count) = (Some(Time(now)), Some(Time(now)), Some(1));
    }
    event
}

#[cfg(test)]
mod tests {
    use super::*;

    fn note(action: Option<&'static str>) -> Note {
        Note {
            component: "deployment-controller",
            host: None,
            level: Level::Normal,
            reason: "ScalingReplicaSet".into(),
            message: "Scaled up replica set web-1 from 0 to 2".into(),
            object: ObjectReference { namespace: Some("a".into()), ..ObjectReference::default() },
            action,
            is_combined: false,
        }
    }

    #[test]
    fn an_event_names_its_object_and_its_source() {
        let event = render(note(None), "web.0".to_owned(), "host", Timestamp::UNIX_EPOCH);
        assert_eq!((event.metadata.namespace.as_deref(), &event.involved_object), (Some("a"), &note(None).object));
        assert_eq!(event.source.unwrap().component.as_deref(), Some("deployment-controller"));
        assert_eq!((event.type_.as_deref(), event.count), (Some("Normal"), Some(1)));
    }

    #[test]
    fn an_event_of_an_agent_names_its_host_unless_it_is_combined() {
        let mut note = Note { host: Some("n1".into()), ..note(None) };
        let reporter = |note: &Note| {
            let event = render(note.clone(), "web.0".to_owned(), "host", Timestamp::UNIX_EPOCH);
            (event.source.and_then(|source| source.host), event.reporting_instance)
        };
        let host = || Some("n1".to_owned());
        assert_eq!(reporter(&note), (host(), host()));
        note.is_combined = true;
        assert_eq!(reporter(&note), (host(), None));
    }

    #[tokio::test]
    async fn a_post_completes_without_further_notes() {
        let (queue, notes) = mpsc::channel(1);
        let (done, posted) = tokio::sync::oneshot::channel();
        queue.send(done).await.unwrap();
        let begin = |done: tokio::sync::oneshot::Sender<()>| {
            Some((Order::Any, async move {
                tokio::task::yield_now().await;
                done.send(()).unwrap();
            }))
        };
        let turns = async {
            for _ in 0..100 {
                tokio::task::yield_now().await;
            }
        };
        tokio::select! {
            biased;
            () = carry_out(notes, begin) => panic!("the queue is open"),
            outcome = posted => outcome.unwrap(),
            () = turns => panic!("nothing was posted"),
        }
    }

    #[tokio::test]
    async fn a_count_is_updated_after_earlier_posts_are_complete() {
        let (queue, notes) = mpsc::channel(2);
        queue.send((Order::Any, "create", 5)).await.unwrap();
        queue.send((Order::AfterAll, "count", 0)).await.unwrap();
        drop(queue);
        let log = parking_lot::Mutex::new(Vec::new());
        let begin = |(order, what, turns): (Order, &'static str, usize)| {
            let log = &log;
            Some((order, async move {
                for _ in 0..turns {
                    tokio::task::yield_now().await;
                }
                log.lock().push(what);
            }))
        };
        carry_out(notes, begin).await;
        assert_eq!(*log.lock(), ["create", "count"]);
    }

    #[tokio::test]
    async fn the_name_of_an_object_cannot_select_another_event() {
        let (server, name, now) = (crate::testing::Server::default(), "other?.0", Timestamp::UNIX_EPOCH);
        let event = render(note(None), name.to_owned(), "host", now);
        repeat(&Poster::from(server.client()), event, name.to_owned(), 2, now).await;
        assert_eq!(server.writes()[0], "PATCH /api/v1/namespaces/a/events/other%3F.0");
    }

    #[tokio::test]
    async fn a_missing_event_is_created_again_only_once() {
        let (server, now) = (crate::testing::Server::default(), Timestamp::UNIX_EPOCH);
        for count in [2, 3] {
            let event = render(note(None), format!("web.{count}"), "host", now);
            repeat(&Poster::from(server.client()), event, "web.1".to_owned(), count, now).await;
        }
        assert_eq!(server.writes().iter().filter(|write| write.starts_with("POST ")).count(), 1);
        assert_eq!(server.get("/api/v1/namespaces/a/events/web.1").unwrap()["count"], 3);
    }

    #[test]
    fn a_long_message_is_truncated() {
        assert_eq!(cut("x".repeat(1024), 1024), "x".repeat(1024));
        assert_eq!(cut("x".repeat(1025), 1024), format!("{} ...", "x".repeat(1020)));
        assert_eq!(cut("ä".repeat(1025), 1024), format!("{} ...", "ä".repeat(510)));
    }

    #[test]
    fn a_truncated_message_releases_its_memory() {
        assert!(cut("x".repeat(1 << 20), 1024).capacity() < 2048);
    }

    #[test]
    fn an_event_with_an_action_has_the_newer_form() {
        let event = render(note(Some("Binding")), "web.0".to_owned(), "host", Timestamp::UNIX_EPOCH);
        assert_eq!(event.action.as_deref(), Some("Binding"));
        assert_eq!(event.reporting_instance.as_deref(), Some("deployment-controller-host"));
        assert_eq!((event.source, event.count, event.first_timestamp), (None, None, None));
        assert!(event.event_time.is_some());
    }
}
