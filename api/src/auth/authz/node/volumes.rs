//! Finds the claim that a PersistentVolume is bound to, and the secrets and tokens that a kubelet needs to mount it.

use super::pods::Claims;
use crate::auth::extract::Extract;
use crate::auth::tokens::TOKEN_BYTES_MAX;
use crate::registry::lane::BRIEF_OBJECT_BYTES_MAX;
use crate::resources::core::persistent_volume::mount_secrets;
use crate::resources::core::pod::references::{Referenced, references};
use api_machinery::meta;
use api_machinery::value::{items_at, str_at, str_or_empty};
use api_storage::{EncodingKey, FairSemaphore, Resource, ResourceStore, Storage, StorageError, Stored};
use serde_json::Value;
use std::sync::{Arc, Weak};

/// No object has a longer name. References to objects are not always validated.
const NAME_BYTES_MAX: usize = 253;

const ATTACHED_TO: EncodingKey = EncodingKey("auth/attached-to");
const AUDIENCES: EncodingKey = EncodingKey("auth/audiences");
const DRIVER: EncodingKey = EncodingKey("auth/driver");
const MOUNT: EncodingKey = EncodingKey("auth/mount");
const VOLUME_NAME: EncodingKey = EncodingKey("auth/volume-name");

/// The volumes and claims of the cluster, read from their caches.
#[derive(Debug)]
pub(super) struct Volumes {
    volumes: ResourceStore,
    claims: ResourceStore,
    attachments: ResourceStore,
    drivers: ResourceStore,
    /// Namespaces take turns to decode their claims.
    turns: FairSemaphore,
}

/// Limits the claims that one lookup decodes to [`BRIEF_OBJECT_BYTES_MAX`]. Further undecoded claims count as unbound.
#[derive(Debug, Default)]
pub(super) struct Budget {
    decoded_bytes: usize,
    skipped: Vec<Weak<Stored>>,
}

impl Budget {
    pub(super) fn has_skipped(&self) -> bool {
        !self.skipped.is_empty()
    }

    /// True if the lookup may read the claim. Otherwise records it for [`Volumes::decode_skipped`].
    fn allows(&mut self, claim: &Arc<Stored>) -> bool {
        let bytes = if claim.encoding(VOLUME_NAME).is_some() { 0 } else { claim.json_bytes_max() };
        if self.decoded_bytes + bytes > BRIEF_OBJECT_BYTES_MAX {
            self.skipped.push(Arc::downgrade(claim));
            return false;
        }
        self.decoded_bytes += bytes;
        true
    }
}

/// Namespace and name of an object.
pub(super) type Place<'a> = (&'a str, &'a str);

impl Volumes {
    pub(super) fn new(storage: &Storage) -> Self {
        let resource =
            |resource, kind, namespaced| storage.resource(Resource::new("", "v1", resource, kind, namespaced));
        Self {
            volumes: resource("persistentvolumes", "PersistentVolume", false),
            claims: resource("persistentvolumeclaims", "PersistentVolumeClaim", true),
            attachments: storage.resource(Resource::new(
                "storage.k8s.io",
                "v1",
                "volumeattachments",
                "VolumeAttachment",
                false,
            )),
            drivers: storage.resource(Resource::new("storage.k8s.io", "v1", "csidrivers", "CSIDriver", false)),
            turns: FairSemaphore::new(1),
        }
    }

    /// Waits until the caches contain every object that was written before the call.
    pub(super) async fn catch_up(&self) -> Result<(), StorageError> {
        tokio::try_join!(self.volumes.catch_up(), self.claims.catch_up(), self.attachments.catch_up()).map(drop)
    }

    /// True if the volume is bound to one of these claims.
    pub(super) fn is_bound(&self, volume: &str, claims: Claims<'_>) -> bool {
        let volume = self.volumes.cached_object(None, volume);
        volume.is_some_and(|volume| claims.contains_any(&[Mount::of(&volume).claim()]))
    }

    /// True if the attachment is for this node.
    pub(super) fn is_attached(&self, attachment: &str, node: &str) -> bool {
        let attachment = self.attachments.cached_object(None, attachment);
        attachment.is_some_and(|attachment| name_in_spec(&attachment, ATTACHED_TO, "nodeName").first() == node)
    }

    /// True if a kubelet needs the secret to mount the volume of one of these claims.
    pub(super) fn need_secret(&self, secret: Place<'_>, claims: Claims<'_>, budget: &mut Budget) -> bool {
        let volume_of = |(namespace, name): Place<'_>, budget: &mut Budget| {
            let claim = self.claims.cached_object(Some(namespace), name).filter(|claim| budget.allows(claim))?;
            self.volume_of(&claim)
        };
        // The pods of a tenant can name far more claims than the cluster has volumes.
        let has_many_claims = claims.count() as u64 > self.volumes.cached_objects().unwrap_or(0);
        let mut volumes: Vec<Arc<Stored>> = Vec::new();
        if !has_many_claims {
            volumes.extend(claims.places().filter_map(|claim| volume_of(claim, budget)));
        }
        // Starting from the volumes avoids most claims: only those whose volume names the secret are decoded.
        if has_many_claims || budget.has_skipped() {
            budget.skipped.clear();
            volumes = self.volumes.cached_in("").into_iter().flatten().collect();
        }
        let with_secret = |volume: Arc<Stored>| {
            let mount = Mount::of(&volume);
            let has_secret = mount.places().skip(1).any(|own| own == secret);
            let is_needed =
                has_secret && volume_of(mount.claim(), budget).is_some_and(|bound| bound.name() == volume.name());
            is_needed.then_some(mount)
        };
        let mounts: Vec<Mount> = volumes.into_iter().filter_map(with_secret).collect();
        let mut wanted: Vec<Place<'_>> = mounts.iter().map(Mount::claim).collect();
        wanted.sort_unstable();
        claims.contains_any(&wanted)
    }

    /// Decodes the claims that a lookup has skipped, so that the next one finds their volumes.
    pub(super) async fn decode_skipped(&self, budget: Budget) {
        for claim in budget.skipped.iter().filter_map(Weak::upgrade) {
            self.decode_in_turn(claim).await;
        }
    }

    /// Returns the claim if it was decoded before. Otherwise waits for a turn, and decodes the version that the cache has then.
    async fn decode_in_turn(&self, claim: Arc<Stored>) -> Option<Arc<Stored>> {
        if claim.encoding(VOLUME_NAME).is_some() {
            return Some(claim);
        }
        let (namespace, name) = (claim.namespace()?.to_owned(), claim.name().to_owned());
        // Otherwise each waiting request could keep another version in memory.
        drop(claim);
        let _turn = self.turns.acquire_for(&namespace).await;
        tokio::task::yield_now().await;
        let claim = self.claims.cached_object(Some(&namespace), &name)?;
        volume_name(&claim);
        Some(claim)
    }

    /// True if the CSI driver of one of the pod's volumes requests tokens for the audience.
    /// Fails if the caches show no such driver and could not catch up.
    pub(super) async fn drivers_request_token(&self, pod: &Value, audience: &str) -> Result<bool, StorageError> {
        let caught_up = tokio::try_join!(self.catch_up(), self.drivers.catch_up());
        let requests = |driver: &str| {
            let Some(driver) = self.drivers.cached_object(None, driver) else { return false };
            let audiences = Extract::of(&driver, AUDIENCES, TOKEN_BYTES_MAX, |driver| {
                let requests = items_at(driver, &["spec", "tokenRequests"]).iter();
                requests.map(|request| str_or_empty(request, &["audience"])).collect()
            });
            audiences.texts().any(|own| own == audience)
        };
        let volumes = items_at(pod, &["spec", "volumes"]);
        if volumes.iter().filter_map(|volume| str_at(volume, &["csi", "driver"])).any(requests) {
            return Ok(true);
        }
        let names = references(pod).into_iter().filter(|(kind, _)| *kind == Referenced::PersistentVolumeClaim);
        for (_, name) in names {
            let Some(claim) = self.claims.cached_object(Some(meta::namespace(pod)), name.as_str()) else { continue };
            let Some(claim) = self.decode_in_turn(claim).await else { continue };
            if self.volume_of(&claim).is_some_and(|volume| requests(driver_of(&volume).first())) {
                return Ok(true);
            }
        }
        caught_up.map(|_| false)
    }

    /// The volume that a claim names.
    fn volume_of(&self, claim: &Stored) -> Option<Arc<Stored>> {
        self.volumes.cached_object(None, volume_name(claim).first())
    }
}

fn volume_name(claim: &Stored) -> Extract {
    name_in_spec(claim, VOLUME_NAME, "volumeName")
}

fn name_in_spec(object: &Stored, key: EncodingKey, field: &str) -> Extract {
    Extract::of(object, key, NAME_BYTES_MAX, |object| vec![str_or_empty(object, &["spec", field])])
}

fn driver_of(volume: &Stored) -> Extract {
    Extract::of(volume, DRIVER, NAME_BYTES_MAX, |volume| vec![str_or_empty(volume, &["spec", "csi", "driver"])])
}

/// The objects that a volume refers to.
struct Mount(Extract);

impl Mount {
    fn of(volume: &Stored) -> Self {
        Self(Extract::of(volume, MOUNT, NAME_BYTES_MAX, |volume| {
            let claim = ["namespace", "name"].map(|key| str_or_empty(volume, &["spec", "claimRef", key]));
            let secrets = mount_secrets(&volume["spec"]).into_iter().flat_map(|(namespace, name)| [namespace, name]);
            claim.into_iter().chain(secrets).collect()
        }))
    }

    fn claim(&self) -> Place<'_> {
        self.places().next().unwrap_or_default()
    }

    /// The claim, followed by the secrets.
    fn places(&self) -> impl Iterator<Item = Place<'_>> {
        let mut texts = self.0.texts();
        std::iter::from_fn(move || texts.next().zip(texts.next()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use api_storage::{ContinueKey, NewObject};

    #[tokio::test]
    async fn a_claim_is_not_kept_while_it_waits_for_a_turn() {
        let volumes =
            Volumes::new(&Storage::new(Arc::new(store_client::MemoryStore::new()), ContinueKey::new(b"test")));
        let value = serde_json::json!({"metadata": {"name": "c", "namespace": "n"}});
        volumes
            .claims
            .create(Some("n"), "c", NewObject { value: &value, fields: Default::default() }, None)
            .await
            .unwrap();
        volumes.catch_up().await.unwrap();
        let claim = volumes.claims.cached_object(Some("n"), "c").unwrap();
        let references = Arc::strong_count(&claim);

        let budget = Budget { skipped: vec![Arc::downgrade(&claim)], ..Budget::default() };
        let mut decoding = Box::pin(volumes.decode_skipped(budget));
        assert!(futures::poll!(&mut decoding).is_pending());
        assert_eq!(Arc::strong_count(&claim), references);
        decoding.await;
        assert!(claim.encoding(VOLUME_NAME).is_some());
    }
}
