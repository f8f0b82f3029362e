//! Tests of the event `PolicyTooLarge`.

use super::{add_full_node, controller_with, write_config_map};
use crate::policies::{
    Controller, LONG_SELECTOR, NAMESPACE_BLOCKED, NAMESPACE_BYTES_MAX, NAMESPACE_FULL, TOO_MANY_PODS, TOO_MANY_RULES,
    WARNING_PERIOD,
};
use api_client::testing::Server;
use api_client::{Key, Recorder};
use daemon::Supervisor;
use serde_json::{Value, from_value, json};
use std::sync::Arc;
use std::time::Duration;

struct Fixture {
    controller: Arc<Controller>,
    server: Server,
    events: Server,
    _supervisor: Supervisor,
}

impl Fixture {
    fn new() -> Self {
        let (server, events, supervisor) = (Server::default(), Server::default(), Supervisor::new());
        let controller = controller_with(&server, Recorder::start(events.client(), "test", &supervisor));
        Self { controller, server, events, _supervisor: supervisor }
    }

    /// Reconciles the policy `a/p` with this spec. Returns the messages of the new events.
    async fn reconcile(&self, spec: &Value) -> Vec<String> {
        write_config_map(&self.controller, &self.server, Key::new("a", "p"), spec.clone()).await;
        self.take_messages().await
    }

    async fn take_messages(&self) -> Vec<String> {
        // The paused clock advances when the recorder is idle.
        tokio::time::sleep(Duration::from_secs(1)).await;
        let mut messages = Vec::new();
        for (path, event) in self.events.objects() {
            assert_eq!(event["reason"], "PolicyTooLarge");
            messages.push(event["message"].as_str().unwrap().to_owned());
            self.events.remove(&path);
        }
        messages
    }
}

fn spec(selector_values: usize, rules: usize) -> Value {
    let expression = json!({"key": "a", "operator": "NotIn", "values": vec!["value"; selector_values]});
    json!({"podSelector": {"matchExpressions": [expression]}, "policyTypes": ["Ingress"], "ingress": vec![json!({}); rules]})
}

#[tokio::test(start_paused = true)]
async fn a_policy_gets_one_event_for_each_change_of_its_warning() {
    let fixture = Fixture::new();
    let check = async |spec: Value, wanted: &[&str]| {
        assert_eq!(fixture.reconcile(&spec).await, wanted);
        assert!(fixture.reconcile(&spec).await.is_empty(), "{wanted:?}");
    };
    check(spec(1, 600), &[TOO_MANY_RULES]).await;
    check(spec(1, 1), &[]).await;
    check(spec(1, 600), &[TOO_MANY_RULES]).await;
    check(spec(1000, 1), &[LONG_SELECTOR]).await;
    assert!(fixture.controller.reserve(&Key::new("a", "p"), 0));
    assert!(fixture.controller.reserve(&Key::new("a", "large"), NAMESPACE_BYTES_MAX));
    check(spec(1, 1), &[NAMESPACE_FULL]).await;
    check(spec(500, 1), &[NAMESPACE_BLOCKED]).await;
}

#[tokio::test(start_paused = true)]
async fn a_policy_with_too_many_pods_gets_no_second_event_for_its_rules() {
    let fixture = Fixture::new();
    for node in 1..=5 {
        add_full_node(&fixture.controller, node);
    }
    assert_eq!(fixture.reconcile(&spec(1, 1)).await, [TOO_MANY_PODS]);
    assert!(fixture.reconcile(&spec(1, 1)).await.is_empty());
}

#[tokio::test(start_paused = true)]
async fn an_unchanged_warning_is_repeated_before_its_event_expires() {
    let fixture = Fixture::new();
    for _ in 0..2 {
        assert_eq!(fixture.reconcile(&spec(1, 600)).await, [TOO_MANY_RULES]);
        tokio::time::advance(WARNING_PERIOD / 2).await;
        assert!(fixture.reconcile(&spec(1, 600)).await.is_empty());
        tokio::time::advance(WARNING_PERIOD / 2).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_warning_ends_with_its_policy() {
    let (fixture, key) = (Fixture::new(), Key::new("a", "p"));
    assert_eq!(fixture.reconcile(&spec(1, 600)).await, [TOO_MANY_RULES]);

    let replacement = json!({"metadata": {"namespace": "a", "name": "p", "uid": "new"}, "spec": spec(1, 600)});
    fixture.controller.policies.apply(from_value(replacement).unwrap());
    Arc::clone(&fixture.controller).reconcile(key.clone()).await.unwrap();
    assert_eq!(fixture.take_messages().await, [TOO_MANY_RULES]);

    fixture.controller.policies.delete(&key);
    Arc::clone(&fixture.controller).reconcile(key).await.unwrap();
    assert!(fixture.controller.warnings.lock().is_empty());
}
