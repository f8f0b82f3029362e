//! Keeps the webhooks and policies of a running server up to date.

use super::config::{Compiler, Config, RESOURCES};
use super::{GROUP, type_check};
use crate::follow::{RETRY_INTERVAL, follow};
use crate::outbound::turns::Turns;
use crate::registry::Registry;
use api_machinery::status::Status;
use api_storage::{ListOptions, Stored, WatchOptions};
use futures::future::join_all;
use parking_lot::RwLock;
use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use tokio::sync::{Mutex, Notify};
use tokio_util::sync::CancellationToken;

#[derive(Debug, Default)]
pub(crate) struct Dynamic {
    config: RwLock<Option<Arc<Config>>>,
    /// Separate from `config`, so that each write can read it without a lock.
    has_webhooks: AtomicBool,
    /// Locked during a whole load, so that an older configuration never replaces a newer one.
    compiler: Mutex<Compiler>,
    /// Limits the connections of a user that are being admitted.
    pub(super) connections: Turns,
}

impl Dynamic {
    pub(super) fn config(&self) -> Option<Arc<Config>> {
        self.config.read().clone()
    }

    pub(crate) fn has_webhooks(&self) -> bool {
        self.has_webhooks.load(Relaxed)
    }

    /// Reads the current objects. A server does so before it accepts requests, so that none evades admission.
    ///
    /// # Errors
    /// An object cannot be read; the previous configuration stays in effect.
    pub(crate) async fn load(registry: &Registry) -> Result<(), Status> {
        let this = registry.dynamic_admission();
        let mut compiler = this.compiler.lock().await;
        let mut objects: [Vec<Arc<Stored>>; 6] = Default::default();
        for ((resource, plugin), objects) in RESOURCES.iter().zip(&mut objects) {
            let Some(kind) = registry.kinds().stored(GROUP, resource).filter(|_| registry.plugins().has(*plugin))
            else {
                continue;
            };
            *objects = kind.store()?.list(ListOptions::default()).await.map_err(|error| kind.status(&error, ""))?.items;
        }
        let config = compiler.compile(&objects, registry.plugins()).map_err(Status::internal_error)?;
        let has_webhooks = |config: &Config| config.mutating_webhooks.len() + config.validating_webhooks.len() > 0;
        this.has_webhooks.store(config.as_ref().is_some_and(has_webhooks), Relaxed);
        *this.config.write() = config.map(Arc::new);
        Ok(())
    }

    /// Follows changes, and writes the status of policies, until `stop` is cancelled.
    pub(crate) async fn run(registry: Arc<Registry>, stop: CancellationToken) -> Result<(), Infallible> {
        let has_news = Notify::new();
        let stores =
            RESOURCES.iter().filter_map(|(resource, _)| registry.kinds().stored(GROUP, resource)?.store().ok());
        let watches =
            join_all(stores.map(|store| follow(store, WatchOptions::default(), &has_news)).collect::<Vec<_>>());
        let reload = async {
            loop {
                has_news.notified().await;
                if let Err(error) = Self::load(&registry).await.and(type_check::report(&registry).await) {
                    tracing::warn!(%error, "failed to update admission webhooks and policies; retrying");
                    tokio::time::sleep(RETRY_INTERVAL).await;
                    has_news.notify_one();
                }
            }
        };
        stop.run_until_cancelled(futures::future::join(watches, reload)).await;
        Ok(())
    }
}
