//! DELETE of a collection: all objects that match the selectors.

use super::Call;
use crate::http::usage::unless_closed;
use crate::http::{Body, RequestBody};
use ::http::Response;
use api_machinery::status::Status;

impl Call<'_> {
    pub(super) async fn delete_collection(&self, body: RequestBody) -> Result<Response<Body>, Status> {
        let output = self.output()?;
        let list = self.list_options()?;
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
