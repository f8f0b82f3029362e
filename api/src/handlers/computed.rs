//! GET and LIST of objects that are computed for each request.

use super::Call;
use super::negotiate::View;
use crate::http::Body;
use crate::registry::Object;
use crate::registry::strategy::Computed;
use ::http::{Response, StatusCode};
use api_machinery::gvk::GroupResource;
use api_machinery::selector::{FieldSelector, LabelSelector};
use api_machinery::status::Status;
use api_machinery::{codec, meta, partial, value};
use bytes::BytesMut;
use serde_json::{Value, json};

impl Call<'_> {
    /// One object, or a list of those that the selectors match.
    pub(super) async fn computed(&self, kind: &dyn Computed) -> Result<Response<Body>, Status> {
        let info = &*self.kind.info;
        let objects = kind.objects(&self.registry_cx(false), self.registry()).await;
        if !self.name().is_empty() {
            return match objects.into_iter().find(|object| meta::name(object) == self.name()) {
                Some(object) => self.object(StatusCode::OK, &Object::Imagined(object)),
                // kube-apiserver uses the singular here.
                None => {
                    Err(Status::not_found(GroupResource { group: &info.group, resource: &info.singular }, self.name()))
                }
            };
        }
        let labels = LabelSelector::parse(self.query().text("labelSelector")).map_err(Status::bad_request)?;
        let fields = FieldSelector::parse(self.query().text("fieldSelector")).map_err(Status::bad_request)?;
        let is_selected = |object: &Value| {
            labels.matches_object(object)
                && fields.matches(|field| (field == "metadata.name").then(|| meta::name(object)))
        };
        let objects: Vec<Value> = objects.into_iter().filter(is_selected).collect();
        let output = self.output()?;
        let (kind, api_version, items) = match output.view {
            View::Table(version) => {
                let table = self.rows(version)?.all(objects).map_err(|error| self.kind.status(&error, ""))?;
                return self.list_as(output, table, "rows");
            }
            View::Object => {
                let without_type = |mut object: Value| {
                    ["kind", "apiVersion"].iter().for_each(|key| drop(value::remove(&mut object, &[key])));
                    object
                };
                let items = objects.into_iter().map(without_type).collect();
                (info.list_kind.clone(), &*self.kind.api_version, items)
            }
            View::Partial(version) | View::PartialList(version) => {
                let items: Vec<Value> = objects.iter().map(|object| partial::from_value(version, object)).collect();
                ("PartialObjectMetadataList".to_owned(), version.api_version(), items)
            }
        };
        let list = json!({"kind": kind, "apiVersion": api_version, "metadata": {}, "items": items});
        self.list_as(output, BytesMut::from(codec::encode(&list)), "items")
    }
}
