//! Writes a [`Value`] as YAML that go-yaml reads as the same value.

use bytes::Bytes;
use serde::ser::{Serialize, Serializer};
use serde_json::Value;
use serde_saphyr::{DoubleQuoted, FlowMap, FlowSeq};

/// Levels of lists and maps that are written in block style. Deeper ones are written in flow style, on one line, because their
/// indentation could make a document more than 100 times as long as its JSON.
const BLOCK_LEVELS_MAX: usize = 32;

pub(in crate::codec) fn encode(value: &Value) -> Bytes {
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
