//! Clients of the API server in its own process, each with an identity.

use api::auth::UserInfo;
use api::server::Handle;
use api_client::Poster;
use api_client::leader::Fence;
use api_client::retry::Retries;
use controllers::ClientFor;
use daemon::{OnError, Supervisor, TaskKind};
use futures::FutureExt;
use futures::future::RemoteHandle;
use http::header::USER_AGENT;
use http::{HeaderValue, Request, Response};
use http_body_util::BodyExt;
use kube::Client;
use kube::client::Body;
use kube::client::retry::RetryPolicy;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;
use tower::retry::RetryLayer;
use tower::{BoxError, Service, ServiceBuilder, ServiceExt};

const REQUEST: TaskKind = TaskKind { name: "local request", on_error: OnError::Log };
/// Retries of a request that gets 429 (client-go: 10).
const RETRIES_MAX: u32 = 10;
/// Delays between retries if the response has no `Retry-After`.
const RETRY_DELAY_MIN: Duration = Duration::from_millis(5);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(1);

/// A client that acts as this user. Like client-go, it retries requests that get 429 after the delay in the response. `agent` is
/// the program's name in Kubernetes: the API server records it as the owner of the fields that the client writes.
pub(super) fn client(api: &Handle, user: UserInfo, agent: &'static str) -> Client {
    fenced(api.local_service(user), agent, &Fence::open())
}

/// Repeats the requests that an overloaded server has rejected.
pub(crate) fn retries() -> RetryLayer<Retries> {
    let policy = RetryPolicy::new(RETRY_DELAY_MIN, RETRY_DELAY_MAX, RETRIES_MAX, true);
    RetryLayer::new(Retries(policy.expect("the shorter delay is not above the longer one")))
}

/// Like [`client`], but writes, also repeated ones, fail once the fence is closed.
fn fenced<S>(server: S, agent: &'static str, fence: &Fence) -> Client
where
    S: Service<Request<Body>, Response = Response<api::http::Body>, Error = Infallible> + Clone + Send + 'static,
    S::Future: Send,
{
    let name_agent = move |mut request: Request<Body>| {
        request.headers_mut().insert(USER_AGENT, HeaderValue::from_static(agent));
        request
    };
    let service = ServiceBuilder::new().map_request(name_agent).layer(retries()).service(fence.guard(server));
    Client::new(service, "default")
}

/// Client for a component of the control plane, such as `kube-scheduler`.
pub(super) fn component(api: &Handle, name: &'static str, fence: &Fence) -> Client {
    fenced(api.local_service(user_of(name)), name, fence)
}

/// Like [`component`], but the API server handles each request in a task of `requests`, and not on the thread of the client.
pub(super) fn on_own_thread(api: &Handle, requests: &Supervisor, name: &'static str, fence: &Fence) -> Client {
    let (local, requests) = (api.local_service(user_of(name)), requests.clone());
    let server = tower::service_fn(move |request: Request<Body>| in_task(&requests, local.clone().oneshot(request)));
    fenced(server, name, fence)
}

/// Like [`on_own_thread`], but the first attempt of each post bypasses kube's client. It therefore checks the fence itself.
pub(super) fn poster(api: &Handle, requests: &Supervisor, name: &'static str, fence: &Fence) -> Poster {
    let client = on_own_thread(api, requests, name, fence);
    let (local, requests, fence) = (api.local_service(user_of(name)), requests.clone(), fence.clone());
    let agent = HeaderValue::from_static(name);
    let direct = move |mut request: Request<Body>| {
        if let Err(error) = fence.check() {
            return std::future::ready(Err(BoxError::from(error))).boxed();
        }
        request.headers_mut().insert(USER_AGENT, agent.clone());
        in_task(&requests, local.clone().oneshot(request).then(|Ok(response)| with_body_of_error(response))).boxed()
    };
    Poster::with_direct(client, Arc::new(direct))
}

async fn with_body_of_error(response: Response<api::http::Body>) -> Result<Response<Vec<u8>>, BoxError> {
    let (head, body) = response.into_parts();
    let body = if head.status.is_success() { Vec::new() } else { body.collect().await?.to_bytes().into() };
    Ok(Response::from_parts(head, body))
}

/// Runs a future in a task. The task ends if the result is dropped.
fn in_task<F: Future<Output: Send> + Send + 'static>(supervisor: &Supervisor, future: F) -> RemoteHandle<F::Output> {
    let (task, result) = future.remote_handle();
    supervisor.spawn(REQUEST, task.map(Ok::<(), Infallible>));
    result
}

/// Kubernetes prefixes the user names of components.
fn user_of(component: &str) -> UserInfo {
    UserInfo::new(format!("system:{component}"), Vec::<String>::new())
}

/// Clients of the controllers: each is a service account of `kube-system`.
pub(super) fn controllers(api: &Handle, fence: &Fence) -> ClientFor {
    let (api, fence) = (api.clone(), fence.clone());
    Arc::new(move |controller| {
        let name = format!("system:serviceaccount:kube-system:{controller}");
        let user = UserInfo::new(name, ["system:serviceaccounts", "system:serviceaccounts:kube-system"]);
        fenced(api.local_service(user), "kube-controller-manager", &fence)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::server::tests::config;
    use crate::server::{ControlPlane, Stages, start_control_plane};
    use api_client::leader::{self, Election, NotLeading, Term};
    use serde_json::json;
    use tokio_util::sync::CancellationToken;

    /// The fence of a term that has ended.
    async fn closed_fence() -> Fence {
        let free_lease =
            |_: Request<Body>| std::future::ready(Ok::<_, Infallible>(Response::new(Body::from(b"{}".to_vec()))));
        let leases = kube::Api::namespaced(Client::new(tower::service_fn(free_lease), "default"), "default");
        let (token, mut fence) = (CancellationToken::new(), None);
        let end_at_once = |term: Term| {
            fence = Some(term.fence);
            token.cancel();
            std::future::ready(())
        };
        leader::run(leases, Election { lease: "fence-test", identity: "a".to_owned() }, token.clone(), end_at_once)
            .await;
        fence.expect("a term")
    }

    #[tokio::test(start_paused = true)]
    async fn a_write_that_has_timed_out_is_not_repeated() {
        for (method, code, wanted) in [("DELETE", 504, 1), ("POST", 504, 1), ("GET", 504, 11), ("DELETE", 429, 11)] {
            let calls = std::cell::Cell::new(0);
            let server = tower::service_fn(|_: Request<Body>| {
                calls.set(calls.get() + 1);
                std::future::ready(Response::builder().status(code).body(()).map_err(BoxError::from))
            });
            let request = Request::builder().method(method).body(Body::from(b"{}".to_vec())).expect("a request");
            ServiceBuilder::new().layer(retries()).service(server).oneshot(request).await.expect("a response");
            assert_eq!(calls.get(), wanted, "{method} {code}");
        }
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_poster_sends_nothing_after_the_end_of_its_term() {
        let folder = tempfile::tempdir().expect("a folder");
        let (config, stages) = (config(&folder.path().join("data")), Stages::default());
        let ControlPlane { member, api, .. } = start_control_plane(&config, &stages).await.expect("a control plane");
        let binding = json!({"metadata": {"name": "missing"}, "target": {"name": "node"}});
        for (fence, is_sent) in [(Fence::open(), true), (closed_fence().await, false)] {
            let poster = poster(&api, &stages.clients, "kube-scheduler", &fence);
            match poster.post("/api/v1/namespaces/default/pods/missing/binding".to_owned(), &binding).await {
                Err(kube::Error::Api(_)) if is_sent => {}
                Err(kube::Error::Service(error)) if !is_sent => assert!(error.is::<NotLeading>(), "{error}"),
                other => panic!("unexpected result with {fence:?}: {other:?}"),
            }
        }
        stages.shut_down(&api, &member).await.expect("a clean stop");
    }
}
