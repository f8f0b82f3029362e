//! GET of one object, of its status or of its scale.

use super::negotiate::Encoding;
use super::watch::of_watch;
use super::{Call, protobuf};
use crate::cpu_use;
use crate::filters::authorize;
use crate::http::Body;
use crate::registry::{Object, subresource};
use ::http::{Response, StatusCode};
use api_machinery::status::Status;
use api_storage::{Predicate, ReadRevision, Stored};

impl Call<'_> {
    pub(super) async fn get(&self) -> Result<Response<Body>, Status> {
        if self.query().flag("export") == Some(true) {
            return Err(Status::bad_request("the export parameter, deprecated since v1.14, is no longer supported"));
        }
        let revision = match self.query().revision().map_err(of_watch)? {
            None => ReadRevision::Consistent,
            Some(0) => ReadRevision::Any,
            Some(revision) => ReadRevision::NotOlderThan(revision),
        };
        let read = self.kind.store()?.get(self.scope(), self.name(), revision).await;
        let stored = read.map_err(|error| self.kind.status(&error, self.name()))?;
        if !self.restrict_for_machine(Predicate::everything()).matches(&stored) {
            let why = "a machine can only read the claims and local volumes of its own node";
            return Err(Status::forbidden(self.kind.resource(), self.name(), why));
        }
        if self.is_foreign_pod(&stored) {
            // Boxed, because it would enlarge the futures of all requests.
            Box::pin(authorize::check_foreign_pod(self.registry().authorizer(), self.cx)).await?;
        }
        let stored = self.registry().show(&self.cx.user, self.kind, stored).await?;
        let (output, is_scale) = (self.output()?, self.cx.info.subresource() == "scale");
        let needs_encoding = output.encoding == Encoding::Protobuf && !protobuf::is_encoded(self.shown, &stored);
        if is_scale || self.is_converted(output) || needs_encoding || self.form.is_some() {
            cpu_use::wait_if_over_budget().await;
            self.registry().wait_to_parse(&self.cx.user, &stored).await;
        }
        if is_scale {
            return self
                .registry()
                .convert(&self.cx.user, stored.json_bytes_max(), || self.stored_scale(&stored))
                .await;
        }
        self.converted_object(StatusCode::OK, &Object::Stored(stored)).await
    }

    /// True if a node reads a pod that is not bound to it.
    fn is_foreign_pod(&self, stored: &Stored) -> bool {
        let is_other = |node| stored.field("spec.nodeName") != Some(node);
        self.cx.user.node_name().is_some_and(is_other)
            && self.kind.info.group.is_empty()
            && self.kind.info.resource == "pods"
    }

    fn stored_scale(&self, stored: &Stored) -> Result<Response<Body>, Status> {
        let object = stored.decode().map_err(|error| self.kind.status(&error, self.name()))?;
        if subresource::lacks_replicas(self.kind, &object) {
            let [path, _] = self.kind.strategy.replicas_paths();
            return Err(Status::internal_error(format!("the spec replicas field {path:?} does not exist")));
        }
        self.object(StatusCode::OK, &Object::Unstored(subresource::scale_of(self.kind, &object)))
    }
}
