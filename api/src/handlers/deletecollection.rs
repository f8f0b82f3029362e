//! DELETE of a collection: all objects that match the selectors.

use super::Call;
use crate::http::usage::unless_closed;
use crate::http::{Body, RequestBody};
use ::http::Response;
use api_machinery::status::Status;
use api_storage::ListRevision;

impl Call<'_> {
    pub(super) async fn delete_collection(&self, body: RequestBody) -> Result<Response<Body>, Status> {
        let output = self.output()?;
        let mut list = self.list_options()?;
        // As in kube-apiserver, the list has pages, and is therefore read at exactly this revision. Later objects are not deleted.
        // The read of a single name has no pages.
        if let (ListRevision::NotOlderThan(revision), "") = (&list.revision, self.query().text("resourceVersionMatch"))
            && list.predicate.exact_field("metadata.name").is_none()
        {
            list.revision = ListRevision::Exact(*revision);
        }
        let options = self.delete_options(body).await?;
        self.warn_of_orphans(&options);
        let cx = self.registry_cx(options.dry_run);
        let page = self.registry().delete_collection(self.kind, &cx, list, &self.custom_predicate()?, &options).await?;
        let connection = self.cx.connection.as_deref();
        let response = unless_closed(connection, Box::pin(self.page(output, page))).await;
        // The audit log must still report a success.
        response.unwrap_or_else(|| Ok(Response::new(Body::empty())))
    }
}
