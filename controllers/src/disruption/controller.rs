//! Watches PodDisruptionBudgets and pods, and writes the status of the budgets.

use super::plan::{self, Scale};
use crate::objects::{controller_of, error_message, ignore_gone_or_changed, name, selected, selector_text, uid};
use crate::pods::patch_condition_if;
use crate::search::Search;
use crate::{Context, discover};
use api_client::errors::is_invalid_name;
use api_client::events::Level;
use api_client::selector::{matches_labels, may_match_labels, selector_size};
use api_client::worker::{self, Next};
use api_client::{Delta, Key, Queue, Recorder};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::api::policy::v1::{PodDisruptionBudget, PodDisruptionBudgetStatus};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{LabelSelector, OwnerReference, Time};
use kube::api::{DynamicObject, PostParams};
use kube::core::ApiResource;
use kube::{Api, Client};
use serde_json::json;
use std::collections::HashMap;
use std::sync::Arc;

const NAME: &str = "disruption-controller";
/// Source of events, as in kube-controller-manager.
const COMPONENT: &str = "controllermanager";
/// kube-controller-manager has one worker for each queue.
const WORKERS: usize = 1;
/// Longest delay after the replicas of an owner could not be read. The budget allows no disruption meanwhile.
const RETRY_MAX: std::time::Duration = std::time::Duration::from_secs(30);

pub fn start(context: &Context) {
    let controller = Controller::new(context);
    let (queue, stale) = (controller.queue.clone(), controller.stale.clone());
    let of_pods = Arc::clone(&controller);
    worker::start(&queue, WORKERS, &context.supervisor, move |key| {
        let controller = Arc::clone(&controller);
        async move { controller.reconcile(key).await }
    });
    worker::start(&stale, WORKERS, &context.supervisor, move |key| {
        let controller = Arc::clone(&of_pods);
        async move { controller.reset(key).await }
    });
}

pub(super) struct Controller {
    client: Client,
    context: Context,
    recorder: Recorder,
    /// Budgets.
    pub(super) queue: Queue<Key>,
    /// Pods with the condition `DisruptionTarget` that are not being deleted.
    stale: Queue<Key>,
}

impl Controller {
    pub(super) fn new(context: &Context) -> Arc<Self> {
        let controller = Arc::new(Self {
            client: (context.client_for)(NAME),
            context: context.clone(),
            recorder: context.recorder.named(COMPONENT),
            queue: Queue::fair("disruption"),
            stale: Queue::new("stale_pod_disruption"),
        });
        controller.watch();
        controller
    }

    fn watch(self: &Arc<Self>) {
        let keys = self.queue.clone();
        self.context.informers.budgets.on_change(move |delta| keys.add(Key::of(delta.object().as_ref())));
        let controller = Arc::clone(self);
        let budgets = Search::new(&self.context.informers.budgets, &self.queue, &self.context.supervisor);
        self.context.informers.pods.on_change(move |delta| {
            budgets.queue_selecting(namespace_of(delta.object()), &delta.states(), |budget, labels| {
                may_match_labels(selector_of(budget), labels)
            });
            if let Delta::Applied { new, .. } = delta
                && let Some(left) = plan::disruption_left(new, Timestamp::now())
            {
                controller.stale.add_after(Key::of(new.as_ref()), left);
            }
        });
    }

    pub(super) async fn reconcile(&self, key: Key) -> Result<Next, kube::Error> {
        let Some(budget) = self.context.informers.budgets.index().get(&key) else { return Ok(Next::Wait) };
        let pods = self.context.informers.pods.index().in_namespace(&key.namespace);
        let size = selector_size(selector_of(&budget));
        let pods = selected(pods, size, |pod| matches_labels(selector_of(&budget), pod.metadata.labels.as_ref())).await;
        if pods.is_empty() {
            self.recorder.event(budget.as_ref(), Level::Normal, "NoPods", "No matching pods found");
        }
        let now = Timestamp::now();
        let outcome = self.custom_scales(&budget, &pods).await.and_then(|custom| {
            let scale =
                |owner: &OwnerReference| self.scale(&key.namespace, owner).or_else(|| custom.get(&owner.uid).cloned());
            plan::outcome(&budget, &pods, &scale, now)
        });
        let outcome = match outcome {
            Ok(outcome) => outcome,
            Err(message) => {
                let text = format!("Failed to calculate the number of expected pods: {message}");
                self.recorder.event(budget.as_ref(), Level::Warning, "CalculateExpectedPodCountFailed", text);
                self.write(&budget, plan::failed(&budget, message, now)).await?;
                self.queue.add_after(key, RETRY_MAX);
                return Ok(Next::Retry);
            }
        };
        if outcome.has_unmanaged {
            let selector = selector_text(selector_of(&budget));
            let text = format!(
                "Pods selected by this PodDisruptionBudget (selector: {selector}) were found to be unmanaged. As a result, the \
                 status of the PDB cannot be calculated correctly, which may result in undefined behavior. To account for these \
                 pods please set \".spec.minAvailable\" field of the PDB to an integer value."
            );
            self.recorder.event(budget.as_ref(), Level::Warning, "UnmanagedPods", text);
        }
        for pod in &outcome.not_deleted {
            let text = format!("Pod was expected by PDB {key} to be deleted but it wasn't");
            self.recorder.event(pod.as_ref(), Level::Warning, "NotDeleted", text);
        }
        self.write(&budget, outcome.status).await?;
        Ok(outcome.recheck.map_or(Next::Wait, Next::After))
    }

    /// Reads the subresource `scale` of the owners that no informer shows, by uid, if the budget needs their replicas. It stops at
    /// the first missing owner or error, after which the budget allows no disruption. The error is a message.
    async fn custom_scales(
        &self,
        budget: &PodDisruptionBudget,
        pods: &[Arc<Pod>],
    ) -> Result<HashMap<String, Scale>, String> {
        let (mut scales, namespace) = (HashMap::new(), budget.metadata.namespace.as_deref().unwrap_or_default());
        let owners = pods.iter().filter_map(|pod| controller_of(&pod.metadata));
        let unknown = owners.filter(|owner| plan::needs_replicas(budget) && self.scale(namespace, owner).is_none());
        // In the order of the pods, so that the budget's error names the first pod with a missing owner.
        let unknown: Vec<_> = unknown.collect();
        if unknown.is_empty() {
            return Ok(scales);
        }
        let kinds = discover::kinds(&self.client).await.map_err(|error| error_message(&error))?;
        for owner in unknown {
            if scales.contains_key(&owner.uid) {
                continue;
            }
            let kind = discover::find(&kinds, &owner.api_version, &owner.kind)
                .map_err(|_| format!("no matches for kind {:?} in version {:?}", owner.kind, owner.api_version))?;
            let api: Api<DynamicObject> = Api::namespaced_with(self.client.clone(), namespace, kind);
            let scale = match api.get_scale(&owner.name).await {
                Ok(scale) => scale,
                Err(kube::Error::Api(status)) if status.code == 404 => {
                    self.check_scalable(kind).await?;
                    break;
                }
                Err(error) if is_invalid_name(&error) => break,
                Err(error) => return Err(error_message(&error)),
            };
            if uid(&scale.metadata) != owner.uid {
                break;
            }
            let replicas = scale.spec.and_then(|spec| spec.replicas).unwrap_or(0);
            scales.insert(owner.uid.clone(), Scale { uid: owner.uid.clone(), replicas });
        }
        Ok(scales)
    }

    /// Fails with a message unless the kind has the subresource `scale`.
    async fn check_scalable(&self, kind: &ApiResource) -> Result<(), String> {
        let (list, shown) = match kind.group.as_str() {
            "" => (self.client.list_core_api_resources(&kind.version).await, kind.plural.clone()),
            group => {
                (self.client.list_api_group_resources(&kind.api_version).await, format!("{}.{group}", kind.plural))
            }
        };
        let (list, wanted) = (list.map_err(|error| error_message(&error))?, format!("{}/scale", kind.plural));
        if list.resources.iter().any(|resource| resource.name == wanted) {
            return Ok(());
        }
        Err(format!("{shown} does not implement the scale subresource"))
    }

    /// The workload behind a controller reference. A ReplicaSet of a Deployment has the replicas of the Deployment.
    fn scale(&self, namespace: &str, owner: &OwnerReference) -> Option<Scale> {
        let informers = &self.context.informers;
        let key = Key::new(namespace, owner.name.as_str());
        let scale = |uid: &str, replicas: Option<i32>| Scale { uid: uid.to_owned(), replicas: replicas.unwrap_or(1) };
        let found = match owner.kind.as_str() {
            "ReplicaSet" => {
                let set = informers.replica_sets.index().get(&key).filter(|set| uid(&set.metadata) == owner.uid)?;
                match controller_of(&set.metadata).filter(|owner| owner.kind == "Deployment") {
                    Some(owner) => return self.scale(namespace, owner),
                    None => scale(uid(&set.metadata), set.spec.replicas),
                }
            }
            "Deployment" => {
                let deployment = informers.deployments.index().get(&key)?;
                scale(uid(&deployment.metadata), deployment.spec.replicas)
            }
            "StatefulSet" => {
                let set = informers.stateful_sets.index().get(&key)?;
                scale(uid(&set.metadata), set.spec.replicas)
            }
            "ReplicationController" => {
                let controller = informers.replication_controllers.index().get(&key)?;
                scale(uid(&controller.metadata), controller.spec.as_ref()?.replicas)
            }
            _ => return None,
        };
        Some(found).filter(|scale| scale.uid == owner.uid)
    }

    async fn write(&self, budget: &PodDisruptionBudget, status: PodDisruptionBudgetStatus) -> Result<(), kube::Error> {
        if budget.status.as_ref() == Some(&status) {
            return Ok(());
        }
        let namespace = budget.metadata.namespace.as_deref().unwrap_or_default();
        let api: Api<PodDisruptionBudget> = Api::namespaced(self.client.clone(), namespace);
        let fresh = PodDisruptionBudget { status: Some(status), ..budget.clone() };
        let own = name(&budget.metadata);
        // After a conflict the watch shows the change of the API server, which triggers the next reconciliation.
        ignore_gone_or_changed(api.replace_status(own, &PostParams::default(), &fresh).await)
    }

    /// Resets the condition of a pod that was to be evicted but was not deleted.
    pub(super) async fn reset(&self, key: Key) -> Result<Next, kube::Error> {
        let Some(pod) = self.context.informers.pods.index().get(&key) else { return Ok(Next::Wait) };
        let now = Timestamp::now();
        match plan::disruption_left(&pod, now) {
            None => return Ok(Next::Wait),
            Some(left) if !left.is_zero() => return Ok(Next::After(left)),
            Some(_) => {}
        }
        let condition = json!({
            "type": "DisruptionTarget", "status": "False", "reason": null, "message": null,
            "lastTransitionTime": Time(now), "observedGeneration": pod.metadata.generation,
        });
        // A new eviction may have set the condition again. After a conflict, the change of the pod queues it again.
        let preconditions = json!({ "resourceVersion": pod.metadata.resource_version });
        patch_condition_if(&self.client, &pod, preconditions, condition).await?;
        Ok(Next::Wait)
    }
}

fn namespace_of(pod: &Pod) -> &str {
    pod.metadata.namespace.as_deref().unwrap_or_default()
}

fn selector_of(budget: &PodDisruptionBudget) -> Option<&LabelSelector> {
    budget.spec.as_ref()?.selector.as_ref()
}
