//! The loop of the proxy: collects changed Services and applies their routes. Changes that arrive meanwhile form the next batch.

use crate::command::Error;
use crate::kernel::Kernel;
use crate::plan::{Plan, plan};
use crate::route::{Frontend, Origin, Route};
use crate::sockets::{LISTENERS_PER_NAMESPACE_MAX, Sockets};
use crate::table::Table;
use crate::{Mode, Options, affinity, conntrack, cost, host, metrics};
use api_client::parse_cidr;
use api_client::{Budget, Informer, Key, slices};
use daemon::Supervisor;
use ipnet::IpNet;
use k8s_openapi::api::core::v1::{Node, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::api::networking::v1::ServiceCIDR;
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout};

/// Pause after a change of the rules, which limits the rate at which programs are started.
pub(crate) const PAUSE: Duration = Duration::from_millis(50);
pub(crate) const RETRY_DELAY: Duration = Duration::from_secs(2);
/// Time between checks that the rules still exist.
pub(crate) const CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// The proxy yields after each plan with a higher cost. With tokio's budget alone, it would compute 128 plans in a row.
const SMALL_PLAN_COST_MAX: usize = 1000;
const ZONE: &str = "topology.kubernetes.io/zone";

/// The objects that the proxy reads.
#[derive(Clone)]
pub struct Informers {
    pub services: Arc<Informer<Service>>,
    pub slices: Arc<Informer<EndpointSlice>>,
    pub service_cidrs: Arc<Informer<ServiceCIDR>>,
    /// Needs to contain only this node.
    pub nodes: Arc<Informer<Node>>,
}

/// Starts the proxy. It needs [`crate::host::prepare`], and keeps the rules of an earlier run until it knows all Services.
pub fn start(informers: Informers, options: Options, supervisor: &Supervisor) {
    let tasks = supervisor.clone();
    node_sockets::spawn(supervisor, "service proxy", async move {
        informers.services.synced().await;
        informers.slices.synced().await;
        informers.nodes.synced().await;
        Proxy::new(informers, options, &tasks).await.run().await;
    });
}

pub(crate) struct Proxy {
    informers: Informers,
    options: Options,
    zone: Option<String>,
    /// The networks of Services.
    networks: BTreeSet<IpNet>,
    /// See [`host::local_ports`].
    local_ports: RangeInclusive<u16>,
    pending: Arc<Pending>,
    pub(crate) table: Table,
    cost: Budget<{ cost::NAMESPACE_MAX }>,
    affinity: Budget<{ affinity::SETS_PER_NAMESPACE_MAX }>,
    /// The namespaces that are [`affinity::beyond_node_limit`].
    without_affinity: BTreeSet<String>,
    listeners: Budget<LISTENERS_PER_NAMESPACE_MAX>,
    sockets: Sockets,
    pub(crate) kernel: Kernel,
    has_configured_conntrack: bool,
}

#[derive(Default)]
struct Pending {
    services: Mutex<BTreeSet<Key>>,
    changed: Notify,
}

impl Pending {
    fn add(&self, services: impl IntoIterator<Item = Key>) {
        self.services.lock().extend(services);
        self.changed.notify_one();
    }

    /// Requests units for a Service, and returns true if it gets them. Adds the waiting Services that now get theirs.
    fn reserve<const MAX: usize>(&self, budget: &mut Budget<MAX>, service: &Key, units: usize) -> bool {
        let (is_granted, admitted) = budget.request(service, units);
        if !admitted.is_empty() {
            self.add(admitted);
        }
        is_granted
    }
}

impl Proxy {
    pub(crate) async fn new(informers: Informers, options: Options, supervisor: &Supervisor) -> Self {
        if !options.has_foreign_cni {
            host::enable_sysctls();
        }
        let pending = Arc::<Pending>::default();
        let [for_services, for_slices, for_networks, for_node] = [(); 4].map(|()| Arc::clone(&pending));
        informers.services.on_change(move |delta| for_services.add([Key::of(&**delta.object())]));
        informers.slices.on_change(move |delta| for_slices.add(slices::affected_services(delta)));
        informers.service_cidrs.on_change(move |_| for_networks.add([]));
        informers.nodes.on_change(move |_| for_node.add([]));
        let (sockets, kernel) = (Sockets::new(&options, supervisor), Kernel::open(&options).await);
        tracing::info!(mode = ?kernel.mode, "the service proxy has started");
        Self {
            informers,
            options,
            zone: None,
            networks: BTreeSet::new(),
            local_ports: host::local_ports(),
            pending,
            table: Table::default(),
            cost: Budget::default(),
            affinity: Budget::default(),
            without_affinity: BTreeSet::new(),
            listeners: Budget::default(),
            sockets,
            kernel,
            has_configured_conntrack: false,
        }
    }

    async fn run(mut self) {
        let mut checked = Instant::now();
        loop {
            if checked.elapsed() >= CHECK_INTERVAL {
                checked = Instant::now();
                self.check().await;
            }
            if let Err(error) = self.sync().await {
                metrics::FAILURES.inc();
                tracing::error!(%error, "failed to apply the routes of Services; retrying");
                sleep(RETRY_DELAY).await;
                continue;
            }
            sleep(PAUSE).await;
            let _ = timeout(CHECK_INTERVAL, self.pending.changed.notified()).await;
        }
    }

    /// Detects sysctls, routes and rules that other programs have changed. The next `sync` completes the repair.
    pub(crate) async fn check(&mut self) {
        if !self.options.has_foreign_cni {
            host::enable_sysctls();
        }
        self.has_configured_conntrack = self.has_configured_conntrack || conntrack::sysctls::configure();
        self.check_routes().await;
        self.follow_local_ports();
        // `remove_drained` does nothing after `has_lost_rules` has returned true, so it runs first.
        // While the kernel rejects an endpoint, `has_lost_rules` returns true at every check.
        if let Err(error) = self.kernel.remove_drained().await {
            tracing::warn!(%error, "failed to remove endpoints without connections; replacing all rules");
        }
        if self.kernel.has_lost_rules().await {
            tracing::warn!("another program has changed the rules of the service proxy; restoring them");
        }
    }

    /// Prepares the repair of missing routes to Services, and removes the routes of deleted ServiceCIDRs.
    async fn check_routes(&mut self) {
        let routed = host::routed_networks().await.ok();
        if routed.as_ref().is_none_or(|routed| !routed.is_superset(&self.networks)) {
            tracing::warn!(link = host::LINK, "the routes to the networks of Services are missing; restoring them");
            match host::prepare().await {
                Ok(()) => self.kernel.forget_routes(),
                Err(error) => tracing::warn!(%error, "failed to restore the link of the node; retrying"),
            }
        }
        if self.informers.service_cidrs.is_synced() {
            // An earlier run, possibly in another mode, has left the routes of ServiceCIDRs that were deleted since then.
            let stale = &routed.unwrap_or_default() - &self.service_networks();
            for network in stale {
                host::remove_route(network, false).await;
                host::remove_route(network, true).await;
            }
        }
    }

    pub(crate) async fn sync(&mut self) -> Result<(), Error> {
        self.follow_node();
        self.follow_networks();
        let services = std::mem::take(&mut *self.pending.services.lock());
        let _timer = (!services.is_empty()).then(|| metrics::SYNC_SECONDS.start_timer());
        self.replan_batch(services).await;
        let changes = self.table.take_changes();
        for change in &changes {
            if let Some(change) = change.only(|route| has_socket(self.kernel.mode, change.frontend, route)) {
                self.sockets.apply(change);
            }
        }
        self.kernel.apply(changes, &self.table).await?;
        self.kernel.route(self.networks.clone()).await
    }

    /// Takes over the zone and the pod ranges of the Node object.
    fn follow_node(&mut self) {
        let Some(node) = self.informers.nodes.index().get(&Key::new("", &self.options.node_name)) else { return };
        let zone = node.metadata.labels.as_ref().and_then(|labels| labels.get(ZONE)).cloned();
        let ranges = node.spec.iter().flat_map(|spec| &spec.pod_cidrs).flatten();
        let ranges: Vec<IpNet> = ranges.filter_map(|range| parse_cidr(range)).collect();
        let has_new_ranges = !self.options.has_foreign_cni && !ranges.is_empty() && ranges != self.options.pod_cidrs;
        if has_new_ranges {
            // They are part of all rules and sockets.
            self.options.pod_cidrs = ranges;
            self.table = Table::default();
            self.sockets.reset(&self.options);
            self.kernel.reset(&self.options);
        }
        if has_new_ranges || zone != self.zone {
            self.zone = zone;
            self.queue_all();
        }
    }

    fn follow_networks(&mut self) {
        let networks = self.service_networks();
        if networks != self.networks {
            self.networks = networks;
            self.queue_all();
        }
    }

    fn follow_local_ports(&mut self) {
        let ports = host::local_ports();
        if ports != self.local_ports {
            self.local_ports = ports;
            self.queue_all();
        }
    }

    fn queue_all(&self) {
        self.pending.add(self.informers.services.index().list().iter().map(|service| Key::of(&**service)));
    }

    /// Updates the routes of these Services, and of those that lose or regain their session affinity as a result.
    pub(crate) async fn replan_batch(&mut self, services: BTreeSet<Key>) {
        self.replan_each(services).await;
        if self.kernel.mode == Mode::Iptables {
            let excluded = affinity::beyond_node_limit(self.affinity.totals());
            let changed = &excluded ^ &self.without_affinity;
            self.without_affinity = excluded;
            let affected = changed.iter().flat_map(|namespace| self.affinity.holders(namespace)).cloned().collect();
            self.replan_each(affected).await;
        }
    }

    async fn replan_each(&mut self, services: BTreeSet<Key>) {
        for key in services {
            if self.replan(&key) > SMALL_PLAN_COST_MAX {
                tokio::task::yield_now().await;
            }
            tokio::task::consume_budget().await;
        }
    }

    /// Updates the routes of a Service in the table. Returns the cost of its plan, including the routes that are not served.
    pub(crate) fn replan(&mut self, key: &Key) -> usize {
        let slices = slices::of_service(self.informers.slices.index(), key);
        let service = self.informers.services.index().get(key);
        let mut plan =
            service.map(|service| plan(&service, &slices, &self.options, self.zone.as_deref())).unwrap_or_default();
        if plan.is_cut() {
            tracing::warn!(service = %key, "too many addresses, ports and endpoints: some ports are not served");
        }
        if self.kernel.mode == Mode::Ipvs {
            plan.bypass_ipvs(&self.local_ports);
            plan.remove_flow_only();
        }
        let exempt: Vec<_> = plan.routes.extract_if(.., |_, route| route.leads_to_api()).collect();
        self.limit(key, &mut plan);
        plan.routes.extend(exempt);
        if self.kernel.mode == Mode::Userspace {
            // The proxy would connect to itself again and again, until this machine has no slots left as a client.
            plan.remove_backends_in(&self.networks);
        }
        self.table.set(key, plan.routes);
        plan.cost
    }

    /// Removes the parts of a plan that exceed the limits of its namespace.
    fn limit(&mut self, key: &Key, plan: &mut Plan) {
        let mode = self.kernel.mode;
        let is_basic = |route: &Route| !matches!(route.origin, Origin::LoadBalancer | Origin::ExternalIp);
        let full = cost::of(plan.routes.values(), mode);
        let basic = cost::of(plan.routes.values().filter(|route| is_basic(route)), mode);
        let (granted, admitted) = self.cost.request_or_part(key, full, basic);
        if !admitted.is_empty() {
            self.pending.add(admitted);
        }
        if granted < basic {
            tracing::warn!(service = %key, "too many addresses, ports and endpoints in the namespace: this Service is not served");
            plan.routes.clear();
        } else if granted < full {
            tracing::warn!(service = %key, "too many addresses, ports and endpoints in the namespace: this Service has only cluster IPs and node ports");
            plan.routes.retain(|_, route| is_basic(route));
        }
        let sets: usize = plan.routes.values().map(|route| affinity::sets(route, mode)).sum();
        if !self.pending.reserve(&mut self.affinity, key, sets) {
            tracing::warn!(service = %key, "too many endpoints with session affinity in the namespace: this Service has none");
            plan.routes.values_mut().for_each(|route| route.affinity_seconds = None);
        } else if sets > 0 && self.without_affinity.contains(&key.namespace) {
            tracing::warn!(service = %key, "too many endpoints with session affinity in all namespaces: this namespace has none");
            plan.routes.values_mut().for_each(|route| route.affinity_seconds = None);
        }
        let sockets = plan.routes.iter().filter(|(frontend, route)| has_socket(mode, **frontend, route)).count();
        if !self.pending.reserve(&mut self.listeners, key, sockets) {
            tracing::warn!(service = %key, "too many sockets in the namespace: the ports of this Service that need one are not served");
            plan.routes.retain(|frontend, route| !has_socket(mode, *frontend, route));
        }
    }

    fn service_networks(&self) -> BTreeSet<IpNet> {
        let objects = self.informers.service_cidrs.index().list();
        let networks = objects.iter().filter_map(|object| object.spec.as_ref()?.cidrs.as_ref()).flatten();
        networks.filter_map(|network| parse_cidr(network)).map(|network| network.trunc()).collect()
    }
}

fn has_socket(mode: Mode, frontend: Frontend, route: &Route) -> bool {
    mode == Mode::Userspace || route.needs_socket(frontend)
}
