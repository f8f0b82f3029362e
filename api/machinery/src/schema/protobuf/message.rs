//! Writes protobuf messages.

use bytes::BufMut;

/// A protobuf message under construction.
#[derive(Default)]
pub(in crate::schema) struct Message(Vec<u8>);

/// Position of a message within another one, whose length is not known yet.
pub(in crate::schema) struct Open(usize);

impl Message {
    /// A message after these bytes.
    pub(in crate::schema) fn of(bytes: Vec<u8>) -> Message {
        Message(bytes)
    }

    pub(in crate::schema) fn with_capacity(bytes: usize) -> Message {
        Message(Vec::with_capacity(bytes))
    }

    pub(in crate::schema) fn into_bytes(self) -> Vec<u8> {
        self.0
    }

    fn raw_varint(&mut self, value: u64) {
        write_varint(value, |byte| self.0.push(byte));
    }

    pub(in crate::schema) fn varint(&mut self, number: u32, value: u64) {
        self.raw_varint(u64::from(number) << 3);
        self.raw_varint(value);
    }

    pub(in crate::schema) fn double(&mut self, number: u32, value: f64) {
        self.raw_varint(u64::from(number) << 3 | 1);
        self.0.extend_from_slice(&value.to_le_bytes());
    }

    pub(in crate::schema) fn bytes(&mut self, number: u32, bytes: &[u8]) {
        self.prefix(number, bytes.len());
        self.0.extend_from_slice(bytes);
    }

    pub(in crate::schema) fn string(&mut self, number: u32, text: &str) {
        self.bytes(number, text.as_bytes());
    }

    /// Appends the part of a message before its content, which the caller has.
    pub(in crate::schema) fn prefix(&mut self, number: u32, bytes: usize) {
        self.raw_varint(u64::from(number) << 3 | 2);
        self.raw_varint(bytes as u64);
    }

    /// Appends a message that `fill` writes.
    pub(in crate::schema) fn message(&mut self, number: u32, fill: impl FnOnce(&mut Message)) {
        let inner = self.open(number);
        fill(self);
        self.close(inner);
    }

    /// Begins a message, which ends at the call of [`Self::close`].
    pub(in crate::schema) fn open(&mut self, number: u32) -> Open {
        self.raw_varint(u64::from(number) << 3 | 2);
        self.0.push(0);
        Open(self.0.len())
    }

    /// Writes the length of a message before it. One byte is reserved for it; a longer message is moved.
    pub(in crate::schema) fn close(&mut self, Open(start): Open) {
        let length = self.0.len() - start;
        if length < 0x80 {
            self.0[start - 1] = length as u8;
            return;
        }
        let mut encoded = Message::default();
        encoded.raw_varint(length as u64);
        self.0.splice(start - 1..start, encoded.0);
    }
}

/// As [`Message::prefix`], for any buffer.
pub(super) fn write_prefix(number: u32, bytes: usize, out: &mut impl BufMut) {
    write_varint(u64::from(number) << 3 | 2, |byte| out.put_u8(byte));
    write_varint(bytes as u64, |byte| out.put_u8(byte));
}

fn write_varint(mut value: u64, mut write: impl FnMut(u8)) {
    while value >= 0x80 {
        write(value as u8 | 0x80);
        value >>= 7;
    }
    write(value as u8);
}

/// Number of bytes of a number in this encoding.
pub(super) const fn varint_bytes(value: u64) -> usize {
    (u64::BITS - (value | 1).leading_zeros()).div_ceil(7) as usize
}
