//! Scope of a list or watch: its key range, and the most specific topic (log and index) that covers it.

use crate::cache::topics::TopicKey;
use crate::error::StorageError;
use crate::predicate::Predicate;
use crate::resource::Resource;
use store_types::KeyRange;

/// Shorter keys and topics are part of the fixed memory of a watch, which the limit of requests bounds.
const COUNTED_BYTES_MIN: usize = 512;

#[derive(Clone, Debug)]
pub(crate) struct Scope {
    /// Range that contains all keys of the scope.
    pub(crate) range: KeyRange,
    /// The most specific topic that has all changes of the scope.
    pub(crate) topic: TopicKey,
    /// Conditions that range and topic do not imply.
    pub(crate) predicate: Predicate,
}

impl Scope {
    pub(crate) fn new(
        resource: &Resource,
        namespace: Option<&str>,
        predicate: &Predicate,
    ) -> Result<Self, StorageError> {
        let namespace = namespace.filter(|_| resource.namespaced);
        let range = resource.range(namespace)?;
        let predicate = predicate.clone();
        if namespace.is_some() || !resource.namespaced {
            // If the name is not a valid key, the predicate matches nothing, so the whole range is correct.
            let key = predicate.exact_field("metadata.name").and_then(|name| resource.key(namespace, name).ok());
            if let Some(key) = key {
                return Ok(Self { range: KeyRange::One(key.clone()), topic: TopicKey::Name(key), predicate });
            }
        }
        for (index, field) in resource.indexed_fields.iter().enumerate() {
            if let Some(value) = predicate.exact_field(field) {
                let topic = TopicKey::Field(index, value.into());
                let predicate = match namespace {
                    Some(namespace) => predicate.in_namespace(namespace),
                    None => predicate,
                };
                return Ok(Self { range, topic, predicate });
            }
        }
        let topic = namespace.map_or(TopicKey::All, |namespace| TopicKey::Namespace(namespace.into()));
        Ok(Self { range, topic, predicate })
    }

    /// Approximate memory that a watch needs for a long range or topic.
    pub(crate) fn key_bytes(&self) -> usize {
        let topic_bytes = match &self.topic {
            TopicKey::Namespace(text) | TopicKey::Field(_, text) => text.len(),
            TopicKey::All | TopicKey::Name(_) => 0,
        };
        let bytes = self.range.start().len() + topic_bytes;
        // The cache has two more copies of the topic. The end of the range and the predicate repeat the namespace.
        if bytes < COUNTED_BYTES_MIN { 0 } else { 3 * bytes }
    }

    /// The name under which the scope waits in shared queues: its namespace, or else the key prefix of the resource.
    pub(crate) fn owner(&self, resource: &Resource) -> String {
        let (prefix, rest) = self.range.start()[..].split_at(resource.prefix_bytes());
        let owner = memchr::memchr(b'/', rest).map_or(prefix, |end| &rest[..end]);
        String::from_utf8_lossy(owner).into_owned()
    }
}
