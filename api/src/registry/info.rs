//! Names and other facts of a served kind, for routing, discovery and OpenAPI.

use super::strategy::{KindInfo, NameRule, Subresource};
use crate::custom::spec::Spec;
use std::sync::Arc;

/// The facts of a kind in one version. A built-in kind declares them as a [`KindInfo`], which describes the fields.
#[derive(Clone, Debug)]
pub struct Info {
    pub group: String,
    pub version: String,
    pub kind: String,
    pub list_kind: String,
    pub resource: String,
    pub singular: String,
    pub short_names: Vec<String>,
    pub categories: Vec<String>,
    pub namespaced: bool,
    pub verbs: &'static [&'static str],
    pub subresources: &'static [Subresource],
    pub name_rule: NameRule,
    pub stored: bool,
    /// Group and version of the objects in the store.
    pub stored_as: (String, String),
    /// True if a deletion returns the object instead of a Status.
    pub returns_deleted_object: bool,
    /// The definition of a custom kind.
    pub(crate) definition: Option<Arc<Spec>>,
}

impl Info {
    /// Group, version and kind.
    pub fn gvk(&self) -> (&str, &str, &str) {
        (&self.group, &self.version, &self.kind)
    }

    /// True for the kinds of the built-in metrics API. They have no schema.
    pub fn is_metrics(&self) -> bool {
        !self.stored && self.group == crate::resources::metrics::GROUP
    }

    /// The subresource of that name.
    pub fn subresource(&self, name: &str) -> Option<&'static Subresource> {
        self.subresources.iter().find(|sub| sub.name == name)
    }
}

impl From<&KindInfo> for Info {
    fn from(info: &KindInfo) -> Self {
        let owned = |names: &[&str]| names.iter().copied().map(String::from).collect();
        Self {
            group: info.group.into(),
            version: info.version.into(),
            kind: info.kind.into(),
            list_kind: format!("{}List", info.kind),
            resource: info.resource.into(),
            singular: info.singular.into(),
            short_names: owned(info.short_names),
            categories: owned(info.categories),
            namespaced: info.namespaced,
            verbs: info.verbs,
            subresources: info.subresources,
            name_rule: info.name_rule,
            stored: info.stored,
            stored_as: (info.group.into(), info.version.into()),
            returns_deleted_object: false,
            definition: None,
        }
    }
}
