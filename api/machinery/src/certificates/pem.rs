//! Reads and writes PEM blocks like Go's `encoding/pem`. Text between blocks and malformed blocks are skipped.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;

const BEGIN: &str = "-----BEGIN ";
const END: &str = "-----END ";
const DASHES: &str = "-----";
/// Bytes that fill one line of 64 characters.
const LINE_BYTES: usize = 48;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Block {
    /// As `CERTIFICATE`.
    pub label: String,
    /// True if lines such as `Proc-Type: 4,ENCRYPTED` precede the content.
    pub has_headers: bool,
    pub der: Vec<u8>,
}

pub fn encode_certificate(der: &[u8]) -> String {
    let lines: String = der.chunks(LINE_BYTES).map(|line| STANDARD.encode(line) + "\n").collect();
    format!("{BEGIN}CERTIFICATE{DASHES}\n{lines}{END}CERTIFICATE{DASHES}\n")
}

/// The blocks of a text, in order. A block begins at the last line that can begin one before the end, so that the time is
/// proportional to the length of the text.
pub fn blocks(text: &[u8]) -> impl Iterator<Item = Block> {
    let text = String::from_utf8_lossy(text).into_owned();
    let mut at = 0;
    std::iter::from_fn(move || {
        loop {
            let end = lines_with(&text, END, at, text.len()).next()?;
            let start = lines_with(&text, BEGIN, at, end).last();
            at = end + END.len();
            let Some(start) = start else { continue };
            let (line, content) = text[start + BEGIN.len()..end].split_once('\n').unwrap_or_default();
            let Some(label) = label_of(line.strip_suffix('\r').unwrap_or(line)) else { continue };
            let is_ended = text[at..].lines().next().and_then(label_of) == Some(label);
            if let Some(block) = block(label, content).filter(|_| is_ended) {
                return Some(block);
            }
        }
    })
}

/// The first block; `None` if it is malformed. Parsers differ in the blocks that they skip, so with a later block, the approver and
/// the signer of a request could read different ones.
pub(super) fn first_block(text: &[u8]) -> Option<Block> {
    // Cut after the second BEGIN mark, not before it: a mark on the END line of the first block must make that block malformed.
    let end = memchr::memmem::find_iter(text, BEGIN).nth(1).map_or(text.len(), |at| at + BEGIN.len());
    blocks(&text[..end]).next()
}

/// The label in the rest of a line after [`BEGIN`] or [`END`].
fn label_of(line: &str) -> Option<&str> {
    line.trim_end_matches([' ', '\t']).strip_suffix(DASHES)
}

/// Positions of a mark at the beginning of lines.
fn lines_with<'a>(text: &'a str, mark: &'a str, from: usize, to: usize) -> impl Iterator<Item = usize> + 'a {
    let matches = text[from..to].match_indices(mark).map(move |(at, _)| from + at);
    matches.filter(|at| *at == 0 || text.as_bytes()[at - 1] == b'\n')
}

fn block(label: &str, content: &str) -> Option<Block> {
    let mut lines = content.lines().peekable();
    let mut has_headers = false;
    while lines.next_if(|line| line.contains(':')).is_some() {
        has_headers = true;
    }
    let encoded: String =
        lines.flat_map(str::chars).filter(|character| !matches!(character, ' ' | '\t' | '\r')).collect();
    let der = STANDARD.decode(encoded).ok()?;
    Some(Block { label: label.to_owned(), has_headers, der })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn blocks_are_found_between_other_text() {
        let text = "comment\n-----BEGIN A-----\nAAEC\nAw==\n-----END A-----\nx -----BEGIN B-----\n\
                    -----BEGIN C-----\n!\n-----END C-----\n-----BEGIN D-----\nK: v\n\nAA==\n-----END D-----";
        let found: Vec<_> = blocks(text.as_bytes()).map(|one| (one.label, one.has_headers, one.der)).collect();
        assert_eq!(found, [("A".to_owned(), false, vec![0, 1, 2, 3]), ("D".to_owned(), true, vec![0])]);
        assert_eq!(blocks(b"").count(), 0);
    }

    #[test]
    fn many_unfinished_blocks_take_linear_time() {
        let text = "-----BEGIN A-----\n".repeat(50_000) + &"-----END B-----\n".repeat(50_000);
        assert_eq!(blocks(text.as_bytes()).count(), 0);
    }
}
