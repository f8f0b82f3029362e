//! Audit log: one line for each stage of a request, with the policy file and the events of kube-apiserver (`audit.k8s.io/v1`).
//!
//! [`Audit::begin`] evaluates the [`policy`] after authentication and returns a [`Record`] for requests that are audited. Filters
//! and handlers add to it, and its [`event`]s go to the [`log`]. Without a policy nothing of this runs.
//!
//! Not here: the headers `Audit-ID` (`filters::audit_id`), which all responses have.

mod event;
mod file;
mod log;
mod managed_fields;
mod objects;
pub mod policy;
mod record;
#[cfg(test)]
pub(crate) mod tests;

use crate::auth::UserInfo;
use crate::auth::authz::Attributes;
use crate::auth::authz::node::LEASE_NAMESPACE;
use crate::filters::request_info::RequestInfo;
use crate::metrics;
use crate::registry::memory::Memory;
use ::http::{HeaderMap, HeaderValue, Uri};
use api_storage::FairSemaphore;
use event::Event;
pub use file::Limits;
pub(crate) use log::Log;
pub use log::{Config as LogConfig, Format, Mode};
use objects::Budget;
pub use policy::Policy;
pub(crate) use record::{Ending, ExtensionResponse, Record};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

/// Time in which requests can still end at shutdown, and waiting copies are converted. It must be well below the time that the server
/// waits for the log.
const CLOSING_WAIT_MAX: Duration = Duration::from_secs(2);

/// The policy, and the log that the events go to.
pub struct Audit {
    policy: Arc<Policy>,
    log: Log,
    /// Memory for the objects in running requests. Without it a large write gets 429, so that no client can hide its content.
    requests: Memory,
    /// Memory for the objects in responses whose events are not finished.
    budget: Arc<Budget>,
    /// Memory for copies of responses that are being sent. It is separate, because clients decide how long they occupy it.
    copies: Arc<Budget>,
    /// Lets one long copy at a time be converted to JSON, and users take turns. `copies` limits the queue.
    conversions: FairSemaphore,
    closing: CancellationToken,
    /// Tracks unfinished records, so that [`Self::close`] can wait for them.
    records: TaskTracker,
}

/// A request as it arrived.
pub(crate) struct Arrival<'a> {
    pub(crate) id: &'a HeaderValue,
    pub(crate) uri: &'a Uri,
    pub(crate) info: &'a RequestInfo,
    pub(crate) headers: &'a HeaderMap,
    pub(crate) address: IpAddr,
}

impl Audit {
    pub(crate) fn new(policy: Arc<Policy>, log: Log) -> Self {
        Self {
            policy,
            log,
            requests: Memory::default(),
            budget: Arc::default(),
            copies: Arc::default(),
            conversions: FairSemaphore::new(1),
            closing: CancellationToken::new(),
            records: TaskTracker::new(),
        }
    }

    /// The record of a request, or `None` if the policy ignores it. `user` is `None` if the authentication failed.
    pub(crate) fn begin(self: &Arc<Self>, request: &Arrival<'_>, user: Option<&Arc<UserInfo>>) -> Option<Arc<Record>> {
        let nobody = UserInfo::default();
        let attributes = Attributes::of_request(user.map_or(&nobody, |user| &**user), request.info);
        let settings = self.policy.evaluate(&attributes, user.is_some());
        metrics::audit_level(settings.level.as_str());
        if settings.level == policy::Level::None {
            return None;
        }
        let event = Event::new(request, user, settings.level);
        Some(Arc::new(Record::new(Arc::clone(self), settings, event, is_renewal(&attributes))))
    }

    /// Writes what is left and closes the log. Later events are lost.
    pub(crate) async fn close(&self) {
        self.closing.cancel();
        // HTTP/2 streams have tasks of their own, which end shortly after their connection.
        self.records.close();
        let _ = tokio::time::timeout(CLOSING_WAIT_MAX, self.records.wait()).await;
        self.log.close().await;
    }

    /// Waits until a shutdown leaves no time for further conversions.
    async fn out_of_time(&self) {
        self.closing.cancelled().await;
        tokio::time::sleep(CLOSING_WAIT_MAX).await;
    }
}

/// True for the requests with which leaders of the control plane and nodes renew their Leases. They do not wait for the log: if they
/// were late, controllers would stop and pods would be evicted.
fn is_renewal(request: &Attributes<'_>) -> bool {
    let is_holder = || match request.namespace {
        "kube-system" => matches!(
            request.user.owner(),
            "system:kube-controller-manager" | "system:kube-scheduler" | "system:serviceaccount:kube-system"
        ),
        LEASE_NAMESPACE => request.user.node_name() == Some(request.name),
        _ => false,
    };
    (request.group, request.resource, request.subresource) == ("coordination.k8s.io", "leases", "")
        && matches!(request.verb, "get" | "update" | "patch")
        && is_holder()
}

impl std::fmt::Debug for Audit {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Audit")
    }
}
