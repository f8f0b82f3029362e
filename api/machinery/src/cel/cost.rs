//! The cost of evaluations, in the units of cel-go: 1 for an operation or an item of a list, 0.1 for a byte of text.

use super::ast::HEIGHT_MAX;
use super::{EvalError, Outcome, failed};
use std::cell::Cell;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed};

/// Limit for all rules of a custom resource, or all expressions of a binding of a policy.
pub const REQUEST_COST_MAX: u64 = 10_000_000;
/// Limit for the match conditions of a webhook or a policy.
pub const CONDITIONS_COST_MAX: u64 = 2_500_000;
/// The cost of about a millisecond. Nearly all requests need less.
pub const BRIEF_COST_MAX: u64 = 50_000;
/// Limit for one evaluation.
const CALL_COST_MAX: u64 = 1_000_000;
/// Costs are counted in bytes, of which a unit has this many.
const UNIT_BYTES: u64 = 10;

/// The cost that some evaluations of one task may have together. Further evaluations fail.
#[derive(Debug)]
pub struct Budget {
    limit: u64,
    spent: AtomicU64,
    /// Sum of the heights of the running evaluations. One begins within another to compute a variable.
    height: AtomicUsize,
}

impl Budget {
    pub fn new(cost_max: u64) -> Self {
        Self { limit: cost_max.saturating_mul(UNIT_BYTES), spent: AtomicU64::new(0), height: AtomicUsize::new(0) }
    }

    /// True if an evaluation has failed with [`EvalError::Budget`].
    pub fn is_exhausted(&self) -> bool {
        self.spent.load(Relaxed) > self.limit
    }

    /// Runs one evaluation of a tree of this height.
    pub(super) fn run<T>(&self, height: usize, work: impl FnOnce(&Meter) -> Outcome<T>) -> Outcome<T> {
        let outer = self.height.load(Relaxed);
        if outer + height > HEIGHT_MAX {
            return Err(failed("max recursion depth exceeded"));
        }
        let limit = self.limit.saturating_sub(self.spent.load(Relaxed)).min(CALL_COST_MAX * UNIT_BYTES);
        let meter = Meter { limit, spent: Cell::new(0) };
        self.height.store(outer + height, Relaxed);
        let result = work(&meter);
        self.height.store(outer, Relaxed);
        let spent = meter.spent.get().min(limit + 1);
        if self.spent.fetch_add(spent, Relaxed) + spent > self.limit { Err(EvalError::Budget) } else { result }
    }
}

/// Counts the cost of one evaluation. Work is charged before it is done.
pub(super) struct Meter {
    limit: u64,
    spent: Cell<u64>,
}

impl Meter {
    pub(super) fn units(&self, count: usize) -> Outcome<()> {
        self.bytes(count.saturating_mul(UNIT_BYTES as usize))
    }

    pub(super) fn bytes(&self, count: usize) -> Outcome<()> {
        self.spent.set(self.spent.get().saturating_add(count as u64));
        if self.spent.get() > self.limit { Err(EvalError::CallCost) } else { Ok(()) }
    }

    /// Charges bytes that are only counted or compared as a key. They are free in cel-go, and nearly so here.
    pub(super) fn scan(&self, count: usize) -> Outcome<()> {
        self.bytes(count / 32)
    }
}
