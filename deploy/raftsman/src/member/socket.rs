//! The socket in a data directory through which `raftsman member` and `raftsman leader` reach the running member.
//!
//! A connection has one request and one response, each a line of JSON.

use super::{Change, Invitation, Reply, Request, SOCKET, members, not_running};
use crate::files::PRIVATE_FILE_MODE;
use crate::join::server::Admission;
use crate::local_socket;
use crate::server::authorities::Authorities;
use anyhow::{Context, Result, anyhow, bail};
use daemon::{OnError, Supervisor, TaskKind};
use std::convert::Infallible;
use std::io::{BufRead, BufReader, Read, Write};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use store::{MemberOverview, Members, Overview};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt};
use tokio::net::{UnixListener, UnixStream};

const TASK: TaskKind = TaskKind { name: "members socket", on_error: OnError::Log };
/// Longest request and response.
const LINE_BYTES_MAX: u64 = 1 << 20;
/// How long the server waits for a request, and for the client to read the response.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a client waits: longer than the store takes to change its members.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);
/// How long the response to a move of the leadership waits for the first message of the new leader.
const NEW_LEADER_TIMEOUT: Duration = Duration::from_secs(3);
const LEADER_POLL: Duration = Duration::from_millis(20);
/// Pause after a failed accept, such as for lack of file descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_secs(1);

struct Server {
    members: Members,
    overview: Overview,
    /// `None` for a store alone.
    services: Option<Services>,
}

/// Parts of a server that a store alone does not have. Its members join with the flags of etcd.
pub(crate) struct Services {
    pub(crate) admission: Arc<Admission>,
    pub(crate) authorities: Authorities,
}

/// Serves requests until the shutdown, one after another.
pub(crate) fn serve(
    data_dir: &Path,
    members: Members,
    overview: Overview,
    services: Option<Services>,
    supervisor: &Supervisor,
) {
    let listener = match local_socket::bind(data_dir, SOCKET, PRIVATE_FILE_MODE) {
        Ok(listener) => listener,
        Err(error) => {
            tracing::warn!(%error, "failed to open the members socket: `raftsman member` does not work");
            return;
        }
    };
    let server = Server { members, overview, services };
    let (token, socket) = (supervisor.token().clone(), data_dir.join(SOCKET));
    supervisor.spawn(TASK, async move {
        token.run_until_cancelled(server.run(listener)).await;
        // The next start removes it otherwise.
        let _ = std::fs::remove_file(socket);
        Ok::<(), Infallible>(())
    });
}

impl Server {
    async fn run(self, listener: UnixListener) {
        loop {
            let served = match listener.accept().await {
                Ok((client, _)) => self.serve(client).await,
                Err(error) => {
                    tokio::time::sleep(ACCEPT_PAUSE).await;
                    Err(error.into())
                }
            };
            if let Err(error) = served {
                tracing::debug!("a request to change members ended: {error:#}");
            }
        }
    }

    async fn serve(&self, mut client: UnixStream) -> Result<()> {
        local_socket::check_client(&client)?;
        let mut line = Vec::new();
        let mut reader = tokio::io::BufReader::new((&mut client).take(LINE_BYTES_MAX));
        tokio::time::timeout(CLIENT_TIMEOUT, reader.read_until(b'\n', &mut line)).await??;
        let request: Request = serde_json::from_slice(&line).context("malformed request")?;
        let reply = self.handle(request).await.map_err(|error| explain(&error));
        let mut response = serde_json::to_vec(&reply)?;
        response.push(b'\n');
        tokio::time::timeout(CLIENT_TIMEOUT, client.write_all(&response)).await??;
        Ok(())
    }

    async fn handle(&self, request: Request) -> Result<Reply> {
        let (mut join, mut authorities) = (None, None);
        match request {
            Request::List => {}
            Request::Invite { ttl_seconds } => {
                let services = self.services.as_ref();
                let services =
                    services.context("a store alone has no tokens: give name and --peer-urls of the new member")?;
                let (url, token) = services.admission.invite(Duration::from_secs(ttl_seconds)).await?;
                join = Some(Invitation { url, token: token.to_string(), valid_seconds: ttl_seconds });
            }
            Request::Add { name, peer_urls } => {
                self.members.add(&name, peer_urls, true).await?;
            }
            Request::Promote { member } => self.members.promote(self.find(&member).await?.id).await?,
            Request::Remove { member, only_if_lost } => {
                let found = self.find(&member).await?;
                if only_if_lost && found.lag_entries.is_some() {
                    bail!(
                        "member {member:?} is running: stop it first, or let a new server join before you remove this one"
                    );
                }
                self.members.remove(found.id).await.map_err(explain_removal)?;
            }
            Request::Lead { member } => self.lead(self.find(&member).await?.id).await?,
            Request::Authorities(change) => {
                let services = self.services.as_ref();
                let services = services.context("a store alone has no certificate authorities of its own")?;
                match change {
                    Change::None => {}
                    Change::Begin { lifetime_seconds } => {
                        services.authorities.begin(Duration::from_secs(lifetime_seconds)).await?
                    }
                    Change::Finish => services.authorities.finish().await?,
                }
                authorities = services.authorities.progress().await?;
            }
        }
        let members = members(self.overview.members().await);
        Ok(Reply { members, cluster_version: self.overview.cluster_version(), join, authorities })
    }

    /// Moves the leadership. The old leader reports success, and this member can learn of the new one a moment later.
    async fn lead(&self, id: u64) -> Result<()> {
        self.members.lead(id).await?;
        let is_known = async {
            while !self.overview.members().await.iter().any(|member| member.id == id && member.is_leader) {
                tokio::time::sleep(LEADER_POLL).await;
            }
        };
        // If yet another member leads by now, the response shows that.
        let _ = tokio::time::timeout(NEW_LEADER_TIMEOUT, is_known).await;
        Ok(())
    }

    /// The member with this name, or with this id in hexadecimal.
    async fn find(&self, text: &str) -> Result<MemberOverview> {
        let mut found = self.overview.members().await;
        found.retain(|member| member.name == text || format!("{:x}", member.id) == text);
        match found.len() {
            0 => Err(anyhow!("there is no member {text:?}")),
            1 => Ok(found.remove(0)),
            _ => Err(anyhow!("several members have the name {text:?}: use an id")),
        }
    }
}

/// The message of an error, with advice if the store had no leader or no quorum.
fn explain(error: &anyhow::Error) -> String {
    use store_client::Error;
    match error.downcast_ref::<Error>() {
        Some(cause) if [Error::TIMEOUT, Error::NO_LEADER, Error::LEADER_CHANGED].contains(cause) => format!(
            "{error:#}; the change may still take effect. Wait until `raftsman member list` shows a leader, and repeat \
             the command if necessary. If `member replace` has already removed the server, continue with `member add`. If a \
             majority is lost permanently, stop this server and run `raftsman member reset`"
        ),
        _ => format!("{error:#}"),
    }
}

/// Adds advice if the store has rejected a removal to keep its quorum.
fn explain_removal(error: store_client::Error) -> anyhow::Error {
    if error != store_client::Error::UNHEALTHY {
        return error.into();
    }
    anyhow!(
        "{error}; the remaining members would have no quorum. Start those that `raftsman member list` shows with \"no response\", \
         or remove a lost member before a running one. If a majority is lost permanently, stop this server and run \
         `raftsman member reset`"
    )
}

/// Sends a request to the server that uses the data directory.
pub(crate) fn request(data_dir: &Path, request: &Request) -> Result<Reply> {
    let failed = || format!("no response from the server in {}", data_dir.display());
    let mut server =
        local_socket::connect(data_dir, SOCKET).with_context(failed)?.ok_or_else(|| not_running(data_dir))?;
    server.set_read_timeout(Some(RESPONSE_TIMEOUT))?;
    let mut line = serde_json::to_vec(request)?;
    line.push(b'\n');
    server.write_all(&line)?;
    let mut response = String::new();
    BufReader::new(server.take(LINE_BYTES_MAX)).read_line(&mut response).with_context(failed)?;
    let reply: Result<Reply, String> = serde_json::from_str(&response).with_context(failed)?;
    reply.map_err(|error| anyhow!(error))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_change_that_timed_out_is_reported_with_advice() {
        let message = explain(&anyhow::Error::from(store_client::Error::TIMEOUT));
        assert!(message.starts_with("etcdserver: request timed out; "), "{message}");
        assert!(message.contains("raftsman member reset"), "{message}");
        assert!(message.contains("member add"), "{message}");
        let message = explain(&anyhow::Error::from(store_client::Error::MEMBER_NOT_FOUND));
        assert_eq!(message, "etcdserver: member not found");
    }

    #[test]
    fn a_removal_that_would_cost_the_quorum_is_reported_with_advice() {
        let message = explain(&explain_removal(store_client::Error::UNHEALTHY));
        assert!(message.starts_with("etcdserver: unhealthy cluster; "), "{message}");
        assert!(message.contains("raftsman member list"), "{message}");
        let message = explain(&explain_removal(store_client::Error::TIMEOUT));
        assert!(message.contains("may still take effect"), "{message}");
    }
}
