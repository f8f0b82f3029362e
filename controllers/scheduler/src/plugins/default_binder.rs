//! DefaultBinder: binds pods through the API server.

use crate::bind;
use crate::framework::{Failure, Plugin, Step};
use crate::pod_info::PodInfo;
use api_client::Poster;

pub struct DefaultBinder {
    /// Posts with the identity of the scheduler.
    pub poster: Poster,
}

impl Plugin for DefaultBinder {
    fn name(&self) -> &'static str {
        "DefaultBinder"
    }

    fn bind<'a>(&'a self, pod: &'a PodInfo, node: &'a str) -> Option<Step<'a>> {
        Some(Box::pin(async move { bind::bind(&self.poster, pod, node).await.map_err(Failure::of_request) }))
    }
}
