//! Takes the capacity that a request needs: seats of its priority level, or a slot in flight if priority and fairness are off.
//!
//! A request holds its seats from the moment its body is complete until its response is ready. Clients that send or read
//! slowly therefore take no capacity from others; [`http::connections`](crate::http::connections) limits the memory that they
//! occupy. Only long responses keep their seats for a short time more, because sending them takes as long as the handler.
//! A write that has begun keeps its seats until it ends, even if its client disconnects.

use crate::fairness::{Fairness, Flow, Seat, Watching};
use crate::filters::authorize;
use crate::filters::in_flight::{self, InFlight};
use crate::http::{Body, RequestContext, respond};
use crate::metrics::{self, Labels};
use ::http::header::{HeaderMap, HeaderValue, RETRY_AFTER};
use ::http::{Response, StatusCode};
use prometheus::IntGauge;
use std::sync::Arc;
use std::time::Duration;

/// The capacity of the server.
pub(crate) enum Capacity {
    InFlight(InFlight),
    Fair(Arc<Fairness>),
}

/// A request that needs capacity.
pub(crate) struct Claim<'a> {
    capacity: &'a Capacity,
    cx: &'a Arc<RequestContext>,
    labels: Labels<'a>,
    flow: Option<Arc<Flow>>,
}

/// There is no capacity.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Rejected {
    /// Delay after which the client should try again.
    retry_after_seconds: u64,
}

/// The capacity that a request occupies; released when dropped.
#[derive(Debug)]
pub(crate) enum Slot {
    /// Health and version endpoints have no limit, so that load balancers do not consider a busy server as failed.
    Public,
    /// A watch or another stream.
    LongRunning(LongRunning),
    InFlight {
        _slot: in_flight::Slot,
    },
    Seat(Seat),
}

/// A long-running request. A watch occupies seats only until it has begun.
#[derive(Debug)]
pub(crate) struct LongRunning {
    gauge: IntGauge,
    seat: Option<Seat>,
    _watching: Option<Watching>,
}

impl Capacity {
    pub(crate) fn claim<'a>(&'a self, cx: &'a Arc<RequestContext>, labels: Labels<'a>) -> Claim<'a> {
        let flow = match self {
            Self::Fair(fairness) if cx.info.is_classified() => Some(fairness.classify(cx)),
            _ => None,
        };
        Claim { capacity: self, cx, labels, flow }
    }
}

impl Claim<'_> {
    /// Waits until there is capacity. `deadline` is the time limit of the whole request; `None` for long-running ones.
    ///
    /// # Errors
    /// There is none, or the wait took too long.
    pub(crate) async fn enter(&self, deadline: Option<Duration>) -> Result<Slot, Rejected> {
        let info = &self.cx.info;
        if !info.is_resource() && authorize::is_health_or_version(info.path()) {
            return Ok(Slot::Public);
        }
        let (seat, watching) = match (self.capacity, &self.flow) {
            (Capacity::Fair(fairness), Some(flow)) => {
                let seat = fairness.enter(flow, self.cx, deadline).await;
                let seat = seat.map_err(|_| Rejected::by(flow))?;
                (Some(seat), fairness.register_watch(info))
            }
            (Capacity::InFlight(in_flight), _) if !info.is_long_running() => {
                let slot = in_flight.enter(info, &self.cx.user);
                return slot.map(|_slot| Slot::InFlight { _slot }).map_err(|_| Rejected::IN_FLIGHT);
            }
            _ => (None, None),
        };
        if info.is_long_running() {
            let gauge = metrics::long_running(info, self.labels);
            gauge.inc();
            return Ok(Slot::LongRunning(LongRunning { gauge, seat, _watching: watching }));
        }
        Ok(seat.map_or(Slot::Public, Slot::Seat))
    }

    /// Checks if there is capacity for a write, before its body is read.
    ///
    /// # Errors
    /// There is none.
    pub(crate) fn check(&self) -> Result<(), Rejected> {
        match (self.capacity, &self.flow) {
            (Capacity::InFlight(in_flight), _) => {
                let slot = in_flight.enter(&self.cx.info, &self.cx.user);
                slot.map(drop).map_err(|_| Rejected::IN_FLIGHT)
            }
            (_, Some(flow)) => flow.check(self.cx).map_err(|_| Rejected::by(flow)),
            _ => Ok(()),
        }
    }

    /// Adds the headers that name the flow schema and the priority level.
    pub(crate) fn mark(&self, headers: &mut HeaderMap) {
        self.flow.iter().for_each(|flow| flow.mark(headers));
    }
}

impl Slot {
    /// The time for which the request has waited.
    pub(crate) fn waited(&self) -> Duration {
        if let Self::Seat(seat) = self { seat.waited() } else { Duration::ZERO }
    }

    /// True if a response of at least this length keeps the capacity while it is sent.
    pub(crate) fn is_kept_for(&self, bytes: u64) -> bool {
        matches!(self, Self::Seat(seat) if seat.is_kept_for(bytes))
    }

    /// Frees the seats of a watch that has begun, or is about to be forwarded to an extension API server.
    pub(crate) fn begin_stream(&mut self) {
        if let Self::LongRunning(stream) = self {
            stream.seat = None;
        }
    }
}

impl Drop for LongRunning {
    fn drop(&mut self) {
        self.gauge.dec();
    }
}

impl Rejected {
    pub(crate) const IN_FLIGHT: Self = Self { retry_after_seconds: 1 };

    fn by(flow: &Flow) -> Self {
        Self { retry_after_seconds: flow.reject() }
    }

    /// kube-apiserver's response.
    pub(crate) fn response(self) -> Response<Body> {
        metrics::terminated(429);
        let mut response = respond::text(StatusCode::TOO_MANY_REQUESTS, "Too many requests, please try again later.\n");
        response.headers_mut().insert(RETRY_AFTER, HeaderValue::from(self.retry_after_seconds));
        response
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_429_response_has_retry_after() {
        let response = Rejected { retry_after_seconds: 8 }.response();
        assert_eq!(response.status(), 429);
        assert_eq!(response.headers()[RETRY_AFTER], "8");
    }
}
