//! Reads of stored changes, by revision.

use std::io;
use store_mvcc::{Record, Revision, Values};
use store_types::KeyValue;

use super::columns::Column;
use super::{Generation, invalid};

impl Values for Generation {
    type Error = io::Error;

    fn get(&self, revision: Revision) -> io::Result<Option<KeyValue>> {
        let row = self.database()?.get(Column::Revisions, &revision.to_key())?;
        row.map_or(Ok(None), |row| put_of(revision, &row))
    }

    fn get_many(&self, revisions: &[Revision], values: &mut Vec<KeyValue>) -> io::Result<()> {
        values.reserve(revisions.len());
        if let [revision] = revisions {
            values.extend(self.get_often_read(*revision)?);
            return Ok(());
        }
        let keys: Vec<_> = revisions.iter().map(|revision| revision.to_key()).collect();
        let rows = self.database()?.get_many(Column::Revisions, &keys);
        for (revision, row) in revisions.iter().zip(rows) {
            match row?.map_or(Ok(None), |row| put_of(*revision, &row))? {
                Some(value) => values.push(value),
                None => break,
            }
        }
        Ok(())
    }
}

impl Generation {
    /// Like [`Values::get`], for a value that clients are likely to read again.
    fn get_often_read(&self, revision: Revision) -> io::Result<Option<KeyValue>> {
        if let Some(value) = self.recent.get(revision) {
            return Ok(Some(value));
        }
        Ok(self.get(revision)?.inspect(|value| self.recent.insert(revision, value)))
    }

    /// Calls `each` with the changes from revision `from` on, in order, until it returns `false` or there are no more.
    pub(crate) fn scan(&self, from: i64, each: impl FnMut(Revision, &[u8]) -> io::Result<bool>) -> io::Result<()> {
        self.scan_from(Revision::new(from, 0), each)
    }

    /// Like [`Self::scan`], but may begin within a revision.
    pub(crate) fn scan_from(
        &self,
        from: Revision,
        mut each: impl FnMut(Revision, &[u8]) -> io::Result<bool>,
    ) -> io::Result<()> {
        self.database()?.scan(Column::Revisions, &from.to_key(), |key, row| {
            let revision = Revision::from_key(key).ok_or_else(|| invalid(format!("key {key:02x?} is no revision")))?;
            each(revision, row)
        })
    }
}

fn put_of(revision: Revision, row: &[u8]) -> io::Result<Option<KeyValue>> {
    match Record::decode_slice(revision, row) {
        Ok(Record::Put(value)) => Ok(Some(value)),
        Ok(Record::Tombstone { .. }) => Ok(None),
        Err(error) => Err(invalid(format!("revision {}.{}: {error}", revision.main, revision.sub))),
    }
}
