//! Reports the sandboxes of an earlier agent to the firewall. Those of deleted pods get no worker, but must stay isolated.

use crate::pods::observed::{AllSandboxes, Observed};
use crate::pods::worker::Shared;
use crate::tasks;
use api_client::Key;
use daemon::{OnError, Supervisor, TaskKind};
use node_cri::{Error, Runtime};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

const LIST: TaskKind = TaskKind { name: "addresses of sandboxes", on_error: OnError::Log };
const RETRY: Duration = Duration::from_secs(10);

pub(super) fn start(shared: &Arc<Shared>, supervisor: &Supervisor) {
    let shared = Arc::clone(shared);
    tasks::spawn(supervisor, LIST, move || report(Arc::clone(&shared)));
}

async fn report(shared: Arc<Shared>) {
    let Some(real) = &shared.options.real else { return };
    if real.firewall.is_none() {
        return real.sandboxes.send_modify(|all| all.complete([]));
    }
    loop {
        match list(shared.runtime.as_ref()).await {
            Ok(found) => return real.sandboxes.send_modify(|all| all.complete(found)),
            Err(error) => tracing::warn!(%error, "failed to list the addresses of sandboxes; retrying"),
        }
        tokio::time::sleep(RETRY).await;
    }
}

/// The UID, key and addresses of each sandbox that is ready or has running containers.
async fn list(runtime: &dyn Runtime) -> Result<Vec<(String, Key, Vec<IpAddr>)>, Error> {
    let mut found = Vec::new();
    for mut sandbox in AllSandboxes::read(runtime).await?.list {
        if !sandbox.ready {
            if Observed::read(runtime, &sandbox.uid).await?.running().all(|one| one.sandbox_id != sandbox.id) {
                continue;
            }
            // The list has only the addresses of ready sandboxes.
            sandbox = runtime.pod_sandbox_status(&sandbox.id).await?;
        }
        let addresses = sandbox.ips.iter().filter_map(|ip| ip.parse().ok()).collect();
        found.push((sandbox.uid, Key::new(sandbox.namespace, sandbox.name), addresses));
    }
    Ok(found)
}
