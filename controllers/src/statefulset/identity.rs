//! Names, labels and volumes that give each pod of a StatefulSet its identity. Pure.

use crate::objects::{Labels, name};
use crate::pods::from_template;
use api_client::Key;
use api_client::volumes::claims_of_pod;
use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::{
    PersistentVolumeClaim, PersistentVolumeClaimVolumeSource, Pod, PodTemplateSpec, Volume,
};
use std::collections::HashSet;

/// Label of a pod with the name of its revision.
pub(super) const REVISION: &str = "controller-revision-hash";
const POD_NAME: &str = "statefulset.kubernetes.io/pod-name";
const POD_INDEX: &str = "apps.kubernetes.io/pod-index";

/// The number at the end of the pod's name, or `None` if the name is not that of a pod of the set.
pub(super) fn ordinal(set: &StatefulSet, pod: &Pod) -> Option<i32> {
    let number = name(&pod.metadata).strip_prefix(name(&set.metadata))?.strip_prefix('-')?;
    // Numbers such as `01` and `+1` belong to other pods.
    number.parse().ok().filter(|ordinal: &i32| *ordinal >= 0 && ordinal.to_string() == number)
}

/// The ordinals of the requested pods.
pub(super) fn ordinals(set: &StatefulSet) -> std::ops::Range<i32> {
    let start = set.spec.ordinals.as_ref().and_then(|ordinals| ordinals.start).unwrap_or(0);
    start..start.saturating_add(set.spec.replicas.unwrap_or(1))
}

/// A pod of the set with this template.
pub(super) fn new_pod(set: &StatefulSet, template: PodTemplateSpec, ordinal: i32, revision: &str) -> Pod {
    let mut pod = from_template(set, template);
    let own = format!("{}-{ordinal}", name(&set.metadata));
    let labels = pod.metadata.labels.get_or_insert_default();
    labels.extend(identity_labels(&own, ordinal));
    labels.insert(REVISION.to_owned(), revision.to_owned());
    let spec = pod.spec.get_or_insert_default();
    spec.hostname = Some(own.clone());
    spec.subdomain.clone_from(&set.spec.service_name);
    let mut volumes = volumes(set, ordinal);
    let replaced: HashSet<&str> = claim_templates(set).map(|template| name(&template.metadata)).collect();
    let is_other = |volume: &Volume| !replaced.contains(volume.name.as_str());
    volumes.extend(spec.volumes.take().into_iter().flatten().filter(is_other));
    spec.volumes = Some(volumes).filter(|volumes| !volumes.is_empty());
    pod.metadata.name = Some(own);
    pod
}

/// The labels with name and ordinal of a pod.
pub(super) fn identity_labels(pod: &str, ordinal: i32) -> Labels {
    [(POD_NAME.to_owned(), pod.to_owned()), (POD_INDEX.to_owned(), ordinal.to_string())].into()
}

/// True if a pod has the label with its name.
pub(super) fn has_identity(pod: &Pod) -> bool {
    pod.metadata.labels.as_ref().and_then(|labels| labels.get(POD_NAME)) == pod.metadata.name.as_ref()
}

/// The volumes that a pod gets from the set's claims.
pub(super) fn volumes(set: &StatefulSet, ordinal: i32) -> Vec<Volume> {
    let volume = |template: &PersistentVolumeClaim| Volume {
        name: name(&template.metadata).to_owned(),
        persistent_volume_claim: Some(PersistentVolumeClaimVolumeSource {
            claim_name: claim_name(set, template, ordinal),
            read_only: None,
        }),
        ..Volume::default()
    };
    claim_templates(set).map(volume).collect()
}

/// True if a pod has a volume for each claim of the set.
pub(super) fn has_volumes(set: &StatefulSet, pod: &Pod, ordinal: i32) -> bool {
    let own: HashSet<(&str, String)> =
        claims_of_pod(pod).filter(|own| !own.is_ephemeral).map(|own| (own.volume, own.claim)).collect();
    claim_templates(set).all(|template| own.contains(&(name(&template.metadata), claim_name(set, template, ordinal))))
}

/// The keys of a pod's claims, each with its template.
pub(super) fn claims<'a>(set: &'a StatefulSet, pod: &Pod) -> Vec<(Key, &'a PersistentVolumeClaim)> {
    let Some(ordinal) = ordinal(set, pod) else { return Vec::new() };
    let namespace = set.metadata.namespace.as_deref().unwrap_or_default();
    claim_templates(set).map(|template| (Key::new(namespace, claim_name(set, template, ordinal)), template)).collect()
}

/// A claim for one of the results of [`claims`].
pub(super) fn new_claim(set: &StatefulSet, key: &Key, template: &PersistentVolumeClaim) -> PersistentVolumeClaim {
    let mut claim = template.clone();
    claim.metadata.name = Some(key.name.clone());
    claim.metadata.namespace.clone_from(&set.metadata.namespace);
    let labels = claim.metadata.labels.get_or_insert_default();
    labels.extend(set.spec.selector.match_labels.clone().unwrap_or_default());
    claim
}

/// True if this is the name of a claim of one of the set's pods.
pub(super) fn is_claim(set: &StatefulSet, claim: &str) -> bool {
    let mut templates = set.spec.volume_claim_templates.iter().flatten();
    template_name(set, claim).is_some_and(|wanted| templates.any(|template| name(&template.metadata) == wanted))
}

/// The name of the template from which the set would create a claim with this name.
pub(super) fn template_name<'a>(set: &StatefulSet, claim: &'a str) -> Option<&'a str> {
    let (stem, _) = claim.rsplit_once('-').filter(|(_, number)| number.parse::<u32>().is_ok())?;
    stem.strip_suffix(name(&set.metadata))?.strip_suffix('-')
}

/// The templates of claims. If several have the same name, the last one counts, as in kube-controller-manager.
fn claim_templates(set: &StatefulSet) -> impl Iterator<Item = &PersistentVolumeClaim> {
    let (all, mut names) = (set.spec.volume_claim_templates.as_deref().unwrap_or_default(), HashSet::new());
    let mut distinct: Vec<_> = all.iter().rev().filter(|template| names.insert(name(&template.metadata))).collect();
    distinct.reverse();
    distinct.into_iter()
}

fn claim_name(set: &StatefulSet, template: &PersistentVolumeClaim, ordinal: i32) -> String {
    format!("{}-{}-{ordinal}", name(&template.metadata), name(&set.metadata))
}
