//! Creates the system objects of a cluster: namespaces, default roles and bindings, priority classes, the `kubernetes`
//! service, priority levels, and objects with information about the running servers.
//!
//! They are written through the registry with the server's own identity. Existing objects are kept, but missing rules and
//! subjects of default roles and bindings are added again unless their autoupdate annotation is `false`, as in
//! kube-apiserver. Several servers may do this at the same time.

pub(crate) mod api_services;
mod client_ca;
mod flow_control;
pub mod hooks;
pub mod identity;
mod keeper;
mod namespaces;
mod policy;
mod priority_classes;
mod rbac;
#[cfg(test)]
mod restart_tests;
mod service;
mod service_cidr;
mod token_tracking;

use crate::auth::UserInfo;
use crate::auth::authz::Rule;
use crate::auth::user::MASTERS;
use crate::filters::deadline::Deadline;
use crate::registry::options::DeleteOptions;
use crate::registry::{Cx, FieldManager, Kind, Registry};
use api_machinery::meta;
use api_machinery::status::{Status, reason};
use api_storage::{ReadRevision, StorageError};
use serde_json::Value;
use std::net::SocketAddr;
use std::time::Duration;

pub use client_ca::ClientCa;
pub use keeper::Keeper;

/// User name of the server.
const SERVER: &str = "system:apiserver";

/// The server as the owner of fields.
pub(crate) const MANAGER: FieldManager<'static> =
    FieldManager { name: "kube-apiserver", api_version: None, has_applied: false };

const RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// Creates missing system objects. `advertise` is the address of this server for clients on other machines.
///
/// Waits without a time limit until the store responds. The servers of a cluster may start minutes apart, and a server that
/// gave up would also stop its member of the store, which the others need.
///
/// A rejected write is logged and left to the [`Keeper`]. A quota can be used up, an address allocated or the store full, and only
/// a running server lets an administrator repair that.
///
/// # Errors
/// A default role, binding or priority class was rejected. The server can start, but must leave their hooks to the keeper, which
/// otherwise does not write them.
pub async fn run(registry: &Registry, advertise: Option<SocketAddr>) -> Result<(), Status> {
    until_store_responds(async || run_once(registry, advertise).await).await
}

/// The reason why the server must not start with its ranges of Services, if there is one. Waits for the store, like [`run`]. An
/// unreadable ServiceCIDR is no such reason, because only a running server lets an administrator repair it.
pub(crate) async fn service_cidr_conflict(registry: &Registry) -> Option<String> {
    let bootstrap = Bootstrap { registry, user: server() };
    until_store_responds(async || service_cidr::conflict(&bootstrap).await).await.unwrap_or_default()
}

/// Repeats a step of the start while the store is unavailable; see [`run`].
pub(crate) async fn until_store_responds<T>(attempt: impl AsyncFn() -> Result<T, Status>) -> Result<T, Status> {
    loop {
        match attempt().await {
            Err(status) if is_unavailable(&status) => {
                tracing::info!(reason = %status, "waiting for the store");
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
            outcome => return outcome,
        }
    }
}

/// True if a retry can succeed. Errors of the store itself, such as a missing leader, have no reason. A missing key of the
/// encryption can be added while the server waits.
fn is_transient(status: &Status) -> bool {
    let is_of_the_store = status.http_code() >= 500 && status.reason.is_empty();
    is_of_the_store
        || StorageError::is_decryption_failure(status)
        || matches!(status.reason.as_str(), reason::TIMEOUT | reason::TOO_MANY_REQUESTS)
}

/// True if the store does not serve requests at the moment. A full store still serves the reads and deletions that free space.
fn is_unavailable(status: &Status) -> bool {
    is_transient(status) && !StorageError::is_size_limit(status)
}

async fn run_once(registry: &Registry, advertise: Option<SocketAddr>) -> Result<(), Status> {
    let bootstrap = Bootstrap { registry, user: server() };
    tolerate_rejection(namespaces::write(&bootstrap).await)?;
    let roles = tolerate_rejection(rbac::write(&bootstrap).await)?;
    let classes = tolerate_rejection(priority_classes::write(&bootstrap).await)?;
    tolerate_rejection(flow_control::write(&bootstrap).await)?;
    tolerate_rejection(token_tracking::write(&bootstrap).await)?;
    tolerate_rejection(service_cidr::write(&bootstrap).await)?;
    if let Ok(Some(warning)) = service_cidr::mismatch(&bootstrap).await {
        tracing::warn!("{warning}");
    }
    tolerate_rejection(service::write(&bootstrap, advertise).await)?;
    roles.or(classes).map_or(Ok(()), Err)
}

/// Logs and returns the rejection of a write. Fails only if the store is unavailable.
fn tolerate_rejection(outcome: Result<(), Status>) -> Result<Option<Status>, Status> {
    match outcome {
        Ok(()) => Ok(None),
        Err(status) if is_unavailable(&status) => Err(status),
        Err(status) => {
            tracing::warn!(error = %status, "failed to write system objects; retrying later");
            Ok(Some(status))
        }
    }
}

/// The rules that the Node authorizer applies to requests that do not depend on the node's pods.
pub fn node_rules() -> Vec<Rule> {
    policy::node_rules()
}

/// The server's identity, which has all permissions.
pub(crate) fn server() -> UserInfo {
    UserInfo::new(SERVER, [MASTERS])
}

/// The context of a write of the server itself.
pub(crate) fn own_write<'a>(user: &'a UserInfo, namespace: &'a str) -> Cx<'a> {
    Cx {
        now: jiff::Timestamp::now(),
        user,
        namespace,
        subresource: None,
        dry_run: false,
        manager: MANAGER,
        request: None,
        deadline: Deadline::NONE,
    }
}

struct Bootstrap<'a> {
    registry: &'a Registry,
    user: UserInfo,
}

impl Bootstrap<'_> {
    fn kind(&self, group: &'static str, resource: &'static str) -> Result<&Kind, Status> {
        let found = self.registry.kinds().stored(group, resource);
        found.ok_or_else(|| Status::internal_error(format!("kind not found: {resource}.{group}")))
    }

    fn cx<'a>(&'a self, namespace: &'a str) -> Cx<'a> {
        own_write(&self.user, namespace)
    }

    async fn find(&self, kind: &Kind, namespace: &str, name: &str) -> Result<Option<Value>, Status> {
        match kind.store()?.get(kind.scope(namespace), name, ReadRevision::Consistent).await {
            Ok(stored) => Ok(Some(stored.decode().map_err(|error| kind.status(&error, name))?)),
            Err(StorageError::NotFound { .. }) => Ok(None),
            Err(error) => Err(kind.status(&error, name)),
        }
    }

    /// Creates the object unless it exists.
    async fn ensure(&self, kind: &Kind, object: Value) -> Result<(), Status> {
        let (namespace, name) = (meta::namespace(&object).to_owned(), meta::name(&object).to_owned());
        if self.find(kind, &namespace, &name).await?.is_some() {
            return Ok(());
        }
        self.create(kind, object).await
    }

    /// Deletes `stored` and creates `object`, for a change of an immutable field. Keeps an object that another server has already
    /// replaced.
    async fn replace(&self, kind: &Kind, stored: &Value, object: Value) -> Result<(), Status> {
        let options = DeleteOptions { uid: Some(meta::uid(stored).to_owned()), ..DeleteOptions::default() };
        match self.registry.delete(kind, &self.cx(meta::namespace(stored)), meta::name(stored), &options).await {
            Err(status) if !matches!(status.http_code(), 404 | 409) => Err(status),
            _ => self.create(kind, object).await,
        }
    }

    /// Creates the object. Succeeds if another server has created it in the meantime.
    async fn create(&self, kind: &Kind, object: Value) -> Result<(), Status> {
        let namespace = meta::namespace(&object).to_owned();
        let name = meta::name(&object).to_owned();
        match self.registry.create(kind, &self.cx(&namespace), object).await {
            Ok(_) => Ok(()),
            Err(status) if status.reason == reason::ALREADY_EXISTS => Ok(()),
            // If another server is creating the same object, its allocations can cause this error before the object exists.
            Err(status) => self.find(kind, &namespace, &name).await?.map(drop).ok_or(status),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use api_machinery::gvk::GroupResource;
    use tokio::time::Instant;

    #[test]
    fn a_server_waits_for_a_missing_key_although_that_is_an_internal_error() {
        let source =
            api_storage::EncryptionConfig::default().open("", "secrets", b"k", &"k8s:enc:x".into()).unwrap_err();
        let error = StorageError::Unreadable { key: "k".into(), source };
        for name in ["", "s"] {
            let status = error.status(GroupResource { group: "", resource: "secrets" }, name);
            assert_eq!(status.reason, reason::INTERNAL_ERROR);
            assert!(is_unavailable(&status));
        }
        assert!(!is_unavailable(&Status::internal_error("other")));
    }

    #[tokio::test(start_paused = true)]
    async fn a_server_waits_for_members_that_start_an_hour_later() {
        let started = Instant::now();
        let attempt = async || {
            let roles = GroupResource { group: "rbac.authorization.k8s.io", resource: "clusterroles" };
            if started.elapsed() < Duration::from_secs(3600) {
                return Err(StorageError::Store(store_client::Error::TIMEOUT).status(roles, "admin"));
            }
            Ok(())
        };
        assert_eq!(until_store_responds(attempt).await, Ok(()));
    }

    #[test]
    fn only_errors_of_an_unavailable_store_are_retried() {
        let roles = GroupResource { group: "rbac.authorization.k8s.io", resource: "clusterroles" };
        for error in [store_client::Error::NO_LEADER, store_client::Error::TIMEOUT, store_client::Error::LEADER_CHANGED]
        {
            assert!(is_transient(&StorageError::Store(error).status(roles, "admin")));
        }
        assert!(!is_transient(&Status::forbidden(roles, "admin", "no")));
        assert!(!is_transient(&Status::internal_error("a bug")));
    }
}
