//! The audit policy: which requests are logged, and in which detail. The first rule that matches a request decides.

use super::event::Stage;
use crate::auth::authz::Attributes;
use api_machinery::codec::{self, Format};
use api_machinery::field::{Error, ErrorList, Path};
use api_machinery::names;
use api_machinery::value::items_at;
use serde::Deserialize;
use serde_json::Value;

const API_VERSION: &str = "audit.k8s.io/v1";
const LEVELS: [&str; 4] = ["None", "Metadata", "Request", "RequestResponse"];

/// Failure to use a policy file.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PolicyError {
    #[error("failed decoding: {0}")]
    Decode(String),
    #[error("unknown group version field {0} in policy")]
    Kind(String),
    /// A field has an invalid value.
    #[error("{0}")]
    Invalid(String),
    #[error("loaded illegal policy with 0 rules")]
    NoRules,
}

/// Detail of an event. Each level includes the lower ones.
#[derive(Clone, Copy, Debug, Deserialize, PartialEq, Eq, PartialOrd, Ord)]
pub enum Level {
    None,
    /// User, verb, target and status.
    Metadata,
    /// With the object in the request.
    Request,
    /// With the object in the response, too.
    RequestResponse,
}

impl Level {
    pub fn as_str(self) -> &'static str {
        LEVELS[self as usize]
    }
}

/// The rules for one request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Settings {
    pub(crate) level: Level,
    omitted_stages: Stages,
    pub(crate) omits_managed_fields: bool,
}

impl Settings {
    pub(crate) fn omits(self, stage: Stage) -> bool {
        self.omitted_stages.0[stage as usize]
    }
}

/// True for each stage that is not logged.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Stages([bool; Stage::ALL.len()]);

/// A valid policy.
#[derive(Debug)]
pub struct Policy {
    rules: Vec<Rule>,
    default: Settings,
}

#[derive(Debug)]
struct Rule {
    selector: Selector,
    settings: Settings,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Document {
    #[serde(default)]
    rules: Vec<Selector>,
    #[serde(default)]
    omit_stages: Vec<String>,
    #[serde(default)]
    omit_managed_fields: bool,
}

/// A rule of the file. Empty lists match all requests.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Selector {
    level: String,
    users: Vec<String>,
    user_groups: Vec<String>,
    verbs: Vec<String>,
    resources: Vec<GroupResources>,
    namespaces: Vec<String>,
    #[serde(rename = "nonResourceURLs")]
    non_resource_urls: Vec<String>,
    omit_stages: Vec<String>,
    omit_managed_fields: Option<bool>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct GroupResources {
    group: String,
    resources: Vec<String>,
    resource_names: Vec<String>,
}

impl Policy {
    /// Reads the content of a policy file, YAML or JSON. Unknown fields are ignored with a warning, as in kube-apiserver.
    ///
    /// # Errors
    /// See [`PolicyError`].
    pub fn parse(content: &[u8]) -> Result<Self, PolicyError> {
        let decoded = codec::decode(Format::Yaml, content).map_err(|error| PolicyError::Decode(error.to_string()))?;
        let text = |name| decoded.value.get(name).and_then(Value::as_str).unwrap_or_default().to_owned();
        let (api_version, kind) = (text("apiVersion"), text("kind"));
        if (api_version.as_str(), kind.as_str()) != (API_VERSION, "Policy") {
            return Err(PolicyError::Kind(format!("{api_version}, Kind={kind}")));
        }
        for field in unknown_fields(&decoded.value) {
            tracing::warn!(field, "the audit policy has an unknown field, which is ignored");
        }
        for error in &decoded.duplicates {
            tracing::warn!(%error, "the audit policy repeats a key; only the last value is used");
        }
        let document: Document =
            serde_json::from_value(decoded.value).map_err(|error| PolicyError::Decode(error.to_string()))?;
        let mut errors = ErrorList::new();
        let omitted = stages(&document.omit_stages, &Path::root("omitStages"), &mut errors);
        let root = Path::root("rules");
        let rules: Vec<Rule> = document
            .rules
            .into_iter()
            .enumerate()
            .map(|(index, selector)| {
                let path = root.index(index);
                selector.check(&path, &mut errors);
                let own = stages(&selector.omit_stages, &path.child("omitStages"), &mut errors);
                let settings = Settings {
                    level: selector.level(&path.child("level"), &mut errors),
                    omitted_stages: Stages(std::array::from_fn(|stage| omitted.0[stage] || own.0[stage])),
                    omits_managed_fields: selector.omit_managed_fields.unwrap_or(document.omit_managed_fields),
                };
                Rule { selector, settings }
            })
            .collect();
        match errors.aggregate() {
            Some(message) => Err(PolicyError::Invalid(message)),
            None if rules.is_empty() => Err(PolicyError::NoRules),
            None => Ok(Self {
                rules,
                default: Settings {
                    level: Level::None,
                    omitted_stages: omitted,
                    omits_managed_fields: document.omit_managed_fields,
                },
            }),
        }
    }

    /// The settings for a request. Rules for users and groups do not match if the authentication failed.
    pub(crate) fn evaluate(&self, request: &Attributes<'_>, is_authenticated: bool) -> Settings {
        let rule = self.rules.iter().find(|rule| rule.selector.matches(request, is_authenticated));
        rule.map_or(self.default, |rule| rule.settings)
    }
}

impl Selector {
    fn matches(&self, request: &Attributes<'_>, is_authenticated: bool) -> bool {
        let has = |list: &[String], value: &str| list.iter().any(|item| item == value);
        let user = request.user;
        let is_user = self.users.is_empty() || is_authenticated && has(&self.users, &user.name);
        let is_member = self.user_groups.is_empty() || user.groups.iter().any(|group| has(&self.user_groups, group));
        let is_verb = self.verbs.is_empty() || has(&self.verbs, request.verb);
        if !(is_user && is_member && is_verb) {
            return false;
        }
        if !self.namespaces.is_empty() || !self.resources.is_empty() {
            return request.is_resource
                && (self.namespaces.is_empty() || has(&self.namespaces, request.namespace))
                && (self.resources.is_empty() || self.resources.iter().any(|resources| resources.matches(request)));
        }
        self.non_resource_urls.is_empty()
            || !request.is_resource && self.non_resource_urls.iter().any(|url| is_below(request.path, url))
    }

    fn level(&self, path: &Path, errors: &mut ErrorList) -> Level {
        match self.level.as_str() {
            "None" => Level::None,
            "Metadata" => Level::Metadata,
            "Request" => Level::Request,
            "RequestResponse" => Level::RequestResponse,
            "" => {
                errors.push(Error::required(path, ""));
                Level::None
            }
            other => {
                errors.push(Error::not_supported(path, other, &LEVELS));
                Level::None
            }
        }
    }

    fn check(&self, path: &Path, errors: &mut ErrorList) {
        let urls = path.child("nonResourceURLs");
        for (index, url) in self.non_resource_urls.iter().enumerate().filter(|(_, url)| *url != "*") {
            let path = urls.index(index);
            if !url.starts_with('/') {
                errors.push(Error::invalid(
                    &path,
                    url.as_str(),
                    "non-resource URL rules must begin with a '/' character",
                ));
            }
            if url.strip_suffix('*').unwrap_or(url).contains('*') {
                let detail = "non-resource URL wildcards '*' must be the final character of the rule";
                errors.push(Error::invalid(&path, url.as_str(), detail));
            }
        }
        for GroupResources { group, resources, resource_names } in &self.resources {
            let path = path.child("resources");
            if !group.is_empty() && group != "*" {
                let invalid = names::name_is_dns_subdomain(group, false);
                if !invalid.is_empty() {
                    errors.push(Error::invalid(&path.child("group"), group.as_str(), invalid.join(",")));
                }
            }
            if !resource_names.is_empty() && resources.is_empty() {
                let detail = "using resourceNames requires at least one resource";
                errors.push(Error::invalid(&path.child("resourceNames"), resource_names.clone(), detail));
            }
        }
        let is_for_resources = !self.resources.is_empty() || !self.namespaces.is_empty();
        if is_for_resources && !self.non_resource_urls.is_empty() {
            let detail = "rules cannot apply to both regular resources and non-resource URLs";
            errors.push(Error::invalid(&urls, self.non_resource_urls.clone(), detail));
        }
    }
}

impl GroupResources {
    fn matches(&self, request: &Attributes<'_>) -> bool {
        if self.group != "*" && self.group != request.group {
            return false;
        }
        let is_named = self.resource_names.is_empty() || self.resource_names.iter().any(|name| name == request.name);
        let matches = |wanted: &String| match wanted.split_once('/') {
            _ if wanted == "*" => true,
            None => request.subresource.is_empty() && wanted == request.resource,
            Some((resource, "*")) => resource == request.resource,
            Some((resource, subresource)) => {
                !request.subresource.is_empty()
                    && subresource == request.subresource
                    && (resource == "*" || resource == request.resource)
            }
        };
        self.resources.is_empty() || is_named && self.resources.iter().any(matches)
    }
}

/// True if the path is `rule`, or begins with it if it ends with `*`.
fn is_below(path: &str, rule: &str) -> bool {
    path == rule || rule.ends_with('*') && path.starts_with(rule.trim_end_matches('*'))
}

fn stages(names: &[String], path: &Path, errors: &mut ErrorList) -> Stages {
    let mut stages = Stages::default();
    for (index, name) in names.iter().enumerate() {
        match Stage::ALL.iter().position(|stage| stage.as_str() == name) {
            Some(stage) => stages.0[stage] = true,
            None => {
                let allowed = Stage::ALL.map(Stage::as_str).join(",");
                errors.push(Error::invalid(&path.index(index), name.as_str(), format!("allowed stages are {allowed}")));
            }
        }
    }
    stages
}

/// The unknown fields of the document and its rules.
fn unknown_fields(document: &Value) -> Vec<String> {
    const TOP: [&str; 6] = ["apiVersion", "kind", "metadata", "rules", "omitStages", "omitManagedFields"];
    const RULE: [&str; 9] = [
        "level",
        "users",
        "userGroups",
        "verbs",
        "resources",
        "namespaces",
        "nonResourceURLs",
        "omitStages",
        "omitManagedFields",
    ];
    const RESOURCES: [&str; 3] = ["group", "resources", "resourceNames"];
    let unknown = |value: &Value, known: &[&str], prefix: String| -> Vec<String> {
        let fields = value.as_object().into_iter().flat_map(|object| object.keys());
        fields.filter(|name| !known.contains(&name.as_str())).map(|name| format!("{prefix}{name}")).collect()
    };
    let mut found = unknown(document, &TOP, String::new());
    for (index, rule) in items_at(document, &["rules"]).iter().enumerate() {
        found.extend(unknown(rule, &RULE, format!("rules[{index}].")));
        for (position, resources) in items_at(rule, &["resources"]).iter().enumerate() {
            found.extend(unknown(resources, &RESOURCES, format!("rules[{index}].resources[{position}].")));
        }
    }
    found
}

#[cfg(test)]
mod tests;
