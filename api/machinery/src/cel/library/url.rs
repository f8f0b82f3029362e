//! URLs that Go's `url.ParseRequestURI` accepts: absolute ones, and absolute paths.

use super::{Args, Opaque, Table};
use crate::cel::{Outcome, Val, failed, no_overload};
use std::collections::BTreeMap;

pub(super) const TYPE: &str = "kubernetes.URL";

pub(super) const TABLE: Table = &[
    ("url(string) URL", |a| {
        let url = Url::parse(a.str(0)?).ok_or_else(|| failed("URL parse error during conversion from string"))?;
        Ok(Opaque::Url(Box::new(url)).into())
    }),
    ("isURL(string) bool", |a| Ok(Url::parse(a.str(0)?).is_some().into())),
    ("URL.getScheme() string", |a| Ok(Val::string(&url(a)?.scheme))),
    ("URL.getHost() string", |a| Ok(Val::string(&url(a)?.host))),
    ("URL.getHostname() string", |a| Ok(Val::string(split_port(&url(a)?.host).0.trim_matches(['[', ']'])))),
    ("URL.getPort() string", |a| Ok(Val::string(split_port(&url(a)?.host).1))),
    ("URL.getEscapedPath() string", |a| Ok(Val::string(escape(&url(a)?.path)))),
    ("URL.getQuery() {string}", query),
];

#[derive(Debug, PartialEq)]
pub struct Url {
    scheme: String,
    host: String,
    path: String,
    query: String,
}

impl Url {
    pub(super) fn parse(text: &str) -> Option<Self> {
        let consists_of =
            |text: &str, others: &str| text.chars().all(|one| one.is_alphanumeric() || others.contains(one));
        let rest = text.split('#').next()?;
        let (rest, query) = rest.split_once('?').unwrap_or((rest, ""));
        let is_scheme =
            |scheme: &str| scheme.is_ascii() && scheme.starts_with(char::is_alphabetic) && consists_of(scheme, "+-.");
        let (scheme, rest) = if rest.starts_with('/') {
            ("", rest)
        } else {
            rest.split_once(':').filter(|(scheme, _)| is_scheme(scheme))?
        };
        let (authority, path) = match rest.strip_prefix("//") {
            Some(rest) => rest.split_at(rest.find('/').unwrap_or(rest.len())),
            None if rest.starts_with('/') => ("", rest),
            None => ("", ""),
        };
        let (user, host) = authority.rsplit_once('@').unwrap_or(("", authority));
        let (name, port) = split_port(host);
        // Go reads a fragment directly after the host as a part of the host.
        let has_fragment_in_host =
            !scheme.is_empty() && !host.is_empty() && path.is_empty() && text.split('?').next()?.contains('#');
        let is_valid = !text.contains(|one: char| one.is_ascii_control())
            && !has_fragment_in_host
            && consists_of(user, "-._:~!$&'()*+,;=%@")
            && consists_of(name, "-._:~!$&'()*+,;=[]<>\"")
            && name.starts_with('[') == name.ends_with(']')
            && port.bytes().all(|byte| byte.is_ascii_digit())
            && unescape(path).is_some();
        is_valid.then(|| Self {
            scheme: scheme.to_ascii_lowercase(),
            host: host.into(),
            path: path.into(),
            query: query.into(),
        })
    }

    pub(super) fn bytes(&self) -> usize {
        self.scheme.len() + self.host.len() + self.path.len() + self.query.len()
    }
}

fn url<'c>(a: &Args<'c, '_>) -> Outcome<&'c Url> {
    if let Opaque::Url(url) = a.opaque(0)? { Ok(url) } else { Err(no_overload()) }
}

fn split_port(host: &str) -> (&str, &str) {
    host.rsplit_once(':').filter(|_| !host.ends_with(']')).unwrap_or((host, ""))
}

fn query<'a>(a: &Args<'_, 'a>) -> Outcome<Val<'a>> {
    let mut values: BTreeMap<String, Vec<Val<'a>>> = BTreeMap::new();
    for pair in url(a)?.query.replace('+', " ").split('&').filter(|pair| !pair.is_empty() && !pair.contains(';')) {
        a.meter.units(10)?;
        let (key, value) = pair.split_once('=').unwrap_or((pair, ""));
        if let (Some(key), Some(value)) = (unescape(key), unescape(value)) {
            values.entry(key).or_default().push(Val::string(value));
        }
    }
    Val::map(values.into_iter().map(|(key, values)| (Val::string(key), Val::list(values))).collect())
}

fn escape(path: &str) -> String {
    let mut escaped = String::new();
    for byte in path.bytes() {
        if byte.is_ascii_alphanumeric() || b"-._~!$&'()*+,;=:@[]/%".contains(&byte) {
            escaped.push(byte.into());
        } else {
            escaped.push_str(&format!("%{byte:02X}"));
        }
    }
    escaped
}

fn unescape(text: &str) -> Option<String> {
    let mut parts = text.split('%');
    let mut bytes = parts.next()?.as_bytes().to_vec();
    for part in parts {
        let (digits, rest) = part.split_at_checked(2).filter(|_| !part.starts_with('+'))?;
        bytes.push(u8::from_str_radix(digits, 16).ok()?);
        bytes.extend_from_slice(rest.as_bytes());
    }
    Some(String::from_utf8_lossy(&bytes).into_owned())
}
