//! Writes the same compact JSON as `serde_json`, but checks strings for escapes eight bytes at a time.

use serde::Serialize;
use serde_json::Value;

pub(crate) fn value(out: &mut Vec<u8>, json: &Value) {
    match json {
        Value::String(text) => string(out, text),
        Value::Array(items) => {
            out.push(b'[');
            for item in items {
                value(out, item);
                out.push(b',');
            }
            close(out, b']');
        }
        Value::Object(fields) => {
            out.push(b'{');
            for (name, json) in fields {
                field(out, name, json);
            }
            close(out, b'}');
        }
        _ => serialize(out, json),
    }
}

/// Appends a field of a map and a comma.
#[inline]
pub(crate) fn field(out: &mut Vec<u8>, name: &str, json: &Value) {
    string(out, name);
    out.push(b':');
    value(out, json);
    out.push(b',');
}

/// Ends a list or map. The bracket replaces the comma after the last item.
pub(crate) fn close(out: &mut Vec<u8>, bracket: u8) {
    match out.last_mut() {
        Some(last) if *last == b',' => *last = bracket,
        _ => out.push(bracket),
    }
}

#[inline]
pub(crate) fn string(out: &mut Vec<u8>, text: &str) {
    if needs_escape(text) {
        return serialize(out, text);
    }
    out.push(b'"');
    out.extend_from_slice(text.as_bytes());
    out.push(b'"');
}

/// True if the text has a control character, a quote or a backslash.
pub(crate) fn needs_escape(text: &str) -> bool {
    let bytes = text.as_bytes();
    if let Some(last) = bytes.last_chunk::<8>() {
        word_needs_escape(last) || bytes.as_chunks::<8>().0.iter().any(word_needs_escape)
    } else if let (&[a, b, c, d, ..], &[.., e, f, g, h]) = (bytes, bytes) {
        word_needs_escape(&[a, b, c, d, e, f, g, h])
    } else {
        bytes.iter().any(|byte| matches!(*byte, 0..=0x1f | b'"' | b'\\'))
    }
}

fn word_needs_escape(bytes: &[u8; 8]) -> bool {
    let repeated = |byte: u8| u64::from_le_bytes([byte; 8]);
    let word = u64::from_le_bytes(*bytes);
    // A subtraction sets the high bit of an ASCII byte only if some byte is below the subtracted one.
    let control = word.wrapping_sub(repeated(b' '));
    let equal = |byte: u8| (word ^ repeated(byte)).wrapping_sub(repeated(1));
    (control | equal(b'"') | equal(b'\\')) & !word & repeated(0x80) != 0
}

fn serialize<T: Serialize + ?Sized>(out: &mut Vec<u8>, scalar: &T) {
    serde_json::to_writer(out, scalar).expect("a scalar is JSON and a vector takes it");
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    #[test]
    fn the_output_equals_that_of_serde_json() {
        for character in ('\0'..='\u{ff}').chain(['\u{2028}', '\u{10000}']) {
            for (before, after) in (0..10).flat_map(|before| (0..10).map(move |after| (before, after))) {
                let text = format!("{}{character}{}", "a".repeat(before), ",".repeat(after));
                let mut json = json!({"": [null, true, -1, 0.5, {}, [], text]});
                json[text.as_str()] = json!({});
                let mut out = Vec::new();
                super::value(&mut out, &json);
                assert_eq!(String::from_utf8(out).unwrap(), serde_json::to_string(&json).unwrap());
            }
        }
    }
}
