//! Starts and stops the API server: [`start`] builds it from a [`Config`] and returns a [`Handle`].
//!
//! [`start`] reads keys and certificates, binds the sockets, writes missing system objects and loads the RBAC policy. Only
//! then are connections accepted. [`Handle::drain`] stops the server after its running requests.

pub mod checks;
pub mod dispatch;
pub mod local;

use crate::admission::dynamic::Dynamic;
use crate::audit::{self, Audit};
use crate::auth::authz::{Authorizer, NodeAuthorizer, feed};
use crate::auth::external::External;
use crate::auth::keys::{KeyError, SigningKey};
use crate::auth::objects::LiveObjects;
use crate::auth::tokens::Tokens;
use crate::auth::x509::{Verifier, X509Error};
use crate::bootstrap::hooks::{Hook, Hooks};
use crate::bootstrap::identity::Identity;
use crate::bootstrap::{self, ClientCa, Keeper, until_store_responds};
use crate::config::{AuditConfig, Config, FrontProxy, KubeletClient};
use crate::cpu_use::CpuUse;
use crate::fairness::Fairness;
use crate::filters::authenticate::Authenticator;
use crate::filters::blocked::Blocked;
use crate::filters::capacity::Capacity;
use crate::filters::in_flight::InFlight;
use crate::handlers::{Handlers, Kubelets};
use crate::health::{Health, Root};
use crate::http::accept::Acceptor;
use crate::http::connections::Connections;
use crate::http::tls::{self, ServerTls, TlsConfig, TlsError, TlsMaterial};
use crate::outbound::turns::Turns;
use crate::registry::{Registry, Settings};
use crate::{aggregation, resources};
use api_machinery::gvk::GroupResource;
use api_machinery::status::Status;
use api_storage::{Reencrypted, Storage, StorageError};
use daemon::{OnError, Supervisor, TaskKind};
use dispatch::App;
use futures::FutureExt;
use futures::future::{BoxFuture, LocalBoxFuture};
use local::LocalService;
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::net::TcpListener;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

/// Maximum time that a shutdown waits for running requests after the sockets closed.
pub const DRAIN_SECONDS_MAX: u64 = 60;

const ACCEPT: TaskKind = TaskKind { name: "api-accept", on_error: OnError::ShutDown };
const SYSTEM_OBJECTS: TaskKind = TaskKind { name: "api-system-objects", on_error: OnError::Log };
const AGGREGATOR: TaskKind = TaskKind { name: "api-aggregator", on_error: OnError::ShutDown };
const POLICY: TaskKind = TaskKind { name: "api-policy", on_error: OnError::ShutDown };
const FAIRNESS: TaskKind = TaskKind { name: "api-fairness", on_error: OnError::ShutDown };
const EXTERNAL_AUTH: TaskKind = TaskKind { name: "api-external-auth", on_error: OnError::ShutDown };
const ADMISSION: TaskKind = TaskKind { name: "api-admission", on_error: OnError::ShutDown };
const BLOCKED: TaskKind = TaskKind { name: "api-blocked-requests", on_error: OnError::ShutDown };
const DEFINITIONS: TaskKind = TaskKind { name: "api-custom-resources", on_error: OnError::ShutDown };
const LEADER_LOSS: TaskKind = TaskKind { name: "api-leader-loss", on_error: OnError::ShutDown };
const DRAIN: TaskKind = TaskKind { name: "api-drain", on_error: OnError::Log };

/// Failure to start the server.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    #[error(transparent)]
    Tls(#[from] TlsError),
    #[error("invalid client CA: {0}")]
    ClientCa(#[from] X509Error),
    #[error(transparent)]
    Key(#[from] KeyError),
    #[error("failed to listen on {address}: {source}")]
    Listen { address: SocketAddr, source: std::io::Error },
    #[error("failed to read the APIServices: {0}")]
    Aggregation(Status),
    #[error("failed to read the RBAC policy: {0}")]
    Policy(Status),
    #[error("failed to find the kinds that tokens are bound to: {0}")]
    Tokens(#[from] Status),
    #[error("failed to read priority levels, flow schemas or blocked requests: {0}")]
    FlowControl(Status),
    #[error("failed to read the CustomResourceDefinitions: {0}")]
    Definitions(Status),
    #[error("failed to read admission webhooks and policies: {0}")]
    Admission(Status),
    #[error("invalid settings of authentication or authorization: {0}")]
    ExternalAuth(String),
    #[error("failed to open the audit log: {0}")]
    Audit(std::io::Error),
    #[error("failed to create the client for kubelets: {0}")]
    NodeClient(String),
    #[error("{0}")]
    ServiceCidr(String),
}

/// A running server.
#[derive(Clone)]
pub struct Handle {
    app: Arc<App>,
    tls: Arc<ServerTls>,
    connections: Arc<Connections>,
    client_ca: Arc<ClientCa>,
    front_proxy: watch::Sender<Option<FrontProxy>>,
    front_proxy_ca: Arc<ClientCa>,
    kubelets: Kubelets,
    addresses: Arc<[SocketAddr]>,
    tasks: TaskTracker,
    delay: Duration,
    /// Set by the first call of [`Self::drain`].
    drain_deadline: Arc<OnceLock<Instant>>,
}

impl std::fmt::Debug for Handle {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Handle").field("addresses", &self.addresses).finish_non_exhaustive()
    }
}

/// Starts the server and returns when it accepts connections. Its tasks run under `supervisor`; cancelling the supervisor's
/// token drains the server.
///
/// # Errors
/// See [`StartError`]; no task is left running.
pub fn start(config: Config, supervisor: &Supervisor) -> LocalBoxFuture<'_, Result<Handle, StartError>> {
    // Boxed, because each crate that awaits an `async fn` compiles it again with all that it calls.
    start_server(config, supervisor).boxed_local()
}

async fn start_server(config: Config, supervisor: &Supervisor) -> Result<Handle, StartError> {
    let client_ca = tls::certificates(&config.client_ca_pem, "the client CA")?;
    let tls = Arc::new(ServerTls::new(TlsConfig::new(&config.tls, &client_ca)?));
    let front_proxy_ca = config.front_proxy.as_ref().map(front_proxy_ca).transpose()?;
    let front_proxy_ca = Arc::new(ClientCa::new(front_proxy_ca.unwrap_or_default()));
    let key = SigningKey::from_pem(&config.service_account_signing_key_pem)?;
    let kubelets = Kubelets::new(&config.kubelet_client).map_err(StartError::NodeClient)?;
    let kubelets = kubelets.insecure(config.access.kubelet_insecure_tls);
    let storage = &config.storage;
    let nodes = NodeAuthorizer::new(storage, bootstrap::node_rules());
    let authorizer = Arc::new(Authorizer::default().with_nodes(nodes));
    let settings = Settings { service_cidr: config.service_cidr, node_ports: config.node_port_range.clone() };
    let registry = Arc::new(
        Registry::new(resources::TABLE, storage, Arc::clone(&authorizer), &settings)
            .with_plugins(Arc::clone(&config.access.plugins))
            .with_reserved_ports(&config.reserved_ports)
            .serving(&config.runtime_config),
    );
    let tokens = Tokens::new(
        config.service_account_issuer.clone(),
        config.service_account_audiences.clone(),
        key,
        Arc::new(LiveObjects::new(registry.kinds())?),
    );
    let tokens = Arc::new(tokens.with_lifetimes(&config.access));

    let external = External::load(config.access.external.clone(), Arc::clone(&tokens), Arc::clone(&authorizer))
        .map_err(StartError::ExternalAuth)?;

    let audit = match &config.audit {
        Some(AuditConfig { policy, log }) => {
            let log = audit::Log::open(log, supervisor).map_err(StartError::Audit)?;
            Some(Arc::new(Audit::new(Arc::clone(policy), log)))
        }
        None => None,
    };

    let mut listeners = Vec::new();
    for address in &config.listen {
        let failed = |source| StartError::Listen { address: *address, source };
        let bound = if listeners.is_empty() {
            TcpListener::bind(address).await
        } else {
            crate::http::accept::listen_in_advance(*address)
        };
        listeners.push(bound.map_err(failed)?);
    }
    let addresses: Arc<[SocketAddr]> = listeners.iter().filter_map(|listener| listener.local_addr().ok()).collect();

    let advertise = config.advertise.or_else(|| addresses.iter().find(|address| is_reachable(address)).copied());
    if let Some(conflict) = bootstrap::service_cidr_conflict(&registry).await {
        return Err(StartError::ServiceCidr(conflict));
    }
    let hooks = Hooks::default();
    // After a rejection, the keeper takes over these tasks.
    if bootstrap::run(&registry, advertise).await.is_ok() {
        hooks.finish(Hook::Roles);
        hooks.finish(Hook::PriorityClasses);
    }
    let policy =
        until_store_responds(async || load_policy(storage, &authorizer).await).await.map_err(StartError::Policy)?;
    until_store_responds(async || registry.load_definitions().await).await.map_err(StartError::Definitions)?;
    until_store_responds(async || Dynamic::load(&registry).await).await.map_err(StartError::Admission)?;
    let blocked = Arc::new(Blocked::default());
    until_store_responds(async || blocked.load(&registry).await).await.map_err(StartError::FlowControl)?;
    let fairness = config.priority_and_fairness.then(|| Arc::new(Fairness::new(Arc::clone(&registry))));
    if let Some(fairness) = &fairness {
        until_store_responds(async || fairness.load().await).await.map_err(StartError::FlowControl)?;
    }

    let (front_proxy, identity) = watch::channel(config.front_proxy.clone());
    let load_aggregator = async || aggregation::Aggregator::load(Arc::clone(&registry), identity.clone()).await;
    let aggregator = until_store_responds(load_aggregator).await.map_err(StartError::Aggregation)?;

    let shutdown = checks::Shutdown::default();
    let streams = CancellationToken::new();
    let health = Health::new(checks::all(storage, &hooks, &shutdown));
    let app = Arc::new(App {
        filter_cpu: Arc::new(CpuUse::new(dispatch::FILTERS_FREE_PER_POLL)),
        authenticator: Authenticator { certificates: Verifier::new(&client_ca)?, tokens: Arc::clone(&tokens) },
        audit,
        authorizer,
        capacity: fairness.clone().map_or_else(|| Capacity::InFlight(InFlight::default()), Capacity::Fair),
        blocked: Arc::clone(&blocked),
        advertise,
        openapi_turn: Arc::default(),
        openapi_user_turns: Turns::default(),
        compressor: Arc::default(),
        handlers: Handlers::new(
            Arc::clone(&registry),
            Arc::clone(&tokens),
            Some(kubelets.clone().through(&registry.tunnels)),
            streams.clone(),
        ),
        registry,
        tokens,
        jwks_uri: crate::auth::jwks::uri(&config, advertise.or_else(|| addresses.first().copied())),
        health,
        shutdown,
        streams,
        stop: CancellationToken::new(),
        writes: TaskTracker::new(),
    });

    let client_ca = Arc::new(ClientCa::new(client_ca));
    let (tasks, delay) = (TaskTracker::new(), config.shutdown_delay);
    let connections = Arc::new(Connections::default());
    let handle = Handle {
        app,
        tls,
        connections,
        client_ca,
        front_proxy,
        front_proxy_ca,
        kubelets,
        addresses,
        tasks,
        delay,
        drain_deadline: Arc::default(),
    };
    let stop = handle.app.stop.clone();
    supervisor.spawn(POLICY, async move { policy.run(stop).await });
    supervisor.spawn(BLOCKED, blocked.run(Arc::clone(&handle.app.registry), handle.app.stop.clone()));
    supervisor
        .spawn(DEFINITIONS, crate::custom::controller::run(Arc::clone(&handle.app.registry), handle.app.stop.clone()));
    supervisor.spawn(EXTERNAL_AUTH, external.run(handle.app.stop.clone()));
    supervisor.spawn(ADMISSION, Dynamic::run(Arc::clone(&handle.app.registry), handle.app.stop.clone()));
    let flow_control_changed = Arc::new(Notify::new());
    if let Some(fairness) = fairness {
        supervisor.spawn(FAIRNESS, fairness.run(Arc::clone(&flow_control_changed), handle.app.stop.clone()));
    }
    supervisor.spawn(AGGREGATOR, aggregator.run(handle.app.stop.clone()));
    let (app, storage) = (Arc::clone(&handle.app), storage.clone());
    supervisor.spawn(LEADER_LOSS, async move { app.handlers.end_watches_without_leader(&storage).await });
    let keeper = Keeper {
        registry: Arc::clone(&handle.app.registry),
        advertise,
        client_ca: Arc::clone(&handle.client_ca),
        front_proxy_ca: Arc::clone(&handle.front_proxy_ca),
        identity: Identity::new(&config.hostname, advertise),
        hooks,
        flow_control_changed,
    };
    supervisor.spawn(SYSTEM_OBJECTS, keeper.run(supervisor.token().clone()));
    for listener in listeners {
        let acceptor = Acceptor {
            listener,
            tls: Arc::clone(&handle.tls),
            service: Arc::clone(&handle.app),
            stop: handle.app.stop.clone(),
            connections: Arc::clone(&handle.connections),
            tasks: handle.tasks.clone(),
        };
        supervisor.spawn(ACCEPT, acceptor.run());
    }
    let (drained, token) = (handle.clone(), supervisor.token().clone());
    supervisor.spawn(DRAIN, async move {
        token.cancelled().await;
        drained.drain().await;
        if let Some(audit) = &drained.app.audit {
            audit.close().await;
        }
        Ok::<(), std::convert::Infallible>(())
    });
    Ok(handle)
}

async fn load_policy(storage: &Storage, authorizer: &Arc<Authorizer>) -> Result<feed::Feed, Status> {
    let mut policy = feed::Feed::new(storage, Arc::clone(authorizer));
    let roles = GroupResource { group: "rbac.authorization.k8s.io", resource: "roles" };
    policy.load().await.map_err(|feed::FeedError::Storage(error)| error.status(roles, ""))?;
    Ok(policy)
}

impl Handle {
    /// A tower service for clients in this process. Requests pass all filters except authentication.
    pub fn local_service(&self, user: crate::auth::UserInfo) -> LocalService {
        LocalService::new(Arc::clone(&self.app), user)
    }

    #[cfg(test)]
    pub(crate) fn app(&self) -> &Arc<App> {
        &self.app
    }

    /// The addresses that the server listens on. A configured port 0 is replaced by the real port.
    pub fn local_addrs(&self) -> &[SocketAddr] {
        &self.addresses
    }

    /// The first of [`Self::local_addrs`].
    pub fn local_addr(&self) -> Option<SocketAddr> {
        self.addresses.first().copied()
    }

    /// Replaces the certificates of the [`Config`]. The clients of open connections are verified again. If one is no longer
    /// trusted, its connection is closed, because watches, exec sessions and tunnels are authenticated only when they begin.
    ///
    /// # Errors
    /// One of them cannot be used. All old ones stay in use.
    pub fn replace_certificates(
        &self,
        serving: &TlsMaterial,
        client_ca_pem: &[u8],
        kubelet_client: &KubeletClient,
    ) -> Result<(), StartError> {
        let client_ca = tls::certificates(client_ca_pem, "the client CA")?;
        let tls = TlsConfig::new(serving, &client_ca)?;
        let verifier = Verifier::new(&client_ca)?;
        let kubelets = Kubelets::new(kubelet_client).map_err(StartError::NodeClient)?;
        self.tls.replace(tls);
        self.app.authenticator.certificates.replace(verifier);
        self.kubelets.replace(&kubelets);
        self.client_ca.replace(client_ca);
        self.connections.close_peers(|peer| self.app.authenticator.certificates.has_lost_trust(peer));
        Ok(())
    }

    /// Removes the client CAs that this server does not trust from the ConfigMap of extension API servers.
    ///
    /// # Errors
    /// The ConfigMap cannot be updated.
    pub fn withdraw_other_client_cas(&self) -> BoxFuture<'_, Result<(), Status>> {
        self.client_ca.publish_only_trusted(&self.app.registry).boxed()
    }

    /// Replaces [`Config::front_proxy`].
    ///
    /// # Errors
    /// Its CA cannot be read.
    pub fn replace_front_proxy(&self, identity: FrontProxy) -> Result<(), StartError> {
        self.front_proxy_ca.replace(front_proxy_ca(&identity)?);
        self.front_proxy.send_replace(Some(identity));
        Ok(())
    }

    /// Encrypts all objects in the store with the current keys. Returns the result of each resource that the configuration of
    /// the encryption names, and of each other resource with unreadable objects.
    ///
    /// # Errors
    /// The store does not respond; the rest of the objects keep their old keys.
    pub async fn reencrypt(&self) -> Result<Vec<(String, Reencrypted)>, StorageError> {
        let mut done = Vec::new();
        let mut stores: Vec<_> =
            self.app.registry.kinds().iter().filter_map(|kind| kind.store().ok().cloned()).collect();
        stores.push(self.app.registry.node_ports().store().clone());
        stores.extend(self.app.registry.definitions().stores().await);
        for store in stores {
            let result = store.reencrypt().await?;
            if store.is_encrypted() || result.unreadable > 0 {
                done.push((store.resource().qualified_name(), result));
            }
        }
        Ok(done)
    }

    /// True if all checks of `/readyz` pass.
    pub async fn is_ready(&self) -> bool {
        self.app.health.passes(Root::Readyz).await
    }

    /// Waits until [`Self::is_ready`] returns true.
    pub async fn ready(&self) {
        while !self.is_ready().await {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    /// Stops the server: `/readyz` fails, the configured delay passes, sockets close, watches end, and running requests
    /// complete. [`DRAIN_SECONDS_MAX`] after the first call, the remaining connections are closed.
    pub async fn drain(&self) {
        if self.app.shutdown.begin() {
            tracing::info!(delay_seconds = self.delay.as_secs(), "shutting down: readiness now fails");
        }
        tokio::time::sleep(self.delay).await;
        self.app.stop.cancel();
        self.app.streams.cancel();
        self.tasks.close();
        self.app.writes.close();
        let finished = async {
            self.tasks.wait().await;
            self.app.writes.wait().await;
        };
        let deadline = *self.drain_deadline.get_or_init(|| Instant::now() + Duration::from_secs(DRAIN_SECONDS_MAX));
        if tokio::time::timeout_at(deadline, finished).await.is_err() {
            tracing::warn!(connections = self.tasks.len(), "timed out waiting for running requests");
            // Their requests write their last audit events when they end.
            self.connections.close_peers(|_| true);
        }
    }
}

fn front_proxy_ca(identity: &FrontProxy) -> Result<Vec<rustls::pki_types::CertificateDer<'static>>, TlsError> {
    tls::certificates(&identity.ca_pem, "the front-proxy CA")
}

/// True if other machines may reach the address, so that it can be advertised in endpoints.
fn is_reachable(address: &SocketAddr) -> bool {
    !address.ip().is_loopback() && !address.ip().is_unspecified()
}
