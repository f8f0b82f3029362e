//! Minimum, maximum and ratio of limits to requests, with the messages of kube-apiserver.

use api_machinery::amounts::{Amounts, read};
use api_machinery::pod::{Basis, resources};
use api_machinery::quantity::Quantity;
use api_machinery::value::{items_at, str_or_empty};
use serde_json::Value;

/// Larger amounts are compared in whole units instead of thousandths, as in kube-apiserver.
const MILLI_MAX: i64 = i64::MAX / 1000;

/// Further errors of a pod are not searched. Each rule that holds has an amount in the container, so this makes the time linear.
const ERRORS_MAX: usize = 1_000;

/// Requests and limits of a container, a pod or a claim.
struct Subject<'a> {
    /// Type of the limits that apply to it.
    kind: &'a str,
    requests: Amounts,
    limits: Amounts,
}

/// The rules that a pod violates.
pub(super) fn pod(range: &Value, pod: &Value) -> Vec<String> {
    let mut errors = Vec::new();
    for limit in items_at(range, &["spec", "limits"]) {
        match str_or_empty(limit, &["type"]) {
            kind @ "Container" => {
                for list in ["containers", "initContainers"] {
                    for container in items_at(pod, &["spec", list]) {
                        let of = |key| read(container, &["resources", key]);
                        check(limit, &Subject { kind, requests: of("requests"), limits: of("limits") }, &mut errors);
                        if errors.len() >= ERRORS_MAX {
                            errors.truncate(ERRORS_MAX);
                            return errors;
                        }
                    }
                }
            }
            kind @ "Pod" => {
                let of = |key| resources(pod, key, Basis::Spec);
                check(limit, &Subject { kind, requests: of("requests"), limits: of("limits") }, &mut errors);
            }
            _ => {}
        }
    }
    errors
}

/// The rules that a PersistentVolumeClaim violates. Its limits are ignored.
pub(super) fn claim(range: &Value, claim: &Value) -> Vec<String> {
    let requests = read(claim, &["spec", "resources", "requests"]);
    let mut errors = Vec::new();
    for limit in items_at(range, &["spec", "limits"]) {
        let kind = str_or_empty(limit, &["type"]);
        if kind != "PersistentVolumeClaim" {
            continue;
        }
        let subject = Subject { kind, requests: requests.clone(), limits: Amounts::new() };
        errors.extend(read(limit, &["min"]).iter().filter_map(|(name, min)| subject.minimum(name, *min)));
        errors.extend(read(limit, &["max"]).iter().filter_map(|(name, max)| subject.maximum_request(name, *max)));
    }
    errors
}

fn check(limit: &Value, subject: &Subject<'_>, errors: &mut Vec<String>) {
    errors.extend(read(limit, &["min"]).iter().filter_map(|(name, min)| subject.minimum(name, *min)));
    errors.extend(read(limit, &["max"]).iter().filter_map(|(name, max)| subject.maximum(name, *max)));
    errors.extend(read(limit, &["maxLimitRequestRatio"]).iter().filter_map(|(name, max)| subject.ratio(name, *max)));
}

impl Subject<'_> {
    fn minimum(&self, name: &str, min: Quantity) -> Option<String> {
        let (request, limit) = (self.requests.get(name), self.limits.get(name));
        let text = format!("minimum {name} usage per {} is {min}", self.kind);
        let [requested, limited, least] = comparable(request, limit, min);
        match (request, limit) {
            (None, _) => Some(format!("{text}.  No request is specified")),
            (Some(request), _) if requested < least => Some(format!("{text}, but request is {request}")),
            (_, Some(limit)) if limited < least => Some(format!("{text}, but limit is {limit}")),
            _ => None,
        }
    }

    fn maximum(&self, name: &str, max: Quantity) -> Option<String> {
        let (request, limit) = (self.requests.get(name), self.limits.get(name));
        let text = format!("maximum {name} usage per {} is {max}", self.kind);
        let [requested, limited, most] = comparable(request, limit, max);
        match (request, limit) {
            (_, None) => Some(format!("{text}.  No limit is specified")),
            (_, Some(limit)) if limited > most => Some(format!("{text}, but limit is {limit}")),
            (Some(request), _) if requested > most => Some(format!("{text}, but request is {request}")),
            _ => None,
        }
    }

    /// As [`Self::maximum`], for objects without limits.
    fn maximum_request(&self, name: &str, max: Quantity) -> Option<String> {
        let text = format!("maximum {name} usage per {} is {max}", self.kind);
        let Some(request) = self.requests.get(name) else { return Some(format!("{text}.  No request is specified")) };
        let [requested, _, most] = comparable(Some(request), None, max);
        (requested > most).then(|| format!("{text}, but request is {request}"))
    }

    fn ratio(&self, name: &str, max: Quantity) -> Option<String> {
        let text = format!("{name} max limit to request ratio per {} is {max}, but", self.kind);
        let [requested, limited, _] = comparable(self.requests.get(name), self.limits.get(name), max);
        if requested == 0 {
            return Some(format!("{text} no request is specified or request is 0"));
        }
        if limited == 0 {
            return Some(format!("{text} no limit is specified or limit is 0"));
        }
        let ratio = limited as f64 / requested as f64;
        let is_exceeded = if max.value() <= MILLI_MAX {
            ratio * 1000.0 > max.milli_value() as f64
        } else {
            ratio > max.value() as f64
        };
        is_exceeded.then(|| format!("{text} provided ratio is {ratio:.6}"))
    }
}

/// Request, limit and rule in the same unit: thousandths, unless one of them is too large.
fn comparable(request: Option<&Quantity>, limit: Option<&Quantity>, rule: Quantity) -> [i64; 3] {
    let amounts = [request.copied().unwrap_or(Quantity::ZERO), limit.copied().unwrap_or(Quantity::ZERO), rule];
    if amounts.iter().all(|amount| amount.value() <= MILLI_MAX) {
        amounts.map(Quantity::milli_value)
    } else {
        amounts.map(Quantity::value)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn errors(limit: Value, resources: Value) -> String {
        let range = json!({"spec": {"limits": [limit]}});
        let both = json!({"spec": {"containers": [{"name": "a", "resources": resources}]}});
        pod(&range, &both).join("; ")
    }

    // proves: EX-16
    #[test]
    fn pods_outside_of_the_limits_get_the_messages_of_kube_apiserver() {
        let rule = |key: &str, amount: &str| json!({"type": "Container", key: {"cpu": amount}});
        let both = |request: &str, limit: &str| json!({"requests": {"cpu": request}, "limits": {"cpu": limit}});
        for (limit, resources, want) in [
            (rule("min", "1"), both("1", "1"), ""),
            (rule("min", "1"), json!({}), "minimum cpu usage per Container is 1.  No request is specified"),
            (rule("min", "1"), both("500m", "2"), "minimum cpu usage per Container is 1, but request is 500m"),
            (rule("min", "1"), both("1", "999m"), "minimum cpu usage per Container is 1, but limit is 999m"),
            (rule("max", "1"), both("1", "1"), ""),
            (
                rule("max", "1"),
                json!({"requests": {"cpu": "1"}}),
                "maximum cpu usage per Container is 1.  No limit is specified",
            ),
            (rule("max", "1"), both("1", "1001m"), "maximum cpu usage per Container is 1, but limit is 1001m"),
            (rule("max", "1"), both("2", "1"), "maximum cpu usage per Container is 1, but request is 2"),
            (rule("maxLimitRequestRatio", "2"), both("500m", "1"), ""),
            (
                rule("maxLimitRequestRatio", "2"),
                both("300m", "1"),
                "cpu max limit to request ratio per Container is 2, but provided ratio is 3.333333",
            ),
            (
                rule("maxLimitRequestRatio", "2"),
                json!({"limits": {"cpu": "1"}}),
                "cpu max limit to request ratio per Container is 2, but no request is specified or request is 0",
            ),
            (
                json!({"type": "Pod", "max": {"cpu": "1"}}),
                both("2", "2"),
                "maximum cpu usage per Pod is 1, but limit is 2",
            ),
        ] {
            assert_eq!(errors(limit, resources), want);
        }
    }

    #[test]
    fn the_errors_of_many_rules_for_many_containers_are_limited() {
        let ratios: Value = (0..70).map(|number| (format!("example.com/{number}"), json!("1"))).collect();
        let range = json!({"spec": {"limits": [{"type": "Container", "maxLimitRequestRatio": ratios}]}});
        assert_eq!(pod(&range, &json!({"spec": {"containers": vec![json!({}); 70]}})).len(), ERRORS_MAX);
    }

    // proves: EX-16
    #[test]
    fn claims_outside_of_the_limits_get_the_messages_of_kube_apiserver() {
        let limits = json!({"type": "PersistentVolumeClaim", "min": {"storage": "1Gi"}, "max": {"storage": "2Gi"}});
        let range = json!({"spec": {"limits": [limits]}});
        let of =
            |size: &str| claim(&range, &json!({"spec": {"resources": {"requests": {"storage": size}}}})).join("; ");
        assert_eq!(of("2Gi"), "");
        assert_eq!(of("3Gi"), "maximum storage usage per PersistentVolumeClaim is 2Gi, but request is 3Gi");
        assert_eq!(of("1Mi"), "minimum storage usage per PersistentVolumeClaim is 1Gi, but request is 1Mi");
    }
}
