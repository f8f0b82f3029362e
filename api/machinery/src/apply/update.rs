//! Ownership after writes that are not applied: create, update and patch.

use super::compare::Old;
use super::managers::{Manager, Managers, Operation};
use super::{Author, Kind};
use crate::meta;
use crate::value::items_at;
use serde_json::{Map, Value};

/// Sets `metadata.managedFields` of an object that is about to be created (`old` is `None`) or updated. The author becomes
/// the only owner of all fields that differ.
///
/// As in kube-apiserver, a list in `new` replaces the stored one if it is valid, an empty one deletes it, and an object without
/// the list gets none until the first apply.
pub fn record(kind: &Kind<'_>, old: Option<&Value>, new: &mut Value, author: &Author<'_>) {
    let sent = meta::metadata_mut(new).remove(LIST);
    let stored = old.and_then(meta::metadata).and_then(|metadata| metadata.get(LIST));
    let is_stored = sent.as_ref() == stored;
    let tracked = if is_stored {
        Managers::tracked(kind, sent)
    } else if author.subresource.is_empty() && is_reset(sent.as_ref()) {
        None
    } else {
        let sent = sent.filter(|_| author.subresource.is_empty());
        let sent =
            Managers::read(kind, sent).filter(|managers| !managers.0.is_empty()).map(Managers::without_duplicates);
        sent.or_else(|| Managers::tracked(kind, stored.cloned()))
    };
    if tracked.is_none() && old.is_some() {
        return;
    }
    let mut managers = tracked.unwrap_or_default();
    let difference = kind.compare(old.map_or(Old::Empty, Old::Value), new);
    for manager in &mut managers.0 {
        manager.lose(kind, &difference.changed);
        manager.lose(kind, &difference.removed);
    }
    if !difference.changed.is_empty() {
        managers.add(kind, Manager::new(author, Operation::Update, difference.changed));
    }
    managers.limit_updates(kind);
    set(new, managers.encode(kind));
}

/// [`record`] for an update or patch of `scale`, which sets `replicas`.
///
/// The field has no owner afterwards if it had none before, or if `replicas` is 0. So the next apply has no conflict. The reason is
/// that kube-apiserver tracks the owners in the Scale object: that omits 0 replicas, and an update adds no first owner to an object.
pub fn record_scale(kind: &Kind<'_>, old: &Value, new: &mut Value, author: &Author<'_>, replicas: i64) {
    let mut managers = Managers::read(kind, meta::metadata_mut(new).remove(LIST)).unwrap_or_default();
    let changed = kind.compare(Old::Value(old), new).changed;
    let had_owner = managers.0.iter_mut().any(|manager| !manager.fields(kind).intersection(&changed).is_empty());
    managers.0.iter_mut().for_each(|manager| manager.lose(kind, &changed));
    if had_owner && replicas != 0 {
        managers.add(kind, Manager::new(author, Operation::Update, changed));
    }
    managers.limit_updates(kind);
    set(new, managers.encode(kind));
}

pub(super) const LIST: &str = "managedFields";

pub(super) fn set(object: &mut Value, list: Option<Value>) {
    let metadata = meta::metadata_mut(object);
    match list {
        Some(list) => drop(metadata.insert(LIST.into(), list)),
        None => drop(metadata.remove(LIST)),
    }
}

/// True for `[]` and `[{}]`, with which clients delete all entries.
fn is_reset(list: Option<&Value>) -> bool {
    match list.and_then(Value::as_array).map(Vec::as_slice) {
        Some([]) => true,
        Some([only]) => only.as_object().is_some_and(Map::is_empty),
        _ => false,
    }
}

/// Restores the times of the entries if nothing else has changed, so that the object is not written.
pub fn keep_times(new: &mut Value, old: &Value) {
    let path = ["metadata", LIST];
    let (ours, stored) = (items_at(new, &path), items_at(old, &path));
    let is_same = |a: &Value, b: &Value| match (a.as_object(), b.as_object()) {
        (Some(a), Some(b)) => {
            let all = |a: &Map<String, Value>, b: &Map<String, Value>| {
                a.iter().all(|(name, value)| name == "time" || b.get(name) == Some(value))
            };
            all(a, b) && all(b, a)
        }
        _ => false,
    };
    if is_equal_without_owners(new, old)
        && ours != stored
        && ours.len() == stored.len()
        && ours.iter().zip(stored).all(|(a, b)| is_same(a, b))
    {
        set(new, Some(stored.into()));
    }
}

/// True if two objects differ at most in `metadata.managedFields`.
pub(super) fn is_equal_without_owners(a: &Value, b: &Value) -> bool {
    fn others<'v>(value: &'v Value, except: &'v str) -> impl Iterator<Item = (&'v String, &'v Value)> {
        value.as_object().into_iter().flatten().filter(move |(name, _)| *name != except)
    }
    let (ours, theirs) = (&a["metadata"], &b["metadata"]);
    ours.is_object() == theirs.is_object()
        && others(ours, LIST).eq(others(theirs, LIST))
        && others(a, "metadata").eq(others(b, "metadata"))
}
