//! Kills a single server repeatedly while clients write ConfigMaps.

use anyhow::{Context, Result, bail, ensure};
use e2e::Server;
use futures::StreamExt;
use k8s_openapi::api::core::v1::ConfigMap;
use kube::api::{ListParams, PostParams, WatchEvent, WatchParams};
use kube::{Api, Client, ResourceExt};
use rand::RngExt;
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};
use tokio::task::JoinSet;

const KILLS: usize = 20;
const WRITERS: usize = 4;
/// The number of acknowledged writes between two kills is random, within this range.
const WRITES_BETWEEN_KILLS: std::ops::Range<usize> = 20..200;
/// Additional data in every object, so that a write takes more than one block of the disk.
const FILLER_BYTES: usize = 5_000;
/// Maximum time for the writes between two kills.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(60);
const RETRY_INTERVAL: Duration = Duration::from_millis(20);

/// One version of an object, as returned to a writer or a watch.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Version {
    resource_version: u64,
    name: String,
    turn: u64,
}

impl Version {
    /// Checks that the object is complete.
    fn of(object: &ConfigMap) -> Result<Self> {
        let name = object.name_any();
        let data = object.data.as_ref().with_context(|| format!("{name} has no data"))?;
        let turn = data.get("turn").with_context(|| format!("{name} has no turn"))?.parse()?;
        ensure!(data.get("filler").is_some_and(|text| *text == filler(turn)), "{name} is incomplete");
        let resource_version = object.resource_version().context("no resourceVersion")?.parse()?;
        Ok(Self { resource_version, name, turn })
    }
}

fn filler(turn: u64) -> String {
    let text = format!("{turn}.");
    text.repeat(FILLER_BYTES / text.len())
}

fn config_map(name: &str, turn: u64) -> ConfigMap {
    let data = [("turn".to_owned(), turn.to_string()), ("filler".to_owned(), filler(turn))];
    let mut object = ConfigMap { data: Some(data.into()), ..ConfigMap::default() };
    object.metadata.name = Some(name.to_owned());
    object.metadata.labels = Some([("load".to_owned(), "crash".to_owned())].into());
    object
}

fn load() -> ListParams {
    ListParams::default().labels("load=crash")
}

#[derive(Debug, Default)]
struct Progress {
    acknowledged: AtomicUsize,
    stop: AtomicBool,
}

/// Creates objects, and updates the same object after each. Returns the acknowledged versions in order.
async fn write(writer: usize, client: Client, progress: Arc<Progress>) -> Result<Vec<Version>> {
    let api: Api<ConfigMap> = Api::namespaced(client, "default");
    let mut acknowledged = Vec::new();
    let hot = format!("hot-{writer}");
    for turn in 0.. {
        if progress.stop.load(Ordering::Relaxed) {
            break;
        }
        let created = api.create(&PostParams::default(), &config_map(&format!("w{writer}-{turn}"), turn)).await;
        // An update without a resourceVersion is unconditional, but does not create the object.
        let written = match turn {
            0 => api.create(&PostParams::default(), &config_map(&hot, turn)).await,
            _ => api.replace(&hot, &PostParams::default(), &config_map(&hot, turn)).await,
        };
        for outcome in [created, written] {
            match outcome {
                Ok(object) => {
                    let version = Version::of(&object)?;
                    ensure!(version.turn == turn, "the response to turn {turn} of writer {writer} is {version:?}");
                    acknowledged.push(version);
                    progress.acknowledged.fetch_add(1, Ordering::Relaxed);
                }
                // The server must not reject any request of this load.
                Err(kube::Error::Api(status)) if status.code < 500 && status.code != 429 => {
                    bail!("writer {writer}, turn {turn}: {status:?}")
                }
                // The connection failed, so the outcome is unknown. The write is not sent again.
                Err(_) => tokio::time::sleep(RETRY_INTERVAL).await,
            }
        }
    }
    Ok(acknowledged)
}

/// Watches from one resourceVersion until another. When a watch ends, the next one continues from the last resourceVersion.
/// Returns the versions, with true for those of `ADDED` events.
async fn watch(client: Client, from: u64, last: Arc<tokio::sync::OnceCell<u64>>) -> Result<Vec<(bool, Version)>> {
    let api: Api<ConfigMap> = Api::namespaced(client, "default");
    let params = WatchParams::default().labels("load=crash").timeout(20);
    let mut seen: Vec<(bool, Version)> = Vec::new();
    let mut position = from;
    loop {
        let Ok(stream) = api.watch(&params, &position.to_string()).await else {
            tokio::time::sleep(RETRY_INTERVAL).await;
            continue;
        };
        let mut stream = std::pin::pin!(stream);
        loop {
            if last.get().is_some_and(|last| position >= *last) {
                return Ok(seen);
            }
            let event = match tokio::time::timeout(Duration::from_millis(500), stream.next()).await {
                Err(_) => continue,
                Ok(Some(Ok(event))) => event,
                Ok(Some(Err(_)) | None) => break,
            };
            let (added, object) = match event {
                WatchEvent::Added(object) => (true, object),
                WatchEvent::Modified(object) => (false, object),
                WatchEvent::Deleted(object) => bail!("unexpected deletion of {}", object.name_any()),
                WatchEvent::Bookmark(mark) => {
                    position = mark.metadata.resource_version.parse()?;
                    continue;
                }
                WatchEvent::Error(status) if status.code >= 500 => break,
                WatchEvent::Error(status) => bail!("the watch ended: {status:?}"),
            };
            let version = Version::of(&object)?;
            ensure!(version.resource_version > position, "{version:?} came after {position}");
            position = version.resource_version;
            seen.push((added, version));
        }
    }
}

/// Waits for this number of acknowledged writes.
async fn until_written(progress: &Progress, wanted: usize) -> Result<()> {
    let deadline = Instant::now() + PROGRESS_TIMEOUT;
    while progress.acknowledged.load(Ordering::Relaxed) < wanted {
        ensure!(Instant::now() < deadline, "timed out waiting for writes");
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_acknowledged_write_is_lost_when_the_server_is_killed() -> Result<()> {
    let started = Instant::now();
    let mut server = Server::start(1).await?;
    let client = server.client().await?;
    let api: Api<ConfigMap> = Api::namespaced(client.clone(), "default");
    let listed = api.list(&load()).await?;
    let from: u64 = listed.metadata.resource_version.context("no resourceVersion")?.parse()?;
    let last = Arc::new(tokio::sync::OnceCell::new());
    let progress = Arc::new(Progress::default());
    let mut watcher = JoinSet::new();
    watcher.spawn(watch(client.clone(), from, Arc::clone(&last)));
    let mut writers = JoinSet::new();
    for writer in 0..WRITERS {
        writers.spawn(write(writer, client.clone(), Arc::clone(&progress)));
    }

    let mut position = from;
    for _ in 0..KILLS {
        let share = rand::rng().random_range(WRITES_BETWEEN_KILLS);
        until_written(&progress, progress.acknowledged.load(Ordering::Relaxed) + share).await?;
        server.crash()?;
        server.until_ready().await?;
        let listed = api.list(&load().limit(1)).await?;
        let now: u64 = listed.metadata.resource_version.context("no resourceVersion")?.parse()?;
        ensure!(now > position, "the resourceVersion did not increase: {position}, then {now}");
        position = now;
    }
    until_written(&progress, progress.acknowledged.load(Ordering::Relaxed) + 1).await?;
    progress.stop.store(true, Ordering::Relaxed);
    let mut acknowledged = Vec::new();
    while let Some(written) = writers.join_next().await {
        let written = written??;
        ensure!(
            written.is_sorted_by_key(|version| version.resource_version),
            "the resourceVersions of responses decrease"
        );
        acknowledged.extend(written);
    }

    let listed = api.list(&load()).await?.items.iter().map(Version::of).collect::<Result<Vec<_>>>()?;
    let newest = listed.iter().map(|version| version.resource_version).max().context("nothing was written")?;
    last.set(newest)?;
    let seen =
        tokio::time::timeout(PROGRESS_TIMEOUT, watcher.join_next()).await.context("the watcher never caught up")?;
    let seen = seen.context("there was a watcher")???;

    // `watch` has checked that resourceVersions increase, so there are no duplicate events.
    let by_version: HashMap<u64, &Version> =
        seen.iter().map(|(_, version)| (version.resource_version, version)).collect();
    for version in &acknowledged {
        let event = by_version.get(&version.resource_version);
        ensure!(event == Some(&version), "the watch returned {event:?} instead of the acknowledged {version:?}");
    }
    let mut replayed: BTreeMap<&str, &Version> = BTreeMap::new();
    for (added, version) in &seen {
        let before = replayed.insert(&version.name, version);
        ensure!(
            before.is_none() == *added,
            "wrong event type for {version:?}: added is {added}, the previous version is {before:?}"
        );
    }
    let stored: BTreeMap<&str, &Version> = listed.iter().map(|version| (version.name.as_str(), version)).collect();
    ensure!(replayed == stored, "the events and the list have different objects");
    println!(
        "{KILLS} kills, {} writes acknowledged, {} events seen, {:?}",
        acknowledged.len(),
        seen.len(),
        started.elapsed()
    );
    Ok(())
}
