//! Certificates of a running cluster are renewed, and its certificate authorities replaced, while clients send requests.

use anyhow::{Context, Result, ensure};
use e2e::Servers;
use e2e::server::client_of;
use k8s_openapi::api::core::v1::ConfigMap;
use kube::Api;
use kube::api::{Patch, PatchParams, PostParams};
use serde_json::{Value, json};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use tokio::task::JoinSet;

/// Maximum time for one step. Long enough for a busy machine.
const TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const CERTIFICATE: &str = "-----BEGIN CERTIFICATE-----";

/// Creates objects until `stop`, each over a new connection to the next server. Any error ends the test.
async fn load(kubeconfigs: Vec<PathBuf>, name: &'static str, stop: Arc<AtomicBool>) -> Result<usize> {
    let mut count = 0;
    while !stop.load(Ordering::Relaxed) {
        let kubeconfig = &kubeconfigs[count % kubeconfigs.len()];
        create(kubeconfig, &format!("{name}-{count}")).await?;
        count += 1;
    }
    Ok(count)
}

async fn create(kubeconfig: &Path, name: &str) -> Result<()> {
    let maps: Api<ConfigMap> = Api::namespaced(client_of(kubeconfig).await?, "default");
    let map = serde_json::from_value(json!({ "metadata": { "name": name } }))?;
    maps.create(&PostParams::default(), &map).await.map(drop).with_context(|| format!("creating {name}"))
}

/// The server that leads the store.
fn leader(servers: &Servers) -> Result<usize> {
    let listed: Value = serde_json::from_str(&servers.run(0, &["member", "list", "-o", "json"])?)?;
    let leads = |member: &&Value| member["role"] == "leader";
    let leader = listed["members"].as_array().and_then(|members| members.iter().find(leads)).context("no leader")?;
    servers.index_of(leader["name"].as_str().unwrap_or_default())
}

/// Waits until pods get this number of certificates of the cluster CA, and returns them.
async fn until_published(kubeconfig: &Path, count: usize) -> Result<String> {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let maps: Api<ConfigMap> = Api::namespaced(client_of(kubeconfig).await?, "default");
        let published = maps.get_opt("kube-root-ca.crt").await?.and_then(|map| map.data?.remove("ca.crt"));
        let published = published.unwrap_or_default();
        if published.matches(CERTIFICATE).count() == count {
            return Ok(published);
        }
        ensure!(Instant::now() < deadline, "not {count} certificates: {published}");
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Ends a rotation. Extension API servers must also lose a CA that no server remembers, like the old one after a restart.
async fn remove_old(servers: &Servers, index: usize) -> Result<()> {
    let (name, key) = ("extension-apiserver-authentication", "client-ca-file");
    let maps: Api<ConfigMap> = Api::namespaced(client_of(&kubeconfig(servers, index)).await?, "kube-system");
    let forgotten = std::fs::read_to_string(servers.data_dir(index).join("pki/store-ca.crt"))?;
    maps.patch(name, &PatchParams::default(), &Patch::Merge(json!({"data": {key: forgotten}}))).await?;
    servers.run(index, &["certificate", "rotate-ca", "--remove-old"])?;
    let deadline = Instant::now() + TIMEOUT;
    while maps.get(name).await?.data.context("no data")?[key].matches(CERTIFICATE).count() != 1 {
        ensure!(Instant::now() < deadline, "extension API servers still trust an old CA");
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

// proves: DI-15
// proves: SE-19
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_authorities_of_three_servers_are_replaced_without_a_failed_request() -> Result<()> {
    let mut servers = Servers::prepare(&[0, 0, 0])?;
    for index in 0..3 {
        servers.start(index)?;
    }
    for index in 0..3 {
        servers.until_ready(index).await?;
    }
    let leader = leader(&servers)?;
    let (down, other) = ((leader + 1) % 3, (leader + 2) % 3);
    let current = vec![kubeconfig(&servers, leader), kubeconfig(&servers, other)];
    let folder = tempfile::tempdir()?;
    let old = vec![folder.path().join("leader"), folder.path().join("other")];
    current.iter().zip(&old).try_for_each(|(from, to)| std::fs::copy(from, to).map(drop))?;
    let before = until_published(&current[0], 1).await?;

    let (stop_old, stop) = (Arc::<AtomicBool>::default(), Arc::<AtomicBool>::default());
    let (mut old_clients, mut clients) = (JoinSet::new(), JoinSet::new());
    old_clients.spawn(load(old.clone(), "old", Arc::clone(&stop_old)));
    clients.spawn(load(current.clone(), "current", Arc::clone(&stop)));

    // A server that is down delays the exchange, which does not need the command that began it.
    servers.kill(down)?;
    let mut command = std::process::Command::new(e2e::binary::raftsman()?);
    command.args(["certificate", "rotate-ca", "--data-dir"]).arg(servers.data_dir(leader));
    let log = folder.path().join("rotate-ca.log");
    let mut rotation = e2e::Process::start(command, &log)?;
    until_published(&current[0], 2).await?;
    let deadline = Instant::now() + TIMEOUT;
    while !std::fs::read_to_string(&log)?.contains(&format!("to trust the new CAs: s{down}\n")) {
        ensure!(Instant::now() < deadline, "{}", rotation.log_tail());
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    rotation.kill()?;
    let early = servers.run(leader, &["token", "create"])?;
    let rejected =
        servers.run(leader, &["certificate", "rotate-ca", "--remove-old"]).map_err(|error| error.to_string());
    ensure!(rejected.as_ref().is_err_and(|error| error.contains("not in use everywhere yet")), "{rejected:?}");
    servers.start(down)?;
    servers.until_ready(down).await?;
    // Continues the exchange instead of beginning another one.
    let printed = servers.run(other, &["certificate", "rotate-ca"])?;
    ensure!(printed.contains("continuing an earlier rotation"), "{printed}");
    let token = servers.run(other, &["token", "create"])?;
    create(&old[0], "with-the-old-authority").await?;
    stop_old.store(true, Ordering::Relaxed);
    let count = old_clients.join_next().await.context("it runs")??.context("a client with the old authority")?;
    ensure!(count > 0, "the old client sent no request");

    remove_old(&servers, leader).await?;
    let after = until_published(&current[0], 1).await?;
    ensure!(before != after, "the old authority is still published");
    let later = servers.run(other, &["token", "create"])?;
    ensure!(token.split('.').skip(2).eq(later.split('.').skip(2)), "a token has the hash of the old authority");
    ensure!(early.rsplit('.').next() == later.rsplit('.').next(), "a token lacks the hash of the new authority");
    ensure!(create(&old[0], "too-late").await.is_err(), "the old authority is still trusted");
    stop.store(true, Ordering::Relaxed);
    clients.join_next().await.context("it runs")??.context("a client with the current kubeconfig")?;

    // The servers also reach each other with the new certificates only, from their start.
    servers.kill(other)?;
    servers.start(other)?;
    servers.until_ready(other).await?;
    servers.kill(leader)?;
    servers.until_ready(down).await?;
    let deadline = Instant::now() + TIMEOUT;
    while let Err(error) = create(&kubeconfig(&servers, down), "without-the-leader").await {
        ensure!(Instant::now() < deadline, "{error:#}");
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    servers.run(down, &["certificate", "renew", "--lifetime", "2160h"])?;
    let listed: Value = serde_json::from_str(&servers.run(down, &["certificate", "check", "-o", "json"])?)?;
    ensure!(listed.as_array().is_some_and(|rows| rows.len() > 5), "{listed}");
    Ok(())
}

fn kubeconfig(servers: &Servers, index: usize) -> PathBuf {
    servers.data_dir(index).join("admin.kubeconfig")
}
