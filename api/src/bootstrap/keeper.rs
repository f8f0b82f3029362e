//! Keeps the system objects that [`super::run`] creates while the server runs: restores deleted ones and renews the server's
//! Lease.

use super::hooks::{Hook, Hooks};
use super::identity::{self, Identity};
use super::{
    Bootstrap, client_ca, flow_control, is_unavailable, namespaces, priority_classes, rbac, server, service,
    service_cidr, token_tracking,
};
use crate::registry::Registry;
use crate::registry::alloc::repair::Repair;
use api_machinery::status::Status;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

/// Interval between syncs of the `kubernetes` service, the system namespaces and this server's Lease; the same as in
/// kube-apiserver.
const SYNC_INTERVAL: Duration = Duration::from_secs(10);
/// Interval between syncs until all startup tasks are finished, because readiness waits for them.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// Syncs per update of the default priority levels and flow schemas: every minute, as in kube-apiserver.
const SYNCS_PER_FLOW_CONTROL: u32 = 6;
/// Syncs per repair of allocated addresses and ports: every three minutes, as in kube-apiserver.
const SYNCS_PER_REPAIR: u32 = 18;
/// Syncs per check of the token tracking: every half hour, as in kube-apiserver.
const SYNCS_PER_TRACKING: u32 = 180;
/// Syncs per deletion of expired Leases: every hour, as in kube-apiserver.
const SYNCS_PER_COLLECTION: u32 = 360;
/// Time limit for removing the server's address from the endpoints at shutdown.
const WITHDRAW_TIMEOUT: Duration = Duration::from_secs(2);

/// Maintains the system objects.
pub struct Keeper {
    pub registry: Arc<Registry>,
    /// Address of this server for clients on other machines.
    pub advertise: Option<SocketAddr>,
    /// Certificates of the CA that signs client certificates.
    pub client_ca: Arc<client_ca::ClientCa>,
    pub front_proxy_ca: Arc<client_ca::ClientCa>,
    pub identity: Identity,
    /// Records the startup tasks that are finished.
    pub hooks: Hooks,
    /// Notified when priority levels or flow schemas have changed, so that the conditions of the flow schemas are updated.
    pub flow_control_changed: Arc<Notify>,
}

impl Keeper {
    /// Runs until `stop` is cancelled, and then removes the server's address from the endpoints.
    ///
    /// # Errors
    /// None. Failures are logged and retried with the next sync.
    pub async fn run(self, stop: CancellationToken) -> Result<(), std::convert::Infallible> {
        let bootstrap = Bootstrap { registry: &self.registry, user: server() };
        let mut repair = Repair::default();
        let mut has_defaults = self.hooks.has_finished(Hook::Roles) && self.hooks.has_finished(Hook::PriorityClasses);
        'rounds: for round in 0u32.. {
            self.sync(&bootstrap, &mut repair, round).await;
            if !has_defaults {
                has_defaults = self.write_defaults(&bootstrap).await;
            }
            let pause = if self.hooks.are_finished() { SYNC_INTERVAL } else { RETRY_INTERVAL };
            let next_round = tokio::time::sleep(pause);
            tokio::pin!(next_round);
            loop {
                tokio::select! {
                    () = stop.cancelled() => break 'rounds,
                    () = &mut next_round => break,
                    () = self.flow_control_changed.notified() => {
                        self.record(Hook::FlowControl, flow_control::write(&bootstrap).await);
                    }
                }
            }
        }
        if let Some(address) = self.advertise.filter(|address| service::is_advertisable(*address)) {
            let withdrawn = tokio::time::timeout(WITHDRAW_TIMEOUT, service::withdraw(&bootstrap, address)).await;
            if !matches!(withdrawn, Ok(Ok(()))) {
                tracing::warn!(%address, "failed to remove the address from the endpoints of the kubernetes service");
            }
        }
        Ok(())
    }

    async fn sync(&self, bootstrap: &Bootstrap<'_>, repair: &mut Repair, round: u32) {
        let is_due = |hook, rounds: u32| round.is_multiple_of(rounds) || !self.hooks.has_finished(hook);
        self.record(Hook::SystemNamespaces, namespaces::write(bootstrap).await);
        self.record(Hook::KubernetesService, service::write(bootstrap, self.advertise).await);
        self.record(Hook::ServiceCidr, service_cidr::write(bootstrap).await);
        self.record(Hook::ClientCa, client_ca::write(bootstrap, &self.client_ca, &self.front_proxy_ca).await);
        self.record(Hook::Identity, identity::renew(bootstrap, &self.identity).await);
        if let Some(own) = self.advertise.filter(|own| service::is_advertisable(*own) && self.hooks.are_finished()) {
            self.record(Hook::KubernetesService, service::withdraw_crashed(bootstrap, own).await);
        }
        if is_due(Hook::FlowControl, SYNCS_PER_FLOW_CONTROL) {
            self.record(Hook::FlowControl, flow_control::write(bootstrap).await);
        }
        if is_due(Hook::IdentityCollector, SYNCS_PER_COLLECTION) {
            self.record(Hook::IdentityCollector, identity::collect(bootstrap).await);
        }
        if is_due(Hook::TokenTracking, SYNCS_PER_TRACKING) {
            self.record(Hook::TokenTracking, token_tracking::write(bootstrap).await);
        }
        if is_due(Hook::ServiceRepair, SYNCS_PER_REPAIR) {
            let repaired = repair.run(&self.registry).await.map(|dropped| {
                if dropped > 0 {
                    tracing::info!(dropped, "released addresses and ports that no service uses");
                }
            });
            self.record(Hook::ServiceRepair, repaired);
        }
    }

    /// Writes the default roles, bindings and priority classes that were rejected at the start. Returns true if all are written.
    /// Later changes stay until the next start, as with kube-apiserver.
    async fn write_defaults(&self, bootstrap: &Bootstrap<'_>) -> bool {
        let (roles, classes) = (rbac::write(bootstrap).await, priority_classes::write(bootstrap).await);
        let is_complete = roles.is_ok() && classes.is_ok();
        self.record(Hook::Roles, roles);
        self.record(Hook::PriorityClasses, classes);
        is_complete
    }

    /// Records the outcome of a task. Only an unavailable store keeps the server from becoming ready. Other errors also
    /// finish the task, because they would occur again and the server can work without it.
    fn record(&self, hook: Hook, outcome: Result<(), Status>) {
        let is_over = outcome.as_ref().err().is_none_or(|status| !is_unavailable(status));
        if let Err(status) = outcome {
            tracing::warn!(error = %status, hook = hook.name(), "failed to update system objects; retrying");
        }
        if is_over {
            self.hooks.finish(hook);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::registry::Settings;
    use api_machinery::gvk::GroupResource;
    use api_storage::{ContinueKey, Storage, StorageError};
    use store_client::{Error, MemoryStore};

    #[tokio::test]
    async fn a_full_store_or_a_large_object_does_not_keep_a_server_from_becoming_ready() {
        let storage = Storage::new(Arc::new(MemoryStore::new()), ContinueKey::new(b"test"));
        let settings = Settings { service_cidr: "10.96.0.0/24".parse().unwrap(), node_ports: 30_000..=30_099 };
        let registry = Arc::new(Registry::new(crate::resources::TABLE, &storage, Arc::default(), &settings));
        for (error, is_ready) in [(Error::NO_LEADER, false), (Error::NO_SPACE, true), (Error::REQUEST_TOO_LARGE, true)]
        {
            let keeper = Keeper {
                registry: Arc::clone(&registry),
                advertise: None,
                client_ca: Arc::default(),
                front_proxy_ca: Arc::default(),
                identity: Identity::new("host", None),
                hooks: Hooks::default(),
                flow_control_changed: Arc::default(),
            };
            let status = StorageError::Store(error).status(GroupResource { group: "", resource: "endpoints" }, "a");
            keeper.record(Hook::KubernetesService, Err(status.clone()));
            assert_eq!(keeper.hooks.has_finished(Hook::KubernetesService), is_ready, "{status}");
        }
    }
}
