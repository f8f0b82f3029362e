//! A fake API server: reads return the objects of the test, and writes are recorded but change nothing.

use axum::body::Body;
use axum::http::{Method, Request, Response, StatusCode, header};
use futures::StreamExt;
use kube::Client;
use serde_json::{Value, json};
use std::convert::Infallible;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use tokio::sync::{broadcast, watch};

/// Maximum number of changes that a watch may be behind.
const CHANGES_MAX: usize = 16;

/// One write.
#[derive(Clone, Debug)]
pub(crate) struct Write {
    pub(crate) path: String,
    pub(crate) query: String,
    pub(crate) content_type: String,
    pub(crate) body: Value,
}

#[derive(Clone, Debug)]
pub(crate) struct FakeApi {
    objects: Arc<[(&'static str, Value)]>,
    /// Newer states for the requests for single objects, oldest first.
    changed: Arc<parking_lot::Mutex<Vec<(&'static str, Value)>>>,
    /// Later watch events, each with its resource.
    changes: broadcast::Sender<(&'static str, Value)>,
    writes: watch::Sender<Vec<Write>>,
    reads: Arc<AtomicUsize>,
    hangs: Arc<AtomicBool>,
    hanging_path: Arc<OnceLock<&'static str>>,
    response: Arc<OnceLock<(&'static str, Value)>>,
}

impl FakeApi {
    /// Creates a server with these objects, each under its resource, such as `pods`.
    pub(crate) fn new<const N: usize>(objects: [(&'static str, Value); N]) -> Self {
        Self {
            objects: objects.into(),
            changed: Arc::default(),
            changes: broadcast::Sender::new(CHANGES_MAX),
            writes: watch::Sender::new(Vec::new()),
            reads: Arc::default(),
            hangs: Arc::default(),
            hanging_path: Arc::default(),
            response: Arc::default(),
        }
    }

    /// Responds to no further requests.
    pub(crate) fn hang(&self) {
        self.hangs.store(true, Ordering::SeqCst);
    }

    /// Records the writes whose path ends with this text, but does not respond to them.
    pub(crate) fn hang_at(&self, path: &'static str) {
        self.hanging_path.set(path).expect("only one path");
    }

    /// Responds with this object to the writes whose path ends with this text. A Status also sets the HTTP code.
    pub(crate) fn respond_at(&self, path: &'static str, object: Value) {
        self.response.set((path, object)).expect("only one path");
    }

    /// Sends a changed object to the watches of its resource.
    pub(crate) fn change(&self, resource: &'static str, object: Value) {
        self.change_without_event(resource, object.clone());
        self.changes.send((resource, json!({"type": "MODIFIED", "object": object}))).expect("a watch");
    }

    /// Changes an object as if its watches lagged.
    pub(crate) fn change_without_event(&self, resource: &'static str, object: Value) {
        self.changed.lock().push((resource, object));
    }

    /// Sends the deletion of an object to the watches of its resource.
    pub(crate) fn remove(&self, resource: &'static str, object: Value) {
        self.changes.send((resource, json!({"type": "DELETED", "object": object}))).expect("a watch");
    }

    pub(crate) fn client(&self) -> Client {
        let api = self.clone();
        Client::new(tower::service_fn(move |request| api.clone().respond(request)), "default")
    }

    /// Waits for a write for which `find` returns a value.
    pub(crate) async fn until<T>(&self, find: impl Fn(&Write) -> Option<T>) -> T {
        let mut writes = self.writes.subscribe();
        let writes = writes.wait_for(|writes| writes.iter().any(|write| find(write).is_some())).await.unwrap();
        writes.iter().find_map(find).unwrap()
    }

    /// All writes so far.
    pub(crate) fn writes(&self) -> Vec<Write> {
        self.writes.borrow().clone()
    }

    /// The number of requests for single objects so far.
    pub(crate) fn reads(&self) -> usize {
        self.reads.load(Ordering::SeqCst)
    }

    async fn respond(self, request: Request<kube::client::Body>) -> Result<Response<Body>, kube::Error> {
        if self.hangs.load(Ordering::SeqCst) {
            std::future::pending::<()>().await;
        }
        let (parts, body) = request.into_parts();
        if parts.uri.query().is_some_and(|query| query.contains("watch=")) {
            return Ok(Response::new(self.watch(parts.uri.path())));
        }
        let name = parts.uri.path().trim_end_matches("/status").rsplit('/').next().unwrap_or_default().to_owned();
        let is_selective = parts.uri.query().is_some_and(|query| query.contains("fieldSelector="));
        let (code, response) = if is_selective && parts.method == Method::GET {
            let items: Vec<&Value> =
                self.objects.iter().filter(|(of, _)| *of == name).map(|(_, object)| object).collect();
            (StatusCode::OK, json!({"metadata": {"resourceVersion": "9"}, "items": items}))
        } else if parts.method == Method::GET {
            self.reads.fetch_add(1, Ordering::SeqCst);
            let status =
                json!({"kind": "Status", "status": "Failure", "reason": "NotFound", "message": "", "code": 404});
            let is_wanted = |resource: &str| parts.uri.path().ends_with(&format!("/{resource}/{name}"));
            let changed = self.changed.lock();
            let found = changed
                .iter()
                .rev()
                .chain(self.objects.iter())
                .find(|(of, object)| is_wanted(of) && object["metadata"]["name"] == name);
            found.map_or((StatusCode::NOT_FOUND, status), |(_, object)| (StatusCode::OK, object.clone()))
        } else {
            let content_type = parts.headers.get(header::CONTENT_TYPE).and_then(|value| value.to_str().ok());
            let write = Write {
                path: parts.uri.path().to_owned(),
                query: parts.uri.query().unwrap_or_default().to_owned(),
                content_type: content_type.unwrap_or_default().to_owned(),
                body: serde_json::from_slice(&body.collect_bytes().await?).unwrap_or_default(),
            };
            self.writes.send_modify(|writes| writes.push(write));
            if self.hanging_path.get().is_some_and(|path| parts.uri.path().ends_with(path)) {
                std::future::pending::<()>().await;
            }
            match self.response.get() {
                Some((path, object)) if parts.uri.path().ends_with(path) => {
                    let code = serde_json::from_value(object["code"].clone()).unwrap_or(200);
                    (StatusCode::from_u16(code).unwrap(), object.clone())
                }
                _ if is_selective => (StatusCode::OK, json!({"metadata": {}, "items": []})),
                _ => (StatusCode::OK, json!({"metadata": {"name": name, "uid": "u"}})),
            }
        };
        Ok(Response::builder().status(code).body(Body::from(response.to_string())).unwrap())
    }

    /// A watch that sends later changes. Like many kube-apiservers, it cannot send initial events.
    fn watch(&self, path: &str) -> Body {
        let resource = path.rsplit('/').next().unwrap_or_default().to_owned();
        let changes = futures::stream::unfold(self.changes.subscribe(), |mut changes| async move {
            let change = changes.recv().await.ok()?;
            Some((change, changes))
        });
        let changes = changes.filter_map(move |(of, event)| {
            std::future::ready((of == resource).then(|| Ok::<_, Infallible>(format!("{event}\n"))))
        });
        Body::from_stream(changes)
    }
}
