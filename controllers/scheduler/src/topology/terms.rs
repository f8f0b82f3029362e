//! Reads a pod's affinity and anti-affinity terms, and matches them against other pods.

use super::Subject;
use crate::pod_info::{Labels, PodInfo};
use api_client::selector::{matches_labels, selector_size};
use k8s_openapi::api::core::v1::{Pod, PodAffinityTerm, WeightedPodAffinityTerm};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{LabelSelector, LabelSelectorRequirement};
use std::collections::BTreeSet;

#[derive(Clone, Debug, PartialEq)]
pub struct Term {
    pub effect: Effect,
    /// The topology key.
    pub key: String,
    pub selector: Option<LabelSelector>,
    pub namespaces: BTreeSet<String>,
    /// Selects further namespaces.
    pub namespace_selector: Option<LabelSelector>,
}

/// Effect of matching pods in a domain.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Effect {
    Require,
    Forbid,
    /// Adds a weight for each pod, which is negative for anti-affinity.
    Prefer(i64),
}

impl Term {
    /// The terms of a pod, sorted by topology key.
    pub fn all_of(pod: &Pod) -> Vec<Self> {
        let mut terms: Vec<Self> = Vec::new();
        let Some(affinity) = pod.spec.as_ref().and_then(|spec| spec.affinity.as_ref()) else { return terms };
        let mut add =
            |required: &Option<Vec<_>>, preferred: &Option<Vec<WeightedPodAffinityTerm>>, effect, sign: i64| {
                terms.extend(required.iter().flatten().map(|term| Self::new(pod, term, effect)));
                for one in preferred.iter().flatten() {
                    terms.push(Self::new(pod, &one.pod_affinity_term, Effect::Prefer(sign * i64::from(one.weight))));
                }
            };
        if let Some(rules) = &affinity.pod_affinity {
            let required = &rules.required_during_scheduling_ignored_during_execution;
            add(required, &rules.preferred_during_scheduling_ignored_during_execution, Effect::Require, 1);
        }
        if let Some(rules) = &affinity.pod_anti_affinity {
            let required = &rules.required_during_scheduling_ignored_during_execution;
            add(required, &rules.preferred_during_scheduling_ignored_during_execution, Effect::Forbid, -1);
        }
        terms.sort_by(|left, right| left.key.cmp(&right.key));
        terms
    }

    /// The [`selector_size`] of both selectors.
    pub(crate) fn selector_size(&self) -> usize {
        selector_size(self.selector.as_ref()) + selector_size(self.namespace_selector.as_ref())
    }

    pub fn matches(&self, subject: &Subject) -> bool {
        self.selects(&subject.namespace, subject.namespace_labels.as_ref(), subject.labels.as_ref())
    }

    pub fn matches_pod(&self, pod: &PodInfo, namespace_labels: Option<&Labels>) -> bool {
        self.selects(pod.namespace(), namespace_labels, pod.labels())
    }

    fn selects(&self, namespace: &str, namespace_labels: Option<&Labels>, labels: Option<&Labels>) -> bool {
        (self.namespaces.contains(namespace) || matches_labels(self.namespace_selector.as_ref(), namespace_labels))
            && matches_labels(self.selector.as_ref(), labels)
    }

    fn new(pod: &Pod, term: &PodAffinityTerm, effect: Effect) -> Self {
        let mut namespaces: BTreeSet<String> = term.namespaces.iter().flatten().cloned().collect();
        if namespaces.is_empty() && term.namespace_selector.is_none() {
            namespaces.extend(pod.metadata.namespace.clone());
        }
        let selector = term.label_selector.clone().map(|selector| {
            let selector = with_label_keys(selector, pod, term.match_label_keys.as_deref(), "In");
            with_label_keys(selector, pod, term.mismatch_label_keys.as_deref(), "NotIn")
        });
        let (key, namespace_selector) = (term.topology_key.clone(), term.namespace_selector.clone());
        Self { effect, key, selector, namespaces, namespace_selector }
    }
}

/// Adds a requirement with the pod's own value for each of the keys that the pod has as a label. The API server does this when it creates
/// a pod, but older servers did not. A key that is merged already keeps its value, even if the label has changed since.
pub fn with_label_keys(
    mut selector: LabelSelector,
    pod: &Pod,
    keys: Option<&[String]>,
    operator: &str,
) -> LabelSelector {
    let mut keys: BTreeSet<&String> = keys.unwrap_or_default().iter().collect();
    for requirement in selector.match_expressions.iter().flatten() {
        if requirement.operator == operator && requirement.values.as_ref().is_some_and(|values| values.len() == 1) {
            keys.remove(&requirement.key);
        }
    }
    for key in keys {
        let Some(value) = pod.metadata.labels.as_ref().and_then(|labels| labels.get(key)) else { continue };
        let (key, operator, values) = (key.clone(), operator.to_owned(), Some(vec![value.clone()]));
        selector.match_expressions.get_or_insert_default().push(LabelSelectorRequirement { key, operator, values });
    }
    selector
}
