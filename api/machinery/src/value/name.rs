//! The name of a field as the key of a lookup in a [`serde_json::Map`].
//!
//! Defaulting and validation look up thousands of fields per pod. A `str` calls `memcmp` for each name on the way, although most of
//! them differ in their first byte.

use ref_cast::RefCast;
use std::borrow::Borrow;
use std::cmp::Ordering;

/// Has the order and the hash of its `str`, as [`Borrow`] requires.
#[derive(PartialEq, Eq, Hash, RefCast)]
#[repr(transparent)]
pub(super) struct Name(str);

impl Name {
    pub(super) fn new(name: &str) -> &Self {
        Self::ref_cast(name)
    }
}

impl Borrow<Name> for String {
    fn borrow(&self) -> &Name {
        Name::new(self)
    }
}

impl Ord for Name {
    fn cmp(&self, other: &Self) -> Ordering {
        let (own, other) = (self.0.as_bytes(), other.0.as_bytes());
        own.first().cmp(&other.first()).then_with(|| own.cmp(other))
    }
}

impl PartialOrd for Name {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_have_the_order_of_strings() {
        let names = ["", "\0", "A", "a", "a\0", "ab", "b", "ä", "ö"];
        for (one, other) in names.iter().flat_map(|one| names.map(|other| (*one, other))) {
            assert_eq!(Name::new(one).cmp(Name::new(other)), one.cmp(other), "{one:?}, {other:?}");
        }
    }
}
