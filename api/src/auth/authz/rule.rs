//! One rule of a role (PolicyRule of `rbac.authorization.k8s.io/v1`): matches requests, and compares with other rules.

use crate::auth::authz::Attributes;
use api_machinery::gotext::quote;
use serde::{Deserialize, Serialize};
use std::collections::HashMap;

const ALL: &str = "*";

/// In limits on the number of texts, permissions and bindings, each this many bytes count as one more.
pub(super) const ITEM_BYTES: usize = 256;

/// Longer lists are sorted when they are read, so that they can be searched quickly. A user who may write roles in one namespace
/// can store lists of hundreds of thousands of names, and every request in that namespace is compared with them.
const SCANNED_MAX: usize = 64;

/// One rule of a role.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Deserialize, Serialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Rule {
    /// Verbs, or `*`.
    #[serde(deserialize_with = "texts")]
    pub verbs: Vec<String>,
    /// API groups, or `*`.
    #[serde(deserialize_with = "texts", skip_serializing_if = "Vec::is_empty")]
    pub api_groups: Vec<String>,
    /// Resources, `resource/subresource`, `*/subresource` or `*`.
    #[serde(deserialize_with = "texts", skip_serializing_if = "Vec::is_empty")]
    pub resources: Vec<String>,
    /// Names of objects; an empty list means all.
    #[serde(deserialize_with = "texts", skip_serializing_if = "Vec::is_empty")]
    pub resource_names: Vec<String>,
    /// Paths that are not resources. A `*` at the end matches any suffix.
    #[serde(rename = "nonResourceURLs", deserialize_with = "texts", skip_serializing_if = "Vec::is_empty")]
    pub non_resource_urls: Vec<String>,
}

/// Reads a list. Go writes empty ones as null.
fn texts<'de, D: serde::Deserializer<'de>>(deserializer: D) -> Result<Vec<String>, D::Error> {
    let mut list: Vec<String> = Option::deserialize(deserializer)?.unwrap_or_default();
    if list.len() > SCANNED_MAX {
        list.sort_unstable();
        list.dedup();
    }
    list.shrink_to_fit();
    Ok(list)
}

fn has(list: &[String], item: &str) -> bool {
    match list.len() {
        ..=SCANNED_MAX => list.iter().any(|own| own == item),
        _ => list.binary_search_by(|own| own.as_str().cmp(item)).is_ok(),
    }
}

fn has_all(list: &[String], items: &[String]) -> bool {
    items.iter().all(|item| has(list, item))
}

impl Rule {
    /// Every verb on every resource.
    pub fn everything() -> Self {
        let all = || vec![ALL.to_owned()];
        Self { verbs: all(), api_groups: all(), resources: all(), ..Self::default() }
    }

    /// Every verb on every path that is not a resource.
    pub fn every_path() -> Self {
        let all = || vec![ALL.to_owned()];
        Self { verbs: all(), non_resource_urls: all(), ..Self::default() }
    }

    /// True if the rule allows the request.
    pub fn allows(&self, attributes: &Attributes<'_>) -> bool {
        if !(has(&self.verbs, ALL) || has(&self.verbs, attributes.verb)) {
            return false;
        }
        if !attributes.is_resource {
            return self.non_resource_urls.iter().any(|url| url_matches(url, attributes.path));
        }
        (has(&self.api_groups, ALL) || has(&self.api_groups, attributes.group))
            && has_resource(&self.resources, attributes.resource, attributes.subresource)
            && (self.resource_names.is_empty() || has(&self.resource_names, attributes.name))
    }

    /// True if this rule alone allows everything that the other one allows.
    pub fn covers(&self, other: &Rule) -> bool {
        (has(&self.verbs, ALL) || has_all(&self.verbs, &other.verbs))
            && (has(&self.api_groups, ALL) || has_all(&self.api_groups, &other.api_groups))
            && other.resources.iter().all(|resource| {
                // A trailing slash is part of the name: `a` does not cover `a/`.
                let parts = resource.split_once('/').filter(|(_, subresource)| !subresource.is_empty());
                let (resource, subresource) = parts.unwrap_or((resource, ""));
                has_resource(&self.resources, resource, subresource)
            })
            && other.non_resource_urls.iter().all(|url| self.non_resource_urls.iter().any(|own| url_matches(own, url)))
            && (self.resource_names.is_empty()
                || (!other.resource_names.is_empty() && has_all(&self.resource_names, &other.resource_names)))
    }

    /// The number of texts that [`Self::covers`] looks up. Long texts count as several, because they are scanned.
    pub fn lookups(&self, other: &Rule) -> usize {
        let urls = other.non_resource_urls.len().saturating_mul(self.non_resource_urls.len());
        1 + other.text_count() + other.text_bytes() / ITEM_BYTES + urls
    }

    /// The number of texts in all lists.
    pub fn text_count(&self) -> usize {
        self.lists().into_iter().map(Vec::len).sum()
    }

    /// The length of all texts together.
    pub fn text_bytes(&self) -> usize {
        self.lists().into_iter().flatten().map(String::len).sum()
    }

    /// An upper bound for the length of the texts of each rule that [`Self::breakdown`] returns.
    pub fn permission_bytes(&self) -> usize {
        self.lists().into_iter().filter_map(|list| list.iter().map(String::len).max()).sum()
    }

    fn lists(&self) -> [&Vec<String>; 5] {
        [&self.verbs, &self.api_groups, &self.resources, &self.resource_names, &self.non_resource_urls]
    }

    /// The number of rules that [`Self::breakdown`] returns. A rule without verbs takes as many steps as one with one verb.
    pub fn breakdown_len(&self) -> usize {
        let resources =
            [&self.api_groups, &self.resources].iter().fold(1, |n: usize, list| n.saturating_mul(list.len()));
        let named = resources.saturating_mul(self.resource_names.len().max(1));
        named.saturating_add(self.non_resource_urls.len()).saturating_mul(self.verbs.len().max(1))
    }

    /// Splits the rule into rules with one verb, one group, one resource and at most one name.
    pub fn breakdown(&self) -> Vec<Rule> {
        let one = |text: &String| vec![text.clone()];
        let mut rules = Vec::new();
        for group in &self.api_groups {
            for resource in &self.resources {
                for verb in &self.verbs {
                    let rule =
                        Rule { verbs: one(verb), api_groups: one(group), resources: one(resource), ..Rule::default() };
                    if self.resource_names.is_empty() {
                        rules.push(rule);
                    } else {
                        let named = |name| Rule { resource_names: one(name), ..rule.clone() };
                        rules.extend(self.resource_names.iter().map(named));
                    }
                }
            }
        }
        for url in &self.non_resource_urls {
            rules.extend(self.verbs.iter().map(|verb| Rule {
                verbs: one(verb),
                non_resource_urls: one(url),
                ..Rule::default()
            }));
        }
        rules
    }

    /// Formats the rule like kube-apiserver: `{APIGroups:[""], Resources:["pods"], Verbs:["get" "list"]}`.
    pub fn compact_string(&self) -> String {
        let parts: Vec<String> = [
            ("APIGroups", &self.api_groups),
            ("Resources", &self.resources),
            ("NonResourceURLs", &self.non_resource_urls),
            ("ResourceNames", &self.resource_names),
            ("Verbs", &self.verbs),
        ]
        .into_iter()
        .filter(|(_, list)| !list.is_empty())
        .map(|(name, list)| format!("{name}:{}", quote_list(list)))
        .collect();
        format!("{{{}}}", parts.join(", "))
    }
}

/// Formats a list like Go's `%q`.
pub(super) fn quote_list(list: &[String]) -> String {
    format!("[{}]", list.iter().map(|item| quote(item)).collect::<Vec<_>>().join(" "))
}

/// Merges rules for the same single resource, with at most one name, into one rule with all their verbs. Other rules are
/// unchanged.
pub fn compact(rules: Vec<Rule>) -> Vec<Rule> {
    let mut compacted: Vec<Rule> = Vec::new();
    let mut indexes: HashMap<[Vec<String>; 3], usize> = HashMap::new();
    for rule in rules {
        let simple = rule.api_groups.len() == 1
            && rule.resources.len() == 1
            && rule.resource_names.len() < 2
            && rule.non_resource_urls.is_empty();
        if simple {
            let target = [rule.api_groups.clone(), rule.resources.clone(), rule.resource_names.clone()];
            let index = *indexes.entry(target).or_insert(compacted.len());
            if let Some(other) = compacted.get_mut(index) {
                other.verbs.extend(rule.verbs);
                continue;
            }
        }
        compacted.push(rule);
    }
    compacted
}

fn has_resource(list: &[String], resource: &str, subresource: &str) -> bool {
    if list.len() <= SCANNED_MAX {
        return list.iter().any(|own| resource_matches(own, resource, subresource));
    }
    let with_subresource = |resource: &str| {
        // Not joined to one string: in an access review the names can have megabytes.
        let wanted = || resource.bytes().chain(*b"/").chain(subresource.bytes());
        list.binary_search_by(|own| own.bytes().cmp(wanted())).is_ok()
    };
    has(list, ALL)
        || match subresource {
            "" => has(list, resource),
            _ => with_subresource(resource) || with_subresource(ALL),
        }
}

/// `resource` can contain slashes, for example if it is the audience of a token.
fn resource_matches(own: &str, resource: &str, subresource: &str) -> bool {
    let own_resource = match subresource {
        "" => Some(own),
        _ => own.strip_suffix(subresource).and_then(|rest| rest.strip_suffix('/')),
    };
    own == ALL || own_resource.is_some_and(|own| own == ALL || own == resource)
}

fn url_matches(own: &str, path: &str) -> bool {
    own == path || own.strip_suffix('*').is_some_and(|_| path.starts_with(own.trim_end_matches('*')))
}
