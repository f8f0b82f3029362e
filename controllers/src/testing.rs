//! Helpers for tests of several controllers: a context without watches, and a client that reports its requests.

use crate::{Context, Informers, Options};
use api_client::testing::Server;
use api_client::{Cached, Informer, Key, Queue, Recorder};
use daemon::Supervisor;
use kube::api::WatchParams;
use kube::{Api, Client, Resource};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use tower::{ServiceExt, service_fn};

pub(crate) fn typed<K: serde::de::DeserializeOwned>(object: serde_json::Value) -> K {
    serde_json::from_value(object).unwrap()
}

/// Creates a recorder whose events are lost.
pub(crate) fn recorder() -> Recorder {
    Recorder::start(Server::default().client(), "test", &Supervisor::new())
}

/// Starts an informer whose lists fail.
pub(crate) fn unlisted<K: Cached + Resource<DynamicType = ()>>(term: &Supervisor) -> Arc<Informer<K>> {
    let server = Server::default();
    server.fail_requests(Some(500));
    Informer::start(Api::all(server.client()), WatchParams::default(), term)
}

/// Creates a context whose informers the test updates.
pub(crate) fn context(client: &Client) -> Context {
    let own = client.clone();
    Context {
        client: client.clone(),
        client_for: Arc::new(move |_| own.clone()),
        informers: Arc::new(Informers::detached()),
        recorder: recorder(),
        supervisor: Supervisor::new(),
        options: Arc::new(Options {
            selection: crate::Selection::default(),
            root_ca_pem: tokio::sync::watch::channel("PEM".to_owned()).1,
            sign_token: Arc::new(|_| Ok("token".to_owned())),
            sign_certificate: Arc::new(|_| Ok("CERT".to_owned())),
            pod_pools: Vec::new(),
            service_ranges: Vec::new(),
            node_monitor_grace_period: Duration::from_secs(50),
        }),
    }
}

/// Creates a context, and the server that receives its events.
pub(crate) fn context_with_events(client: &Client) -> (Context, Server) {
    let (mut context, server) = (context(client), Server::default());
    context.recorder = Recorder::start(server.client(), "test", &context.supervisor);
    (context, server)
}

/// Advances the paused clock until all tasks are idle. Returns source, reason and message of each event, sorted.
pub(crate) async fn posted_events(server: &Server) -> Vec<String> {
    tokio::time::sleep(Duration::from_secs(1)).await;
    let mut events = Vec::new();
    for (_, event) in server.objects() {
        let fields = [&event["source"]["component"], &event["reason"], &event["message"]];
        events.push(fields.map(|field| field.as_str().unwrap()).join(" "));
    }
    events.sort();
    events
}

/// Status of a pod that has just become ready.
pub(crate) fn just_ready() -> serde_json::Value {
    let now = jiff::Timestamp::now().to_string();
    let ready = serde_json::json!({"type": "Ready", "status": "True", "lastTransitionTime": now});
    serde_json::json!({"phase": "Running", "conditions": [ready]})
}

/// True if a key is due within ten minutes of the paused clock. Keys that are due at once are dropped.
pub(crate) async fn has_delayed_key(queue: &Queue<Key>) -> bool {
    while let Ok(key) = tokio::time::timeout(Duration::from_secs(1), queue.next()).await {
        queue.done(&key);
    }
    tokio::time::timeout(Duration::from_secs(600), queue.next()).await.is_ok()
}

/// Creates a client that calls `before` with method and path before it sends a request.
pub(crate) fn client_with(server: &Server, before: impl Fn(&str, &str) + Send + Sync + 'static) -> Client {
    let (service, before) = (server.service(), Arc::new(before));
    let service = service_fn(move |request: http::Request<kube::client::Body>| {
        before(request.method().as_str(), request.uri().path());
        service.clone().oneshot(request)
    });
    Client::new(service, "default")
}

/// Creates a client whose requests take a second. Returns also the largest number of requests in progress at a time.
pub(crate) fn slow_client(server: &Server) -> (Client, Arc<AtomicUsize>) {
    let (service, running, most) = (server.service(), Arc::new(AtomicUsize::new(0)), Arc::new(AtomicUsize::new(0)));
    let result = Arc::clone(&most);
    let service = service_fn(move |request: http::Request<kube::client::Body>| {
        let (service, running, most) = (service.clone(), Arc::clone(&running), Arc::clone(&most));
        async move {
            most.fetch_max(running.fetch_add(1, Ordering::SeqCst) + 1, Ordering::SeqCst);
            tokio::time::sleep(Duration::from_secs(1)).await;
            let response = service.oneshot(request).await;
            running.fetch_sub(1, Ordering::SeqCst);
            response
        }
    });
    (Client::new(service, "default"), result)
}

/// Returns the result of the work and the number of its polls. Other tasks can run between two polls.
pub(crate) async fn count_polls<T>(work: impl Future<Output = T>) -> (T, usize) {
    let (mut work, mut polls) = (Box::pin(work), 0);
    let result = std::future::poll_fn(|cx| {
        polls += 1;
        work.as_mut().poll(cx)
    })
    .await;
    (result, polls)
}

/// Adds 64 objects of 64 KiB to a collection. Asserts that `work`, which reads them, often lets other tasks run.
pub(crate) async fn assert_reads_in_pieces<T>(server: &Server, collection: &str, work: impl Future<Output = T>) -> T {
    let labels = serde_json::json!({"a": "x".repeat(64 * 1024)});
    for number in 0..64 {
        let object = serde_json::json!({"metadata": {"name": format!("large-{number}"), "labels": labels}});
        server.put(&format!("{collection}/large-{number}"), object);
    }
    let (result, polls) = count_polls(work).await;
    assert!(polls > 50, "the work was polled only {polls} times");
    result
}
