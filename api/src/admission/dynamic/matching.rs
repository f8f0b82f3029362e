//! Selects the requests that a webhook, a policy or a binding applies to.

use super::request::{Operation, Request};
use crate::registry::Kind;
use api_machinery::selector::LabelSelector;
use api_machinery::status::Status;
use api_machinery::value::{get, items_at, str_or_empty};
use serde_json::Value;

#[derive(Debug)]
pub(super) struct Matcher {
    /// `None` selects all resources.
    rules: Option<Vec<Rule>>,
    excluded: Vec<Rule>,
    /// True if a rule also applies to requests for other versions of its resource.
    is_equivalent: bool,
    namespaces: Result<LabelSelector, String>,
    objects: Result<LabelSelector, String>,
}

#[derive(Debug)]
struct Rule {
    operations: Vec<String>,
    groups: Vec<String>,
    versions: Vec<String>,
    resources: Vec<String>,
    names: Vec<String>,
    scope: String,
}

impl Matcher {
    pub(super) fn of_webhook(webhook: &Value) -> Self {
        Self { rules: Some(rules(webhook, "rules")), ..Self::of_resources(webhook) }
    }

    /// Reads the `matchConstraints` of a policy, or the `matchResources` of a binding.
    pub(super) fn of_resources(spec: &Value) -> Self {
        let selector = |name| {
            get(spec, &[name]).map_or(Ok(LabelSelector::everything()), |set| LabelSelector::from_object(Some(set)))
        };
        Self {
            rules: Some(rules(spec, "resourceRules")).filter(|rules| !rules.is_empty()),
            excluded: rules(spec, "excludeResourceRules"),
            is_equivalent: spec["matchPolicy"] != "Exact",
            namespaces: selector("namespaceSelector"),
            objects: selector("objectSelector"),
        }
    }

    /// The kind in whose version the request matches; `None` if it does not.
    pub(super) async fn select<'a>(&self, request: &Request<'a>, object: &Value) -> Result<Option<&'a Kind>, Status> {
        let kind = self.rules.as_ref().map_or(Some(request.requested), |rules| self.find(rules, request, object));
        let is_selected = kind.is_some()
            && self.find(&self.excluded, request, object).is_none()
            && self.selects_object(request, object)?
            && self.selects_namespace(request, object).await?;
        Ok(kind.filter(|_| is_selected))
    }

    pub(super) fn has_valid_selectors(&self) -> bool {
        self.objects.is_ok() && self.namespaces.is_ok()
    }

    fn find<'a>(&self, rules: &[Rule], request: &Request<'a>, object: &Value) -> Option<&'a Kind> {
        let requested = request.requested;
        let mut fitting = rules.iter().filter(|rule| rule.fits(request, object));
        if fitting.clone().any(|rule| rule.names_version(requested)) {
            return Some(requested);
        }
        let is_equivalent = |kind: &Kind| {
            self.is_equivalent
                && kind.info.stored_as.0 == requested.info.stored_as.0
                && request.cx.subresource.is_none_or(|name| kind.info.subresource(name).is_some())
        };
        let routes = request.http.routes(request.registry);
        let known = [routes.kinds(), routes.unserved()];
        let others = || known.into_iter().flat_map(|kinds| kinds.named(&requested.info.resource)).map(|kind| &**kind);
        fitting.find_map(|rule| others().find(|kind| is_equivalent(kind) && rule.names_version(kind)))
    }

    fn selects_object(&self, request: &Request<'_>, object: &Value) -> Result<bool, Status> {
        let selector = self.objects.as_ref().map_err(Status::internal_error)?;
        Ok(match request.operation {
            _ if selector.is_everything() => true,
            Operation::Connect => false,
            // A Scale has no labels.
            _ if request.subresource() == "scale" => selector.matches(|_| None),
            _ => [object, request.old()].iter().any(|one| !one.is_null() && selector.matches_object(one)),
        })
    }

    async fn selects_namespace(&self, request: &Request<'_>, object: &Value) -> Result<bool, Status> {
        let selector = self.namespaces.as_ref().map_err(Status::internal_error)?;
        if selector.is_everything() {
            return Ok(true);
        }
        if request.is_for_namespace() {
            let is_written = !object.is_null() && request.cx.subresource.is_none();
            return Ok(selector.matches_object(if is_written { object } else { request.old() }));
        }
        Ok(request.namespace().await?.is_none_or(|namespace| selector.matches(|key| namespace.label(key))))
    }
}

impl Rule {
    /// Compares everything but group and version.
    fn fits(&self, request: &Request<'_>, object: &Value) -> bool {
        let info = &request.requested.info;
        self.resources.iter().any(|pattern| names_resource(pattern, &info.resource, request.subresource()))
            && includes(&self.operations, request.operation.name())
            && self.scope != if info.namespaced { "Cluster" } else { "Namespaced" }
            && (self.names.is_empty() || self.names.iter().any(|name| name == request.name(object)))
    }

    fn names_version(&self, kind: &Kind) -> bool {
        includes(&self.groups, &kind.info.group) && includes(&self.versions, &kind.info.version)
    }
}

fn names_resource(pattern: &str, resource: &str, subresource: &str) -> bool {
    let (first, second) = pattern.split_once('/').unwrap_or((pattern, ""));
    (first == "*" || first == resource) && (second == "*" || second == subresource)
}

fn includes(list: &[String], value: &str) -> bool {
    list.iter().any(|item| item == "*" || item == value)
}

fn rules(spec: &Value, field: &str) -> Vec<Rule> {
    let rule = |rule: &Value| Rule {
        operations: strings(rule, "operations"),
        groups: strings(rule, "apiGroups"),
        versions: strings(rule, "apiVersions"),
        resources: strings(rule, "resources"),
        names: strings(rule, "resourceNames"),
        scope: str_or_empty(rule, &["scope"]).to_owned(),
    };
    items_at(spec, &[field]).iter().map(rule).collect()
}

pub(super) fn strings(object: &Value, field: &str) -> Vec<String> {
    items_at(object, &[field]).iter().filter_map(Value::as_str).map(str::to_owned).collect()
}
