//! Entries, votes, positions and messages between members as [`super::codec`] writes them.

use bytes::{Bytes, BytesMut};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use store_types::version;

use super::codec::{DecodeError, KIND_BLANK, KIND_COMMANDS, KIND_MEMBERSHIP, VERSION, version_of};
use super::types::{
    Batch, Entry, Joined, LogId, Membership, Node, Payload, SnapshotMeta, StoredMembership, TypeConfig, Vote,
};

/// The version of memberships with members that were added to a running cluster. Others keep the first version.
pub(crate) const VERSION_WITH_JOINED: u8 = 3;

/// The payload of an entry as it stands in the log.
pub(crate) fn encode_payload(payload: &Payload) -> Bytes {
    match payload {
        Payload::Blank => Bytes::from_static(&[VERSION, KIND_BLANK]),
        Payload::Normal(batch) => batch.encoded().clone(),
        Payload::Membership(membership) => {
            encode_members(&[KIND_MEMBERSHIP], &MembershipRecord::from(membership), membership)
        }
    }
}

/// A record of a membership, followed by the members that joined later if there are any.
fn encode_members<T: Serialize>(kind: &[u8], record: &T, membership: &Membership) -> Bytes {
    let joined: BTreeMap<u64, Joined> = membership.nodes().filter_map(|(id, node)| Some((*id, node.joined?))).collect();
    let mut out = vec![if joined.is_empty() { VERSION } else { VERSION_WITH_JOINED }];
    out.extend_from_slice(kind);
    let written = match joined.is_empty() {
        true => bincode::serialize_into(&mut out, record),
        false => bincode::serialize_into(&mut out, &(record, joined)),
    };
    written.expect("writing to memory cannot fail");
    out.into()
}

/// Reads what [`encode_members`] wrote after the version and the kind.
fn decode_members<T: DeserializeOwned>(version: u8, body: &[u8]) -> Result<(T, BTreeMap<u64, Joined>), DecodeError> {
    match version {
        ..VERSION_WITH_JOINED => Ok((bincode::deserialize(body)?, BTreeMap::new())),
        _ => Ok(bincode::deserialize(body)?),
    }
}

/// The members as the state keeps them.
pub(crate) fn encode_stored_membership(stored: &StoredMembership) -> Bytes {
    encode_members(&[], &MembershipAtRecord::from(stored), stored.membership())
}

/// Reads what [`encode_stored_membership`] wrote.
pub(crate) fn decode_stored_membership(encoded: &[u8]) -> Result<StoredMembership, DecodeError> {
    let version = version_of(encoded, version::NEWEST)?;
    let (record, joined) = decode_members::<MembershipAtRecord>(version, &encoded[1..])?;
    Ok(StoredMembership::new(record.at.map(Into::into), record.membership.into_membership(joined)?))
}

/// Reads a payload of a version up to `supported`; commands are decoded when they are applied.
pub(crate) fn decode_payload(encoded: Bytes, supported: u8) -> Result<Payload, DecodeError> {
    let version = version_of(&encoded, supported)?;
    match &encoded[1..] {
        [] => Err(DecodeError::Empty),
        [KIND_BLANK, ..] => Ok(Payload::Blank),
        [KIND_COMMANDS, ..] => Ok(Payload::Normal(Batch::from_encoded(encoded))),
        [KIND_MEMBERSHIP, body @ ..] => {
            let (record, joined) = decode_members::<MembershipRecord>(version, body)?;
            Ok(Payload::Membership(record.into_membership(joined)?))
        }
        [kind, ..] => Err(DecodeError::Kind(*kind)),
    }
}

/// A log id: term and index.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LogIdRecord {
    pub(crate) term: u64,
    pub(crate) index: u64,
}

impl From<LogId> for LogIdRecord {
    fn from(id: LogId) -> Self {
        Self { term: *id.committed_leader_id().as_ref_term(), index: id.index }
    }
}

impl From<LogIdRecord> for LogId {
    fn from(record: LogIdRecord) -> Self {
        Self::new_term_index(record.term, record.index)
    }
}

/// The term behind openraft's wrapper.
trait TermOf {
    fn as_ref_term(&self) -> &u64;
}

impl TermOf for openraft::alias::CommittedLeaderIdOf<TypeConfig> {
    fn as_ref_term(&self) -> &u64 {
        &self.term
    }
}

/// A vote: the candidate, its term, and true if a quorum has granted it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct VoteRecord {
    pub(crate) term: u64,
    pub(crate) member: u64,
    pub(crate) committed: bool,
}

impl From<&Vote> for VoteRecord {
    fn from(vote: &Vote) -> Self {
        let leader = vote.leader_id();
        Self { term: leader.term, member: leader.voted_for, committed: vote.is_committed() }
    }
}

impl From<VoteRecord> for Vote {
    fn from(record: VoteRecord) -> Self {
        match record.committed {
            true => Self::new_committed(record.term, record.member),
            false => Self::new(record.term, record.member),
        }
    }
}

/// A membership: joint voter sets, and the addresses of all members.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct MembershipRecord {
    voters: Vec<BTreeSet<u64>>,
    nodes: BTreeMap<u64, Node>,
}

impl From<&Membership> for MembershipRecord {
    fn from(membership: &Membership) -> Self {
        Self {
            voters: membership.get_joint_config().clone(),
            nodes: membership.nodes().map(|(id, node)| (*id, node.clone())).collect(),
        }
    }
}

impl MembershipRecord {
    fn into_membership(mut self, mut joined: BTreeMap<u64, Joined>) -> Result<Membership, DecodeError> {
        if self.voters.is_empty() && self.nodes.is_empty() {
            return Ok(Membership::default());
        }
        for (id, node) in &mut self.nodes {
            node.joined = joined.remove(id);
        }
        Membership::new(self.voters, self.nodes).map_err(|error| DecodeError::Membership(error.to_string()))
    }
}

/// A membership, and the entry that set it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct MembershipAtRecord {
    at: Option<LogIdRecord>,
    membership: MembershipRecord,
}

impl From<&StoredMembership> for MembershipAtRecord {
    fn from(stored: &StoredMembership) -> Self {
        Self { at: stored.log_id().map(Into::into), membership: stored.membership().into() }
    }
}

/// Log position and members of a snapshot. The receiver reads the members from the snapshot itself.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SnapshotMetaRecord {
    last: Option<LogIdRecord>,
    membership: MembershipAtRecord,
}

impl From<&SnapshotMeta> for SnapshotMetaRecord {
    fn from(meta: &SnapshotMeta) -> Self {
        Self { last: meta.last_log_id.map(Into::into), membership: (&meta.last_membership).into() }
    }
}

impl SnapshotMetaRecord {
    /// The last entry that the snapshot covers.
    pub(crate) fn last(&self) -> Option<LogId> {
        self.last.map(Into::into)
    }
}

/// One entry in a message to a follower.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct EntryRecord {
    pub(crate) id: LogIdRecord,
    pub(crate) payload: Bytes,
}

impl From<&Entry> for EntryRecord {
    fn from(entry: &Entry) -> Self {
        Self { id: entry.log_id.into(), payload: encode_payload(&entry.payload) }
    }
}

impl EntryRecord {
    pub(crate) fn into_entry(self, supported: u8) -> Result<Entry, DecodeError> {
        Ok(Entry { log_id: self.id.into(), payload: decode_payload(self.payload, supported)? })
    }
}

/// Entries from the leader. Framed by hand instead of bincode, so that the receiver's payloads are slices of the message.
pub(crate) struct AppendMessage {
    pub(crate) head: AppendHead,
    pub(crate) entries: Vec<EntryRecord>,
}

/// Everything of an append but the entries.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct AppendHead {
    pub(crate) vote: VoteRecord,
    pub(crate) previous: Option<LogIdRecord>,
    pub(crate) committed: Option<LogIdRecord>,
    /// Term, index and payload length of each entry; the payloads follow the head in this order.
    pub(crate) entries: Vec<(u64, u64, u32)>,
}

impl AppendMessage {
    pub(crate) fn encode(&self) -> Bytes {
        let head = bincode::serialize(&self.head).expect("writing to memory cannot fail");
        let body: usize = self.entries.iter().map(|entry| entry.payload.len()).sum();
        let mut out = BytesMut::with_capacity(5 + head.len() + body);
        out.extend_from_slice(&[VERSION]);
        out.extend_from_slice(&(head.len() as u32).to_le_bytes());
        out.extend_from_slice(&head);
        for entry in &self.entries {
            out.extend_from_slice(&entry.payload);
        }
        out.freeze()
    }

    pub(crate) fn decode(encoded: &Bytes) -> Result<Self, DecodeError> {
        let malformed = || DecodeError::Malformed(Box::new(bincode::ErrorKind::SizeLimit));
        version_of(encoded, VERSION)?;
        let length: [u8; 4] = encoded.get(1..5).and_then(|bytes| bytes.try_into().ok()).ok_or_else(malformed)?;
        let head_end = 5usize.checked_add(u32::from_le_bytes(length) as usize).ok_or_else(malformed)?;
        let head: AppendHead = bincode::deserialize(encoded.get(5..head_end).ok_or_else(malformed)?)?;
        let mut at = head_end;
        let mut entries = Vec::with_capacity(head.entries.len().min(encoded.len() / 2));
        for (term, index, bytes) in &head.entries {
            let end = at.checked_add(*bytes as usize).filter(|end| *end <= encoded.len()).ok_or_else(malformed)?;
            entries
                .push(EntryRecord { id: LogIdRecord { term: *term, index: *index }, payload: encoded.slice(at..end) });
            at = end;
        }
        Ok(Self { head, entries })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::codec::{decode, decode_commands};
    use proptest::prelude::*;

    #[test]
    fn a_membership_survives_the_round_trip() {
        for joined in [None, Some(Joined { log_id: 7, promote: true })] {
            let second = Node { name: "b".into(), peer_urls: vec!["http://b".into()], joined };
            let nodes = BTreeMap::from([(1, Node::default()), (2, second)]);
            let membership = Membership::new(vec![BTreeSet::from([1, 2])], nodes).expect("valid");
            let encoded = encode_payload(&Payload::Membership(membership.clone()));
            assert_eq!(encoded[0], if joined.is_some() { VERSION_WITH_JOINED } else { VERSION });
            let payload = decode_payload(encoded, version::NEWEST).expect("own bytes");
            assert_eq!(format!("{payload:?}"), format!("{:?}", Payload::Membership(membership.clone())));
            let stored = StoredMembership::new(Some(LogId::new_term_index(2, 3)), membership);
            let decoded = decode_stored_membership(&encode_stored_membership(&stored)).expect("own bytes");
            assert_eq!(decoded, stored);
        }
    }

    #[test]
    fn an_append_survives_the_round_trip() {
        let id = LogIdRecord { term: 3, index: 8 };
        let head = AppendHead {
            vote: VoteRecord { term: 3, member: 1, committed: true },
            previous: None,
            committed: Some(id),
            entries: vec![(3, 8, 2), (3, 9, 0)],
        };
        let entries = vec![
            EntryRecord { id, payload: Bytes::from_static(&[1, 0]) },
            EntryRecord { id: LogIdRecord { term: 3, index: 9 }, payload: Bytes::new() },
        ];
        let decoded = AppendMessage::decode(&AppendMessage { head: head.clone(), entries: entries.clone() }.encode());
        let decoded = decoded.expect("own bytes");
        assert_eq!((decoded.head, decoded.entries), (head, entries));
    }

    proptest! {
        #[test]
        fn invalid_bytes_cause_no_panic(bytes in proptest::collection::vec(any::<u8>(), 0..200)) {
            let bytes = Bytes::from(bytes);
            let _ = AppendMessage::decode(&bytes);
            let _ = decode_payload(bytes.clone(), u8::MAX);
            let _ = decode::<SnapshotMetaRecord>(&bytes);
            let _ = decode_stored_membership(&bytes);
            let _ = decode_commands(&bytes);
        }
    }
}
