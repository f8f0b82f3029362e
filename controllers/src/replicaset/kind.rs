//! The two kinds that this controller reconciles. A ReplicationController is an older ReplicaSet with a simpler selector.

use crate::Informers;
use crate::objects::Labels;
use api_client::selector::{may_have_all, may_match_labels};
use api_client::{Cached, Informer};
use k8s_openapi::api::apps::v1::{ReplicaSet, ReplicaSetCondition, ReplicaSetSpec, ReplicaSetStatus};
use k8s_openapi::api::core::v1::{ReplicationController, ReplicationControllerCondition, ReplicationControllerStatus};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use kube::Resource;
use kube::core::NamespaceResourceScope;
use serde::Serialize;
use std::borrow::Cow;
use std::sync::Arc;

/// A kind that keeps a number of equal pods.
pub(super) trait Kind: Cached + Serialize + Resource<DynamicType = (), Scope = NamespaceResourceScope> {
    /// Service account of the controller, and source of its events.
    const NAME: &'static str;
    /// Name of the queue in metrics.
    const QUEUE: &'static str;

    fn informer(informers: &Informers) -> &Arc<Informer<Self>>;

    /// The object as a ReplicaSet, on which decisions are made.
    fn as_set(&self) -> Cow<'_, ReplicaSet>;

    /// True if the selector may match. Unlike [`Self::as_set`], this never copies the template.
    fn may_select(&self, labels: Option<&Labels>) -> bool;

    /// Number of pods in the status.
    fn reported_pods(&self) -> i32;

    fn with_status(&self, status: ReplicaSetStatus) -> Self;
}

impl Kind for ReplicaSet {
    const NAME: &'static str = "replicaset-controller";
    const QUEUE: &'static str = "replicaset";

    fn informer(informers: &Informers) -> &Arc<Informer<Self>> {
        &informers.replica_sets
    }

    fn as_set(&self) -> Cow<'_, ReplicaSet> {
        Cow::Borrowed(self)
    }

    fn may_select(&self, labels: Option<&Labels>) -> bool {
        may_match_labels(Some(&self.spec.selector), labels)
    }

    fn reported_pods(&self) -> i32 {
        self.status.as_ref().map_or(0, |status| status.replicas)
    }

    fn with_status(&self, status: ReplicaSetStatus) -> Self {
        Self { status: Some(status), ..self.clone() }
    }
}

impl Kind for ReplicationController {
    const NAME: &'static str = "replication-controller";
    const QUEUE: &'static str = "replicationmanager";

    fn informer(informers: &Informers) -> &Arc<Informer<Self>> {
        &informers.replication_controllers
    }

    fn as_set(&self) -> Cow<'_, ReplicaSet> {
        let spec = self.spec.clone().unwrap_or_default();
        Cow::Owned(ReplicaSet {
            metadata: self.metadata.clone(),
            spec: ReplicaSetSpec {
                min_ready_seconds: spec.min_ready_seconds,
                replicas: spec.replicas,
                selector: LabelSelector { match_labels: spec.selector, match_expressions: None },
                template: spec.template,
            },
            status: self.status.clone().map(|status| ReplicaSetStatus {
                available_replicas: status.available_replicas,
                conditions: status.conditions.map(|all| all.into_iter().map(newer).collect()),
                fully_labeled_replicas: status.fully_labeled_replicas,
                observed_generation: status.observed_generation,
                ready_replicas: status.ready_replicas,
                replicas: status.replicas,
                terminating_replicas: None,
            }),
        })
    }

    fn may_select(&self, labels: Option<&Labels>) -> bool {
        may_have_all(labels, self.spec.iter().flat_map(|spec| spec.selector.iter().flatten()))
    }

    fn reported_pods(&self) -> i32 {
        self.status.as_ref().map_or(0, |status| status.replicas)
    }

    fn with_status(&self, status: ReplicaSetStatus) -> Self {
        let status = ReplicationControllerStatus {
            available_replicas: status.available_replicas,
            conditions: status.conditions.map(|all| all.into_iter().map(older).collect()),
            fully_labeled_replicas: status.fully_labeled_replicas,
            observed_generation: status.observed_generation,
            ready_replicas: status.ready_replicas,
            replicas: status.replicas,
        };
        Self { status: Some(status), ..self.clone() }
    }
}

fn newer(condition: ReplicationControllerCondition) -> ReplicaSetCondition {
    let ReplicationControllerCondition { last_transition_time, message, reason, status, type_ } = condition;
    ReplicaSetCondition { last_transition_time, message, reason, status: Some(status), type_: Some(type_) }
}

fn older(condition: ReplicaSetCondition) -> ReplicationControllerCondition {
    let ReplicaSetCondition { last_transition_time, message, reason, status, type_ } = condition;
    let (status, type_) = (status.unwrap_or_default(), type_.unwrap_or_default());
    ReplicationControllerCondition { last_transition_time, message, reason, status, type_ }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn the_long_selector_of_a_replication_controller_is_not_read_for_each_pod() {
        let labels: Labels = (0..60_000).map(|number| (format!("k{number}"), String::new())).collect();
        let controller = json!({"metadata": {}, "spec": {"selector": labels}});
        let controller: ReplicationController = serde_json::from_value(controller).unwrap();
        assert!((0..5000).all(|_| controller.may_select(Some(&labels))));
        assert!(!controller.may_select(None));
    }
}
