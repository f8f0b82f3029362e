//! Reads the limit of volumes again from each driver whose CSIDriver has `nodeAllocatableUpdatePeriodSeconds`: periodically,
//! and when an attachment exceeds it.

use super::Csi;
use super::driver::Driver;
use super::record::Record;
use crate::api_request::request;
use crate::tasks::blocking;
use futures::stream::{FuturesUnordered, StreamExt};
use k8s_openapi::api::storage::v1::{CSIDriver, VolumeAttachment};
use kube::Api;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;
use tonic::Code;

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

    /// Returns the name of a volume of the pod that failed to attach with `ResourceExhausted`, and reads its driver's limit again.
    /// Only drivers with `nodeAllocatableUpdatePeriodSeconds` are checked.
    pub(crate) async fn check_limits(&self, uid: &str) -> Option<String> {
        let (root, uid) = (self.root.clone(), uid.to_owned());
        let records = blocking(move || Ok(Record::of_pod(&root, &uid))).await.ok()?;
        // Thousands of volumes can name the same claim.
        let by_attachment: BTreeMap<String, Record> = records
            .into_iter()
            .flatten()
            .filter(|record| record.is_attached)
            .map(|record| (record.attachment_name(&self.node_name), record))
            .collect();
        for (attachment, record) in by_attachment {
            if self.update_period(&record.driver).await.is_some()
                && self.attach_error(&attachment).await == Some(Code::ResourceExhausted)
            {
                if let Ok(driver) = self.driver(&record.driver) {
                    update_limit(&record.driver, &driver).await;
                }
                return Some(record.name);
            }
        }
        None
    }

    async fn attach_error(&self, name: &str) -> Option<Code> {
        let attachments = Api::<VolumeAttachment>::all(self.client.clone());
        let object = request("get the VolumeAttachment", attachments.get(name)).await;
        let object = object.inspect_err(|error| tracing::debug!(name, "{error}; retrying")).ok()?;
        object.status.filter(|status| !status.attached)?.attach_error?.error_code.map(Code::from)
    }

    /// Ends after the driver was removed or replaced.
    async fn follow_limit(&self, name: String, driver: Arc<Driver>) {
        let mut read_at = Instant::now();
        while self.driver(&name).is_ok_and(|current| Arc::ptr_eq(&current, &driver)) {
            let period = self.update_period(&name).await.unwrap_or(Duration::MAX);
            if read_at.elapsed() >= period {
                update_limit(&name, &driver).await;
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

async fn update_limit(name: &str, driver: &Driver) {
    if let Err(error) = driver.update_limit().await {
        tracing::warn!(driver = name, error, "failed to read the limit of volumes; keeping the old one");
    }
}
