//! The history of the cluster as its members applied it. The first member that applies an entry determines its result, and all
//! others must come to the same. The checks compare what clients saw with this history.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use store_simulated::simulation::hooks::{Applied, ClusterMember, Observer};
use store_types::{Event, KeyValue, Operation};

use crate::trace::Trace;

/// See the module.
pub struct Reference {
    trace: Trace,
    inner: Mutex<Contents>,
}

/// The applied entries, and the state that they lead to.
#[derive(Default)]
pub struct Contents {
    /// By log index.
    pub entries: BTreeMap<u64, Entry>,
    /// The events of each revision.
    pub revisions: BTreeMap<i64, Vec<Event>>,
    /// All versions of each key, by revision; `version` is 0 after a deletion.
    pub keys: BTreeMap<Bytes, BTreeMap<i64, KeyValue>>,
    /// The members of the cluster, by index of the entry that set them.
    pub members: BTreeMap<u64, Vec<ClusterMember>>,
    /// Times at which leases ended, in microseconds.
    pub leases_ended: BTreeMap<i64, u64>,
    /// The first difference between two members.
    pub difference: Option<String>,
    /// Sum of the hashes of all keys that exist.
    state: u64,
}

/// An applied entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Entry {
    pub term: u64,
    /// Hash of commands and changes.
    pub hash: u64,
    /// Current revision after it.
    pub revision: i64,
    /// Compacted revision after it.
    pub compacted: i64,
    /// See [`state_hash`].
    pub state: u64,
}

/// Reports the entries that one member applies to the [`Reference`].
struct Member {
    number: usize,
    reference: Arc<Reference>,
}

impl Reference {
    pub fn new(trace: Trace) -> Arc<Self> {
        Arc::new(Self { trace, inner: Mutex::default() })
    }

    /// The observer for a process of a member.
    pub fn observer(self: &Arc<Self>, number: usize) -> Arc<dyn Observer> {
        Arc::new(Member { number, reference: Arc::clone(self) })
    }

    /// Access to the history.
    pub fn read<T>(&self, read: impl FnOnce(&Contents) -> T) -> T {
        read(&self.inner.lock())
    }

    /// Fails if two members applied different entries, or the same with different results.
    pub fn check(&self) -> Result<(), String> {
        self.inner.lock().difference.clone().map_or(Ok(()), Err)
    }
}

impl Observer for Member {
    fn applied(&self, applied: &Applied<'_>) {
        let hash = hash(applied);
        let Reference { trace, inner } = &*self.reference;
        trace.add("apply", [self.number as u64, applied.index, applied.term, hash]);
        let mut contents = inner.lock();
        let known = contents.entries.get(&applied.index).map(|entry| (entry.term, entry.hash));
        match known {
            None => contents.add(applied, hash, trace.microseconds()),
            Some(known) if known == (applied.term, hash) => {}
            Some((term, _)) => {
                let what = if term == applied.term { "result" } else { "term" };
                let difference = format!("entry {} has another {what} on member {}", applied.index, self.number);
                contents.difference.get_or_insert(difference);
            }
        }
    }

    fn members_changed(&self, index: u64, members: Vec<ClusterMember>) {
        let mut contents = self.reference.inner.lock();
        let known = contents.members.entry(index).or_insert_with(|| members.clone());
        if *known != members {
            let difference = format!("entry {index} has other members on member {}", self.number);
            contents.difference.get_or_insert(difference);
        }
    }
}

impl Contents {
    /// The committed members.
    pub fn current_members(&self) -> &[ClusterMember] {
        self.members.last_key_value().map_or(&[], |(_, members)| members)
    }

    fn add(&mut self, applied: &Applied<'_>, hash: u64, now: u64) {
        if let Some((last, _)) = self.entries.last_key_value()
            && applied.index != last + 1
        {
            self.difference.get_or_insert(format!("entry {} was applied after entry {last}", applied.index));
        }
        for change in applied.changes {
            let kv = change.kv();
            self.revisions.entry(kv.mod_revision).or_default().push(change.event.clone());
            let versions = self.keys.entry(kv.key.clone()).or_default();
            if let Some((_, previous)) = versions.last_key_value() {
                self.state = self.state.wrapping_sub(hash_of(previous));
            }
            self.state = self.state.wrapping_add(hash_of(kv));
            versions.insert(kv.mod_revision, kv.clone());
        }
        for command in applied.commands {
            if let Operation::LeaseRevoke(request) = &command.operation {
                self.leases_ended.entry(request.id).or_insert(now);
            }
        }
        let entry = Entry {
            term: applied.term,
            hash,
            revision: applied.revision,
            compacted: applied.compacted,
            state: self.state,
        };
        self.entries.insert(applied.index, entry);
    }

    /// The key as it was at a revision; `None` if it did not exist.
    pub fn key_at(&self, key: &Bytes, revision: i64) -> Option<&KeyValue> {
        let (_, kv) = self.keys.get(key)?.range(..=revision).next_back()?;
        (kv.version > 0).then_some(kv)
    }

    /// All keys as they were at a revision.
    pub fn all_at(&self, revision: i64) -> impl Iterator<Item = &KeyValue> {
        self.keys.keys().filter_map(move |key| self.key_at(key, revision))
    }
}

/// Hash of a whole state: the sum of the hashes of its keys, so that their order does not matter.
pub fn state_hash<'a>(keys: impl IntoIterator<Item = &'a KeyValue>) -> u64 {
    keys.into_iter().map(hash_of).fold(0, u64::wrapping_add)
}

/// 0 for a deletion.
fn hash_of(kv: &KeyValue) -> u64 {
    if kv.version == 0 {
        return 0;
    }
    let mut hasher = DefaultHasher::new();
    (&kv.key, &kv.value, kv.create_revision, kv.mod_revision, kv.version, kv.lease).hash(&mut hasher);
    hasher.finish()
}

fn hash(applied: &Applied<'_>) -> u64 {
    let mut hasher = DefaultHasher::new();
    (applied.commands.len(), applied.revision, applied.compacted).hash(&mut hasher);
    for change in applied.changes {
        (change.revision, change.event.r#type, hash_of(change.kv()), &change.kv().key).hash(&mut hasher);
    }
    hasher.finish()
}
