//! The messages of the DRA plugin API, with their field numbers. They are the same in v1 and v1beta1.

use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// `NodePrepareResourcesRequest` or `NodeUnprepareResourcesRequest`.
#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct ClaimsRequest {
    #[prost(message, repeated, tag = "1")]
    pub(super) claims: Vec<ClaimId>,
}

/// `Claim`. It is also stored in checkpoints.
#[derive(Clone, PartialEq, prost::Message, Serialize, Deserialize)]
pub(super) struct ClaimId {
    #[prost(string, tag = "1")]
    pub(super) namespace: String,
    #[prost(string, tag = "2")]
    pub(super) uid: String,
    #[prost(string, tag = "3")]
    pub(super) name: String,
}

/// `NodePrepareResourcesResponse`.
#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct PrepareResponse {
    /// By the UID of the claim.
    #[prost(btree_map = "string, message", tag = "1")]
    pub(super) claims: BTreeMap<String, Prepared>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct Prepared {
    #[prost(message, repeated, tag = "1")]
    pub(super) devices: Vec<PreparedDevice>,
    #[prost(string, tag = "2")]
    pub(super) error: String,
}

/// `Device`. It is also stored in checkpoints.
#[derive(Clone, PartialEq, prost::Message, Serialize, Deserialize)]
pub(super) struct PreparedDevice {
    /// Empty if the device belongs to all requests of the claim.
    #[prost(string, repeated, tag = "1")]
    pub(super) request_names: Vec<String>,
    #[prost(string, repeated, tag = "4")]
    pub(super) cdi_device_ids: Vec<String>,
}

/// `NodeUnprepareResourcesResponse`.
#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct UnprepareResponse {
    /// By the UID of the claim.
    #[prost(btree_map = "string, message", tag = "1")]
    pub(super) claims: BTreeMap<String, Unprepared>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct Unprepared {
    #[prost(string, tag = "1")]
    pub(super) error: String,
}
