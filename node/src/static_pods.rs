//! Reads static pods, which run from files of the node (`staticPodPath`), also while the API server does not respond.
//!
//! The UID of such a pod is a hash of its manifest, so a changed file replaces the pod. Its status is kept in the agent and
//! copied to a mirror pod in the API server. Mirror pods themselves are never run.

mod manifest;
pub(crate) mod mirror;

use api_client::volumes::annotation;
use k8s_openapi::api::core::v1::Pod;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

/// Time between two scans of the files.
pub(crate) const PERIOD: Duration = Duration::from_secs(2);
/// Longest manifest, as in the kubelet.
const FILE_BYTES_MAX: u64 = 10 << 20;
const HASH_ANNOTATION: &str = "kubernetes.io/config.hash";

/// True for a pod from a file. Users can set annotations, but every pod of the API server has a resource version.
pub(crate) fn is_static(pod: &Pod) -> bool {
    pod.metadata.resource_version.is_none() && annotation(pod, HASH_ANNOTATION).is_some()
}

/// True for the UID of a pod from a file.
pub(crate) fn is_static_uid(uid: &str) -> bool {
    uid.len() == manifest::UID_BYTES
}

/// Namespace and name.
pub(crate) fn key(pod: &Pod) -> (&str, &str) {
    (pod.metadata.namespace.as_deref().unwrap_or_default(), pod.metadata.name.as_deref().unwrap_or_default())
}

/// The manifests of one node.
#[derive(Default)]
pub(crate) struct Files {
    manifests: BTreeMap<PathBuf, Manifest>,
    has_list_failed: bool,
}

#[derive(Default)]
struct Manifest {
    /// Contents or error of the last read.
    read: Option<Result<Vec<u8>, String>>,
    /// The last valid version. It keeps running while the file is invalid, for example half written.
    pod: Option<Arc<Pod>>,
    /// True if the last read failed although the file may be a manifest.
    is_unread: bool,
}

impl Files {
    /// Returns the pods in a file or folder. Of several with one name, the first file counts.
    pub(crate) fn scan(&mut self, path: &Path, node_name: &str) -> Vec<Arc<Pod>> {
        let listed = list(path);
        self.has_list_failed = listed.is_err();
        match listed {
            Ok(paths) => {
                self.manifests.retain(|path, _| paths.contains(path));
                paths.iter().for_each(|path| self.manifests.entry(path.clone()).or_default().update(path, node_name));
            }
            Err(error) => tracing::warn!(path = %path.display(), %error, "failed to list the static pods"),
        }
        let mut names = BTreeSet::new();
        let pods = self.manifests.values().filter_map(|file| file.pod.as_ref());
        pods.filter(|pod| names.insert(key(pod))).cloned().collect()
    }

    /// True if this may be the UID of a pod whose manifest the last scan failed to read. An earlier run of the agent may have started it.
    pub(crate) fn may_be_unread(&self, uid: &str) -> bool {
        let is_unread = |file: &Manifest| file.pod.is_none() && file.is_unread;
        is_static_uid(uid) && (self.has_list_failed || self.manifests.values().any(is_unread))
    }
}

impl Manifest {
    fn update(&mut self, path: &Path, node_name: &str) {
        let read = read(path);
        self.is_unread = read.as_ref().is_err_and(|error| error.kind() != io::ErrorKind::FileTooLarge);
        let read = read.map_err(|error| error.to_string());
        if self.read.as_ref() != Some(&read) {
            match self.read.insert(read).clone().and_then(|bytes| manifest::parse(&bytes, node_name)) {
                Ok(pod) => self.pod = Some(Arc::new(pod)),
                Err(error) => tracing::warn!(path = %path.display(), error, "failed to read a static pod"),
            }
        }
    }
}

fn list(path: &Path) -> io::Result<Vec<PathBuf>> {
    let mut paths = match fs::read_dir(path) {
        Err(error) if is_missing(&error) => vec![path.to_owned()],
        entries => entries?.map(|entry| Ok(entry?.path())).collect::<io::Result<_>>()?,
    };
    // Keep a file whose metadata cannot be read, so that its pod keeps running.
    let is_file = |path: &Path| match fs::metadata(path) {
        Ok(metadata) => metadata.is_file(),
        Err(error) => !is_missing(&error),
    };
    paths.retain(|path| is_file(path) && !path.file_name().unwrap_or_default().as_encoded_bytes().starts_with(b"."));
    Ok(paths)
}

fn is_missing(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory)
}

fn read(path: &Path) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    let length = File::open(path)?.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes)?;
    if length as u64 > FILE_BYTES_MAX { Err(io::ErrorKind::FileTooLarge.into()) } else { Ok(bytes) }
}
