//! URLs of HTTP probes and hooks, and the targets of redirects.

use super::bracketed;
use std::fmt;

/// A URL with the scheme `http` or `https`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Url {
    pub(super) is_secure: bool,
    /// Host name or IP address, without brackets.
    pub(super) host: String,
    pub(super) port: u16,
    /// Begins with a slash and includes the query.
    pub(super) path: String,
}

/// Encodes the bytes that a request line cannot contain, such as spaces and line breaks.
fn encoded(path: &str) -> String {
    let mut out = String::with_capacity(path.len());
    for byte in path.bytes() {
        match byte {
            b'!'..=b'~' => out.push(char::from(byte)),
            _ => out.push_str(&format!("%{byte:02X}")),
        }
    }
    out
}

/// Resolves the segments `.` and `..` of an absolute path (RFC 3986, section 5.2.4). The query does not change.
fn without_dot_segments(path_and_query: &str) -> String {
    let (path, query) = path_and_query.split_at(path_and_query.find('?').unwrap_or(path_and_query.len()));
    let mut kept = Vec::new();
    for segment in path.split('/').skip(1) {
        match segment {
            "." => {}
            ".." => drop(kept.pop()),
            segment => kept.push(segment),
        }
    }
    if path.ends_with("/.") || path.ends_with("/..") {
        kept.push("");
    }
    format!("/{}{query}", kept.join("/"))
}

impl Url {
    /// Host and port, as in the `Host` header.
    pub(super) fn authority(&self) -> String {
        format!("{}:{}", bracketed(&self.host), self.port)
    }

    /// The target of a `Location` header in a response from this URL; `None` if it is not an HTTP URL.
    pub(super) fn redirected(&self, location: &str) -> Option<Self> {
        self.join(location).map(|target| Self { path: without_dot_segments(&target.path), ..target })
    }

    /// As [`Self::redirected`], but keeps the segments `.` and `..`, as the kubelet does in the path of a probe.
    pub(super) fn join(&self, location: &str) -> Option<Self> {
        let location = location.split('#').next().unwrap_or_default();
        let (is_secure, rest) = match location.split_once("://") {
            Some((scheme, rest)) if scheme.eq_ignore_ascii_case("http") => (false, rest),
            Some((scheme, rest)) if scheme.eq_ignore_ascii_case("https") => (true, rest),
            Some((scheme, _)) if !scheme.contains(['/', '?']) => return None,
            _ => match location.strip_prefix("//") {
                Some(rest) => (self.is_secure, rest),
                None => return Some(Self { path: encoded(&self.resolve(location)), ..self.clone() }),
            },
        };
        let (authority, path) = rest.split_at(rest.find(['/', '?']).unwrap_or(rest.len()));
        let (host, port) = match authority.rsplit_once(':') {
            Some((host, port)) if !port.ends_with(']') => (host, port.parse().ok()?),
            _ => (authority, if is_secure { 443 } else { 80 }),
        };
        let path = encoded(&if path.starts_with('/') { path.to_owned() } else { format!("/{path}") });
        Some(Self { is_secure, host: host.trim_matches(['[', ']']).to_owned(), port, path })
    }

    /// Resolves a path that may be relative to the current one.
    fn resolve(&self, location: &str) -> String {
        let path = self.path.split('?').next().unwrap_or_default();
        match location.chars().next() {
            Some('/') => location.to_owned(),
            Some('?') => format!("{path}{location}"),
            Some(_) => format!("{}{location}", &path[..path.rfind('/').map_or(0, |at| at + 1)]),
            None => self.path.clone(),
        }
    }
}

impl fmt::Display for Url {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let scheme = if self.is_secure { "https" } else { "http" };
        write!(f, "{scheme}://{}{}", self.authority(), self.path)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_target_of_a_redirect_can_be_absolute_or_relative() {
        let url = Url { is_secure: false, host: "10.0.0.1".to_owned(), port: 8080, path: "/a/b?c".to_owned() };
        for (location, wanted) in [
            ("/healthz?x=1#top", "http://10.0.0.1:8080/healthz?x=1"),
            ("d", "http://10.0.0.1:8080/a/d"),
            ("?e=http://x", "http://10.0.0.1:8080/a/b?e=http://x"),
            ("/login?next=http://x/", "http://10.0.0.1:8080/login?next=http://x/"),
            ("./d/../e?f=/../", "http://10.0.0.1:8080/a/e?f=/../"),
            ("../../d//e/", "http://10.0.0.1:8080/d//e/"),
            (".", "http://10.0.0.1:8080/a/"),
            ("..", "http://10.0.0.1:8080/"),
            ("", "http://10.0.0.1:8080/a/b?c"),
            ("https://web.test", "https://web.test:443/"),
            ("HTTP://web.test:81?q", "http://web.test:81/?q"),
            ("//[fd::1]/x", "http://[fd::1]:80/x"),
        ] {
            assert_eq!(url.redirected(location).unwrap().to_string(), wanted, "{location}");
        }
        assert_eq!(url.join("ftp://web.test/"), None);
        assert_eq!(url.join("http://web.test:x/"), None);
    }
}
