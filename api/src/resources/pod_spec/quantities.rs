//! Validation of resource requests and limits, and of the resources of nodes.

use crate::resources::check;
use crate::resources::value::{has, list, pairs, quantity, text};
use api_machinery::field::{Error, ErrorList, Path};
use api_machinery::names;
use api_machinery::quantity::Quantity;
use serde_json::Value;
use std::collections::BTreeSet;

/// Resources without a prefix that a quota can limit. `storage` is the only other valid name without a prefix.
const QUOTA: &[&str] = &[
    "cpu",
    "memory",
    "ephemeral-storage",
    "requests.cpu",
    "requests.memory",
    "requests.ephemeral-storage",
    "limits.cpu",
    "limits.memory",
    "limits.ephemeral-storage",
    "pods",
    "resourcequotas",
    "services",
    "replicationcontrollers",
    "secrets",
    "persistentvolumeclaims",
    "configmaps",
    "services.nodeports",
    "services.loadbalancers",
    "requests.storage",
];

/// Resources whose amounts must be integers.
const WHOLE: &[&str] = &[
    "pods",
    "services",
    "replicationcontrollers",
    "resourcequotas",
    "secrets",
    "configmaps",
    "persistentvolumeclaims",
    "services.nodeports",
    "services.loadbalancers",
];

/// Validates `resources` of a container, or `overhead` of a pod passed as limits. `claims` are the names in the pod's
/// `resourceClaims`.
pub(crate) fn validate_requirements(
    requirements: &Value,
    claims: &BTreeSet<&str>,
    path: &Path,
    errors: &mut ErrorList,
) {
    validate_named(requirements, validate_container_resource_name, path, errors);
    validate_claims(requirements, claims, &path.child("claims"), errors);
}

/// Validates `limits` and `requests`. `check_name` validates the resource names.
pub(super) fn validate_named(
    requirements: &Value,
    check_name: fn(&str, &Path, &mut ErrorList),
    path: &Path,
    errors: &mut ErrorList,
) {
    let (limits, requests) = (path.child("limits"), path.child("requests"));
    let (mut basic, mut huge) = (false, false);
    for (name, amount) in pairs(requirements, "limits") {
        let path = limits.key(name);
        check_name(name, &path, errors);
        validate_amount(name, amount, &path, errors);
        basic |= matches!(name, "cpu" | "memory");
        huge |= is_huge_pages(name);
    }
    for (name, amount) in pairs(requirements, "requests") {
        let path = requests.key(name);
        check_name(name, &path, errors);
        validate_amount(name, amount, &path, errors);
        basic |= matches!(name, "cpu" | "memory");
        huge |= is_huge_pages(name);
        let request = quantity(amount);
        match (request, quantity(&requirements["limits"][name])) {
            (Some(request), Some(limit)) => {
                if request != limit && !may_overcommit(name) {
                    let text = format!("must be equal to {name} limit of {limit}");
                    errors.push(Error::invalid(&requests, request.to_string(), text));
                } else if request > limit {
                    let text = format!("must be less than or equal to {name} limit of {limit}");
                    errors.push(Error::invalid(&requests, request.to_string(), text));
                }
            }
            (_, None) if !may_overcommit(name) => {
                errors.push(Error::required(&limits, "Limit must be set for non overcommitable resources"));
            }
            _ => {}
        }
    }
    if huge && !basic {
        errors.push(Error::forbidden(path, "HugePages require cpu or memory"));
    }
}

/// Validates that a container only uses claims of its pod, and each only once.
fn validate_claims(requirements: &Value, known: &BTreeSet<&str>, path: &Path, errors: &mut ErrorList) {
    let mut seen: BTreeSet<(&str, &str)> = BTreeSet::new();
    for (index, claim) in list(requirements, "claims").iter().enumerate() {
        let path = path.index(index);
        let name = text(claim, "name");
        if name.is_empty() {
            errors.push(Error::required(&path, ""));
            continue;
        }
        let request = text(claim, "request");
        if !request.is_empty() {
            check::dns_label(request, &path.child("request"), errors);
        }
        // An entry without a request stands for all requests of the claim, and sorts before them.
        let first = seen.range((name, "")..).next().filter(|(claim, _)| *claim == name);
        if first.is_some_and(|(_, earlier)| earlier.is_empty() || request.is_empty()) {
            errors.push(Error::duplicate(&path, name));
        } else if !seen.insert((name, request)) {
            errors.push(Error::duplicate(&path, format!("{name}/{request}")));
        }
        // Each of these errors repeats all names.
        if !known.contains(name) && !errors.is_full() {
            let mut error = Error::not_found(&path, name);
            error.detail = "must be one of the names in pod.spec.resourceClaims".to_owned();
            if known.is_empty() {
                error.detail.push_str(" which is empty");
            } else {
                let names: Vec<&str> = known.iter().copied().collect();
                error.detail.push_str(": ");
                error.detail.push_str(&names.join(", "));
            }
            errors.push(error);
        }
    }
}

fn validate_amount(name: &str, amount: &Value, path: &Path, errors: &mut ErrorList) {
    if matches!(name, "cpu" | "memory") && amount.as_str().is_some_and(Quantity::is_plain) {
        return;
    }
    validate_value(name, amount, path, errors);
    if let Some(page) = name.strip_prefix("hugepages-").and_then(|size| size.parse::<Quantity>().ok())
        && let Some(amount) = quantity(amount)
        && (page.value() <= 0 || amount.value() % page.value() != 0)
    {
        let text = format!("{amount} is not positive integer multiple of {name}");
        errors.push(Error::invalid(path, amount.to_string(), text));
    }
}

/// Validates an amount: it must not be negative, and must be an integer for countable resources.
pub(crate) fn validate_value(name: &str, amount: &Value, path: &Path, errors: &mut ErrorList) {
    let quantity = match Quantity::from_value(amount) {
        Ok(quantity) => quantity,
        Err(error) => {
            errors.push(Error::invalid(path, amount.clone(), error.to_string()));
            return;
        }
    };
    if quantity.is_negative() {
        errors.push(Error::invalid(path, quantity.to_string(), check::NOT_NEGATIVE));
    }
    if (WHOLE.contains(&name) || is_extended(name)) && !quantity.is_whole() {
        errors.push(Error::invalid(path, quantity.to_string(), "must be an integer"));
    }
}

/// Validates the name of a resource of containers.
pub(crate) fn validate_container_resource_name(name: &str, path: &Path, errors: &mut ErrorList) {
    if matches!(name, "cpu" | "memory" | "ephemeral-storage") {
        return;
    }
    validate_resource_name(name, path, errors);
    if !name.contains('/') {
        if !is_huge_pages(name) {
            errors.push(Error::invalid(path, name, "must be a standard resource for containers"));
        }
    } else if !name.contains("kubernetes.io/") && !is_extended(name) {
        errors.push(Error::invalid(path, name, "doesn't follow extended resource name standard"));
    }
}

/// Validates the name of a resource.
pub(crate) fn validate_resource_name(name: &str, path: &Path, errors: &mut ErrorList) {
    let before = errors.len();
    for message in names::is_qualified_name(name) {
        errors.push(Error::invalid(path, name, message));
    }
    let standard = is_quota_resource(name) || name == "storage";
    if errors.len() == before && !name.contains('/') && !standard {
        let text = "must be a standard resource type or fully qualified";
        errors.push(Error::invalid(path, name, text));
    }
}

/// True for the resources without a prefix that a quota can limit.
pub(crate) fn is_quota_resource(name: &str) -> bool {
    name.starts_with("requests.hugepages-") || is_huge_pages(name) || QUOTA.contains(&name)
}

/// True if requests may be lower than limits.
pub(crate) fn may_overcommit(name: &str) -> bool {
    (!name.contains('/') || name.contains("kubernetes.io/")) && !is_huge_pages(name)
}

pub(super) fn is_huge_pages(name: &str) -> bool {
    name.starts_with("hugepages-")
}

/// True if the name is valid for an extended resource.
pub(crate) fn is_extended(name: &str) -> bool {
    let native = !name.contains('/') || name.contains("kubernetes.io/");
    !native && !name.starts_with("requests.") && names::is_qualified_name(&format!("requests.{name}")).is_empty()
}

/// Validates the resource list at `key` of a node's status.
pub(crate) fn validate_node_resources(status: &Value, key: &'static str, errors: &mut ErrorList) {
    if !has(status, key) {
        return;
    }
    for (name, amount) in pairs(status, key) {
        let path = Path::root("status").child(key).child(name.to_owned());
        validate_value(name, amount, &path, errors);
    }
}
