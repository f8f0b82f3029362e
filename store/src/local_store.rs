//! [`store_client::Store`] on the member itself, for callers in this process and for the gRPC services.
//!
//! Path of a write: between step 6 and step 7. Every response header is completed here.

mod hash;

use async_trait::async_trait;
use std::sync::Arc;
use store_client::{Code, Error, Result, Store, WatchHandle};
use store_types::command::{CommandResponse, Operation};
use store_types::etcdserverpb as pb;
use tokio::sync::Semaphore;

use crate::backup::BACKUPS_MAX;
use crate::config::{Config, ConnectionLimits};
use crate::metrics::Metrics;
use crate::raft::Replica;
use crate::watch;

/// The version in [`pb::StatusResponse::version`], from which clients detect features: the first release of etcd whose
/// progress notifications never overtake events, so clients request them. kube-apiserver 1.37 uses RangeStream (etcd 3.7)
/// regardless of this version.
pub const COMPATIBLE_VERSION: &str = "3.5.13";
/// Version of the schema of etcd's database, as etcd shows it. No other value suits all releases: see `backup/FORMAT.md`.
pub(crate) const STORAGE_VERSION: &str = "3.5.0";

/// The member in this process.
pub(crate) struct LocalStore {
    replica: Arc<Replica>,
    /// 0 for no limit.
    quota_bytes: u64,
    request_bytes_max: usize,
    txn_operations_max: usize,
    connections: ConnectionLimits,
    allowed_hosts: Vec<String>,
    /// Slots for backups.
    backups: Arc<Semaphore>,
    /// Slots for hashes of the state.
    hashes: Arc<Semaphore>,
}

impl LocalStore {
    pub(crate) fn new(replica: Arc<Replica>, config: &Config) -> Self {
        let slots = |count| Arc::new(Semaphore::new(count));
        Self {
            replica,
            quota_bytes: config.quota_bytes,
            request_bytes_max: config.request_bytes_max,
            txn_operations_max: config.txn_operations_max,
            connections: config.connections,
            allowed_hosts: if config.client_tls.is_none() { config.allowed_hosts.clone() } else { Vec::new() },
            backups: slots(BACKUPS_MAX),
            hashes: slots(hash::HASHES_MAX),
        }
    }

    pub(crate) fn backups(&self) -> &Arc<Semaphore> {
        &self.backups
    }

    /// Limits of the connections of clients.
    pub(crate) fn connections(&self) -> ConnectionLimits {
        self.connections
    }

    /// See [`Config::allowed_hosts`]. Empty with TLS.
    pub(crate) fn allowed_hosts(&self) -> &[String] {
        &self.allowed_hosts
    }

    /// Largest request.
    pub(crate) fn request_bytes_max(&self) -> usize {
        self.request_bytes_max
    }

    pub(crate) fn replica(&self) -> &Arc<Replica> {
        &self.replica
    }

    pub(crate) fn metrics(&self) -> &Metrics {
        self.replica.metrics()
    }

    /// A header at this revision.
    pub(crate) fn header(&self, revision: i64) -> pb::ResponseHeader {
        let identity = self.replica.identity();
        pb::ResponseHeader {
            cluster_id: identity.cluster_id,
            member_id: identity.member_id,
            revision,
            raft_term: self.replica.term(),
        }
    }

    /// A header at the current revision.
    pub(crate) fn header_now(&self) -> pb::ResponseHeader {
        self.header(self.replica.state().revision())
    }

    fn complete(&self, header: &mut Option<pb::ResponseHeader>) {
        let revision = header.as_ref().map_or(0, |header| header.revision);
        *header = Some(self.header(revision));
    }

    /// The limit of operations in a new transaction. A limit above the default needs the cluster version `LONG_TRANSACTIONS`:
    /// members of older releases would skip such a transaction, while the others apply it.
    fn txn_operations_max(&self) -> usize {
        let default = store_mvcc::check::TXN_OPERATIONS_MAX;
        let is_supported = self.txn_operations_max <= default
            || self.replica.state().cluster_version() >= store_types::version::LONG_TRANSACTIONS;
        if is_supported { self.txn_operations_max } else { default }
    }

    fn check_size(&self, bytes: usize) -> Result<()> {
        if bytes > self.request_bytes_max { Err(Error::REQUEST_TOO_LARGE) } else { Ok(()) }
    }

    /// Fails while this member is paused or its database is damaged. Clients then use another member.
    pub(crate) fn check_serving(&self) -> Result<()> {
        if self.replica.is_paused() { Err(Error::UNHEALTHY) } else { self.check_intact() }
    }

    /// Fails while the database is known to be damaged.
    pub(crate) fn check_intact(&self) -> Result<()> {
        if self.replica.state().is_suspended() { Err(Error::UNHEALTHY) } else { Ok(()) }
    }

    /// Waits until this member shows everything that was committed when the call was made. Its database may be found damaged
    /// meanwhile.
    pub(crate) async fn linearize(&self) -> Result<()> {
        self.replica.linearize().await?;
        self.check_serving()
    }

    async fn propose(&self, operation: Operation) -> Result<CommandResponse> {
        store_mvcc::check::operation(&operation)?;
        self.check_serving()?;
        if self.quota_bytes > 0 {
            self.check_quota(&operation).await?;
        }
        if self.replica.state().is_alarmed() {
            // Commands that will be rejected must not fill the log of a full disk. The alarm may have ended without this member
            // having applied that yet.
            self.replica.linearize().await?;
            self.replica.state().mvcc().alarms().check(&operation)?;
        }
        self.replica.propose(operation).await
    }

    /// Rejects commands beyond the quota, and raises the NOSPACE alarm for all members.
    async fn check_quota(&self, operation: &Operation) -> Result<()> {
        let cost = store_mvcc::alarm::cost_bytes(operation);
        if cost == 0 || self.replica.state().size_bytes() + cost < self.quota_bytes {
            return Ok(());
        }
        let member_id = self.replica.identity().member_id;
        if !self.replica.state().mvcc().alarms().is_active(pb::AlarmType::Nospace, member_id) {
            tracing::warn!(quota_bytes = self.quota_bytes, "the state has reached its quota");
            let action = pb::alarm_request::AlarmAction::Activate as i32;
            let alarm = pb::AlarmRequest { action, member_id, alarm: pb::AlarmType::Nospace as i32 };
            self.replica.propose(Operation::Alarm(alarm)).await?;
        }
        Err(Error::NO_SPACE)
    }

    /// Lists, raises or ends alarms.
    pub(crate) async fn alarm(&self, request: pb::AlarmRequest) -> Result<pb::AlarmResponse> {
        match self.propose(Operation::Alarm(request)).await? {
            CommandResponse::Alarm(mut response) => {
                self.complete(&mut response.header);
                Ok(response)
            }
            _ => Err(unexpected()),
        }
    }

    /// True if this member has no vote.
    pub(crate) fn is_learner(&self) -> bool {
        let own_id = self.replica.identity().member_id;
        self.replica.members().iter().any(|(id, _, is_learner)| *id == own_id && *is_learner)
    }

    /// The active alarms as this member knows them.
    pub(crate) fn alarms(&self) -> Vec<pb::AlarmMember> {
        self.replica.state().mvcc().alarms().list(pb::AlarmType::None)
    }

    /// The members as this one knows them.
    pub(crate) async fn members(&self) -> Vec<pb::Member> {
        let members = self.replica.members().into_iter().map(|(id, node, is_learner)| async move {
            let client_ur_ls = self.replica.client_urls_of(id, &node).await;
            pb::Member { id, name: node.name, peer_ur_ls: node.peer_urls, client_ur_ls, is_learner }
        });
        futures::future::join_all(members).await
    }

    /// Releases unused disk space of this member.
    pub(crate) async fn defragment(&self) -> Result<pb::DefragmentResponse> {
        let state = Arc::clone(self.replica.state());
        let done = crate::blocking::run(move || {
            let done = state.generation().defragment();
            state.measure();
            done
        });
        let done = done.await.map_err(|_| Error::STOPPED)?;
        done.map_err(|error| Error::new(Code::Internal, format!("etcdserver: {error}")))?;
        // etcd leaves the header out.
        Ok(pb::DefragmentResponse { header: None })
    }
}

fn unexpected() -> Error {
    Error::new(Code::Internal, "etcdserver: the response does not match the request")
}

/// True if a transaction only reads: then it needs no entry in the log.
fn only_reads(request: &pb::TxnRequest) -> bool {
    use pb::request_op::Request;
    request.success.iter().chain(&request.failure).all(|operation| match &operation.request {
        Some(Request::RequestRange(_)) | None => true,
        Some(Request::RequestTxn(nested)) => only_reads(nested),
        Some(Request::RequestPut(_) | Request::RequestDeleteRange(_)) => false,
    })
}

/// True if a transaction consists of serializable ranges. Unlike in etcd, one that only compares is linearizable.
fn is_serializable(request: &pb::TxnRequest) -> bool {
    use pb::request_op::Request;
    let mut operations = request.success.iter().chain(&request.failure).peekable();
    operations.peek().is_some()
        && operations
            .all(|operation| matches!(&operation.request, Some(Request::RequestRange(range)) if range.serializable))
}

#[async_trait]
impl Store for LocalStore {
    async fn range(&self, request: pb::RangeRequest) -> Result<pb::RangeResponse> {
        store_mvcc::check::range(&request)?;
        self.check_serving()?;
        if !request.serializable {
            self.linearize().await?;
        }
        let mut response = self.replica.state().range(request).await?;
        self.complete(&mut response.header);
        Ok(response)
    }

    async fn put(&self, request: pb::PutRequest) -> Result<pb::PutResponse> {
        self.check_size(request.key.len() + request.value.len())?;
        match self.propose(Operation::Put(request)).await? {
            CommandResponse::Put(mut response) => {
                self.complete(&mut response.header);
                Ok(response)
            }
            _ => Err(unexpected()),
        }
    }

    async fn delete_range(&self, request: pb::DeleteRangeRequest) -> Result<pb::DeleteRangeResponse> {
        self.check_size(request.key.len() + request.range_end.len())?;
        match self.propose(Operation::DeleteRange(request)).await? {
            CommandResponse::DeleteRange(mut response) => {
                self.complete(&mut response.header);
                Ok(response)
            }
            _ => Err(unexpected()),
        }
    }

    async fn txn(&self, request: pb::TxnRequest) -> Result<pb::TxnResponse> {
        self.check_size(prost::Message::encoded_len(&request))?;
        store_mvcc::check::new_txn(&request, self.txn_operations_max())?;
        if only_reads(&request) {
            self.check_serving()?;
            if !is_serializable(&request) {
                self.linearize().await?;
            }
            let mut response = self.replica.state().read_txn(request).await?;
            self.complete(&mut response.header);
            return Ok(response);
        }
        match self.propose(Operation::Txn(request)).await? {
            CommandResponse::Txn(mut response) => {
                self.complete(&mut response.header);
                Ok(response)
            }
            _ => Err(unexpected()),
        }
    }

    async fn compact(&self, request: pb::CompactionRequest) -> Result<pb::CompactionResponse> {
        let physical = request.physical;
        match self.propose(Operation::Compact(request)).await? {
            CommandResponse::Compact(mut response) => {
                if physical {
                    self.replica.state().wait_swept().await;
                }
                self.complete(&mut response.header);
                Ok(response)
            }
            _ => Err(unexpected()),
        }
    }

    async fn watch(&self, request: pb::WatchCreateRequest) -> Result<WatchHandle> {
        self.check_serving()?;
        let replica = Arc::downgrade(&self.replica);
        let is_paused = move || replica.upgrade().is_some_and(|replica| replica.is_paused());
        Ok(watch::open(self.replica.state(), &request, is_paused))
    }

    async fn lease_grant(&self, request: pb::LeaseGrantRequest) -> Result<pb::LeaseGrantResponse> {
        match self.propose(Operation::LeaseGrant(request)).await? {
            CommandResponse::LeaseGrant(mut response) => {
                self.complete(&mut response.header);
                Ok(response)
            }
            _ => Err(unexpected()),
        }
    }

    async fn lease_revoke(&self, request: pb::LeaseRevokeRequest) -> Result<pb::LeaseRevokeResponse> {
        match self.propose(Operation::LeaseRevoke(request)).await? {
            CommandResponse::LeaseRevoke(mut response) => {
                self.complete(&mut response.header);
                Ok(response)
            }
            _ => Err(unexpected()),
        }
    }

    async fn lease_keep_alive(&self, request: pb::LeaseKeepAliveRequest) -> Result<pb::LeaseKeepAliveResponse> {
        self.check_serving()?;
        // Taken first, as in etcd. A later revision could be that of the lease's revocation.
        let header = Some(self.header_now());
        let ttl = self.replica.lease_keep_alive(request.id).await?;
        Ok(pb::LeaseKeepAliveResponse { header, id: request.id, ttl })
    }

    async fn lease_time_to_live(&self, request: pb::LeaseTimeToLiveRequest) -> Result<pb::LeaseTimeToLiveResponse> {
        self.check_serving()?;
        let remaining = self.replica.lease_remaining(request.id).await?;
        self.linearize().await?;
        let mut response = pb::LeaseTimeToLiveResponse { id: request.id, ttl: -1, ..Default::default() };
        {
            let mvcc = self.replica.state().mvcc();
            if let (Some(lease), Some(remaining)) = (mvcc.lease(request.id), remaining) {
                response.ttl = remaining;
                response.granted_ttl = lease.ttl_seconds;
                if request.keys {
                    response.keys = mvcc.lease_keys(request.id).cloned().collect();
                }
            }
        }
        response.header = Some(self.header_now());
        Ok(response)
    }

    async fn lease_leases(&self, _request: pb::LeaseLeasesRequest) -> Result<pb::LeaseLeasesResponse> {
        self.check_serving()?;
        // From local state, as in etcd: leases can be listed without a quorum.
        let leases = self.replica.state().mvcc().leases().map(|lease| pb::LeaseStatus { id: lease.id }).collect();
        Ok(pb::LeaseLeasesResponse { header: Some(self.header_now()), leases })
    }

    async fn member_list(&self, request: pb::MemberListRequest) -> Result<pb::MemberListResponse> {
        if request.linearizable {
            self.replica.linearize().await?;
        }
        // Members have no revision; etcd leaves it out.
        Ok(pb::MemberListResponse { header: Some(self.header(0)), members: self.members().await })
    }

    fn cluster_version(&self) -> u8 {
        self.replica.state().cluster_version()
    }

    fn is_cut_off(&self) -> bool {
        // A suspended member still follows the leader, but serves no events.
        self.replica.leadership().has_lost_leader() || self.replica.state().is_suspended()
    }

    async fn status(&self, _request: pb::StatusRequest) -> Result<pb::StatusResponse> {
        let (raft_term, leader) = self.replica.term_and_leader();
        let state = self.replica.state();
        let generation = state.generation();
        let no_leader = (leader == 0).then(|| Error::NO_LEADER.message.into_owned());
        let alarms = self.alarms().into_iter().map(|alarm| {
            let kind = alarm.alarm().as_str_name();
            format!("memberID:{} alarm:{kind}", alarm.member_id)
        });
        let damaged = self.check_intact().err().map(|_| Error::CORRUPT.message.into_owned());
        let paused = self.replica.is_paused().then(|| "paused: the disk is almost full".to_owned());
        let errors = no_leader.into_iter().chain(alarms).chain(damaged).chain(paused).collect();
        Ok(pb::StatusResponse {
            header: Some(self.header_now()),
            version: COMPATIBLE_VERSION.into(),
            db_size: generation.disk_bytes() as i64,
            leader,
            raft_index: self.replica.committed_index(),
            raft_term,
            raft_applied_index: state.applied_index(),
            errors,
            db_size_in_use: generation.live_bytes() as i64,
            is_learner: self.is_learner(),
            storage_version: STORAGE_VERSION.into(),
            // etcd returns the configured value, which is negative for no limit.
            db_size_quota: if self.quota_bytes == 0 { -1 } else { i64::try_from(self.quota_bytes).unwrap_or(i64::MAX) },
            downgrade_info: Some(pb::DowngradeInfo::default()),
        })
    }
}
