//! One OpenAPI operation: parameters by verb, body, responses, and the extensions that kubectl reads.

use crate::registry::Info;
use api_machinery::schema::openapi::reference;
use serde_json::{Map, Value, json};

/// Group, version and kind.
pub(super) type Gvk<'a> = (&'a str, &'a str, &'a str);

/// Properties of an operation.
#[derive(Clone, Copy, Debug)]
pub(super) struct Operation<'a> {
    /// `listCoreV1NamespacedPod`
    pub id: &'a str,
    /// `x-kubernetes-action`
    pub action: &'a str,
    /// The tag: `core_v1`
    pub tag: &'a str,
    pub gvk: Gvk<'a>,
    /// Schema of the request body; `None` for reads.
    pub body: Option<&'a str>,
    /// Schema of the response; `None` for plain text.
    pub reply: Option<&'a str>,
    /// Query parameters: names from [`parameter`].
    pub parameters: &'a [&'a str],
}

/// Parameters of lists and watches.
pub(super) const LIST: &[&str] = &[
    "allowWatchBookmarks",
    "continue",
    "fieldSelector",
    "labelSelector",
    "limit",
    "resourceVersion",
    "resourceVersionMatch",
    "sendInitialEvents",
    "timeoutSeconds",
    "watch",
];
/// Parameters of POST and PUT.
pub(super) const WRITE: &[&str] = &["dryRun", "fieldManager", "fieldValidation"];
/// Parameters of PATCH.
pub(super) const PATCH: &[&str] = &["dryRun", "fieldManager", "fieldValidation", "force"];
/// Parameters of DELETE.
pub(super) const DELETE: &[&str] = &["dryRun", "gracePeriodSeconds", "orphanDependents", "propagationPolicy"];
/// Parameters of DELETE on a collection.
pub(super) const DELETE_COLLECTION: &[&str] = &[
    "continue",
    "dryRun",
    "fieldSelector",
    "gracePeriodSeconds",
    "labelSelector",
    "limit",
    "orphanDependents",
    "propagationPolicy",
    "resourceVersion",
    "resourceVersionMatch",
    "sendInitialEvents",
    "timeoutSeconds",
];
/// Parameters of a container's log.
pub(super) const LOG: &[&str] = &[
    "container",
    "follow",
    "insecureSkipTLSVerifyBackend",
    "limitBytes",
    "previous",
    "sinceSeconds",
    "stream",
    "tailLines",
    "timestamps",
];

impl Operation<'_> {
    /// The operation object.
    pub(super) fn to_value(self, info: &Info) -> Value {
        let is_offered = |media_type: &str| {
            info.definition.is_none() || !media_type.contains("protobuf") && !media_type.contains("strategic")
        };
        let (group, version, kind) = self.gvk;
        let mut replies = Map::new();
        let content = match self.reply {
            Some(name) => {
                let mut types = Map::new();
                for media_type in ["application/json", "application/vnd.kubernetes.protobuf", "application/yaml"] {
                    types.insert(media_type.into(), json!({ "schema": reference(name) }));
                }
                if self.action == "list" {
                    for media_type in
                        ["application/json;stream=watch", "application/vnd.kubernetes.protobuf;stream=watch"]
                    {
                        types.insert(media_type.into(), json!({ "schema": reference(name) }));
                    }
                }
                types.retain(|media_type, _| is_offered(media_type));
                Value::Object(types)
            }
            None => json!({"text/plain": {"schema": {"type": "string"}}}),
        };
        replies.insert("200".into(), json!({"description": "OK", "content": content}));
        if matches!(self.action, "post" | "put" | "patch") {
            replies.insert("201".into(), replies["200"].clone());
            replies["201"]["description"] = "Created".into();
        }
        if self.action == "delete" {
            replies.insert("202".into(), json!({"description": "Accepted", "content": content}));
        }
        replies.insert("401".into(), json!({"description": "Unauthorized"}));
        let mut value = json!({
            "tags": [self.tag],
            "operationId": self.id,
            "responses": replies,
            "x-kubernetes-action": self.action,
            "x-kubernetes-group-version-kind": {"group": group, "version": version, "kind": kind},
        });
        if !self.parameters.is_empty() {
            value["parameters"] = self.parameters.iter().map(|name| parameter(name)).collect();
        }
        if let Some(body) = self.body {
            let types: &[&str] = if self.action == "patch" {
                &[
                    "application/apply-patch+yaml",
                    "application/json-patch+json",
                    "application/merge-patch+json",
                    "application/strategic-merge-patch+json",
                ]
            } else {
                &["*/*"]
            };
            let content: Map<String, Value> = types
                .iter()
                .filter(|name| is_offered(name))
                .map(|name| ((*name).to_owned(), json!({ "schema": reference(body) })))
                .collect();
            value["requestBody"] = json!({ "content": content });
            if !matches!(self.action, "delete" | "deletecollection") {
                value["requestBody"]["required"] = true.into();
            }
        }
        value
    }
}

/// The operations of exec, attach, portforward or proxy. `id` names the operation of a method.
pub(super) fn connect(
    info: &Info,
    subresource: &str,
    tag: &str,
    gvk: Gvk<'_>,
    id: impl Fn(&str) -> String,
) -> Map<String, Value> {
    let (methods, parameters): (&[&str], &[&str]) = match subresource {
        "attach" => (&["get", "post"], &["container", "stderr", "stdin", "stdout", "tty"]),
        "exec" => (&["get", "post"], &["command", "container", "stderr", "stdin", "stdout", "tty"]),
        "portforward" => (&["get", "post"], &["ports"]),
        _ => (&["delete", "get", "patch", "post", "put"], &[]),
    };
    let operation =
        |id: &str| Operation { id, action: "connect", tag, gvk, body: None, reply: None, parameters }.to_value(info);
    methods.iter().map(|method| ((*method).to_owned(), operation(&id(method)))).collect()
}

/// A query parameter, with its type.
pub(super) fn parameter(name: &str) -> Value {
    let kind = match name {
        "limit" | "timeoutSeconds" | "gracePeriodSeconds" | "tailLines" | "sinceSeconds" | "limitBytes" => "integer",
        "watch"
        | "allowWatchBookmarks"
        | "sendInitialEvents"
        | "force"
        | "orphanDependents"
        | "follow"
        | "previous"
        | "timestamps"
        | "insecureSkipTLSVerifyBackend" => "boolean",
        "stdin" | "stdout" | "stderr" | "tty" => "boolean",
        "ports" => "integer",
        _ => "string",
    };
    json!({"name": name, "in": "query", "schema": {"type": kind, "uniqueItems": true}})
}

/// A parameter in the path.
pub(super) fn path_parameter(name: &str) -> Value {
    json!({"name": name, "in": "path", "required": true, "schema": {"type": "string", "uniqueItems": true}})
}
