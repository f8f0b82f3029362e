//! Label and field selectors, evaluated on the header of a stored object without parsing its JSON.

use crate::stored::Stored;
use api_machinery::selector::{FieldSelector, LabelSelector};

#[derive(Clone, Debug, Default)]
pub struct Predicate {
    labels: Option<LabelSelector>,
    fields: Option<FieldSelector>,
    namespace: Option<Box<str>>,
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
        }
    }

    pub fn labels(labels: LabelSelector) -> Self {
        Self::new(labels, FieldSelector::everything())
    }

    pub fn fields(fields: FieldSelector) -> Self {
        Self::new(LabelSelector::everything(), fields)
    }

    /// True if every object matches.
    pub fn matches_all(&self) -> bool {
        self.labels.is_none() && self.fields.is_none() && self.namespace.is_none()
    }

    /// Number of conditions, which is the cost of matching an object.
    pub fn conditions(&self) -> usize {
        let labels = self.labels.as_ref().map_or(0, |labels| labels.requirements().len());
        labels + self.fields.as_ref().map_or(0, |fields| fields.requirements().len())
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
    }

    /// The only value that the field selector allows for `field`, if there is one.
    pub(crate) fn exact_field(&self, field: &str) -> Option<&str> {
        self.fields.as_ref()?.requires_exact_match(field)
    }

    /// Restricts the predicate to a namespace.
    pub(crate) fn in_namespace(mut self, namespace: &str) -> Self {
        self.namespace = Some(namespace.into());
        self
    }
}
