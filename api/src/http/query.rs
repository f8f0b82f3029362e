//! Parses the query parameters of a URL. This happens once per request, so that authorization and handlers see the same
//! ones.
//!
//! The rules are those of Go's `url.ParseQuery`, which kube-apiserver uses: a pair with an invalid escape or a semicolon is
//! ignored, a parameter may have several values, and the first one counts if a single value is expected.

use api_machinery::gotext::quote;
use api_machinery::status::Status;
use std::borrow::Cow;
use std::fmt::Write;

/// A query with more pairs has no parameters at all, as in Go (`urlmaxqueryparams`).
const PAIRS_MAX: usize = 10_000;

/// Decoded query parameters in their order.
#[derive(Clone, Debug, Default)]
pub struct Query {
    /// The query as it was sent, followed by all decoded keys and values.
    text: String,
    raw_bytes: usize,
    pairs: Vec<Pair>,
}

/// Positions in [`Query::text`].
#[derive(Clone, Copy, Debug)]
struct Pair {
    key: usize,
    value: usize,
    end: usize,
}

impl Query {
    pub fn parse(raw: &str) -> Self {
        let mut query = Self::default();
        if raw.split('&').count() > PAIRS_MAX {
            return query;
        }
        query.text.reserve(2 * raw.len());
        query.text.push_str(raw);
        query.raw_bytes = raw.len();
        for (key, value) in raw.split('&').filter_map(decode_pair) {
            let start = query.text.len();
            query.text.push_str(&key);
            query.text.push_str(&value);
            query.pairs.push(Pair { key: start, value: start + key.len(), end: query.text.len() });
        }
        query
    }

    /// The query as it was sent. Only for requests that are forwarded.
    pub(crate) fn raw(&self) -> &str {
        &self.text[..self.raw_bytes]
    }

    /// As [`Self::raw`], without the ignored pairs. Another parser could find parameters in them that were not authorized.
    pub(crate) fn raw_without_ignored(&self) -> String {
        self.raw().split('&').filter(|pair| decode_pair(pair).is_some()).collect::<Vec<_>>().join("&")
    }

    pub(crate) fn memory_bytes(&self) -> usize {
        self.text.capacity() + self.pairs.capacity() * size_of::<Pair>()
    }

    pub fn is_empty(&self) -> bool {
        self.pairs.is_empty()
    }

    /// All values of a parameter.
    pub fn all<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a str> {
        let named = self.pairs.iter().filter(move |pair| &self.text[pair.key..pair.value] == name);
        named.map(|pair| &self.text[pair.value..pair.end])
    }

    /// The first value of a parameter.
    pub fn get<'a>(&'a self, name: &'a str) -> Option<&'a str> {
        self.all(name).next()
    }

    /// The first value of a parameter, or `""` if there is none.
    pub fn text<'a>(&'a self, name: &'a str) -> &'a str {
        self.get(name).unwrap_or_default()
    }

    /// The value of a boolean parameter: `false` and `0` are false, anything else is true, even an empty value.
    pub fn flag(&self, name: &str) -> Option<bool> {
        // Go's `EqualFold` also takes the long s for an s. An extension API server must not serve a list for an authorized watch.
        let is_false = |value: &str| ["0", "false", "fal\u{17f}e"].iter().any(|word| value.eq_ignore_ascii_case(word));
        self.get(name).map(|value| !is_false(value))
    }

    /// The value of an integer parameter.
    ///
    /// # Errors
    /// 400 with Go's error message for anything else.
    pub fn number(&self, name: &str) -> Result<Option<i64>, Status> {
        self.get(name).map(parse_number).transpose()
    }

    /// The value of `resourceVersion`; `None` if it is missing or empty. Leading zeros are allowed, so `00` is revision 0.
    ///
    /// # Errors
    /// 400 with the message of kube-apiserver for anything else.
    pub(crate) fn revision(&self) -> Result<Option<i64>, Status> {
        self.get("resourceVersion").filter(|text| !text.is_empty()).map(parse_revision).transpose()
    }

    /// True if a watch begins with an event for each existing object.
    pub(crate) fn wants_initial_events(&self) -> bool {
        self.flag("sendInitialEvents").unwrap_or_else(|| matches!(self.revision(), Ok(None | Some(0))))
    }
}

/// The key and the value; `None` if the pair is ignored.
fn decode_pair(pair: &str) -> Option<(Cow<'_, str>, Cow<'_, str>)> {
    if pair.is_empty() || pair.contains(';') {
        return None;
    }
    let (key, value) = pair.split_once('=').unwrap_or((pair, ""));
    Some((unescape(key, b' ')?, unescape(value, b' ')?))
}

fn parse_revision(text: &str) -> Result<i64, Status> {
    let digits = text.bytes().all(|byte| byte.is_ascii_digit());
    match text.parse::<i64>() {
        Ok(revision) if digits => Ok(revision),
        _ => {
            let why = if digits { "value out of range" } else { "invalid syntax" };
            Err(Status::bad_request(format!(
                "invalid resource version: resourceVersion: Invalid value: {text}: strconv.ParseUint: parsing {text}: {why}",
                text = quote(text)
            )))
        }
    }
}

fn parse_number(value: &str) -> Result<i64, Status> {
    value.parse::<i64>().map_err(|_| {
        let digits = value.strip_prefix(['+', '-']).unwrap_or(value);
        let is_number = !digits.is_empty() && digits.bytes().all(|byte| byte.is_ascii_digit());
        let why = if is_number { "value out of range" } else { "invalid syntax" };
        Status::bad_request(format!("strconv.ParseInt: parsing {}: {why}", quote(value)))
    })
}

/// Decodes percent escapes, and `+` to `plus`; `None` if an escape is invalid. Bytes that are not UTF-8 become U+FFFD, which
/// matches no valid name or value.
pub(crate) fn unescape(text: &str, plus: u8) -> Option<Cow<'_, str>> {
    if !text.contains(['%', '+']) {
        return Some(Cow::Borrowed(text));
    }
    let mut out = Vec::with_capacity(text.len());
    let mut bytes = text.bytes();
    while let Some(byte) = bytes.next() {
        out.push(match byte {
            b'+' => plus,
            b'%' => hex(bytes.next()?)? << 4 | hex(bytes.next()?)?,
            other => other,
        });
    }
    Some(Cow::Owned(String::from_utf8_lossy(&out).into_owned()))
}

/// Percent-encodes all bytes except the unreserved ones of RFC 3986 and those in `kept`.
pub(crate) fn escape(text: &str, kept: &[u8]) -> String {
    let mut out = String::with_capacity(text.len());
    for byte in text.bytes() {
        if byte.is_ascii_alphanumeric() || b"-._~".contains(&byte) || kept.contains(&byte) {
            out.push(byte.into());
        } else {
            let _ = write!(out, "%{byte:02X}");
        }
    }
    out
}

fn hex(digit: u8) -> Option<u8> {
    char::from(digit).to_digit(16).and_then(|value| u8::try_from(value).ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pairs_are_decoded_as_in_go() {
        for (raw, want) in [
            ("a=1&b=2", "a=1 b=2"),
            ("a=1&&=x&a=2&b", "a=1 =x a=2 b="),
            ("%61=%3D%2c&c=1%2B1", "a==, c=1+1"),
            ("a=x+y&a+b=c", "a=x y a b=c"),
            ("a=%zz&b=%4&c=%&%zz=d&e=1", "e=1"),
            ("a=1;b=2&c;d=3&e=4", "e=4"),
            ("a=%ff", "a=\u{fffd}"),
            ("a=b=c", "a=b=c"),
        ] {
            let query = Query::parse(raw);
            let shown: Vec<String> = query
                .pairs
                .iter()
                .map(|pair| format!("{}={}", &query.text[pair.key..pair.value], &query.text[pair.value..pair.end]))
                .collect();
            assert_eq!(shown.join(" "), want, "{raw}");
        }
    }

    #[test]
    fn a_query_with_too_many_pairs_has_no_parameters() {
        let raw = |pairs: usize| vec!["a=1"; pairs].join("&");
        assert_eq!(Query::parse(&raw(PAIRS_MAX)).all("a").count(), PAIRS_MAX);
        assert!(Query::parse(&raw(PAIRS_MAX + 1)).is_empty());
    }

    #[test]
    fn the_first_of_several_values_counts() {
        let query = Query::parse("limit=5&limit=x&dryRun=All&dryRun=None");
        assert_eq!(query.number("limit"), Ok(Some(5)));
        assert_eq!(query.all("dryRun").collect::<Vec<_>>(), ["All", "None"]);
        assert_eq!((query.text("nothing"), query.number("nothing")), ("", Ok(None)));
    }

    #[test]
    fn false_may_have_a_long_s_as_in_go() {
        assert_eq!(Query::parse("watch=FAL%C5%BFe").flag("watch"), Some(false));
    }

    #[test]
    fn booleans_are_parsed_as_in_kube_apiserver() {
        for (text, want) in [("w", true), ("w=true", true), ("w=1", true), ("w=0", false), ("w=False", false)] {
            assert_eq!(Query::parse(text).flag("w"), Some(want), "{text}");
        }
    }

    #[test]
    fn revisions_consist_of_digits() {
        let revision = |text: &str| Query::parse(&format!("resourceVersion={text}")).revision();
        assert_eq!([revision(""), revision("17"), revision("00")], [Ok(None), Ok(Some(17)), Ok(Some(0))]);
        for bad in ["abc", "-1", "%2B1", "1.5", "99999999999999999999"] {
            assert_eq!(revision(bad).expect_err(bad).code, 400, "{bad}");
        }
    }

    #[test]
    fn invalid_numbers_get_400_with_the_message_of_go() {
        for (text, why) in
            [("abc", "invalid syntax"), ("", "invalid syntax"), ("99999999999999999999", "value out of range")]
        {
            let status = Query::parse(&format!("limit={text}")).number("limit").expect_err(text);
            assert_eq!((status.code, status.message), (400, format!("strconv.ParseInt: parsing \"{text}\": {why}")));
        }
    }
}
