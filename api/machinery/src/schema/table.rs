//! Reads `schema/schema.txt`, which `schema/generator` makes of the Go types of the API.
//!
//! ```text
//! @io.k8s.api.core.v1 v1                      a Go package: the prefix of its OpenAPI names, and its name in Go
//! PullPolicy = string enum=Always|Never       a type that is no struct; the values are the rest of the line
//! Verbs = []string message                    a list that is a message of its own in protobuf
//! Volume kind=apps/v1 atomic                  a struct, with its API version if it is a kind
//!  name 1 = string !                          a field: JSON name, protobuf number, Go name ("=": as in JSON), type
//!  - 2 VolumeSource VolumeSource              an embedded struct, whose fields belong to the outer one in JSON
//! ```
//!
//! Types are `*` pointers, `[]` lists, `{}` maps, basic types, and names; a type of another package has the last two parts
//! of that before its name. Options of a field: `!` required and always written, `required`, `written` (also if it is
//! zero), `nullable`, `list=` and `keys=` for server-side apply, `map=`, `patch=` and `key=` for strategic merge patches,
//! `default=`.

use std::collections::HashMap;
use std::sync::Arc;

use super::Schema;
use super::facts::{Definition, Embedded, Field, ListKind, Scalar, Shape};
use crate::gvk::{GroupVersion, GroupVersionKind};

const COMPLETE: &str = "a line of the schema is complete";

/// Loads a table. It is part of this crate, so an error in it is a build error.
pub(super) fn load(text: &str) -> Schema {
    let table = Table::parse(text);
    let definitions = table.structs.iter().map(|one| {
        let mut fields = Vec::with_capacity(one.lines.len());
        table.fields(one, &[], &mut fields);
        one.definition(fields)
    });
    Schema::new(definitions.collect())
}

/// The lines of the table, by type.
#[derive(Default)]
struct Table<'a> {
    /// All types, by the short name of their package and their own.
    types: HashMap<(&'a str, &'a str), Type<'a>>,
    /// Structs and scalars.
    structs: Vec<Struct<'a>>,
}

enum Type<'a> {
    Struct(u16),
    /// Another named type: its name in Go, its type, and the allowed values.
    Other {
        go: Arc<str>,
        of: &'a str,
        values: Arc<[Box<str>]>,
        message: bool,
    },
}

struct Struct<'a> {
    /// Prefix of the OpenAPI name.
    prefix: &'a str,
    name: &'a str,
    options: &'a str,
    lines: Vec<&'a str>,
}

impl<'a> Table<'a> {
    fn parse(text: &'a str) -> Table<'a> {
        let mut table = Table::default();
        let (mut prefix, mut package) = ("", "");
        for line in text.lines().filter(|line| !line.starts_with('#')) {
            if let Some(field) = line.strip_prefix(' ') {
                table.structs.last_mut().expect(COMPLETE).lines.push(field);
                continue;
            }
            if let Some(line) = line.strip_prefix('@') {
                (prefix, package) = line.split_once(' ').expect(COMPLETE);
                continue;
            }
            let (name, options) = line.split_once(' ').unwrap_or((line, ""));
            let found = match options.strip_prefix("= ").filter(|of| scalar(of).is_none()) {
                Some(of) => {
                    let (of, values) = of.split_once(" enum=").unwrap_or((of, ""));
                    let (of, message) = of.strip_suffix(" message").map_or((of, false), |of| (of, true));
                    let values = values.split('|').filter(|_| !values.is_empty()).map(Box::from).collect();
                    Type::Other { go: format!("{package}.{name}").into(), of, values, message }
                }
                None => {
                    table.structs.push(Struct { prefix, name, options, lines: Vec::new() });
                    Type::Struct(table.structs.len() as u16 - 1)
                }
            };
            table.types.insert((short(prefix), name), found);
        }
        table
    }

    /// Adds the fields of a struct, and those of the structs that it embeds.
    fn fields(&self, of: &Struct<'a>, within: &[Embedded], fields: &mut Vec<(Box<str>, Field)>) {
        for line in &of.lines {
            let mut parts = line.split(' ');
            let mut part = || parts.next().expect(COMPLETE);
            let (name, number, go_name, kind) = (part(), part().parse().expect(COMPLETE), part(), part());
            if name == "-" {
                let Type::Struct(index) = self.find(kind, of.prefix).1 else { panic!("{kind} is no struct") };
                let within = [within, &[Embedded { number, name: go_name.into() }]].concat();
                self.fields(&self.structs[usize::from(*index)], &within, fields);
                continue;
            }
            // The envelope of an object has the kind, so that Go does not write this struct.
            let number = if within.iter().any(|embedded| embedded.number == 0) { 0 } else { number };
            let mut field = Field { number, within: within.into(), ..self.field(kind, of.prefix) };
            field.position = fields.len() as u16;
            field.go_name = (go_name != "=").then(|| go_name.into());
            parts.for_each(|option| set(&mut field, option));
            fields.push((name.into(), field));
        }
    }

    /// The field, item or value of a type, without options.
    fn field(&self, kind: &'a str, prefix: &'a str) -> Field {
        if let Some(kind) = kind.strip_prefix('*') {
            return Field { pointer: true, ..self.field(kind, prefix) };
        }
        let shape = match kind {
            "string" => Shape::String,
            "[]byte" => Shape::Bytes,
            "boolean" => Shape::Boolean,
            "int32" => Shape::Int32,
            "int64" => Shape::Int64,
            "double" => Shape::Double,
            _ => {
                if let Some(item) = kind.strip_prefix("[]") {
                    Shape::List(Box::new(self.field(item, prefix)))
                } else if let Some(value) = kind.strip_prefix("{}") {
                    Shape::Map(Box::new(self.field(value, prefix)))
                } else {
                    match self.find(kind, prefix) {
                        (_, Type::Struct(index)) => Shape::Ref(*index),
                        (prefix, Type::Other { go, of, values, message }) => {
                            let (go_type, values) = (Some(Arc::clone(go)), Arc::clone(values));
                            return Field { go_type, values, message: *message, ..self.field(of, prefix) };
                        }
                    }
                }
            }
        };
        Field::new(shape)
    }

    /// A named type, and its package for the names within it.
    fn find(&self, name: &'a str, prefix: &'a str) -> (&'a str, &Type<'a>) {
        let (package, name) = name.rsplit_once('.').unwrap_or((short(prefix), name));
        let found = self.types.get(&(package, name)).unwrap_or_else(|| panic!("{package}.{name} is not in the schema"));
        (package, found)
    }
}

impl Struct<'_> {
    fn scalar(&self) -> Option<Scalar> {
        self.options.strip_prefix("= ").and_then(scalar)
    }

    fn definition(&self, fields: Vec<(Box<str>, Field)>) -> Definition {
        let mut definition = Definition::new(format!("{}.{}", self.prefix, self.name), fields);
        definition.scalar = self.scalar();
        for option in self.options.split(' ') {
            if option == "atomic" {
                definition.atomic = true;
            } else if let Some(version) = option.strip_prefix("kind=") {
                let version = GroupVersion::parse(version).expect("the version of a kind is valid");
                definition.kinds.push(GroupVersionKind::new(version.group, version.version, self.name));
            }
        }
        definition
    }
}

/// The last two parts of a prefix, such as `core.v1`.
fn short(prefix: &str) -> &str {
    prefix.rmatch_indices('.').nth(1).map_or(prefix, |(at, _)| &prefix[at + 1..])
}

fn scalar(kind: &str) -> Option<Scalar> {
    Some(match kind {
        "any" => Scalar::Any,
        "intOrString" => Scalar::IntOrString,
        "microTime" => Scalar::MicroTime,
        "quantity" => Scalar::Quantity,
        "schemaOrArray" => Scalar::SchemaOrArray,
        "schemaOrBoolean" => Scalar::SchemaOrBoolean,
        "schemaOrStrings" => Scalar::SchemaOrStrings,
        "time" => Scalar::Time,
        _ => return None,
    })
}

fn set(field: &mut Field, option: &str) {
    let (name, value) = option.split_once('=').unwrap_or((option, ""));
    match name {
        "!" => (field.required, field.written) = (true, true),
        "required" => field.required = true,
        "written" => field.written = true,
        "nullable" => field.nullable = true,
        "list" => {
            field.list = match value {
                "map" => Some(ListKind::Map),
                "set" => Some(ListKind::Set),
                _ => Some(ListKind::Atomic),
            }
        }
        "keys" => field.map_keys = value.split(',').map(Into::into).collect(),
        "map" => (field.atomic, field.granular) = (value == "atomic", value == "granular"),
        "patch" => {
            field.patch.merge = value.split(',').any(|one| one == "merge");
            field.patch.retain_keys = value.split(',').any(|one| one == "retainKeys");
            field.patch.replace = value == "replace";
        }
        "key" => field.patch_key = Some(value.into()),
        "default" => field.default = Some(Box::new(serde_json::from_str(value).expect("a default is JSON"))),
        _ => panic!("unknown option {option}"),
    }
}
