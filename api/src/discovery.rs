//! Discovery documents: versions, groups, resources and their verbs, in the old format ([`legacy`]) and in the
//! aggregated one ([`aggregated`]).
//!
//! All documents are generated from the kinds of a snapshot, and are replaced with it. An ETag
//! identifies the content of each one.

mod aggregated;
mod legacy;

use crate::aggregation::{Extension, Extensions};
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
use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap};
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
#[derive(Clone, Debug, Default)]
pub struct Group<'a> {
    /// Name; empty for the core group.
    pub name: &'a str,
    /// Versions and their kinds.
    pub versions: Vec<(&'a str, Vec<&'a Info>)>,
    /// The versions that other servers serve. They have no kinds in `versions`.
    extensions: Vec<&'a Extension>,
}

impl Group<'_> {
    fn extension(&self, version: &str) -> Option<&Extension> {
        self.extensions.iter().copied().find(|extension| extension.version == version)
    }

    fn priorities(&self, version: &str) -> (i64, i64) {
        self.extension(version)
            .map_or_else(|| priorities(self.name, version), |one| (one.group_priority, one.version_priority))
    }
}

impl Discovery {
    /// Generates the documents for these kinds. `health` lists the paths of health checks, `advertise` is the address
    /// of this server for external clients.
    pub(crate) fn new(
        kinds: &Kinds,
        extensions: &Extensions,
        health: &[String],
        advertise: Option<SocketAddr>,
    ) -> Self {
        Self::of(kinds.published().map(|kind| &*kind.info), extensions, health, advertise)
    }

    fn of<'a>(
        kinds: impl Iterator<Item = &'a Info>,
        extensions: &'a Extensions,
        health: &[String],
        advertise: Option<SocketAddr>,
    ) -> Self {
        let groups = groups(kinds, extensions);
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
                (path, Document::new(document.into(), aggregated_type.clone()))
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
    pub fn reply(&self, path: &str, headers: &HeaderMap) -> Result<Option<Response<Body>>, Status> {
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

/// The groups and their versions in the order of preference, their kinds sorted by resource.
fn groups<'a>(kinds: impl Iterator<Item = &'a Info>, extensions: &'a Extensions) -> Vec<Group<'a>> {
    let mut kinds: Vec<&Info> = kinds.filter(|info| !extensions.hide(&info.group, &info.version)).collect();
    kinds.sort_by_key(|&info| (&info.group, &info.version, &info.resource));
    let mut by_name: BTreeMap<&str, Group> = BTreeMap::new();
    for kinds in kinds.chunk_by(|a, b| a.group == b.group && a.version == b.version) {
        by_name.entry(&kinds[0].group).or_default().versions.push((&kinds[0].version, kinds.to_vec()));
    }
    for extension in extensions.iter() {
        let group = by_name.entry(&extension.group).or_default();
        group.versions.push((&extension.version, Vec::new()));
        group.extensions.push(extension);
    }
    let mut groups: Vec<Group> = by_name.into_iter().map(|(name, group)| Group { name, ..group }).collect();
    for group in &mut groups {
        let mut versions = std::mem::take(&mut group.versions);
        versions.sort_by_cached_key(|&(version, _)| (Reverse(group.priorities(version).1), preference(version)));
        group.versions = versions;
    }
    groups.sort_by_cached_key(|group| {
        Reverse(group.versions.iter().map(|(version, _)| group.priorities(version).0).max())
    });
    groups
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
    (Reverse(numbers()), version)
}

/// The priorities of a local group and of its version, as in kube-apiserver's APIServices. Clients prefer higher ones.
pub(crate) fn priorities(group: &str, version: &str) -> (i64, i64) {
    let of_group = match group {
        "" => 18_000,
        "apiregistration.k8s.io" => 18_000,
        "apps" => 17_800,
        "events.k8s.io" => 17_750,
        "authentication.k8s.io" => 17_700,
        "authorization.k8s.io" => 17_600,
        "autoscaling" => 17_500,
        "batch" => 17_400,
        "certificates.k8s.io" => 17_300,
        "networking.k8s.io" => 17_200,
        "policy" => 17_100,
        "rbac.authorization.k8s.io" => 17_000,
        "storage.k8s.io" => 16_800,
        "admissionregistration.k8s.io" => 16_700,
        "apiextensions.k8s.io" => 16_700,
        "scheduling.k8s.io" => 16_600,
        "coordination.k8s.io" => 16_500,
        "node.k8s.io" => 16_300,
        "discovery.k8s.io" => 16_200,
        "resource.k8s.io" => 16_200,
        "flowcontrol.apiserver.k8s.io" => 16_100,
        "storagemigration.k8s.io" => 15_800,
        "metrics.k8s.io" => 100,
        // Custom resources.
        _ => return (1000, 100),
    };
    let of_version = match (group, version) {
        ("", _) => 1,
        ("resource.k8s.io" | "flowcontrol.apiserver.k8s.io", "v1") => 21,
        (_, "v1") => 15,
        (_, "v2") => 30,
        _ => 9,
    };
    (of_group, of_version)
}

/// The `storageVersionHash` of kube-apiserver: a digest of group, version and kind as stored.
fn storage_version_hash(info: &Info) -> String {
    let (group, version) = &info.stored_as;
    let text = format!("{group}/{version}/{}", info.kind);
    base64::engine::general_purpose::STANDARD.encode(&Sha256::digest(text.as_bytes())[..8])
}

#[cfg(test)]
mod tests;
