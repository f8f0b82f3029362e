//! The list `metadata.managedFields`: which manager owns which fields.

use super::fields::FieldSet;
use super::{Author, Kind, Version};
use crate::field::{Error, ErrorList, Path};
use crate::value::str_or_empty;
use serde_json::{Map, Value};
use std::collections::HashSet;

/// Maximum number of entries of operation Update. The oldest ones are merged, as in kube-apiserver.
pub const UPDATE_MANAGERS_MAX: usize = 10;
/// Manager of merged entries.
const OLD_UPDATES: &str = "ancient-changes";
/// Manager of an entry without a name.
pub(super) const UNKNOWN: &str = "unknown";
/// The only format of `fieldsV1`.
const FIELDS_TYPE: &str = "FieldsV1";

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Operation {
    Apply,
    Update,
}

impl Operation {
    /// The operation of an entry; `None` if the entry is not valid.
    pub(super) fn of(entry: &Value) -> Option<Self> {
        let text = |name| str_or_empty(entry, &[name]);
        match text("operation") {
            _ if text("apiVersion").is_empty() || text("fieldsType") != FIELDS_TYPE => None,
            "Apply" => Some(Self::Apply),
            "Update" => Some(Self::Update),
            _ => None,
        }
    }
}

/// One entry of the list. Its fields are decoded only when they are needed: most writes change fields of one manager.
#[derive(Clone, Debug)]
pub(super) struct Manager {
    /// The entry as in the list, but `fieldsV1` is outdated if `is_changed` is set.
    entry: Map<String, Value>,
    operation: Operation,
    fields: Option<FieldSet>,
    is_changed: bool,
}

impl Manager {
    pub(super) fn new(author: &Author<'_>, operation: Operation, fields: FieldSet) -> Self {
        let mut entry = Map::new();
        let mut set = |name: &str, text: &str| drop(entry.insert(name.to_owned(), text.into()));
        set("manager", if author.manager.is_empty() { UNKNOWN } else { author.manager });
        set("operation", if operation == Operation::Apply { "Apply" } else { "Update" });
        set("apiVersion", author.api_version);
        set("fieldsType", FIELDS_TYPE);
        if !author.subresource.is_empty() {
            set("subresource", author.subresource);
        }
        if let Some(time) = author.time {
            set("time", time);
        }
        Self { entry, operation, fields: Some(fields), is_changed: true }
    }

    /// Checks an entry. Returns `None` if its version is not served.
    fn read(kind: &Kind<'_>, entry: Value) -> Result<Option<Self>, Invalid> {
        let (Some(operation), Value::Object(entry)) = (Operation::of(&entry), entry) else { return Err(Invalid) };
        let api_version = entry.get("apiVersion").and_then(Value::as_str).unwrap_or_default();
        let is_served = api_version == kind.api_version || kind.version(api_version).is_some();
        Ok(is_served.then_some(Self { entry, operation, fields: None, is_changed: false }))
    }

    fn text(&self, name: &str) -> &str {
        self.entry.get(name).and_then(Value::as_str).unwrap_or_default()
    }

    pub(super) fn name(&self) -> &str {
        self.text("manager")
    }

    pub(super) fn operation(&self) -> Operation {
        self.operation
    }

    pub(super) fn api_version(&self) -> &str {
        self.text("apiVersion")
    }

    pub(super) fn subresource(&self) -> &str {
        self.text("subresource")
    }

    /// Takes over the time of another entry.
    pub(super) fn set_time(&mut self, other: Option<&Self>) {
        match other.and_then(|other| other.entry.get("time")) {
            Some(time) => drop(self.entry.insert("time".into(), time.clone())),
            None => drop(self.entry.remove("time")),
        }
    }

    /// True if both entries are of the same manager.
    pub(super) fn is_same(&self, other: &Self) -> bool {
        self.identity() == other.identity()
    }

    /// Name, subresource, and the version of an update. Applied entries keep their identity in another version.
    fn identity(&self) -> (&str, &str, Option<&str>) {
        (self.name(), self.subresource(), (self.operation == Operation::Update).then(|| self.api_version()))
    }

    pub(super) fn fields(&mut self, kind: &Kind<'_>) -> &mut FieldSet {
        let entry = &self.entry;
        self.fields.get_or_insert_with(|| {
            let Some(fields) = entry.get("fieldsV1") else { return FieldSet::default() };
            let api_version = entry.get("apiVersion").and_then(Value::as_str).unwrap_or_default();
            match kind.version(api_version) {
                Some(version) => kind.decode(&renamed(fields.clone(), version.names.iter().copied())),
                None => kind.decode(fields),
            }
        })
    }

    /// Removes fields that are now owned by others, or that the object no longer has.
    pub(super) fn lose(&mut self, kind: &Kind<'_>, fields: &FieldSet) {
        // Another version of a custom kind has its own schema. Decoding would drop the fields that only that one has.
        if !self.is_changed && kind.version(self.api_version()).is_some_and(|version| version.names.is_empty()) {
            if let Some(Value::Object(own)) = self.entry.get_mut("fieldsV1") {
                kind.subtract_encoded(own, fields);
            }
            self.fields = None;
            return;
        }
        let fields_v1 = self.entry.get("fieldsV1").filter(|_| self.fields.is_none());
        let may_own =
            fields_v1.is_none_or(|own| kind.shares_root(own, fields)) || self.api_version() != kind.api_version;
        if may_own && !self.fields(kind).intersection(fields).is_empty() {
            self.fields(kind).subtract(fields);
            self.is_changed = true;
        }
    }

    /// Takes over the fields of later entries, and the time of the last one.
    fn absorb(&mut self, kind: &Kind<'_>, mut later: Vec<Self>) {
        let Some(last) = later.last() else { return };
        self.set_time(Some(last));
        let own = std::mem::take(self.fields(kind));
        let fields = later.iter_mut().map(|later| std::mem::take(later.fields(kind)));
        *self.fields(kind) = FieldSet::union([own].into_iter().chain(fields));
        self.is_changed = true;
    }

    fn is_empty(&self) -> bool {
        match &self.fields {
            Some(fields) => fields.is_empty(),
            None => self.entry.get("fieldsV1").and_then(Value::as_object).is_none_or(Map::is_empty),
        }
    }

    fn encode(mut self, kind: &Kind<'_>) -> Value {
        if let Some(fields) = self.fields.as_ref().filter(|_| self.is_changed) {
            let mut fields = kind.encode(fields);
            if let Some(version) = kind.version(self.api_version()) {
                fields = renamed(fields, version.names.iter().map(|(served, stored)| (*stored, *served)));
            }
            self.entry.insert("fieldsV1".into(), fields);
        }
        Value::Object(self.entry)
    }
}

/// An entry that is not valid.
struct Invalid;

impl<'s> Kind<'s> {
    /// A served version with other names.
    pub(super) fn version(&self, api_version: &str) -> Option<&'s Version> {
        self.other_versions.iter().find(|version| version.api_version == api_version)
    }
}

/// Renames fields of `fieldsV1`.
fn renamed<'a>(mut fields: Value, names: impl Iterator<Item = (&'a str, &'a str)>) -> Value {
    for (from, to) in names {
        let (parents, from) = from.rsplit_once('.').unwrap_or(("", from));
        let (_, to) = to.rsplit_once('.').unwrap_or(("", to));
        let mut parents = parents.split('.').filter(|parent| !parent.is_empty());
        let parent = parents.try_fold(&mut fields, |at, parent| at.get_mut(format!("f:{parent}")));
        if let Some(siblings) = parent.and_then(Value::as_object_mut)
            && let Some(value) = siblings.remove(&format!("f:{from}"))
        {
            siblings.insert(format!("f:{to}"), value);
        }
    }
    fields
}

/// All entries of an object.
#[derive(Clone, Debug, Default)]
pub(super) struct Managers(pub(super) Vec<Manager>);

impl Managers {
    /// Reads the list. Entries in versions that are not served are dropped. `None` if the list is not valid.
    pub(super) fn read(kind: &Kind<'_>, list: Option<Value>) -> Option<Self> {
        let Some(Value::Array(entries)) = list else { return Some(Self::default()) };
        let managers: Result<Vec<_>, Invalid> =
            entries.into_iter().filter_map(|entry| Manager::read(kind, entry).transpose()).collect();
        managers.ok().map(Self)
    }

    /// Reads the list of a stored object. `None` if the object does not track owners, because the list is missing or invalid. A
    /// list whose entries are all dropped still counts.
    pub(super) fn tracked(kind: &Kind<'_>, list: Option<Value>) -> Option<Self> {
        let list = list.filter(|list| list.as_array().is_some_and(|entries| !entries.is_empty()))?;
        Self::read(kind, Some(list))
    }

    /// Keeps only the last entry of each manager, as kube-apiserver does. A client can send several by renaming one.
    pub(super) fn without_duplicates(self) -> Self {
        let mut seen = HashSet::new();
        let is_last: Vec<bool> = self.0.iter().rev().map(|manager| seen.insert(manager.identity())).collect();
        let pairs = self.0.into_iter().zip(is_last.into_iter().rev());
        Self(pairs.filter_map(|(manager, is_last)| is_last.then_some(manager)).collect())
    }

    /// The list for the object; `None` if there are no entries.
    pub(super) fn encode(mut self, kind: &Kind<'_>) -> Option<Value> {
        self.0.retain(|manager| !manager.is_empty());
        if self.0.is_empty() {
            return None;
        }
        self.0.sort_by(|a, b| {
            a.operation.cmp(&b.operation).then_with(|| {
                let names = ["time", "manager", "apiVersion", "subresource"];
                names.map(|name| a.text(name)).cmp(&names.map(|name| b.text(name)))
            })
        });
        Some(self.0.into_iter().map(|manager| manager.encode(kind)).collect())
    }

    /// Adds an entry to that of the same manager, or as a new one.
    pub(super) fn add(&mut self, kind: &Kind<'_>, manager: Manager) {
        match self.0.iter_mut().find(|existing| existing.is_same(&manager)) {
            None => self.0.push(manager),
            Some(existing) => existing.absorb(kind, vec![manager]),
        }
    }

    /// Merges the oldest entries of operation Update until their number is within the limit.
    pub(super) fn limit_updates(&mut self, kind: &Kind<'_>) {
        let is_update = |manager: &Manager| manager.operation == Operation::Update && !manager.is_empty();
        let mut count = self.0.iter().filter(|manager| is_update(manager)).count();
        if count <= UPDATE_MANAGERS_MAX {
            return;
        }
        let (mut updates, others): (Vec<_>, Vec<_>) = std::mem::take(&mut self.0).into_iter().partition(is_update);
        updates.sort_by(|a, b| (a.text("time"), a.name()).cmp(&(b.text("time"), b.name())));
        // Entries that are kept, each with those that are merged into it.
        let mut kept: Vec<(Manager, Vec<Manager>)> = Vec::with_capacity(UPDATE_MANAGERS_MAX);
        for manager in updates {
            match kept.iter_mut().find(|(older, _)| older.api_version() == manager.api_version()) {
                Some((_, merged)) if count > UPDATE_MANAGERS_MAX => {
                    merged.push(manager);
                    count -= 1;
                }
                _ => kept.push((manager, Vec::new())),
            }
        }
        self.0 = others;
        for (mut manager, merged) in kept {
            if !merged.is_empty() {
                manager.entry.insert("manager".into(), OLD_UPDATES.into());
                manager.entry.remove("subresource");
                manager.absorb(kind, merged);
            }
            self.add(kind, manager);
        }
    }
}

/// Maximum length of the name of a field manager, in bytes.
pub const MANAGER_BYTES_MAX: usize = 128;

/// Checks the name of a field manager.
pub fn validate_manager(name: &str, path: &Path) -> ErrorList {
    let mut errors = ErrorList::new();
    if name.len() > MANAGER_BYTES_MAX {
        errors.push(Error::too_long(path, MANAGER_BYTES_MAX));
    }
    for (at, character) in name.char_indices().filter(|(_, character)| !is_printable(*character)) {
        // Each error repeats the name, which can be as long as the request.
        if errors.is_full() {
            break;
        }
        let detail = format!("invalid character U+{:04X} (at position {at})", u32::from(character));
        errors.push(Error::invalid(path, name, detail));
    }
    errors
}

/// Approximates Go's `unicode.IsPrint`: the only printable white space is the ASCII space.
pub fn is_printable(character: char) -> bool {
    !character.is_control() && (character == ' ' || !character.is_whitespace()) && character != '\u{feff}'
}
