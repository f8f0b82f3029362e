//! The leader compares the databases of all members, a part at a time, and has the odd one repaired.
//!
//! Compacted rows are deleted at different times, so a part is compared only while all members have the same compacted revision
//! and have deleted the rows before it. That takes a small part of the time between two compactions.
//!
//! A wrong row can change the outcome of transactions, and so the revisions of its member. That member then seems to lag forever. So if
//! the rows give no verdict, the leader compares the revisions of all members after the same entry of the log.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;
use store_mvcc::Revision;
use store_types::Operation;
use store_types::etcdserverpb as pb;
use store_types::etcdserverpb::alarm_request::AlarmAction;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::raft::{Finding, Node, Replica};

/// Pause between two parts. With 10 million keys, all are compared within 17 minutes, for less than 1 % of a core.
const PIECE_PAUSE_MAX: Duration = Duration::from_secs(1);
/// A part is skipped until the next scan if it is still unclear or damaged after this many comparisons.
const ATTEMPTS_MAX: u32 = 3;
/// Consecutive comparisons that must show the same difference before anything is done about it.
const CONFIRMATIONS: u32 = 2;

/// Conclusion from one comparison.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Verdict {
    /// No known difference.
    Equal,
    /// Some members could not compare, and the others do not show which database is right.
    Unclear,
    /// These members have a damaged database.
    Damaged(Vec<u64>),
    /// The members differ, and none of the databases is that of a majority.
    Split,
}

/// Progress through the history.
#[derive(Default)]
struct Progress {
    next: Revision,
    attempts: u32,
    /// The last difference, and how often it was seen in a row.
    difference: Option<(Verdict, u32)>,
}

/// Compares the databases while this member leads. `interval` is the pause between two passes over the whole history.
pub(crate) async fn run(replica: Arc<Replica>, interval: Duration, stop: CancellationToken) -> Result<(), Infallible> {
    let mut progress = Progress::default();
    let mut pass_at = Instant::now();
    loop {
        tokio::select! {
            biased;
            () = stop.cancelled() => return Ok(()),
            () = tokio::time::sleep(PIECE_PAUSE_MAX.min(interval)) => {}
        }
        if replica.leadership().ready_term().is_none() {
            (progress, pass_at) = (Progress::default(), Instant::now());
            continue;
        }
        if progress.next == Revision::default() && Instant::now() < pass_at {
            continue;
        }
        let is_over = tokio::select! {
            biased;
            () = stop.cancelled() => return Ok(()),
            is_over = compare(&replica, &mut progress) => is_over,
        };
        if is_over {
            pass_at = Instant::now() + interval;
        }
    }
}

/// Compares the next part. Returns true if the leader must wait for the interval before it begins the next scan.
async fn compare(replica: &Arc<Replica>, progress: &mut Progress) -> bool {
    let (state, from) = (Arc::clone(replica.state()), progress.next);
    let Ok(hashed) = crate::blocking::run(move || state.next_piece(from)).await else { return false };
    let (piece, own) = match hashed {
        Ok(Some(hashed)) => hashed,
        Ok(None) => return false,
        Err(error) => {
            tracing::error!(%error, "failed to read the database");
            // The cause may be temporary and hit each leader in turn, such as too many open files. Stored suspensions would then
            // keep all members out of service permanently. A start reads all rows, so it finds lasting damage anyway.
            if can_be_repaired(replica) {
                replica.suspend_until_restart();
                replica.transfer_leadership().await;
            }
            return true;
        }
    };
    let findings = replica.compare(&piece, own).await;
    let has_other_hash = findings.iter().any(|(_, finding)| matches!(finding, Finding::Hash(hash) if *hash != own));
    let verdict = match judge(&findings) {
        // The leader must not copy disputed rows to a member whose revisions differ.
        Verdict::Unclear if !has_other_hash => judge_revisions(replica).await,
        verdict => verdict,
    };
    let is_confirmed = progress.confirm(&verdict);
    let is_damaged = matches!(verdict, Verdict::Damaged(_));
    match verdict {
        Verdict::Equal => {}
        Verdict::Unclear if progress.attempts < ATTEMPTS_MAX => return false,
        Verdict::Unclear if has_other_hash => tracing::error!(
            "the members have different databases, and too few respond to show which one is right: save a backup of each member \
             before you start or add another one"
        ),
        Verdict::Unclear => tracing::debug!(?piece, "skipped a part of the history"),
        Verdict::Damaged(_) | Verdict::Split if !is_confirmed => return false,
        Verdict::Damaged(members) => {
            for member in repairable(members, replica.identity().member_id) {
                repair(replica, member).await;
            }
            // A member that cannot be repaired must not stop the comparison of the other parts.
            if progress.attempts < ATTEMPTS_MAX {
                return false;
            }
        }
        Verdict::Split => raise_alarm(replica).await,
    }
    let next = if piece.is_last { Revision::default() } else { piece.to };
    *progress = Progress { next, ..Progress::default() };
    // A suspended member reports damage for every part. Its repair is retried without the pause between two scans.
    piece.is_last && !is_damaged
}

/// Different revisions show damage, but equal ones do not show that the rows are equal.
async fn judge_revisions(replica: &Replica) -> Verdict {
    let verdict = replica.compare_revisions().await.map(|findings| judge(&findings));
    verdict.filter(|verdict| *verdict != Verdict::Equal).unwrap_or(Verdict::Unclear)
}

/// The damaged members that this one, `own`, can do something about now. If its own database is damaged, it must not copy it to
/// others: the next leader repairs them.
fn repairable(damaged: Vec<u64>, own: u64) -> Vec<u64> {
    if damaged.contains(&own) { vec![own] } else { damaged }
}

/// True if another member can become the leader, which then sends this one a snapshot. Logs an error otherwise.
fn can_be_repaired(replica: &Replica) -> bool {
    let has_successor = has_other_voter(&replica.members(), replica.identity().member_id);
    if !has_successor {
        tracing::error!("the database is damaged, and there is no other voter: restore a backup");
    }
    has_successor
}

fn has_other_voter(members: &[(u64, Node, bool)], own: u64) -> bool {
    members.iter().any(|(id, _, is_learner)| *id != own && !is_learner)
}

async fn repair(replica: &Arc<Replica>, member: u64) {
    if member == replica.identity().member_id {
        if can_be_repaired(replica) {
            replica.suspend();
            replica.transfer_leadership().await;
        }
        return;
    }
    tracing::error!(member = format!("{member:x}"), "the database of a member is damaged; sending a snapshot");
    match replica.repair(member).await {
        Ok(()) => tracing::info!(member = format!("{member:x}"), "the database of the member is repaired"),
        Err(error) => tracing::warn!(member = format!("{member:x}"), %error, "failed to repair the member; retrying"),
    }
}

/// Stops all writes, as etcd does: any member could have wrong data. Reads are still served.
async fn raise_alarm(replica: &Replica) {
    if !replica.state().mvcc().alarms().list(pb::AlarmType::Corrupt).is_empty() {
        return;
    }
    tracing::error!("the members have different databases, and no majority has the same: restore a backup");
    let (action, alarm) = (AlarmAction::Activate as i32, pb::AlarmType::Corrupt as i32);
    let request = pb::AlarmRequest { action, member_id: 0, alarm };
    if let Err(error) = replica.propose_as_leader(Operation::Alarm(request)).await {
        tracing::warn!(%error, "failed to raise the CORRUPT alarm; retrying");
    }
}

impl Progress {
    /// Counts a comparison. Returns true if the same difference was seen often enough.
    fn confirm(&mut self, verdict: &Verdict) -> bool {
        self.attempts += 1;
        self.difference = match (verdict, self.difference.take()) {
            (Verdict::Damaged(_) | Verdict::Split, Some((last, count))) if last == *verdict => Some((last, count + 1)),
            (Verdict::Damaged(_) | Verdict::Split, _) => Some((verdict.clone(), 1)),
            // Members that are busy do not refute a difference.
            (Verdict::Unclear, difference) => difference,
            (Verdict::Equal, _) => None,
        };
        self.difference.as_ref().is_some_and(|(_, count)| *count >= CONFIRMATIONS)
    }
}

/// Finds the damaged databases: those that differ from that of a majority of all members.
fn judge(findings: &[(u64, Finding)]) -> Verdict {
    let mut by_hash: BTreeMap<u32, Vec<u64>> = BTreeMap::new();
    let (mut damaged, mut unknown) = (Vec::new(), 0);
    for (member, finding) in findings {
        match finding {
            Finding::Hash(hash) => by_hash.entry(*hash).or_default().push(*member),
            Finding::Damaged => damaged.push(*member),
            Finding::Unknown => unknown += 1,
        }
    }
    let majority = by_hash.iter().find(|(_, members)| members.len() > findings.len() / 2).map(|(hash, _)| *hash);
    match majority {
        Some(right) => damaged.extend(by_hash.iter().filter(|(hash, _)| **hash != right).flat_map(|(_, odd)| odd)),
        // A member that did not respond could have the right database, and the leader a wrong one.
        None if unknown > 0 => return Verdict::Unclear,
        None if by_hash.len() <= 1 => {}
        None => return Verdict::Split,
    }
    match damaged.is_empty() {
        false => Verdict::Damaged(damaged),
        true if unknown > 0 => Verdict::Unclear,
        true => Verdict::Equal,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    // proves: ST-28
    #[test]
    fn a_majority_determines_which_database_is_damaged() {
        use Finding::{Damaged, Hash, Unknown};
        let cases: [(&[Finding], Verdict); 12] = [
            (&[Hash(1)], Verdict::Equal),
            (&[Hash(1), Hash(1), Hash(1)], Verdict::Equal),
            (&[Hash(1), Hash(1), Unknown], Verdict::Unclear),
            (&[Hash(1), Unknown, Unknown], Verdict::Unclear),
            (&[Hash(1), Hash(2), Hash(1)], Verdict::Damaged(vec![1])),
            // The leader itself.
            (&[Hash(1), Hash(2), Hash(2)], Verdict::Damaged(vec![0])),
            (&[Hash(1), Hash(2), Unknown], Verdict::Unclear),
            (&[Hash(1), Hash(2)], Verdict::Split),
            (&[Hash(1), Hash(2), Hash(3)], Verdict::Split),
            (&[Hash(1), Damaged, Unknown], Verdict::Unclear),
            (&[Hash(1), Hash(1), Hash(1), Hash(2), Damaged], Verdict::Damaged(vec![4, 3])),
            (&[Hash(1), Hash(1), Hash(2), Hash(2), Hash(3)], Verdict::Split),
        ];
        for (findings, expected) in cases {
            let numbered: Vec<_> = (0..).zip(findings.iter().copied()).collect();
            assert_eq!(judge(&numbered), expected, "{findings:?}");
        }
    }

    #[test]
    fn a_damaged_leader_repairs_no_other_member() {
        assert_eq!(repairable(vec![1, 2], 0), [1, 2]);
        assert_eq!(repairable(vec![1, 0], 0), [0]);
    }

    #[test]
    fn a_learner_is_no_successor_of_a_damaged_leader() {
        let members = |is_learner| [(1, Node::default(), false), (2, Node::default(), is_learner)];
        assert!(has_other_voter(&members(false), 1));
        assert!(!has_other_voter(&members(true), 1));
    }

    #[test]
    fn a_difference_counts_when_it_is_seen_twice() {
        let damaged = Verdict::Damaged(vec![1]);
        let mut progress = Progress::default();
        assert!(!progress.confirm(&damaged));
        assert!(!progress.confirm(&Verdict::Unclear));
        assert!(progress.confirm(&damaged));
        assert!(!progress.confirm(&Verdict::Equal));
        assert!(!progress.confirm(&Verdict::Split));
        assert!(!progress.confirm(&damaged));
    }
}
