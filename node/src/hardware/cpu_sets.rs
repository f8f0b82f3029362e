//! Confines containers to their CPUs and NUMA nodes: new ones in their configuration, running ones whenever the shared pool changes.

use super::Hardware;
use super::layout::{Cpus, format_list};
use super::topology::mask_of;
use crate::pods::observed::uid;
use futures::{StreamExt, stream};
use k8s_openapi::api::core::v1::{Container, Pod};
use node_cri::{ContainerState, Error, LABEL_POD_UID, Resources, Runtime};
use std::collections::BTreeMap;

/// Containers that are updated at the same time, so that a few whose updates hang do not delay the others.
const UPDATES_MAX: usize = 8;

impl Hardware {
    /// Sets the CPUs and NUMA nodes of a container. Exclusive CPUs need no quota, which could only throttle the container by mistake.
    pub(crate) fn confine(&self, pod: &Pod, container: &Container, resources: &mut Resources) {
        if let Some(policy) = &self.settings.memory
            && let Some(block) = self.assignment(pod, container).memory
        {
            let nodes = policy.allocatable.keys().copied().filter(|node| mask_of(*node) & block.nodes != 0);
            resources.cpuset_mems = format_list(&nodes.collect());
        }
        let Some(shared) = self.shared_cpus() else { return };
        let own = self.exclusive_cpus(uid(pod), &container.name);
        if own.is_some() {
            (resources.cpu_period, resources.cpu_quota) = (0, 0);
        }
        resources.cpuset_cpus = format_list(&own.unwrap_or(shared));
    }

    /// True if the pod's cgroup must have no CPU quota either.
    pub(crate) fn has_exclusive_cpus(&self, pod: &Pod) -> bool {
        let record = self.settings.cpu.as_ref().and_then(|_| self.records.get(uid(pod)));
        record.is_some_and(|all| all.values().any(|one| !one.cpus.is_empty()))
    }

    /// Returns at once unless the CPU policy is `static`. The periodic scan finds containers that were being created during a change.
    pub(super) async fn keep_cpu_sets(&self, runtime: &dyn Runtime) {
        let mut applied = BTreeMap::new();
        while let Some(shared) = self.shared_cpus() {
            if let Err(error) = self.apply_cpu_sets(runtime, &shared, &mut applied).await {
                tracing::warn!(%error, "failed to update the CPUs of containers; retrying");
            }
            let _ = tokio::time::timeout(self.settings.reconcile_period, self.changed.notified()).await;
        }
    }

    /// `applied` has the CPUs that containers are known to have, by ID. One container that fails does not stop the others.
    async fn apply_cpu_sets(
        &self,
        runtime: &dyn Runtime,
        shared: &Cpus,
        applied: &mut BTreeMap<String, String>,
    ) -> Result<(), Error> {
        let mut running = runtime.list_containers(None).await?;
        running.retain(|one| one.state == ContainerState::Running);
        applied.retain(|id, _| running.iter().any(|one| one.id == *id));
        let wanted = running.into_iter().filter_map(|one| {
            let own = self.exclusive_cpus(one.labels.get(LABEL_POD_UID)?, &one.name);
            Some((one.id, format_list(own.as_ref().unwrap_or(shared))))
        });
        let outdated: Vec<_> = wanted.filter(|(id, cpus)| applied.get(id) != Some(cpus)).collect();
        let updates = stream::iter(outdated).map(|(id, cpus)| async move {
            // The runtime keeps the values of fields that are not set.
            let resources = Resources { cpuset_cpus: cpus.clone(), ..Resources::default() };
            runtime.update_container_resources(&id, &resources).await.map(|()| (id, cpus))
        });
        let (mut updates, mut result) = (updates.buffer_unordered(UPDATES_MAX), Ok(()));
        while let Some(updated) = updates.next().await {
            match updated {
                Ok((id, cpus)) => drop(applied.insert(id, cpus)),
                Err(error) => result = Err(error),
            }
        }
        result
    }

    /// `None` unless the CPU policy is `static`.
    fn shared_cpus(&self) -> Option<Cpus> {
        let policy = self.settings.cpu.as_ref()?;
        let records = self.records.all();
        let used = records.values().flat_map(|record| record.values()).flat_map(|one| one.cpus.iter().copied());
        Some(policy.shared(&self.settings.layout, &used.collect()))
    }

    fn exclusive_cpus(&self, pod_uid: &str, container: &str) -> Option<Cpus> {
        Some(self.records.get(pod_uid)?.get(container)?.cpus.clone()).filter(|cpus| !cpus.is_empty())
    }
}
