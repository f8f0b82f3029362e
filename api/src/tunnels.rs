//! Connections to nodes that accept none. Each agent keeps a spare connection to each server, and opens another one when it is used.
//!
//! After the upgrade, the server sends a line and the agent responds with one:
//!
//! | server | agent | then |
//! |---|---|---|
//! | empty, as a heartbeat | empty | the next line |
//! | `kubelet`, or the address and port of a pod | empty if it has connected, otherwise the error | the bytes of that connection |
//!
//! A machine gets only connections to its own node and pods, and TLS to the kubelet is verified as without a tunnel.

use crate::auth::UserInfo;
use crate::http::usage::Usage;
use crate::http::{Body, upgrade};
use crate::outbound::turns::Turns;
use ::http::header::{CONNECTION, HeaderValue, UPGRADE};
use ::http::request::Parts;
use ::http::{HeaderMap, Response};
use api_machinery::machines;
use api_machinery::status::Status;
use api_storage::OwnerQueues;
use api_streams::Io;
use futures::FutureExt;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::{OwnedSemaphorePermit, mpsc, oneshot};
use tokio::time::{Instant, timeout};
use tokio_util::io::InspectReader;
use tokio_util::sync::CancellationToken;

pub const PATH: &str = "/raftsman/tunnel";
/// The value of the header `Upgrade`.
pub const PROTOCOL: &str = "raftsman-tunnel/1";
/// The target for the server of the node agent, on whichever address it listens.
pub const KUBELET: &str = "kubelet";
/// Both sides consider a spare connection broken after this time without a line.
pub const SILENCE_MAX: Duration = Duration::from_secs(25);
/// Time limit for a connection through a tunnel. It leaves time to try a direct one.
pub const DIAL_TIMEOUT: Duration = Duration::from_secs(7);
/// Time in which an agent replaces a spare connection that was used.
const REPLACEMENT_MAX: Duration = Duration::from_secs(3);
/// Time in which the target must accept the last bytes of a caller that is gone. The limits per user no longer count the connection.
const ABANDONED_MAX: Duration = Duration::from_secs(30);
/// Abandoned connections per owner, across all nodes. Their buffers count as memory of the machines, not of the owner.
const ABANDONED_PER_OWNER_MAX: usize = 32;
/// Time limit of the abandoned connections beyond [`ABANDONED_PER_OWNER_MAX`].
const ABANDONED_MIN: Duration = Duration::from_secs(1);
/// Age at which a spare connection is replaced. Credentials are checked only when it is opened, and can expire.
const SPARE_AGE_MAX: Duration = Duration::from_secs(60 * 60);
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(10);
/// A longer line ends the connection.
const LINE_BYTES_MAX: usize = 256;
/// Queued requests for connections to one node. Further ones wait.
const ORDERS_MAX: usize = 32;
/// Buffer for each direction of a connection.
const BUFFER_BYTES: usize = 32 * 1024;

/// The tunnels of all agents to this server, by node.
#[derive(Debug, Default)]
pub(crate) struct Tunnels {
    agents: Mutex<HashMap<String, Arc<Agent>>>,
    abandoned: Arc<Abandoned>,
}

/// Counts the connections that outlast their callers, by owner.
#[derive(Debug, Default)]
struct Abandoned(OwnerQueues<ABANDONED_PER_OWNER_MAX, ABANDONED_PER_OWNER_MAX>);

#[derive(Debug)]
struct Agent {
    orders: mpsc::Sender<Order>,
    /// Lets each owner queue one order. The limits of forwarded requests and of calls bound the others.
    turns: Turns<1, { usize::MAX }>,
    /// The spare connections take turns.
    waiting: tokio::sync::Mutex<mpsc::Receiver<Order>>,
    /// Each spare connection holds a clone.
    spares: Arc<()>,
    /// The last use of a spare connection.
    used_at: Mutex<Option<Instant>>,
    abandoned: Arc<Abandoned>,
}

/// A request for a connection.
struct Order {
    owner: String,
    target: String,
    /// Receives the connection or the agent's error.
    caller: oneshot::Sender<io::Result<Io>>,
    turn: OwnedSemaphorePermit,
}

impl Tunnels {
    /// Takes over the connection of an authorized request for [`PATH`].
    pub(crate) fn accept(&self, user: &UserInfo, usage: Arc<Usage>, request: &Parts) -> Result<Response<Body>, Status> {
        // OpenID Connect and the token webhook can grant the name, but not the group.
        let node = user.name.strip_prefix(machines::USER_PREFIX).filter(|_| user.in_group(machines::GROUP));
        let node = node.filter(|_| request.headers.get(UPGRADE).is_some_and(|protocol| protocol == PROTOCOL));
        let node = node.ok_or_else(|| Status::bad_request(format!("only for machines, with Upgrade: {PROTOCOL}")))?;
        let agent = self.register(node);
        let headers = [(CONNECTION, "Upgrade"), (UPGRADE, PROTOCOL)];
        let headers = HeaderMap::from_iter(headers.map(|(name, value)| (name, HeaderValue::from_static(value))));
        upgrade::switch(request, headers, move |io| agent.serve(io, usage))
    }

    /// Connects to a target on a node. `None` if the node has no tunnel that works.
    ///
    /// Connections are made one after another, and their owners take turns. An owner is a user ([`UserInfo::owner`]), a webhook, or the
    /// availability monitor of an APIService.
    pub(crate) async fn dial(&self, owner: &str, node: &str, target: String) -> Option<io::Result<Io>> {
        let agent = self.agents.lock().get(node).filter(|agent| agent.is_present()).cloned()?;
        let (caller, connection) = oneshot::channel();
        let dialed = async {
            let turn = agent.turns.take_by_key(owner, Duration::MAX).await.ok()?;
            agent.orders.send(Order { owner: owner.to_owned(), target, caller, turn }).await.ok()?;
            connection.await.ok()
        };
        timeout(DIAL_TIMEOUT, dialed).await.ok()?
    }

    /// Acts as the agent of a node until the next connection is requested, and returns the owner of that request.
    #[cfg(test)]
    pub(crate) async fn next_owner(&self, node: &str) -> String {
        let agent = self.register(node);
        let _present = Arc::clone(&agent.spares);
        agent.waiting.lock().await.recv().await.expect("the agent has the sender").owner
    }

    fn register(&self, node: &str) -> Arc<Agent> {
        let mut agents = self.agents.lock();
        if !agents.contains_key(node) {
            agents.retain(|_, agent| agent.is_present() || Arc::strong_count(agent) > 1);
        }
        Arc::clone(agents.entry(node.to_owned()).or_insert_with(|| {
            let (orders, waiting) = mpsc::channel(ORDERS_MAX);
            Arc::new(Agent {
                orders,
                turns: Turns::default(),
                waiting: waiting.into(),
                spares: Arc::default(),
                used_at: Mutex::default(),
                abandoned: Arc::clone(&self.abandoned),
            })
        }))
    }
}

impl Agent {
    /// Also true between the use of a spare connection and the arrival of the next one.
    fn is_present(&self) -> bool {
        Arc::strong_count(&self.spares) > 1 || self.used_at.lock().is_some_and(|at| at.elapsed() < REPLACEMENT_MAX)
    }

    async fn serve(self: Arc<Self>, tunnel: Io, usage: Arc<Usage>) -> io::Result<()> {
        // Input would otherwise count as an incomplete request of the machine, and the memory limit would close the tunnels of all users.
        let mut tunnel: Io = Box::new(InspectReader::new(tunnel, move |input| usage.consumed(input.len())));
        let (spare, expires_at) = (Arc::clone(&self.spares), Instant::now() + SPARE_AGE_MAX);
        let Order { owner, target, mut caller, turn } = loop {
            tokio::select! {
                biased;
                // The agent sends nothing by itself, so this is the end of the connection.
                _ = tunnel.read_u8() => return Ok(()),
                () = tokio::time::sleep_until(expires_at) => {
                    // Send a dummy target, so that the agent reconnects at once instead of backing off.
                    *self.used_at.lock() = Some(Instant::now());
                    return write_line(&mut tunnel, KUBELET).await;
                }
                Some(order) = async { self.waiting.lock().await.recv().await } => if !order.caller.is_closed() { break order },
                () = tokio::time::sleep(HEARTBEAT_INTERVAL) => {
                    write_line(&mut tunnel, "").await?;
                    read_line(&mut tunnel).await?;
                }
            }
        };
        *self.used_at.lock() = Some(Instant::now());
        drop((spare, turn));
        write_line(&mut tunnel, &target).await?;
        let error = tokio::select! {
            line = read_line(&mut tunnel) => line?,
            // The limits per user no longer count this connection. Closing it makes the agent stop, too.
            () = caller.closed() => return Ok(()),
        };
        if !error.is_empty() {
            // The caller may have given up.
            let _ = caller.send(Err(io::Error::other(error)));
            return Ok(());
        }
        // The tunnel can only be used in this task.
        let (own, callers) = tokio::io::duplex(BUFFER_BYTES);
        let abandoned = CancellationToken::new();
        let guard = abandoned.clone().drop_guard();
        // The closure only keeps the guard until the caller drops its connection.
        drop(caller.send(Ok(Box::new(InspectReader::new(callers, move |_| {
            let _kept = &guard;
        })))));
        tokio::select! {
            ended = api_streams::splice(Box::new(own), tunnel) => ended,
            () = abandoned.cancelled().then(|()| self.abandoned.wait(&owner)) => Err(io::ErrorKind::TimedOut.into()),
        }
    }
}

impl Abandoned {
    /// Waits until an abandoned connection must be closed.
    async fn wait(&self, owner: &str) {
        // Most connections end in this time, and are never counted.
        tokio::time::sleep(ABANDONED_MIN).await;
        if let Some(_counted) = self.0.join(owner) {
            tokio::time::sleep(ABANDONED_MAX - ABANDONED_MIN).await;
        }
    }
}

/// Reads a line, and nothing after it.
///
/// # Errors
/// The connection fails, or the line is too long or takes more than [`SILENCE_MAX`].
pub async fn read_line(tunnel: &mut Io) -> io::Result<String> {
    let (mut line, deadline) = (Vec::new(), Instant::now() + SILENCE_MAX);
    while line.len() < LINE_BYTES_MAX {
        match tokio::time::timeout_at(deadline, tunnel.read_u8()).await?? {
            b'\n' => return Ok(String::from_utf8_lossy(&line).into_owned()),
            byte => line.push(byte),
        }
    }
    Err(io::Error::other("a line of the tunnel is too long"))
}

/// # Errors
/// The connection fails.
pub async fn write_line(tunnel: &mut Io, line: &str) -> io::Result<()> {
    tunnel.write_all(format!("{line}\n").as_bytes()).await?;
    tunnel.flush().await
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Dials a node while the agent of `a` responds with these bytes. Returns the first line of the connection, or the error.
    async fn dial(node: &str, response: &str) -> Option<Result<String, String>> {
        let (tunnels, (server, agent)) = (Tunnels::default(), tokio::io::duplex(1024));
        let (served, mut agent) =
            (tunnels.register("a").serve(Box::new(server), Arc::default()), Box::new(agent) as Io);
        let responded = async {
            if read_line(&mut agent).await.unwrap() == KUBELET {
                agent.write_all(response.as_bytes()).await.unwrap();
            }
        };
        let dialed = async {
            Some(match tunnels.dial("user", node, KUBELET.to_owned()).await? {
                Ok(mut connection) => Ok(read_line(&mut connection).await.unwrap()),
                Err(error) => Err(error.to_string()),
            })
        };
        tokio::join!(served, responded, dialed).2
    }

    #[tokio::test(start_paused = true)]
    async fn a_stopped_agent_does_not_delay_direct_connections() {
        let (tunnels, start) = (Tunnels::default(), Instant::now());
        let (server, agent) = tokio::io::duplex(1024);
        drop(agent);
        tunnels.register("a").serve(Box::new(server), Arc::default()).await.unwrap();
        assert!(tunnels.dial("user", "a", KUBELET.to_owned()).await.is_none());
        assert_eq!(start.elapsed(), Duration::ZERO);
    }

    #[tokio::test(start_paused = true)]
    async fn a_tunnel_leads_only_to_its_node_and_ends_if_the_agent_is_silent_or_floods() {
        assert_eq!(dial("a", "\nhello\n").await, Some(Ok("hello".to_owned())));
        assert_eq!(dial("a", "refused\n").await, Some(Err("refused".to_owned())));
        assert_eq!(dial("b", "\nhello\n").await, None);
        assert_eq!(dial("a", "").await, None);
        assert_eq!(dial("a", &("x".repeat(LINE_BYTES_MAX) + "\n")).await, None);
    }

    #[tokio::test(start_paused = true)]
    async fn a_stalled_connection_ends_soon_after_its_caller() {
        let (tunnels, (server, agent)) = (Tunnels::default(), tokio::io::duplex(1024));
        let (served, mut agent) =
            (tunnels.register("a").serve(Box::new(server), Arc::default()), Box::new(agent) as Io);
        let (began, used) = (Instant::now(), Duration::from_secs(100));
        let called = async {
            let mut connection = tunnels.dial("user", "a", KUBELET.to_owned()).await.unwrap().unwrap();
            connection.write_all(&[0; 4096]).await.unwrap();
            tokio::time::sleep(used).await;
        };
        let accepted = async {
            read_line(&mut agent).await.unwrap();
            write_line(&mut agent, "").await.unwrap();
        };
        assert!(tokio::join!(served, accepted, called).0.is_err());
        assert_eq!(began.elapsed(), used + ABANDONED_MAX);
    }

    #[tokio::test(start_paused = true)]
    async fn users_take_turns_for_the_connections_to_a_node() {
        let tunnels = Tunnels::default();
        let agent = tunnels.register("a");
        let _present = Arc::clone(&agent.spares);
        let dials = ["busy", "busy", "busy", "other"].map(|owner| tunnels.dial(owner, "a", owner.to_owned()));
        let mut targets = Vec::new();
        let serve_all = async {
            for _ in 0..4 {
                let (server, node) = tokio::io::duplex(1024);
                let mut node: Io = Box::new(node);
                let reject = async {
                    targets.push(read_line(&mut node).await.unwrap());
                    write_line(&mut node, "refused").await.unwrap();
                };
                tokio::join!(Arc::clone(&agent).serve(Box::new(server), Arc::default()), reject).0.unwrap();
            }
        };
        tokio::join!(futures::future::join_all(dials), serve_all);
        assert_eq!(targets, ["busy", "other", "busy", "busy"]);
    }

    #[test]
    fn a_tunnel_needs_the_group_of_machines() {
        let request = ::http::Request::get(PATH).header(UPGRADE, PROTOCOL).body(()).unwrap().into_parts().0;
        for (group, is_registered) in [("dev", false), (machines::GROUP, true)] {
            let tunnels = Tunnels::default();
            // The upgrade itself fails, because the request has no connection.
            drop(tunnels.accept(&UserInfo::new("raftsman:machine:a", [group]), Arc::default(), &request));
            assert_eq!(tunnels.agents.lock().contains_key("a"), is_registered, "{group}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn relayed_bytes_do_not_count_as_memory_of_the_machine() {
        let (tunnels, usage) = (Tunnels::default(), Arc::new(Usage::default()));
        usage.set_user(&Arc::new(UserInfo::new("raftsman:machine:a", [machines::GROUP])));
        let (server, mut agent) = tokio::io::duplex(1024);
        let server = InspectReader::new(server, {
            let usage = Arc::clone(&usage);
            move |input| assert!(usage.received(input.len()))
        });
        let served = tunnels.register("a").serve(Box::new(server), Arc::clone(&usage));
        let responded = async move {
            while agent.read_u8().await.unwrap() != b'\n' {}
            agent.write_all(&b"\n".repeat(1 + 100_000)).await.unwrap();
        };
        let called = async {
            let mut connection = tunnels.dial("user", "a", KUBELET.to_owned()).await.unwrap().unwrap();
            connection.read_to_end(&mut Vec::new()).await.unwrap()
        };
        assert_eq!(tokio::join!(served, responded, called).2, 100_000);
        assert_eq!(usage.memory_bytes(), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn a_dial_ends_with_its_caller() {
        let (tunnels, (server, _agent)) = (Tunnels::default(), tokio::io::duplex(1024));
        let served = tunnels.register("a").serve(Box::new(server), Arc::default());
        let called = timeout(Duration::from_secs(1), tunnels.dial("user", "a", KUBELET.to_owned()));
        let (served, called) = tokio::join!(timeout(Duration::from_secs(2), served), called);
        assert!(called.is_err() && served.is_ok());
    }

    #[tokio::test(start_paused = true)]
    async fn an_unused_connection_is_replaced_so_that_its_certificate_is_checked_again() {
        let (tunnels, (server, agent)) = (Tunnels::default(), tokio::io::duplex(1024));
        let (served, mut agent) =
            (tunnels.register("a").serve(Box::new(server), Arc::default()), Box::new(agent) as Io);
        let responded = async {
            while read_line(&mut agent).await.unwrap() != KUBELET {
                write_line(&mut agent, "").await.unwrap();
            }
        };
        timeout(Duration::from_secs(7200), async { tokio::join!(served, responded) }).await.unwrap().0.unwrap();
        assert!(tunnels.register("a").is_present(), "dials wait for the next connection");
    }

    #[tokio::test(start_paused = true)]
    async fn only_some_stalled_connections_of_a_user_outlast_their_callers() {
        let (tunnels, began) = (&Tunnels::default(), Instant::now());
        let outlasts = async |(node, owner): (usize, &str)| {
            let (node, (server, agent)) = (node.to_string(), tokio::io::duplex(1024));
            let (served, mut agent) =
                (tunnels.register(&node).serve(Box::new(server), Arc::default()), Box::new(agent) as Io);
            let called = async {
                let mut connection = tunnels.dial(owner, &node, KUBELET.to_owned()).await.unwrap().unwrap();
                connection.write_all(&[0; 4096]).await.unwrap();
            };
            let accepted = async {
                read_line(&mut agent).await.unwrap();
                write_line(&mut agent, "").await.unwrap();
            };
            assert!(tokio::join!(served, accepted, called).0.is_err());
            began.elapsed() == ABANDONED_MAX
        };
        let owners = ["busy"; 100].into_iter().chain(["other"]);
        let mut results = futures::future::join_all(owners.enumerate().map(outlasts)).await;
        assert_eq!(results.pop(), Some(true));
        assert_eq!(results.into_iter().filter(|outlasted| *outlasted).count(), ABANDONED_PER_OWNER_MAX);
    }
}
