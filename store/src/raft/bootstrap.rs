//! Bootstrap of a cluster, and detection of members that lost their log.
//!
//! A member without a log must not vote in a cluster that has committed writes: together with a member that lacks them too,
//! it could elect a leader without these writes. An empty log alone does not prove that the cluster is new. So a member with an
//! empty log takes no part in consensus before
//!
//! 1. every member of `--initial-cluster` was reached and has reported the random id of its log,
//! 2. every member has durably agreed to bootstrap with exactly these logs.
//!
//! A member agrees only once in the life of its log. As long as the log of a single initial member exists, no other bootstrap can
//! therefore come to an end, whichever members are wiped, started or unreachable. The price is that all members must be
//! reachable once, when the cluster is new; from then on a majority is enough. If all initial members are wiped, a member that was
//! added later prevents a new bootstrap only if it calls one of them before they agree.
//!
//! The members of a restored cluster agree in the same way, because a repeated restore gives a member its old id with an empty log.
//!
//! A member that joins a running cluster takes part once the leader has bound it to its log (`MemberChange::Start`), which happens
//! once in the life of the member.

mod decision;

use bytes::Bytes;
use futures::future::join_all;
use parking_lot::Mutex;
use prost::Message;
use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::Instant;

use self::decision::{Decision, Report, decide};
use super::RESTORED_POSITION;
use super::known_committed::KnownCommitted;
use super::log_store::LogStore;
use super::peers::Peers;
use super::processes::Processes;
use super::records::LogIdRecord;
use super::types::{LogId, Node};
use crate::data_dir::IdentityFile;
use crate::peer::proto::{BootstrapMember, Greeting};
use crate::peer::{Method, Target, Transport};
use crate::state::State;
use crate::watch_channel as watch;

/// Timeout of a greeting, the message in which members exchange their state of the bootstrap.
const GREETING_TIMEOUT: Duration = Duration::from_millis(500);
/// Pause between two rounds of greetings, unless a member reports something new.
const ROUND_INTERVAL: Duration = Duration::from_millis(500);
/// How often the missing members are logged.
const MISSING_LOG_INTERVAL: Duration = Duration::from_secs(10);
/// How long a Raft message waits for the end of a bootstrap that its sender has already finished.
const BEGIN_TIMEOUT: Duration = Duration::from_secs(1);

/// Errors that keep a member from taking part in the cluster.
#[derive(Debug, thiserror::Error)]
pub(crate) enum BootstrapError {
    /// The others know this member with another log.
    #[error(
        "this member has an empty log, but the other members already know it with another one: its data directory was \
         deleted or replaced; it must not vote, because writes that it had acknowledged could be lost; the cluster goes on \
         while a majority of the other members runs: replace this member there (`raftsman member replace`); without a \
         majority, put the data directory back, or run `raftsman member reset` on the newest intact member; restore a \
         backup only if there is none"
    )]
    LogLost,
    /// The members agreed to different logs.
    #[error(
        "the data directory of a member was replaced while the cluster was being bootstrapped; nothing was stored yet: \
         delete the data directories of all members and start them again"
    )]
    Conflict,
    /// [`Self::LogLost`] for a restored member.
    #[error(
        "this member was restored again after the other members had started with it, or they began without it on an older \
         release; it must not vote, because writes that it had acknowledged could be lost; the cluster goes on while a \
         majority of the other members runs: replace this member there (`raftsman member replace`); without a majority, \
         keep the writes since the restore with `raftsman member reset` on another member, or restore all members again, \
         the first one without --restore-id"
    )]
    RestoredAgain,
    /// [`Self::Conflict`] for a restored member.
    #[error(
        "a member was restored again while the restored cluster was being bootstrapped; nothing was stored yet: restore \
         all members again, the first one without --restore-id"
    )]
    RestoreConflict,
    /// `identity.json` could not be written.
    #[error("failed to store the state of the bootstrap: {0}")]
    Storage(#[from] io::Error),
}

/// The parts of a member that its greetings describe.
pub(crate) struct Described {
    pub(crate) file: IdentityFile,
    pub(crate) log: LogStore,
    pub(crate) state: Arc<State>,
    pub(crate) supported_version: u8,
    pub(crate) known_committed: KnownCommitted,
    pub(crate) peers: Peers,
    pub(crate) processes: Arc<Processes>,
}

/// This member's part in the bootstrap.
pub(crate) struct Bootstrap {
    own: Described,
    /// All members of the configuration, by id.
    members: BTreeMap<u64, Node>,
    /// The latest reports of the others; not updated after this member takes part in consensus.
    reports: Mutex<BTreeMap<u64, Option<Report>>>,
    reports_changed: Notify,
    /// True if a member that is not in the configuration has called. Only a running cluster can add one.
    was_called_by_added_member: AtomicBool,
    bootstrapped: watch::Sender<bool>,
}

impl Bootstrap {
    /// `bootstrapped` is true if the log shows that this member took part in consensus before, or if it is the only one.
    pub(crate) fn new(own: Described, members: &BTreeMap<u64, Node>, bootstrapped: bool) -> Self {
        let id = own.file.identity().member_id;
        Self {
            reports: Mutex::new(members.keys().filter(|other| **other != id).map(|other| (*other, None)).collect()),
            members: members.clone(),
            own,
            reports_changed: Notify::new(),
            was_called_by_added_member: AtomicBool::new(false),
            bootstrapped: watch::Sender::new(bootstrapped),
        }
    }

    pub(super) fn is_done(&self) -> bool {
        *self.bootstrapped.borrow()
    }

    /// Records a call from a member outside of `--initial-cluster`, which proves that the cluster already exists.
    pub(super) fn record_caller(&self, from: u64) {
        if !self.members.contains_key(&from) && !self.is_done() {
            self.was_called_by_added_member.store(true, Relaxed);
        }
    }

    /// Checks that this member takes part in consensus, before it handles a Raft message.
    pub(super) async fn check(&self) -> Result<(), String> {
        if self.is_done() {
            return Ok(());
        }
        if self.own.file.bootstrap().is_some() {
            // The sender may have finished the same bootstrap a moment earlier.
            let mut bootstrapped = self.bootstrapped.subscribe();
            let done = tokio::time::timeout(BEGIN_TIMEOUT, bootstrapped.wait_for(|done| *done)).await;
            if matches!(done, Ok(Ok(_))) {
                return Ok(());
            }
        }
        Err("this member has an empty log and takes no part in consensus yet".into())
    }

    /// Handles a greeting and returns the one of this member. `acknowledged` is the last entry that the caller has acknowledged,
    /// if this member leads.
    pub(super) fn handle_greeting(
        &self,
        from: u64,
        greeting: &Bytes,
        acknowledged: Option<LogId>,
    ) -> Result<Bytes, String> {
        let greeting = Greeting::decode(greeting.clone()).map_err(|error| error.to_string())?;
        // `member reset` sends an empty greeting, which is no report of the caller's state.
        if greeting != Greeting::default() {
            self.record_report(from, &greeting);
        }
        let own = self.greeting();
        let reply = Greeting {
            entries_lost: has_lost_entries(&greeting, acknowledged, own.term),
            removed: self.is_removed(from, greeting.membership_index),
            ..own
        };
        Ok(reply.encode_to_vec().into())
    }

    /// True if a member was removed after the entry `known`, which had it among the members. Ids are never used again.
    fn is_removed(&self, id: u64, known: u64) -> bool {
        let membership = self.own.state.position().membership;
        let is_newer = membership.log_id().is_some_and(|at| at.index > known);
        is_newer && membership.get_node(&id).is_none()
    }

    /// True if this member has applied its own removal.
    pub(super) fn is_self_removed(&self) -> bool {
        let joined = self.own.file.joined().map_or(0, |joined| joined.membership_index);
        self.is_removed(self.own.file.identity().member_id, joined)
    }

    /// Takes part in consensus from now on.
    pub(super) fn finish(&self) {
        self.bootstrapped.send_replace(true);
    }

    /// True if this member joined a running cluster.
    pub(super) fn joins(&self) -> bool {
        self.own.file.joined().is_some()
    }

    /// Agrees with the other members on their logs. Returns when this member may take part in consensus.
    pub(super) async fn run(&self, transport: &dyn Transport) -> Result<(), BootstrapError> {
        let mut missing_logged = Instant::now();
        loop {
            let greetings = self.greet(transport).await;
            let own = self.report();
            // The cluster began with the agreement of all initial members, so this one had another log. This is stored,
            // because after a restart the members could agree before the next call.
            if own.agreed.is_none() && self.was_called_by_added_member.load(Relaxed) {
                self.own.file.record_other_log()?;
            }
            let step = if self.own.file.had_other_log() {
                Decision::LogLost
            } else {
                decide(self.own.file.identity().member_id, &own, &self.reports.lock())
            };
            match step {
                Decision::Agree(logs) => self.own.file.agree_to_bootstrap(logs)?,
                Decision::Begin => {
                    self.finish();
                    return Ok(());
                }
                Decision::LogLost if self.is_restored() => return Err(BootstrapError::RestoredAgain),
                Decision::LogLost => return Err(BootstrapError::LogLost),
                Decision::Conflict if self.is_restored() => return Err(BootstrapError::RestoreConflict),
                Decision::Conflict => return Err(BootstrapError::Conflict),
                Decision::Wait => {
                    if missing_logged.elapsed() >= MISSING_LOG_INTERVAL {
                        missing_logged = Instant::now();
                        self.log_missing(&greetings);
                    }
                    // The next round begins in either case.
                    let _ = tokio::time::timeout(ROUND_INTERVAL, self.reports_changed.notified()).await;
                }
            }
        }
    }

    pub(super) fn members(&self) -> &BTreeMap<u64, Node> {
        &self.members
    }

    /// Exchanges greetings with all other members; `None` for those that did not respond.
    pub(super) async fn greet(&self, transport: &dyn Transport) -> Vec<(Target, Option<Greeting>)> {
        let calls = self.own.peers.all().into_iter().map(|other| async move {
            let reply = self.greet_one(transport, &other).await;
            (other, reply)
        });
        join_all(calls).await
    }

    /// Exchanges greetings with one member; `None` if it did not respond.
    pub(super) async fn greet_one(&self, transport: &dyn Transport, other: &Target) -> Option<Greeting> {
        let greeting = self.greeting().encode_to_vec().into();
        match transport.call(other, Method::Greet, greeting, GREETING_TIMEOUT).await.map(Greeting::decode) {
            Ok(Ok(reply)) => {
                self.own.processes.record_response(other.id, reply.process_id);
                self.record_report(other.id, &reply);
                return Some(reply);
            }
            Ok(Err(error)) => tracing::warn!(member = %other, %error, "failed to decode the greeting of a member"),
            Err(error) => tracing::debug!(member = %other, %error, "failed to greet a member"),
        }
        None
    }

    fn greeting(&self) -> Greeting {
        let report = self.report();
        let member = |(member_id, log_id)| BootstrapMember { member_id, log_id };
        // An installed snapshot may be ahead of the log.
        let last = self.own.log.last().max(self.own.state.applied()).map(LogIdRecord::from);
        let committed = self.own.known_committed.raise(self.own.state.applied()).map(LogIdRecord::from);
        Greeting {
            log_id: report.log_id,
            bootstrapped: report.bootstrapped,
            bootstrap: report.agreed.into_iter().flatten().map(member).collect(),
            supported_version: self.own.supported_version.into(),
            cluster_version: self.own.state.cluster_version().into(),
            last_term: last.map_or(0, |last| last.term),
            last_index: last.map_or(0, |last| last.index),
            entries_lost: false,
            committed_term: committed.map_or(0, |committed| committed.term),
            committed_index: committed.map_or(0, |committed| committed.index),
            membership_index: self.membership_index(),
            removed: false,
            term: self.own.log.vote().map_or(0, |vote| vote.leader_id.term),
            process_id: self.own.processes.own(),
        }
    }

    fn membership_index(&self) -> u64 {
        let applied = self.own.state.position().membership.log_id().map_or(0, |at| at.index);
        applied.max(self.own.file.joined().map_or(0, |joined| joined.membership_index))
    }

    fn report(&self) -> Report {
        Report { log_id: self.own.log.id(), bootstrapped: self.is_done(), agreed: self.own.file.bootstrap() }
    }

    fn record_report(&self, from: u64, greeting: &Greeting) {
        if greeting.committed_index > 0 {
            let committed = LogId::new_term_index(greeting.committed_term, greeting.committed_index);
            self.own.known_committed.raise(Some(committed));
        }
        if self.is_done() {
            return;
        }
        let report = Report::from(greeting);
        if let Some(known) = self.reports.lock().get_mut(&from)
            && known.as_ref() != Some(&report)
        {
            *known = Some(report);
            self.reports_changed.notify_one();
        }
    }

    /// True if this member has the state of a backup, and nothing newer.
    fn is_restored(&self) -> bool {
        self.own.state.applied() == Some(RESTORED_POSITION.into())
    }

    fn log_missing(&self, greetings: &[(Target, Option<Greeting>)]) {
        let missing = greetings.iter().filter(|(_, greeting)| greeting.is_none());
        let missing: Vec<String> = missing.map(|(other, _)| other.to_string()).collect();
        if self.is_restored() {
            tracing::warn!(
                ?missing,
                "waiting for all restored members to start; each needs the same backup, --initial-cluster and --restore-id; \
                 if a member is lost and the cluster has not run since the restore, restore the others again with an \
                 --initial-cluster that omits the lost member"
            );
        } else {
            tracing::warn!(?missing, "waiting for all members to bootstrap the cluster");
        }
    }
}

impl From<&Greeting> for Report {
    fn from(greeting: &Greeting) -> Self {
        let agreed = greeting.bootstrap.iter().map(|member| (member.member_id, member.log_id));
        Self {
            log_id: greeting.log_id,
            bootstrapped: greeting.bootstrapped,
            agreed: (!greeting.bootstrap.is_empty()).then(|| agreed.collect()),
        }
    }
}

/// True if the caller lacks an entry that it has acknowledged to the leader of `term`.
///
/// A caller with a later term may have truncated that entry for a new leader. Its directory cannot be a copy from before
/// that acknowledgement, because it stored its term afterwards.
fn has_lost_entries(caller: &Greeting, acknowledged: Option<LogId>, term: u64) -> bool {
    let held = LogId::new_term_index(caller.last_term, caller.last_index);
    caller.term <= term && acknowledged.is_some_and(|last| last > held)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_caller_with_a_later_term_has_not_lost_entries() {
        // Earlier releases send no term.
        for (term, last_index, is_lost) in [(2, 100, false), (2, 99, true), (0, 99, true), (3, 99, false)] {
            let caller = Greeting { term, last_term: 2, last_index, ..Greeting::default() };
            let acknowledged = Some(LogId::new_term_index(2, 100));
            assert_eq!(has_lost_entries(&caller, acknowledged, 2), is_lost, "{term} {last_index}");
        }
    }
}
