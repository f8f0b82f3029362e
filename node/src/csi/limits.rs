//! Reads the limit of volumes again from each driver whose CSIDriver has `nodeAllocatableUpdatePeriodSeconds`.

use super::Csi;
use super::driver::Driver;
use crate::api_request::request;
use futures::stream::{FuturesUnordered, StreamExt};
use k8s_openapi::api::storage::v1::CSIDriver;
use kube::Api;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Longest time between two reads of a CSIDriver, whose period can change.
const CHECK_PERIOD: Duration = Duration::from_secs(60);

impl Csi {
    /// Runs until the future is dropped. A driver that hangs does not delay the others.
    pub(super) async fn update_limits(&self) {
        let (mut drivers, mut running) = (self.drivers.subscribe(), FuturesUnordered::new());
        let mut known = Vec::new();
        loop {
            let current = drivers.borrow_and_update().clone();
            for (name, driver) in &current {
                if !known.iter().any(|old| Arc::ptr_eq(old, driver)) {
                    running.push(self.follow_limit(name.clone(), Arc::clone(driver)));
                }
            }
            known = current.into_values().collect();
            tokio::select! {
                Some(()) = running.next() => {}
                _ = drivers.changed() => {}
            }
        }
    }

    /// Ends after the driver was removed or replaced.
    async fn follow_limit(&self, name: String, driver: Arc<Driver>) {
        let mut read_at = Instant::now();
        while self.driver(&name).is_ok_and(|current| Arc::ptr_eq(&current, &driver)) {
            let period = self.update_period(&name).await.unwrap_or(Duration::MAX);
            if read_at.elapsed() >= period {
                if let Err(error) = driver.update_limit().await {
                    tracing::warn!(driver = name, error, "failed to read the limit of volumes; keeping the old one");
                }
                read_at = Instant::now();
            }
            tokio::time::sleep(period.saturating_sub(read_at.elapsed()).min(CHECK_PERIOD)).await;
        }
    }

    async fn update_period(&self, name: &str) -> Option<Duration> {
        let object = request("get the CSIDriver", Api::<CSIDriver>::all(self.client.clone()).get_opt(name)).await;
        let object = object.inspect_err(|error| tracing::debug!(driver = name, "{error}; retrying")).ok()??;
        let seconds = object.spec.node_allocatable_update_period_seconds.filter(|seconds| *seconds > 0)?;
        Some(Duration::from_secs(seconds.unsigned_abs()))
    }
}
