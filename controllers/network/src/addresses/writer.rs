//! Writes planned statuses in the background. Namespaces take turns, and each object has its own delay after failures.

use super::{BATCH_DELAY, FAILED};
use crate::Context;
use api_client::errors::{is_denied_by_webhook, is_too_large};
use api_client::events::Level;
use api_client::worker::{self, Next};
use api_client::{Key, Queue};
use k8s_openapi::serde::Serialize;
use kube::api::{Patch, PatchParams};
use kube::core::Request;
use kube::{Resource, ResourceExt};
use parking_lot::Mutex;
use serde_json::json;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// A namespace occupies at most one of them.
const WORKERS: usize = 2;
/// Longest delay after errors, and so after the end of an outage.
const BACKOFF_MAX: Duration = Duration::from_secs(10);
/// Delay after a status did not fit into its object. Each attempt costs the API server much time.
const TOO_LARGE_DELAY: Duration = Duration::from_secs(300);
/// Time for publishing the complete status, which makes the withdrawal unnecessary.
const WITHDRAWAL_DELAY: Duration = Duration::from_secs(1);
const POINTS: &str = "/status/loadBalancer/ingress";

pub(super) enum Mode<K, P> {
    /// Writes only if the object is unchanged.
    Publish,
    /// Removes outdated entries if the published ones, which the function returns, are unchanged. Other updates cause no conflict.
    /// The uid alone is not enough: the write could restore entries after the Service has changed its type and class.
    Withdraw(fn(&K) -> &[P]),
}

/// An object and the new entries of its status.
type Write<K, P> = (Arc<K>, Vec<P>);

pub(super) struct Writer<K, P> {
    context: Context,
    mode: Mode<K, P>,
    queue: Queue<Key>,
    /// By namespace and uid. Each of these keys is queued, delayed or being processed.
    pending: Mutex<BTreeMap<Key, Arc<Write<K, P>>>>,
}

impl<K, P> Writer<K, P>
where
    K: Resource<DynamicType = ()> + Send + Sync + 'static,
    P: Serialize + Send + Sync + 'static,
{
    pub(super) fn start(context: &Context, name: &'static str, mode: Mode<K, P>) -> Arc<Self> {
        let writer =
            Arc::new(Self { context: context.clone(), mode, queue: Queue::fair(name), pending: Mutex::default() });
        let shared = Arc::clone(&writer);
        worker::start(&writer.queue, WORKERS, &context.term, move |key| Arc::clone(&shared).write(key));
        writer
    }

    /// Replaces all pending writes. An object that already had one keeps its position in the queue, or its delay.
    pub(super) fn replace(&self, writes: Vec<Write<K, P>>) {
        let delay = if self.is_withdrawing() { WITHDRAWAL_DELAY } else { Duration::ZERO };
        let mut pending = self.pending.lock();
        let before = std::mem::take(&mut *pending);
        for (object, points) in writes {
            let key = Key::new(object.namespace().unwrap_or_default(), object.uid().unwrap_or_default());
            if !before.contains_key(&key) {
                self.queue.add_after(key.clone(), delay);
            }
            pending.insert(key, Arc::new((object, points)));
        }
    }

    fn is_withdrawing(&self) -> bool {
        matches!(self.mode, Mode::Withdraw(_))
    }

    async fn write(self: Arc<Self>, key: Key) -> Result<Next, kube::Error> {
        let Some(write) = self.pending.lock().get(&key).cloned() else { return Ok(Next::Wait) };
        let (object, points) = &*write;
        match self.patch(object, points).await {
            // After 404 and 409, the change of the object causes another reconciliation.
            Err(kube::Error::Api(status)) if matches!(status.code, 404 | 409) && !is_denied_by_webhook(&status) => {}
            Err(error) => return self.retry(key, object, error),
            Ok(_) => {}
        }
        let mut pending = self.pending.lock();
        if pending.get(&key).is_some_and(|newest| !Arc::ptr_eq(newest, &write)) {
            return Ok(Next::After(BATCH_DELAY));
        }
        pending.remove(&key);
        Ok(Next::Wait)
    }

    fn retry(&self, key: Key, object: &K, error: kube::Error) -> Result<Next, kube::Error> {
        let cause = if let kube::Error::Api(status) = &error { status.message.clone() } else { error.to_string() };
        // A withdrawal gets 422 if the complete status was published first.
        if !(self.is_withdrawing() && code(&error) == Some(422)) {
            self.context.recorder.event(object, Level::Warning, FAILED, format!("Failed to write the status: {cause}"));
        }
        if matches!(&error, kube::Error::Api(status) if is_too_large(status)) && !self.is_withdrawing() {
            return Ok(Next::After(TOO_LARGE_DELAY));
        }
        // Limits the backoff, since the shorter of two delays applies.
        self.queue.add_after(key, BACKOFF_MAX);
        Err(error)
    }

    async fn patch(&self, object: &K, points: &[P]) -> Result<(), kube::Error> {
        let patch = match self.mode {
            Mode::Publish => json!({"metadata": {"resourceVersion": object.resource_version()},
                "status": {"loadBalancer": {"ingress": points}}}),
            Mode::Withdraw(published) => json!([
                {"op": "test", "path": "/metadata/uid", "value": object.uid()},
                {"op": "test", "path": POINTS, "value": published(object)},
                {"op": "replace", "path": POINTS, "value": points},
            ]),
        };
        let patch = match self.mode {
            Mode::Publish => Patch::Merge(patch),
            Mode::Withdraw(_) => Patch::Json(serde_json::from_value(patch).map_err(kube::Error::SerdeError)?),
        };
        let request = Request::new(K::url_path(&(), object.meta().namespace.as_deref()))
            .patch_subresource("status", &object.name_any(), &PatchParams::default(), &patch)
            .map_err(kube::Error::BuildRequest)?;
        self.context.client.request_text(request).await.map(drop)
    }
}

fn code(error: &kube::Error) -> Option<u16> {
    if let kube::Error::Api(status) = error { Some(status.code) } else { None }
}
