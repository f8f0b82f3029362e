//! Content negotiation: media types of responses (Accept) and of bodies (Content-Type), with kube-apiserver's rules and
//! messages.
//!
//! Objects are JSON, YAML or protobuf. Tables have no protobuf form: clients that prefer it get their next choice, and
//! clients that accept nothing else get a 406.

use api_machinery::codec::Format;
use api_machinery::partial::MetaVersion;
use api_machinery::status::{Details, Status, reason};
use http::HeaderMap;
use http::header::{ACCEPT, CONTENT_TYPE};
use std::cmp::Reverse;

/// Encoding of a response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Encoding {
    /// `application/json`
    Json,
    /// `application/yaml`
    Yaml,
    /// `application/vnd.kubernetes.protobuf`
    Protobuf,
}

impl Encoding {
    /// The media type.
    pub const fn content_type(self) -> &'static str {
        match self {
            Self::Json => "application/json",
            Self::Yaml => "application/yaml",
            Self::Protobuf => "application/vnd.kubernetes.protobuf",
        }
    }
}

/// Representation of the object or list in a response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum View {
    /// The object or list itself.
    Object,
    /// `as=Table`
    Table(MetaVersion),
    /// `as=PartialObjectMetadata`
    Partial(MetaVersion),
    /// `as=PartialObjectMetadataList`
    PartialList(MetaVersion),
}

/// The outcome of negotiation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Output {
    pub encoding: Encoding,
    pub view: View,
}

impl Output {
    /// Plain JSON.
    pub const JSON: Self = Self { encoding: Encoding::Json, view: View::Object };
}

pub(super) const TEXT: &[&str] = &["application/json", "application/yaml"];
const ACCEPTED: &[&str] = &["application/json", "application/yaml", "application/vnd.kubernetes.protobuf"];
const ACCEPTED_STREAM: &[&str] = &["application/json;stream=watch", "application/vnd.kubernetes.protobuf;stream=watch"];
/// Media types of a collection's path, which serves lists and watches.
const ACCEPTED_LIST: &[&str] = &[
    "application/json",
    "application/yaml",
    "application/vnd.kubernetes.protobuf",
    "application/json;stream=watch",
    "application/vnd.kubernetes.protobuf;stream=watch",
];
/// Clauses of an Accept header that are evaluated. The rest is ignored to bound the work.
const CLAUSES_MAX: usize = 32;

/// Checks that the client accepts one of the path's media types. kube-apiserver's router makes this check before the
/// handler negotiates, and does not support `application/*`.
///
/// # Errors
/// 406 if it accepts none of them.
pub fn admit(headers: &HeaderMap, produced: &[&str]) -> Result<(), Status> {
    let Some(accept) = headers.get(ACCEPT).map(|value| value.to_str().unwrap_or("-")).filter(|text| !text.is_empty())
    else {
        return Ok(());
    };
    let mut types = accept.split(',').map(|clause| clause.split(';').next().unwrap_or_default().trim());
    if types.any(|media_type| media_type == "*/*" || produced.contains(&media_type)) {
        return Ok(());
    }
    let text = format!("406: Not Acceptable\n\nAvailable representations: {}", produced.join(", "));
    Err(Status::failure(406, reason::NOT_ACCEPTABLE, text).with_details(Details::default()))
}

/// [`admit`] for the path of a resource.
///
/// # Errors
/// 406 if the client accepts no media type of objects.
pub fn admit_object(headers: &HeaderMap, on_collection: bool) -> Result<(), Status> {
    admit(headers, if on_collection { ACCEPTED_LIST } else { ACCEPTED })
}

/// The encoding and view of a response that is not a watch.
///
/// # Errors
/// 406 when the client accepts none of the media types served here.
pub fn output(headers: &HeaderMap) -> Result<Output, Status> {
    negotiate(headers, |_| true).ok_or_else(|| Status::not_acceptable(ACCEPTED))
}

/// The encoding and view of an object that is not stored, such as a review. kube-apiserver has no Table for these.
///
/// # Errors
/// 406 when the client accepts none of the media types served here, or only a Table.
pub fn output_without_table(headers: &HeaderMap) -> Result<Output, Status> {
    negotiate(headers, |output| !matches!(output.view, View::Table(_))).ok_or_else(|| Status::not_acceptable(ACCEPTED))
}

/// The encoding and view of custom objects. Only their metadata has a protobuf form.
///
/// # Errors
/// 406 when the client accepts none of the others.
pub fn output_of_custom(headers: &HeaderMap) -> Result<Output, Status> {
    negotiate(headers, |output| (output.encoding, output.view) != (Encoding::Protobuf, View::Object))
        .ok_or_else(|| Status::not_acceptable(TEXT))
}

/// The encoding of a document that is not an API object and has no views. `routed` is true if kube-apiserver's API
/// router serves the path.
///
/// # Errors
/// 406 if the client accepts none of the media types served here, or only a view.
pub fn document(headers: &HeaderMap, routed: bool) -> Result<Encoding, Status> {
    if routed {
        admit_object(headers, false)?;
    }
    match output(headers)? {
        Output { encoding, view: View::Object } => Ok(encoding),
        _ => Err(Status::not_acceptable(ACCEPTED)),
    }
}

/// The encoding and view of a watch's events.
///
/// # Errors
/// 406 if the preferred media type is not supported or cannot be streamed.
pub fn stream(output: Output) -> Result<Output, Status> {
    match output {
        Output { encoding: Encoding::Yaml, .. } => Err(Status::not_acceptable(ACCEPTED_STREAM)),
        output => Ok(output),
    }
}

/// The encoding of an error response; JSON if the client accepts none of the supported media types, or only views.
pub fn error_encoding(headers: &HeaderMap) -> Encoding {
    negotiate(headers, |output| output.view == View::Object).map_or(Encoding::Json, |output| output.encoding)
}

fn negotiate(headers: &HeaderMap, is_offered: fn(&Output) -> bool) -> Option<Output> {
    let Some(header) = headers.get(ACCEPT) else { return Some(Output::JSON) };
    let header = header.to_str().ok()?;
    if header.is_empty() || header == "*/*" || header == "application/json" {
        return Some(Output::JSON);
    }
    let mut clauses: Vec<_> = header.split(',').take(CLAUSES_MAX).filter_map(Clause::parse).collect();
    clauses.sort_by_key(|clause| (Reverse(clause.quality), clause.kind == "*", clause.subkind == "*"));
    let mut outputs = clauses.iter().filter_map(Clause::output);
    outputs.find(is_offered)
}

#[derive(Debug)]
struct Clause<'a> {
    kind: &'a str,
    subkind: &'a str,
    quality: u32,
    parameters: &'a str,
}

impl<'a> Clause<'a> {
    fn parse(text: &'a str) -> Option<Self> {
        let (media, parameters) = text.split_once(';').unwrap_or((text, ""));
        let (kind, subkind) = media.trim().split_once('/').unwrap_or((media.trim(), "*"));
        let mut clause = Self { kind, subkind, quality: 1000, parameters };
        if let Some(quality) = clause.parameter("q") {
            let quality = quality.parse::<f32>().ok().filter(|q| *q >= 0.0)?;
            clause.quality = (quality * 1000.0).round() as u32;
        }
        Some(clause)
    }

    fn parameter(&self, name: &str) -> Option<&'a str> {
        self.parameters.split(';').find_map(|pair| {
            let (key, value) = pair.split_once('=')?;
            (key.trim() == name).then(|| value.trim().trim_matches('"'))
        })
    }

    fn output(&self) -> Option<Output> {
        let encoding = match (self.kind, self.subkind) {
            ("*", "*") | ("application", "*") | ("application", "json") => Encoding::Json,
            ("application", "yaml") => Encoding::Yaml,
            ("application", "vnd.kubernetes.protobuf") => Encoding::Protobuf,
            _ => return None,
        };
        if self.parameter("stream").is_some_and(|stream| stream != "watch") {
            return None;
        }
        let view = match self.parameter("as") {
            None if self.parameter("g").or_else(|| self.parameter("v")).is_some() => return None,
            None => View::Object,
            Some(kind) => {
                let version = match (self.parameter("g")?, self.parameter("v")?) {
                    ("meta.k8s.io", "v1") => MetaVersion::V1,
                    ("meta.k8s.io", "v1beta1") => MetaVersion::V1Beta1,
                    _ => return None,
                };
                match kind {
                    "Table" if encoding == Encoding::Protobuf => return None,
                    "Table" => View::Table(version),
                    "PartialObjectMetadata" => View::Partial(version),
                    "PartialObjectMetadataList" => View::PartialList(version),
                    _ => return None,
                }
            }
        };
        Some(Output { encoding, view })
    }
}

/// Encoding of a request body.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Input {
    /// JSON or YAML.
    Text(Format),
    /// `application/vnd.kubernetes.protobuf`
    Protobuf,
}

/// The encoding of a request body; JSON if there is no Content-Type.
///
/// # Errors
/// 415 for all other media types, including CBOR.
pub fn input(headers: &HeaderMap) -> Result<Input, Status> {
    match media_type(headers).to_ascii_lowercase().as_str() {
        "" | "application/json" => Ok(Input::Text(Format::Json)),
        "application/yaml" => Ok(Input::Text(Format::Yaml)),
        "application/vnd.kubernetes.protobuf" => Ok(Input::Protobuf),
        _ => Err(Status::unsupported_media_type(ACCEPTED)),
    }
}

/// The Content-Type without its parameters.
pub fn media_type(headers: &HeaderMap) -> &str {
    let value = headers.get(CONTENT_TYPE).and_then(|value| value.to_str().ok()).unwrap_or("");
    value.split(';').next().unwrap_or("").trim()
}

#[cfg(test)]
mod tests {
    use super::*;
    use api_machinery::partial::MetaVersion::{V1, V1Beta1};

    fn ask(accept: &'static str) -> Result<Output, Status> {
        output(&[(ACCEPT, accept.parse().expect("a header"))].into_iter().collect())
    }

    // proves: AM-26
    #[test]
    fn the_preferred_supported_media_type_is_selected() {
        let table = "application/json;as=Table;v=v1;g=meta.k8s.io,application/json;as=Table;v=v1beta1;g=meta.k8s.io,\
            application/json";
        let cases = [
            ("*/*", Encoding::Json, View::Object),
            ("application/yaml", Encoding::Yaml, View::Object),
            ("application/vnd.kubernetes.protobuf,application/json", Encoding::Protobuf, View::Object),
            ("application/json;q=0.1,application/vnd.kubernetes.protobuf", Encoding::Protobuf, View::Object),
            (
                "application/vnd.kubernetes.protobuf;as=Table;v=v1;g=meta.k8s.io,application/json",
                Encoding::Json,
                View::Object,
            ),
            (
                "application/vnd.kubernetes.protobuf;as=PartialObjectMetadata;g=meta.k8s.io;v=v1,application/json",
                Encoding::Protobuf,
                View::Partial(V1),
            ),
            ("application/json;q=0.1, application/yaml", Encoding::Yaml, View::Object),
            ("*/*, application/yaml", Encoding::Yaml, View::Object),
            ("text/html, */*;q=0.8", Encoding::Json, View::Object),
            (table, Encoding::Json, View::Table(V1)),
            ("application/json;as=Table;v=v1beta1;g=meta.k8s.io", Encoding::Json, View::Table(V1Beta1)),
            ("application/json;as=PartialObjectMetadata;g=meta.k8s.io;v=v1", Encoding::Json, View::Partial(V1)),
            (
                "application/yaml;as=PartialObjectMetadata;g=meta.k8s.io;v=v1beta1",
                Encoding::Yaml,
                View::Partial(V1Beta1),
            ),
            ("application/json;as=PartialObjectMetadataList;g=meta.k8s.io;v=v1", Encoding::Json, View::PartialList(V1)),
            ("application/json;as=Table;v=v9;g=meta.k8s.io, application/json", Encoding::Json, View::Object),
        ];
        for (accept, encoding, view) in cases {
            assert_eq!(ask(accept).expect(accept), Output { encoding, view }, "{accept}");
        }
    }

    // proves: AM-30
    #[test]
    fn an_unsupported_media_type_is_rejected_with_the_supported_ones() {
        for accept in [
            "application/vnd.kubernetes.protobuf;as=Table;v=v1;g=meta.k8s.io",
            "text/html",
            "application/json;as=Table;v=v9;g=meta.k8s.io",
        ] {
            let status = ask(accept).expect_err(accept);
            assert_eq!(status.code, 406);
            assert_eq!(
                status.message,
                "only the following media types are accepted: application/json, application/yaml, \
                 application/vnd.kubernetes.protobuf"
            );
        }
    }

    // proves: AM-30
    #[test]
    fn the_router_rejects_media_types_that_a_path_never_returns() {
        let admitted = |accept: &'static str, on_collection| {
            let headers = [(ACCEPT, accept.parse().expect("a header"))].into_iter().collect();
            admit_object(&headers, on_collection).map_err(|status| status.message)
        };
        let protobuf = "application/vnd.kubernetes.protobuf";
        for accept in ["", "*/*", "text/html, */*;q=0.1", "application/json;as=Foo", "application/yaml", protobuf] {
            assert_eq!(admitted(accept, false), Ok(()), "{accept}");
        }
        let text = "406: Not Acceptable\n\nAvailable representations: application/json, application/yaml, \
            application/vnd.kubernetes.protobuf";
        let streams = "application/json;stream=watch, application/vnd.kubernetes.protobuf;stream=watch";
        for accept in ["text/html", "application/*", "application"] {
            assert_eq!(admitted(accept, false), Err(text.to_owned()), "{accept}");
            assert_eq!(admitted(accept, true), Err(format!("{text}, {streams}")), "{accept}");
        }
    }

    #[test]
    fn a_watch_is_rejected_if_the_preferred_media_type_cannot_be_streamed() {
        let ask = |accept: &'static str| {
            output(&[(ACCEPT, accept.parse().expect("a header"))].into_iter().collect()).and_then(stream)
        };
        assert_eq!(ask("application/json;stream=watch, application/yaml"), Ok(Output::JSON));
        let rejected = |accept| ask(accept).expect_err("it is refused").message;
        for accept in ["application/yaml", "application/yaml, application/json"] {
            assert_eq!(
                rejected(accept),
                "only the following media types are accepted: application/json;stream=watch, \
                 application/vnd.kubernetes.protobuf;stream=watch"
            );
        }
        let all = "only the following media types are accepted: application/json, application/yaml, \
            application/vnd.kubernetes.protobuf";
        assert_eq!(rejected("application/json;stream=foo"), all);
    }

    #[test]
    fn bodies_are_json_yaml_or_protobuf() {
        let of = |text: &'static str| input(&[(CONTENT_TYPE, text.parse().expect("a header"))].into_iter().collect());
        assert_eq!(of("application/json; charset=utf-8").expect("json"), Input::Text(Format::Json));
        assert_eq!(of("application/yaml").expect("yaml"), Input::Text(Format::Yaml));
        assert_eq!(of("application/vnd.kubernetes.protobuf").expect("protobuf"), Input::Protobuf);
        let status = of("application/cbor").expect_err("CBOR");
        assert_eq!(status.code, 415);
        assert_eq!(
            status.message,
            "the body of the request was in an unknown format - accepted media types include: application/json, \
             application/yaml, application/vnd.kubernetes.protobuf"
        );
    }
}
