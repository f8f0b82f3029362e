//! A flow schema in use: the requests that match it, and the priority level that they belong to.

use super::level::Level;
use super::metrics::FlowMetrics;
use crate::http::RequestContext;
use ::http::{HeaderMap, HeaderName, HeaderValue};
use api_machinery::flowcontrol::Rejection;
use api_machinery::flowcontrol::classifier::Distinguisher;
use std::sync::Arc;

const FLOW_SCHEMA_UID: HeaderName = HeaderName::from_static("x-kubernetes-pf-flowschema-uid");
const PRIORITY_LEVEL_UID: HeaderName = HeaderName::from_static("x-kubernetes-pf-prioritylevel-uid");

pub(crate) struct Flow {
    name: String,
    level: Arc<Level>,
    distinguisher: Option<Distinguisher>,
    uid: HeaderValue,
    level_uid: HeaderValue,
    pub(super) metrics: FlowMetrics,
}

impl Flow {
    pub(super) fn new(
        name: &str,
        uid: &str,
        distinguisher: Option<Distinguisher>,
        level: Arc<Level>,
        level_uid: &str,
    ) -> Self {
        let header = |uid: &str| HeaderValue::from_str(uid).unwrap_or(HeaderValue::from_static(""));
        let metrics = FlowMetrics::new(level.name(), name);
        let (uid, level_uid) = (header(uid), header(level_uid));
        Self { name: name.to_owned(), level, distinguisher, uid, level_uid, metrics }
    }

    pub(super) fn name(&self) -> &str {
        &self.name
    }

    pub(super) fn level(&self) -> &Arc<Level> {
        &self.level
    }

    /// The user or namespace that distinguishes the flows of this schema.
    pub(super) fn distinguisher<'a>(&self, cx: &'a RequestContext) -> &'a str {
        match self.distinguisher {
            Some(Distinguisher::ByUser) => &cx.user.name,
            Some(Distinguisher::ByNamespace) => cx.info.namespace(),
            None => "",
        }
    }

    /// Selects the queues of a request.
    pub(super) fn hash(&self, cx: &RequestContext) -> u64 {
        self.level.hash(&self.name, self.distinguisher(cx))
    }

    /// Checks if the request could run or wait now.
    pub(crate) fn check(&self, cx: &RequestContext) -> Result<(), Rejection> {
        self.level.check(self.hash(cx), cx).inspect_err(|reason| self.metrics.rejected(*reason))
    }

    /// Counts a rejected request. Returns the seconds after which its client should try again.
    pub(crate) fn reject(&self) -> u64 {
        self.level.reject()
    }

    /// Adds the headers that name the flow schema and the priority level. They contain uids instead of names, as in
    /// kube-apiserver, because names could reveal how users are rated.
    pub(crate) fn mark(&self, headers: &mut HeaderMap) {
        headers.insert(FLOW_SCHEMA_UID, self.uid.clone());
        headers.insert(PRIORITY_LEVEL_UID, self.level_uid.clone());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::auth::UserInfo;
    use crate::filters::request_info::RequestInfo;
    use api_machinery::flowcontrol::shares::Share;
    use api_machinery::flowcontrol::{Mode, Work};

    fn request_of(namespace: &str, account: u32) -> Arc<RequestContext> {
        let user = UserInfo { name: format!("system:serviceaccount:{namespace}:{account}"), ..UserInfo::default() };
        let info = RequestInfo::from_parts(&::http::Method::GET, "/api", "").unwrap();
        Arc::new(RequestContext::new(info, Arc::new(user)))
    }

    /// A flow schema whose seats and queues are all taken by the requests that `busy` returns.
    fn filled_by(busy: impl Fn(u32) -> Arc<RequestContext>) -> Arc<Flow> {
        let level = Arc::new(Level::new("level", &Arc::default()));
        level.configure(Mode::Queue { queues: 2, hand: 2, length_max: 5 }, Share::default());
        level.set_seats(20);
        let flow = Arc::new(Flow::new("flow", "", Some(Distinguisher::ByUser), Arc::clone(&level), ""));
        let accepted = (0..100).map(&busy).filter(|cx| level.start(flow.hash(cx), Work::of(1), &flow, cx).is_ok());
        assert_eq!(accepted.count(), 20 + 2 * 5);
        assert_eq!(flow.check(&busy(100)), Err(Rejection::QueueFull));
        flow
    }

    fn assert_runs_at_once(flow: &Arc<Flow>, cx: &Arc<RequestContext>, work: Work) {
        assert_eq!(flow.check(cx), Ok(()));
        let started = flow.level.start(flow.hash(cx), work, flow, cx).unwrap();
        assert!(started.wait.is_none());
        flow.level.finish(started.key);
    }

    // proves: OP-01
    #[test]
    fn a_tenant_that_fills_all_seats_and_queues_does_not_block_another_one() {
        let flow = filled_by(|account| request_of("busy", account));
        // The tenant's objects and watches can raise the estimates for the lists and writes of others.
        for work in [Work::of(1), Work::of(1), Work::of(10), Work::write(100, 10)] {
            assert_runs_at_once(&flow, &request_of("other", 0), work);
        }
    }

    #[test]
    fn a_busy_controller_does_not_block_another_one() {
        let flow = filled_by(|_| request_of("kube-system", 0));
        assert_runs_at_once(&flow, &request_of("kube-system", 1), Work::of(1));
    }
}
