//! Records which pods may use the images on the node without pulling them (kubelet: `KubeletEnsureSecretPulledImages`).
//!
//! An image that was pulled with a Secret is available to pods with this Secret or the same credentials. One that was pulled with a
//! service account token is available to that namespace. All pods may use images that were pulled anonymously, or not by the agent.
//!
//! The runtime has an image before its pull is recorded, and the agent can crash or the pod be deleted in between. Therefore a pull
//! with credentials first writes its intent. An image whose pull was not recorded is for no namespace, until it is pulled again.
//!
//! ```text
//! ROOT/pulled-images/HASH_OF_IMAGE_ID/NAMESPACE       an empty file; `*` stands for all namespaces
//! ROOT/pulled-images/HASH_OF_IMAGE_ID/secret.HASH     a grant: an empty file for a Secret or its credentials (`Login::grants`)
//! ROOT/pulled-images/intents/NUMBER                   an `Intent` as JSON
//! ```

use crate::tasks::{blocking, blocking_in_place};
use node_cri::{Error, Image, Runtime};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::RwLock;
use tokio::time::Instant;

const FOLDER: &str = "pulled-images";
const INTENTS: &str = "intents";
const ALL: &str = "*";
/// Time in which the runtime may still complete a pull that was abandoned.
const LATE_MAX: Duration = Duration::from_secs(10);
/// Time between two searches for the images of abandoned pulls.
const SETTLE_PERIOD: Duration = Duration::from_secs(2);
/// Number of grants of an image at which `match_and_extend_grants` stops adding more. A Secret has two; the kubelet stops at 100 Secrets.
const GRANTS_MAX: usize = 200;

pub(crate) struct PulledImages {
    folder: PathBuf,
    intents: Mutex<Vec<Arc<Intent>>>,
    /// IDs in the last successful list of images, without those that the agent has removed since.
    listed: Mutex<Option<BTreeSet<String>>>,
    /// Keeps [`Self::forget`] from removing a record while a pull starts. Each pull holds a read lock while it lists the images and
    /// writes its intent, because that list can include a deleted image.
    starting_pulls: RwLock<()>,
}

/// A pull with credentials whose result is not recorded yet.
#[derive(Deserialize, Serialize)]
struct Intent {
    /// Name of its file.
    number: u64,
    image: String,
    /// IDs of the images that the node had before the pull.
    before: BTreeSet<String>,
    #[serde(skip)]
    abandoned_at: OnceLock<Instant>,
    /// ID of the image that the abandoned pull has left.
    #[serde(skip)]
    result: OnceLock<String>,
}

impl Intent {
    fn may_have_pulled(&self, image_id: &str) -> bool {
        self.result.get().map_or_else(|| !self.before.contains(image_id), |id| id == image_id)
    }
}

/// A pull in progress. It is abandoned if it is dropped without [`PulledImages::finish`].
pub(crate) struct Pull(Arc<Intent>);

impl Drop for Pull {
    fn drop(&mut self) {
        self.0.abandoned_at.get_or_init(Instant::now);
    }
}

impl PulledImages {
    /// Reads the intents of an earlier run of the agent.
    pub(super) fn new(root: &Path) -> Self {
        let folder = root.join(FOLDER);
        // If a file is incomplete, its pull has not begun.
        let read = |file: fs::DirEntry| serde_json::from_slice::<Intent>(&fs::read(file.path()).ok()?).ok();
        let intents = fs::read_dir(folder.join(INTENTS)).into_iter().flatten().flatten().filter_map(read);
        let intents = intents.map(|intent| Arc::new(Intent { abandoned_at: Instant::now().into(), ..intent }));
        Self {
            folder,
            intents: Mutex::new(intents.collect()),
            listed: Mutex::default(),
            starting_pulls: RwLock::default(),
        }
    }

    pub(crate) fn may_use(&self, image_id: &str, namespace: &str) -> bool {
        let may_be_new = self.intents.lock().iter().any(|intent| intent.may_have_pulled(image_id));
        let folder = self.folder_of(image_id);
        if folder.exists() { [namespace, ALL].iter().any(|name| folder.join(name).exists()) } else { !may_be_new }
    }

    /// True if one of these grants is recorded for the image. The others are then added, as by the kubelet, so that the copy of a
    /// Secret still matches after its credentials are rotated.
    pub(crate) fn match_and_extend_grants(&self, image_id: &str, grants: &[String]) -> bool {
        let folder = self.folder_of(image_id);
        let known = grants.iter().filter(|name| folder.join(name).exists()).count();
        if (1..grants.len()).contains(&known)
            && fs::read_dir(&folder).is_ok_and(|files| files.take(GRANTS_MAX).count() < GRANTS_MAX)
            && let Err(error) = self.grant(image_id, grants)
        {
            tracing::warn!(image_id, %error, "failed to record a pull secret of an image");
        }
        known > 0
    }

    /// Adds grants after [`Self::finish`]. An imported image stays without a record.
    pub(crate) fn grant(&self, image_id: &str, grants: &[String]) -> io::Result<()> {
        if !self.has_record(image_id) {
            return Ok(());
        }
        grants.iter().try_for_each(|name| self.record(image_id, Some(name.as_str())))
    }

    /// True if the agent has pulled the image, for any namespace or for none.
    pub(crate) fn has_record(&self, image_id: &str) -> bool {
        self.folder_of(image_id).exists()
    }

    pub(crate) fn set_listed(&self, images: &[Image]) {
        *self.listed.lock() = Some(images.iter().map(|image| image.id.clone()).collect());
    }

    /// Lists the present images, and writes the intent of a pull with credentials.
    pub(crate) async fn list_and_begin(&self, runtime: &dyn Runtime, image: &str) -> io::Result<Pull> {
        let _starting = self.starting_pulls.read().await;
        self.begin(image, self.present(runtime).await.map_err(io::Error::other)?).await
    }

    /// Returns the IDs of the node's images, or those of the last list if the runtime fails. Any pod can make the list exceed the
    /// size limit of a response, with images whose user names have megabytes.
    async fn present(&self, runtime: &dyn Runtime) -> Result<BTreeSet<String>, Error> {
        let outcome = runtime.list_images().await.map(|images| self.set_listed(&images));
        let listed = self.listed.lock().clone();
        match (listed, outcome) {
            (None, Err(error)) => Err(error),
            (listed, _) => Ok(listed.unwrap_or_default()),
        }
    }

    /// Writes the intent. `before` has the IDs of the present images.
    async fn begin(&self, image: &str, before: BTreeSet<String>) -> io::Result<Pull> {
        let pull = {
            let mut intents = self.intents.lock();
            let number = intents.iter().map(|other| other.number + 1).max().unwrap_or(0);
            let (abandoned_at, result) = Default::default();
            let intent = Arc::new(Intent { number, image: image.to_owned(), before, abandoned_at, result });
            intents.push(Arc::clone(&intent));
            Pull(intent)
        };
        let (folder, path, json) = (self.folder.join(INTENTS), self.file_of(&pull.0), serde_json::to_vec(&*pull.0)?);
        let write = move || {
            fs::create_dir_all(&folder)?;
            let mut file = File::create(path)?;
            file.write_all(&json)?;
            file.sync_all()?;
            File::open(folder)?.sync_all()
        };
        blocking(write).await.inspect_err(|_| self.remove(&pull.0))?;
        Ok(pull)
    }

    /// Records the result of a pull with credentials: the image that now has its name, and the namespace that may use it.
    pub(crate) fn finish(&self, pull: Pull, image_id: Option<&str>, namespace: Option<&str>) -> io::Result<()> {
        self.close(&pull.0, image_id, namespace)
    }

    /// Records a successful pull without credentials, or with those that every pod of the node gets.
    pub(crate) fn record_public(&self, image_id: &str) -> io::Result<()> {
        self.record(image_id, Some(ALL))
    }

    /// Settles abandoned pulls until the future is dropped.
    pub(crate) async fn keep_settling(&self, runtime: &dyn Runtime) {
        loop {
            self.settle(runtime).await;
            tokio::time::sleep(SETTLE_PERIOD).await;
        }
    }

    /// Records the images of abandoned pulls, and removes their intents. After an error the intent stays for a later call.
    async fn settle(&self, runtime: &dyn Runtime) {
        let intents = self.intents.lock().clone();
        for intent in intents {
            let Some(abandoned_at) = intent.abandoned_at.get() else { continue };
            let is_over = abandoned_at.elapsed() >= LATE_MAX;
            let is_first_attempt = intent.result.get().is_none();
            if is_first_attempt {
                let Ok(found) = runtime.image_status(&intent.image).await else { continue };
                match found.filter(|image| !intent.before.contains(&image.id)) {
                    Some(new) => drop(intent.result.set(new.id)),
                    None if is_over => {}
                    None => continue,
                }
            }
            if let Err(error) = self.close(&intent, intent.result.get().map(String::as_str), None)
                && is_first_attempt
            {
                tracing::warn!(image = intent.image, %error, "failed to record an abandoned pull; retrying");
            }
        }
    }

    /// Removes the record of a deleted image. It stays if a pull may bring the image back: the image would count as imported.
    pub(crate) fn forget(&self, image_id: &str) {
        if let Some(listed) = self.listed.lock().as_mut() {
            listed.remove(image_id);
        }
        let Ok(_no_pull_begins) = self.starting_pulls.try_write() else { return };
        if self.intents.lock().iter().any(|intent| intent.before.contains(image_id)) {
            return;
        }
        // Fails for an image without a record.
        let _ = fs::remove_dir_all(self.folder_of(image_id));
    }

    fn close(&self, intent: &Arc<Intent>, image_id: Option<&str>, namespace: Option<&str>) -> io::Result<()> {
        // A pull does not take an imported image away from other namespaces.
        if let Some(id) = image_id.filter(|id| !intent.before.contains(*id) || self.has_record(id)) {
            self.record(id, namespace)?;
            // The record must be durable before the intent is removed: without both, all pods may use the image.
            blocking_in_place(|| File::open(&self.folder)?.sync_all())?;
        }
        self.remove(intent);
        Ok(())
    }

    fn remove(&self, intent: &Arc<Intent>) {
        let mut intents = self.intents.lock();
        if let Some(position) = intents.iter().position(|other| Arc::ptr_eq(other, intent)) {
            intents.swap_remove(position);
            // A file that is left is settled after the next start.
            let _ = fs::remove_file(self.file_of(intent));
        }
    }

    fn record(&self, image_id: &str, namespace: Option<&str>) -> io::Result<()> {
        let folder = self.folder_of(image_id);
        fs::create_dir_all(&folder)?;
        namespace.map_or(Ok(()), |namespace| fs::write(folder.join(namespace), ""))
    }

    fn file_of(&self, intent: &Intent) -> PathBuf {
        self.folder.join(INTENTS).join(intent.number.to_string())
    }

    fn folder_of(&self, image_id: &str) -> PathBuf {
        self.folder.join(hex::encode(Sha256::digest(image_id)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::runtime::{Fault, FaultyRuntime};
    use node_cri::fake::{FakeRuntime, Options};

    #[tokio::test]
    async fn imported_and_public_images_are_for_all_namespaces() {
        let root = tempfile::tempdir().unwrap();
        let images = PulledImages::new(root.path());
        let begin = || images.begin("web", ["imported".to_owned()].into());
        let pull = begin().await.unwrap();
        assert!(images.may_use("imported", "b") && !images.may_use("new", "b"));
        images.finish(pull, Some("new"), Some("a")).unwrap();
        images.finish(begin().await.unwrap(), Some("imported"), Some("a")).unwrap();
        assert!(images.may_use("imported", "b") && images.may_use("new", "a") && !images.may_use("new", "b"));
        images.record_public("new").unwrap();
        assert!(images.may_use("new", "b"));
        assert!(PulledImages::new(root.path()).may_use("imported later", "b"));
    }

    #[test]
    fn a_copied_secret_still_matches_after_its_rotation() {
        let root = tempfile::tempdir().unwrap();
        let images = PulledImages::new(root.path());
        images.record("id", Some("old")).unwrap();
        let is_match =
            |uid: &str, password: &str| images.match_and_extend_grants("id", &[uid.to_owned(), password.to_owned()]);
        assert!(!is_match("copy", "new"));
        assert!(is_match("copy", "old") && is_match("copy", "new") && is_match("later copy", "new"));
        assert!((0..GRANTS_MAX).all(|password| is_match("copy", &password.to_string())));
        assert_eq!(fs::read_dir(images.folder_of("id")).unwrap().count(), GRANTS_MAX);
    }

    #[tokio::test]
    async fn an_image_stays_private_if_it_is_deleted_while_it_is_pulled_again() {
        let root = tempfile::tempdir().unwrap();
        let images = PulledImages::new(root.path());
        images.finish(images.begin("web", BTreeSet::new()).await.unwrap(), Some("id"), Some("a")).unwrap();
        let pull = images.begin("web", ["id".to_owned()].into()).await.unwrap();
        images.forget("id");
        images.finish(pull, Some("id"), Some("a")).unwrap();
        assert!(images.may_use("id", "a") && !images.may_use("id", "b"));
    }

    #[tokio::test]
    async fn a_pull_whose_intent_cannot_be_written_locks_no_image() {
        let root = tempfile::tempdir().unwrap();
        fs::write(root.path().join(FOLDER), "").unwrap();
        let images = PulledImages::new(root.path());
        assert!(images.begin("web", BTreeSet::new()).await.is_err());
        assert!(images.may_use("imported later", "a"));
    }

    #[tokio::test(start_paused = true)]
    async fn the_image_of_an_abandoned_pull_is_for_no_namespace() {
        let (root, runtime) = (tempfile::tempdir().unwrap(), FakeRuntime::new(Options::default()));
        let images = PulledImages::new(root.path());
        let imported = runtime.pull_image("imported", None).await.unwrap();
        for image in ["imported", "late", "never"] {
            drop(images.begin(image, [imported.clone()].into()).await.unwrap());
        }
        images.settle(&runtime).await;
        let late = runtime.pull_image("late", None).await.unwrap();
        assert!(!images.may_use(&late, "a"));
        tokio::time::advance(LATE_MAX).await;
        images.settle(&runtime).await;
        for images in [images, PulledImages::new(root.path())] {
            assert_eq!(
                [late.as_str(), &imported, "imported later"].map(|id| images.may_use(id, "a")),
                [false, true, true]
            );
        }
    }

    #[tokio::test(start_paused = true)]
    async fn an_image_stays_private_if_it_is_deleted_during_the_list_before_its_pull() {
        let (root, runtime) = (tempfile::tempdir().unwrap(), FaultyRuntime::new());
        let (images, id) = (PulledImages::new(root.path()), runtime.pull_image("web", None).await.unwrap());
        images.record(&id, Some("a")).unwrap();
        runtime.inject("list_images", Fault::Takes(Duration::from_secs(1)));
        let delete = async {
            runtime.remove_image(&id).await.unwrap();
            images.forget(&id);
        };
        let (pull, ()) = futures::join!(images.list_and_begin(&runtime, "web"), delete);
        images.finish(pull.unwrap(), Some(&id), Some("a")).unwrap();
        assert!(!images.may_use(&id, "b"));
    }
}
