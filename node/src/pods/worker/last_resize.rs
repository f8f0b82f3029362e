//! Records a pod's applied resources and generation in its folder, after each change of its spec.
//!
//! A new agent normally takes the resources of running containers from the pod's status. After the restore of a backup, that status can be
//! older than a resize. The agent would then miss that it lowers a memory limit, and the kernel would kill the pod.

use crate::pods::observed::{containers, uid};
use crate::pods::resize::containers_mut;
use crate::records;
use crate::volumes::pod_folder;
use k8s_openapi::api::core::v1::{Pod, ResourceRequirements};
use serde::{Deserialize, Serialize};
use std::path::{Path, PathBuf};

const FILE: &str = "resources.json";

pub(super) struct LastResize {
    file: PathBuf,
    /// Boxed, because most pods have none.
    record: Option<Box<Record>>,
}

#[derive(Deserialize, PartialEq, Serialize)]
struct Record {
    generation: i64,
    pod: Option<ResourceRequirements>,
    /// In the order of [`containers`].
    containers: Vec<Option<ResourceRequirements>>,
}

impl LastResize {
    pub(super) fn load(root: &Path, pod: &Pod) -> Self {
        let file = pod_folder(root, uid(pod)).join(FILE);
        Self { record: records::read(&file), file }
    }

    /// Returns the pod with the recorded resources, if a restore has returned it to an earlier generation.
    pub(super) fn pod_before_restore(&self, pod: &Pod) -> Option<Pod> {
        let record = self.record.as_ref().filter(|record| record.generation > generation(pod))?;
        let mut pod = pod.clone();
        let spec = pod.spec.as_mut()?;
        spec.resources.clone_from(&record.pod);
        containers_mut(spec).zip(&record.containers).for_each(|(own, recorded)| own.resources.clone_from(recorded));
        Some(pod)
    }

    /// Records that the resources of the pod are applied. A pod whose spec has never changed needs no record.
    pub(super) fn save(&mut self, pod: &Pod) {
        if self.record.is_none() && generation(pod) == 1 {
            return;
        }
        let record = Record {
            generation: generation(pod),
            pod: pod.spec.as_ref().and_then(|spec| spec.resources.clone()),
            containers: containers(pod).map(|one| one.resources.clone()).collect(),
        };
        if self.record.as_deref() != Some(&record) {
            match records::write(&self.file, &record) {
                Ok(()) => self.record = Some(Box::new(record)),
                Err(error) => {
                    tracing::warn!(pod = pod.metadata.name, error, "failed to record the resources of a pod; retrying");
                }
            }
        }
    }
}

fn generation(pod: &Pod) -> i64 {
    pod.metadata.generation.unwrap_or(1)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{from_value, json};

    #[test]
    fn a_failed_write_is_repeated_at_the_next_sync() {
        let root = tempfile::tempdir().unwrap();
        let pod = from_value(json!({"metadata": {"uid": "u", "generation": 2}})).unwrap();
        let mut last = LastResize::load(root.path(), &pod);
        // A file cannot replace a folder.
        std::fs::create_dir_all(&last.file).unwrap();
        last.save(&pod);
        std::fs::remove_dir(&last.file).unwrap();
        last.save(&pod);
        assert!(LastResize::load(root.path(), &pod).record.is_some());
    }
}
