//! The cost of a validation rule for the largest value that its schema allows.
//!
//! Only loops over lists and maps of the schema count, with the least cost that cel-go assumes for a step. So the estimate is not
//! above that of kube-apiserver, and a definition that it accepts is accepted here. Each evaluation is limited in any case.

use super::Program;
use super::ast::{Expr, Macro, Node};
use crate::value::{items_at, str_or_empty};
use serde_json::Value;

/// Length of a request, which limits lists and maps without a maximum.
const REQUEST_BYTES_MAX: u64 = 3 * 1024 * 1024;
/// Cost of one step of a loop, without that of the loops in it.
const STEP_COST: u64 = 2;
/// Bytes around a value in a map: a short key, quotes, colon and comma.
const ENTRY_BYTES: u64 = 6;

impl Program {
    /// The cost if all variables have this schema, for `count` values or as many as fit into a request.
    pub(crate) fn estimate(&self, schema: &Value, count: Option<u64>) -> u64 {
        let count = count.unwrap_or_else(|| REQUEST_BYTES_MAX / (bytes_min(schema) + 1));
        Scope { schema, locals: Vec::new() }.cost(&self.root).saturating_mul(count)
    }
}

/// The schemas of variables; null where it is not known.
struct Scope<'a> {
    schema: &'a Value,
    locals: Vec<&'a Value>,
}

impl<'a> Scope<'a> {
    fn cost(&mut self, expr: &Expr) -> u64 {
        match &*expr.node {
            Node::Conditional([test, then, otherwise]) => {
                self.cost(test).saturating_add(self.cost(then).max(self.cost(otherwise)))
            }
            Node::Loop(each) => {
                let is_loop = !matches!(each.kind, Macro::OptMap | Macro::OptFlatMap | Macro::Bind);
                let range = if is_loop { self.schema_of(&each.range) } else { &Value::Null };
                let outer = self.locals.len();
                self.locals.resize(outer + each.names.len(), &range["items"]);
                let step = self.cost(&each.body).saturating_add(STEP_COST);
                self.locals.truncate(outer);
                step.saturating_mul(size_max(range)).saturating_add(self.cost(&each.range))
            }
            Node::Call(super::ast::Call { arguments: operands, .. }) | Node::Logical { operands, .. } => {
                operands.iter().map(|operand| self.cost(operand)).fold(0, u64::saturating_add)
            }
            Node::Field(operand, ..) | Node::Index(operand, ..) => self.cost(operand),
            _ => 0,
        }
    }

    fn schema_of(&self, expr: &Expr) -> &'a Value {
        match &*expr.node {
            Node::Global(_) => self.schema,
            Node::Local(at) => self.locals.get(*at).copied().unwrap_or(&Value::Null),
            Node::Field(operand, name, _) => &self.schema_of(operand)["properties"][name],
            _ => &Value::Null,
        }
    }
}

/// Greatest number of items or entries; 1 for other values.
fn size_max(schema: &Value) -> u64 {
    let (keyword, element, bytes) = match (schema.get("items"), schema.get("additionalProperties")) {
        (Some(item), _) => ("maxItems", item, 1),
        (_, Some(value)) => ("maxProperties", value, ENTRY_BYTES),
        _ => return 1,
    };
    schema[keyword].as_u64().unwrap_or_else(|| REQUEST_BYTES_MAX / (bytes_min(element) + bytes))
}

/// Length of the shortest value in JSON.
fn bytes_min(schema: &Value) -> u64 {
    let shortest = match str_or_empty(schema, &["type"]) {
        "integer" | "number" => "0",
        "boolean" => "true",
        "string" if schema.get("format").is_some() => r#""2006-01-02T15:04:05Z""#,
        _ => "{}",
    };
    let required: std::collections::BTreeSet<&str> =
        items_at(schema, &["required"]).iter().filter_map(Value::as_str).collect();
    let fields =
        required.into_iter().map(|name| (name.len() + r#""":,"#.len()) as u64 + bytes_min(&schema["properties"][name]));
    shortest.len() as u64 + fields.sum::<u64>()
}
