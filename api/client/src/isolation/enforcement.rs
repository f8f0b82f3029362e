//! Decides if the rules of a node are ready for a new pod. The firewall records the state, and the node agent reads it.
//!
//! Nodes do not derive rules from selectors. After a restart their firewall does not know the pods yet, so it would remove such rules.

use super::{Policy, pod_id};
use crate::Key;
use crate::selector::{matches_labels, selector_size};
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

/// Limit for the comparisons of one check. A policy costs 1, plus the size of its selector. Beyond it, the pods of the namespace wait.
const STEPS_MAX: usize = 100_000;

/// The policies of a node, by [`Policy::key`].
#[derive(Debug, Default)]
pub struct Enforcement {
    /// The newest selectors, also of policies that have no pod on this node.
    selectors: BTreeMap<Key, LabelSelector>,
    /// The policies in the kernel, with only the pods of this node.
    applied: BTreeMap<Key, Arc<Policy>>,
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum NotEnforced {
    #[error(
        "the rules of NetworkPolicies are not updated for this pod yet; the network controller may be unavailable, \
         or a policy may be too large"
    )]
    Outdated,
    #[error("the NetworkPolicies of the namespace have too many or too long pod selectors")]
    TooLarge,
}

impl Enforcement {
    /// Sets or removes the selector of a policy. Returns true if it has changed.
    pub fn set_selector(&mut self, key: Key, selector: Option<LabelSelector>) -> bool {
        let is_changed = self.selectors.get(&key) != selector.as_ref();
        match selector {
            Some(selector) => self.selectors.insert(key, selector),
            None => self.selectors.remove(&key),
        };
        is_changed
    }

    pub fn set_applied(&mut self, applied: BTreeMap<Key, Arc<Policy>>) {
        self.applied = applied;
    }

    /// Checks that each policy of the pod's namespace applies to its addresses if it selects the pod, and only then.
    ///
    /// # Errors
    /// The containers of the pod must not start yet.
    pub fn check(&self, pod: &Pod, addresses: &[IpAddr]) -> Result<(), NotEnforced> {
        let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
        let (id, mut steps_left) = (pod_id(pod), STEPS_MAX);
        let own = self.selectors.range(Key::new(namespace, "")..).take_while(|(key, _)| key.namespace == namespace);
        for (key, selector) in own {
            steps_left = steps_left.checked_sub(1 + selector_size(Some(selector))).ok_or(NotEnforced::TooLarge)?;
            let applied = self.applied.get(key);
            let is_listed =
                |address: &IpAddr| applied.is_some_and(|policy| policy.pods.values().any(|all| all.contains(address)));
            let is_current = if matches_labels(Some(selector), pod.metadata.labels.as_ref()) {
                // An address that is listed for its previous pod can be removed at any time.
                let lacks_pod = |policy: &Arc<Policy>| policy.pod_ids.values().any(|all| !all.contains(&id));
                addresses.iter().all(|address| is_listed(address) && !applied.is_some_and(lacks_pod))
            } else {
                !addresses.iter().any(is_listed)
            };
            if !is_current {
                return Err(NotEnforced::Outdated);
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, from_value, json};

    const OUTDATED: Result<(), NotEnforced> = Err(NotEnforced::Outdated);

    fn pod(namespace: &str, uid: &str, app: &str) -> Pod {
        from_value(json!({"metadata": {"namespace": namespace, "uid": uid, "labels": {"app": app}}})).unwrap()
    }

    /// Checks a pod with the addresses 10.0.0.1 and fd00::1 against a policy for the pods `db` of the namespace `shop`.
    fn check(pod: &Pod, applied: Option<Value>) -> Result<(), NotEnforced> {
        let (mut enforcement, key) = (Enforcement::default(), Key::new("shop", "p"));
        enforcement.set_selector(key.clone(), from_value(json!({"matchLabels": {"app": "db"}})).unwrap());
        let applied: Option<Policy> = applied.map(|policy| from_value(policy).unwrap());
        enforcement.set_applied(applied.map(|policy| (key, Arc::new(policy))).into_iter().collect());
        enforcement.check(pod, &["10.0.0.1".parse().unwrap(), "fd00::1".parse().unwrap()])
    }

    #[test]
    fn only_a_selected_pod_waits_for_the_rules_of_its_addresses() {
        let selected = pod("shop", "1", "db");
        assert_eq!(check(&selected, None), OUTDATED);
        assert_eq!(check(&selected, Some(json!({"pods": {"n": ["10.0.0.1"]}}))), OUTDATED);
        assert_eq!(check(&selected, Some(json!({"pods": {"n": ["10.0.0.1", "fd00::1"]}}))), Ok(()));
        for (namespace, app) in [("shop", "web"), ("ops", "db"), ("web", "db")] {
            assert_eq!(check(&pod(namespace, "1", app), None), Ok(()), "{namespace} {app}");
        }
    }

    #[test]
    fn a_pod_does_not_start_with_the_rules_of_the_previous_pod_with_its_address() {
        let old = pod("shop", "1", "db");
        let applied = json!({"pods": {"n": ["10.0.0.1", "fd00::1"]}, "pod_ids": {"n": [pod_id(&old)]}});
        assert_eq!(check(&old, Some(applied.clone())), Ok(()));
        for app in ["db", "web"] {
            assert_eq!(check(&pod("shop", "2", app), Some(applied.clone())), OUTDATED, "{app}");
        }
    }

    #[test]
    fn a_sandbox_without_an_address_does_not_wait() {
        let (mut enforcement, key) = (Enforcement::default(), Key::new("shop", "p"));
        enforcement.set_selector(key.clone(), Some(LabelSelector::default()));
        let of_other: Policy = from_value(json!({"pods": {"n": ["10.0.0.1"]}, "pod_ids": {"n": [7]}})).unwrap();
        enforcement.set_applied(BTreeMap::from([(key, Arc::new(of_other))]));
        assert_eq!(enforcement.check(&pod("shop", "1", "db"), &[]), Ok(()));
    }

    #[test]
    fn too_many_selectors_stop_only_the_pods_of_their_namespace() {
        let long = json!({"matchExpressions": [{"key": "app", "operator": "In", "values": vec![""; 998]}]});
        let (mut enforcement, long) = (Enforcement::default(), from_value::<LabelSelector>(long).unwrap());
        for number in 0..=STEPS_MAX / 1000 {
            enforcement.set_selector(Key::new("shop", number.to_string()), Some(long.clone()));
        }
        assert_eq!(enforcement.check(&pod("shop", "1", "db"), &[]), Err(NotEnforced::TooLarge));
        assert_eq!(enforcement.check(&pod("ops", "1", "db"), &[]), Ok(()));
        enforcement.set_selector(Key::new("shop", "0"), None);
        assert_eq!(enforcement.check(&pod("shop", "1", "db"), &[]), Ok(()));
    }
}
