//! Graph of the owners and dependents of all objects. Pure.

use crate::objects::{has_finalizer, uid};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};
use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::sync::Arc;

/// Finalizer of foreground deletion: dependents are deleted first.
pub const FOREGROUND: &str = "foregroundDeletion";
/// Finalizer of orphaning: dependents are kept, without references to their owner.
pub const ORPHAN: &str = "orphan";
/// Maximum number of owner references that one search for a cycle reads. It holds the lock of the graph, which informers need.
const SEARCHED_REFERENCES_MAX: usize = 1000;

/// Identifies an object on the server.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Identity {
    /// `v1` or `apps/v1`.
    pub api_version: String,
    pub kind: String,
    /// Empty for cluster-scoped objects.
    pub namespace: String,
    pub name: String,
    pub uid: String,
}

impl Identity {
    pub fn text_bytes(&self) -> usize {
        self.api_version.len() + self.kind.len() + self.namespace.len() + self.name.len() + self.uid.len()
    }
}

/// An object of the graph. Cheap to clone, however many owners it has.
#[derive(Clone, Debug)]
pub struct Node {
    pub identity: Identity,
    /// Sorted by uid.
    pub owners: Arc<[OwnerReference]>,
    pub is_terminating: bool,
    /// True during foreground deletion, while the object waits for its dependents to be deleted.
    pub waits_for_dependents: bool,
    /// True if it is deleted with the policy Orphan, so that its dependents must lose their references to it.
    pub orphans_dependents: bool,
}

impl Node {
    fn new(api_version: &str, kind: &str, meta: &ObjectMeta) -> Self {
        let is_terminating = meta.deletion_timestamp.is_some();
        let has = |finalizer: &str| has_finalizer(meta, finalizer);
        let mut owners = meta.owner_references.clone().unwrap_or_default();
        owners.sort_unstable_by(|a, b| a.uid.cmp(&b.uid));
        Self {
            identity: Identity {
                api_version: api_version.to_owned(),
                kind: kind.to_owned(),
                namespace: meta.namespace.clone().unwrap_or_default(),
                name: meta.name.clone().unwrap_or_default(),
                uid: uid(meta).to_owned(),
            },
            owners: owners.into(),
            is_terminating,
            waits_for_dependents: is_terminating && has(FOREGROUND),
            orphans_dependents: is_terminating && has(ORPHAN),
        }
    }

    /// True if this object may own `dependent`. A namespaced object owns only objects of its namespace.
    pub fn can_own(&self, dependent: &Identity) -> bool {
        self.identity.namespace.is_empty() || self.identity.namespace == dependent.namespace
    }

    /// True if a dependent's reference with this object's uid also has its group, kind and name. The reference may use any
    /// served version of the kind.
    pub fn matches_reference(&self, reference: &OwnerReference, dependent: &Identity) -> bool {
        let own = &self.identity;
        group(&own.api_version) == group(&reference.api_version)
            && own.kind == reference.kind
            && own.name == reference.name
            && self.can_own(dependent)
    }

    /// True if a reference with the uid of `owner` does not match it otherwise.
    fn has_mismatched_reference(&self, owner: &Node) -> bool {
        let first = self.owners.partition_point(|reference| reference.uid < owner.identity.uid);
        let mut references = self.owners[first..].iter().take_while(|reference| reference.uid == owner.identity.uid);
        references.any(|reference| !owner.matches_reference(reference, &self.identity))
    }
}

fn group(api_version: &str) -> &str {
    api_version.split_once('/').map_or("", |(group, _)| group)
}

/// Work on an object, which is identified by its uid.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Work {
    /// Delete it if its owners are gone, or continue its deletion.
    Collect(String),
    /// Remove the references to it from its dependents.
    Orphan(String),
}

/// The objects that refer to one owner.
#[derive(Debug, Default)]
struct Dependents {
    /// By uid; true if the dependent blocks the foreground deletion of the owner. One that the owner cannot own never does.
    blocks: BTreeMap<String, bool>,
    /// Number of dependents that block.
    blocking: usize,
}

/// Objects by uid, and dependents by the uid of their owner.
#[derive(Debug, Default)]
pub struct Graph {
    nodes: HashMap<String, Node>,
    dependents: HashMap<String, Dependents>,
}

impl Graph {
    pub fn node(&self, uid: &str) -> Option<&Node> {
        self.nodes.get(uid)
    }

    /// The objects that name this one as an owner.
    pub fn dependents(&self, uid: &str) -> impl Iterator<Item = &Node> {
        let uids = self.dependents.get(uid).into_iter().flat_map(|dependents| dependents.blocks.keys());
        uids.filter_map(|uid| self.nodes.get(uid))
    }

    /// True if all owners of an object are in the graph, match its references, and do not wait for its deletion. It is no
    /// garbage then.
    pub fn has_all_owners(&self, node: &Node) -> bool {
        node.owners.iter().all(|owner| {
            let known = self.nodes.get(&owner.uid);
            known.is_some_and(|known| known.matches_reference(owner, &node.identity) && !known.waits_for_dependents)
        })
    }

    /// Records that an object was added or changed. Returns the resulting work.
    pub fn observe(&mut self, api_version: &str, kind: &str, meta: &ObjectMeta) -> Vec<Work> {
        let node = Node::new(api_version, kind, meta);
        let own = node.identity.uid.as_str();
        let old = self.nodes.remove(own);
        let mut work = BTreeSet::new();
        let references = blocking(&node.owners);
        for (owner, blocked) in old.iter().flat_map(|old| blocking(&old.owners)) {
            let now = references.get(owner).copied();
            if now.is_none() {
                self.unlink(owner, own);
            }
            // An owner that waits for its dependents has one less to wait for.
            if blocked && now != Some(true) && self.waits(owner) {
                work.insert(Work::Collect(owner.to_owned()));
            }
        }
        for (owner, blocks) in references {
            let blocks = blocks && self.may_own(owner, &node.identity);
            self.link(owner, own, blocks);
        }
        // The server is asked about an owner that is not in the graph, because it may not exist or its watch may lag, and
        // about one that does not match the reference.
        if !self.has_all_owners(&node) {
            work.insert(Work::Collect(own.to_owned()));
        }
        if old.is_none() {
            let mismatched = self.dependents(own).filter(|dependent| dependent.has_mismatched_reference(&node));
            let mismatched: Vec<Identity> = mismatched.map(|dependent| dependent.identity.clone()).collect();
            for dependent in mismatched {
                // It was linked before the namespace of this object was known.
                if !node.can_own(&dependent) {
                    self.link(own, &dependent.uid, false);
                }
                work.insert(Work::Collect(dependent.uid));
            }
        }
        if node.orphans_dependents && !old.as_ref().is_some_and(|old| old.orphans_dependents) {
            work.insert(Work::Orphan(own.to_owned()));
        }
        if node.waits_for_dependents {
            if !old.as_ref().is_some_and(|old| old.waits_for_dependents) {
                work.extend(self.dependents(own).map(|dependent| Work::Collect(dependent.identity.uid.clone())));
            }
            work.insert(Work::Collect(own.to_owned()));
        }
        self.nodes.insert(own.to_owned(), node);
        work.into_iter().collect()
    }

    /// Records that an object is gone. Returns the resulting work.
    pub fn forget(&mut self, uid: &str) -> Vec<Work> {
        let Some(node) = self.nodes.remove(uid) else { return Vec::new() };
        let mut work: BTreeSet<Work> =
            self.dependents(uid).map(|dependent| Work::Collect(dependent.identity.uid.clone())).collect();
        for owner in blocking(&node.owners).into_keys() {
            self.unlink(owner, uid);
            if self.waits(owner) {
                work.insert(Work::Collect(owner.to_owned()));
            }
        }
        work.into_iter().collect()
    }

    /// Returns the state of an object's foreground deletion.
    pub fn wait(&self, uid: &str) -> Wait {
        let Some(dependents) = self.dependents.get(uid).filter(|dependents| dependents.blocking > 0) else {
            return Wait::Over;
        };
        // Find all objects that wait for this one, directly or not. Those that are also its dependents are part of a cycle.
        let mut waiting: HashSet<&str> = HashSet::new();
        let (mut next, mut references) = (vec![uid], 0);
        while let Some(uid) = next.pop() {
            let Some(node) = self.nodes.get(uid) else { continue };
            references += node.owners.len();
            if references > SEARCHED_REFERENCES_MAX {
                // Assume a cycle with each dependent in foreground deletion. A missed cycle would block the deletion forever.
                waiting = dependents.blocks.keys().map(String::as_str).filter(|uid| self.waits(uid)).collect();
                break;
            }
            for (owner, blocks) in blocking(&node.owners) {
                if blocks && self.waits(owner) && self.may_own(owner, &node.identity) && waiting.insert(owner) {
                    next.push(owner);
                }
            }
        }
        let mut cyclic: Vec<String> =
            waiting.into_iter().filter(|uid| dependents.blocks.get(*uid) == Some(&true)).map(str::to_owned).collect();
        cyclic.sort_unstable();
        if cyclic.is_empty() { Wait::ForDependents } else { Wait::InCycle(cyclic) }
    }

    fn waits(&self, uid: &str) -> bool {
        self.nodes.get(uid).is_some_and(|node| node.waits_for_dependents)
    }

    /// As [`Node::can_own`]; true for an owner that is not in the graph.
    fn may_own(&self, owner: &str, dependent: &Identity) -> bool {
        self.nodes.get(owner).is_none_or(|owner| owner.can_own(dependent))
    }

    fn link(&mut self, owner: &str, dependent: &str, blocks: bool) {
        let dependents = self.dependents.entry(owner.to_owned()).or_default();
        let blocked = dependents.blocks.insert(dependent.to_owned(), blocks) == Some(true);
        dependents.blocking = dependents.blocking + usize::from(blocks) - usize::from(blocked);
    }

    fn unlink(&mut self, owner: &str, dependent: &str) {
        if let Some(dependents) = self.dependents.get_mut(owner) {
            dependents.blocking -= usize::from(dependents.blocks.remove(dependent) == Some(true));
            if dependents.blocks.is_empty() {
                self.dependents.remove(owner);
            }
        }
    }
}

/// Uids of the owners; true if a reference blocks the owner's deletion.
fn blocking(owners: &[OwnerReference]) -> BTreeMap<&str, bool> {
    let mut blocking = BTreeMap::new();
    for owner in owners {
        *blocking.entry(owner.uid.as_str()).or_default() |= owner.block_owner_deletion == Some(true);
    }
    blocking
}

/// State of a foreground deletion.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Wait {
    /// No dependent blocks it: the finalizer can be removed.
    Over,
    /// It waits for dependents.
    ForDependents,
    /// These dependents also wait for the object. None would ever be deleted unless they stop blocking it.
    InCycle(Vec<String>),
}

/// State of one owner of an object.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Owner {
    /// It exists.
    Solid,
    /// It exists and waits until its dependents are deleted.
    Waiting,
    /// It does not exist, or another object has its name.
    Absent,
}

/// The action for an object that is not being deleted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    Keep,
    /// Remove its references to these owners, since it has another one.
    Unlink(Vec<String>),
    /// Delete it in the foreground: it has dependents, and an owner waits for it.
    DeleteInForeground,
    /// Delete it with the policy that its finalizers require.
    Delete,
}

/// Decides about an object after its owners have been looked up.
pub fn decide(owners: &[(OwnerReference, Owner)], has_dependents: bool) -> Action {
    let of = |wanted: Owner| {
        owners.iter().filter(move |(_, owner)| *owner == wanted).map(|(reference, _)| reference.uid.clone())
    };
    if owners.is_empty() {
        return Action::Keep;
    }
    if of(Owner::Solid).next().is_some() {
        // References to waiting owners are removed as well. Otherwise these owners would wait forever.
        let gone: Vec<String> = of(Owner::Absent).chain(of(Owner::Waiting)).collect();
        return if gone.is_empty() { Action::Keep } else { Action::Unlink(gone) };
    }
    if has_dependents && of(Owner::Waiting).next().is_some() { Action::DeleteInForeground } else { Action::Delete }
}
