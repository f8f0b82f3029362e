//! Watches ServiceCIDRs and IPAddresses, and carries out the plan.

use super::plan::{self, FINALIZER, Ready, Step};
use crate::Context;
use crate::objects::{ignore_gone_or_changed, name};
use api_client::worker::{self, Next};
use api_client::{Key, Queue};
use jiff::Timestamp;
use k8s_openapi::api::networking::v1::ServiceCIDR;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, Time};
use kube::Api;
use kube::api::{Patch, PatchParams};
use serde_json::json;
use std::sync::Arc;
use std::time::Duration;

const NAME: &str = "service-cidrs-controller";
const WORKERS: usize = 1;

pub fn start(context: &Context) {
    let queue: Queue<Key> = Queue::new(NAME);
    let (informers, keys) = (Arc::clone(&context.informers), queue.clone());
    // A change of a range can release another one.
    let all = move || informers.service_cidrs.index().list().iter().for_each(|range| keys.add(Key::of(range.as_ref())));
    let add_all = all.clone();
    context.informers.service_cidrs.on_change(move |_| add_all());
    context.informers.ip_addresses.on_change(move |_| all());
    let (client, informers) = ((context.client_for)(NAME), Arc::clone(&context.informers));
    worker::start(&queue, WORKERS, &context.supervisor, move |key| {
        let (ranges, informers) = (Api::<ServiceCIDR>::all(client.clone()), Arc::clone(&informers));
        async move {
            let Some(range) = informers.service_cidrs.index().get(&key) else { return Ok(Next::Wait) };
            let all = informers.service_cidrs.index().list();
            let all: Vec<&ServiceCIDR> = all.iter().map(AsRef::as_ref).collect();
            // Addresses only matter to a range that is being deleted.
            let is_deleting = range.metadata.deletion_timestamp.is_some();
            let addresses = if is_deleting { informers.ip_addresses.index().list() } else { Vec::new() };
            let addresses: Vec<_> = addresses.iter().map(AsRef::as_ref).collect();
            let now = Timestamp::now();
            let metadata = |finalizers: Vec<&str>| {
                json!({"finalizers": finalizers, "uid": range.metadata.uid,
                "resourceVersion": range.metadata.resource_version})
            };
            let known = range.metadata.finalizers.iter().flatten().map(String::as_str);
            let patch = match plan::step(&range, &all, &addresses, now) {
                Step::Nothing => return Ok(Next::Wait),
                Step::Wait(left) => return Ok(Next::After(Duration::try_from(left).unwrap_or_default())),
                Step::AddFinalizer => metadata(known.chain([FINALIZER]).collect()),
                Step::RemoveFinalizer => metadata(known.filter(|finalizer| *finalizer != FINALIZER).collect()),
                Step::SetReady(ready) => {
                    let status = json!({"metadata": {"uid": range.metadata.uid,
                        "resourceVersion": range.metadata.resource_version},
                        "status": {"conditions": conditions(&range, ready, now)}});
                    let written = ranges
                        .patch_status(name(&range.metadata), &PatchParams::default(), &Patch::Merge(status))
                        .await;
                    return ignore_gone_or_changed(written).map(|()| Next::Wait);
                }
            };
            let patch = Patch::Merge(json!({ "metadata": patch }));
            let written = ranges.patch(name(&range.metadata), &PatchParams::default(), &patch).await;
            ignore_gone_or_changed(written).map(|()| Next::Wait)
        }
    });
}

/// The conditions of the range with this one.
fn conditions(range: &ServiceCIDR, ready: Ready, now: Timestamp) -> Vec<Condition> {
    let known = range.status.iter().flat_map(|status| status.conditions.iter().flatten());
    let (mut conditions, mut since) = (Vec::new(), Time(now));
    for condition in known {
        if condition.type_ != "Ready" {
            conditions.push(condition.clone());
        } else if condition.status == ready.status {
            since = condition.last_transition_time.clone();
        }
    }
    conditions.push(Condition {
        type_: "Ready".to_owned(),
        status: ready.status.to_owned(),
        reason: ready.reason.to_owned(),
        message: ready.message.to_owned(),
        last_transition_time: since,
        observed_generation: None,
    });
    conditions
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{context, typed};
    use api_client::testing::Server;

    #[tokio::test(start_paused = true)]
    async fn a_range_is_released_when_its_last_address_gets_another_manager() {
        const RANGE: &str = "/apis/networking.k8s.io/v1/servicecidrs/a";
        let metadata = json!({"name": "a", "deletionTimestamp": "2020-01-01T00:00:00Z", "finalizers": [FINALIZER]});
        let server = Server::with([(RANGE, json!({"metadata": metadata, "spec": {"cidrs": ["10.1.0.0/16"]}}))]);
        let context = context(&server.client());
        start(&context);
        // In the second step the informer shows the status that the first one has written.
        let managed = ("1", "ipallocator.k8s.io", true);
        for (version, manager, is_kept) in [managed, managed, ("2", "other", false)] {
            let labels = json!({"ipaddress.kubernetes.io/managed-by": manager});
            let metadata = json!({"name": "10.1.0.5", "resourceVersion": version, "labels": labels});
            context.informers.ip_addresses.apply(typed(json!({"metadata": metadata})));
            context.informers.service_cidrs.apply(typed(server.get(RANGE).unwrap()));
            tokio::time::sleep(Duration::from_secs(1)).await;
            assert_eq!(server.get(RANGE).is_some(), is_kept, "{manager}");
        }
    }
}
