//! The database of the state in a simulation: rows in memory, and one file with everything that was flushed.
//!
//! As with RocksDB, a restart finds the state of the last flush. The file is a list of writes; opening it repeats them.

use bytes::Bytes;
use parking_lot::{RwLock, RwLockReadGuard};
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Write};
use std::ops::Bound;
use std::path::{Path, PathBuf};

use crate::backend::Column;

const FILE: &str = "rows";
/// The file is written anew when it has grown to this size, and to twice the size that it had then.
const REWRITE_BYTES_MIN: u64 = 64 << 10;
/// Bytes of a write besides key and row: column, length of the key, length of the row plus one (0 for a deletion).
const HEAD_BYTES: usize = 9;

type Rows = [BTreeMap<Vec<u8>, Bytes>; Column::ALL.len()];

/// An open database.
pub(crate) struct Database {
    path: PathBuf,
    inner: RwLock<Inner>,
}

#[derive(Default)]
struct Inner {
    rows: Rows,
    /// Encoded writes since the last flush.
    unflushed: Vec<u8>,
    file_bytes: u64,
    rewrite_bytes: u64,
}

/// Rows that are written at once.
pub(crate) struct Writes<'a> {
    database: &'a Database,
    encoded: Vec<u8>,
}

/// The database at one moment.
pub(crate) struct Snapshot<'a> {
    inner: RwLockReadGuard<'a, Inner>,
}

impl Database {
    /// Opens or creates the database in `path`.
    pub(crate) fn open(path: &Path) -> io::Result<Self> {
        fs::create_dir_all(path)?;
        let path = path.join(FILE);
        let flushed = match fs::read(&path) {
            Ok(flushed) => flushed,
            Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
            Err(error) => return Err(error),
        };
        let mut inner = Inner { file_bytes: flushed.len() as u64, ..Inner::default() };
        inner.apply(&flushed.into());
        Ok(Self { path, inner: RwLock::new(inner) })
    }

    /// This database has no tables.
    pub(crate) fn open_if_tables_are_unlisted(_path: &Path) -> io::Result<Option<Self>> {
        Ok(None)
    }

    pub(crate) fn writes(&self, bytes: usize) -> Writes<'_> {
        Writes { database: self, encoded: Vec::with_capacity(bytes) }
    }

    pub(crate) fn get(&self, column: Column, key: &[u8]) -> io::Result<Option<Bytes>> {
        Ok(self.inner.read().rows[column as usize].get(key).cloned())
    }

    pub(crate) fn get_many<K: AsRef<[u8]>>(
        &self,
        column: Column,
        keys: &[K],
    ) -> impl Iterator<Item = io::Result<Option<Bytes>>> {
        keys.iter().map(move |key| self.get(column, key.as_ref()))
    }

    pub(crate) fn scan(
        &self,
        column: Column,
        from: &[u8],
        each: impl FnMut(&[u8], &[u8]) -> io::Result<bool>,
    ) -> io::Result<()> {
        self.inner.read().scan(column, from, each)
    }

    pub(crate) fn snapshot(&self) -> Snapshot<'_> {
        Snapshot { inner: self.inner.read() }
    }

    pub(crate) fn flush(&self) -> io::Result<()> {
        let mut inner = self.inner.write();
        let bytes = inner.file_bytes + inner.unflushed.len() as u64;
        if bytes > inner.rewrite_bytes.max(REWRITE_BYTES_MIN) {
            let rows = inner.encode();
            let new = self.path.with_extension("new");
            fs::write(&new, &rows)?;
            fs::rename(&new, &self.path)?;
            inner.file_bytes = rows.len() as u64;
            inner.rewrite_bytes = 2 * inner.file_bytes;
        } else if !inner.unflushed.is_empty() {
            File::options().create(true).append(true).open(&self.path)?.write_all(&inner.unflushed)?;
            inner.file_bytes = bytes;
        }
        inner.unflushed.clear();
        Ok(())
    }

    pub(crate) fn checkpoint(&self, directory: &Path) -> io::Result<()> {
        fs::create_dir(directory)?;
        fs::write(directory.join(FILE), self.inner.read().encode())
    }

    pub(crate) fn compact(&self) -> io::Result<()> {
        // Only the size of the file would change.
        Ok(())
    }

    pub(crate) fn unflushed_bytes(&self) -> u64 {
        self.inner.read().unflushed.len() as u64
    }

    /// Returns no keys, so that the index is loaded in the only thread of the simulation.
    pub(crate) fn first_keys_of_files(&self, _column: Column) -> io::Result<Vec<Vec<u8>>> {
        Ok(Vec::new())
    }

    pub(crate) fn file_bytes(&self) -> u64 {
        self.inner.read().file_bytes
    }

    pub(crate) fn live_file_bytes(&self) -> u64 {
        self.file_bytes()
    }
}

impl Inner {
    /// Applies encoded writes.
    fn apply(&mut self, writes: &Bytes) {
        let mut at = 0;
        while let Some(head) = writes.get(at..at + HEAD_BYTES) {
            let length = |from: usize| {
                u32::from_le_bytes(head[from..from + 4].try_into().expect("a slice of four bytes")) as usize
            };
            let (key_bytes, row_bytes) = (length(1), length(5));
            let key = at + HEAD_BYTES..at + HEAD_BYTES + key_bytes;
            at = key.end + row_bytes.saturating_sub(1);
            let rows = &mut self.rows[usize::from(head[0])];
            match row_bytes {
                0 => drop(rows.remove(&writes[key])),
                _ => drop(rows.insert(writes[key.clone()].to_vec(), writes.slice(key.end..at))),
            }
        }
    }

    /// All rows as writes.
    fn encode(&self) -> Vec<u8> {
        let mut encoded = Vec::new();
        for column in Column::ALL {
            for (key, row) in &self.rows[column as usize] {
                encode(&mut encoded, column, key, Some(row));
            }
        }
        encoded
    }

    fn scan(
        &self,
        column: Column,
        from: &[u8],
        mut each: impl FnMut(&[u8], &[u8]) -> io::Result<bool>,
    ) -> io::Result<()> {
        for (key, row) in self.rows[column as usize].range::<[u8], _>((Bound::Included(from), Bound::Unbounded)) {
            if !each(key, row)? {
                break;
            }
        }
        Ok(())
    }
}

impl Writes<'_> {
    pub(crate) fn put(&mut self, column: Column, key: impl AsRef<[u8]>, row: impl AsRef<[u8]>) {
        encode(&mut self.encoded, column, key.as_ref(), Some(row.as_ref()));
    }

    pub(crate) fn delete(&mut self, column: Column, key: impl AsRef<[u8]>) {
        encode(&mut self.encoded, column, key.as_ref(), None);
    }

    pub(crate) fn bytes(&self) -> usize {
        self.encoded.len()
    }

    pub(crate) fn commit(self) -> io::Result<()> {
        let writes = Bytes::from(self.encoded);
        let mut inner = self.database.inner.write();
        inner.apply(&writes);
        inner.unflushed.extend_from_slice(&writes);
        Ok(())
    }
}

impl Snapshot<'_> {
    pub(crate) fn get(&self, column: Column, key: &[u8]) -> io::Result<Option<Bytes>> {
        Ok(self.inner.rows[column as usize].get(key).cloned())
    }

    pub(crate) fn scan(&self, column: Column, each: impl FnMut(&[u8], &[u8]) -> io::Result<bool>) -> io::Result<()> {
        self.inner.scan(column, &[], each)
    }
}

fn encode(out: &mut Vec<u8>, column: Column, key: &[u8], row: Option<&[u8]>) {
    out.push(column as u8);
    out.extend_from_slice(&(key.len() as u32).to_le_bytes());
    out.extend_from_slice(&row.map_or(0, |row| row.len() as u32 + 1).to_le_bytes());
    out.extend_from_slice(key);
    out.extend_from_slice(row.unwrap_or_default());
}
