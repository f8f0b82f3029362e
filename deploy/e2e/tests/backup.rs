//! Backs up a server under load and restores it: no write from before the backup is lost, and clients continue with correct
//! data.

use anyhow::{Context, Result, bail, ensure};
use e2e::{Server, binary, server};
use futures::StreamExt;
use k8s_openapi::api::core::v1::ConfigMap;
use kube::api::{DeleteParams, ListParams, PostParams, WatchEvent, WatchParams};
use kube::runtime::reflector::store::Writer;
use kube::runtime::watcher::Event;
use kube::runtime::{WatchStreamExt, reflector, watcher};
use kube::{Api, Client, ResourceExt};
use std::collections::BTreeMap;
use std::path::Path;
use std::process::{Command, Output};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use tokio::task::JoinSet;

/// Number of objects that must exist before the backup begins.
const OBJECTS_BEFORE: usize = 50;
/// Number of these objects that are deleted after the backup. They exist again after the restore.
const DELETED_AFTER: usize = 10;
/// Maximum time for each step.
const TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

fn raftsman(arguments: &[&str], paths: &[&Path]) -> Result<Output> {
    Command::new(binary::raftsman()?).args(arguments).args(paths).output().context("failed to run raftsman")
}

fn succeeds(output: &Output) -> Result<String> {
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    ensure!(output.status.success(), "{text}{}", String::from_utf8_lossy(&output.stderr));
    Ok(text)
}

/// Creates ConfigMaps until `stop` is set. Returns their names and resourceVersions.
async fn write(client: Client, stop: Arc<AtomicBool>) -> Result<Vec<(String, u64)>> {
    let maps: Api<ConfigMap> = Api::namespaced(client, "default");
    let mut written = Vec::new();
    while !stop.load(Ordering::Relaxed) {
        let map =
            serde_json::from_value(serde_json::json!({ "metadata": { "name": format!("map-{}", written.len()) } }))?;
        let created = maps.create(&PostParams::default(), &map).await?;
        written.push((created.name_any(), version(created.resource_version())?));
    }
    Ok(written)
}

/// Keeps the view of an informer. Fails if the resourceVersion of an object goes back.
async fn inform(maps: Api<ConfigMap>, view: Writer<ConfigMap>) -> Result<()> {
    let mut events = std::pin::pin!(watcher(maps, watcher::Config::default()).default_backoff().reflect(view));
    let mut versions = BTreeMap::new();
    while let Some(event) = events.next().await {
        // Failed requests are repeated by the watcher.
        let Ok(Event::Apply(map) | Event::InitApply(map) | Event::Delete(map)) = event else { continue };
        let (name, current) = (map.name_any(), version(map.resource_version())?);
        let previous = versions.insert(name.clone(), current).unwrap_or_default();
        ensure!(current >= previous, "the resourceVersion of {name} went back from {previous} to {current}");
    }
    bail!("the watcher ended")
}

fn version(text: Option<String>) -> Result<u64> {
    text.context("no resourceVersion")?.parse().context("the resourceVersion is not a number")
}

/// Waits until `holds` returns true. `what` names the condition in the error.
async fn until(what: &str, mut holds: impl AsyncFnMut() -> Result<bool>) -> Result<()> {
    let deadline = Instant::now() + TIMEOUT;
    while !holds().await? {
        ensure!(Instant::now() < deadline, "timed out waiting: {what}");
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

/// The names and resourceVersions of ConfigMaps.
fn versions<'a>(maps: impl IntoIterator<Item = &'a ConfigMap>) -> BTreeMap<String, Option<String>> {
    maps.into_iter().map(|map| (map.name_any(), map.resource_version())).collect()
}

/// True if a watch from this resourceVersion gets 410 Gone.
async fn is_gone(maps: &Api<ConfigMap>, from: u64) -> Result<bool> {
    let mut events = match maps.watch(&WatchParams::default(), &from.to_string()).await {
        Ok(events) => std::pin::pin!(events),
        Err(kube::Error::Api(status)) => return Ok(status.code == 410),
        Err(error) => return Err(error.into()),
    };
    match tokio::time::timeout(TIMEOUT, events.next()).await.context("the watch returned no event")? {
        Some(Ok(WatchEvent::Error(status))) => Ok(status.code == 410),
        other => bail!("a watch from {from} begins with {other:?}"),
    }
}

// proves: ST-27
// proves: DI-09
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clients_continue_after_a_server_is_restored_from_a_backup_under_load() -> Result<()> {
    let mut server = Server::start(0).await?;
    let folder = tempfile::tempdir()?;
    let kubeconfig = folder.path().join("kubeconfig");
    std::fs::copy(server.kubeconfig(), &kubeconfig)?;
    let client = server.client().await?;
    let maps: Api<ConfigMap> = Api::namespaced(client.clone(), "default");

    // This informer runs until the end of the test.
    let (view, writer) = reflector::store();
    let mut background = JoinSet::new();
    background.spawn(inform(maps.clone(), writer));
    let stop = Arc::new(AtomicBool::new(false));
    let mut writers = JoinSet::new();
    writers.spawn(write(client.clone(), Arc::clone(&stop)));
    until("objects before the backup", async || Ok(view.state().len() >= OBJECTS_BEFORE)).await?;

    let acknowledged = maps.list(&ListParams::default()).await?.items;
    let backup = folder.path().join("backup");
    let data_dir = server.data_dir();
    let saved = raftsman(&["backup", "save"], &[&backup, Path::new("--data-dir"), &data_dir])?;
    succeeds(&saved)?;
    let seen = view.state().len();
    until("objects after the backup", async || Ok(view.state().len() > seen + 10)).await?;
    stop.store(true, Ordering::Relaxed);
    let written = writers.join_next().await.context("there is a writer")???;
    for (name, _) in &written[..DELETED_AFTER] {
        maps.delete(name, &DeleteParams::default()).await?;
    }
    let served = version(maps.list(&ListParams::default()).await?.metadata.resource_version)?;

    let rejected = raftsman(&["restore"], &[&backup, Path::new("--data-dir"), &data_dir])?;
    ensure!(!rejected.status.success(), "a directory in use was overwritten");
    server.restart_after(|data_dir| {
        std::fs::rename(data_dir, folder.path().join("lost"))?;
        succeeds(&raftsman(&["restore"], &[&backup, Path::new("--data-dir"), data_dir])?).map(drop)
    })?;
    server.until_ready().await?;

    let maps: Api<ConfigMap> = Api::namespaced(server::client_of(&kubeconfig).await?, "default");
    let listed = maps.list(&ListParams::default()).await?;
    let restored = versions(&listed.items);
    for map in &acknowledged {
        ensure!(
            restored.contains_key(&map.name_any()),
            "{} is lost, although it was acknowledged before the backup",
            map.name_any()
        );
    }
    ensure!(restored.len() < written.len(), "the backup contains objects that were written after it");
    ensure!(version(listed.metadata.resource_version)? > served, "the resourceVersion of the list decreased");
    for (name, version) in &restored {
        let version: u64 = version.as_deref().context("no resourceVersion")?.parse()?;
        ensure!(version > served, "the resourceVersion of {name} is {version}, but {served} was returned before");
    }
    for from in [written[0].1, served] {
        ensure!(is_gone(&maps, from).await?, "a watch from {from} did not get 410");
    }
    until("the informer has the same objects as the server", async || {
        let listed = maps.list(&ListParams::default()).await?.items;
        if let Some(ended) = background.try_join_next() {
            ended??;
        }
        Ok(versions(view.state().iter().map(AsRef::as_ref)) == versions(&listed))
    })
    .await?;

    let kubectl = Command::new(binary::kubectl("newest")?)
        .args(["get", "configmap", &written[0].0, "--output", "name", "--kubeconfig"])
        .arg(&kubeconfig)
        .output()?;
    ensure!(succeeds(&kubectl)?.trim() == format!("configmap/{}", written[0].0));
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_server_whose_data_is_moved_away_ends_and_harms_neither_copy() -> Result<()> {
    let mut server = Server::start(0).await?;
    let (data_dir, maps) = (server.data_dir(), Api::<ConfigMap>::default_namespaced(server.client().await?));
    let [backup, moved] = ["backup", "moved"].map(|name| data_dir.with_file_name(name));
    succeeds(&raftsman(&["backup", "save"], &[&backup, Path::new("--data-dir"), &data_dir])?)?;
    maps.create(&PostParams::default(), &serde_json::from_str(r#"{"metadata": {"name": "late"}}"#)?).await?;
    std::fs::rename(&data_dir, &moved)?;
    succeeds(&raftsman(&["restore"], &[&backup, Path::new("--data-dir"), &data_dir])?)?;
    until("the server has ended", async || Ok(server.process().check().is_err())).await?;
    let end = server.process().check().unwrap_err().to_string();
    ensure!(end.contains("exit status: 78") && end.contains("the store was moved or removed"), "{end}");

    server.crash()?;
    server.until_ready().await?;
    ensure!(maps.get_opt("late").await?.is_none(), "the restored store has a later write");
    server.restart_after(|data_dir| {
        std::fs::remove_dir_all(data_dir)?;
        Ok(std::fs::rename(&moved, data_dir)?)
    })?;
    server.until_ready().await?;
    Api::<ConfigMap>::default_namespaced(server.client().await?).get("late").await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restore_warns_if_the_given_raise_of_revisions_is_below_the_default() -> Result<()> {
    let (folder, server) = (tempfile::tempdir()?, Server::start(0).await?);
    let backup = folder.path().join("backup");
    succeeds(&raftsman(&["backup", "save"], &[&backup, Path::new("--data-dir"), &server.data_dir()])?)?;
    for (raise, expected) in [("2000000000", true), ("9000000000000000", false)] {
        let paths = [&backup, Path::new("--data-dir"), &folder.path().join(raise)];
        let restored = raftsman(&["restore", "--bump-revision", raise], &paths)?;
        succeeds(&restored)?;
        let printed = String::from_utf8_lossy(&restored.stderr);
        ensure!(printed.contains("warning: --bump-revision is below the default") == expected, "{raise}: {printed}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restore_warns_if_no_quorum_confirmed_the_backup() -> Result<()> {
    let restore_warns = |data_dir: &Path| -> Result<bool> {
        let folder = tempfile::tempdir()?;
        let (backup, new) = (folder.path().join("backup"), folder.path().join("new"));
        succeeds(&raftsman(&["backup", "save"], &[&backup, Path::new("--data-dir"), data_dir])?)?;
        let restored = raftsman(&["restore"], &[&backup, Path::new("--data-dir"), &new])?;
        succeeds(&restored)?;
        Ok(String::from_utf8_lossy(&restored.stderr).contains("warning: no quorum confirmed this backup"))
    };
    let mut server = Server::start(0).await?;
    server.restart_after(|data_dir| {
        ensure!(!restore_warns(data_dir)?, "a warning about a complete backup");
        // Without the log, the newest writes are unknown.
        std::fs::remove_dir_all(data_dir.join("store/wal"))?;
        ensure!(restore_warns(data_dir)?, "no warning about an incomplete backup");
        Ok(std::fs::remove_dir_all(data_dir)?)
    })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backup_without_keys_or_a_quorum_replaces_no_complete_one() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let (backup, incomplete) = (folder.path().join("backup"), folder.path().join("backup.incomplete"));
    let mut server = Server::start(0).await?;
    server.restart_after(|data_dir| {
        let save = || raftsman(&["backup", "save"], &[&backup, Path::new("--data-dir"), data_dir]);
        succeeds(&save()?)?;
        succeeds(&save()?)?;
        let complete = std::fs::read(&backup)?;
        for lost in ["pki/service-account.key", "store/wal"] {
            let (path, moved) = (data_dir.join(lost), data_dir.join("moved"));
            std::fs::rename(&path, &moved)?;
            ensure!(!save()?.status.success(), "success without {lost}");
            ensure!(std::fs::read(&backup)? == complete, "the backup was replaced without {lost}");
            std::fs::remove_file(&incomplete)?;
            std::fs::remove_dir_all(&path).ok();
            std::fs::rename(&moved, &path)?;
        }
        Ok(std::fs::remove_dir_all(data_dir)?)
    })
}
