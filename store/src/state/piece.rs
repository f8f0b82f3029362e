//! Hashes of parts of the history, with which the members compare their databases.

use crc32c::crc32c_append;
use std::io;
use store_mvcc::Revision;

use super::State;

/// Rows of one part. Hashing them takes some milliseconds.
const ROWS_MAX: usize = 10_000;
/// Bytes after which a part ends.
const BYTES_MAX: usize = 4 << 20;

/// A part of the history: all rows from one revision up to another.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Piece {
    pub(crate) from: Revision,
    /// The first revision after it.
    pub(crate) to: Revision,
    /// The compacted revision, on which the rows depend.
    pub(crate) compacted: i64,
    /// There is no further row after it.
    pub(crate) is_last: bool,
}

impl State {
    /// The part that begins at `from`, and its hash. `None` while compacted rows are being deleted. Blocks.
    pub(crate) fn next_piece(&self, from: Revision) -> io::Result<Option<(Piece, u32)>> {
        let Some((compacted, revision)) = self.comparable() else { return Ok(None) };
        let end = Revision::new(revision + 1, 0);
        let (hash, to) = self.hash_rows(from, end, ROWS_MAX, BYTES_MAX)?;
        // Rows were read after the check, and may be gone since.
        let is_unchanged = self.comparable().is_some_and(|(now, _)| now == compacted);
        Ok(is_unchanged.then_some((Piece { from, to, compacted, is_last: to == end }, hash)))
    }

    /// The hash of a part that another member has chosen. `None` if this member is not there yet, has another compacted revision,
    /// or is deleting compacted rows. Blocks.
    pub(crate) fn hash_piece(&self, piece: &Piece) -> io::Result<Option<u32>> {
        let is_comparable = || {
            let (compacted, revision) = self.comparable()?;
            (compacted == piece.compacted && Revision::new(revision + 1, 0) >= piece.to).then_some(())
        };
        if is_comparable().is_none() {
            return Ok(None);
        }
        // A damaged database can have more rows: the hash differs in any case.
        let (hash, _) = self.hash_rows(piece.from, piece.to, 2 * ROWS_MAX, usize::MAX)?;
        Ok(is_comparable().map(|()| hash))
    }

    /// Compacted and current revision, unless compacted rows are being deleted.
    fn comparable(&self) -> Option<(i64, i64)> {
        let mvcc = self.mvcc();
        mvcc.is_swept().then(|| (mvcc.compacted_revision(), mvcc.revision()))
    }

    /// Hashes rows until a limit is reached. Returns the first revision that was not hashed.
    fn hash_rows(
        &self,
        from: Revision,
        end: Revision,
        rows_max: usize,
        bytes_max: usize,
    ) -> io::Result<(u32, Revision)> {
        let (mut hash, mut rows, mut bytes, mut next) = (0, 0, 0, end);
        self.generation().scan_from(from, |revision, row| {
            if revision >= end {
                return Ok(false);
            }
            if rows == rows_max || bytes >= bytes_max {
                next = revision;
                return Ok(false);
            }
            (rows, bytes) = (rows + 1, bytes + row.len());
            hash = crc32c_append(crc32c_append(hash, &revision.to_key()), row);
            Ok(true)
        })?;
        Ok((hash, next))
    }
}
