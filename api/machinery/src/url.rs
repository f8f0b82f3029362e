//! URLs that Go's `url.ParseRequestURI` accepts: absolute ones, and absolute paths.

use crate::gotext::quote;
use std::net::Ipv6Addr;

#[derive(Debug, PartialEq)]
pub struct Url {
    pub scheme: String,
    pub host: String,
    /// Escaped.
    pub path: String,
    pub query: String,
    /// This and the next two fields only matter for equality.
    user: String,
    /// The text after a scheme that no slash follows, as in `mailto:a@b`.
    opaque: String,
    fragment: String,
}

impl Url {
    /// Parses like Go's `url.ParseRequestURI`, for which `#` is an ordinary character.
    pub(crate) fn parse_request(text: &str) -> Result<Self, String> {
        Self::split(text, true).map_err(|cause| parse_error(text, &cause))
    }

    /// Parses a valid request URI like Go's `url.Parse`.
    pub(crate) fn parse(text: &str) -> Result<Self, String> {
        Self::parse_request(text)?;
        let (rest, fragment) = text.split_once('#').unwrap_or((text, ""));
        let url = Self::split(rest, false).map_err(|cause| parse_error(rest, &cause))?;
        unescape(fragment).map_err(|cause| parse_error(text, &cause))?;
        Ok(Self { fragment: fragment.to_owned(), ..url })
    }

    fn split(text: &str, is_request: bool) -> Result<Self, String> {
        if text.contains(|one: char| one.is_ascii_control()) {
            return Err("net/url: invalid control character in URL".to_owned());
        }
        let (rest, query) = text.split_once('?').unwrap_or((text, ""));
        let is_scheme = |scheme: &str| scheme.starts_with(char::is_alphabetic) && consists_of(scheme, "+-.");
        let (scheme, rest) = rest.split_once(':').filter(|(scheme, _)| is_scheme(scheme)).unwrap_or(("", rest));
        let may_have_host = !scheme.is_empty() || !(is_request || rest.starts_with("///"));
        let (authority, path) = match rest.strip_prefix("//") {
            Some(rest) if may_have_host => rest.split_at(rest.find('/').unwrap_or(rest.len())),
            _ if rest.starts_with('/') || text == "*" => ("", rest),
            _ if !scheme.is_empty() => ("", ""),
            _ if text.is_empty() => return Err("empty url".to_owned()),
            _ if text.starts_with(':') => return Err("missing protocol scheme".to_owned()),
            _ => return Err("invalid URI for request".to_owned()),
        };
        let (user, host) = authority.rsplit_once('@').unwrap_or(("", authority));
        let scheme = scheme.to_ascii_lowercase();
        let host = parse_host(&scheme, host)?;
        if !consists_of(user, "-._:~!$&'()*+,;=%@") {
            return Err("net/url: invalid userinfo".to_owned());
        }
        unescape(user)?;
        let opaque = if rest.starts_with('/') { "" } else { rest };
        let [query, user, opaque] = [query, user, opaque].map(str::to_owned);
        Ok(Self { scheme, host, path: escape(path)?, query, user, opaque, fragment: String::new() })
    }

    pub(crate) fn bytes(&self) -> usize {
        let Self { scheme, host, path, query, user, opaque, fragment } = self;
        [scheme, host, path, query, user, opaque, fragment].map(String::len).iter().sum()
    }
}

fn parse_error(text: &str, cause: &str) -> String {
    format!("parse {}: {cause}", quote(text))
}

fn consists_of(text: &str, others: &str) -> bool {
    text.chars().all(|one| one.is_ascii_alphanumeric() || others.contains(one))
}

/// Checks and unescapes a host with an optional port.
fn parse_host(scheme: &str, host: &str) -> Result<String, String> {
    let port_start = match host.rfind('[') {
        Some(0) => Some(host.rfind(']').ok_or("missing ']' in host")? + 1),
        Some(_) => return Err("invalid IP-literal".to_owned()),
        None if matches!(scheme, "http" | "https") => host.find(':'),
        // URLs of databases can list several hosts with their ports.
        None => host.rfind(':'),
    };
    let (name, port) = host.split_at(port_start.unwrap_or(host.len()));
    if !port.is_empty() && port.trim_end_matches(|one: char| one.is_ascii_digit()) != ":" {
        return Err(format!("invalid port {} after host", quote(port)));
    }
    let is_invalid =
        |one: char| one.is_ascii() && !one.is_ascii_alphanumeric() && !"-._:~!$&'()*+,;=[]<>\"%".contains(one);
    if let Some(character) = name.matches(is_invalid).next() {
        return Err(format!("invalid character {} in host name", quote(character)));
    }
    // Of the ASCII characters, only `%` may be escaped. It precedes the zone of an IPv6 address.
    if let Some(rest) = name.split('%').skip(1).find(|rest| *rest < "8" && !rest.starts_with("25")) {
        return Err(invalid_escape(rest));
    }
    if let Some(literal) = name.strip_prefix('[').and_then(|rest| rest.strip_suffix(']'))
        && literal.split_once("%25").map_or(literal, |(address, _)| address).parse::<Ipv6Addr>().is_err()
    {
        return Err("invalid IP-literal".to_owned());
    }
    unescape_text(host)
}

/// Keeps a path that is properly escaped. Any other one is unescaped and escaped again.
fn escape(path: &str) -> Result<String, String> {
    let bytes = unescape(path)?;
    if consists_of(path, "-._~!$&'()*+,;=:@[]/%") {
        return Ok(path.to_owned());
    }
    let mut escaped = String::new();
    for byte in bytes {
        if byte.is_ascii_alphanumeric() || b"-._~$&+,;=:@/".contains(&byte) {
            escaped.push(byte.into());
        } else {
            escaped.push_str(&format!("%{byte:02X}"));
        }
    }
    Ok(escaped)
}

fn unescape(mut text: &str) -> Result<Vec<u8>, String> {
    let mut bytes = Vec::new();
    while let Some((plain, rest)) = text.split_once('%') {
        let digits = rest.get(..2).filter(|digits| !digits.starts_with('+'));
        let byte = digits.and_then(|digits| u8::from_str_radix(digits, 16).ok()).ok_or_else(|| invalid_escape(rest))?;
        bytes.extend_from_slice(plain.as_bytes());
        bytes.push(byte);
        text = &rest[2..];
    }
    bytes.extend_from_slice(text.as_bytes());
    Ok(bytes)
}

pub(crate) fn unescape_text(text: &str) -> Result<String, String> {
    unescape(text).map(|bytes| String::from_utf8_lossy(&bytes).into_owned())
}

/// `rest` is the text after the `%`.
fn invalid_escape(rest: &str) -> String {
    format!("invalid URL escape {}", quote(&format!("%{}", &rest[..rest.floor_char_boundary(2)])))
}
