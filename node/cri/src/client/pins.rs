//! Gives each image a name that no pull can change, so that its ID determines the files of a container.
//!
//! containerd takes these files from the current target of the image's first name. A tenant can add a tag of their own registry to any
//! public image, and then move that tag to other content with a pull that fails half way. The tag stays the first name.
//!
//! A *pin* is a name with both a tag and a digest. Such names are sorted first, and a pull never creates one.
//! Users of the [`Client`] do not see pins. They are removed with their image, and are unrelated to the CRI field `pinned`.
//!
//! CRI learns of a pin in its event loop, which a tenant can block. So a container is also created without a pin, and its layers are
//! checked before it starts.

use super::{CALL_TIMEOUT, Client, call, convert, proto};
use crate::image::Importer;
use crate::runtime::{Error, ErrorKind, Result, Runtime};
use std::time::Duration;
use tokio::time::Instant;

/// Beginning of a pin's tag. The digits of the image's ID follow.
const TAG_PREFIX: &str = ":raftsman-pin-";
/// Repository in the pin of an image that has no digest, such as an imported one. Its ID takes the place of the digest.
const NO_REPOSITORY: &str = "raftsman.local/pin@";
/// Time after which no further attempt to add a pin begins.
const ATTEMPTS_TIME_MAX: Duration = Duration::from_secs(20);
/// Longest wait of one attempt until CRI lists the pin.
const LISTING_MAX: Duration = Duration::from_secs(2);
const LISTING_PERIOD: Duration = Duration::from_millis(20);
/// Time that CRI gets to repair the names of an image.
const REPAIR_PAUSE: Duration = Duration::from_millis(200);

/// A part of the verbose status of an image in containerd.
#[derive(serde::Deserialize)]
struct ImageInfo {
    #[serde(rename = "chainID")]
    chain_id: String,
}

impl Client {
    /// Adds a pin to an image of the agent's own containerd, unless it has one. After an error, the files that containerd
    /// takes for the image can be those of another one.
    pub(super) async fn pin(&self, name: &str) -> Result<()> {
        let Some(importer) = &self.importer else { return Ok(()) };
        let image = self.existing_image(name).await?;
        // Includes the wait for the lock. Otherwise, on a full disk, the retries of all pods with this image would add up.
        let deadline = Instant::now() + ATTEMPTS_TIME_MAX;
        let _lock = self.pin_locks.of(&image.id).lock_owned().await;
        let mut names = image.repo_tags.iter().chain(&image.repo_digests).cycle();
        while self.find_pin(&image.id).await?.is_none() {
            let Err(error) = self.add_pin(importer, &image).await else { break };
            // Let CRI register the ID as a name again. It is missing after an import over an existing tag, and a failed pull can point it
            // to an incomplete index.
            let Some(other) = names.next().filter(|_| Instant::now() < deadline) else { return Err(error) };
            if let Err(error) = importer.add_id_as_name(other).await {
                tracing::debug!(%error, "failed to repair the names of an image; trying its next name");
            }
            tokio::time::sleep(REPAIR_PAUSE).await;
        }
        Ok(())
    }

    /// Checks that a new container has the files of its image, and removes it otherwise.
    pub(super) async fn check_layers_or_remove(&self, container: &str, image: &str) -> Result<()> {
        let Err(error) = self.check_layers(container, image).await else { return Ok(()) };
        if let Err(error) = self.remove_container(container).await {
            // The agent never starts a container that it has not just created.
            tracing::warn!(container, %error, "failed to remove a container whose layers were rejected");
        }
        Err(error)
    }

    /// Compares chain IDs: digests over all layers. That of an image follows from its ID, and containerd verifies it when it unpacks.
    async fn check_layers(&self, container: &str, image: &str) -> Result<()> {
        let Some(importer) = &self.importer else { return Ok(()) };
        let request = proto::ImageStatusRequest { image: Some(convert::image_spec(image)), verbose: true };
        let status = call(request, CALL_TIMEOUT, async |call| self.images.clone().image_status(call).await).await?;
        let info = status.info.get("info").and_then(|json| serde_json::from_str::<ImageInfo>(json).ok());
        let missing = || Error::new(ErrorKind::Other, format!("containerd reports no chain ID for the image {image}"));
        if info.ok_or_else(missing)?.chain_id == importer.parent_of_snapshot(container).await? {
            return Ok(());
        }
        let message =
            format!("a name of the image {image} leads to the files of another image; pull or import it again");
        Err(Error::new(ErrorKind::Other, message))
    }

    async fn add_pin(&self, importer: &Importer, image: &proto::Image) -> Result<()> {
        // Of all names, only the ID never leads to the files of another image.
        importer.tag(&image.id, &pin_for(image)).await?;
        let deadline = Instant::now() + LISTING_MAX;
        while self.find_pin(&image.id).await?.is_none() {
            if Instant::now() >= deadline {
                let message =
                    format!("containerd does not list a new name of the image {}; pull or import it again", image.id);
                return Err(Error::new(ErrorKind::Other, message));
            }
            tokio::time::sleep(LISTING_PERIOD).await;
        }
        Ok(())
    }

    pub(super) async fn find_pin(&self, id: &str) -> Result<Option<String>> {
        Ok(self.existing_image(id).await?.repo_digests.into_iter().find(|name| is_pin(name)))
    }

    async fn existing_image(&self, name: &str) -> Result<proto::Image> {
        self.raw_status(name)
            .await?
            .ok_or_else(|| Error::new(ErrorKind::NotFound, format!("image {name:?}: not found")))
    }
}

/// Removes the pin from the digests of an image. Adds the digest that its containers report if that is missing, because the
/// garbage collection would otherwise take the image for unused.
pub(super) fn without_pins(mut digests: Vec<String>) -> Vec<String> {
    let reported = digests.iter().find_map(|name| reference_without_pin(name));
    digests.retain(|name| !is_pin(name));
    let missing = reported.filter(|name| name.contains('@') && !digests.contains(name));
    digests.extend(missing);
    digests
}

fn is_pin(name: &str) -> bool {
    reference_without_pin(name).is_some()
}

/// The reference that the status of a container would have without this pin. `None` if the name is no pin.
pub(super) fn reference_without_pin(name: &str) -> Option<String> {
    let (tagged, digest) = name.split_once('@')?;
    let reference = format!("{}@{digest}", tagged.split_once(TAG_PREFIX)?.0);
    Some(reference.trim_start_matches(NO_REPOSITORY).to_owned())
}

fn pin_for(image: &proto::Image) -> String {
    let reference = image.repo_digests.first().cloned().unwrap_or_else(|| format!("{NO_REPOSITORY}{}", image.id));
    let (name, digest) = reference.split_once('@').unwrap_or_default();
    // An imported name can have a tag already. A colon before a slash belongs to a port.
    let repository =
        name.rsplit_once(':').filter(|(_, tag)| !tag.contains('/')).map_or(name, |(repository, _)| repository);
    let digits = image.id.rsplit(':').next().unwrap_or_default();
    format!("{repository}{TAG_PREFIX}{digits:.64}@{digest}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pin_keeps_the_reference_for_the_status_of_containers() {
        for (digest, pin, reported) in [
            (None, "raftsman.local/pin:raftsman-pin-1@sha256:1", "sha256:1"),
            (Some("host:5000/a@sha256:2"), "host:5000/a:raftsman-pin-1@sha256:2", "host:5000/a@sha256:2"),
            (Some("host/a:v1@sha256:2"), "host/a:raftsman-pin-1@sha256:2", "host/a@sha256:2"),
        ] {
            let repo_digests = Vec::from_iter(digest.map(str::to_owned));
            assert_eq!(pin_for(&proto::Image { id: "sha256:1".to_owned(), repo_digests, ..Default::default() }), pin);
            assert_eq!(reference_without_pin(pin).as_deref(), Some(reported));
            assert!(!is_pin(reported));
            assert_eq!(without_pins(vec![pin.to_owned()]), Vec::from_iter(digest.map(|_| reported)));
        }
    }
}
