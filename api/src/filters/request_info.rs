//! Parses method, path and query of a request into verb, resource, namespace and name, with the rules of kube-apiserver
//! (k8s.io/apiserver `pkg/endpoints/request/requestinfo.go`).
//!
//! Ambiguous paths are rejected here: those with a segment `.` or `..`, an encoded slash, a control character or bytes that
//! are not UTF-8. So authorization and handlers cannot read the same path differently.

use crate::http::Query;
use api_machinery::selector::{FieldSelector, LabelSelector};
use http::{Method, Uri};
use std::borrow::Cow;
use std::ops::Range;
use std::sync::OnceLock;

/// The verb of a request. For paths that are not resources it is the HTTP method.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Verb {
    Get,
    List,
    Watch,
    Create,
    Update,
    Patch,
    Delete,
    DeleteCollection,
    Proxy,
    Post,
    Put,
    Head,
    Options,
    /// An HTTP method that has no verb.
    Unknown,
}

impl Verb {
    /// The verb as in RBAC rules, logs and metrics.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Get => "get",
            Self::List => "list",
            Self::Watch => "watch",
            Self::Create => "create",
            Self::Update => "update",
            Self::Patch => "patch",
            Self::Delete => "delete",
            Self::DeleteCollection => "deletecollection",
            Self::Proxy => "proxy",
            Self::Post => "post",
            Self::Put => "put",
            Self::Head => "head",
            Self::Options => "options",
            Self::Unknown => "",
        }
    }

    /// True if the verb changes nothing. Reads and writes have separate limits of requests in flight.
    pub const fn is_read(self) -> bool {
        matches!(self, Self::Get | Self::List | Self::Watch | Self::Head | Self::Options)
    }
}

/// The reason why a path is rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BadPath {
    /// `.` or `..`
    #[error("path segments \".\" and \"..\" are not allowed")]
    Dots,
    /// `%2F`
    #[error("encoded slashes in the path are not allowed")]
    EncodedSlash,
    /// NUL or another control character.
    #[error("control characters in the path are not allowed")]
    Control,
    /// An invalid percent escape, or bytes that are not UTF-8.
    #[error("the path is not properly encoded")]
    Encoding,
    /// `/api/v1/watch` or `/api/v1/proxy` without a resource.
    #[error("unable to determine kind and namespace from url")]
    SpecialVerbAlone,
    /// Longer than [`PATH_BYTES_MAX`].
    #[error("the path is too long")]
    TooLong,
}

/// Longer paths are rejected. Those of real resources are much shorter.
pub const PATH_BYTES_MAX: usize = 8192;

/// Longer selectors can take milliseconds to parse. They wait for a turn of their user, and are not parsed for unauthenticated clients.
pub(crate) const BRIEF_SELECTORS_BYTES_MAX: usize = 1024;

/// The target of a request. The parts borrow from the decoded path.
#[derive(Clone, Debug)]
pub struct RequestInfo {
    path: Box<str>,
    verb: Verb,
    /// True for the deprecated paths below `watch/` and `proxy/`.
    is_verb_in_path: bool,
    is_resource: bool,
    group: Span,
    version: Span,
    namespace: Span,
    resource: Span,
    subresource: Span,
    name: Span,
    parts: u16,
    query: Query,
    /// The single name that the field selector of a list or watch matches. Parsed on the first use, because unauthenticated
    /// clients must not cause that work.
    selected_name: OnceLock<Option<Box<str>>>,
}

/// A range of bytes in the decoded path.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Span {
    start: u16,
    end: u16,
}

impl RequestInfo {
    /// Parses method and URI.
    ///
    /// # Errors
    /// The path is invalid or ambiguous; see [`BadPath`].
    pub fn new(method: &Method, uri: &Uri) -> Result<Self, BadPath> {
        Self::from_parts(method, uri.path(), uri.query().unwrap_or(""))
    }

    /// Parses method, raw path and raw query.
    ///
    /// # Errors
    /// See [`Self::new`].
    pub fn from_parts(method: &Method, path: &str, query: &str) -> Result<Self, BadPath> {
        let path = decode_path(path)?;
        let mut info = Self {
            path,
            verb: method_verb(method),
            is_verb_in_path: false,
            is_resource: false,
            group: Span::default(),
            version: Span::default(),
            namespace: Span::default(),
            resource: Span::default(),
            subresource: Span::default(),
            name: Span::default(),
            parts: 0,
            query: Query::parse(query),
            selected_name: OnceLock::from(None),
        };
        info.parse(method)?;
        Ok(info)
    }

    fn parse(&mut self, method: &Method) -> Result<(), BadPath> {
        let path = std::mem::take(&mut self.path);
        let outcome = self.parse_segments(&path, method);
        self.path = path;
        outcome
    }

    fn parse_segments(&mut self, path: &str, method: &Method) -> Result<(), BadPath> {
        let spans = split(path);
        let text = |span: Span| &path[span.range()];
        let mut rest: &[Span] = &spans;
        if rest.len() < 3 {
            return Ok(());
        }
        match text(rest[0]) {
            "api" => rest = &rest[1..],
            "apis" if rest.len() >= 4 => {
                self.group = rest[1];
                rest = &rest[2..];
            }
            _ => return Ok(()),
        }
        self.is_resource = true;
        self.version = rest[0];
        rest = &rest[1..];

        let mut whole_name = false;
        match text(rest[0]) {
            special @ ("watch" | "proxy") => {
                if rest.len() < 2 {
                    return Err(BadPath::SpecialVerbAlone);
                }
                self.verb = if special == "watch" { Verb::Watch } else { Verb::Proxy };
                self.is_verb_in_path = true;
                whole_name = self.verb == Verb::Proxy;
                rest = &rest[1..];
            }
            _ => self.verb = resource_verb(method),
        }
        if text(rest[0]) == "namespaces" && rest.len() > 1 {
            self.namespace = rest[1];
            if rest.len() > 2 && !matches!(text(rest[2]), "status" | "finalize") {
                rest = &rest[2..];
            }
        }
        self.parts = rest.len() as u16;
        self.resource = rest[0];
        if let Some(name) = rest.get(1) {
            self.name = *name;
        }
        if let (Some(subresource), false) = (rest.get(2), whole_name) {
            self.subresource = *subresource;
        }
        if self.name.is_empty() && self.verb == Verb::Get {
            self.verb = if self.query.flag("watch") == Some(true) { Verb::Watch } else { Verb::List };
            self.selected_name = OnceLock::new();
        } else if self.name.is_empty() && self.verb == Verb::Delete {
            self.verb = Verb::DeleteCollection;
        }
        Ok(())
    }

    /// The decoded path.
    pub fn path(&self) -> &str {
        &self.path
    }

    pub fn query(&self) -> &Query {
        &self.query
    }

    /// True if the path has an empty segment. No such path is served.
    pub fn has_empty_segment(&self) -> bool {
        self.path.starts_with("//") || self.path.trim_end_matches('/').contains("//")
    }

    pub fn verb(&self) -> Verb {
        self.verb
    }

    /// True if the path names a resource: `/api/VERSION/...` or `/apis/GROUP/VERSION/...`.
    pub fn is_resource(&self) -> bool {
        self.is_resource
    }

    /// The API group; empty for the core group.
    pub fn group(&self) -> &str {
        self.text(self.group)
    }

    /// The API version.
    pub fn version(&self) -> &str {
        self.text(self.version)
    }

    /// True if the path names a Namespace, not an object in it. A resource `namespaces` of another group does not count: the
    /// RoleBindings of a namespace would give access to the cluster-scoped object with its name (CVE-2019-11247).
    pub fn is_namespace_itself(&self) -> bool {
        self.group.is_empty() && self.namespace == self.name
    }

    /// The namespace; for a Namespace, its own name. Empty for cluster-scoped objects and for all namespaces.
    pub fn namespace(&self) -> &str {
        self.text(self.namespace)
    }

    /// The resource in the plural, such as `pods`.
    pub fn resource(&self) -> &str {
        self.text(self.resource)
    }

    /// The subresource; empty if there is none.
    pub fn subresource(&self) -> &str {
        self.text(self.subresource)
    }

    /// The path up to the end of the subresource, and the rest.
    pub fn split_after_subresource(&self) -> (&str, &str) {
        self.path.split_at(self.subresource.range().end)
    }

    /// The name in the path; empty for collections.
    pub fn name(&self) -> &str {
        self.text(self.name)
    }

    /// The name for authorization: from the path, or from a field selector that limits a list or watch to one name.
    pub fn authorized_name(&self) -> &str {
        let selected = self.selected_name.get_or_init(|| selected_name(&self.query));
        selected.as_deref().unwrap_or_else(|| self.name())
    }

    /// The parameter `fieldSelector` or `labelSelector` for authorization. Empty if the verb ignores selectors or, as in
    /// kube-apiserver, is in the path.
    pub fn authorized_selector(&self, parameter: &'static str) -> &str {
        let applies = matches!(self.verb, Verb::List | Verb::Watch | Verb::DeleteCollection) && !self.is_verb_in_path;
        if applies { self.query.text(parameter) } else { "" }
    }

    pub(crate) fn has_long_selectors(&self) -> bool {
        let bytes = self.query.text("labelSelector").len() + self.query.text("fieldSelector").len();
        self.is_resource && bytes > BRIEF_SELECTORS_BYTES_MAX
    }

    /// Keeps [`Self::authorized_name`] from parsing the selectors. Only for requests that are already rejected.
    pub(crate) fn ignore_selected_name(&self) {
        self.selected_name.get_or_init(|| None);
    }

    /// Number of path segments after the namespace: resource, name, subresource and any others.
    pub fn part_count(&self) -> usize {
        usize::from(self.parts)
    }

    /// True for watches, proxied requests and streams such as `log` and `exec`. They have no deadline and no limit in
    /// flight.
    pub fn is_long_running(&self) -> bool {
        self.verb == Verb::Watch
            || self.verb == Verb::Proxy
            || self.path() == crate::tunnels::PATH
            || (self.is_resource && matches!(self.subresource(), "attach" | "exec" | "proxy" | "log" | "portforward"))
    }

    /// True if priority and fairness apply. Of the long-running requests, only watches take seats.
    pub fn is_classified(&self) -> bool {
        !self.is_long_running() || self.verb == Verb::Watch
    }

    fn text(&self, span: Span) -> &str {
        &self.path[span.range()]
    }
}

impl Span {
    fn range(self) -> Range<usize> {
        usize::from(self.start)..usize::from(self.end)
    }

    fn is_empty(self) -> bool {
        self.start == self.end
    }
}

fn method_verb(method: &Method) -> Verb {
    match *method {
        Method::GET => Verb::Get,
        Method::POST => Verb::Post,
        Method::PUT => Verb::Put,
        Method::PATCH => Verb::Patch,
        Method::DELETE => Verb::Delete,
        Method::HEAD => Verb::Head,
        Method::OPTIONS => Verb::Options,
        _ => Verb::Unknown,
    }
}

fn resource_verb(method: &Method) -> Verb {
    match *method {
        Method::GET | Method::HEAD => Verb::Get,
        Method::POST => Verb::Create,
        Method::PUT => Verb::Update,
        Method::PATCH => Verb::Patch,
        Method::DELETE => Verb::Delete,
        _ => Verb::Unknown,
    }
}

/// The segments of a path; none for `/`.
fn split(path: &str) -> smallvec::SmallVec<Span, 10> {
    let start = path.len() - path.trim_start_matches('/').len();
    let end = path.trim_end_matches('/').len().max(start);
    let mut spans = smallvec::SmallVec::new();
    if start == end {
        return spans;
    }
    let mut from = start;
    for (at, byte) in path.bytes().enumerate().take(end).skip(start) {
        if byte == b'/' {
            spans.push(Span { start: from as u16, end: at as u16 });
            from = at + 1;
        }
    }
    spans.push(Span { start: from as u16, end: end as u16 });
    spans
}

fn decode_path(raw: &str) -> Result<Box<str>, BadPath> {
    if raw.len() > PATH_BYTES_MAX {
        return Err(BadPath::TooLong);
    }
    let path: Cow<'_, str> = if raw.contains('%') { Cow::Owned(percent_decode(raw)?) } else { Cow::Borrowed(raw) };
    if path.bytes().any(|byte| byte < 0x20 || byte == 0x7f) {
        return Err(BadPath::Control);
    }
    if path.contains("/.") && path.split('/').any(|segment| segment == "." || segment == "..") {
        return Err(BadPath::Dots);
    }
    Ok(path.into())
}

fn percent_decode(raw: &str) -> Result<String, BadPath> {
    let mut bytes = raw.bytes();
    let mut out = Vec::with_capacity(raw.len());
    while let Some(byte) = bytes.next() {
        if byte != b'%' {
            out.push(byte);
            continue;
        }
        let mut digit = || bytes.next().and_then(|digit| char::from(digit).to_digit(16)).ok_or(BadPath::Encoding);
        let value = digit()? * 16 + digit()?;
        if value == u32::from(b'/') {
            return Err(BadPath::EncodedSlash);
        }
        out.push(value as u8);
    }
    String::from_utf8(out).map_err(|_| BadPath::Encoding)
}

/// The single name that the field selector of a list or watch matches: `resourceNames` in a rule can allow such a request.
/// `None` if any of the options is invalid, as in kube-apiserver.
fn selected_name(query: &Query) -> Option<Box<str>> {
    let selector = FieldSelector::parse(query.get("fieldSelector")?).ok()?;
    let name = selector.requires_exact_match("metadata.name")?;
    let is_segment = !name.is_empty() && name != "." && name != ".." && !name.contains(['/', '%']);
    let are_options_valid = LabelSelector::parse(query.text("labelSelector")).is_ok()
        && query.number("limit").is_ok()
        && query.number("timeoutSeconds").is_ok();
    (is_segment && are_options_valid).then(|| name.into())
}

#[cfg(test)]
mod tests;
