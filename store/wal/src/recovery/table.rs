//! Recovery policy: what to do with a segment, given the state of its bytes. [`ROWS`] holds the whole policy. A test
//! checks that exactly one row matches every combination.
//!
//! The reasoning: one batch is in flight at a time, each batch is written after the last one and synced before the
//! next, and a segment is sealed before the next one gets a batch. So a crash can corrupt only bytes that no valid
//! batch follows. If a valid batch follows corrupt bytes, in this segment or a later one, the corrupt bytes had been
//! acknowledged. That is damage, and the log does not open.

use crate::error::Damage;

/// Length of the file compared with its header.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Length {
    /// At least as long as the header requires, or the header is unreadable.
    Full,
    /// Shorter than the header requires, or shorter than a header.
    Short,
}

/// State of the segment header.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Header {
    /// Valid.
    Good,
    /// Wrong magic or checksum.
    Bad,
    /// Another format version.
    OtherVersion,
    /// Header of another log, or of a segment with another file name.
    Foreign,
}

/// Position of the segment relative to the one before it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Chain {
    /// It is the first segment, or its sequence and first batch follow those of the one before.
    Follows,
    /// Segments are missing before this one: either they were purged and older ones were left over, or they were lost.
    Gap,
}

/// State of the bytes after the last valid batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Stop {
    /// The last batch was the seal.
    Sealed,
    /// A block of zeroes.
    Zero,
    /// Other bytes in a recycled file: either stale bytes of its earlier use or a torn batch header.
    Stale,
    /// Other bytes in a new file, which was all zeroes: a torn batch header.
    TornHeader,
    /// A valid batch header whose records are corrupt.
    TornBody,
    /// A valid batch header with an unexpected sequence.
    OtherBatch,
}

/// Presence of a valid batch header anywhere after that position.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Later {
    No,
    Yes,
}

/// Segments after this one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Following {
    None,
    /// One complete segment without a batch: an interrupted rotation.
    Empty,
    /// Segments with batches, or unreadable ones.
    Batches,
}

/// Action for a segment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Decision {
    /// The segment is complete; continue with the next one.
    Next,
    /// Ignore the segments before this one and begin the log here. If the purge position at the end of the log does not
    /// cover everything missing, the log is rejected with [`Damage::MissingSegment`].
    StartHere,
    /// The log ends here. New batches are written at this position.
    End,
    /// The log ends here with a torn batch that was not acknowledged. Clear its header and log a warning.
    Cut,
    /// Turn the empty next segment into a spare, then do the same as for [`Decision::End`].
    EndAndUnrotate,
    /// Turn the empty next segment into a spare, then do the same as for [`Decision::Cut`].
    CutAndUnrotate,
    /// Do not open the log, and change nothing on disk.
    Reject(Damage),
}

/// State of one segment on disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Facts {
    pub length: Length,
    pub header: Header,
    pub chain: Chain,
    pub stop: Stop,
    pub later: Later,
    pub following: Following,
}

/// One row of the table. It matches if every fact is in its column's list.
#[derive(Debug)]
pub struct Row {
    length: &'static [Length],
    header: &'static [Header],
    chain: &'static [Chain],
    stop: &'static [Stop],
    later: &'static [Later],
    following: &'static [Following],
    pub decision: Decision,
}

impl Row {
    pub fn matches(&self, facts: &Facts) -> bool {
        self.length.contains(&facts.length)
            && self.header.contains(&facts.header)
            && self.chain.contains(&facts.chain)
            && self.stop.contains(&facts.stop)
            && self.later.contains(&facts.later)
            && self.following.contains(&facts.following)
    }
}

/// Looks up the decision for a segment.
pub fn decide(facts: &Facts) -> Decision {
    ROWS.iter().find(|row| row.matches(facts)).expect("a test proves that the table is complete").decision
}

// Columns of the table: `ANY_*` matches every value; the other names are variants of the enums above.
const ANY_LENGTH: &[Length] = &[Length::Full, Length::Short];
const FULL: &[Length] = &[Length::Full];
const SHORT: &[Length] = &[Length::Short];
#[cfg(test)]
const ANY_HEADER: &[Header] = &[Header::Good, Header::Bad, Header::OtherVersion, Header::Foreign];
const GOOD: &[Header] = &[Header::Good];
const BAD: &[Header] = &[Header::Bad];
const OTHER_VERSION: &[Header] = &[Header::OtherVersion];
const FOREIGN: &[Header] = &[Header::Foreign];
const ANY_CHAIN: &[Chain] = &[Chain::Follows, Chain::Gap];
const FOLLOWS: &[Chain] = &[Chain::Follows];
const GAP: &[Chain] = &[Chain::Gap];
const ANY_STOP: &[Stop] = &[Stop::Sealed, Stop::Zero, Stop::Stale, Stop::TornHeader, Stop::TornBody, Stop::OtherBatch];
const SEALED: &[Stop] = &[Stop::Sealed];
const CLEAN: &[Stop] = &[Stop::Zero, Stop::Stale];
const TORN: &[Stop] = &[Stop::TornHeader, Stop::TornBody];
const CLEAN_OR_TORN: &[Stop] = &[Stop::Zero, Stop::Stale, Stop::TornHeader, Stop::TornBody];
const OTHER_BATCH: &[Stop] = &[Stop::OtherBatch];
const ANY_LATER: &[Later] = &[Later::No, Later::Yes];
const NO: &[Later] = &[Later::No];
const YES: &[Later] = &[Later::Yes];
const ANY_FOLLOWING: &[Following] = &[Following::None, Following::Empty, Following::Batches];
const NONE: &[Following] = &[Following::None];
const EMPTY: &[Following] = &[Following::Empty];
const BATCHES: &[Following] = &[Following::Batches];
const SOME: &[Following] = &[Following::Empty, Following::Batches];

const fn row(
    length: &'static [Length],
    header: &'static [Header],
    chain: &'static [Chain],
    stop: &'static [Stop],
    later: &'static [Later],
    following: &'static [Following],
    decision: Decision,
) -> Row {
    Row { length, header, chain, stop, later, following, decision }
}

/// The recovery policy.
#[rustfmt::skip]
pub const ROWS: &[Row] = &[
    //  length      header         chain      stop           later      following      decision
    row(ANY_LENGTH, BAD,           ANY_CHAIN, ANY_STOP,      ANY_LATER, ANY_FOLLOWING, Decision::Reject(Damage::SegmentHeader)),
    row(ANY_LENGTH, OTHER_VERSION, ANY_CHAIN, ANY_STOP,      ANY_LATER, ANY_FOLLOWING, Decision::Reject(Damage::Version)),
    row(ANY_LENGTH, FOREIGN,       ANY_CHAIN, ANY_STOP,      ANY_LATER, ANY_FOLLOWING, Decision::Reject(Damage::ForeignSegment)),
    row(SHORT,      GOOD,          ANY_CHAIN, ANY_STOP,      ANY_LATER, ANY_FOLLOWING, Decision::Reject(Damage::ShortFile)),
    row(FULL,       GOOD,          GAP,       ANY_STOP,      ANY_LATER, ANY_FOLLOWING, Decision::StartHere),
    row(FULL,       GOOD,          FOLLOWS,   OTHER_BATCH,   ANY_LATER, ANY_FOLLOWING, Decision::Reject(Damage::BatchSequence)),
    row(FULL,       GOOD,          FOLLOWS,   SEALED,        YES,       ANY_FOLLOWING, Decision::Reject(Damage::AfterSeal)),
    row(FULL,       GOOD,          FOLLOWS,   SEALED,        NO,        NONE,          Decision::Reject(Damage::MissingNextSegment)),
    row(FULL,       GOOD,          FOLLOWS,   SEALED,        NO,        SOME,          Decision::Next),
    row(FULL,       GOOD,          FOLLOWS,   CLEAN_OR_TORN, YES,       ANY_FOLLOWING, Decision::Reject(Damage::MiddleBatch)),
    row(FULL,       GOOD,          FOLLOWS,   CLEAN_OR_TORN, NO,        BATCHES,       Decision::Reject(Damage::LostTail)),
    row(FULL,       GOOD,          FOLLOWS,   CLEAN,         NO,        NONE,          Decision::End),
    row(FULL,       GOOD,          FOLLOWS,   CLEAN,         NO,        EMPTY,         Decision::EndAndUnrotate),
    row(FULL,       GOOD,          FOLLOWS,   TORN,          NO,        NONE,          Decision::Cut),
    row(FULL,       GOOD,          FOLLOWS,   TORN,          NO,        EMPTY,         Decision::CutAndUnrotate),
];

#[cfg(test)]
mod tests {
    use super::*;

    fn all_facts() -> Vec<Facts> {
        let mut all = Vec::new();
        for &length in ANY_LENGTH {
            for &header in ANY_HEADER {
                for &chain in ANY_CHAIN {
                    for &stop in ANY_STOP {
                        for &later in ANY_LATER {
                            for &following in ANY_FOLLOWING {
                                all.push(Facts { length, header, chain, stop, later, following });
                            }
                        }
                    }
                }
            }
        }
        all
    }

    #[test]
    fn every_combination_of_facts_matches_exactly_one_row() {
        let all = all_facts();
        assert_eq!(all.len(), 2 * 4 * 2 * 6 * 2 * 3);
        for facts in all {
            let rows: Vec<_> = ROWS.iter().filter(|row| row.matches(&facts)).map(|row| row.decision).collect();
            assert_eq!(rows.len(), 1, "{facts:?}: {rows:?}");
        }
    }

    #[test]
    fn every_row_matches_a_combination_of_facts() {
        let all = all_facts();
        for row in ROWS {
            assert!(all.iter().any(|facts| row.matches(facts)), "{row:?}");
        }
    }

    #[test]
    fn corrupt_bytes_before_a_valid_batch_are_never_dropped() {
        for facts in all_facts() {
            let decision = decide(&facts);
            if facts.later == Later::Yes || facts.following == Following::Batches {
                let kept = matches!(decision, Decision::Reject(_) | Decision::Next | Decision::StartHere);
                assert!(kept, "{facts:?}: {decision:?}");
                assert!(decision != Decision::Next || facts.stop == Stop::Sealed, "{facts:?}");
            }
        }
    }
}
