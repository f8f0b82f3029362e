//! Evicts pods whose devices have a `NoExecute` taint from their driver or from a DeviceTaintRule (kube-controller-manager:
//! `device-taint-eviction-controller`).

mod plan;

use crate::objects::{ignore_gone_or_changed, is_active, name, node_name, uid};
use crate::{Context, Informers, pods};
use api_client::devices::{allocation, consumers};
use api_client::events::Level;
use api_client::worker::{self, Next};
use api_client::{Key, Queue, Recorder};
use jiff::Timestamp;
use k8s_openapi::api::resource::v1::DeviceTaintRule;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::api::{Patch, PatchParams};
use kube::{Api, Client};
use plan::{NO_EXECUTE, Taints};
use serde_json::json;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

const NAME: &str = "device-taint-eviction-controller";
/// Time between two scans of all claims while there are changes or pods to evict.
const SCAN_INTERVAL: Duration = Duration::from_secs(1);
const IN_PROGRESS: &str = "EvictionInProgress";

pub fn start(context: &Context) {
    let queue = Queue::with_backoff_max("device_taint_eviction", SCAN_INTERVAL);
    let keys = queue.clone();
    let enqueue = move || keys.add_after(Key::new("", "all"), SCAN_INTERVAL);
    let (informers, for_slices, for_rules) = (Arc::clone(&context.informers), enqueue.clone(), enqueue.clone());
    informers.resource_slices.on_change(move |_| for_slices());
    informers.taint_rules.on_change(move |_| for_rules());
    informers.resource_claims.on_change(move |_| enqueue());
    let (client, recorder) = ((context.client_for)(NAME), context.recorder.named(NAME));
    worker::start(&queue, 1, &context.supervisor, move |_| {
        scan(Arc::clone(&informers), client.clone(), recorder.clone())
    });
}

async fn scan(informers: Arc<Informers>, client: Client, recorder: Recorder) -> Result<Next, kube::Error> {
    let (slices, rules) = (informers.resource_slices.index().list(), informers.taint_rules.index().list());
    let (taints, now) = (Taints::new(&slices, &rules), Timestamp::now());
    let (mut due, mut by_rule, mut next) = (BTreeMap::new(), BTreeMap::<_, BTreeSet<Key>>::new(), Next::Wait);
    for claim in informers.resource_claims.index().list() {
        for cause in allocation(&claim).map(|allocation| taints.causes(allocation)).unwrap_or_default() {
            for consumer in consumers(&claim) {
                if !cause.is_preview {
                    next = Next::After(SCAN_INTERVAL);
                }
                let key = Key::new(claim.metadata.namespace.clone().unwrap_or_default(), &consumer.name);
                let pod = informers.pods.index().get(&key).filter(|pod| uid(&pod.metadata) == consumer.uid);
                let Some(pod) = pod.filter(|pod| is_active(pod) && !node_name(pod).is_empty()) else { continue };
                by_rule.entry(cause.rule).or_default().insert(key.clone());
                if !cause.is_preview && cause.due_seconds <= now.as_second() {
                    due.insert(key, pod);
                }
            }
        }
    }
    // One pod that cannot be deleted does not protect the others.
    let mut outcome = Ok(());
    for pod in due.values() {
        recorder.event(pod.as_ref(), Level::Normal, "DeviceTaintManagerEviction", "Marking for deletion");
        let message = "Device Taint manager: deleting due to NoExecute taint";
        outcome = outcome.and(pods::evict(&client, pod, "DeletionByDeviceTaintManager", message, now).await);
    }
    for rule in &rules {
        report(&client, rule, by_rule.get(&Some(name(&rule.metadata))).map_or(0, BTreeSet::len), now).await?;
    }
    outcome.map(|()| next)
}

/// Writes the number of affected pods into the status of a rule.
async fn report(client: &Client, rule: &DeviceTaintRule, pods: usize, now: Timestamp) -> Result<(), kube::Error> {
    let (status, reason, message) = match (rule.spec.taint.effect == NO_EXECUTE, pods) {
        (true, 0) => ("False", "Completed", "No pods need to be evicted.".to_owned()),
        (true, _) => ("True", "PodsPendingEviction", format!("Pods that need to be evicted: {pods}.")),
        (false, _) => ("False", "NoEffect", format!("Pods that the effect NoExecute would evict: {pods}.")),
    };
    let mut conditions = rule.status.iter().flat_map(|status| status.conditions.iter().flatten());
    let stored = conditions.find(|condition| condition.type_ == IN_PROGRESS && condition.status == status);
    if stored.is_some_and(|stored| stored.message == message && stored.observed_generation == rule.metadata.generation)
    {
        return Ok(());
    }
    let condition = json!({
        "type": IN_PROGRESS, "status": status, "reason": reason, "message": message, "observedGeneration": rule.metadata.generation,
        "lastTransitionTime": stored.map_or(Time(now), |stored| stored.last_transition_time.clone()),
    });
    let patch =
        Patch::Strategic(json!({ "metadata": { "uid": rule.metadata.uid }, "status": { "conditions": [condition] } }));
    let api: Api<DeviceTaintRule> = Api::all(client.clone());
    ignore_gone_or_changed(api.patch_status(name(&rule.metadata), &PatchParams::default(), &patch).await)
}
