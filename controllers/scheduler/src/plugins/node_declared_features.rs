//! NodeDeclaredFeatures: a pod runs only on nodes that list the features it needs in `status.declaredFeatures`.

use crate::framework::{ClusterEvent, CycleState, Hint, Plugin, Rejection};
use crate::node_view::NodeView;
use crate::pod_info::PodInfo;
use crate::snapshot::Snapshot;
use k8s_openapi::api::core::v1::{Node, PodSpec};

/// The name of a feature, and the test whether a pod needs it.
type Feature = (&'static str, fn(&PodSpec) -> bool);

/// Features that no node needs to start a pod, such as those of a resize, are checked by the API server.
const FEATURES: [Feature; 2] = [
    ("RestartAllContainersOnContainerExits", restarts_all_containers),
    ("UserNamespacesHostNetworkSupport", has_own_users_in_host_network),
];

pub struct NodeDeclaredFeatures;

impl Plugin for NodeDeclaredFeatures {
    fn name(&self) -> &'static str {
        "NodeDeclaredFeatures"
    }

    fn depends_on_pods(&self) -> bool {
        false
    }

    fn pre_filter(&self, state: &mut CycleState, pod: &PodInfo, _: &Snapshot) -> Result<(), Rejection> {
        state.features = needed_by(pod);
        Ok(())
    }

    fn needs_filter(&self, state: &CycleState, _: &PodInfo) -> bool {
        !state.features.is_empty()
    }

    fn filter(&self, state: &CycleState, _: &PodInfo, node: &NodeView) -> Result<(), Rejection> {
        if node.info.node.as_deref().is_some_and(|node| declares(node, &state.features)) {
            return Ok(());
        }
        Err(Rejection::unresolvable("node(s) didn't match Pod's required features"))
    }

    fn hint(&self, pod: &PodInfo, event: &ClusterEvent) -> Hint {
        Hint::queue_if(match event {
            ClusterEvent::Node { old, new } => {
                let features = needed_by(pod);
                declares(new, &features) && old.as_ref().is_none_or(|old| !declares(old, &features))
            }
            ClusterEvent::Updated => true,
            _ => false,
        })
    }
}

fn needed_by(pod: &PodInfo) -> Vec<&'static str> {
    FEATURES.iter().filter(|(_, is_needed)| is_needed(pod.spec())).map(|(name, _)| *name).collect()
}

fn declares(node: &Node, features: &[&str]) -> bool {
    let declared = node.status.as_ref().and_then(|status| status.declared_features.as_deref()).unwrap_or_default();
    features.iter().all(|name| declared.iter().any(|own| own == name))
}

fn restarts_all_containers(spec: &PodSpec) -> bool {
    let containers = spec.containers.iter().chain(spec.init_containers.iter().flatten());
    let mut rules = containers.flat_map(|container| container.restart_policy_rules.iter().flatten());
    rules.any(|rule| rule.action == "RestartAllContainers")
}

fn has_own_users_in_host_network(spec: &PodSpec) -> bool {
    spec.host_network == Some(true) && spec.host_users == Some(false)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node_info::NodeInfo;
    use crate::testing::{Bench, node, pod};
    use api_client::Cached;
    use serde_json::json;
    use std::sync::Arc;

    const OWN_USERS: &str = r#"p spec={"hostNetwork":true,"hostUsers":false}"#;

    fn declaring(name: &str, feature: &str) -> Arc<Node> {
        let mut node = Arc::unwrap_or_clone(node(name));
        node.status.as_mut().unwrap().declared_features = Some(vec![feature.to_owned()]);
        Arc::new(node)
    }

    // proves: SC-14
    #[test]
    fn a_pod_fits_only_on_nodes_that_declare_its_features() {
        let mut bench = Bench::new(&["a"], &[]);
        let message = bench.schedule(OWN_USERS);
        assert!(message.contains("1 node(s) didn't match Pod's required features"), "{message}");
        bench.cache.set_node(declaring("b", "RestartAllContainersOnContainerExits"));
        bench.cache.set_node(declaring("c", "UserNamespacesHostNetworkSupport"));
        let init = json!([{"name": "i", "restartPolicyRules": [{"action": "RestartAllContainers"}]}]);
        let restarting = format!("p spec={}", json!({ "initContainers": init }));
        assert_eq!(bench.feasible(&restarting), "b");
        assert_eq!(bench.feasible(OWN_USERS), "c");
        assert_eq!(bench.feasible("p").split(' ').count(), 3);
        // The scheduler sees pods as informers keep them.
        let mut trimmed = (*pod(&restarting).pod).clone();
        trimmed.trim();
        assert!(restarts_all_containers(trimmed.spec.as_ref().unwrap()));
    }

    #[test]
    fn the_features_of_a_pod_are_not_read_again_for_each_node() {
        let (mut state, mut info) = (CycleState::default(), NodeInfo::default());
        info.set_node(node("a"));
        NodeDeclaredFeatures.pre_filter(&mut state, &pod(OWN_USERS), &Snapshot::default()).unwrap();
        // This pod needs no features, so the rejection can only come from the state.
        assert!(NodeDeclaredFeatures.filter(&state, &pod("p"), &NodeView::new(&info, 0)).is_err());
    }

    #[test]
    fn a_pod_is_retried_when_a_node_gains_its_features() {
        let (able, unable) = (declaring("a", "UserNamespacesHostNetworkSupport"), node("a"));
        for (old, new, expected) in [
            (None, &able, Hint::Queue),
            (Some(&unable), &able, Hint::Queue),
            (Some(&able), &able, Hint::Skip),
            (None, &unable, Hint::Skip),
        ] {
            let event = ClusterEvent::Node { old: old.cloned(), new: Arc::clone(new) };
            assert_eq!(NodeDeclaredFeatures.hint(&pod(OWN_USERS), &event), expected);
        }
    }
}
