//! Limits the rate at which the pods of one namespace make the agent read ConfigMaps, Secrets and trust bundles, or request tokens.
//!
//! The agent caches only tokens, and a pod that cannot start repeats the other requests every few seconds. They have the identity of the
//! node, so the API server cannot distinguish the namespaces that cause them.

use crate::locks::Locks;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::time::Duration;
use tokio::time::{Instant, sleep_until};

/// Average time between two requests: 100 per second (kubelet: 50 for all of its requests).
const INTERVAL: Duration = Duration::from_millis(10);
/// Requests that an idle namespace can make at once, as after the start of the agent.
const BURST: u32 = 2000;

#[derive(Default)]
pub(super) struct RequestRates {
    queues: Locks,
    /// For each namespace, the time at which it will have its whole burst again.
    refilled_at: Mutex<HashMap<String, Instant>>,
}

impl RequestRates {
    /// Waits until the namespace may make this many requests. Callers are served in order, and a cancelled wait does not count.
    ///
    /// The wait must be outside of the caller's time limit. Otherwise pods would read a part of their objects again and again.
    pub(super) async fn wait(&self, namespace: &str, requests: usize) {
        if requests == 0 {
            return;
        }
        let _turn = self.queues.lock(namespace.to_owned()).await;
        let now = Instant::now();
        let before = self.refilled_at.lock().get(namespace).map_or(now, |time| now.max(*time));
        let after = before + INTERVAL * u32::try_from(requests).unwrap_or(BURST).min(BURST);
        if after > now + INTERVAL * BURST {
            sleep_until(after - INTERVAL * BURST).await;
        }
        let mut refilled_at = self.refilled_at.lock();
        refilled_at.retain(|_, time| *time > now);
        refilled_at.insert(namespace.to_owned(), after);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::container_setup::ContainerSetup;
    use crate::testing::{api::FakeApi, options, runtime::FaultyRuntime};
    use futures::future::try_join_all;
    use k8s_openapi::api::core::v1::Pod;
    use node_cri::{Runtime, SandboxConfig};
    use serde_json::{Value, json};
    use std::sync::Arc;

    /// A pod with this many optional ConfigMaps in its variables, and as many pull secrets.
    fn pod(namespace: &str, objects: usize) -> Pod {
        let names = || (0..objects).map(|number| json!({"name": number.to_string(), "optional": true}));
        let container =
            json!({"name": "c", "envFrom": names().map(|name| json!({"configMapRef": name})).collect::<Value>()});
        let spec = json!({"containers": [container], "enableServiceLinks": false, "imagePullSecrets": names().collect::<Value>()});
        serde_json::from_value(json!({"metadata": {"namespace": namespace}, "spec": spec})).unwrap()
    }

    #[tokio::test(start_paused = true)]
    async fn the_pods_of_a_namespace_read_their_objects_at_a_limited_rate_without_timeouts() {
        let (root, runtime) = (tempfile::tempdir().unwrap(), FaultyRuntime::new());
        let id = runtime.run_pod_sandbox(&SandboxConfig::default()).await.unwrap();
        let sandbox = runtime.pod_sandbox_status(&id).await.unwrap();
        let (options, real) = options(root.path());
        let setup = ContainerSetup::new(FakeApi::new([]).client(), Arc::new(options), real);
        let read = async |pod: Pod| {
            setup.environment(&pod, &pod.spec.as_ref().unwrap().containers[0], &sandbox).await.map(drop)
        };
        let began = Instant::now();
        try_join_all((0..10).map(|_| read(pod("a", 500)))).await.unwrap();
        read(pod("b", 1000)).await.unwrap();
        assert_eq!(began.elapsed().as_secs(), 30);
        setup.credentials(&pod("a", 1000), "web").await.unwrap();
        assert_eq!(began.elapsed().as_secs(), 40);
        assert!(read(pod("c", 1001)).await.unwrap_err().to_string().contains("more than 1000"));
    }
}
