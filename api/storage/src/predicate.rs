//! Label and field selectors, evaluated on the header of a stored object without parsing its JSON.
//! The server can add one condition on a value that the header lacks.

use crate::envelope;
use crate::stored::Stored;
use api_machinery::selector::{FieldSelector, LabelSelector};
use bytes::Bytes;

/// Cost of a [`DerivedField`] in conditions. Its first use for an object can scan the JSON.
const DERIVED_CONDITIONS: usize = 64;

/// Computes a value from an object. Every watch calls it, so it must keep its result with [`Stored::encoded`].
pub type DerivedField = fn(&Stored) -> Bytes;

#[derive(Clone, Debug, Default)]
pub struct Predicate {
    labels: Option<LabelSelector>,
    fields: Option<FieldSelector>,
    namespace: Option<Box<str>>,
    derived: Option<(DerivedField, Box<str>)>,
}

impl Predicate {
    /// Matches every object.
    pub fn everything() -> Self {
        Self::default()
    }

    /// Matches objects that both selectors match.
    pub fn new(labels: LabelSelector, fields: FieldSelector) -> Self {
        Self {
            labels: Some(labels).filter(|labels| !labels.is_everything()),
            fields: Some(fields).filter(|fields| !fields.is_everything()),
            namespace: None,
            derived: None,
        }
    }

    pub fn labels(labels: LabelSelector) -> Self {
        Self::new(labels, FieldSelector::everything())
    }

    pub fn fields(fields: FieldSelector) -> Self {
        Self::new(LabelSelector::everything(), fields)
    }

    /// Also requires that `field` has this value. An empty value matches no object.
    #[must_use]
    pub fn with_derived(self, field: DerivedField, value: &str) -> Self {
        Self { derived: Some((field, value.into())), ..self }
    }

    /// True if every object matches.
    pub fn matches_all(&self) -> bool {
        self.labels.is_none() && self.fields.is_none() && self.namespace.is_none() && self.derived.is_none()
    }

    /// Additional cost of the first match of an object with many labels, which builds their index. Each label counts as a condition.
    pub(crate) fn indexing_cost(&self, object: &Stored) -> usize {
        if self.labels.is_some() { object.unindexed_labels() } else { 0 }
    }

    /// Number of conditions, which is the cost of matching an object.
    pub fn conditions(&self) -> usize {
        self.selector_conditions() + if self.derived.is_some() { DERIVED_CONDITIONS } else { 0 }
    }

    /// Number of conditions without the [`DerivedField`], which is computed once for all watches.
    pub(crate) fn selector_conditions(&self) -> usize {
        let labels = self.labels.as_ref().map_or(0, |labels| labels.requirements().len());
        labels + self.fields.as_ref().map_or(0, |fields| fields.requirements().len())
    }

    /// Bytes that are processed to read and match a value from the store. A [`DerivedField`] can scan all of them.
    pub(crate) fn read_cost_bytes(&self, value: &[u8]) -> usize {
        if self.derived.is_some() { value.len() } else { envelope::read_cost_bytes(value) }
    }

    /// Approximate memory that the selectors occupy.
    pub fn memory_bytes(&self) -> usize {
        let labels = self.labels.as_ref().map_or(0, LabelSelector::memory_bytes);
        labels + self.fields.as_ref().map_or(0, FieldSelector::memory_bytes)
    }

    pub fn matches(&self, object: &Stored) -> bool {
        self.namespace.as_deref().is_none_or(|namespace| object.namespace() == Some(namespace))
            && self.fields.as_ref().is_none_or(|fields| fields.matches_bytes(|name| object.field_bytes(name)))
            && self.labels.as_ref().is_none_or(|labels| labels.matches(|key| object.label(key)))
            && self.derived.as_ref().is_none_or(|(field, value)| !value.is_empty() && field(object) == value.as_bytes())
    }

    /// The only value that the field selector allows for `field`, if there is one.
    pub fn exact_field(&self, field: &str) -> Option<&str> {
        self.fields.as_ref()?.requires_exact_match(field)
    }

    /// Restricts the predicate to a namespace.
    pub(crate) fn in_namespace(mut self, namespace: &str) -> Self {
        self.namespace = Some(namespace.into());
        self
    }
}
