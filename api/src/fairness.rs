//! API Priority and Fairness: shares the server's capacity among its clients by the stored FlowSchemas and
//! PriorityLevelConfigurations, so that a busy client cannot slow down the others.
//!
//! A request belongs to the first flow schema that matches it, and takes seats (units of concurrency) of that schema's priority
//! level while it is handled. If none is free it waits in a queue, or gets 429. The group `system:masters` belongs to the exempt
//! level and never waits. The decisions are in `api_machinery::flowcontrol`; this module adds clock, locks and metrics.
//!
//! An ordinary request costs one classification and two short locks of its priority level.

mod config;
mod dump;
mod estimate;
mod feed;
mod flow;
mod level;
mod metrics;
mod seat;
mod timer;
mod watches;
mod webhook_wait;

use crate::filters::in_flight::{READS_IN_FLIGHT_MAX, WRITES_IN_FLIGHT_MAX};
use crate::filters::request_info::RequestInfo;
use crate::http::RequestContext;
use crate::registry::Registry;
use api_machinery::flowcontrol::{Attributes, Rejection, Work, classifier};
use config::Config;
use parking_lot::RwLock;
use std::sync::Arc;
use std::time::Duration;
use timer::Timer;
use watches::Watches;

pub(crate) use flow::Flow;
pub(crate) use seat::Seat;
pub(crate) use watches::Watching;
pub(crate) use webhook_wait::{ReleasableSeats, wait_for_webhook};

/// Seats of all priority levels together: kube-apiserver's sum of the limits for reads and writes.
pub const SEATS: u32 = (READS_IN_FLIGHT_MAX + WRITES_IN_FLIGHT_MAX) as u32;
/// Divisor of a request's deadline: it waits a quarter of that time for a seat, as in kube-apiserver.
const WAIT_PART: u32 = 4;
/// The time for which a watch waits for a seat: the same part of kube-apiserver's default deadline.
const WATCH_WAIT_MAX: Duration = Duration::from_secs(15);

/// The priority levels and flow schemas in use.
pub struct Fairness {
    config: RwLock<Arc<Config>>,
    timer: Arc<Timer>,
    watches: Arc<Watches>,
    registry: Arc<Registry>,
}

impl Fairness {
    /// Has only the mandatory flow schemas until [`feed`] has read the stored ones.
    pub fn new(registry: Arc<Registry>) -> Self {
        let timer = Arc::new(Timer::default());
        let config = RwLock::new(Arc::new(Config::new(&Config::default(), Vec::new(), Vec::new(), &timer)));
        Self { config, timer, watches: Arc::default(), registry }
    }

    /// The flow of a request.
    pub(crate) fn classify(&self, cx: &RequestContext) -> Arc<Flow> {
        let info = &cx.info;
        let resource = info.is_resource().then(|| classifier::ResourceAttributes {
            group: info.group(),
            resource: info.resource(),
            subresource: info.subresource(),
            namespace: info.namespace(),
        });
        let (user, verb) = (&cx.user, info.verb().as_str());
        let attributes = Attributes { user: &user.name, groups: &user.groups, verb, path: info.path(), resource };
        let config = self.config.read();
        Arc::clone(config.find(&attributes))
    }

    /// Waits for the seats that the request needs. `deadline` is the time limit of the whole request; `None` for a watch.
    pub(crate) async fn enter(
        &self,
        flow: &Arc<Flow>,
        cx: &Arc<RequestContext>,
        deadline: Option<Duration>,
    ) -> Result<Seat, Rejection> {
        let wait_max = deadline.map_or(WATCH_WAIT_MAX, |deadline| deadline / WAIT_PART);
        let seat = Seat::take(flow, cx, self.estimate(flow, &cx.info), wait_max).await?;
        // A write that is already running when the first webhook is added keeps its seats.
        if !cx.info.verb().is_read() && self.registry.dynamic_admission().has_webhooks() {
            cx.seats.get_or_init(|| seat.releasable());
        }
        Ok(seat)
    }

    /// Counts a watch among those that get the events of writes, until the returned value is dropped.
    pub(crate) fn register_watch(&self, info: &RequestInfo) -> Option<Watching> {
        self.watches.register(info)
    }

    fn estimate(&self, flow: &Flow, info: &RequestInfo) -> Work {
        estimate::work(info, flow, &self.registry, &self.watches)
    }
}
