//! Indents JSON bytes without parsing them, for `?pretty=true` and clients such as curl.

use crate::http::BoxError;
use bytes::{Buf, BufMut, Bytes, BytesMut};

/// A piece ends when it has this length after indenting.
const PIECE_BYTES: usize = 128 * 1024;
/// Longer results are indented while they are sent. Deeply nested JSON can become more than 100 times as long.
pub(super) const WHOLE_BYTES_MAX: usize = 4 * 1024 * 1024;

/// True if the response must be indented. The `pretty` parameter decides, or else the User-Agent, as in kube-apiserver.
pub fn wanted(query: &crate::http::Query, headers: &http::HeaderMap) -> bool {
    let wanted = query.text("pretty");
    if !wanted.is_empty() {
        return matches!(wanted, "1" | "true" | "True" | "TRUE" | "t" | "T");
    }
    let agent = headers.get(http::header::USER_AGENT).map_or(&b""[..], http::HeaderValue::as_bytes);
    [&b"curl"[..], b"Wget", b"Mozilla/5.0"].iter().any(|prefix| agent.starts_with(prefix))
}

/// Indents by two spaces per level, like Go's `json.Indent`.
pub fn indent(json: &[u8]) -> Bytes {
    Indenter::default().indent_up_to(json, usize::MAX).0
}

/// The indented document; `None` if it is so long that it needs [`Pieces`].
pub(super) fn indent_if_short(json: &[u8]) -> Option<Bytes> {
    let (out, read_bytes) = Indenter::default().indent_up_to(json, WHOLE_BYTES_MAX);
    (read_bytes == json.len()).then_some(out)
}

/// Parser state between two bytes of a document.
#[derive(Debug, Default)]
struct Indenter {
    depth: usize,
    in_string: bool,
    is_escaped: bool,
    /// True directly after an opening bracket.
    is_empty: bool,
}

/// A long document, indented in pieces.
pub(super) struct Pieces {
    json: Bytes,
    indenter: Indenter,
}

impl Pieces {
    pub(super) fn new(json: Bytes) -> Self {
        Self { json, indenter: Indenter::default() }
    }
}

impl Iterator for Pieces {
    type Item = Result<Bytes, BoxError>;

    fn next(&mut self) -> Option<Self::Item> {
        let (piece, read_bytes) = self.indenter.indent_up_to(&self.json, PIECE_BYTES);
        self.json.advance(read_bytes);
        (read_bytes > 0).then_some(Ok(piece))
    }
}

impl Indenter {
    /// Indents until the result reaches `limit_bytes`. Also returns how many bytes of `json` it covers.
    fn indent_up_to(&mut self, json: &[u8], limit_bytes: usize) -> (Bytes, usize) {
        let (mut out, mut read_bytes) = (BytesMut::with_capacity(json.len().min(limit_bytes) * 3 / 2), 0);
        while read_bytes < json.len() && out.len() < limit_bytes {
            self.append_byte(json[read_bytes], &mut out);
            read_bytes += 1;
        }
        (out.freeze(), read_bytes)
    }

    fn append_byte(&mut self, byte: u8, out: &mut BytesMut) {
        if self.in_string {
            out.put_u8(byte);
            self.in_string = self.is_escaped || byte != b'"';
            self.is_escaped = !self.is_escaped && byte == b'\\';
            return;
        }
        if byte.is_ascii_whitespace() {
            return;
        }
        match (std::mem::take(&mut self.is_empty), matches!(byte, b'}' | b']')) {
            (true, false) => {
                self.depth += 1;
                self.new_line(out);
            }
            (false, true) => {
                self.depth = self.depth.saturating_sub(1);
                self.new_line(out);
            }
            _ => {}
        }
        out.put_u8(byte);
        match byte {
            b'"' => self.in_string = true,
            b'{' | b'[' => self.is_empty = true,
            b',' => self.new_line(out),
            b':' => out.put_u8(b' '),
            _ => {}
        }
    }

    fn new_line(&self, out: &mut BytesMut) {
        out.put_u8(b'\n');
        out.put_bytes(b' ', self.depth * 2);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn json_is_indented_as_go_indents_it() {
        let json = br#"{"a":{},"b":[],"c":[1,{"d":"x,{\"y"}],"e":null}"#;
        let want = "{\n  \"a\": {},\n  \"b\": [],\n  \"c\": [\n    1,\n    {\n      \"d\": \"x,{\\\"y\"\n    }\n  ],\n  \"e\": null\n}";
        assert_eq!(indent(json), want);
    }

    /// 100 KB that become 12 MB.
    fn deep_json() -> Bytes {
        format!("{}{}0{}", "[".repeat(115), "0,".repeat(50_000), "]".repeat(115)).into()
    }

    #[test]
    fn only_a_long_result_is_indented_while_it_is_sent() {
        assert_eq!(indent_if_short(b"[1]"), Some(indent(b"[1]")));
        assert!(indent_if_short(&deep_json()).is_none());
    }

    #[test]
    fn the_pieces_of_deeply_nested_json_are_short() {
        let pieces: Vec<Bytes> = Pieces::new(deep_json()).map(Result::unwrap).collect();
        assert!(pieces.iter().all(|piece| piece.len() < 2 * PIECE_BYTES));
        assert!(pieces.concat() == indent(&deep_json()));
    }
}
