//! Validation of the ResourceClaims and the health of devices in a pod's status.

use crate::resources::check;
use crate::resources::value::{by_text, has, list, text};
use api_machinery::field::{Error, ErrorList, Path};
use serde_json::Value;
use std::cell::LazyCell;
use std::collections::HashSet;

const HEALTH_MESSAGE_BYTES_MAX: usize = 1024;
const UNKNOWN_CLAIM: &str = "must match one of the container's resource claims in a format 'claim:<claimName>/<request>' or \
                             'claim:<claimName>' if request is empty";
const UNKNOWN_REQUEST: &str = "must match one of the container's resource requests";

/// Validates the names of the claims that were generated from templates.
pub(super) fn validate_claims(status: &Value, spec: &Value, errors: &mut ErrorList) {
    let (claims, mut seen) = (by_text(spec, "resourceClaims", "name"), HashSet::new());
    for (index, claim) in list(status, "resourceClaimStatuses").iter().enumerate() {
        let (name, path) = (text(claim, "name"), Path::of(&["status", "resourceClaimStatuses"]).index(index));
        if !claims.contains_key(name) {
            let problem = "must match the name of an entry in `spec.resourceClaims`";
            errors.push(Error::invalid(&path.child("name"), name, problem));
        }
        if !seen.insert(name) {
            errors.push(Error::duplicate(&path.child("name"), name));
        }
        if let Some(generated) = claim["resourceClaimName"].as_str() {
            check::subdomain(generated, &path.child("resourceClaimName"), errors);
        }
    }
}

/// Validates the claim that the scheduler has generated for extended resources.
pub(super) fn validate_extended_claim(status: &Value, spec: &Value, errors: &mut ErrorList) {
    let claim = &status["extendedResourceClaimStatus"];
    if claim.is_null() {
        return;
    }
    let path = Path::of(&["status", "extendedResourceClaimStatus"]);
    let mut containers = by_text(spec, "initContainers", "name");
    containers.extend(by_text(spec, "containers", "name"));
    let (mappings, mut seen) = (list(claim, "requestMappings"), HashSet::new());
    if mappings.is_empty() {
        errors.push(Error::required(&path.child("requestMappings"), "at least one request mapping is required"));
    }
    for (index, mapping) in mappings.iter().enumerate() {
        let item = path.child("requestMappings").index(index);
        let keys = ["containerName", "resourceName", "requestName"];
        let [container, resource, request] = keys.map(|key| text(mapping, key));
        match containers.get(container) {
            None => {
                let problem = "must match the name of an entry in spec.initContainers.name or spec.containers.name";
                errors.push(Error::invalid(&item.child("containerName"), container, problem));
            }
            Some(found) if !has(&found["resources"]["requests"], resource) => {
                let problem = "must match the extended resource name of an entry in spec.initContainers.resources.requests or \
                               spec.containers.resources.requests";
                errors.push(Error::invalid(&item.child("resourceName"), resource, problem));
            }
            Some(_) => {}
        }
        // kube-apiserver omits the index in this path.
        check::dns_label(request, &path.child("requestName"), errors);
        if !seen.insert([container, resource, request]) {
            errors.extend(keys.map(|key| Error::duplicate(&item.child(key), text(mapping, key))));
        }
    }
    match text(claim, "resourceClaimName") {
        "" => errors.push(Error::required(&path.child("resourceClaimName"), "")),
        name => check::subdomain(name, &path.child("resourceClaimName"), errors),
    }
}

/// Validates `allocatedResourcesStatus` of all containers.
pub(super) fn validate_health(status: &Value, spec: &Value, errors: &mut ErrorList) {
    const FIELD: &str = "allocatedResourcesStatus";
    for (key, statuses) in [("containers", "containerStatuses"), ("initContainers", "initContainerStatuses")] {
        let containers = LazyCell::new(|| by_text(spec, key, "name"));
        let claims = LazyCell::new(|| claim_names(list(spec, key)));
        for (index, container) in list(status, statuses).iter().enumerate() {
            // Looked up once, because the name can be as long as the request.
            let owner = text(container, "name");
            let wanted = if has(container, FIELD) { containers.get(owner) } else { None };
            for (resource_index, resource) in list(container, FIELD).iter().enumerate() {
                let path = Path::of(&["status", statuses]).index(index).child(FIELD).index(resource_index);
                let name = text(resource, "name");
                if let Some(wanted) = wanted {
                    let problem = match name.strip_prefix("claim:") {
                        Some(claim) => (!claims.contains(&(owner, claim.to_owned()))).then_some(UNKNOWN_CLAIM),
                        None => (!has(&wanted["resources"]["requests"], name)).then_some(UNKNOWN_REQUEST),
                    };
                    errors.extend(problem.map(|problem| Error::invalid(&path.child("name"), name, problem)));
                }
                validate_devices(list(resource, "resources"), &path.child("resources"), errors);
            }
        }
    }
    for (index, container) in list(status, "ephemeralContainerStatuses").iter().enumerate() {
        if !list(container, FIELD).is_empty() {
            let path = Path::of(&["status", "ephemeralContainerStatuses"]).index(index).child(FIELD);
            errors.push(Error::forbidden(&path, "must not be specified in container status"));
        }
    }
}

/// The name of a container with `claim` or `claim/request`, for each claim that it uses.
fn claim_names(containers: &[Value]) -> HashSet<(&str, String)> {
    let mut names = HashSet::new();
    for container in containers {
        for claim in list(&container["resources"], "claims") {
            let name = match text(claim, "request") {
                "" => text(claim, "name").to_owned(),
                request => format!("{}/{request}", text(claim, "name")),
            };
            names.insert((text(container, "name"), name));
        }
    }
    names
}

fn validate_devices(devices: &[Value], path: &Path, errors: &mut ErrorList) {
    let mut seen = HashSet::new();
    for (index, device) in devices.iter().enumerate() {
        let (id, path) = (text(device, "resourceID"), path.index(index));
        check::one_of(text(device, "health"), &["Healthy", "Unhealthy", "Unknown"], &path.child("health"), errors);
        match device["message"].as_str() {
            Some("") => errors.push(Error::required(&path.child("message"), "must be non-empty if specified")),
            Some(message) if message.len() > HEALTH_MESSAGE_BYTES_MAX => {
                errors.push(Error::too_long(&path.child("message"), HEALTH_MESSAGE_BYTES_MAX));
            }
            _ => {}
        }
        if !seen.insert(id) {
            errors.push(Error::duplicate(&path.child("resourceID"), id));
        }
    }
}
