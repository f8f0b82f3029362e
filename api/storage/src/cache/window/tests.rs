use super::*;
use crate::encryption::KeyId;
use crate::envelope;
use crate::resource::Resource;
use crate::stored::Stored;
use serde_json::json;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::Wake;

const INDEXED: &[&str] = &["spec.nodeName"];

#[derive(Default)]
struct Wakes(AtomicUsize);

impl Wake for Wakes {
    fn wake(self: Arc<Self>) {
        self.0.fetch_add(1, Ordering::SeqCst);
    }
}

impl Wakes {
    fn count(&self) -> usize {
        self.0.load(Ordering::SeqCst)
    }
}

struct Rig {
    window: Window,
    revision: i64,
    is_store_remote: bool,
}

impl Rig {
    fn new() -> Self {
        Self { window: Window::new(10, INDEXED), revision: 10, is_store_remote: false }
    }

    fn push(&mut self, name: &str, node: &str) -> i64 {
        self.revision += 1;
        self.push_at(name, node, self.revision, 0)
    }

    fn push_at(&mut self, name: &str, node: &str, revision: i64, padding_bytes: usize) -> i64 {
        self.revision = revision;
        let mut wakers = Vec::new();
        self.window.push(
            ObjectChange::put(stored(name, node, revision, padding_bytes), None, true, Instant::now()),
            &mut wakers,
        );
        self.window.trim(Instant::now(), self.is_store_remote);
        wakers.into_iter().for_each(Waker::wake);
        revision
    }

    fn unsubscribe(&mut self, cursor: &Cursor) {
        self.window.unsubscribe(cursor).into_iter().for_each(Waker::wake);
    }

    /// Revisions of the changes that the cursor gets now; `None` if it has left the window.
    fn take(&mut self, cursor: &mut Cursor, waker: &Waker) -> Option<Vec<i64>> {
        let mut revisions = Vec::new();
        loop {
            let mut taken = ChangeBatch::new();
            match self.window.take(cursor, usize::MAX, &mut taken, waker) {
                TakeOutcome::Changes => revisions.extend(taken.iter().map(|change| change.revision())),
                TakeOutcome::Partial => unreachable!("all changes are wanted"),
                TakeOutcome::Nothing => return Some(revisions),
                TakeOutcome::Lost => return None,
            }
        }
    }
}

fn stored(name: &str, node: &str, revision: i64, padding_bytes: usize) -> Arc<Stored> {
    let pods = Resource::new("", "v1", "pods", "Pod", true).indexed(INDEXED);
    let value = json!({"metadata": {"name": name}, "padding": "x".repeat(padding_bytes)});
    let envelope = envelope::encode(&value, &[("spec.nodeName", node.to_owned())], 1).unwrap();
    Stored::new(&pods, pods.prefix().len(), pods.key(Some("default"), name).unwrap(), (envelope, KeyId::NONE), revision)
        .unwrap()
}

fn node(name: &str) -> TopicKey {
    TopicKey::Field(0, name.into())
}

#[tokio::test]
async fn a_watcher_is_woken_only_by_changes_of_its_topic() {
    let mut rig = Rig::new();
    let (wakes, other) = (Arc::new(Wakes::default()), Arc::new(Wakes::default()));
    let (waker, other_waker) = (Waker::from(Arc::clone(&wakes)), Waker::from(Arc::clone(&other)));
    let mut n1 = rig.window.subscribe(&node("n1"), 10).unwrap();
    let mut all = rig.window.subscribe(&TopicKey::All, 10).unwrap();
    assert_eq!(rig.take(&mut n1, &waker), Some(vec![]));
    assert_eq!(rig.take(&mut all, &other_waker), Some(vec![]));
    for _ in 0..10 {
        rig.push("a", "n2");
    }
    assert_eq!(wakes.count(), 0, "other nodes' pods");
    assert_eq!(other.count(), 1, "one wake-up until it reads again");
    rig.push("b", "n1");
    assert_eq!(wakes.count(), 1);
    assert_eq!(rig.take(&mut n1, &waker), Some(vec![21]));
    assert_eq!(rig.take(&mut all, &other_waker), Some((11..=21).collect()));
}

#[tokio::test]
async fn a_watcher_that_is_polled_often_registers_once() {
    let mut rig = Rig::new();
    let wakes = Arc::new(Wakes::default());
    let waker = Waker::from(Arc::clone(&wakes));
    let mut cursor = rig.window.subscribe(&TopicKey::All, 10).unwrap();
    for _ in 0..100 {
        assert_eq!(rig.take(&mut cursor, &waker), Some(vec![]));
    }
    rig.push("a", "");
    assert_eq!(wakes.count(), 1);
    // A watcher that has unsubscribed is not woken, and its slot is reused.
    assert_eq!(rig.take(&mut cursor, &waker), Some(vec![11]));
    let mut second = rig.window.subscribe(&TopicKey::All, 11).unwrap();
    assert_eq!(rig.take(&mut second, &waker), Some(vec![]));
    rig.unsubscribe(&cursor);
    rig.push("a", "");
    assert_eq!(wakes.count(), 2);
    rig.unsubscribe(&second);
    assert_eq!(rig.window.watchers(), 0);
}

#[tokio::test]
async fn a_topic_releases_the_slots_of_watchers_that_have_left() {
    let mut rig = Rig::new();
    let wakes = Arc::new(Wakes::default());
    let waker = Waker::from(Arc::clone(&wakes));
    let mut cursors: Vec<Cursor> = (0..10_000).map(|_| rig.window.subscribe(&TopicKey::All, 10).unwrap()).collect();
    let mut last = cursors.pop().unwrap();
    for cursor in &mut cursors {
        rig.take(cursor, Waker::noop());
    }
    rig.take(&mut last, &waker);
    for cursor in &cursors {
        let before = wakes.count();
        rig.unsubscribe(cursor);
        if wakes.count() > before {
            rig.take(&mut last, &waker);
        }
    }
    assert!(rig.window.topics.topic(last.topic).capacity() < 100);
    let before = wakes.count();
    assert!(before < 20, "the remaining watcher is rarely woken");
    rig.push("a", "");
    assert_eq!(wakes.count(), before + 1);
}

#[tokio::test(start_paused = true)]
async fn a_topic_releases_the_slots_of_changes_that_have_left_the_window() {
    let mut rig = Rig::new();
    let cursor = rig.window.subscribe(&node("n1"), 10).unwrap();
    for _ in 0..1_000 {
        rig.push("a", "n1");
    }
    for revision in 2_000..2_020 {
        rig.push_at("b", "n2", revision, 1 << 20);
    }
    let topic = rig.window.topics.topic(cursor.topic);
    assert!(topic.log.is_empty() && topic.capacity() < 100, "{}", topic.capacity());
}

#[tokio::test]
async fn a_new_topic_includes_changes_from_before_its_first_watcher() {
    let mut rig = Rig::new();
    let waker = Waker::noop();
    let revisions: Vec<i64> = ["n1", "n2", "n1", "n2", "n1"].iter().map(|node| rig.push("a", node)).collect();
    let mut late = rig.window.subscribe(&node("n1"), 13).unwrap();
    let mut earlier = rig.window.subscribe(&node("n1"), 10).unwrap();
    let mut between = rig.window.subscribe(&node("n1"), 11).unwrap();
    let next = rig.push("a", "n1");
    assert_eq!(rig.take(&mut earlier, waker), Some(vec![revisions[0], revisions[2], revisions[4], next]));
    assert_eq!(rig.take(&mut late, waker), Some(vec![revisions[4], next]));
    assert_eq!(rig.take(&mut between, waker), Some(vec![revisions[2], revisions[4], next]));
    assert!(rig.window.subscribe(&TopicKey::All, 9).is_none(), "the window does not reach back");
}

#[tokio::test]
async fn a_changed_field_reaches_watchers_of_the_old_and_the_new_value() {
    let mut rig = Rig::new();
    let waker = Waker::noop();
    let (mut old, mut new) =
        (rig.window.subscribe(&node("n1"), 10).unwrap(), rig.window.subscribe(&node("n2"), 10).unwrap());
    let previous = stored("a", "n1", 10, 0);
    let change = ObjectChange::put(stored("a", "n2", 11, 0), Some(previous), false, Instant::now());
    rig.window.push(change, &mut Vec::new());
    assert_eq!(rig.take(&mut old, waker), Some(vec![11]));
    assert_eq!(rig.take(&mut new, waker), Some(vec![11]));
}

#[tokio::test]
async fn the_window_is_bounded_by_bytes_and_drops_whole_revisions() {
    let mut rig = Rig::new();
    let waker = Waker::noop();
    let mut stalled = rig.window.subscribe(&TopicKey::All, 10).unwrap();
    let mut quiet = rig.window.subscribe(&node("n2"), 10).unwrap();
    rig.push_at("a", "n2", 11, 0);
    rig.push_at("b", "n2", 11, 0);
    for revision in 12..40 {
        rig.push_at("a", "n1", revision, 1 << 20);
        assert!(rig.window.bytes <= WINDOW_BYTES_MAX);
    }
    assert!(rig.window.len() < 28);
    assert_eq!(rig.take(&mut stalled, waker), None);
    assert_eq!(rig.take(&mut quiet, waker), None, "its changes have been dropped too");
    let floor = rig.window.floor;
    assert!(rig.window.subscribe(&TopicKey::All, floor - 1).is_none());
    let mut resumed = rig.window.subscribe(&TopicKey::All, floor).unwrap();
    assert_eq!(rig.take(&mut resumed, waker), Some((floor + 1..40).collect()));
}

#[tokio::test(start_paused = true)]
async fn only_old_changes_are_dropped_below_the_memory_limit() {
    let mut rig = Rig::new();
    for _ in 0..300 {
        rig.push("a", "");
    }
    tokio::time::advance(Duration::from_secs(WINDOW_SECONDS_MIN)).await;
    rig.window.trim(Instant::now(), false);
    assert_eq!(rig.window.len(), 300);
    tokio::time::advance(Duration::from_secs(1)).await;
    rig.window.trim(Instant::now(), false);
    assert_eq!(rig.window.len(), WINDOW_CHANGES_MIN);
}

#[tokio::test]
async fn the_limit_of_a_batch_never_splits_a_revision() {
    let mut rig = Rig::new();
    let mut cursor = rig.window.subscribe(&TopicKey::All, 10).unwrap();
    for revision in [11, 12] {
        for _ in 0..TAKE_CHANGES_MAX + 10 {
            rig.push_at("a", "", revision, 0);
        }
    }
    for revision in [11, 12] {
        let mut taken = ChangeBatch::new();
        assert_eq!(rig.window.take(&mut cursor, usize::MAX, &mut taken, Waker::noop()), TakeOutcome::Changes);
        assert_eq!(taken.len(), TAKE_CHANGES_MAX + 10);
        assert!(taken.iter().all(|change| change.revision() == revision));
    }
}

#[tokio::test]
async fn a_revision_is_split_only_if_it_has_more_changes_than_are_wanted() {
    use TakeOutcome::{Changes, Partial};
    let mut rig = Rig::new();
    let mut cursor = rig.window.subscribe(&TopicKey::All, 10).unwrap();
    for revision in [11, 12, 12, 12, 12, 13, 14, 14, 14] {
        rig.push_at("a", "", revision, 0);
    }
    for expected in [(Changes, vec![11]), (Partial, vec![12; 3]), (Changes, vec![12, 13]), (Changes, vec![14; 3])] {
        let mut taken = ChangeBatch::new();
        let outcome = rig.window.take(&mut cursor, 3, &mut taken, Waker::noop());
        assert_eq!((outcome, taken.iter().map(|change| change.revision()).collect()), expected);
    }
}

#[tokio::test]
async fn a_watcher_takes_one_large_change_at_a_time() {
    let mut rig = Rig::new();
    let mut cursor = rig.window.subscribe(&TopicKey::All, 10).unwrap();
    for revision in 11..=14 {
        rig.push_at("a", "", revision, if revision == 12 { 0 } else { TAKE_BYTES_MAX });
    }
    for wanted in [11, 12, 13, 14] {
        let mut taken = ChangeBatch::new();
        assert_eq!(rig.window.take(&mut cursor, usize::MAX, &mut taken, Waker::noop()), TakeOutcome::Changes);
        assert_eq!(taken.iter().map(|change| change.revision()).collect::<Vec<_>>(), [wanted]);
    }
}

#[tokio::test]
async fn a_node_resumes_from_before_the_window_unless_one_of_its_changes_was_dropped() {
    let mut rig = Rig::new();
    rig.push("a", "n1");
    let moved = ObjectChange::put(stored("a", "n2", 12, 0), Some(stored("a", "n1", 11, 0)), false, Instant::now());
    rig.window.push(moved, &mut Vec::new());
    for revision in 13..30 {
        rig.push_at("b", "busy", revision, 1 << 20);
    }
    let kept = rig.push("c", "n1");
    assert!(rig.window.floor > 13);
    let mut resume = |name: &str, revision: i64| {
        let mut cursor = rig.window.subscribe(&node(name), revision)?;
        rig.take(&mut cursor, Waker::noop())
    };
    assert_eq!((resume("n1", 11), resume("n1", 12)), (None, Some(vec![kept])));
    assert_eq!((resume("n2", 11), resume("n2", 12)), (None, Some(vec![])));
    assert_eq!((resume("quiet", 9), resume("quiet", 10)), (None, Some(vec![])), "the window began after 10");
    assert_eq!(resume("busy", 13), None);
}

#[tokio::test]
async fn the_window_grows_with_the_number_of_watched_nodes() {
    assert_eq!([0, 256, 1024, 100_000].map(|nodes| bytes_max(nodes) >> 20), [16, 16, 64, 256]);
    let mut rig = Rig::new();
    let mut cursors: Vec<Cursor> =
        (0..1024).map(|number| rig.window.subscribe(&node(&format!("n{number}")), 10).unwrap()).collect();
    let first = rig.push("a", "n0");
    for revision in 12..24 {
        rig.push_at("b", "n1", revision, 1 << 20);
    }
    assert!(rig.window.bytes > WINDOW_BYTES_MAX);
    assert_eq!(rig.take(&mut cursors[0], Waker::noop()), Some(vec![first]));
    cursors.iter().for_each(|cursor| rig.unsubscribe(cursor));
    rig.window.trim(Instant::now(), false);
    assert!(rig.window.bytes <= WINDOW_BYTES_MAX);
}

#[tokio::test]
async fn large_replaced_states_count_for_the_size_of_a_batch() {
    let mut rig = Rig::new();
    let mut cursor = rig.window.subscribe(&TopicKey::All, 10).unwrap();
    for (name, revision) in [("a", 11), ("b", 12)] {
        let previous = stored(name, "", 10, TAKE_BYTES_MAX);
        let change = ObjectChange::put(stored(name, "", revision, 0), Some(previous), false, Instant::now());
        rig.window.push(change, &mut Vec::new());
    }
    let mut taken = ChangeBatch::new();
    assert_eq!(rig.window.take(&mut cursor, usize::MAX, &mut taken, Waker::noop()), TakeOutcome::Changes);
    assert_eq!(taken.len(), 1);
}

#[tokio::test]
async fn a_busy_namespace_does_not_prevent_the_watches_of_another_from_resuming() {
    let mut rig = Rig::new();
    for revision in 11..30 {
        rig.push_at("a", "", revision, 1 << 20);
    }
    for (namespace, resumes) in [("default", false), ("quiet", true)] {
        for topic in
            [TopicKey::Namespace(namespace.into()), TopicKey::Name(format!("/registry/pods/{namespace}/a").into())]
        {
            assert_eq!(rig.window.subscribe(&topic, 10).is_some(), resumes, "{topic:?}");
            assert!(rig.window.subscribe(&topic, 9).is_none(), "the window began after 10");
        }
    }
}

#[tokio::test]
async fn the_window_is_larger_with_a_remote_store() {
    let mut rig = Rig { is_store_remote: true, ..Rig::new() };
    for revision in 11..60 {
        rig.push_at("a", "", revision, 1 << 20);
    }
    assert!((2 * WINDOW_BYTES_MAX..=REMOTE_WINDOW_BYTES_MAX).contains(&rig.window.bytes));
}
