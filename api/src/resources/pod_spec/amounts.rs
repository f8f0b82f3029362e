//! Compares PodSpecs by the values of their amounts, as kube-apiserver does: `1Gi` equals `1073741824`.

use crate::resources::value::{align_amount, align_amount_list, align_amounts, items_mut, list, same};
use api_machinery::value::{field, get_mut};
use serde_json::Value;

const CONTAINERS: [&str; 2] = ["containers", "initContainers"];

/// True if two PodSpecs are the [`same`] except for the notation of amounts.
pub(crate) fn same_spec(a: &Value, b: &Value) -> bool {
    if same(a, b) {
        return true;
    }
    // Most changes, such as a new image, need no copy.
    if !may_have_other_amounts(a, b) {
        return false;
    }
    let mut aligned = a.clone();
    align_pod_amounts(&mut aligned, b);
    same(&aligned, b)
}

/// Gives the amounts in a PodSpec the notation of those in `other` if they are equal.
pub(crate) fn align_pod_amounts(spec: &mut Value, other: &Value) {
    align_amounts(spec, other);
    if let Some(overhead) = get_mut(spec, &["overhead"]) {
        align_amount_list(overhead, &other["overhead"]);
    }
    for key in CONTAINERS {
        for (container, theirs) in items_mut(spec, key).zip(list(other, key)) {
            align_amounts(container, theirs);
        }
    }
    for (volume, theirs) in items_mut(spec, "volumes").zip(list(other, "volumes")) {
        if let Some(size) = get_mut(volume, &["emptyDir", "sizeLimit"]) {
            align_amount(size, &theirs["emptyDir"]["sizeLimit"]);
        }
        if let Some(claim) = get_mut(volume, &["ephemeral", "volumeClaimTemplate", "spec"]) {
            align_amounts(claim, &theirs["ephemeral"]["volumeClaimTemplate"]["spec"]);
        }
    }
}

/// True if any of the fields that [`align_pod_amounts`] can change differs.
fn may_have_other_amounts(a: &Value, b: &Value) -> bool {
    let mut containers = CONTAINERS.into_iter().flat_map(|key| list(a, key).iter().zip(list(b, key)));
    containers.any(|(a, b)| field(a, "resources") != field(b, "resources"))
        || ["resources", "overhead", "volumes"].into_iter().any(|key| field(a, key) != field(b, key))
}
