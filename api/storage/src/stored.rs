//! One version of a stored object, kept as bytes and shared as `Arc<Stored>`. Reads never parse it.

use crate::encryption::KeyId;
use crate::envelope::{self, EnvelopeError, Layout};
use crate::error::StorageError;
use crate::options::Fields;
use crate::resource::Resource;
use api_machinery::codec::{self, SPLICED_BYTES_MAX};
use api_machinery::partial::{self, MetaVersion};
use bytes::{Bytes, BytesMut};
use parking_lot::Mutex;
use serde_json::Value;
use std::hint::black_box;
use std::iter::successors;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};

/// An object with more labels gets an index of them on the first lookup: selectors look up labels for every watch.
const LABELS_SCANNED_MAX: usize = 16;
/// Converted forms that are kept with an object. A further one replaces the oldest.
const VIEWS_MAX: usize = 3;

static NEXT_SERIAL: AtomicU64 = AtomicU64::new(0);

/// Identifies a derived encoding of an object, such as a Table row. Define one constant per encoding: all encodings in use
/// are kept with the object.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EncodingKey(pub &'static str);

/// One version of a stored object. The JSON has no resourceVersion; [`Stored::write_json`] inserts it.
pub struct Stored {
    serial: u64,
    resource_version: i64,
    key: Bytes,
    name_start: u32,
    namespaced: bool,
    layout: Layout,
    envelope: Bytes,
    encrypted_with: KeyId,
    encodings: Encodings,
    /// Converted forms of the object, by the keys of [`Self::add_view`]; the oldest first.
    views: Mutex<Vec<(u64, Arc<Stored>)>>,
    label_index: OnceLock<Box<[u32]>>,
    metadata_bytes: OnceLock<u32>,
    /// True while the watch cache has this version, or the object that has it as a view.
    is_cached: AtomicBool,
}

impl Stored {
    /// Creates an object from its key and its decrypted value, with the key that encrypts it in the store. Checks the header
    /// but does not parse the JSON.
    pub(crate) fn new(
        resource: &Resource,
        prefix_bytes: usize,
        key: Bytes,
        (envelope, encrypted_with): (Bytes, KeyId),
        resource_version: i64,
    ) -> Result<Arc<Self>, StorageError> {
        let corrupt = |source| StorageError::Corrupt { key: String::from_utf8_lossy(&key).into_owned(), source };
        let layout = Layout::parse(&envelope).map_err(corrupt)?;
        let name_start = match std::str::from_utf8(&key) {
            Ok(_) => resource.name_start(&key, prefix_bytes).ok_or(EnvelopeError::Damaged(0)).map_err(corrupt)?,
            Err(error) => return Err(corrupt(EnvelopeError::Damaged(error.valid_up_to()))),
        };
        Ok(Arc::new(Self {
            serial: NEXT_SERIAL.fetch_add(1, Relaxed),
            resource_version,
            name_start: name_start as u32,
            namespaced: resource.namespaced,
            key,
            layout,
            envelope,
            encrypted_with,
            encodings: Encodings::default(),
            views: Mutex::default(),
            label_index: OnceLock::new(),
            metadata_bytes: OnceLock::new(),
            is_cached: AtomicBool::new(false),
        }))
    }

    /// The same state with another revision, for the last state of a deleted object.
    pub fn at_revision(&self, resource_version: i64) -> Arc<Self> {
        Arc::new(Self {
            serial: NEXT_SERIAL.fetch_add(1, Relaxed),
            resource_version,
            key: self.key.clone(),
            name_start: self.name_start,
            namespaced: self.namespaced,
            layout: self.layout,
            envelope: self.envelope.clone(),
            encrypted_with: self.encrypted_with,
            encodings: Encodings::default(),
            views: Mutex::default(),
            label_index: OnceLock::new(),
            metadata_bytes: OnceLock::new(),
            is_cached: AtomicBool::new(false),
        })
    }

    /// A number that no other `Stored` in this process has. Unlike the revision, it differs between the objects of one transaction
    /// and between the views of an object.
    pub fn serial(&self) -> u64 {
        self.serial
    }

    /// Revision of the write that created this version.
    pub fn resource_version(&self) -> i64 {
        self.resource_version
    }

    pub fn name(&self) -> &str {
        self.key_text(self.name_start as usize, self.key.len())
    }

    /// The namespace; `None` for cluster-scoped resources.
    pub fn namespace(&self) -> Option<&str> {
        let end = self.name_start as usize - 1;
        let start = memchr::memrchr(b'/', &self.key[..end])? + 1;
        self.namespaced.then(|| self.key_text(start, end))
    }

    pub fn uid(&self) -> &str {
        self.layout.uid(&self.envelope)
    }

    /// `metadata.creationTimestamp`, as written in the object.
    pub fn creation_timestamp(&self) -> &str {
        self.layout.created(&self.envelope)
    }

    /// True if `metadata.deletionTimestamp` is set.
    pub fn is_deleting(&self) -> bool {
        self.layout.flags & envelope::FLAG_DELETING != 0
    }

    /// True if `metadata.finalizers` is not empty.
    pub fn has_finalizers(&self) -> bool {
        self.layout.flags & envelope::FLAG_FINALIZERS != 0
    }

    pub fn label(&self, key: &str) -> Option<&str> {
        let labels = self.layout.labels(&self.envelope);
        if labels.len() <= LABELS_SCANNED_MAX {
            return labels.find(key);
        }
        let index = self.label_index.get_or_init(|| labels.clone().index());
        labels.find_indexed(index, key)
    }

    /// Number of labels that the next call of [`Self::label`] puts into an index.
    pub(crate) fn unindexed_labels(&self) -> usize {
        let count = self.layout.labels(&self.envelope).len();
        if count > LABELS_SCANNED_MAX && self.label_index.get().is_none() { count } else { 0 }
    }

    pub fn labels(&self) -> impl Iterator<Item = (&str, &str)> {
        self.layout.labels(&self.envelope)
    }

    /// Value of a selectable field, including `metadata.name` and `metadata.namespace`.
    pub fn field(&self, name: &str) -> Option<&str> {
        match name {
            "metadata.name" => Some(self.name()),
            "metadata.namespace" => Some(self.namespace().unwrap_or_default()),
            _ => self.layout.fields(&self.envelope).find(name),
        }
    }

    /// As [`Self::field`], without checking the UTF-8 of a stored value again. It can have 64 KB, and every watch matches it.
    pub(crate) fn field_bytes(&self, name: &str) -> Option<&[u8]> {
        match name {
            "metadata.name" | "metadata.namespace" => self.field(name).map(str::as_bytes),
            _ => self.layout.fields(&self.envelope).find_bytes(name),
        }
    }

    /// The JSON as stored, without the resourceVersion.
    pub fn stored_json(&self) -> Bytes {
        self.envelope.slice(self.layout.json_start()..)
    }

    /// Maximum number of bytes that [`Self::write_json`] appends.
    pub fn json_bytes_max(&self) -> usize {
        self.envelope.len() - self.layout.json_start() + SPLICED_BYTES_MAX
    }

    /// Appends the JSON with the resourceVersion, without parsing it.
    pub fn write_json(&self, out: &mut BytesMut) {
        out.reserve(self.json_bytes_max());
        let start = self.layout.json_start();
        codec::splice_into(&self.envelope[start..], self.layout.splice() - start, self.resource_version, out);
    }

    /// Appends the JSON as an item of a list, without `kind` and `apiVersion`, which the list has once for all items. Does
    /// not parse it.
    pub fn write_json_item(&self, out: &mut BytesMut) {
        out.reserve(self.json_bytes_max());
        let start = self.layout.json_start();
        codec::splice_item_into(&self.envelope[start..], self.layout.splice() - start, self.resource_version, out);
    }

    /// The JSON with the resourceVersion, in a new buffer. It is not cached: most objects are read rarely, and copying costs
    /// less than keeping every object twice.
    pub fn to_json(&self) -> Bytes {
        let mut out = BytesMut::new();
        self.write_json(&mut out);
        out.freeze()
    }

    /// Length of the metadata in the stored JSON. Only the first call searches its end.
    pub fn metadata_bytes(&self) -> usize {
        let search = || partial::fields_bytes(&self.envelope[self.layout.splice()..]) as u32;
        *self.metadata_bytes.get_or_init(search) as usize
    }

    /// The object as PartialObjectMetadata, in a new buffer. It is not cached, because metadata can be most of an object.
    pub fn to_partial_json(&self, version: MetaVersion) -> Bytes {
        let fields = &self.envelope[self.layout.splice()..][..self.metadata_bytes()];
        partial::from_fields(version, fields, self.resource_version)
    }

    /// Parses the object and sets its resourceVersion. Only writes need this.
    pub fn decode(&self) -> Result<Value, StorageError> {
        self.decode_measured().map(|(value, _)| value)
    }

    /// As [`Self::decode`]. Also returns the approximate memory in bytes that the object uses.
    pub fn decode_measured(&self) -> Result<(Value, usize), StorageError> {
        let json = &self.envelope[self.layout.json_start()..];
        let decoded = codec::decode_stored(json).map_err(|error| StorageError::Undecodable {
            key: String::from_utf8_lossy(&self.key).into_owned(),
            message: error.to_string(),
        })?;
        let mut value = decoded.value;
        if let Some(metadata) = value.get_mut("metadata").and_then(Value::as_object_mut) {
            metadata.insert("resourceVersion".into(), self.resource_version.to_string().into());
        }
        Ok((value, decoded.memory_bytes))
    }

    pub(crate) fn set_cached(&self, is_cached: bool) {
        self.is_cached.store(is_cached, Relaxed);
        self.views.lock().iter().for_each(|(_, view)| view.set_cached(is_cached));
    }

    /// Memory that this reference to the object keeps: none while the watch cache has the same version, otherwise its share.
    pub fn kept_bytes(self: &Arc<Self>) -> usize {
        if self.is_cached.load(Relaxed) {
            return 0;
        }
        let view_bytes: usize = self.views.lock().iter().map(|(_, view)| view.kept_bytes()).sum();
        (self.envelope.len() + self.encodings.bytes() + view_bytes) / Arc::strong_count(self)
    }

    /// A derived encoding. Made on the first call and then shared.
    pub fn encoded(&self, key: EncodingKey, make: impl FnOnce(&Self) -> Bytes) -> Bytes {
        self.encodings.get_or_make(key, || make(self)).clone()
    }

    /// The result of an earlier call of [`Self::encoded`]. It stays available as long as the object.
    pub fn encoding(&self, key: EncodingKey) -> Option<&[u8]> {
        self.encodings.finished().find(|(found, _)| *found == key).map(|(_, bytes)| &bytes[..])
    }

    /// Loads the fields that a list reads into the CPU's cache. This loop only reads, so its cache misses overlap. In a loop
    /// that changes reference counts, they happen one after another.
    pub fn preload<'a>(objects: impl IntoIterator<Item = &'a Arc<Self>>) {
        for object in objects {
            let encoded_bytes = object.encodings.first_finished().map(|(_, bytes)| bytes.len());
            black_box((Arc::strong_count(object), object.json_bytes_max(), object.resource_version, encoded_bytes));
        }
    }

    /// The result of [`Self::add_view`] with this key, if it is still kept.
    pub fn view(&self, key: u64) -> Option<Arc<Self>> {
        self.views.lock().iter().find(|(own, _)| *own == key).map(|(_, view)| Arc::clone(view))
    }

    /// Keeps this version of the object with other content, such as that in another API version. Nothing is written to the store.
    /// If the key already has a view, returns that one, so that concurrent requests do not each keep a copy.
    pub fn add_view(&self, key: u64, value: &Value, fields: &Fields) -> Result<Arc<Self>, StorageError> {
        let envelope = envelope::encode(value, fields, store_types::version::OLDEST)?;
        let mut view = self.at_revision(self.resource_version);
        let new = Arc::get_mut(&mut view).expect("the copy is not shared yet");
        (new.layout, new.envelope) = (Layout::parse(&envelope)?, envelope);
        let mut views = self.views.lock();
        if let Some((_, first)) = views.iter().find(|(own, _)| *own == key) {
            return Ok(Arc::clone(first));
        }
        if views.len() == VIEWS_MAX {
            views.remove(0).1.set_cached(false);
        }
        view.set_cached(self.is_cached.load(Relaxed));
        views.push((key, Arc::clone(&view)));
        Ok(view)
    }

    pub(crate) fn key(&self) -> &Bytes {
        &self.key
    }

    /// The decrypted value.
    pub(crate) fn envelope(&self) -> &Bytes {
        &self.envelope
    }

    /// The key that encrypts the value in the store.
    pub(crate) fn encrypted_with(&self) -> KeyId {
        self.encrypted_with
    }

    fn key_text(&self, start: usize, end: usize) -> &str {
        std::str::from_utf8(&self.key[start..end]).expect("the key was checked to be UTF-8, slashes are boundaries")
    }
}

impl std::fmt::Debug for Stored {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        // Never print the content: it may be a secret.
        write!(formatter, "Stored({}@{})", String::from_utf8_lossy(&self.key), self.resource_version)
    }
}

/// Derived encodings of one value, made on request. This is a linked list that only grows, so readers need no lock.
#[derive(Default)]
pub(crate) struct Encodings {
    /// The key is set before the bytes are made, so that callers with another key do not wait for them.
    first: OnceLock<(EncodingKey, OnceLock<Bytes>)>,
    rest: OnceLock<Box<Encodings>>,
}

impl Encodings {
    pub(crate) fn get_or_make(&self, key: EncodingKey, make: impl FnOnce() -> Bytes) -> &Bytes {
        let mut list = self;
        loop {
            let (found, bytes) = list.first.get_or_init(|| (key, OnceLock::new()));
            if *found == key {
                return bytes.get_or_init(make);
            }
            list = list.rest.get_or_init(Box::default);
        }
    }

    /// Total length of the finished encodings.
    pub(crate) fn bytes(&self) -> usize {
        self.finished().map(|(_, bytes)| bytes.len()).sum()
    }

    fn finished(&self) -> impl Iterator<Item = (EncodingKey, &Bytes)> {
        successors(Some(self), |list| list.rest.get().map(Box::as_ref)).filter_map(Self::first_finished)
    }

    fn first_finished(&self) -> Option<(EncodingKey, &Bytes)> {
        let (key, bytes) = self.first.get()?;
        Some((*key, bytes.get()?))
    }
}

#[cfg(test)]
mod tests;
