//! The owners of a new object as JSON. As a [`Value`], the list needs about as many allocations as the rest of the object.
//!
//! The fields are written in one pass over the object. They are those that [`Kind::compare`] finds if the old object is empty.

use super::compare::{identified, is_written_if_zero, is_zero};
use super::managers::{UNKNOWN, validate_manager};
use super::types::{Type, is_embedded};
use super::update::LIST;
use super::{Author, Kind};
use crate::codec::write;
use crate::field::Path;
use crate::meta;
use crate::schema::{Definition, Schema};
use serde_json::{Map, Value};

/// Initial capacity for the list, enough for a typical pod.
const LIST_BYTES_GUESS: usize = 4 * 1024;

/// The JSON of the list that [`super::record`] would set in a new object. It needs no validation.
///
/// `None` unless the list is one valid entry of the author, without renamed fields and without resets of nested ones. The caller
/// then uses [`super::record`].
pub fn first_owners(kind: &Kind<'_>, new: &Value, author: &Author<'_>) -> Option<Vec<u8>> {
    let time = author.time?;
    if meta::metadata(new)?.contains_key(LIST)
        || !author.subresource.is_empty()
        || kind.version(author.api_version).is_some()
        || kind.reset.iter().any(|path| path.len() > 1 && path[0] != "metadata")
        || !validate_manager(author.manager, &Path::root("manager")).is_empty()
    {
        return None;
    }
    let mut out: Vec<u8> = Vec::with_capacity(LIST_BYTES_GUESS);
    out.extend_from_slice(br#"[{"apiVersion":"#);
    write::string(&mut out, author.api_version);
    out.extend_from_slice(br#","fieldsType":"FieldsV1","fieldsV1":"#);
    let mut writer = Writer { schema: kind.schema, out: &mut out };
    if !writer.object(kind, new.as_object()?) {
        return None;
    }
    out.extend_from_slice(br#","manager":"#);
    write::string(&mut out, if author.manager.is_empty() { UNKNOWN } else { author.manager });
    out.extend_from_slice(br#","operation":"Update","time":"#);
    write::string(&mut out, time);
    out.extend_from_slice(b"}]");
    Some(out)
}

/// Writes `fieldsV1`. Each entry ends with a comma, which the end of its map replaces.
struct Writer<'a> {
    schema: &'a Schema,
    out: &'a mut Vec<u8>,
}

impl Writer<'_> {
    /// Writes the map for a whole object. Returns false if no field has an owner.
    fn object(&mut self, kind: &Kind<'_>, fields: &Map<String, Value>) -> bool {
        self.out.push(b'{');
        let start = self.out.len();
        for (name, value) in fields {
            if kind.is_unowned(&[name.as_str()]) {
                continue;
            }
            if name != "metadata" {
                self.field_of_empty(kind.definition, name, value);
            } else if let Some(field) = kind.definition.field(name)
                && let (Type::Struct(definition), Value::Object(metadata)) = (Type::of(kind.schema, field), value)
            {
                self.parent(name, |writer| {
                    for (name, value) in metadata {
                        if !kind.is_unowned(&["metadata", name.as_str()]) {
                            writer.field_of_empty(definition, name, value);
                        }
                    }
                });
            }
        }
        let has_entries = self.out.len() > start;
        write::close(self.out, b'}');
        has_entries
    }

    /// Writes a field of a struct that the zero value of the kind's Go type already contains.
    fn field_of_empty(&mut self, owner: &Definition, name: &str, value: &Value) {
        let Some(field) = owner.field(name) else {
            if owner.open {
                self.added("f:", name, Type::Any, value);
            }
            return;
        };
        let of = Type::of(self.schema, field);
        let exists_empty =
            self.schema.structure().is_none() && (is_embedded(owner, name) || is_written_if_zero(field, Some(value)));
        match (of, value) {
            _ if !exists_empty => self.added("f:", name, of, value),
            _ if is_zero(value) => {}
            (Type::Struct(definition), Value::Object(fields)) => self.parent(name, |writer| {
                for (name, value) in fields {
                    writer.field_of_empty(definition, name, value);
                }
            }),
            (Type::Map(_) | Type::Any, Value::Object(_)) | (Type::List { .. } | Type::Set, Value::Array(_)) => {
                self.parent(name, |writer| writer.added_within(of, value))
            }
            _ => self.leaf("f:", name),
        }
    }

    /// Writes a field that is not owned itself, unless `entries` writes nothing.
    fn parent(&mut self, name: &str, entries: impl FnOnce(&mut Self)) {
        let before = self.out.len();
        self.key("f:", name);
        self.out.push(b'{');
        let start = self.out.len();
        entries(self);
        if self.out.len() == start {
            self.out.truncate(before);
        } else {
            self.close();
        }
    }

    /// Writes a value that is owned with everything in it.
    fn added(&mut self, prefix: &str, name: &str, of: Type<'_>, value: &Value) {
        const ITSELF: &[u8] = br#"".":{},"#;
        if matches!(of, Type::Leaf) {
            return self.leaf(prefix, name);
        }
        self.key(prefix, name);
        self.out.push(b'{');
        let start = self.out.len();
        self.out.extend_from_slice(ITSELF);
        self.added_within(of, value);
        if self.out.len() == start + ITSELF.len() {
            self.out.truncate(start);
        }
        self.close();
    }

    fn added_within(&mut self, of: Type<'_>, value: &Value) {
        let schema = self.schema;
        match (of, value) {
            (Type::Struct(definition), Value::Object(fields)) => {
                for (name, value) in fields {
                    match definition.field(name) {
                        Some(_) if !value.is_object() && !value.is_array() => self.leaf("f:", name),
                        Some(field) => self.added("f:", name, Type::of(schema, field), value),
                        None if definition.open => self.added("f:", name, Type::Any, value),
                        None => {}
                    }
                }
            }
            (Type::Map(_) | Type::Any, Value::Object(entries)) => {
                let of = if let Type::Map(item) = of { Type::of(schema, item) } else { Type::Any };
                for (key, value) in entries {
                    self.added("f:", key, of, value);
                }
            }
            (Type::List { .. } | Type::Set, Value::Array(items)) => {
                let prefix = if matches!(of, Type::Set) { "v:" } else { "k:" };
                for group in identified(schema, of, items).chunk_by(|a, b| a.0 == b.0) {
                    match group {
                        [(identity, only)] => self.added(prefix, identity, of.item(schema), only),
                        _ => self.leaf(prefix, &group[0].0),
                    }
                }
            }
            _ => {}
        }
    }

    #[inline]
    fn leaf(&mut self, prefix: &str, name: &str) {
        self.key(prefix, name);
        self.out.extend_from_slice(b"{},");
    }

    #[inline]
    fn key(&mut self, prefix: &str, name: &str) {
        if write::needs_escape(name) {
            write::string(self.out, &[prefix, name].concat());
            self.out.push(b':');
        } else {
            self.out.push(b'"');
            self.out.extend_from_slice(prefix.as_bytes());
            self.out.extend_from_slice(name.as_bytes());
            self.out.extend_from_slice(b"\":");
        }
    }

    fn close(&mut self) {
        write::close(self.out, b'}');
        self.out.push(b',');
    }
}
