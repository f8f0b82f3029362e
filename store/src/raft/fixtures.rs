//! Byte fixtures of the log, of the rows about it and of the messages between members. `fixtures.txt` has a line for each
//! sample: name, then the bytes in hexadecimal. Existing lines are never changed: a changed record is a new one.

use bytes::Bytes;
use openraft::raft::{AppendEntriesRequest, AppendError, TransferLeaderRequest, VoteRequest, VoteResponse};
use std::collections::{BTreeMap, BTreeSet};
use store_types::etcdserverpb::{AlarmMember, PutRequest, PutResponse};
use store_types::{Command, CommandResponse, Operation};

use super::codec::{encode, encode_commands, encode_in};
use super::forward::{ForwardRequest, ForwardResponse, LeaseRequest, WireError};
use super::known_cluster::KnownCluster;
use super::membership::MemberChange;
use super::message_id::MessageId;
use super::network::{AppendReply, TransferMessage, TransferReply, VoteMessage, VoteReply, encode_append};
use super::processes::Candidate;
use super::records::{LogIdRecord, VoteRecord, encode_payload, encode_stored_membership};
use super::replica::{ChangeRequest, Changed};
use super::snapshot::{Installed, Message};
use super::types::{
    Batch, Entry, Joined, LogId, Membership, Node, Payload, SnapshotMeta, StoredMembership, TypeConfig, Vote,
};

const FIXTURES: &str = include_str!("fixtures.txt");

fn id() -> LogId {
    LogId::new_term_index(3, 8)
}

fn membership() -> Membership {
    members(None)
}

/// Two members; the second one joined in this way.
fn members(joined: Option<Joined>) -> Membership {
    let node = |name: &str| Node::initial(name.into(), vec![format!("http://{name}")]);
    let nodes = BTreeMap::from([(1, node("a")), (2, Node { joined, ..node("b") })]);
    Membership::new(vec![BTreeSet::from([1, 2])], nodes).expect("valid")
}

fn commands() -> Vec<Command> {
    let request = PutRequest { key: "k".into(), value: "v".into(), ..Default::default() };
    vec![Command { time_unix_ms: 7, operation: Operation::Put(request) }]
}

fn log_and_rows() -> Vec<(&'static str, Bytes)> {
    let vote = VoteRecord { term: 3, member: 1, committed: true };
    let stored = StoredMembership::new(Some(id()), membership());
    vec![
        ("log/blank", encode_payload(&Payload::Blank)),
        ("log/commands-1", encode_commands(&commands(), 1)),
        ("log/commands-2", encode_commands(&commands(), 2)),
        ("log/membership", encode_payload(&Payload::Membership(membership()))),
        ("log/vote", encode(&vote)),
        ("log/position", encode(&LogIdRecord::from(id()))),
        ("row/membership", encode_stored_membership(&stored)),
        ("row/alarms", encode_in(1, &vec![AlarmMember { member_id: 5, alarm: 1 }])),
        ("row/cluster-version", encode(&2u8)),
    ]
}

fn messages() -> Vec<(&'static str, Bytes)> {
    let entry = Entry { log_id: id(), payload: Payload::Normal(Batch::new(commands(), 1)) };
    let append = AppendEntriesRequest {
        vote: Vote::new_committed(3, 1),
        prev_log_id: Some(LogId::new_term_index(2, 7)),
        entries: vec![entry],
        leader_commit: None,
    };
    let mut vote = VoteRequest::new(Vote::new(4, 2), Some(id()));
    vote.leadership_transfer_from = Some(Vote::new_committed(3, 1));
    let granted = VoteResponse { vote: Vote::new(4, 2), vote_granted: true, last_log_id: Some(id()) };
    let transfer: TransferLeaderRequest<TypeConfig> =
        TransferLeaderRequest::new(Vote::new_committed(3, 1), 2, Some(id()));
    let transfer = TransferMessage {
        from: transfer.from_leader().into(),
        to: *transfer.to_node_id(),
        last: transfer.last_log_id().copied().map(Into::into),
    };
    let meta =
        SnapshotMeta { last_log_id: Some(id()), last_membership: StoredMembership::new(Some(id()), membership()) };
    let vote_record = VoteRecord { term: 3, member: 1, committed: true };
    let piece = Message::Piece { id: 9, file: "CURRENT".into(), offset: 1, crc32: 2, data: "data".into() };
    let operations = || commands().into_iter().map(|command| command.operation).collect();
    let error = WireError::from(store_client::Error::NO_SPACE);
    let joined = members(Some(Joined { log_id: 5, promote: true }));
    let change = |change| encode(&ChangeRequest { change, may_forward: true });
    let forwarded: ForwardResponse = (8, vec![Ok(CommandResponse::Put(PutResponse::default())), Err(error)]);
    vec![
        ("append", encode_append(&append)),
        ("append-answer/partial", encode(&AppendReply::Partial(Some(id().into())))),
        ("append-answer/higher", encode(&AppendReply::from(&Err(AppendError::HigherVote(Vote::new(4, 2)))))),
        ("vote", encode(&VoteMessage::from(&vote))),
        ("vote-answer", encode(&VoteReply::from(&granted))),
        ("transfer", encode(&transfer)),
        ("transfer-answer", encode(&TransferReply::from(Ok(())))),
        ("snapshot/begin", encode(&Message::Begin { id: 9 })),
        ("snapshot/piece", encode(&piece)),
        ("snapshot/end", encode(&Message::End { id: 9, vote: vote_record, meta: (&meta).into() })),
        ("snapshot/installed", encode(&Installed { vote: vote_record })),
        ("forward-1", encode_in(1, &ForwardRequest { operations: operations(), id: None })),
        (
            "forward-2",
            encode_in(2, &ForwardRequest { operations: operations(), id: Some(MessageId { sender: 5, number: 6 }) }),
        ),
        ("forward-answer", encode_in(1, &forwarded)),
        ("lease-question", encode(&LeaseRequest::Remaining(7))),
        ("lease-answer", encode(&Ok::<Option<i64>, WireError>(Some(60)))),
        ("client-urls", encode(&vec!["http://a:2379".to_owned()])),
        ("log/membership-3", encode_payload(&Payload::Membership(joined.clone()))),
        ("row/membership-3", encode_stored_membership(&StoredMembership::new(Some(id()), joined.clone()))),
        ("known-cluster", encode(&KnownCluster::new(7, &StoredMembership::new(Some(id()), joined)))),
        (
            "change/add",
            change(MemberChange::Add { name: "c".into(), peer_urls: vec!["http://c".into()], promote: true }),
        ),
        ("change/remove", change(MemberChange::Remove { id: 1 })),
        ("change/update", change(MemberChange::Update { id: 1, peer_urls: vec!["http://a".into()] })),
        ("change/promote", change(MemberChange::Promote { id: 1 })),
        ("change/start", change(MemberChange::Start { id: 1, name: "a".into(), log_id: 5 })),
        ("change/lead", change(MemberChange::Lead { id: 1 })),
        ("change-answer", encode(&Ok::<_, WireError>(Changed { id: 1, index: 8 }))),
        (
            "vote/candidate",
            encode(&(VoteMessage::from(&vote), Candidate { process_id: 5, peer_urls: vec!["u".into()] })),
        ),
    ]
}

#[test]
fn every_record_and_message_keeps_its_bytes() {
    let mut written = String::new();
    for (name, bytes) in log_and_rows().into_iter().chain(messages()) {
        let hex: String = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
        written += &format!("{name} {hex}\n");
    }
    assert_eq!(written, FIXTURES, "for a new sample, add its line; never change another one");
}
