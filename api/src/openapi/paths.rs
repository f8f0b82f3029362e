//! The document of a group and version: a path item for each collection, object and subresource that is served.

use super::custom::{self, Dialect, LIST_META};
use super::operations::{
    DELETE, DELETE_COLLECTION, LIST, LOG, Operation, PATCH, WRITE, connect, parameter, path_parameter,
};
use crate::registry::Info;
use api_machinery::schema::{Schema, openapi};
use api_machinery::structural::OBJECT_META;
use serde_json::{Map, Value, json};
use std::collections::BTreeSet;
use std::sync::Arc;

const STATUS: &str = "io.k8s.apimachinery.pkg.apis.meta.v1.Status";
const DELETE_OPTIONS: &str = "io.k8s.apimachinery.pkg.apis.meta.v1.DeleteOptions";
const PATCH_BODY: &str = "io.k8s.apimachinery.pkg.apis.meta.v1.Patch";

/// The document; `root` is `api/v1` or `apis/GROUP/VERSION`.
pub(super) fn document(schema: &Schema, root: &str, kinds: &[Arc<Info>], dialect: Dialect) -> Value {
    let schemas = BTreeSet::from([STATUS, DELETE_OPTIONS]);
    let mut builder = Builder { schema, root, paths: Map::new(), schemas };
    let mut published = Vec::new();
    for info in kinds {
        if let Some([own, list]) = info.definition.as_ref().and_then(|spec| custom::schemas(info, spec, dialect)) {
            // A definition in a group such as `core.api.k8s.io` must not replace a built-in type in the v2 document.
            if schema.named(&own.0).or(schema.named(&list.0)).is_some() {
                continue;
            }
            builder.schemas.extend([OBJECT_META, LIST_META]);
            builder.kind(info, &own.0, Some(&list.0));
            published.extend([own, list]);
        } else if let Some(own) = builder.definition(&info.group, &info.version, &info.kind) {
            let list = builder.definition(&info.group, &info.version, &info.list_kind);
            builder.schemas.extend(list.into_iter().chain([own]));
            builder.kind(info, own, list);
        }
    }
    let roots: Vec<&str> = builder.schemas.iter().copied().collect();
    let mut document = openapi::document(schema, "Kubernetes", "1.37", builder.paths, &roots);
    super::descriptions::add(&mut document["components"]["schemas"]);
    for (name, schema) in published {
        document["components"]["schemas"][name] = schema;
    }
    document["components"]["schemas"][PATCH_BODY] = json!({"description": "A patch to an object.", "type": "object"});
    document
}

struct Builder<'a> {
    schema: &'a Schema,
    root: &'a str,
    paths: Map<String, Value>,
    schemas: BTreeSet<&'a str>,
}

impl<'a> Builder<'a> {
    /// The name of a kind's definition, if it has one.
    fn definition(&self, group: &str, version: &str, kind: &str) -> Option<&'a str> {
        self.schema.kind(group, version, kind).map(|definition| &*definition.name)
    }

    /// Adds the paths of a kind. `own` and `list` are the names of its schemas.
    fn kind(&mut self, info: &Info, own: &str, list: Option<&str>) {
        let namespaced = if info.namespaced { "/namespaces/{namespace}" } else { "" };
        let collection = format!("/{}{namespaced}/{}", self.root, info.resource);
        let gvk = info.gvk();
        let scope = if info.namespaced { "Namespaced" } else { "" };
        let tag = tag(info);
        let id = |verb: &str, suffix: &str| operation_id(verb, info, scope, suffix);

        let mut item = Map::new();
        for (verb, method, action, body, reply, parameters) in [
            ("list", "get", "list", None, list.unwrap_or(own), LIST),
            ("create", "post", "post", Some(own), own, WRITE),
            ("deletecollection", "delete", "deletecollection", Some(DELETE_OPTIONS), STATUS, DELETE_COLLECTION),
        ] {
            if info.verbs.contains(&verb) {
                let id = id(if verb == "deletecollection" { "deleteCollection" } else { verb }, "");
                let operation = Operation { id: &id, action, tag: &tag, gvk, body, reply: Some(reply), parameters };
                item.insert(method.into(), operation.to_value(info));
            }
        }
        self.path(&collection, info, false, item);

        let deleted = if info.returns_deleted_object { own } else { STATUS };
        let mut item = Map::new();
        for (verb, method, action, body, reply, parameters) in [
            ("get", "get", "get", None, own, &[][..]),
            ("update", "put", "put", Some(own), own, WRITE),
            ("patch", "patch", "patch", Some(PATCH_BODY), own, PATCH),
            ("delete", "delete", "delete", Some(DELETE_OPTIONS), deleted, DELETE),
        ] {
            if info.verbs.contains(&verb) {
                let id = id(if verb == "get" { "read" } else { if verb == "update" { "replace" } else { verb } }, "");
                let operation = Operation { id: &id, action, tag: &tag, gvk, body, reply: Some(reply), parameters };
                item.insert(method.into(), operation.to_value(info));
            }
        }
        let object = format!("{collection}/{{name}}");
        self.path(&object, info, true, item);

        if info.namespaced && info.verbs.contains(&"list") {
            let id = format!("list{}{}ForAllNamespaces", camel_tag(info), info.kind);
            let reply = Some(list.unwrap_or(own));
            let operation = Operation { id: &id, action: "list", tag: &tag, gvk, body: None, reply, parameters: LIST };
            let item = Map::from_iter([("get".to_owned(), operation.to_value(info))]);
            self.paths.insert(format!("/{}/{}", self.root, info.resource), with_common(item, &[]));
        }
        for subresource in info.subresources {
            let gvk = subresource.body.unwrap_or(gvk);
            if subresource.connects() {
                let operations = |suffix: &str| {
                    connect(info, subresource.name, &tag, gvk, |method| {
                        let id = id("connect", &format!("{}{suffix}", capitalized(subresource.name)));
                        id.replacen("CoreV1", &format!("CoreV1{}", capitalized(method)), 1)
                    })
                };
                let path = format!("{object}/{}", subresource.name);
                self.path(&path, info, true, operations(""));
                if subresource.name == "proxy" {
                    let names: &[&str] =
                        if info.namespaced { &["name", "namespace", "path"] } else { &["name", "path"] };
                    self.paths.insert(format!("{path}/{{path}}"), with_common(operations("WithPath"), names));
                }
                continue;
            }
            let body = self.definition(gvk.0, gvk.1, gvk.2);
            self.schemas.extend(body);
            let body = body.unwrap_or(own);
            let log = subresource.name == "log";
            let mut item = Map::new();
            for (verb, method, action, sent, parameters) in [
                ("get", "get", "get", None, if log { LOG } else { &[] }),
                ("create", "post", "post", Some(body), WRITE),
                ("update", "put", "put", Some(body), WRITE),
                ("patch", "patch", "patch", Some(PATCH_BODY), PATCH),
            ] {
                if subresource.verbs.contains(&verb) {
                    let word = match verb {
                        "get" => "read",
                        "update" => "replace",
                        other => other,
                    };
                    let id = id(word, &capitalized(subresource.name));
                    let reply = (!log).then_some(body);
                    let operation = Operation { id: &id, action, tag: &tag, gvk, body: sent, reply, parameters };
                    item.insert(method.into(), operation.to_value(info));
                }
            }
            self.path(&format!("{object}/{}", subresource.name), info, true, item);
        }
    }

    fn path(&mut self, path: &str, info: &Info, named: bool, operations: Map<String, Value>) {
        if operations.is_empty() {
            return;
        }
        let names: &[&str] = match (named, info.namespaced) {
            (true, true) => &["name", "namespace"],
            (true, false) => &["name"],
            (false, true) => &["namespace"],
            (false, false) => &[],
        };
        self.paths.insert(path.to_owned(), with_common(operations, names));
    }
}

/// Adds the parameters of every operation of a path.
fn with_common(mut item: Map<String, Value>, names: &[&str]) -> Value {
    let mut common: Vec<Value> = names.iter().map(|name| path_parameter(name)).collect();
    common.push(parameter("pretty"));
    item.insert("parameters".into(), common.into());
    Value::Object(item)
}

/// `core_v1`, `rbacAuthorization_v1`.
fn tag(info: &Info) -> String {
    format!("{}_{}", group_word(&info.group), info.version)
}

/// `CoreV1`, `RbacAuthorizationV1`.
fn camel_tag(info: &Info) -> String {
    format!("{}{}", capitalized(&group_word(&info.group)), capitalized(&info.version))
}

fn group_word(group: &str) -> String {
    if group.is_empty() {
        return "core".to_owned();
    }
    let mut words = group.trim_end_matches(".k8s.io").split(['.', '-']);
    let first = words.next().unwrap_or_default().to_owned();
    words.fold(first, |word, next| word + &capitalized(next))
}

fn operation_id(verb: &str, info: &Info, scope: &str, suffix: &str) -> String {
    let scope = if verb == "deleteCollection" { format!("Collection{scope}") } else { scope.to_owned() };
    let verb = if verb == "deleteCollection" { "delete" } else { verb };
    format!("{verb}{}{scope}{}{suffix}", camel_tag(info), info.kind)
}

fn capitalized(word: &str) -> String {
    let mut chars = word.chars();
    chars.next().map(|first| first.to_uppercase().chain(chars).collect()).unwrap_or_default()
}

/// All documented query parameters, for tests.
#[cfg(test)]
pub(super) fn all_parameters() -> impl Iterator<Item = &'static str> {
    [LIST, WRITE, PATCH, DELETE, DELETE_COLLECTION, LOG].into_iter().flatten().copied().filter(|name| {
        assert!(parameter(name)["schema"]["type"].is_string());
        true
    })
}
