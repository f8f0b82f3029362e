//! Builds a [`Value`] from the steps of a YAML document. Limits depth and memory, applies merge keys, and collects duplicate keys.

use serde_json::{Map, Value};

use super::scalar::Scalar;
use super::steps::{Step, Steps};
use super::{invalid, shortened};
use crate::codec::budget::{Budget, Exceeded};
use crate::codec::{DecodeError, Decoded, PROBLEMS_MAX};
use crate::gotext::quote;

/// Decodes the first document of a body, as kube-apiserver does. An empty one is null.
pub(in crate::codec) fn decode(body: &[u8], budget: &Budget) -> Result<Decoded, DecodeError> {
    let text = std::str::from_utf8(body).map_err(|_| invalid("invalid leading UTF-8 octet"))?;
    let steps = Steps::new(first_document(text.strip_prefix('\u{feff}').unwrap_or(text)));
    let mut builder = Builder { steps, budget, duplicates: Vec::new() };
    let first = builder.steps.next()?;
    let value = builder.value(first, 0)?;
    if builder.steps.next()? != Step::End {
        return Err(invalid(format!("line {}: unexpected content after the document", builder.steps.line())));
    }
    let duplicates = match builder.duplicates.as_slice() {
        [] => Vec::new(),
        lines => vec![format!("yaml: unmarshal errors:\n  {}", lines.join("\n  "))],
    };
    let memory_bytes = budget.used() + duplicates.iter().map(String::capacity).sum::<usize>();
    Ok(Decoded { value, duplicates, memory_bytes })
}

/// The text up to the end of its first document.
fn first_document(text: &str) -> &str {
    let is_marker = |line: &str, marker: &str| {
        line.strip_prefix(marker).is_some_and(|rest| rest.is_empty() || rest.starts_with([' ', '\t', '\r', '\n']))
    };
    let (mut at, mut has_begun) = (0, false);
    for line in text.split_inclusive('\n') {
        let starts = is_marker(line, "---");
        if has_begun && (starts || is_marker(line, "...")) {
            return &text[..at];
        }
        has_begun |= starts || !(line.trim().is_empty() || line.trim_start().starts_with('#') || line.starts_with('%'));
        at += line.len();
    }
    text
}

struct Builder<'a> {
    steps: Steps<'a>,
    budget: &'a Budget,
    /// go-yaml's messages for the first [`PROBLEMS_MAX`] duplicate keys.
    duplicates: Vec<String>,
}

impl Builder<'_> {
    /// Builds the value that begins with `first`, within `depth` lists and maps.
    fn value(&mut self, first: Step<'_>, depth: usize) -> Result<Value, DecodeError> {
        match first {
            Step::List | Step::Map if depth >= self.budget.depth_max => Err(invalid("exceeded max depth")),
            Step::List => self.list(depth + 1),
            Step::Map => self.map(depth + 1),
            Step::Scalar(scalar) => {
                let value = scalar.into_value()?;
                if let Value::String(text) = &value {
                    self.budget.text(text.len()).map_err(too_large)?;
                }
                Ok(value)
            }
            Step::End => Ok(Value::Null),
        }
    }

    fn list(&mut self, depth: usize) -> Result<Value, DecodeError> {
        let mut list = Vec::new();
        loop {
            let item = match self.steps.next()? {
                Step::End => return Ok(Value::Array(list)),
                first => self.value(first, depth)?,
            };
            self.budget.push(&mut list, item).map_err(too_large)?;
        }
    }

    fn map(&mut self, depth: usize) -> Result<Value, DecodeError> {
        let mut map = Map::new();
        loop {
            let key = match self.steps.next()? {
                Step::End => return Ok(Value::Object(map)),
                Step::List | Step::Map => return Err(invalid(format!("line {}: invalid map key", self.steps.line()))),
                Step::Scalar(key) => key,
            };
            let first = self.steps.next()?;
            // go-yaml reports a duplicate key with the line of its value.
            let line = self.steps.line();
            let value = self.value(first, depth)?;
            match key {
                Scalar::Merge => self.merge(&mut map, value, line)?,
                key => self.set(&mut map, key.into_name()?, value, line)?,
            }
        }
    }

    /// Inserts the fields of a map, or of a list of maps, of which the first has priority. As in go-yaml 2, they replace earlier fields
    /// of `map`.
    fn merge(&mut self, map: &mut Map<String, Value>, value: Value, line: usize) -> Result<(), DecodeError> {
        let sources = if let Value::Array(items) = value { items } else { vec![value] };
        for source in sources.into_iter().rev() {
            let Value::Object(fields) = source else {
                return Err(invalid("map merge requires map or sequence of maps as the value"));
            };
            fields.into_iter().try_for_each(|(name, field)| self.set(map, name, field, line))?;
        }
        Ok(())
    }

    fn set(
        &mut self,
        map: &mut Map<String, Value>,
        name: String,
        value: Value,
        line: usize,
    ) -> Result<(), DecodeError> {
        if self.duplicates.len() < PROBLEMS_MAX && map.contains_key(&name) {
            // The quoting escapes line breaks. Each line of the message becomes a warning.
            self.duplicates.push(format!("line {line}: key {} already set in map", quote(&shortened(&name))));
        }
        self.budget.insert(map, name, value).map_err(too_large)
    }
}

fn too_large(_: Exceeded) -> DecodeError {
    DecodeError::TooLarge
}
