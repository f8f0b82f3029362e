//! Watches Deployments and their ReplicaSets, and carries out the plan one step at a time.

use super::numbers::{recreates, set_replicas};
use super::plan::{self, Observed, Step};
use super::progress;
use super::template::{self, REVISION};
use crate::objects::{controller_of, error_message, is_namespace_terminating, is_terminating, name, uid};
use crate::search::Search;
use crate::{Context, ownership};
use api_client::events::Level;
use api_client::selector::may_match_labels;
use api_client::worker::{self, Next};
use api_client::{Key, Queue, Recorder};
use jiff::Timestamp;
use k8s_openapi::api::apps::v1::{Deployment, DeploymentStatus, ReplicaSet};
use kube::api::{DeleteParams, Patch, PatchParams, PostParams, Preconditions};
use kube::{Api, Client};
use serde_json::json;
use std::sync::Arc;
use std::time::Duration;

/// Deployments reconciled at a time (kube-controller-manager: `--concurrent-deployment-syncs`).
const WORKERS: usize = 5;
const NAME: &str = "deployment-controller";
/// Hash collisions of one Deployment; a further one is an error with an event. Every new set collides if the API server or a
/// webhook changes its template. kube-controller-manager then creates sets without end.
const COLLISIONS_MAX: i32 = 100;

pub fn start(context: &Context) {
    let controller = Arc::new(Controller {
        client: (context.client_for)(NAME),
        context: context.clone(),
        recorder: context.recorder.named(NAME),
        queue: Queue::new("deployment"),
    });
    controller.watch();
    let queue = controller.queue.clone();
    worker::start(&queue, WORKERS, &context.supervisor, move |key| {
        let controller = Arc::clone(&controller);
        async move { controller.reconcile(key).await }
    });
}

struct Controller {
    client: Client,
    context: Context,
    recorder: Recorder,
    queue: Queue<Key>,
}

impl Controller {
    fn watch(self: &Arc<Self>) {
        self.context.informers.replica_sets.queue_on_list(&self.context.informers.deployments, &self.queue);
        let queue = self.queue.clone();
        self.context.informers.deployments.on_change(move |delta| queue.add(Key::of(delta.object().as_ref())));
        let controller = Arc::clone(self);
        let deployments = Search::new(&self.context.informers.deployments, &self.queue, &self.context.supervisor);
        self.context.informers.replica_sets.on_change(move |delta| {
            if let api_client::Delta::Applied { old: Some(old), new } = delta
                && controller_of(&old.metadata) != controller_of(&new.metadata)
            {
                controller.set_changed(old, &deployments);
            }
            controller.set_changed(delta.object(), &deployments);
        });
        // With the strategy Recreate, the rollout continues when the old pods are gone.
        let controller = Arc::clone(self);
        self.context.informers.pods.on_change(move |delta| {
            if let api_client::Delta::Deleted(pod) = delta {
                controller.pod_gone(&pod.metadata);
            }
        });
    }

    fn set_changed(&self, set: &Arc<ReplicaSet>, deployments: &Arc<Search<Deployment>>) {
        let namespace = set.metadata.namespace.as_deref().unwrap_or_default();
        match controller_of(&set.metadata) {
            Some(owner) if owner.kind == "Deployment" => {
                if let Some(key) = self.context.informers.deployments.index().existing_key(namespace, &owner.name) {
                    self.queue.add(key);
                }
            }
            Some(_) => {}
            None => {
                deployments.queue_selecting(namespace, &[Some(&**set)], |deployment, labels| {
                    may_match_labels(Some(&deployment.spec.selector), labels)
                });
            }
        }
    }

    fn pod_gone(&self, pod: &k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta) {
        let namespace = pod.namespace.as_deref().unwrap_or_default();
        let Some(owner) = controller_of(pod).filter(|owner| owner.kind == "ReplicaSet") else { return };
        let set = self.context.informers.replica_sets.index().get(&Key::new(namespace, owner.name.as_str()));
        let Some(set) = set else { return };
        let Some(owner) = controller_of(&set.metadata) else { return };
        let key = Key::new(namespace, owner.name.as_str());
        if self.context.informers.deployments.index().get(&key).is_some_and(|deployment| recreates(&deployment)) {
            self.queue.add(key);
        }
    }

    async fn reconcile(&self, key: Key) -> Result<Next, kube::Error> {
        let Some(deployment) = self.context.informers.deployments.index().get(&key) else { return Ok(Next::Wait) };
        let sets = self.claim(&deployment, &key).await?;
        let (new, old) = template::split(&deployment, &sets).await;
        let pods = if recreates(&deployment) {
            sets.iter()
                .flat_map(|set| self.context.informers.pods.index().owned_by(&key.namespace, uid(&set.metadata)))
                .collect()
        } else {
            Vec::new()
        };
        let observed = Observed { deployment, sets, new, old, pods, now: Timestamp::now() };
        let (step, mut status) = plan::plan(&observed);
        let revision = match step {
            Step::Revision(revision) => Some(revision),
            _ => None,
        };
        let rolls_back = matches!(step, Step::RollBack(_));
        self.carry_out(&observed, step, &mut status).await?;
        if rolls_back {
            // A write of the status would conflict. The changed Deployment is reconciled again.
            return Ok(Next::Wait);
        }
        self.update_status(&observed.deployment, &status, revision).await?;
        let seconds = progress::seconds_to_deadline(&observed.deployment, &status, observed.now);
        Ok(seconds.map_or(Next::Wait, |seconds| Next::After(Duration::from_secs(seconds))))
    }

    async fn claim(&self, deployment: &Deployment, key: &Key) -> Result<Vec<Arc<ReplicaSet>>, kube::Error> {
        let index = self.context.informers.replica_sets.index();
        let selector = Some(&deployment.spec.selector);
        let candidates = index.claimable(&key.namespace, uid(&deployment.metadata));
        let deployments = Api::namespaced(self.client.clone(), &key.namespace);
        ownership::claim_all(deployment, &deployments, selector, candidates, &self.sets(deployment)).await
    }

    /// Carries out one step. The watches report the resulting change, which triggers the next step.
    async fn carry_out(
        &self,
        observed: &Observed,
        step: Step,
        status: &mut DeploymentStatus,
    ) -> Result<(), kube::Error> {
        let deployment = &observed.deployment;
        match step {
            // The revision is written together with the status.
            Step::UpdateStatus | Step::Revision(_) => Ok(()),
            Step::Condition(condition) => {
                progress::set_condition(status, condition);
                Ok(())
            }
            Step::Create(set) => self.create(observed, &set, status).await,
            Step::Annotate(set, annotations) => {
                let seconds = deployment.spec.min_ready_seconds;
                let patch = json!({
                    "metadata": { "annotations": annotations, "resourceVersion": set.metadata.resource_version },
                    "spec": { "minReadySeconds": seconds },
                });
                let sets = self.sets(deployment);
                sets.patch(name(&set.metadata), &PatchParams::default(), &Patch::Merge(patch)).await.map(drop)
            }
            Step::RollBack(rollback) => {
                let api: Api<Deployment> = Api::namespaced(self.client.clone(), namespace(deployment));
                api.replace(name(&deployment.metadata), &PostParams::default(), &rollback.deployment).await?;
                self.recorder.event(deployment.as_ref(), rollback.level, rollback.reason, rollback.message);
                Ok(())
            }
            Step::Resize(resizes) => {
                for (set, size) in resizes {
                    self.resize(deployment, &set, size).await?;
                }
                Ok(())
            }
            Step::CleanUp(sets) => {
                for set in sets {
                    let api = self.sets(deployment);
                    let preconditions = Preconditions { uid: set.metadata.uid.clone(), resource_version: None };
                    let parameters = DeleteParams { preconditions: Some(preconditions), ..DeleteParams::background() };
                    match api.delete(name(&set.metadata), &parameters).await {
                        Ok(_) => {}
                        Err(kube::Error::Api(status)) if status.code == 404 => {}
                        Err(error) => return Err(error),
                    }
                }
                Ok(())
            }
        }
    }

    async fn create(
        &self,
        observed: &Observed,
        set: &ReplicaSet,
        status: &mut DeploymentStatus,
    ) -> Result<(), kube::Error> {
        let deployment = &observed.deployment;
        let set_name = name(&set.metadata);
        let create = async {
            ownership::check_selected(Some(&deployment.spec.selector), set).await?;
            self.sets(deployment).create(&PostParams::default(), set).await
        };
        match create.await {
            Ok(created) => {
                let message = format!("Created new replica set {set_name:?}");
                let condition =
                    progress::condition("Progressing", "True", progress::reason::NEW, &message, observed.now);
                progress::set_condition(status, condition);
                let size = set_replicas(&created);
                if size > 0 {
                    let message = format!("Scaled up replica set {set_name} from 0 to {size}");
                    self.recorder.event(deployment.as_ref(), Level::Normal, "ScalingReplicaSet", message);
                }
                Ok(())
            }
            Err(kube::Error::Api(error)) if error.code == 409 => {
                // Either this controller created the set and the index does not show it yet, or another template has the
                // same hash. The second case requires another hash.
                let existing = self.sets(deployment).get(set_name).await?;
                let ours =
                    controller_of(&existing.metadata).is_some_and(|owner| owner.uid == uid(&deployment.metadata));
                let same = template::has_template(deployment, &existing);
                if ours && same {
                    return Ok(());
                }
                let collisions = status.collision_count.unwrap_or(0);
                if collisions >= COLLISIONS_MAX {
                    let message = format!("Failed to create new replica set {set_name:?}: too many hash collisions");
                    self.recorder.event(deployment.as_ref(), Level::Warning, progress::reason::CREATE_ERROR, message);
                    return Err(kube::Error::Api(error));
                }
                status.collision_count = Some(collisions + 1);
                Ok(())
            }
            Err(error) if is_namespace_terminating(&error) => Ok(()),
            Err(error) => {
                let message = format!("Failed to create new replica set {set_name:?}: {}", error_message(&error));
                self.recorder.event(deployment.as_ref(), Level::Warning, progress::reason::CREATE_ERROR, &message);
                if progress::deadline(deployment).is_some() {
                    let reason = progress::reason::CREATE_ERROR;
                    let condition = progress::condition("Progressing", "False", reason, &message, observed.now);
                    progress::set_condition(status, condition);
                    self.update_status(deployment, status, None).await?;
                }
                Err(error)
            }
        }
    }

    async fn resize(&self, deployment: &Deployment, set: &ReplicaSet, size: i32) -> Result<(), kube::Error> {
        let before = set_replicas(set);
        let patch = json!({
            "metadata": { "annotations": template::scale_annotations(deployment), "resourceVersion": set.metadata.resource_version },
            "spec": { "replicas": size },
        });
        self.sets(deployment).patch(name(&set.metadata), &PatchParams::default(), &Patch::Merge(patch)).await?;
        if before != size {
            let direction = if before < size { "up" } else { "down" };
            let message = format!("Scaled {direction} replica set {} from {before} to {size}", name(&set.metadata));
            self.recorder.event(deployment, Level::Normal, "ScalingReplicaSet", message);
        }
        Ok(())
    }

    /// Writes the status and the revision annotation in one request, because a separate write of an annotation would raise
    /// the generation.
    async fn update_status(
        &self,
        deployment: &Deployment,
        status: &DeploymentStatus,
        revision: Option<i64>,
    ) -> Result<(), kube::Error> {
        if deployment.status.as_ref() == Some(status) && revision.is_none() {
            return Ok(());
        }
        let mut fresh = deployment.clone();
        if let Some(revision) = revision {
            fresh.metadata.annotations.get_or_insert_default().insert(REVISION.to_owned(), revision.to_string());
        }
        fresh.status = Some(status.clone());
        let api: Api<Deployment> = Api::namespaced(self.client.clone(), namespace(deployment));
        match api.replace_status(name(&deployment.metadata), &PostParams::default(), &fresh).await {
            Ok(_) => Ok(()),
            Err(kube::Error::Api(status)) if status.code == 404 && is_terminating(&deployment.metadata) => Ok(()),
            Err(error) => Err(error),
        }
    }

    fn sets(&self, deployment: &Deployment) -> Api<ReplicaSet> {
        Api::namespaced(self.client.clone(), namespace(deployment))
    }
}

fn namespace(deployment: &Deployment) -> &str {
    deployment.metadata.namespace.as_deref().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{self, typed};
    use api_client::testing::Server;

    fn controller(server: &Server) -> Arc<Controller> {
        let (context, recorder) = (testing::context(&server.client()), testing::recorder());
        Arc::new(Controller { client: server.client(), context, recorder, queue: Queue::new("deployment") })
    }

    #[tokio::test]
    async fn a_deployment_is_queued_when_another_owner_takes_its_set() {
        let controller = controller(&Server::default());
        let informers = &controller.context.informers;
        controller.watch();
        informers.deployments.apply(typed(json!({"metadata": {"name": "web", "namespace": "a"}})));
        controller.queue.done(&controller.queue.next().await);
        for (version, owner) in [("1", "web"), ("2", "other")] {
            let owner = json!({"kind": "Deployment", "name": owner, "uid": owner, "controller": true});
            let metadata =
                json!({"name": "s", "namespace": "a", "resourceVersion": version, "ownerReferences": [owner]});
            informers.replica_sets.apply(typed(json!({"metadata": metadata})));
            assert_eq!(controller.queue.len(), 1, "version {version}");
            controller.queue.done(&controller.queue.next().await);
        }
    }

    #[tokio::test]
    async fn other_tasks_run_between_the_sets_of_a_paused_deployment() {
        let path = "/apis/apps/v1/namespaces/a/deployments/web";
        let version = |number: i64| {
            let template = json!({"metadata": {"labels": {"app": "web"}}, "spec": {"hostname": number.to_string()}});
            json!({"metadata": {"name": "web", "namespace": "a", "uid": "d"},
                "spec": {"paused": true, "replicas": 0, "revisionHistoryLimit": 50,
                    "selector": {"matchLabels": {"app": "web"}}, "template": template}})
        };
        let server = Server::with([(path, version(0))]);
        let controller = controller(&server);
        let informers = &controller.context.informers;
        informers.deployments.apply(typed(server.get(path).unwrap()));
        for number in 1..=50 {
            informers.replica_sets.apply(template::new_set(&typed(version(number)), number, 0));
        }
        let (outcome, polls) = testing::count_polls(controller.reconcile(Key::new("a", "web"))).await;
        outcome.unwrap();
        assert!(polls > 100, "{polls}");
    }

    #[tokio::test]
    async fn annotations_from_an_outdated_set_are_not_written() {
        let path = "/apis/apps/v1/namespaces/a/replicasets/s";
        let set = |revision: &str| json!({"metadata": {"name": "s", "annotations": {REVISION: revision}}});
        let server = Server::with([(path, set("1"))]);
        let outdated: ReplicaSet = typed(server.get(path).unwrap());
        server.put(path, set("2"));
        let annotations = outdated.metadata.annotations.clone().unwrap();
        let step = Step::Annotate(Arc::new(outdated), annotations);
        let deployment = Arc::new(typed(json!({"metadata": {"name": "web", "namespace": "a"}})));
        let (sets, old, pods) = Default::default();
        let observed = Observed { deployment, sets, new: None, old, pods, now: Timestamp::now() };
        assert!(controller(&server).carry_out(&observed, step, &mut DeploymentStatus::default()).await.is_err());
        assert_eq!(server.get(path).unwrap()["metadata"]["annotations"][REVISION], "2");
    }

    #[tokio::test]
    async fn a_deployment_that_does_not_recognize_its_sets_stops_creating_them() {
        check_failing_creations(json!({"app": "web"}), 3).await;
    }

    #[tokio::test(start_paused = true)]
    async fn a_deployment_creates_no_set_that_it_would_release() {
        check_failing_creations(json!({"pod-template-hash": "other"}), 0).await;
    }

    /// Reconciles a Deployment with this selector, while the templates of its sets are changed as by a webhook.
    async fn check_failing_creations(labels: serde_json::Value, expected_sets: usize) {
        let path = "/apis/apps/v1/namespaces/a/deployments/web";
        let deployment = json!({"metadata": {"name": "web", "namespace": "a"}, "status": {"collisionCount": 98},
            "spec": {"selector": {"matchLabels": labels}, "template": {"metadata": {"labels": labels}}}});
        let server = Server::with([(path, deployment)]);
        let controller = controller(&server);
        let informers = &controller.context.informers;
        let sets = || server.objects().into_iter().filter(|(own, _)| own.contains("/replicasets/"));
        let mut has_failed = false;
        for _ in 0..10 {
            informers.deployments.apply(typed(server.get(path).unwrap()));
            for (own, mut set) in sets() {
                set["spec"]["template"]["metadata"]["labels"]["added"] = json!("");
                server.put(&own, set);
                informers.replica_sets.apply(typed(server.get(&own).unwrap()));
            }
            has_failed = controller.reconcile(Key::new("a", "web")).await.is_err();
        }
        assert_eq!((sets().count(), has_failed), (expected_sets, true));
    }

    #[tokio::test(start_paused = true)]
    async fn the_rollback_annotation_restores_the_template_and_annotations_of_a_revision() {
        let (path, rollback_to) = ("/apis/apps/v1/namespaces/a/deployments/web", "deprecated.deployment.rollback.to");
        let version = |number: i64| {
            let (labels, text) = (json!({"app": "web"}), number.to_string());
            let template = json!({"metadata": {"labels": labels}, "spec": {"containers": [{"name": text}]}});
            let annotations = json!({REVISION: "3", format!("only-in-{number}"): ""});
            json!({"metadata": {"name": "web", "namespace": "a", "uid": "d", "annotations": annotations},
                "spec": {"replicas": 0, "selector": {"matchLabels": labels}, "template": template}})
        };
        for (requested, is_paused, restored, reason) in [
            ("1", false, 1, Some("DeploymentRollback")),
            ("0", false, 2, Some("DeploymentRollback")),
            ("3", false, 3, Some("DeploymentRollbackTemplateUnchanged")),
            ("9", false, 3, Some("DeploymentRollbackRevisionNotFound")),
            ("x", false, 3, None),
            ("1", true, 3, None),
        ] {
            let mut deployment = version(3);
            deployment["metadata"]["annotations"][rollback_to] = json!(requested);
            deployment["spec"]["paused"] = json!(is_paused);
            let server = Server::with([(path, deployment)]);
            let (context, events) = testing::context_with_events(&server.client());
            for number in 1..=3 {
                context.informers.replica_sets.apply(template::new_set(&typed(version(number)), number, 0));
            }
            context.informers.deployments.apply(typed(server.get(path).unwrap()));
            start(&context);
            let events = testing::posted_events(&events).await;
            let reasons: Vec<_> = events.iter().filter_map(|event| event.split(' ').nth(1)).collect();
            assert_eq!(reasons, reason.as_slice(), "{requested}");
            let (stored, mut expected) = (server.get(path).unwrap(), version(restored));
            if reason.is_none() {
                expected["metadata"]["annotations"][rollback_to] = json!(requested);
            }
            assert_eq!(stored["metadata"]["annotations"], expected["metadata"]["annotations"]);
            assert_eq!(stored["spec"]["template"], expected["spec"]["template"]);
        }
    }
}
