//! The context of a request that the filters pass to the handlers: its target, its user and its warnings.

use super::usage::Usage;
use crate::audit::Record;
use crate::auth::UserInfo;
use crate::auth::authz::Decision;
use crate::fairness::ReleasableSeats;
use crate::filters::request_info::RequestInfo;
use crate::filters::warnings::TOTAL_CHARS_MAX;
use crate::registry::memory::Reserved;
use crate::registry::{Kind, Registry};
use crate::snapshot::Routes;
use api_machinery::patch::PatchCost;
use api_machinery::status::Status;
use parking_lot::Mutex;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock};

/// Warnings that are kept for one response; further ones are dropped. The headers can hold fewer.
pub(crate) const WARNINGS_MAX: usize = 1_000;
/// Further warnings are also dropped once the kept ones have this length. A webhook can return megabytes for each call.
const WARNINGS_BYTES_MAX: usize = 128 * 1024;

/// The parsed target and the user of a request, and the warnings for its response.
#[derive(Debug)]
pub struct RequestContext {
    /// Verb, resource, namespace, name and query parameters.
    pub info: RequestInfo,
    /// The user after impersonation.
    pub user: Arc<UserInfo>,
    /// The time at which the request was authenticated. Its deadline counts from here.
    pub(crate) began_at: tokio::time::Instant,
    /// The address of the client.
    pub(crate) address: Option<std::net::IpAddr>,
    /// `None` for clients in this process.
    pub(crate) connection: Option<Arc<Usage>>,
    /// `None` if the request is not audited.
    pub(crate) audit: Option<Arc<Record>>,
    /// The seats of a write, if priority and fairness are on and an admission webhook exists.
    pub(crate) seats: OnceLock<ReleasableSeats>,
    /// Set for a PATCH that is not an apply.
    pub(crate) patch_cost: OnceLock<PatchCost>,
    /// Memory of the decoded body. Set only if the written object cannot have more new values than the body.
    pub(crate) new_values_bytes: OnceLock<usize>,
    /// Memory reserved for the values that mutating policies and webhooks have added to the object, also through the second
    /// run of the built-in plugins.
    pub(crate) growth: Mutex<Option<Reserved>>,
    /// Set if a write was authorized with webhooks before its body was read.
    pub(crate) early_decision: OnceLock<Box<Decision>>,
    /// True after the request has passed authorization.
    pub(crate) is_authorized: AtomicBool,
    /// The error for an update or patch that would create its object, if an administrator has blocked such creates.
    pub(crate) blocked_create: OnceLock<Box<Status>>,
    warnings: Mutex<Vec<String>>,
    routes: OnceLock<Arc<Routes>>,
    renewed: OnceLock<Arc<Routes>>,
    /// Stays empty while the kind is not found, because renewed routes may have it.
    kind: OnceLock<Arc<Kind>>,
}

impl RequestContext {
    pub fn new(info: RequestInfo, user: Arc<UserInfo>) -> Self {
        Self {
            info,
            user,
            began_at: tokio::time::Instant::now(),
            address: None,
            connection: None,
            audit: None,
            seats: OnceLock::new(),
            patch_cost: OnceLock::new(),
            new_values_bytes: OnceLock::new(),
            growth: Mutex::new(None),
            early_decision: OnceLock::new(),
            is_authorized: AtomicBool::new(false),
            blocked_create: OnceLock::new(),
            warnings: Mutex::new(Vec::new()),
            routes: OnceLock::new(),
            renewed: OnceLock::new(),
            kind: OnceLock::new(),
        }
    }

    /// The served kinds. All steps of a request see the same ones.
    pub(crate) fn routes(&self, registry: &Registry) -> &Routes {
        self.renewed.get().unwrap_or_else(|| self.routes.get_or_init(|| Arc::clone(registry.snapshot().routes())))
    }

    /// Reads the served kinds a second time, before the handler of a request whose kind was not among them.
    pub(crate) fn renew_routes(&self, registry: &Registry) {
        self.renewed.get_or_init(|| Arc::clone(registry.snapshot().routes()));
    }

    /// The kind that is served at the path of the request.
    pub fn kind(&self, registry: &Registry) -> Option<&Arc<Kind>> {
        if let Some(kind) = self.kind.get() {
            return Some(kind);
        }
        let info = Some(&self.info).filter(|info| info.is_resource())?;
        let kind = self.routes(registry).kinds().shared(info.group(), info.version(), info.resource())?;
        Some(self.kind.get_or_init(|| Arc::clone(kind)))
    }

    /// Adds the audit record of the request.
    pub(crate) fn audited(self, audit: Option<Arc<Record>>) -> Self {
        Self { audit, ..self }
    }

    /// Adds a `Warning` header to the response, unless it has the same one already. Has no effect after the headers are
    /// built.
    pub fn warn(&self, text: impl Into<String>) {
        let mut text: String = text.into();
        // One character too many is kept, so that the filter still shortens all warnings.
        if let Some((end, _)) = text.char_indices().nth(TOTAL_CHARS_MAX + 1) {
            text.truncate(end);
            text.shrink_to_fit();
        }
        let mut warnings = self.warnings.lock();
        let has_capacity =
            warnings.len() < WARNINGS_MAX && warnings.iter().map(String::len).sum::<usize>() < WARNINGS_BYTES_MAX;
        if !text.is_empty() && has_capacity && !warnings.contains(&text) {
            warnings.push(text);
        }
    }

    /// Removes and returns the warnings.
    pub(crate) fn take_warnings(&self) -> Vec<String> {
        std::mem::take(&mut *self.warnings.lock())
    }
}
