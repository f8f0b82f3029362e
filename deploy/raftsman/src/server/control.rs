//! Controllers and scheduler: each runs on the server that holds its lease, and writes only while it does.

use super::{clients, virtual_address};
use crate::config::{Component, Config};
use crate::pki::Pki;
use anyhow::{Context as _, Result};
use api::auth::authority::Authority;
use api::auth::keys::SigningKey;
use api::server::Handle;
use api_client::leader::{self, Election, Fence, Term};
use api_client::{InformerFactory, Recorder};
use controllers::certificates::Order;
use controllers::{Context, Informers, Options};
use daemon::{OnError, Supervisor, TaskKind};
use k8s_openapi::api::coordination::v1::Lease;
use kube::{Api, Client};
use std::convert::Infallible;
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

/// Components with a role in the bootstrap RBAC policy.
const CONTROLLER_MANAGER: &str = "kube-controller-manager";
const SCHEDULER: &str = "kube-scheduler";
const CANDIDATE: TaskKind = TaskKind { name: "leader election", on_error: OnError::ShutDown };
/// How long the tasks of a lost term may take to end before the next term may begin.
const TERM_END_MAX: Duration = Duration::from_secs(5);
/// Default of kube-controller-manager's `--node-monitor-grace-period`.
const NODE_MONITOR_GRACE_PERIOD: Duration = Duration::from_secs(50);

/// Starts the candidates that are not disabled.
pub(super) async fn start(
    config: &Config,
    pki: &Pki,
    root_ca_pem: watch::Receiver<String>,
    api: &Handle,
    supervisor: &Supervisor,
) -> Result<()> {
    let key = SigningKey::from_pem(pki.service_account_key()?.as_bytes())?;
    let authority = pki.clone();
    let options = Arc::new(Options {
        selection: config.controllers.clone(),
        root_ca_pem,
        sign_token: Arc::new(move |claims| key.sign(claims).map_err(|error| error.to_string())),
        sign_certificate: Arc::new(move |order| sign(&authority, order).map_err(|error| format!("{error:#}"))),
        pod_pools: config.pod_pools.clone(),
        service_ranges: vec![config.service_cidr],
        node_monitor_grace_period: NODE_MONITOR_GRACE_PERIOD,
    });
    // Leases are written without a fence, because renewing them opens it.
    let manager = clients::component(api, CONTROLLER_MANAGER, &Fence::open());
    if let Some(address) = config.virtual_address {
        let own = config.advertise_address;
        compete(&manager, virtual_address::LEASE, &identity(config), supervisor, move |term, fence| async move {
            virtual_address::hold(address, own, &term, fence);
        });
    }
    // Controllers and scheduler share informers, which read as the controller manager, as in kube-controller-manager.
    let informers = InformerFactory::new(manager.clone());
    let (handle, shared) = (api.clone(), informers.clone());
    if !config.disabled.contains(&Component::Controllers) {
        compete(&manager, "kube-controller-manager", &identity(config), supervisor, move |term, fence| {
            let (handle, shared, options) = (handle.clone(), shared.clone(), Arc::clone(&options));
            async move { run_controllers(&handle, &shared, options, &term, &fence).await }
        });
    }
    super::network::start_controllers(config, api, informers.clone(), supervisor);
    if config.disabled.contains(&Component::Scheduler) {
        return Ok(());
    }
    let (handle, settings) = (api.clone(), scheduler_config(config).await?);
    let scheduler = clients::component(api, SCHEDULER, &Fence::open());
    compete(&scheduler, "kube-scheduler", &identity(config), supervisor, move |term, fence| {
        let (client, informers) = (clients::component(&handle, SCHEDULER, &fence), informers.clone());
        let settings = settings.clone();
        async move { scheduler::start(client, &informers, settings, &term).await }
    });
    Ok(())
}

/// The name of this server in Leases. Without a store of their own, nothing keeps servers from having the same name.
pub(super) fn identity(config: &Config) -> String {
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

async fn scheduler_config(config: &Config) -> Result<scheduler::Config> {
    let Some(path) = &config.scheduler_config else { return Ok(scheduler::Config::default()) };
    let flag = || format!("--scheduler-config {}", path.display());
    scheduler::Config::parse(&std::fs::read_to_string(path).with_context(flag)?).await.with_context(flag)
}

async fn run_controllers(
    api: &Handle,
    factory: &InformerFactory,
    options: Arc<Options>,
    term: &Supervisor,
    fence: &Fence,
) {
    let client = clients::component(api, CONTROLLER_MANAGER, fence);
    let informers = Arc::new(Informers::start(factory, &client, term));
    informers.synced().await;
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

/// Runs `start` in a supervisor of its own for each term of leadership.
pub(super) fn compete<F, R>(client: &Client, lease: &'static str, identity: &str, supervisor: &Supervisor, start: F)
where
    F: Fn(Supervisor, Fence) -> R + Send + Sync + 'static,
    R: Future<Output = ()> + Send + 'static,
{
    // A member's name is its own as long as its data directory is locked, so a restarted server takes its lease back at once.
    let election = Election { lease, identity: identity.to_owned() };
    let leases: Api<Lease> = Api::namespaced(client.clone(), "kube-system");
    let (token, start) = (supervisor.token().clone(), Arc::new(start));
    let body = move |Term { token: term_token, fence }| {
        let start = Arc::clone(&start);
        async move {
            let term = Supervisor::new();
            tokio::select! {
                () = async { start(term.clone(), fence).await; term.token().cancelled().await } => {}
                () = term_token.cancelled() => {}
            }
            if let Some(failure) = term.failure() {
                tracing::error!(lease, failure, "a vital task failed; releasing the lease");
            }
            term.shut_down();
            term_token.cancel();
            let late = term.wait(TERM_END_MAX).await;
            if !late.is_empty() {
                tracing::warn!(lease, ?late, "tasks of the term did not end in time");
            }
        }
    };
    supervisor.spawn(CANDIDATE, async move {
        leader::run(leases, election, token, body).await;
        Ok::<(), Infallible>(())
    });
}
