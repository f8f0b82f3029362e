//! Containers with `restartPolicyRules`.

use super::*;
use crate::pods::observed::ROUND_ANNOTATION;

fn with_rule(name: &str, policy: &str, action: &str, operator: &str, code: i32) -> Value {
    let rule = json!({"action": action, "exitCodes": {"operator": operator, "values": [code]}});
    json!({"name": name, "restartPolicy": policy, "restartPolicyRules": [rule]})
}

/// The actions and the status of a pod. The round of each container is its attempt.
fn sync(spec: &Value, containers: &str) -> (String, Value) {
    let (pod, mut observed, health) = (pod(spec.clone()), observed(true, containers), Health::default());
    for one in &mut observed.containers {
        one.annotations.insert(ROUND_ANNOTATION.to_owned(), one.attempt.to_string());
    }
    plan::restart_rules::set_round(&pod, &mut observed, &health, now());
    let plan = plan::plan(&pod, &observed, &Backoff::default(), &health, now());
    (describe(&plan.actions), status::status(&pod, &observed, &plan, &health, &status::Context::default(), now()))
}

// proves: KL-04
#[test]
fn a_matching_rule_restarts_a_container_and_otherwise_its_policy_applies() {
    for (policy, operator, code, expected) in [
        ("Never", "In", 42, "start c#1"),
        ("Never", "In", 1, "stop pod"),
        ("Never", "NotIn", 42, "stop pod"),
        ("Never", "NotIn", 0, "start c#1"),
        ("OnFailure", "In", 1, "start c#1"),
    ] {
        let spec = json!({"containers": [with_rule("c", policy, "Restart", operator, 42)]});
        check(spec, true, &format!("c:0:exited={code}"), expected);
    }
    let init = json!({"initContainers": [with_rule("i", "Never", "Restart", "NotIn", 1)]});
    check(init.clone(), true, "i:0:exited=2", "start i#1");
    check(init.clone(), true, "i:0:exited=1", "stop pod");
    check(init, true, "i:0:exited=0", "start c#0");
}

// proves: KL-04
#[test]
fn a_rule_restarts_all_containers_once_and_in_their_order() {
    let containers = ["a", "b"].map(|name| with_rule(name, "Never", "RestartAllContainers", "NotIn", 0));
    let spec = json!({"restartPolicy": "Never", "initContainers": [{"name": "i"}], "containers": containers});
    for (containers, expected, restarting) in [
        ("i:0:exited=0 a:0:exited=0 b:0:running", "", "False"),
        ("i:0:exited=0 a:0:exited=1 b:0:running", "stop b:0:running", "True"),
        ("i:0:exited=0 a:0:exited=1 b:0:exited=137", "start i#1", "True"),
        ("i:1:running a:0:exited=1 b:0:exited=137", "", "False"),
        ("i:1:exited=0 a:0:exited=1 b:0:exited=137", "start a#1, start b#1", "False"),
        ("i:1:exited=0 a:1:running b:0:exited=137", "start b#1", "False"),
    ] {
        let (actions, status) = sync(&spec, containers);
        let condition = status["conditions"].as_array().unwrap().last().unwrap();
        assert_eq!(actions, expected, "{containers}");
        assert_eq!(status["phase"], "Running", "{containers}");
        assert_eq!(condition["type"], "AllContainersRestarting");
        assert_eq!(condition["status"], restarting, "{containers}");
    }
    let status = sync(&spec, "i:1:running a:0:exited=1 b:0:exited=137").1;
    assert_eq!(status["containerStatuses"][0]["state"]["waiting"]["reason"], "RestartingAllContainers");
    assert_eq!(status["containerStatuses"][0]["lastState"]["terminated"]["exitCode"], 1);
}

#[test]
fn a_sidecar_restarts_all_containers_only_if_it_ends_before_the_pod_is_done() {
    let sidecar = with_rule("s", "Always", "RestartAllContainers", "NotIn", 0);
    let spec = json!({"restartPolicy": "Never", "initContainers": [sidecar]});
    assert_eq!(sync(&spec, "s:0:exited=1@5 c:0:exited=137@1").0, "start s#1");
    assert_eq!(sync(&spec, "s:0:exited=137@1 c:0:exited=0@5").0, "stop pod");
}

#[test]
fn a_pod_fails_if_an_init_container_fails_after_a_restart_of_all_containers() {
    let app = with_rule("c", "Never", "RestartAllContainers", "In", 0);
    let spec = json!({"restartPolicy": "Never", "initContainers": [{"name": "i"}], "containers": [app]});
    let (actions, status) = sync(&spec, "i:1:exited=1 c:0:exited=0");
    assert_eq!((actions.as_str(), &status["phase"]), ("stop pod", &json!("Failed")));
}
