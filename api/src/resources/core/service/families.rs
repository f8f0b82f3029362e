//! Sets the IP families of a service, and removes the second one on request.

use super::is_headless;
use super::validation::validate_addresses;
use crate::resources::value::{default_absent, has, keep, list, same, set, size, text, texts};
use api_machinery::field::{Error, ErrorList, Path};
use serde_json::{Value, json};

pub(super) const IPV4: &str = "IPv4";
pub(super) const IPV6: &str = "IPv6";
const POLICY: &str = "ipFamilyPolicy";
/// The lists with one item per family, and their names for one item and for several in messages.
const LISTS: [(&str, &str, &str); 2] =
    [("clusterIPs", "cluster IP", "cluster IPs"), ("ipFamilies", "IP family", "IP families")];

/// Sets `ipFamilies` and `ipFamilyPolicy`. `configured` are the families of the cluster, the default one first; requests for
/// another one are errors. `old` is null for a new service.
pub(super) fn default_families(spec: &mut Value, old: &Value, configured: &[&str]) -> ErrorList {
    if text(spec, "type") == "ExternalName" || keeps_its_families(spec, old) {
        return ErrorList::new();
    }
    let errors = apply_policy(spec, old, configured);
    if !errors.is_empty() {
        return errors;
    }
    let available: &[&str] = if has_any_family(spec) { &[IPV4, IPV6] } else { configured };
    let errors = check_available(spec, available);
    if errors.is_empty() {
        let mut families: Vec<&str> =
            texts(spec, "ipFamilies").filter(|one| is_known(one) || !has_any_family(spec)).collect();
        if families.is_empty() {
            families.extend(configured.first());
        }
        if let [first] = families[..]
            && text(spec, POLICY) != "SingleStack"
            && is_known(first)
        {
            families.extend(available.iter().find(|other| **other != first));
        }
        let families = json!(families);
        set(spec, "ipFamilies", families);
    }
    errors
}

/// True for an update that does not concern the families of a service with `PreferDualStack`. It neither gains nor loses one
/// because the cluster has changed.
fn keeps_its_families(spec: &Value, old: &Value) -> bool {
    text(spec, POLICY) == "PreferDualStack"
        && ["type", POLICY, "clusterIPs", "ipFamilies"].iter().all(|key| same(&spec[*key], &old[*key]))
}

/// Compares the numbers of addresses and families with the policy. Only `SingleStack` removes the second ones, so that a client
/// that does not know these fields cannot do so by accident.
fn apply_policy(spec: &mut Value, old: &Value, configured: &[&str]) -> ErrorList {
    if !has(spec, POLICY) {
        keep(spec, old, POLICY);
    }
    default_policy(spec);
    let (mut errors, path) = (ErrorList::new(), Path::root("spec"));
    validate_addresses(spec, &path, &mut errors);
    if !errors.is_empty() {
        return errors;
    }
    let policy = text(spec, POLICY).to_owned();
    for (key, one, several) in LISTS {
        let (count, stored) = (list(spec, key).len(), list(old, key).len());
        let message = match (policy.as_str(), count) {
            ("SingleStack", 2) if same(&spec[key], &old[key]) => {
                set(spec, key, json!([old[key][0]]));
                continue;
            }
            ("SingleStack", 2) => {
                format!("must be 'RequireDualStack' or 'PreferDualStack' when multiple {several} are specified")
            }
            ("PreferDualStack" | "RequireDualStack", 1) if stored == 2 => {
                format!("must be 'SingleStack' to release the secondary {one}")
            }
            _ => continue,
        };
        errors.push(Error::invalid(&path.child(POLICY), policy.as_str(), message));
    }
    if !is_headless(spec) {
        let mut families = list(spec, "ipFamilies").to_vec();
        for (index, address) in texts(spec, "clusterIPs").enumerate().skip(families.len()) {
            let family = if address.contains(':') { IPV6 } else { IPV4 };
            if !configured.contains(&family) {
                let text = format!("{family} is not configured on this cluster");
                errors.push(Error::invalid(&path.child("clusterIPs").index(index), spec["clusterIPs"].clone(), text));
            }
            families.push(family.into());
        }
        set(spec, "ipFamilies", families);
    }
    errors
}

fn check_available(spec: &Value, available: &[&str]) -> ErrorList {
    let (mut errors, path) = (ErrorList::new(), Path::root("spec"));
    if text(spec, POLICY) == "RequireDualStack" && available.len() < 2 {
        let text = "this cluster is not configured for dual-stack services";
        errors.push(Error::invalid(&path.child(POLICY), "RequireDualStack", text));
    }
    for (index, family) in texts(spec, "ipFamilies").enumerate() {
        if is_known(family) && !available.contains(&family) {
            let path = path.child("ipFamilies").index(index);
            errors.push(Error::invalid(&path, family, "not configured on this cluster"));
        }
    }
    errors
}

fn default_policy(spec: &mut Value) {
    let policy = if has_any_family(spec) { "RequireDualStack" } else { "SingleStack" };
    default_absent(spec, POLICY, policy);
}

/// True for a headless service without selector. Its endpoints are set by a user, and can have any family.
fn has_any_family(spec: &Value) -> bool {
    is_headless(spec) && size(spec, "selector") == 0
}

fn is_known(family: &str) -> bool {
    [IPV4, IPV6].contains(&family)
}
