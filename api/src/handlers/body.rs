//! Reads and decodes the body of a write: format, kind, fields, scope, name.

use super::Call;
use super::negotiate::{self, Input};
use crate::cpu_use;
use crate::filters::body_limit;
use crate::http::RequestBody;
use crate::registry::lane::{BRIEF_DECODED_BYTES_MAX, BRIEF_OBJECT_BYTES_MAX};
use crate::registry::metadata::dedup_owners;
use crate::registry::write_threads;
use api_machinery::gvk::GroupVersionKind;
use api_machinery::meta;
use api_machinery::schema::{self, FieldValidation, Schema};
use api_machinery::status::Status;
use bytes::Bytes;
use serde_json::Value;
use std::sync::Arc;

impl Call<'_> {
    /// Reads the whole body, up to the server's limit. If it is long or `application/yaml`, also waits for a turn of the user and a thread.
    /// Other bodies wait for a turn if the user is over the CPU budget.
    pub(super) async fn read(&self, body: RequestBody) -> Result<Bytes, Status> {
        let bytes = body_limit::read(body).await?;
        // Aliases can expand short YAML to tens of megabytes.
        let is_yaml = negotiate::media_type(&self.head.headers).eq_ignore_ascii_case("application/yaml");
        if bytes.len() > BRIEF_OBJECT_BYTES_MAX || is_yaml {
            self.wait_for_thread(bytes.len()).await?;
        } else {
            cpu_use::wait_if_over_budget().await;
        }
        Ok(bytes)
    }

    /// Waits for a turn of the user, and then for a thread on which the body is decoded.
    pub(super) async fn wait_for_thread(&self, body_bytes: usize) -> Result<(), Status> {
        // The body no longer counts for its connection.
        let _memory = self.registry().memory().reserve(self.cx.user.owner(), body_bytes)?;
        Box::pin(self.registry().wait_for_turn(&self.cx.user)).await;
        write_threads::mark_as_large();
        self.return_to_thread().await
    }

    /// Waits for a thread if the write is large and has none, or for a turn if it is small and its user is over the CPU budget.
    pub(super) async fn return_to_thread(&self) -> Result<(), Status> {
        self.registry().write_threads.enter(self.cx.user.queue_owner(self.cx.info.namespace())).await
    }

    /// Reads an object of the kind that this path accepts.
    pub(super) async fn object_body(&self, body: RequestBody, validation: FieldValidation) -> Result<Value, Status> {
        let input = negotiate::input(&self.head.headers)?;
        let bytes = self.read(body).await?;
        let expected = self.body_kind();
        let mut object = self.decode(input, &bytes, &expected, validation).await?;
        if let Some(audit) = &self.cx.audit {
            // kube-apiserver sets the defaults when it decodes the object.
            audit.request_object(&object, || {
                let mut object = object.clone();
                if expected.kind == self.shown.info.kind {
                    self.shown.strategy.default(&mut object);
                }
                object
            })?;
        }
        dedup_owners(self.cx, &mut object, false);
        if let Some(form) = self.form {
            form.store(&mut object, self.kind);
        }
        Ok(object)
    }

    /// Group, version and kind of the request body.
    pub(super) fn body_kind(&self) -> GroupVersionKind {
        let info = &*self.shown.info;
        let subresource = info.subresource(self.cx.info.subresource()).and_then(|subresource| subresource.body);
        let (group, version, kind) = subresource.unwrap_or(info.gvk());
        GroupVersionKind::new(group, version, kind)
    }

    /// The schema that has [`Self::body_kind`].
    pub(super) fn body_schema(&self) -> Arc<Schema> {
        if self.cx.info.subresource() == "scale" { Arc::clone(Schema::built_in()) } else { self.kind.schema() }
    }

    /// Decodes an object of kind `expected`, which is also assumed if a built-in object names none.
    async fn decode(
        &self,
        input: Input,
        bytes: &[u8],
        expected: &GroupVersionKind,
        validation: FieldValidation,
    ) -> Result<Value, Status> {
        let body_schema = self.body_schema();
        let decoded = match input {
            Input::Text(format) if self.cx.info.subresource() == "status" => {
                schema::decode_status_body(&body_schema, format, bytes, expected, validation)?
            }
            Input::Text(format) => schema::decode_body(&body_schema, format, bytes, expected, validation)?,
            Input::Protobuf if body_schema.structure().is_some() => {
                return Err(Status::unsupported_media_type(negotiate::TEXT));
            }
            Input::Protobuf => schema::decode_protobuf(&body_schema, bytes, expected, validation)?,
        };
        self.accept_decoded(bytes.len(), decoded.memory_bytes).await?;
        self.note_new_values(decoded.memory_bytes);
        decoded.warnings.into_iter().for_each(|text| self.cx.warn(text));
        Ok(decoded.object)
    }

    /// Reserves the memory of a decoded body. A short body with many values also waits for a turn, because each `{}` can be a
    /// container that gets defaults and is validated. A long body has already waited in [`Self::read`].
    pub(super) async fn accept_decoded(&self, body_bytes: usize, memory_bytes: usize) -> Result<(), Status> {
        self.reserve_memory(memory_bytes)?;
        if body_bytes <= BRIEF_OBJECT_BYTES_MAX && memory_bytes > BRIEF_DECODED_BYTES_MAX {
            Box::pin(self.registry().wait_for_turn(&self.cx.user)).await;
        }
        Ok(())
    }

    /// Records the memory of the values that the body adds to an object, unless a form can expand them.
    pub(super) fn note_new_values(&self, bytes: usize) {
        if self.form.is_none() {
            self.cx.new_values_bytes.get_or_init(|| bytes);
        }
    }

    /// Reserves the memory of the decoded body until the request is done.
    pub(super) fn reserve_memory(&self, bytes: usize) -> Result<(), Status> {
        let reserved = self.registry().memory().reserve(self.cx.user.owner(), bytes)?;
        // Never set before: every request has one body.
        let _ = self.memory.set(reserved);
        Ok(())
    }

    /// Checks that the object's name is that of the path.
    pub(super) fn check_name(&self, object: &Value) -> Result<(), Status> {
        let (own, name) = (meta::name(object), self.name());
        if own.is_empty() {
            return Err(Status::bad_request(format!(
                "the name of the object ({name} based on URL) was undeterminable: name must be provided"
            )));
        }
        if own != name {
            return Err(Status::bad_request(format!(
                "the name of the object ({own}) does not match the name on the URL ({name})"
            )));
        }
        Ok(())
    }
}
