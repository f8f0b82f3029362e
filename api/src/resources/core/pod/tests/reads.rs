//! Selectable fields and the columns of tables.

use super::*;

// proves: AM-13
#[test]
fn pods_can_be_selected_by_node_phase_and_address() {
    let mut pod = created(&Pod, with("nodeName", json!("n1")));
    pod["status"]["podIPs"] = json!([{"ip": "10.0.0.1"}]);
    let fields = Pod.fields(&pod);
    let of = |label: &str| fields.iter().find(|(key, _)| *key == label).map(|(_, value)| value.as_str());
    assert_eq!(of("spec.nodeName"), Some("n1"));
    assert_eq!(of("spec.hostNetwork"), Some("false"));
    assert_eq!(of("status.phase"), Some("Pending"));
    assert_eq!(of("status.podIP"), Some("10.0.0.1"));
    let labels: Vec<&str> = fields.iter().map(|(label, _)| *label).collect();
    assert_eq!(labels, Pod.field_labels());
    assert_eq!(Pod.field_label_error("spec.image"), "field label not supported: spec.image");
}

// proves: AM-30
#[test]
fn the_status_column_summarizes_the_containers() {
    let running = json!({"name": "a", "ready": true, "state": {"running": {}}});
    let waiting = |reason: &str| json!({"name": "a", "state": {"waiting": {"reason": reason}}});
    let ended =
        |code: i64, reason: &str| json!({"name": "a", "state": {"terminated": {"exitCode": code, "reason": reason}}});
    for (status, want) in [
        (json!({"phase": "Pending"}), "0/1 | Pending | 0"),
        (json!({"phase": "Running", "containerStatuses": [running]}), "1/1 | Running | 0"),
        (
            json!({"phase": "Pending", "containerStatuses": [waiting("ContainerCreating")]}),
            "0/1 | ContainerCreating | 0",
        ),
        (
            json!({"phase": "Running", "containerStatuses": [{"name": "a", "restartCount": 3,
                "state": {"waiting": {"reason": "CrashLoopBackOff"}},
                "lastState": {"terminated": {"finishedAt": "2026-01-01T00:04:55Z"}}}]}),
            "0/1 | CrashLoopBackOff | 3 (5s ago)",
        ),
        (json!({"phase": "Succeeded", "containerStatuses": [ended(0, "Completed")]}), "0/1 | Completed | 0"),
        (json!({"phase": "Failed", "containerStatuses": [ended(3, "")]}), "0/1 | ExitCode:3 | 0"),
        (
            json!({"phase": "Failed", "containerStatuses": [{"state": {"terminated": {"signal": 9}}}]}),
            "0/1 | Signal:9 | 0",
        ),
        (json!({"phase": "Failed", "reason": "Evicted"}), "0/1 | Evicted | 0"),
        (
            json!({"phase": "Running", "conditions": [{"type": "Ready", "status": "True"}],
                "containerStatuses": [ended(0, "Completed"), running]}),
            "1/1 | Running | 0",
        ),
        (json!({"phase": "Running", "containerStatuses": [ended(0, "Completed"), running]}), "1/1 | NotReady | 0"),
        (
            json!({"phase": "Failed", "containerStatuses": [ended(0, "Completed"), ended(1, "Error"), ended(2, "Late")]}),
            "0/1 | Error | 0",
        ),
        (
            json!({"phase": "Running", "containerStatuses": [ended(0, "Completed"), ended(1, "Error"), running]}),
            "1/1 | Error | 0",
        ),
    ] {
        let mut pod = pod();
        pod["status"] = status;
        let row = row(&Pod, &pod, "2026-01-01T00:05:00Z");
        assert_eq!(row, format!("web | {want} | 5m | <none> | <none> | <none> | <none>"));
    }
}

// proves: AM-30
#[test]
fn the_status_column_counts_init_containers_and_sidecars() {
    let init = |status: Value| {
        let mut pod = pod();
        pod["spec"]["initContainers"] = json!([{"name": "i"}, {"name": "s", "restartPolicy": "Always"}]);
        pod["status"] = json!({"phase": "Pending", "initContainerStatuses": status});
        row(&Pod, &pod, "2026-01-01T00:05:00Z").split(" | ").skip(1).take(3).collect::<Vec<_>>().join(" ")
    };
    let done = json!({"name": "i", "state": {"terminated": {"exitCode": 0}}});
    assert_eq!(init(json!([{"name": "i", "state": {"running": {}}}])), "0/2 Init:0/2 0");
    assert_eq!(
        init(json!([{"name": "i", "restartCount": 2, "state": {"waiting": {"reason": "CrashLoopBackOff"}}}])),
        "0/2 Init:CrashLoopBackOff 2"
    );
    assert_eq!(
        init(json!([{"name": "i", "state": {"terminated": {"exitCode": 1, "reason": "Error"}}}])),
        "0/2 Init:Error 0"
    );
    assert_eq!(
        init(json!([done, {"name": "s", "state": {"waiting": {"reason": "PodInitializing"}}}])),
        "0/2 Init:1/2 0"
    );
    assert_eq!(
        init(json!([done, {"name": "s", "started": true, "ready": true, "restartCount": 1, "state": {"running": {}}}])),
        "1/2 Pending 1"
    );
}

// proves: AM-30
#[test]
fn a_row_shows_deletion_node_and_readiness_gates() {
    let mut pod = with("nodeName", json!("n1"));
    pod["metadata"]["deletionTimestamp"] = json!("2026-01-01T00:00:30Z");
    pod["spec"]["readinessGates"] = json!([{"conditionType": "a"}, {"conditionType": "b"}]);
    pod["status"] = json!({
        "phase": "Running",
        "podIPs": [{"ip": "10.0.0.1"}],
        "nominatedNodeName": "n2",
        "conditions": [{"type": "b", "status": "True"}],
    });
    assert_eq!(row(&Pod, &pod, "2026-01-01T00:00:40Z"), "web | 0/1 | Terminating | 0 | 40s | 10.0.0.1 | n1 | n2 | 1/2");
    pod["status"]["phase"] = json!("Succeeded");
    assert_eq!(row(&Pod, &pod, "2026-01-01T00:00:40Z").split(" | ").nth(2), Some("Succeeded"));
    pod["status"]["reason"] = json!("NodeLost");
    assert_eq!(row(&Pod, &pod, "2026-01-01T00:00:40Z").split(" | ").nth(2), Some("Unknown"));
}
