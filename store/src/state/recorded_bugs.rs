//! Tests for those of etcd's recorded bugs that concern the database. `tests/suite/bugs.rs` has the others.

use super::State;
use crate::raft::types::LogId;
use crate::watch::{Step, Watcher};
use std::cell::Cell;
use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use store_types::etcdserverpb::{PutRequest, WatchCreateRequest};
use store_types::{Command, Operation};

thread_local! {
    static INTERRUPTION: Cell<Option<Box<dyn Fn()>>> = const { Cell::new(None) };
}

/// Runs the callback of [`interleave`], unless it is already running. Called before each batch and around each flush.
pub(crate) fn interrupt() {
    if let Some(interruption) = INTERRUPTION.take() {
        interruption();
        INTERRUPTION.set(Some(interruption));
    }
}

/// Runs `work` on a new state, and `interruption` between its steps. Returns the applied index that survives a crash at the end.
fn interleave(work: fn(&State), interruption: fn(&State, &Path)) -> u64 {
    let folder = tempfile::tempdir().unwrap();
    let state = Arc::new(open(folder.path()));
    let (shared, root) = (Arc::clone(&state), folder.path().to_owned());
    INTERRUPTION.set(Some(Box::new(move || interruption(&shared, &root))));
    work(&state);
    INTERRUPTION.set(None);
    check_crash(folder.path())
}

fn put(value: Vec<u8>) -> Command {
    let put = PutRequest { key: "k".into(), value: value.into(), ..Default::default() };
    Command { time_unix_ms: 0, operation: Operation::Put(put) }
}

pub(super) fn open(folder: &Path) -> State {
    let commit_seconds = crate::metrics::Metrics::new().commit_seconds().clone();
    State::open(folder, Duration::from_secs(600), commit_seconds).unwrap()
}

/// Applies the entry `index`, which makes the revision `index + 1`.
pub(super) fn apply(state: &State, index: u64) {
    state.apply(LogId::new_term_index(1, index), &[put(index.to_string().into_bytes())]).unwrap();
    state.publish_applied();
}

/// The files below `folder` with their sizes, without RocksDB's log messages and lock.
fn files(folder: &Path) -> BTreeMap<PathBuf, u64> {
    let mut found = BTreeMap::new();
    for entry in fs::read_dir(folder).into_iter().flatten().flatten() {
        let path = entry.path();
        if path.is_dir() {
            found.extend(files(&path));
        } else if let Ok(metadata) = entry.metadata()
            && !entry.file_name().to_string_lossy().starts_with("LO")
        {
            found.insert(path, metadata.len());
        }
    }
    found
}

/// Copies the files of a state that is not in use, as a crash leaves them: without anything that is only in memory.
fn crash(state: &Path, copy: &Path) {
    loop {
        let before = files(state);
        let copied = before.keys().all(|path| {
            let target = copy.join(path.strip_prefix(state).unwrap());
            fs::create_dir_all(target.parent().unwrap()).unwrap();
            fs::copy(path, target).is_ok()
        });
        // RocksDB may replace files in the background.
        if copied && files(state) == before {
            return;
        }
        fs::remove_dir_all(copy).unwrap();
    }
}

/// Checks that the state has exactly the changes of the entries up to its position.
fn check(state: &State) {
    let mut revisions = Vec::new();
    let scanned = state.generation().scan(0, |revision, _| {
        revisions.push(revision.main);
        Ok(true)
    });
    scanned.unwrap();
    let applied = state.applied_index() as i64;
    assert_eq!(revisions, (2..applied + 2).collect::<Vec<_>>(), "the position is {applied}");
    assert_eq!(state.revision(), applied + 1);
}

/// Checks the state that a crash would leave in `root` now, and returns its applied index.
fn check_crash(root: &Path) -> u64 {
    let copy = tempfile::tempdir().unwrap();
    crash(root, copy.path());
    let state = open(copy.path());
    check(&state);
    state.applied_index()
}

/// Copies of the state for another member, each with one more entry.
fn snapshots(folder: &Path, count: u64) -> Vec<PathBuf> {
    let source = open(&folder.join("source"));
    let copy = |index| {
        apply(&source, index);
        let path = folder.join(format!("snapshot-{index}"));
        source.generation().checkpoint(&path).unwrap();
        path
    };
    (1..=count).map(copy).collect()
}

/// etcd 13766: after a crash, the applied index was on disk without the data of its entry.
// proves: ST-40
#[test]
fn bug_13766_position_and_data_reach_the_disk_together() {
    let position = interleave(
        |state| (1..=3).for_each(|index| apply(state, index)),
        |state, root| {
            state.generation().flush().unwrap();
            check_crash(root);
        },
    );
    assert_eq!(position, 2, "the last flush was before the third entry");
}

/// The same for the flushes that RocksDB starts when the write buffer of one column is full.
#[test]
fn bug_13766_a_full_write_buffer_is_flushed_with_the_position() {
    let folder = tempfile::tempdir().unwrap();
    let state = open(folder.path());
    // More than both write buffers hold, so the last writes wait for the first flush.
    for index in 1..=50 {
        state.apply(LogId::new_term_index(1, index), &[put(vec![0; 1 << 20])]).unwrap();
        state.publish_applied();
    }
    assert!(check_crash(folder.path()) > 0);
}

/// etcd 14685: after a crash during a defragmentation, the revision was not that of the data.
// proves: ST-40
#[test]
fn bug_14685_a_crash_during_a_defragmentation_leaves_data_and_position_together() {
    let position = interleave(
        |state| state.generation().defragment().unwrap(),
        |state, root| {
            apply(state, state.applied_index() + 1);
            check_crash(root);
        },
    );
    assert!(position > 0, "the defragmentation wrote nothing");
}

/// Adds the revision of each event of the watcher's next step to `seen`. Returns false at the end of the history.
async fn read_step(watcher: &mut Watcher, seen: &mut Vec<i64>) -> bool {
    let Step::Selected(selected) = watcher.step().await.unwrap() else { return false };
    for one in selected {
        seen.extend(one.changes.events().iter().map(|event| event.kv.as_ref().unwrap().mod_revision));
    }
    true
}

/// etcd 17247: watchers got events twice, from the database and from a buffer in memory.
// proves: ST-40
// proves: ST-20
#[tokio::test]
async fn bug_17247_a_watcher_gets_each_event_once_when_it_catches_up_during_writes() {
    const WRITES: u32 = 3;
    let folder = tempfile::tempdir().unwrap();
    let state = Arc::new(open(folder.path()));
    let write = || state.apply(LogId::new_term_index(1, state.revision() as u64), &[put(Vec::new())]).unwrap().changes;
    // Two bits per write select the steps of the watcher: one before the announcement, and one after it.
    for schedule in 0..4_u32.pow(WRITES) {
        // There is no watcher, so this revision is only in the database.
        state.hub().announce(write());
        let start_revision = state.revision();
        let request = WatchCreateRequest { key: "k".into(), start_revision, ..Default::default() };
        let (mut watcher, _) = Watcher::open(&state, &request, 0, &Arc::default());
        let mut seen = Vec::new();
        for steps in (0..WRITES).map(|number| schedule >> (2 * number)) {
            let changes = write();
            if steps & 1 != 0 {
                read_step(&mut watcher, &mut seen).await;
            }
            state.hub().announce(changes);
            if steps & 2 != 0 {
                read_step(&mut watcher, &mut seen).await;
            }
        }
        let expected: Vec<i64> = (start_revision..=state.revision()).collect();
        while seen.len() <= expected.len() && read_step(&mut watcher, &mut seen).await {}
        assert_eq!(seen, expected, "schedule {schedule:06b}");
    }
}

/// etcd 18055: a second snapshot arrived while the first one was being applied, and its clean-up deleted the first one's file.
// proves: ST-40
#[test]
fn bug_18055_a_second_snapshot_leaves_the_first_one_alone() {
    let folder = tempfile::tempdir().unwrap();
    let root = folder.path().join("state");
    let state = open(&root);
    let paths = snapshots(folder.path(), 3);
    let [first, second, abandoned] = [0, 1, 2].map(|number| state.prepare(&paths[number]).unwrap());
    drop(abandoned);
    for (snapshot, index) in [(first, 1), (second, 2)] {
        state.install(snapshot).unwrap();
        assert_eq!(state.applied_index(), index);
        check(&state);
        // An open database can still read files that were deleted.
        assert_eq!(check_crash(&root), index);
    }
}

/// etcd 20271: a defragmentation during the installation of a snapshot worked on the replaced database, and could damage the new one.
// proves: ST-40
#[test]
fn bug_20271_a_database_stays_intact_while_it_is_defragmented() {
    let folder = tempfile::tempdir().unwrap();
    let root = folder.path().join("state");
    let state = open(&root);
    for (number, path) in snapshots(folder.path(), 5).iter().enumerate() {
        let snapshot = state.prepare(path).unwrap();
        let replaced = state.generation();
        std::thread::scope(|scope| {
            let defragmentation = scope.spawn(|| replaced.defragment());
            state.install(snapshot).unwrap();
            defragmentation.join().unwrap().unwrap();
        });
        // This one ends after the installation, whatever the order of the threads was.
        replaced.defragment().unwrap();
        assert_eq!(check_crash(&root), number as u64 + 1);
        // All its files are still there.
        replaced.checkpoint(&folder.path().join(number.to_string())).unwrap();
        check(&state);
    }
    drop(state);
    check(&open(&root));
}

/// etcd 17780: after a crash during a compaction, the revision was that of the newest change that was left.
// proves: ST-40
#[test]
fn bug_17780_the_revision_does_not_depend_on_the_changes_that_are_left() {
    let folder = tempfile::tempdir().unwrap();
    let root = folder.path().join("state");
    let state = open(&root);
    (1..=5).for_each(|index| apply(&state, index));
    let generation = state.generation();
    let mut batch = generation.batch(0).unwrap();
    batch.delete_change(store_mvcc::Revision::new(6, 0));
    batch.commit().unwrap();
    generation.flush().unwrap();
    drop((generation, state));
    assert_eq!(open(&root).revision(), 6);
}
