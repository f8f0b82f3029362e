//! The cost of evaluations, in the units of cel-go: 1 for an operation or an item of a list, 0.1 for a byte of text.

use super::ast::HEIGHT_MAX;
use super::{EvalError, Outcome, failed};
use std::cell::Cell;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed};
use std::time::{Duration, Instant};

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
/// Steps of a search with a regular expression that take about as long as other work with the cost of a byte.
const STRICT_STEPS_PER_BYTE: usize = 2;
/// Fewest evaluations that can reach a time limit. One alone may only have been slow because the machine was paused.
const SLOW_EVALUATIONS_MIN: u32 = 3;

/// The cost that some evaluations of one task may have together. Further evaluations fail.
#[derive(Debug)]
pub struct Budget {
    limit: u64,
    spent: AtomicU64,
    /// Sum of the heights of the running evaluations. One begins within another to compute a variable.
    height: AtomicUsize,
    is_strict: bool,
    time_max: Option<Duration>,
    /// Duration of the evaluations so far; measured only with `time_max`.
    spent_nanos: AtomicU64,
}

impl Budget {
    pub fn new(cost_max: u64) -> Self {
        let limit = cost_max.saturating_mul(UNIT_BYTES);
        Self {
            limit,
            spent: AtomicU64::new(0),
            height: AtomicUsize::new(0),
            is_strict: false,
            time_max: None,
            spent_nanos: AtomicU64::new(0),
        }
    }

    /// A budget for expressions that any user can write. It charges the worst cases of regular expressions, parsers and comparisons in full.
    pub fn strict(cost_max: u64) -> Self {
        Self { is_strict: true, ..Self::new(cost_max) }
    }

    /// Also exhausts the budget when the evaluations have taken this time together, in case an operation is slower than its cost
    /// suggests. A running evaluation is not interrupted.
    pub fn with_time_max(self, time_max: Duration) -> Self {
        Self { time_max: Some(time_max), ..self }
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
        let meter = Meter { limit, spent: Cell::new(0), is_strict: self.is_strict };
        self.height.store(outer + height, Relaxed);
        let timer = self.time_max.filter(|_| outer == 0).map(|time_max| (Instant::now(), time_max));
        let result = work(&meter);
        self.height.store(outer, Relaxed);
        if let Some((started, time_max)) = timer {
            let counted = started.elapsed().min(time_max / SLOW_EVALUATIONS_MIN);
            let nanos = u64::try_from(counted.as_nanos()).unwrap_or_default();
            if Duration::from_nanos(self.spent_nanos.fetch_add(nanos, Relaxed) + nanos) >= time_max {
                self.spent.fetch_max(self.limit.saturating_add(1), Relaxed);
            }
        }
        let spent = meter.spent.get().min(limit + 1);
        if self.spent.fetch_add(spent, Relaxed) + spent > self.limit { Err(EvalError::Budget) } else { result }
    }
}

/// Counts the cost of one evaluation. Work is charged before it is done.
pub(super) struct Meter {
    limit: u64,
    spent: Cell<u64>,
    is_strict: bool,
}

impl Meter {
    pub(super) fn units(&self, count: usize) -> Outcome<()> {
        self.bytes(count.saturating_mul(UNIT_BYTES as usize))
    }

    pub(super) fn bytes(&self, count: usize) -> Outcome<()> {
        self.spent.set(self.spent.get().saturating_add(count as u64));
        if self.spent.get() > self.limit { Err(EvalError::CallCost) } else { Ok(()) }
    }

    /// Charges bytes that take long to parse, or values that are compared. In a strict budget each costs a unit.
    pub(super) fn slow_steps(&self, count: usize) -> Outcome<()> {
        if self.is_strict { self.units(count) } else { self.bytes(count) }
    }

    /// The bytes to charge for steps that a search takes at worst.
    pub(super) fn steps_as_bytes(&self, steps: usize, steps_per_byte: usize) -> usize {
        steps / if self.is_strict { STRICT_STEPS_PER_BYTE } else { steps_per_byte }
    }

    /// Charges bytes that are only counted or compared as a key. They are free in cel-go, and nearly so here.
    pub(super) fn scan(&self, count: usize) -> Outcome<()> {
        self.bytes(count / 32)
    }
}
