//! GET and LIST of objects that are computed for each request.

use super::Call;
use super::negotiate::{Output, View};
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
        let mut list = ComputedList::new(self)?;
        for object in objects.into_iter().filter(is_selected) {
            list.push(object)?;
        }
        list.finish().await
    }
}

/// A list in the view that the client accepts. Each object is encoded before the next one is computed.
pub(super) struct ComputedList<'a> {
    call: &'a Call<'a>,
    output: Output,
    json: BytesMut,
    has_items: bool,
}

impl<'a> ComputedList<'a> {
    pub(super) fn new(call: &'a Call<'a>) -> Result<Self, Status> {
        let head = |kind: &str, api_version: &str| {
            let text = format!(r#"{{"kind":"{kind}","apiVersion":"{api_version}","metadata":{{}},"items":["#);
            BytesMut::from(text.as_str())
        };
        let output = call.output()?;
        let json = match output.view {
            View::Table(version) => call.rows(version)?.head(),
            View::Object => head(&call.kind.info.list_kind, &call.kind.api_version),
            View::Partial(version) | View::PartialList(version) => {
                head("PartialObjectMetadataList", version.api_version())
            }
        };
        Ok(Self { call, output, json, has_items: false })
    }

    /// Length of the list so far.
    pub(super) fn bytes(&self) -> usize {
        self.json.len()
    }

    pub(super) fn push(&mut self, mut object: Value) -> Result<(), Status> {
        if std::mem::replace(&mut self.has_items, true) {
            self.json.extend_from_slice(b",");
        }
        let call = self.call;
        match self.output.view {
            View::Table(version) => {
                let written = call.rows(version)?.row(&Object::Unstored(object), &mut self.json);
                return written.map_err(|error| call.kind.status(&error, ""));
            }
            View::Partial(version) | View::PartialList(version) => object = partial::from_value(version, &object),
            View::Object => ["kind", "apiVersion"].iter().for_each(|key| drop(value::remove(&mut object, &[key]))),
        }
        self.json.extend_from_slice(&codec::encode(&object));
        Ok(())
    }

    pub(super) async fn finish(mut self) -> Result<Response<Body>, Status> {
        self.json.extend_from_slice(b"]}");
        self.call.generated_list(self.output, self.json).await
    }
}
