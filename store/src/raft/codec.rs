//! Encoding of everything that members write to the log or send to each other. It begins with a version.
//!
//! Commands and their responses are encoded by [`store_types::encoding`] in the cluster version. The other records and
//! messages are structs of this module's neighbours, encoded by bincode 1.3.3 (fixed-width little-endian integers, 64-bit
//! lengths). Only memberships have changed since version 1, see [`super::records`]. A changed one becomes a new struct that is
//! sent from a new cluster version on, and the old one stays readable. A part that earlier releases may ignore can instead follow
//! the message, see [`super::processes`]. openraft's own serde forms are not a stable format and are used nowhere.
//!
//! `fixtures.txt` holds a sample of each in bytes.

use bytes::Bytes;
use serde::{Serialize, de::DeserializeOwned};
use store_types::encoding::{self, Encoding};
use store_types::{Command, version};

/// Version of every record and message that is not a command.
pub(super) const VERSION: u8 = version::OLDEST;

/// The byte of a log payload that follows the version.
pub(super) const KIND_BLANK: u8 = 0;
pub(super) const KIND_COMMANDS: u8 = 1;
pub(super) const KIND_MEMBERSHIP: u8 = 2;

/// Bytes that this version cannot read.
#[derive(Debug, thiserror::Error)]
pub enum DecodeError {
    /// Written by a newer program, or no version at all.
    #[error("format version {found} is unknown: this program supports versions up to {supported}; run a newer release")]
    Version {
        /// The first byte.
        found: u8,
        /// The newest version that is supported.
        supported: u8,
    },
    /// Not one of the kinds of a log payload.
    #[error("unknown kind {0} of log payload")]
    Kind(u8),
    /// No bytes at all.
    #[error("empty record")]
    Empty,
    /// A malformed command or response.
    #[error("malformed command: {0}")]
    Command(#[from] encoding::DecodeError),
    /// bincode cannot decode the bytes.
    #[error("malformed record: {0}")]
    Malformed(#[from] bincode::Error),
    /// A membership that contradicts itself.
    #[error("malformed membership: {0}")]
    Membership(String),
}

impl From<DecodeError> for std::io::Error {
    fn from(error: DecodeError) -> Self {
        Self::new(std::io::ErrorKind::InvalidData, error)
    }
}

/// The version that `encoded` begins with, if it is supported.
pub(super) fn version_of(encoded: &[u8], supported: u8) -> Result<u8, DecodeError> {
    match encoded.first() {
        None => Err(DecodeError::Empty),
        Some(found) if (version::OLDEST..=supported).contains(found) => Ok(*found),
        Some(found) => Err(DecodeError::Version { found: *found, supported }),
    }
}

/// Commands as a log payload.
#[allow(clippy::ptr_arg, reason = "vectors have an encoding, slices have none")]
pub(crate) fn encode_commands(commands: &Vec<Command>, version: u8) -> Bytes {
    encoding::encode(&[version, KIND_COMMANDS], commands, version)
}

/// The commands of a log payload. Keys and values are slices of it.
pub(crate) fn decode_commands(encoded: &Bytes) -> Result<Vec<Command>, DecodeError> {
    let version = version_of(encoded, version::NEWEST)?;
    match encoded.get(1) {
        Some(&KIND_COMMANDS) => Ok(encoding::decode(version, encoded.slice(2..))?),
        Some(kind) => Err(DecodeError::Kind(*kind)),
        None => Err(DecodeError::Empty),
    }
}

/// A message or row of commands, responses or parts of them.
pub(crate) fn encode_in(version: u8, value: &impl Encoding) -> Bytes {
    encoding::encode(&[version], value, version)
}

/// Reads what [`encode_in`] wrote.
pub(crate) fn decode_in<T: Encoding>(encoded: &Bytes) -> Result<T, DecodeError> {
    let version = version_of(encoded, version::NEWEST)?;
    Ok(encoding::decode(version, encoded.slice(1..))?)
}

/// Any other record or message.
pub(crate) fn encode<T: Serialize>(value: &T) -> Bytes {
    let mut out = Vec::with_capacity(64);
    out.push(VERSION);
    bincode::serialize_into(&mut out, value).expect("writing to memory cannot fail");
    out.into()
}

/// Reads what [`encode`] wrote.
pub(crate) fn decode<T: DeserializeOwned>(encoded: &[u8]) -> Result<T, DecodeError> {
    version_of(encoded, VERSION)?;
    Ok(bincode::deserialize(&encoded[1..])?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use store_types::Operation;
    use store_types::etcdserverpb::PutRequest;

    fn put(key: &'static str) -> Command {
        let request = PutRequest { key: key.into(), value: Bytes::from_static(b"v"), ..Default::default() };
        Command { time_unix_ms: 7, operation: Operation::Put(request) }
    }

    #[test]
    fn commands_survive_the_round_trip() {
        let commands = vec![put("a"), put("b")];
        assert_eq!(decode_commands(&encode_commands(&commands, 1)).expect("own bytes"), commands);
    }

    #[test]
    fn a_newer_version_is_rejected() {
        let mut bytes = encode_commands(&vec![put("a")], 1).to_vec();
        bytes[0] = 99;
        assert!(matches!(decode_commands(&bytes.into()), Err(DecodeError::Version { found: 99, .. })));
    }
}
