//! Comparison of objects by their values in Go, as in Kubernetes. Two kinds of values have several notations:
//!
//! - Quantities: `1Gi` equals `1073741824`.
//! - Zeros that Go always writes: a Go client that updates a pod adds `value: ""` to an HTTP header that had no `value`.
//!
//! [`Schema::with_notation_of`] removes the differences of notation, so that code which compares JSON finds only real changes.

use serde_json::Value;

use super::{Definition, Field, Scalar, Schema, Shape};
use crate::quantity::Quantity;

/// The only type in which the notation has a meaning: `1Mi` is a valid `divisor`, and `1048576` is not. It is never aligned, because
/// an aligned copy of a valid object must be valid, too. Some rules are skipped if the stored object already violates them.
const WITH_DIVISOR: &str = "io.k8s.api.core.v1.ResourceFieldSelector";

impl Schema {
    /// A copy of `value` whose quantities and zeros are written as in `other` if they are equal. `None` if that changes nothing.
    /// Both have the type `definition` of this schema. List items are paired by position.
    ///
    /// Reads only the fields that can contain such a value, and makes at most one copy.
    pub fn with_notation_of(&self, definition: &Definition, value: &Value, other: &Value) -> Option<Value> {
        let types = self.has_notations.get_or_init(|| find_notations(&self.definitions));
        let mut walk = Walk { schema: self, types, root: value, path: Vec::new(), copy: None };
        walk.definition(definition, value, other);
        walk.copy
    }
}

/// A search for equal values with different notations.
struct Walk<'a> {
    schema: &'a Schema,
    /// The result of [`find_notations`].
    types: &'a [bool],
    root: &'a Value,
    /// The current position in `root`.
    path: Vec<Step<'a>>,
    /// `root` with the replacements so far.
    copy: Option<Value>,
}

enum Step<'a> {
    Name(&'a str),
    Index(usize),
}

impl<'a> Walk<'a> {
    fn definition(&mut self, definition: &Definition, value: &'a Value, other: &Value) {
        if definition.scalar == Some(Scalar::Quantity) {
            let amount = |text: &Value| text.as_str()?.parse::<Quantity>().ok();
            if value != other && amount(value).is_some_and(|own| amount(other) == Some(own)) {
                self.place().clone_from(other);
            }
            return;
        }
        if value.is_object() && other.is_object() {
            self.align_zeros(definition, value, other);
        }
        for (name, own) in value.as_object().into_iter().flatten() {
            if let Some(field) = definition.field(name).filter(|field| has_notations(field, self.types)) {
                self.enter(Step::Name(name), field, own, &other[name.as_str()]);
            }
        }
    }

    /// Adds the zeros that only the struct `other` has, and removes those that it lacks.
    fn align_zeros(&mut self, definition: &Definition, value: &Value, other: &Value) {
        let is_zero = |value: &Value| value == "" || value == 0 || value == false;
        for (name, _) in definition.fields().filter(|(_, field)| writes_zero(field)) {
            match (value.get(name), other.get(name)) {
                (None, Some(zero)) if is_zero(zero) => self.place()[name] = zero.clone(),
                (Some(zero), None) if is_zero(zero) => drop(crate::value::remove(self.place(), &[name])),
                _ => {}
            }
        }
    }

    fn enter(&mut self, step: Step<'a>, field: &Field, value: &'a Value, other: &Value) {
        let schema = self.schema;
        self.path.push(step);
        match (&field.shape, value) {
            (Shape::Ref(index), _) => self.definition(schema.at(*index), value, other),
            (Shape::Map(item), Value::Object(entries)) => {
                for (name, own) in entries {
                    self.enter(Step::Name(name), item, own, &other[name.as_str()]);
                }
            }
            (Shape::List(item), Value::Array(items)) => {
                for (index, own) in items.iter().enumerate() {
                    self.enter(Step::Index(index), item, own, &other[index]);
                }
            }
            _ => {}
        }
        self.path.pop();
    }

    /// The current position in the copy.
    fn place(&mut self) -> &mut Value {
        let root = self.root;
        let mut place = self.copy.get_or_insert_with(|| root.clone());
        for step in &self.path {
            place = match *step {
                Step::Name(name) => &mut place[name],
                Step::Index(index) => &mut place[index],
            };
        }
        place
    }
}

/// For each definition, true if it has several notations, or a field at any depth has. Types can be recursive, so the search repeats
/// until it finds no more.
fn find_notations(definitions: &[Definition]) -> Vec<bool> {
    let mut found = vec![false; definitions.len()];
    loop {
        let is_found = |definition: &Definition| {
            definition.scalar == Some(Scalar::Quantity)
                || (&*definition.name != WITH_DIVISOR
                    && definition.fields().any(|(_, field)| writes_zero(field) || has_notations(field, &found)))
        };
        let next: Vec<bool> = definitions.iter().map(is_found).collect();
        if next == found {
            return found;
        }
        found = next;
    }
}

/// True for a text, number or boolean that Go reads as zero if it is absent, and then writes.
fn writes_zero(field: &Field) -> bool {
    field.written
        && !field.pointer
        && matches!(field.shape, Shape::String | Shape::Boolean | Shape::Int32 | Shape::Int64)
}

fn has_notations(field: &Field, types: &[bool]) -> bool {
    match &field.shape {
        Shape::Ref(index) => types[usize::from(*index)],
        Shape::List(item) | Shape::Map(item) => has_notations(item, types),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn spec(size: &str, text: &str) -> Value {
        json!({
            "containers": [{"name": "a"}, {"name": "b", "args": [text], "resources": {"limits": {"memory": size}}}],
            "nodeSelector": {"memory": text},
            "overhead": {"memory": size},
            "volumes": [{"name": "v", "emptyDir": {"sizeLimit": size}}],
        })
    }

    #[test]
    fn only_equal_quantities_get_the_other_notation() {
        let schema = Schema::built_in();
        let definition = schema.named("io.k8s.api.core.v1.PodSpec").unwrap();
        let aligned = |other: Value| schema.with_notation_of(definition, &spec("1Gi", "1Gi"), &other);
        assert_eq!(aligned(spec("1073741824", "1073741824")), Some(spec("1073741824", "1Gi")));
        assert_eq!(aligned(spec("1Gi", "1073741824")), None);
        assert_eq!(aligned(spec("1G", "1Gi")), None);
        assert_eq!(aligned(json!({"containers": [], "overhead": 1})), None);
    }
}
