//! Client interface of the store: the trait [`Store`] with the operations and errors of the etcd v3 API.
//!
//! It has three implementations: the store member in this process (crate `store`), an in-memory store ([`memory`]), and
//! a client for any etcd v3 server ([`remote`]). All pass the same [`conformance`] suite.

pub mod conformance;
pub mod error;
pub mod memory;
#[cfg(feature = "remote")]
pub mod remote;
pub mod watch;

use async_trait::async_trait;
use store_types::etcdserverpb as pb;
use store_types::version;

pub use error::{Code, Error, Result};
pub use memory::MemoryStore;
#[cfg(feature = "remote")]
pub use remote::{RemoteOptions, RemoteStore, RemoteTls};
pub use watch::{WatchEvent, WatchHandle};

/// A linearizable, revisioned key-value store with watches and leases, as documented by the etcd v3 API.
///
/// A write that returned `Ok` is durable on a quorum. A write that returned an error with
/// [`Error::outcome_unknown`] may or may not have happened.
#[async_trait]
pub trait Store: Send + Sync + 'static {
    /// Reads a range. The read is linearizable unless `serializable` is set.
    async fn range(&self, request: pb::RangeRequest) -> Result<pb::RangeResponse>;
    /// Stores a value.
    async fn put(&self, request: pb::PutRequest) -> Result<pb::PutResponse>;
    /// Deletes a range in one revision. Creates no revision if no key exists.
    async fn delete_range(&self, request: pb::DeleteRangeRequest) -> Result<pb::DeleteRangeResponse>;
    /// Evaluates the compares, then runs one branch atomically.
    async fn txn(&self, request: pb::TxnRequest) -> Result<pb::TxnResponse>;
    /// Deletes the history before the revision. With `physical`, returns after the deletion is complete.
    async fn compact(&self, request: pb::CompactionRequest) -> Result<pb::CompactionResponse>;
    /// Opens a watch. Every event arrives once, in revision order; see [`WatchHandle`].
    async fn watch(&self, request: pb::WatchCreateRequest) -> Result<WatchHandle>;
    /// Creates a lease. The TTL is in seconds.
    async fn lease_grant(&self, request: pb::LeaseGrantRequest) -> Result<pb::LeaseGrantResponse>;
    /// Deletes a lease and its keys.
    async fn lease_revoke(&self, request: pb::LeaseRevokeRequest) -> Result<pb::LeaseRevokeResponse>;
    /// Renews a lease once. A TTL of 0 in the response means that the lease does not exist.
    async fn lease_keep_alive(&self, request: pb::LeaseKeepAliveRequest) -> Result<pb::LeaseKeepAliveResponse>;
    /// Returns the remaining time of a lease, and on request its keys. A TTL of -1 means that the lease does not exist.
    async fn lease_time_to_live(&self, request: pb::LeaseTimeToLiveRequest) -> Result<pb::LeaseTimeToLiveResponse>;
    async fn lease_leases(&self, request: pb::LeaseLeasesRequest) -> Result<pb::LeaseLeasesResponse>;
    async fn member_list(&self, request: pb::MemberListRequest) -> Result<pb::MemberListResponse>;
    /// Returns the state of the member that receives the request.
    async fn status(&self, request: pb::StatusRequest) -> Result<pb::StatusResponse>;

    /// The newest version that all members support, see [`version`]. Clients with their own format of values must not
    /// write a newer version, so that all servers of a mixed cluster can read them. etcd's API does not contain it, so
    /// remote stores return the oldest version.
    fn cluster_version(&self) -> u8 {
        version::OLDEST
    }

    /// True if watches get no events: this client has reached no member with a leader for longer than an election takes, or it is in
    /// the process of a member that is suspended because its database is damaged.
    /// Always false for a client that does not monitor its members.
    fn is_cut_off(&self) -> bool {
        false
    }

    /// True for a store in another process. The API server cannot limit the memory that its watches take there.
    fn is_remote(&self) -> bool {
        false
    }
}
