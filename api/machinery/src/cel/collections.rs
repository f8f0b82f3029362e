//! Lists and maps at run time.

use super::cost::Meter;
use super::types::{DYN, ESCAPED, Identity, Type, unescape};
use super::{EvalError, Outcome, Val, failed};
use serde_json::Value;
use std::borrow::Cow;
use std::rc::Rc;

#[derive(Clone, Debug)]
pub enum List<'a> {
    Json(&'a Vec<Value>, &'a Type),
    /// The items and [`Val::depth`].
    Built(Rc<Vec<Val<'a>>>, usize),
    /// As `Built`, for a set or map list that items were added to.
    Extended(Rc<(Vec<Val<'a>>, &'a Identity)>, usize),
}

#[derive(Clone, Debug)]
pub enum Map<'a> {
    Json(&'a serde_json::Map<String, Value>, &'a Type),
    /// The entries, sorted by key, and [`Val::depth`].
    Built(Rc<Vec<(Val<'a>, Val<'a>)>>, usize),
    /// As `Built`; see [`Val::map_with_empty_default`].
    WithDefault(Rc<Vec<(Val<'a>, Val<'a>)>>, usize),
}

/// A value as a key of a map. Equal numbers of different types are the same key.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Key<'v> {
    Bool(bool),
    Number(i128),
    Text(&'v str),
}

impl<'a> Val<'a> {
    pub fn list(items: Vec<Self>) -> Self {
        Self::list_with_identity(items, &Identity::Position)
    }

    pub(super) fn list_with_identity(items: Vec<Self>, identity: &'a Identity) -> Self {
        let depth = 1 + items.iter().map(Self::depth).max().unwrap_or(0);
        Self::List(match identity {
            Identity::Position => List::Built(Rc::new(items), depth),
            _ => List::Extended(Rc::new((items, identity)), depth),
        })
    }

    /// # Errors
    /// A key is repeated, or is no boolean, integer or string.
    pub fn map(entries: Vec<(Self, Self)>) -> Result<Self, EvalError> {
        Self::sorted_map(entries, Map::Built)
    }

    /// As [`Self::map`], but the selection of a missing key returns an empty map. `in`, `size` and loops see only the entries.
    ///
    /// # Errors
    /// As [`Self::map`].
    pub fn map_with_empty_default(entries: Vec<(Self, Self)>) -> Result<Self, EvalError> {
        Self::sorted_map(entries, Map::WithDefault)
    }

    fn sorted_map(
        mut entries: Vec<(Self, Self)>,
        variant: impl FnOnce(Rc<Vec<(Self, Self)>>, usize) -> Map<'a>,
    ) -> Result<Self, EvalError> {
        if entries.iter().any(|(key, _)| key.key().is_none()) {
            return Err(failed("unsupported key type"));
        }
        entries.sort_by(|a, b| a.0.key().cmp(&b.0.key()));
        if let Some(pair) = entries.windows(2).find(|pair| pair[0].0.key() == pair[1].0.key()) {
            return Err(failed(format!("insert failed: key {} already exists", pair[0].0.shown_key())));
        }
        let depth = 1 + entries.iter().map(|(_, value)| value.depth()).max().unwrap_or(0);
        Ok(Self::Map(variant(Rc::new(entries), depth)))
    }

    pub(super) fn key(&self) -> Option<Key<'_>> {
        match self {
            Self::Bool(flag) => Some(Key::Bool(*flag)),
            Self::Int(number) => Some(Key::Number((*number).into())),
            Self::Uint(number) => Some(Key::Number((*number).into())),
            Self::Double(number) if number.fract() == 0.0 => Some(Key::Number(*number as i128)),
            other => other.as_str().map(Key::Text),
        }
    }

    /// The key for an error message.
    pub(super) fn shown_key(&self) -> String {
        match self.key() {
            Some(Key::Bool(flag)) => flag.to_string(),
            Some(Key::Number(number)) => number.to_string(),
            Some(Key::Text(text)) => text.to_owned(),
            None => self.type_name().to_owned(),
        }
    }
}

impl<'a> List<'a> {
    pub(super) fn len(&self) -> usize {
        match self {
            Self::Json(items, _) => items.len(),
            Self::Built(items, _) => items.len(),
            Self::Extended(list, _) => list.0.len(),
        }
    }

    /// The item at a position below the length.
    pub(super) fn at(&self, index: usize, meter: &Meter) -> Outcome<Val<'a>> {
        match *self {
            Self::Json(items, Type::List(item, _)) => Val::read(&items[index], item, meter),
            Self::Json(items, of) if *of == ESCAPED => Ok(Val::escaped(&items[index])),
            Self::Json(items, _) => Ok(Val::json(&items[index])),
            Self::Built(ref items, _) => Ok(items[index].clone()),
            Self::Extended(ref list, _) => Ok(list.0[index].clone()),
        }
    }

    pub(super) fn iter(&self, meter: &Meter) -> impl Iterator<Item = Outcome<Val<'a>>> {
        (0..self.len()).map(move |index| self.at(index, meter))
    }

    /// Copies the items and charges them.
    pub(super) fn to_vec(&self, meter: &Meter) -> Outcome<Vec<Val<'a>>> {
        meter.units(self.len())?;
        self.iter(meter).collect()
    }

    pub(super) fn identity(&self) -> &'a Identity {
        match *self {
            Self::Json(_, Type::List(_, identity)) => identity,
            Self::Extended(ref list, _) => list.1,
            _ => &Identity::Position,
        }
    }
}

/// Keys or positions, with their values.
pub(super) type Entries<'i, 'a> = Box<dyn Iterator<Item = Outcome<(Val<'a>, Val<'a>)>> + 'i>;

impl<'a> Map<'a> {
    pub(super) fn len(&self) -> usize {
        match self {
            Self::Json(fields, _) => fields.len(),
            Self::Built(entries, _) | Self::WithDefault(entries, _) => entries.len(),
        }
    }

    /// The value for a key in an expression. In an object with a schema, names are escaped and null is absent.
    pub(super) fn select(&self, key: &Val<'_>, meter: &Meter) -> Outcome<Option<Val<'a>>> {
        let get_unescaped = |name: &str| {
            let name = unescape(name);
            if let Cow::Owned(copy) = &name {
                meter.bytes(copy.len())?;
            }
            self.get(&Val::Str(&name), meter)
        };
        match (self, key.as_str()) {
            (Self::Json(_, Type::Object(_)), Some(name)) => {
                Ok(get_unescaped(name)?.filter(|value| !matches!(value, Val::Null)))
            }
            (Self::Json(_, of), Some(name)) if **of == ESCAPED => get_unescaped(name),
            _ => self.get(key, meter),
        }
    }

    /// The result of selecting a missing key, if that is no error.
    pub(super) fn default_value(&self) -> Option<Val<'a>> {
        matches!(self, Self::WithDefault(..)).then(|| Val::Map(Self::Built(Rc::default(), 1)))
    }

    pub(super) fn get(&self, key: &Val<'_>, meter: &Meter) -> Outcome<Option<Val<'a>>> {
        meter.scan(key.as_str().map_or(0, str::len))?;
        match *self {
            Self::Json(fields, of) => {
                let found = key.as_str().and_then(|name| fields.get_key_value(name));
                found.map(|(name, value)| Val::read(value, value_type(of, name), meter)).transpose()
            }
            Self::Built(ref entries, _) | Self::WithDefault(ref entries, _) => {
                Ok(entries.binary_search_by(|(own, _)| own.key().cmp(&key.key())).ok().map(|at| entries[at].1.clone()))
            }
        }
    }

    pub(super) fn iter<'i>(&'i self, meter: &'i Meter) -> Entries<'i, 'a> {
        match *self {
            Self::Json(fields, of) => Box::new(
                fields
                    .iter()
                    .map(move |(name, value)| Ok((Val::Str(name), Val::read(value, value_type(of, name), meter)?))),
            ),
            Self::Built(ref entries, _) | Self::WithDefault(ref entries, _) => {
                Box::new(entries.iter().cloned().map(Ok))
            }
        }
    }
}

fn value_type<'t>(map: &'t Type, key: &str) -> &'t Type {
    match map {
        Type::Map(_, value) => value,
        Type::Object(fields) => fields.get(key).unwrap_or(&DYN),
        _ if *map == ESCAPED => map,
        _ => &DYN,
    }
}
