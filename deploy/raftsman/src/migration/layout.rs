//! The keys under which kube-apiserver stores objects in etcd: `/registry/PREFIX/[NAMESPACE/]NAME`.

use api::registry::Strategy;
use api::resources::TABLE;

pub(super) const ROOT: &str = "/registry/";

/// Built-in resources whose prefix is not their name.
const RENAMED: [(&str, &str); 7] = [
    ("apiservices", "apiregistration.k8s.io/apiservices"),
    ("customresourcedefinitions", "apiextensions.k8s.io/customresourcedefinitions"),
    ("endpoints", "services/endpoints"),
    ("ingresses", "ingress"),
    ("nodes", "minions"),
    ("replicationcontrollers", "controllers"),
    ("services", "services/specs"),
];

/// The built-in kinds, in the versions in which this server stores them.
pub(super) fn stored_kinds() -> impl Iterator<Item = &'static dyn Strategy> {
    TABLE.iter().copied().filter(|kind| kind.info().stored && kind.form().is_none())
}

pub(super) fn is_built_in(group: &str, resource: &str) -> bool {
    stored_kinds().any(|kind| (kind.info().group, kind.info().resource) == (group, resource))
}

/// The prefix of a resource, without slashes at its ends.
pub(super) fn prefix(group: &str, resource: &str) -> String {
    if !is_built_in(group, resource) {
        return format!("{group}/{resource}");
    }
    RENAMED.into_iter().find(|(name, _)| *name == resource).map_or(resource, |(_, prefix)| prefix).to_owned()
}
