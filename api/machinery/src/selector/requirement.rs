//! One condition of a label selector.

use std::collections::HashSet;
use std::fmt;

use serde_json::Value;

use crate::field::{Error, ErrorList, Path};
use crate::names::{is_label_value, is_qualified_name};

/// Maximum length of the value for `Gt` and `Lt`, as for a label value. A requirement with a longer value never holds.
const BOUND_BYTES_MAX: usize = 63;

/// Up to this number, values are compared one by one, which is faster than a hash lookup.
const COMPARED_VALUES_MAX: usize = 8;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Operator {
    /// `key=value`.
    Equals,
    /// `key==value`.
    DoubleEquals,
    /// `key!=value`; also true without the label.
    NotEquals,
    /// `key in (a,b)`.
    In,
    /// `key notin (a,b)`; also true without the label.
    NotIn,
    /// `key`.
    Exists,
    /// `!key`.
    DoesNotExist,
    /// `key>1`.
    GreaterThan,
    /// `key<1`.
    LessThan,
}

impl Operator {
    /// The operator that has this name in selectors inside objects.
    pub fn from_name(name: &str) -> Option<Operator> {
        Some(match name {
            "In" => Operator::In,
            "NotIn" => Operator::NotIn,
            "Exists" => Operator::Exists,
            "DoesNotExist" => Operator::DoesNotExist,
            "Gt" => Operator::GreaterThan,
            "Lt" => Operator::LessThan,
            _ => return None,
        })
    }

    /// True if a condition with these values holds for a label with this value, or without the label for `None`.
    pub fn holds(self, value: Option<&str>, values: &[String]) -> bool {
        // The values of a preferred node affinity are not validated, so a number can have a megabyte of leading zeros.
        let bound = || values.first().filter(|bound| bound.len() <= BOUND_BYTES_MAX)?.parse().ok();
        self.compare(value, |value| values.iter().any(|one| one == value), bound)
    }

    fn compare(
        self,
        value: Option<&str>,
        is_listed: impl FnOnce(&str) -> bool,
        bound: impl FnOnce() -> Option<i64>,
    ) -> bool {
        let numbers = || Some((value?.parse::<i64>().ok()?, bound()?));
        match self {
            Operator::In | Operator::Equals | Operator::DoubleEquals => value.is_some_and(is_listed),
            Operator::NotIn | Operator::NotEquals => !value.is_some_and(is_listed),
            Operator::Exists => value.is_some(),
            Operator::DoesNotExist => value.is_none(),
            Operator::GreaterThan => numbers().is_some_and(|(number, bound)| number > bound),
            Operator::LessThan => numbers().is_some_and(|(number, bound)| number < bound),
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Requirement {
    pub(super) key: String,
    pub(super) operator: Operator,
    pub(super) values: Vec<String>,
    /// Copy of the values if there are many, because a selector is matched against every object of a list.
    lookup: HashSet<String>,
    /// Bound of [`Operator::GreaterThan`] and [`Operator::LessThan`].
    bound: i64,
}

impl Requirement {
    /// Validates key and values. The error has the message of apimachinery.
    pub fn new(key: &str, operator: Operator, values: Vec<String>) -> Result<Requirement, String> {
        let mut errors = ErrorList::new();
        errors.extend(check_key(key, Some(&Path::root("key"))));
        let at = Path::root("values");
        let mut reject = |detail: &str| errors.push(Error::invalid(&at, Value::from(values.clone()), detail));
        let mut bound = 0;
        match operator {
            Operator::In | Operator::NotIn if values.is_empty() => {
                reject("for 'in', 'notin' operators, values set can't be empty");
            }
            Operator::Equals | Operator::DoubleEquals | Operator::NotEquals if values.len() != 1 => {
                reject("exact-match compatibility requires one single value");
            }
            Operator::Exists | Operator::DoesNotExist if !values.is_empty() => {
                reject("values set must be empty for exists and does not exist");
            }
            Operator::GreaterThan | Operator::LessThan => {
                if values.len() != 1 {
                    reject("for 'Gt', 'Lt' operators, exactly one value is required");
                }
                for (index, value) in values.iter().enumerate() {
                    match value.parse() {
                        Ok(number) => bound = number,
                        Err(_) => errors.push(Error::invalid(
                            &at.index(index),
                            value.as_str(),
                            "for 'Gt', 'Lt' operators, the value must be an integer",
                        )),
                    }
                }
            }
            _ => {}
        }
        for (index, value) in values.iter().enumerate() {
            // Each error repeats the key, which can be as long as the request.
            if errors.is_full() {
                break;
            }
            let problems = is_label_value(value);
            if !problems.is_empty() {
                errors.push(Error::invalid(&at.index(index).key(key), value.as_str(), problems.join("; ")));
            }
        }
        match errors.aggregate() {
            Some(text) => Err(text),
            None => {
                let many = values.len() > COMPARED_VALUES_MAX;
                let lookup = if many { values.iter().cloned().collect() } else { HashSet::new() };
                Ok(Requirement { key: key.into(), operator, values, lookup, bound })
            }
        }
    }

    pub fn key(&self) -> &str {
        &self.key
    }

    /// Approximate memory that the condition occupies.
    pub(super) fn memory_bytes(&self) -> usize {
        let values = self.values.iter().chain(&self.lookup);
        size_of::<Self>() + self.key.len() + values.map(|value| size_of::<String>() + value.len()).sum::<usize>()
    }

    pub fn operator(&self) -> Operator {
        self.operator
    }

    pub fn values(&self) -> &[String] {
        &self.values
    }

    /// True if the condition holds for a label with this value, or without the label for `None`.
    pub fn matches(&self, value: Option<&str>) -> bool {
        let listed = |value: &str| match self.lookup.is_empty() {
            true => self.values.iter().any(|one| one == value),
            false => self.lookup.contains(value),
        };
        self.operator.compare(value, listed, || Some(self.bound))
    }
}

/// Validates a label key. Without a path, the message has `<nil>` in its place, like that of apimachinery's parser.
pub(super) fn check_key(key: &str, path: Option<&Path>) -> Option<Error> {
    let problems = is_qualified_name(key);
    if problems.is_empty() {
        return None;
    }
    let nil = Path::root("<nil>");
    Some(Error::invalid(path.unwrap_or(&nil), key, problems.join("; ")))
}

impl fmt::Display for Requirement {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut sorted: Vec<&str> = self.values.iter().map(String::as_str).collect();
        sorted.sort_unstable();
        let (key, values) = (&self.key, sorted.join(","));
        match self.operator {
            Operator::Equals => write!(f, "{key}={values}"),
            Operator::DoubleEquals => write!(f, "{key}=={values}"),
            Operator::NotEquals => write!(f, "{key}!={values}"),
            Operator::In => write!(f, "{key} in ({values})"),
            Operator::NotIn => write!(f, "{key} notin ({values})"),
            Operator::Exists => f.write_str(key),
            Operator::DoesNotExist => write!(f, "!{key}"),
            Operator::GreaterThan => write!(f, "{key}>{values}"),
            Operator::LessThan => write!(f, "{key}<{values}"),
        }
    }
}
