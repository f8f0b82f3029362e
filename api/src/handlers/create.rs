//! Step 3 of the path of a write: POST. Reads the object, calls the registry and returns the stored object.

use super::Call;
use crate::admission::{self, dynamic};
use crate::http::{Body, RequestBody};
use crate::registry::create::set_scope;
use crate::registry::options::WriteOptions;
use crate::registry::{Cx, Kind};
use ::http::{Response, StatusCode};
use api_machinery::meta;
use api_machinery::status::{Details, Status};
use serde_json::Value;
use std::pin::pin;
use tracing::Instrument;

impl Call<'_> {
    pub(super) async fn create(&self, body: RequestBody) -> Result<Response<Body>, Status> {
        // Pinned, so that the span does not copy the future.
        let create = pin!(async {
            let options = WriteOptions::parse(self.query(), "CreateOptions")?;
            let mut object = self.object_body(body, options.field_validation).await?;
            self.check_form(&mut object, None)?;
            let cx = self.registry_cx(options.dry_run);
            let written = self.registry().create(self.kind, &cx, object).await?;
            self.written(&written).await
        });
        create.instrument(tracing::debug_span!("verb")).await
    }

    pub(super) async fn bind(&self, body: RequestBody) -> Result<Response<Body>, Status> {
        let options = WriteOptions::parse(self.query(), "CreateOptions")?;
        let mut binding = self.object_body(body, options.field_validation).await?;
        set_scope(self.kind, self.namespace(), &mut binding)?;
        if meta::name(&binding) != self.name() {
            return Err(Status::bad_request("name in URL does not match name in Binding object"));
        }
        self.bound(self.kind, self.name(), binding, options.dry_run).await
    }

    /// Binds the pod that the body names.
    pub(super) async fn bind_named(&self, body: RequestBody) -> Result<Response<Body>, Status> {
        let options = WriteOptions::parse(self.query(), "CreateOptions")?;
        let mut binding = self.object_body(body, options.field_validation).await?;
        set_scope(self.kind, self.namespace(), &mut binding)?;
        let pods = self.registry().kinds().stored("", "pods").ok_or_else(Status::unknown_resource)?;
        let name = meta::name(&binding).to_owned();
        self.bound(pods, &name, binding, options.dry_run).await
    }

    /// Passes a body that is not stored, such as a Binding, through admission. Returns the context for the writes that it
    /// causes, which webhooks and policies do not see.
    pub(super) async fn admit_body(&self, body: &mut Value, dry_run: bool) -> Result<Cx<'_>, Status> {
        let cx = self.registry_cx(dry_run);
        admission::check_namespace(self.registry(), self.kind, &cx, self.name()).await?;
        dynamic::admit_body(self.registry(), self.kind, &cx, body).await?;
        Ok(Cx { request: None, ..cx })
    }

    async fn bound(
        &self,
        pods: &Kind,
        name: &str,
        mut binding: Value,
        dry_run: bool,
    ) -> Result<Response<Body>, Status> {
        admission::check_binding(&self.registry_cx(dry_run), name)?;
        let cx = self.admit_body(&mut binding, dry_run).await?;
        self.registry().bind(pods, &cx, name, &binding).await?;
        let mut status = Status::success(Details::default());
        status.details = None;
        status.code = 201;
        self.success(StatusCode::CREATED, &status)
    }
}
