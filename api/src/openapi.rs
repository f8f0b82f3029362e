//! `/openapi/v3`: an index with a hash for each group and version, and one document for each, which clients may cache
//! under its hash forever. `/openapi/v2`: one document for all groups, which kubectl before 1.30 requests as protobuf and
//! uses for patches, `explain` and validation.
//!
//! Documents are generated at the first request and kept compressed: few clients request them, and most only once.

mod custom;
mod descriptions;
mod operations;
mod paths;

use crate::aggregation::Extensions;
use crate::filters::compress;
use crate::http::{Body, Query, respond};
use crate::registry::Info;
use crate::registry::kind::Kinds;
use ::http::header::{ACCEPT, CACHE_CONTROL, CONTENT_ENCODING, EXPIRES, HeaderMap, HeaderValue, LOCATION, VARY};
use ::http::{Response, StatusCode};
use api_machinery::schema::{Schema, openapi_v2};
use bytes::Bytes;
use custom::Dialect;
use flate2::Compression;
use flate2::read::GzDecoder;
use flate2::write::GzEncoder;
use serde_json::json;
use sha2::{Digest, Sha256};
use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, SystemTime};

/// Time for which a document may be cached under its hash (kube-apiserver's value: a year).
const IMMUTABLE_SECONDS: u64 = 365 * 24 * 3600;

/// All documents.
#[derive(Debug)]
pub struct OpenApi {
    schema: Arc<Schema>,
    /// By path.
    groups: Vec<Arc<Group>>,
    index: OnceLock<Bytes>,
    v2_json: OnceLock<Document>,
    v2_protobuf: OnceLock<Document>,
}

/// One group and version.
#[derive(Debug)]
struct Group {
    /// `api/v1`, `apis/apps/v1`.
    path: String,
    /// Empty if the document comes from an extension API server.
    kinds: Vec<Arc<Info>>,
    document: OnceLock<Document>,
}

/// A generated document.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Document {
    gzip: Bytes,
    etag: HeaderValue,
    hash: String,
}

impl OpenApi {
    /// Documents for these kinds, generated on demand.
    pub(crate) fn new(kinds: &Kinds, extensions: &Extensions) -> Self {
        let local = kinds.published().map(|kind| Arc::clone(&kind.info));
        let mut all = Self::of(
            Schema::built_in(),
            local.filter(|info| !info.is_metrics() && !extensions.hide(&info.group, &info.version)),
        );
        all.groups.extend(extensions.iter().filter_map(|extension| {
            let document = extension.findings.openapi.clone()?.into();
            Some(Arc::new(Group { path: extension.path(), kinds: Vec::new(), document }))
        }));
        all.groups.sort_by(|a, b| a.path.cmp(&b.path));
        all
    }

    fn of(schema: &Arc<Schema>, kinds: impl Iterator<Item = Arc<Info>>) -> Self {
        let mut groups: BTreeMap<String, Vec<Arc<Info>>> = BTreeMap::new();
        for info in kinds {
            let path = match info.group.as_str() {
                "" => format!("api/{}", info.version),
                group => format!("apis/{group}/{}", info.version),
            };
            groups.entry(path).or_default().push(info);
        }
        let groups = groups
            .into_iter()
            .map(|(path, kinds)| Arc::new(Group { path, kinds, document: OnceLock::new() }))
            .collect();
        Self {
            schema: Arc::clone(schema),
            groups,
            index: OnceLock::new(),
            v2_json: OnceLock::new(),
            v2_protobuf: OnceLock::new(),
        }
    }

    /// Takes over the documents of the group versions whose kinds have not changed.
    pub(crate) fn reusing(mut self, previous: &Self) -> Self {
        for group in self.groups.iter_mut().filter(|group| !group.kinds.is_empty()) {
            if let Ok(at) = previous.groups.binary_search_by(|old| old.path.cmp(&group.path))
                && previous.groups[at].kinds.iter().map(Arc::as_ptr).eq(group.kinds.iter().map(Arc::as_ptr))
            {
                *group = Arc::clone(&previous.groups[at]);
            }
        }
        self
    }

    /// Responds to a path below `/openapi/`.
    pub fn reply(&self, path: &str, query: &Query, headers: &HeaderMap) -> Option<Response<Body>> {
        if path == "/openapi/v3" {
            // kube-apiserver sends the index as plain text.
            return Some(respond::with_type(StatusCode::OK, respond::TEXT, self.index()));
        }
        if path == "/openapi/v2" {
            let mut response = self.v2(headers);
            response.headers_mut().insert(CACHE_CONTROL, respond::NO_CACHE);
            return Some(response);
        }
        let path = path.strip_prefix("/openapi/v3/")?;
        let group = self.groups.iter().find(|group| group.path == path)?;
        if !takes_json(headers) {
            return Some(not_acceptable());
        }
        let document = group.document(&self.schema);
        let asked = query.get("hash");
        if asked.is_some_and(|asked| asked != document.hash) {
            let mut response = respond::text(StatusCode::MOVED_PERMANENTLY, "");
            let to = HeaderValue::from_str(&group.url(&self.schema)).expect("paths and hexadecimal digits");
            response.headers_mut().insert(LOCATION, to);
            return Some(response);
        }
        let mut response = document.reply(headers, respond::JSON);
        let headers = response.headers_mut();
        if asked.is_some() {
            let until = jiff::Timestamp::try_from(SystemTime::now() + Duration::from_secs(IMMUTABLE_SECONDS));
            let until = until.map(|until| until.strftime("%a, %d %b %Y %H:%M:%S GMT").to_string());
            if let Ok(until) = until.map_err(drop).and_then(|until| HeaderValue::from_str(&until).map_err(drop)) {
                headers.insert(EXPIRES, until);
            }
            headers.insert(CACHE_CONTROL, HeaderValue::from_static("public, immutable"));
        } else {
            headers.insert(CACHE_CONTROL, respond::NO_CACHE);
        }
        Some(response)
    }

    fn v2(&self, headers: &HeaderMap) -> Response<Body> {
        let (remote, local): (Vec<_>, Vec<_>) = self.groups.iter().partition(|group| group.kinds.is_empty());
        let local = local.iter().map(|group| paths::document(&self.schema, &group.path, &group.kinds, Dialect::V2));
        let remote = remote.iter().filter_map(|group| serde_json::from_slice(&group.document.get()?.content()).ok());
        let remote = remote.filter(openapi_v2::has_valid_schemas);
        // The first schema of a name is kept, so an extension cannot replace ObjectMeta.
        let all = local.chain(remote);
        if accepts(headers, |media_type| openapi_v2::PROTOBUF_MEDIA_TYPES.contains(&media_type)) {
            let document =
                self.v2_protobuf.get_or_init(|| Document::new(&openapi_v2::to_protobuf("Kubernetes", "1.37", all)));
            return document.reply(headers, HeaderValue::from_static(openapi_v2::PROTOBUF_MEDIA_TYPES[1]));
        }
        if takes_json(headers) {
            let document = self.v2_json.get_or_init(|| Document::new(&openapi_v2::to_json("Kubernetes", "1.37", all)));
            return document.reply(headers, respond::JSON);
        }
        not_acceptable()
    }

    fn index(&self) -> Bytes {
        let make = || {
            let paths: serde_json::Map<String, serde_json::Value> = self
                .groups
                .iter()
                .map(|group| (group.path.clone(), json!({ "serverRelativeURL": group.url(&self.schema) })))
                .collect();
            Bytes::from(json!({ "paths": paths }).to_string())
        };
        self.index.get_or_init(make).clone()
    }
}

impl Group {
    fn url(&self, schema: &Schema) -> String {
        format!("/openapi/v3/{}?hash={}", self.path, self.document(schema).hash)
    }

    fn document(&self, schema: &Schema) -> &Document {
        let make =
            || Document::new(paths::document(schema, &self.path, &self.kinds, Dialect::V3).to_string().as_bytes());
        self.document.get_or_init(make)
    }
}

impl Document {
    pub(crate) fn new(content: &[u8]) -> Self {
        let hash: String = Sha256::digest(content).iter().map(|byte| format!("{byte:02X}")).collect();
        let mut encoder = GzEncoder::new(Vec::new(), Compression::default());
        let gzip = encoder.write_all(content).and_then(|()| encoder.finish());
        let gzip = Bytes::from(gzip.expect("a vector takes everything"));
        let etag = HeaderValue::from_str(&format!("\"{hash}\"")).expect("hexadecimal digits");
        Self { gzip, etag, hash }
    }

    fn content(&self) -> Bytes {
        let mut content = Vec::new();
        GzDecoder::new(&self.gzip[..]).read_to_end(&mut content).expect("what was compressed here");
        Bytes::from(content)
    }

    fn reply(&self, headers: &HeaderMap, media_type: HeaderValue) -> Response<Body> {
        let mut response = if compress::wanted(headers) {
            let mut response = respond::tagged(headers, &self.etag, media_type, self.gzip.clone());
            response.headers_mut().insert(CONTENT_ENCODING, HeaderValue::from_static("gzip"));
            response
        } else {
            respond::tagged(headers, &self.etag, media_type, self.content())
        };
        response.headers_mut().insert(VARY, HeaderValue::from_static("Accept, Accept-Encoding"));
        response
    }
}

/// 406 without a body, as kube-apiserver sends it for documents.
fn not_acceptable() -> Response<Body> {
    let mut response = Response::new(Body::empty());
    *response.status_mut() = StatusCode::NOT_ACCEPTABLE;
    response
}

/// True if the client accepts JSON or sends no Accept header.
fn takes_json(headers: &HeaderMap) -> bool {
    !headers.contains_key(ACCEPT)
        || accepts(headers, |media_type| matches!(media_type, "application/json" | "application/*" | "*/*" | ""))
}

fn accepts(headers: &HeaderMap, known: impl Fn(&str) -> bool) -> bool {
    let accepted = headers.get_all(ACCEPT).iter().filter_map(|value| value.to_str().ok());
    accepted.flat_map(|value| value.split(',')).any(|clause| known(clause.split(';').next().unwrap_or_default().trim()))
}

#[cfg(test)]
mod tests;
