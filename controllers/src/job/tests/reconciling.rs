//! Tests of the Job controller against an in-memory server, with informers that the tests update.

use super::super::controller::Controller;
use crate::testing;
use api_client::Key;
use api_client::testing::Server;
use serde_json::{Value, json};
use std::sync::atomic::Ordering;

const JOB: &str = "/apis/batch/v1/namespaces/a/jobs/j";
const POD: &str = "/api/v1/namespaces/a/pods/p";

fn job(spec: Value) -> Value {
    let mut job = json!({"apiVersion": "batch/v1", "kind": "Job", "metadata": {"name": "j", "namespace": "a", "uid": "j"},
        "spec": {"completions": 1, "selector": {"matchLabels": {"job": "j"}}, "template": {}}});
    job["spec"].as_object_mut().unwrap().extend(spec.as_object().unwrap().clone());
    job
}

fn pod(phase: &str, finalizers: &[&str]) -> Value {
    let owner = json!({"apiVersion": "batch/v1", "kind": "Job", "name": "j", "uid": "j", "controller": true});
    json!({"apiVersion": "v1", "kind": "Pod", "status": {"phase": phase},
        "metadata": {"name": "p", "namespace": "a", "uid": "p", "labels": {"job": "j"}, "finalizers": finalizers, "ownerReferences": [owner]}})
}

fn key() -> Key {
    Key::new("a", "j")
}

// proves: CT-06
#[tokio::test(start_paused = true)]
async fn a_succeeded_pod_is_listed_released_and_counted_in_this_order() {
    let server = Server::with([(JOB, job(json!({}))), (POD, pod("Succeeded", &["batch.kubernetes.io/job-tracking"]))]);
    let context = testing::context(&server.client());
    let controller = Controller::new(&context);
    context.informers.jobs.apply(serde_json::from_value(server.get(JOB).unwrap()).unwrap());
    context.informers.pods.apply(serde_json::from_value(server.get(POD).unwrap()).unwrap());
    controller.reconcile(key()).await.unwrap();
    let status = format!("PUT {JOB}/status");
    assert_eq!(server.writes(), [status.clone(), format!("PATCH {POD}"), status]);
    let status = &server.get(JOB).unwrap()["status"];
    assert_eq!((&status["succeeded"], &status["uncountedTerminatedPods"]), (&json!(1), &json!({})));
    let conditions: Vec<&Value> = status["conditions"].as_array().unwrap().iter().map(|one| &one["type"]).collect();
    assert_eq!(conditions, ["SuccessCriteriaMet", "Complete"]);
    assert_eq!(server.get(POD).unwrap()["metadata"]["finalizers"], json!([]));
    controller.reconcile(key()).await.unwrap();
    assert_eq!(server.writes(), [""; 0], "the informers do not show the writes yet");
}

// proves: CT-06
#[tokio::test(start_paused = true)]
async fn a_job_of_another_manager_is_left_alone() {
    let server = Server::with([(JOB, job(json!({"managedBy": "example.com/queue"})))]);
    let context = testing::context(&server.client());
    context.informers.jobs.apply(serde_json::from_value(server.get(JOB).unwrap()).unwrap());
    Controller::new(&context).reconcile(key()).await.unwrap();
    assert_eq!(server.writes(), [""; 0]);
}

// proves: CT-06
#[tokio::test(start_paused = true)]
async fn pods_without_a_job_lose_the_finalizer() {
    let tracking = "batch.kubernetes.io/job-tracking";
    let mut free = pod("Running", &[tracking, "other"]);
    free["metadata"]["ownerReferences"] = json!([]);
    for (pod, job, is_released) in [
        (pod("Running", &[tracking, "other"]), None, true),
        (pod("Running", &[tracking, "other"]), Some(job(json!({}))), false),
        (free, Some(job(json!({}))), true),
    ] {
        let server = Server::with([(POD, pod)]);
        job.into_iter().for_each(|job| server.put(JOB, job));
        let context = testing::context(&server.client());
        let controller = Controller::new(&context);
        context.informers.pods.apply(serde_json::from_value(server.get(POD).unwrap()).unwrap());
        let pod = controller.orphans.queue.next().await;
        controller.orphans.reconcile(pod).await.unwrap();
        let left = if is_released { json!(["other"]) } else { json!([tracking, "other"]) };
        assert_eq!(server.get(POD).unwrap()["metadata"]["finalizers"], left);
    }
}

#[tokio::test(start_paused = true)]
async fn few_pods_with_a_large_template_are_created_at_a_time() {
    for (bytes, expected) in [(1, 4), (300_000, 3), (600_000, 1)] {
        for mode in ["NonIndexed", "Indexed"] {
            let template = json!({"metadata": {"labels": {"job": "j"}, "annotations": {"note": "x".repeat(bytes)}}, "spec": {"containers": []}});
            let spec = json!({"parallelism": 7, "completions": 7, "completionMode": mode, "template": template});
            let server = Server::with([(JOB, job(spec))]);
            let (client, most) = testing::slow_client(&server);
            let context = testing::context(&client);
            context.informers.jobs.apply(serde_json::from_value(server.get(JOB).unwrap()).unwrap());
            Controller::new(&context).reconcile(key()).await.unwrap();
            let created = server.writes().iter().filter(|write| *write == "POST /api/v1/namespaces/a/pods").count();
            assert_eq!((created, most.load(Ordering::SeqCst)), (7, expected), "{mode}, {bytes} bytes");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn the_name_of_an_owner_cannot_start_a_watch() {
    let mut pod = pod("Running", &["batch.kubernetes.io/job-tracking"]);
    pod["metadata"]["ownerReferences"][0]["name"] = json!("?watch=1");
    let server = Server::with([(POD, pod.clone())]);
    let context = testing::context(&server.client());
    context.informers.pods.apply(testing::typed(pod));
    let outcome = Controller::new(&context).orphans.reconcile(Key::new("a", "p")).await;
    assert_eq!(server.requests()[0], "GET /apis/batch/v1/namespaces/a/jobs/%3Fwatch=1");
    outcome.unwrap();
}

#[tokio::test]
async fn the_pods_of_a_finished_job_are_not_read_at_each_update() {
    let context = testing::context(&Server::default().client());
    let controller = Controller::new(&context);
    let (queue, mut job) = (&controller.orphans.queue, job(json!({})));
    context.informers.jobs.apply(testing::typed(job.clone()));
    context.informers.pods.apply(testing::typed(pod("Pending", &["batch.kubernetes.io/job-tracking"])));
    assert!(queue.is_empty());
    job["status"] = json!({"conditions": [{"type": "Complete", "status": "True"}]});
    job["metadata"]["resourceVersion"] = json!("1");
    context.informers.jobs.apply(testing::typed(job.clone()));
    assert_eq!(queue.len(), 1);
    queue.done(&queue.next().await);
    job["metadata"]["resourceVersion"] = json!("2");
    context.informers.jobs.apply(testing::typed(job));
    assert!(queue.is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_suspension_deletes_the_other_pods_if_one_keeps_its_finalizer() {
    const OTHER: &str = "/api/v1/namespaces/a/pods/other";
    let (running, mut other) = [(); 2].map(|()| pod("Running", &["batch.kubernetes.io/job-tracking"])).into();
    (other["metadata"]["name"], other["metadata"]["uid"]) = (json!("other"), json!("other"));
    let server = Server::with([(JOB, job(json!({"suspend": true}))), (POD, running), (OTHER, other)]);
    let context = testing::context(&server.client());
    context.informers.jobs.apply(testing::typed(server.get(JOB).unwrap()));
    [POD, OTHER].iter().for_each(|path| context.informers.pods.apply(testing::typed(server.get(path).unwrap())));
    // The patch of this pod conflicts.
    server.put(POD, json!({"metadata": {"name": "p", "uid": "replaced"}}));
    Controller::new(&context).reconcile(key()).await.unwrap_err();
    let deletions: Vec<String> = server.writes().into_iter().filter(|write| write.starts_with("DELETE")).collect();
    assert_eq!(deletions, [format!("DELETE {OTHER}")]);
}

#[tokio::test(start_paused = true)]
async fn a_job_is_queued_at_its_deadline_also_if_a_request_fails() {
    for failing in ["/pods", "/status"] {
        let server = Server::with([(JOB, job(json!({"activeDeadlineSeconds": 5})))]);
        let own = server.clone();
        let client =
            testing::client_with(&server, move |_, path| own.fail_requests(path.ends_with(failing).then_some(403)));
        let context = testing::context(&client);
        let controller = Controller::new(&context);
        context.informers.jobs.apply(testing::typed(server.get(JOB).unwrap()));
        let queued = controller.queue.next().await;
        controller.reconcile(key()).await.unwrap_err();
        controller.queue.done(&queued);
        let next = tokio::time::timeout(std::time::Duration::from_secs(6), controller.queue.next()).await;
        assert_eq!(next.ok(), Some(key()));
    }
}

#[tokio::test(start_paused = true)]
async fn a_pod_keeps_its_finalizer_while_jobs_are_switched_off() {
    let server = Server::default();
    server.serve_no_kinds();
    let context = testing::context(&server.client());
    context.informers.pods.apply(testing::typed(pod("Succeeded", &["batch.kubernetes.io/job-tracking"])));
    let outcome = Controller::new(&context).orphans.reconcile(Key::new("a", "p")).await;
    assert_eq!(server.requests(), [format!("GET {JOB}")]);
    assert!(outcome.is_err(), "the pod is not checked again");
}
