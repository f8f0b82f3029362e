//! Sorts errors about fields by their position in the document. Decoded maps are sorted by key, so the positions are found
//! by parsing the body a second time, only if there are several errors. Values without errors are skipped.

use std::borrow::Cow;
use std::fmt;
use std::ops::Range;

use serde::Deserialize;
use serde::de::{DeserializeSeed, Deserializer, IgnoredAny, MapAccess, SeqAccess, Visitor};

const UNKNOWN: &str = "unknown field \"";
const DUPLICATE: &str = "duplicate field \"";

/// Sorts errors (`unknown field "a.b"`, `duplicate field "c"`) about a JSON body in the order in which Go's decoder reports
/// them. A duplicate field that is also unknown is only reported as unknown.
pub fn in_document_order(body: &[u8], problems: Vec<String>) -> Vec<String> {
    if problems.len() < 2 {
        return problems;
    }
    let mut places: Vec<Place<'_>> =
        problems.iter().filter_map(|problem| Some(Place { path: path(problem)?, met: [None; 2] })).collect();
    places.sort_unstable_by_key(|place| place.path);
    places.dedup_by_key(|place| place.path);
    let mut walk = Walk { seen: 0, places };
    let all = 0..walk.places.len();
    let walked =
        Step { walk: &mut walk, near: all, path_bytes: 0 }.deserialize(&mut serde_json::Deserializer::from_slice(body));
    if walked.is_err() {
        return problems;
    }
    let mut placed: Vec<(usize, &String)> = Vec::new();
    for problem in &problems {
        let met = path(problem).and_then(|path| walk.find(path)).map_or([None; 2], |place| place.met);
        let place = match problem.strip_prefix(DUPLICATE) {
            Some(rest) if problems.iter().any(|one| one.strip_prefix(UNKNOWN) == Some(rest)) => continue,
            Some(_) => met[1],
            None => met[0],
        };
        placed.push((place.unwrap_or(usize::MAX), problem));
    }
    placed.sort_by_key(|(place, _)| *place);
    placed.into_iter().map(|(_, problem)| problem.clone()).collect()
}

fn path(problem: &str) -> Option<&str> {
    problem.strip_prefix(UNKNOWN).or_else(|| problem.strip_prefix(DUPLICATE))?.strip_suffix('"')
}

/// Positions of the first and second occurrence of a field with an error. A position is the number of fields up to it.
struct Place<'a> {
    path: &'a str,
    met: [Option<usize>; 2],
}

impl Place<'_> {
    fn tail(&self, start: usize) -> &[u8] {
        &self.path.as_bytes()[start..]
    }
}

struct Walk<'a> {
    /// Number of fields visited so far.
    seen: usize,
    /// Sorted by path, so that paths with a common prefix are adjacent.
    places: Vec<Place<'a>>,
}

impl Walk<'_> {
    fn find(&self, path: &str) -> Option<&Place<'_>> {
        let index = self.places.binary_search_by_key(&path, |place| place.path).ok()?;
        self.places.get(index)
    }

    /// The places in `near` whose path continues with `text` after the first `path_bytes` bytes, which are equal for all in
    /// `near`.
    fn narrow(&self, near: &Range<usize>, path_bytes: usize, text: &str) -> Range<usize> {
        let (places, text) = (&self.places[near.clone()], text.as_bytes());
        let start = places.partition_point(|place| place.tail(path_bytes) < text);
        let count = places[start..].partition_point(|place| place.tail(path_bytes).starts_with(text));
        near.start + start..near.start + start + count
    }
}

/// Visits one value. `near` are the places at or below it.
struct Step<'a, 'b> {
    walk: &'a mut Walk<'b>,
    near: Range<usize>,
    /// Length of the path to this value, as written in the errors.
    path_bytes: usize,
}

impl<'de> DeserializeSeed<'de> for Step<'_, '_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<(), D::Error> {
        if self.near.is_empty() {
            return IgnoredAny::deserialize(deserializer).map(drop);
        }
        deserializer.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for Step<'_, '_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("any value")
    }

    fn visit_bool<E>(self, _: bool) -> Result<(), E> {
        Ok(())
    }

    fn visit_i64<E>(self, _: i64) -> Result<(), E> {
        Ok(())
    }

    fn visit_u64<E>(self, _: u64) -> Result<(), E> {
        Ok(())
    }

    fn visit_f64<E>(self, _: f64) -> Result<(), E> {
        Ok(())
    }

    fn visit_str<E>(self, _: &str) -> Result<(), E> {
        Ok(())
    }

    fn visit_unit<E>(self) -> Result<(), E> {
        Ok(())
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<(), A::Error> {
        let Step { walk, near, path_bytes } = self;
        let near = walk.narrow(&near, path_bytes, "[");
        let mut index = 0;
        loop {
            let step = if near.is_empty() { String::new() } else { format!("[{index}]") };
            let near = walk.narrow(&near, path_bytes, &step);
            let below = Step { walk: &mut *walk, near, path_bytes: path_bytes + step.len() };
            if items.next_element_seed(below)?.is_none() {
                return Ok(());
            }
            index += 1;
        }
    }

    fn visit_map<A: MapAccess<'de>>(self, mut fields: A) -> Result<(), A::Error> {
        let Step { walk, near, path_bytes } = self;
        let separator = if path_bytes == 0 { "" } else { "." };
        let near = walk.narrow(&near, path_bytes, separator);
        let path_bytes = path_bytes + separator.len();
        while let Some(Name(name)) = fields.next_key::<Name<'_>>()? {
            let near = walk.narrow(&near, path_bytes, &name);
            let path_bytes = path_bytes + name.len();
            walk.seen += 1;
            // The shortest path is first.
            if let Some(place) = walk.places[near.clone()].first_mut().filter(|place| place.path.len() == path_bytes)
                && let Some(met) = place.met.iter_mut().find(|met| met.is_none())
            {
                *met = Some(walk.seen);
            }
            fields.next_value_seed(Step { walk: &mut *walk, near, path_bytes })?;
        }
        Ok(())
    }
}

/// A field name, copied only if it contains escapes.
#[derive(Deserialize)]
struct Name<'a>(#[serde(borrow)] Cow<'a, str>);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_are_in_document_order_and_unknown_fields_are_not_also_duplicates() {
        let body = br#"{"z": 1, "m": {"b": [{"q": 1}, {"q": 2, "p": 3}], "b": 1}, "a": 1, "a": 2}"#;
        let problems = [
            r#"duplicate field "a""#,
            r#"duplicate field "m.b""#,
            r#"unknown field "a""#,
            r#"unknown field "m.b[1].p""#,
            r#"unknown field "z""#,
        ];
        let ordered = in_document_order(body, problems.map(str::to_owned).to_vec());
        assert_eq!(
            ordered,
            [r#"unknown field "z""#, r#"unknown field "m.b[1].p""#, r#"duplicate field "m.b""#, r#"unknown field "a""#,]
        );
    }

    #[test]
    fn paths_with_a_common_prefix_are_distinguished() {
        let body = br#"{"ab": {"c": 1}, "a": {"bc": 1, "b": [[{"c": 1}], {"c": 1}], "b.c": 1}, "a.b": {"d": 1}}"#;
        let problems = ["a.b.d", "a.b[0][0].c", "a.b[1].c", "a.bc", "ab", "ab.c"];
        let ordered = in_document_order(body, problems.map(|path| format!("{UNKNOWN}{path}\"")).to_vec());
        let expected = ["ab", "ab.c", "a.bc", "a.b[0][0].c", "a.b[1].c", "a.b.d"];
        assert_eq!(ordered, expected.map(|path| format!("{UNKNOWN}{path}\"")));
    }
}
