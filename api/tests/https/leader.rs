//! Watches of a server whose store has lost its leader.

use crate::client::{Connection, Dial};
use crate::gate::Gate;
use crate::server_on;
use bytes::Bytes;
use http::Request;
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

const WATCH: &str =
    "https://localhost/api/v1/namespaces?watch=1&resourceVersion=0&fieldSelector=metadata.name%3Ddefault";

async fn watch(connection: &mut Connection) -> Result<Incoming, hyper::Error> {
    let response = connection.send(Request::get(WATCH).body(Full::new(Bytes::new())).expect("a request")).await?;
    assert_eq!(response.status(), 200);
    Ok(response.into_body())
}

/// The types of all events; `None` if the watch is still open after 30 s of a paused clock.
async fn events_until_end(body: Incoming) -> Option<Vec<String>> {
    tokio::time::pause();
    let collected = tokio::time::timeout(Duration::from_secs(30), body.collect()).await;
    tokio::time::resume();
    let bytes = collected.ok()?.expect("a clean end").to_bytes();
    let events = serde_json::Deserializer::from_slice(&bytes).into_iter::<serde_json::Value>();
    Some(events.map(|event| event.expect("an event")["type"].as_str().expect("a type").to_owned()).collect())
}

#[tokio::test]
async fn watches_and_their_connections_end_while_the_store_has_no_leader() {
    let store = Arc::new(Gate::open());
    let server = server_on(Arc::<Gate>::clone(&store)).await;
    let dial = Dial { http2: true, ..server.dial(Some(&server.admin)) };
    let mut connection = dial.connect(server.address).await;
    let running = watch(&mut connection).await.expect("a watch");

    store.is_cut_off.store(true, Ordering::SeqCst);
    assert_eq!(events_until_end(running).await.expect("a running watch ends"), ["ADDED"]);
    let new = watch(&mut connection).await.expect("a watch");
    assert_eq!(events_until_end(new).await.expect("a new watch ends"), ["ADDED"]);

    store.is_cut_off.store(false, Ordering::SeqCst);
    let mut second = dial.connect(server.address).await;
    assert_eq!(events_until_end(watch(&mut second).await.expect("a watch")).await, None);
    assert!(watch(&mut connection).await.is_err(), "the first connection has got GOAWAY in the meantime");
}

/// A client whose watch has expired sends no further watch until a list has succeeded.
#[tokio::test]
async fn a_failed_list_ends_its_connection_while_the_store_has_no_leader() {
    let store = Arc::new(Gate::open());
    let server = server_on(Arc::<Gate>::clone(&store)).await;
    let mut connection = Dial { http2: true, ..server.dial(Some(&server.admin)) }.connect(server.address).await;
    store.is_cut_off.store(true, Ordering::SeqCst);
    let list = || {
        Request::get("https://localhost/api/v1/namespaces?continue=x").body(Full::new(Bytes::new())).expect("a request")
    };
    assert_eq!(connection.send(list()).await.expect("a response").status(), 400);
    // The server checks its connections at intervals.
    tokio::time::pause();
    tokio::time::sleep(Duration::from_secs(30)).await;
    tokio::time::resume();
    let ended = async { while connection.send(list()).await.is_ok() {} };
    tokio::time::timeout(Duration::from_secs(30), ended).await.expect("the connection gets GOAWAY");
}
