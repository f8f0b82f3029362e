//! Shuffle sharding: the hash of a flow selects a few candidate queues.
//!
//! Two flows rarely have all candidates in common, so a flow that fills its own queues leaves most others a free one.

/// Maximum number of candidates that a flow can have: a valid priority level uses at most 60 bits of the hash.
pub const HAND_MAX: usize = 15;

/// Fills `hand` with different queues below `queues`, in ascending order. It must not be longer than `queues`.
pub fn deal(mut hash: u64, queues: u32, hand: &mut [u32]) {
    for dealt in 0..hand.len() {
        // One digit of the hash selects among the queues that are left.
        let left = u64::from(queues).saturating_sub(dealt as u64).max(1);
        let mut queue = (hash % left) as u32;
        hash /= left;
        let mut at = 0;
        while at < dealt && hand[at] <= queue {
            queue += 1;
            at += 1;
        }
        hand.copy_within(at..dealt, at + 1);
        hand[at] = queue;
    }
}

/// One of the queues that [`deal`] selects.
pub fn first(hash: u64, queues: u32) -> u32 {
    (hash % u64::from(queues.max(1))) as u32
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeMap;

    #[test]
    fn each_hand_is_equally_frequent() {
        let mut seen = BTreeMap::new();
        for hash in 0..5 * 4 * 3 * 10 {
            let mut hand = [0; 3];
            deal(hash, 5, &mut hand);
            assert!(hand.is_sorted() && hand[0] != hand[1] && hand[1] != hand[2] && hand[2] < 5, "{hand:?}");
            assert!(hand.contains(&first(hash, 5)));
            *seen.entry(hand).or_insert(0) += 1;
        }
        assert_eq!(seen.len(), 10, "5 over 3");
        assert!(seen.values().all(|count| *count == 60), "{seen:?}");
    }

    #[test]
    fn a_hand_can_contain_all_queues() {
        let mut hand = [0; 4];
        deal(u64::MAX, 4, &mut hand);
        assert_eq!(hand, [0, 1, 2, 3]);
    }
}
