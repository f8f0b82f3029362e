//! The order of merged lists.
//!
//! Items named in the patch keep the order of the patch, all others that of the object. The two sequences are
//! interleaved by the positions in the object.

use std::collections::HashMap;

use serde_json::Value;

use super::{StrategicError, no_merge_key};
use crate::value::Key;

/// Positions of items in a list, by merge key or, for primitives, by value. The first of several equal items counts.
pub(super) struct Places<'a> {
    key: Option<&'a str>,
    places: HashMap<Key<'static>, usize>,
}

impl<'a> Places<'a> {
    pub(super) fn new<'v>(items: impl IntoIterator<Item = &'v Value>, key: Option<&'a str>) -> Self {
        let items = items.into_iter();
        let mut places = Places { key, places: HashMap::with_capacity(items.size_hint().0) };
        items.enumerate().for_each(|(place, item)| places.add(place, item));
        places
    }

    /// Adds an item at the end. Items without the merge key are ignored.
    pub(super) fn add(&mut self, place: usize, item: &Value) {
        if let Some(identity) = identity(item, self.key) {
            self.places.entry(Key::owned(identity.clone())).or_insert(place);
        }
    }

    /// The position of the item with the same identity.
    pub(super) fn of(&self, item: &Value) -> Option<usize> {
        self.places.get(&Key::borrowed(identity(item, self.key)?)).copied()
    }
}

/// The value that identifies an item: that of its merge key, or a primitive itself.
fn identity<'a>(item: &'a Value, key: Option<&str>) -> Option<&'a Value> {
    match key {
        Some(key) => item.get(key),
        None => Some(item),
    }
}

/// True if two items have the same identity.
pub(super) fn same(a: &Value, b: &Value, key: Option<&str>) -> bool {
    identity(a, key).is_some_and(|a| Some(a) == identity(b, key))
}

/// An item and its positions in the patch and in the object.
struct Placed {
    item: Value,
    in_patch: Option<usize>,
    in_object: Option<usize>,
}

/// Orders a merged list: items in `patch_order` by it, the others by `server_order`.
pub(super) fn normalize(
    merged: Vec<Value>,
    patch_order: &Places<'_>,
    server_order: &Places<'_>,
    key: Option<&str>,
) -> Result<Vec<Value>, StrategicError> {
    if let Some(key) = key
        && let Some(item) = merged.iter().find(|item| item.get(key).is_none())
    {
        return Err(no_merge_key(item, key));
    }
    let length = merged.len();
    let placed = merged.into_iter().map(|item| Placed {
        in_patch: patch_order.of(&item),
        in_object: server_order.of(&item),
        item,
    });
    let (mut named, mut others): (Vec<Placed>, Vec<Placed>) = placed.partition(|one| one.in_patch.is_some());
    named.sort_by_key(|one| one.in_patch);
    others.sort_by_key(|one| one.in_object.unwrap_or(usize::MAX));
    let mut out = Vec::with_capacity(length);
    let (mut named, mut others) = (named.into_iter().peekable(), others.into_iter().peekable());
    loop {
        let next = match (others.peek(), named.peek()) {
            (Some(other), Some(one)) => {
                let is_earlier = matches!((other.in_object, one.in_object), (Some(other), Some(one)) if other < one);
                if is_earlier { others.next() } else { named.next() }
            }
            (Some(_), None) => others.next(),
            (None, _) => named.next(),
        };
        match next {
            Some(next) => out.push(next.item),
            None => return Ok(out),
        }
    }
}
