//! An audit event, and its two formats: `audit.k8s.io/v1` as JSON in the field order of kube-apiserver, and the older text.

use super::Arrival;
use super::objects::Held;
use super::policy::Level;
use crate::auth::UserInfo;
use crate::auth::authz::Attributes;
use crate::auth::user::ANONYMOUS;
use crate::filters::authorize::is_health_or_version;
use ::http::{HeaderMap, header};
use api_machinery::gotext::quote;
use api_machinery::message::cut;
use api_machinery::meta;
use api_machinery::status::Status;
use api_machinery::time::format_micros;
use bytes::Bytes;
use jiff::Timestamp;
use serde::Serialize;
use serde_json::Value;
use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::net::IpAddr;
use std::sync::Arc;

/// Longer user agents are cut (kube-apiserver's value).
const USER_AGENT_BYTES_MAX: usize = 1024;
/// Longer names and other identifiers from a URL or a body are cut. They are recorded before their validation.
const NAME_BYTES_MAX: usize = 1024;
/// For an unauthenticated request, a longer URI or message is cut, and a longer response is left out. The URI of other requests is
/// never cut, because padding could then hide parameters such as the command of an exec.
pub(super) const UNAUTHENTICATED_BYTES_MAX: usize = 1024;
/// A longer message of a status is cut. Its causes are left out as far as they exceed this length together.
const MESSAGE_BYTES_MAX: usize = 16 * 1024;
/// Longer annotations are cut. They can quote the object, or be the patch of a webhook.
pub(super) const ANNOTATION_BYTES_MAX: usize = 64 * 1024;
/// Addresses from `X-Forwarded-For`. Only the last ones are kept, because proxies append theirs. kube-apiserver has no limit.
const SOURCES_MAX: usize = 32;

/// Points in time of a request at which an event is written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Stage {
    RequestReceived,
    /// Only for long-running requests.
    ResponseStarted,
    ResponseComplete,
    Panic,
}

impl Stage {
    pub(super) const ALL: [Self; 4] =
        [Self::RequestReceived, Self::ResponseStarted, Self::ResponseComplete, Self::Panic];

    pub(super) const fn as_str(self) -> &'static str {
        match self {
            Self::RequestReceived => "RequestReceived",
            Self::ResponseStarted => "ResponseStarted",
            Self::ResponseComplete => "ResponseComplete",
            Self::Panic => "Panic",
        }
    }
}

/// All that is known about a request so far.
pub(super) struct Event {
    level: Level,
    id: String,
    uri: String,
    verb: &'static str,
    pub(super) user: Arc<UserInfo>,
    /// True if the authentication failed, or the request is an anonymous one for the health or the version.
    pub(super) is_unauthenticated: bool,
    pub(super) impersonated: Option<Arc<UserInfo>>,
    /// The mode of constrained impersonation that has allowed the request.
    pub(super) impersonation_mode: Option<&'static str>,
    sources: Vec<IpAddr>,
    user_agent: String,
    target: Option<Target>,
    /// The status of the response. `None` until it is known.
    pub(super) status: Option<Status>,
    pub(super) request_object: Option<Bytes>,
    pub(super) response_object: Option<Held>,
    received: Timestamp,
    pub(super) annotations: BTreeMap<std::borrow::Cow<'static, str>, String>,
}

/// `objectRef`. Empty fields are left out.
#[derive(Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
struct Target {
    #[serde(skip_serializing_if = "String::is_empty")]
    resource: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    namespace: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    name: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    uid: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    api_group: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    api_version: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    resource_version: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    subresource: String,
}

#[derive(Serialize)]
struct User<'a> {
    #[serde(skip_serializing_if = "str::is_empty")]
    username: &'a str,
    #[serde(skip_serializing_if = "str::is_empty")]
    uid: &'a str,
    #[serde(skip_serializing_if = "<[String]>::is_empty")]
    groups: &'a [String],
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    extra: &'a BTreeMap<String, Vec<String>>,
}

impl<'a> From<&'a UserInfo> for User<'a> {
    fn from(user: &'a UserInfo) -> Self {
        Self { username: &user.name, uid: &user.uid, groups: &user.groups, extra: &user.extra }
    }
}

impl Event {
    pub(super) fn new(request: &Arrival<'_>, user: Option<&Arc<UserInfo>>, level: Level) -> Self {
        let is_unauthenticated =
            user.is_none_or(|user| user.name == ANONYMOUS && is_health_or_version(request.info.path()));
        let user = user.cloned().unwrap_or_default();
        let attributes = Attributes::of_request(&user, request.info);
        let target = attributes.is_resource.then(|| Target {
            resource: identifier(attributes.resource),
            namespace: identifier(attributes.namespace),
            name: identifier(attributes.name),
            api_group: identifier(attributes.group),
            api_version: identifier(attributes.version),
            subresource: identifier(attributes.subresource),
            ..Target::default()
        });
        let text = |name| request.headers.get(name).map_or(&[][..], |value: &header::HeaderValue| value.as_bytes());
        let mut user_agent = String::from_utf8_lossy(text(header::USER_AGENT)).into_owned();
        cut(&mut user_agent, USER_AGENT_BYTES_MAX);
        let mut uri = request.uri.path_and_query().map_or("/", |uri| uri.as_str()).to_owned();
        if is_unauthenticated {
            cut(&mut uri, UNAUTHENTICATED_BYTES_MAX);
        }
        Self {
            level,
            id: String::from_utf8_lossy(request.id.as_bytes()).into_owned(),
            uri,
            verb: request.info.verb().as_str(),
            target,
            user,
            is_unauthenticated,
            impersonated: None,
            impersonation_mode: None,
            sources: sources(request.headers, request.address),
            user_agent,
            status: None,
            request_object: None,
            response_object: None,
            received: Timestamp::now(),
            annotations: BTreeMap::new(),
        }
    }

    /// Memory of all that is copied from the request or can quote it. The authenticated user is left out, because the issuer of the
    /// credentials decides its size.
    pub(super) fn request_bytes(&self) -> usize {
        let target = self.target.iter().flat_map(|target| {
            let Target { resource, namespace, name, uid, api_group, api_version, resource_version, subresource } =
                target;
            [resource, namespace, name, uid, api_group, api_version, resource_version, subresource]
        });
        let impersonated = self.impersonated.iter().flat_map(|user| {
            let extra = user.extra.keys().chain(user.extra.values().flatten());
            [&user.name, &user.uid].into_iter().chain(&user.groups).chain(extra)
        });
        let texts = [&self.id, &self.uri, &self.user_agent].into_iter().chain(target).chain(impersonated);
        let text_bytes: usize = texts.map(|text| size_of::<String>() + text.len()).sum();
        let annotation_bytes: usize = self.annotations.iter().map(|(key, value)| key.len() + value.len()).sum();
        let object_bytes = self.request_object.as_ref().map_or(0, Bytes::len);
        text_bytes + annotation_bytes + size_of_val(self.sources.as_slice()) + object_bytes
    }

    /// Completes the target with the metadata of the object in the request.
    pub(super) fn describe(&mut self, object: &Value) {
        let Some(target) = &mut self.target else { return };
        let fill = |field: &mut String, value: &str| {
            if field.is_empty() {
                *field = identifier(value);
            }
        };
        fill(&mut target.namespace, meta::namespace(object));
        fill(&mut target.name, meta::name(object));
        fill(&mut target.uid, meta::uid(object));
        fill(&mut target.resource_version, meta::resource_version(object));
    }

    /// Sets the status of the response, which can quote the request several times. A webhook chooses all parts of its denial.
    pub(super) fn set_status(&mut self, mut status: Status) {
        cut(&mut status.message, if self.is_unauthenticated { UNAUTHENTICATED_BYTES_MAX } else { MESSAGE_BYTES_MAX });
        cut(&mut status.reason, NAME_BYTES_MAX);
        if let Some(details) = &mut status.details {
            for text in [&mut details.name, &mut details.group, &mut details.kind, &mut details.uid] {
                cut(text, NAME_BYTES_MAX);
            }
            let mut bytes = 0;
            details.causes.retain(|cause| {
                bytes += size_of_val(cause) + cause.reason.len() + cause.message.len() + cause.field.len();
                bytes <= MESSAGE_BYTES_MAX
            });
            details.causes.shrink_to_fit();
        }
        self.status = Some(status);
    }

    pub(super) fn has_target(&self) -> bool {
        self.target.is_some()
    }

    /// One line of JSON.
    pub(super) fn to_json(&self, stage: Stage, now: Timestamp) -> Vec<u8> {
        let (request, response) = (self.request_object.as_deref(), self.response_object.as_ref().map(Held::json));
        let objects = [request, response].into_iter().flatten().map(<[u8]>::len);
        let mut out = Object(Vec::with_capacity(1024 + objects.sum::<usize>()));
        out.field("kind", "Event");
        out.field("apiVersion", "audit.k8s.io/v1");
        out.field("level", self.level.as_str());
        out.field("auditID", &self.id);
        out.field("stage", stage.as_str());
        out.field("requestURI", &self.uri);
        out.field("verb", self.verb);
        out.field("user", &User::from(&*self.user));
        if let Some(user) = &self.impersonated {
            out.field("impersonatedUser", &User::from(&**user));
        }
        if let Some(mode) = self.impersonation_mode {
            let verb = format!("impersonate:{mode}");
            out.field("authenticationMetadata", &serde_json::json!({"impersonationConstraint": verb}));
        }
        if !self.sources.is_empty() {
            out.field("sourceIPs", &self.sources);
        }
        if !self.user_agent.is_empty() {
            out.field("userAgent", &self.user_agent);
        }
        if let Some(target) = &self.target {
            out.field("objectRef", target);
        }
        if let Some(status) = &self.status {
            out.name("responseStatus");
            let mut fields = Object(Vec::new());
            fields.raw("metadata", b"{}");
            for (name, value) in [("status", &status.status), ("message", &status.message), ("reason", &status.reason)]
            {
                if !value.is_empty() {
                    fields.field(name, value);
                }
            }
            if let Some(details) = &status.details {
                fields.field("details", details);
            }
            fields.field("code", &status.code);
            out.0.append(&mut fields.end());
        }
        for (name, object) in [("requestObject", request), ("responseObject", response)] {
            if let Some(object) = object {
                out.raw(name, object);
            }
        }
        out.field("requestReceivedTimestamp", &format_micros(self.received));
        out.field("stageTimestamp", &format_micros(self.time(stage, now)));
        if !self.annotations.is_empty() {
            out.field("annotations", &self.annotations);
        }
        let mut line = escape(valid_utf8(out.end()));
        line.push(b'\n');
        line
    }

    /// One line of text, with a part of the information.
    pub(super) fn to_text(&self, stage: Stage) -> Vec<u8> {
        let list = |items: &[String]| items.iter().map(|item| quote(item)).collect::<Vec<_>>().join(",");
        let or = |text: &str, default: &str| if text.is_empty() { default.to_owned() } else { text.to_owned() };
        let (as_user, as_groups) = match &self.impersonated {
            Some(user) => (user.name.clone(), list(&user.groups)),
            None => ("<self>".to_owned(), "<lookup>".to_owned()),
        };
        let groups = if self.user.name.is_empty() { String::new() } else { list(&self.user.groups) };
        let fields = [
            ("id", self.id.clone()),
            ("stage", stage.as_str().to_owned()),
            ("ip", self.sources.first().map_or("<unknown>".to_owned(), ToString::to_string)),
            ("method", self.verb.to_owned()),
            ("user", or(&self.user.name, "<none>")),
            ("groups", or(&groups, "<none>")),
            ("as", as_user),
            ("asgroups", as_groups),
            ("user-agent", self.user_agent.clone()),
            ("namespace", or(self.target.as_ref().map_or("", |target| &target.namespace), "<none>")),
            ("uri", self.uri.clone()),
        ];
        let mut line = format!("{} AUDIT:", self.received);
        for (name, value) in fields {
            let _ = write!(line, " {name}={}", quote(&value));
        }
        let response = self.status.as_ref().map_or("<deferred>".to_owned(), |status| status.code.to_string());
        let _ = writeln!(line, " response=\"{response}\"");
        line.into_bytes()
    }

    fn time(&self, stage: Stage, now: Timestamp) -> Timestamp {
        if stage == Stage::RequestReceived { self.received } else { now }
    }
}

/// A field of the target, cut at [`NAME_BYTES_MAX`].
fn identifier(text: &str) -> String {
    let mut copy = text.to_owned();
    cut(&mut copy, NAME_BYTES_MAX);
    copy
}

/// The addresses that the request came from, as its headers claim, and at last that of the connection.
fn sources(headers: &HeaderMap, connection: IpAddr) -> Vec<IpAddr> {
    let parse = |bytes: &[u8]| str::from_utf8(bytes).ok()?.trim().parse::<IpAddr>().ok();
    let lines = headers.get_all("x-forwarded-for").into_iter().rev();
    let addresses = lines.flat_map(|line| line.as_bytes().rsplit(|byte| *byte == b',')).filter_map(parse);
    let mut sources: Vec<IpAddr> = addresses.take(SOURCES_MAX).collect();
    sources.reverse();
    let real = headers.get("x-real-ip").and_then(|value| parse(value.as_bytes()));
    sources.extend(real.filter(|address| !sources.contains(address)));
    let connection = connection.to_canonical();
    if sources.last() != Some(&connection) {
        sources.push(connection);
    }
    sources
}

/// A JSON object under construction.
struct Object(Vec<u8>);

impl Object {
    fn name(&mut self, name: &str) {
        self.0.push(if self.0.is_empty() { b'{' } else { b',' });
        self.0.push(b'"');
        self.0.extend_from_slice(name.as_bytes());
        self.0.extend_from_slice(b"\":");
    }

    fn field<T: Serialize + ?Sized>(&mut self, name: &str, value: &T) {
        self.name(name);
        serde_json::to_writer(&mut self.0, value).expect("strings, numbers and maps with string keys can be encoded");
    }

    fn raw(&mut self, name: &str, json: &[u8]) {
        self.name(name);
        self.0.extend_from_slice(json);
    }

    fn end(mut self) -> Vec<u8> {
        self.0.push(b'}');
        self.0
    }
}

/// Replaces invalid UTF-8 with U+FFFD, as the decoder of bodies does. An event contains a patch as the client sent it.
fn valid_utf8(json: Vec<u8>) -> Vec<u8> {
    String::from_utf8(json).unwrap_or_else(|error| String::from_utf8_lossy(error.as_bytes()).into_owned()).into_bytes()
}

/// Approximate length of JSON after [`escape`].
pub(super) fn escaped_bytes(json: &[u8]) -> usize {
    json.len() + (r"\u003c".len() - 1) * memchr::memchr3_iter(b'<', b'>', b'&', json).count()
}

/// Escapes the characters that Go's encoder escapes for HTML. In JSON they occur only within strings. Also replaces line breaks,
/// which occur only between tokens of an object that a client has sent.
fn escape(json: Vec<u8>) -> Vec<u8> {
    let is_special = |byte: &u8| matches!(byte, b'<' | b'>' | b'&' | b'\n' | b'\r' | 0xe2);
    if !json.iter().any(is_special) {
        return json;
    }
    let mut out = Vec::with_capacity(json.len() + 64);
    let mut rest = &json[..];
    while let Some(at) = rest.iter().position(is_special) {
        out.extend_from_slice(&rest[..at]);
        let (text, bytes): (&[u8], usize) = match &rest[at..] {
            [b'<', ..] => (br"\u003c", 1),
            [b'>', ..] => (br"\u003e", 1),
            [b'&', ..] => (br"\u0026", 1),
            [b'\n' | b'\r', ..] => (b" ", 1),
            [0xe2, 0x80, 0xa8, ..] => (br"\u2028", 3),
            [0xe2, 0x80, 0xa9, ..] => (br"\u2029", 3),
            _ => (&rest[at..=at], 1),
        };
        out.extend_from_slice(text);
        rest = &rest[at + bytes..];
    }
    out.extend_from_slice(rest);
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_byte_beyond_ascii_does_not_hide_the_address_that_a_proxy_appends() {
        let mut headers = HeaderMap::new();
        headers.insert("x-forwarded-for", ::http::HeaderValue::from_bytes(b"\xff, 192.0.2.1").unwrap());
        let proxy = IpAddr::from([127, 0, 0, 1]);
        assert_eq!(sources(&headers, proxy), [IpAddr::from([192, 0, 2, 1]), proxy]);
    }

    #[test]
    fn a_line_of_the_client_does_not_hide_the_line_that_a_proxy_adds() {
        let mut headers = HeaderMap::new();
        for line in ["192.0.2.1, 192.0.2.2", "192.0.2.3"] {
            headers.append("x-forwarded-for", ::http::HeaderValue::from_static(line));
        }
        let addresses = [1, 2, 3, 4].map(|last| IpAddr::from([192, 0, 2, last]));
        assert_eq!(sources(&headers, addresses[3]), addresses);
    }
}
