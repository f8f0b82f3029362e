//! The network components that run on servers only, because they write to the API or read Secrets.

use super::clients;
use super::control::CONTROLLER_MANAGER;
use super::elections::Elections;
use super::stages::Stages;
use crate::config::{Component, Config};
use crate::network::NodeNetwork;
use api::server::Handle;
use api_client::leader::Fence;
use api_client::{Informer, InformerFactory, Recorder};
use k8s_openapi::api::networking::v1::Ingress;
use kube::Api;
use kube::api::WatchParams;
use network_controllers::{Context, NAME, addresses, policies};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use tokio::sync::Notify;

const INGRESS_PORTS: [u16; 2] = [80, 443];

/// Competes for the lease of the network controllers, unless all are disabled.
///
/// The leader resolves NetworkPolicies even if its own node does not enforce them, because the new pods of other nodes wait for that.
pub(super) fn start_controllers(config: &Config, api: &Handle, informers: InformerFactory, elections: &Elections) {
    let components = [Component::LoadBalancer, Component::Ingress, Component::NetworkPolicy];
    let [has_load_balancer, has_ingress, has_policies] = components.map(|one| !config.disabled.contains(&one));
    if !(has_load_balancer || has_ingress || has_policies) {
        return;
    }
    let options = addresses::Options {
        has_load_balancer,
        reserved_ports: crate::network::reserved_ports(config),
        is_served: if has_ingress { node_ingress::is_served } else { |_, _| false },
        ingress_ports: INGRESS_PORTS,
        virtual_address: config.virtual_address.map(IpAddr::V4),
    };
    let api = api.clone();
    // The flow schema of leader elections matches the controller manager. As `NAME`, renewals would wait behind all users.
    // The API server exempts this pair of user and Lease from webhooks and policies.
    elections.compete(CONTROLLER_MANAGER, NAME, move |term, fence| {
        let client = clients::component(&api, NAME, &fence);
        let recorder = Recorder::start(client.clone(), NAME, &term);
        let context = Context { client, informers: informers.clone(), recorder, term };
        addresses::start(&context, options.clone());
        policies::start(&context);
        std::future::ready(())
    });
}

/// Starts the proxy for Ingresses as soon as one exists. It needs a real node on this machine to reach pods.
pub(super) fn start_ingress(config: &Config, api: &Handle, network: &NodeNetwork, stages: &Stages) {
    if config.disabled.contains(&Component::Ingress) {
        return;
    }
    let (client, supervisor) = (clients::component(api, "raftsman-ingress", &Fence::open()), stages.clients.child());
    let [http, https] = INGRESS_PORTS.map(|port| SocketAddr::new(config.bind_address, port));
    let virtual_address = config.virtual_address.filter(|_| !config.bind_address.is_unspecified()).map(IpAddr::V4);
    let (sandboxes, proxy) = (network.sandboxes.subscribe(), stages.ingress.child());
    node_sockets::spawn(&stages.clients, "Ingress start", async move {
        let factory = InformerFactory::new(client.clone());
        let ingresses = factory.informer::<Ingress>(&supervisor);
        // A cluster without Ingresses does not need another watch of all pods.
        let exists = Arc::new(Notify::new());
        let for_handler = Arc::clone(&exists);
        ingresses.on_change(move |_| for_handler.notify_one());
        exists.notified().await;
        let only_tls = WatchParams::default().fields("type=kubernetes.io/tls");
        let informers = node_ingress::Informers {
            ingresses,
            classes: factory.informer(&supervisor),
            services: factory.informer(&supervisor),
            slices: factory.informer(&supervisor),
            pods: factory.informer(&supervisor),
            secrets: Informer::start(Api::all(client), only_tls, &supervisor),
            sandboxes,
        };
        node_ingress::start(informers, node_ingress::Options { http, https, virtual_address }, &proxy);
    });
}
