//! Rewrites the links of proxied pages so that they lead through the proxy, as kube-apiserver does.

/// Longer tags are forwarded unchanged.
const TAG_BYTES_MAX: usize = 8 * 1024;
/// The attributes of HTML whose value is a URL.
const URL_ATTRIBUTES: &[&str] = &[
    "action",
    "background",
    "cite",
    "classid",
    "codebase",
    "data",
    "formaction",
    "href",
    "icon",
    "longdesc",
    "manifest",
    "poster",
    "profile",
    "src",
    "usemap",
];
/// The end tags of elements whose content is not HTML.
const RAW_TEXT_ENDS: [&str; 4] = ["</script", "</style", "</textarea", "</title"];

/// The place of a backend behind the proxy.
#[derive(Clone, Debug)]
pub struct Links {
    /// The encoded path at which the proxy serves the root of the backend, without a final slash.
    pub prefix: String,
    /// The hosts, with their ports, by which the backend may refer to itself.
    pub hosts: Vec<String>,
}

impl Links {
    /// The URL through the proxy; `None` for a relative URL and for one of another host.
    pub fn rewrite(&self, url: &str) -> Option<String> {
        let path = match ["//", "http://", "https://"].iter().find_map(|scheme| url.strip_prefix(scheme)) {
            Some(rest) => {
                self.hosts.iter().find_map(|host| rest.strip_prefix(host).filter(|path| path.starts_with('/')))?
            }
            None => Some(url).filter(|path| path.starts_with('/'))?,
        };
        Some(if path.starts_with(&self.prefix) { path.to_owned() } else { format!("{}{path}", self.prefix) })
    }

    /// True if a client that follows a redirect to `url` certainly stays below the prefix. `from` is the encoded path of its request.
    pub fn stays_inside(&self, from: &str, url: &str) -> bool {
        let path = url.split(['?', '#']).next().unwrap_or_default();
        // Clients and proxies differ in how they resolve encoded dots and slashes, backslashes and tabs.
        let has_escapes_and_parent = path.contains('%') && path.to_ascii_lowercase().replace("%2e", ".").contains("..");
        if has_escapes_and_parent || path.contains(['\\', '\t']) {
            return false;
        }
        if let Some(rest) = path.strip_prefix(&self.prefix) {
            return (rest.is_empty() || rest.starts_with('/')) && never_leaves_root(rest.split('/'));
        }
        let has_scheme = path.split('/').next().is_some_and(|first| first.contains(':'));
        // Go decodes the slashes of a path that also has a character that should be escaped.
        if has_scheme || ["/", "%2f", "%2F"].iter().any(|slash| path.starts_with(slash)) {
            return false;
        }
        // Segments are counted, because the client may have encoded the prefix differently.
        let prefix_segments = self.prefix.split('/').count();
        let Some(rest) = from.splitn(prefix_segments + 1, '/').nth(prefix_segments) else { return false };
        let folder = rest.rsplit_once('/').map_or("", |(folder, _)| folder);
        never_leaves_root(folder.split('/').chain(path.split('/')))
    }

    /// Appends the attributes and the end of a tag, with rewritten URLs.
    fn write_attributes(&self, mut rest: &str, out: &mut Vec<u8>) {
        while let Some((before, after)) = rest.split_once('=') {
            let name = before.split_ascii_whitespace().next_back().unwrap_or_default();
            let after = after.trim_ascii_start();
            let quote = after.chars().next().filter(|first| matches!(first, '"' | '\''));
            let quote_bytes = usize::from(quote.is_some());
            let (head, after) = rest.split_at(rest.len() - after.len() + quote_bytes);
            let is_end = |next: char| quote.map_or(next == '>' || next.is_ascii_whitespace(), |quote| next == quote);
            let Some(end) = after.find(is_end) else { break };
            let is_url = URL_ATTRIBUTES.iter().any(|known| known.eq_ignore_ascii_case(name));
            let rewritten = if is_url { self.rewrite(&after[..end]) } else { None };
            for part in [head, rewritten.as_deref().unwrap_or(&after[..end]), &after[end..end + quote_bytes]] {
                out.extend_from_slice(part.as_bytes());
            }
            rest = &after[end + quote_bytes..];
        }
        out.extend_from_slice(rest.as_bytes());
    }
}

/// Rewrites a page while it passes. It holds back at most one tag.
#[derive(Debug)]
pub struct Page {
    links: Links,
    state: State,
    tag: Vec<u8>,
}

#[derive(Clone, Copy, Debug)]
enum State {
    Text,
    Tag,
    /// In the value of an attribute, until this quote.
    Quoted(u8),
    /// In the content of a script or the like, until `end`, of which `matched` bytes have passed.
    Raw {
        end: &'static str,
        matched: usize,
    },
}

impl Page {
    pub fn new(links: Links) -> Self {
        Self { links, state: State::Text, tag: Vec::new() }
    }

    /// The output for the next part of the page.
    pub fn push(&mut self, input: &[u8]) -> Vec<u8> {
        let mut out = Vec::with_capacity(input.len());
        for byte in input {
            self.state = self.step(*byte, &mut out);
        }
        out
    }

    /// The rest of the output at the end of the page.
    pub fn finish(self) -> Vec<u8> {
        self.tag
    }

    fn step(&mut self, byte: u8, out: &mut Vec<u8>) -> State {
        let next = match self.state {
            State::Text if byte == b'<' => State::Tag,
            State::Raw { end, matched } => {
                let is_next = end.as_bytes()[matched] == byte.to_ascii_lowercase();
                let matched = if is_next { matched + 1 } else { usize::from(byte == b'<') };
                if matched == end.len() { State::Text } else { State::Raw { end, matched } }
            }
            _ if self.tag.len() >= TAG_BYTES_MAX => State::Text,
            State::Tag if self.tag.len() == 1 && !byte.is_ascii_alphabetic() => State::Text,
            State::Tag if byte == b'>' => return self.end_tag(out),
            State::Tag if matches!(byte, b'"' | b'\'') && self.tag.trim_ascii_end().ends_with(b"=") => {
                State::Quoted(byte)
            }
            State::Quoted(quote) if byte == quote => State::Tag,
            same => same,
        };
        self.tag.push(byte);
        if matches!(next, State::Text | State::Raw { .. }) {
            out.append(&mut self.tag);
        }
        next
    }

    fn end_tag(&mut self, out: &mut Vec<u8>) -> State {
        self.tag.push(b'>');
        match str::from_utf8(&self.tag) {
            Ok(tag) => self.links.write_attributes(tag, out),
            Err(_) => out.extend_from_slice(&self.tag),
        }
        let name = self.tag[1..].split(|byte| byte.is_ascii_whitespace() || *byte == b'>').next().unwrap_or_default();
        let end = RAW_TEXT_ENDS.into_iter().find(|end| end.as_bytes()[2..].eq_ignore_ascii_case(name));
        self.tag.clear();
        end.map_or(State::Text, |end| State::Raw { end, matched: 0 })
    }
}

/// False if the segments of a path lead above their starting point.
fn never_leaves_root<'a>(mut segments: impl Iterator<Item = &'a str>) -> bool {
    let depth = segments.try_fold(0_usize, |depth, segment| match segment {
        ".." => depth.checked_sub(1),
        "" | "." | "%2e" | "%2E" => Some(depth),
        _ => Some(depth + 1),
    });
    depth.is_some()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn check(html: &str, expected: &str) {
        for piece_bytes in [1, 7, html.len()] {
            let mut page = Page::new(Links { prefix: "/p".into(), hosts: vec!["pod:80".into()] });
            let mut out: Vec<u8> = html.as_bytes().chunks(piece_bytes).flat_map(|piece| page.push(piece)).collect();
            assert!(page.tag.len() <= TAG_BYTES_MAX);
            out.extend(page.finish());
            assert_eq!(String::from_utf8(out).unwrap(), expected);
        }
    }

    #[test]
    fn links_to_the_backend_get_the_prefix() {
        check(r#"<a href="/x?a=b">é</a>"#, r#"<a href="/p/x?a=b">é</a>"#);
        check("<IMG alt='a > src=/b'SRC = /x><a href=/>", "<IMG alt='a > src=/b'SRC = /p/x><a href=/p/>");
        check("<a href='http://pod:80/x'>", "<a href='/p/x'>");
        check(
            "<script src=/x>'<a href=/y>'</SCRIPT><a href=/z>",
            "<script src=/p/x>'<a href=/y>'</SCRIPT><a href=/p/z>",
        );
    }

    #[test]
    fn everything_else_is_unchanged() {
        let long = format!("<img src='/{}", "x".repeat(3 * TAG_BYTES_MAX));
        let others =
            ["<a href=x title=/x>", "<a href=//pod:8080/x>", "<a href=/p/x>", "1 < 2 href=/x >", "<a href=>", "<a b"];
        for html in others.into_iter().chain([long.as_str()]) {
            check(html, html);
        }
    }

    #[test]
    fn redirects_are_resolved_against_the_request() {
        let links = Links { prefix: "/p:80/proxy".into(), hosts: Vec::new() };
        let stays = |url| links.stays_inside("/p%3A80/proxy/a%2Fb/page", url);
        for url in ["/p:80/proxy", "/p:80/proxy/a/../b", "next", "../next", "a%20b", "./a:b", "?to=http://a/../.."] {
            assert!(stays(url), "{url}");
        }
        for url in ["HTTP://host/", "http:a", "//host", "/other", "/p:80/proxy2", "/p:80/proxy//..", r"\\host"] {
            assert!(!stays(url), "{url}");
        }
        for url in ["../..", "../../proxy/", "../%2E%2e", "..%2f..", "../.\t.", "%2fother/^", "%2Fother/a b"] {
            assert!(!stays(url), "{url}");
        }
        assert!(!links.stays_inside("/p:80/proxy", "exec"));
    }
}
