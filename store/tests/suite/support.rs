//! Helpers: members in this process, the network between them, and short forms of requests.

use bytes::Bytes;
use futures::StreamExt;
use parking_lot::Mutex;
use std::collections::{HashMap, HashSet};
use std::future::Future;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;
use store::peer::{CallError, Handler, Method, Target, Transport};
use store::{Config, Member, StartError, start};
use store_client::{Store, WatchEvent, WatchHandle};
use store_types::etcdserverpb as pb;
use tempfile::TempDir;
use tokio::sync::Semaphore;

/// Timeout of every step.
pub(crate) const LIMIT: Duration = Duration::from_secs(20);

/// Waits for a condition.
pub(crate) async fn eventually<T, F: Future<Output = Option<T>>>(what: &str, mut look: impl FnMut() -> F) -> T {
    let looked = async {
        loop {
            if let Some(found) = look().await {
                return found;
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(LIMIT, looked).await.unwrap_or_else(|_| panic!("timeout while waiting for this: {what}"))
}

/// Configuration of a cluster of one member, without listeners and with small log segments.
pub(crate) fn single(data_dir: &Path) -> Config {
    let mut config = Config::single(data_dir);
    config.segment_bytes = 1 << 20;
    config.auto_compaction_retention = Duration::ZERO;
    config
}

pub(crate) async fn start_single(data_dir: &Path) -> Member {
    start(single(data_dir), &daemon::Supervisor::new()).await.unwrap()
}

pub(crate) fn put(key: &str, value: &str) -> pb::PutRequest {
    pb::PutRequest {
        key: Bytes::copy_from_slice(key.as_bytes()),
        value: Bytes::copy_from_slice(value.as_bytes()),
        ..Default::default()
    }
}

pub(crate) fn get(key: &str) -> pb::RangeRequest {
    pb::RangeRequest { key: Bytes::copy_from_slice(key.as_bytes()), ..Default::default() }
}

pub(crate) fn delete(key: &str) -> pb::DeleteRangeRequest {
    pb::DeleteRangeRequest { key: Bytes::copy_from_slice(key.as_bytes()), ..Default::default() }
}

/// All keys from `start_revision` on.
pub(crate) fn watch_all(start_revision: i64) -> pb::WatchCreateRequest {
    pb::WatchCreateRequest {
        key: Bytes::from_static(&[0]),
        range_end: Bytes::from_static(&[0]),
        start_revision,
        ..Default::default()
    }
}

/// Stores a value and returns its revision.
pub(crate) async fn put_at(store: &Arc<dyn Store>, key: &str, value: &str) -> i64 {
    store.put(put(key, value)).await.unwrap().header.unwrap().revision
}

/// The next event of a watch.
pub(crate) async fn next(watch: &mut WatchHandle) -> Option<WatchEvent> {
    tokio::time::timeout(LIMIT, watch.next()).await.expect("no event in time")
}

/// Revisions of the events up to and including `last`.
pub(crate) async fn revisions_until(watch: &mut WatchHandle, last: i64) -> Vec<i64> {
    let mut revisions = Vec::new();
    while revisions.last().is_none_or(|revision| *revision < last) {
        match next(watch).await {
            Some(WatchEvent::Events { events, .. }) => {
                revisions.extend(events.iter().map(|event| event.kv.as_ref().unwrap().mod_revision));
            }
            Some(WatchEvent::Created { .. } | WatchEvent::Progress { .. }) => {}
            other => panic!("unexpected {other:?}"),
        }
    }
    revisions
}

/// Copies a directory without its lock files, because closing a copied one would release the lock of this process.
pub(crate) fn copy_files(from: &Path, to: &Path) {
    std::fs::create_dir_all(to).unwrap();
    for entry in std::fs::read_dir(from).unwrap() {
        let entry = entry.unwrap();
        let target = to.join(entry.file_name());
        if entry.file_type().unwrap().is_dir() {
            copy_files(&entry.path(), &target);
        } else if !entry.file_name().to_string_lossy().eq_ignore_ascii_case("lock") {
            // A running member renames the spare segment of its log in the background.
            let copied = std::fs::copy(entry.path(), target);
            assert!(copied.is_ok() || !entry.path().exists(), "{copied:?}");
        }
    }
}

/// A free port of the loopback address for a member that must know it before its start. Each call returns another one, from a range
/// that the kernel does not use for other sockets.
pub(crate) fn free_port() -> u16 {
    const FIRST: usize = 20_000;
    const COUNT: usize = 10_000;
    static TAKEN: AtomicUsize = AtomicUsize::new(0);
    let next = || (FIRST + (std::process::id() as usize + TAKEN.fetch_add(1, Ordering::Relaxed)) % COUNT) as u16;
    let is_free = |port: &u16| std::net::TcpListener::bind(("127.0.0.1", *port)).is_ok();
    std::iter::repeat_with(next).take(COUNT).find(is_free).expect("a free port")
}

/// The network of a cluster in this process. Members can be cut off.
#[derive(Default)]
pub(crate) struct Net {
    handlers: Mutex<HashMap<u64, Weak<dyn Handler>>>,
    /// Members by peer URL, for those that do not know the ids yet.
    ids: Mutex<HashMap<String, u64>>,
    cut: Mutex<HashSet<u64>>,
    /// Members whose process has ended, as far as the others can see.
    ended: Mutex<HashSet<u64>>,
    /// Pairs of members whose machines refuse each other's connections.
    refusing: Mutex<HashSet<[u64; 2]>>,
    observer: Mutex<Option<Observer>>,
    gates: Mutex<Vec<Arc<Gate>>>,
}

/// Delays calls or their responses.
pub(crate) struct Gate {
    pub(crate) method: Method,
    /// The called member; `None` for all.
    pub(crate) target: Option<u64>,
    /// True if the responses are delayed instead of the calls.
    pub(crate) holds_answers: bool,
    /// One for each call that passes. All pass once this is closed.
    pub(crate) permits: Semaphore,
    /// Number of calls that came here.
    pub(crate) reached: AtomicUsize,
}

/// Called with caller and method before each call is delivered.
type Observer = Arc<dyn Fn(u64, Method) + Send + Sync>;

/// The connection of one member to the network.
struct Link {
    net: Arc<Net>,
    own: OnceLock<u64>,
    /// True for a copy of a member at another address, which can only call.
    is_copy: bool,
}

impl Net {
    pub(crate) fn cut(&self, member_id: u64) {
        self.cut.lock().insert(member_id);
    }

    /// Makes a member unreachable, and its machine refuse connections.
    pub(crate) fn end(&self, member_id: u64) {
        self.ended.lock().insert(member_id);
        self.cut(member_id);
    }

    /// Refuses all connections between two members, as a firewall can.
    pub(crate) fn refuse(&self, one: u64, other: u64) {
        self.refusing.lock().extend([[one, other], [other, one]]);
    }

    pub(crate) fn heal(&self) {
        self.cut.lock().clear();
        self.refusing.lock().clear();
    }

    pub(crate) fn observe(&self, observer: impl Fn(u64, Method) + Send + Sync + 'static) {
        *self.observer.lock() = Some(Arc::new(observer));
    }

    /// Returns a flag that is set when the member requests a vote or a pre-vote.
    pub(crate) fn observe_campaign(&self, member_id: u64) -> Arc<AtomicBool> {
        let has_campaigned = Arc::<AtomicBool>::default();
        let flag = Arc::clone(&has_campaigned);
        self.observe(move |from, method| {
            if from == member_id && [Method::PreVote, Method::Vote].contains(&method) {
                flag.store(true, Ordering::SeqCst);
            }
        });
        has_campaigned
    }

    /// Lets only this number of snapshot calls pass, until more permits are added.
    pub(crate) fn hold_snapshots(&self, calls: usize) -> Arc<Gate> {
        self.hold(Method::Snapshot, None, false, calls)
    }

    /// Lets only this number of calls, or of responses, pass.
    pub(crate) fn hold(&self, method: Method, target: Option<u64>, holds_answers: bool, calls: usize) -> Arc<Gate> {
        let permits = Semaphore::new(calls);
        let gate = Arc::new(Gate { method, target, holds_answers, permits, reached: AtomicUsize::new(0) });
        self.gates.lock().push(Arc::clone(&gate));
        gate
    }

    async fn pass(&self, method: Method, target: u64, is_answer: bool) {
        let gates = self.gates.lock().clone();
        for gate in gates {
            if gate.method == method && gate.holds_answers == is_answer && gate.target.is_none_or(|id| id == target) {
                gate.reached.fetch_add(1, Ordering::SeqCst);
                if let Ok(permit) = gate.permits.acquire().await {
                    permit.forget();
                }
            }
        }
    }

    fn is_cut(&self, ids: [u64; 2]) -> bool {
        let cut = self.cut.lock();
        ids.iter().any(|id| cut.contains(id)) || self.refusing.lock().contains(&ids)
    }
}

#[async_trait::async_trait]
impl Transport for Link {
    async fn call(&self, target: &Target, method: Method, request: Bytes, limit: Duration) -> Result<Bytes, CallError> {
        // 0 for a member that wants to join and has no id yet.
        let own = self.own.get().copied().unwrap_or(0);
        let observer = self.net.observer.lock().clone();
        if let Some(observer) = observer {
            observer(own, method);
        }
        let target_id = match target.id {
            0 => self.net.ids.lock().get(&target.urls[0]).copied().unwrap_or(0),
            id => id,
        };
        self.net.pass(method, target_id, false).await;
        if self.net.ended.lock().contains(&target_id) {
            return Err(CallError::NotConnected("connection refused".into()));
        }
        let handler = self.net.handlers.lock().get(&target_id).and_then(Weak::upgrade);
        let Some(handler) = handler.filter(|_| !self.net.is_cut([own, target_id])) else {
            return Err(CallError::Unreachable("cut off".into()));
        };
        let answer = tokio::time::timeout(limit, handler.handle(own, method, request)).await;
        self.net.pass(method, target_id, true).await;
        match answer {
            Err(_) => Err(CallError::Timeout),
            Ok(_) if self.net.is_cut([own, target_id]) => Err(CallError::Timeout),
            Ok(answer) => answer.map_err(CallError::Rejected),
        }
    }

    async fn is_refused(&self, target: &Target, _limit: Duration) -> bool {
        let own = self.own.get().copied().unwrap_or(0);
        self.net.refusing.lock().contains(&[own, target.id]) || self.net.ended.lock().contains(&target.id)
    }

    fn serve(&self, member_id: u64, handler: Weak<dyn Handler>) {
        self.own.set(member_id).expect("serve is called once per member");
        if !self.is_copy {
            self.net.handlers.lock().insert(member_id, handler);
        }
    }
}

/// Members in this process: three, unless more join.
pub(crate) struct Cluster {
    pub(crate) net: Arc<Net>,
    directories: Vec<TempDir>,
    members: Vec<Option<Member>>,
    supervisors: Vec<daemon::Supervisor>,
    /// Number of members of the initial cluster.
    initial: usize,
    adjust: fn(&mut Config),
}

fn peer_url(index: usize) -> String {
    format!("http://m{index}:2380")
}

impl Cluster {
    pub(crate) async fn start(adjust: fn(&mut Config)) -> Self {
        let mut cluster = Self::stopped(adjust);
        for index in 0..3 {
            cluster.start_member(index).await;
        }
        // A member reports the leader from its first heartbeat on, when its log can still be empty.
        let first = cluster.member(cluster.leader().await).status().last_index;
        eventually("all members have the first entries", || async {
            (0..3).all(|index| cluster.member(index).status().applied_index >= first).then_some(())
        })
        .await;
        cluster
    }

    /// Members that were never started.
    pub(crate) fn stopped(adjust: fn(&mut Config)) -> Self {
        Self::of(3, adjust)
    }

    /// Creates a cluster of `initial` members and starts none of them.
    pub(crate) fn of(initial: usize, adjust: fn(&mut Config)) -> Self {
        let (directories, members, supervisors) = Default::default();
        let mut cluster = Self { net: Arc::default(), directories, members, supervisors, initial, adjust };
        for _ in 0..initial {
            cluster.new_slot();
        }
        cluster
    }

    /// An index for a member that joins later, with an empty directory.
    fn new_slot(&mut self) -> usize {
        self.directories.push(tempfile::tempdir().unwrap());
        self.members.push(None);
        self.supervisors.push(daemon::Supervisor::new());
        self.members.len() - 1
    }

    /// Adds a member at a running one and starts it. Returns its index.
    pub(crate) async fn join_member(&mut self, contact: usize) -> usize {
        self.join(contact, true).await
    }

    /// The same for a member that stays a learner.
    pub(crate) async fn join_learner(&mut self, contact: usize) -> usize {
        self.join(contact, false).await
    }

    /// Adds and starts a learner that gets no entries and no snapshot.
    pub(crate) async fn add_learner_without_data(&mut self, contact: usize) -> usize {
        let index = self.new_slot();
        let id = self.member(contact).members().add("", vec![peer_url(index)], false).await.unwrap();
        for method in [Method::Append, Method::Snapshot] {
            self.net.hold(method, Some(id), false, 0);
        }
        self.start_member(index).await;
        index
    }

    async fn join(&mut self, contact: usize, promote: bool) -> usize {
        let index = self.new_slot();
        self.member(contact).members().add("", vec![peer_url(index)], promote).await.unwrap();
        self.start_member(index).await;
        index
    }

    /// Ids of the voters, as a member knows them.
    pub(crate) async fn voters(&self, index: usize) -> Vec<u64> {
        let members = self.client(index).member_list(pb::MemberListRequest::default()).await.unwrap().members;
        members.into_iter().filter(|member| !member.is_learner).map(|member| member.id).collect()
    }

    /// Waits until the cluster has this number of voters.
    pub(crate) async fn until_voters(&self, count: usize) {
        eventually("the new members are voters", || async {
            let index = self.members.iter().position(Option::is_some)?;
            (self.voters(index).await.len() == count).then_some(())
        })
        .await;
    }

    pub(crate) fn id(&self, index: usize) -> u64 {
        self.member(index).status().identity.member_id
    }

    pub(crate) async fn start_member(&mut self, index: usize) {
        self.try_start_member(index).await.unwrap();
    }

    pub(crate) fn config(&self, index: usize) -> Config {
        let mut config = single(self.directories[index].path());
        config.name = format!("m{index}");
        config.joins_existing_cluster = index >= self.initial;
        let known = if config.joins_existing_cluster { self.members.len() } else { self.initial };
        config.initial_cluster = (0..known).map(|index| (format!("m{index}"), peer_url(index))).collect();
        config.heartbeat_interval = Duration::from_millis(30);
        config.election_timeout = Duration::from_millis(300);
        config.transport = Some(Arc::new(Link { net: Arc::clone(&self.net), own: OnceLock::new(), is_copy: false }));
        (self.adjust)(&mut config);
        config
    }

    pub(crate) async fn try_start_member(&mut self, index: usize) -> Result<(), StartError> {
        self.try_start_with(index, self.config(index)).await
    }

    /// Starts a copy of a stopped member in `directory`. Calls to its id do not reach it.
    pub(crate) async fn start_copy(&self, index: usize, directory: &Path) -> Member {
        copy_files(self.directory(index), directory);
        let link = Link { net: Arc::clone(&self.net), own: OnceLock::new(), is_copy: true };
        let config = Config { data_dir: directory.into(), transport: Some(Arc::new(link)), ..self.config(index) };
        start(config, &daemon::Supervisor::new()).await.unwrap()
    }

    pub(crate) async fn try_start_with(&mut self, index: usize, config: Config) -> Result<(), StartError> {
        self.supervisors[index] = daemon::Supervisor::new();
        let member = start(config, &self.supervisors[index]).await?;
        self.net.ids.lock().insert(peer_url(index), member.status().identity.member_id);
        self.members[index] = Some(member);
        Ok(())
    }

    /// The error that ended a member that was not stopped.
    pub(crate) fn failure(&self, index: usize) -> Option<String> {
        self.supervisors[index].failure()
    }

    /// The data directory of a member.
    pub(crate) fn directory(&self, index: usize) -> &Path {
        self.directories[index].path()
    }

    pub(crate) async fn stop_member(&mut self, index: usize) {
        let member = self.members[index].take().expect("it runs");
        self.net.handlers.lock().remove(&member.status().identity.member_id);
        member.shut_down().await;
    }

    pub(crate) fn member(&self, index: usize) -> &Member {
        self.members[index].as_ref().expect("it runs")
    }

    pub(crate) fn client(&self, index: usize) -> Arc<dyn Store> {
        self.member(index).client()
    }

    /// The index of the member that leads, once the running ones agree.
    pub(crate) async fn leader(&self) -> usize {
        eventually("a leader that all agree on", || async {
            let running: Vec<_> = self.members.iter().flatten().map(Member::status).collect();
            let leader = running.first()?.leader;
            let agreed = leader != 0 && running.iter().all(|status| status.leader == leader);
            let index = self.members.iter().position(|member| {
                member
                    .as_ref()
                    .is_some_and(|member| member.status().identity.member_id == leader && member.status().is_leader)
            });
            index.filter(|_| agreed)
        })
        .await
    }

    /// The index of the leader among the others than `excluded`, which may still report itself as leader.
    pub(crate) async fn leader_besides(&self, excluded: usize) -> usize {
        eventually("a leader among the others", || async {
            let leads = |index: &usize| {
                *index != excluded && self.members[*index].is_some() && self.member(*index).status().is_leader
            };
            (0..self.members.len()).find(leads)
        })
        .await
    }

    /// A running member that does not lead.
    pub(crate) async fn follower(&self) -> usize {
        let leader = self.leader().await;
        (0..self.members.len())
            .find(|index| *index != leader && self.members[*index].is_some())
            .expect("two members run")
    }
}
