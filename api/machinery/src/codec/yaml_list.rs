//! Long lists as YAML, made piece by piece: the decoded form of a whole list would occupy ten times the list's length.

use super::{DecodeError, decode_own_response, yaml};
use crate::partial::end_of_map;
use bytes::{Buf, Bytes};
use serde_json::{Map, Value};

/// A piece of text ends when it has this length.
const PIECE_BYTES: usize = 64 * 1024;

/// The YAML of an encoded list, in pieces. All together are what [`super::json_to_yaml`] returns.
pub struct YamlList {
    /// Name of the list's field that holds the items.
    field: &'static str,
    /// The JSON from the next item on.
    json: Bytes,
    /// The text before the items, then that of the items of the next piece.
    text: String,
    /// The text after the items.
    tail: String,
    is_done: bool,
}

impl YamlList {
    /// Begins with a list in JSON that this server wrote. Its last field holds the items, at least one, which are maps.
    ///
    /// # Errors
    /// It is no such list.
    pub fn new(mut json: Bytes, field: &'static str) -> Result<Self, DecodeError> {
        let no_list = || DecodeError::Json(format!("no list of {field}"));
        // Quotes within a string are escaped, so the first match is the field.
        let name = format!("\"{field}\":[");
        let start = memchr::memmem::find(&json, name.as_bytes()).ok_or_else(no_list)? + name.len();
        let mut envelope = json.split_to(start).to_vec();
        envelope.extend_from_slice(b"]}");
        let envelope = text(&decode_own_response(&envelope)?)?;
        let empty = format!("{field}: []\n");
        let at = envelope.find(&format!("\n{empty}")).ok_or_else(no_list)? + 1;
        let (head, tail) = (format!("{}{field}:\n", &envelope[..at]), envelope[at + empty.len()..].to_owned());
        Ok(Self { field, json, text: head, tail, is_done: false })
    }

    /// Appends the next item; `false` if there is none.
    fn append_item(&mut self) -> Result<bool, DecodeError> {
        if self.json.first() == Some(&b',') {
            self.json.advance(1);
        }
        if self.json.first() != Some(&b'{') {
            return Ok(false);
        }
        let length = end_of_map(&self.json[1..]).map_or(self.json.len(), |inside| 1 + inside);
        let item = decode_own_response(&self.json.split_to(length))?;
        // Within a list, so that it is indented as there.
        let list = Map::from_iter([(self.field.to_owned(), Value::Array(vec![item]))]);
        let list = text(&Value::Object(list))?;
        self.text.push_str(list.split_once('\n').map_or("", |(_, item)| item));
        Ok(true)
    }

    fn next_piece(&mut self) -> Result<Bytes, DecodeError> {
        while self.text.len() < PIECE_BYTES {
            if !self.append_item()? {
                self.is_done = true;
                self.text.push_str(&self.tail);
                break;
            }
        }
        Ok(std::mem::take(&mut self.text).into())
    }
}

impl Iterator for YamlList {
    type Item = Result<Bytes, DecodeError>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.is_done {
            return None;
        }
        let piece = self.next_piece();
        self.is_done |= piece.is_err();
        Some(piece)
    }
}

fn text(value: &Value) -> Result<String, DecodeError> {
    String::from_utf8(yaml::encode(value).into()).map_err(|error| DecodeError::Yaml(error.to_string()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::codec::json_to_yaml;

    #[test]
    fn a_list_in_pieces_is_the_same_text_as_at_once() {
        let item = r#"{"a":["{\"items\":[",{"b":"two\nlines\n"}],"metadata":{"name":"x"},"z":{},"long":"#;
        let long = Value::from("a: b [c]\n ".repeat(1_000)).to_string();
        let items = vec![format!("{item}{long}}}"); 50].join(",");
        for field in ["items", "rows"] {
            let json = format!(
                r#"{{"kind":"L","apiVersion":"v1","metadata":{{"continue":"\"{field}\":["}},"{field}":[{items}]}}"#
            );
            let pieces: Result<Vec<Bytes>, _> = YamlList::new(json.clone().into(), field).expect("a list").collect();
            let pieces = pieces.expect("JSON");
            assert!(pieces.len() > 5 && pieces.iter().all(|piece| piece.len() < 2 * PIECE_BYTES));
            assert!(pieces.concat() == json_to_yaml(json.as_bytes()).expect("JSON"));
        }
    }
}
