//! Stages and publishes a volume for a pod.

use super::driver::{Ability, Driver};
use super::messages::{Map, Publish, Stage};
use super::record::Record;
use super::volume::{CONTEXT, Volume};
use super::{Csi, shown};
use crate::api_request::{API_MAX, request};
use crate::pods::observed::uid;
use crate::rpc::Failure;
use crate::tasks::blocking;
use crate::volumes::ownership::Ownership;
use crate::volumes::{claims, in_volumes, mounts};
use k8s_openapi::api::core::v1::{Node, Pod, Secret, SecretReference, ServiceAccountTokenProjection};
use k8s_openapi::api::storage::v1::{CSIDriver, CSIDriverSpec, VolumeAttachment};
use kube::Api;
use serde_json::json;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};
use tokio::sync::OwnedMutexGuard;

/// Checks of an attachment before the pod gets an event and its worker tries again.
const ATTACHMENT_CHECKS: u32 = 10;
const ATTACHMENT_PAUSE: Duration = Duration::from_millis(500);

/// The lock of a volume, and its driver.
struct Locked {
    driver: Arc<Driver>,
    _lock: OwnedMutexGuard<()>,
}

impl Csi {
    /// Provides the volume `name` of a pod. Later calls, with `is_published`, expand it and republish it if the driver
    /// requires that.
    pub(crate) async fn set_up(
        &self,
        pod: &Pod,
        name: &str,
        volume: &Volume,
        is_published: bool,
    ) -> Result<(), String> {
        let driver = self.driver(&volume.source.driver)?;
        let objects = Api::<CSIDriver>::all(self.client.clone());
        let rules =
            request("get the CSIDriver", objects.get_opt(&volume.source.driver)).await?.unwrap_or_default().spec;
        volume.check_mode(&rules)?;
        let record = Record {
            pod_uid: uid(pod).to_owned(),
            name: name.to_owned(),
            driver: volume.source.driver.clone(),
            handle: volume.source.volume_handle.clone(),
            is_attached: volume.claim.is_some() && rules.attach_required != Some(false),
        };
        let locked = Arc::new(Locked { driver: Arc::clone(&driver), _lock: self.lock(&record).await });
        // Only the volume in the record is released, so another one would stay attached forever.
        if record.has_conflict(&self.root).map_err(shown)? {
            return Err(claims::REPLACED.to_owned());
        }
        let ownership = Ownership::of(pod);
        let is_staged = volume.claim.is_some() && driver.can(Ability::Stage);
        let mut publish = Publish {
            volume_id: record.handle.clone(),
            staging_target_path: if is_staged { driver.path(&record.staging()) } else { String::new() },
            target_path: driver.path(&record.target()),
            volume_capability: Some(volume.capability(&driver, ownership.map(|it| it.group))),
            readonly: volume.source.read_only == Some(true),
            volume_context: volume.context(pod, &rules),
            ..Publish::default()
        };
        if !is_published || rules.requires_republish == Some(true) {
            publish.secrets = self.secrets(volume.source.node_publish_secret_ref.as_ref()).await?;
            self.add_tokens(pod, &rules, &mut publish).await?;
            self.write_record(&record).await?;
            publish.publish_context = self.until_attached(&record).await?;
            if is_staged && !is_published {
                self.stage(&locked, &record, volume, publish.clone()).await?;
            }
            self.publish(&locked, &record, publish.clone()).await?;
            self.check_target(&record)?;
        }
        // The change of ownership can take minutes, and the other pods of the volume need the lock. The record keeps it staged.
        drop(locked);
        if let Some(ownership) = ownership.filter(|_| !is_published && volume.takes_group(&driver, &rules)) {
            let (id, target) = (record.unique_name(), self.root.join(record.target()));
            // Concurrent changes would repeat the work, or leave a mix of two groups.
            let _lock = self.locks.lock(format!("fsGroup of {id}")).await;
            in_volumes(pod, true, move |abandoned| ownership.apply(&id, &target, &abandoned))
                .await
                .map_err(|error| format!("failed to apply fsGroup: {error}"))?;
        }
        self.expand(&driver, &record, volume, publish).await
    }

    async fn write_record(&self, record: &Record) -> Result<(), String> {
        let name = record.unique_name();
        if record.is_attached || !self.in_use.borrow().contains(&name) {
            return record.write(&self.root).map_err(shown);
        }
        // The CSIDriver now has `attachRequired: false`. If pods only waited for the attachment, the volume leaves `volumesInUse`, so
        // that the controller can delete the VolumeAttachment. If the attachment is in use, this record keeps it, too.
        let records = self.records_of_volume(record).await?;
        // A record without an attachment shows that the volume was not yet staged when the CSIDriver changed.
        let is_staged = record.may_be_staged(&self.root) && records.iter().all(|other| other.is_attached);
        let is_published = records.iter().any(|other| other.is_attached && !other.is_unpublished(&self.root));
        Record { is_attached: is_staged || is_published, ..record.clone() }.write(&self.root).map_err(shown)?;
        if !self.records_of_volume(record).await?.iter().any(|other| other.is_attached) {
            self.in_use.send_if_modified(|names| names.remove(&name));
        }
        Ok(())
    }

    async fn stage(
        &self,
        locked: &Arc<Locked>,
        record: &Record,
        volume: &Volume,
        publish: Publish,
    ) -> Result<(), String> {
        let Publish { volume_id, publish_context, staging_target_path, volume_capability, .. } = publish;
        let secrets = self.secrets(volume.source.node_stage_secret_ref.as_ref()).await?;
        let volume_context = volume.source.volume_attributes.clone().unwrap_or_default();
        let stage =
            Stage { volume_id, publish_context, staging_target_path, volume_capability, secrets, volume_context };
        let (folder, is_first) = (self.root.join(record.staging()), !record.may_be_staged(&self.root));
        blocking(move || create_mount_point(&folder)).await.map_err(shown)?;
        let Err(failure) = self.run_to_end(locked, "NodeStageVolume", stage).await else { return Ok(()) };
        if is_first && failure.final_code.is_some() {
            record.remove_staging(&self.root);
        }
        Err(failure.message)
    }

    async fn publish(&self, locked: &Arc<Locked>, record: &Record, publish: Publish) -> Result<(), String> {
        let is_first = record.is_unpublished(&self.root);
        record.set_unpublished(&self.root, false).map_err(shown)?;
        let Err(failure) = self.run_to_end(locked, "NodePublishVolume", publish).await else { return Ok(()) };
        // A driver can fail after it has mounted the volume.
        let target = self.root.join(record.target());
        if is_first && failure.final_code.is_some() && !mounts::is_mounted_async(&target).await.map_err(shown)? {
            record.set_unpublished(&self.root, true).map_err(shown)?;
        }
        Err(failure.message)
    }

    /// Makes a call that keeps the lock until it ends, even if its pod is deleted. Most drivers do not stop a cancelled call, so
    /// the volume could otherwise be released and detached while it is formatted or mounted.
    async fn run_to_end(
        &self,
        locked: &Arc<Locked>,
        method: &'static str,
        request: impl prost::Message + 'static,
    ) -> Result<(), Failure> {
        let locked = Arc::clone(locked);
        self.finisher.run(async move { locked.driver.run(method, request).await }).await
    }

    /// Fails if the driver has published a volume only in its own container. The pod would get an empty folder, which is deleted with it.
    fn check_target(&self, record: &Record) -> Result<(), String> {
        if record.has_target(&self.root).map_err(shown)? {
            return Ok(());
        }
        let target = self.root.join(record.target());
        Err(format!(
            "NodePublishVolume succeeded, but {} does not exist; check the driver's kubelet directory",
            target.display()
        ))
    }

    /// Returns the metadata of the volume's attachment.
    async fn until_attached(&self, record: &Record) -> Result<Map, String> {
        if !record.is_attached {
            return Ok(Map::new());
        }
        self.in_use.send_modify(|names| names.extend([record.unique_name()]));
        for _ in 0..ATTACHMENT_CHECKS {
            if let Some(metadata) = self.attachment(record).await? {
                return Ok(metadata);
            }
            tokio::time::sleep(ATTACHMENT_PAUSE).await;
        }
        Err("the volume is not attached to the node yet".to_owned())
    }

    async fn attachment(&self, record: &Record) -> Result<Option<Map>, String> {
        let node = request("get the node", Api::<Node>::all(self.client.clone()).get(&self.node_name)).await?;
        let (status, name) = (node.status.unwrap_or_default(), record.unique_name());
        // The controller removes a volume from `volumesAttached` before it detaches it, and only if it is not in use.
        if !status.volumes_in_use.unwrap_or_default().contains(&name)
            || !status.volumes_attached.iter().flatten().any(|one| one.name == name)
        {
            return Ok(None);
        }
        let (attachments, name) =
            (Api::<VolumeAttachment>::all(self.client.clone()), record.attachment_name(&self.node_name));
        let VolumeAttachment { metadata, status, .. } =
            request("get the VolumeAttachment", attachments.get(&name)).await?;
        let status = status.filter(|status| status.attached && metadata.deletion_timestamp.is_none());
        Ok(status.map(|status| status.attachment_metadata.unwrap_or_default()))
    }

    pub(super) async fn secrets(&self, reference: Option<&SecretReference>) -> Result<Map, String> {
        let Some(SecretReference { name: Some(name), namespace: Some(namespace) }) = reference else {
            return Ok(Map::new());
        };
        // As in Kubernetes, the API does not validate `nodeStageSecretRef`.
        let secrets = Api::<Secret>::namespaced(self.client.clone(), namespace);
        let secret = request("get the secret", secrets.get(name)).await?;
        Ok(secret
            .data
            .into_iter()
            .flatten()
            .map(|(key, value)| (key, String::from_utf8_lossy(&value.0).into()))
            .collect())
    }

    /// Adds the service account tokens that the driver requests, as JSON by audience.
    async fn add_tokens(&self, pod: &Pod, rules: &CSIDriverSpec, publish: &mut Publish) -> Result<(), String> {
        let Some(requests) = rules.token_requests.as_ref().filter(|all| !all.is_empty()) else { return Ok(()) };
        let tokens = Arc::clone(self.tokens.lock().entry(uid(pod).to_owned()).or_default());
        let (mut tokens, mut all) = (tokens.lock().await, json!({}));
        for wanted in requests {
            let projection = ServiceAccountTokenProjection {
                audience: Some(wanted.audience.clone()).filter(|audience| !audience.is_empty()),
                expiration_seconds: wanted.expiration_seconds,
                ..ServiceAccountTokenProjection::default()
            };
            let response = tokio::time::timeout(API_MAX, tokens.get(&self.client, pod, &projection)).await;
            let (token, expires) = response.map_err(|_| "failed to fetch token: the API server does not respond")??;
            all[&wanted.audience] = json!({ "token": token, "expirationTimestamp": expires.to_string() });
        }
        let is_secret = rules.service_account_token_in_secrets == Some(true);
        let field = if is_secret { &mut publish.secrets } else { &mut publish.volume_context };
        field.insert(format!("{CONTEXT}serviceAccount.tokens"), all.to_string());
        Ok(())
    }
}

/// Unlike `create_dir_all`, does not access an existing folder. Its mount can hang, or be broken until the driver repairs it.
fn create_mount_point(folder: &Path) -> io::Result<()> {
    folder.parent().map_or(Ok(()), fs::create_dir_all)?;
    fs::create_dir(folder)
        .or_else(|error| if error.kind() == io::ErrorKind::AlreadyExists { Ok(()) } else { Err(error) })
}
