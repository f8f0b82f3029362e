//! Runs one simulation: first with faults; then all faults are repaired, and all members must serve and have the same state.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use store_simulated::probe::Bug;
use store_simulated::simulation::{hooks, random};
use store_types::etcdserverpb as pb;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;

use crate::checks::{self, FINAL, Online, Results};
use crate::clients::{self, Clients, call};
use crate::cluster::{Cluster, Role};
use crate::faults::Faults;
use crate::history::Watch;
use crate::operator::Operator;
use crate::reference::state_hash;
use crate::trace::Trace;

/// Interval of the observations.
const OBSERVE_INTERVAL: Duration = Duration::from_millis(250);
/// Time that a repaired cluster may take until all members serve or are equal: enough for some elections and a snapshot.
const LIVENESS_LIMIT: Duration = Duration::from_secs(60);
/// Time with faults, if the clients get too few responses.
const FAULTS_TIME_MAX: Duration = Duration::from_secs(60);
/// Share of the requests that are sent while there are faults.
const SHARE_WITH_FAULTS: f64 = 0.85;
/// Time for the last leases to end.
const LEASES_END: Duration =
    Duration::from_secs(clients::TTL_SECONDS_MAX.unsigned_abs() + checks::LEASE_GRACE_SECONDS + 1);

/// Parameters of a simulation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Plan {
    /// Seed of all random decisions.
    pub seed: u64,
    pub members: usize,
    /// Clients that send requests.
    pub clients: usize,
    /// Requests, at least.
    pub operations: usize,
    /// Injected faults, at least.
    pub faults: usize,
    /// A bug that is planted into all members.
    pub bug: Option<Bug>,
    /// Keep all events of the trace.
    pub keep_trace: bool,
}

/// Statistics of a run.
#[derive(Debug, Clone, Default)]
pub struct Report {
    pub operations: usize,
    /// Acknowledged writes.
    pub acknowledged: usize,
    /// Injected faults.
    pub faults: usize,
    /// Members that were added, removed or replaced.
    pub member_changes: usize,
    /// Simulated time.
    pub time: Duration,
    /// Number of events in the trace.
    pub events: u64,
    /// Hash of all events: equal for two runs of the same plan.
    pub trace_hash: u64,
    /// Faults, repairs and changes of the members.
    pub notes: Vec<String>,
    /// All events, if [`Plan::keep_trace`].
    pub trace: Vec<String>,
    /// The violated property.
    pub violation: Option<String>,
}

impl Plan {
    /// The plan that a seed stands for: mostly three members, sometimes five or one.
    pub fn new(seed: u64) -> Plan {
        let members = match seed % 10 {
            7 => 5,
            9 => 1,
            _ => 3,
        };
        Plan { seed, members, clients: 10, operations: 2_000, faults: 5, bug: None, keep_trace: false }
    }
}

/// Runs a plan on a runtime of its own, whose clock is paused.
pub fn run(plan: Plan) -> std::io::Result<Report> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build()?;
    random::seed(plan.seed);
    hooks::plant(plan.bug);
    let report = runtime.block_on(simulate(plan));
    // Tasks that are left must not see another plan.
    drop(runtime);
    hooks::plant(None);
    report
}

async fn simulate(plan: Plan) -> std::io::Result<Report> {
    let mut random = StdRng::seed_from_u64(plan.seed);
    let trace = Trace::new(plan.keep_trace);
    let cluster = Arc::new(Cluster::new(plan.members, random.random(), trace.clone())?);
    let faults = Faults::new(Arc::clone(&cluster), StdRng::seed_from_u64(random.random()));
    let pause_max = Duration::from_millis(random.random_range(5..120));
    let clients = Clients::new(Arc::clone(&cluster), pause_max);
    let operator = Operator::new(Arc::clone(&cluster), StdRng::seed_from_u64(random.random()));
    let mut simulation = Simulation { cluster, clients, faults, member_changes: 0, online: Online::default() };
    let outcome = simulation.phases(plan, operator, &mut random).await;
    let Simulation { clients, faults, member_changes, .. } = simulation;
    Ok(Report {
        operations: clients.history.len(),
        acknowledged: clients.history.acknowledged(),
        faults: faults.injected,
        member_changes,
        time: Duration::from_micros(trace.microseconds()),
        events: trace.len(),
        trace_hash: trace.hash(),
        notes: trace.take_notes(),
        trace: trace.take_lines(),
        violation: outcome.err(),
    })
}

struct Simulation {
    cluster: Arc<Cluster>,
    clients: Arc<Clients>,
    faults: Faults,
    member_changes: usize,
    online: Online,
}

impl Simulation {
    async fn phases(&mut self, plan: Plan, operator: Operator, random: &mut StdRng) -> Result<(), String> {
        for member in 0..plan.members {
            self.cluster.start(member).await?;
        }
        let stop = CancellationToken::new();
        let clients = self.clients.start(plan.clients, random, &stop);
        self.wait_until_serving("at the start").await?;
        let (mut changing, enough_changes) = (JoinSet::new(), CancellationToken::new());
        changing.spawn(operator.run(enough_changes.clone()));

        let until = Instant::now() + FAULTS_TIME_MAX;
        let wanted = (plan.operations as f64 * SHARE_WITH_FAULTS) as usize;
        while Instant::now() < until && (self.clients.history.len() < wanted || self.faults.injected < plan.faults) {
            let pause = self.faults.pause();
            self.observe_for(pause).await?;
            self.faults.step().await?;
        }

        enough_changes.cancel();
        self.faults.heal_all().await?;
        self.wait_until_serving("after all faults had been repaired").await?;
        let changed = timeout(LIVENESS_LIMIT, changing.join_next()).await;
        let changed = changed.map_err(|_| "a change of the members did not come to an end")?;
        self.member_changes = changed.ok_or("no operator")?.map_err(|error| error.to_string())??;
        self.wait_until_removed_members_ended().await?;
        self.wait_until_serving("after the members had changed").await?;
        let before = self.clients.history.acknowledged();
        let until = Instant::now() + LIVENESS_LIMIT;
        while self.clients.history.len() < plan.operations || self.clients.history.acknowledged() == before {
            if Instant::now() > until {
                return Err("the clients made no progress after all faults had been repaired".into());
            }
            self.observe_for(OBSERVE_INTERVAL).await?;
        }
        stop.cancel();
        timeout(LIVENESS_LIMIT, clients.join_all()).await.map_err(|_| "a client never got a response".to_owned())?;
        tokio::time::sleep(LEASES_END).await;
        self.wait_until_equal().await?;
        checks::log_is_bounded(&self.cluster)?;
        self.watch_everything().await?;
        self.check_results()
    }

    /// Checks the members at intervals for this time.
    async fn observe_for(&mut self, time: Duration) -> Result<(), String> {
        let end = Instant::now() + time;
        loop {
            self.online.check(&self.cluster)?;
            for member in 0..self.cluster.len() {
                if let Some(failure) = self.cluster.own_failure(member) {
                    return Err(failure);
                }
            }
            if Instant::now() >= end {
                return Ok(());
            }
            tokio::time::sleep(OBSERVE_INTERVAL.min(end - Instant::now())).await;
        }
    }

    /// Waits until every member serves a write and a linearizable read.
    async fn wait_until_serving(&mut self, when: &str) -> Result<(), String> {
        for member in self.cluster.with_role(Role::Member) {
            let serving = timeout(LIVENESS_LIMIT, async {
                loop {
                    if let Some(running) = self.cluster.running(member) {
                        let key = Bytes::from_static(b"/registry/ready");
                        let put = pb::PutRequest { key: key.clone(), ..Default::default() };
                        let read = pb::RangeRequest { key, ..Default::default() };
                        if call(&running, running.store.put(put)).await.is_ok()
                            && call(&running, running.store.range(read)).await.is_ok()
                        {
                            return;
                        }
                    }
                    tokio::time::sleep(OBSERVE_INTERVAL).await;
                }
            });
            if serving.await.is_err() && self.cluster.role(member) == Role::Member {
                let status = self.cluster.running(member).map(|running| running.member.status());
                return Err(format!("member {member} did not serve requests {when}: {status:?}"));
            }
        }
        self.observe_for(Duration::ZERO).await
    }

    /// Waits until the members that were removed have noticed it.
    async fn wait_until_removed_members_ended(&mut self) -> Result<(), String> {
        let deadline = Instant::now() + LIVENESS_LIMIT;
        for member in self.cluster.with_role(Role::Gone) {
            while !self.cluster.has_left(member) {
                if Instant::now() > deadline {
                    return Err(format!("member {member} goes on although it was removed"));
                }
                self.observe_for(OBSERVE_INTERVAL).await?;
            }
            self.cluster.crash(member);
        }
        Ok(())
    }

    /// Waits until all members have applied the same entries, and compares their states.
    async fn wait_until_equal(&mut self) -> Result<(), String> {
        let deadline = Instant::now() + LIVENESS_LIMIT;
        loop {
            let statuses: Vec<_> =
                self.cluster.all_running().iter().map(|(_, running)| running.member.status()).collect();
            let applied = |status: &store_simulated::Status| status.applied_index;
            let is_equal = statuses.iter().all(|status| applied(status) == applied(&statuses[0]));
            if statuses.len() == self.cluster.with_role(Role::Member).len() && is_equal {
                break;
            }
            if Instant::now() > deadline {
                return Err(format!("the members did not apply the same entries: {statuses:?}"));
            }
            tokio::time::sleep(OBSERVE_INTERVAL).await;
        }
        for (member, running) in self.cluster.all_running() {
            let everything = Bytes::from_static(&[0]);
            let range = pb::RangeRequest {
                key: everything.clone(),
                range_end: everything,
                serializable: true,
                ..Default::default()
            };
            let found = call(&running, running.store.range(range)).await.map_err(|error| error.to_string())?;
            let index = running.member.status().applied_index;
            let expected = self.cluster.reference.read(|applied| applied.entries.get(&index).map(|entry| entry.state));
            if Some(state_hash(&found.kvs)) != expected {
                return Err(format!("the state of member {member} at entry {index} is not what the entries lead to"));
            }
        }
        Ok(())
    }

    /// Reads the whole history that each member has kept, as a watch.
    async fn watch_everything(&mut self) -> Result<(), String> {
        for (member, running) in self.cluster.all_running() {
            let status = running.member.status();
            let from = status.compacted_revision.max(1);
            let mut watch = Watch { watcher: usize::MAX, member, from, received: Vec::new() };
            let mut next = from;
            let mut events = clients::open_watch(&running, from).await.ok_or("a watch cannot be opened")?;
            let received = timeout(LIVENESS_LIMIT, async {
                while next <= status.revision {
                    let Some(event) = running.process.run(events.next()).await else { return false };
                    if !clients::receive(&mut watch, &mut next, event) {
                        return false;
                    }
                }
                true
            });
            if !received.await.is_ok_and(|complete| complete) {
                return Err(format!("a watch at member {member} ended at {next}, before {}", status.revision));
            }
            self.clients.history.watches.lock().push(watch);
        }
        Ok(())
    }

    fn check_results(&self) -> Result<(), String> {
        let history = &self.clients.history;
        let (operations, leases, watches) = (history.operations.lock(), history.leases.lock(), history.watches.lock());
        self.cluster.reference.read(|applied| {
            let now = self.cluster.trace.microseconds();
            let results = Results { operations: &operations, leases: &leases, watches: &watches, applied, now };
            for (name, check) in FINAL {
                check(&results).map_err(|error| format!("violated: {name}: {error}"))?;
            }
            Ok(())
        })
    }
}
