//! Deletes PodCertificateRequests after 15 minutes. Kubelets create a new one for each certificate.

use crate::Context;
use crate::objects::{created, ignore_gone_or_changed, name};
use api_client::worker::{self, Next};
use api_client::{Key, Queue};
use jiff::Timestamp;
use k8s_openapi::api::certificates::v1::PodCertificateRequest;
use kube::Api;
use kube::api::{DeleteParams, Preconditions};
use std::sync::Arc;
use std::time::Duration;

const NAME: &str = "podcertificaterequestcleaner";
/// All requests are decided much faster.
const KEPT: Duration = Duration::from_secs(15 * 60);

pub(super) fn start(context: &Context) {
    let queue: Queue<Key> = Queue::new(NAME);
    let keys = queue.clone();
    context.informers.pod_certificate_requests.on_change(move |delta| keys.add(Key::of(delta.object().as_ref())));
    let (client, informers) = ((context.client_for)(NAME), Arc::clone(&context.informers));
    worker::start(&queue, 1, &context.supervisor, move |key| {
        let (client, informers) = (client.clone(), Arc::clone(&informers));
        async move {
            let found = informers.pod_certificate_requests.index().get(&key);
            let Some(request) = found else { return Ok(Next::Wait) };
            let left = left(&request, Timestamp::now());
            if !left.is_zero() {
                return Ok(Next::After(left));
            }
            let exactly = Preconditions { uid: request.metadata.uid.clone(), resource_version: None };
            let params = DeleteParams { preconditions: Some(exactly), ..DeleteParams::default() };
            let requests: Api<PodCertificateRequest> = Api::namespaced(client, &key.namespace);
            ignore_gone_or_changed(requests.delete(name(&request.metadata), &params).await).map(|()| Next::Wait)
        }
    });
}

/// Time until the request is deleted.
fn left(request: &PodCertificateRequest, now: Timestamp) -> Duration {
    let age = Duration::try_from(now.duration_since(created(&request.metadata))).unwrap_or_default();
    KEPT.saturating_sub(age)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    // proves: CT-23
    #[test]
    fn a_request_is_kept_for_fifteen_minutes() {
        let request: PodCertificateRequest = serde_json::from_value(json!({"spec": {"maxExpirationSeconds": 1},
            "metadata": {"name": "a", "creationTimestamp": "2026-01-01T00:00:00Z"}}))
        .expect("a request");
        let at = |text: &str| text.parse::<Timestamp>().expect("a time");
        assert_eq!(left(&request, at("2026-01-01T00:14:00Z")), Duration::from_secs(60));
        assert_eq!(left(&request, at("2026-01-01T00:15:00Z")), Duration::ZERO);
    }
}
