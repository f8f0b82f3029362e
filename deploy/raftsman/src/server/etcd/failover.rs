//! Sends all requests to one member of etcd, and changes to another one when it fails or loses its quorum.
//!
//! Meanwhile it retries reads, and requests that were not sent. Other writes fail, because they may have taken effect.

use super::cluster_key;
use crate::config::EtcdSettings;
use futures::future::select_ok;
use futures::{StreamExt, TryFutureExt};
use parking_lot::Mutex;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering::Relaxed};
use std::time::Duration;
use store_client::remote::{RemoteOptions, RemoteStore, RemoteTls};
use store_client::{Code, Error, Result, Store, WatchHandle};
use store_types::etcdserverpb as pb;
use tokio::runtime::Handle;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

const PROBE_INTERVAL: Duration = Duration::from_millis(500);
/// Longer than an election with etcd's default settings.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);
/// Time after the start of a request in which it is retried. It is enough to notice a hanging member and to choose another one.
const RETRY_TIME_MAX: Duration = Duration::from_secs(7);
const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// Prefixes of the keys of the Leases of leaders and nodes.
const LEASE_PREFIXES: [&str; 2] =
    ["/registry/leases.coordination.k8s.io/kube-system/", "/registry/leases.coordination.k8s.io/kube-node-lease/"];

pub(super) struct Failover {
    members: Vec<Member>,
    /// The index of the member in use. The token ends its requests and watches when it is replaced.
    current: Mutex<(usize, CancellationToken)>,
    /// Set from a failed probe of the member in use until any member passes one.
    failing_since: Mutex<Option<Instant>>,
    /// The highest revision that a probe has seen.
    revision: AtomicI64,
    /// Incremented each time the member in use has passed a probe.
    passed_probes: AtomicU64,
}

/// The connections to a member.
struct Member {
    url: String,
    general: RemoteStore,
    /// For Leases and probes, which must not wait behind other requests, nor for the threads that serve them.
    urgent: RemoteStore,
}

impl Failover {
    /// Waits until a member responds. The connections for Leases run on `urgent`, and the others on the runtime of the caller.
    pub(super) async fn connect(etcd: &EtcdSettings, urgent: &Handle) -> anyhow::Result<Self> {
        let failover = Self::new(&etcd.urls, etcd.tls()?.as_ref(), urgent)?;
        failover.choose().await;
        Ok(failover)
    }

    fn new(urls: &[String], tls: Option<&RemoteTls>, urgent: &Handle) -> anyhow::Result<Self> {
        let mut members = Vec::new();
        for url in urls {
            let options = RemoteOptions { endpoints: vec![url.clone()], tls: tls.cloned() };
            let general = RemoteStore::new(&options)?;
            // The tasks of a client run where it was created.
            let _context = urgent.enter();
            members.push(Member { url: url.clone(), general, urgent: RemoteStore::new(&options)? });
        }
        Ok(Self {
            members,
            current: Mutex::default(),
            failing_since: Mutex::default(),
            revision: AtomicI64::new(0),
            passed_probes: AtomicU64::new(0),
        })
    }

    /// Probes the member in use. Returns only if the revision of etcd goes back: all caches of the server are wrong then.
    pub(super) async fn follow(&self) -> anyhow::Error {
        loop {
            tokio::time::sleep(PROBE_INTERVAL).await;
            let (index, highest) = (self.current.lock().0, self.revision.load(Relaxed));
            let revision = match self.probe(index).await {
                Ok(revision) => revision,
                Err(error) => {
                    tracing::warn!(url = self.members[index].url, %error, "a member of etcd has failed; trying all members");
                    *self.failing_since.lock() = Some(Instant::now());
                    let revision = self.choose().await;
                    *self.failing_since.lock() = None;
                    revision
                }
            };
            if revision < highest {
                return anyhow::anyhow!(
                    "the revision of etcd went back from {highest} to {revision}, as after a restore without --bump-revision; \
                    restart all servers, agents and other clients"
                );
            }
            self.passed_probes.fetch_add(1, Relaxed);
        }
    }

    /// Uses the first member that passes a probe, and returns its revision.
    async fn choose(&self) -> i64 {
        let probe = |index| Box::pin(self.probe(index).map_ok(move |revision| (index, revision)));
        let (index, revision) = loop {
            match select_ok((0..self.members.len()).map(probe)).await {
                Ok((found, _)) => break found,
                Err(error) => tracing::warn!(%error, "failed to read from any member of etcd; retrying"),
            }
            tokio::time::sleep(PROBE_INTERVAL).await;
        };
        let mut current = self.current.lock();
        if current.0 != index {
            std::mem::replace(&mut *current, (index, CancellationToken::new())).1.cancel();
        }
        revision
    }

    /// Gets the revision with a linearizable read, which needs a quorum.
    async fn probe(&self, index: usize) -> Result<i64> {
        let read = tokio::time::timeout(PROBE_TIMEOUT, self.members[index].urgent.range(cluster_key()));
        let revision = read.await.unwrap_or(Err(Error::TIMEOUT))?.header.unwrap_or_default().revision;
        self.revision.fetch_max(revision, Relaxed);
        Ok(revision)
    }

    /// Sends a request to the member in use, and again after each error that `may_retry` accepts.
    /// There are no retries once all members have failed for longer than an election.
    async fn send<'a, T: Send, F: Future<Output = Result<T>>>(
        &'a self,
        is_urgent: bool,
        may_retry: fn(&Error) -> bool,
        request: impl Fn(&'a RemoteStore) -> F,
    ) -> Result<T> {
        let deadline = Instant::now() + RETRY_TIME_MAX;
        loop {
            let (member, replaced) = self.current(is_urgent);
            let outcome = replaced.run_until_cancelled(request(member)).await.unwrap_or(Err(Error::TIMEOUT));
            let error = match outcome {
                Err(error) if may_retry(&error) => error,
                outcome => return outcome,
            };
            let passed_probes = self.passed_probes.load(Relaxed);
            loop {
                if Instant::now() >= deadline || self.is_cut_off() {
                    return Err(error);
                }
                tokio::time::sleep(RETRY_PAUSE).await;
                // An unsent request waits for a working member. If the member were replaced during a retry, the outcome would be unknown.
                if !error.is_unsent() || self.passed_probes.load(Relaxed) != passed_probes {
                    break;
                }
            }
        }
    }

    fn current(&self, is_urgent: bool) -> (&RemoteStore, CancellationToken) {
        let (index, replaced) = self.current.lock().clone();
        let member = &self.members[index];
        (if is_urgent { &member.urgent } else { &member.general }, replaced)
    }
}

fn is_unavailable(error: &Error) -> bool {
    error.code == Code::Unavailable
}

fn is_lease(key: &[u8]) -> bool {
    LEASE_PREFIXES.iter().any(|prefix| key.starts_with(prefix.as_bytes()))
}

fn reads_lease(request: &pb::RangeRequest) -> bool {
    request.range_end.is_empty() && is_lease(&request.key)
}

fn writes_lease(request: &pb::TxnRequest) -> bool {
    request.compare.first().is_some_and(|compare| is_lease(&compare.key))
}

macro_rules! forward {
    ($($method:ident($request:ident) -> $response:ident, retry if $may_retry:path $(, urgent if $is_urgent:ident)?;)*) => {
        #[async_trait::async_trait]
        impl Store for Failover {
            $(async fn $method(&self, request: pb::$request) -> Result<pb::$response> {
                self.send(false $(|| $is_urgent(&request))?, $may_retry, |member| member.$method(request.clone())).await
            })*

            async fn watch(&self, request: pb::WatchCreateRequest) -> Result<WatchHandle> {
                let (member, replaced) = self.current(false);
                let watch = replaced.run_until_cancelled(member.watch(request)).await.unwrap_or(Err(Error::TIMEOUT))?;
                let progress = watch.progress_requester();
                Ok(WatchHandle::new(watch.take_until(replaced.cancelled_owned()), move || progress()))
            }

            fn is_remote(&self) -> bool {
                true
            }

            fn is_cut_off(&self) -> bool {
                self.failing_since.lock().is_some_and(|since| since.elapsed() >= PROBE_TIMEOUT)
            }
        }
    };
}

forward! {
    range(RangeRequest) -> RangeResponse, retry if is_unavailable, urgent if reads_lease;
    put(PutRequest) -> PutResponse, retry if Error::is_unsent;
    delete_range(DeleteRangeRequest) -> DeleteRangeResponse, retry if Error::is_unsent;
    txn(TxnRequest) -> TxnResponse, retry if Error::is_unsent, urgent if writes_lease;
    compact(CompactionRequest) -> CompactionResponse, retry if Error::is_unsent;
    lease_grant(LeaseGrantRequest) -> LeaseGrantResponse, retry if Error::is_unsent;
    lease_revoke(LeaseRevokeRequest) -> LeaseRevokeResponse, retry if Error::is_unsent;
    lease_keep_alive(LeaseKeepAliveRequest) -> LeaseKeepAliveResponse, retry if Error::is_unsent;
    lease_time_to_live(LeaseTimeToLiveRequest) -> LeaseTimeToLiveResponse, retry if is_unavailable;
    lease_leases(LeaseLeasesRequest) -> LeaseLeasesResponse, retry if is_unavailable;
    member_list(MemberListRequest) -> MemberListResponse, retry if is_unavailable;
    status(StatusRequest) -> StatusResponse, retry if is_unavailable;
}

#[cfg(test)]
mod tests {
    use super::*;
    use api_storage::{ContinueKey, Fields, NewObject, ReadRevision, Resource, Storage};
    use std::sync::Arc;
    use tokio::net::TcpListener;

    #[test]
    fn leases_reach_etcd_while_the_threads_of_requests_are_busy() {
        // Their tasks run only during `block_on`.
        let runtime = || tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        for (namespace, is_write) in [("kube-system", false), ("kube-system", true), ("kube-node-lease", true)] {
            let (requests, urgent) = (runtime(), runtime());
            let etcd = urgent.block_on(TcpListener::bind("127.0.0.1:0")).unwrap();
            let urls = [format!("http://{}", etcd.local_addr().unwrap())];
            let store = requests.block_on(async { Failover::new(&urls, None, urgent.handle()) }).unwrap();
            let storage = Storage::new(Arc::new(store), ContinueKey::new(b"test"));
            let leases = storage.resource(Resource::new("coordination.k8s.io", "v1", "leases", "Lease", true));
            let value = serde_json::json!({"apiVersion": "coordination.k8s.io/v1", "kind": "Lease",
                "metadata": {"name": "a", "namespace": namespace}});
            let request = async {
                if is_write {
                    leases.create(Some(namespace), "a", NewObject { value: &value, fields: Fields::new() }, None).await
                } else {
                    leases.get(Some(namespace), "a", ReadRevision::Consistent).await
                }
            };
            urgent.block_on(async {
                tokio::select! {
                    accepted = tokio::time::timeout(Duration::from_secs(60), etcd.accept()) => assert!(accepted.unwrap().is_ok()),
                    outcome = request => panic!("the request has ended without a response: {:?}", outcome.err()),
                }
            });
        }
    }

    #[tokio::test]
    async fn a_tls_handshake_with_a_frozen_member_ends() {
        use tokio::io::AsyncReadExt;
        let _ = rustls::crypto::aws_lc_rs::default_provider().install_default();
        let ca = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
        let tls = RemoteTls { trusted_ca_pem: ca.cert.pem().into_bytes(), identity_pem: None };
        let etcd = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let urls = [format!("https://{}", etcd.local_addr().unwrap())];
        let store = Failover::new(&urls, Some(&tls), &Handle::current()).unwrap();
        let freeze = async {
            let (mut connection, _) = etcd.accept().await.unwrap();
            connection.read_u8().await.unwrap();
            tokio::time::pause();
            connection
        };
        let read = tokio::time::timeout(Duration::from_secs(60), store.range(cluster_key()));
        let (_connection, read) = tokio::join!(freeze, read);
        assert!(read.expect("the handshake has a time limit").is_err());
    }

    async fn start_member(data_dir: &std::path::Path, supervisor: &daemon::Supervisor) -> store::Member {
        let listen_client_urls = vec!["http://127.0.0.1:0".to_owned()];
        let config = store::Config { listen_client_urls, ..store::Config::single(data_dir) };
        store::start(config, supervisor).await.unwrap()
    }

    #[tokio::test]
    async fn requests_wait_for_the_next_member_unless_a_write_may_have_been_sent() {
        use tokio::io::AsyncReadExt;
        let (folder, supervisor) = (tempfile::tempdir().unwrap(), daemon::Supervisor::new());
        let member = start_member(folder.path(), &supervisor).await;
        let stopped = tokio::net::TcpSocket::new_v4().unwrap();
        stopped.bind(([127, 0, 0, 1], 0).into()).unwrap();
        let crashing = TcpListener::bind("127.0.0.1:0").await.unwrap();
        // Closes each connection as soon as it has received a request.
        let crash = async || loop {
            let (mut connection, mut input) = (crashing.accept().await.unwrap().0, Vec::new());
            while !input.ends_with(b"/raftsman/cluster") {
                let Ok(byte) = connection.read_u8().await else { break };
                input.push(byte);
            }
        };
        for (first, is_write, succeeds) in [
            (stopped.local_addr(), false, true),
            (stopped.local_addr(), true, true),
            (crashing.local_addr(), false, true),
            (crashing.local_addr(), true, false),
        ] {
            let urls = [first.unwrap(), member.client_addresses()[0]].map(|address| format!("http://{address}"));
            let store = Failover::new(&urls, None, &Handle::current()).unwrap();
            let put = pb::PutRequest { key: cluster_key().key, ..Default::default() };
            let request =
                async { if is_write { store.put(put).await.err() } else { store.range(cluster_key()).await.err() } };
            tokio::select! {
                error = request => assert_eq!(error.is_none(), succeeds, "write: {is_write}, {error:?}"),
                (_, ()) = futures::future::join(store.follow(), crash()) => unreachable!("both run forever"),
            }
        }
        member.shut_down().await;
    }

    #[tokio::test(start_paused = true)]
    async fn an_unsent_write_is_not_retried_at_a_failed_member() {
        let store = Failover::new(&["http://127.0.0.1:1".to_owned()], None, &Handle::current()).unwrap();
        let attempts = AtomicI64::new(0);
        let write = store.send(false, Error::is_unsent, |_| {
            attempts.fetch_add(1, Relaxed);
            std::future::ready(Err::<(), _>(Error::not_connected("refused")))
        });
        assert!(write.await.unwrap_err().is_unsent());
        assert_eq!(attempts.into_inner(), 1);
    }

    #[tokio::test]
    async fn the_leader_counts_as_lost_while_no_member_serves_reads() {
        let (folder, supervisor) = (tempfile::tempdir().unwrap(), daemon::Supervisor::new());
        let member = start_member(folder.path(), &supervisor).await;
        // Reads get no response until this proxy forwards them.
        let proxy = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let urls = [format!("http://{}", proxy.local_addr().unwrap())];
        let store = Failover::new(&urls, None, &Handle::current()).unwrap();
        let mut follow = Box::pin(store.follow());
        tokio::time::pause();
        for (duration, is_cut_off) in [(PROBE_TIMEOUT + 2 * PROBE_INTERVAL, false), (PROBE_TIMEOUT, true)] {
            tokio::time::timeout(duration, &mut follow).await.unwrap_err();
            assert_eq!(store.is_cut_off(), is_cut_off);
        }
        tokio::time::resume();

        let forward = async {
            while let Ok((mut client, _)) = proxy.accept().await {
                let mut server = tokio::net::TcpStream::connect(member.client_addresses()[0]).await.unwrap();
                let _ = tokio::io::copy_bidirectional(&mut client, &mut server).await;
            }
        };
        let found = async {
            while store.is_cut_off() {
                tokio::time::timeout(PROBE_INTERVAL, &mut follow).await.unwrap_err();
            }
        };
        tokio::select! {
            () = forward => panic!("the proxy has failed"),
            found = tokio::time::timeout(Duration::from_secs(60), found) => found.expect("the loss ends"),
        }
        member.shut_down().await;
    }

    #[tokio::test]
    async fn a_lower_revision_of_etcd_is_noticed() {
        let (folders, supervisor) = ([(); 2].map(|()| tempfile::tempdir().unwrap()), daemon::Supervisor::new());
        let old = start_member(folders[0].path(), &supervisor.child()).await;
        let restored = start_member(folders[1].path(), &supervisor.child()).await;
        let urls = [&old, &restored].map(|member| format!("http://{}", member.client_addresses()[0]));
        let store = Failover::new(&urls, None, &Handle::current()).unwrap();
        store.put(pb::PutRequest { key: cluster_key().key, ..Default::default() }).await.unwrap();
        store.probe(0).await.unwrap();
        old.shut_down().await;
        assert!(tokio::time::timeout(Duration::from_secs(60), store.follow()).await.is_ok());
        restored.shut_down().await;
    }
}
