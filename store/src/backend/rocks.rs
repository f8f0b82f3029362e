//! The database of the state: RocksDB with its own log switched off. Only this file uses RocksDB.

use rocksdb::{
    BlockBasedOptions, Cache, ColumnFamily, ColumnFamilyDescriptor, DB, DBCompressionType, DBPinnableSlice,
    DBRawIteratorWithThreadMode, LogLevel, Options, ReadOptions, SnapshotWithThreadMode, WriteBatch,
};
use std::io;
use std::path::Path;
use store_wal::REMEDY;

use super::columns::Column;

/// Memory for unflushed writes of one column. When it is full, all columns are flushed together, while a second buffer takes
/// new writes.
const WRITE_BUFFER_BYTES: usize = 16 << 20;
/// A write buffer is allocated in blocks of this size, which the allocator reuses after a flush.
const WRITE_BLOCK_BYTES: usize = 64 << 10;
/// Memory for blocks read from disk.
const BLOCK_CACHE_BYTES: usize = 32 << 20;
/// Bytes that a scan reads with one system call, instead of one block of 4 KiB.
const SCAN_READ_BYTES: usize = 256 << 10;
/// Table files kept open.
const OPEN_FILES_MAX: i32 = 512;
/// Bytes that RocksDB allocates ahead for its list of files.
const MANIFEST_PREALLOCATION_BYTES: usize = 64 << 10;
/// Length at which RocksDB rewrites its list of files (default: 1 GiB); it allows more if the database has thousands of files.
/// Each flush appends to the list, and each checkpoint copies it.
const MANIFEST_BYTES_MAX: usize = 1 << 20;
/// RocksDB compacts a file by itself if it has this many deletions within [`DELETIONS_WINDOW`] rows.
const DELETIONS_TRIGGER: usize = 4_096;
/// Number of consecutive rows in which deletions are counted.
const DELETIONS_WINDOW: usize = 16_384;

/// An open database.
pub(super) struct Database {
    db: DB,
}

/// Rows that are written at once.
pub(super) struct Writes<'a> {
    db: &'a DB,
    batch: WriteBatch,
    /// The column of most rows.
    revisions: &'a ColumnFamily,
}

/// The database at one moment. RocksDB keeps its data for as long as it exists.
pub(super) struct Snapshot<'a> {
    db: &'a DB,
    snapshot: SnapshotWithThreadMode<'a, DB>,
}

impl Database {
    /// Opens or creates the database in `path`.
    pub(super) fn open(path: &Path) -> io::Result<Self> {
        check_current_file(path)?;
        let mut options = Options::default();
        options.create_if_missing(true);
        options.create_missing_column_families(true);
        options.set_atomic_flush(true);
        options.set_max_open_files(OPEN_FILES_MAX);
        options.set_max_background_jobs(2);
        // RocksDB's default of 4 MiB is more than a start on a full disk may find.
        options.set_manifest_preallocation_size(MANIFEST_PREALLOCATION_BYTES);
        options.set_max_manifest_file_size(MANIFEST_BYTES_MAX);
        options.set_skip_stats_update_on_db_open(true);
        options.set_stats_dump_period_sec(0);
        options.set_stats_persist_period_sec(0);
        options.set_keep_log_file_num(1);
        options.set_log_level(LogLevel::Warn);
        let cache = Cache::new_lru_cache(BLOCK_CACHE_BYTES);
        let columns =
            Column::ALL.map(|column| ColumnFamilyDescriptor::new(column.name(), column_options(column, &cache)));
        Ok(Self { db: DB::open_cf_descriptors(&options, path, columns).map_err(failed)? })
    }

    /// Opens the database in `path` for reading if it has tables that its manifest does not list. [`Self::open`] deletes those.
    /// Fails if a listed table is missing, because an unlisted one can then be the only copy of its rows.
    pub(super) fn open_if_tables_are_unlisted(path: &Path) -> io::Result<Option<Self>> {
        let tables = count_tables(path)?;
        if tables == 0 {
            return Ok(None);
        }
        check_current_file(path)?;
        let mut options = Options::default();
        options.set_max_open_files(OPEN_FILES_MAX);
        options.set_skip_stats_update_on_db_open(true);
        let db = DB::open_cf_for_read_only(&options, path, Column::ALL.map(Column::name), false).map_err(failed)?;
        let listed = db.live_files().map_err(failed)?;
        // RocksDB itself checks only a few of them.
        for table in listed.iter().map(|table| path.join(table.name.trim_start_matches('/'))) {
            if !table.try_exists()? {
                return Err(io::Error::other(format!(
                    "{} is missing, or the MANIFEST file beside it is truncated: {REMEDY}",
                    table.display()
                )));
            }
        }
        Ok((listed.len() < tables).then_some(Self { db }))
    }

    /// An empty batch with memory for about `bytes`.
    pub(super) fn writes(&self, bytes: usize) -> Writes<'_> {
        let revisions = handle(&self.db, Column::Revisions);
        Writes { db: &self.db, batch: WriteBatch::with_capacity_bytes(bytes), revisions }
    }

    pub(super) fn get(&self, column: Column, key: &[u8]) -> io::Result<Option<DBPinnableSlice<'_>>> {
        self.db.get_pinned_cf(handle(&self.db, column), key).map_err(failed)
    }

    /// Reads several rows at once, in the order of `keys`.
    pub(super) fn get_many<K: AsRef<[u8]>>(
        &self,
        column: Column,
        keys: &[K],
    ) -> impl Iterator<Item = io::Result<Option<DBPinnableSlice<'_>>>> {
        let rows = self.db.batched_multi_get_cf(handle(&self.db, column), keys, false);
        rows.into_iter().map(|row| row.map_err(failed))
    }

    /// Calls `each` with the rows from key `from` on, in order, until it returns `false` or there are no more.
    pub(super) fn scan(
        &self,
        column: Column,
        from: &[u8],
        each: impl FnMut(&[u8], &[u8]) -> io::Result<bool>,
    ) -> io::Result<()> {
        scan(self.db.raw_iterator_cf_opt(handle(&self.db, column), without_cache()), from, each)
    }

    pub(super) fn snapshot(&self) -> Snapshot<'_> {
        Snapshot { db: &self.db, snapshot: self.db.snapshot() }
    }

    /// Makes everything written so far durable, all columns at one point.
    pub(super) fn flush(&self) -> io::Result<()> {
        let mut options = rocksdb::FlushOptions::default();
        options.set_wait(true);
        let columns = Column::ALL.map(|column| handle(&self.db, column));
        self.db.flush_cfs_opt(&columns, &options).map_err(failed)
    }

    /// Writes a copy of what was flushed to `directory`, which must not exist; made of hard links where possible.
    pub(super) fn checkpoint(&self, directory: &Path) -> io::Result<()> {
        rocksdb::checkpoint::Checkpoint::new(&self.db)
            .and_then(|checkpoint| checkpoint.create_checkpoint(directory))
            .map_err(failed)
    }

    /// Rewrites all files without deleted and overwritten rows.
    pub(super) fn compact(&self) -> io::Result<()> {
        // The C interface of RocksDB does not return the status of a compaction.
        let errors = || self.db.property_int_value("rocksdb.background-errors").map_err(failed);
        let before = errors()?;
        for column in Column::ALL {
            self.db.compact_range_cf(handle(&self.db, column), None::<&[u8]>, None::<&[u8]>);
        }
        if errors()? > before {
            return Err(io::Error::other("failed to rewrite the database; the disk may be full or damaged"));
        }
        Ok(())
    }

    /// Bytes that were not flushed yet.
    pub(super) fn unflushed_bytes(&self) -> u64 {
        self.sum("rocksdb.cur-size-all-mem-tables")
    }

    /// The first key of each file of a column, in any order.
    pub(super) fn first_keys_of_files(&self, column: Column) -> io::Result<Vec<Vec<u8>>> {
        let files = self.db.live_files().map_err(failed)?.into_iter();
        Ok(files.filter(|file| file.column_family_name == column.name()).filter_map(|file| file.start_key).collect())
    }

    /// Bytes of the files.
    pub(super) fn file_bytes(&self) -> u64 {
        self.sum("rocksdb.total-sst-files-size")
    }

    /// Estimate of the bytes of the files without deleted and overwritten rows.
    pub(super) fn live_file_bytes(&self) -> u64 {
        self.sum("rocksdb.estimate-live-data-size")
    }

    fn sum(&self, property: &str) -> u64 {
        let value = |column| self.db.property_int_value_cf(handle(&self.db, column), property).ok()?;
        Column::ALL.into_iter().filter_map(value).sum()
    }
}

impl<'a> Writes<'a> {
    pub(super) fn put(&mut self, column: Column, key: impl AsRef<[u8]>, row: impl AsRef<[u8]>) {
        self.batch.put_cf(self.handle(column), key, row);
    }

    pub(super) fn delete(&mut self, column: Column, key: impl AsRef<[u8]>) {
        self.batch.delete_cf(self.handle(column), key);
    }

    /// Size of the rows so far.
    pub(super) fn bytes(&self) -> usize {
        self.batch.size_in_bytes()
    }

    /// Writes everything at once, visible to readers when this returns, durable with the next flush.
    pub(super) fn commit(self) -> io::Result<()> {
        self.db.write_without_wal(self.batch).map_err(failed)
    }

    fn handle(&self, column: Column) -> &'a ColumnFamily {
        if column == Column::Revisions { self.revisions } else { handle(self.db, column) }
    }
}

impl Snapshot<'_> {
    pub(super) fn get(&self, column: Column, key: &[u8]) -> io::Result<Option<Vec<u8>>> {
        self.snapshot.get_cf(handle(self.db, column), key).map_err(failed)
    }

    /// Like [`Database::scan`], from the first row on.
    pub(super) fn scan(&self, column: Column, each: impl FnMut(&[u8], &[u8]) -> io::Result<bool>) -> io::Result<()> {
        scan(self.snapshot.raw_iterator_cf_opt(handle(self.db, column), without_cache()), &[], each)
    }
}

fn scan(
    mut rows: DBRawIteratorWithThreadMode<'_, DB>,
    from: &[u8],
    mut each: impl FnMut(&[u8], &[u8]) -> io::Result<bool>,
) -> io::Result<()> {
    rows.seek(from);
    while let Some((key, row)) = rows.item() {
        if !each(key, row)? {
            return Ok(());
        }
        rows.next();
    }
    rows.status().map_err(failed)
}

/// A scan reads each row once, so it must not replace the blocks in the cache.
fn without_cache() -> ReadOptions {
    let mut options = ReadOptions::default();
    options.fill_cache(false);
    options.set_readahead_size(SCAN_READ_BYTES);
    options
}

fn handle(db: &DB, column: Column) -> &ColumnFamily {
    db.cf_handle(column.name()).expect("every column is opened with the database")
}

/// Fails if a database has tables but no file `CURRENT`. RocksDB would create an empty database, and delete the tables.
fn check_current_file(path: &Path) -> io::Result<()> {
    let current = path.join("CURRENT");
    if current.try_exists()? || count_tables(path)? == 0 {
        return Ok(());
    }
    Err(io::Error::other(format!(
        "{} is missing: write one line to it with the name of the MANIFEST file beside it, or {REMEDY}",
        current.display()
    )))
}

fn count_tables(path: &Path) -> io::Result<usize> {
    let mut count = 0;
    if path.try_exists()? {
        for entry in std::fs::read_dir(path)? {
            count += usize::from(entry?.path().extension().is_some_and(|extension| extension == "sst"));
        }
    }
    Ok(count)
}

fn column_options(column: Column, cache: &Cache) -> Options {
    let mut blocks = BlockBasedOptions::default();
    blocks.set_block_cache(cache);
    blocks.set_format_version(5);
    let mut options = Options::default();
    options.set_block_based_table_factory(&blocks);
    options.set_write_buffer_size(WRITE_BUFFER_BYTES);
    options.set_arena_block_size(WRITE_BLOCK_BYTES);
    // One type for all levels: revisions only grow, so a flushed file overlaps no other, and where nothing has to be compressed
    // anew RocksDB moves it down as it is. With Zstandard at the bottom each row would be written twice.
    options.set_compression_type(DBCompressionType::Lz4);
    if column == Column::Revisions {
        options.add_compact_on_deletion_collector_factory(DELETIONS_WINDOW, DELETIONS_TRIGGER, 0.0);
    }
    options
}

fn failed(error: rocksdb::Error) -> io::Error {
    io::Error::other(error)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;

    /// Reads the options that RocksDB has stored, because it takes thousands of flushes to reach the limit.
    #[test]
    fn the_manifest_is_limited_to_a_few_megabytes() {
        let directory = tempfile::tempdir().unwrap();
        drop(Database::open(directory.path()).unwrap());
        let mut files = fs::read_dir(directory.path()).unwrap().flatten();
        let file = files.find(|file| file.file_name().to_string_lossy().starts_with("OPTIONS-")).unwrap();
        let options = fs::read_to_string(file.path()).unwrap();
        let limit = options.lines().find_map(|line| line.trim().strip_prefix("max_manifest_file_size=")).unwrap();
        assert!(limit.parse::<u64>().unwrap() <= 4 << 20, "{limit} bytes");
    }

    #[test]
    fn a_manifest_that_lacks_a_compaction_is_rejected() {
        // RocksDB opens only the first 16 tables at its start, and does not notice that others are missing.
        const REVISION_TABLES: u8 = 20;
        let directory = tempfile::tempdir().unwrap();
        let (path, database) = (directory.path(), Database::open(directory.path()).unwrap());
        let revisions = (0..REVISION_TABLES).map(|key| (Column::Revisions, key));
        for (column, key) in revisions.chain([(Column::Meta, 0); 2]) {
            let mut writes = database.writes(0);
            // With a single row, tables would not overlap, and the compaction would only move them.
            writes.put(column, [key, 0], "row");
            writes.put(column, [key, 1], "row");
            writes.commit().and_then(|()| database.flush()).unwrap();
        }
        let manifest = path.join(fs::read_to_string(path.join("CURRENT")).unwrap().trim());
        let truncated = fs::read(&manifest).unwrap();
        database.db.compact_range_cf(handle(&database.db, Column::Meta), None::<&[u8]>, None::<&[u8]>);
        drop(database);
        fs::write(manifest, truncated).unwrap();

        let tables = count_tables(path).unwrap();
        let opened = Database::open_if_tables_are_unlisted(path).and_then(|_| Database::open(path)).map(drop);
        assert_eq!(count_tables(path).unwrap(), tables);
        assert!(opened.unwrap_err().to_string().contains(".sst is missing"));
    }
}
