//! Volumes that are still staged when their last pod is gone.

use super::*;

/// A node whose only pod is gone, and whose driver has rejected `NodeUnstageVolume`.
async fn after_rejection(root: &Path) -> Node {
    let node = Node::start(root, json!({})).await;
    node.csi.set_up(&pod("a"), "v", &persistent(Value::Null), false).await.unwrap();
    node.failures.lock().insert("NodeUnstageVolume", Code::Internal);
    node.csi.tear_down("a").await.unwrap();
    fs::remove_dir_all(root.join("pods/a")).unwrap();
    let rejected = async {
        while !node.take_calls().iter().any(|method| method == "NodeUnstageVolume") {
            tokio::task::yield_now().await;
        }
        drop(node.csi.locks.lock(IN_USE.to_owned()).await);
    };
    tokio::time::timeout(WAIT_MAX, rejected).await.unwrap();
    assert!(node.csi.in_use().borrow().contains(IN_USE));
    node
}

fn assert_released(node: &Node) {
    assert_eq!(node.take_calls().last().unwrap(), "NodeUnstageVolume");
    assert!(node.csi.in_use().borrow().is_empty());
    assert!(crate::testing::file_names(&node.csi.root.join("plugins/kubernetes.io/csi/disks")).is_empty());
}

#[tokio::test]
async fn a_pod_does_not_wait_until_its_volume_is_unstaged() {
    let root = tempfile::tempdir().unwrap();
    let node = after_rejection(root.path()).await;
    node.failures.lock().clear();
    node.until_unstaged().await;
    assert_released(&node);
}

#[tokio::test]
async fn a_new_agent_reports_and_unstages_a_volume_without_a_pod() {
    let root = tempfile::tempdir().unwrap();
    let client = after_rejection(root.path()).await.api.client();
    assert!(Csi::new(client, root.path().to_owned(), "n1".into()).in_use().borrow().contains(IN_USE));
    let node = Node::start(root.path(), json!({})).await;
    node.until_unstaged().await;
    assert_released(&node);
}

#[tokio::test]
async fn a_retry_does_not_unstage_the_volume_of_a_new_pod() {
    let root = tempfile::tempdir().unwrap();
    let node = after_rejection(root.path()).await;
    node.csi.set_up(&pod("b"), "v", &persistent(Value::Null), false).await.unwrap();
    node.failures.lock().clear();
    node.until_unstaged().await;
    assert!(node.take_calls().join(" ").ends_with("NodeStageVolume NodePublishVolume"));
    assert!(node.csi.in_use().borrow().contains(IN_USE));
    node.release("b").await;
    assert_released(&node);
}

#[tokio::test]
async fn a_volume_is_unstaged_if_the_pods_are_on_another_file_system() {
    let root = tempfile::tempdir().unwrap();
    let pods = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir()).unwrap();
    std::os::unix::fs::symlink(pods.path(), root.path().join("pods")).unwrap();
    let node = Node::start(root.path(), json!({})).await;
    node.csi.set_up(&pod("a"), "v", &persistent(Value::Null), false).await.unwrap();
    node.release("a").await;
    assert_released(&node);
}

#[tokio::test]
async fn a_volume_stays_in_use_until_it_is_unstaged_although_its_driver_stops_attaching() {
    for earlier_pod in ["is gone", "is staged", "is published"] {
        let (root, volume) = (tempfile::tempdir().unwrap(), persistent(Value::Null));
        let node = Node::start(root.path(), json!({})).await;
        if earlier_pod == "is staged" {
            node.failures.lock().insert("NodePublishVolume", Code::Internal);
        }
        assert_eq!(node.csi.set_up(&pod("a"), "v", &volume, false).await.is_err(), earlier_pod == "is staged");
        drop(node);

        let node = Node::start(root.path(), json!({"attachRequired": false})).await;
        node.failures.lock().insert("NodeUnstageVolume", Code::Internal);
        if earlier_pod == "is gone" {
            node.csi.tear_down("a").await.unwrap();
        } else {
            node.csi.set_up(&pod("a"), "v", &volume, false).await.unwrap();
        }
        node.csi.set_up(&pod("b"), "v", &volume, false).await.unwrap();
        node.release("a").await;
        assert!(node.csi.in_use().borrow().contains(IN_USE), "{earlier_pod}");
        let restarted = Csi::new(node.api.client(), root.path().to_owned(), "n1".into());
        assert!(restarted.in_use().borrow().contains(IN_USE), "{earlier_pod}");
        node.failures.lock().clear();
        node.release("b").await;
        assert_released(&node);
    }
}

#[tokio::test]
async fn a_new_agent_reports_a_volume_whose_driver_has_started_to_attach() {
    let root = tempfile::tempdir().unwrap();
    for is_required in [false, true] {
        let node = Node::start(root.path(), json!({"attachRequired": is_required})).await;
        node.csi.set_up(&pod("a"), "v", &persistent(Value::Null), false).await.unwrap();
        let restarted = Csi::new(node.api.client(), root.path().to_owned(), "n1".into());
        assert_eq!(restarted.in_use().borrow().contains(IN_USE), is_required);
    }
}

/// Writes the record and the staging folder of a volume that is not published.
fn staged_record(root: &Path, uid: &str) -> Record {
    let record =
        Record { pod_uid: uid.into(), name: "v".into(), driver: "disks".into(), handle: "h".into(), is_attached: true };
    record.write(root).unwrap();
    fs::create_dir_all(root.join(record.staging())).unwrap();
    record
}

#[tokio::test]
async fn a_crash_after_unstaging_does_not_leave_the_volume_marked_as_staged() {
    for (stored, has_mount_point, is_staged) in
        [("valid", false, true), ("damaged", false, true), ("removed", true, true), ("removed", false, false)]
    {
        let folder = tempfile::tempdir().unwrap();
        let (root, record) = (folder.path(), staged_record(folder.path(), "a"));
        if !has_mount_point {
            fs::remove_dir(root.join(record.staging())).unwrap();
        }
        match stored {
            "damaged" => fs::write(root.join(record.target()).with_file_name("vol_data.json"), "").unwrap(),
            "removed" => record.remove(root).unwrap(),
            _ => {}
        }
        Csi::new(FakeApi::new([]).client(), root.to_owned(), "n1".into());
        assert_eq!(record.may_be_staged(root), is_staged, "{stored} {has_mount_point}");
    }
}

/// Releases a staged volume on a node without drivers, where each attempt to unstage it fails.
async fn release_without_driver(root: &Path) -> (Arc<Csi>, JoinSet<()>) {
    staged_record(root, "a");
    let csi = Arc::new(Csi::new(FakeApi::new([]).client(), root.to_owned(), "n1".into()));
    let (mut tasks, background) = (JoinSet::new(), Arc::clone(&csi));
    tasks.spawn(async move { background.unstage_volumes().await });
    csi.tear_down("a").await.unwrap();
    (csi, tasks)
}

#[tokio::test(start_paused = true)]
async fn a_shutdown_waits_only_for_the_first_retries_of_unstaging() {
    let root = tempfile::tempdir().unwrap();
    let (csi, _tasks) = release_without_driver(root.path()).await;
    for (seconds, has_ended) in [(2, false), (5, true), (0, true)] {
        let waited = tokio::time::timeout(Duration::from_secs(seconds), csi.until_unstaged()).await;
        assert_eq!(waited.is_ok(), has_ended, "{seconds}");
    }
    assert!(csi.in_use().borrow().contains(IN_USE));
}

#[tokio::test(start_paused = true)]
async fn another_release_of_a_volume_resets_the_back_off() {
    let root = tempfile::tempdir().unwrap();
    let (csi, _tasks) = release_without_driver(root.path()).await;
    let mut in_use = csi.in_use();
    tokio::time::timeout(Duration::from_secs(300), in_use.wait_for(BTreeSet::is_empty)).await.unwrap_err();
    csi.drivers.send_modify(|all| all.extend([("disks".into(), Arc::default())]));
    staged_record(root.path(), "b");
    csi.tear_down("b").await.unwrap();
    tokio::time::timeout(Duration::from_secs(1), in_use.wait_for(BTreeSet::is_empty)).await.unwrap().unwrap();
}
