//! Decodes selected fields of JSON objects directly into their final place in memory.
//!
//! The decoders of k8s-openapi build every field and return structs of several kilobytes by value, which copies them at each
//! level. Skipping a field is several times cheaper than building and dropping it.

use serde::de::{DeserializeSeed, Error, MapAccess, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer};
use std::borrow::Cow;
use std::fmt;

/// A struct whose fields are decoded one by one. Implement it with [`fields`].
pub(super) trait Fields: Default {
    /// Decodes or skips the next value of `json`, which is that of the field `name`.
    fn decode_field<'de, A: MapAccess<'de>>(&mut self, name: &str, json: &mut A) -> Result<(), A::Error>;
}

/// Implements [`Fields`]. Each entry is `"jsonName" => field`, optionally followed by `with FUNCTION` for a function that decodes
/// the value. Other fields are skipped. Without a final `..`, a list that lacks a field of the struct does not compile.
macro_rules! fields {
    ($struct:ident { $($name:literal => $field:ident $(with $decode:path)?,)* .. }) => {
        $crate::cached::in_place::fields!(@impl $struct { $($name => $field $(with $decode)?,)* } ..);
    };
    ($struct:ident { $($name:literal => $field:ident $(with $decode:path)?,)* }) => {
        $crate::cached::in_place::fields!(@impl $struct { $($name => $field $(with $decode)?,)* });
    };
    (@impl $struct:ident { $($name:literal => $field:ident $(with $decode:path)?,)* } $($rest:tt)?) => {
        impl $crate::cached::in_place::Fields for $struct {
            fn decode_field<'de, A: serde::de::MapAccess<'de>>(&mut self, name: &str, json: &mut A) -> Result<(), A::Error> {
                let Self { $($field,)* $($rest)? } = self;
                match name {
                    $($name => $crate::cached::in_place::fields!(@decode $field json $($decode)?),)*
                    _ => json.next_value::<serde::de::IgnoredAny>().map(drop),
                }
            }
        }
    };
    (@decode $field:ident $json:ident) => { $crate::cached::in_place::whole($field, $json) };
    (@decode $field:ident $json:ident $decode:path) => { $decode($field, $json) };
}
pub(super) use fields;

/// Decodes a value with its own decoder. As in k8s-openapi, `null` is like an absent field.
pub(super) fn whole<'de, T: Deserialize<'de>, A: MapAccess<'de>>(field: &mut T, json: &mut A) -> Result<(), A::Error> {
    if let Some(value) = json.next_value()? {
        *field = value;
    }
    Ok(())
}

pub(super) fn skip<'de, T, A: MapAccess<'de>>(_: &mut T, json: &mut A) -> Result<(), A::Error> {
    json.next_value::<serde::de::IgnoredAny>().map(drop)
}

pub(super) fn object<'de, T: Fields, A: MapAccess<'de>>(field: &mut T, json: &mut A) -> Result<(), A::Error> {
    json.next_value_seed(Object(field, |field| field))
}

pub(super) fn optional<'de, T: Fields, A: MapAccess<'de>>(field: &mut Option<T>, json: &mut A) -> Result<(), A::Error> {
    json.next_value_seed(Object(field, Option::get_or_insert_default))
}

pub(super) fn list<'de, T: Fields, A: MapAccess<'de>>(field: &mut Vec<T>, json: &mut A) -> Result<(), A::Error> {
    json.next_value_seed(List(field, |field| field))
}

pub(super) fn optional_list<'de, T: Fields, A: MapAccess<'de>>(
    field: &mut Option<Vec<T>>,
    json: &mut A,
) -> Result<(), A::Error> {
    json.next_value_seed(List(field, Option::get_or_insert_default))
}

/// Decodes a JSON object into a part of an `O`. The function returns that part, and may create it. For `null` it is not called.
pub(super) struct Object<'a, O, T>(pub(super) &'a mut O, pub(super) fn(&mut O) -> &mut T);

/// Like [`Object`], for a list of objects.
struct List<'a, O, T>(&'a mut O, fn(&mut O) -> &mut Vec<T>);

/// The name of a field. It is copied only if it contains escapes.
#[derive(Deserialize)]
struct Name<'a>(#[serde(borrow)] Cow<'a, str>);

impl<'de, O, T: Fields> DeserializeSeed<'de> for Object<'_, O, T> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<(), D::Error> {
        deserializer.deserialize_any(self)
    }
}

impl<'de, O, T: Fields> Visitor<'de> for Object<'_, O, T> {
    type Value = ();

    fn expecting(&self, formatter: &mut fmt::Formatter) -> fmt::Result {
        formatter.write_str("an object")
    }

    fn visit_unit<E: Error>(self) -> Result<(), E> {
        Ok(())
    }

    fn visit_map<A: MapAccess<'de>>(self, mut json: A) -> Result<(), A::Error> {
        let place = self.1(self.0);
        while let Some(Name(name)) = json.next_key()? {
            place.decode_field(&name, &mut json)?;
        }
        Ok(())
    }
}

impl<'de, O, T: Fields> DeserializeSeed<'de> for List<'_, O, T> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<(), D::Error> {
        deserializer.deserialize_any(self)
    }
}

impl<'de, O, T: Fields> Visitor<'de> for List<'_, O, T> {
    type Value = ();

    fn expecting(&self, formatter: &mut fmt::Formatter) -> fmt::Result {
        formatter.write_str("a list")
    }

    fn visit_unit<E: Error>(self) -> Result<(), E> {
        Ok(())
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut json: A) -> Result<(), A::Error> {
        let items = self.1(self.0);
        // Most lists have one item.
        items.reserve_exact(1);
        while json.next_element_seed(Object(items, |items| items.push_mut(T::default())))?.is_some() {}
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, Default, PartialEq)]
    struct Tree {
        size: i32,
        hidden: i32,
        leaves: Option<Vec<Tree>>,
    }

    fields!(Tree { "size" => size, "leaves" => leaves with optional_list, .. });

    #[test]
    fn named_fields_are_decoded_and_others_are_skipped() {
        let leaf = |size| Tree { size, ..Tree::default() };
        for (text, expected) in [
            (r#"{"hidden":{"size":[1]},"size":2}"#, Some(leaf(2))),
            (r#"{"\u0073ize":1}"#, Some(leaf(1))),
            (r#"{"size":null,"leaves":null}"#, Some(leaf(0))),
            (r#"{"leaves":[{"size":1},{}]}"#, Some(Tree { leaves: Some(vec![leaf(1), leaf(0)]), ..leaf(0) })),
            (r#"{"leaves":{}}"#, None),
            (r#"{"size":"1"}"#, None),
            (r#"{"hidden":[}"#, None),
        ] {
            let mut tree = Tree::default();
            let outcome = Object(&mut tree, |tree| tree).deserialize(&mut serde_json::Deserializer::from_str(text));
            assert_eq!(outcome.ok().map(|()| tree), expected, "{text}");
        }
    }
}
