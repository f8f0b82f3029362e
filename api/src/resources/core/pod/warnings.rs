//! Warnings about pods and pod templates that are valid but probably not intended, in kube-apiserver's order.

mod containers;
pub(crate) mod deprecated;
mod files;

pub(crate) use deprecated::of_term as node_term_warnings;

#[cfg(test)]
mod tests;

use crate::http::context::WARNINGS_MAX;
use crate::resources::check::ipv6_notation;
use crate::resources::pod_spec::affinity::{PREFERRED, REQUIRED};
use crate::resources::value::{has, int, list, name, text, texts};
use api_machinery::field::Path;
use api_machinery::names;
use serde_json::Value;
use std::collections::HashSet;

pub(crate) fn of_pod(pod: &Value) -> Vec<String> {
    let mut warnings = Vec::new();
    let problems = names::is_dns1123_label(name(pod));
    if !problems.is_empty() {
        let listed = problems.join(" ");
        warnings.push(format!(
            "metadata.name: this is used in the Pod's hostname, which can result in surprising behavior; a DNS label \
             is recommended: [{listed}]"
        ));
    }
    of_spec(pod, None, &mut warnings);
    warnings
}

/// Warns about a workload's name that is not valid as the host name of its pods.
pub(crate) fn of_name(workload: &Value) -> Option<String> {
    let problems = names::is_dns1123_label(name(workload));
    let listed = problems.join(" ");
    (!problems.is_empty()).then(|| {
        format!(
            "metadata.name: this is used in Pod names and hostnames, which can result in surprising behavior; a DNS \
             label is recommended: [{listed}]"
        )
    })
}

/// Warnings about a pod template at this path.
pub(crate) fn of_template(template: &Value, path: &Path) -> Vec<String> {
    let mut warnings = Vec::new();
    of_spec(template, Some(path), &mut warnings);
    let path = path.child("spec");
    // Only for templates, because the value of a pod has already been corrected.
    if int(&template["spec"], "terminationGracePeriodSeconds").is_some_and(|seconds| seconds < 0) {
        warnings.push(format!(
            "{}: must be >= 0; negative values are invalid and will be treated as 1",
            path.child("terminationGracePeriodSeconds")
        ));
    }
    warnings
}

fn of_spec(pod: &Value, path: Option<&Path>, warnings: &mut Vec<String>) {
    let is_template = path.is_some();
    let child = |name| path.map_or_else(|| Path::root(name), |path| path.child(name));
    let (spec, metadata, path) = (&pod["spec"], child("metadata"), child("spec"));
    deprecated::labels(spec, &path, warnings);
    preferred_values(spec, &path, warnings);
    for (index, constraint) in list(spec, "topologySpreadConstraints").iter().enumerate() {
        let path = path.child("topologySpreadConstraints").index(index);
        deprecated::topology_key(constraint, &path, warnings);
        null_selector(constraint, &path, warnings);
    }
    deprecated::annotations(pod, is_template, &metadata, warnings);
    deprecated::volumes(spec, &path, warnings);
    files::of_volumes(spec, warnings);
    repeated(spec, &path, "hostAliases", "ip", warnings);
    repeated(spec, &path, "imagePullSecrets", "name", warnings);
    for (index, secret) in list(spec, "imagePullSecrets").iter().enumerate() {
        if text(secret, "name").is_empty() {
            let path = path.child("imagePullSecrets").index(index).child("name");
            warnings.push(format!("{path}: invalid empty name \"\""));
        }
    }
    containers::of_all(spec, &path, warnings);
    for kind in ["podAffinity", "podAntiAffinity"] {
        let (affinity, path) = (&spec["affinity"][kind], path.child("affinity").child(kind));
        for (index, term) in list(affinity, REQUIRED).iter().enumerate() {
            null_selector(term, &path.child(REQUIRED).index(index), warnings);
        }
        for (index, term) in list(affinity, PREFERRED).iter().enumerate() {
            let path = path.child(PREFERRED).index(index).child("podAffinityTerm");
            null_selector(&term["podAffinityTerm"], &path, warnings);
        }
    }
    for (index, server) in texts(&spec["dnsConfig"], "nameservers").enumerate() {
        ipv6_notation(server, format_args!("{path}.dnsConfig.nameservers[{index}]"), warnings);
    }
    for (index, alias) in list(spec, "hostAliases").iter().enumerate() {
        ipv6_notation(text(alias, "ip"), format_args!("{path}.hostAliases[{index}].ip"), warnings);
    }
}

/// Warns about invalid values of labels in the preferred node affinity. In the required one they are errors.
fn preferred_values(spec: &Value, path: &Path, warnings: &mut Vec<String>) {
    for (index, term) in list(&spec["affinity"]["nodeAffinity"], PREFERRED).iter().enumerate() {
        let path = path.child("affinity").child("nodeAffinity").child(PREFERRED).index(index).child("preference");
        for (index, expression) in list(&term["preference"], "matchExpressions").iter().enumerate() {
            let path = path.child("matchExpressions").index(index).child("values");
            for (index, value) in texts(expression, "values").enumerate() {
                if warnings.len() >= WARNINGS_MAX {
                    return;
                }
                for problem in names::is_label_value(value) {
                    warnings.push(format!("{}: {value} is invalid, {problem}", path.index(index)));
                }
            }
        }
    }
}

fn null_selector(term: &Value, path: &Path, warnings: &mut Vec<String>) {
    if !has(term, "labelSelector") {
        let path = path.child("labelSelector");
        warnings.push(format!("{path}: a null labelSelector results in matching no pod"));
    }
}

/// Warns about list items with the same value of a key field.
fn repeated(spec: &Value, path: &Path, list_name: &'static str, key: &'static str, warnings: &mut Vec<String>) {
    let mut seen = HashSet::new();
    for (index, item) in list(spec, list_name).iter().enumerate() {
        if !seen.insert(text(item, key)) {
            let path = path.child(list_name).index(index).child(key);
            warnings.push(format!("{path}: duplicate {key} \"{}\"", text(item, key)));
        }
    }
}
