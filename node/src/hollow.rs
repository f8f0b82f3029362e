//! Runs simulated nodes: the ordinary agent with a fake container runtime that starts no processes.

use crate::agent::{self, HeartbeatContext, StartError};
use crate::options::{HollowOptions, Options, ServerOptions};
use crate::tasks;
use daemon::{OnError, Supervisor, TaskKind};
use kube::Client;
use node_cri::fake::{self, FakeRuntime};
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::time::Duration;

const CLOCK: TaskKind = TaskKind { name: "hollow clock", on_error: OnError::Log };
/// Time between two updates of the simulated containers, which therefore end late by up to this time.
const TICK: Duration = Duration::from_secs(1);
/// The heartbeats of all nodes are spread over this time.
const SPREAD: Duration = Duration::from_secs(10);
/// Address of the first simulated node. Each node has its own loopback address, so connections to it never leave the
/// machine.
const FIRST_NODE_IP: Ipv4Addr = Ipv4Addr::new(127, 64, 0, 1);
/// Number of pod addresses per node.
const IPS_PER_NODE: u32 = 254;

/// Starts `count` simulated nodes. `client_for` returns the API client for a node's name, `server_for` the settings of
/// its server. Their heartbeats are tasks of `heartbeats`, which should have its own threads: all nodes would lose their readiness
/// if the renewals of their Leases waited behind the work for thousands of pods.
///
/// # Errors
/// The server of a node cannot start.
pub async fn start_hollow(
    client_for: impl Fn(&str) -> Client,
    server_for: impl Fn(&str, IpAddr) -> Option<ServerOptions>,
    count: usize,
    hollow: &HollowOptions,
    supervisor: &Supervisor,
    heartbeats: &Supervisor,
) -> Result<(), StartError> {
    let mut runtimes = Vec::with_capacity(count);
    for number in 0..count {
        let index = u32::try_from(number).unwrap_or(u32::MAX);
        let name = format!("{}{number}", hollow.name_prefix);
        let runtime = FakeRuntime::new(fake::Options {
            start_latency: hollow.start_latency,
            failures_per_mille: hollow.failures_per_mille,
            first_ip: Ipv4Addr::from(u32::from(Ipv4Addr::new(10, 128, 0, 1)).wrapping_add(index.wrapping_mul(256))),
            ips: IPS_PER_NODE,
            seed: u64::from(index),
        });
        let node_ip = IpAddr::V4(Ipv4Addr::from(u32::from(FIRST_NODE_IP).wrapping_add(index)));
        let options = Options {
            server: server_for(&name, node_ip),
            node_ip,
            second_ip: None,
            node_name: name,
            server_port: 0,
            labels: [("type".to_owned(), "hollow".to_owned())].into(),
            capacity: hollow.capacity.clone(),
            real: None,
        };
        let delay = SPREAD.mul_f64(f64::from(index) / f64::from(u32::try_from(count).unwrap_or(u32::MAX)));
        let client = client_for(&options.node_name);
        let heartbeat = {
            // Each request passes a task of its client, which runs in the runtime in which the client was created.
            let _entered = heartbeats.runtime().map(tokio::runtime::Handle::enter);
            HeartbeatContext { client: client_for(&options.node_name), supervisor: heartbeats.clone() }
        };
        agent::start_with(client, options, Arc::new(runtime.clone()), delay, supervisor, heartbeat).await?;
        runtimes.push(runtime);
    }
    let runtimes = Arc::new(runtimes);
    tasks::spawn(supervisor, CLOCK, move || {
        let runtimes = Arc::clone(&runtimes);
        async move {
            loop {
                tokio::time::sleep(TICK).await;
                runtimes.iter().for_each(FakeRuntime::tick);
            }
        }
    });
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::api::FakeApi;

    #[test]
    fn a_lease_is_renewed_while_the_other_tasks_of_the_node_get_no_thread() {
        let [stalled, free] =
            [(); 2].map(|()| tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap());
        let supervisor = Supervisor::new().on(stalled.handle().clone());
        let heartbeats = supervisor.on(free.handle().clone());
        let (api, options) = (FakeApi::new([]), HollowOptions::default());
        stalled.block_on(start_hollow(|_| api.client(), |_, _| None, 1, &options, &supervisor, &heartbeats)).unwrap();
        let renewal = api.until(|write| write.path.ends_with("/leases/hollow-0").then_some(()));
        free.block_on(async { tokio::time::timeout(Duration::from_secs(60), renewal).await }).unwrap();
    }
}
