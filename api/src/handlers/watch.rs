//! Step 12 of the path of a write: sends events to clients.

use super::list::validate_watch;
use super::negotiate::{self, Encoding, View};
use super::watch_body::{EncodedView, Encoder, WatchBody};
use super::watch_custom::CustomEvents;
use super::watch_table::TableFrames;
use super::{Call, table};
use crate::auth::user::{MASTERS, UserInfo};
use crate::http::{Body, respond};
use ::http::header::CONTENT_TYPE;
use ::http::{HeaderValue, Response, StatusCode};
use api_machinery::status::Status;
use api_storage::{WatchOptions, WatchStart};
use rand::RngExt;
use std::sync::Arc;
use std::time::Duration;

/// Watches without `timeoutSeconds` end after a random time between this and its double, so that clients do not all
/// reconnect at once.
const TIMEOUT_MIN: Duration = Duration::from_secs(1800);
/// Longer watches of a node end after this time. A watch is authorized only at its start, but a node loses its access to an object
/// when its pod is deleted. The kubelet asks for 5 to 10 minutes.
const NODE_TIMEOUT_MAX: Duration = Duration::from_secs(3600);

/// A watch that starts more than this many changes behind the cache waits for a turn of its user. Scanning them can take milliseconds.
const BRIEF_CHANGES_MAX: usize = 256;

const PROTOBUF_STREAM: &str = "application/vnd.kubernetes.protobuf;stream=watch";

impl Call<'_> {
    pub(super) async fn watch(&self) -> Result<Response<Body>, Status> {
        let query = self.query();
        let output = negotiate::stream(self.output()?)?;
        validate_watch(query)?;
        // Watches ignore `limit`, but kube-apiserver rejects an invalid one.
        query.number("limit")?;
        let timeout = timeout(query.number("timeoutSeconds")?, &self.cx.user);
        let start = match query.revision().map_err(of_watch)? {
            None => WatchStart::Unset,
            Some(0) => WatchStart::Any,
            Some(revision) => WatchStart::From(revision),
        };
        let is_behind = matches!(start, WatchStart::From(revision) if self.kind.store()?.cached_changes_after(revision) > BRIEF_CHANGES_MAX);
        // The metadata of the first events is converted for each watch.
        let converts = output.encoding == Encoding::Protobuf && matches!(output.view, View::Partial(_));
        if is_behind || converts {
            Box::pin(self.registry().wait_for_turn(&self.cx.user)).await;
        }
        let mut options = WatchOptions {
            namespace: self.scope().map(str::to_owned),
            predicate: self.predicate()?,
            start,
            bookmarks: query.flag("allowWatchBookmarks").unwrap_or(false),
            send_initial_events: Some(query.wants_initial_events()),
            is_send_initial_events_default: query.flag("sendInitialEvents").is_none(),
            timeout: Some(timeout),
            // Nodes share their queues, because thousands of them can reconnect at once.
            owner: self.cx.user.node_name().is_none().then(|| self.cx.user.owner().to_owned()),
            forbids_remote_history: self.cx.connection.is_some() && !self.cx.user.in_group(MASTERS),
        };
        let view = match output.view {
            View::Object => self.form.map_or(EncodedView::Object, EncodedView::Form),
            View::Partial(version) => EncodedView::Partial(version),
            View::Table(version) => EncodedView::Table { version, include: table::include_object(query)?, first: true },
            View::PartialList(_) => {
                return Err(Status::failure(
                    406,
                    api_machinery::status::reason::NOT_ACCEPTABLE,
                    "you requested PartialObjectMetadataList, but the requested object is not a list",
                ));
            }
        };
        let selected = self.custom_predicate()?;
        let selector_bytes = options.predicate.memory_bytes() + selected.memory_bytes();
        let custom = CustomEvents::new(
            &self.handlers.registry,
            self.shown,
            &self.cx.user,
            selected,
            !matches!(output.view, View::Partial(_)),
        );
        let may_parse = view.parses() || output.encoding == Encoding::Protobuf;
        let tables = may_parse.then(|| TableFrames::new(&self.handlers.registry, &self.cx.user));
        let is_wire = custom.is_none() && output.encoding == Encoding::Json && matches!(view, EncodedView::Object);
        let encoder = (!is_wire).then(|| Encoder { kind: Arc::clone(self.shown), encoding: output.encoding, view });
        let store = self.kind.store()?;
        let closing = self.limit_watch(store, &mut options);
        let watch = store.watch(options).await.map_err(|error| self.kind.status(&error, ""))?;
        let occupied_bytes = selector_bytes + watch.key_bytes();
        let body = WatchBody::new(watch, encoder, closing).of_custom(custom).of_tables(tables);
        let kept = Some(body.kept());
        let mut response =
            respond::with_body(StatusCode::OK, Body::boxed(body).occupying(occupied_bytes).keeping(kept));
        if self.wants_websocket() {
            return self.watch_over_websocket(response.into_body(), output.encoding);
        }
        if output.encoding == Encoding::Protobuf {
            response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(PROTOBUF_STREAM));
        }
        Ok(response)
    }
}

/// Converts the error of an invalid resourceVersion to a 500, which kube-apiserver returns for a watch or a get.
pub(super) fn of_watch(status: Status) -> Status {
    let text = status.message.trim_start_matches("invalid resource version: ").to_owned();
    Status::failure(500, "", text)
}

/// The duration of a watch with this `timeoutSeconds`.
fn timeout(seconds: Option<i64>, user: &UserInfo) -> Duration {
    let wanted = match seconds {
        None | Some(0) => TIMEOUT_MIN.mul_f64(1.0 + rand::rng().random::<f64>()),
        Some(seconds) => Duration::from_secs(seconds.max(0).unsigned_abs()),
    };
    if user.node_name().is_some() { wanted.min(NODE_TIMEOUT_MAX) } else { wanted }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_watches_of_nodes_have_a_maximum_duration() {
        let node = UserInfo::new("system:node:n1", ["system:nodes"]);
        assert_eq!(timeout(Some(999_999_999), &node), NODE_TIMEOUT_MAX);
        assert_eq!(timeout(Some(600), &node).as_secs(), 600);
        assert_eq!(timeout(Some(999_999_999), &UserInfo::new("jane", ["dev"])).as_secs(), 999_999_999);
    }
}
