//! Writes and verifies the checksums after the database and the hash at the end of a backup.
//!
//! The hash is in the last 32 bytes, after a multiple of 512, where etcd's clients expect it. It shows if a file is intact. The
//! checksums of each MiB show where it is damaged.

use sha2::{Digest, Sha256};
use std::io::{self, Read, Write};

/// Bytes that one checksum covers.
const PIECE_BYTES: usize = 1 << 20;
/// The hash begins at a multiple of this.
const ALIGNMENT_BYTES: u64 = 512;
/// Size of the hash.
pub(super) const HASH_BYTES: u64 = 32;
/// After the checksums: magic, size of a piece, number of pieces.
const FOOTER_BYTES: u64 = 16;
const MAGIC: &[u8; 8] = b"RFTSMSUM";
/// Bytes kept from the end of a file while it is hashed: enough for the checksums of 512 GiB.
const TABLE_BYTES_MAX: usize = 2 << 20;

/// SHA-256 of everything before it.
pub(super) type Hash = [u8; HASH_BYTES as usize];

/// A damaged file.
#[derive(Debug, thiserror::Error)]
pub enum DamageError {
    /// The length does not fit.
    #[error("the file is cut short, or is not a backup: it has {0} bytes, and no hash at its end")]
    Length(u64),
    /// A byte differs, but it is unknown which one.
    #[error("the file is damaged: its hash differs")]
    Hash,
    /// A byte differs within this range.
    #[error("the file is damaged between bytes {0} and {1}")]
    Piece(u64, u64),
    /// It could not be read.
    #[error("reading the file: {0}")]
    Read(#[from] io::Error),
}

/// Size of a file whose database has this number of bytes, which is a multiple of [`ALIGNMENT_BYTES`].
pub(super) fn sealed_bytes(database_bytes: u64) -> u64 {
    let sums = database_bytes.div_ceil(PIECE_BYTES as u64) * 4;
    database_bytes + (sums + FOOTER_BYTES).next_multiple_of(ALIGNMENT_BYTES) + HASH_BYTES
}

/// Hashes what is written.
pub(super) struct Seal<W> {
    out: W,
    hash: Sha256,
    sums: Vec<u32>,
    piece: crc32fast::Hasher,
    piece_bytes: usize,
}

impl<W: Write> Seal<W> {
    pub(super) fn new(out: W) -> Self {
        Self { out, hash: Sha256::new(), sums: Vec::new(), piece: crc32fast::Hasher::new(), piece_bytes: 0 }
    }

    /// Appends checksums and hash.
    pub(super) fn finish(mut self) -> io::Result<(W, Hash)> {
        if self.piece_bytes > 0 {
            self.end_piece();
        }
        let mut table: Vec<u8> = self.sums.iter().flat_map(|sum| sum.to_le_bytes()).collect();
        let padded = (table.len() as u64 + FOOTER_BYTES).next_multiple_of(ALIGNMENT_BYTES) - FOOTER_BYTES;
        table.resize(padded as usize, 0);
        table.extend(MAGIC);
        table.extend((PIECE_BYTES as u32).to_le_bytes());
        table.extend((self.sums.len() as u32).to_le_bytes());
        self.hash.update(&table);
        self.out.write_all(&table)?;
        let hash: Hash = self.hash.finalize().into();
        self.out.write_all(&hash)?;
        Ok((self.out, hash))
    }

    fn end_piece(&mut self) {
        self.sums.push(std::mem::take(&mut self.piece).finalize());
        self.piece_bytes = 0;
    }
}

impl<W: Write> Write for Seal<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let bytes = &bytes[..bytes.len().min(PIECE_BYTES - self.piece_bytes)];
        let written = self.out.write(bytes)?;
        self.hash.update(&bytes[..written]);
        self.piece.update(&bytes[..written]);
        self.piece_bytes += written;
        if self.piece_bytes == PIECE_BYTES {
            self.end_piece();
        }
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.out.flush()
    }
}

/// Reads a file of this length to its end and compares the hash.
pub(super) fn verify(mut file: impl Read, file_bytes: u64) -> Result<Hash, DamageError> {
    if file_bytes < ALIGNMENT_BYTES || file_bytes % ALIGNMENT_BYTES != HASH_BYTES {
        return Err(DamageError::Length(file_bytes));
    }
    let mut left = file_bytes - HASH_BYTES;
    let mut hash = Sha256::new();
    let (mut sums, mut piece, mut last_bytes) = (Vec::new(), vec![0; PIECE_BYTES], Vec::new());
    while left > 0 {
        let bytes = left.min(PIECE_BYTES as u64) as usize;
        file.read_exact(&mut piece[..bytes])?;
        hash.update(&piece[..bytes]);
        sums.push(crc32fast::hash(&piece[..bytes]));
        left -= bytes as u64;
        // The table of checksums may begin in the piece before the last one.
        last_bytes.extend_from_slice(&piece[..bytes]);
        let excess = last_bytes.len().saturating_sub(TABLE_BYTES_MAX);
        last_bytes.drain(..excess);
    }
    let mut expected = Hash::default();
    file.read_exact(&mut expected)?;
    if hash.finalize().as_slice() == expected {
        return Ok(expected);
    }
    Err(first_damage(&last_bytes, &sums, file_bytes)
        .map_or(DamageError::Hash, |(from, to)| DamageError::Piece(from, to)))
}

/// The first piece whose checksum differs, if the table of checksums can be read.
fn first_damage(end: &[u8], found: &[u32], file_bytes: u64) -> Option<(u64, u64)> {
    let footer = end.len().checked_sub(FOOTER_BYTES as usize)?;
    let number = |at: usize| Some(u32::from_le_bytes(end.get(at..at + 4)?.try_into().ok()?));
    let (piece_bytes, pieces) = (number(footer + 8)?, number(footer + 12)? as usize);
    if &end[footer..footer + 8] != MAGIC || piece_bytes as usize != PIECE_BYTES || pieces > found.len() {
        return None;
    }
    let table_bytes = (pieces as u64 * 4 + FOOTER_BYTES).next_multiple_of(ALIGNMENT_BYTES);
    let table = end.len().checked_sub(table_bytes as usize)?;
    let database_bytes = file_bytes - HASH_BYTES - table_bytes;
    // The last piece ends with the database and was hashed here together with the table.
    let whole = database_bytes / PIECE_BYTES as u64;
    let damaged = (0..whole as usize).find(|piece| number(table + piece * 4) != Some(found[*piece]));
    damaged.map(|piece| (piece as u64 * PIECE_BYTES as u64, (piece as u64 + 1) * PIECE_BYTES as u64))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sealed(bytes: usize) -> Vec<u8> {
        let mut seal = Seal::new(Vec::new());
        seal.write_all(&vec![7; bytes]).unwrap();
        seal.finish().unwrap().0
    }

    fn verify(file: &[u8]) -> Result<Hash, DamageError> {
        super::verify(file, file.len() as u64)
    }

    #[test]
    fn the_hash_covers_everything_before_it_and_stands_where_etcds_clients_expect_it() {
        for bytes in [512, 4096, PIECE_BYTES, PIECE_BYTES * 3 + 512] {
            let file = sealed(bytes);
            assert_eq!(file.len() as u64, sealed_bytes(bytes as u64));
            assert_eq!(file.len() % 512, 32);
            let (body, hash) = file.split_at(file.len() - 32);
            assert_eq!(Sha256::digest(body).as_slice(), hash);
            assert_eq!(verify(&file).unwrap(), hash);
        }
    }

    #[test]
    fn a_changed_byte_is_found_and_its_place_named() {
        let good = sealed(PIECE_BYTES * 3 + 512);
        let mut bad = good.clone();
        bad[PIECE_BYTES + 5] ^= 1;
        let error = verify(&bad).unwrap_err().to_string();
        assert_eq!(error, "the file is damaged between bytes 1048576 and 2097152");
        for at in [0, good.len() - 600, good.len() - 40, good.len() - 1] {
            let mut bad = good.clone();
            bad[at] ^= 0x80;
            assert!(verify(&bad).is_err(), "byte {at}");
        }
    }

    #[test]
    fn a_file_that_is_cut_short_is_rejected_at_any_length() {
        let good = sealed(4096);
        for bytes in 0..good.len() {
            assert!(verify(&good[..bytes]).is_err(), "{bytes} bytes");
        }
    }
}
