use super::*;
use crate::filters::request_info::RequestInfo;
use crate::http::RequestContext;
use serde_json::{Value, json};

fn object<S: DeserializeOwned>(name: &str, spec: Value) -> Object<S> {
    Object { name: name.to_owned(), uid: String::new(), spec: serde_json::from_value(spec).expect("a valid spec") }
}

fn schema(name: &str, level: &str, precedence: i32) -> Object<FlowSchemaSpec> {
    let rule = json!({"subjects": [{"kind": "User", "user": {"name": "*"}}],
        "nonResourceRules": [{"verbs": ["*"], "nonResourceURLs": ["*"]}]});
    let level = json!({"name": level});
    object(name, json!({"priorityLevelConfiguration": level, "matchingPrecedence": precedence, "rules": [rule]}))
}

fn level(name: &str) -> Object<PriorityLevelSpec> {
    let limited = json!({"nominalConcurrencyShares": 5, "limitResponse": {"type": "Reject"}});
    object(name, json!({"type": "Limited", "limited": limited}))
}

fn found<'a>(config: &'a Config, groups: &[&str]) -> (&'a str, &'a str) {
    let groups: Vec<String> = groups.iter().map(|group| (*group).to_owned()).collect();
    let flow = config.find(&Attributes { user: "x", groups: &groups, verb: "get", path: "/x", resource: None });
    (flow.name(), flow.level().name())
}

// proves: OP-01, AD-15
#[test]
fn masters_are_exempt_and_every_request_has_a_flow_even_without_stored_objects() {
    let timer = Arc::default();
    let config = Config::new(&Config::default(), Vec::new(), Vec::new(), &timer);
    assert_eq!(found(&config, &["system:masters"]), ("exempt", "exempt"));
    assert_eq!(found(&config, &["system:authenticated"]), ("catch-all", "catch-all"));
    assert_eq!(found(&config, &[]), ("catch-all", "catch-all"));
}

// proves: OP-01
#[test]
fn flow_schemas_are_compared_by_precedence_and_need_their_priority_level() {
    let timer = Arc::default();
    let schemas = vec![schema("c", "a", 20), schema("b", "a", 10), schema("a", "a", 10), schema("missing", "b", 5)];
    let config = Config::new(&Config::default(), vec![level("a")], schemas.clone(), &timer);
    assert_eq!(found(&config, &[]), ("a", "a"));
    assert_eq!(found(&config, &["system:masters"]), ("exempt", "exempt"));
    let without = Config::new(&config, Vec::new(), schemas, &timer);
    assert_eq!(found(&without, &[]), ("catch-all", "catch-all"));
    assert!(without.retired.is_empty(), "an idle level is removed at once");
}

#[tokio::test(start_paused = true)]
async fn a_deleted_level_is_freed_after_the_final_seats_of_its_last_write() {
    let timer = Arc::default();
    let cx = RequestContext::new(RequestInfo::from_parts(&::http::Method::GET, "/x", "").unwrap(), Arc::default());
    let mut config = Config::new(&Config::default(), vec![level("l")], vec![schema("a", "l", 10)], &timer);
    let flow = config.flows.iter().find(|flow| flow.name() == "a").unwrap();
    let work = api_machinery::flowcontrol::Work::write(10, 1);
    flow.level().finish(flow.level().start(0, work, flow, &Arc::new(cx)).unwrap().key);
    let deleted = Arc::downgrade(flow.level());
    for _ in 0..2 {
        config = Config::new(&config, Vec::new(), Vec::new(), &timer);
        tokio::time::advance(work.final_time).await;
        config.adjust();
    }
    assert_eq!(deleted.strong_count(), 0);
}

#[test]
fn a_flow_keeps_its_queues_when_the_configuration_changes() {
    let timer = Arc::default();
    let cx = RequestContext::new(RequestInfo::from_parts(&::http::Method::GET, "/x", "").unwrap(), Arc::default());
    let hash = |config: &Config, name: &str| config.flows.iter().find(|flow| flow.name() == name).unwrap().hash(&cx);
    let before = Config::new(&Config::default(), vec![level("l")], vec![schema("a", "l", 10)], &timer);
    let after = Config::new(&before, vec![level("l")], vec![schema("a", "l", 10), schema("b", "l", 20)], &timer);
    assert_eq!(hash(&before, "a"), hash(&after, "a"));
    assert_ne!(hash(&after, "a"), hash(&after, "b"));
}
