//! Pauses a member whose disk is almost full, as long as the other voters with space are a live quorum.
//!
//! A paused member rejects entries, new snapshots and clients, and still votes. For Raft that is a loss of messages, so a wrong
//! decision can cost availability but no data.

use bytes::Bytes;
use futures::future::join_all;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::Duration;
use store_types::Operation;
use store_types::etcdserverpb as pb;

use super::Replica;
use crate::peer::Method;
use crate::raft::codec;

/// How long another member may take to send its report.
const REPORT_TIMEOUT: Duration = Duration::from_millis(500);
/// Consecutive checks without a quorum that end a pause. An election or a late report must not raise the alarm.
const FAILED_CHECKS_MAX: u32 = 3;

/// State of the pause. Only the task that measures the disk changes it.
#[derive(Default)]
pub(super) struct Pause {
    is_short_of_space: AtomicBool,
    /// Failed checks until the pause ends; 0 if the member is not paused.
    checks_left: AtomicU32,
}

/// Response to [`Method::Space`]. The request is true if the caller is paused.
#[derive(Serialize, Deserialize)]
struct Report {
    /// True if the member has enough space and an intact database.
    is_healthy: bool,
    /// Set by the leader. The membership that a paused member knows can be outdated.
    replication: Option<Replication>,
}

#[derive(Serialize, Deserialize)]
struct Replication {
    term: u64,
    /// Two sets during joint consensus.
    voters: Vec<BTreeSet<u64>>,
    /// The leader, and the members that respond to it and have caught up, with the last entry of each.
    in_sync: BTreeMap<u64, u64>,
}

impl Replica {
    pub(crate) fn is_paused(&self) -> bool {
        self.pause.checks_left.load(Ordering::SeqCst) > 0
    }

    /// Handles a measurement that found too little space. Returns false if the cluster needs this member, which must then raise
    /// the alarm. A leader only transfers its leadership, and pauses at the next call.
    pub(crate) async fn try_pause(&self) -> bool {
        // Set first: of two members that fill at once, at least one then sees the shortage of the other.
        self.pause.is_short_of_space.store(true, Ordering::SeqCst);
        match successor_with_quorum(&self.space_reports().await) {
            successor if self.leadership.is_leader() => {
                self.set_checks_left(0);
                let Some(successor) = successor else { return false };
                // A suspended leader transfers its leadership by itself.
                return self.state.is_suspended() || self.move_leader(successor).await.is_ok();
            }
            Some(_) => self.set_checks_left(FAILED_CHECKS_MAX),
            None => self.set_checks_left(self.pause.checks_left.load(Ordering::SeqCst).saturating_sub(1)),
        }
        self.is_paused()
    }

    /// Handles a measurement that found no shortage.
    pub(crate) fn end_pause(&self) {
        self.pause.is_short_of_space.store(false, Ordering::SeqCst);
        self.set_checks_left(0);
    }

    /// Sends the report. The leader also ends the alarm of a paused caller, which can neither see nor change alarms.
    pub(super) async fn handle_space(&self, from: u64, request: &Bytes) -> Result<Bytes, String> {
        let is_paused: bool = codec::decode(request).map_err(|error| error.to_string())?;
        let is_raised = self.state.mvcc().alarms().is_active(pb::AlarmType::Nospace, from);
        if is_paused && is_raised && self.leadership.is_leader() {
            let action = pb::alarm_request::AlarmAction::Deactivate as i32;
            let alarm = pb::AlarmRequest { action, member_id: from, alarm: pb::AlarmType::Nospace as i32 };
            self.propose_as_leader(Operation::Alarm(alarm)).await.map_err(|error| error.to_string())?;
            tracing::info!(member = format!("{from:x}"), "ended the NOSPACE alarm of a paused member");
        }
        Ok(codec::encode(&self.space_report()))
    }

    fn set_checks_left(&self, checks: u32) {
        let was_paused = self.pause.checks_left.swap(checks, Ordering::SeqCst) > 0;
        let is_paused = checks > 0;
        self.update_elections();
        if is_paused && !was_paused {
            tracing::error!("the disk is almost full: this member is paused, and the others continue without it");
        } else if was_paused && !is_paused {
            tracing::info!("this member is no longer paused");
        }
    }

    /// The reports of this member and of those that respond, by id. Older releases reject the call.
    async fn space_reports(&self) -> BTreeMap<u64, Report> {
        let calls = self.peers.all().into_iter().map(|target| async move {
            let request = codec::encode(&self.is_paused());
            let reply = self.transport.call(&target, Method::Space, request, REPORT_TIMEOUT).await.ok()?;
            Some((target.id, codec::decode::<Report>(&reply).ok()?))
        });
        let others = join_all(calls).await;
        others.into_iter().flatten().chain([(self.identity.member_id, self.space_report())]).collect()
    }

    fn space_report(&self) -> Report {
        let term = self.term();
        let replication = self.leadership.is_leader().then(|| {
            self.view(|view| {
                let mut in_sync = view.responding.clone();
                in_sync.retain(|id, _| view.is_in_sync(*id));
                in_sync.insert(view.own, view.last_index);
                Replication { term, voters: view.membership.get_joint_config().to_vec(), in_sync }
            })
        });
        let is_healthy = !self.pause.is_short_of_space.load(Ordering::SeqCst) && !self.state.is_suspended();
        Report { is_healthy, replication }
    }
}

/// The healthy voter with the longest log; `None` unless the healthy voters that are in sync with the newest leader are a quorum.
fn successor_with_quorum(reports: &BTreeMap<u64, Report>) -> Option<u64> {
    let leader = reports.values().filter_map(|report| report.replication.as_ref()).max_by_key(|leader| leader.term)?;
    let counts = |id: &u64| leader.in_sync.contains_key(id) && reports.get(id).is_some_and(|report| report.is_healthy);
    if leader.voters.iter().any(|voters| voters.iter().copied().filter(counts).count() <= voters.len() / 2) {
        return None;
    }
    leader.voters.last()?.iter().copied().filter(counts).max_by_key(|id| leader.in_sync[id])
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Member 1 leads and has a full disk. Members with higher ids have longer logs.
    fn successor(voters: &[&[u64]], in_sync: &[u64], healthy: &[u64]) -> Option<u64> {
        let replication = Replication {
            term: 1,
            voters: voters.iter().map(|voters| voters.iter().copied().collect()).collect(),
            in_sync: in_sync.iter().map(|id| (*id, *id)).collect(),
        };
        let mut reports = BTreeMap::from([(1, Report { is_healthy: false, replication: Some(replication) })]);
        reports.extend(healthy.iter().map(|id| (*id, Report { is_healthy: true, replication: None })));
        successor_with_quorum(&reports)
    }

    #[test]
    fn a_pause_needs_a_quorum_of_healthy_voters_that_are_in_sync() {
        assert_eq!(successor(&[&[1, 2, 3]], &[1, 2, 3, 4], &[2, 3, 4]), Some(3));
        assert_eq!(successor(&[&[1]], &[1], &[]), None);
        assert_eq!(successor(&[&[1, 2]], &[1, 2, 3], &[2, 3]), None, "3 is a learner");
        assert_eq!(successor(&[&[1, 2, 3]], &[1, 2, 3], &[2]), None, "3 is an older release");
        assert_eq!(successor(&[&[1, 2, 3]], &[1, 2], &[2, 3]), None, "3 is behind");
        assert_eq!(successor(&[&[1, 2], &[1, 2, 3]], &[1, 2, 3], &[2, 3]), None, "the old voters need 1");
    }
}
