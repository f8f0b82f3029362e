//! ValidatingWebhookConfiguration and MutatingWebhookConfiguration: HTTP services that check or change written objects.

use super::{CATEGORIES, GROUP, expressions, matching, name_warning, validate_name};
use crate::registry::strategy::{Column, Cx, KindInfo, Strategy};
use crate::resources::lifecycle::{bump_generation, set_generation};
use crate::resources::value::{
    default_absent, existing_mut, has, int, items_mut, list, name, null_if_empty, same, text, texts,
};
use crate::resources::{cells, check};
use api_machinery::field::{Error, ErrorList, Path};
use api_machinery::names;
use jiff::Timestamp;
use serde_json::Value;
use std::collections::BTreeSet;

pub(crate) mod client;

/// Versions of AdmissionReview that the server can send.
const REVIEW_VERSIONS: [&str; 2] = ["v1", "v1beta1"];
const SIDE_EFFECTS: &[&str] = &["None", "NoneOnDryRun"];
const TIMEOUT_SECONDS_DEFAULT: i64 = 10;
const TIMEOUT_SECONDS_MAX: i64 = 30;

/// Virtual resources for which no webhook is called.
const EXCLUDED: [(&str, &str); 6] = [
    ("authentication.k8s.io", "selfsubjectreviews"),
    ("authentication.k8s.io", "tokenreviews"),
    ("authorization.k8s.io", "localsubjectaccessreviews"),
    ("authorization.k8s.io", "selfsubjectaccessreviews"),
    ("authorization.k8s.io", "selfsubjectrulesreviews"),
    ("authorization.k8s.io", "subjectaccessreviews"),
];

/// ValidatingWebhookConfiguration or MutatingWebhookConfiguration.
#[derive(Debug)]
pub struct WebhookConfiguration {
    info: &'static KindInfo,
    is_mutating: bool,
}

static VALIDATING_INFO: KindInfo = KindInfo {
    categories: CATEGORIES,
    ..KindInfo::cluster(
        GROUP,
        "ValidatingWebhookConfiguration",
        "validatingwebhookconfigurations",
        "validatingwebhookconfiguration",
    )
};

static MUTATING_INFO: KindInfo = KindInfo {
    categories: CATEGORIES,
    ..KindInfo::cluster(
        GROUP,
        "MutatingWebhookConfiguration",
        "mutatingwebhookconfigurations",
        "mutatingwebhookconfiguration",
    )
};

pub static VALIDATING: WebhookConfiguration = WebhookConfiguration { info: &VALIDATING_INFO, is_mutating: false };
pub static MUTATING: WebhookConfiguration = WebhookConfiguration { info: &MUTATING_INFO, is_mutating: true };

impl Strategy for WebhookConfiguration {
    fn info(&self) -> &'static KindInfo {
        self.info
    }

    fn default(&self, object: &mut Value) {
        for hook in items_mut(object, "webhooks") {
            default_absent(hook, "failurePolicy", "Fail");
            default_absent(hook, "matchPolicy", "Equivalent");
            default_absent(hook, "timeoutSeconds", TIMEOUT_SECONDS_DEFAULT);
            null_if_empty(hook, "admissionReviewVersions");
            matching::default_selectors(hook);
            matching::default_rules(hook, "rules");
            if self.is_mutating {
                default_absent(hook, "reinvocationPolicy", "Never");
            }
            if let Some(service) = existing_mut(hook, "clientConfig").and_then(|config| existing_mut(config, "service"))
            {
                default_absent(service, "port", 443);
            }
        }
    }

    fn prepare_for_create(&self, _cx: &Cx<'_>, object: &mut Value) {
        set_generation(object, 1);
    }

    fn prepare_for_update(&self, _cx: &Cx<'_>, new: &mut Value, old: &Value) {
        bump_generation(new, old, &["webhooks"]);
    }

    fn validate(&self, object: &Value) -> ErrorList {
        let mut errors = self.validate_hooks(object, &Tolerated::default());
        validate_name(object, &mut errors);
        errors
    }

    fn validate_update(&self, new: &Value, old: &Value) -> ErrorList {
        self.validate_hooks(new, &Tolerated::in_stored(new, old))
    }

    fn warnings(&self, object: &Value, old: Option<&Value>) -> Vec<String> {
        let mut warnings: Vec<String> = name_warning(object, old).into_iter().collect();
        for (at, hook) in list(object, "webhooks").iter().enumerate() {
            for (index, rule) in list(hook, "rules").iter().enumerate() {
                let groups: BTreeSet<&str> = texts(rule, "apiGroups").collect();
                let resources: BTreeSet<&str> = texts(rule, "resources").collect();
                if groups.contains("*") || resources.contains("*") {
                    continue;
                }
                let named =
                    EXCLUDED.iter().filter(|(group, resource)| groups.contains(group) && resources.contains(resource));
                warnings.extend(named.map(|(group, resource)| {
                    format!(
                        "webhooks[{at}].rules[{index}]: {resource}.{group} is excluded from admission webhooks; this rule \
                         will have no effect"
                    )
                }));
            }
        }
        warnings
    }

    fn columns(&self) -> &'static [Column] {
        const COLUMNS: &[Column] = &[Column::NAME, Column::new("Webhooks", "integer"), Column::AGE];
        COLUMNS
    }

    fn row(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        vec![name(object).into(), list(object, "webhooks").len().into(), cells::age(object, now)]
    }

    fn allow_unconditional_update(&self) -> bool {
        false
    }
}

/// Rules that the stored object does not meet, so that an update may break them too.
#[derive(Default)]
struct Tolerated {
    conditions: bool,
    side_effects: bool,
    review_versions: bool,
    duplicate_names: bool,
    selectors: bool,
}

impl Tolerated {
    fn in_stored(new: &Value, old: &Value) -> Self {
        let (before, after) = (list(old, "webhooks"), list(new, "webhooks"));
        let mut names = BTreeSet::new();
        let is_unknown = |hook: &Value| {
            !list(hook, "admissionReviewVersions").is_empty()
                && !texts(hook, "admissionReviewVersions").any(|version| REVIEW_VERSIONS.contains(&version))
        };
        let has_invalid_selector = |hook: &Value| {
            let mut errors = ErrorList::new();
            for key in ["namespaceSelector", "objectSelector"] {
                check::label_selector(&hook[key], &Path::root(key), &mut errors);
            }
            !errors.is_empty()
        };
        Self {
            conditions: before.len() == after.len()
                && before.iter().zip(after).all(|(old, new)| same(&old["matchConditions"], &new["matchConditions"])),
            side_effects: before.iter().any(|hook| !SIDE_EFFECTS.contains(&text(hook, "sideEffects"))),
            review_versions: before.iter().any(is_unknown),
            duplicate_names: before.iter().any(|hook| !names.insert(text(hook, "name"))),
            selectors: before.iter().any(has_invalid_selector),
        }
    }
}

impl WebhookConfiguration {
    fn validate_hooks(&self, object: &Value, tolerated: &Tolerated) -> ErrorList {
        let mut errors = ErrorList::new();
        let mut names = BTreeSet::new();
        for (index, hook) in list(object, "webhooks").iter().enumerate() {
            let path = Path::root("webhooks").index(index);
            self.validate_hook(hook, tolerated, &path, &mut errors);
            validate_versions(hook, tolerated, &path.child("admissionReviewVersions"), &mut errors);
            let name = text(hook, "name");
            if !name.is_empty() && !names.insert(name) && !tolerated.duplicate_names {
                errors.push(Error::duplicate(&path.child("name"), name));
            }
        }
        errors
    }

    fn validate_hook(&self, hook: &Value, tolerated: &Tolerated, path: &Path, errors: &mut ErrorList) {
        validate_domain(text(hook, "name"), &path.child("name"), errors);
        for (index, rule) in list(hook, "rules").iter().enumerate() {
            matching::validate_rule(rule, &path.child("rules").index(index), errors);
        }
        let mut one_of = |key: &'static str, allowed: &[&str]| {
            check::one_of(text(hook, key), allowed, &path.child(key), errors);
        };
        one_of("failurePolicy", matching::FAILURE_POLICIES);
        one_of("matchPolicy", matching::MATCH_POLICIES);
        let allowed = if tolerated.side_effects { &["None", "NoneOnDryRun", "Some", "Unknown"] } else { SIDE_EFFECTS };
        if has(hook, "sideEffects") {
            one_of("sideEffects", allowed);
        } else {
            let text = format!("must specify one of {}", allowed.join(", "));
            errors.push(Error::required(&path.child("sideEffects"), text));
        }
        let timeout = int(hook, "timeoutSeconds").unwrap_or(TIMEOUT_SECONDS_DEFAULT);
        if !(1..=TIMEOUT_SECONDS_MAX).contains(&timeout) {
            let text = "the timeout value must be between 1 and 30 seconds";
            errors.push(Error::invalid(&path.child("timeoutSeconds"), timeout, text));
        }
        for key in ["namespaceSelector", "objectSelector"] {
            let old = tolerated.selectors.then_some(&hook[key]);
            check::label_selector_update(&hook[key], old, &path.child(key), errors);
        }
        if self.is_mutating {
            let policies = ["IfNeeded", "Never"];
            check::one_of(text(hook, "reinvocationPolicy"), &policies, &path.child("reinvocationPolicy"), errors);
        }
        client::validate(&hook["clientConfig"], &path.child("clientConfig"), errors);
        if !tolerated.conditions {
            expressions::validate_conditions(hook, false, path, errors);
        }
    }
}

/// A domain with at least three segments.
fn validate_domain(name: &str, path: &Path, errors: &mut ErrorList) {
    let problems = names::is_dns1123_subdomain(name);
    if name.is_empty() {
        errors.push(Error::required(path, ""));
    } else if !problems.is_empty() {
        errors.push(Error::invalid(path, name, problems.join(",")));
    } else if name.split('.').count() < 3 {
        let text = "should be a domain with at least three segments separated by dots";
        errors.push(Error::invalid(path, name, text));
    }
}

fn validate_versions(hook: &Value, tolerated: &Tolerated, path: &Path, errors: &mut ErrorList) {
    let versions: Vec<&str> = texts(hook, "admissionReviewVersions").collect();
    let known = REVIEW_VERSIONS.join(", ");
    if versions.is_empty() {
        errors.push(Error::required(path, format!("must specify one of {known}")));
        return;
    }
    let mut seen = BTreeSet::new();
    for (index, version) in versions.iter().enumerate() {
        if errors.is_full() {
            break;
        }
        if seen.insert(*version) {
            check::add_invalid(names::is_dns1035_label(version), version, &path.index(index), errors);
        } else {
            errors.push(Error::invalid(&path.index(index), *version, "duplicate version"));
        }
    }
    if !tolerated.review_versions && !REVIEW_VERSIONS.iter().any(|version| seen.contains(version)) {
        let value = hook["admissionReviewVersions"].clone();
        errors.push(Error::invalid(path, value, format!("must include at least one of {known}")));
    }
}

#[cfg(test)]
mod tests;
