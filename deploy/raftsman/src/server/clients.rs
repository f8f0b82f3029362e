//! Clients of the API server in its own process, each with an identity.

use api::auth::UserInfo;
use api::server::Handle;
use api_client::leader::Fence;
use controllers::ClientFor;
use http::header::USER_AGENT;
use http::{HeaderValue, Request};
use kube::Client;
use kube::client::Body;
use kube::client::retry::RetryPolicy;
use std::sync::Arc;
use std::time::Duration;
use tower::ServiceBuilder;
use tower::retry::RetryLayer;

/// Retries of a request that gets 429 (client-go: 10).
const RETRIES_MAX: u32 = 10;
/// Delays between retries if the response has no `Retry-After`.
const RETRY_DELAY_MIN: Duration = Duration::from_millis(5);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(1);

/// A client that acts as this user. Like client-go, it retries requests that get 429 after the delay in the response. `agent` is
/// the program's name in Kubernetes: the API server records it as the owner of the fields that the client writes.
pub(super) fn client(api: &Handle, user: UserInfo, agent: &'static str) -> Client {
    fenced(api, user, agent, &Fence::open())
}

/// Repeats the requests that an overloaded server has rejected.
pub(crate) fn retries() -> RetryLayer<RetryPolicy> {
    let policy = RetryPolicy::new(RETRY_DELAY_MIN, RETRY_DELAY_MAX, RETRIES_MAX, true);
    RetryLayer::new(policy.expect("the shorter delay is not above the longer one"))
}

/// Like [`client`], but writes, also repeated ones, fail once the fence is closed.
fn fenced(api: &Handle, user: UserInfo, agent: &'static str, fence: &Fence) -> Client {
    let name_agent = move |mut request: Request<Body>| {
        request.headers_mut().insert(USER_AGENT, HeaderValue::from_static(agent));
        request
    };
    let service =
        ServiceBuilder::new().map_request(name_agent).layer(retries()).service(fence.guard(api.local_service(user)));
    Client::new(service, "default")
}

/// Client for a component of the control plane, such as `kube-scheduler`. Kubernetes prefixes its user name.
pub(super) fn component(api: &Handle, name: &'static str, fence: &Fence) -> Client {
    fenced(api, UserInfo::new(format!("system:{name}"), Vec::<String>::new()), name, fence)
}

/// Clients of the controllers: each is a service account of `kube-system`.
pub(super) fn controllers(api: &Handle, fence: &Fence) -> ClientFor {
    let (api, fence) = (api.clone(), fence.clone());
    Arc::new(move |controller| {
        let name = format!("system:serviceaccount:kube-system:{controller}");
        let user = UserInfo::new(name, ["system:serviceaccounts", "system:serviceaccounts:kube-system"]);
        fenced(&api, user, "kube-controller-manager", &fence)
    })
}
