//! Creates the ResourceClaims of pods from templates, and releases claims when their pods have ended (kube-controller-manager:
//! `resourceclaim-controller`). The scheduler allocates the devices.

mod generate;
mod release;

use crate::objects::{controller_of, is_finished, is_terminating, node_name, uid};
use crate::{Context, Informers};
use api_client::devices::claims_of_pod;
use api_client::worker;
use api_client::{Delta, Key, Queue, Recorder, Writes};
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::api::resource::v1::ResourceClaim;
use kube::Client;
use std::sync::Arc;
use std::time::Duration;

const NAME: &str = "resource-claim-controller";
const WORKERS: usize = 5;
/// Longest time between two checks of a pod that waits for a template or an allocation, and between two attempts to release a claim.
const RETRY_MAX: Duration = Duration::from_secs(10);
/// Annotation of a generated claim with the name of its entry in the pod.
const POD_CLAIM_NAME: &str = "resource.kubernetes.io/pod-claim-name";

struct Controller {
    client: Client,
    recorder: Recorder,
    informers: Arc<Informers>,
    /// Generated claims by the key of their pod.
    writes: Writes<ResourceClaim>,
}

pub fn start(context: &Context) {
    let (pods, claims) = follow(context);
    let controller = Arc::new(Controller {
        client: (context.client_for)(NAME),
        recorder: context.recorder.named("resource_claim"),
        informers: Arc::clone(&context.informers),
        writes: Writes::new(&context.informers.resource_claims),
    });
    let own = Arc::clone(&controller);
    worker::start(&pods, WORKERS, &context.supervisor, move |key| Arc::clone(&own).sync_pod(key));
    worker::start(&claims, WORKERS, &context.supervisor, move |key| Arc::clone(&controller).sync_claim(key));
}

/// Returns the queues of pods and of claims, which the informers fill.
fn follow(context: &Context) -> (Queue<Key>, Queue<Key>) {
    let [pods, claims] = ["resource_claim_pod", "resource_claim"].map(|name| Queue::with_backoff_max(name, RETRY_MAX));
    let (pod_keys, claim_keys, known) = (pods.clone(), claims.clone(), Arc::clone(&context.informers.resource_claims));
    context.informers.pods.on_change(move |delta| {
        let pod = delta.object().as_ref();
        if claims_of_pod(pod).next().is_none() {
            return;
        }
        let key = Key::of(pod);
        claims_of_pod(pod)
            .filter_map(|(_, name)| known.index().existing_key(&key.namespace, name.get()?))
            .for_each(|claim| claim_keys.add(claim));
        // Not at each update of the pod: a tenant can make it the owner of any number of claims.
        let was_done = matches!(delta, Delta::Applied { old: Some(old), .. } if is_done(old));
        if matches!(delta, Delta::Deleted(_)) || (is_done(pod) && !was_done) {
            known
                .index()
                .owned_by(&key.namespace, uid(&pod.metadata))
                .iter()
                .for_each(|claim| claim_keys.add(Key::of(claim.as_ref())));
        }
        pod_keys.add(key);
    });
    let (pod_keys, claim_keys, known) = (pods.clone(), claims.clone(), Arc::clone(&context.informers.pods));
    context.informers.resource_claims.on_change(move |delta| {
        let key = Key::of(delta.object().as_ref());
        // A pod that has lost its generated claim gets a new one.
        let [old, new] = delta.states().map(|state| state.and_then(|claim| controller_of(&claim.metadata)));
        if old != new
            && let Some(owner) = old.filter(|owner| owner.kind == "Pod")
            && let Some(pod) = known.index().existing_key(&key.namespace, &owner.name)
        {
            pod_keys.add(pod);
        }
        claim_keys.add(key);
    });
    context.informers.pods.queue_on_list(&context.informers.resource_claims, &claims);
    let has_claims = |pod: &Pod| claims_of_pod(pod).next().is_some();
    context.informers.resource_claims.queue_matching_on_list(&context.informers.pods, &pods, has_claims);
    (pods, claims)
}

/// True if no container of the pod runs or will run.
fn is_done(pod: &Pod) -> bool {
    is_finished(pod) || is_terminating(&pod.metadata) && node_name(pod).is_empty()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{context, recorder, typed};
    use api_client::Cached;
    use api_client::devices::CLAIMS_MAX;
    use api_client::testing::Server;
    use serde_json::{Value, json};

    fn trimmed<K: Cached>(object: Value) -> K {
        let mut object: K = typed(object);
        object.trim();
        object
    }

    #[tokio::test]
    async fn claims_are_created_reserved_and_released_with_unpacked_parameters() {
        let (server, informers) = (Server::default(), Arc::new(Informers::detached()));
        let meta = |name: &str| json!({"name": name, "namespace": "a", "uid": name});
        let spec = json!({"devices": {"config": [{"opaque": {"driver": "d", "parameters": {"a": 0}}}]}});
        let status = json!({"allocation": {}, "reservedFor": [{"resource": "pods", "name": "gone", "uid": "gone"}]});
        for name in ["reserved", "released"] {
            let claim = json!({"metadata": meta(name), "spec": spec, "status": status});
            server.put(&format!("/apis/resource.k8s.io/v1/namespaces/a/resourceclaims/{name}"), claim.clone());
            informers.resource_claims.apply(trimmed(claim));
        }
        informers.claim_templates.apply(trimmed(json!({"metadata": meta("t"), "spec": {"spec": spec}})));
        let entries =
            json!([{"name": "x", "resourceClaimName": "reserved"}, {"name": "y", "resourceClaimTemplateName": "t"}]);
        let pod = json!({"metadata": meta("p"), "spec": {"nodeName": "n", "resourceClaims": entries}});
        server.put("/api/v1/namespaces/a/pods/p", pod.clone());
        informers.pods.apply(typed(pod));
        let writes = Writes::new(&informers.resource_claims);
        let controller = Arc::new(Controller { client: server.client(), recorder: recorder(), informers, writes });
        Arc::clone(&controller).sync_pod(Key::new("a", "p")).await.unwrap();
        controller.sync_claim(Key::new("a", "released")).await.unwrap();
        assert_eq!(server.writes().iter().filter(|write| write.contains("/resourceclaims")).count(), 3);
        assert_eq!(server.objects().iter().filter(|(_, object)| object["spec"] == spec).count(), 3);
    }

    #[tokio::test]
    async fn a_pod_with_too_many_claims_to_run_gets_none() {
        for (count, created) in [(CLAIMS_MAX, CLAIMS_MAX), (CLAIMS_MAX + 1, 0)] {
            let (server, informers) = (Server::default(), Arc::new(Informers::detached()));
            let meta = |name: &str| json!({"name": name, "namespace": "a", "uid": name});
            informers.claim_templates.apply(trimmed(json!({"metadata": meta("t"), "spec": {"spec": {}}})));
            let entry = |number| json!({"name": format!("c{number}"), "resourceClaimTemplateName": "t"});
            let pod =
                json!({"metadata": meta("p"), "spec": {"resourceClaims": Value::from_iter((0..count).map(entry))}});
            server.put("/api/v1/namespaces/a/pods/p", pod.clone());
            informers.pods.apply(typed(pod));
            let writes = Writes::new(&informers.resource_claims);
            let controller = Arc::new(Controller { client: server.client(), recorder: recorder(), informers, writes });
            assert_eq!(controller.sync_pod(Key::new("a", "p")).await.unwrap(), api_client::worker::Next::Wait);
            assert_eq!(server.writes().iter().filter(|write| write.contains("/resourceclaims")).count(), created);
        }
    }

    #[tokio::test]
    async fn the_claims_that_a_pod_owns_are_not_read_at_each_update() {
        let context = context(&Server::default().client());
        let (_, claims) = follow(&context);
        let owner = json!({"apiVersion": "v1", "kind": "Pod", "name": "p", "uid": "p", "controller": true});
        let claim = json!({"metadata": {"name": "c", "namespace": "a", "ownerReferences": [owner]}, "spec": {}});
        context.informers.resource_claims.apply(typed(claim));
        for (version, phase, queued) in [("1", "Running", 0), ("2", "Failed", 1), ("3", "Failed", 0)] {
            while !claims.is_empty() {
                claims.done(&claims.next().await);
            }
            let metadata = json!({"name": "p", "namespace": "a", "uid": "p", "resourceVersion": version});
            let spec = json!({"resourceClaims": [{"name": "x", "resourceClaimTemplateName": "t"}]});
            let pod = json!({"metadata": metadata, "spec": spec, "status": {"phase": phase}});
            context.informers.pods.apply(typed(pod));
            assert_eq!(claims.len(), queued, "version {version}");
        }
        context.informers.pods.delete(&Key::new("a", "p"));
        assert_eq!(claims.len(), 1);
    }

    #[tokio::test]
    async fn a_resource_claim_that_does_not_exist_is_not_queued() {
        let context = context(&Server::default().client());
        let (_, claims) = follow(&context);
        let spec = json!({"resourceClaims": [{"name": "x", "resourceClaimName": "missing"}]});
        context.informers.pods.apply(typed(json!({"metadata": {"name": "p", "namespace": "a"}, "spec": spec})));
        assert!(claims.is_empty());
    }

    #[tokio::test]
    async fn a_pod_is_queued_when_its_generated_claim_is_deleted() {
        let context = context(&Server::default().client());
        let (pods, _) = follow(&context);
        let spec = json!({"resourceClaims": [{"name": "x", "resourceClaimTemplateName": "t"}]});
        context.informers.pods.apply(typed(json!({"metadata": {"name": "p", "namespace": "a"}, "spec": spec})));
        pods.done(&pods.next().await);
        let owner = json!({"apiVersion": "v1", "kind": "Pod", "name": "p", "uid": "p", "controller": true});
        let claim = json!({"metadata": {"name": "c", "namespace": "a", "ownerReferences": [owner]}, "spec": {}});
        context.informers.resource_claims.apply(typed(claim));
        assert!(pods.is_empty());
        context.informers.resource_claims.delete(&Key::new("a", "c"));
        assert_eq!(pods.len(), 1);
    }
}
