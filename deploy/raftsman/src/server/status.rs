//! Reports the state of this server to `raftsman status`, on a socket in the data directory. It also responds without a quorum and
//! while the API server does not.

use super::clients;
use crate::config::Config;
use crate::status::{Member, Objects, Report, SOCKET};
use crate::{local_socket, version};
use api::auth::UserInfo;
use api::server::Handle;
use daemon::{OnError, Supervisor, TaskKind};
use futures::future::OptionFuture;
use kube::Client;
use kube::api::ListParams;
use serde::Deserialize;
use std::convert::Infallible;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::io::AsyncWriteExt;
use tokio::net::{UnixListener, UnixStream};

const TASK: TaskKind = TaskKind { name: "status socket", on_error: OnError::Log };
/// The directory decides who can connect.
const SOCKET_MODE: u32 = 0o666;
/// How long the API server may take. `raftsman status` waits longer.
const API_TIMEOUT: Duration = Duration::from_secs(5);
/// A client that does not read for this long loses its response.
const WRITE_TIMEOUT: Duration = Duration::from_secs(5);
/// Pause after a failed accept, such as for lack of file descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_secs(1);
/// Objects in one response of the API server.
const PAGE_OBJECTS: u32 = 500;

/// The sources of a report.
struct Reporter {
    name: String,
    /// `None` if the state is in etcd.
    store: Option<store::Overview>,
    /// Set when the API server has started.
    api: Arc<OnceLock<Handle>>,
}

/// Serves reports until the shutdown. Reports include the API server as soon as the returned cell is set.
pub(super) fn serve(config: &Config, store: Option<store::Overview>, supervisor: &Supervisor) -> Arc<OnceLock<Handle>> {
    let api = Arc::new(OnceLock::new());
    let reporter = Reporter { name: config.name.clone(), store, api: Arc::clone(&api) };
    match local_socket::bind(&config.data_dir, SOCKET, SOCKET_MODE) {
        Ok(listener) => {
            let (token, socket) = (supervisor.token().clone(), config.data_dir.join(SOCKET));
            supervisor.spawn(TASK, async move {
                token.run_until_cancelled(reporter.run(listener)).await;
                // The next start removes it otherwise.
                let _ = std::fs::remove_file(socket);
                Ok::<(), Infallible>(())
            });
        }
        Err(error) => tracing::warn!(%error, "failed to open the status socket: `raftsman status` does not work"),
    }
    api
}

impl Reporter {
    async fn run(self, listener: UnixListener) {
        loop {
            let sent = match listener.accept().await {
                Ok((client, _)) => self.send(client).await,
                Err(error) => {
                    tokio::time::sleep(ACCEPT_PAUSE).await;
                    Err(error)
                }
            };
            if let Err(error) = sent {
                tracing::debug!(%error, "failed to report the status");
            }
        }
    }

    async fn send(&self, mut client: UnixStream) -> std::io::Result<()> {
        let report = serde_json::to_vec(&self.report().await)?;
        tokio::time::timeout(WRITE_TIMEOUT, client.write_all(&report)).await?
    }

    async fn report(&self) -> Report {
        let members = OptionFuture::from(self.store.as_ref().map(store::Overview::members)).await;
        let members = members.into_iter().flatten().map(|member| Member {
            name: member.name,
            id: format!("{:x}", member.id),
            is_leader: member.is_leader,
            is_learner: member.is_learner,
            lag_entries: member.lag_entries,
        });
        let report = Report {
            version: version::PRODUCT.to_owned(),
            name: self.name.clone(),
            members: members.collect(),
            uses_etcd: self.store.is_none(),
            ..Report::default()
        };
        let Some(api) = self.api.get() else {
            let checks = vec!["[-]the API server has not started yet".to_owned()];
            return Report { checks, ..report };
        };
        let client =
            clients::client(api, UserInfo::new("system:apiserver", [api::auth::user::MASTERS]), "kube-apiserver");
        let (checks, objects) = tokio::join!(
            tokio::time::timeout(API_TIMEOUT, checks(&client)),
            tokio::time::timeout(API_TIMEOUT, objects(&client)),
        );
        let (ready, checks) = checks.unwrap_or_else(|_| (false, vec!["[-]the API server does not respond".to_owned()]));
        let url = api.local_addr().map(|address| format!("https://{address}"));
        Report { url, ready, checks, objects: objects.ok().and_then(Result::ok), ..report }
    }
}

/// Readiness, and the lines of `/readyz?verbose`.
async fn checks(client: &Client) -> (bool, Vec<String>) {
    let lines = |text: &str| text.lines().map(str::to_owned).collect();
    let request = http::Request::get("/readyz?verbose").body(Vec::new()).expect("the path is valid");
    match client.request_text(request).await {
        Ok(text) => (true, lines(&text)),
        Err(error) => (false, lines(&error.to_string())),
    }
}

/// The fields of a node or pod that a report needs. A whole pod of a tenant can take 30 MB when it is decoded.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Object {
    status: Status,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Status {
    phase: String,
    conditions: Vec<Condition>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Condition {
    r#type: String,
    status: String,
}

async fn objects(client: &Client) -> kube::Result<Objects> {
    let mut objects = Objects::default();
    for_each_status(client, "/api/v1/nodes", |status| {
        objects.nodes += 1;
        objects.nodes_ready +=
            usize::from(status.conditions.iter().any(|one| one.r#type == "Ready" && one.status == "True"));
    })
    .await?;
    for_each_status(client, "/api/v1/pods", |status| {
        objects.pods += 1;
        objects.pods_running += usize::from(status.phase == "Running");
    })
    .await?;
    Ok(objects)
}

/// Reads the statuses of all objects of a collection, one at a time.
async fn for_each_status(client: &Client, path: &str, mut visit: impl FnMut(Status)) -> kube::Result<()> {
    let mut page = ListParams::default().limit(PAGE_OBJECTS);
    loop {
        let request = kube::core::Request::new(path).list(&page).map_err(kube::Error::BuildRequest)?;
        let list = api_client::lists::for_each(client, request, |object: Object| visit(object.status)).await?;
        match list.continue_ {
            Some(token) if !token.is_empty() => page = page.continue_token(&token),
            _ => return Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[tokio::test]
    async fn only_the_status_of_objects_is_decoded() {
        let respond = async |_: http::Request<kube::client::Body>| {
            // No pod or node with this spec could be decoded.
            let status = json!({"phase": "Running", "conditions": [{"type": "Ready", "status": "True"}]});
            let list = json!({"metadata": {}, "items": [{"spec": 1, "status": status}, {"spec": 1}]});
            Ok::<_, Infallible>(http::Response::new(kube::client::Body::from(list.to_string().into_bytes())))
        };
        let found = objects(&Client::new(tower::service_fn(respond), "default")).await.unwrap();
        assert_eq!([found.nodes, found.nodes_ready, found.pods, found.pods_running], [2, 1, 2, 1]);
    }
}
