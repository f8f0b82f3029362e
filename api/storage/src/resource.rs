//! Definition of a stored resource, and the layout of its keys. Only this crate depends on the key layout.
//!
//! Keys are `/registry/<resource>[.<group>]/[<namespace>/]<name>`. The first segment includes the group, so no two resources
//! share a prefix. Segments never contain a slash, so no key of one resource is in the range of another.

use crate::error::StorageError;
use bytes::Bytes;
use std::borrow::Cow;
use store_types::KeyRange;

pub(crate) const ROOT: &str = "/registry/";
/// Errors contain only this much of a name. One from a request body can have megabytes, and its escapes make it six times as long.
const SHOWN_NAME_BYTES_MAX: usize = 2048;
/// Initial capacity of a key; a longer one causes a reallocation.
const KEY_BYTES_GUESS: usize = 96;

/// Definition of a stored resource.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Resource {
    /// API group; empty for the core group.
    pub group: Cow<'static, str>,
    /// API version in which objects are stored.
    pub version: Cow<'static, str>,
    /// Plural name, lower case.
    pub resource: Cow<'static, str>,
    /// Kind of the stored objects; used in bookmarks.
    pub kind: Cow<'static, str>,
    /// True if the objects are namespaced.
    pub namespaced: bool,
    /// Selectable fields with an index. A list or watch that selects one value of such a field does no work for objects with
    /// other values.
    pub indexed_fields: &'static [&'static str],
    /// True if a watch cache serves lists and watches; otherwise they are served by the store.
    pub cached: bool,
    /// Memory that is counted for a decoded copy of each object, per byte of its JSON. It does not depend on the content, because
    /// updates that keep the length are allowed above the limit. All definitions of a resource must agree on it.
    pub decoded_factor: usize,
}

impl Resource {
    /// A cached resource without indexed fields.
    pub fn new(
        group: impl Into<Cow<'static, str>>,
        version: impl Into<Cow<'static, str>>,
        resource: impl Into<Cow<'static, str>>,
        kind: impl Into<Cow<'static, str>>,
        namespaced: bool,
    ) -> Self {
        Self {
            group: group.into(),
            version: version.into(),
            resource: resource.into(),
            kind: kind.into(),
            namespaced,
            indexed_fields: &[],
            cached: true,
            decoded_factor: 0,
        }
    }

    /// Sets the indexed fields.
    pub fn indexed(mut self, fields: &'static [&'static str]) -> Self {
        self.indexed_fields = fields;
        self
    }

    pub fn with_decoded_factor(mut self, factor: usize) -> Self {
        self.decoded_factor = factor;
        self
    }

    /// Disables the watch cache, for resources with many objects and few watches.
    pub fn uncached(mut self) -> Self {
        self.cached = false;
        self
    }

    /// `v1` or `group/version`.
    pub fn api_version(&self) -> String {
        if self.group.is_empty() { self.version.to_string() } else { format!("{}/{}", self.group, self.version) }
    }

    /// `pods` or `deployments.apps`, for messages and metrics.
    pub fn qualified_name(&self) -> String {
        if self.group.is_empty() { self.resource.to_string() } else { format!("{}.{}", self.resource, self.group) }
    }

    /// Common prefix of all keys of this resource, with a slash at the end.
    pub(crate) fn prefix(&self) -> Bytes {
        format!("{ROOT}{}/", self.qualified_name()).into()
    }

    /// Length of [`Self::prefix`], without building it.
    pub(crate) fn prefix_bytes(&self) -> usize {
        let group_bytes = if self.group.is_empty() { 0 } else { ".".len() + self.group.len() };
        ROOT.len() + self.resource.len() + group_bytes + "/".len()
    }

    /// Key of one object.
    pub(crate) fn key(&self, namespace: Option<&str>, name: &str) -> Result<Bytes, StorageError> {
        check_segment(name).map_err(|problem| match problem {
            Segment::Missing => StorageError::BadRequest("Name parameter required.".into()),
            Segment::Bad(detail) => invalid_parameter("Name", name, detail),
        })?;
        let mut key = self.namespace_prefix(namespace, true)?;
        key.push_str(name);
        Ok(key.into())
    }

    /// Range of all keys of a namespace, or of the whole resource.
    pub(crate) fn range(&self, namespace: Option<&str>) -> Result<KeyRange, StorageError> {
        Ok(KeyRange::prefix(self.namespace_prefix(namespace, false)?.into()))
    }

    fn namespace_prefix(&self, namespace: Option<&str>, required: bool) -> Result<String, StorageError> {
        let mut key = String::with_capacity(KEY_BYTES_GUESS);
        key.push_str(ROOT);
        key.push_str(&self.resource);
        if !self.group.is_empty() {
            key.push('.');
            key.push_str(&self.group);
        }
        key.push('/');
        match (self.namespaced, namespace) {
            (true, Some(namespace)) => {
                check_segment(namespace).map_err(|problem| match problem {
                    Segment::Missing => StorageError::BadRequest("Namespace parameter required.".into()),
                    Segment::Bad(detail) => invalid_parameter("Namespace", namespace, detail),
                })?;
                key.push_str(namespace);
                key.push('/');
            }
            (true, None) if required => {
                return Err(StorageError::BadRequest("Namespace parameter required.".into()));
            }
            _ => {}
        }
        Ok(key)
    }

    /// Offset of the name within a key of this resource. The namespace ends one byte before it.
    pub(crate) fn name_start(&self, key: &[u8], prefix_bytes: usize) -> Option<usize> {
        let rest = key.get(prefix_bytes..)?;
        if !self.namespaced {
            return Some(prefix_bytes);
        }
        memchr::memchr(b'/', rest).map(|slash| prefix_bytes + slash + 1)
    }

    /// The key as kube-apiserver's messages show it.
    pub(crate) fn display_key(&self, namespace: Option<&str>, name: &str) -> String {
        match namespace.filter(|_| self.namespaced) {
            Some(namespace) => format!("{ROOT}{}/{namespace}/{name}", self.resource),
            None => format!("{ROOT}{}/{name}", self.resource),
        }
    }
}

enum Segment {
    Missing,
    Bad(&'static str),
}

/// Checks a name or namespace with kube-apiserver's rules for path segments, so that it cannot refer to another key.
fn check_segment(segment: &str) -> Result<(), Segment> {
    match segment {
        "" => Err(Segment::Missing),
        "." => Err(Segment::Bad("may not be '.'")),
        ".." => Err(Segment::Bad("may not be '..'")),
        _ if segment.contains('/') => Err(Segment::Bad("may not contain '/'")),
        _ if segment.contains('%') => Err(Segment::Bad("may not contain '%'")),
        _ if segment.contains('\0') => Err(Segment::Bad("may not contain NUL")),
        _ => Ok(()),
    }
}

fn invalid_parameter(parameter: &str, name: &str, detail: &str) -> StorageError {
    let name = &name[..name.floor_char_boundary(SHOWN_NAME_BYTES_MAX)];
    StorageError::BadRequest(format!("{parameter} parameter invalid: {name:?}: {detail}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pods() -> Resource {
        Resource::new("", "v1", "pods", "Pod", true)
    }

    #[test]
    fn the_error_for_an_invalid_name_has_only_its_beginning() {
        let error = pods().key(Some("a"), &"\x7f/".repeat(1 << 20)).unwrap_err();
        assert!(error.to_string().len() < 16 * 1024);
    }

    #[test]
    fn keys_of_two_resources_never_share_a_range() {
        let core = Resource::new("", "v1", "events", "Event", true);
        let other = Resource::new("events.k8s.io", "v1", "events", "Event", true);
        let key = other.key(Some("a"), "x").unwrap();
        assert_eq!(key, "/registry/events.events.k8s.io/a/x");
        assert!(!core.range(None).unwrap().contains(&key));
        assert!(core.range(Some("a")).unwrap().contains(&core.key(Some("a"), "x").unwrap()));
        assert!(!core.range(Some("a")).unwrap().contains(&core.key(Some("ab"), "x").unwrap()));
    }

    #[test]
    fn invalid_path_segments_are_rejected() {
        for bad in ["", ".", "..", "a/b", "a%2fb", "a\0"] {
            assert!(pods().key(Some("default"), bad).is_err(), "{bad:?}");
            assert!(pods().key(Some(bad), "x").is_err(), "{bad:?}");
        }
        assert!(pods().key(None, "x").is_err());
    }

    #[test]
    fn the_name_starts_after_the_namespace() {
        let key = pods().key(Some("default"), "web").unwrap();
        let start = pods().name_start(&key, pods().prefix().len()).unwrap();
        assert_eq!(&key[start..], b"web");
    }

    #[test]
    fn the_length_of_the_prefix_is_known_with_and_without_a_group() {
        for resource in [pods(), Resource::new("batch", "v1", "jobs", "Job", true)] {
            assert_eq!(resource.prefix_bytes(), resource.prefix().len());
        }
    }
}
