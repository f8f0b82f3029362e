//! Last seen objects of one kind, found by key, owner, node and labels.

use crate::informer::Delta;
use crate::{Cached, Key};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use parking_lot::RwLock;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;

/// Objects that one informer writes and many tasks read. Readers get `Arc`s and hold no lock afterwards.
#[derive(Debug)]
pub struct Index<K> {
    inner: RwLock<Inner<K>>,
}

#[derive(Debug)]
struct Inner<K> {
    slots: Vec<Option<Arc<K>>>,
    free_slots: Vec<Slot>,
    /// Slots by namespace and name.
    namespaces: BTreeMap<Box<str>, BTreeMap<Box<str>, Slot>>,
    /// Slots of the objects with each [`Property`], by its hash. This saves copies of the strings. In case of equal hashes, a
    /// lookup leaves out the objects without the property.
    by_property: HashMap<u64, BTreeSet<Slot>>,
    hasher: RandomState,
}

/// Position of an object in [`Inner::slots`]. Sets of positions are changed without comparing names.
type Slot = usize;

/// A property by which objects are found.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Property<'a> {
    /// Namespace of the object, and uid of its controller.
    Owner(&'a str, &'a str),
    /// Namespace of an object without a controller.
    Orphan(&'a str),
    Node(&'a str),
    /// Namespace of the object, and key and value of a label.
    Label(&'a str, &'a str, &'a str),
}

fn properties<K: Cached>(object: &K) -> impl Iterator<Item = Property<'_>> {
    let meta = object.meta();
    let namespace = meta.namespace.as_deref().unwrap_or_default();
    let owner = owner_uid(meta).map_or(Property::Orphan(namespace), |uid| Property::Owner(namespace, uid));
    let labels = meta.labels.iter().flatten().filter(|_| K::HAS_LABEL_INDEX);
    let labels = labels.map(move |(key, value)| Property::Label(namespace, key, value));
    [owner].into_iter().chain(object.node().map(Property::Node)).chain(labels)
}

/// Labels are looked up, because users choose their number in both objects and selectors.
fn has_property<K: Cached>(object: &K, wanted: Property<'_>) -> bool {
    let Property::Label(namespace, key, value) = wanted else { return properties(object).any(|own| own == wanted) };
    let meta = object.meta();
    meta.namespace.as_deref().unwrap_or_default() == namespace
        && meta.labels.as_ref().and_then(|labels| labels.get(key)).is_some_and(|own| own == value)
}

fn owner_uid(meta: &ObjectMeta) -> Option<&str> {
    let owners = meta.owner_references.as_deref().unwrap_or_default();
    owners.iter().find(|owner| owner.controller == Some(true)).map(|owner| owner.uid.as_str())
}

impl<K> Default for Index<K> {
    fn default() -> Self {
        let inner = Inner {
            slots: Vec::new(),
            free_slots: Vec::new(),
            namespaces: BTreeMap::new(),
            by_property: HashMap::new(),
            hasher: RandomState::new(),
        };
        Self { inner: RwLock::new(inner) }
    }
}

impl<K: Cached> Index<K> {
    /// The key of an object, if it exists. For names from references, which users can fill with any text.
    pub fn existing_key(&self, namespace: &str, name: &str) -> Option<Key> {
        self.inner.read().slot(namespace, name).map(|_| Key::new(namespace, name))
    }

    pub fn get(&self, key: &Key) -> Option<Arc<K>> {
        let inner = self.inner.read();
        inner.slot(&key.namespace, &key.name).map(|slot| Arc::clone(inner.object(slot)))
    }

    /// All objects, in key order.
    pub fn list(&self) -> Vec<Arc<K>> {
        let inner = self.inner.read();
        inner.namespaces.values().flat_map(BTreeMap::values).map(|slot| Arc::clone(inner.object(*slot))).collect()
    }

    /// The objects of a namespace, in name order.
    pub fn in_namespace(&self, namespace: &str) -> Vec<Arc<K>> {
        let inner = self.inner.read();
        let slots = inner.namespaces.get(namespace).into_iter().flat_map(BTreeMap::values);
        slots.map(|slot| Arc::clone(inner.object(*slot))).collect()
    }

    /// The number of objects in a namespace.
    pub fn count_in(&self, namespace: &str) -> usize {
        self.inner.read().namespaces.get(namespace).map_or(0, BTreeMap::len)
    }

    /// The objects of a namespace whose controller reference has this uid. Users of other namespaces can write the same reference.
    pub fn owned_by(&self, namespace: &str, uid: &str) -> Vec<Arc<K>> {
        self.find(&[Property::Owner(namespace, uid)])
    }

    /// The objects of [`Self::owned_by`], followed by those of the namespace without a controller reference. Both are read under
    /// one lock, so that an object that is being adopted or orphaned is returned exactly once.
    pub fn claimable(&self, namespace: &str, uid: &str) -> Vec<Arc<K>> {
        let (owner, orphan) = ([Property::Owner(namespace, uid)], [Property::Orphan(namespace)]);
        let inner = self.inner.read();
        let (owned, orphans) = (inner.candidates(&owner), inner.candidates(&orphan));
        drop(inner);
        let mut objects = Self::matching(&owned, &owner);
        objects.extend(Self::matching(&orphans, &orphan));
        objects
    }

    /// The objects that are bound to a node.
    pub fn on_node(&self, node: &str) -> Vec<Arc<K>> {
        self.find(&[Property::Node(node)])
    }

    /// The objects of a namespace that have all of these labels, in name order. Without labels there are none.
    pub fn labelled(&self, namespace: &str, labels: &BTreeMap<String, String>) -> Vec<Arc<K>> {
        const { assert!(K::HAS_LABEL_INDEX, "the kind has no index by label") };
        let wanted: Vec<_> = labels.iter().map(|(key, value)| Property::Label(namespace, key, value)).collect();
        self.find(&wanted)
    }

    pub fn len(&self) -> usize {
        let inner = self.inner.read();
        inner.slots.len() - inner.free_slots.len()
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Stores an object and returns the change, or `None` if the object is the same as before.
    pub(crate) fn apply(&self, new: &Arc<K>) -> Option<Delta<K>> {
        let old = self.inner.write().put(new);
        change(old, new)
    }

    pub(crate) fn delete(&self, key: &Key) -> Option<Delta<K>> {
        self.inner.write().remove(key).map(Delta::Deleted)
    }

    /// Stores the `changed` objects that are in `keys` and deletes all others that are not, in one step for readers.
    ///
    /// Returns the additions, then the changes, then the deletions. A handler therefore knows the successor of an object, such as
    /// a NetworkPolicy, before it loses the object itself.
    pub(crate) fn replace(&self, changed: &[Arc<K>], keys: &BTreeSet<Key>) -> Vec<Delta<K>> {
        let missing: Vec<Key> =
            self.list().iter().map(|object| Key::of(object.as_ref())).filter(|key| !keys.contains(key)).collect();
        let changed = changed.iter().filter(|new| keys.contains(&Key::of(new.as_ref())));
        let mut inner = self.inner.write();
        let mut deltas: Vec<_> = changed.filter_map(|new| change(inner.put(new), new)).collect();
        deltas.extend(missing.iter().filter_map(|key| inner.remove(key)).map(Delta::Deleted));
        drop(inner);
        deltas.sort_by_key(|delta| !matches!(delta, Delta::Applied { old: None, .. }));
        deltas
    }

    /// The objects with all of these properties, in key order.
    fn find(&self, wanted: &[Property<'_>]) -> Vec<Arc<K>> {
        let candidates = self.inner.read().candidates(wanted);
        Self::matching(&candidates, wanted)
    }

    /// Filters and sorts candidates. Call this without the lock, because each change waits for it on the thread that all informers
    /// share.
    fn matching(candidates: &[Arc<K>], wanted: &[Property<'_>]) -> Vec<Arc<K>> {
        let has_all = |object: &&Arc<K>| wanted.iter().all(|one| has_property(object.as_ref(), *one));
        let objects = candidates.iter().filter(has_all);
        let mut objects: Vec<_> = objects.map(|object| (namespace_and_name(object.as_ref()), object)).collect();
        objects.sort_unstable_by_key(|(key, _)| *key);
        objects.into_iter().map(|(_, object)| Arc::clone(object)).collect()
    }
}

impl<K: Cached> Inner<K> {
    fn object(&self, slot: Slot) -> &Arc<K> {
        self.slots[slot].as_ref().expect("only used slots are referred to")
    }

    /// The objects with the hash of the rarest of these properties.
    fn candidates(&self, wanted: &[Property<'_>]) -> Vec<Arc<K>> {
        let found = wanted.iter().map(|property| self.by_property.get(&self.hasher.hash_one(property)));
        let Some(Some(slots)) = found.min_by_key(|slots| slots.map_or(0, BTreeSet::len)) else { return Vec::new() };
        slots.iter().map(|slot| Arc::clone(self.object(*slot))).collect()
    }

    fn slot(&self, namespace: &str, name: &str) -> Option<Slot> {
        self.namespaces.get(namespace)?.get(name).copied()
    }

    fn put(&mut self, new: &Arc<K>) -> Option<Arc<K>> {
        let (namespace, name) = namespace_and_name(new.as_ref());
        let slot = self.slot(namespace, name).unwrap_or_else(|| self.add_slot(namespace, name));
        let old = self.slots[slot].replace(Arc::clone(new));
        let (before, after) = (old.as_ref().map(|old| self.hashes(old)).unwrap_or_default(), self.hashes(new));
        self.unlink(slot, before.iter().filter(|hash| after.binary_search(hash).is_err()));
        for hash in after.iter().filter(|hash| before.binary_search(hash).is_err()) {
            self.by_property.entry(*hash).or_default().insert(slot);
        }
        old
    }

    fn add_slot(&mut self, namespace: &str, name: &str) -> Slot {
        let slot = self.free_slots.pop().unwrap_or_else(|| {
            self.slots.push(None);
            self.slots.len() - 1
        });
        self.namespaces.entry(namespace.into()).or_default().insert(name.into(), slot);
        slot
    }

    fn remove(&mut self, key: &Key) -> Option<Arc<K>> {
        let names = self.namespaces.get_mut(key.namespace.as_str())?;
        let slot = names.remove(key.name.as_str())?;
        if names.is_empty() {
            self.namespaces.remove(key.namespace.as_str());
        }
        let old = self.slots[slot].take()?;
        self.free_slots.push(slot);
        self.unlink(slot, self.hashes(&old).iter());
        Some(old)
    }

    /// The sorted hashes of an object's properties.
    fn hashes(&self, object: &K) -> Vec<u64> {
        let mut hashes: Vec<u64> = properties(object).map(|property| self.hasher.hash_one(property)).collect();
        hashes.sort_unstable();
        hashes
    }

    fn unlink<'a>(&mut self, slot: Slot, hashes: impl Iterator<Item = &'a u64>) {
        for hash in hashes {
            if let Some(slots) = self.by_property.get_mut(hash) {
                slots.remove(&slot);
                if slots.is_empty() {
                    self.by_property.remove(hash);
                }
            }
        }
    }
}

/// `None` if the object is the same as before.
fn change<K: Cached>(old: Option<Arc<K>>, new: &Arc<K>) -> Option<Delta<K>> {
    let is_changed = old.as_deref().is_none_or(|old| !is_same(old, new));
    is_changed.then(|| Delta::Applied { old, new: Arc::clone(new) })
}

/// Compares two trimmed objects, first by their resourceVersions, which is quick. Equal versions are not enough: a new default in a
/// CustomResourceDefinition and the repair of a damaged database change an object without a write.
pub(crate) fn is_same<K: Cached>(old: &K, new: &K) -> bool {
    old.meta().resource_version == new.meta().resource_version && old == new
}

fn namespace_and_name<K: Cached>(object: &K) -> (&str, &str) {
    let meta = object.meta();
    (meta.namespace.as_deref().unwrap_or_default(), meta.name.as_deref().unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;
    use k8s_openapi::api::core::v1::Pod;
    use kube::Resource;
    use serde_json::{Value, json};
    use std::borrow::Cow;
    use std::sync::LazyLock;

    fn pod(namespace: &str, name: &str, version: &str, more: Value) -> Arc<Pod> {
        let mut object = json!({"metadata": {"namespace": namespace, "name": name, "resourceVersion": version}});
        for (key, value) in more.as_object().into_iter().flatten() {
            match key.as_str() {
                "owner" => {
                    let owner = json!({"apiVersion": "v1", "kind": "X", "name": "x", "uid": value, "controller": true});
                    object["metadata"]["ownerReferences"] = json!([owner]);
                }
                "node" => object["spec"] = json!({"nodeName": value, "containers": []}),
                label => object["metadata"]["labels"][label] = value.clone(),
            }
        }
        Arc::new(serde_json::from_value(object).unwrap())
    }

    fn keys(objects: &[Arc<Pod>]) -> Vec<String> {
        objects.iter().map(|object| Key::of(object.as_ref()).to_string()).collect()
    }

    #[test]
    fn a_namespace_lists_its_own_objects_only() {
        let index = Index::default();
        for (namespace, name) in [("a", "x"), ("a", "y"), ("aa", "x"), ("b", "x")] {
            index.apply(&pod(namespace, name, "1", json!({})));
        }
        assert_eq!(keys(&index.in_namespace("a")), ["a/x", "a/y"]);
        assert_eq!(keys(&index.claimable("a", "other")), ["a/x", "a/y"]);
    }

    #[test]
    fn an_adopted_object_moves_between_owners() {
        let index = Index::default();
        index.apply(&pod("a", "x", "0", json!({})));
        index.apply(&pod("b", "y", "0", json!({})));
        assert_eq!(keys(&index.claimable("a", "other")), ["a/x"]);
        index.apply(&pod("a", "x", "1", json!({"owner": "u1"})));
        assert_eq!((index.claimable("a", "other").len(), index.claimable("b", "other").len()), (0, 1));
        index.apply(&pod("a", "x", "2", json!({"owner": "u2"})));
        assert_eq!((index.owned_by("a", "u1").len(), index.owned_by("a", "u2").len()), (0, 1));
        assert!(index.owned_by("b", "u2").is_empty());
        index.delete(&Key::new("a", "x"));
        assert!(index.owned_by("a", "u2").is_empty());
    }

    #[test]
    fn an_object_is_claimable_once_while_it_is_adopted_and_orphaned() {
        let (index, states) =
            (Index::default(), [json!({}), json!({"owner": "u"})].map(|more| pod("a", "x", "1", more)));
        index.apply(&states[0]);
        std::thread::scope(|scope| {
            let writer = scope.spawn(|| {
                for state in states.iter().cycle().take(10_000) {
                    index.apply(state);
                }
            });
            while !writer.is_finished() {
                assert_eq!(index.claimable("a", "u").len(), 1);
            }
        });
    }

    #[test]
    fn objects_are_found_by_their_current_node_and_labels() {
        let index = Index::default();
        index.apply(&pod("a", "x", "1", json!({"app": "web", "tier": "1"})));
        index.apply(&pod("a", "y", "1", json!({"app": "web", "tier": "2", "node": "n"})));
        index.apply(&pod("b", "z", "1", json!({"app": "web", "tier": "1", "node": "n"})));
        let labelled = |labels: &[(&str, &str)]| {
            let labels = labels.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect();
            keys(&index.labelled("a", &labels))
        };
        assert_eq!(labelled(&[("app", "web")]), ["a/x", "a/y"]);
        assert_eq!(labelled(&[("app", "web"), ("tier", "2")]), ["a/y"]);
        assert_eq!(labelled(&[("app", "web"), ("tier", "3")]), [""; 0]);
        assert_eq!(keys(&index.on_node("n")), ["a/y", "b/z"]);
        index.apply(&pod("a", "x", "2", json!({"app": "db", "node": "n"})));
        index.apply(&pod("b", "z", "2", json!({"app": "web"})));
        assert_eq!((labelled(&[("app", "web")]), labelled(&[("app", "db")])), (vec!["a/y".into()], vec!["a/x".into()]));
        assert_eq!(keys(&index.on_node("n")), ["a/x", "a/y"]);
        index.list().iter().for_each(|object| drop(index.delete(&Key::of(object.as_ref()))));
        let inner = index.inner.read();
        assert!(inner.by_property.is_empty() && inner.namespaces.is_empty(), "nothing is kept for deleted objects");
    }

    #[test]
    fn objects_are_found_in_key_order_after_slots_were_reused() {
        let index = Index::default();
        for (namespace, name) in [("b", "x"), ("a", "z"), ("a", "gone"), ("a", "y")] {
            index.apply(&pod(namespace, name, "1", json!({"node": "n"})));
        }
        index.delete(&Key::new("a", "gone"));
        index.apply(&pod("a", "new", "2", json!({})));
        assert_eq!(keys(&index.on_node("n")), ["a/y", "a/z", "b/x"]);
        assert_eq!(keys(&index.list()), ["a/new", "a/y", "a/z", "b/x"]);
        assert_eq!((index.len(), index.inner.read().slots.len()), (4, 4));
    }

    #[test]
    fn the_same_version_again_is_no_change() {
        let index = Index::default();
        assert!(index.apply(&pod("a", "x", "1", json!({}))).is_some());
        assert!(index.apply(&pod("a", "x", "1", json!({}))).is_none());
    }

    #[test]
    fn a_selector_with_many_labels_takes_linear_time() {
        let labels: BTreeMap<String, String> = (0..100_000).map(|key| (key.to_string(), String::new())).collect();
        let index = Index::default();
        index.apply(&pod("a", "x", "1", json!(labels)));
        assert_eq!(keys(&index.labelled("a", &labels)), ["a/x"]);
    }

    static PROBES: LazyLock<Index<Probe>> = LazyLock::new(Index::default);

    /// An object that panics if it is read while a reader holds the lock of [`PROBES`].
    #[derive(Clone, Debug, PartialEq, serde::Deserialize)]
    struct Probe(ObjectMeta);

    impl Cached for Probe {
        const HAS_LABEL_INDEX: bool = true;
    }

    impl Resource for Probe {
        type DynamicType = ();
        type Scope = <Pod as Resource>::Scope;

        fn kind(kind: &()) -> Cow<'_, str> {
            Pod::kind(kind)
        }

        fn group(kind: &()) -> Cow<'_, str> {
            Pod::group(kind)
        }

        fn version(kind: &()) -> Cow<'_, str> {
            Pod::version(kind)
        }

        fn plural(kind: &()) -> Cow<'_, str> {
            Pod::plural(kind)
        }

        fn meta(&self) -> &ObjectMeta {
            assert!(!PROBES.inner.is_locked() || PROBES.inner.is_locked_exclusive(), "the informer would have to wait");
            &self.0
        }

        fn meta_mut(&mut self) -> &mut ObjectMeta {
            &mut self.0
        }
    }

    #[test]
    fn a_lookup_compares_objects_without_the_lock() {
        let labels = BTreeMap::from([("app".to_owned(), "web".to_owned())]);
        PROBES.apply(&Arc::new(Probe(pod("a", "x", "1", json!(labels)).metadata.clone())));
        assert_eq!(PROBES.labelled("a", &labels).len(), 1);
    }
}
