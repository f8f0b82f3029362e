//! A [`Value`] as the key of a hash table.
//!
//! serde_json hashes only the bits of a number, so `0` and `0.0` differ but always have the same hash. With lists of 16 such numbers,
//! a client could build 65,536 keys that collide.

use serde_json::Value;
use std::borrow::Cow;
use std::hash::{Hash, Hasher};

#[derive(PartialEq, Eq)]
pub(crate) struct Key<'a>(Cow<'a, Value>);

impl<'a> Key<'a> {
    pub(crate) fn borrowed(value: &'a Value) -> Self {
        Self(Cow::Borrowed(value))
    }

    pub(crate) fn owned(value: Value) -> Self {
        Self(Cow::Owned(value))
    }
}

impl Hash for Key<'_> {
    fn hash<H: Hasher>(&self, state: &mut H) {
        Value::hash(&self.0, state);
        hash_number_types(&self.0, state);
    }
}

fn hash_number_types<H: Hasher>(value: &Value, state: &mut H) {
    match value {
        Value::Number(number) => (number.is_u64(), number.is_f64()).hash(state),
        Value::Array(items) => items.iter().for_each(|item| hash_number_types(item, state)),
        Value::Object(fields) => fields.values().for_each(|field| hash_number_types(field, state)),
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;
    use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};

    #[test]
    fn different_numbers_with_the_same_bits_have_different_hashes() {
        let hasher = BuildHasherDefault::<DefaultHasher>::default();
        let hash = |number: Value| hasher.hash_one(Key::owned(json!([{"a": number}])));
        assert_ne!(hash(json!(0)), hash(json!(0.0)));
        assert_ne!(hash(json!(-1)), hash(json!(u64::MAX)));
        assert_eq!(hash(json!(0.0)), hash(json!(-0.0)));
    }
}
