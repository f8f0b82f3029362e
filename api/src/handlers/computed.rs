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
use serde_json::Value;

impl Call<'_> {
    /// One object, or a list of those that the selectors match.
    pub(super) async fn computed(&self, kind: &dyn Computed) -> Result<Response<Body>, Status> {
        let info = &*self.kind.info;
        let objects = kind.objects(&self.registry_cx(false), self.registry()).await;
        if !self.name().is_empty() {
            return match objects.into_iter().find(|object| meta::name(object) == self.name()) {
                Some(object) => self.object(StatusCode::OK, &Object::Unstored(object)),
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
        self.computed_list(&mut objects.into_iter().filter(is_selected))
    }

    /// A list in the view that the client accepts. Each object is encoded before the next one is computed.
    pub(super) fn computed_list(&self, objects: &mut dyn Iterator<Item = Value>) -> Result<Response<Body>, Status> {
        let output = self.output()?;
        let (kind, api_version) = match output.view {
            View::Table(version) => {
                let table = self.rows(version)?.all(objects).map_err(|error| self.kind.status(&error, ""))?;
                return self.list_as(output, table, "rows");
            }
            View::Object => (&*self.kind.info.list_kind, &*self.kind.api_version),
            View::Partial(version) | View::PartialList(version) => ("PartialObjectMetadataList", version.api_version()),
        };
        let head = format!(r#"{{"kind":"{kind}","apiVersion":"{api_version}","metadata":{{}},"items":["#);
        let mut list = BytesMut::from(head.as_str());
        for (at, mut object) in objects.enumerate() {
            match output.view {
                View::Partial(version) | View::PartialList(version) => object = partial::from_value(version, &object),
                _ => ["kind", "apiVersion"].iter().for_each(|key| drop(value::remove(&mut object, &[key]))),
            }
            if at > 0 {
                list.extend_from_slice(b",");
            }
            list.extend_from_slice(&codec::encode(&object));
        }
        list.extend_from_slice(b"]}");
        self.list_as(output, list, "items")
    }
}
