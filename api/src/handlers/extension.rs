//! Requests for a group version that an extension API server serves.

use super::Handlers;
use crate::aggregation::{Route, proxy};
use crate::filters::capacity::Slot;
use crate::filters::deadline;
use crate::http::{Body, RequestBody, RequestContext};
use ::http::{Request, Response, StatusCode};
use api_machinery::status::Status;
use std::time::Duration;
use tokio::time::timeout;

impl Handlers {
    /// The extension that serves the path of a request.
    pub(crate) fn extension<'a>(&self, cx: &'a RequestContext) -> Option<&'a Route> {
        cx.routes(&self.registry).extension(&cx.info)
    }

    /// Forwards a request that has been authenticated and authorized.
    pub(crate) async fn forward(
        &self,
        extension: &Route,
        cx: &RequestContext,
        request: Request<RequestBody>,
    ) -> Result<Response<Body>, Status> {
        let (head, body) = request.into_parts();
        let counted = self.forwarded.begin(&cx.user)?.with_head(cx, &head);
        let limit = deadline::of(&cx.info)?;
        // A write runs in a task of its own. Without this timeout, it would keep its seats after the client has got 504.
        let response = proxy::serve(extension, &self.registry, cx, &head, body);
        let response = timeout(limit.unwrap_or(Duration::MAX), response).await.map_err(|_| deadline::timed_out())??;
        // Extensions have streams with any name, such as the consoles of virtual machines.
        let limit = limit.filter(|_| response.status() != StatusCode::SWITCHING_PROTOCOLS);
        // Marked as long-running, so that a slow extension is not taken for a client that reads too slowly.
        Ok(counted.until_end(response, &self.closing, limit).map(|body| body.long_running(Slot::Public)))
    }
}
