//! Decides which events are created, counted or dropped. Pure.
//!
//! The rules are those of client-go's event correlator (`tools/record`): equal events are one object with a count, many
//! events that differ only in their message are combined into one, and the rate of events about one object is limited.
//! Events in the newer form (`tools/events`) are only counted, regardless of their message.

use super::Note;
use jiff::Timestamp;
use std::collections::{HashMap, HashSet};
use std::hash::{BuildHasher, RandomState};

/// Entries in each map of the correlator. A full map is cleared, and equal events become new objects (client-go: 4,096).
const REMEMBERED_MAX: usize = 4096;
/// Events about one object for one reason are combined from this number of different messages on (client-go: 10).
const MESSAGES_MAX: usize = 10;
/// Seconds without a similar event after which messages are distinguished again (client-go: 10 min).
const COMBINED_SECONDS: i64 = 600;
/// Seconds without a repetition after which an event in the newer form becomes a new object (client-go: 6 min).
const SERIES_SECONDS: i64 = 360;
/// Events of one source and type about one object that can be posted at once (client-go: 25).
const BURST_EVENTS: f64 = 25.0;
/// Seconds until one more of them can be posted (client-go: 5 min).
const REFILL_SECONDS: f64 = 300.0;
/// Prefix of the message of a combined event.
const COMBINED: &str = "(combined from similar events): ";

/// Decision about an event.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Decision {
    /// Create an event.
    Create,
    /// Update the event of this name to this count.
    Repeat(String, i32),
    /// Drop it: there were too many events about this object.
    Drop,
}

/// Recently posted events, stored as hashes because messages can be long.
#[derive(Debug, Default)]
pub(super) struct Correlator {
    hasher: RandomState,
    known: HashMap<u64, Known>,
    /// Messages of similar events, with the time of the last one.
    messages: HashMap<u64, (HashSet<u64>, Timestamp)>,
    /// Events that can still be posted, as of this time.
    budgets: HashMap<u64, (f64, Timestamp)>,
}

#[derive(Debug)]
struct Known {
    name: String,
    count: i32,
    last: Timestamp,
}

impl Correlator {
    /// Decides about an event and remembers it under `name`, its name if it is created. Changes the message of a combined
    /// event.
    pub(super) fn decide(&mut self, note: &mut Note, name: &str, now: Timestamp) -> Decision {
        self.clear_full_maps();
        let object = &note.object;
        let texts = [&object.kind, &object.namespace, &object.name, &object.uid, &object.api_version];
        let texts = texts.map(|text| text.as_deref().unwrap_or_default());
        let subject = self.hasher.hash_one((note.component, texts, note.level));
        let similar = self.hasher.hash_one((subject, &note.reason));
        if note.action.is_some() {
            let version = object.resource_version.as_deref().unwrap_or_default();
            let key = self.hasher.hash_one((similar, version));
            return self.count(key, name, now, Some(SERIES_SECONDS));
        }
        let message = self.hasher.hash_one(&note.message);
        let (messages, last) = self.messages.entry(similar).or_insert_with(|| (HashSet::new(), now));
        if now.as_second() - last.as_second() > COMBINED_SECONDS {
            messages.clear();
        }
        *last = now;
        let key = if messages.contains(&message) || messages.len() + 1 < MESSAGES_MAX {
            messages.insert(message);
            self.hasher.hash_one((similar, &object.field_path, message))
        } else {
            note.message.insert_str(0, COMBINED);
            note.is_combined = true;
            similar
        };
        let decision = self.count(key, name, now, None);
        if self.exceeds_rate(subject, now) { Decision::Drop } else { decision }
    }

    fn count(&mut self, key: u64, name: &str, now: Timestamp, seconds_max: Option<i64>) -> Decision {
        let is_old = |known: &Known| seconds_max.is_some_and(|max| now.as_second() - known.last.as_second() > max);
        match self.known.get_mut(&key) {
            Some(known) if !is_old(known) => {
                known.count = known.count.saturating_add(1);
                known.last = now;
                Decision::Repeat(known.name.clone(), known.count)
            }
            _ => {
                self.known.insert(key, Known { name: name.to_owned(), count: 1, last: now });
                Decision::Create
            }
        }
    }

    fn exceeds_rate(&mut self, subject: u64, now: Timestamp) -> bool {
        let budget = self.budgets.entry(subject).or_insert((BURST_EVENTS, now));
        let refilled = now.duration_since(budget.1).as_secs_f64().max(0.0) / REFILL_SECONDS;
        *budget = ((budget.0 + refilled).min(BURST_EVENTS), now);
        if budget.0 < 1.0 {
            return true;
        }
        budget.0 -= 1.0;
        false
    }

    fn clear_full_maps(&mut self) {
        if self.known.len() >= REMEMBERED_MAX {
            self.known.clear();
        }
        if self.messages.len() >= REMEMBERED_MAX {
            self.messages.clear();
        }
        if self.budgets.len() >= REMEMBERED_MAX {
            self.budgets.clear();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::Level;
    use super::*;
    use k8s_openapi::api::core::v1::ObjectReference;

    fn note(message: &str, action: Option<&'static str>) -> Note {
        Note {
            component: "replicaset-controller",
            host: None,
            level: Level::Normal,
            reason: "SuccessfulCreate".to_owned(),
            message: message.to_owned(),
            object: ObjectReference { uid: Some("u".to_owned()), ..ObjectReference::default() },
            action,
            is_combined: false,
        }
    }

    fn at(second: i64) -> Timestamp {
        Timestamp::from_second(second).unwrap()
    }

    fn decide(correlator: &mut Correlator, message: &str, second: i64) -> (Decision, String) {
        let mut note = note(message, None);
        let decision = correlator.decide(&mut note, message, at(second));
        (decision, note.message)
    }

    #[test]
    fn equal_events_about_two_containers_are_counted_separately() {
        let mut correlator = Correlator::default();
        for container in ["spec.containers{a}", "spec.containers{b}"] {
            let mut note = note("Started", None);
            note.object.field_path = Some(container.to_owned());
            assert_eq!(correlator.decide(&mut note, container, at(0)), Decision::Create);
            assert_eq!(correlator.decide(&mut note, container, at(1)), Decision::Repeat(container.to_owned(), 2));
        }
    }

    #[test]
    fn equal_events_are_counted() {
        let mut correlator = Correlator::default();
        assert_eq!(decide(&mut correlator, "x", 0).0, Decision::Create);
        assert_eq!(decide(&mut correlator, "y", 0).0, Decision::Create);
        assert_eq!(decide(&mut correlator, "x", 9).0, Decision::Repeat("x".to_owned(), 2));
    }

    #[test]
    fn events_are_combined_from_the_tenth_message_on_and_dropped_beyond_the_burst() {
        let mut correlator = Correlator::default();
        let decisions: Vec<_> = (1..=27).map(|turn| decide(&mut correlator, &turn.to_string(), 0)).collect();
        assert_eq!(decisions[8], (Decision::Create, "9".to_owned()));
        assert_eq!(decisions[9], (Decision::Create, "(combined from similar events): 10".to_owned()));
        let repeated = Decision::Repeat("10".to_owned(), 16);
        assert_eq!(decisions[24], (repeated, "(combined from similar events): 25".to_owned()));
        assert_eq!((&decisions[25].0, &decisions[26].0), (&Decision::Drop, &Decision::Drop));
        assert_eq!(decide(&mut correlator, "28", 300).0, Decision::Repeat("10".to_owned(), 19));
        assert_eq!(decide(&mut correlator, "29", 1000), (Decision::Create, "29".to_owned()));
    }

    #[test]
    fn each_event_type_has_its_own_burst_and_combined_events_are_marked() {
        let mut correlator = Correlator::default();
        for turn in 1..=26 {
            let last = decide(&mut correlator, &turn.to_string(), 0).0;
            assert_eq!(last == Decision::Drop, turn == 26, "{turn}");
        }
        let mut other = Note { level: Level::Warning, ..note("w", None) };
        assert_eq!(correlator.decide(&mut other, "w", at(0)), Decision::Create);
        assert!(!other.is_combined);
        let mut late = note("27", None);
        correlator.decide(&mut late, "27", at(0));
        assert!(late.is_combined);
    }

    #[test]
    fn events_in_the_newer_form_are_counted_regardless_of_their_message() {
        let mut correlator = Correlator::default();
        let mut decide =
            |message: &str, second| correlator.decide(&mut note(message, Some("Scheduling")), message, at(second));
        assert_eq!(decide("0/1 nodes", 0), Decision::Create);
        assert_eq!(decide("0/2 nodes", 60), Decision::Repeat("0/1 nodes".to_owned(), 2));
        assert_eq!(decide("0/3 nodes", 500), Decision::Create, "a series ends after six minutes without an event");
    }

    #[test]
    fn events_are_posted_after_the_clock_was_set_back() {
        let mut correlator = Correlator::default();
        assert_eq!(decide(&mut correlator, "x", 86_400).0, Decision::Create);
        assert_eq!(decide(&mut correlator, "y", 0).0, Decision::Create);
    }
}
