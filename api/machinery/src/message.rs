//! Limits the texts of error messages and audit events. Lengths are those in JSON, where most control characters take six bytes.

use std::fmt::{self, Display, Write};

/// Maximum length of a name, path, value or explanation within a message. A longer one is cut.
pub(crate) const PART_BYTES_MAX: usize = 256 * 1024;
/// Appended to a text that was cut.
pub(crate) const TRUNCATED: &str = "...TRUNCATED";

/// Formats a value, but only up to `bytes_max`.
pub(crate) fn shortened(value: impl Display, bytes_max: usize) -> String {
    let mut out = Limited { text: String::new(), bytes_left: bytes_max };
    if write!(out, "{value}").is_err() {
        out.text.push_str(TRUNCATED);
    }
    out.text
}

/// Shortens a text that is too long, and marks it as kube-apiserver marks a user agent in an audit event.
pub fn cut(text: &mut String, bytes_max: usize) {
    if json_bytes(text) > bytes_max {
        *text = shortened(text.as_str(), bytes_max);
        text.shrink_to_fit();
    }
}

/// Quotes a part of a message like [`crate::gotext::quote`], and cuts it to 256 KiB.
pub fn quote(text: &str) -> String {
    let mut quoted = crate::gotext::quote(&text[..text.floor_char_boundary(PART_BYTES_MAX)]);
    cut(&mut quoted, PART_BYTES_MAX);
    quoted
}

pub(crate) fn json_bytes(text: &str) -> usize {
    text.chars().map(char_bytes).sum()
}

fn char_bytes(character: char) -> usize {
    match character {
        '"' | '\\' | '\n' | '\r' | '\t' => 2,
        _ if character < ' ' => 6,
        _ => character.len_utf8(),
    }
}

/// A writer that fails when it is full.
struct Limited {
    text: String,
    bytes_left: usize,
}

impl Write for Limited {
    fn write_str(&mut self, text: &str) -> fmt::Result {
        for character in text.chars() {
            self.bytes_left = self.bytes_left.checked_sub(char_bytes(character)).ok_or(fmt::Error)?;
            self.text.push(character);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_text_is_cut_at_its_length_in_json() {
        assert_eq!(shortened("aé\"", 5), "aé\"");
        assert_eq!(shortened("aé\"", 4), "aé...TRUNCATED");
        assert_eq!(shortened("\t\r\n", 6), "\t\r\n");
        assert_eq!(shortened("aé", 2), "a...TRUNCATED");
        assert_eq!(shortened("\u{1}\u{1}", 11), "\u{1}...TRUNCATED");
        assert_eq!(shortened(serde_json::json!([1, 2, 3]), 4), "[1,2...TRUNCATED");
    }
}
