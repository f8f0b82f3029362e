//! Creates the claims of ephemeral volumes, which are deleted with their pods (kube-controller-manager:
//! `ephemeral-volume-controller`).

use crate::Context;
use crate::objects::{controller_reference, error_message, is_terminating};
use api_client::events::Level;
use api_client::volumes::{check_owner, claims_of_pod};
use api_client::worker::{self, Next};
use api_client::{Delta, Key, Queue, Recorder};
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::api::PostParams;
use kube::{Api, Client};
use std::sync::Arc;

/// Pods processed at a time (kube-controller-manager: `--concurrent-ephemeralvolume-syncs`).
const WORKERS: usize = 5;
const NAME: &str = "ephemeral-volume-controller";
/// Source of the events.
const COMPONENT: &str = "ephemeral_volume";

pub fn start(context: &Context) {
    let queue = Queue::new("ephemeral_volume");
    let keys = queue.clone();
    context.informers.pods.on_change(move |delta| {
        let pod = delta.object();
        if matches!(delta, Delta::Applied { .. }) && has_ephemeral_volume(pod) {
            keys.add(Key::of(pod.as_ref()));
        }
    });
    let (keys, pods) = (queue.clone(), Arc::clone(&context.informers.pods));
    context.informers.claims.on_change(move |delta| {
        // The claim of an existing pod is created again. Its name is `POD-VOLUME`, and it may have had another owner or none.
        if let Delta::Deleted(claim) = delta {
            let Key { namespace, name } = Key::of(claim.as_ref());
            let prefixes = name.match_indices('-').map(|(end, _)| &name[..end]);
            prefixes.filter_map(|pod| pods.index().existing_key(&namespace, pod)).for_each(|key| keys.add(key));
        }
    });
    context.informers.claims.queue_matching_on_list(&context.informers.pods, &queue, has_ephemeral_volume);
    let controller = Arc::new(Controller {
        client: (context.client_for)(NAME),
        recorder: context.recorder.named(COMPONENT),
        context: context.clone(),
    });
    worker::start(&queue, WORKERS, &context.supervisor, move |key| {
        let controller = Arc::clone(&controller);
        async move { controller.reconcile(&key).await.map(|()| Next::Wait) }
    });
}

fn has_ephemeral_volume(pod: &Pod) -> bool {
    claims_of_pod(pod).any(|claim| claim.is_ephemeral)
}

struct Controller {
    client: Client,
    recorder: Recorder,
    context: Context,
}

impl Controller {
    async fn reconcile(&self, key: &Key) -> Result<(), String> {
        let Some(pod) = self.context.informers.pods.index().get(key) else { return Ok(()) };
        if is_terminating(&pod.metadata) {
            return Ok(());
        }
        for own in claims_of_pod(&pod).filter(|claim| claim.is_ephemeral) {
            let outcome = self.ensure(&pod, own.volume, &own.claim).await;
            outcome.map_err(|error| {
                let message = format!("ephemeral volume {}: {error}", own.volume);
                self.recorder.event(pod.as_ref(), Level::Warning, "FailedBinding", message.clone());
                message
            })?;
        }
        Ok(())
    }

    async fn ensure(&self, pod: &Pod, volume: &str, claim: &str) -> Result<(), String> {
        let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
        if let Some(known) = self.context.informers.claims.index().get(&Key::new(namespace, claim)) {
            return check_owner(&known, pod);
        }
        let Some(new) = new_claim(pod, volume, claim) else { return Ok(()) };
        let api: Api<PersistentVolumeClaim> = Api::namespaced(self.client.clone(), namespace);
        let failed = |error: kube::Error| format!("create PVC {claim}: {}", error_message(&error));
        match api.create(&PostParams::default(), &new).await {
            // The informer does not show it yet.
            Err(kube::Error::Api(status)) if status.code == 409 => {
                check_owner(&api.get(claim).await.map_err(failed)?, pod)
            }
            outcome => outcome.map(drop).map_err(failed),
        }
    }
}

/// The claim for a volume of a pod.
fn new_claim(pod: &Pod, volume: &str, claim: &str) -> Option<PersistentVolumeClaim> {
    let mut volumes = pod.spec.as_ref()?.volumes.iter().flatten();
    let template = volumes.find(|own| own.name == volume)?.ephemeral.as_ref()?.volume_claim_template.clone()?;
    let metadata = template.metadata.unwrap_or_default();
    Some(PersistentVolumeClaim {
        metadata: ObjectMeta {
            name: Some(claim.to_owned()),
            namespace: pod.metadata.namespace.clone(),
            labels: metadata.labels,
            annotations: metadata.annotations,
            owner_references: Some(vec![controller_reference(pod)]),
            ..ObjectMeta::default()
        },
        spec: Some(template.spec),
        status: None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing;
    use api_client::testing::Server;
    use serde_json::json;
    use std::time::Duration;

    // proves: CT-30
    #[tokio::test]
    async fn a_pod_gets_a_claim_of_its_own() {
        const CLAIM: &str = "/api/v1/namespaces/a/persistentvolumeclaims/p-cache";
        let server = Server::default();
        let context = testing::context(&server.client());
        let controller =
            Controller { client: server.client(), recorder: testing::recorder(), context: context.clone() };
        let template = json!({"metadata": {"labels": {"a": "b"}}, "spec": {"accessModes": ["ReadWriteOnce"]}});
        let volumes =
            json!([{"name": "cache", "ephemeral": {"volumeClaimTemplate": template}}, {"name": "tmp", "emptyDir": {}}]);
        let pod = json!({"metadata": {"name": "p", "namespace": "a", "uid": "u"}, "spec": {"containers": [], "volumes": volumes}});
        context.informers.pods.apply(serde_json::from_value(pod).unwrap());
        let key = Key::new("a", "p");
        controller.reconcile(&key).await.unwrap();
        let mut claim = server.get(CLAIM).unwrap();
        assert_eq!(
            (&claim["metadata"]["ownerReferences"][0]["uid"], &claim["metadata"]["labels"]["a"]),
            (&json!("u"), &json!("b"))
        );
        context.informers.claims.apply(serde_json::from_value(claim.clone()).unwrap());
        controller.reconcile(&key).await.unwrap();

        claim["metadata"]["ownerReferences"] = json!([]);
        context.informers.claims.apply(serde_json::from_value(claim).unwrap());
        let error = controller.reconcile(&key).await.unwrap_err();
        assert_eq!(error, "ephemeral volume cache: PVC a/p-cache was not created for pod a/p (pod is not owner)");
    }

    #[tokio::test(start_paused = true)]
    async fn a_pod_gets_its_claim_when_a_foreign_one_with_that_name_is_deleted() {
        let server = Server::default();
        let context = testing::context(&server.client());
        let (pods, claims) = (&context.informers.pods, &context.informers.claims);
        let spec = json!({"volumes": [{"name": "c-d", "ephemeral": {"volumeClaimTemplate": {"spec": {}}}}]});
        pods.apply(testing::typed(json!({"metadata": {"name": "a-b", "namespace": "n", "uid": "u"}, "spec": spec})));
        claims.apply(testing::typed(json!({"metadata": {"name": "a-b-c-d", "namespace": "n"}})));
        start(&context);
        // The next retry is then due in a minute.
        tokio::time::sleep(Duration::from_secs(100)).await;
        claims.delete(&Key::new("n", "a-b-c-d"));
        tokio::time::sleep(Duration::from_secs(1)).await;
        assert_eq!(server.writes(), ["POST /api/v1/namespaces/n/persistentvolumeclaims"]);
    }
}
