//! Reads the status of images, and removes those whose status is too large.
//!
//! A registry can send an image with a user name of megabytes. With such an image on the node, each list of images would fail, and so
//! would their garbage collection.

use super::{CALL_TIMEOUT, Client, call, convert, proto};
use crate::runtime::{ErrorKind, Result, Runtime};
use crate::types::Image;

const USER_NAME_BYTES_MAX: usize = 1024;

impl Client {
    /// `None` also if the image was too large and has been removed.
    pub(super) async fn status_or_remove(&self, name: &str) -> Result<Option<Image>> {
        let name = convert::unambiguous_image_name(name);
        match self.raw_status(&name).await.map(|image| image.map(convert::image)) {
            Ok(Some(image)) if image.username.len() > USER_NAME_BYTES_MAX => {}
            Err(error) if error.kind == ErrorKind::TooLarge => {}
            outcome => return outcome,
        }
        tracing::warn!(image = name, "removing an image whose metadata is too large");
        self.remove_image(&name).await.map(|()| None)
    }

    /// The status as the runtime reports it, including [pins](super::pins).
    pub(super) async fn raw_status(&self, name: &str) -> Result<Option<proto::Image>> {
        let request = proto::ImageStatusRequest { image: Some(convert::image_spec(name)), verbose: false };
        Ok(call(request, CALL_TIMEOUT, async |call| self.images.clone().image_status(call).await).await?.image)
    }

    pub(super) async fn read_images(&self) -> Result<Vec<Image>> {
        let request = proto::ListImagesRequest {};
        let response = call(request, CALL_TIMEOUT, async |call| self.images.clone().list_images(call).await).await;
        match (response, &self.importer) {
            // An abandoned pull can leave an image whose status was never read.
            (Err(error), Some(importer)) if error.kind == ErrorKind::TooLarge => {
                let mut images = Vec::new();
                for id in importer.image_ids().await? {
                    images.extend(self.status_or_remove(&id).await?);
                }
                Ok(images)
            }
            (response, _) => Ok(response?.images.into_iter().map(convert::image).collect()),
        }
    }
}
