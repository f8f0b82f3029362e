//! Watches Endpoints, Services and slices, and carries out the plan.

use super::plan::{self, ADDRESSES_MAX, MANAGER};
use crate::Context;
use crate::endpointslice::plan::Plan;
use crate::endpointslice::{carry_out, queue_on_slice_change, slices_of};
use crate::objects::name;
use api_client::events::Level;
use api_client::worker::{self, Next};
use api_client::{Key, Queue, Recorder, Writes};
use k8s_openapi::api::core::v1::Endpoints;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use kube::Api;
use std::sync::Arc;
use std::time::Duration;

const NAME: &str = "endpointslicemirroring-controller";
/// Source of events.
const COMPONENT: &str = "endpoint-slice-mirroring-controller";
/// Endpoints reconciled at a time (kube-controller-manager: `--mirroring-concurrent-service-endpoint-syncs`).
const WORKERS: usize = 5;
/// Time after which Endpoints are reconciled again if the informer does not show this controller's own writes yet. Mostly the
/// watch triggers that earlier.
const STALE_RETRY: Duration = Duration::from_secs(1);

/// Starts the controller. A Service and its Endpoints have the same name, which is the key.
pub fn start(context: &Context) {
    let queue: Queue<Key> = Queue::new("endpointslicemirroring");
    let keys = queue.clone();
    context.informers.services.on_change(move |delta| keys.add(Key::of(delta.object().as_ref())));
    let keys = queue.clone();
    context.informers.endpoints.on_change(move |delta| keys.add(Key::of(delta.object().as_ref())));
    queue_on_slice_change(&context.informers.endpoint_slices, MANAGER, &queue);
    context.informers.endpoint_slices.queue_on_list(&context.informers.endpoints, &queue);
    let (client, recorder) = ((context.client_for)(NAME), context.recorder.named(COMPONENT));
    let informers = Arc::clone(&context.informers);
    let writes = Arc::new(Writes::new(&informers.endpoint_slices));
    worker::start(&queue, WORKERS, &context.supervisor, move |key| {
        let api: Api<EndpointSlice> = Api::namespaced(client.clone(), &key.namespace);
        let (informers, recorder, writes) = (Arc::clone(&informers), recorder.clone(), Arc::clone(&writes));
        async move {
            if !writes.are_seen(&key) {
                return Ok(Next::After(STALE_RETRY));
            }
            let slices = slices_of(&informers.endpoint_slices, &key, MANAGER);
            let service = informers.services.index().get(&key);
            let endpoints = informers.endpoints.index().get(&key);
            let plan = match service.zip(endpoints) {
                Some((service, endpoints)) if plan::is_mirrored(&service, &endpoints) => {
                    let mirror = plan::mirror(&endpoints, &slices);
                    report_skipped(&recorder, &endpoints, &mirror);
                    mirror.plan
                }
                _ => {
                    let delete = slices.iter().map(|slice| name(&slice.metadata).to_owned()).collect();
                    Plan { delete, ..Plan::default() }
                }
            };
            carry_out(&api, plan, |slice| writes.record(&key, slice)).await.map(|()| Next::Wait)
        }
    });
}

fn report_skipped(recorder: &Recorder, endpoints: &Endpoints, mirror: &plan::Mirror) {
    let (invalid, too_many) = (mirror.invalid, mirror.too_many);
    if invalid > 0 {
        let message = format!("Skipped {invalid} invalid IP addresses when mirroring to EndpointSlices");
        recorder.event(endpoints, Level::Warning, "InvalidIPAddress", message);
    }
    if too_many > 0 {
        let skipped = invalid + too_many;
        let message = format!(
            "A max of {ADDRESSES_MAX} addresses can be mirrored to EndpointSlices per Endpoints subset. {skipped} addresses were skipped"
        );
        recorder.event(endpoints, Level::Warning, "TooManyAddressesToMirror", message);
    }
}
