//! Learns the addresses of all API servers, and moves the agent to another one when its server fails.

use super::link::Link;
use super::request::Identity;
use super::{in_time, join, spawn};
use crate::files;
use anyhow::{Result, ensure};
use daemon::Supervisor;
use futures::future::select_ok;
use http::{Request, Uri};
use k8s_openapi::api::core::v1::Endpoints;
use kube::Api;
use kube::client::Body;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

/// Servers that an agent remembers. Those that were listed longest ago are forgotten.
const SERVERS_MAX: usize = 16;
const DISCOVERY_INTERVAL: Duration = Duration::from_secs(10);
const PROBE_INTERVAL: Duration = Duration::from_secs(2);
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);

/// Starts both tasks. Returns the known servers, without the one that the agent was started with.
pub(super) fn follow(link: &Link, folder: &Path, supervisor: &Supervisor) -> watch::Receiver<Vec<Uri>> {
    let file = folder.join("servers");
    let saved = files::read(&file).unwrap_or_default().lines().filter_map(|line| line.parse().ok()).collect();
    let (sender, known) = watch::channel(saved);
    spawn(supervisor, "discovery of servers", discover(link.clone(), file, sender));
    spawn(supervisor, "probe of the server", fail_over(link.clone(), known.clone()));
    known
}

/// The addresses of the server that the agent was started with, and of the known ones. A name that does not resolve is left out.
pub(super) async fn resolve_all(given: Uri, known: &watch::Receiver<Vec<Uri>>) -> Vec<SocketAddr> {
    let servers = remembered(vec![given], &known.borrow());
    let mut all = Vec::new();
    for server in &servers {
        all.extend(in_time(join::resolve(server)).await.unwrap_or_default());
    }
    all
}

async fn discover(link: Link, file: PathBuf, known: watch::Sender<Vec<Uri>>) {
    let endpoints: Api<Endpoints> = Api::namespaced(link.client(Identity::Node), "default");
    loop {
        let updated = in_time(async {
            let listed = addresses(&endpoints.get("kubernetes").await?);
            update(listed, &known, &file)
        });
        let failure = updated.await.err();
        // This is normal until the agent has its certificate.
        let failure =
            failure.inspect(|error| tracing::debug!(%error, "failed to update the list of servers; retrying"));
        sleep(if failure.is_some() { PROBE_INTERVAL } else { DISCOVERY_INTERVAL }).await;
    }
}

/// Adds the listed servers to the known ones, and saves them. The next call repeats a failed write.
fn update(listed: Vec<Uri>, known: &watch::Sender<Vec<Uri>>, file: &Path) -> Result<()> {
    let servers = remembered(listed, &known.borrow());
    let lines: Vec<String> = servers.iter().map(|server| format!("{server}\n")).collect();
    let text = lines.concat();
    known.send_replace(servers);
    if files::read(file).unwrap_or_default() != text {
        files::write_public(file, text.as_bytes())?;
    }
    Ok(())
}

fn addresses(endpoints: &Endpoints) -> Vec<Uri> {
    let mut servers = Vec::new();
    for subset in endpoints.subsets.iter().flatten() {
        let port = subset.ports.iter().flatten().find_map(|port| u16::try_from(port.port).ok());
        let url = |ip: &str| format!("https://{}", SocketAddr::new(ip.parse().ok()?, port?)).parse::<Uri>().ok();
        servers.extend(subset.addresses.iter().flatten().filter_map(|address| url(&address.ip)));
    }
    servers.sort_by_key(Uri::to_string);
    servers
}

/// Servers that are no longer listed are kept: after a stop of the whole cluster, they may be the ones that start again.
fn remembered(listed: Vec<Uri>, known: &[Uri]) -> Vec<Uri> {
    listed.iter().chain(known.iter().filter(|server| !listed.contains(server))).take(SERVERS_MAX).cloned().collect()
}

async fn fail_over(link: Link, known: watch::Receiver<Vec<Uri>>) {
    let given = link.server();
    loop {
        let server = link.server();
        // A single slow response is no reason to begin all watches again.
        if probe(&link, server.clone()).await.is_err()
            && let Err(error) = probe(&link, server.clone()).await
        {
            tracing::warn!(%server, error = crate::message(&error), "the API server has failed; trying all known servers");
            let ready = loop {
                let candidates = remembered(vec![given.clone()], &known.borrow());
                if let Ok((ready, _)) = select_ok(candidates.into_iter().map(|one| Box::pin(probe(&link, one)))).await {
                    break ready;
                }
                sleep(PROBE_INTERVAL).await;
            };
            tracing::info!(server = %ready, "connected to an API server");
            link.switch_to(ready);
        }
        sleep(PROBE_INTERVAL).await;
    }
}

/// Returns the server if it is ready. Rejected credentials do not count, because all servers would reject them.
async fn probe(link: &Link, server: Uri) -> Result<Uri> {
    let (client, request) = (link.client_of(&server, Identity::Node)?, Request::get("/readyz").body(Body::empty())?);
    let response = timeout(PROBE_TIMEOUT, client.send(request)).await??;
    ensure!(!response.status().is_server_error(), "it is not ready");
    // The connection is used again only after a complete response.
    timeout(PROBE_TIMEOUT, response.into_body().collect_bytes()).await??;
    Ok(server)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_servers_are_saved_when_the_disk_has_space_again() {
        let folder = tempfile::tempdir().unwrap();
        let (file, known) = (folder.path().join("servers"), watch::Sender::new(Vec::new()));
        let listed = vec![Uri::from_static("https://10.0.0.2:6443/")];
        // As on a full disk, the new file cannot be written.
        std::fs::create_dir(file.with_extension("part")).unwrap();
        assert!(update(listed.clone(), &known, &file).is_err());
        assert_eq!(*known.borrow(), listed);
        std::fs::remove_dir(file.with_extension("part")).unwrap();
        update(listed, &known, &file).unwrap();
        assert_eq!(files::read(&file).unwrap(), "https://10.0.0.2:6443/\n");
    }
}
