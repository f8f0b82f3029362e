//! Names of the machines that join a cluster with `raftsman agent`. Kubernetes has no equivalent of them.

/// Group of the bootstrap tokens that `raftsman token create` makes.
pub const TOKEN_GROUP: &str = "system:bootstrappers:raftsman";
/// Group of the services that run beside the kubelet of each machine: pod network, service proxy, DNS and local volumes.
pub const GROUP: &str = "raftsman:machines";
/// Group in the certificate with which API servers connect to nodes.
pub const KUBELET_CLIENTS: &str = "system:raftsman:kubelet-clients";
/// Prefix of their user names. The name of the node follows.
pub const USER_PREFIX: &str = "raftsman:machine:";
/// Name of the provisioner of local volumes, which runs on each machine.
pub const PROVISIONER: &str = "raftsman.io/local-path";
/// Label of the nodes whose serving certificates have the [`serving_name`].
pub const AGENT_LABEL: &str = "raftsman.io/agent";

/// The name in the serving certificate of an agent. No server has it and DNS never resolves it (RFC 6761), so the certificate
/// can be issued without knowing the names and addresses of present and future API servers.
pub fn serving_name(node: &str) -> String {
    format!("{node}.node.raftsman.invalid")
}
