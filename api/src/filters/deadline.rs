//! Determines the deadline of a request. Long-running requests, such as watches, have none here.

use crate::filters::request_info::RequestInfo;
use crate::http::context::RequestContext;
use crate::http::{Body, respond};
use crate::metrics;
use ::http::Response;
use api_machinery::duration;
use api_machinery::status::Status;
use std::time::Duration;
use tokio::time::Instant;

/// A request that is not long-running gets 504 after this time (kube-apiserver's default). `?timeout=` can shorten it.
pub const REQUEST_SECONDS_MAX: u64 = 60;

/// The time after which a write begins no further step, so that it releases its seats and claims. Its client has got 504 by then.
#[derive(Clone, Copy, Debug)]
pub struct Deadline(Option<Instant>);

impl Deadline {
    /// For writes of the server itself.
    pub const NONE: Self = Self(None);

    /// The deadline of a write. It includes the time to receive the body and to wait in queues.
    pub(crate) fn of_write(cx: &RequestContext) -> Self {
        let limit = of(&cx.info).ok().flatten().unwrap_or(Duration::from_secs(REQUEST_SECONDS_MAX));
        Self(Some(cx.began_at + limit))
    }

    pub(crate) fn time_left(self) -> Duration {
        self.0.map_or(Duration::MAX, |end| end.saturating_duration_since(Instant::now()))
    }

    /// Returns 504 if the deadline has passed.
    pub(crate) fn check(self) -> Result<(), Status> {
        if self.time_left().is_zero() { Err(timed_out()) } else { Ok(()) }
    }
}

/// The time that this request may take; `None` for no limit.
///
/// # Errors
/// 400 if `?timeout=` is not a duration.
pub fn of(info: &RequestInfo) -> Result<Option<Duration>, Status> {
    if info.is_long_running() {
        return Ok(None);
    }
    let limit = Duration::from_secs(REQUEST_SECONDS_MAX);
    let Some(asked) = info.query().get("timeout").filter(|value| !value.is_empty()) else {
        return Ok(Some(limit));
    };
    // A timeout of zero or less has no effect, as in kube-apiserver.
    let (is_negative, length) = asked.strip_prefix('-').map_or((false, asked), |length| (true, length));
    match duration::parse(length) {
        Some(asked) if asked.is_zero() || is_negative => Ok(Some(limit)),
        Some(asked) => Ok(Some(asked.min(limit))),
        None => Err(Status::bad_request(format!(
            "invalid timeout specified in the request URL - time: invalid duration {}",
            api_machinery::gotext::quote(asked)
        ))),
    }
}

/// kube-apiserver's response to a request that exceeded its deadline.
pub fn exceeded() -> Response<Body> {
    metrics::terminated(504);
    respond::status(&timed_out())
}

pub(crate) fn timed_out() -> Status {
    Status::timeout("request did not complete within the allotted timeout", 0)
}

#[cfg(test)]
mod tests {
    use super::*;
    use ::http::Method;

    #[tokio::test(start_paused = true)]
    async fn the_deadline_of_a_write_includes_the_time_before_its_handler() {
        let info = RequestInfo::from_parts(&Method::POST, "/api/v1/nodes", "timeout=5s").expect("good");
        let cx = RequestContext::new(info, crate::auth::UserInfo::anonymous().into());
        tokio::time::advance(Duration::from_secs(3)).await;
        assert_eq!(Deadline::of_write(&cx).time_left(), Duration::from_secs(2));
    }

    // proves: OP-02
    #[test]
    fn a_client_can_shorten_the_deadline_but_not_extend_it() {
        let info = |query| RequestInfo::from_parts(&Method::GET, "/api/v1/pods", query).expect("good");
        let seconds = |query| of(&info(query)).map(|limit| limit.map(|limit| limit.as_secs()));
        assert_eq!(seconds(""), Ok(Some(60)));
        assert_eq!(seconds("timeout=5s"), Ok(Some(5)));
        assert_eq!(seconds("timeout=5m"), Ok(Some(60)));
        assert_eq!(seconds("timeout=0"), Ok(Some(60)));
        assert_eq!(seconds("timeout=-5s"), Ok(Some(60)));
        assert_eq!(seconds("watch=1&timeout=5s"), Ok(None));
        assert_eq!(
            seconds("timeout=soon").expect_err("no duration").message,
            "invalid timeout specified in the request URL - time: invalid duration \"soon\""
        );
    }
}
