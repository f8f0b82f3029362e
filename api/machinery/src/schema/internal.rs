//! Prints values like kube-apiserver's internal Go types, which some messages contain: every field by its Go name, in
//! the order of the type, including absent ones.

use std::borrow::Cow;
use std::fmt::{self, Write};

use serde_json::Value;

use super::{Definition, Field, Scalar, Schema, Shape};
use crate::message::shortened;

/// Fields and items that are printed of one value. The rest is omitted: a volume of 30 bytes prints as 30 fields.
const NODES_MAX: usize = 100_000;
/// Total length of the printed texts of one value, including escapes. Further texts are cut. It is above the size of a stored
/// object, so that a diff finds a change at the end of one.
const TEXTS_BYTES_MAX: usize = 2 * 1024 * 1024;
/// Packages that are searched first for a type without a package.
const CORE: &str = "io.k8s.api.core.v1.";
/// Types of this package are printed as in JSON.
const META: &str = "io.k8s.apimachinery.pkg.apis.meta.v1.";

/// A value to print, with its fields in order.
enum Node {
    Text(String),
    List(Vec<Node>),
    Fields(Vec<(String, Node)>),
}

impl Schema {
    /// A value of an internal type on one line. `kind` is the name of a built-in type, such as `PodSpec` or
    /// `[]batch.v1.JobSpec`. Unknown types are printed as JSON.
    pub fn internal_line(kind: &str, value: &Value) -> String {
        let mut out = String::new();
        node(kind, value).write_line(&mut out);
        out
    }

    /// A value of an internal type on many lines, each level indented by one space.
    pub fn internal_lines(kind: &str, value: &Value) -> String {
        let mut out = String::new();
        node(kind, value).write_lines(0, &mut out);
        out
    }

    /// The type with a name, which may begin with the last parts of its package.
    fn internal(&self, name: &str) -> Option<&Definition> {
        let is_named =
            |definition: &&Definition| definition.name.strip_suffix(name).is_some_and(|package| package.ends_with('.'));
        self.named(&format!("{CORE}{name}")).or_else(|| self.definitions().iter().find(is_named))
    }
}

/// Converts a value of a named type to a tree for printing.
fn node(kind: &str, value: &Value) -> Node {
    let mut printer = Printer { schema: Schema::built_in(), nodes_left: NODES_MAX, bytes_left: TEXTS_BYTES_MAX };
    let name = kind.trim_start_matches(['*', '[', ']']);
    let Some(definition) = printer.schema.internal(name) else { return Node::Text(printer.json(value)) };
    match value.as_array() {
        Some(items) if !items.is_empty() => printer.list(items, |printer, item| printer.fields(definition, item)),
        _ if value.is_null() && name == kind => printer.fields(definition, value),
        None if !value.is_null() => printer.fields(definition, value),
        _ => Node::Text("null".to_owned()),
    }
}

struct Printer<'s> {
    schema: &'s Schema,
    /// Number of nodes that may still be created.
    nodes_left: usize,
    /// Length of the texts that may still be printed.
    bytes_left: usize,
}

impl Printer<'_> {
    fn fields(&mut self, definition: &Definition, value: &Value) -> Node {
        let mut nodes = Vec::new();
        self.push_fields(definition, value, &mut nodes);
        Node::Fields(nodes)
    }

    fn push_fields(&mut self, definition: &Definition, value: &Value, nodes: &mut Vec<(String, Node)>) {
        let is_meta = definition.name.starts_with(META);
        let mut fields: Vec<(&str, &Field)> = definition.fields().collect();
        fields.sort_unstable_by_key(|(_, field)| field.position);
        for (json, field) in fields {
            let value = &value[json];
            let name = if is_meta || field.number == 0 { Cow::Borrowed(json) } else { field.go_name(json) };
            match &field.shape {
                // Internal types embed the metadata.
                Shape::Ref(index) if matches!(&*name, "ObjectMeta" | "ListMeta") => {
                    self.push_fields(self.schema.at(*index), value, nodes);
                }
                _ if value.is_null() && (is_meta || field.number == 0) => {}
                _ => nodes.push((format!("\"{name}\""), self.field(field, value))),
            }
        }
    }

    fn field(&mut self, field: &Field, value: &Value) -> Node {
        self.nodes_left = self.nodes_left.saturating_sub(1);
        match &field.shape {
            Shape::List(item) => match value.as_array().filter(|items| !items.is_empty()) {
                Some(items) => self.list(items, |printer, value| printer.field(item, value)),
                None => self.or(value, "null"),
            },
            Shape::Map(of) => match value.as_object().filter(|entries| !entries.is_empty()) {
                Some(entries) => {
                    let entry = |(key, value): (&String, &Value)| {
                        (self.nodes_left > 0).then(|| (self.json(&Value::from(key.as_str())), self.field(of, value)))
                    };
                    Node::Fields(entries.iter().map_while(entry).collect())
                }
                None => self.or(value, "null"),
            },
            _ if field.pointer && value.is_null() => self.or(value, "null"),
            Shape::String => self.or(value, "\"\""),
            Shape::Boolean => self.or(value, "false"),
            Shape::Int32 | Shape::Int64 | Shape::Double => self.or(value, "0"),
            Shape::Bytes | Shape::Any => self.or(value, "null"),
            Shape::Ref(index) => {
                let definition = self.schema.at(*index);
                match definition.scalar {
                    Some(Scalar::Quantity) => self.or(value, "\"0\""),
                    Some(Scalar::IntOrString) => self.or(value, "0"),
                    Some(_) => self.or(value, "null"),
                    None => self.fields(definition, value),
                }
            }
        }
    }

    fn list(&mut self, items: &[Value], mut item: impl FnMut(&mut Self, &Value) -> Node) -> Node {
        Node::List(items.iter().map_while(|value| (self.nodes_left > 0).then(|| item(self, value))).collect())
    }

    /// A value as JSON, or `zero` if it is absent.
    fn or(&mut self, value: &Value, zero: &str) -> Node {
        Node::Text(if value.is_null() { zero.to_owned() } else { self.json(value) })
    }

    /// JSON as Go's encoder writes it, as far as it fits.
    fn json(&mut self, value: &Value) -> String {
        let text = shortened(HtmlEscaped(shortened(value, self.bytes_left)), self.bytes_left);
        self.bytes_left = self.bytes_left.saturating_sub(text.len());
        text
    }
}

struct HtmlEscaped(String);

impl fmt::Display for HtmlEscaped {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.chars().try_for_each(|character| match character {
            '<' | '>' | '&' | '\u{2028}' | '\u{2029}' => write!(f, "\\u{:04x}", u32::from(character)),
            _ => f.write_char(character),
        })
    }
}

impl Node {
    fn write_line(&self, out: &mut String) {
        match self {
            Node::Text(text) => out.push_str(text),
            Node::List(items) => {
                for (index, item) in items.iter().enumerate() {
                    out.push(if index == 0 { '[' } else { ',' });
                    item.write_line(out);
                }
                out.push(']');
            }
            Node::Fields(fields) => {
                out.push('{');
                for (index, (name, field)) in fields.iter().enumerate() {
                    out.push_str(if index == 0 { "" } else { "," });
                    out.push_str(name);
                    out.push(':');
                    field.write_line(out);
                }
                out.push('}');
            }
        }
    }

    fn write_lines(&self, depth: usize, out: &mut String) {
        let new_line = |depth: usize, out: &mut String| {
            out.push('\n');
            out.extend(std::iter::repeat_n(' ', depth));
        };
        match self {
            Node::Text(text) => out.push_str(text),
            Node::List(items) => {
                for (index, item) in items.iter().enumerate() {
                    out.push(if index == 0 { '[' } else { ',' });
                    new_line(depth + 1, out);
                    item.write_lines(depth + 1, out);
                }
                new_line(depth, out);
                out.push(']');
            }
            Node::Fields(fields) if fields.is_empty() => out.push_str("{}"),
            Node::Fields(fields) => {
                for (index, (name, field)) in fields.iter().enumerate() {
                    out.push(if index == 0 { '{' } else { ',' });
                    new_line(depth + 1, out);
                    out.push_str(name);
                    out.push_str(": ");
                    field.write_lines(depth + 1, out);
                }
                new_line(depth, out);
                out.push('}');
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn a_long_list_is_cut() {
        let volumes: Value = (0..NODES_MAX).map(|number| json!({"name": number.to_string()})).collect();
        let shown = Schema::internal_line("[]Volume", &volumes);
        assert!(shown.contains(r#"{"Name":"100","#) && shown.ends_with(']'));
        assert!(shown.matches("null").count() <= NODES_MAX);
    }

    #[test]
    fn long_texts_are_cut() {
        let long = "<".repeat(TEXTS_BYTES_MAX / 10);
        let shown = Schema::internal_lines("Capabilities", &json!({"add": [long, long, long]}));
        assert!(shown.len() < TEXTS_BYTES_MAX + 100);
    }

    #[test]
    fn a_value_shows_every_field_by_its_name_in_go() {
        let context = json!({"privileged": true, "capabilities": {"add": ["A<B"]}, "runAsUser": -2});
        assert_eq!(
            Schema::internal_line("SecurityContext", &context),
            r#"{"Capabilities":{"Add":["A\u003cB"],"Drop":null},"Privileged":true,"SELinuxOptions":null,"#.to_owned()
                + r#""WindowsOptions":null,"RunAsUser":-2,"RunAsGroup":null,"RunAsNonRoot":null,"#
                + r#""ReadOnlyRootFilesystem":null,"AllowPrivilegeEscalation":null,"ProcMount":null,"#
                + r#""SeccompProfile":null,"AppArmorProfile":null}"#
        );
        for (kind, value) in [("*SecurityContext", Value::Null), ("[]Volume", Value::Null), ("[]Volume", json!([]))] {
            assert_eq!(Schema::internal_line(kind, &value), "null", "{kind}");
        }
        assert_eq!(Schema::internal_line("Capabilities", &Value::Null), r#"{"Add":null,"Drop":null}"#);
        let volume = json!({"name": "v", "emptyDir": {"sizeLimit": "1Gi"}});
        let lines = Schema::internal_lines("Volume", &volume);
        assert!(
            lines.starts_with("{\n \"Name\": \"v\",\n \"HostPath\": null,\n \"EmptyDir\": {\n  \"Medium\": \"\","),
            "{lines}"
        );
        assert!(lines.contains("\n  \"SizeLimit\": \"1Gi\""), "{lines}");
    }
}
