//! Kubernetes' protobuf encoding of objects (`application/vnd.kubernetes.protobuf`). kubectl since 1.32, kubelets and other Go
//! clients send and prefer it for built-in kinds.
//!
//! An object is [`MAGIC`] and a message of two fields: kind and API version, and the message of the object itself. Go writes
//! every field that is not a pointer to protobuf, even if it is zero, and omits zeros from JSON.

mod decode;
mod encode;
mod json;
mod message;

use crate::codec::DecodeError;
use crate::codec::budget::Exceeded;

pub(super) use decode::decode_within;
pub use decode::{decode, decode_with_warning};
pub use encode::{EncodeError, encode, envelope, event, item_bytes, list_head, message, write_item};
pub(super) use message::Message;

/// Prefix of every object in this encoding.
pub const MAGIC: &[u8] = b"k8s\0";
/// Nesting depth of messages; deeper ones are rejected (as in JSON, no real object comes near).
const DEPTH_MAX: usize = 64;

/// Reason why bytes cannot be decoded.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The data does not start with [`MAGIC`].
    #[error("provided data does not appear to be a protobuf message, expected prefix [107 56 115 0]")]
    NoMagic,
    /// Nothing follows [`MAGIC`].
    #[error("empty body")]
    Empty,
    /// Cut short.
    #[error("unexpected EOF")]
    Eof,
    /// An invalid length, number or type.
    #[error("proto: illegal wireType")]
    Wire,
    /// Text that is not UTF-8.
    #[error("proto: invalid UTF-8")]
    Utf8,
    /// Messages are nested too deeply.
    #[error("exceeded max depth")]
    Depth,
    /// A kind that is not known.
    #[error("no kind {0:?} is registered")]
    Kind(String),
    /// Invalid JSON within the message.
    #[error("{0}")]
    Json(String),
    /// The object would occupy too much memory.
    #[error("{}", DecodeError::TooLarge)]
    TooLarge,
}

impl From<Exceeded> for Error {
    fn from(Exceeded: Exceeded) -> Error {
        Error::TooLarge
    }
}

impl From<Error> for DecodeError {
    fn from(error: Error) -> DecodeError {
        match error {
            Error::TooLarge => DecodeError::TooLarge,
            error => DecodeError::Kind(error.to_string()),
        }
    }
}

/// A field's value as it is on the wire.
enum Wire<'a> {
    Varint(u64),
    Fixed64(u64),
    Bytes(&'a [u8]),
}

/// The fields of a message, in the order of the wire.
struct Entries<'a>(&'a [u8]);

impl<'a> Iterator for Entries<'a> {
    type Item = Result<(u32, Wire<'a>), Error>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.0.is_empty() {
            return None;
        }
        let entry = self.entry();
        if entry.is_err() {
            self.0 = &[];
        }
        Some(entry)
    }
}

impl<'a> Entries<'a> {
    fn entry(&mut self) -> Result<(u32, Wire<'a>), Error> {
        let key = varint(&mut self.0)?;
        let number = u32::try_from(key >> 3).map_err(|_| Error::Wire)?;
        if number == 0 {
            return Err(Error::Wire);
        }
        let wire = match key & 7 {
            0 => Wire::Varint(varint(&mut self.0)?),
            1 => Wire::Fixed64(u64::from_le_bytes(self.take(8)?.try_into().expect("eight bytes"))),
            2 => {
                let length = varint(&mut self.0)?;
                Wire::Bytes(self.take(usize::try_from(length).map_err(|_| Error::Eof)?)?)
            }
            5 => Wire::Varint(u64::from(u32::from_le_bytes(self.take(4)?.try_into().expect("four bytes")))),
            _ => return Err(Error::Wire),
        };
        Ok((number, wire))
    }

    fn take(&mut self, length: usize) -> Result<&'a [u8], Error> {
        let (taken, rest) = self.0.split_at_checked(length).ok_or(Error::Eof)?;
        self.0 = rest;
        Ok(taken)
    }
}

fn varint(bytes: &mut &[u8]) -> Result<u64, Error> {
    let mut value = 0u64;
    for shift in (0..64).step_by(7) {
        let (first, rest) = bytes.split_first().ok_or(Error::Eof)?;
        *bytes = rest;
        value |= u64::from(first & 0x7f) << shift;
        if first & 0x80 == 0 {
            return Ok(value);
        }
    }
    Err(Error::Wire)
}

fn utf8(bytes: &[u8]) -> Result<&str, Error> {
    std::str::from_utf8(bytes).map_err(|_| Error::Utf8)
}

#[cfg(test)]
mod tests;
