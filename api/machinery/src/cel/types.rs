//! The types of expressions.

use super::lexer::RESERVED;
use std::borrow::Cow;
use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

pub(super) static DYN: Type = Type::Dyn;
/// Marks JSON at run time that has no schema, but whose keys are selected by escaped names at every depth.
pub(super) static ESCAPED: Type = Type::Named("escaped");

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Type {
    /// Known only at run time.
    Dyn,
    Null,
    Bool,
    Int,
    Uint,
    Double,
    String,
    Bytes,
    Duration,
    Timestamp,
    List(Arc<Type>, Identity),
    Map(Arc<Type>, Arc<Type>),
    /// Fields by their names in JSON.
    Object(Arc<BTreeMap<String, Type>>),
    Optional(Arc<Type>),
    /// A type of a library, such as `kubernetes.Quantity`.
    Named(&'static str),
    /// `T` in the signature of a function.
    Parameter,
}

/// The identity of the items of a list (`x-kubernetes-list-type`). It affects `==` and `+`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Identity {
    Position,
    Value,
    Keys(Arc<[String]>),
}

/// The types without parameters.
pub(super) const SCALARS: [Type; 10] = [
    Type::Dyn,
    Type::Null,
    Type::Bool,
    Type::Int,
    Type::Uint,
    Type::Double,
    Type::String,
    Type::Bytes,
    Type::Duration,
    Type::Timestamp,
];

impl Type {
    pub fn list(item: Self) -> Self {
        Self::List(Arc::new(item), Identity::Position)
    }

    pub fn map(key: Self, value: Self) -> Self {
        Self::Map(Arc::new(key), Arc::new(value))
    }

    pub fn optional(value: Self) -> Self {
        Self::Optional(Arc::new(value))
    }

    pub fn object(fields: &[(&str, Self)]) -> Self {
        Self::Object(Arc::new(fields.iter().map(|(name, of)| ((*name).to_owned(), of.clone())).collect()))
    }

    /// The name at run time, which has no parameters.
    pub(super) fn name(&self) -> &'static str {
        match self {
            Self::Dyn | Self::Parameter => "dyn",
            Self::Null => "null_type",
            Self::Bool => "bool",
            Self::Int => "int",
            Self::Uint => "uint",
            Self::Double => "double",
            Self::String => "string",
            Self::Bytes => "bytes",
            Self::Duration => "google.protobuf.Duration",
            Self::Timestamp => "google.protobuf.Timestamp",
            Self::List(..) => "list",
            Self::Map(..) | Self::Object(_) => "map",
            Self::Optional(_) => "optional_type",
            Self::Named(name) => name,
        }
    }

    /// The type that includes both; `None` if no value has both types.
    pub(super) fn join(&self, other: &Self) -> Option<Self> {
        Some(match (self, other) {
            (Self::Dyn, _) | (_, Self::Dyn) => Self::Dyn,
            (Self::Null, one) | (one, Self::Null) => one.clone(),
            (Self::List(a, _), Self::List(b, _)) => Self::list(a.join(b)?),
            (Self::Map(a, x), Self::Map(b, y)) => Self::map(a.join(b)?, x.join(y)?),
            (Self::Optional(a), Self::Optional(b)) => Self::optional(a.join(b)?),
            (Self::Object(a), Self::Object(b)) if !Arc::ptr_eq(a, b) => Self::Dyn,
            (a, b) if a == b => a.clone(),
            _ => return None,
        })
    }

    /// True if an argument fits this type of a signature. `bound` is the type that `T` has so far.
    pub(super) fn accepts(&self, argument: &Self, bound: &mut Option<Self>) -> bool {
        match (self, argument) {
            (Self::Parameter, _) => {
                *bound = bound.as_ref().unwrap_or(argument).join(argument);
                bound.is_some()
            }
            (Self::List(a, _), Self::List(b, _)) | (Self::Optional(a), Self::Optional(b)) => a.accepts(b, bound),
            (Self::List(a, _) | Self::Optional(a), Self::Dyn) => a.accepts(argument, bound),
            (Self::Map(a, _), Self::Map(b, _)) => a.accepts(b, bound),
            (Self::Dyn, _) | (_, Self::Dyn) => true,
            (a, b) => a == b,
        }
    }

    /// Replaces `T`.
    pub(super) fn with(&self, bound: &Self) -> Self {
        match self {
            Self::Parameter => bound.clone(),
            Self::List(item, _) => Self::list(item.with(bound)),
            Self::Optional(value) => Self::optional(value.with(bound)),
            other => other.clone(),
        }
    }

    /// The number of names in the text of the type.
    pub(super) fn size(&self) -> usize {
        match self {
            Self::List(inner, _) | Self::Optional(inner) => 1 + inner.size(),
            Self::Map(key, value) => 1 + key.size() + value.size(),
            _ => 1,
        }
    }
}

impl fmt::Display for Type {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Null => f.write_str("null"),
            Self::Duration => f.write_str("duration"),
            Self::Timestamp => f.write_str("timestamp"),
            Self::Object(_) => f.write_str("object"),
            Self::List(inner, _) | Self::Optional(inner) => write!(f, "{}({inner})", self.name()),
            Self::Map(key, value) => write!(f, "map({key}, {value})"),
            _ => f.write_str(self.name()),
        }
    }
}

/// The name of a field in JSON. Kubernetes escapes keywords, and characters that identifiers cannot contain.
pub(super) fn unescape(name: &str) -> Cow<'_, str> {
    const ESCAPES: [(&str, &str); 4] =
        [("__underscores__", "__"), ("__dot__", "."), ("__dash__", "-"), ("__slash__", "/")];
    if !name.contains("__") {
        return name.into();
    }
    if let Some(word) = name.strip_prefix("__").and_then(|name| name.strip_suffix("__"))
        && (RESERVED.contains(&word) || matches!(word, "true" | "false" | "null" | "in"))
    {
        return word.into();
    }
    let (mut plain, mut rest) = (String::new(), name);
    while let Some(at) = rest.find('_') {
        let (escape, text) =
            ESCAPES.into_iter().find(|(escape, _)| rest[at..].starts_with(escape)).unwrap_or(("_", "_"));
        plain.extend([&rest[..at], text]);
        rest = &rest[at + escape.len()..];
    }
    (plain + rest).into()
}
