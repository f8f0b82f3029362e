//! Identifies the ConfigMaps in which the network controller passes NetworkPolicies to the nodes. The API server protects them.

/// Label of the ConfigMaps. Their annotation with the same key has the NetworkPolicy as `namespace/name`.
pub const LABEL: &str = "raftsman.io/network-policy";
/// Prefix of their names.
pub const NAME_PREFIX: &str = "network-policy-";
