//! Finds the claim that a PersistentVolume is bound to, and the secrets and tokens that a kubelet needs to mount it.

use super::pods::Claims;
use crate::auth::extract::Extract;
use crate::auth::tokens::TOKEN_BYTES_MAX;
use crate::resources::core::persistent_volume::mount_secrets;
use crate::resources::core::pod::references::{Referenced, references};
use api_machinery::meta;
use api_machinery::value::{items_at, str_at, str_or_empty};
use api_storage::{EncodingKey, Resource, ResourceStore, Storage, StorageError, Stored};
use serde_json::Value;
use std::sync::Arc;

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
    pub(super) fn need_secret(&self, secret: Place<'_>, claims: Claims<'_>) -> bool {
        let with_secret = |volume: Arc<Stored>| {
            let mount = Mount::of(&volume);
            let has_secret = mount.places().skip(1).any(|own| own == secret);
            let is_needed =
                has_secret && self.volume_of(mount.claim()).is_some_and(|bound| bound.name() == volume.name());
            is_needed.then_some(mount)
        };
        // The pods of a tenant can name far more claims than the cluster has volumes.
        let mounts: Vec<Mount> = if claims.count() as u64 > self.volumes.cached_objects().unwrap_or(0) {
            self.volumes.cached_in("").into_iter().flatten().filter_map(with_secret).collect()
        } else {
            claims.places().filter_map(|claim| self.volume_of(claim)).filter_map(with_secret).collect()
        };
        let mut wanted: Vec<Place<'_>> = mounts.iter().map(Mount::claim).collect();
        wanted.sort_unstable();
        claims.contains_any(&wanted)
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
        let volumes = items_at(pod, &["spec", "volumes"]).iter();
        let claims = references(pod).into_iter().filter(|(kind, _)| *kind == Referenced::PersistentVolumeClaim);
        let mut claimed = claims.filter_map(|(_, claim)| self.volume_of((meta::namespace(pod), claim.as_str())));
        let is_requested = volumes.filter_map(|volume| str_at(volume, &["csi", "driver"])).any(requests)
            || claimed.any(|volume| requests(driver_of(&volume).first()));
        if is_requested { Ok(true) } else { caught_up.map(|_| false) }
    }

    /// The volume that a claim names.
    fn volume_of(&self, (namespace, name): Place<'_>) -> Option<Arc<Stored>> {
        let claim = self.claims.cached_object(Some(namespace), name)?;
        self.volumes.cached_object(None, name_in_spec(&claim, VOLUME_NAME, "volumeName").first())
    }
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
