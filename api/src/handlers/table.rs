//! Tables for `kubectl get`, with the kind's columns. Rows need the whole object and the current time, so they are
//! generated for each request.

use super::pace::Pace;
use super::{list_body, partial};
use crate::http::Query;
use crate::registry::{Kind, Object};
use crate::resources::cells;
use api_machinery::list::ListMeta;
use api_machinery::meta;
use api_machinery::partial::MetaVersion;
use api_machinery::status::Status;
use api_machinery::table::{self, Column, IncludeObject};
use api_machinery::value;
use api_storage::{EncodingKey, ListPage, StorageError, WatchItem};
use bytes::{BufMut, Bytes, BytesMut};
use jiff::Timestamp;
use serde_json::{Value, json};

const SCALE_COLUMNS: &[Column] = &[
    Column::new("Name", "string"),
    Column::new("Desired", "integer"),
    Column::new("Available", "integer"),
    Column::AGE,
];

/// Context for generating rows.
#[derive(Clone, Copy, Debug)]
pub(super) struct Rows<'a> {
    /// The kind in the path.
    pub(super) kind: &'a Kind,
    /// The version of `meta.k8s.io` that the table has.
    pub(super) version: MetaVersion,
    /// True if the objects are Scales.
    pub(super) of_scales: bool,
    pub(super) include: IncludeObject,
    pub(super) now: Timestamp,
}

/// The request's `includeObject`.
pub(super) fn include_object(query: &Query) -> Result<IncludeObject, Status> {
    IncludeObject::parse(query.text("includeObject"))
        .map_err(|error| Status::bad_request(format!("Unable to convert to Table as requested: {error}")))
}

/// Name of the encoding of an event as a table without columns.
pub(super) const fn event_key(version: MetaVersion, include: IncludeObject) -> EncodingKey {
    EncodingKey(match (version, include) {
        (MetaVersion::V1, IncludeObject::None) => "Table.None",
        (MetaVersion::V1, IncludeObject::Metadata) => "Table.Metadata",
        (MetaVersion::V1, IncludeObject::Object) => "Table.Object",
        (MetaVersion::V1Beta1, IncludeObject::None) => "Table.v1beta1.None",
        (MetaVersion::V1Beta1, IncludeObject::Metadata) => "Table.v1beta1.Metadata",
        (MetaVersion::V1Beta1, IncludeObject::Object) => "Table.v1beta1.Object",
    })
}

/// Scales down a number of bytes that may be processed without yielding, if the kind has expensive columns.
pub(super) fn row_budget_bytes(kind: &Kind, bytes: usize) -> usize {
    kind.custom().map_or(bytes, |custom| bytes / custom.row_weight())
}

impl Rows<'_> {
    /// A table of one object; its resourceVersion is the object's.
    pub(super) fn one(&self, object: &Object) -> Result<BytesMut, StorageError> {
        let mut out = BytesMut::with_capacity(2048);
        let resource_version = match object {
            Object::Stored(stored) => stored.resource_version(),
            Object::Unstored(object) => meta::resource_version(object).parse().unwrap_or(0),
        };
        let meta = ListMeta { resource_version, ..ListMeta::default() };
        table::write_head_with(self.version, &self.columns(), &meta, &mut out);
        self.row(object, &mut out)?;
        table::write_tail(&mut out);
        Ok(out)
    }

    /// A table of a page. Yields to other tasks between rows, because each row parses an object.
    pub(super) async fn page(&self, page: &ListPage, pace: &mut Pace) -> Result<BytesMut, StorageError> {
        let mut out = BytesMut::with_capacity(2048 + page.items.len() * 1024);
        table::write_head_with(self.version, &self.columns(), &list_body::meta(page), &mut out);
        let default = self.default_of(page)?;
        let order = self.order_of(page, pace).await?;
        for (row, at) in order.into_iter().enumerate() {
            if row > 0 {
                out.put_u8(b',');
            }
            let item = &page.items[at];
            pace.before(item, out.len()).await;
            pace.convert(item, || self.marked_row(&Object::Stored(item.clone()), default == Some(at), &mut out))
                .await?;
        }
        table::write_tail(&mut out);
        Ok(out)
    }

    /// The beginning of a table of objects that are not stored, up to its first row.
    pub(super) fn head(&self) -> BytesMut {
        let mut out = BytesMut::new();
        table::write_head_with(self.version, &self.columns(), &ListMeta::default(), &mut out);
        out
    }

    /// The table in a watch event: one row, with column definitions if `columns` is set. The row of a bookmark has the
    /// cells of an empty object; its object carries the revision.
    pub(super) fn event(&self, item: &WatchItem, columns: bool) -> Option<Bytes> {
        let mut out = BytesMut::with_capacity(2048);
        let meta = ListMeta { resource_version: item.revision(), ..ListMeta::default() };
        table::write_head_with(self.version, &if columns { self.columns() } else { Value::Null }, &meta, &mut out);
        match item.object() {
            Some(object) => self.row(&Object::Stored(object.clone()), &mut out).ok()?,
            None => {
                let object = match self.include {
                    IncludeObject::Object => bookmark(&self.kind.api_version, &self.kind.info.kind, item),
                    // Clients need the annotation that ends the initial events.
                    IncludeObject::None if !item.is_initial_events_end() => Bytes::from_static(b"null"),
                    IncludeObject::Metadata | IncludeObject::None => {
                        bookmark(self.version.api_version(), "PartialObjectMetadata", item)
                    }
                };
                let cells = self.kind.strategy.row(&json!({"metadata": {"name": ""}}), self.now);
                table::write_row(&cells, None, &object, &mut out);
            }
        }
        table::write_tail(&mut out);
        Some(out.freeze())
    }

    fn columns(&self) -> Value {
        let columns = match self.kind.custom() {
            _ if self.of_scales => SCALE_COLUMNS,
            Some(custom) => return custom.column_definitions().clone(),
            None => self.kind.strategy.columns(),
        };
        columns.iter().map(Column::definition).collect()
    }

    /// Positions of the objects, in the order of their rows.
    async fn order_of(&self, page: &ListPage, pace: &mut Pace) -> Result<Vec<usize>, StorageError> {
        let mut order: Vec<usize> = (0..page.items.len()).collect();
        if let Some(path) = self.kind.strategy.table_order() {
            let mut keys = Vec::with_capacity(order.len());
            for item in &page.items {
                pace.before(item, 0).await;
                keys.push(value::i64_at(&item.decode()?, path));
            }
            order.sort_by_key(|at| keys[*at]);
        }
        Ok(order)
    }

    /// Position of the object that is the default of its kind: the newest of those that are marked, and of equally old
    /// ones the first by name.
    fn default_of(&self, page: &ListPage) -> Result<Option<usize>, StorageError> {
        if !self.kind.strategy.has_default() {
            return Ok(None);
        }
        let mut newest: Option<(String, usize)> = None;
        for (at, item) in page.items.iter().enumerate() {
            let object = item.decode()?;
            // Timestamps are in UTC with whole seconds, so their order is that of the text.
            let created = value::str_or_empty(&object, &["metadata", "creationTimestamp"]);
            if self.kind.strategy.is_marked_default(&object)
                && newest.as_ref().is_none_or(|(time, _)| created > time.as_str())
            {
                newest = Some((created.to_owned(), at));
            }
        }
        Ok(newest.map(|(_, at)| at))
    }

    pub(super) fn row(&self, object: &Object, out: &mut BytesMut) -> Result<(), StorageError> {
        self.marked_row(object, false, out)
    }

    /// A row, whose name is followed by `(default)` if the object is the default of its kind.
    fn marked_row(&self, object: &Object, is_default: bool, out: &mut BytesMut) -> Result<(), StorageError> {
        let decoded = object.decode()?;
        let mut cells = match self.of_scales {
            true => scale_row(&decoded, self.now),
            false => self.kind.strategy.row(&decoded, self.now),
        };
        if is_default {
            cells[0] = format!("{} (default)", meta::name(&decoded)).into();
        }
        let completed = self.kind.strategy.row_condition(&decoded);
        match self.include {
            IncludeObject::None => table::write_row(&cells, completed, b"null", out),
            IncludeObject::Object => {
                let json = object.to_json();
                match self.kind.strategy.form() {
                    None => table::write_row(&cells, completed, &json, out),
                    Some(form) => {
                        let mut shown = BytesMut::with_capacity(2 * json.len());
                        form.write(&json, &self.kind.api_version, &mut shown);
                        table::write_row(&cells, completed, &shown, out);
                    }
                }
            }
            IncludeObject::Metadata => table::write_row(&cells, completed, &partial::object(self.version, object), out),
        }
        Ok(())
    }
}

fn scale_row(scale: &Value, now: Timestamp) -> Vec<Value> {
    let replicas = |part| Value::from(value::i64_at(scale, &[part, "replicas"]).unwrap_or(0));
    vec![meta::name(scale).into(), replicas("spec"), replicas("status"), cells::age(scale, now)]
}

/// The object in a bookmark event, with this kind.
pub(super) fn bookmark(api_version: &str, kind: &str, item: &WatchItem) -> Bytes {
    let mut metadata = json!({"resourceVersion": item.revision().to_string()});
    if item.is_initial_events_end() {
        metadata["annotations"] = json!({api_storage::INITIAL_EVENTS_END: "true"});
    }
    api_machinery::codec::encode(&json!({"kind": kind, "apiVersion": api_version, "metadata": metadata}))
}
