//! Checks the types of an applied configuration, with the messages of structured-merge-diff.

use super::Kind;
use super::fields::{TextLimit, shown_identity};
use super::types::Type;
use crate::gotext;
use crate::schema::{Definition, Field, Scalar, Schema, Shape};
use serde_json::Value;
use std::collections::HashSet;

/// Maximum number of errors that are reported.
const ERRORS_MAX: usize = 100;

/// Errors with their paths, such as `.spec.replicas: expected numeric (int or float), got string`.
#[derive(Debug)]
pub(super) struct Errors {
    texts: Vec<String>,
    limit: TextLimit,
}

impl Errors {
    pub(super) fn is_empty(&self) -> bool {
        self.texts.is_empty()
    }

    /// One error as it is, several as a list.
    pub(super) fn join(&self) -> String {
        match &self.texts[..] {
            [only] => only.clone(),
            several => format!("errors:\n  {}", several.join("\n  ")),
        }
    }

    fn add(&mut self, at: &At<'_>, text: String) {
        if !self.limit.is_full() {
            let path = at.path();
            let text = if path.is_empty() { text } else { format!("{path}: {text}") };
            self.limit.take(text.len());
            self.texts.push(text);
        }
    }
}

/// Path to the current value, linked through the stack frames of the recursion.
struct At<'a> {
    parent: Option<&'a At<'a>>,
    step: Step<'a>,
}

enum Step<'a> {
    Root,
    Name(&'a str),
    Index(usize),
    /// Identity of a list item.
    Item(&'a str),
}

impl At<'_> {
    fn path(&self) -> String {
        let parent = self.parent.map(At::path).unwrap_or_default();
        match self.step {
            Step::Root => parent,
            Step::Name(name) => format!("{parent}.{name}"),
            Step::Index(index) => format!("{parent}[{index}]"),
            Step::Item(identity) => format!("{parent}{}", shown_identity(identity)),
        }
    }
}

impl Kind<'_> {
    pub(super) fn check(&self, config: &Value) -> Errors {
        let mut errors = Errors { texts: Vec::new(), limit: TextLimit::for_texts(ERRORS_MAX) };
        let root = At { parent: None, step: Step::Root };
        check_struct(self.schema, self.definition, config, &root, &mut errors);
        errors
    }
}

fn check_struct(schema: &Schema, definition: &Definition, value: &Value, at: &At<'_>, errors: &mut Errors) {
    let fields = match value {
        Value::Null => return,
        Value::Object(fields) => fields,
        other => return errors.add(at, format!("expected map, got {}", plain(other))),
    };
    for (name, value) in fields {
        let at = At { parent: Some(at), step: Step::Name(name) };
        match definition.field(name) {
            Some(field) => check(schema, field, value, &at, errors),
            None if definition.open => {}
            None => errors.add(&at, "field not declared in schema".into()),
        }
    }
}

fn check(schema: &Schema, field: &Field, value: &Value, at: &At<'_>, errors: &mut Errors) {
    let scalar = |is_valid: bool, expected: &str, found: fn(&Value) -> String| {
        (!is_valid && !value.is_null()).then(|| format!("expected {expected}, got {}", found(value)))
    };
    let wrong = match &field.shape {
        Shape::String | Shape::Bytes => scalar(value.is_string(), "string", go_syntax),
        Shape::Boolean => scalar(value.is_boolean(), "boolean", plain),
        Shape::Int32 | Shape::Int64 | Shape::Double => {
            scalar(value.is_number(), "numeric (int or float)", |value| go_type(value).into())
        }
        Shape::Any => None,
        Shape::Ref(index) => {
            let definition = schema.at(*index);
            match definition.scalar {
                Some(Scalar::Any | Scalar::SchemaOrArray | Scalar::SchemaOrBoolean | Scalar::SchemaOrStrings) => None,
                Some(Scalar::Time | Scalar::MicroTime) => scalar(value.is_string(), "string", go_syntax),
                Some(_) => scalar(!value.is_array() && !value.is_object(), "any scalar", plain),
                None => return check_struct(schema, definition, value, at, errors),
            }
        }
        Shape::Map(item) => match value {
            Value::Object(entries) => {
                for (key, value) in entries {
                    check(schema, item, value, &At { parent: Some(at), step: Step::Name(key) }, errors);
                }
                None
            }
            _ => scalar(false, "map", plain),
        },
        Shape::List(item) => match value {
            Value::Array(items) => return check_items(schema, field, item, items, at, errors),
            _ => scalar(false, "list", plain),
        },
    };
    if let Some(text) = wrong {
        errors.add(at, text);
    }
}

fn check_items(schema: &Schema, list: &Field, item: &Field, items: &[Value], at: &At<'_>, errors: &mut Errors) {
    let of = Type::of(schema, list);
    let mut seen = HashSet::new();
    for (index, value) in items.iter().enumerate() {
        if errors.limit.is_full() {
            return;
        }
        if !of.is_list() {
            check(schema, item, value, &At { parent: Some(at), step: Step::Index(index) }, errors);
            continue;
        }
        let Some(identity) = of.identity(schema, value) else {
            return errors.add(at, format!("element {index}: {}", without_identity(of, value)));
        };
        check(schema, item, value, &At { parent: Some(at), step: Step::Item(&identity) }, errors);
        if seen.contains(&identity) {
            errors.add(at, format!("duplicate entries for key {}", shown_identity(&identity)));
        }
        seen.insert(identity);
    }
}

/// The reason why a list item cannot be identified.
fn without_identity(of: Type<'_>, value: &Value) -> String {
    match (of, value) {
        (Type::List { .. }, Value::Null) => "associative list with keys may not have a null element".into(),
        (Type::List { keys, .. }, Value::Object(_)) => {
            let keys: Vec<String> = keys.iter().map(|key| gotext::quote(key)).collect();
            format!(
                "associative list with keys has an element that omits all key fields [{}] (and doesn't have default values for \
                 any key fields)",
                keys.join(" ")
            )
        }
        (Type::List { .. }, _) => "associative list with keys may not have non-map elements".into(),
        (_, Value::Object(_)) => "associative list without keys has an element that's a map type".into(),
        (_, Value::Array(_)) => "not supported: associative list with lists as elements".into(),
        _ => "associative list without keys has an element that's an explicit null".into(),
    }
}

/// A value like Go's `%v` prints the library's wrapper.
fn plain(value: &Value) -> String {
    format!("&{{{}}}", gotext::plain(value))
}

/// A value like Go's `%#v` prints the library's wrapper.
fn go_syntax(value: &Value) -> String {
    let inner = match value {
        Value::String(text) => gotext::quote(text),
        Value::Array(_) => "[]interface {}{...}".into(),
        Value::Object(_) => "map[string]interface {}{...}".into(),
        other => other.to_string(),
    };
    format!("&value.valueUnstructured{{Value:{inner}}}")
}

fn go_type(value: &Value) -> &'static str {
    match value {
        Value::Null => "<nil>",
        Value::Bool(_) => "bool",
        Value::Number(number) if number.is_f64() => "float64",
        Value::Number(_) => "int64",
        Value::String(_) => "string",
        Value::Array(_) => "[]interface {}",
        Value::Object(_) => "map[string]interface {}",
    }
}
