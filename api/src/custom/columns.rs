//! The table of a custom kind: the name, then its printer columns or the age.

use super::spec::ColumnSpec;
use crate::registry::Column;
use crate::resources::cells;
use api_machinery::jsonpath::{JsonPath, Visits};
use api_machinery::{meta, time};
use jiff::Timestamp;
use serde_json::{Value, json};

/// Length of the text in one row, after which cells are empty. Many columns could repeat a large field.
const ROW_BYTES_MAX: usize = 1024 * 1024;
/// Columns that together take about as long as parsing the object, if each reads all of it.
const COLUMNS_PER_PARSE: usize = 4;
/// An unset `time.Time` of Go.
const ZERO_TIME: &str = "0001-01-01T00:00:00Z";

pub(super) struct Columns {
    /// The `columnDefinitions` of a Table.
    pub(super) definitions: Value,
    /// Type and path of each column after the name. A column with an unsupported path is empty.
    cells: Vec<(String, Option<JsonPath>)>,
    /// The time that a row can take, as a multiple of the time for parsing its object. At least 1.
    pub(super) weight: usize,
}

impl Columns {
    pub(super) fn new(columns: &[ColumnSpec]) -> Self {
        let age = [ColumnSpec {
            name: "Age".into(),
            kind: "date".into(),
            json_path: ".metadata.creationTimestamp".into(),
            ..ColumnSpec::default()
        }];
        let columns = if columns.is_empty() { &age } else { columns };
        let definitions = columns.iter().map(|ColumnSpec { name, kind, format, description, priority, json_path }| {
            let default = || format!("Custom resource definition column (in JSONPath format): {json_path}");
            let description = description.clone().unwrap_or_else(default);
            json!({"name": name, "type": kind, "format": format, "description": description, "priority": priority})
        });
        // With unions and recursive descent, even a small object can use all visits of a row.
        let repeats_visits =
            columns.iter().any(|column| column.json_path.contains(',') || column.json_path.contains(".."));
        Self {
            weight: if repeats_visits { usize::MAX } else { columns.len().div_ceil(COLUMNS_PER_PARSE) },
            definitions: std::iter::once(Column::NAME.definition()).chain(definitions).collect(),
            cells: columns.iter().map(|column| (column.kind.clone(), JsonPath::parse(&column.json_path))).collect(),
        }
    }

    pub(super) fn row(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        let (mut row, mut bytes) = (vec![meta::name(object).into()], 0);
        // One limit for all columns, because their number has none.
        let visits = Visits::default();
        for (kind, path) in &self.cells {
            let found = path.as_ref().filter(|_| bytes < ROW_BYTES_MAX).and_then(|path| path.first(object, &visits));
            let cell = found.map_or(Value::Null, |value| cell(kind, value, now));
            bytes += cell.as_str().map_or(0, str::len);
            row.push(cell);
        }
        row
    }
}

/// A value as the type of its column; null if it has another one.
fn cell(kind: &str, value: &Value, now: Timestamp) -> Value {
    match (kind, value) {
        ("string", Value::String(_) | Value::Null) | ("boolean", Value::Bool(_)) | ("number", Value::Number(_)) => {
            value.clone()
        }
        ("string", _) => value.to_string().into(),
        ("integer", Value::Number(number)) => number.as_i64().or(number.as_f64().map(|number| number as i64)).into(),
        ("date", Value::String(text)) if text.is_empty() || text == ZERO_TIME => "<unknown>".into(),
        ("date", Value::String(text)) if time::parse(text).is_some() => cells::since(text, now).into(),
        ("date", Value::String(_)) => "<invalid>".into(),
        _ => Value::Null,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_columns_of_a_row_share_one_limit_of_visits() {
        let column =
            || ColumnSpec { kind: "integer".into(), json_path: ".list[?(@==1)]".into(), ..ColumnSpec::default() };
        let columns = Columns::new(&[column(), column()]);
        let mut list = vec![0; 60_000];
        list.push(1);
        let row = columns.row(&json!({"metadata": {"name": "a"}, "list": list}), Timestamp::UNIX_EPOCH);
        assert_eq!(row, [json!("a"), json!(1), Value::Null]);
    }

    #[test]
    fn short_forms_of_paths_and_unset_dates_are_shown_as_by_kube_apiserver() {
        let object =
            json!({"list": [{"type": "A"}, {"type": "B", "reason": "b"}], "empty": "", "zero": "0001-01-01T00:00:00Z"});
        for (kind, path, want) in [
            ("string", r#".list[?(.type=="B")].reason"#, "b"),
            ("string", ".list[].type", "A"),
            ("date", ".empty", "<unknown>"),
            ("date", ".zero", "<unknown>"),
        ] {
            let column = ColumnSpec { kind: kind.into(), json_path: path.into(), ..ColumnSpec::default() };
            assert_eq!(Columns::new(&[column]).row(&object, Timestamp::UNIX_EPOCH)[1], want, "{path}");
        }
    }

    #[test]
    fn the_weight_grows_with_the_columns_and_has_no_limit_if_a_path_repeats_visits() {
        let filter = r#".status.conditions[?(@.type=="Ready")].status"#;
        for (count, path, want) in
            [(0, "", 1), (4, filter, 1), (400, ".a", 100), (1, ".a..b", usize::MAX), (1, ".a[0,0]", usize::MAX)]
        {
            let columns: Vec<_> =
                (0..count).map(|_| ColumnSpec { json_path: path.into(), ..ColumnSpec::default() }).collect();
            assert_eq!(Columns::new(&columns).weight, want, "{count} of {path}");
        }
    }
}
