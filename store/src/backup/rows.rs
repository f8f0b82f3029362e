//! Changes, leases and revisions as etcd stores them in its database.
//!
//! | bucket | key | value |
//! |---|---|---|
//! | `key` | revision: main, `_`, sub (big endian); `t` after it if the change deleted the key | `mvccpb.KeyValue` |
//! | `lease` | id (big endian) | `leasepb.Lease` |
//! | `meta` | `scheduledCompactRev`, `finishedCompactRev` | revision, as above |
//! | `meta` | `storageVersion` | version of the schema, as text |

use prost::Message;
use std::io;
use store_mvcc::{LeaseRecord, Record, Revision, record};
use store_types::KeyValue;
use store_types::mvccpb::event::EventType;

pub(crate) const KEY_BUCKET: &str = "key";
pub(crate) const LEASE_BUCKET: &str = "lease";
pub(crate) const META_BUCKET: &str = "meta";
pub(crate) const FINISHED_COMPACTION: &[u8] = b"finishedCompactRev";
pub(crate) const SCHEDULED_COMPACTION: &[u8] = b"scheduledCompactRev";
pub(crate) const STORAGE_VERSION_KEY: &[u8] = b"storageVersion";

const REVISION_BYTES: usize = 17;
const TOMBSTONE: u8 = b't';

/// etcd's message for a lease.
#[derive(Clone, PartialEq, Message)]
struct Lease {
    #[prost(int64, tag = "1")]
    id: i64,
    #[prost(int64, tag = "2")]
    ttl: i64,
    #[prost(int64, tag = "3")]
    remaining_ttl: i64,
}

/// The key of a revision.
pub(crate) fn revision_key(revision: Revision) -> [u8; REVISION_BYTES] {
    let mut key = [b'_'; REVISION_BYTES];
    key[..8].copy_from_slice(&revision.main.to_be_bytes());
    key[9..].copy_from_slice(&revision.sub.to_be_bytes());
    key
}

/// Reads the key of a change; the second value is true if it deleted the key.
pub(super) fn parse_revision(key: &[u8]) -> io::Result<(Revision, bool)> {
    let parse = || {
        let integer = |at: usize| Some(i64::from_be_bytes(key.get(at..at + 8)?.try_into().ok()?));
        let revision = Revision::new(integer(0)?, integer(9)?);
        let valid = key[8] == b'_' && revision.main >= 0 && revision.sub >= 0;
        let deleted = match &key[REVISION_BYTES..] {
            [] => false,
            [TOMBSTONE] => true,
            _ => return None,
        };
        valid.then_some((revision, deleted))
    };
    parse().ok_or_else(|| invalid(format!("key {key:02x?} is no revision")))
}

/// Translates one row of this store's backend to etcd's; both buffers are overwritten.
pub(crate) fn encode_change(revision: Revision, row: &[u8], key: &mut Vec<u8>, value: &mut Vec<u8>) -> io::Result<()> {
    let change = Record::decode_slice(revision, row)
        .map_err(|error| invalid(format!("revision {}.{}: {error}", revision.main, revision.sub)))?;
    key.clear();
    key.extend(revision_key(revision));
    value.clear();
    let pair = match change {
        Record::Put(pair) => pair,
        Record::Tombstone { key: deleted } => {
            key.push(TOMBSTONE);
            KeyValue { key: deleted, ..KeyValue::default() }
        }
    };
    pair.encode(value).map_err(io::Error::other)
}

/// Translates one row of etcd's to this store's backend, with all revisions raised by `raise`. Returns its revision;
/// `row` stays empty if the row carries no change: etcd's own restore writes such rows to raise the revision.
pub(super) fn decode_change(key: &[u8], value: &[u8], raise: i64, row: &mut Vec<u8>) -> io::Result<Revision> {
    let (revision, deleted) = parse_revision(key)?;
    let mut pair =
        KeyValue::decode(value).map_err(|error| invalid(format!("value of revision {}: {error}", revision.main)))?;
    let raised = |number: i64| number.checked_add(raise).ok_or_else(|| invalid("a revision is too large".into()));
    row.clear();
    let revision = Revision::new(raised(revision.main)?, revision.sub);
    if pair.key.is_empty() {
        return Ok(revision);
    }
    if !deleted && pair.version < 1 {
        return Err(invalid(format!("version {} at revision {}", pair.version, revision.main)));
    }
    pair.create_revision = raised(pair.create_revision)?;
    let kind = if deleted { EventType::Delete } else { EventType::Put };
    let event = store_types::Event { r#type: kind as i32, kv: Some(pair), prev_kv: None };
    record::encode_event(&event, row);
    Ok(revision)
}

/// Key and value of a lease.
pub(crate) fn encode_lease(lease: &LeaseRecord) -> ([u8; 8], Vec<u8>) {
    let value = Lease { id: lease.id, ttl: lease.ttl_seconds, remaining_ttl: lease.remaining_seconds };
    (lease.id.to_be_bytes(), value.encode_to_vec())
}

/// A lease with its full time to live.
pub(super) fn decode_lease(value: &[u8]) -> io::Result<LeaseRecord> {
    let lease = Lease::decode(value).map_err(|error| invalid(format!("a lease: {error}")))?;
    if lease.id == 0 || lease.ttl < 1 {
        return Err(invalid(format!("lease {:x} lives for {} s", lease.id, lease.ttl)));
    }
    Ok(LeaseRecord { id: lease.id, ttl_seconds: lease.ttl, remaining_seconds: 0 })
}

pub(super) fn invalid(reason: String) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, reason)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn row_of(pair: KeyValue, kind: EventType) -> Vec<u8> {
        let mut row = Vec::new();
        record::encode_event(&store_types::Event { r#type: kind as i32, kv: Some(pair), prev_kv: None }, &mut row);
        row
    }

    #[test]
    fn a_change_survives_the_round_trip_with_its_revisions_raised() {
        let pair =
            KeyValue { key: "k".into(), create_revision: 3, mod_revision: 7, version: 2, value: "v".into(), lease: 9 };
        let (mut key, mut value, mut back) = (Vec::new(), Vec::new(), Vec::new());
        encode_change(Revision::new(7, 1), &row_of(pair.clone(), EventType::Put), &mut key, &mut value).unwrap();
        assert_eq!(key, b"\0\0\0\0\0\0\0\x07_\0\0\0\0\0\0\0\x01");
        assert_eq!(KeyValue::decode(&*value).unwrap(), pair);
        assert_eq!(decode_change(&key, &value, 100, &mut back).unwrap(), Revision::new(107, 1));
        assert_eq!(back, row_of(KeyValue { create_revision: 103, ..pair }, EventType::Put));
    }

    #[test]
    fn a_deletion_is_marked_in_its_key() {
        let row = row_of(KeyValue { key: "gone".into(), ..KeyValue::default() }, EventType::Delete);
        let (mut key, mut value, mut back) = (Vec::new(), Vec::new(), Vec::new());
        encode_change(Revision::new(7, 0), &row, &mut key, &mut value).unwrap();
        assert_eq!(key.last(), Some(&b't'));
        assert_eq!(decode_change(&key, &value, 0, &mut back).unwrap(), Revision::new(7, 0));
        assert_eq!(back, row);
    }

    #[test]
    fn rows_that_etcd_writes_to_raise_the_revision_carry_no_change() {
        let mut row = vec![1];
        let revision = decode_change(&revision_key(Revision::new(50, 0)), b"", 1, &mut row).unwrap();
        assert_eq!((revision, row.len()), (Revision::new(51, 0), 0));
    }

    #[test]
    fn malformed_keys_and_revisions_beyond_the_largest_are_rejected() {
        for key in
            [b"short".as_slice(), b"\0\0\0\0\0\0\0\x07-\0\0\0\0\0\0\0\x01", b"\0\0\0\0\0\0\0\x07_\0\0\0\0\0\0\0\x01x"]
        {
            assert!(parse_revision(key).is_err(), "{key:?}");
        }
        assert!(decode_change(&revision_key(Revision::new(50, 0)), b"", i64::MAX, &mut Vec::new()).is_err());
    }
}
