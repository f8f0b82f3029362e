//! Comparison of objects by the values of their quantities, as in Kubernetes: `1Gi` equals `1073741824`.
//!
//! [`Schema::with_notation_of`] removes the differences of notation, so that code which compares JSON finds only real changes.

use serde_json::Value;

use super::{Definition, Field, Scalar, Schema, Shape};
use crate::quantity::Quantity;

/// The only type in which the notation has a meaning: `1Mi` is a valid `divisor`, and `1048576` is not. It is never aligned, because
/// an aligned copy of a valid object must be valid, too. Some rules are skipped if the stored object already violates them.
const WITH_DIVISOR: &str = "io.k8s.api.core.v1.ResourceFieldSelector";

impl Schema {
    /// A copy of `value` whose quantities are written as in `other` if the amounts are equal. `None` if that changes nothing.
    /// Both have the type `definition` of this schema. List items are paired by position.
    ///
    /// Only fields that can contain a quantity are read, and only those that differ are entered.
    pub fn with_notation_of(&self, definition: &Definition, value: &Value, other: &Value) -> Option<Value> {
        if definition.scalar == Some(Scalar::Quantity) {
            let amount = |text: &Value| text.as_str()?.parse::<Quantity>().ok();
            return (value != other && amount(value)? == amount(other)?).then(|| other.clone());
        }
        self.align_entries(value, other, |name| definition.field(name))
    }

    fn align_field(&self, field: &Field, value: &Value, other: &Value) -> Option<Value> {
        let types = self.has_quantities.get_or_init(|| find_quantities(&self.definitions));
        if !has_quantities(field, types) || value == other {
            return None;
        }
        match &field.shape {
            Shape::Ref(index) => self.with_notation_of(self.at(*index), value, other),
            Shape::Map(item) => self.align_entries(value, other, |_| Some(&**item)),
            Shape::List(item) => {
                let mut copy: Option<Value> = None;
                for (index, (own, theirs)) in value.as_array()?.iter().zip(other.as_array()?).enumerate() {
                    if let Some(aligned) = self.align_field(item, own, theirs) {
                        copy.get_or_insert_with(|| value.clone())[index] = aligned;
                    }
                }
                copy
            }
            _ => None,
        }
    }

    /// Aligns the fields of a struct or the entries of a map.
    fn align_entries<'f>(
        &self,
        value: &Value,
        other: &Value,
        field_of: impl Fn(&str) -> Option<&'f Field>,
    ) -> Option<Value> {
        let mut copy: Option<Value> = None;
        for (name, own) in value.as_object()? {
            let name = name.as_str();
            if let Some(aligned) = field_of(name).and_then(|field| self.align_field(field, own, &other[name])) {
                copy.get_or_insert_with(|| value.clone())[name] = aligned;
            }
        }
        copy
    }
}

/// For each definition, true if it is a quantity or contains one at any depth. Types can be recursive, so the search repeats until
/// it finds no more.
fn find_quantities(definitions: &[Definition]) -> Vec<bool> {
    let mut found = vec![false; definitions.len()];
    loop {
        let is_found = |definition: &Definition| {
            definition.scalar == Some(Scalar::Quantity)
                || (&*definition.name != WITH_DIVISOR
                    && definition.fields().any(|(_, field)| has_quantities(field, &found)))
        };
        let next: Vec<bool> = definitions.iter().map(is_found).collect();
        if next == found {
            return found;
        }
        found = next;
    }
}

fn has_quantities(field: &Field, types: &[bool]) -> bool {
    match &field.shape {
        Shape::Ref(index) => types[usize::from(*index)],
        Shape::List(item) | Shape::Map(item) => has_quantities(item, types),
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
