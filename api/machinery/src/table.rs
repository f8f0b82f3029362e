//! Tables of `meta.k8s.io`: the output of `kubectl get`.
//!
//! A table is encoded row by row, so that a row can be encoded once per version of an object and shared by all lists and
//! watches that show it.

use bytes::BufMut;
use serde_json::{Value, json};

use crate::list::ListMeta;
use crate::partial::MetaVersion;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Column {
    pub name: &'static str,
    /// OpenAPI type: `string`, `integer`, `date` etc.
    pub kind: &'static str,
    /// OpenAPI format; `name` for the column with the object's name.
    pub format: &'static str,
    pub description: &'static str,
    /// 0 if the column is always shown; greater if it is only shown with `-o wide`.
    pub priority: i32,
}

impl Column {
    /// A column that is always shown.
    pub const fn new(name: &'static str, kind: &'static str) -> Self {
        Self { name, kind, format: "", description: "", priority: 0 }
    }

    /// A column that is only shown with `-o wide`.
    pub const fn wide(name: &'static str, kind: &'static str) -> Self {
        Self { name, kind, format: "", description: "", priority: 1 }
    }

    pub const NAME: Self = Self { name: "Name", kind: "string", format: "name", description: "", priority: 0 };
    pub const AGE: Self = Self::new("Age", "string");

    /// The column in `columnDefinitions`.
    pub fn definition(&self) -> Value {
        json!({"name": self.name, "type": self.kind, "format": self.format, "description": self.description,
            "priority": self.priority})
    }
}

/// The row condition `Completed`: the object has ended, and clients may show it less prominently.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Completed {
    pub reason: &'static str,
    pub message: &'static str,
}

/// Object that each row includes besides its cells (`?includeObject=`).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum IncludeObject {
    None,
    /// The object's PartialObjectMetadata.
    #[default]
    Metadata,
    Object,
}

impl IncludeObject {
    /// Parses the query parameter; empty means the default. The error has kube-apiserver's message.
    pub fn parse(text: &str) -> Result<IncludeObject, crate::field::Error> {
        match text {
            "None" => Ok(IncludeObject::None),
            "" | "Metadata" => Ok(IncludeObject::Metadata),
            "Object" => Ok(IncludeObject::Object),
            other => Err(crate::field::Error::invalid(
                &crate::field::Path::root("includeObject"),
                other,
                "must be 'Metadata', 'Object', 'None', or empty",
            )),
        }
    }
}

/// Appends the beginning of a table, up to its first row. Without columns their definitions are null, as in all watch events
/// but the first.
pub fn write_head(version: MetaVersion, columns: Option<&[Column]>, meta: &ListMeta<'_>, out: &mut impl BufMut) {
    let definitions = columns.map(|columns| columns.iter().map(Column::definition).collect::<Value>());
    write_head_with(version, &definitions.unwrap_or_default(), meta, out);
}

/// As [`write_head`], with the value of `columnDefinitions`.
pub fn write_head_with(version: MetaVersion, definitions: &Value, meta: &ListMeta<'_>, out: &mut impl BufMut) {
    out.put_slice(br#"{"kind":"Table","apiVersion":""#);
    out.put_slice(version.api_version().as_bytes());
    out.put_slice(br#"","metadata":"#);
    meta.write(out);
    out.put_slice(br#","columnDefinitions":"#);
    out.put_slice(definitions.to_string().as_bytes());
    out.put_slice(br#","rows":["#);
}

/// Appends one row. The caller writes commas between rows. `object` is JSON: the object, its PartialObjectMetadata, or
/// `null`.
pub fn write_row(cells: &[Value], completed: Option<Completed>, object: &[u8], out: &mut impl BufMut) {
    out.put_slice(br#"{"cells":["#);
    for (index, cell) in cells.iter().enumerate() {
        if index > 0 {
            out.put_u8(b',');
        }
        out.put_slice(cell.to_string().as_bytes());
    }
    out.put_u8(b']');
    if let Some(Completed { reason, message }) = completed {
        let (reason, message) = (Value::from(reason), Value::from(message));
        let condition = format!(r#"{{"type":"Completed","status":"True","reason":{reason},"message":{message}}}"#);
        out.put_slice(format!(r#","conditions":[{condition}]"#).as_bytes());
    }
    out.put_slice(br#","object":"#);
    out.put_slice(object);
    out.put_u8(b'}');
}

pub fn write_tail(out: &mut impl BufMut) {
    out.put_slice(b"]}");
}

#[cfg(test)]
mod tests {
    use super::*;

    const COLUMNS: [Column; 2] = [
        Column { description: "The name.", ..Column::NAME },
        Column { description: "Where.", ..Column::wide("Node", "string") },
    ];

    // proves: AM-30
    #[test]
    fn a_table_has_columns_rows_and_list_metadata() {
        let mut out = Vec::new();
        write_head(MetaVersion::V1, Some(&COLUMNS), &ListMeta { resource_version: 7, ..ListMeta::default() }, &mut out);
        write_row(&[json!("a\"b"), json!(3)], None, b"null", &mut out);
        out.put_u8(b',');
        write_row(&[json!("c"), Value::Null], None, br#"{"kind":"PartialObjectMetadata"}"#, &mut out);
        write_tail(&mut out);
        let table: Value = serde_json::from_slice(&out).unwrap();
        assert_eq!(
            table,
            json!({"kind": "Table", "apiVersion": "meta.k8s.io/v1", "metadata": {"resourceVersion": "7"},
                "columnDefinitions": [
                    {"name": "Name", "type": "string", "format": "name", "description": "The name.", "priority": 0},
                    {"name": "Node", "type": "string", "format": "", "description": "Where.", "priority": 1}],
                "rows": [{"cells": ["a\"b", 3], "object": null},
                    {"cells": ["c", null], "object": {"kind": "PartialObjectMetadata"}}]})
        );
    }

    // proves: AM-30
    #[test]
    fn the_include_object_parameter_is_parsed() {
        assert_eq!(IncludeObject::parse(""), Ok(IncludeObject::Metadata));
        assert_eq!(IncludeObject::parse("None"), Ok(IncludeObject::None));
        assert_eq!(
            IncludeObject::parse("All").unwrap_err().to_string(),
            "includeObject: Invalid value: \"All\": must be 'Metadata', 'Object', 'None', or empty"
        );
    }
}
