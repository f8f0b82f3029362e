//! Finds and creates the ReplicaSet with the current template, and numbers revisions.

use super::numbers::{DESIRED_REPLICAS, MAX_REPLICAS, max_pods, replicas};
use crate::objects::{Labels, annotation, controller_reference, created, name, number_annotation};
use api_machinery::schema::Schema;
use k8s_openapi::api::apps::v1::{Deployment, ReplicaSet, ReplicaSetSpec};
use k8s_openapi::api::core::v1::PodTemplateSpec;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde_json::{Value, json};
use std::sync::{Arc, OnceLock};

/// Label that distinguishes the pods of different templates.
pub const POD_TEMPLATE_HASH: &str = "pod-template-hash";
/// Annotation with the revision number of a rollout.
pub const REVISION: &str = "deployment.kubernetes.io/revision";
/// Annotation with the earlier revision numbers of a template that was rolled back to.
pub const REVISION_HISTORY: &str = "deployment.kubernetes.io/revision-history";
/// Annotation that requests a rollback to a revision; 0 stands for the previous one.
pub const ROLLBACK_TO: &str = "deprecated.deployment.rollback.to";

/// Annotations that are not copied from a Deployment to its ReplicaSets.
const NOT_COPIED: &[&str] = &[
    "kubectl.kubernetes.io/last-applied-configuration",
    REVISION,
    REVISION_HISTORY,
    DESIRED_REPLICAS,
    MAX_REPLICAS,
    ROLLBACK_TO,
];

/// Longest history of revisions, about 100 numbers (kube-controller-manager: `maxRevHistoryLengthInChars`).
const HISTORY_BYTES_MAX: usize = 2000;
/// Longest name of an object.
const NAME_BYTES_MAX: usize = 253;

/// Characters in generated names, as in Kubernetes. There are no vowels, so that names contain no words.
const SAFE_LETTERS: &[u8] = b"bcdfghjklmnpqrstvwxz2456789";

/// Separates the set with the Deployment's template (the oldest, if there are several) from the others.
///
/// As in kube-controller-manager, amounts are compared by value. That comparison is slow, so a set with the same notation is
/// preferred. Yields after each set, because a template can decode to many megabytes.
pub async fn split(
    deployment: &Deployment,
    sets: &[Arc<ReplicaSet>],
) -> (Option<Arc<ReplicaSet>>, Vec<Arc<ReplicaSet>>) {
    let mut sorted = sets.to_vec();
    sorted.sort_by(|left, right| {
        (created(&left.metadata), name(&left.metadata)).cmp(&(created(&right.metadata), name(&right.metadata)))
    });
    let wanted = Wanted::of(deployment);
    let position = match first_position(&sorted, |set| wanted.matches_exactly(set)).await {
        None => first_position(&sorted, |set| wanted.matches_in_other_notation(set)).await,
        found => found,
    };
    (position.map(|at| sorted.remove(at)), sorted)
}

/// True if the set has the Deployment's template. Amounts are compared by value.
pub fn has_template(deployment: &Deployment, set: &ReplicaSet) -> bool {
    let wanted = Wanted::of(deployment);
    wanted.matches_exactly(set) || wanted.matches_in_other_notation(set)
}

/// Creates the ReplicaSet object for the Deployment's template.
pub fn new_set(deployment: &Deployment, revision: i64, set_replicas: i32) -> ReplicaSet {
    let spec = deployment.spec.clone();
    let collisions = deployment.status.as_ref().and_then(|status| status.collision_count).unwrap_or(0);
    let hash = hash(template(deployment), collisions);
    let mut template = spec.template;
    let metadata = template.metadata.get_or_insert_default();
    metadata.labels.get_or_insert_default().insert(POD_TEMPLATE_HASH.to_owned(), hash.clone());
    let labels: Option<Labels> = metadata.labels.clone();
    let mut selector = spec.selector;
    selector.match_labels.get_or_insert_default().insert(POD_TEMPLATE_HASH.to_owned(), hash.clone());
    let mut annotations = copied_annotations(&deployment.metadata);
    annotations.insert(REVISION.to_owned(), revision.to_string());
    annotations.extend(scale_annotations(deployment));
    ReplicaSet {
        metadata: ObjectMeta {
            name: Some(set_name(name(&deployment.metadata), &hash)),
            namespace: deployment.metadata.namespace.clone(),
            labels,
            annotations: Some(annotations),
            owner_references: Some(vec![controller_reference(deployment)]),
            ..ObjectMeta::default()
        },
        spec: ReplicaSetSpec {
            min_ready_seconds: spec.min_ready_seconds,
            replicas: Some(set_replicas),
            selector,
            template: Some(template),
        },
        status: None,
    }
}

/// The annotations that a set should have for this revision, or `None` if it has them.
pub fn set_annotations(deployment: &Deployment, set: &ReplicaSet, revision: i64) -> Option<Labels> {
    let mut wanted = set.metadata.annotations.clone().unwrap_or_default();
    wanted.extend(copied_annotations(&deployment.metadata));
    let old = self::revision(&set.metadata);
    if old < revision {
        if old > 0 {
            let history = annotation(&set.metadata, REVISION_HISTORY).unwrap_or_default();
            wanted.insert(REVISION_HISTORY.to_owned(), add_to_history(history, old));
        }
        wanted.insert(REVISION.to_owned(), revision.to_string());
    }
    Some(wanted).filter(|wanted| Some(wanted) != set.metadata.annotations.as_ref())
}

/// Gives a Deployment the template and the annotations that were copied to a set.
pub fn restore(deployment: &mut Deployment, set: &ReplicaSet) {
    let template = set.spec.template.clone().unwrap_or_default();
    deployment.spec.template =
        PodTemplateSpec { metadata: Some(metadata_without_hash(&template)), spec: template.spec };
    let annotations = deployment.metadata.annotations.get_or_insert_default();
    annotations.retain(|key, _| NOT_COPIED.contains(&key.as_str()));
    annotations.extend(copied_annotations(&set.metadata));
}

/// Adds a number to the history and removes the oldest ones if it would become too long.
fn add_to_history(history: &str, revision: i64) -> String {
    let revision = revision.to_string();
    let mut kept = history;
    while !kept.is_empty() && kept.len() + 1 + revision.len() > HISTORY_BYTES_MAX {
        kept = kept.split_once(',').map_or("", |(_, newer)| newer);
    }
    if kept.is_empty() { revision } else { format!("{kept},{revision}") }
}

/// Name of a set: the Deployment's name, truncated if it is too long, and the hash.
fn set_name(deployment: &str, hash: &str) -> String {
    let length = deployment.len().min(NAME_BYTES_MAX - 1 - hash.len());
    format!("{}-{hash}", deployment[..length].trim_end_matches('.'))
}

/// Annotations that record the size of the Deployment when a set was scaled.
pub fn scale_annotations(deployment: &Deployment) -> Labels {
    [
        (DESIRED_REPLICAS.to_owned(), replicas(deployment).to_string()),
        (MAX_REPLICAS.to_owned(), max_pods(deployment).to_string()),
    ]
    .into()
}

/// Revision number of a rollout; 0 without one.
pub fn revision(meta: &ObjectMeta) -> i64 {
    number_annotation(meta, REVISION).unwrap_or(0)
}

/// The revision number after the highest one of the old sets.
pub fn next_revision(old: &[Arc<ReplicaSet>]) -> i64 {
    old.iter().map(|set| revision(&set.metadata)).max().unwrap_or(0).max(0).saturating_add(1)
}

/// Hash of the template, which is the suffix of the set's name.
pub fn hash(template: &PodTemplateSpec, collisions: i32) -> String {
    const OFFSET: u32 = 0x811c_9dc5;
    const PRIME: u32 = 0x0100_0193;
    let mut text = serde_json::to_vec(template).expect("a template has string keys only");
    if collisions > 0 {
        text.extend(collisions.to_le_bytes());
    }
    let sum = text.iter().fold(OFFSET, |sum, byte| (sum ^ u32::from(*byte)).wrapping_mul(PRIME));
    let letter = |digit: u8| char::from(SAFE_LETTERS[usize::from(digit) % SAFE_LETTERS.len()]);
    sum.to_string().bytes().map(letter).collect()
}

fn template(deployment: &Deployment) -> &PodTemplateSpec {
    &deployment.spec.template
}

/// The template of a Deployment, prepared for comparisons with many sets.
struct Wanted<'a> {
    template: &'a PodTemplateSpec,
    metadata: ObjectMeta,
    spec_as_json: OnceLock<Value>,
}

impl<'a> Wanted<'a> {
    fn of(deployment: &'a Deployment) -> Self {
        let template = template(deployment);
        Self { template, metadata: metadata_without_hash(template), spec_as_json: OnceLock::new() }
    }

    fn matches_exactly(&self, set: &ReplicaSet) -> bool {
        self.matches(set, |own| own.spec == self.template.spec)
    }

    fn matches_in_other_notation(&self, set: &ReplicaSet) -> bool {
        let spec = self.spec_as_json.get_or_init(|| json!(self.template.spec));
        self.matches(set, |own| differs_only_in_notation(&json!(own.spec), spec))
    }

    fn matches(&self, set: &ReplicaSet, has_spec: impl Fn(&PodTemplateSpec) -> bool) -> bool {
        set.spec.template.as_ref().is_some_and(|own| has_spec(own) && metadata_without_hash(own) == self.metadata)
    }
}

async fn first_position(sets: &[Arc<ReplicaSet>], is_wanted: impl Fn(&ReplicaSet) -> bool) -> Option<usize> {
    for (at, set) in sets.iter().enumerate() {
        if is_wanted(set) {
            return Some(at);
        }
        tokio::task::yield_now().await;
    }
    None
}

/// True if two PodSpecs differ, but only in the notation of amounts, such as `1Gi` and `1073741824`.
fn differs_only_in_notation(spec: &Value, other: &Value) -> bool {
    let schema = Schema::built_in();
    let definition = schema.named("io.k8s.api.core.v1.PodSpec").expect("PodSpec is a built-in type");
    schema.with_notation_of(definition, spec, other).is_some_and(|aligned| aligned == *other)
}

fn metadata_without_hash(template: &PodTemplateSpec) -> ObjectMeta {
    let mut metadata = template.metadata.clone().unwrap_or_default();
    metadata.labels.get_or_insert_default().remove(POD_TEMPLATE_HASH);
    metadata
}

fn copied_annotations(meta: &ObjectMeta) -> Labels {
    let all = meta.annotations.iter().flatten();
    all.filter(|(key, _)| !NOT_COPIED.contains(&key.as_str()))
        .map(|(key, value)| (key.clone(), value.clone()))
        .collect()
}
