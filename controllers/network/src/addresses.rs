//! Publishes the addresses of nodes in the status of Ingresses and of Services of the type LoadBalancer.
//!
//! The service proxy of each node forwards the published ports, so a load balancer needs no further machine or address. Since
//! the Services compete for ports, all objects are planned together. Their statuses are written separately.

mod host_ports;
mod plan;
#[cfg(test)]
mod tests;
mod writer;

use crate::Context;
use api_client::events::Level;
use api_client::worker::{self, Next};
use api_client::{Informer, Key, Queue, slices};
use host_ports::{HostPortPods, Occupied};
use k8s_openapi::api::core::v1::{LoadBalancerIngress, Node, Pod, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::api::networking::v1::{Ingress, IngressClass, IngressLoadBalancerIngress};
use parking_lot::Mutex;
use plan::{Granted, Nodes};
use std::collections::HashMap;
use std::convert::Infallible;
use std::future::ready;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;
use writer::{Mode, Writer};

/// Time in which changes are collected.
const BATCH_DELAY: Duration = Duration::from_millis(100);
/// Reason of the warning events.
const FAILED: &str = "SyncLoadBalancerFailed";

#[derive(Clone)]
pub struct Options {
    pub has_load_balancer: bool,
    /// TCP and UDP ports of the nodes that no load balancer gets.
    pub reserved_ports: Vec<u16>,
    /// Selects the Ingresses that the servers serve.
    pub is_served: fn(&Ingress, &Informer<IngressClass>) -> bool,
    /// Reserved as long as there are such Ingresses.
    pub ingress_ports: [u16; 2],
    /// The address that moves between the servers.
    pub virtual_address: Option<IpAddr>,
}

struct Controller {
    context: Context,
    options: Options,
    nodes: Arc<Informer<Node>>,
    /// `None` if load balancers are disabled.
    pods: Option<Arc<Informer<Pod>>>,
    host_port_pods: HostPortPods,
    granted: Mutex<Granted>,
    services: Arc<Informer<Service>>,
    slices: Arc<Informer<EndpointSlice>>,
    ingresses: Arc<Informer<Ingress>>,
    classes: Arc<Informer<IngressClass>>,
    ingress_writer: Arc<Writer<Ingress, IngressLoadBalancerIngress>>,
    service_writer: Arc<Writer<Service, LoadBalancerIngress>>,
    /// Removes outdated addresses and ports from the status, so that the proxies stop forwarding them.
    /// It is separate because the owner of a Service can make the writes of `service_writer` fail or wait.
    withdrawal_writer: Arc<Writer<Service, LoadBalancerIngress>>,
}

pub fn start(context: &Context, options: Options) {
    let Context { informers, term, .. } = context;
    let controller = Controller {
        context: context.clone(),
        pods: options.has_load_balancer.then(|| informers.informer(term)),
        host_port_pods: HostPortPods::default(),
        granted: Mutex::default(),
        options,
        nodes: informers.informer(term),
        services: informers.informer(term),
        slices: informers.informer(term),
        ingresses: informers.informer(term),
        classes: informers.informer(term),
        ingress_writer: Writer::start(context, "ingress-status", Mode::Publish),
        service_writer: Writer::start(context, "load-balancer-status", Mode::Publish),
        withdrawal_writer: Writer::start(context, "load-balancer-withdrawal", Mode::Withdraw(plan::published)),
    };
    let queue = Queue::new("load-balancer");
    controller.follow(queue.clone());
    worker::start(&queue, 1, term, move |_| ready(Ok::<_, Infallible>(controller.reconcile())));
}

impl Controller {
    fn follow(&self, queue: Queue<Key>) {
        let trigger = move |is_relevant: bool| {
            if is_relevant {
                queue.add_after(Key::default(), BATCH_DELAY);
            }
        };
        let [for_nodes, for_pods, for_services, for_slices, for_ingresses] = [(); 5].map(|()| trigger.clone());
        self.nodes.on_change(move |delta| {
            let [old, new] = delta.states().map(|node| node.and_then(plan::usable));
            for_nodes(old != new);
        });
        if let Some(pods) = &self.pods {
            self.host_port_pods.follow(pods, move || for_pods(true));
        }
        self.services.on_change(move |delta| {
            let has_node_port = |service| plan::node_ports(service).next().is_some();
            for_services(delta.states().into_iter().flatten().any(|one| plan::is_balanced(one) || has_node_port(one)));
        });
        let services = Arc::clone(&self.services);
        self.slices.on_change(move |delta| {
            let is_local = |key: &Key| services.index().get(key).is_some_and(|service| plan::is_local(&service));
            for_slices(slices::affected_services(delta).any(|key| key == api_service() || is_local(&key)));
        });
        self.ingresses.on_change(move |_| for_ingresses(true));
        self.classes.on_change(move |_| trigger(true));
    }

    fn reconcile(&self) -> Next {
        let Self { nodes, pods, services, slices, ingresses, classes, options, .. } = self;
        if !(nodes.is_synced()
            && pods.as_ref().is_none_or(|pods| pods.is_synced())
            && services.is_synced()
            && slices.is_synced()
            && ingresses.is_synced()
            && classes.is_synced())
        {
            return Next::After(BATCH_DELAY);
        }
        let nodes = Nodes::new(&nodes.index().list());
        let servers = nodes.of_servers(&slices::of_service(slices.index(), &api_service()), options.virtual_address);
        let mut ingresses = ingresses.index().list();
        ingresses.retain(|ingress| (options.is_served)(ingress, classes));
        let outdated = ingresses.iter().filter(|ingress| {
            let current = ingress.status.as_ref().and_then(|status| status.load_balancer.as_ref()?.ingress.as_deref());
            current.unwrap_or_default() != servers
        });
        self.ingress_writer.replace(outdated.map(|ingress| (Arc::clone(ingress), servers.clone())).collect());
        let all = services.index().list();
        let node_ports = plan::NodePorts::of(&all);
        let mut services = all.clone();
        services.retain(|service| options.has_load_balancer && plan::is_balanced(service));
        let ingress_ports = if ingresses.is_empty() { &[][..] } else { &options.ingress_ports };
        let assigned = plan::assign_ports(services, &options.reserved_ports, ingress_ports, &mut self.granted.lock());
        let mut occupied = self.occupied(&assigned);
        let (mut writes, mut withdrawals) = (Vec::new(), Vec::new());
        for (service, mut conflict) in assigned {
            let mut points = Vec::new();
            if conflict.is_none() {
                let key = Key::of(&*service);
                let occupied = occupied.remove(&key).unwrap_or_default();
                points = nodes.of_service(&service, &slices::of_service(slices.index(), &key), &occupied);
                if points.is_empty() && !occupied.is_empty() {
                    conflict = Some("A pod of another namespace uses one of the ports as a host port".to_owned());
                }
                conflict = conflict.or(node_ports.remove_from(&service, &mut points));
            }
            if let Some(message) = conflict {
                self.context.recorder.event(&*service, Level::Warning, FAILED, message);
            }
            let published = plan::published(&service);
            if published != points {
                let kept = plan::still_wanted(published, &points);
                if kept != published {
                    withdrawals.push((Arc::clone(&service), kept));
                }
                writes.push((service, points));
            }
        }
        self.service_writer.replace(writes);
        self.withdrawal_writer.replace(withdrawals);
        Next::Wait
    }

    fn occupied(&self, assigned: &[(Arc<Service>, Option<String>)]) -> HashMap<Key, Occupied> {
        let granted: Vec<&Service> =
            assigned.iter().filter(|(_, conflict)| conflict.is_none()).map(|(service, _)| &**service).collect();
        if granted.is_empty() { HashMap::new() } else { host_ports::occupied(&granted, &self.host_port_pods.list()) }
    }
}

fn api_service() -> Key {
    Key::new("default", "kubernetes")
}
