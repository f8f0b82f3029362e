//! Sets of labels as Bloom filters of 64 bits. They rule out most pods that a selector does not match without reading their labels.

use crate::pod_info::Labels;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};

/// Two bits for each pair of key and value.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LabelBits(u64);

impl LabelBits {
    pub fn of(labels: Option<&Labels>) -> Self {
        let hashes =
            labels.into_iter().flatten().map(|label| BuildHasherDefault::<DefaultHasher>::new().hash_one(label));
        Self(hashes.fold(0, |bits, hash| bits | (1 << (hash % 64)) | (1 << (hash / 64 % 64))))
    }

    /// The labels that a selector demands by `matchLabels`.
    pub fn demanded_by(selector: Option<&LabelSelector>) -> Self {
        Self::of(selector.and_then(|selector| selector.match_labels.as_ref()))
    }

    /// The intersection of the sets. Without any set, all bits are set.
    pub fn common(sets: impl Iterator<Item = Self>) -> Self {
        Self(sets.fold(u64::MAX, |bits, set| bits & set.0))
    }

    /// False if this set certainly lacks a label of `other`.
    pub fn may_contain(self, other: Self) -> bool {
        other.0 & !self.0 == 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn bits(labels: &[(&str, &str)]) -> LabelBits {
        LabelBits::of(Some(&labels.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect()))
    }

    #[test]
    fn a_set_contains_its_own_labels_and_few_others() {
        let set = bits(&[("app", "web"), ("tier", "1"), ("zone", "a")]);
        assert!(set.may_contain(bits(&[])) && set.may_contain(bits(&[("app", "web"), ("zone", "a")])));
        let others = (0..1000).filter(|number| set.may_contain(bits(&[("app", &number.to_string())]))).count();
        assert!(others < 50, "{others}");
    }
}
