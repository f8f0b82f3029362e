//! Removes the further lines of a YAML value whose key is named like a credential. They are indented more than the key.

use super::REDACTED;
use regex::Regex;

/// The end of a key that is named like a credential.
const KEY: &str = r"(?:token|password|passwd|secret|api[_-]?key):";
/// Time, host and process before each line of the journal.
const JOURNAL_PREFIX: &str = r"^\S[^\[]*\[[0-9]+\]:(?: |$)";
/// A line break within a quoted string or a log line.
const ESCAPED_NEWLINE: &str = r"\n";

pub(super) struct Continuations {
    key: Regex,
    journal_prefix: Regex,
}

/// A value that may continue in the next line.
#[derive(Clone, Copy)]
struct Open {
    key_indent: usize,
    /// False if nothing has followed the key yet. The value can then be a map, such as a reference to a Secret.
    is_text: bool,
}

impl Continuations {
    pub(super) fn new() -> Result<Self, regex::Error> {
        // A key at the start of a line, or anywhere if a block (`|` or `>`) follows.
        let key = format!(r"(?i)^(?:[ \t-]|\\t)*[a-z0-9_.-]*{KEY}(?:[ \r\\]|$)|{KEY} +[|>][0-9+-]*[ \r\\]*$");
        Ok(Self { key: Regex::new(&key)?, journal_prefix: Regex::new(JOURNAL_PREFIX)? })
    }

    pub(super) fn remove(&self, text: &str) -> String {
        let mut out = String::with_capacity(text.len());
        for line in self.remove_lines(text, "\n").split('\n') {
            out.push_str(&self.remove_lines(&line.replace(r"\r\n", ESCAPED_NEWLINE), ESCAPED_NEWLINE));
            out.push('\n');
        }
        out.pop();
        out
    }

    fn remove_lines(&self, text: &str, newline: &str) -> String {
        let mut out = String::with_capacity(text.len());
        let mut open: Option<Open> = None;
        // A log line in text format has escaped line breaks outside of strings. There, a quote does not end the value.
        let mut is_in_string = false;
        for (at, line) in text.split(newline).enumerate() {
            if at > 0 {
                out.push_str(newline);
            }
            let body = &line[self.journal_prefix.find(line).map_or(0, |prefix| prefix.end())..];
            let content = trim_start(body, char::is_whitespace);
            let indent = body.len() - content.len();
            let start = out.len();
            match open {
                _ if trim_end(content).is_empty() => out.push_str(line),
                Some(value) if indent > value.key_indent && (value.is_text || !is_entry(content)) => {
                    let rest = if newline == ESCAPED_NEWLINE && is_in_string { after_string(content) } else { "" };
                    out.extend([&line[..line.len() - content.len()], REDACTED, rest]);
                    open = if rest.is_empty() { Some(Open { is_text: true, ..value }) } else { self.open(rest) };
                }
                _ => {
                    out.push_str(line);
                    open = self.open(body);
                }
            }
            is_in_string ^= quotes(&out[start..]).count() % 2 == 1;
        }
        out
    }

    /// The value that begins in a line, if it is a credential.
    fn open(&self, line: &str) -> Option<Open> {
        let key = self.key.find(line)?;
        let key_indent =
            if key.start() == 0 { line.len() - trim_start(line, |c| matches!(c, ' ' | '\t' | '-')).len() } else { 0 };
        Some(Open { key_indent, is_text: !trim_end(line).ends_with(':') })
    }
}

/// Removes the indentation, including escaped tabs.
fn trim_start(mut line: &str, is_indent: fn(char) -> bool) -> &str {
    while let Some(rest) = line.strip_prefix(is_indent).or(line.strip_prefix(r"\t")) {
        line = rest;
    }
    line
}

/// Also removes the backslashes of a line break that was escaped several times.
fn trim_end(line: &str) -> &str {
    line.trim_end_matches([' ', '\r', '\\'])
}

/// True for an entry of a map.
fn is_entry(line: &str) -> bool {
    line.contains(": ") || trim_end(line).ends_with(':')
}

/// The text from the first quote that is not escaped; empty if there is none.
fn after_string(text: &str) -> &str {
    quotes(text).next().map_or("", |at| &text[at..])
}

/// Positions of the quotes that are not escaped.
fn quotes(text: &str) -> impl Iterator<Item = usize> {
    text.match_indices('"').map(|(at, _)| at).filter(move |at| !text[..*at].ends_with('\\'))
}
