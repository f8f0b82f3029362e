//! Tests of the plan and the status of pods.

mod ended_containers;
mod restart_rules;

use super::backoff::Backoff;
use super::config;
use super::observed::Observed;
use super::plan::{self, Action, Health};
use super::status;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;
use node_cri::{ContainerState, ContainerStatus, Map, SandboxStatus};
use serde_json::{Value, json};

const NOW: &str = "2026-01-01T01:00:00Z";

fn now() -> Timestamp {
    NOW.parse().unwrap()
}

fn pod(spec: Value) -> Pod {
    let mut object = json!({"metadata": {"name": "p", "namespace": "a", "uid": "u", "generation": 1},
        "spec": {"containers": [{"name": "c", "image": "web"}]}});
    object["spec"].as_object_mut().unwrap().extend(spec.as_object().unwrap().clone());
    serde_json::from_value(object).unwrap()
}

/// Parses containers from text such as `c:0:running c:1:exited=3@30` (name, attempt, state, exit code, seconds ago).
fn observed(sandbox: bool, text: &str) -> Observed {
    let mut observed = Observed::default();
    if sandbox {
        observed.sandboxes.push(SandboxStatus {
            id: "s".into(),
            name: "p".into(),
            namespace: "a".into(),
            uid: "u".into(),
            attempt: 0,
            ready: true,
            created_at: now(),
            ips: vec!["10.0.0.1".into()],
            runtime_handler: String::new(),
        });
    }
    for word in text.split_whitespace() {
        let parts: Vec<&str> = word.split(':').collect();
        let (state, ending) = parts[2].split_once('=').unwrap_or((parts[2], "0@0"));
        let (code, ago) = ending.split_once('@').unwrap_or((ending, "0"));
        let exited = state == "exited";
        observed.containers.push(ContainerStatus {
            id: word.into(),
            sandbox_id: "s".into(),
            name: parts[0].into(),
            attempt: parts[1].parse().unwrap(),
            state: match state {
                "exited" => ContainerState::Exited,
                "created" => ContainerState::Created,
                "unknown" => ContainerState::Unknown,
                _ => ContainerState::Running,
            },
            created_at: now(),
            started_at: Some(now()),
            finished_at: exited
                .then(|| Timestamp::from_second(now().as_second() - ago.parse::<i64>().unwrap()).unwrap()),
            exit_code: code.parse().unwrap(),
            reason: String::new(),
            message: String::new(),
            image: "web".into(),
            image_ref: "fake://web".into(),
            log_path: String::new(),
            user: None,
            labels: Map::new(),
            annotations: Map::new(),
        });
    }
    observed.containers.sort_by_key(|container| std::cmp::Reverse(container.attempt));
    observed
}

fn describe(actions: &[Action]) -> String {
    let one = |action: &Action| match action {
        Action::CreateSandbox(attempt) => format!("sandbox#{attempt}"),
        Action::Start { name, attempt, .. } => format!("start {name}#{attempt}"),
        Action::Stop { id, .. } => format!("stop {id}"),
        Action::StopContainers => "stop containers".into(),
        Action::StopPod => "stop pod".into(),
        Action::Remove(id) => format!("remove {id}"),
        Action::Finish => "finish".into(),
    };
    actions.iter().map(one).collect::<Vec<_>>().join(", ")
}

fn check(spec: Value, sandbox: bool, containers: &str, expected: &str) {
    let plan =
        plan::plan(&pod(spec.clone()), &observed(sandbox, containers), &Backoff::default(), &Health::default(), now());
    assert_eq!(describe(&plan.actions), expected, "{spec} with {containers:?}");
}

#[test]
fn a_pod_that_needs_a_seventeenth_sandbox_fails() {
    for (count, is_ready, containers, actions, fails) in [
        (15, false, "", "sandbox#1", false),
        (16, true, "", "start c#0", false),
        (16, false, "c:0:exited=0", "", false),
        (16, false, "", "", true),
        (16, false, "c:0:running", "stop pod", true),
    ] {
        let mut observed = observed(true, containers);
        observed.sandboxes = vec![SandboxStatus { ready: false, ..observed.sandboxes[0].clone() }; count];
        observed.sandboxes[0].ready = is_ready;
        let pod = pod(json!({"restartPolicy": "Never"}));
        let plan = plan::plan(&pod, &observed, &Backoff::default(), &Health::default(), now());
        assert_eq!(
            (describe(&plan.actions).as_str(), plan.failure.is_some()),
            (actions, fails),
            "{count} {containers}"
        );
    }
}

// proves: KL-04
#[test]
fn a_pod_is_started_and_kept_running() {
    check(json!({}), false, "", "sandbox#0");
    check(json!({}), true, "", "start c#0");
    check(json!({}), true, "c:0:running", "");
    check(json!({}), true, "c:0:exited=1", "start c#1");
    check(json!({"restartPolicy": "OnFailure"}), true, "c:0:exited=1", "start c#1");
    check(json!({"restartPolicy": "OnFailure"}), true, "c:0:exited=0", "stop pod");
    check(json!({"restartPolicy": "Never"}), true, "c:0:exited=1", "stop pod");
    check(json!({"restartPolicy": "Never"}), false, "c:0:exited=1", "");
    check(json!({}), true, "c:0:exited=1 c:1:exited=1 c:2:running", "remove c:0:exited=1");
    check(json!({}), true, "c:1:created c:0:exited=1", "remove c:1:created, start c#1");
}

#[test]
fn a_new_sandbox_does_not_repeat_containers_that_have_ended_for_good() {
    for (policy, expected) in [("Always", "start a#1, start b#1"), ("OnFailure", "start b#1"), ("Never", "start c#0")] {
        let mut names = vec![json!({"name": "a"}), json!({"name": "b"})];
        names.extend((policy == "Never").then(|| json!({"name": "c"})));
        let mut observed = observed(true, "a:0:exited=0 b:0:exited=1");
        observed.containers.iter_mut().for_each(|one| one.sandbox_id = "earlier".to_owned());
        let pod = pod(json!({"restartPolicy": policy, "containers": names}));
        let plan = plan::plan(&pod, &observed, &Backoff::default(), &Health::default(), now());
        assert_eq!(describe(&plan.actions), expected, "{policy}");
    }
}

#[test]
fn a_container_in_an_unknown_state_is_stopped_before_another_one_starts() {
    check(json!({}), true, "c:0:unknown", "stop c:0:unknown");
    check(json!({}), false, "c:0:unknown", "stop containers, sandbox#0");
}

#[test]
fn the_restart_policy_of_a_container_overrides_that_of_its_pod() {
    let own = |policy: &str| json!({"containers": [{"name": "c", "restartPolicy": policy}]});
    check(own("Never"), true, "c:0:exited=1", "stop pod");
    check(own("OnFailure"), true, "c:0:exited=0", "stop pod");
    check(own("OnFailure"), true, "c:0:exited=1", "start c#1");
    let mut never = own("Always");
    never["restartPolicy"] = json!("Never");
    check(never, true, "c:0:exited=0", "start c#1");
    let init = json!({"initContainers": [{"name": "i", "restartPolicy": "Never"}]});
    check(init.clone(), true, "i:0:exited=1", "stop pod");
    assert!(plan::is_done(&pod(init).spec.unwrap(), &observed(true, "i:0:exited=1"), &Health::default()));
}

#[test]
fn a_pod_that_exceeds_its_storage_limits_is_evicted() {
    let termination = Some(plan::PodFailure::storage_limit("Too much. ".to_owned()));
    let health = Health { termination, ..Health::default() };
    let (pod, running) = (pod(json!({})), observed(true, "c:0:running"));
    let plan = plan::plan(&pod, &running, &Backoff::default(), &health, now());
    assert_eq!(describe(&plan.actions), "stop pod");
    assert_eq!(plan.failure.as_ref().unwrap().grace_seconds, Some(1));
    let status = status::status(&pod, &observed(false, "c:0:exited=137"), &plan, &health, &Default::default(), now());
    assert_eq!(
        (&status["phase"], &status["reason"], &status["message"]),
        (&json!("Failed"), &json!("Evicted"), &json!("Too much. "))
    );
    let mut conditions = status["conditions"].as_array().unwrap().iter();
    assert!(
        !conditions.any(|one| one["type"] == "DisruptionTarget"),
        "an eviction for the pod's own usage is no disruption"
    );
}

#[test]
fn init_containers_run_one_after_another_and_sidecars_keep_running() {
    let init = json!({"initContainers": [{"name": "i1"}, {"name": "i2"}]});
    check(init.clone(), true, "", "start i1#0");
    check(init.clone(), true, "i1:0:running", "");
    check(init.clone(), true, "i1:0:exited=0", "start i2#0");
    check(init.clone(), true, "i1:0:exited=1", "start i1#1");
    check(init, true, "i1:0:exited=0 i2:0:exited=0", "start c#0");
    check(json!({"restartPolicy": "Never", "initContainers": [{"name": "i"}]}), true, "i:0:exited=1", "stop pod");
    let sidecar = json!({"initContainers": [{"name": "s", "restartPolicy": "Always"}]});
    check(sidecar.clone(), true, "", "start s#0");
    check(sidecar.clone(), true, "s:0:running", "start c#0");
    check(sidecar, true, "s:0:exited=1 c:0:running", "start s#1");
}

#[test]
fn a_container_that_keeps_ending_waits_longer_each_time() {
    let mut backoff = Backoff::default();
    let ended = |ago: i64| Timestamp::from_second(now().as_second() - ago).unwrap();
    assert_eq!(backoff.seconds_left("c", ended(0), now()), 0, "the first restart is immediate");
    for wait in [10, 20, 40, 80, 160, 300, 300] {
        backoff.restarted("c", ended(0), now());
        assert_eq!(backoff.seconds_left("c", ended(0), now()), wait);
    }
    let plan = plan::plan(&pod(json!({})), &observed(true, "c:1:exited=1@100"), &backoff, &Health::default(), now());
    assert_eq!((plan.actions.len(), plan.recheck_seconds), (0, Some(200)));
    let context = status::Context { backoff_seconds: [("c".to_owned(), 300)].into(), ..status::Context::default() };
    let status = status::status(
        &pod(json!({})),
        &observed(true, "c:1:exited=1@100"),
        &plan,
        &Health::default(),
        &context,
        now(),
    );
    let waiting = &status["containerStatuses"][0]["state"]["waiting"];
    assert_eq!(waiting["reason"], "CrashLoopBackOff");
    assert_eq!(waiting["message"], "back-off 5m0s restarting failed container=c pod=p_a(u)");
}

#[test]
fn the_back_off_after_a_failed_probe_counts_from_the_run_before() {
    let ended = |ago: i64| Timestamp::from_second(now().as_second() - ago).unwrap();
    let mut backoff = Backoff::default();
    let replaced = Health { replaced: ["c".to_owned()].into(), ..Health::default() };
    let after = |backoff: &Backoff, containers: &str, health: &Health| {
        let plan = plan::plan(&pod(json!({})), &observed(true, containers), backoff, health, now());
        plan.actions.iter().find_map(|action| match action {
            Action::Start { after, .. } => Some(*after),
            _ => None,
        })
    };
    assert_eq!(after(&backoff, "c:0:exited=137", &replaced), Some(None), "the first restart has no back-off");
    let two = "c:0:exited=137@12 c:1:exited=137";
    assert_eq!(after(&backoff, two, &replaced), Some(Some(ended(12))));
    backoff.restarted("c", ended(12), ended(12));
    assert_eq!(
        after(&backoff, two, &replaced),
        Some(Some(ended(12))),
        "the back-off of ten seconds after the previous run is over"
    );
    assert_eq!(after(&backoff, two, &Health::default()), None, "a container that ended by itself waits");
}

#[test]
fn a_container_whose_image_changes_is_replaced_under_every_restart_policy() {
    let (pod, none) = (pod(json!({"restartPolicy": "Never"})), Backoff::default());
    let made_of = |image: &str, containers: &str| {
        let mut observed = observed(true, containers);
        let annotation = (config::IMAGE_ANNOTATION.to_owned(), image.to_owned());
        observed.containers[0].annotations = [annotation].into();
        observed
    };
    let decide = |observed: &Observed, health: &Health| plan::plan(&pod, observed, &none, health, now());
    assert!(decide(&made_of("web", "c:0:running"), &Health::default()).actions.is_empty());
    let message = "Container c definition changed, will be restarted".to_owned();
    let stop = Action::Stop { id: "c:0:running".to_owned(), message, grace_seconds: None };
    assert_eq!(decide(&made_of("old", "c:0:running"), &Health::default()).actions, [stop]);
    let replaced = Health { replaced: ["c".to_owned()].into(), ..Health::default() };
    let ended = made_of("old", "c:0:exited=137");
    let plan = decide(&ended, &replaced);
    assert_eq!(describe(&plan.actions), "start c#1");
    let status = status::status(&pod, &ended, &plan, &replaced, &status::Context::default(), now());
    assert_eq!(status["phase"], "Running");
    assert_eq!(
        describe(&decide(&ended, &Health::default()).actions),
        "stop pod",
        "a container that ended by itself is not replaced"
    );
}

#[test]
fn a_failed_probe_announces_a_restart_only_if_there_is_one() {
    let failed = plan::Failed { text: "failed liveness probe".to_owned(), grace_seconds: Some(3) };
    let message = |spec: Value, name: &str| {
        let health = Health { failed: [(name.to_owned(), failed.clone())].into(), ..Health::default() };
        let observed = observed(true, "s:0:running c:0:running");
        let plan = plan::plan(&pod(spec), &observed, &Backoff::default(), &health, now());
        plan.actions.into_iter().find_map(|action| match action {
            Action::Stop { message, grace_seconds: Some(3), .. } => Some(message),
            _ => None,
        })
    };
    assert_eq!(message(json!({}), "c").unwrap(), "Container c failed liveness probe, will be restarted");
    assert_eq!(message(json!({"restartPolicy": "Never"}), "c").unwrap(), "Container c failed liveness probe");
    let sidecar = json!({"initContainers": [{"name": "s", "restartPolicy": "Always"}]});
    assert_eq!(message(sidecar, "s").unwrap(), "Init container s failed liveness probe");
}

#[test]
fn a_deleted_pod_is_stopped_before_it_is_removed() {
    let mut leaving = pod(json!({}));
    leaving.metadata.deletion_timestamp = Some(k8s_openapi::apimachinery::pkg::apis::meta::v1::Time(now()));
    let decide = |observed: &Observed| {
        describe(&plan::plan(&leaving, observed, &Backoff::default(), &Health::default(), now()).actions)
    };
    assert_eq!(decide(&observed(true, "c:0:running")), "stop pod");
    assert_eq!(decide(&observed(false, "c:0:exited=143")), "finish");
}

#[test]
fn a_deleted_pod_ends_even_if_not_all_containers_were_started() {
    let mut leaving = pod(json!({"containers": [{"name": "c"}, {"name": "d"}]}));
    leaving.metadata.deletion_timestamp = Some(k8s_openapi::apimachinery::pkg::apis::meta::v1::Time(now()));
    let (health, context) = (Health::default(), status::Context::default());
    let status = |containers: &str| {
        status::status(&leaving, &observed(false, containers), &plan::Plan::default(), &health, &context, now())
    };
    assert_eq!(status(""), json!({"phase": "Failed"}), "statuses of removed containers are kept");
    assert_eq!(status("c:0:exited=0")["phase"], "Failed");
    assert_eq!(status("c:0:exited=0 d:0:exited=0")["phase"], "Succeeded");
    assert_eq!(status("c:0:exited=0 d:0:exited=1 d:1:created")["phase"], "Failed");
}

#[test]
fn a_pod_with_an_unsupported_field_fails_and_never_runs() {
    let spec = json!({"volumes": [{"name": "v", "fc": {}}]});
    let plan = plan::plan(&pod(spec), &observed(false, ""), &Backoff::default(), &Health::default(), now());
    assert!(plan.actions.is_empty());
    let failure = plan.failure.clone().unwrap();
    assert_eq!(failure.reason, "UnsupportedPodSpec");
    assert!(failure.message.starts_with("Pod was rejected: ") && failure.message.contains("volume \"v\""));
    assert!(!failure.event.starts_with("Pod was rejected"), "{}", failure.event);
    let status =
        status::status(&pod(json!({})), &observed(false, ""), &plan, &Health::default(), &Default::default(), now());
    assert_eq!((&status["phase"], &status["reason"]), (&json!("Failed"), &json!("UnsupportedPodSpec")));
    assert_eq!(status["conditions"], json!([]), "a rejected pod has no conditions");
}

#[test]
fn phases_and_conditions_follow_the_containers() {
    let phase = |spec: Value, sandbox: bool, containers: &str| {
        let (pod, observed, health) = (pod(spec), observed(sandbox, containers), Health::default());
        let plan = plan::plan(&pod, &observed, &Backoff::default(), &health, now());
        let status = status::status(&pod, &observed, &plan, &health, &status::Context::default(), now());
        let ready =
            status["conditions"].as_array().unwrap().iter().find(|condition| condition["type"] == "Ready").unwrap();
        format!("{} {}", status["phase"].as_str().unwrap(), ready["status"].as_str().unwrap())
    };
    let first = |sandbox: bool, containers: &str| {
        let (pod, observed, health) = (
            pod(json!({"restartPolicy": "Never", "initContainers": [{"name": "i"}]})),
            observed(sandbox, containers),
            Health::default(),
        );
        let plan = plan::plan(&pod, &observed, &Backoff::default(), &health, now());
        status::status(&pod, &observed, &plan, &health, &status::Context::default(), now())
    };
    let before = first(false, "");
    assert_eq!(before["conditions"][0]["reason"], "PodSandboxNotReady");
    assert_eq!(before["conditions"][0]["message"], "no pod sandbox exists");
    assert_eq!(before["containerStatuses"][0]["state"], json!({"waiting": {"reason": "PodInitializing"}}));
    assert_eq!(first(true, "")["conditions"][0]["status"], "True");
    assert_eq!(phase(json!({}), true, ""), "Pending False");
    assert_eq!(phase(json!({}), true, "c:0:running"), "Running True");
    assert_eq!(phase(json!({}), true, "c:0:exited=1"), "Running False");
    assert_eq!(phase(json!({"restartPolicy": "Never"}), true, "c:0:exited=0"), "Succeeded False");
    assert_eq!(phase(json!({"restartPolicy": "Never"}), true, "c:0:exited=1"), "Failed False");
    assert_eq!(phase(json!({"initContainers": [{"name": "i"}]}), true, "i:0:running"), "Pending False");
}

#[test]
fn the_termination_messages_of_a_pod_share_their_limit() {
    let spec = json!({"containers": [{"name": "a"}, {"name": "b"}, {"name": "c"}]});
    let (pod, mut observed) = (pod(spec), observed(true, "a:0:exited=1"));
    observed.containers[0].message = "\u{fffd}".repeat(4096);
    let status =
        status::status(&pod, &observed, &plan::Plan::default(), &Health::default(), &status::Context::default(), now());
    let message = status["containerStatuses"][0]["state"]["terminated"]["message"].as_str().unwrap();
    assert_eq!(message.len(), 4095, "whole characters in a third of 12 KiB");
}

#[test]
fn a_container_that_exits_with_0_after_a_failed_probe_has_not_succeeded() {
    let (pod, ended) = (pod(json!({"restartPolicy": "OnFailure"})), observed(true, "c:0:exited=0"));
    let replaced = Health { replaced: ["c".to_owned()].into(), ..Health::default() };
    let plan = plan::plan(&pod, &ended, &Backoff::default(), &replaced, now());
    assert_eq!(describe(&plan.actions), "start c#1");
    assert_eq!(status::status(&pod, &ended, &plan, &replaced, &status::Context::default(), now())["phase"], "Running");
}

#[test]
fn of_many_init_containers_only_the_sidecars_count_for_readiness() {
    let is_sidecar = |number: &u32| number.is_multiple_of(2);
    let init = (0..10_000_u32)
        .map(|number| json!({"name": format!("i{number}"), "restartPolicy": is_sidecar(&number).then_some("Always")}));
    let pod = pod(json!({"initContainers": Value::from_iter(init)}));
    let (observed, context) = (observed(true, ""), status::Context::default());
    let status = status::status(&pod, &observed, &plan::Plan::default(), &Health::default(), &context, now());
    let ready = status["conditions"].as_array().unwrap().iter().find(|one| one["type"] == "Ready").unwrap();
    let sidecars = Vec::from_iter((0..10_000_u32).filter(is_sidecar).map(|number| format!("i{number}")));
    assert_eq!(ready["message"], format!("containers with unready status: [{} c]", sidecars.join(" ")));
}

#[test]
fn the_messages_of_waiting_containers_share_their_limit() {
    let names = Vec::from_iter((0..1024).map(|number| format!("c{number}")));
    let containers: Value = names.iter().map(|name| json!({ "name": name })).collect();
    let (pod, mut context) = (pod(json!({ "containers": containers })), status::Context::default());
    let message = "x".repeat(100_000);
    for name in &names {
        context.set_waiting(&pod, name, "ErrImagePull", &message);
    }
    assert_eq!(context.waiting.values().map(|(_, message)| message.len()).sum::<usize>(), 512 << 10);
}

#[test]
fn no_init_container_starts_in_a_pod_that_is_done() {
    let init = json!([{"name": "s", "restartPolicy": "Always"}, {"name": "i"}]);
    let spec = json!({"restartPolicy": "Never", "initContainers": init});
    check(spec.clone(), true, "s:0:running i:0:exited=1", "stop pod");
    check(spec.clone(), true, "s:0:exited=1 i:0:exited=1", "stop pod");
    let mut observed = observed(true, "s:0:exited=137 i:0:exited=0 c:0:exited=137");
    observed.containers.iter_mut().for_each(|one| one.sandbox_id = "earlier".to_owned());
    let plan = plan::plan(&pod(spec), &observed, &Backoff::default(), &Health::default(), now());
    assert_eq!(describe(&plan.actions), "stop pod");
}

/// The next status of a pod without a sandbox. Its deadline has passed.
fn status_after_deadline(mut spec: Value, mut old: Value, containers: &str) -> Value {
    spec["activeDeadlineSeconds"] = json!(60);
    old["startTime"] = json!("2026-01-01T00:00:00Z");
    let pod = Pod { status: Some(serde_json::from_value(old).unwrap()), ..pod(spec) };
    let (observed, health) = (observed(false, containers), Health::default());
    let plan = plan::plan(&pod, &observed, &Backoff::default(), &health, now());
    status::status(&pod, &observed, &plan, &health, &status::Context::default(), now())
}

#[test]
fn a_pod_that_has_ended_does_not_exceed_its_deadline() {
    let status =
        status_after_deadline(json!({"restartPolicy": "Never"}), json!({"phase": "Succeeded"}), "c:0:exited=0");
    assert_eq!((&status["phase"], &status["reason"]), (&json!("Succeeded"), &Value::Null));
}

#[test]
fn the_containers_of_a_failed_pod_do_not_wait() {
    let exit_codes = |status: Value| {
        let lists = ["initContainerStatuses", "containerStatuses"].map(|key| status[key].as_array());
        Value::from_iter(
            lists.into_iter().flatten().flatten().map(|one| one["state"]["terminated"]["exitCode"].clone()),
        )
    };
    let init = json!({"initContainers": [{"name": "i"}, {"name": "j"}]});
    let failed = json!({"phase": "Failed", "containerStatuses": [{"name": "c", "state": {"waiting": {}}}]});
    for (spec, old, containers, wanted) in [
        (json!({}), json!({}), "", json!([137])),
        (json!({}), failed, "", json!([137])),
        (init.clone(), json!({}), "", json!([137, null, null])),
        (init.clone(), json!({}), "i:0:exited=1", json!([1, null, null])),
        (init, json!({}), "i:0:exited=0 j:0:exited=0", json!([0, 0, 137])),
    ] {
        assert_eq!(exit_codes(status_after_deadline(spec, old, containers)), wanted, "{containers}");
    }
}
