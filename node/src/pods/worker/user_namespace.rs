//! Provides the user namespace of a pod with `hostUsers: false`.

use super::Worker;
use crate::pods::observed::uid;
use crate::tasks::blocking;
use crate::user_namespaces::{self, handlers};
use k8s_openapi::api::core::v1::Pod;
use node_cri::IdRange;

impl Worker {
    /// Returns the IDs for a sandbox or container of the pod; `None` if it uses those of the host or is simulated.
    ///
    /// The runtime is checked each time, since it can be replaced by an older one while the pod runs. `handler` is that of a new
    /// sandbox. Containers have none, because they must restart without the API server, which has the RuntimeClass.
    pub(super) async fn user_namespace(&self, pod: &Pod, handler: Option<&str>) -> Result<Option<IdRange>, String> {
        let is_wanted = pod.spec.as_ref().and_then(|spec| spec.host_users) == Some(false);
        let Some(real) = self.shared.options.real.as_ref().filter(|_| is_wanted) else { return Ok(None) };
        let status = self.shared.runtime.status().await.map_err(|error| error.to_string())?;
        handlers::require_support(&status.handlers, handler)?;
        let (real, uid) = (real.clone(), uid(pod).to_owned());
        let range = blocking(move || user_namespaces::get_or_allocate(&real, &uid)).await;
        range.map(Some).map_err(|error| format!("create user namespace: {error}"))
    }
}
