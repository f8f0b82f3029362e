//! Keeps the compiled schemas that were used last. A compiled schema takes several times the memory of its definition, and in a
//! cluster with many definitions most are rarely written to. Reads of objects in their stored version need none.

use crate::registry::lane::Lane;
use api_machinery::schema::Schema;
use parking_lot::Mutex;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Weak};

/// Versions whose schemas stay compiled. A further one replaces the least recently used, which its next request compiles again.
const COMPILED_MAX: usize = 128;

/// The compiled schemas of all definitions.
#[derive(Default)]
pub(super) struct Schemas {
    /// The slots that have a schema, in the order of their compilation.
    filled: Mutex<Vec<Weak<Slot>>>,
    /// Number of compilations so far. It serves as a clock that requests only read.
    compilations: AtomicU64,
}

/// The compiled schema of one version, if there is one.
#[derive(Default)]
pub(super) struct Slot {
    schema: Mutex<Option<Arc<Schema>>>,
    /// [`Schemas::compilations`] at the last use.
    used: AtomicU64,
    /// Locked during a compilation. `schema` is not, so that checking or emptying the slot never waits for one.
    compiling: Mutex<()>,
    /// Held by the one request that waits for the slow lane or compiles there.
    turn: tokio::sync::Mutex<()>,
}

impl Slot {
    pub(super) fn is_empty(&self) -> bool {
        self.schema.lock().is_none()
    }
}

impl Schemas {
    /// The schema of a slot. If it is empty, one caller compiles it while the others wait.
    pub(super) fn get(&self, slot: &Arc<Slot>, compile: impl FnOnce() -> Schema) -> Arc<Schema> {
        if let Some(schema) = self.kept(slot) {
            return schema;
        }
        let compiling = slot.compiling.lock();
        if let Some(schema) = self.kept(slot) {
            return schema;
        }
        let schema = Arc::new(compile());
        *slot.schema.lock() = Some(Arc::clone(&schema));
        slot.used.store(self.compilations.fetch_add(1, Relaxed) + 1, Relaxed);
        drop(compiling);
        if let Some(replaced) = self.add(slot) {
            *replaced.schema.lock() = None;
        }
        schema
    }

    /// Fills an empty slot in the slow lane. Concurrent callers share one compilation, and wait without blocking their threads.
    pub(super) async fn fill_in_lane(&self, slot: &Arc<Slot>, lane: &Lane, compile: impl FnOnce() -> Schema) {
        let _turn = slot.turn.lock().await;
        if slot.is_empty() {
            lane.run(|| self.get(slot, compile)).await;
        }
    }

    fn kept(&self, slot: &Slot) -> Option<Arc<Schema>> {
        let schema = slot.schema.lock().clone()?;
        slot.used.store(self.compilations.load(Relaxed), Relaxed);
        Some(schema)
    }

    /// Records a filled slot. Returns the one that must be emptied for it.
    fn add(&self, slot: &Arc<Slot>) -> Option<Arc<Slot>> {
        let mut filled = self.filled.lock();
        filled.retain(|other| other.strong_count() > 0);
        filled.push(Arc::downgrade(slot));
        if filled.len() <= COMPILED_MAX {
            return None;
        }
        let oldest = (0..COMPILED_MAX).min_by_key(|at| filled[*at].upgrade().map(|other| other.used.load(Relaxed)))?;
        filled.remove(oldest).upgrade()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// True if the schema had to be compiled.
    fn compiles(schemas: &Schemas, slot: &Arc<Slot>) -> bool {
        let mut has_compiled = false;
        schemas.get(slot, || {
            has_compiled = true;
            Schema::new(Vec::new())
        });
        has_compiled
    }

    #[test]
    fn the_least_recently_used_schema_is_released() {
        let (schemas, busy) = (Schemas::default(), Arc::default());
        let others: Vec<Arc<Slot>> = (0..2 * COMPILED_MAX).map(|_| Arc::default()).collect();
        assert!(compiles(&schemas, &busy));
        for other in &others {
            assert!(compiles(&schemas, other));
            assert!(!compiles(&schemas, &busy));
        }
        assert_eq!(others.iter().filter(|other| other.schema.lock().is_some()).count(), COMPILED_MAX - 1);
        assert!(compiles(&schemas, &others[0]));
    }

    #[test]
    fn the_schemas_of_replaced_definitions_displace_no_others() {
        let (schemas, quiet) = (Schemas::default(), Arc::default());
        assert!(compiles(&schemas, &quiet));
        for _ in 0..2 * COMPILED_MAX {
            assert!(compiles(&schemas, &Arc::default()));
        }
        assert!(!compiles(&schemas, &quiet));
    }

    #[tokio::test]
    async fn concurrent_callers_share_one_compilation_in_the_lane() {
        let (schemas, slot, lane) = (Schemas::default(), Arc::<Slot>::default(), Lane::default());
        let fill = || Box::pin(schemas.fill_in_lane(&slot, &lane, || Schema::new(Vec::new())));
        let (slots, mut first, mut second) = (lane.fill(), fill(), fill());
        assert!(futures::poll!(&mut first).is_pending());
        assert!(futures::poll!(&mut second).is_pending());
        drop(slots);
        first.await;
        let _slots = lane.fill();
        assert!(futures::poll!(&mut second).is_ready());
        assert_eq!(schemas.compilations.load(Relaxed), 1);
    }
}
