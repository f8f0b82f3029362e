//! Lists the kinds that the server serves, with their verbs.

use kube::core::discovery::v2::{APIGroupDiscovery, APIResourceDiscovery};
use kube::core::{ApiResource, GroupVersionKind};
use kube::{Client, Error};
use std::collections::HashSet;

/// A kind in one of its served versions.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Kind {
    pub(crate) resource: ApiResource,
    pub(crate) namespaced: bool,
    /// True for one version of each kind: the group's preferred one, or the first that has the kind.
    pub(crate) is_preferred: bool,
    pub(crate) verbs: Vec<String>,
}

impl Kind {
    pub(crate) fn supports(&self, verb: &str) -> bool {
        self.verbs.iter().any(|known| known == verb)
    }
}

/// CustomResourceDefinitions, whose changes add and remove kinds.
pub(crate) fn definitions() -> ApiResource {
    ApiResource::from_gvk(&GroupVersionKind::gvk("apiextensions.k8s.io", "v1", "CustomResourceDefinition"))
}

/// True for a 404 that is about the path and not about an object: the kind is not served in this version.
pub(crate) fn is_unserved(error: &Error) -> bool {
    let messages = ["the server could not find the requested resource", "404 page not found"];
    matches!(error, Error::Api(status) if status.code == 404 && messages.iter().any(|text| status.message.starts_with(text)))
}

/// Turns the read of an object that does not exist into `None`. A kind that is switched off stays an error: its objects may be stored.
pub(crate) fn none_if_absent<T>(read: Result<T, Error>) -> Result<Option<T>, Error> {
    match read {
        Err(error) if is_unserved(&error) => Err(error),
        Err(Error::Api(status)) if status.code == 404 => Ok(None),
        read => api_client::errors::none_if_invalid_name(read.map(Some)),
    }
}

/// Returns all kinds in all versions, without subresources.
pub(crate) async fn kinds(client: &Client) -> Result<Vec<Kind>, Error> {
    Ok(kinds_and_gaps(client).await?.0)
}

/// Also returns the group versions whose kinds are unknown, because their extension API server is unavailable.
pub(crate) async fn kinds_and_gaps(client: &Client) -> Result<(Vec<Kind>, Vec<String>), Error> {
    let (core, others) =
        tokio::try_join!(client.list_core_api_versions_aggregated(), client.list_api_groups_aggregated())?;
    let gaps = others.items.iter().flat_map(gaps_of).collect();
    Ok((core.items.into_iter().chain(others.items).flat_map(kinds_of).collect(), gaps))
}

/// The groups of metrics have no gaps, because they store no objects.
fn gaps_of(group: &APIGroupDiscovery) -> Vec<String> {
    let name = group.metadata.as_ref().and_then(|metadata| metadata.name.as_deref()).unwrap_or_default();
    if matches!(name, "metrics.k8s.io" | "custom.metrics.k8s.io" | "external.metrics.k8s.io") {
        return Vec::new();
    }
    let unknown =
        group.versions.iter().filter(|one| one.freshness.as_deref() == Some("Stale") && one.resources.is_empty());
    unknown.map(|one| format!("{name}/{}", one.version.as_deref().unwrap_or_default())).collect()
}

/// Returns the kinds of a group, whose versions are in order of preference.
fn kinds_of(group: APIGroupDiscovery) -> Vec<Kind> {
    let name = group.metadata.and_then(|metadata| metadata.name).unwrap_or_default();
    let (mut kinds, mut known) = (Vec::new(), HashSet::new());
    for version in group.versions {
        let own = version.version.unwrap_or_default();
        let api_version = if name.is_empty() { own.clone() } else { format!("{name}/{own}") };
        for APIResourceDiscovery { resource, response_kind, scope, verbs, .. } in version.resources {
            let plural = resource.unwrap_or_default();
            kinds.push(Kind {
                is_preferred: known.insert(plural.clone()),
                resource: ApiResource {
                    group: name.clone(),
                    version: own.clone(),
                    api_version: api_version.clone(),
                    kind: response_kind.and_then(|response| response.kind).unwrap_or_default(),
                    plural,
                },
                namespaced: scope.as_deref() == Some("Namespaced"),
                verbs,
            });
        }
    }
    kinds
}

/// Finds a kind in the preferred version of its group. The error is a message.
pub(crate) fn find<'a>(kinds: &'a [Kind], api_version: &str, kind: &str) -> Result<&'a ApiResource, String> {
    let group = api_version.split_once('/').map_or("", |(group, _)| group);
    let found = kinds.iter().map(|one| &one.resource).find(|one| one.group == group && one.kind == kind);
    found.ok_or_else(|| format!("no matches for kind {kind:?} in group {group:?}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn only_unknown_kinds_that_may_be_stored_are_gaps() {
        let versions = json!([{"version": "v1", "freshness": "Stale"}, {"version": "v2", "freshness": "Current"},
            {"version": "v3", "freshness": "Stale", "resources": [{"resource": "known"}]}]);
        let gaps =
            |name| gaps_of(&serde_json::from_value(json!({"metadata": {"name": name}, "versions": versions})).unwrap());
        assert_eq!(gaps("g"), ["g/v1"]);
        assert!(gaps("custom.metrics.k8s.io").is_empty());
    }

    #[test]
    fn a_kind_is_preferred_in_the_first_version_that_has_it() {
        let kind = |plural: &str| json!({"resource": plural, "responseKind": {"kind": plural}, "scope": "Namespaced"});
        let versions = json!([{"version": "v2", "resources": [kind("a")]},
                              {"version": "v1", "resources": [kind("a"), kind("b")]}]);
        let group = serde_json::from_value(json!({"metadata": {"name": "g"}, "versions": versions})).unwrap();
        let kinds = kinds_of(group);
        let found = kinds.iter().map(|kind| {
            assert!(kind.namespaced);
            (kind.resource.api_version.as_str(), kind.resource.kind.as_str(), kind.is_preferred)
        });
        assert_eq!(found.collect::<Vec<_>>(), [("g/v2", "a", true), ("g/v1", "a", false), ("g/v1", "b", true)]);
    }

    #[test]
    fn the_name_of_a_missing_object_is_not_taken_for_a_missing_kind() {
        let error = |message| Error::Api(kube::core::Status::failure(message, "NotFound").with_code(404).boxed());
        assert!(is_unserved(&error("404 page not found")));
        assert!(!is_unserved(&error(r#"roles.rbac.authorization.k8s.io "404 page not found" not found"#)));
    }
}
