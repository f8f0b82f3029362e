//! DELETE of one object. The options come from the body, or from the query if there is no body.

use super::Call;
use super::negotiate::{self, Input};
use crate::http::{Body, RequestBody};
use crate::registry::Deleted;
use crate::registry::options::DeleteOptions;
use ::http::{Response, StatusCode};
use api_machinery::codec;
use api_machinery::gvk::GroupVersionKind;
use api_machinery::meta;
use api_machinery::schema::{Schema, protobuf};
use api_machinery::status::Status;
use serde_json::Value;

impl Call<'_> {
    pub(super) async fn delete(&self, body: RequestBody) -> Result<Response<Body>, Status> {
        let options = self.delete_options(body).await?;
        self.warn_of_orphans(&options);
        let cx = self.registry_cx(options.dry_run);
        match self.registry().delete(self.kind, &cx, self.name(), &options).await? {
            Deleted::Gone(mut status) => {
                if let Some(details) = &mut status.details {
                    details.group = self.shown.info.group.to_owned();
                }
                self.success(StatusCode::OK, &status)
            }
            Deleted::GoneObject(object) => self.result_of_write(StatusCode::OK, &object).await,
            // kube-apiserver returns 202 only if the client has set `orphanDependents` to false.
            Deleted::Pending(object) if options.orphan_dependents == Some(false) => {
                self.result_of_write(StatusCode::ACCEPTED, &object).await
            }
            Deleted::Pending(object) => self.result_of_write(StatusCode::OK, &object).await,
        }
    }

    /// Warns if the client relies on the kind's default for the deletion of dependents.
    pub(super) fn warn_of_orphans(&self, options: &DeleteOptions) {
        if options.propagation.is_none()
            && options.orphan_dependents.is_none()
            && let Some(text) = self.kind.strategy.deletion_warning()
        {
            self.cx.warn(text.to_owned());
        }
    }

    pub(super) async fn delete_options(&self, body: RequestBody) -> Result<DeleteOptions, Status> {
        let bytes = self.read(body).await?;
        if bytes.is_empty() {
            return DeleteOptions::from_query(self.query());
        }
        let value = match negotiate::input(&self.head.headers)? {
            Input::Protobuf => {
                let expected = GroupVersionKind::new("", "v1", "DeleteOptions");
                protobuf::decode(Schema::built_in(), &bytes, &expected)
                    .map_err(|error| Status::bad_request(error.to_string()))?
            }
            Input::Text(format) => {
                codec::decode(format, &bytes).map_err(|error| Status::bad_request(error.to_string()))?.value
            }
        };
        self.reserve_memory(codec::memory_bytes(&value))?;
        check_types(&value)?;
        if let Some(audit) = &self.cx.audit {
            audit.request_options(|| {
                let mut value = value.clone();
                // The version that kube-apiserver logs.
                meta::set_gvk(&mut value, "meta.k8s.io/__internal", "DeleteOptions");
                value
            })?;
        }
        DeleteOptions::from_body(&value)
    }
}

/// Checks the types of fields. kube-apiserver decodes options into a struct, which accepts no other types.
fn check_types(options: &Value) -> Result<(), Status> {
    if !options.is_object() && !options.is_null() {
        return Err(Status::bad_request(codec::DecodeError::not_an_object(options).to_string()));
    }
    let schema = Schema::built_in();
    match schema.kind("", "v1", "DeleteOptions") {
        Some(definition) if options.is_object() => {
            definition.conform(schema, &mut options.clone()).map(drop).map_err(Status::bad_request)
        }
        _ => Ok(()),
    }
}
