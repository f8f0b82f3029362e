//! Indents JSON bytes without parsing them, for `?pretty=true` and clients such as curl.

use crate::http::{Body, BoxError};
use bytes::{BufMut, Bytes, BytesMut};

/// Bytes of JSON that are indented as one piece.
const PIECE_BYTES: usize = 64 * 1024;
/// Longer results are indented while they are sent. Deeply nested JSON can become more than 100 times as long.
const WHOLE_BYTES_MAX: usize = 4 * 1024 * 1024;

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
    let mut out = BytesMut::with_capacity(json.len() * 3 / 2);
    Indenter::default().append(json, &mut out);
    out.freeze()
}

/// The indented document as a body, which is completely in memory only if it is short.
pub(super) fn body(json: Bytes) -> Body {
    let (mut indenter, mut out) = (Indenter::default(), BytesMut::with_capacity(json.len() * 3 / 2));
    for piece in json.chunks(PIECE_BYTES) {
        indenter.append(piece, &mut out);
        if out.len() > WHOLE_BYTES_MAX {
            return super::pieces::body(Pieces::new(json.clone()), out.len()).occupying(json.len());
        }
    }
    Body::full(out.freeze())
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
        let piece = self.json.split_to(self.json.len().min(PIECE_BYTES));
        let mut out = BytesMut::with_capacity(piece.len() * 3 / 2);
        self.indenter.append(&piece, &mut out);
        (!piece.is_empty()).then(|| Ok(out.freeze()))
    }
}

impl Indenter {
    fn append(&mut self, json: &[u8], out: &mut BytesMut) {
        for &byte in json {
            self.append_byte(byte, out);
        }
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
    use futures::FutureExt;
    use http_body_util::BodyExt;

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

    #[tokio::test]
    async fn only_a_long_result_is_indented_while_it_is_sent() {
        assert_eq!(body(Bytes::from_static(b"[1]")).whole(), Some(indent(b"[1]")));
        let long = body(deep_json());
        assert!(!long.is_whole());
        assert!(long.collect().await.unwrap().to_bytes() == indent(&deep_json()));
    }

    #[test]
    fn other_tasks_can_run_between_two_pieces() {
        let mut long = body(deep_json());
        let is_ready: Vec<bool> = (0..3).map(|_| long.frame().now_or_never().is_some()).collect();
        assert_eq!(is_ready, [true, false, true]);
    }
}
