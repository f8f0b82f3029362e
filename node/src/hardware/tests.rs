//! Tests of a whole agent with a fake runtime, a fake API server, and plugins on real sockets.

mod cpus;
mod devices;
mod dra;
pub(super) mod machine;
mod numa;
mod plugin;
mod resize;

use crate::options::Options;
use crate::testing::api::{FakeApi, Write};
use crate::testing::options;
use crate::testing::runtime::FaultyRuntime;
use daemon::Supervisor;
use node_cri::{ContainerConfig, Runtime};
use serde_json::{Value, json};
use std::sync::Arc;
use std::time::Duration;

/// Only a test that fails waits this long.
const WAIT_MAX: Duration = Duration::from_secs(120);

struct Node {
    api: FakeApi,
    runtime: FaultyRuntime,
    supervisor: Supervisor,
}

impl Node {
    /// Starts an agent, and waits until it watches its pods. The server must have the objects of [`node`] and [`idle_pod`].
    async fn start(options: Options, api: FakeApi, runtime: FaultyRuntime) -> Self {
        let supervisor = Supervisor::new();
        crate::start(api.client(), options, Arc::new(runtime.clone()), Duration::ZERO, &supervisor).await.unwrap();
        let node = Self { api, runtime, supervisor };
        node.status("idle", "Running").await;
        node
    }

    /// Stops the agent. Its containers keep running in the returned runtime.
    async fn stop(self) -> FaultyRuntime {
        self.supervisor.shut_down();
        self.supervisor.wait(WAIT_MAX).await;
        self.runtime
    }

    async fn write<T>(&self, find: impl Fn(&Write) -> Option<T>) -> T {
        tokio::time::timeout(WAIT_MAX, self.api.until(find)).await.expect("the agent makes the request")
    }

    /// Waits until a pod is reported in this phase, and returns its status.
    async fn status(&self, pod: &str, phase: &str) -> Value {
        let path = format!("/pods/{pod}/status");
        let is_wanted = |write: &Write| write.path.ends_with(&path) && write.body["status"]["phase"] == phase;
        self.write(|write| is_wanted(write).then(|| write.body["status"].clone())).await
    }

    /// Waits until a container is created, and returns its configuration.
    async fn container(&self, name: &str, attempt: u32) -> ContainerConfig {
        let find = || self.runtime.created().into_iter().find(|one| one.name == name && one.attempt == attempt);
        until(|| find().is_some()).await;
        find().unwrap()
    }

    /// Ends the first run of a container after it has started.
    async fn end(&self, name: &str, exit_code: i32) {
        let find = || {
            let all = futures::FutureExt::now_or_never(self.runtime.inner.list_containers(None)).unwrap().unwrap();
            all.into_iter().find(|one| one.name == name && one.started_at.is_some())
        };
        until(|| find().is_some()).await;
        self.runtime.inner.crash(&find().unwrap().id, exit_code);
    }
}

async fn until(is_true: impl Fn() -> bool) {
    let (began, mut checks) = (tokio::time::Instant::now(), tokio::time::interval(Duration::from_millis(10)));
    while !is_true() {
        assert!(began.elapsed() < WAIT_MAX, "the condition becomes true");
        checks.tick().await;
    }
}

fn node() -> (&'static str, Value) {
    ("nodes", json!({"metadata": {"name": "n1"}}))
}

/// A pod that needs no hardware.
fn idle_pod() -> (&'static str, Value) {
    ("pods", pod("idle", json!({})))
}

fn container(name: &str, amounts: Value) -> Value {
    json!({"name": name, "image": "web", "resources": {"limits": amounts, "requests": amounts}})
}

/// A pod whose UID and only container have its name.
fn pod(name: &str, amounts: Value) -> Value {
    json!({
        "metadata": {"name": name, "namespace": "a", "uid": name, "resourceVersion": "1"},
        "spec": {"nodeName": "n1", "enableServiceLinks": false, "containers": [container(name, amounts)]},
        "status": {},
    })
}
