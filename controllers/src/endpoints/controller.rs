//! Watches Services and pods, and writes the Endpoints that the plan returns.

use super::plan;
use crate::Context;
use crate::endpointslice::selection::{pods_of, queue_on_change};
use crate::objects::{annotation, error_message, is_namespace_terminating, name};
use crate::trigger_time::Tracker;
use api_client::events::Level;
use api_client::slices::has_endpoints;
use api_client::worker::{self, Next};
use api_client::{Delta, Key, Queue, Recorder, Writes};
use k8s_openapi::api::core::v1::Endpoints;
use kube::Api;
use kube::api::{DeleteParams, PostParams};
use std::sync::Arc;
use std::time::Duration;

const NAME: &str = "endpoint-controller";
/// Services reconciled at a time (kube-controller-manager: `--concurrent-endpoint-syncs`).
const WORKERS: usize = 5;

/// Time after which the informer is checked again for this controller's own write, which triggers no reconciliation.
const STALE_RETRY: Duration = Duration::from_millis(20);

pub fn start(context: &Context) {
    let queue: Queue<Key> = Queue::new("endpoint");
    queue_on_change(context, &queue);
    // Existing Endpoints are queued once, since their Service may have been deleted while no controller ran. Later, only
    // deleted Endpoints are restored; changes by other clients are kept.
    let mut existing = context.informers.endpoints.index().list();
    existing.retain(|endpoints| annotation(&endpoints.metadata, plan::LEADER).is_none());
    existing.iter().for_each(|endpoints| queue.add(Key::of(endpoints.as_ref())));
    let (keys, writes) = (queue.clone(), Arc::new(Writes::new(&context.informers.endpoints)));
    context.informers.endpoints.on_change(move |delta| {
        if let Delta::Deleted(endpoints) = delta {
            keys.add(Key::of(endpoints.as_ref()));
        }
    });
    context.informers.endpoints.queue_on_list(&context.informers.services, &queue);
    let (client, recorder) = ((context.client_for)(NAME), context.recorder.named(NAME));
    let (informers, tracker) = (context.informers.clone(), Arc::new(Tracker::default()));
    worker::start(&queue, WORKERS, &context.supervisor, move |key| {
        let api: Api<Endpoints> = Api::namespaced(client.clone(), &key.namespace);
        let (informers, tracker, recorder) = (informers.clone(), Arc::clone(&tracker), recorder.clone());
        let writes = Arc::clone(&writes);
        async move {
            if !writes.are_seen(&key) {
                return Ok(Next::After(STALE_RETRY));
            }
            let Some(service) = informers.services.index().get(&key) else {
                tracker.forget(&key);
                return ignore_not_found(api.delete(&key.name, &DeleteParams::default()).await.map(drop));
            };
            if !has_endpoints(&service) {
                tracker.forget(&key);
                return Ok(Next::Wait);
            }
            let existing = informers.endpoints.index().get(&key);
            let pods = pods_of(&informers.pods, &service).await;
            let changed = tracker.last_change(&key, &service, &pods);
            if let Some(endpoints) = plan::plan(&service, &pods, existing.as_deref(), changed)
                && let Some(written) = write(&api, &endpoints, &recorder).await?
            {
                writes.record(&key, &written);
            }
            Ok(Next::Wait)
        }
    });
}

/// Returns the written object, or `None` if the namespace is being deleted.
async fn write(
    api: &Api<Endpoints>,
    endpoints: &Endpoints,
    recorder: &Recorder,
) -> Result<Option<Endpoints>, kube::Error> {
    let meta = &endpoints.metadata;
    let (namespace, own) = (meta.namespace.as_deref().unwrap_or_default(), name(meta));
    let parameters = PostParams::default();
    let is_new = meta.resource_version.is_none();
    let written = match is_new {
        true => api.create(&parameters, endpoints).await,
        false => api.replace(own, &parameters, endpoints).await,
    };
    let error = match written {
        Ok(written) => return Ok(Some(written)),
        Err(error) if is_new && is_namespace_terminating(&error) => return Ok(None),
        Err(error) => error,
    };
    let (reason, message) = match is_new {
        true => ("FailedToCreateEndpoint", "Failed to create endpoint for service"),
        false => ("FailedToUpdateEndpoint", "Failed to update endpoint"),
    };
    let message = format!("{message} {namespace}/{own}: {}", error_message(&error));
    recorder.event(endpoints, Level::Warning, reason, message);
    Err(error)
}

fn ignore_not_found(deleted: Result<(), kube::Error>) -> Result<Next, kube::Error> {
    match deleted {
        Ok(()) => Ok(Next::Wait),
        Err(kube::Error::Api(status)) if status.code == 404 => Ok(Next::Wait),
        Err(error) => Err(error),
    }
}
