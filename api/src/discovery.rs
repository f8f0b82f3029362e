//! Discovery documents: versions, groups, resources and their verbs, in the old format ([`legacy`]) and in the
//! aggregated one ([`aggregated`]).
//!
//! All documents are generated from the kinds of a snapshot, and are replaced with it. An ETag
//! identifies the content of each one.

mod aggregated;
mod legacy;

use crate::handlers::negotiate::{self, Encoding};
use crate::http::{Body, respond};
use crate::registry::Info;
use crate::registry::kind::Kinds;
use ::http::header::{ACCEPT, HeaderMap, HeaderValue, VARY};
use ::http::{Response, StatusCode};
use api_machinery::codec;
use api_machinery::schema::{Schema, protobuf};
use api_machinery::status::Status;
use base64::Engine;
use bytes::Bytes;
use sha2::{Digest, Sha256};
use std::collections::HashMap;
use std::net::SocketAddr;

/// A document and its ETag.
#[derive(Debug)]
struct Document {
    bytes: Bytes,
    etag: HeaderValue,
    media_type: HeaderValue,
}

/// All documents.
#[derive(Debug)]
pub struct Discovery {
    legacy: HashMap<String, Document>,
    aggregated: HashMap<&'static str, Document>,
}

/// Paths in the index at `/` besides those of resources and health checks.
const PATHS: &[&str] = &[
    "/.well-known/openid-configuration",
    "/metrics",
    "/metrics/slis",
    "/openapi/v2",
    "/openapi/v3",
    "/openid/v1/jwks",
    "/version",
];

/// A group and its versions, in the order of preference.
#[derive(Clone, Debug)]
pub struct Group<'a> {
    /// Name; empty for the core group.
    pub name: &'a str,
    /// Versions and their kinds.
    pub versions: Vec<(&'a str, Vec<&'a Info>)>,
}

impl Discovery {
    /// Generates the documents for these kinds. `health` lists the paths of health checks, `advertise` is the address
    /// of this server for external clients.
    pub fn new(kinds: &Kinds, health: &[String], advertise: Option<SocketAddr>) -> Self {
        Self::of(kinds.iter().map(|kind| &*kind.info), health, advertise)
    }

    fn of<'a>(kinds: impl Iterator<Item = &'a Info>, health: &[String], advertise: Option<SocketAddr>) -> Self {
        let groups = groups(kinds);
        let json = HeaderValue::from_static("application/json");
        let mut legacy: HashMap<String, Document> = legacy::documents(&groups, advertise)
            .into_iter()
            .map(|(path, bytes)| (path, Document::new(bytes, json.clone())))
            .collect();
        let known = legacy.keys().chain(health).map(String::as_str);
        let mut paths: Vec<&str> = known.chain(PATHS.iter().copied()).collect();
        paths.sort_unstable();
        let root = serde_json::json!({ "paths": paths });
        // The index is the only document that kube-apiserver indents.
        legacy.insert(String::new(), Document::new(format!("{root:#}").into(), json));
        let aggregated_type = HeaderValue::from_static(aggregated::MEDIA_TYPE);
        let aggregated = ["/api", "/apis"]
            .into_iter()
            .map(|path| {
                let document = aggregated::document(&groups, path == "/api");
                (path, Document::new(document.to_string().into(), aggregated_type.clone()))
            })
            .collect();
        Self { legacy, aggregated }
    }

    /// True if there is a document at this path.
    pub fn serves(&self, path: &str) -> bool {
        self.legacy.contains_key(path)
    }

    /// True if kube-apiserver serves the path through its API router, which accepts only GET and checks the Accept
    /// header.
    pub fn routes(&self, path: &str) -> bool {
        let segments = path.split('/').skip(1).count();
        let below = if path.starts_with("/apis") { 3 } else { 1 };
        segments >= below && !path.is_empty() && self.serves(path)
    }

    /// Returns the document at a path, if there is one.
    ///
    /// # Errors
    /// 406 if the client accepts no media type of objects.
    pub fn answer(&self, path: &str, headers: &HeaderMap) -> Result<Option<Response<Body>>, Status> {
        if let Some(Document { bytes, etag, media_type }) =
            self.aggregated.get(path).filter(|_| wants_aggregated(headers))
        {
            let mut response = respond::tagged(headers, etag, media_type.clone(), bytes.clone());
            response.headers_mut().insert(VARY, HeaderValue::from_static("Accept"));
            return Ok(Some(response));
        }
        let Some(Document { bytes, media_type, .. }) = self.legacy.get(path) else { return Ok(None) };
        let encoding = if path.is_empty() { Encoding::Json } else { negotiate::document(headers, self.routes(path))? };
        // kube-apiserver sends ETags only with aggregated documents.
        let response = match encoding {
            Encoding::Json => respond::with_type(StatusCode::OK, media_type.clone(), bytes.clone()),
            Encoding::Yaml => {
                let yaml = codec::json_to_yaml(bytes).map_err(Status::internal_error)?;
                respond::with_type(StatusCode::OK, HeaderValue::from_static(Encoding::Yaml.content_type()), yaml)
            }
            Encoding::Protobuf => {
                let message = protobuf::encode(Schema::built_in(), bytes).map_err(Status::internal_error)?;
                let media_type = HeaderValue::from_static(Encoding::Protobuf.content_type());
                respond::with_type(StatusCode::OK, media_type, message.into())
            }
        };
        Ok(Some(response))
    }
}

impl Document {
    fn new(bytes: Bytes, media_type: HeaderValue) -> Self {
        let digest: String = Sha256::digest(&bytes).iter().map(|byte| format!("{byte:02X}")).collect();
        let etag = HeaderValue::from_str(&format!("\"{digest}\"")).expect("hexadecimal digits");
        Self { bytes, etag, media_type }
    }
}

/// True if the first acceptable media type is the aggregated document in a supported version.
fn wants_aggregated(headers: &HeaderMap) -> bool {
    let clauses = headers.get_all(ACCEPT).iter().filter_map(|value| value.to_str().ok()).flat_map(|v| v.split(','));
    for clause in clauses {
        let mut parts = clause.split(';').map(str::trim);
        let media_type = parts.next().unwrap_or_default();
        if !matches!(media_type, "application/json" | "application/*" | "*/*") {
            continue;
        }
        let (mut group, mut version, mut kind) = (None, None, None);
        for part in parts {
            match part.split_once('=') {
                Some(("g", value)) => group = Some(value),
                Some(("v", value)) => version = Some(value),
                Some(("as", value)) => kind = Some(value),
                _ => {}
            }
        }
        match (kind, group, version) {
            (None, ..) => return false,
            (Some("APIGroupDiscoveryList"), Some("apidiscovery.k8s.io"), Some("v2")) => return true,
            _ => {}
        }
    }
    false
}

/// The groups of these kinds, sorted by name, their kinds sorted by resource.
fn groups<'a>(kinds: impl Iterator<Item = &'a Info>) -> Vec<Group<'a>> {
    let mut kinds: Vec<&Info> = kinds.collect();
    kinds.sort_by_cached_key(|&info| (priority(&info.group), &info.group, preference(&info.version), &info.resource));
    let group = |kinds: &[&'a Info]| {
        let versions = kinds.chunk_by(|a, b| a.version == b.version);
        Group { name: &kinds[0].group, versions: versions.map(|kinds| (&*kinds[0].version, kinds.to_vec())).collect() }
    };
    kinds.chunk_by(|a, b| a.group == b.group).map(group).collect()
}

/// A key that sorts versions by preference: `v2`, `v1`, `v2beta1`, `v1beta2`, `v1beta1`, `v1alpha1`, then all other names.
pub(crate) fn preference(version: &str) -> impl Ord + use<'_> {
    let numbers = || -> Option<(u8, u64, u64)> {
        let rest = version.strip_prefix('v')?;
        let split = |(maturity, word)| Some((maturity, rest.split_once(word)?));
        let (maturity, (major, minor)) =
            [(0, "alpha"), (1, "beta")].into_iter().find_map(split).unwrap_or((2, (rest, "0")));
        Some((maturity, major.parse().ok()?, minor.parse().ok()?))
    };
    (std::cmp::Reverse(numbers()), version)
}

/// Position of a group in kube-apiserver's order, which clients use as the order of preference.
fn priority(group: &str) -> usize {
    const ORDER: &[&str] = &[
        "",
        "apiregistration.k8s.io",
        "apps",
        "events.k8s.io",
        "authentication.k8s.io",
        "authorization.k8s.io",
        "autoscaling",
        "batch",
        "certificates.k8s.io",
        "networking.k8s.io",
        "policy",
        "rbac.authorization.k8s.io",
        "storage.k8s.io",
        "admissionregistration.k8s.io",
        "apiextensions.k8s.io",
        "scheduling.k8s.io",
        "coordination.k8s.io",
        "node.k8s.io",
        "discovery.k8s.io",
        "resource.k8s.io",
        "flowcontrol.apiserver.k8s.io",
        "storagemigration.k8s.io",
    ];
    ORDER.iter().position(|known| *known == group).unwrap_or(ORDER.len())
}

/// The `storageVersionHash` of kube-apiserver: a digest of group, version and kind as stored.
fn storage_version_hash(info: &Info) -> String {
    let (group, version) = &info.stored_as;
    let text = format!("{group}/{version}/{}", info.kind);
    base64::engine::general_purpose::STANDARD.encode(&Sha256::digest(text.as_bytes())[..8])
}

#[cfg(test)]
mod tests;
