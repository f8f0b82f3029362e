use super::State;
use super::recorded_bugs::{apply, open};
use crate::raft::types::LogId;
use futures::FutureExt;
use std::sync::Arc;
use store_types::etcdserverpb::{CompactionRequest, PutRequest, RangeRequest};
use store_types::{Command, Operation};

/// Puts these keys one by one, and compacts the whole history.
fn put_and_compact(state: &State, keys: impl Iterator<Item = String>) {
    let mut operations: Vec<_> =
        keys.map(|key| Operation::Put(PutRequest { key: key.into(), ..Default::default() })).collect();
    operations.push(Operation::Compact(CompactionRequest { revision: operations.len() as i64 + 1, physical: false }));
    let commands: Vec<_> = operations.into_iter().map(|operation| Command { time_unix_ms: 0, operation }).collect();
    for (index, entry) in (1..).zip(commands.chunks(100)) {
        state.apply(LogId::new_term_index(1, index), entry).unwrap();
    }
}

fn rows(state: &State) -> usize {
    let mut rows = 0;
    let scanned = state.generation().scan(0, |_, _| {
        rows += 1;
        Ok(true)
    });
    scanned.unwrap();
    rows
}

#[test]
fn a_step_of_a_compaction_deletes_a_limited_number_of_revisions_of_one_key() {
    let folder = tempfile::tempdir().unwrap();
    let state = open(folder.path());
    put_and_compact(&state, std::iter::repeat_n("k".into(), 2_500));
    let steps = [(); 3].map(|()| (state.sweep().unwrap(), state.mvcc().is_swept(), rows(&state)));
    assert_eq!(steps, [(false, false, 1_500), (false, false, 500), (true, true, 1)]);
}

#[test]
fn a_compaction_does_not_pause_for_every_thousand_unchanged_keys() {
    let folder = tempfile::tempdir().unwrap();
    let state = open(folder.path());
    put_and_compact(&state, (0..5_000).map(|number| number.to_string()));
    assert!(state.sweep().unwrap());
}

#[test]
fn a_flush_does_not_count_for_a_snapshot_that_replaced_the_state() {
    let folder = tempfile::tempdir().unwrap();
    let state = open(folder.path());
    apply(&state, 1);
    let copy = state.backend().transient("copy");
    state.generation().checkpoint(&copy).unwrap();
    let snapshot = state.prepare(&copy).unwrap();
    apply(&state, 2);
    let (generation, position) = (state.generation(), state.position());
    state.install(snapshot).unwrap();
    state.note_flushed(&generation, position);
    assert_eq!(state.flushed().last_log_id.map(|id| id.index), Some(1));
}

#[test]
fn a_few_large_values_are_read_on_a_thread_for_blocking_work() {
    let folder = tempfile::tempdir().unwrap();
    let state = Arc::new(open(folder.path()));
    let put = |key: String, bytes: usize| {
        let put = PutRequest { key: key.into(), value: vec![7_u8; bytes].into(), ..Default::default() };
        Command { time_unix_ms: 0, operation: Operation::Put(put) }
    };
    let commands: Vec<_> = (0..10).flat_map(|at| [put(format!("a{at}"), 1), put(format!("b{at}"), 300_000)]).collect();
    state.apply(LogId::new_term_index(1, 1), &commands).unwrap();
    let range = |key: &'static str| RangeRequest {
        key: key.into(),
        range_end: format!("{key}z").into(),
        limit: 10,
        ..Default::default()
    };
    let runtime = tokio::runtime::Builder::new_current_thread().max_blocking_threads(1).build().unwrap();
    runtime.block_on(async {
        // Occupies the only thread until the sender is dropped.
        let (release, released) = std::sync::mpsc::sync_channel::<()>(1);
        drop(tokio::task::spawn_blocking(move || released.recv()));
        assert_eq!(state.range(range("a")).now_or_never().unwrap().unwrap().kvs.len(), 10);
        let mut large = Box::pin(state.range(range("b")));
        assert!(large.as_mut().now_or_never().is_none());
        drop(release);
        assert_eq!(large.await.unwrap().kvs.len(), 10);
    });
}

#[test]
fn many_keys_are_counted_on_a_thread_for_blocking_work_even_with_a_small_limit() {
    let folder = tempfile::tempdir().unwrap();
    let state = Arc::new(open(folder.path()));
    put_and_compact(&state, (0..2_500).map(|number| format!("k{number}")));
    let range = RangeRequest { key: "k".into(), range_end: "l".into(), limit: 1, ..Default::default() };
    let runtime = tokio::runtime::Builder::new_current_thread().max_blocking_threads(1).build().unwrap();
    runtime.block_on(async {
        // Occupies the only thread until the sender is dropped.
        let (release, released) = std::sync::mpsc::sync_channel::<()>(1);
        drop(tokio::task::spawn_blocking(move || released.recv()));
        let mut read = Box::pin(state.range(range));
        assert!(read.as_mut().now_or_never().is_none());
        drop(release);
        let response = read.await.unwrap();
        assert_eq!((response.kvs.len(), response.count), (1, 2_500));
    });
}

#[test]
fn a_suspension_ends_only_with_another_database() {
    let folder = tempfile::tempdir().unwrap();
    let state = open(folder.path());
    apply(&state, 1);
    assert!(state.suspend());
    state.claim_damage_mark().unwrap().mark_damaged().unwrap();
    assert!(state.claim_damage_mark().is_none(), "the mark is written once");
    drop(state);

    let state = open(folder.path());
    assert!(!state.resume());
    assert!(state.is_suspended());
    let replace = |state: &State| {
        let copy = state.backend().transient("copy");
        state.generation().checkpoint(&copy).unwrap();
        state.install(state.prepare(&copy).unwrap()).unwrap();
    };
    replace(&state);
    assert!(state.resume());

    assert!(state.suspend());
    replace(&state);
    assert!(!state.suspend());
    assert!(state.claim_damage_mark().is_none(), "a repeated report of the leader must not mark the new database");
    assert!(state.resume());
    drop(state);

    assert!(!open(folder.path()).is_suspended());
}

#[tokio::test]
async fn metrics_are_served_while_a_write_holds_the_index() {
    let (folder, supervisor) = (tempfile::tempdir().unwrap(), daemon::Supervisor::new());
    let config = crate::Config { segment_bytes: 1 << 20, ..crate::Config::single(folder.path()) };
    let member = crate::start(config, &supervisor).await.unwrap();
    let store = member.local_store();
    let (metrics, (sender, receiver)) = (store.metrics().clone(), std::sync::mpsc::sync_channel(1));
    let rendered = {
        let _applying = store.replica().state().mvcc.write();
        std::thread::spawn(move || drop(sender.send(metrics.render())));
        receiver.recv_timeout(std::time::Duration::from_secs(20)).expect("the metrics wait for the index")
    };
    let text = String::from_utf8(rendered).unwrap();
    assert!(text.contains("raftsman_store_disk_stalled"), "{text}");
    assert!(!text.contains("etcd_debugging_mvcc_current_revision"), "{text}");
    member.shut_down().await;
}

#[test]
fn only_the_first_failed_write_of_the_mark_is_reported() {
    let directory = tempfile::tempdir().unwrap();
    let state = open(directory.path());
    state.suspend();
    let fail = || state.release_damage_mark(&state.claim_damage_mark().unwrap());
    assert_eq!([fail(), fail(), fail()], [true, false, false]);
}
