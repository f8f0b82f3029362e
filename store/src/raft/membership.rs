//! Decides if and how the members of the cluster change. Pure functions; `replica/change_members.rs` carries them out.
//!
//! A new member never counts for the quorum before it holds the log: it begins as a learner, also if a voter was
//! requested, and is promoted when it has caught up. By default, rejections are those of etcd with `--strict-reconfig-check`.

use openraft::membership::{RaftMembership as _, RaftMembershipEdit as _};
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use std::collections::{BTreeMap, BTreeSet};
use store_client::Error;

use super::types::{ChangeMembers, Joined, Membership, Node};
use crate::config::MemberRules;

/// Learners that become voters by themselves. Each copies the whole state from the leader.
const JOINING_MAX: usize = 4;
/// Entries that a learner may lack when it becomes a voter. From then on, writes may have to wait for it.
const LAG_ENTRIES_MAX: u64 = 1_000;
/// Maximum size of the name and of each URL of a member.
const TEXT_BYTES_MAX: usize = 1 << 10;
/// Maximum number of URLs of a member.
const URLS_MAX: usize = 16;

/// A change of the members. Members send it to the leader.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum MemberChange {
    /// Adds a member; `promote` makes it a voter as soon as it has caught up.
    Add { name: String, peer_urls: Vec<String>, promote: bool },
    /// Removes a member for ever.
    Remove { id: u64 },
    /// Changes the addresses of a member.
    Update { id: u64, peer_urls: Vec<String> },
    /// Makes a learner a voter.
    Promote { id: u64 },
    /// Sent by an added member at its first start: binds it to its log.
    Start { id: u64, name: String, log_id: u64 },
    /// Moves the leadership to a member.
    Lead { id: u64 },
}

impl MemberChange {
    /// The member that it is about; 0 for one that has no id yet.
    pub(super) fn member(&self) -> u64 {
        match self {
            Self::Add { .. } => 0,
            Self::Remove { id }
            | Self::Update { id, .. }
            | Self::Promote { id }
            | Self::Start { id, .. }
            | Self::Lead { id } => *id,
        }
    }

    /// True if a repeated change fails with this error because its first attempt succeeded. `was_learner` describes the member
    /// before that attempt, and is `None` if it was unknown.
    pub(super) fn was_applied(&self, error: &Error, was_learner: Option<bool>) -> bool {
        match self {
            Self::Remove { .. } => was_learner.is_some() && *error == Error::MEMBER_NOT_FOUND,
            Self::Promote { .. } => was_learner == Some(true) && *error == Error::MEMBER_NOT_LEARNER,
            _ => false,
        }
    }
}

/// The next step of a change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Step {
    /// The members are as requested.
    Done,
    /// Change them in this way.
    Change(ChangeMembers),
    /// Transfer the leadership.
    Transfer,
    /// Wait until the previous change is committed, or until more members have acknowledged a message, and plan again.
    Wait,
    /// Apply [`leave_joint_change`], and plan again.
    LeaveJoint,
}

/// The first of two entries for a change of the voters: it has the old and the new ones. `None` for other changes.
///
/// openraft would add or remove one voter with a single entry, which the next leader can undo. With joint consensus, a voter leaves
/// the membership only when its removal is final. The list of members, the check before a reset and the peer listener rely on that.
pub(super) fn joint_membership(changes: &ChangeMembers, current: &Membership) -> Option<Membership> {
    let goal = changes.clone().apply(current, false).ok()?;
    let is_joint = current.get_joint_config().len() > 1;
    (!is_joint && goal.get_joint_config() != current.get_joint_config()).then(|| current.joint_with(&goal))
}

/// The second entry of a change of the voters.
pub(super) fn leave_joint_change() -> ChangeMembers {
    // Every change of the voters starts from the last set, and drops the others.
    ChangeMembers::AddVoterIds(BTreeSet::new())
}

/// The cluster as its leader sees it.
pub(super) struct View<'a> {
    pub(super) cluster_id: u64,
    pub(super) rules: MemberRules,
    /// This member, the leader.
    pub(super) own: u64,
    pub(super) membership: &'a Membership,
    /// Index of the entry with this membership.
    pub(super) membership_index: u64,
    /// True if that entry is committed.
    pub(super) is_committed: bool,
    /// True until the leader has committed an entry of its term. Before that, the first responses of a quorum may be missing.
    pub(super) is_new_leader: bool,
    /// Last entry of the leader's log.
    pub(super) last_index: u64,
    /// Other members that respond, with the last entry that each has.
    pub(super) responding: BTreeMap<u64, u64>,
}

impl View<'_> {
    fn voters(&self) -> BTreeSet<u64> {
        self.membership.voter_ids().collect()
    }

    pub(super) fn is_joint(&self) -> bool {
        self.membership.get_joint_config().len() > 1
    }

    fn node(&self, id: u64) -> Result<&Node, Error> {
        self.membership.get_node(&id).ok_or(Error::MEMBER_NOT_FOUND)
    }

    fn responds(&self, id: u64) -> bool {
        id == self.own || self.responding.contains_key(&id)
    }

    pub(super) fn is_in_sync(&self, id: u64) -> bool {
        self.responding.get(&id).is_some_and(|matched| matched.saturating_add(LAG_ENTRIES_MAX) >= self.last_index)
    }

    fn has_url_of(&self, urls: &[String], besides: Option<u64>) -> bool {
        let others = self.membership.nodes().filter(|(id, _)| Some(**id) != besides);
        others.flat_map(|(_, node)| &node.peer_urls).any(|url| urls.contains(url))
    }

    /// Learners that wait to be promoted by the leader, or by a client.
    fn learners(&self, promote: bool) -> impl Iterator<Item = u64> {
        let voters = self.voters();
        let learners = self.membership.nodes().filter(move |(id, _)| !voters.contains(id));
        learners.filter(move |(_, node)| node.joined.is_some_and(|joined| joined.promote) == promote).map(|(id, _)| *id)
    }

    /// A learner that has caught up and was added to become a voter.
    pub(super) fn promotable(&self) -> Option<u64> {
        self.learners(true).find(|id| self.is_in_sync(*id))
    }
}

/// The id of the next member to add. It differs from that of any member before, because each change of the members has
/// another index, and each cluster another id.
pub(super) fn next_id(view: &View<'_>) -> u64 {
    let mut hash = Sha256::new();
    hash.update(view.cluster_id.to_be_bytes());
    hash.update(view.membership_index.to_be_bytes());
    let digest = hash.finalize();
    let mut id = [0; 8];
    id.copy_from_slice(&digest[..8]);
    u64::from_be_bytes(id).max(1)
}

/// Decides about a change. `confirmed` has the members that have acknowledged a message sent after the request arrived.
///
/// A member that has just stopped still counts as responding, and a change that has begun cannot be undone. So a change waits until
/// the members that it needs are confirmed, or no longer count as responding.
///
/// # Errors
/// The change is invalid, or it could cost the quorum.
pub(super) fn plan(change: &MemberChange, view: &View<'_>, confirmed: &BTreeSet<u64>) -> Result<Step, Error> {
    // A leader that has removed itself leads until it has handed over. The next one decides.
    if !view.voters().contains(&view.own) {
        return Err(Error::NOT_LEADER);
    }
    // The next leader can undo this membership, so a repeated request must not be reported as done.
    if !view.is_committed {
        return Ok(Step::Wait);
    }
    // The checks of the quorum need a single set of voters.
    if view.is_joint() {
        return Ok(Step::LeaveJoint);
    }
    let nodes = |id: u64, node: Node| BTreeMap::from([(id, node)]);
    match change {
        MemberChange::Add { name, peer_urls, promote } => {
            check_urls(peer_urls)?;
            check_name(name)?;
            if view.has_url_of(peer_urls, None) {
                return Err(Error::PEER_URL_EXISTS);
            }
            if view.learners(*promote).count() >= if *promote { JOINING_MAX } else { view.rules.learners_max } {
                return Err(Error::TOO_MANY_LEARNERS);
            }
            let joined = Some(Joined { log_id: 0, promote: *promote });
            let node = Node { name: name.clone(), peer_urls: peer_urls.clone(), joined };
            let id = next_id(view);
            let changes = ChangeMembers::AddNodes(nodes(id, node));
            let mut voters = view.voters();
            if voters.len() == 1 {
                return Ok(Step::Change(changes));
            }
            // The new member counts as a voter that does not respond.
            voters.insert(id);
            change_with_quorum(changes, &voters, view, confirmed)
        }
        MemberChange::Remove { id } => plan_removal(*id, view, confirmed),
        MemberChange::Update { id, peer_urls } => {
            check_urls(peer_urls)?;
            let node = view.node(*id)?;
            if view.has_url_of(peer_urls, Some(*id)) {
                return Err(Error::PEER_URL_EXISTS);
            }
            if node.peer_urls == *peer_urls {
                return Ok(Step::Done);
            }
            let node = Node { peer_urls: peer_urls.clone(), ..node.clone() };
            Ok(Step::Change(ChangeMembers::SetNodes(nodes(*id, node))))
        }
        MemberChange::Promote { id } => {
            view.node(*id)?;
            let mut voters = view.voters();
            if !voters.insert(*id) {
                return Err(Error::MEMBER_NOT_LEARNER);
            }
            if !view.is_in_sync(*id) {
                return Err(Error::LEARNER_NOT_READY);
            }
            if !confirmed.contains(id) {
                return Ok(Step::Wait);
            }
            change_with_quorum(ChangeMembers::AddVoterIds(BTreeSet::from([*id])), &voters, view, confirmed)
        }
        MemberChange::Start { id, name, log_id } => {
            let node = view.node(*id)?;
            match node.joined {
                Some(joined) if joined.log_id == *log_id => Ok(Step::Done),
                Some(joined) if joined.log_id == 0 => {
                    check_name(name)?;
                    let joined = Some(Joined { log_id: *log_id, ..joined });
                    let node = Node { name: name.clone(), joined, ..node.clone() };
                    Ok(Step::Change(ChangeMembers::SetNodes(nodes(*id, node))))
                }
                _ => Err(log_lost()),
            }
        }
        MemberChange::Lead { id } if *id == view.own => Ok(Step::Done),
        MemberChange::Lead { id } if !view.voters().contains(id) => Err(Error::BAD_LEADER_TRANSFEREE),
        MemberChange::Lead { id } if !view.responds(*id) => Err(Error::UNHEALTHY),
        MemberChange::Lead { .. } => Ok(Step::Transfer),
    }
}

fn plan_removal(id: u64, view: &View<'_>, confirmed: &BTreeSet<u64>) -> Result<Step, Error> {
    view.node(id)?;
    let mut voters = view.voters();
    if !voters.remove(&id) {
        return Ok(Step::Change(ChangeMembers::RemoveNodes(BTreeSet::from([id]))));
    }
    if voters.is_empty() {
        return Err(Error::NOT_ENOUGH_STARTED);
    }
    change_with_quorum(ChangeMembers::RemoveVoters(BTreeSet::from([id])), &voters, view, confirmed)
}

/// Allows a change once a quorum of `voters`, the voters after the change, is confirmed.
fn change_with_quorum(
    changes: ChangeMembers,
    voters: &BTreeSet<u64>,
    view: &View<'_>,
    confirmed: &BTreeSet<u64>,
) -> Result<Step, Error> {
    if !view.rules.is_strict {
        return Ok(Step::Change(changes));
    }
    let needed = quorum(voters.len());
    let responding = voters.iter().copied().filter(|id| view.responds(*id));
    if responding.clone().count() < needed {
        return if view.is_new_leader { Ok(Step::Wait) } else { Err(Error::UNHEALTHY) };
    }
    if responding.filter(|id| *id == view.own || confirmed.contains(id)).count() < needed {
        return Ok(Step::Wait);
    }
    Ok(Step::Change(changes))
}

/// The error for a member that starts with another log than the one that it began with.
pub(super) fn log_lost() -> Error {
    Error::new(store_client::Code::FailedPrecondition, "etcdserver: the member has already started with another log")
}

fn quorum(voters: usize) -> usize {
    voters / 2 + 1
}

fn check_name(name: &str) -> Result<(), Error> {
    if name.len() > TEXT_BYTES_MAX { Err(Error::REQUEST_TOO_LARGE) } else { Ok(()) }
}

/// Checks URLs as etcd does.
fn check_urls(urls: &[String]) -> Result<(), Error> {
    let is_valid = |url: &String| {
        let address = url.strip_prefix("http://").or_else(|| url.strip_prefix("https://"));
        let port = address.and_then(|address| Some(address.rsplit_once(':')?.1));
        url.len() <= TEXT_BYTES_MAX && port.is_some_and(|port| port.parse::<u16>().is_ok())
    };
    let is_valid = !urls.is_empty() && urls.len() <= URLS_MAX && urls.iter().all(is_valid);
    if is_valid { Ok(()) } else { Err(Error::MEMBER_BAD_URLS) }
}

#[cfg(test)]
mod tests;
