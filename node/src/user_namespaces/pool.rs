//! The host IDs from which pods get their ranges. Pure.

use node_cri::IdRange;

/// The user whose subordinate IDs are for pods.
const USER: &str = "kubelet";

/// `count` adjacent ranges of equal length.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Pool {
    first: u32,
    count: u32,
    length: u32,
}

impl Pool {
    /// `users` and `groups` are the texts of subuid(5) and subgid(5). Without an entry for [`USER`], the pool has all IDs after
    /// the first range. `length` is not 0.
    pub(super) fn new(users: &str, groups: &str, length: u32) -> Result<Self, String> {
        let entry = subordinate_ids(users)?;
        if entry != subordinate_ids(groups)? {
            return Err(format!("mismatched subuids and subgids for user {USER:?}"));
        }
        let (first, ids) = entry.unwrap_or((length, length.wrapping_neg()));
        if first < length || !first.is_multiple_of(length) || (entry.is_some() && !ids.is_multiple_of(length)) {
            return Err(format!(
                "the subordinate IDs of user {USER:?} must begin and end at positive multiples of {length}"
            ));
        }
        // The kernel rejects a range that contains the highest ID.
        Ok(Self { first, count: ids.min(u32::MAX - first) / length, length })
    }

    /// Returns a range that overlaps none of `used`. The search begins at a position that `random` selects, so that a new pod
    /// seldom gets the IDs of an earlier one.
    pub(super) fn find_free(self, used: &[IdRange], random: u32) -> Option<IdRange> {
        let start = random.checked_rem(self.count)?;
        let end = |range: &IdRange| u64::from(range.first) + u64::from(range.length);
        (start..self.count)
            .chain(0..start)
            .map(|index| IdRange { first: self.first + index * self.length, length: self.length })
            .find(|new| used.iter().all(|old| end(old) <= u64::from(new.first) || end(new) <= u64::from(old.first)))
    }
}

/// The first ID and the number of IDs of [`USER`].
fn subordinate_ids(text: &str) -> Result<Option<(u32, u32)>, String> {
    let mut entries = text.lines().filter_map(|line| line.trim().strip_prefix(USER)?.strip_prefix(':'));
    let Some(entry) = entries.next() else { return Ok(None) };
    match entry.split_once(':').map(|(first, ids)| (first.parse::<u32>(), ids.parse::<u32>())) {
        Some((Ok(first), Ok(ids))) if entries.next().is_none() => Ok(Some((first, ids))),
        _ => Err(format!("user {USER:?} must have exactly one valid range of subordinate IDs")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_pool_has_neither_the_ids_of_the_host_nor_the_highest_one() {
        let check = |text: &str| Pool::new(text, text, 65_536).ok().map(|pool| (pool.first, pool.count));
        assert_eq!(check("someone:100000:65536\nkubelets:1:1\n"), Some((65_536, 65_534)));
        assert_eq!(check("someone:100000:65536\nkubelet:196608:131072\n"), Some((196_608, 2)));
        assert_eq!(check("kubelet:4294836224:655360"), Some((4_294_836_224, 1)));
        let twice = "kubelet:65536:65536\nkubelet:131072:65536";
        for invalid in ["kubelet:0:65536", "kubelet:100000:65536", "kubelet:65536:1000", "kubelet:x", twice] {
            assert_eq!(check(invalid), None, "{invalid}");
        }
        assert!(Pool::new("kubelet:65536:65536", "", 65_536).unwrap_err().starts_with("mismatched"));
    }

    #[test]
    fn a_free_range_overlaps_no_range_of_any_length() {
        let pool = Pool { first: 10, count: 4, length: 10 };
        let used = [IdRange { first: 20, length: 15 }];
        let found = [0, 1, 2, 3, 4].map(|random| pool.find_free(&used, random).unwrap().first);
        assert_eq!(found, [10, 40, 40, 40, 10]);
        assert_eq!(pool.find_free(&[IdRange { first: 19, length: 22 }], 7), None);
        assert_eq!(Pool { count: 0, ..pool }.find_free(&[], 7), None);
    }
}
