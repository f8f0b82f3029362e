//! Controllers and scheduler: each runs on the server that holds its lease, and writes only while it does.

use super::elections::Elections;
use super::{Stages, clients, virtual_address};
use crate::config::{Component, Config};
use crate::pki::Pki;
use anyhow::{Context as _, Result};
use api::auth::authority::{Authority, IssueError};
use api::auth::keys::SigningKey;
use api::server::Handle;
use api_client::leader::Fence;
use api_client::{InformerFactory, Recorder};
use controllers::certificates::Order;
use controllers::{Context, Informers, Options, SignError};
use daemon::Supervisor;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

/// Components with a role in the bootstrap RBAC policy.
pub(super) const CONTROLLER_MANAGER: &str = "kube-controller-manager";
const SCHEDULER: &str = "kube-scheduler";
/// Default of kube-controller-manager's `--node-monitor-grace-period`.
const NODE_MONITOR_GRACE_PERIOD: Duration = Duration::from_secs(50);

/// Starts the candidates that are not disabled.
pub(super) async fn start(
    config: &Config,
    pki: &Pki,
    root_ca_pem: watch::Receiver<String>,
    api: &Handle,
    stages: &Stages,
) -> Result<()> {
    let key = SigningKey::from_pem(pki.service_account_key()?.as_bytes())?;
    let authority = pki.clone();
    let options = Arc::new(Options {
        selection: config.controllers.clone(),
        root_ca_pem,
        sign_token: Arc::new(move |claims| key.sign(claims).map_err(|error| error.to_string())),
        sign_certificate: Arc::new(move |order| sign(&authority, order).map_err(|error| sign_error(&error))),
        pod_pools: config.pod_pools.clone(),
        service_ranges: config.service_cidr.iter().collect(),
        node_monitor_grace_period: NODE_MONITOR_GRACE_PERIOD,
    });
    let handle = api.clone();
    // Leases are written without a fence, because renewing them opens it.
    let connect = move |component| clients::component(&handle, component, &Fence::open());
    let identity = identity(config);
    virtual_address::start(config, &identity, api, &stages.candidates);
    let elections = Elections::new(identity, connect, &stages.candidates);
    // Controllers and scheduler share informers, which read as the controller manager, as in kube-controller-manager.
    let requests = stages.api.on(tokio::runtime::Handle::current());
    let reader = clients::on_own_thread(api, &requests, CONTROLLER_MANAGER, &Fence::open());
    let informers = InformerFactory::new(reader).on(&stages.informers);
    let (handle, shared) = (api.clone(), informers.clone());
    if !config.disabled.contains(&Component::Controllers) {
        elections.compete(CONTROLLER_MANAGER, "kube-controller-manager", move |term, fence| {
            let (handle, shared, options) = (handle.clone(), shared.clone(), Arc::clone(&options));
            async move { start_controllers(&handle, &shared, options, &term, &fence) }
        });
    }
    super::network::start_controllers(config, api, informers.clone(), &elections);
    if config.disabled.contains(&Component::Scheduler) {
        return Ok(());
    }
    let (handle, settings) = (api.clone(), scheduler_config(config).await?);
    elections.with_terms_on(&stages.scheduler).compete(SCHEDULER, "kube-scheduler", move |term, fence| {
        let (poster, informers) = (clients::poster(&handle, &requests, SCHEDULER, &fence), informers.clone());
        let settings = settings.clone();
        async move { scheduler::start(poster, fence, &informers, settings, &term).await }
    });
    Ok(())
}

/// The name of this server in Leases. Without a store of their own, nothing keeps servers from having the same name.
fn identity(config: &Config) -> String {
    match config.etcd {
        None => config.name.clone(),
        Some(_) => format!("{}_{:016x}", config.hostname, rand::random::<u64>()),
    }
}

/// Signs a certificate with the cluster CA. Its key is optional on a server, so it is read only when it is needed.
fn sign(pki: &Pki, order: &Order) -> Result<String> {
    let ca = pki.signer("ca")?;
    let usages = order.usages.iter().map(String::as_str);
    let authority = Authority::from_pem(&ca.certificate, &ca.key)?;
    Ok(authority.issue(&order.request, usages, order.valid_for, jiff::Timestamp::now())?)
}

fn sign_error(error: &anyhow::Error) -> SignError {
    match error.downcast_ref() {
        Some(IssueError::Request(problem)) => SignError::Request(problem.clone()),
        _ => SignError::Signer(format!("{error:#}")),
    }
}

async fn scheduler_config(config: &Config) -> Result<scheduler::Config> {
    let Some(path) = &config.scheduler_config else { return Ok(scheduler::Config::default()) };
    let flag = || format!("--scheduler-config {}", path.display());
    let text = std::fs::read_to_string(path).with_context(flag)?;
    scheduler::Config::parse(&text, crate::https::client).await.with_context(flag)
}

fn start_controllers(api: &Handle, factory: &InformerFactory, options: Arc<Options>, term: &Supervisor, fence: &Fence) {
    let client = clients::component(api, CONTROLLER_MANAGER, fence);
    let informers = Arc::new(Informers::start(factory, &client, term));
    let context = Context {
        client: client.clone(),
        client_for: clients::controllers(api, fence),
        informers,
        recorder: Recorder::start(client, "kube-controller-manager", term),
        supervisor: term.clone(),
        options,
    };
    controllers::start(&context);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_invalid_request_is_never_signed() {
        assert_eq!(sign_error(&IssueError::Request("no".to_owned()).into()), SignError::Request("no".to_owned()));
        assert!(matches!(sign_error(&IssueError::Expired.into()), SignError::Signer(_)));
    }
}
