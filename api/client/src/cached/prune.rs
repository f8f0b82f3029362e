//! Decodes JSON as if some of its fields were absent. Skipping a field is several times cheaper than building and dropping it.

use serde::de::value::StrDeserializer;
use serde::de::{DeserializeOwned, DeserializeSeed, Error, IgnoredAny, MapAccess, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, forward_to_deserialize_any};
use std::borrow::Cow;
use std::fmt;

/// Rules by the names of fields. Other fields are decoded completely.
pub(super) type Rules = &'static [(&'static str, Rule)];

#[derive(Clone, Copy)]
pub(super) enum Rule {
    Skip,
    /// Applies rules to an object, or to each object of a list.
    Within(Rules),
}

pub(super) fn from_str<T: DeserializeOwned>(json: &str, rules: Rules) -> serde_json::Result<T> {
    let mut deserializer = serde_json::Deserializer::from_str(json);
    let value = T::deserialize(Pruned(&mut deserializer, rules))?;
    deserializer.end().map(|()| value)
}

/// A deserializer, visitor, seed or list that passes rules on to the next object.
struct Pruned<T>(T, Rules);

impl<'de, D: Deserializer<'de>> Deserializer<'de> for Pruned<D> {
    type Error = D::Error;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, D::Error> {
        self.0.deserialize_any(Pruned(visitor, self.1))
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, D::Error> {
        self.0.deserialize_option(Pruned(visitor, self.1))
    }

    forward_to_deserialize_any! {
        bool i8 i16 i32 i64 u8 u16 u32 u64 f32 f64 char str string bytes byte_buf unit unit_struct newtype_struct seq tuple
        tuple_struct map struct enum identifier ignored_any
    }
}

impl<'de, V: Visitor<'de>> Visitor<'de> for Pruned<V> {
    type Value = V::Value;

    fn expecting(&self, formatter: &mut fmt::Formatter) -> fmt::Result {
        self.0.expecting(formatter)
    }

    fn visit_unit<E: Error>(self) -> Result<V::Value, E> {
        self.0.visit_unit()
    }

    fn visit_none<E: Error>(self) -> Result<V::Value, E> {
        self.0.visit_none()
    }

    fn visit_some<D: Deserializer<'de>>(self, deserializer: D) -> Result<V::Value, D::Error> {
        self.0.visit_some(Pruned(deserializer, self.1))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, items: A) -> Result<V::Value, A::Error> {
        self.0.visit_seq(Pruned(items, self.1))
    }

    fn visit_map<A: MapAccess<'de>>(self, fields: A) -> Result<V::Value, A::Error> {
        self.0.visit_map(Object { fields, rules: self.1, within: None })
    }
}

impl<'de, S: DeserializeSeed<'de>> DeserializeSeed<'de> for Pruned<S> {
    type Value = S::Value;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<S::Value, D::Error> {
        self.0.deserialize(Pruned(deserializer, self.1))
    }
}

impl<'de, A: SeqAccess<'de>> SeqAccess<'de> for Pruned<A> {
    type Error = A::Error;

    fn next_element_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>, A::Error> {
        self.0.next_element_seed(Pruned(seed, self.1))
    }
}

struct Object<A> {
    fields: A,
    rules: Rules,
    /// Rules for the value of the last key.
    within: Option<Rules>,
}

/// The name of a field. It is copied only if it contains escapes.
#[derive(Deserialize)]
struct Name<'a>(#[serde(borrow)] Cow<'a, str>);

impl<'de, A: MapAccess<'de>> MapAccess<'de> for Object<A> {
    type Error = A::Error;

    fn next_key_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>, A::Error> {
        while let Some(Name(name)) = self.fields.next_key()? {
            self.within = match self.rules.iter().find(|(own, _)| *own == name) {
                None => None,
                Some((_, Rule::Within(rules))) => Some(*rules),
                Some((_, Rule::Skip)) => {
                    self.fields.next_value::<IgnoredAny>()?;
                    continue;
                }
            };
            return seed.deserialize(StrDeserializer::new(&name)).map(Some);
        }
        Ok(None)
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value, A::Error> {
        match self.within {
            Some(rules) => self.fields.next_value_seed(Pruned(seed, rules)),
            None => self.fields.next_value_seed(seed),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    #[test]
    fn fields_are_skipped_only_at_their_paths() {
        const RULES: Rules = &[("a", Rule::Skip), ("in", Rule::Within(&[("b", Rule::Skip)]))];
        for (text, expected) in [
            (r#"{"a":{"x":[1]},"b":1,"c":{"a":2}}"#, Some(json!({"b": 1, "c": {"a": 2}}))),
            (r#"{"in":{"a":1,"b":2},"c":{"b":3}}"#, Some(json!({"in": {"a": 1}, "c": {"b": 3}}))),
            (r#"{"in":[{"b":1},null,{"c":2}]}"#, Some(json!({"in": [{}, null, {"c": 2}]}))),
            (r#"{"\u0061":1,"\u0062":2}"#, Some(json!({"b": 2}))),
            (r#"{"a":[}"#, None),
            ("{} {}", None),
        ] {
            assert_eq!(from_str::<Value>(text, RULES).ok(), expected, "{text}");
        }
    }
}
