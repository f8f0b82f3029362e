//! Encodes requests as gRPC messages, and reads numbers from responses.
//!
//! Formats: <https://github.com/grpc/grpc/blob/master/doc/PROTOCOL-HTTP2.md> and `rpc.proto` of etcd's v3 API.

use anyhow::{Context, Result};
use bytes::{BufMut, Bytes};

/// Length of the gRPC header: a compression flag and the length of the message.
const PREFIX_BYTES: usize = 5;
/// Wire types of protobuf.
const VARINT: u8 = 0;
const DELIMITED: u8 = 2;

/// A protobuf message. Its field numbers are below 16.
#[derive(Default)]
struct Message(Vec<u8>);

pub(crate) fn put(key: &[u8], value: &[u8]) -> Bytes {
    Message::default().bytes(1, key).bytes(2, value).finish()
}

/// A transaction that puts these keys and values.
pub(crate) fn puts(pairs: impl Iterator<Item = (String, Vec<u8>)>) -> Bytes {
    let add = |transaction: Message, (key, value): (String, Vec<u8>)| {
        let put = Message::default().bytes(1, key.as_bytes()).bytes(2, &value);
        transaction.bytes(2, &Message::default().bytes(2, &put.0).0)
    };
    pairs.fold(Message::default(), add).finish()
}

/// A linearizable range of one key.
pub(crate) fn get(key: &[u8]) -> Bytes {
    Message::default().bytes(1, key).finish()
}

/// A linearizable range that counts the keys that begin with `directory` and a slash.
pub(crate) fn count(directory: &str) -> Bytes {
    let (start, end) = (format!("{directory}/"), format!("{directory}0"));
    Message::default().bytes(1, start.as_bytes()).bytes(2, end.as_bytes()).number(9, 1).finish()
}

/// A physical compaction: its response comes when the old revisions are deleted.
pub(crate) fn compact(revision: u64) -> Bytes {
    Message::default().number(1, revision).number(2, 1).finish()
}

/// The number of keys in the response to a range.
pub(crate) fn counted(response: &[u8]) -> Result<u64> {
    response.get(PREFIX_BYTES..).and_then(|message| find(message, &[4])).context("the response is malformed")
}

/// The revision in the header of a response.
pub(crate) fn revision(response: &[u8]) -> Result<u64> {
    response.get(PREFIX_BYTES..).and_then(|message| find(message, &[1, 3])).context("the response is malformed")
}

/// A value that compression does not shorten. Each `seed` gives another one.
pub(crate) fn value(seed: u64, bytes: usize) -> Vec<u8> {
    let mut random = scatter(seed + 1);
    let mut value = vec![0; bytes];
    for word in value.chunks_mut(8) {
        random ^= random << 13;
        random ^= random >> 7;
        random ^= random << 17;
        word.copy_from_slice(&random.to_le_bytes()[..word.len()]);
    }
    value
}

/// Maps consecutive numbers to distinct ones that are far apart.
pub(crate) fn scatter(number: u64) -> u64 {
    number.wrapping_mul(0x9e37_79b9_7f4a_7c15)
}

impl Message {
    fn bytes(mut self, field: u8, bytes: &[u8]) -> Self {
        self.0.push(field << 3 | DELIMITED);
        self.varint(bytes.len() as u64);
        self.0.extend_from_slice(bytes);
        self
    }

    fn number(mut self, field: u8, number: u64) -> Self {
        self.0.push(field << 3 | VARINT);
        self.varint(number);
        self
    }

    fn varint(&mut self, mut number: u64) {
        while number >= 0x80 {
            self.0.push(number as u8 | 0x80);
            number >>= 7;
        }
        self.0.push(number as u8);
    }

    fn finish(self) -> Bytes {
        let mut body = Vec::with_capacity(PREFIX_BYTES + self.0.len());
        body.put_u8(0);
        body.put_u32(u32::try_from(self.0.len()).expect("requests are far below 4 GiB"));
        body.put_slice(&self.0);
        body.into()
    }
}

/// Finds a number by the field numbers of nested messages. A missing field is 0; `None` if the message is malformed.
fn find(mut message: &[u8], path: &[u64]) -> Option<u64> {
    let (wanted, inner) = path.split_first()?;
    while !message.is_empty() {
        let (tag, number) = (take_varint(&mut message)?, take_varint(&mut message)?);
        let is_delimited = tag & 7 == u64::from(DELIMITED);
        let bytes = message.split_off(..if is_delimited { number as usize } else { 0 })?;
        if tag >> 3 == *wanted {
            return if is_delimited { find(bytes, inner) } else { Some(number) };
        }
    }
    Some(0)
}

fn take_varint(bytes: &mut &[u8]) -> Option<u64> {
    let last = bytes.iter().position(|byte| *byte < 0x80)?;
    Some(bytes.split_off(..=last)?.iter().rfold(0, |number, byte| number << 7 | u64::from(byte & 0x7f)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_put_equals_that_of_the_etcd_client() {
        assert_eq!(put(b"k", b"val").as_ref(), b"\0\0\0\0\x08\x0a\x01k\x12\x03val");
    }

    #[test]
    fn numbers_are_found_in_nested_messages_and_after_them() {
        let header = Message::default().number(1, u64::MAX).number(3, 300);
        let response = Message::default().bytes(1, &header.0).bytes(2, b"\x20\x01").number(4, 7).finish();
        assert_eq!((revision(&response).unwrap(), counted(&response).unwrap()), (300, 7));
        assert_eq!(counted(&Message::default().bytes(1, &header.0).finish()).unwrap(), 0);
        assert!(counted(&response[..response.len() - 1]).is_err());
    }

    #[test]
    fn the_length_of_a_long_value_is_encoded_as_varint() {
        let body = put(b"k", &[7; 300]);
        assert_eq!(&body[..11], b"\0\0\0\x01\x32\x0a\x01k\x12\xac\x02");
        assert_eq!(body.len(), 11 + 300);
    }
}
