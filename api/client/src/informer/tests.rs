//! Tests of informers against a server that responds to each watch with prepared events.

use super::*;
use bytes::Bytes;
use futures::stream::{self, BoxStream, StreamExt};
use http::{Request, Response};
use http_body::Frame;
use http_body_util::StreamBody;
use k8s_openapi::api::core::v1::ConfigMap;
use kube::Client;
use kube::client::Body;
use serde_json::{Value, json};
use std::collections::VecDeque;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use tower::service_fn;

type Events = BoxStream<'static, Value>;

/// Responds to each watch with the next events, and leaves further watches open without events.
#[derive(Clone, Default)]
struct Server {
    watches: Arc<Mutex<VecDeque<Events>>>,
    /// The queries of all watches.
    queries: Arc<Mutex<Vec<String>>>,
}

impl Server {
    fn new(watches: impl IntoIterator<Item = Vec<Value>>) -> Self {
        let watches = watches.into_iter().map(|events| stream::iter(events).boxed()).collect();
        Self { watches: Arc::new(Mutex::new(watches)), ..Self::default() }
    }

    fn client(&self) -> Client {
        let server = self.clone();
        let service = service_fn(move |request: Request<Body>| {
            server.queries.lock().push(request.uri().query().unwrap_or_default().to_owned());
            let events = server.watches.lock().pop_front().unwrap_or_else(|| stream::pending().boxed());
            let frames = events.map(|event| Ok::<_, Infallible>(Frame::data(Bytes::from(format!("{event}\n")))));
            async move { Ok::<_, Infallible>(Response::new(StreamBody::new(frames))) }
        });
        Client::new(service, "default")
    }

    /// For each watch, its resourceVersion and true if it began with all objects.
    fn starts(&self) -> Vec<(String, bool)> {
        let start = |query: &String| {
            let value = |key: &str| query.split('&').find_map(|pair| pair.strip_prefix(key)).map(str::to_owned);
            (value("resourceVersion=").unwrap_or_default(), value("sendInitialEvents=").as_deref() == Some("true"))
        };
        self.queries.lock().iter().map(start).collect()
    }
}

fn event(type_: &str, name: &str, uid: &str, version: u64) -> Value {
    let meta = json!({"namespace": "a", "name": name, "uid": uid, "resourceVersion": version.to_string()});
    json!({"type": type_, "object": {"apiVersion": "v1", "kind": "ConfigMap", "metadata": meta}})
}

/// The bookmark after the initial events.
fn end_of_list(version: u64) -> Value {
    let meta = json!({"resourceVersion": version.to_string(), "annotations": {"k8s.io/initial-events-end": "true"}});
    json!({"type": "BOOKMARK", "object": {"apiVersion": "v1", "kind": "ConfigMap", "metadata": meta}})
}

fn gone() -> Value {
    let status = json!({"kind": "Status", "apiVersion": "v1", "status": "Failure", "code": 410, "reason": "Expired", "message": "too old"});
    json!({"type": "ERROR", "object": status})
}

/// Logs all changes as `NAME UID CHANGE`.
fn log(informer: &Informer<ConfigMap>) -> Arc<Mutex<Vec<String>>> {
    let seen = Arc::new(Mutex::new(Vec::new()));
    let log = Arc::clone(&seen);
    informer.on_change(move |delta| {
        let meta = &delta.object().metadata;
        let change = match delta {
            Delta::Applied { old: None, .. } => "added",
            Delta::Applied { old: Some(_), .. } => "changed",
            Delta::Deleted(_) => "deleted",
        };
        log.lock().push(format!("{} {} {change}", meta.name.as_ref().unwrap(), meta.uid.as_ref().unwrap()));
    });
    seen
}

/// Waits until the informer has seen this version.
async fn seen(informer: &Informer<ConfigMap>, version: u64) {
    let seen = informer.shared.seen.subscribe().wait_for(|seen| *seen >= Some(version)).await.map(drop);
    seen.unwrap();
}

// proves: CT-37
#[test]
fn a_new_handler_is_called_for_objects_that_are_already_known() {
    let informer = Informer::<ConfigMap>::detached();
    let object = |version| serde_json::from_value(event("ADDED", "x", "u", version)["object"].clone()).unwrap();
    informer.apply(object(1));
    let log = log(&informer);
    informer.apply(object(2));
    informer.delete(&Key::new("a", "x"));
    assert_eq!(*log.lock(), ["x u added", "x u changed", "x u deleted"]);
}

#[tokio::test(start_paused = true)]
async fn an_interrupted_watch_continues_after_the_last_event() {
    let first = vec![event("ADDED", "x", "u", 3), end_of_list(5), event("MODIFIED", "x", "u", 6)];
    let server = Server::new([first, vec![event("DELETED", "x", "u", 9)]]);
    let term = Supervisor::new();
    let informer = Informer::start(Api::all(server.client()), WatchParams::default(), &term);
    let log = log(&informer);
    assert!(!informer.is_synced());
    seen(&informer, 9).await;
    tokio::time::sleep(Duration::from_secs(60)).await;
    assert_eq!(*log.lock(), ["x u added", "x u changed", "x u deleted"]);
    let expected = [("", true), ("6", false), ("9", false)].map(|(version, is_list)| (version.to_owned(), is_list));
    assert_eq!(server.starts(), expected);
    term.shut_down();
}

#[tokio::test(start_paused = true)]
async fn watches_that_end_regularly_after_some_seconds_are_resumed_at_once() {
    let server = Server::new([vec![end_of_list(1)]]);
    for version in 2..=11 {
        let late = stream::once(async move {
            tokio::time::sleep(Duration::from_secs(5)).await;
            event("ADDED", "x", "u", version)
        });
        server.watches.lock().push_back(late.boxed());
    }
    let term = Supervisor::new();
    let informer = Informer::start(Api::all(server.client()), WatchParams::default(), &term);
    assert!(tokio::time::timeout(Duration::from_secs(60), seen(&informer, 11)).await.is_ok());
    term.shut_down();
}

#[tokio::test(start_paused = true)]
async fn changes_that_the_watch_missed_are_reported_after_a_new_list() {
    let first = vec![event("ADDED", "x", "u1", 1), event("ADDED", "y", "u2", 2), end_of_list(5)];
    let second = vec![event("ADDED", "x", "u3", 8), end_of_list(9)];
    let server = Server::new([first, vec![gone()], second]);
    let term = Supervisor::new();
    let informer = Informer::start(Api::all(server.client()), WatchParams::default(), &term);
    let log = log(&informer);
    informer.synced().await;
    seen(&informer, 9).await;
    assert_eq!(*log.lock(), ["x u1 added", "y u2 added", "x u1 deleted", "x u3 added", "y u2 deleted"]);
    assert_eq!(server.starts()[2], (String::new(), true));
    term.shut_down();
}

/// The repair of a damaged database changes objects without a new resourceVersion.
#[tokio::test(start_paused = true)]
async fn a_new_list_replaces_an_object_with_the_same_version_and_other_content() {
    let (mut wrong, intact) = (event("ADDED", "x", "u1", 1), event("ADDED", "y", "u2", 2));
    wrong["object"]["metadata"]["labels"] = json!({"damaged": "yes"});
    let second = vec![event("ADDED", "x", "u1", 1), intact.clone(), end_of_list(9)];
    let server = Server::new([vec![wrong, intact, end_of_list(5)], vec![gone()], second]);
    assert_eq!(changes_until(&server, 9).await, ["x u1 added", "y u2 added", "x u1 changed"]);
}

#[tokio::test(start_paused = true)]
async fn a_list_that_is_interrupted_begins_again_and_deletes_nothing() {
    let server = Server::new([
        vec![event("ADDED", "x", "u", 1), event("ADDED", "y", "u", 2), end_of_list(5)],
        vec![gone()],
        vec![event("ADDED", "x", "u", 1)],
        vec![event("ADDED", "x", "u", 1), event("ADDED", "y", "u", 2), end_of_list(9)],
    ]);
    let term = Supervisor::new();
    let informer = Informer::start(Api::all(server.client()), WatchParams::default(), &term);
    let log = log(&informer);
    seen(&informer, 9).await;
    assert_eq!(*log.lock(), ["x u added", "y u added"]);
    term.shut_down();
}

#[tokio::test(start_paused = true)]
async fn a_further_list_changes_the_index_in_one_step() {
    let listed = [event("ADDED", "changed", "u", 7), event("ADDED", "new", "u", 8)];
    let server = Server::new([
        vec![event("ADDED", "changed", "u", 1), event("ADDED", "deleted", "u", 2), end_of_list(5)],
        vec![gone()],
        vec![event("ADDED", "changed", "u", 6), event("ADDED", "only-in-the-interrupted-list", "u", 6)],
        listed.into_iter().chain([end_of_list(9)]).collect(),
    ]);
    let term = Supervisor::new();
    let informer = Informer::<ConfigMap>::start(Api::all(server.client()), WatchParams::default(), &term);
    informer.synced().await;
    let (own, states) = (Arc::clone(&informer), Arc::new(Mutex::new(Vec::new())));
    let (log, recorded) = (log(&informer), Arc::clone(&states));
    informer.on_change(move |_| {
        recorded.lock().push(own.index().list().iter().filter_map(|one| version(one.as_ref())).collect::<Vec<_>>());
    });
    seen(&informer, 9).await;
    assert_eq!(log.lock()[2..], ["new u added", "changed u changed", "deleted u deleted"]);
    assert_eq!(states.lock()[2..], [[7, 8]; 3]);
    term.shut_down();
}

#[tokio::test(start_paused = true)]
async fn an_informer_is_listing_while_it_reports_the_changes_of_a_list() {
    let server = Server::new([
        vec![event("ADDED", "old", "u", 1), end_of_list(5), event("MODIFIED", "old", "u", 6)],
        vec![gone()],
        vec![event("ADDED", "new", "u", 7), end_of_list(9)],
    ]);
    let term = Supervisor::new();
    let informer = Informer::start(Api::all(server.client()), WatchParams::default(), &term);
    let (own, states) = (Arc::clone(&informer), Arc::new(Mutex::new(Vec::new())));
    let (log, recorded) = (log(&informer), Arc::clone(&states));
    informer.on_change(move |_| recorded.lock().push(own.is_listing()));
    seen(&informer, 9).await;
    assert_eq!(*states.lock(), [false, false, true, true], "{:?}", log.lock());
    assert!(!informer.is_listing());
    term.shut_down();
}

#[tokio::test(start_paused = true)]
async fn an_informer_is_not_current_between_the_expiry_of_its_watch_and_the_next_list() {
    let server = Server::new([vec![end_of_list(5)], vec![gone()], vec![end_of_list(9)]]);
    let term = Supervisor::new();
    let informer = Informer::<ConfigMap>::start(Api::all(server.client()), WatchParams::default(), &term);
    informer.synced().await;
    assert!(informer.is_current());
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert_eq!((server.starts().len(), informer.is_synced(), informer.is_current()), (2, true, false));
    seen(&informer, 9).await;
    assert!(informer.is_current());
    term.shut_down();
}

#[tokio::test(start_paused = true)]
async fn terms_share_one_watch_and_its_objects_until_the_last_one_ends() {
    let server = Server::new([vec![event("ADDED", "x", "u", 1), end_of_list(5)]]);
    let factory = InformerFactory::new(server.client());
    let terms = [Supervisor::new(), Supervisor::new()];
    let informers = terms.each_ref().map(|term| factory.informer::<ConfigMap>(term));
    let logs = informers.each_ref().map(|informer| log(informer));
    // A handler that owns its informer must not keep it in memory.
    let own = Arc::clone(&informers[0]);
    informers[0].on_change(move |_| assert_eq!(own.index().len(), 1));
    seen(&informers[1], 5).await;
    let object = Arc::downgrade(&informers[0].index().list()[0]);
    assert_eq!(server.starts().len(), 1);

    // The watch was run by the first term. The second one continues it.
    server.watches.lock().push_back(stream::iter([event("MODIFIED", "x", "u", 7)]).chain(stream::pending()).boxed());
    terms[0].shut_down();
    assert_eq!(terms[0].wait(Duration::from_secs(1)).await, [""; 0]);
    seen(&informers[1], 7).await;
    assert_eq!(*logs[0].lock(), ["x u added"]);
    assert_eq!(*logs[1].lock(), ["x u added", "x u changed"]);
    assert_eq!(server.starts()[1..], [("5".to_owned(), false)]);

    terms[1].shut_down();
    assert_eq!(terms[1].wait(Duration::from_secs(1)).await, [""; 0]);
    drop(informers);
    assert!(object.upgrade().is_none());
    let next = Supervisor::new();
    assert!(!factory.informer::<ConfigMap>(&next).is_synced(), "a later term lists the objects again");
    next.shut_down();
}

#[tokio::test(start_paused = true)]
async fn a_term_that_joins_a_lagging_watch_is_synced_only_after_a_new_list() {
    let server = Server::new([
        vec![event("ADDED", "x", "u", 1), end_of_list(5)],
        vec![event("ADDED", "x", "u", 1), event("ADDED", "y", "v", 7), end_of_list(8)],
    ]);
    let (factory, terms) = (InformerFactory::new(server.client()), [Supervisor::new(), Supervisor::new()]);
    let running = factory.informer::<ConfigMap>(&terms[0]);
    let log = log(&running);
    running.synced().await;
    let known = running.index().list().remove(0);
    assert!(factory.informer::<ConfigMap>(&terms[0]).is_synced(), "a term needs only one list");

    // The first watch has ended, and the next one waits for its backoff.
    let joined = factory.informer::<ConfigMap>(&terms[1]);
    assert_eq!((running.is_synced(), joined.is_synced()), (true, false));
    tokio::time::timeout(Duration::from_secs(60), joined.synced()).await.unwrap();
    assert_eq!(*log.lock(), ["x u added", "y v added"]);
    assert_eq!(server.starts(), [(String::new(), true), (String::new(), true)]);
    assert!(Arc::ptr_eq(&known, &joined.index().list()[0]));
    terms.iter().for_each(Supervisor::shut_down);
}

#[tokio::test(start_paused = true)]
async fn a_running_term_is_not_current_during_the_list_for_another_one() {
    let server = Server::new([vec![end_of_list(5)]]);
    let (factory, terms) = (InformerFactory::new(server.client()), [Supervisor::new(), Supervisor::new()]);
    let running = factory.informer::<ConfigMap>(&terms[0]);
    running.synced().await;
    let _joined = factory.informer::<ConfigMap>(&terms[1]);
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert_eq!((running.is_synced(), running.is_current()), (true, false));
    terms.iter().for_each(Supervisor::shut_down);
}

#[tokio::test(start_paused = true)]
async fn a_deletion_among_the_initial_events_removes_its_object() {
    let second = vec![event("ADDED", "x", "u", 6), event("DELETED", "x", "u", 7), end_of_list(9)];
    let server = Server::new([vec![end_of_list(5)], vec![gone()], second]);
    assert_eq!(changes_until(&server, 9).await, [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn a_panic_of_a_handler_ends_only_its_own_term() {
    let server = Server::new([vec![event("ADDED", "x", "u", 1), end_of_list(5)]]);
    let factory = InformerFactory::new(server.client());
    let terms = [Supervisor::new(), Supervisor::new()];
    let informers = terms.each_ref().map(|term| factory.informer::<ConfigMap>(term));
    informers[0].on_change(|_| panic!("the test panics on purpose"));
    let log = log(&informers[1]);
    terms[0].token().cancelled().await;
    seen(&informers[1], 5).await;
    assert_eq!((terms[0].failure().is_some(), terms[1].failure()), (true, None));
    assert_eq!(*log.lock(), ["x u added"]);
    terms[1].shut_down();
}

#[tokio::test(start_paused = true)]
async fn a_panic_for_a_known_object_does_not_reach_the_task_that_adds_the_handler() {
    let server = Server::new([vec![event("ADDED", "x", "u", 1), end_of_list(5)]]);
    let term = Supervisor::new();
    let informer = InformerFactory::new(server.client()).informer::<ConfigMap>(&term);
    seen(&informer, 5).await;
    informer.on_change(|_| panic!("the test panics on purpose"));
    term.token().cancelled().await;
    assert!(term.failure().is_some());
}

#[tokio::test(start_paused = true)]
async fn events_are_read_only_as_fast_as_the_handlers_process_them() {
    const EVENTS: u64 = 1000;
    let (read, server) = (Arc::new(AtomicUsize::new(0)), Server::default());
    let count = Arc::clone(&read);
    let events = stream::iter(1..=EVENTS).map(move |number| {
        count.fetch_add(1, Ordering::Relaxed);
        event("MODIFIED", "x", "u", number + 1)
    });
    server.watches.lock().push_back(stream::iter([end_of_list(1)]).chain(events).boxed());
    let term = Supervisor::new();
    let informer = Informer::start(Api::all(server.client()), WatchParams::default(), &term);
    let (processed, ahead_max) = (AtomicUsize::new(0), Arc::new(AtomicUsize::new(0)));
    let ahead = Arc::clone(&ahead_max);
    informer.on_change(move |_| {
        let processed = processed.fetch_add(1, Ordering::Relaxed) + 1;
        ahead.fetch_max(read.load(Ordering::Relaxed) - processed, Ordering::Relaxed);
    });
    seen(&informer, EVENTS + 1).await;
    assert!(ahead_max.load(Ordering::Relaxed) <= 1, "{ahead_max:?}");
    term.shut_down();
}

#[tokio::test(start_paused = true)]
async fn an_object_that_cannot_be_decoded_does_not_stop_the_watch() {
    let mut broken = event("ADDED", "x", "u", 6);
    broken["object"]["data"] = json!(1);
    let server = Server::new([vec![end_of_list(5), broken, event("ADDED", "y", "v", 7)]]);
    let term = Supervisor::new();
    let informer = Informer::start(Api::all(server.client()), WatchParams::default(), &term);
    tokio::time::timeout(Duration::from_secs(60), seen(&informer, 7)).await.unwrap();
    term.shut_down();
}

/// An event whose object is valid for kube-apiserver, but has a later time than the types of this program can hold.
fn undecodable(type_: &str, name: &str, uid: &str, version: u64) -> Value {
    let mut event = event(type_, name, uid, version);
    event["object"]["metadata"]["managedFields"] = json!([{"time": "9999-12-31T23:59:59Z"}]);
    event
}

/// The changes that an informer reports until it has seen this version.
async fn changes_until(server: &Server, version: u64) -> Vec<String> {
    let term = Supervisor::new();
    let informer = Informer::start(Api::all(server.client()), WatchParams::default(), &term);
    let log = log(&informer);
    tokio::time::timeout(Duration::from_secs(60), seen(&informer, version)).await.unwrap();
    term.shut_down();
    log.lock().clone()
}

#[tokio::test(start_paused = true)]
async fn an_object_that_cannot_be_decoded_keeps_its_last_state_until_it_is_deleted_or_replaced() {
    let first = vec![event("ADDED", "x", "u", 1), event("ADDED", "y", "u", 2), event("ADDED", "z", "u", 3)];
    let second = vec![
        undecodable("ADDED", "x", "u", 6),
        undecodable("ADDED", "y", "v", 7),
        undecodable("ADDED", "z", "u", 8),
        end_of_list(9),
        undecodable("DELETED", "z", "u", 10),
        undecodable("MODIFIED", "x", "u", 11),
    ];
    let server = Server::new([[first, vec![end_of_list(5), gone()]].concat(), second]);
    assert_eq!(changes_until(&server, 11).await[3..], ["y u deleted", "z u deleted"]);
}

#[tokio::test(start_paused = true)]
async fn an_object_that_cannot_be_decoded_does_not_fail_its_list() {
    let mut rejection = gone();
    rejection["object"]["code"] = json!(422);
    let items = [undecodable("", "x", "u", 2), event("", "y", "u", 3)].map(|event| event["object"].clone());
    let server = Server::new([vec![rejection], vec![json!({"metadata": {"resourceVersion": "5"}, "items": items})]]);
    assert_eq!(changes_until(&server, 5).await, ["y u added"]);
}

#[tokio::test(start_paused = true)]
async fn objects_are_listed_if_the_server_cannot_send_initial_events() {
    for code in [422, 500] {
        check_list_after_rejection(code).await;
    }
}

async fn check_list_after_rejection(code: u16) {
    let mut rejection = gone();
    rejection["object"]["code"] = json!(code);
    let page = |name: &str, next: &str| {
        let items = [event("ADDED", name, "u", 3)["object"].clone()];
        vec![json!({"metadata": {"resourceVersion": "5", "continue": next}, "items": items})]
    };
    let server = Server::new([vec![rejection], page("x", "more"), page("y", ""), vec![event("DELETED", "x", "u", 6)]]);
    let term = Supervisor::new();
    let informer = Informer::start(Api::all(server.client()), WatchParams::default().labels("l"), &term);
    let log = log(&informer);
    tokio::time::timeout(Duration::from_secs(60), seen(&informer, 6)).await.unwrap();
    assert_eq!(*log.lock(), ["x u added", "y u added", "x u deleted"]);
    assert_eq!(server.starts()[3], ("5".to_owned(), false));
    assert!(server.queries.lock()[2].contains("continue=more"));
    assert!(server.queries.lock().iter().all(|query| query.contains("labelSelector=l")));
    term.shut_down();
}

/// Fails if any crate enables the feature `raw_value` of serde_json, which parses the value of this key as another document.
#[tokio::test(start_paused = true)]
async fn no_key_in_an_object_has_a_meaning_for_the_decoder() {
    let mut object = event("ADDED", "x", "u", 6);
    object["object"]["metadata"]["managedFields"] = json!([{"fieldsV1": {"$serde_json::private::RawValue": "["}}]);
    let server = Server::new([vec![end_of_list(5), object, event("ADDED", "y", "v", 7)]]);
    let term = Supervisor::new();
    let informer = Informer::start(Api::all(server.client()), WatchParams::default(), &term);
    seen(&informer, 7).await;
    assert_eq!(informer.index().list().len(), 2);
    term.shut_down();
}

#[tokio::test(start_paused = true)]
async fn the_items_of_a_list_are_applied_before_the_end_of_their_page() {
    let service = service_fn(|request: Request<Body>| {
        let mut rejection = gone();
        rejection["object"]["code"] = json!(422);
        let text = match request.uri().query().unwrap_or_default().contains("watch=true") {
            true => format!("{rejection}\n"),
            false => format!("{{\"items\":[{},", event("", "x", "u", 1)["object"]),
        };
        async move { Ok::<_, Infallible>(Response::new(Body::from(text.into_bytes()))) }
    });
    let (term, api) = (Supervisor::new(), Api::<ConfigMap>::all(Client::new(service, "default")));
    let informer = Informer::start(api, WatchParams::default(), &term);
    assert!(tokio::time::timeout(Duration::from_secs(10), informer.synced()).await.is_err(), "the page is incomplete");
    assert_eq!(informer.index().len(), 1);
    term.shut_down();
}
