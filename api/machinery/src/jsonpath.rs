//! The JSONPath of printer columns and other paths in a CustomResourceDefinition, such as
//! `.status.conditions[?(@.type=="Ready")].status`. Nested filters are not supported.

use serde_json::Value;
use std::cell::Cell;
use std::cmp::Ordering::{self, Equal, Greater, Less};

/// Values that searches visit before they give up. Unions and recursive descent can visit a value many times.
const VISITS_MAX: usize = 100_000;

/// Bytes of a name or literal whose comparison counts as one more visit.
const VISIT_BYTES: usize = 64;

/// The comparisons of a filter, with the orderings that satisfy them.
const OPERATORS: [(&str, &[Ordering]); 6] = [
    ("==", &[Equal]),
    ("!=", &[Less, Greater]),
    ("<=", &[Less, Equal]),
    (">=", &[Greater, Equal]),
    ("<", &[Less]),
    (">", &[Greater]),
];

/// The visits that some searches have made together. Above a limit they find nothing.
#[derive(Debug, Default)]
pub struct Visits(Cell<usize>);

impl Visits {
    /// Counts a visit that compares this text. Returns false above the limit.
    fn add(&self, text: &str) -> bool {
        self.0.set(self.0.get().saturating_add(1 + text.len() / VISIT_BYTES));
        self.0.get() <= VISITS_MAX
    }
}

#[derive(Clone, Debug)]
pub struct JsonPath(Vec<Step>);

#[derive(Clone, Debug)]
enum Step {
    Field(String),
    All,
    /// The value itself and all values below it: `..`.
    Descendants,
    /// Several fields or slices: `['a','b']`.
    Union(Vec<Step>),
    /// Items from one index up to another. Negative ones count from the end.
    Slice(i64, Option<i64>),
    /// Items that have a value at a path, which may have to satisfy a comparison.
    Filter(JsonPath, Option<(&'static [Ordering], Value)>),
}

impl JsonPath {
    /// `None` if the path is invalid or not supported.
    pub fn parse(text: &str) -> Option<Self> {
        let (mut steps, mut rest) = (Vec::new(), text.trim());
        while !rest.is_empty() {
            let (step, after) = step(rest)?;
            steps.push(step);
            rest = after;
        }
        Some(Self(steps))
    }

    /// The names in a path that consists only of fields.
    pub fn names(&self) -> Option<Vec<&str>> {
        self.0.iter().map(|step| if let Step::Field(name) = step { Some(name.as_str()) } else { None }).collect()
    }

    /// The first value that the path selects.
    pub fn first<'v>(&self, value: &'v Value, visits: &Visits) -> Option<&'v Value> {
        first(&self.0, value, visits)
    }
}

/// The first step of a path, and the text after it.
fn step(text: &str) -> Option<(Step, &str)> {
    if let Some(rest) = text.strip_prefix("..") {
        // A name needs no further dot.
        let next = if rest.starts_with(['.', '[']) { rest } else { &text[1..] };
        return (!next.starts_with("..")).then_some((Step::Descendants, next));
    }
    if let Some(rest) = text.strip_prefix(".*").or_else(|| text.strip_prefix("[*]")) {
        return Some((Step::All, rest));
    }
    if let Some(rest) = text.strip_prefix('.') {
        let (name, rest) = name(rest, &['.', '[']);
        return (!name.is_empty()).then_some((Step::Field(name), rest));
    }
    if let Some(rest) = text.strip_prefix("[]") {
        return Some((Step::Slice(0, Some(1)), rest));
    }
    if let Some(rest) = text.strip_prefix("[?(") {
        let (condition, rest) = rest.split_once(")]")?;
        return Some((filter(condition.trim().trim_start_matches('@'))?, rest));
    }
    let (mut selectors, mut rest) = (Vec::new(), text.strip_prefix('[')?);
    loop {
        let (one, after) = selector(rest)?;
        selectors.push(one);
        match after.split_at_checked(1)? {
            (",", after) => rest = after.trim_start(),
            ("]", after) if selectors.len() == 1 => return Some((selectors.pop()?, after)),
            ("]", after) => return Some((Step::Union(selectors), after)),
            _ => return None,
        }
    }
}

/// A quoted name, an index or a slice within brackets, and the text after it.
fn selector(text: &str) -> Option<(Step, &str)> {
    if let Some(rest) = text.strip_prefix('\'') {
        let (name, rest) = name(rest, &['\'']);
        return Some((Step::Field(name), rest.strip_prefix('\'')?));
    }
    let (range, rest) = text.split_at(text.find([',', ']'])?);
    let bound = |text: &str| if text.is_empty() { Some(None) } else { text.parse().ok().map(Some) };
    let step = match range.split_once(':') {
        Some((start, end)) => Step::Slice(bound(start)?.unwrap_or(0), bound(end)?),
        None => {
            range.parse().ok().map(|index: i64| Step::Slice(index, index.checked_add(1).filter(|end| *end != 0)))?
        }
    };
    Some((step, rest))
}

/// Reads up to one of `ends`. A backslash escapes the next character.
fn name<'a>(text: &'a str, ends: &[char]) -> (String, &'a str) {
    let (mut name, mut characters) = (String::new(), text.char_indices());
    while let Some((at, character)) = characters.next() {
        match character {
            '\\' => name.extend(characters.next().map(|(_, escaped)| escaped)),
            _ if ends.contains(&character) => return (name, &text[at..]),
            _ => name.push(character),
        }
    }
    (name, "")
}

fn filter(condition: &str) -> Option<Step> {
    let Some(at) = condition.find(['=', '!', '<', '>']) else {
        return Some(Step::Filter(JsonPath::parse(condition)?, None));
    };
    let (path, rest) = condition.split_at(at);
    let (orderings, literal) =
        OPERATORS.into_iter().find_map(|(text, orderings)| Some((orderings, rest.strip_prefix(text)?.trim())))?;
    let literal = match literal.strip_prefix('\'') {
        Some(quoted) => quoted.strip_suffix('\'')?.into(),
        None => serde_json::from_str(literal).ok()?,
    };
    Some(Step::Filter(JsonPath::parse(path)?, Some((orderings, literal))))
}

fn first<'v>(steps: &[Step], value: &'v Value, visits: &Visits) -> Option<&'v Value> {
    let Some((step, rest)) = steps.split_first() else { return Some(value) };
    select(step, rest, value, visits)
}

fn select<'v>(step: &Step, rest: &[Step], value: &'v Value, visits: &Visits) -> Option<&'v Value> {
    if !visits.add(if let Step::Field(name) = step { name.as_str() } else { "" }) {
        return None;
    }
    let next = |value: &'v Value| first(rest, value, visits);
    let descend = |value: &'v Value| select(step, rest, value, visits);
    match (step, value) {
        (Step::Descendants, Value::Object(fields)) => next(value).or_else(|| fields.values().find_map(descend)),
        (Step::Descendants, Value::Array(items)) => next(value).or_else(|| items.iter().find_map(descend)),
        (Step::Union(selectors), _) => selectors.iter().find_map(|one| select(one, rest, value, visits)),
        (Step::Field(name), _) => next(value.get(name)?),
        (Step::All, Value::Object(fields)) => fields.values().find_map(next),
        (Step::All, Value::Array(items)) => items.iter().find_map(next),
        (Step::Slice(start, end), Value::Array(items)) => {
            let position =
                |index: i64| usize::try_from(if index < 0 { index + items.len() as i64 } else { index }).ok();
            items.get(position(*start)?..end.map_or(Some(items.len()), position)?)?.iter().find_map(next)
        }
        (Step::Filter(path, comparison), Value::Array(items)) => {
            let satisfies = |found: &Value| {
                comparison.as_ref().is_none_or(|(wanted, literal)| {
                    visits.add(literal.as_str().unwrap_or_default())
                        && compare(found, literal).is_some_and(|order| wanted.contains(&order))
                })
            };
            items.iter().filter(|item| first(&path.0, item, visits).is_some_and(satisfies)).find_map(next)
        }
        _ => None,
    }
}

fn compare(a: &Value, b: &Value) -> Option<Ordering> {
    match (a, b) {
        (Value::String(a), Value::String(b)) => Some(a.cmp(b)),
        (Value::Bool(a), Value::Bool(b)) => Some(a.cmp(b)),
        _ => a.as_f64()?.partial_cmp(&b.as_f64()?),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn find<'v>(path: &str, value: &'v Value) -> Option<&'v Value> {
        JsonPath::parse(path).unwrap().first(value, &Visits::default())
    }

    #[test]
    fn a_path_selects_its_first_match() {
        let object = json!({"a.b": 1, "list": [{"type": "A", "n": 2}, {"type": "B", "n": 3, "x": true}]});
        for (path, expected) in [
            (r".a\.b", Some(1)),
            ("['a.b']", Some(1)),
            (".list[*].n", Some(2)),
            (".list[-1].n", Some(3)),
            (".list[-1:].n", Some(3)),
            (".list[2].n", None),
            (r#".list[?(@.type == "B")].n"#, Some(3)),
            (".list[?(@.type!='A')].n", Some(3)),
            (".list[?(@.n>3)].n", None),
            (".list[?(@.x)].n", Some(3)),
            (".list[1,0].n", Some(3)),
            (".list[0]['x', 'n']", Some(2)),
            ("..n", Some(2)),
            ("..[1].n", Some(3)),
            ("..absent", None),
        ] {
            assert_eq!(find(path, &object).and_then(Value::as_i64), expected, "{path}");
        }
        for path in ["a", ".a[", ".a[x]", ".a[?(@.b=1)]", "....a", ".a[0,]"] {
            assert!(JsonPath::parse(path).is_none(), "{path}");
        }
    }

    #[test]
    fn a_search_with_exponentially_many_branches_ends() {
        let nested = (0..60).fold(Value::Null, |inner, _| Value::Array(vec![inner]));
        assert_eq!(find(&format!("{}.a", "[0,0]".repeat(60)), &nested), None);
    }

    #[test]
    fn comparisons_and_long_texts_count_as_visits() {
        let long = "a".repeat(VISITS_MAX * VISIT_BYTES / 5);
        for (value, last_step) in [
            (json!([vec![0; VISITS_MAX / 5], [1]]), "[?(@==1)]".to_owned()),
            (json!([["b"], [long]]), format!("[?(@=='{long}')]")),
            (json!([{}, {long.as_str(): 1}]), format!(".{long}")),
        ] {
            assert!(find(&format!("[0,1]{last_step}"), &value).is_some());
            assert!(find(&format!("[0,0,0,0,0,0,1]{last_step}"), &value).is_none());
        }
    }
}
