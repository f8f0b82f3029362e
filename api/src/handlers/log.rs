//! `pods/log`: requests the log from the kubelet of the pod's node and streams the response to the client.

use super::Call;
use super::kubelets::{AskError, Endpoint, Kubelets, RESPONSE_TIMEOUT, error_text};
use crate::cpu_use;
use crate::http::{Body, respond};
use crate::registry::lane::BRIEF_OBJECT_BYTES_MAX;
use ::http::header::{CONTENT_TYPE, HeaderValue};
use ::http::{Response, StatusCode};
use api_machinery::field::{Error, ErrorList, Path};
use api_machinery::gvk::{GroupKind, GroupResource};
use api_machinery::meta;
use api_machinery::status::Status;
use api_machinery::time::{Layout, parse_error};
use api_machinery::value;
use api_storage::{ReadRevision, StorageError};
use api_streams::client;
use serde_json::Value;
use std::fmt::Write;

const KIND: GroupKind<'static> = GroupKind { group: "", kind: "PodLogOptions" };
const RESOURCE: GroupResource<'static> = GroupResource { group: "", resource: "pods/log" };

impl Call<'_> {
    pub(super) async fn log(&self) -> Result<Response<Body>, Status> {
        let counted = self.handlers.forwarded.begin(&self.cx.user)?.with_head(self.cx, self.head);
        Ok(counted.until_end(self.open_log().await?, &self.handlers.closing, None))
    }

    async fn open_log(&self) -> Result<Response<Body>, Status> {
        let query = self.agent_query()?;
        let (container, node) = self.container_and_node().await?;
        if node.is_empty() {
            let mut response = Response::new(Body::empty());
            *response.status_mut() = StatusCode::NO_CONTENT;
            return Ok(response);
        }
        let kubelet = self.kubelet(&node).await?;
        let path = format!("/containerLogs/{}/{}/{container}{query}", self.namespace(), self.name());
        // The kubelet of Kubernetes responds when it has the first line, which can take any time if it follows the log.
        let response_time = (self.query().flag("follow") != Some(true)).then_some(RESPONSE_TIMEOUT);
        let reply = self.kubelets()?.get(self.cx.user.owner(), &kubelet, &path, response_time).await;
        // kube-apiserver returns these errors unchanged, without a reason.
        let reply = reply.map_err(|error| Status::failure(500, "", format!("Get \"{path}\": {error}")))?;
        if !(200..=206).contains(&reply.status().as_u16()) {
            return Err(self.rejection(reply).await);
        }
        if self.wants_websocket() {
            return self.log_over_websocket(Body::boxed(reply.into_body()));
        }
        let mut response = respond::with_body(StatusCode::OK, Body::boxed(reply.into_body()));
        response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("text/plain"));
        Ok(response)
    }

    /// The requested container, and the node of its pod, or an empty name if it has none.
    ///
    /// The decoded pod can occupy 32 MiB, and a node can keep requests waiting for as long as it likes. So the pod and the node
    /// are decoded only in functions that return before the request to the kubelet.
    pub(super) async fn container_and_node(&self) -> Result<(String, String), Status> {
        let found = self.read_core("pods", self.name(), |pod| {
            choose_container(pod, self.query().text("container")).map(|container| (container, node_of(pod)))
        });
        found.await?
    }

    /// The address of a node's kubelet.
    pub(super) async fn kubelet(&self, node: &str) -> Result<Endpoint, Status> {
        let endpoint = self.read_core("nodes", node, Endpoint::of).await?;
        endpoint.ok_or_else(|| Status::failure(500, "", AskError::NoAddress.to_string()))
    }

    pub(super) fn kubelets(&self) -> Result<&Kubelets, Status> {
        let missing = || Status::service_unavailable("this server has no client for the nodes' agents");
        self.handlers.kubelets.as_ref().ok_or_else(missing)
    }

    /// Reads an object of the core group, in the namespace of the request, and returns what `pick` takes from it.
    pub(super) async fn read_core<T>(
        &self,
        resource: &str,
        name: &str,
        pick: impl FnOnce(&Value) -> T,
    ) -> Result<T, Status> {
        let kind = self.registry().kinds().stored("", resource).ok_or_else(Status::unknown_resource)?;
        let (store, lane) = (kind.store()?, self.registry().lane());
        let failed = |error: StorageError| kind.status(&error, name);
        let read = || store.get(kind.scope(self.namespace()), name, ReadRevision::Consistent);
        let stored = read().await.map_err(failed)?;
        if stored.json_bytes_max() <= BRIEF_OBJECT_BYTES_MAX {
            cpu_use::wait_if_over_budget().await;
            return stored.decode().map(|object| pick(&object)).map_err(failed);
        }
        // Requests that wait must not each keep another version of the object in memory.
        drop(stored);
        let _users_turn = self.registry().stream_turns.take(&self.cx.user, std::time::Duration::MAX).await;
        let _turn = lane.unseated_turn().await;
        let stored = read().await.map_err(failed)?;
        lane.run(|| stored.decode().map(|object| pick(&object))).await.map_err(failed)
    }

    /// Converts a kubelet's error response to a Status. Redirects are errors too.
    async fn rejection(&self, reply: Response<client::Body>) -> Status {
        let code = reply.status().as_u16();
        let text = error_text(reply).await;
        match code {
            500 => Status::internal_error(text),
            400 => Status::bad_request(text),
            _ => Status::generic_server_response(code, "", RESOURCE, self.name(), &text, false),
        }
    }

    /// Checks the options and converts them to the kubelet's query.
    fn agent_query(&self) -> Result<String, Status> {
        let query = self.query();
        let mut errors = ErrorList::new();
        let mut out = String::new();
        let mut add = |name: &str, value: &str| {
            let separator = if out.is_empty() { '?' } else { '&' };
            let _ = write!(out, "{separator}{name}={value}");
        };
        for flag in ["follow", "previous", "timestamps"] {
            if query.flag(flag) == Some(true) {
                add(flag, "true");
            }
        }
        let numbers = [
            ("sinceSeconds", 1, "must be greater than 0"),
            ("tailLines", 0, "must be greater than or equal to 0"),
            ("limitBytes", 1, "must be greater than 0"),
        ];
        for (name, least, problem) in numbers {
            if let Some(number) = query.number(name)? {
                if number < least {
                    errors.push(Error::invalid(&Path::root(name), number, problem));
                }
                add(name, &number.to_string());
            }
        }
        let since = query.text("sinceTime");
        if !since.is_empty() {
            if query.get("sinceSeconds").is_some() {
                let why = "at most one of `sinceTime` or `sinceSeconds` may be specified";
                errors.push(Error::forbidden(&Path::root(""), why));
            }
            match api_machinery::time::parse(since) {
                Some(time) => add("sinceTime", &api_machinery::time::format_seconds(time)),
                None => return Err(Status::bad_request(parse_error(since, Layout::Seconds))),
            }
        }
        // kube-apiserver accepts `stream` only with a feature gate that is off by default.
        if query.get("stream").is_some() {
            errors.push(Error::forbidden(&Path::root("stream"), "may not be specified"));
        }
        if errors.is_empty() { Ok(out) } else { Err(Status::invalid(KIND, self.name(), &errors)) }
    }
}

/// The node of a pod, or an empty name.
pub(super) fn node_of(pod: &Value) -> String {
    value::str_or_empty(pod, &["spec", "nodeName"]).to_owned()
}

/// The requested container, or kube-apiserver's error.
fn choose_container(pod: &Value, wanted: &str) -> Result<String, Status> {
    let names = |list| -> Vec<&str> {
        value::items_at(pod, &["spec", list]).iter().filter_map(|container| container["name"].as_str()).collect()
    };
    let (containers, init) = (names("containers"), names("initContainers"));
    let ephemeral = names("ephemeralContainers");
    if !wanted.is_empty() {
        if containers.iter().chain(&init).chain(&ephemeral).any(|name| *name == wanted) {
            return Ok(wanted.to_owned());
        }
        let why = format!("container {wanted} is not valid for pod {}", meta::name(pod));
        return Err(Status::bad_request(why));
    }
    match &*containers {
        [only] => Ok((*only).to_owned()),
        [] => Err(Status::bad_request(format!("a container name must be specified for pod {}", meta::name(pod)))),
        _ => {
            let all: Vec<&str> = init.into_iter().chain(containers).chain(ephemeral).collect();
            Err(Status::bad_request(format!(
                "a container name must be specified for pod {}, choose one of: [{}]",
                meta::name(pod),
                all.join(" ")
            )))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn an_unknown_or_ambiguous_container_gets_the_messages_of_kube_apiserver() {
        let one = json!({"metadata": {"name": "p"}, "spec": {"containers": [{"name": "a"}]}});
        assert_eq!(choose_container(&one, "").expect("the only one"), "a");
        let wrong = choose_container(&one, "x").expect_err("unknown");
        assert_eq!((wrong.code, &*wrong.message), (400, "container x is not valid for pod p"));
        let two = json!({"metadata": {"name": "p"}, "spec": {"containers": [{"name": "a"}, {"name": "b"}],
            "initContainers": [{"name": "i"}]}});
        assert_eq!(
            choose_container(&two, "").expect_err("ambiguous").message,
            "a container name must be specified for pod p, choose one of: [i a b]"
        );
        assert_eq!(choose_container(&two, "i").expect("named"), "i");
        let prepared = json!({"metadata": {"name": "p"}, "spec": {"containers": [{"name": "a"}],
            "initContainers": [{"name": "i"}]}});
        assert_eq!(choose_container(&prepared, "").expect("init containers leave no doubt"), "a");
    }
}
