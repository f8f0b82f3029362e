//! Builds a [`Value`] from JSON. Limits depth and memory, and collects duplicate fields.

use std::cell::{Cell, RefCell};
use std::collections::HashSet;
use std::fmt;

use serde::de::{DeserializeSeed, Deserializer, Error, MapAccess, SeqAccess, Visitor};
use serde_json::{Map, Number, Value};

use super::PROBLEMS_MAX;
use super::budget::{Budget, Exceeded};
use crate::value;

/// Longest field name that the path in an error message shows, in bytes; longer ones are truncated. The longest valid name,
/// the key of an annotation, has 317 bytes.
const NAME_BYTES_MAX: usize = 320;

/// Results of one decode besides the value.
pub(super) struct Findings<'a> {
    budget: &'a Budget,
    /// Distinct paths of duplicate fields, such as `spec.containers[0].name`, in document order.
    duplicates: RefCell<Vec<String>>,
    seen: RefCell<HashSet<String>>,
    stopped: Cell<Option<Stop>>,
}

/// Limit that stopped a decode.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Stop {
    /// The document has more levels than the budget allows.
    Depth,
    /// The value needs more memory than the budget has.
    Memory,
}

impl<'a> Findings<'a> {
    pub(super) fn new(budget: &'a Budget) -> Self {
        Findings { budget, duplicates: RefCell::default(), seen: RefCell::default(), stopped: Cell::default() }
    }

    pub(super) fn into_duplicates(self) -> Vec<String> {
        self.duplicates.into_inner()
    }

    pub(super) fn stopped(&self) -> Option<Stop> {
        self.stopped.get()
    }

    /// The deserializer for the whole document.
    pub(super) fn seed(&self) -> Seed<'_> {
        Seed { findings: self, depth: 0, at: None }
    }

    fn stop<E: Error>(&self, reason: Stop) -> E {
        self.stopped.set(Some(reason));
        E::custom("a limit was reached")
    }

    fn within<E: Error>(&self, counted: Result<(), Exceeded>) -> Result<(), E> {
        counted.map_err(|Exceeded| self.stop(Stop::Memory))
    }

    /// Records a duplicate field. Its path is built only here, and only for as many fields as are reported.
    fn duplicate(&self, place: &Place<'_>) {
        let mut duplicates = self.duplicates.borrow_mut();
        if duplicates.len() >= PROBLEMS_MAX || self.budget.duplicate().is_err() {
            return;
        }
        let path = place.path();
        if self.seen.borrow_mut().insert(path.clone()) {
            duplicates.push(path);
        }
    }
}

/// Appends a field name to the path in an error message. Truncates long names, since many messages can have the same one.
pub(crate) fn append_name(path: &mut String, name: &str) {
    if !path.is_empty() {
        path.push('.');
    }
    let shown = &name[..name.floor_char_boundary(NAME_BYTES_MAX)];
    path.push_str(shown);
    path.push_str(if shown.len() < name.len() { "..." } else { "" });
}

/// Position of a value in the document, linked to its parent on the stack.
struct Place<'a> {
    parent: Option<&'a Place<'a>>,
    step: Step<'a>,
}

#[derive(Clone, Copy)]
enum Step<'a> {
    Field(&'a str),
    Index(usize),
}

impl Place<'_> {
    fn path(&self) -> String {
        let mut steps = vec![self.step];
        let mut at = self.parent;
        while let Some(place) = at {
            steps.push(place.step);
            at = place.parent;
        }
        let mut path = String::new();
        for step in steps.into_iter().rev() {
            match step {
                Step::Field(name) => append_name(&mut path, name),
                Step::Index(index) => path.push_str(&format!("[{index}]")),
            }
        }
        path
    }
}

/// Deserializes one value.
#[derive(Clone, Copy)]
pub(super) struct Seed<'a> {
    findings: &'a Findings<'a>,
    depth: usize,
    at: Option<&'a Place<'a>>,
}

impl<'a> Seed<'a> {
    fn below<'b, E: Error>(&self, place: &'b Place<'b>) -> Result<Seed<'b>, E>
    where
        'a: 'b,
    {
        if self.depth >= self.findings.budget.depth_max {
            return Err(self.findings.stop(Stop::Depth));
        }
        Ok(Seed { findings: self.findings, depth: self.depth + 1, at: Some(place) })
    }
}

impl<'de> DeserializeSeed<'de> for Seed<'_> {
    type Value = Value;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Value, D::Error> {
        deserializer.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for Seed<'_> {
    type Value = Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("any value")
    }

    fn visit_bool<E>(self, value: bool) -> Result<Value, E> {
        Ok(Value::Bool(value))
    }

    fn visit_i64<E>(self, value: i64) -> Result<Value, E> {
        Ok(Value::Number(value.into()))
    }

    fn visit_u64<E>(self, value: u64) -> Result<Value, E> {
        Ok(Value::Number(value.into()))
    }

    fn visit_f64<E>(self, value: f64) -> Result<Value, E> {
        Ok(Number::from_f64(value).map_or(Value::Null, Value::Number))
    }

    fn visit_str<E: Error>(self, value: &str) -> Result<Value, E> {
        self.findings.within(self.findings.budget.text(value.len()))?;
        Ok(Value::String(value.to_owned()))
    }

    fn visit_unit<E>(self) -> Result<Value, E> {
        Ok(Value::Null)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Value, A::Error> {
        let mut out = Vec::new();
        loop {
            let place = Place { parent: self.at, step: Step::Index(out.len()) };
            let Some(item) = items.next_element_seed(self.below(&place)?)? else { return Ok(Value::Array(out)) };
            self.findings.within(self.findings.budget.push(&mut out, item))?;
        }
    }

    fn visit_map<A: MapAccess<'de>>(self, mut fields: A) -> Result<Value, A::Error> {
        let mut out = Map::new();
        while let Some(name) = fields.next_key::<String>()? {
            let place = Place { parent: self.at, step: Step::Field(&name) };
            if value::find(&out, &name).is_some() {
                self.findings.duplicate(&place);
            }
            let value = fields.next_value_seed(self.below(&place)?)?;
            self.findings.within(self.findings.budget.insert(&mut out, name, value))?;
        }
        Ok(Value::Object(out))
    }
}
