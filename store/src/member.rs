//! A running member, and how it is started.

use daemon::{OnError, Supervisor, TaskKind};
use futures::FutureExt;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use store_client::Store;
use tokio::runtime::Handle;

use crate::backup::Backups;
use crate::config::{Config, DiskLimits};
use crate::data_dir::{self, DirectoryLock, IdentityFile};
use crate::disk_space::DiskSpace;
use crate::error::StartError;
use crate::identity::Identity;
use crate::local_store::LocalStore;
use crate::members::Members;
use crate::overview::Overview;
use crate::peer::{GrpcTransport, Handler, PeerListener, SharedHandler, Transport};
use crate::raft::{PreparedReplica, Replica};
use crate::{consistency, disk_space, join, maintenance, rpc};

/// Ends with the member. Fails if one of its vital tasks failed, which ends the process.
const MEMBER: TaskKind = TaskKind { name: "store", on_error: OnError::ShutDown };
const FLUSH: TaskKind = TaskKind { name: "store-flush", on_error: OnError::Log };
const DISK_SPACE: TaskKind = TaskKind { name: "store-disk-space", on_error: OnError::Log };
const SWEEP: TaskKind = TaskKind { name: "store-sweep", on_error: OnError::ShutDown };
const CONSISTENCY: TaskKind = TaskKind { name: "store-consistency", on_error: OnError::Log };
const COMPACTION: TaskKind = TaskKind { name: "store-compaction", on_error: OnError::Log };

/// Time that the only member of a cluster may take to become its leader. `flush_log_bytes` bounds the log that it replays.
const ALONE_READY_TIMEOUT: Duration = Duration::from_secs(60);

/// A running member of the store.
pub struct Member {
    replica: Arc<Replica>,
    store: Arc<LocalStore>,
    supervisor: Supervisor,
    client_addresses: Vec<SocketAddr>,
    metrics_addresses: Vec<SocketAddr>,
    peers: Arc<PeerListener>,
    lock: tokio::sync::Mutex<Option<DirectoryLock>>,
}

/// State of a member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Status {
    /// This cluster and member.
    pub identity: Identity,
    /// Current Raft term.
    pub term: u64,
    /// Member id of the leader; 0 if none is known.
    pub leader: u64,
    /// True if this member leads.
    pub is_leader: bool,
    /// Index of the last entry of the log.
    pub last_index: u64,
    /// Index of the last applied entry.
    pub applied_index: u64,
    /// Current revision of the store.
    pub revision: i64,
    /// Revision of the last compaction, 0 if there was none.
    pub compacted_revision: i64,
    /// Bytes of the state on disk.
    pub state_bytes: u64,
    /// See [`store_types::version`].
    pub cluster_version: u8,
}

/// Starts a member. When this returns, the only member of a cluster serves requests; one of several does so as soon as a
/// quorum runs.
///
/// Consensus, the log and leases run on the supervisor's runtime. Clients are served on the runtime that this is called
/// in. If the two are different, requests cannot delay heartbeats.
///
/// # Errors
/// See [`StartError`]. No task is left running.
pub fn start(config: Config, supervisor: &Supervisor) -> BoxFuture<'_, Result<Member, StartError>> {
    // Boxed, because each crate that awaits an `async fn` compiles it again with all that it calls.
    start_member(config, supervisor).boxed()
}

async fn start_member(config: Config, supervisor: &Supervisor) -> Result<Member, StartError> {
    config.validate().map_err(StartError::Config)?;
    let joining = match config.joins_existing_cluster && !is_in_use(&config)? {
        true => Some(join::find(&config).await?),
        false => None,
    };
    let (lock, identity_file) = data_dir::claim(&config, joining)?;
    let client_tls = config.client_tls.as_ref().map(rpc::ServerTls::new).transpose()?;
    let peer_tls = config.peer_tls.as_ref().map(rpc::ServerTls::new).transpose()?;
    let client_listeners = rpc::bind(&config.listen_client_urls).await?;
    let metrics_listeners = rpc::bind(&config.listen_metrics_urls).await?;
    let metrics_addresses = rpc::addresses(&metrics_listeners);
    let client_addresses = rpc::addresses(&client_listeners);
    // The member has its own supervisor, so that it can stop while the process continues.
    let (process, stage) = (supervisor, supervisor.child());
    let consensus = start_consensus(config.clone(), identity_file, peer_tls, stage.clone());
    let started = match supervisor.runtime() {
        Some(runtime) => {
            runtime.spawn(consensus).await.unwrap_or_else(|error| Err(StartError::Raft(error.to_string())))
        }
        None => consensus.await,
    };
    let (replica, peers) = started.inspect_err(|_| stage.shut_down())?;
    let store = Arc::new(LocalStore::new(Arc::clone(&replica), &config));
    let serving = match supervisor.runtime() {
        Some(_) => stage.on(Handle::current()),
        None => stage.clone(),
    };
    rpc::serve_clients(client_listeners, client_tls.as_ref(), &store, &serving);
    rpc::serve_metrics(&config.listen_metrics_urls, metrics_listeners, client_tls.as_ref(), &store, &serving);
    let supervisor = stage.clone();
    process.spawn(MEMBER, async move {
        stage.token().cancelled().await;
        stage.failure().map_or(Ok(()), Err)
    });
    Ok(Member {
        replica,
        store,
        supervisor,
        client_addresses,
        metrics_addresses,
        peers,
        lock: tokio::sync::Mutex::new(Some(lock)),
    })
}

/// True if a member has started in the data directory before, or was restored to it.
///
/// # Errors
/// The directory cannot be read.
pub fn is_in_use(config: &Config) -> Result<bool, StartError> {
    data_dir::is_in_use(&config.data_dir).map_err(|error| StartError::DataDir { path: config.data_dir.clone(), error })
}

/// Starts Raft, the listener for other members and the maintenance tasks. Requests must not delay them.
async fn start_consensus(
    config: Config,
    identity_file: IdentityFile,
    peer_tls: Option<Arc<rpc::ServerTls>>,
    supervisor: Supervisor,
) -> Result<(Arc<Replica>, Arc<PeerListener>), StartError> {
    let identity = identity_file.identity();
    let disk_space = Arc::new(DiskSpace::new(&config.data_dir, config.disk_limits));
    disk_space.prepare();
    let transport: Arc<dyn Transport> = match &config.transport {
        Some(transport) => Arc::clone(transport),
        None => Arc::new(GrpcTransport::new(identity, config.peer_tls.clone())),
    };
    let prepared = PreparedReplica::new(&config, identity_file, Arc::clone(&transport)).await?;
    let handler: SharedHandler = Arc::clone(&prepared.replica) as Arc<dyn Handler>;
    transport.serve(identity.member_id, Arc::downgrade(&handler));
    let peers =
        PeerListener { identity, tls: peer_tls, handler, supervisor: supervisor.clone(), addresses: Mutex::default() };
    let peers = Arc::new(peers);
    peers.open(&config.listen_peer_urls).await?;
    let replica = prepared.run(&supervisor).await?;
    if config.listen_peer_urls.is_empty() && config.transport.is_none() {
        // A member that began alone has no configured peer URLs, but needs a socket if others have joined.
        peers.open(&replica.own_peer_urls().await).await?;
    }
    replica.ready_alone(ALONE_READY_TIMEOUT).await.map_err(StartError::Raft)?;
    let stop = || supervisor.token().clone();
    supervisor.spawn(FLUSH, maintenance::flush(Arc::clone(&replica), config.flush_log_bytes, stop()));
    if config.disk_limits != DiskLimits::NONE {
        supervisor.spawn(DISK_SPACE, disk_space::monitor(Arc::clone(&replica), disk_space, stop()));
    }
    supervisor.spawn(SWEEP, maintenance::sweep(Arc::clone(&replica), stop()));
    if !config.consistency_check_interval.is_zero() {
        let task = consistency::run(Arc::clone(&replica), config.consistency_check_interval, stop());
        supervisor.spawn(CONSISTENCY, task);
    }
    if !config.auto_compaction_retention.is_zero() {
        let task = maintenance::compact_by_age(Arc::clone(&replica), config.auto_compaction_retention, stop());
        supervisor.spawn(COMPACTION, task);
    }
    if config.auto_compaction_revisions > 0 {
        let (keep, every) = (config.auto_compaction_revisions, config.auto_compaction_revisions_interval);
        supervisor.spawn(COMPACTION, maintenance::compact_by_count(Arc::clone(&replica), keep, every, stop()));
    }
    Ok((replica, peers))
}

impl Member {
    /// Access to the store within this process, without a socket.
    pub fn client(&self) -> Arc<dyn Store> {
        Arc::clone(&self.store) as Arc<dyn Store>
    }

    /// Makes backups of the state.
    pub fn backups(&self) -> Backups {
        Backups::new(&self.store, self.supervisor.token())
    }

    /// Adds, removes and changes members of the cluster.
    pub fn members(&self) -> Members {
        Members::new(Arc::clone(&self.replica), Arc::clone(&self.peers))
    }

    /// Reads the state of all members of the cluster.
    pub fn overview(&self) -> Overview {
        Overview::new(Arc::clone(&self.replica))
    }

    pub fn status(&self) -> Status {
        let (term, leader) = self.replica.term_and_leader();
        let identity = self.replica.identity();
        let state = self.replica.state();
        Status {
            identity,
            term,
            leader,
            is_leader: leader == identity.member_id,
            last_index: self.replica.log().last().map_or(0, |id| id.index),
            applied_index: state.applied_index(),
            revision: state.revision(),
            compacted_revision: state.compacted_revision(),
            state_bytes: state.generation().disk_bytes(),
            cluster_version: state.cluster_version(),
        }
    }

    /// Addresses that serve etcd's API, with the actual ports where 0 was configured.
    pub fn client_addresses(&self) -> &[SocketAddr] {
        &self.client_addresses
    }

    /// Further addresses that serve metrics.
    pub fn metrics_addresses(&self) -> &[SocketAddr] {
        &self.metrics_addresses
    }

    /// Addresses that serve the other members.
    pub fn peer_addresses(&self) -> Vec<SocketAddr> {
        self.peers.addresses.lock().clone()
    }

    /// Writes the current state to disk and purges the log that it covers; also done in the background.
    ///
    /// # Errors
    /// Consensus has stopped.
    pub async fn flush(&self) -> Result<(), String> {
        self.replica.flush().await
    }

    /// Takes this member out of service, as after a comparison that has found its database damaged.
    #[cfg(simulation)]
    pub fn suspend(&self) {
        self.replica.suspend();
    }

    #[cfg(test)]
    pub(crate) fn local_store(&self) -> Arc<LocalStore> {
        Arc::clone(&self.store)
    }

    /// Stops serving, flushes the state, closes the log and releases the data directory. Requests under way fail.
    pub async fn shut_down(&self) {
        let mut lock = self.lock.lock().await;
        if lock.is_none() {
            return;
        }
        self.supervisor.shut_down();
        self.replica.shut_down().await;
        self.replica.metrics().unregister();
        *lock = None;
    }
}
