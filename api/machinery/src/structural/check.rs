//! Validation of a schema: it must be structural, use only supported keywords, and have valid defaults and rules.

mod extensions;

use super::normalize::conform_metadata;
use super::pattern::Patterns;
use super::{
    At, EMBEDDED_RESOURCE, INT_OR_STRING, LIST_MAP_KEYS, LIST_TYPE, MAP_TYPE, Node, PRESERVE_UNKNOWN_FIELDS,
    RESOURCE_FIELDS, TYPES, VALIDATIONS, rules,
};
use crate::cel::Budget;
use crate::field::{Error, ErrorList, Path};
use crate::value::{items_at, str_or_empty};
use serde_json::{Value, json};

/// Nodes of one schema. Server-side apply numbers types and fields with 16 bits.
const NODES_MAX: usize = 60_000;

const UNSUPPORTED: [&str; 7] =
    ["id", "additionalItems", "patternProperties", "definitions", "dependencies", "$ref", "$schema"];
/// Keywords that describe the structure, so that `allOf` and its like may not have them, with their allowed value there.
const STRUCTURAL: [(&str, &str); 13] = [
    ("type", "empty"),
    ("additionalProperties", "undefined"),
    ("default", "undefined"),
    ("title", "empty"),
    ("description", "empty"),
    ("nullable", "false"),
    (PRESERVE_UNKNOWN_FIELDS, "false"),
    (EMBEDDED_RESOURCE, "false"),
    (INT_OR_STRING, "false"),
    (LIST_MAP_KEYS, "empty"),
    (LIST_TYPE, "undefined"),
    (MAP_TYPE, "undefined"),
    (VALIDATIONS, "empty"),
];

/// Limits the work of checking all schemas that one write of a definition adds or changes.
pub struct Limits {
    /// A pattern that several schemas have in common is charged and compiled once.
    patterns: Patterns,
    /// The steps that the validation of defaults has taken. All defaults together have the limits of one object.
    steps: usize,
    /// The budget for the rules that apply to defaults.
    budget: Budget,
}

impl Default for Limits {
    fn default() -> Self {
        Self { patterns: Patterns::of_new_schemas(), steps: 0, budget: rules::budget() }
    }
}

/// Validates the `openAPIV3Schema` at `path`.
pub fn check(schema: &Value, path: &Path) -> ErrorList {
    check_within(schema, path, &mut Limits::default())
}

/// As [`check`], for one of several schemas of a definition.
pub fn check_within(schema: &Value, path: &Path, limits: &mut Limits) -> ErrorList {
    let root = Node::compile(schema, true, &mut limits.patterns);
    let mut checker = Checker { errors: ErrorList::new(), limits, nodes: 0 };
    checker.root(schema, path);
    checker.node(
        schema,
        &root,
        path,
        Place {
            name: "at the root",
            list_without_keys: None,
            forbids_defaults: None,
            is_in_map: false,
            is_metadata: false,
            count_max: Some(1),
        },
    );
    if checker.nodes > NODES_MAX {
        checker.forbid(path, format!("must not describe more than {NODES_MAX} values"));
    }
    checker.errors
}

struct Checker<'l> {
    errors: ErrorList,
    limits: &'l mut Limits,
    nodes: usize,
}

/// The surroundings of a node.
#[derive(Clone, Copy)]
struct Place<'a> {
    /// For messages.
    name: &'a str,
    /// The outermost enclosing list whose items have no old values.
    list_without_keys: Option<&'a Path>,
    /// The enclosing field of the root that the server owns.
    forbids_defaults: Option<&'a str>,
    /// True below `additionalProperties`, where kube-apiserver does not validate defaults.
    is_in_map: bool,
    /// True for the `metadata` of a resource, which has the fields of ObjectMeta whatever its schema defines.
    is_metadata: bool,
    /// The number of such values in one object; `None` if an enclosing list or map has no limit.
    count_max: Option<u64>,
}

impl Checker<'_> {
    fn forbid(&mut self, path: &Path, detail: impl Into<String>) {
        self.errors.push(Error::forbidden(path, detail));
    }

    /// Checks that a keyword has this value.
    fn expect(&mut self, schema: &Value, path: &Path, keyword: &'static str, wanted: &str, reason: &str) {
        let detail = || format!("must be {wanted}{reason}");
        match str_or_empty(schema, &[keyword]) {
            "" => self.errors.push(Error::required(&path.child(keyword), detail())),
            found if found != wanted => self.errors.push(Error::invalid(&path.child(keyword), found, detail())),
            _ => {}
        }
    }

    fn root(&mut self, schema: &Value, path: &Path) {
        if schema["nullable"] == true {
            self.forbid(&path.child("nullable"), "nullable cannot be true at the root");
        }
        if schema.get("additionalProperties").is_some() {
            self.forbid(&path.child("additionalProperties"), "must not be used at the root");
        }
        if schema.get("type").is_some() {
            self.expect(schema, path, "type", "object", " at the root");
        }
        let metadata = &schema["properties"]["metadata"];
        let has_only = |map: &Value, allowed: &[&str]| entries(map).all(|(name, _)| allowed.contains(&name.as_str()));
        if !has_only(metadata, &["type", "properties", "default"])
            || !has_only(&metadata["properties"], &["name", "generateName"])
        {
            let text =
                "must not specify anything other than name and generateName, but metadata is implicitly specified";
            self.forbid(&path.child("properties").key("metadata"), text);
        }
        for (nested, at) in nested(schema, path) {
            self.complete(nested, &at, schema, path);
        }
    }

    fn node(&mut self, schema: &Value, node: &Node, path: &Path, place: Place<'_>) {
        if self.errors.is_full() {
            return;
        }
        let (is_root, errors_before) = (self.nodes == 0, self.errors.len());
        self.nodes += 1;
        self.keywords(schema, path);
        self.structure(schema, node, path, place);
        self.lists_and_maps(schema, path);
        self.junctors(schema, path, true);
        let times = |limit: &str| Some(place.count_max?.saturating_mul(schema[limit].as_u64()?));
        let field = Place { name: "for specified object fields", is_metadata: false, ..place };
        for (name, child) in &node.properties {
            let owned = Some(&**name).filter(|name| is_root && RESOURCE_FIELDS.contains(name));
            let is_metadata = node.is_resource && &**name == "metadata";
            let place = Place { forbids_defaults: place.forbids_defaults.or(owned), is_metadata, ..field };
            self.node(&schema["properties"][&**name], child, &path.child("properties").key(&**name), place);
        }
        if let (Some(child), values @ Value::Object(_)) = (&node.values, &schema["additionalProperties"]) {
            self.node(
                values,
                child,
                &path.child("additionalProperties"),
                Place { is_in_map: true, count_max: times("maxProperties"), ..field },
            );
        }
        if let (Some(child), items @ Value::Object(_)) = (&node.items, &schema["items"]) {
            let list_without_keys = place.list_without_keys.or((schema[LIST_TYPE] != "map").then_some(path));
            self.node(
                items,
                child,
                &path.child("items"),
                Place { name: "for specified array items", list_without_keys, count_max: times("maxItems"), ..field },
            );
        }
        // Errors of the types would cause misleading ones here.
        if self.errors.len() == errors_before {
            self.rules(schema, node, path, place);
        }
        if self.errors.len() == errors_before {
            self.default(node, &path.child("default"), place);
        }
    }

    /// The checks for all schemas, including nested ones.
    fn keywords(&mut self, schema: &Value, path: &Path) {
        if let Some(name) = schema["type"].as_str().filter(|name| !TYPES.contains(name)) {
            self.errors.push(Error::not_supported(&path.child("type"), name, &TYPES));
        }
        for keyword in UNSUPPORTED.into_iter().filter(|keyword| schema.get(keyword).is_some()) {
            self.forbid(&path.child(keyword), format!("{keyword} is not supported"));
        }
        if schema.get("items").is_some_and(|items| !items.is_object()) {
            self.forbid(&path.child("items"), "items must be a schema object and not an array");
        }
        if schema["uniqueItems"] == true {
            self.forbid(
                &path.child("uniqueItems"),
                "uniqueItems cannot be set to true since the runtime complexity becomes quadratic",
            );
        }
        let problem = match schema.get("additionalProperties") {
            None | Some(Value::Bool(true)) => None,
            Some(Value::Bool(false) | Value::Object(_)) => {
                schema.get("properties").map(|_| "additionalProperties and properties are mutual exclusive")
            }
            Some(_) => Some("boolean or JSON schema expected"),
        };
        self.errors.extend(problem.map(|text| Error::forbidden(&path.child("additionalProperties"), text)));
        if schema[PRESERVE_UNKNOWN_FIELDS] == false {
            self.errors.push(Error::invalid(&path.child(PRESERVE_UNKNOWN_FIELDS), false, "must be true or undefined"));
        }
        if let Some(text) = schema["pattern"].as_str()
            && let Err(error) = self.limits.patterns.get(text).regex()
        {
            let detail = format!("must be a valid regular expression, but isn't: {error}");
            self.errors.push(Error::invalid(&path.child("pattern"), text, detail));
        }
    }

    fn structure(&mut self, schema: &Value, node: &Node, path: &Path, place: Place<'_>) {
        if node.type_name == "array" && node.items.is_none() {
            self.errors.push(Error::required(&path.child("items"), "must be specified"));
        }
        if schema[EMBEDDED_RESOURCE] == true {
            self.expect(schema, path, "type", "object", " if x-kubernetes-embedded-resource is true");
            if node.values.is_some() {
                self.forbid(
                    &path.child("additionalProperties"),
                    format!("must not be used if {EMBEDDED_RESOURCE} is set"),
                );
            }
            if node.properties.is_empty() && !node.keeps_unknown_fields {
                let text =
                    format!("must not be empty if {EMBEDDED_RESOURCE} is true without {PRESERVE_UNKNOWN_FIELDS}");
                self.errors.push(Error::required(&path.child("properties"), text));
            }
        } else if schema.get("type").is_none() && node.type_name.is_empty() && !node.keeps_unknown_fields {
            self.errors.push(Error::required(&path.child("type"), format!("must not be empty {}", place.name)));
        }
        for keyword in [PRESERVE_UNKNOWN_FIELDS, EMBEDDED_RESOURCE] {
            if schema[INT_OR_STRING] == true && schema[keyword] == true {
                self.errors.push(Error::invalid(
                    &path.child(keyword),
                    true,
                    format!("must be false if {INT_OR_STRING} is true"),
                ));
            }
        }
        for (name, wanted) in
            RESOURCE_FIELDS.into_iter().zip(["string", "string", "object"]).filter(|_| node.is_resource)
        {
            if let Some(field) = schema["properties"].get(name) {
                self.expect(field, &path.child("properties").key(name), "type", wanted, "");
            }
        }
    }

    /// Checks that `allOf`, `anyOf`, `oneOf` and `not` only restrict values. The usual description of an int-or-string is an
    /// exception: directly in a node, or as the first of its `allOf`.
    fn junctors(&mut self, schema: &Value, path: &Path, may_have_types: bool) {
        let has_types = may_have_types
            && schema.get("anyOf").is_some_and(|any| *any == json!([{"type": "integer"}, {"type": "string"}]));
        for (one, path) in nested(schema, path).skip(if has_types { 2 } else { 0 }) {
            self.restriction(one, &path, may_have_types && std::ptr::eq(one, &schema["allOf"][0]));
        }
    }

    fn restriction(&mut self, schema: &Value, path: &Path, may_have_types: bool) {
        if self.errors.is_full() {
            return;
        }
        self.keywords(schema, path);
        for (keyword, allowed) in STRUCTURAL.into_iter().filter(|(keyword, _)| schema.get(keyword).is_some()) {
            self.forbid(&path.child(keyword), format!("must be {allowed} to be structural"));
        }
        self.junctors(schema, path, may_have_types);
        if let Some(items) = schema.get("items") {
            self.restriction(items, &path.child("items"), false);
        }
        for (name, field) in entries(&schema["properties"]) {
            let path = path.child("properties").key(name);
            if name == "metadata" {
                self.forbid(&path, "must not be specified in a nested context");
            }
            self.restriction(field, &path, false);
        }
    }

    /// Checks that the structure has all fields and items that a restriction names.
    fn complete(&mut self, restriction: &Value, at: &Path, schema: &Value, path: &Path) {
        if self.errors.is_full() {
            return;
        }
        if schema.is_null() {
            return self.errors.push(Error::required(path, format!("because it is defined in {at}")));
        }
        nested(restriction, at).for_each(|(nested, at)| self.complete(nested, &at, schema, path));
        if let Some(items) = restriction.get("items") {
            self.complete(items, &at.child("items"), &schema["items"], &path.child("items"));
        }
        for (name, field) in entries(&restriction["properties"]) {
            let [at, path] = [at, path].map(|path| path.child("properties").key(name));
            self.complete(field, &at, super::field(schema, &[name]).unwrap_or(&Value::Null), &path);
        }
    }

    fn default(&mut self, node: &Node, path: &Path, place: Place<'_>) {
        let Some(default) = node.default.as_deref() else { return };
        if let Some(field) = place.forbids_defaults {
            return self.forbid(path, format!("must not be set in top-level {field}"));
        }
        if place.is_in_map {
            return;
        }
        let mut pruned = default.clone();
        let unknown = if place.is_metadata { conform_metadata(&mut pruned) } else { node.prune(&mut pruned) };
        match unknown {
            Ok(unknown) if unknown.is_empty() => {}
            Ok(_) => self.errors.push(Error::invalid(path, default.clone(), "must not have unknown fields")),
            Err(error) => self.errors.push(Error::invalid(path, default.clone(), error)),
        }
        let path = path.to_string();
        self.errors.append(node.validate_at(
            super::Scope::Object,
            &At::Field(&At::Root, &path),
            &pruned,
            None,
            super::validate::Walk::new(&mut self.limits.steps),
            &self.limits.budget,
        ));
    }
}

fn entries(map: &Value) -> impl Iterator<Item = (&String, &Value)> {
    map.as_object().into_iter().flatten()
}

/// The schemas in `anyOf`, `allOf`, `oneOf` and `not`, in this order.
fn nested<'a>(schema: &'a Value, path: &'a Path) -> impl Iterator<Item = (&'a Value, Path)> {
    let listed = ["anyOf", "allOf", "oneOf"].into_iter().flat_map(move |keyword| {
        items_at(schema, &[keyword]).iter().enumerate().map(move |(index, one)| (one, path.child(keyword).index(index)))
    });
    listed.chain(schema.get("not").map(|not| (not, path.child("not"))))
}
