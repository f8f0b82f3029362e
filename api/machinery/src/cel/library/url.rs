//! Functions for URLs.

use super::{Args, Opaque, Table};
use crate::cel::{Outcome, Val, failed, no_overload};
use crate::url::{Url, unescape_text};
use std::collections::BTreeMap;

pub(super) const TYPE: &str = "kubernetes.URL";

pub(super) const TABLE: Table = &[
    ("url(string) URL", |a| {
        let url = Url::parse(a.str(0)?)
            .map_err(|error| failed(format!("URL parse error during conversion from string: {error}")))?;
        Ok(Opaque::Url(Box::new(url)).into())
    }),
    ("isURL(string) bool", |a| Ok(Url::parse_request(a.str(0)?).is_ok().into())),
    ("URL.getScheme() string", |a| Ok(Val::string(&url(a)?.scheme))),
    ("URL.getHost() string", |a| Ok(Val::string(&url(a)?.host))),
    ("URL.getHostname() string", |a| Ok(Val::string(without_brackets(split_port(&url(a)?.host).0)))),
    ("URL.getPort() string", |a| Ok(Val::string(split_port(&url(a)?.host).1))),
    ("URL.getEscapedPath() string", |a| Ok(Val::string(&url(a)?.path))),
    ("URL.getQuery() {string}", query),
];

fn url<'c>(a: &Args<'c, '_>) -> Outcome<&'c Url> {
    if let Opaque::Url(url) = a.opaque(0)? { Ok(url) } else { Err(no_overload()) }
}

fn split_port(host: &str) -> (&str, &str) {
    host.rsplit_once(':').filter(|_| !host.ends_with(']')).unwrap_or((host, ""))
}

fn without_brackets(host: &str) -> &str {
    host.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')).unwrap_or(host)
}

fn query<'a>(a: &Args<'_, 'a>) -> Outcome<Val<'a>> {
    let mut values: BTreeMap<String, Vec<Val<'a>>> = BTreeMap::new();
    for pair in url(a)?.query.replace('+', " ").split('&').filter(|pair| !pair.is_empty() && !pair.contains(';')) {
        a.meter.units(10)?;
        let (key, value) = pair.split_once('=').unwrap_or((pair, ""));
        if let (Ok(key), Ok(value)) = (unescape_text(key), unescape_text(value)) {
            values.entry(key).or_default().push(Val::string(value));
        }
    }
    Val::map(values.into_iter().map(|(key, values)| (Val::string(key), Val::list(values))).collect())
}
