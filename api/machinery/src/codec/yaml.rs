//! YAML decoder and encoder. Only the first document is read, as in kube-apiserver. The size of repeated content is limited,
//! because a few bytes of aliases can expand to gigabytes.

mod copies;

use bytes::Bytes;
use serde::de::{DeserializeSeed, Deserializer, MapAccess, SeqAccess, Visitor};
use serde::ser::{Serialize, Serializer};
use serde_json::Value;
use serde_saphyr::options::DuplicateKeyPolicy;
use serde_saphyr::{DoubleQuoted, FlowMap, FlowSeq, Options, alias_limits, budget, options};

use super::budget::Budget;
use super::build::{Findings, Stop, append_name};
use super::{DecodeError, Decoded, PROBLEMS_MAX};
use crate::gotext::quote;
use std::cell::RefCell;
use std::collections::HashSet;

/// Deepest nesting of YAML; deeper documents are rejected. It is less than for JSON, because the parser needs much more
/// stack per level.
const NESTING_DEPTH_MAX: usize = 64;

/// Maximum number of scalars, lists and maps of one document: one per 12 bytes of the largest body. The parser may keep all
/// of them, with 250 bytes each.
const NODES_MAX: usize = 250_000;

/// Maximum number of anchors of one document, and also of aliases. Real documents have far fewer.
const ALIASES_MAX: usize = 10_000;

/// All aliases together may repeat this many parser events, and some more for each byte of the document, so that a short document
/// causes little work. Documents with more are rejected.
const REPEATED_EVENTS_BASE: usize = 4_000;
const REPEATED_EVENTS_PER_BYTE: usize = 4;

/// Maximum number of parser events that are kept for anchors, with about 100 bytes each; documents with more are rejected. An event is
/// kept once for each anchor around it.
const ANCHORED_EVENTS_MAX: usize = 100_000;

/// Maximum length of the text that is copied for anchors, and also of the text that all aliases together repeat; documents with more
/// are rejected. No object of this length can be stored.
const ANCHORED_BYTES_MAX: usize = 4 * 1024 * 1024;

/// Levels of lists and maps that are written in block style. Deeper ones are written in flow style, on one line, because their
/// indentation could make a document more than 100 times as long as its JSON.
const BLOCK_LEVELS_MAX: usize = 32;

pub(super) fn decode(body: &[u8], budget: &Budget) -> Result<Decoded, DecodeError> {
    let text = std::str::from_utf8(body).map_err(|_| DecodeError::Yaml("invalid leading UTF-8 octet".into()))?;
    let text = first_document(text.strip_prefix('\u{feff}').unwrap_or(text));
    if text.trim().is_empty() {
        return Ok(Decoded { value: Value::Null, duplicates: Vec::new(), memory_bytes: 0 });
    }
    if copies::exceed_limit(text) {
        return Err(DecodeError::TooLarge);
    }
    let findings = Findings::new(budget);
    let parsed =
        serde_saphyr::with_deserializer_from_str_with_options(text, limits(text), |de| findings.seed().deserialize(de));
    match parsed {
        Ok(value) => {
            let duplicates = duplicates(text, findings.into_duplicates());
            let memory_bytes = budget.used() + duplicates.iter().map(String::capacity).sum::<usize>();
            Ok(Decoded { value, duplicates, memory_bytes })
        }
        Err(error) => Err(match findings.stopped() {
            Some(Stop::Depth) => DecodeError::Yaml("exceeded max depth".into()),
            Some(Stop::Memory) => DecodeError::TooLarge,
            None => DecodeError::Yaml(message(&error)),
        }),
    }
}

pub(super) fn encode(value: &Value) -> Bytes {
    // Do not fold long strings over several lines: it is valid, but breaks tools that read the text by lines.
    let unfolded = serde_saphyr::ser_options! { folded_wrap_chars: usize::MAX };
    let root = Nested { value, depth: 0 };
    let text = serde_saphyr::to_string_with_options(&root, unfolded).expect("a JSON value has a YAML form");
    Bytes::from(text)
}

/// A value within `depth` lists and maps.
struct Nested<'a> {
    value: &'a Value,
    depth: usize,
}

impl Serialize for Nested<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let (is_block, depth) = (self.depth < BLOCK_LEVELS_MAX, self.depth + 1);
        match self.value {
            Value::Array(items) if is_block => {
                serializer.collect_seq(items.iter().map(|value| Nested { value, depth }))
            }
            Value::Object(fields) if is_block => {
                serializer.collect_map(fields.iter().map(|(name, value)| (name, Nested { value, depth })))
            }
            Value::Array(_) => FlowSeq(self.value).serialize(serializer),
            Value::Object(_) => FlowMap(self.value).serialize(serializer),
            // go-yaml cannot read a block of text that begins with a tab.
            Value::String(text) if text.trim_start_matches('\n').starts_with('\t') => {
                DoubleQuoted(text).serialize(serializer)
            }
            scalar => scalar.serialize(serializer),
        }
    }
}

fn repeated_events_max(text: &str) -> usize {
    REPEATED_EVENTS_BASE + REPEATED_EVENTS_PER_BYTE * text.len()
}

fn limits(text: &str) -> Options {
    let repeated_events = repeated_events_max(text);
    options! {
        budget: budget! {
            max_aliases: ALIASES_MAX,
            max_anchors: ALIASES_MAX,
            max_recorded_anchor_events: ANCHORED_EVENTS_MAX,
            max_recorded_anchor_bytes: ANCHORED_BYTES_MAX,
            max_depth: NESTING_DEPTH_MAX,
            max_documents: 1,
            max_nodes: NODES_MAX,
            max_events: 4 * NODES_MAX,
            max_merge_keys: ALIASES_MAX,
            enforce_alias_anchor_ratio: false,
        },
        alias_limits: alias_limits! { max_total_replayed_events: repeated_events },
        duplicate_keys: DuplicateKeyPolicy::LastWins,
        // As in go-yaml. File modes such as 0400 are written in this way.
        legacy_octal_numbers: true,
        // Reads unquoted keys such as `on` and `y` as booleans, as go-yaml does.
        no_schema: true,
        // This check applies only to structs, which we do not decode. It would keep a second copy of each tag.
        reject_tagged_field_names: false,
        with_snippet: false,
        // The parser queues comments without a limit in some places, and fails after 32 of them in others.
        emit_comments: false,
    }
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

/// Errors about duplicate fields with go-yaml's message, in document order.
fn duplicates(text: &str, paths: Vec<String>) -> Vec<String> {
    if paths.is_empty() {
        return paths;
    }
    let repeated = RefCell::new(Vec::new());
    let walked = serde_saphyr::with_deserializer_from_str_with_options(text, limits(text), |de| {
        Lines(&repeated).deserialize(de)
    });
    let problems: Vec<String> = match walked {
        Ok(()) => repeated.into_inner(),
        Err(_) => paths.iter().map(|path| set_twice(path.rsplit('.').next().unwrap_or(path))).collect(),
    };
    vec![format!("yaml: unmarshal errors:\n  {}", problems.join("\n  "))]
}

/// The message for one key. Line breaks are escaped, because each line becomes a warning.
fn set_twice(key: &str) -> String {
    let mut shown = String::new();
    append_name(&mut shown, key);
    format!("key {} already set in map", quote(&shown))
}

/// Collects a message with the line of each duplicate key. Runs only if the document has any.
struct Lines<'a>(&'a RefCell<Vec<String>>);

impl<'de> DeserializeSeed<'de> for Lines<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<(), D::Error> {
        deserializer.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for Lines<'_> {
    type Value = ();

    super::walk::passes_over_scalars!();

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<(), A::Error> {
        while items.next_element_seed(Lines(self.0))?.is_some() {}
        Ok(())
    }

    fn visit_map<A: MapAccess<'de>>(self, mut fields: A) -> Result<(), A::Error> {
        let mut seen = HashSet::new();
        while let Some(key) = fields.next_key::<serde_saphyr::Spanned<Value>>()? {
            let name = key.value.as_str().map_or_else(|| key.value.to_string(), str::to_owned);
            if seen.contains(&name) && self.0.borrow().len() < PROBLEMS_MAX {
                self.0.borrow_mut().push(format!("line {}: {}", key.referenced.line(), set_twice(&name)));
            }
            seen.insert(name);
            fields.next_value_seed(Lines(self.0))?;
        }
        Ok(())
    }
}

fn message(error: &serde_saphyr::Error) -> String {
    let text = error.to_string();
    let text = text.lines().next().unwrap_or_default();
    match error.location() {
        Some(location) if location.line() > 0 => format!("line {}: {text}", location.line()),
        _ => text.to_string(),
    }
}
