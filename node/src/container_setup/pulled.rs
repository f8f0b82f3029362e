//! Records who may use the images on the node without pulling them (kubelet: `KubeletEnsureSecretPulledImages`).
//!
//! An image that was pulled with credentials is for the namespaces that have pulled it: users who can create a pod there can use
//! all of its Secrets. Images that were pulled without credentials, or that the agent has not pulled, are for all.
//!
//! ```text
//! ROOT/pulled-images/HASH_OF_IMAGE_ID/NAMESPACE       an empty file; `*` stands for all namespaces
//! ```

use parking_lot::Mutex;
use sha2::{Digest, Sha256};
use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};

const FOLDER: &str = "pulled-images";
const ALL: &str = "*";

pub(crate) struct PulledImages {
    folder: PathBuf,
    pulls: Mutex<Vec<Weak<BTreeSet<String>>>>,
}

/// A pull in progress, with the IDs of the images that the node had before it.
pub(crate) struct Pull(Arc<BTreeSet<String>>);

impl PulledImages {
    pub(super) fn new(root: &Path) -> Self {
        Self { folder: root.join(FOLDER), pulls: Mutex::default() }
    }

    pub(crate) fn may_use(&self, image_id: &str, namespace: &str) -> bool {
        // The runtime lists an image before its pull is recorded.
        let may_be_new = self.pulls.lock().iter().filter_map(Weak::upgrade).any(|before| !before.contains(image_id));
        let folder = self.folder_of(image_id);
        if folder.exists() { [namespace, ALL].iter().any(|name| folder.join(name).exists()) } else { !may_be_new }
    }

    pub(crate) fn begin(&self, image_ids: BTreeSet<String>) -> Pull {
        let (pull, mut pulls) = (Pull(Arc::new(image_ids)), self.pulls.lock());
        pulls.retain(|other| other.strong_count() > 0);
        pulls.push(Arc::downgrade(&pull.0));
        pull
    }

    /// Records a successful pull. `namespace` is that of its credentials, if it had any.
    pub(crate) fn record(&self, pull: Pull, image_id: &str, namespace: Option<&str>) -> io::Result<()> {
        let folder = self.folder_of(image_id);
        // A pull does not take an imported image away from other namespaces.
        if pull.0.contains(image_id) && !folder.exists() {
            return Ok(());
        }
        fs::create_dir_all(&folder)?;
        fs::write(folder.join(namespace.unwrap_or(ALL)), "")
    }

    pub(crate) fn forget(&self, image_id: &str) {
        // Fails for an image without a record.
        let _ = fs::remove_dir_all(self.folder_of(image_id));
    }

    fn folder_of(&self, image_id: &str) -> PathBuf {
        self.folder.join(format!("{:x}", Sha256::digest(image_id)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn imported_and_public_images_are_for_all_namespaces() {
        let root = tempfile::tempdir().unwrap();
        let images = PulledImages::new(root.path());
        let begin = || images.begin(["imported".to_owned()].into());
        let pull = begin();
        assert!(images.may_use("imported", "b") && !images.may_use("new", "b"));
        images.record(pull, "new", Some("a")).unwrap();
        images.record(begin(), "imported", Some("a")).unwrap();
        assert!(images.may_use("imported", "b") && images.may_use("new", "a") && !images.may_use("new", "b"));
        images.record(begin(), "new", None).unwrap();
        assert!(images.may_use("new", "b"));
    }
}
