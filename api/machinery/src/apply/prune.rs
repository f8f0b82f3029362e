//! Removes fields that a manager has applied before and no longer applies.

use super::fields::{FieldSet, Step};
use super::types::Type;
use super::{Kind, fields};
use crate::schema::Schema;
use serde_json::Value;

impl Kind<'_> {
    /// Removes the fields of `last`, which the manager applied before, unless `owned` contains them: the fields of all managers
    /// after this apply. `merged` is the object with the new configuration.
    pub(super) fn prune(&self, merged: &mut Value, last: &FieldSet, owned: FieldSet) {
        let last = last.clone().with_named_parents();
        let mut owned = owned.with_named_parents();
        // The name has no owner, and must outlast the last label or finalizer that has one.
        owned.add(self.path(&["metadata"]));
        // Admission needs `apiVersion` and `kind`. Only forged `managedFields` can list them.
        owned.add(self.path(&["apiVersion"]));
        owned.add(self.path(&["kind"]));
        let mut abandoned = last.clone();
        abandoned.subtract(&owned);
        if abandoned.is_empty() {
            return;
        }
        let all = self.all_fields(merged);
        // Fields without an owner go with the item or map that contains them, but not those that other managers own.
        owned.add(self.all_fields_without(merged, &last));
        let mut removed = all.clone();
        removed.subtract(&owned);
        let kept = self.all_fields_without(merged, &removed);
        let mut removed = all;
        removed.subtract(&kept);
        self.remove(merged, &removed.intersection(&last));
    }

    fn all_fields(&self, object: &Value) -> FieldSet {
        super::compare::all_fields(self.schema, self.root(), object).with_named_parents()
    }

    fn all_fields_without(&self, object: &Value, removed: &FieldSet) -> FieldSet {
        let mut pruned = object.clone();
        self.remove(&mut pruned, removed);
        self.all_fields(&pruned)
    }

    /// Removes the fields of a set. Lists, maps and structs that become empty stay, as in Kubernetes 1.36.
    fn remove(&self, object: &mut Value, fields: &FieldSet) {
        remove(self.schema, self.root(), object, fields);
    }
}

fn remove(schema: &Schema, of: Type<'_>, value: &mut Value, set: &FieldSet) {
    // Returns false if the value at this step is removed.
    let keep = |step: Step, value: &mut Value| match set.get(&step) {
        Some(node) if node.contained => false,
        Some(node) => {
            remove(schema, fields::below(schema, of, &step), value, &node.below);
            true
        }
        None => true,
    };
    match (of, value) {
        (Type::Struct(definition), Value::Object(fields)) => {
            fields.retain(|name, value| fields::step_to(definition, name).is_none_or(|step| keep(step, value)));
        }
        (Type::Map(_) | Type::Any, Value::Object(entries)) => {
            entries.retain(|key, value| keep(Step::Text(key.as_str().into()), value));
        }
        (Type::List { .. } | Type::Set, Value::Array(items)) => {
            items.retain_mut(|item| match of.identity(schema, item) {
                Some(identity) => keep(Step::Text(identity), item),
                None => true,
            });
        }
        _ => {}
    }
}
