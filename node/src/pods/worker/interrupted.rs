//! Records the containers that were stopped before they completed: after a failed probe, for an eviction, or by `stop-containers`.
//!
//! Such a container has not completed its work, even if it exits with 0. The runtime does not show that, so a new agent reads it from
//! the pod's folder.

use crate::pods::observed::{Observed, uid};
use crate::pods::plan::is_restarted_by_spec;
use crate::records;
use crate::volumes::pod_folder;
use k8s_openapi::api::core::v1::Pod;
use node_cri::{ContainerStatus, LABEL_POD_UID};
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

const FILE: &str = "interrupted.json";

pub(super) struct Interrupted {
    /// `None` on simulated nodes, and if the pod restarts its app containers after any exit code.
    file: Option<PathBuf>,
    /// The ID of the stopped run, by the name of the container.
    ids: BTreeMap<String, String>,
}

/// Records running containers of any pods, which are about to be stopped while the agent is not running. `root` is the agent's folder.
pub(crate) fn record_without_agent<'a>(root: &Path, running: impl IntoIterator<Item = &'a ContainerStatus>) {
    for container in running {
        if let Some(uid) = container.labels.get(LABEL_POD_UID) {
            Interrupted::read(Some(pod_folder(root, uid).join(FILE))).add([container]);
        }
    }
}

impl Interrupted {
    /// `root` is the agent's folder, which a simulated node does not have.
    pub(super) fn load(root: Option<&Path>, pod: &Pod) -> Self {
        let can_complete =
            pod.spec.iter().any(|spec| spec.containers.iter().any(|one| !is_restarted_by_spec(spec, one, 0)));
        Self::read(root.filter(|_| can_complete).map(|root| pod_folder(root, uid(pod)).join(FILE)))
    }

    fn read(file: Option<PathBuf>) -> Self {
        Self { ids: file.as_deref().and_then(records::read).unwrap_or_default(), file }
    }

    /// Must be called before the containers are stopped. Writes the file at most once.
    pub(super) fn add<'a>(&mut self, containers: impl IntoIterator<Item = &'a ContainerStatus>) {
        let mut is_changed = false;
        for container in containers {
            is_changed |= self.ids.insert(container.name.clone(), container.id.clone()).as_ref() != Some(&container.id);
        }
        if is_changed {
            self.save();
        }
    }

    /// The names of the containers whose newest run is recorded.
    pub(super) fn names(&self, observed: &Observed) -> BTreeSet<String> {
        let is_newest = |name: &str, id: &str| observed.newest(name).is_some_and(|newest| newest.id == id);
        self.ids.iter().filter(|(name, id)| is_newest(name, id)).map(|(name, _)| name.clone()).collect()
    }

    /// Keeps only the containers in `names`.
    pub(super) fn retain(&mut self, names: &BTreeSet<String>) {
        let count = self.ids.len();
        self.ids.retain(|name, _| names.contains(name));
        if self.ids.len() < count {
            self.save();
        }
    }

    /// A full disk must not prevent the stop of a container, so an error is only logged.
    fn save(&self) {
        if let Some(Err(error)) = self.file.as_deref().map(|file| records::write(file, &self.ids)) {
            tracing::warn!(error, "failed to record the stopped containers of a pod");
        }
    }
}
