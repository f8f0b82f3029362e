//! Schemas: the types of kinds with their fields, and what JSON, protobuf, patches and OpenAPI need to know of them.
//! Generic code for all kinds is based on it.
//!
//! A [`Schema`] is a value that callers pass. [`Schema::built_in`] has the kinds of Kubernetes; its table is generated
//! (`schema/schema.txt`). Uses: checking a decoded body like Go's typed decoder ([`Definition::conform`]), strict field
//! validation and pruning, patches, protobuf ([`protobuf`]), OpenAPI documents ([`openapi`]).
//!
//! Not here: defaults that depend on other fields, validation, verbs, columns. Those are code in the API server, one file
//! per kind.

mod conform;
mod decode;
mod facts;
mod internal;
mod notation;
pub mod openapi;
pub mod openapi_v2;
pub mod protobuf;
mod table;

use std::sync::{Arc, LazyLock, OnceLock};

pub use conform::Reader;
pub use decode::{
    Body, FieldValidation, check_patched, decode_body, decode_protobuf, decode_status_body, strict_decoding_error,
    undecodable,
};
pub use facts::{Definition, Field, ListKind, PatchStrategy, Scalar, Shape};

use crate::gvk::GroupVersionKind;
use crate::structural::Node;

/// The definition of a schema of fields in a CustomResourceDefinition, which some scalars contain.
const SCHEMA_OF_FIELDS: &str = "io.k8s.apiextensions-apiserver.pkg.apis.apiextensions.v1.JSONSchemaProps";

static BUILT_IN: LazyLock<Arc<Schema>> = LazyLock::new(|| Arc::new(table::load(include_str!("../schema/schema.txt"))));

/// The definitions of some kinds and of the types of their fields.
pub struct Schema {
    /// By name.
    definitions: Vec<Definition>,
    /// Sorted by [`kind_key`]. A map would need an allocated key for each lookup.
    by_kind: Vec<(GroupVersionKind, u16)>,
    structure: Option<Node>,
    /// For each definition, true if it can contain a value with several notations. Computed at the first use.
    has_notations: OnceLock<Vec<bool>>,
}

fn kind_key(kind: &GroupVersionKind) -> (&str, &str, &str) {
    (&kind.kind, &kind.version, &kind.group)
}

impl std::fmt::Debug for Schema {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(formatter, "Schema({} definitions)", self.definitions.len())
    }
}

impl Schema {
    /// The schema of the built-in kinds. Loaded at the first use.
    pub fn built_in() -> &'static Arc<Schema> {
        &BUILT_IN
    }

    /// A schema of these definitions, which must be sorted by name. [`Shape::Ref`] is a position among them.
    pub fn new(definitions: Vec<Definition>) -> Schema {
        debug_assert!(definitions.is_sorted_by(|a, b| a.name < b.name));
        let mut by_kind = Vec::new();
        for (index, definition) in definitions.iter().enumerate() {
            by_kind.extend(definition.kinds.iter().map(|kind| (kind.clone(), index as u16)));
        }
        by_kind.sort_by(|(a, _), (b, _)| kind_key(a).cmp(&kind_key(b)));
        Schema { definitions, by_kind, structure: None, has_notations: OnceLock::new() }
    }

    pub(crate) fn with_structure(self, structure: Node) -> Schema {
        Schema { structure: Some(structure), ..self }
    }

    /// The structural schema, if this is the schema of a custom kind. Its objects are not Go structs: they are pruned by the structure,
    /// and keep their zero values.
    pub fn structure(&self) -> Option<&Node> {
        self.structure.as_ref()
    }

    /// The definition of a kind.
    pub fn kind(&self, group: &str, version: &str, kind: &str) -> Option<&Definition> {
        let at = self.by_kind.binary_search_by_key(&(kind, version, group), |(own, _)| kind_key(own)).ok()?;
        Some(self.at(self.by_kind[at].1))
    }

    /// The definition with an OpenAPI name, such as `io.k8s.api.core.v1.PodSpec`.
    pub fn named(&self, name: &str) -> Option<&Definition> {
        let index = self.definitions.binary_search_by(|definition| (*definition.name).cmp(name)).ok()?;
        Some(&self.definitions[index])
    }

    /// The definition that a [`Shape::Ref`] refers to.
    pub fn at(&self, index: u16) -> &Definition {
        &self.definitions[usize::from(index)]
    }

    /// Every definition, by name.
    pub fn definitions(&self) -> &[Definition] {
        &self.definitions
    }
}

#[cfg(test)]
mod tests;
