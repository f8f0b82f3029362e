//! Calls a CSI driver over gRPC on its unix socket.

use super::messages::{Capabilities, NodeInfo};
use crate::files::by_descriptor;
use crate::volumes::{KUBELET_ROOT, on_node};
use prost::Message;
use rustix::fs::{Mode, OFlags};
use std::path::{Path, PathBuf};
use std::time::Duration;
use tonic::transport::Endpoint;
use tonic_prost::ProstCodec;

/// Time limit of a call, as in the kubelet.
const CALL_MAX: Duration = Duration::from_secs(2 * 60);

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
}

impl Driver {
    /// Reads the facts about a driver that has registered with this endpoint.
    pub(super) async fn connect(root: &Path, endpoint: &Path) -> Result<Self, String> {
        let socket = on_node(root, endpoint);
        let root = if socket == endpoint { root } else { Path::new(KUBELET_ROOT) }.to_owned();
        let mut driver = Self { socket, root, ..Self::default() };
        driver.node = driver.call("NodeGetInfo", ()).await?;
        driver.capabilities = driver.call("NodeGetCapabilities", ()).await?;
        if driver.node.node_id.is_empty() { Err("NodeGetInfo: the node ID is empty".to_owned()) } else { Ok(driver) }
    }

    pub(super) fn can(&self, ability: Ability) -> bool {
        self.capabilities.capabilities.iter().flat_map(|one| &one.rpc).any(|rpc| rpc.value == ability as i32)
    }

    /// The driver's name for a path that is relative to the agent's folder.
    pub(super) fn path(&self, relative: &Path) -> String {
        self.root.join(relative).to_string_lossy().into_owned()
    }

    /// Calls a method whose response has nothing of interest.
    pub(super) async fn run(&self, method: &str, request: impl Message + 'static) -> Result<(), String> {
        self.call(method, request).await
    }

    async fn call<R: Message + Default + 'static>(
        &self,
        method: &str,
        request: impl Message + 'static,
    ) -> Result<R, String> {
        let response = call(&self.socket, &format!("/csi.v1.Node/{method}"), request).await;
        response.map_err(|error| format!("{method}: {error}"))
    }
}

/// Makes one call on a new connection, since plugins restart at any time.
pub(super) async fn call<R: Message + Default + 'static>(
    socket: &Path,
    method: &str,
    request: impl Message + 'static,
) -> Result<R, String> {
    let failed = |error: &dyn std::fmt::Display| format!("failed to connect to {}: {error}", socket.display());
    // The path itself can be longer than the 108 bytes of a socket address.
    let file =
        rustix::fs::open(socket, OFlags::PATH | OFlags::CLOEXEC, Mode::empty()).map_err(|error| failed(&error))?;
    let endpoint = Endpoint::from_shared(format!("unix://{}", by_descriptor(&file))).map_err(|error| failed(&error))?;
    let method = method.parse().expect("the methods are literals");
    let response = async {
        let mut client = tonic::client::Grpc::new(endpoint.connect().await.map_err(|error| failed(&error))?);
        client.ready().await.map_err(|error| failed(&error))?;
        let mut request = tonic::Request::new(request);
        request.set_timeout(CALL_MAX);
        let response = client.unary(request, method, ProstCodec::default()).await;
        response.map_err(|status| format!("rpc error: code = {:?} desc = {}", status.code(), status.message()))
    };
    let response = tokio::time::timeout(CALL_MAX, response).await.map_err(|_| "context deadline exceeded")?;
    Ok(response?.into_inner())
}
