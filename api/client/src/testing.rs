//! In-memory API server for tests of controllers. It stores objects as JSON by path, without schemas.
//!
//! It checks preconditions, honors finalizers and logs its requests. It has no watches: a test updates informers itself.
//! Strategic merge patches support one list with a merge key, `ownerReferences`, and the removal of finalizers.

use http::{Method, Request, Response};
use kube::Client;
use kube::client::Body;
use parking_lot::Mutex;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::sync::Arc;
use tower::{BoxError, service_fn};

const UNSERVED: &str = "the server could not find the requested resource";

/// The server. Clones are cheap and share the objects.
#[derive(Clone, Debug, Default)]
pub struct Server {
    state: Arc<Mutex<State>>,
}

#[derive(Debug, Default)]
struct State {
    objects: BTreeMap<String, Value>,
    version: u64,
    log: Vec<String>,
    /// If set, every request fails with this status code and message.
    failure: Option<(u16, &'static str)>,
}

/// Body of the response, or status code and reason of an error.
type Outcome = Result<Value, (u16, &'static str)>;

impl Server {
    /// Creates a server with these objects, by path such as `/api/v1/namespaces/a/pods/p`.
    pub fn with(objects: impl IntoIterator<Item = (&'static str, Value)>) -> Self {
        let server = Self::default();
        objects.into_iter().for_each(|(path, object)| server.put(path, object));
        server
    }

    /// Creates or replaces an object. It gets a uid if it has none, and a new version.
    pub fn put(&self, path: &str, object: Value) {
        self.state.lock().store(path, object);
    }

    pub fn get(&self, path: &str) -> Option<Value> {
        self.state.lock().objects.get(path).cloned()
    }

    pub fn objects(&self) -> Vec<(String, Value)> {
        self.state.lock().objects.clone().into_iter().collect()
    }

    /// Removes an object regardless of its finalizers.
    pub fn remove(&self, path: &str) {
        self.state.lock().objects.remove(path);
    }

    /// Makes every request fail with this status code, until called with `None`.
    pub fn fail_requests(&self, status: Option<u16>) {
        self.state.lock().failure = status.map(|code| (code, "InternalError"));
    }

    /// As [`Self::fail_requests`], with the message of an admission webhook.
    pub fn deny_requests(&self, status: Option<u16>) {
        self.state.lock().failure = status.map(|code| (code, r#"admission webhook "test" denied the request"#));
    }

    /// Responds to every request as for a kind that is switched off.
    pub fn serve_no_kinds(&self) {
        self.state.lock().failure = Some((404, UNSERVED));
    }

    /// The requests since the last call, such as `DELETE /api/v1/namespaces/a/pods/p`.
    pub fn requests(&self) -> Vec<String> {
        std::mem::take(&mut self.state.lock().log)
    }

    /// The requests since the last call except for reads.
    pub fn writes(&self) -> Vec<String> {
        self.requests().into_iter().filter(|request| !request.starts_with("GET ")).collect()
    }

    /// The server as a service, so that tests can put layers around it.
    pub fn service(
        &self,
    ) -> impl tower::Service<Request<Body>, Response = Response<Body>, Error = BoxError, Future: Send> + Clone + Send + 'static
    {
        let state = Arc::clone(&self.state);
        service_fn(move |request: Request<Body>| {
            let state = Arc::clone(&state);
            async move {
                let (parts, body) = request.into_parts();
                let body = body.collect_bytes().await?;
                let body = if body.is_empty() { Value::Null } else { serde_json::from_slice(&body)? };
                let (code, content) = match state.lock().handle(&parts.method, parts.uri.path(), &body) {
                    Ok(object) => (200, object),
                    Err((code, reason)) => (code, status(code, reason)),
                };
                let response = Response::builder().status(code).header("content-type", "application/json");
                Ok::<_, BoxError>(response.body(Body::from(serde_json::to_vec(&content)?))?)
            }
        })
    }

    pub fn client(&self) -> Client {
        Client::new(self.service(), "default")
    }
}

/// True if a path names a collection, such as `/api/v1/namespaces/a/pods`, and not an object in one.
fn is_collection(path: &str) -> bool {
    let parts: Vec<&str> = path.trim_matches('/').split('/').collect();
    let prefix = if parts[0] == "api" { 2 } else { 3 };
    parts.len().saturating_sub(prefix) % 2 == 1
}

fn status(code: u16, message: &str) -> Value {
    let reason = if message == UNSERVED { "NotFound" } else { message };
    json!({"kind": "Status", "apiVersion": "v1", "status": "Failure", "code": code, "reason": reason, "message": message})
}

impl State {
    fn handle(&mut self, method: &Method, path: &str, body: &Value) -> Outcome {
        self.log.push(format!("{method} {path}"));
        if let Some(failure) = self.failure {
            return Err(failure);
        }
        let subresource =
            ["/status", "/finalize", "/approval"].into_iter().find_map(|suffix| path.strip_suffix(suffix));
        let path = subresource.unwrap_or(path);
        match *method {
            Method::POST => self.create(path, body.clone()),
            Method::GET | Method::DELETE if is_collection(path) => {
                let children = self.children(path);
                let items: Vec<Value> = children.iter().map(|child| self.objects[child].clone()).collect();
                if *method == Method::DELETE {
                    children.iter().try_for_each(|child| self.delete(child, body).map(drop))?;
                }
                Ok(json!({"kind": "List", "apiVersion": "v1", "metadata": {}, "items": items}))
            }
            _ if !self.objects.contains_key(path) => Err((404, "NotFound")),
            Method::GET => Ok(self.objects[path].clone()),
            Method::DELETE => self.delete(path, body),
            Method::PUT => {
                self.check(path, &body["metadata"])?;
                Ok(self.store(path, body.clone()))
            }
            Method::PATCH if body.is_array() => {
                let patched = api_machinery::patch::apply_json(body.clone(), &self.objects[path]);
                Ok(self.store(path, patched.map_err(|_| (422, "Invalid"))?))
            }
            Method::PATCH => {
                self.check(path, &body["metadata"])?;
                let mut object = self.objects[path].clone();
                merge(&mut object, body);
                Ok(self.store(path, object))
            }
            _ => Err((405, "MethodNotAllowed")),
        }
    }

    fn children(&self, path: &str) -> Vec<String> {
        let is_child = |child: &&String| {
            child.strip_prefix(path).and_then(|rest| rest.strip_prefix('/')).is_some_and(|name| !name.contains('/'))
        };
        self.objects.keys().filter(is_child).cloned().collect()
    }

    fn create(&mut self, path: &str, mut object: Value) -> Outcome {
        let metadata = &mut object["metadata"];
        if metadata["name"].is_null() {
            metadata["name"] =
                json!(format!("{}{}", metadata["generateName"].as_str().unwrap_or_default(), self.version));
        }
        let path = format!("{path}/{}", metadata["name"].as_str().unwrap_or_default());
        if self.objects.contains_key(&path) {
            return Err((409, "AlreadyExists"));
        }
        Ok(self.store(&path, object))
    }

    /// Compares uid and resourceVersion, if they are given, with those of the object.
    fn check(&self, path: &str, wanted: &Value) -> Result<(), (u16, &'static str)> {
        let metadata = &self.objects[path]["metadata"];
        let differs = |key: &str| !wanted[key].is_null() && wanted[key] != metadata[key];
        if differs("uid") || differs("resourceVersion") { Err((409, "Conflict")) } else { Ok(()) }
    }

    fn delete(&mut self, path: &str, options: &Value) -> Outcome {
        self.check(path, &options["preconditions"])?;
        let mut object = self.objects[path].clone();
        let finalizer = match options["propagationPolicy"].as_str() {
            Some("Foreground") => Some("foregroundDeletion"),
            Some("Orphan") => Some("orphan"),
            _ => None,
        };
        let finalizers = &mut object["metadata"]["finalizers"];
        let mut names = finalizers.as_array().cloned().unwrap_or_default();
        names.extend(finalizer.map(|name| json!(name)).filter(|name| !names.contains(name)));
        *finalizers = json!(names);
        object["metadata"]["deletionTimestamp"] = json!("2026-01-01T00:00:00Z");
        Ok(self.store(path, object))
    }

    /// Stores the object, or removes it if it is being deleted and no finalizer is left.
    fn store(&mut self, path: &str, mut object: Value) -> Value {
        self.version += 1;
        let metadata = &mut object["metadata"];
        metadata["resourceVersion"] = json!(self.version.to_string());
        if metadata["uid"].is_null() {
            metadata["uid"] = json!(format!("uid-{}", self.version));
        }
        let (is_deleted, own) = (!metadata["deletionTimestamp"].is_null(), metadata["finalizers"].clone());
        // Namespaces have further finalizers in their spec.
        let finalizers = [&own, &object["spec"]["finalizers"]];
        let is_held = finalizers.iter().any(|names| names.as_array().is_some_and(|names| !names.is_empty()));
        if !is_deleted || is_held {
            self.objects.insert(path.to_owned(), object.clone());
        } else {
            self.objects.remove(path);
        }
        object
    }
}

fn merge(target: &mut Value, patch: &Value) {
    let Value::Object(patch) = patch else {
        *target = patch.clone();
        return;
    };
    if !target.is_object() {
        *target = json!({});
    }
    for (key, value) in patch {
        if let Some(list) = key.strip_prefix("$deleteFromPrimitiveList/") {
            let removed = value.as_array().cloned().unwrap_or_default();
            if let Some(items) = target[list].as_array_mut() {
                items.retain(|item| !removed.contains(item));
            }
        } else if value.is_null() {
            target.as_object_mut().map(|target| target.remove(key));
        } else if key == "ownerReferences" {
            merge_owners(&mut target[key], value);
        } else {
            merge(&mut target[key], value);
        }
    }
}

/// Removes the entries that a strategic merge patch marks for deletion. Any other patch replaces the list.
fn merge_owners(target: &mut Value, patch: &Value) {
    let is_removal = |entry: &Value| entry["$patch"] == "delete";
    let entries = patch.as_array().cloned().unwrap_or_default();
    if !entries.iter().any(is_removal) {
        *target = patch.clone();
        return;
    }
    if let Some(owners) = target.as_array_mut() {
        owners.retain(|owner| !entries.iter().any(|entry| entry["uid"] == owner["uid"]));
    }
}
