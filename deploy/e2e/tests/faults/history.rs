//! The complete history of the store as a watcher saw it, and its comparison with the responses that the clients got.

use super::load::{COUNTER, PREFIX, Promise, Record, value};
use anyhow::{Context, Result, bail, ensure};
use futures::StreamExt;
use std::collections::{BTreeMap, HashMap};
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;
use store_client::{RemoteStore, Store, WatchEvent};
use store_types::etcdserverpb as pb;
use store_types::mvccpb::event::EventType;
use store_types::range::prefix_end;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(4);
/// A watch without events for this long is opened again, perhaps at another member.
const SILENCE_MAX: Duration = Duration::from_secs(5);
const RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// All keys at one revision: when each was written last, and its value.
pub(crate) type State = BTreeMap<String, (i64, Vec<u8>)>;

/// Revisions at which a key was written and deleted.
#[derive(Debug, Default)]
struct Events {
    puts: Vec<i64>,
    deletes: Vec<i64>,
}

/// The position of the watcher, and the revision at which it ends.
#[derive(Debug)]
pub(crate) struct Positions {
    pub(crate) seen: AtomicI64,
    pub(crate) last: AtomicI64,
}

impl Default for Positions {
    fn default() -> Self {
        Self { seen: AtomicI64::new(1), last: AtomicI64::new(i64::MAX) }
    }
}

/// Every event since the store was empty.
#[derive(Debug, Default)]
pub(crate) struct History {
    keys: HashMap<String, Events>,
}

impl History {
    /// Watches from the first revision until `positions.last`. Only the load writes to this store, one key per revision, so
    /// every revision must arrive, once and in order.
    pub(crate) async fn watch(store: RemoteStore, positions: &Positions) -> Result<Self> {
        let mut history = Self::default();
        let mut position = 1;
        while position < positions.last.load(Ordering::Relaxed) {
            let request = pb::WatchCreateRequest {
                key: PREFIX.into(),
                range_end: prefix_end(PREFIX.as_bytes()).context("the prefix has an end")?,
                start_revision: position + 1,
                ..pb::WatchCreateRequest::default()
            };
            let Ok(Ok(mut handle)) = tokio::time::timeout(REQUEST_TIMEOUT, store.watch(request)).await else {
                tokio::time::sleep(RETRY_INTERVAL).await;
                continue;
            };
            while let Ok(Some(event)) = tokio::time::timeout(SILENCE_MAX, handle.next()).await {
                let events = match event {
                    WatchEvent::Events { events, .. } => events,
                    WatchEvent::Created { .. } | WatchEvent::Progress { .. } => continue,
                    WatchEvent::Canceled { compact_revision: 0, .. } => break,
                    WatchEvent::Canceled { compact_revision, .. } => {
                        bail!("the watch at revision {position} was cancelled by a compaction at {compact_revision}")
                    }
                };
                for event in events.iter() {
                    let kv = event.kv.as_ref().context("an event without a key")?;
                    ensure!(kv.mod_revision == position + 1, "revision {} follows {position}", kv.mod_revision);
                    position = kv.mod_revision;
                    let key = std::str::from_utf8(&kv.key)?;
                    let is_deleted = event.r#type == i32::from(EventType::Delete);
                    let entry = history.keys.entry(key.to_owned()).or_default();
                    if is_deleted {
                        entry.deletes.push(position);
                        continue;
                    }
                    entry.puts.push(position);
                    ensure!(kv.value == entry.value(key), "{key} has another value at revision {position}");
                }
                positions.seen.store(position, Ordering::Relaxed);
                if position >= positions.last.load(Ordering::Relaxed) {
                    break;
                }
            }
        }
        Ok(history)
    }

    /// The keys that exist after `revision`.
    pub(crate) fn state_at(&self, revision: i64) -> State {
        let before = |revisions: &[i64]| revisions.iter().copied().take_while(|at| *at <= revision).collect::<Vec<_>>();
        let keys = self.keys.iter().filter_map(|(key, events)| {
            let events = Events { puts: before(&events.puts), deletes: before(&events.deletes) };
            let written = *events.puts.last()?;
            let exists = events.deletes.last().is_none_or(|deleted| *deleted < written);
            exists.then(|| (key.clone(), (written, events.value(key))))
        });
        keys.collect()
    }

    /// Writes whose effect contradicts their response. An acknowledged write happens once and at the acknowledged revision,
    /// a rejected one never, one with unknown outcome at most once.
    pub(crate) fn violations(&self, records: &[Record]) -> Vec<String> {
        let none = Events::default();
        let mut violations = Vec::new();
        let mut keys = 0;
        for record in records {
            for (key, put) in &record.puts {
                let events = self.keys.get(key).unwrap_or(&none);
                keys += usize::from(!events.puts.is_empty());
                violations.extend(put.broken_by(&events.puts, true).map(|how| format!("put of {key}: {how}")));
                // The key may not have existed when the delete came, unless its put was acknowledged before.
                let existed = matches!(put, Promise::Done(_));
                let delete = record.deletes.get(key).copied().unwrap_or(Promise::NotDone);
                violations
                    .extend(delete.broken_by(&events.deletes, existed).map(|how| format!("delete of {key}: {how}")));
            }
        }
        let counter = self.keys.get(COUNTER).unwrap_or(&none);
        let increments = || records.iter().flat_map(|record| &record.increments);
        for promise in increments() {
            if let Promise::Done(revision) = promise
                && counter.puts.binary_search(revision).is_err()
            {
                violations.push(format!("lost: increment at revision {revision}"));
            }
        }
        let possible = increments().filter(|promise| **promise != Promise::NotDone).count();
        if counter.puts.len() > possible {
            violations.push(format!("{possible} increments were possible, {} happened", counter.puts.len()));
        }
        if self.keys.len() > keys + usize::from(!counter.puts.is_empty()) {
            violations.push("there are keys that no client wrote".to_owned());
        }
        violations
    }
}

impl Events {
    /// The value after the last of these events.
    fn value(&self, key: &str) -> Vec<u8> {
        if key == COUNTER { self.puts.len().to_string().into_bytes() } else { value(key) }
    }
}

impl Promise {
    fn broken_by(self, revisions: &[i64], has_effect: bool) -> Option<String> {
        let how = match (self, revisions) {
            (_, [_, _, ..]) => "applied twice",
            (Self::Done(_), []) if has_effect => "lost",
            (Self::Done(promised), [revision]) if promised != *revision => "applied at another revision",
            (Self::NotDone, [_]) => "applied after it was rejected",
            _ => return None,
        };
        Some(format!("{how}; promised {self:?}, happened at revisions {revisions:?}"))
    }
}
