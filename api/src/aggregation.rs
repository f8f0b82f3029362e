//! Aggregation: group versions that an APIService assigns to an extension API server.
//!
//! [`Aggregator`] runs a `monitor` for each such APIService, which publishes its findings in the snapshot. `proxy` forwards
//! requests. Discovery and OpenAPI use only the snapshot, so they never wait for an extension.

mod documents;
mod monitor;
pub(crate) mod proxy;

use crate::config::FrontProxy;
use crate::follow::follow;
use crate::registry::{Kind, Registry};
use crate::resources::metrics;
use crate::{bootstrap, openapi, outbound};
use api_machinery::status::Status;
use api_machinery::value::str_or_empty;
use api_storage::{ListOptions, WatchOptions};
use futures::StreamExt;
use futures::future::{AbortHandle, Abortable, BoxFuture, FutureExt, abortable};
use futures::stream::FuturesUnordered;
use monitor::Monitor;
use serde_json::Value;
use std::collections::BTreeMap;
use std::convert::Infallible;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Notify, watch};
use tokio_util::sync::CancellationToken;

/// Delay before the next attempt if APIServices cannot be read or written.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// Changes within this time are handled together.
const BATCH_INTERVAL: Duration = Duration::from_millis(100);

/// A group version of another server.
#[derive(Clone, Debug)]
pub(crate) struct Extension {
    pub(crate) group: String,
    pub(crate) version: String,
    pub(crate) group_priority: i64,
    pub(crate) version_priority: i64,
    client: Arc<outbound::Client>,
    pub(crate) findings: Findings,
}

/// The results of this server's checks. The documents are the last known ones.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Findings {
    pub(crate) is_available: bool,
    /// A JSON list in the format of aggregated discovery. Decoded, it could take more than 100 MB.
    pub(crate) resources: Option<Arc<str>>,
    pub(crate) openapi: Option<openapi::Document>,
}

/// The part of an [`Extension`] that is needed to forward a request.
#[derive(Debug)]
pub(crate) struct Route {
    pub(crate) group: String,
    pub(crate) version: String,
    client: Arc<outbound::Client>,
    is_available: bool,
}

impl Extension {
    pub(crate) fn route(&self) -> Route {
        let (group, version) = (self.group.clone(), self.version.clone());
        Route { group, version, client: Arc::clone(&self.client), is_available: self.findings.is_available }
    }

    /// `apis/GROUP/VERSION`
    pub(crate) fn path(&self) -> String {
        format!("apis/{}/{}", self.group, self.version)
    }

    pub(crate) fn is_current(&self) -> bool {
        self.findings.is_available && self.findings.resources.is_some()
    }
}

/// All extensions, by the names of their APIServices.
#[derive(Clone, Debug, Default)]
pub(crate) struct Extensions(BTreeMap<String, Arc<Extension>>);

impl Extensions {
    /// The extensions in effect. While a metrics-server is unavailable, the built-in metrics API serves in its place.
    pub(crate) fn iter(&self) -> impl Iterator<Item = &Extension> {
        self.0.values().map(|one| &**one).filter(|one| one.group != metrics::GROUP || one.is_current())
    }

    /// True if the local kinds of a group version are left out of discovery and OpenAPI.
    pub(crate) fn hide(&self, group: &str, version: &str) -> bool {
        self.iter().any(|one| one.group == group && (one.version == version || group == metrics::GROUP))
    }
}

/// Keeps the extensions in the snapshot, and the APIServices of local group versions, up to date.
pub(crate) struct Aggregator {
    registry: Arc<Registry>,
    identity: watch::Receiver<Option<FrontProxy>>,
    monitored: BTreeMap<String, Monitored>,
    monitors: FuturesUnordered<Abortable<BoxFuture<'static, Infallible>>>,
}

/// The settings of a running monitor. It is replaced when they change.
struct Monitored {
    uid: Value,
    spec: Value,
    identity: Option<FrontProxy>,
    abort: AbortHandle,
}

impl Aggregator {
    /// Reads the APIServices. No request may be served earlier: controllers would take a missing group for a deleted one.
    pub(crate) async fn load(
        registry: Arc<Registry>,
        identity: watch::Receiver<Option<FrontProxy>>,
    ) -> Result<Self, Status> {
        let mut aggregator = Self { registry, identity, monitored: BTreeMap::new(), monitors: FuturesUnordered::new() };
        aggregator.sync().await?;
        is_done(bootstrap::api_services::register(&aggregator.registry, true).await);
        Ok(aggregator)
    }

    pub(crate) async fn run(mut self, stop: CancellationToken) -> Result<(), Status> {
        let (registry, has_news, has_synced) = (Arc::clone(&self.registry), Notify::new(), Notify::new());
        let store = api_services(&registry)?.store()?;
        tokio::select! {
            () = stop.cancelled() => Ok(()),
            never = follow(store, WatchOptions::default(), &has_news) => match never {},
            never = self.keep_monitors(&has_news, &has_synced) => match never {},
            never = keep_registered(&registry, &has_synced) => match never {},
        }
    }

    async fn keep_monitors(&mut self, has_news: &Notify, has_synced: &Notify) -> Infallible {
        let mut has_failed = false;
        loop {
            tokio::select! {
                () = has_news.notified() => {}
                Ok(()) = self.identity.changed() => {}
                () = tokio::time::sleep(RETRY_INTERVAL), if has_failed => {}
                Some(_aborted) = self.monitors.next() => continue,
            }
            has_failed = !is_done(self.sync().await);
            has_synced.notify_one();
        }
    }

    async fn sync(&mut self) -> Result<(), Status> {
        // The monitors must continue meanwhile: they can hold the permits for lists that this read waits for.
        let mut read = pin!(remote_api_services(&self.registry));
        let wanted = loop {
            tokio::select! {
                wanted = &mut read => break wanted?,
                Some(_aborted) = self.monitors.next() => {}
            }
        };
        let identity = self.identity.borrow_and_update().clone();
        let before = self.registry.snapshot();
        let (mut extensions, mut has_changed) = (before.extensions().clone(), false);
        let is_outdated = |name: &String, one: &mut Monitored| {
            one.identity != identity
                || wanted
                    .get(name)
                    .is_none_or(|object| object["spec"] != one.spec || object["metadata"]["uid"] != one.uid)
        };
        for (name, outdated) in self.monitored.extract_if(.., is_outdated) {
            outdated.abort.abort();
            extensions.0.remove(&name);
            has_changed = true;
        }
        for (name, object) in wanted {
            if self.monitored.contains_key(&name) {
                continue;
            }
            let known = before.extensions().0.get(&name).map(|known| known.findings.clone());
            let monitor = Monitor::new(Arc::clone(&self.registry), &object, identity.as_ref(), known);
            extensions.0.insert(name.clone(), Arc::new(monitor.extension.clone()));
            let (running, abort) = abortable(monitor.run().boxed());
            self.monitors.push(running);
            let (uid, spec) = (object["metadata"]["uid"].clone(), object["spec"].clone());
            self.monitored.insert(name, Monitored { uid, spec, identity: identity.clone(), abort });
            has_changed = true;
        }
        if has_changed {
            self.registry.replace_snapshot(|old| old.with_extensions(extensions));
        }
        Ok(())
    }
}

/// Registers the local group versions whenever they or the APIServices have changed.
async fn keep_registered(registry: &Registry, has_news: &Notify) -> Infallible {
    let mut snapshots = registry.snapshots();
    loop {
        tokio::select! {
            () = has_news.notified() => {}
            _ = snapshots.changed() => {}
        }
        tokio::time::sleep(BATCH_INTERVAL).await;
        while !is_done(bootstrap::api_services::register(registry, false).await) {
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }
}

fn is_done(outcome: Result<(), Status>) -> bool {
    outcome.inspect_err(|error| tracing::warn!(%error, "failed to read or write APIServices; retrying")).is_ok()
}

pub(crate) fn api_services(registry: &Registry) -> Result<&Kind, Status> {
    registry.kinds().stored("apiregistration.k8s.io", "apiservices").ok_or_else(Status::unknown_resource)
}

/// The APIServices with a Service, by name. Built-in group versions stay local, so that no APIService can lock out administrators.
async fn remote_api_services(registry: &Registry) -> Result<BTreeMap<String, Value>, Status> {
    let (kind, mut found) = (api_services(registry)?, BTreeMap::new());
    let listed = kind.store()?.list(ListOptions::default()).await.map_err(|error| kind.status(&error, ""))?;
    // Almost all are local, and need not be decoded.
    for stored in
        listed.items.iter().filter(|stored| memchr::memmem::find(&stored.stored_json(), b"\"service\"").is_some())
    {
        let object = stored.decode().map_err(|error| kind.status(&error, stored.name()))?;
        let [group, version] = ["group", "version"].map(|field| str_or_empty(&object, &["spec", field]));
        let is_built_in = registry.kinds().iter().any(|kind| kind.info.group == group && kind.info.version == version);
        if object["spec"]["service"].is_object() && (!is_built_in || group == metrics::GROUP) {
            found.insert(stored.name().to_owned(), object);
        }
    }
    Ok(found)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::registry::Settings;
    use api_storage::{ContinueKey, Storage};
    use store_client::MemoryStore;

    #[tokio::test]
    async fn monitors_run_while_the_api_services_are_read() {
        let storage = Storage::new(Arc::new(MemoryStore::new()), ContinueKey::new(b"test"));
        let settings = Settings { service_cidr: "10.96.0.0/24".parse().unwrap(), node_ports: 30_000..=30_099 };
        let registry = Arc::new(Registry::new(crate::resources::TABLE, &storage, Arc::default(), &settings));
        let (has_run, seen) = watch::channel(false);
        let monitor = async move {
            has_run.send_replace(true);
            std::future::pending().await
        };
        let monitors = FuturesUnordered::from_iter([abortable(monitor.boxed()).0]);
        let identity = watch::channel(None).1;
        let mut aggregator = Aggregator { registry, identity, monitored: BTreeMap::new(), monitors };
        assert!(futures::poll!(pin!(aggregator.sync())).is_pending(), "the cache is not filled yet");
        assert!(*seen.borrow());
    }
}
