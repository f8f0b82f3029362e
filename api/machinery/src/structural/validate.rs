//! Validation of objects. Values that an update leaves unchanged may violate the schema ("ratcheting"), so that a stricter schema
//! does not block other changes of existing objects.

use super::constraint::{Constraint, wrong_type};
use super::{At, INTEGER_OR_STRING, Node, ROOT_PATH, rules};
use crate::cel::{BRIEF_COST_MAX, Budget};
use crate::field::{Error, ErrorKind, ErrorList};
use crate::formats::Cost;
use crate::gotext::quote;
use crate::gvk::GroupVersion;
use crate::value::Key;
use crate::{meta, names};
use serde_json::{Value, json};
use std::collections::{HashMap, HashSet};

/// Work for the constraints of one object, about one step per value and constraint. An object that needs more is rejected.
const STEPS_MAX: usize = 20_000_000;
/// The steps of about a millisecond.
const BRIEF_STEPS_MAX: usize = 50_000;
/// Bytes of a string or of a message that count as one step.
const STEP_BYTES: usize = 4;

const RULES_SKIPPED: &str = "some validation rules were not checked because the object was invalid; correct the existing errors to complete validation";

/// The part of an object that is checked against the schema. Rules always see the whole object.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scope {
    Object,
    Status,
}

impl Node {
    /// Validates a pruned and defaulted value. `old` is `None` for a create.
    pub fn validate(&self, value: &Value, old: Option<&Value>) -> ErrorList {
        self.validate_at(Scope::Object, &At::Root, value, old, Walk::new(&mut 0), &rules::budget())
    }

    /// Validates an object after an update of its subresource `status`.
    pub fn validate_status(&self, value: &Value, old: &Value) -> ErrorList {
        self.validate_at(Scope::Status, &At::Root, value, Some(old), Walk::new(&mut 0), &rules::budget())
    }

    /// As [`Self::validate`] or [`Self::validate_status`], but returns `None` as soon as it has taken a few milliseconds, or needs a
    /// pattern that has not been compiled yet.
    pub fn validate_briefly(&self, scope: Scope, value: &Value, old: Option<&Value>) -> Option<ErrorList> {
        let (mut steps, budget) = (STEPS_MAX - BRIEF_STEPS_MAX, Budget::new(BRIEF_COST_MAX));
        let walk = Walk { is_brief: true, ..Walk::new(&mut steps) };
        let errors = self.validate_at(scope, &At::Root, value, old, walk, &budget);
        (steps <= STEPS_MAX && !budget.is_exhausted()).then_some(errors)
    }

    pub(super) fn validate_at(
        &self,
        scope: Scope,
        at: &At<'_>,
        value: &Value,
        old: Option<&Value>,
        mut walk: Walk<'_>,
        budget: &Budget,
    ) -> ErrorList {
        if scope == Scope::Object {
            walk.value(self, at, value, old);
        } else if let (Some(node), Some(status)) = (self.property("status"), value.get("status")) {
            walk.value(node, &At::Field(at, "status"), status, old.and_then(|old| old.get("status")));
        }
        let Walk { mut errors, duplicates, skips_rules, steps, .. } = walk;
        // Duplicates from before the schema had list types must not block changes of the object.
        if !duplicates.is_empty() && (skips_rules || !old.is_some_and(|old| has_duplicates(self, old))) {
            errors.append(duplicates);
        }
        if *steps > STEPS_MAX {
            return Error::forbidden(&at.path(), "validation against the schema takes too many steps").into();
        }
        // Rules rely on types, required fields and sizes.
        let blocks_rules =
            |error: &Error| !matches!(error.kind, ErrorKind::Invalid | ErrorKind::Duplicate | ErrorKind::Forbidden);
        if self.has_rules && errors.iter().any(blocks_rules) {
            errors.push(Error::invalid(&at.path(), Value::Null, RULES_SKIPPED));
        } else {
            errors.append(rules::validate(self, at, value, old, budget));
        }
        errors
    }
}

pub(super) struct Walk<'a> {
    errors: ErrorList,
    /// The errors of lists whose items or keys must be unique.
    duplicates: ErrorList,
    /// True if a new duplicate would skip transition rules; see [`Node::children`].
    skips_rules: bool,
    steps: &'a mut usize,
    /// True if the walk must not compile a pattern, or wait while another thread does. That can take hundreds of milliseconds.
    is_brief: bool,
}

impl<'a> Walk<'a> {
    pub(super) fn new(steps: &'a mut usize) -> Self {
        Self { errors: ErrorList::new(), duplicates: ErrorList::new(), skips_rules: false, steps, is_brief: false }
    }

    fn is_over(&self) -> bool {
        *self.steps > STEPS_MAX || self.errors.is_full()
    }

    fn fail(&mut self, error: Error) {
        *self.steps += error.bytes() / STEP_BYTES;
        self.errors.push(error);
    }

    fn value(&mut self, node: &Node, at: &At<'_>, value: &Value, old: Option<&Value>) {
        if self.is_over() || old == Some(value) {
            return;
        }
        *self.steps += 1 + value.as_object().map_or(0, |fields| fields.len());
        match (node.type_name, type_name(value)) {
            ("", _) | ("number", "integer") | (INTEGER_OR_STRING, "integer" | "string") => {}
            _ if value.is_null() && node.is_nullable => {}
            (expected, found) if expected == found => {}
            (expected, found) => self.fail(wrong_type(at, expected, found)),
        }
        let skips_rules = node.children(at, value, old, &mut |node, at, value, old| self.value(node, at, value, old));
        self.skips_rules |= skips_rules;
        node.constraints.iter().for_each(|constraint| self.constraint(constraint, at, value));
        if let (Some(_), Value::Array(items)) = (node.list, value) {
            self.unique(node, at, items);
        }
        if node.is_resource && value.is_object() && !matches!(at, At::Root) {
            self.embedded(at, value);
        }
    }

    fn constraint(&mut self, constraint: &Constraint, at: &At<'_>, value: &Value) {
        let bytes = value.as_str().map_or(0, str::len);
        *self.steps += match constraint {
            Constraint::Enum(values) => values.len(),
            // A text that is too long is not searched. A character has at most four bytes.
            Constraint::Pattern(pattern, lengths)
                if value.is_string() && lengths.end().saturating_mul(4) >= bytes as u64 =>
            {
                if self.is_brief && !pattern.is_compiled() {
                    // Exceeds the limit of steps, so that the caller repeats the validation in full.
                    1 + BRIEF_STEPS_MAX
                } else {
                    1 + pattern.regex().map_or(0, |regex| regex.search_bytes(bytes)).max(bytes / STEP_BYTES)
                }
            }
            Constraint::Format(_, _, Cost::Parse) => 1 + bytes,
            _ => 1 + bytes / STEP_BYTES,
        };
        let nodes = match constraint {
            _ if self.is_over() => return,
            _ if value.is_null() && !matches!(constraint, Constraint::Enum(_)) => return,
            Constraint::AllOf(nodes) | Constraint::AnyOf(nodes) | Constraint::OneOf(nodes) => &nodes[..],
            Constraint::Not(node) => std::slice::from_ref(&**node),
            _ => return constraint.check(at, value).into_iter().for_each(|error| self.fail(error)),
        };
        // For alternatives, the errors are those of the one that fits best.
        let (mut passed, mut errors) = (0, ErrorList::new());
        for node in nodes {
            let mut walk = Walk { is_brief: self.is_brief, ..Walk::new(self.steps) };
            walk.value(node, at, value, None);
            match constraint {
                _ if walk.errors.is_empty() => passed += 1,
                Constraint::AllOf(_) => errors.append(walk.errors),
                _ if errors.is_empty() || distance(&walk.errors) < distance(&errors) => errors = walk.errors,
                _ => {}
            }
        }
        let text = match (constraint, passed) {
            (Constraint::AllOf(_), 0) => "must validate all the schemas (allOf). None validated",
            (Constraint::AllOf(_), _) if passed < nodes.len() => "must validate all the schemas (allOf)",
            (Constraint::AnyOf(_), 0) => "must validate at least one schema (anyOf)",
            (Constraint::OneOf(_), 0) => "must validate one and only one schema (oneOf). Found none valid",
            (Constraint::OneOf(_), 2..) => {
                errors = ErrorList::new();
                &format!("must validate one and only one schema (oneOf). Found {passed} valid alternatives")
            }
            (Constraint::Not(_), 1) => "must not validate the schema (not)",
            _ => return,
        };
        self.fail(Error::invalid(&At::Root.path(), "", format!("{} {text}", quote(&at.dotted()))));
        self.errors.append(errors);
    }

    /// Reports the second occurrence of each item of a set or key of a list.
    fn unique(&mut self, node: &Node, at: &At<'_>, items: &[Value]) {
        let mut counts: HashMap<Key<'_>, usize> = HashMap::new();
        for (index, item) in items.iter().enumerate() {
            let count = counts.entry(Key::owned(node.identity(item))).or_default();
            *count += 1;
            if *count == 2 && !self.duplicates.is_full() {
                self.duplicates.push(Error::duplicate(&at.path().index(index), node.identity(item)));
            }
        }
    }

    fn embedded(&mut self, at: &At<'_>, resource: &Value) {
        let path = at.path();
        for field in ["apiVersion", "kind"] {
            let problem = match (field, resource[field].as_str()) {
                (_, None) => {
                    self.fail(Error::required(&path.child(field), ""));
                    continue;
                }
                (_, Some("")) => Some("must not be empty".to_owned()),
                ("kind", Some(kind)) => names::is_kind(kind).pop(),
                (_, Some(version)) => GroupVersion::parse(version).err(),
            };
            self.errors.extend(problem.map(|text| Error::invalid(&path.child(field), resource[field].clone(), text)));
        }
        // Templates have no name.
        let mut named = json!({"metadata": resource["metadata"]});
        if meta::name(&named).is_empty() {
            meta::set_name(&mut named, "name");
        }
        let is_namespaced = !meta::namespace(&named).is_empty();
        self.errors.append(meta::validate_custom(
            &named,
            is_namespaced,
            names::name_is_path_segment,
            &path.child("metadata"),
        ));
    }
}

/// True if a set or a list with keys anywhere in the value has duplicates.
fn has_duplicates(node: &Node, value: &Value) -> bool {
    let mut seen = HashSet::new();
    let mut items = value.as_array().filter(|_| node.list.is_some()).into_iter().flatten();
    let mut found = items.any(|item| !seen.insert(Key::owned(node.identity(item))));
    node.children(&At::Root, value, None, &mut |node, _, value, _| found = found || has_duplicates(node, value));
    found
}

/// Orders failed alternatives. Errors that name a field are more helpful than others.
fn distance(errors: &ErrorList) -> (bool, usize) {
    (errors.iter().all(|error| error.path == ROOT_PATH), errors.len())
}

fn type_name(value: &Value) -> &'static str {
    match value {
        Value::Bool(_) => "boolean",
        Value::Number(number) if number.is_i64() => "integer",
        other => crate::value::type_of(other),
    }
}
