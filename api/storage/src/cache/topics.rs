//! Topics: one log of changes per namespace, indexed field value or object name that is being watched.
//!
//! A change is added only to the logs that it concerns, and only their watchers are woken. So a watch of one node's pods
//! costs nothing while other nodes' pods change. A log exists as long as it has subscribers.

use super::change::ObjectChange;
use bytes::Bytes;
use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::task::Waker;

/// Selects the changes that a log contains.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum TopicKey {
    /// Every change of the resource.
    All,
    /// Changes in one namespace.
    Namespace(Box<str>),
    /// Changes of objects that have, or had before the change, this value of the indexed field at this position.
    Field(usize, Box<str>),
    /// Changes of the object with this store key.
    Name(Bytes),
}

impl TopicKey {
    pub(crate) fn concerns(&self, change: &ObjectChange, indexed_fields: &[&'static str]) -> bool {
        match self {
            Self::All => true,
            Self::Namespace(namespace) => change.object().namespace() == Some(namespace),
            Self::Name(key) => change.object().key() == key,
            Self::Field(index, value) => {
                let field = indexed_fields[*index];
                let has = |object: &crate::Stored| object.field(field).unwrap_or_default() == &**value;
                has(change.object()) || change.previous().is_some_and(|previous| has(previous))
            }
        }
    }
}

/// A log with numbered changes. Positions are never reused: `base` increases when the oldest change is removed.
pub(crate) struct Topic {
    pub(crate) log: VecDeque<Arc<ObjectChange>>,
    /// Position of the front of the log.
    pub(crate) base: u64,
    /// The log has every change after this revision that is still in the window.
    pub(crate) complete_from: i64,
    subscribers: u32,
    waiting: Vec<Waker>,
    free: Vec<u32>,
    /// Incremented each time all registered wakers are woken.
    round: u64,
    key: TopicKey,
}

/// Slot of a watcher's registered waker. Only valid in the round in which it was registered.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Armed {
    round: u64,
    at: u32,
}

/// First position of a log. It is not 0 because older changes can be added in front later.
const FIRST_POSITION: u64 = 1 << 40;

/// A topic releases memory when it has more than about this many slots per watcher or change.
const SLOTS_PER_ITEM_MAX: usize = 4;

fn is_sparse(slots: usize, items: usize) -> bool {
    slots > SLOTS_PER_ITEM_MAX * (items + 1)
}

impl Topic {
    fn new(key: TopicKey, complete_from: i64) -> Self {
        Self {
            log: VecDeque::new(),
            base: FIRST_POSITION,
            complete_from,
            subscribers: 0,
            waiting: Vec::new(),
            free: Vec::new(),
            round: 1,
            key,
        }
    }

    /// Position after the last change.
    pub(crate) fn end(&self) -> u64 {
        self.base + self.log.len() as u64
    }

    /// Number of allocated slots for changes and watchers.
    #[cfg(test)]
    pub(crate) fn capacity(&self) -> usize {
        self.log.capacity() + self.waiting.capacity() + self.free.capacity()
    }

    /// Registers a waker for the next change; at most one per watcher and round.
    pub(crate) fn arm(&mut self, armed: &mut Armed, waker: &Waker) {
        if armed.round == self.round {
            let registered = &mut self.waiting[armed.at as usize];
            if !registered.will_wake(waker) {
                registered.clone_from(waker);
            }
            return;
        }
        let at = match self.free.pop() {
            Some(at) => {
                self.waiting[at as usize] = waker.clone();
                at
            }
            None => {
                self.waiting.push(waker.clone());
                (self.waiting.len() - 1) as u32
            }
        };
        *armed = Armed { round: self.round, at };
    }

    fn push(&mut self, change: &Arc<ObjectChange>, wakers: &mut Vec<Waker>) {
        self.log.push_back(Arc::clone(change));
        if !self.waiting.is_empty() {
            wakers.append(&mut self.waiting);
            self.free.clear();
            self.round += 1;
        }
    }

    fn disarm(&mut self, armed: Armed) {
        if armed.round == self.round {
            self.waiting[armed.at as usize] = Waker::noop().clone();
            self.free.push(armed.at);
        }
    }

    /// Releases the slots of wakers if most of them are unused. Returns the wakers, whose watchers must register again.
    fn release_slots(&mut self) -> Vec<Waker> {
        if !is_sparse(self.waiting.capacity(), self.subscribers as usize) {
            return Vec::new();
        }
        self.free = Vec::new();
        self.round += 1;
        std::mem::take(&mut self.waiting)
    }

    fn pop_oldest(&mut self) {
        self.log.pop_front();
        self.base += 1;
        if is_sparse(self.log.capacity(), self.log.len()) {
            self.log.shrink_to(2 * self.log.len());
        }
    }
}

/// All logs that have watchers.
pub(crate) struct Topics {
    indexed_fields: &'static [&'static str],
    slots: Vec<Option<Topic>>,
    free: Vec<u32>,
    all: Option<u32>,
    namespaces: HashMap<Box<str>, u32>,
    fields: Vec<HashMap<Box<str>, u32>>,
    names: HashMap<Bytes, u32>,
}

impl Topics {
    pub(crate) fn new(indexed_fields: &'static [&'static str]) -> Self {
        Self {
            indexed_fields,
            slots: Vec::new(),
            free: Vec::new(),
            all: None,
            namespaces: HashMap::new(),
            fields: indexed_fields.iter().map(|_| HashMap::new()).collect(),
            names: HashMap::new(),
        }
    }

    /// Appends a change to every log that it concerns, and moves the wakers of their watchers to `wakers`.
    pub(crate) fn push(&mut self, change: &Arc<ObjectChange>, wakers: &mut Vec<Waker>) {
        self.for_each_concerned(change, |topic| topic.push(change, wakers));
    }

    /// Removes the oldest change of the window from every log that has it.
    pub(crate) fn drop_oldest(&mut self, change: &Arc<ObjectChange>) {
        self.for_each_concerned(change, |topic| {
            if topic.log.front().is_some_and(|front| Arc::ptr_eq(front, change)) {
                topic.pop_oldest();
            }
        });
    }

    /// Subscribes to the log of `key` and returns its index. A new log is empty and complete from `revision` on.
    pub(crate) fn join(&mut self, key: &TopicKey, revision: i64) -> u32 {
        let at = match self.find(key) {
            Some(at) => at,
            None => self.insert(key, revision),
        };
        self.topic(at).subscribers += 1;
        at
    }

    /// Unsubscribes from a log, and removes it if this was the last subscriber. The caller must wake the returned wakers.
    #[must_use]
    pub(crate) fn leave(&mut self, at: u32, armed: Armed) -> Vec<Waker> {
        let topic = self.topic(at);
        topic.disarm(armed);
        topic.subscribers -= 1;
        if topic.subscribers > 0 {
            return topic.release_slots();
        }
        if let Some(topic) = self.slots[at as usize].take() {
            self.free.push(at);
            match &topic.key {
                TopicKey::All => self.all = None,
                TopicKey::Namespace(namespace) => drop(self.namespaces.remove(namespace)),
                TopicKey::Field(index, value) => drop(self.fields[*index].remove(value)),
                TopicKey::Name(key) => drop(self.names.remove(key)),
            }
        }
        Vec::new()
    }

    pub(crate) fn topic(&mut self, at: u32) -> &mut Topic {
        self.slots[at as usize].as_mut().expect("a topic stays while it has subscribers")
    }

    pub(crate) fn watchers(&self) -> usize {
        self.slots.iter().flatten().map(|topic| topic.subscribers as usize).sum()
    }

    /// Number of values of indexed fields that have a log.
    pub(crate) fn watched_values(&self) -> usize {
        self.fields.iter().map(HashMap::len).sum()
    }

    /// Collects all wakers, before the logs are discarded.
    pub(crate) fn take_all_wakers(&mut self, wakers: &mut Vec<Waker>) {
        for topic in self.slots.iter_mut().flatten() {
            wakers.append(&mut topic.waiting);
            topic.free.clear();
            topic.round += 1;
        }
    }

    fn find(&self, key: &TopicKey) -> Option<u32> {
        match key {
            TopicKey::All => self.all,
            TopicKey::Namespace(namespace) => self.namespaces.get(namespace).copied(),
            TopicKey::Field(index, value) => self.fields[*index].get(value).copied(),
            TopicKey::Name(key) => self.names.get(key).copied(),
        }
    }

    fn insert(&mut self, key: &TopicKey, revision: i64) -> u32 {
        let topic = Some(Topic::new(key.clone(), revision));
        let at = match self.free.pop() {
            Some(at) => {
                self.slots[at as usize] = topic;
                at
            }
            None => {
                self.slots.push(topic);
                (self.slots.len() - 1) as u32
            }
        };
        match key.clone() {
            TopicKey::All => self.all = Some(at),
            TopicKey::Namespace(namespace) => drop(self.namespaces.insert(namespace, at)),
            TopicKey::Field(index, value) => drop(self.fields[index].insert(value, at)),
            TopicKey::Name(key) => drop(self.names.insert(key, at)),
        }
        at
    }

    fn for_each_concerned(&mut self, change: &ObjectChange, mut each: impl FnMut(&mut Topic)) {
        let slots = &mut self.slots;
        let mut visit = |at: Option<u32>| {
            if let Some(topic) = at.and_then(|at| slots[at as usize].as_mut()) {
                each(topic);
            }
        };
        let object = change.object();
        visit(self.all);
        if let Some(namespace) = object.namespace() {
            visit(self.namespaces.get(namespace).copied());
        }
        if !self.names.is_empty() {
            visit(self.names.get(&object.key()[..]).copied());
        }
        for (field, topics) in self.indexed_fields.iter().zip(&self.fields).filter(|(_, topics)| !topics.is_empty()) {
            let value = object.field(field).unwrap_or_default();
            visit(topics.get(value).copied());
            let before = change.previous().map(|previous| previous.field(field).unwrap_or_default());
            if let Some(before) = before.filter(|before| *before != value) {
                visit(topics.get(before).copied());
            }
        }
    }
}
