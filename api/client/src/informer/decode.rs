//! Decodes the objects of watches and lists one by one, so that an object that does not fit its type does not affect the others.
//!
//! kube-apiserver accepts more than the types of k8s-openapi can hold, for example a time on the last day of the year 9999.

use crate::{Cached, Key};
use kube::Error;
use kube::api::WatchEvent;
use kube::core::Status;
use serde::Deserialize;
use std::sync::Arc;

/// An object, or its identity if it cannot be decoded.
pub(super) type Decoded<K> = Result<Arc<K>, Identity>;

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Identity {
    namespace: String,
    name: String,
    pub(super) uid: Option<String>,
    pub(super) resource_version: String,
}

#[derive(Deserialize)]
struct Object {
    metadata: Identity,
}

impl Identity {
    pub(super) fn key(&self) -> Key {
        Key::new(self.namespace.as_str(), self.name.as_str())
    }
}

/// Decodes an item of a list.
pub(super) fn object<K: Cached>(json: &str) -> Result<Decoded<K>, Error> {
    serde_json::from_str(json).map(|object| Ok(Arc::new(object))).or_else(|error| match serde_json::from_str(json) {
        Ok(object) => Ok(reported(object, &error)),
        Err(_) => Err(Error::SerdeError(error)),
    })
}

/// Decodes a line of a watch.
pub(super) fn event<K: Cached>(line: &str) -> Result<WatchEvent<Decoded<K>>, Error> {
    let error = match K::decode_event(line) {
        Ok(event) => return Ok(map_event(event, Ok)),
        Err(error) => error,
    };
    if let Ok(event) = serde_json::from_str(line) {
        return Ok(map_event(event, |object| reported(object, &error)));
    }
    match serde_json::from_str::<Status>(line) {
        Ok(status) if status.code != 0 => Err(Error::Api(Box::new(status))),
        _ => Err(Error::SerdeError(error)),
    }
}

fn reported<K>(Object { metadata }: Object, error: &serde_json::Error) -> Decoded<K> {
    let (kind, key) = (std::any::type_name::<K>(), metadata.key());
    tracing::error!(kind, %key, %error, "failed to decode an object; keeping its last known state until it is deleted");
    Err(metadata)
}

pub(crate) fn map_event<A, B>(event: WatchEvent<A>, convert: impl FnOnce(A) -> B) -> WatchEvent<B> {
    match event {
        WatchEvent::Added(object) => WatchEvent::Added(convert(object)),
        WatchEvent::Modified(object) => WatchEvent::Modified(convert(object)),
        WatchEvent::Deleted(object) => WatchEvent::Deleted(convert(object)),
        WatchEvent::Bookmark(bookmark) => WatchEvent::Bookmark(bookmark),
        WatchEvent::Error(status) => WatchEvent::Error(status),
    }
}
