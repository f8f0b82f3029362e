//! Keys and values of objects without a store, for programs that convert backups.

use crate::envelope::{self, EnvelopeError, Layout};
use crate::error::StorageError;
use crate::options::NewObject;
use crate::resource::{ROOT, Resource};
use bytes::Bytes;
use store_types::version;

/// The parts of the key of an object.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Location<'a> {
    pub group: &'a str,
    pub resource: &'a str,
    /// `NAME` or `NAMESPACE/NAME`.
    pub path: &'a str,
}

/// Splits a key. Returns `None` if it is not that of an object.
pub fn locate(key: &[u8]) -> Option<Location<'_>> {
    let (qualified, path) = std::str::from_utf8(key).ok()?.strip_prefix(ROOT)?.split_once('/')?;
    let (resource, group) = qualified.split_once('.').unwrap_or((qualified, ""));
    Some(Location { group, resource, path })
}

/// The key and the unencrypted value of an object, in the layout that all releases read.
///
/// # Errors
/// Name or namespace are invalid, or the object cannot be stored.
pub fn encode(
    resource: &Resource,
    namespace: Option<&str>,
    name: &str,
    object: &NewObject<'_>,
) -> Result<(Bytes, Bytes), StorageError> {
    Ok((resource.key(namespace, name)?, envelope::encode(object.value, &object.fields, version::OLDEST)?))
}

/// The JSON in an unencrypted value. It has no resourceVersion.
///
/// # Errors
/// The value is not an envelope.
pub fn json(value: &[u8]) -> Result<&[u8], EnvelopeError> {
    Ok(&value[Layout::parse(value)?.json_start()..])
}
