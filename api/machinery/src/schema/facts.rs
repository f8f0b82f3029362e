//! The definitions of a schema in memory.

use std::borrow::Cow;
use std::sync::Arc;

use serde_json::Value;

use crate::gvk::GroupVersionKind;

/// One type of the API.
#[derive(Debug)]
pub struct Definition {
    /// OpenAPI name, such as `io.k8s.api.core.v1.PodSpec`.
    pub name: Box<str>,
    /// Set if the JSON form is not a map of fields.
    pub scalar: Option<Scalar>,
    /// True if a patch replaces the value as a whole.
    pub atomic: bool,
    /// True if objects may have further fields of any type.
    pub open: bool,
    /// The kinds it describes; most types describe none.
    pub kinds: Vec<GroupVersionKind>,
    /// By name.
    fields: Vec<(Box<str>, Field)>,
    /// The [`prefix`] of each name in `fields`. Searching these numbers is several times faster than comparing names.
    prefixes: Box<[u64]>,
    /// Positions in `fields`, by the path of protobuf numbers.
    numbers: Box<[u16]>,
}

impl Definition {
    /// A definition with these fields, in any order.
    pub fn new(name: impl Into<Box<str>>, mut fields: Vec<(Box<str>, Field)>) -> Definition {
        fields.sort_unstable_by(|(a, _), (b, _)| a.cmp(b));
        let mut numbers: Box<[u16]> = (0..fields.len() as u16).collect();
        numbers.sort_by(|a, b| fields[usize::from(*a)].1.path().cmp(fields[usize::from(*b)].1.path()));
        let prefixes = fields.iter().map(|(name, _)| prefix(name)).collect();
        Definition {
            name: name.into(),
            scalar: None,
            atomic: false,
            open: false,
            kinds: Vec::new(),
            fields,
            prefixes,
            numbers,
        }
    }

    /// A field by its JSON name.
    pub fn field(&self, name: &str) -> Option<&Field> {
        self.field_position(name).map(|(_, field)| field)
    }

    /// Position of a field in [`Self::fields`], and the field.
    pub fn field_position(&self, name: &str) -> Option<(u16, &Field)> {
        let own = prefix(name);
        let start = self.prefixes.partition_point(|other| *other < own);
        // Few names share their prefix.
        let (first, field) = self.fields.get(start)?;
        if **first == *name {
            return Some((start as u16, field));
        }
        let end = self.prefixes.partition_point(|other| *other <= own);
        let index = start + self.fields[start..end].binary_search_by(|(field, _)| (**field).cmp(name)).ok()?;
        Some((index as u16, &self.fields[index].1))
    }

    /// Name and field at a position from [`Self::field_position`].
    pub fn field_at(&self, position: u16) -> Option<(&str, &Field)> {
        self.fields.get(usize::from(position)).map(|(name, field)| (&**name, field))
    }

    /// All fields, by name.
    pub fn fields(&self) -> impl Iterator<Item = (&str, &Field)> {
        self.fields.iter().map(|(name, field)| (&**name, field))
    }

    /// The field with a protobuf number in the message of the embedded structs `within`. An embedded struct is a message
    /// too: for its number, the result is its first field, whose own `within` is longer.
    pub(super) fn numbered(&self, within: &[Embedded], number: u32) -> Option<(&str, &Field)> {
        let path = || within.iter().map(|embedded| embedded.number).chain([number]);
        let field = |at: u16| &self.fields[usize::from(at)];
        let first = self.numbers.partition_point(|at| field(*at).1.path().lt(path()));
        let (name, field) = field(*self.numbers.get(first)?);
        field.path().take(within.len() + 1).eq(path()).then_some((&**name, field))
    }

    /// Name without the package: `PodSpec`.
    pub fn short_name(&self) -> &str {
        self.name.rsplit('.').next().unwrap_or(&self.name)
    }

    /// True if the field must be present, according to OpenAPI.
    pub fn requires(&self, name: &str) -> bool {
        self.field(name).is_some_and(|field| field.required)
    }
}

/// The first eight bytes of a name as a number. Sorted names have sorted prefixes.
fn prefix(name: &str) -> u64 {
    match name.as_bytes().first_chunk() {
        Some(bytes) => u64::from_be_bytes(*bytes),
        None => name.bytes().zip((0..8).rev()).map(|(byte, at)| u64::from(byte) << (8 * at)).sum(),
    }
}

/// Types whose JSON form has rules of its own.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scalar {
    /// `resource.Quantity`.
    Quantity,
    /// `metav1.Time`.
    Time,
    /// `metav1.MicroTime`.
    MicroTime,
    /// `intstr.IntOrString`.
    IntOrString,
    /// Any JSON.
    Any,
    /// `JSONSchemaPropsOrArray`: one schema or a list.
    SchemaOrArray,
    /// `JSONSchemaPropsOrBool`: a schema, or true or false.
    SchemaOrBoolean,
    /// `JSONSchemaPropsOrStringArray`: a schema or a list of strings.
    SchemaOrStrings,
}

/// One field, list item or map value.
#[derive(Clone, Debug)]
pub struct Field {
    pub shape: Shape,
    /// True if the Go field is a pointer, so that zero differs from an absent field (`replicas: 0`, `optional: false`). Go
    /// omits most other zeros from JSON.
    pub pointer: bool,
    /// True if OpenAPI calls the field required.
    pub required: bool,
    /// True if Go writes the field to JSON even if it is zero or empty.
    pub written: bool,
    /// True if null is a value of its own.
    pub nullable: bool,
    /// The documented default.
    pub default: Option<Box<Value>>,
    /// The merge rule of a list for server-side apply.
    pub list: Option<ListKind>,
    /// Keys of a list that is a map, for server-side apply.
    pub map_keys: Vec<Box<str>>,
    /// True if server-side apply replaces the map as a whole.
    pub atomic: bool,
    /// True if server-side apply merges the fields although the definition is atomic.
    pub granular: bool,
    /// Key by which a strategic merge patch merges the items of a list.
    pub patch_key: Option<Box<str>>,
    /// Handling of the field in a strategic merge patch.
    pub patch: PatchStrategy,
    /// The documented values; empty if there is no fixed set. Validation does not use them.
    pub values: Arc<[Box<str>]>,
    /// Number in protobuf; 0 for `kind` and `apiVersion`, which the envelope of an object has.
    pub number: u32,
    /// True for a list that is a message of its own in protobuf, with its items as field 1.
    pub(super) message: bool,
    /// The embedded Go structs that declare the field, outermost first. Each is a message in protobuf.
    pub(super) within: Box<[Embedded]>,
    /// Position in the Go struct.
    pub(super) position: u16,
    /// Name in Go, unless it is the JSON name with an upper-case first letter.
    pub(super) go_name: Option<Box<str>>,
    /// Name of the Go type if it has one and is no struct, such as `v1.PullPolicy`.
    pub(super) go_type: Option<Arc<str>>,
}

/// A Go struct that is embedded in another one. In JSON its fields belong to the outer one.
#[derive(Clone, Debug)]
pub(super) struct Embedded {
    /// Protobuf number of the message.
    pub(super) number: u32,
    pub(super) name: Arc<str>,
}

impl Field {
    /// An optional field of this type.
    pub fn new(shape: Shape) -> Field {
        Field {
            shape,
            pointer: false,
            required: false,
            written: false,
            nullable: false,
            default: None,
            list: None,
            map_keys: Vec::new(),
            atomic: false,
            granular: false,
            patch_key: None,
            patch: PatchStrategy::default(),
            values: Arc::default(),
            number: 0,
            message: false,
            within: Box::default(),
            position: 0,
            go_name: None,
            go_type: None,
        }
    }

    /// The numbers of the protobuf messages that contain the field, and its own.
    fn path(&self) -> impl Iterator<Item = u32> {
        self.within.iter().map(|embedded| embedded.number).chain([self.number])
    }

    /// Name in Go of the field with this JSON name.
    pub(super) fn go_name<'a>(&'a self, json: &'a str) -> Cow<'a, str> {
        match &self.go_name {
            Some(name) => Cow::Borrowed(name),
            None => Cow::Owned(json[..1].to_ascii_uppercase() + &json[1..]),
        }
    }
}

/// The type of a field.
#[derive(Clone, Debug)]
pub enum Shape {
    /// Text.
    String,
    /// Base64.
    Bytes,
    /// True or false.
    Boolean,
    /// 32-bit integer.
    Int32,
    /// 64-bit integer.
    Int64,
    /// Floating point.
    Double,
    /// Another definition: see [`Schema::at`].
    Ref(u16),
    /// Items of one type.
    List(Box<Field>),
    /// Text keys, values of one type.
    Map(Box<Field>),
    /// A map of anything.
    Any,
}

/// `x-kubernetes-list-type`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ListKind {
    /// Replaced whole.
    Atomic,
    /// Unique scalars.
    Set,
    /// Items with keys.
    Map,
}

impl ListKind {
    /// As in OpenAPI.
    pub fn name(self) -> &'static str {
        match self {
            ListKind::Atomic => "atomic",
            ListKind::Set => "set",
            ListKind::Map => "map",
        }
    }
}

/// `x-kubernetes-patch-strategy`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PatchStrategy {
    /// Lists merge instead of being replaced.
    pub merge: bool,
    /// A patch names the keys that stay (a union).
    pub retain_keys: bool,
    /// A struct is replaced instead of merged.
    pub replace: bool,
}

impl PatchStrategy {
    /// As in OpenAPI; `None` for the default, which replaces lists and merges structs.
    pub fn name(self) -> Option<&'static str> {
        match (self.merge, self.retain_keys) {
            (true, true) => Some("merge,retainKeys"),
            (true, false) => Some("merge"),
            (false, true) => Some("retainKeys"),
            (false, false) => self.replace.then_some("replace"),
        }
    }
}
