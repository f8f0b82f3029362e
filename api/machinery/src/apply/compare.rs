//! The fields of an object, and the fields that differ between two objects.

use super::Kind;
use super::fields::{FieldSet, Step, below, step_to};
use super::types::{Type, is_embedded};
use crate::schema::{Definition, Field, Schema};
use serde_json::{Map, Value};
use std::cmp::Ordering;

/// Metadata that has no owner.
const UNOWNED_METADATA: [&str; 8] =
    ["creationTimestamp", "generation", "managedFields", "name", "namespace", "resourceVersion", "selfLink", "uid"];

/// Fields that differ between two objects.
#[derive(Debug, Default)]
pub(super) struct Difference {
    /// Added fields, and fields with another value.
    pub(super) changed: FieldSet,
    pub(super) removed: FieldSet,
}

/// The older of two values.
#[derive(Clone, Copy)]
pub(super) enum Old<'v> {
    Absent,
    /// The zero value of the Go type: structs exist, everything in them is empty.
    Empty,
    Value(&'v Value),
}

/// One value with the fields below it.
#[derive(Default)]
struct Part {
    contained: bool,
    below: FieldSet,
}

#[derive(Default)]
struct NodeDifference {
    changed: Part,
    removed: Part,
}

impl Kind<'_> {
    /// The fields of an applied configuration, without those that have no owner.
    pub(super) fn fields_of(&self, object: &Value) -> FieldSet {
        let none = Map::new();
        let mut fields = FieldSet::default();
        for (name, value) in object.as_object().unwrap_or(&none) {
            let Some(step) = step_to(self.definition, name).filter(|_| !self.is_unowned(&[name])) else {
                continue;
            };
            let of = below(self.schema, self.root(), &step);
            if let ("metadata", Type::Struct(definition), Some(metadata)) = (name.as_str(), of, value.as_object()) {
                let is_unowned = |name: &str| self.is_unowned(&["metadata", name]);
                let below = struct_part(self.schema, definition, metadata, &is_unowned);
                fields.push(step, false, below);
            } else {
                let part = part(self.schema, of, value);
                let contained = part.contained || is_owned_itself(&step, value);
                fields.push(step, contained, part.below);
            }
        }
        self.without_reset(fields)
    }

    /// Compares two objects. Fields without an owner are left out.
    pub(super) fn compare(&self, old: Old<'_>, new: &Value) -> Difference {
        let none = Map::new();
        let new = new.as_object().unwrap_or(&none);
        let (old, is_new) = match old {
            Old::Value(Value::Object(fields)) => (fields, false),
            _ => (&none, true),
        };
        let is_unowned = |name: &str| self.is_unowned(&[name]) || name == "metadata";
        let mut difference = compare_structs(self.schema, self.definition, is_new, old, new, &is_unowned);
        if let Some((position, field)) = self.definition.field_position("metadata")
            && !self.is_unowned(&["metadata"])
            && let Type::Struct(definition) = Type::of(self.schema, field)
        {
            let old = old.get("metadata").and_then(Value::as_object).unwrap_or(&none);
            let new = new.get("metadata").and_then(Value::as_object).unwrap_or(&none);
            let is_unowned = |name: &str| self.is_unowned(&["metadata", name]);
            let below = compare_structs(self.schema, definition, is_new, old, new, &is_unowned);
            let under = |below: FieldSet| {
                let mut set = FieldSet::default();
                set.push(Step::Field(position), false, below);
                set
            };
            difference.changed.add(under(below.changed));
            difference.removed.add(under(below.removed));
        }
        Difference { changed: self.without_reset(difference.changed), removed: self.without_reset(difference.removed) }
    }

    /// True for fields that never have an owner, or not one that writes like the present one.
    pub(super) fn is_unowned(&self, path: &[&str]) -> bool {
        let is_system = match path {
            [name] => matches!(*name, "apiVersion" | "kind"),
            [_, name] => UNOWNED_METADATA.contains(name),
            _ => false,
        };
        is_system || self.reset.contains(&path)
    }

    /// Removes the remaining fields that the kind resets: those below `status`.
    fn without_reset(&self, mut fields: FieldSet) -> FieldSet {
        for path in self.reset.iter().filter(|path| path.len() > 1 && path[0] != "metadata") {
            fields.subtract_trees(&self.path(path));
        }
        fields
    }

    /// The set with only the field at a path of names; empty if the kind has no such field.
    pub(super) fn path(&self, names: &[&str]) -> FieldSet {
        let mut steps = Vec::with_capacity(names.len());
        let mut at = self.root();
        for name in names {
            let Type::Struct(definition) = at else { return FieldSet::default() };
            let Some((position, field)) = definition.field_position(name) else { return FieldSet::default() };
            steps.push(Step::Field(position));
            at = Type::of(self.schema, field);
        }
        let mut set = FieldSet::default();
        let mut contained = true;
        for step in steps.into_iter().rev() {
            let below = std::mem::take(&mut set);
            set.push(step, contained, below);
            contained = false;
        }
        set
    }
}

impl Difference {
    fn push(&mut self, step: Step, change: NodeDifference) {
        let NodeDifference { changed, removed } = change;
        if removed.contained || !removed.below.is_empty() {
            self.removed.push(step.clone(), removed.contained, removed.below);
        }
        self.changed.push(step, changed.contained, changed.below);
    }
}

/// All fields of an object, also those without an owner.
pub(super) fn all_fields(schema: &Schema, of: Type<'_>, object: &Value) -> FieldSet {
    part(schema, of, object).below
}

/// The fields of a value; `contained` if the value is owned as a whole.
fn part(schema: &Schema, of: Type<'_>, value: &Value) -> Part {
    let mut below = FieldSet::default();
    match (of, value) {
        (Type::Struct(definition), Value::Object(fields)) => {
            below = struct_part(schema, definition, fields, &|_| false)
        }
        (Type::Map(_) | Type::Any, Value::Object(entries)) => {
            let of = match of {
                Type::Map(item) => Type::of(schema, item),
                _ => Type::Any,
            };
            for (key, value) in entries {
                below.push(Step::Text(key.as_str().into()), true, part(schema, of, value).below);
            }
        }
        (Type::List { .. } | Type::Set, Value::Array(items)) => {
            for group in identified(schema, of, items).chunk_by_mut(|a, b| a.0 == b.0) {
                let below_item = match group {
                    [(_, only)] => part(schema, of.item(schema), only).below,
                    _ => FieldSet::default(),
                };
                below.push(Step::Text(std::mem::take(&mut group[0].0)), true, below_item);
            }
        }
        (Type::Struct(_) | Type::Map(_) | Type::List { .. } | Type::Set, _) => {}
        (Type::Leaf | Type::Any, _) => return Part { contained: true, below },
    }
    Part { contained: false, below }
}

/// The fields of a struct, except those for which `is_unowned` is true.
fn struct_part(
    schema: &Schema,
    definition: &Definition,
    fields: &Map<String, Value>,
    is_unowned: &dyn Fn(&str) -> bool,
) -> FieldSet {
    let mut set = FieldSet::default();
    for (name, value) in fields {
        if let Some(step) = step_to(definition, name).filter(|_| !is_unowned(name)) {
            let part = part(schema, below(schema, Type::Struct(definition), &step), value);
            let contained = part.contained || is_owned_itself(&step, value);
            set.push(step, contained, part.below);
        }
    }
    set
}

/// True if a field of a struct is owned itself, not only the fields within it: it is not in the schema, null or an empty map.
fn is_owned_itself(step: &Step, value: &Value) -> bool {
    matches!(step, Step::Text(_)) || value.is_null() || value.as_object().is_some_and(Map::is_empty)
}

/// The items of a list with their identities, sorted. Items without a key are identified by their content.
pub(super) fn identified<'v>(schema: &Schema, of: Type<'_>, items: &'v [Value]) -> Vec<(Box<str>, &'v Value)> {
    let identity = |item: &Value| of.identity(schema, item).unwrap_or_else(|| item.to_string().into());
    let mut identified: Vec<_> = items.iter().map(|item| (identity(item), item)).collect();
    identified.sort_by(|a, b| a.0.cmp(&b.0));
    identified
}

/// All fields below a value that did not exist before. Unlike in [`part`], structs and lists are contained themselves.
fn added(schema: &Schema, of: Type<'_>, value: &Value) -> FieldSet {
    match (of, value) {
        (Type::Struct(_) | Type::Map(_) | Type::Any, Value::Object(fields)) => {
            let mut set = FieldSet::with_capacity(fields.len());
            for (name, value) in fields {
                let step = match of {
                    Type::Struct(definition) => step_to(definition, name),
                    _ => Some(Step::Text(name.as_str().into())),
                };
                let Some(step) = step else { continue };
                let within = match value {
                    Value::Object(_) | Value::Array(_) => added(schema, below(schema, of, &step), value),
                    _ => FieldSet::default(),
                };
                set.push(step, true, within);
            }
            set
        }
        (Type::List { .. } | Type::Set, Value::Array(items)) => {
            let mut set = FieldSet::with_capacity(items.len());
            for group in identified(schema, of, items).chunk_by_mut(|a, b| a.0 == b.0) {
                let within = match group {
                    [(_, only)] => added(schema, of.item(schema), only),
                    _ => FieldSet::default(),
                };
                set.push(Step::Text(std::mem::take(&mut group[0].0)), true, within);
            }
            set
        }
        _ => FieldSet::default(),
    }
}

fn compare(schema: &Schema, of: Type<'_>, old: Old<'_>, new: Option<&Value>) -> NodeDifference {
    if let (Old::Absent, Some(new)) = (old, new) {
        let changed = Part { contained: true, below: added(schema, of, new) };
        return NodeDifference { changed, removed: Part::default() };
    }
    let old_value = match old {
        Old::Value(value) => Some(value),
        _ => None,
    };
    let mut difference = Difference::default();
    let none = Map::new();
    let has_fields = |value: Option<&Value>| value.and_then(Value::as_object).is_some_and(|fields| !fields.is_empty());
    match of {
        Type::Struct(_) | Type::Map(_) | Type::Any if has_fields(old_value) || has_fields(new) => {
            let old_fields = old_value.and_then(Value::as_object).unwrap_or(&none);
            let new_fields = new.and_then(Value::as_object).unwrap_or(&none);
            let of = match of {
                Type::Struct(definition) => {
                    let is_new = matches!(old, Old::Empty);
                    difference = compare_structs(schema, definition, is_new, old_fields, new_fields, &|_| false);
                    None
                }
                Type::Map(value) => Some(Type::of(schema, value)),
                _ => Some(Type::Any),
            };
            if let Some(of) = of {
                for (key, old, new) in zip(old_fields, new_fields).filter(|(_, old, new)| old != new) {
                    let old = old.map_or(Old::Absent, Old::Value);
                    difference.push(Step::Text(key.into()), compare(schema, of, old, new));
                }
            }
        }
        Type::List { .. } | Type::Set if !items(old_value).is_empty() || !items(new).is_empty() => {
            if old_value != new {
                compare_items(schema, of, items(old_value), items(new), &mut difference);
            }
        }
        _ => return whole(old, new),
    }
    let is_leaf = |value: Option<&Value>| value.is_some_and(|value| !value.is_object() && !value.is_null());
    let has_other_type = matches!(of, Type::Any) && (is_leaf(old_value) || is_leaf(new));
    NodeDifference {
        changed: Part { contained: has_other_type || matches!(old, Old::Absent), below: difference.changed },
        removed: Part { contained: new.is_none(), below: difference.removed },
    }
}

/// True for a scalar that Go writes even if it is zero, so that an empty struct has it too.
pub(super) fn is_written_if_zero(field: &Field, new: Option<&Value>) -> bool {
    !field.pointer && new.is_some_and(|value| !value.is_array() && !value.is_object() && is_zero(value))
}

fn items(value: Option<&Value>) -> &[Value] {
    value.and_then(Value::as_array).map_or(&[], Vec::as_slice)
}

/// Compares the fields of structs, except those for which `is_unowned` is true. If `is_new` is set, `old` is an empty
/// struct, which contains its embedded structs.
fn compare_structs(
    schema: &Schema,
    definition: &Definition,
    is_new: bool,
    old: &Map<String, Value>,
    new: &Map<String, Value>,
    is_unowned: &dyn Fn(&str) -> bool,
) -> Difference {
    let mut difference = Difference::default();
    for (name, old, new) in zip(old, new).filter(|(_, old, new)| old != new) {
        let Some(step) = step_to(definition, name).filter(|_| !is_unowned(name)) else { continue };
        let exists_empty = |field| is_embedded(definition, name) || is_written_if_zero(field, new);
        let old = match old {
            Some(value) => Old::Value(value),
            None if is_new && schema.structure().is_none() && definition.field(name).is_some_and(exists_empty) => {
                Old::Empty
            }
            None => Old::Absent,
        };
        let of = below(schema, Type::Struct(definition), &step);
        difference.push(step, compare(schema, of, old, new));
    }
    difference
}

/// Compares values that are owned as a whole.
fn whole(old: Old<'_>, new: Option<&Value>) -> NodeDifference {
    let mut change = NodeDifference::default();
    match (old, new) {
        (Old::Value(_), None) => change.removed.contained = true,
        (Old::Value(old), Some(new)) => change.changed.contained = old != new,
        (Old::Absent, Some(_)) => change.changed.contained = true,
        (Old::Empty, Some(new)) => change.changed.contained = !is_zero(new),
        (Old::Absent | Old::Empty, None) => {}
    }
    change
}

pub(super) fn is_zero(value: &Value) -> bool {
    match value {
        Value::Null => true,
        Value::Bool(value) => !value,
        Value::Number(number) => number.as_f64() == Some(0.0),
        Value::String(text) => text.is_empty(),
        Value::Array(items) => items.is_empty(),
        Value::Object(fields) => fields.is_empty(),
    }
}

/// Compares lists item by item. Items with the same identity, which only updates can create, are compared as one value.
fn compare_items(schema: &Schema, of: Type<'_>, old: &[Value], new: &[Value], difference: &mut Difference) {
    let (mut old, mut new) = (identified(schema, of, old), identified(schema, of, new));
    let [mut olds, mut news] = [&mut old, &mut new].map(|items| items.chunk_by_mut(|a, b| a.0 == b.0).peekable());
    let below = of.item(schema);
    loop {
        let order = match (olds.peek(), news.peek()) {
            (None, None) => return,
            (Some(_), None) => Ordering::Less,
            (None, Some(_)) => Ordering::Greater,
            (Some(old), Some(new)) => old[0].0.cmp(&new[0].0),
        };
        let old = if order.is_le() { olds.next().unwrap_or_default() } else { &mut [] };
        let new = if order.is_ge() { news.next().unwrap_or_default() } else { &mut [] };
        let only_old = if let [(_, only)] = old { Old::Value(only) } else { Old::Absent };
        let only_new = if let [(_, only)] = new { Some(*only) } else { None };
        let mut change = match (only_old, only_new) {
            (Old::Value(old), Some(new)) if old == new => continue,
            (Old::Absent, None) => NodeDifference::default(),
            _ => compare(schema, below, only_old, only_new),
        };
        match (old.len() > 1, new.len() > 1) {
            (true, true) => {
                change.changed.contained |= !old.iter().map(|item| item.1).eq(new.iter().map(|item| item.1))
            }
            (true, false) => change.removed.contained = true,
            (false, true) => change.changed.contained = true,
            (false, false) => {}
        }
        if let Some((identity, _)) = old.first_mut().or(new.first_mut()) {
            difference.push(Step::Text(std::mem::take(identity)), change);
        }
    }
}

/// The fields of two maps in order of their names.
fn zip<'v>(
    old: &'v Map<String, Value>,
    new: &'v Map<String, Value>,
) -> impl Iterator<Item = (&'v str, Option<&'v Value>, Option<&'v Value>)> {
    let (mut olds, mut news) = (old.iter().peekable(), new.iter().peekable());
    std::iter::from_fn(move || {
        let order = match (olds.peek(), news.peek()) {
            (None, None) => return None,
            (Some(_), None) => Ordering::Less,
            (None, Some(_)) => Ordering::Greater,
            (Some(old), Some(new)) => old.0.cmp(new.0),
        };
        let old = if order.is_le() { olds.next() } else { None };
        let new = if order.is_ge() { news.next() } else { None };
        let name = old.or(new).map(|(name, _)| name.as_str())?;
        Some((name, old.map(|(_, value)| value), new.map(|(_, value)| value)))
    })
}
