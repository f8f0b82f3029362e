//! The status of containers that have ended, are replaced, or are lost by the runtime.

use super::*;
use crate::pods::stored;

#[test]
fn a_running_init_container_keeps_its_image_unless_it_is_a_sidecar() {
    for (policy, expected) in [(None, ""), (Some("Always"), "stop i:0:running, start c#0")] {
        let pod = pod(json!({"initContainers": [{"name": "i", "image": "new", "restartPolicy": policy}]}));
        let mut observed = observed(true, "i:0:running");
        observed.containers[0].annotations.insert(config::IMAGE_ANNOTATION.to_owned(), "old".to_owned());
        let plan = plan::plan(&pod, &observed, &Backoff::default(), &Health::default(), now());
        assert_eq!(describe(&plan.actions), expected);
    }
}

#[test]
fn a_sidecar_that_ends_holds_back_only_init_containers_whose_turn_has_not_come() {
    let init = json!({"initContainers": [{"name": "s", "restartPolicy": "Always"}, {"name": "i"}, {"name": "j"}]});
    check(init.clone(), true, "s:0:exited=1", "start s#1");
    check(init.clone(), true, "s:0:exited=1 i:0:exited=1", "start s#1, start i#1");
    check(init.clone(), true, "s:0:exited=1 i:0:exited=0", "start s#1, start j#0");
    check(init, true, "s:0:exited=1 i:0:exited=0 j:0:exited=0", "start s#1, start c#0");
}

/// The kernel may kill only a child of the main process, which then exits with 0.
#[test]
fn an_init_container_that_ran_out_of_memory_has_failed_with_any_exit_code() {
    for (policy, containers, actions, phase, is_initialised) in [
        ("Always", "i:0:exited=0", "start i#1", "Pending", false),
        ("OnFailure", "i:0:exited=0", "start i#1", "Pending", false),
        ("Never", "i:0:exited=0", "stop pod", "Failed", false),
        // The runtime may report the reason late.
        ("Never", "i:0:exited=0 c:0:running", "", "Running", true),
        ("OnFailure", "i:0:exited=0 c:0:exited=0", "stop pod", "Succeeded", true),
    ] {
        let pod = pod(json!({"restartPolicy": policy, "initContainers": [{"name": "i"}]}));
        let (mut observed, health) = (observed(true, containers), Health::default());
        let ended = observed.containers.iter_mut().filter(|one| one.state == ContainerState::Exited);
        ended.for_each(|one| one.reason = "OOMKilled".to_owned());
        let plan = plan::plan(&pod, &observed, &Backoff::default(), &health, now());
        assert_eq!(describe(&plan.actions), actions, "{policy} with {containers}");
        let status = status::status(&pod, &observed, &plan, &health, &Default::default(), now());
        assert_eq!(status["phase"], phase, "{policy} with {containers}");
        let condition = status["conditions"].as_array().unwrap().iter().find(|one| one["type"] == "Initialized");
        assert_eq!(condition.unwrap()["status"] == "True", is_initialised, "{policy} with {containers}");
    }
}

/// The API server would reject each later status in which such a container runs.
#[test]
fn a_container_that_is_restarted_despite_its_policy_is_not_reported_as_terminated() {
    let replaced = Health { replaced: ["c".to_owned()].into(), ..Health::default() };
    let with_init = json!({"restartPolicy": "OnFailure", "initContainers": [{"name": "i"}]});
    for (spec, containers, list, field) in [
        (with_init, "i:0:exited=0", "initContainerStatuses", "lastState"),
        (json!({"restartPolicy": "Never"}), "c:0:exited=137", "containerStatuses", "lastState"),
        (json!({"restartPolicy": "OnFailure"}), "c:0:exited=0", "containerStatuses", "lastState"),
        (json!({"restartPolicy": "OnFailure"}), "c:0:exited=1", "containerStatuses", "state"),
    ] {
        let (pod, mut observed) = (pod(spec), observed(true, containers));
        observed.containers[0].reason = "OOMKilled".to_owned();
        observed.containers[0].annotations.insert(config::IMAGE_ANNOTATION.to_owned(), "old".to_owned());
        let plan = plan::plan(&pod, &observed, &Backoff::default(), &replaced, now());
        let status = status::status(&pod, &observed, &plan, &replaced, &status::Context::default(), now());
        assert_eq!(status[list][0][field]["terminated"]["reason"], "OOMKilled", "{containers}");
    }
}

#[test]
fn an_init_container_that_runs_again_stays_terminated_unless_the_spec_allows_a_restart() {
    let restart_all = json!([{"action": "RestartAllContainers", "exitCodes": {"operator": "In", "values": [42]}}]);
    let stored = json!({"initContainerStatuses": [{"name": "i", "state": {"terminated": {"exitCode": 0}}}]});
    for (policy, init, expected) in [
        ("Always", json!({"name": "i"}), "running"),
        ("OnFailure", json!({"name": "i"}), "terminated"),
        ("Always", json!({"name": "i", "restartPolicy": "Never"}), "terminated"),
        ("Never", json!({"name": "i", "restartPolicy": "Always"}), "running"),
        ("Never", json!({"name": "i", "restartPolicy": "Never", "restartPolicyRules": restart_all}), "running"),
    ] {
        let mut pod = pod(json!({"restartPolicy": policy, "initContainers": [init]}));
        pod.status = serde_json::from_value(stored.clone()).unwrap();
        let (mut observed, health) = (observed(true, "i:1:running i:0:exited=0"), Health::default());
        observed.containers[1].sandbox_id = "earlier".to_owned();
        let plan = plan::plan(&pod, &observed, &Backoff::default(), &health, now());
        let status = status::status(&pod, &observed, &plan, &health, &status::Context::default(), now());
        assert!(status["initContainerStatuses"][0]["state"][expected].is_object(), "{policy}, {init}: {status}");
    }
}

/// The API server would reject the status of its next run.
#[test]
fn a_container_in_an_unknown_state_is_not_reported_as_completed() {
    let (pod, health) = (pod(json!({"restartPolicy": "OnFailure"})), Health::default());
    let observed = observed(false, "c:0:unknown");
    let plan = plan::plan(&pod, &observed, &Backoff::default(), &health, now());
    let status = status::status(&pod, &observed, &plan, &health, &status::Context::default(), now());
    assert_eq!(status["containerStatuses"][0]["state"], json!({"waiting": {"reason": "ContainerStatusUnknown"}}));
}

#[test]
fn a_container_that_has_ended_for_good_stays_terminated_when_the_runtime_loses_it() {
    let containers = json!([{"name": "a"}, {"name": "b"}]);
    let mut pod =
        pod(json!({"restartPolicy": "Never", "containers": containers, "ephemeralContainers": [{"name": "e"}]}));
    let state = json!({"terminated": {"exitCode": 0}});
    let stored = json!({"phase": "Succeeded", "containerStatuses": [{"name": "a", "state": state}],
        "ephemeralContainerStatuses": [{"name": "e", "state": state}]});
    pod.status = serde_json::from_value(stored).unwrap();
    let (observed, context) = (observed(false, "b:0:exited=0"), status::Context::default());
    let status = status::status(&pod, &observed, &plan::Plan::default(), &Health::default(), &context, now());
    assert_eq!(status["containerStatuses"][0]["state"], state);
    assert_eq!(status["ephemeralContainerStatuses"][0]["state"], state);
}

#[test]
fn an_interrupted_start_is_not_repeated_after_it_was_reported_as_final() {
    for (id, expected) in [("fake://c:0:exited=137", ContainerState::Exited), ("fake://old", ContainerState::Created)] {
        let mut pod = pod(json!({"restartPolicy": "Never"}));
        let stored = json!({"name": "c", "state": {"terminated": {"exitCode": 137, "containerID": id}}});
        pod.status = serde_json::from_value(json!({"containerStatuses": [stored]})).unwrap();
        let mut observed = observed(true, "c:0:exited=137");
        observed.containers[0].started_at = None;
        observed.containers[0].reason = "Error".to_owned();
        observed.reset_interrupted_starts(&pod, Timestamp::MAX);
        assert_eq!(observed.containers[0].state, expected, "{id}");
    }
}

#[test]
fn a_higher_restart_count_in_the_status_does_not_hide_the_container_of_the_runtime() {
    for (id, in_runtime, expected) in [
        ("c:0:running", "c:0:running", "c:0:running"),
        ("c:0:exited=0", "c:0:exited=0", "c:0:exited=0"),
        ("lost", "c:0:running", "c:0:running"),
        ("lost", "c:0:exited=0", "lost"),
    ] {
        let mut pod = pod(json!({"restartPolicy": "Never"}));
        let stored =
            json!({"name": "c", "containerID": format!("fake://{id}"), "restartCount": 1, "state": {"running": {}}});
        pod.status = serde_json::from_value(json!({"containerStatuses": [stored]})).unwrap();
        let mut observed = observed(true, in_runtime);
        stored::add_lost(&pod, &mut observed);
        let newest = observed.newest("c").unwrap();
        assert_eq!(
            (newest.id.as_str(), newest.attempt),
            (expected, u32::from(expected == "lost")),
            "{id}, {in_runtime}"
        );
    }
}
