//! Checks that the operations on one key are linearizable, as if the key were a single register. The algorithm is Wing and Gong's
//! search with Lowe's cache of visited states, as in the checker "porcupine".
//!
//! An operation without a response may take effect at any later time, or never. Each of them doubles the number of possible
//! orders, so those whose value no other operation has seen are left out first.

use std::collections::{BTreeSet, HashSet};

/// A request for one key. Values are numbers, each written once; 0 means that the key does not exist.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Action {
    /// A linearizable read.
    Read {
        /// The value seen.
        found: u64,
    },
    /// An unconditional write; a deletion if the value is 0.
    Write {
        /// The value written.
        value: u64,
    },
    /// A write if the key had the expected value.
    Swap {
        /// The expected value.
        expected: u64,
        /// The value written.
        value: u64,
        /// True if it was written; `None` without a response.
        swapped: Option<bool>,
    },
}

/// One request, with its place in the order of all requests and responses.
#[derive(Debug, Clone, Copy)]
pub struct Step {
    pub action: Action,
    pub called: u64,
    /// `None` if the outcome is unknown: it may take effect at any time after the call, or never.
    pub replied: Option<u64>,
}

/// Search steps after which the result is [`Verdict::Unknown`].
pub const STEPS_MAX: usize = 200_000;

/// Result of the search.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Verdict {
    /// There is an order that explains every response.
    Linearizable,
    /// There is no such order.
    Illegal {
        /// Length of the longest valid order of operations that was found.
        explained: usize,
    },
    /// The search took too many steps.
    Unknown,
}

/// The register's value after the operation; `None` if its response contradicts `value`.
fn step(value: u64, action: Action, replied: bool) -> Option<u64> {
    match action {
        Action::Read { found } => (found == value).then_some(value),
        Action::Write { value: written } => Some(written),
        Action::Swap { expected, value: written, swapped } => {
            let swaps = expected == value;
            match swapped {
                Some(swapped) if replied && swapped != swaps => None,
                _ if swaps => Some(written),
                _ => Some(value),
            }
        }
    }
}

/// Checks the operations on one key, which does not exist at first.
pub fn check(operations: &[Step]) -> Verdict {
    let relevant = without_unseen(operations);
    let mut search = Search::new(&relevant);
    search.run(STEPS_MAX)
}

/// Leaves out writes without a response whose value no other operation has seen. If an order with them explains all responses, then
/// so does the same order without them.
fn without_unseen(operations: &[Step]) -> Vec<Step> {
    let has_failed_swap =
        operations.iter().any(|step| matches!(step.action, Action::Swap { swapped: Some(false), .. }));
    if has_failed_swap {
        // Such a response shows that the key had another value, possibly one of these.
        return operations.to_vec();
    }
    let mut seen: BTreeSet<u64> = BTreeSet::from([0]);
    let is_relevant = |seen: &BTreeSet<u64>, step: &Step| match step.action {
        _ if step.replied.is_some() => true,
        Action::Read { .. } => false,
        Action::Write { value } | Action::Swap { value, .. } => seen.contains(&value),
    };
    loop {
        let relevant = operations.iter().filter(|step| is_relevant(&seen, step));
        let now: BTreeSet<u64> = relevant
            .filter_map(|step| match step.action {
                Action::Read { found } => Some(found),
                Action::Write { .. } => None,
                Action::Swap { expected, .. } => Some(expected),
            })
            .chain([0])
            .collect();
        if now == seen {
            return operations.iter().filter(|step| is_relevant(&seen, step)).copied().collect();
        }
        seen = now;
    }
}

#[derive(Debug, Clone, Copy)]
struct Event {
    operation: usize,
    is_call: bool,
}

/// Doubly linked list over events, by index; 0 is the head.
struct Search<'a> {
    operations: &'a [Step],
    events: Vec<Event>,
    next: Vec<usize>,
    previous: Vec<usize>,
    reply_of: Vec<usize>,
    done: Vec<u64>,
}

impl<'a> Search<'a> {
    fn new(operations: &'a [Step]) -> Search<'a> {
        let mut order: Vec<(u64, Event)> = Vec::with_capacity(2 * operations.len());
        for (operation, what) in operations.iter().enumerate() {
            order.push((what.called, Event { operation, is_call: true }));
            order.push((what.replied.unwrap_or(u64::MAX), Event { operation, is_call: false }));
        }
        order.sort_by_key(|(time, event)| (*time, !event.is_call));
        let mut events = vec![Event { operation: usize::MAX, is_call: false }];
        events.extend(order.into_iter().map(|(_, event)| event));
        let count = events.len();
        let mut reply_of = vec![0; operations.len()];
        for (at, event) in events.iter().enumerate().skip(1).filter(|(_, event)| !event.is_call) {
            reply_of[event.operation] = at;
        }
        Search {
            operations,
            next: (1..=count).collect(),
            previous: (0..count + 1).map(|at| at.saturating_sub(1)).collect(),
            events,
            reply_of,
            done: vec![0; operations.len().div_ceil(64)],
        }
    }

    fn run(&mut self, steps_max: usize) -> Verdict {
        let end = self.events.len();
        let replied = self.operations.iter().filter(|operation| operation.replied.is_some()).count();
        let mut visited: HashSet<(Vec<u64>, u64)> = HashSet::new();
        let mut stack: Vec<(usize, u64)> = Vec::new();
        let mut value = 0;
        let mut explained_replies = 0;
        let mut best = 0;
        let mut at = self.next[0];
        for _ in 0..steps_max {
            // The remaining operations have no response and need not have happened.
            if explained_replies == replied {
                return Verdict::Linearizable;
            }
            best = best.max(stack.len());
            let event = (at < end).then(|| self.events[at]);
            match event {
                Some(event) if event.is_call => {
                    let operation = self.operations[event.operation];
                    let next_value = step(value, operation.action, operation.replied.is_some());
                    let fresh = next_value.is_some_and(|next_value| {
                        self.mark(event.operation, true);
                        let fresh = visited.insert((self.done.clone(), next_value));
                        if !fresh {
                            self.mark(event.operation, false);
                        }
                        fresh
                    });
                    if let Some(next_value) = next_value.filter(|_| fresh) {
                        stack.push((at, value));
                        value = next_value;
                        explained_replies += usize::from(operation.replied.is_some());
                        self.lift(at);
                        at = self.next[0];
                    } else {
                        at = self.next[at];
                    }
                }
                // A response whose operation has no place in the order yet, or the end: undo the last placement.
                _ => {
                    let Some((call, before)) = stack.pop() else { return Verdict::Illegal { explained: best } };
                    let operation = self.events[call].operation;
                    value = before;
                    explained_replies -= usize::from(self.operations[operation].replied.is_some());
                    self.mark(operation, false);
                    self.unlift(call);
                    at = self.next[call];
                }
            }
        }
        Verdict::Unknown
    }

    fn mark(&mut self, operation: usize, done: bool) {
        let bit = 1 << (operation % 64);
        match done {
            true => self.done[operation / 64] |= bit,
            false => self.done[operation / 64] &= !bit,
        }
    }

    /// Removes a call and its response from the list.
    fn lift(&mut self, call: usize) {
        for at in [call, self.reply_of[self.events[call].operation]] {
            let (previous, next) = (self.previous[at], self.next[at]);
            self.next[previous] = next;
            self.previous[next] = previous;
        }
    }

    /// Inserts them again, in the opposite order.
    fn unlift(&mut self, call: usize) {
        for at in [self.reply_of[self.events[call].operation], call] {
            let (previous, next) = (self.previous[at], self.next[at]);
            self.next[previous] = at;
            self.previous[next] = at;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn operation(action: Action, call: u64, reply: u64) -> Step {
        Step { action, called: call, replied: (reply > 0).then_some(reply) }
    }

    fn read(found: u64, call: u64, reply: u64) -> Step {
        operation(Action::Read { found }, call, reply)
    }

    fn write(value: u64, call: u64, reply: u64) -> Step {
        operation(Action::Write { value }, call, reply)
    }

    fn swap(expected: u64, value: u64, swapped: Option<bool>, call: u64, reply: u64) -> Step {
        operation(Action::Swap { expected, value, swapped }, call, reply)
    }

    fn is_linearizable(operations: &[Step]) -> bool {
        match check(operations) {
            Verdict::Linearizable => true,
            Verdict::Illegal { .. } => false,
            Verdict::Unknown => panic!("a short history was not decided"),
        }
    }

    // proves: ST-37
    #[test]
    fn only_histories_of_a_register_are_linearizable() {
        assert!(is_linearizable(&[]));
        assert!(is_linearizable(&[write(1, 1, 2), read(1, 3, 4)]));
        assert!(!is_linearizable(&[write(1, 1, 2), read(0, 3, 4)]), "stale read");
        assert!(!is_linearizable(&[read(1, 1, 2), write(1, 3, 4)]), "read from the future");
        assert!(is_linearizable(&[write(1, 1, 10), read(0, 2, 3), read(1, 4, 5)]), "concurrent write");
        assert!(!is_linearizable(&[write(1, 1, 10), read(1, 2, 3), read(0, 4, 5)]), "value goes back");
        assert!(is_linearizable(&[write(1, 1, 2), write(2, 3, 0), read(1, 4, 5), read(2, 6, 7)]), "unknown, late");
        assert!(is_linearizable(&[write(1, 1, 2), write(2, 3, 0), read(1, 4, 5)]), "unknown, never");
        assert!(!is_linearizable(&[write(2, 3, 0), read(2, 4, 5), read(0, 6, 7)]), "unknown write is undone");
        assert!(!is_linearizable(&[read(2, 1, 2), write(2, 3, 0)]), "unknown write before its call");
    }

    #[test]
    fn responses_of_conditional_writes_are_checked() {
        assert!(is_linearizable(&[swap(0, 1, Some(true), 1, 2), read(1, 3, 4)]));
        assert!(!is_linearizable(&[swap(0, 1, Some(false), 1, 2)]), "failed although the key had the expected value");
        let both = [swap(0, 1, Some(true), 1, 10), swap(0, 2, Some(true), 2, 11)];
        assert!(!is_linearizable(&both), "two winners");
        assert!(is_linearizable(&[write(5, 1, 2), swap(5, 6, None, 3, 0), read(6, 4, 5)]));
        assert!(is_linearizable(&[write(5, 1, 2), swap(4, 6, None, 3, 0), read(5, 4, 5)]));
        assert!(!is_linearizable(&[write(5, 1, 2), swap(4, 6, None, 3, 0), read(6, 4, 5)]));
    }

    #[test]
    fn many_writes_without_a_response_are_no_obstacle() {
        let mut operations: Vec<_> = (1..=200).map(|value| write(value, value, 0)).collect();
        operations.extend([swap(150, 300, None, 201, 0), swap(300, 301, None, 202, 0), read(301, 203, 204)]);
        assert!(is_linearizable(&operations));
        operations.push(read(150, 205, 206));
        assert!(!is_linearizable(&operations));
    }

    #[test]
    fn the_order_of_many_concurrent_writes_is_found() {
        let mut operations: Vec<_> = (1..=12).map(|value| write(value, value, 100 + value)).collect();
        operations.push(read(7, 200, 201));
        assert!(is_linearizable(&operations));
        operations.push(read(8, 202, 203));
        assert!(!is_linearizable(&operations));
    }
}
