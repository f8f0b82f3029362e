//! Holds and releases with a paused clock, without a kernel.

use super::*;
use serde_json::{Value, from_value, json};
use std::cell::Cell;
use std::future::{pending, ready};

const SECOND: Duration = Duration::from_secs(1);

/// The name and the UID of a pod are the last byte of its address.
#[derive(Default)]
struct Node {
    held: Held,
    sandboxes: watch::Sender<SandboxAddresses>,
    enforcement: watch::Sender<Enforcement>,
}

fn address(host: u8) -> IpAddr {
    [10, 42, 0, host].into()
}

fn found(metadata: &Value) -> PodRead {
    PodRead::Found(from_value(json!({"metadata": metadata})).unwrap())
}

impl Node {
    /// Holds both directions of these pods, which have no worker.
    fn holding(pods: &[(&str, u8)]) -> Self {
        let node = Self::default();
        node.complete(pods);
        node.update(pods);
        assert_eq!(node.update(&[]), 2 * pods.len());
        node
    }

    fn complete(&self, pods: &[(&str, u8)]) {
        let sandbox = |&(namespace, host): &(&str, u8)| {
            (host.to_string(), Key::new(namespace, host.to_string()), vec![address(host)])
        };
        self.sandboxes.send_modify(|all| all.complete(pods.iter().map(sandbox)));
    }

    fn make_static(&self, namespace: &str, host: u8) {
        let name = host.to_string();
        let pod = SandboxPod { is_static: true, ..SandboxPod::new(&name, namespace, &name) };
        self.sandboxes.send_modify(|all| assert!(!all.set(pod, vec![address(host)])));
    }

    /// Applies one policy per pod. Returns the number of held entries.
    fn update(&self, pods: &[(&str, u8)]) -> usize {
        let policy = |&(namespace, host): &(&str, u8)| {
            let pods = json!({"node": [address(host)]});
            from_value(json!({"namespace": namespace, "pods": pods, "ingress": [], "egress": []})).unwrap()
        };
        let sandboxes = self.sandboxes.borrow().clone();
        let listed = listed(&sandboxes.without_foreign_addresses(pods.iter().map(policy).collect()));
        let planned = self.held.plan(&listed, &self.sandboxes.subscribe());
        self.held.commit(listed, &planned, sandboxes.is_complete());
        planned.len()
    }

    /// Returns the number of entries that are still held after this time.
    async fn release<F: Future<Output = PodRead>>(&self, time: Duration, read_pod: impl Fn(Key) -> F) -> usize {
        let enforcement = self.enforcement.subscribe();
        let releasing = self.held.clone().keep_releasing(self.sandboxes.subscribe(), enforcement, read_pod);
        timeout(time, releasing).await.unwrap_err();
        self.held.0.borrow().held.len()
    }
}

#[tokio::test(start_paused = true)]
async fn an_unused_address_is_released_while_a_read_hangs() {
    let node = Node::holding(&[("a", 1), ("a", 2)]);
    let read = |_| {
        node.sandboxes.send_if_modified(|all| all.remove("2"));
        pending()
    };
    assert_eq!(node.release(SECOND, read).await, 2);
}

#[tokio::test(start_paused = true)]
async fn namespaces_and_their_pods_take_turns_to_be_read() {
    let pods: Vec<_> = (1..=100).map(|host| ("a", host)).chain([("b", 101), ("b", 102)]).collect();
    let read =
        |key: Key| async move { if key.name == "102" { found(&json!({"uid": "102"})) } else { pending().await } };
    assert_eq!(Node::holding(&pods).release(3 * READ_MAX + SECOND, read).await, 202);
}

#[tokio::test(start_paused = true)]
async fn a_pod_without_a_worker_is_released_with_one_read() {
    let reads = Cell::new(0);
    let read = |key: Key| {
        reads.set(reads.get() + 1);
        ready(found(&json!({"uid": key.name})))
    };
    assert_eq!(Node::holding(&[("a", 1)]).release(SECOND, read).await, 0);
    assert_eq!(reads.get(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_hold_does_not_pass_to_another_namespace() {
    for (namespace, held) in [("a", 2), ("b", 2), ("victim", 0)] {
        let node = Node::default();
        node.update(&[("a", 1), ("b", 1)]);
        node.complete(&[(namespace, 1)]);
        assert_eq!(node.update(&[]), held, "{namespace}");
    }
    let node = Node::holding(&[("a", 1)]);
    node.sandboxes.send_modify(|all| {
        assert!(all.remove("1") && all.set(SandboxPod::new("new", "victim", "pod"), vec![address(1)]))
    });
    assert_eq!(node.release(SECOND, |_| pending()).await, 0);
}

#[tokio::test(start_paused = true)]
async fn a_stale_policy_does_not_release_an_entry_from_the_kernel() {
    let node = Node::default();
    node.held.inherit(|_| ready(Ok("ip saddr 10.42.0.1 drop".to_owned()))).await.unwrap();
    node.update(&[("stale", 1)]);
    node.complete(&[("a", 1)]);
    assert_eq!(node.update(&[("stale", 1)]), 2);
}

#[tokio::test(start_paused = true)]
async fn a_static_pod_is_released_only_by_its_mirror_or_a_certain_absence() {
    let mirror = |uid: &str| Some(found(&json!({"annotations": {MIRROR_ANNOTATION: uid}})));
    for (response, held) in [
        (None, [2, 2]),
        (Some(PodRead::Failed), [2, 2]),
        (Some(PodRead::Absent), [2, 0]),
        (Some(found(&json!({}))), [2, 0]),
        (mirror("other"), [2, 0]),
        (mirror("1"), [0, 0]),
    ] {
        let node = Node::holding(&[("a", 1)]);
        node.make_static("a", 1);
        let read = |_| async { if let Some(read) = &response { read.clone() } else { pending().await } };
        assert_eq!([node.release(SECOND, read).await, node.release(60 * SECOND, read).await], held, "{response:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_replaced_static_pod_stays_isolated_while_a_policy_selects_the_new_mirror() {
    let node = Node::holding(&[("a", 1)]);
    node.make_static("a", 1);
    node.enforcement.send_if_modified(|all| all.set_selector(Key::new("a", "all"), from_value(json!({})).unwrap()));
    let read = |_| ready(found(&json!({"namespace": "a", "annotations": {MIRROR_ANNOTATION: "new"}})));
    assert_eq!(node.release(60 * SECOND, read).await, 2);
}

#[tokio::test(start_paused = true)]
async fn unreadable_rules_fail_a_limited_number_of_updates() {
    for (message, failures) in [("Error: No such file or directory", 0), ("out of memory", INHERIT_FAILURES_MAX)] {
        let held = Held::default();
        let list = |_| ready(Err(Error::Exit { command: String::new(), message: message.to_owned() }));
        for attempt in 0..=failures {
            assert_eq!(held.inherit(list).await.is_ok(), attempt == failures, "{message}");
        }
    }
}
