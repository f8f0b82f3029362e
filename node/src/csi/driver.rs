//! Calls a CSI driver over gRPC on its unix socket.

use super::messages::{Capabilities, NodeInfo};
use crate::rpc::{CALL_MAX, Failure, call_with_code};
use crate::volumes::{KUBELET_ROOT, on_node};
use parking_lot::Mutex;
use prost::Message;
use std::path::{Path, PathBuf};

/// Values of `NodeServiceCapability`.
#[derive(Clone, Copy)]
pub(super) enum Ability {
    Stage = 1,
    Expand = 3,
    SingleNodeWriters = 5,
    MountGroup = 6,
}

#[derive(Default)]
pub(super) struct Driver {
    socket: PathBuf,
    /// The path of the agent's folder in the driver's container.
    root: PathBuf,
    capabilities: Capabilities,
    pub(super) node: NodeInfo,
    /// Replaces the limit of volumes in `node`.
    updated_limit: Mutex<Option<i64>>,
}

impl Driver {
    /// Reads the facts about a driver that has registered with this endpoint.
    pub(super) async fn connect(root: &Path, endpoint: &Path) -> Result<Self, String> {
        let (socket, root) = (on_node(root, endpoint), root_of_driver(root, endpoint).to_owned());
        let mut driver = Self { socket, root, ..Self::default() };
        driver.node = driver.call("NodeGetInfo", ()).await?;
        driver.capabilities = driver.call("NodeGetCapabilities", ()).await?;
        Ok(driver)
    }

    /// The maximum number of volumes on this node; 0 for no limit.
    pub(super) fn limit(&self) -> i64 {
        self.updated_limit.lock().unwrap_or(self.node.max_volumes_per_node)
    }

    pub(super) fn has_updated_limit(&self) -> bool {
        self.updated_limit.lock().is_some()
    }

    pub(super) async fn update_limit(&self) -> Result<(), String> {
        let node: NodeInfo = self.call("NodeGetInfo", ()).await?;
        *self.updated_limit.lock() = Some(node.max_volumes_per_node);
        Ok(())
    }

    pub(super) fn can(&self, ability: Ability) -> bool {
        self.capabilities.capabilities.iter().flat_map(|one| &one.rpc).any(|rpc| rpc.value == ability as i32)
    }

    /// The driver's name for a path that is relative to the agent's folder.
    pub(super) fn path(&self, relative: &Path) -> String {
        self.root.join(relative).to_string_lossy().into_owned()
    }

    /// Calls a method whose response has nothing of interest.
    pub(super) async fn run(&self, method: &str, request: impl Message + 'static) -> Result<(), Failure> {
        self.call(method, request).await
    }

    async fn call<R: Message + Default + 'static>(
        &self,
        method: &str,
        request: impl Message + 'static,
    ) -> Result<R, Failure> {
        let response = call_with_code(CALL_MAX, &self.socket, &format!("/csi.v1.Node/{method}"), request).await;
        response.map_err(|failure| Failure { message: format!("{method}: {}", failure.message), ..failure })
    }
}

/// The path of the agent's folder in the container of a driver with this endpoint.
fn root_of_driver<'a>(root: &'a Path, endpoint: &Path) -> &'a Path {
    // Some drivers, such as that of JuiceFS, have their socket in a part of the kubelet's folder that is not mapped.
    if endpoint.starts_with(KUBELET_ROOT) && !endpoint.starts_with(root) { Path::new(KUBELET_ROOT) } else { root }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_driver_with_a_socket_in_the_kubelets_folder_gets_paths_in_that_folder() {
        for (root, endpoint, expected) in [
            ("/data", "/var/lib/kubelet/plugins/a/csi.sock", KUBELET_ROOT),
            ("/data", "/var/lib/kubelet/csi-plugins/a/csi.sock", KUBELET_ROOT),
            ("/data", "/data/plugins/a/csi.sock", "/data"),
            ("/data", "/run/csi.sock", "/data"),
            ("/var/lib/kubelet/node", "/var/lib/kubelet/node/plugins/a/csi.sock", "/var/lib/kubelet/node"),
        ] {
            assert_eq!(root_of_driver(Path::new(root), Path::new(endpoint)), Path::new(expected), "{endpoint}");
        }
    }
}
