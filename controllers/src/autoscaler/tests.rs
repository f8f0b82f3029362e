use super::behavior::ScalingHistory;
use super::controller::Controller;
use super::replicas::{Sample, Workload};
use super::report::{ACTIVE, AT_ZERO, Report};
use crate::Context;
use crate::discover::Kind;
use crate::testing::{context, context_with_events, posted_events, typed};
use api_client::Key;
use jiff::Timestamp;
use k8s_openapi::api::apps::v1::Deployment;
use k8s_openapi::api::core::v1::Pod;
use kube::client::Body;
use kube::core::ApiResource;
use parking_lot::Mutex;
use serde_json::{Value, json};
use std::collections::HashMap;
use std::sync::Arc;

fn at(seconds: i64) -> Timestamp {
    Timestamp::from_second(seconds).unwrap()
}

/// A pod that requests 100m of CPU, and is ready since its start or has never been.
fn pod(name: &str, ready: &str) -> Pod {
    let condition = json!({"type": "Ready", "status": ready, "lastTransitionTime": at(0).to_string()});
    typed(json!({"metadata": {"name": name, "namespace": "a", "labels": {"app": "web"}},
        "spec": {"containers": [{"name": "c", "resources": {"requests": {"cpu": "100m"}}}]},
        "status": {"phase": "Running", "startTime": at(0).to_string(), "conditions": [condition]}}))
}

// proves: CT-21
#[test]
fn unready_pods_and_missing_samples_dampen_a_change() {
    // The use of each pod in percent, for a target of 50. `?` has no sample, and `!` is unready.
    for (uses, expected) in [
        ("100 100", Some(4)),
        ("54 54", Some(2)),
        ("10 10 10 10", Some(1)),
        ("10 10 10 ?", Some(3)),
        ("40 ?", Some(2)),
        ("70 ? ?", Some(3)),
        ("200 !900", Some(4)),
        ("10 10 !900", Some(1)),
        ("? !10", None),
    ] {
        let (mut pods, mut samples) = (Vec::new(), HashMap::new());
        for (number, word) in uses.split(' ').enumerate() {
            pods.push(Arc::new(pod(&number.to_string(), if word.starts_with('!') { "False" } else { "True" })));
            let value = word.trim_start_matches('!').parse().ok();
            samples.extend(value.map(|value| (number.to_string(), Sample { value, since_seconds: 990 })));
        }
        let replicas = pods.len() as i32;
        let workload = Workload { replicas, existing: replicas, pods, tolerated: 0.9..=1.1, now: at(1000) };
        let proposal = workload.by_pods(&samples, &typed(json!({"averageUtilization": 50})), "cpu", None);
        assert_eq!(proposal.ok().map(|(replicas, _)| replicas), expected, "{uses}");
    }
}

// proves: CT-21
#[test]
fn windows_and_policies_limit_the_speed_of_changes() {
    let rules = |select: &str, window: i32| {
        let policies = json!([{"type": "Pods", "value": 2, "periodSeconds": 200}, {"type": "Percent", "value": 50, "periodSeconds": 200}]);
        let rules = json!({"selectPolicy": select, "stabilizationWindowSeconds": window, "policies": policies});
        json!({"scaleUp": rules, "scaleDown": rules})
    };
    // From 10 replicas on, one step every 100 s.
    for (behavior, recommended, expected) in [
        (Value::Null, 99, [20, 40, 50, 50]),
        (Value::Null, 0, [10, 10, 10, 1]),
        (rules("Max", 0), 99, [15, 15, 23, 23]),
        (rules("Min", 0), 99, [12, 12, 14, 14]),
        (rules("Max", 0), 1, [5, 5, 2, 2]),
        (rules("Max", 150), 11, [10, 10, 11, 11]),
        (rules("Disabled", 0), 1, [10, 10, 10, 10]),
    ] {
        let (mut history, mut current) = (ScalingHistory::default(), 10);
        let found = [0, 100, 200, 300].map(|now| {
            let next = history
                .decide(&typed(json!({"maxReplicas": 50, "behavior": behavior})), current, recommended, now)
                .replicas;
            history.record_change(next - std::mem::replace(&mut current, next), now);
            next
        });
        assert_eq!(found, expected, "{behavior} {recommended}");
    }
}

/// Responses for a Deployment with the pods p and q.
fn respond(uri: &str) -> Value {
    let usage = |name| {
        let containers = json!([{"name": "c", "usage": {"cpu": "75000000n"}}]);
        json!({"metadata": {"name": name}, "timestamp": at(1000).to_string(), "window": "15s", "containers": containers})
    };
    let values = json!({"items": (["p", "q"].map(|name| json!({"describedObject": {"name": name}, "value": "30"})))});
    match uri.trim_end_matches('?').replace("/namespaces/a/", " ").as_str() {
        "/apis/apps/v1 deployments/web/scale" => {
            json!({"spec": {"replicas": 2}, "status": {"replicas": 2, "selector": "app=web"}})
        }
        "/apis/apps/v1 deployments/bare/scale" => json!({"spec": {"replicas": 2}, "status": {"replicas": 2}}),
        "/apis/metrics.k8s.io/v1beta1 pods?labelSelector=app%3Dweb" => json!({"items": [usage("p"), usage("q")]}),
        "/apis/custom.metrics.k8s.io/v1beta1 pods/*/load?labelSelector=app%3Dweb&metricLabelSelector="
        | "/apis/custom.metrics.k8s.io/v1beta2 deployments.apps/web/load?labelSelector=&metricLabelSelector="
        | "/apis/external.metrics.k8s.io/v1beta1 a%3Fb?labelSelector=k%3Dv" => values,
        _ => json!({}),
    }
}

// proves: CT-21
#[tokio::test]
async fn the_highest_metric_sets_the_scale_and_an_unknown_one_prevents_scaling_down() {
    let web = json!({"apiVersion": "apps/v1", "kind": "Deployment", "name": "web"});
    let resource = |name, percent| json!({"type": "Resource", "resource": {"name": name, "target": {"averageUtilization": percent}}});
    let (load, each) = (json!({"name": "load"}), json!({"averageValue": "15"}));
    let both = json!({"type": "Value", "value": "20", "averageValue": "1"});
    let external = json!({"name": "a?b", "selector": {"matchLabels": {"k": "v"}}});
    for (metrics, replicas, reason) in [
        (json!([resource("cpu", 50), resource("memory", 50)]), Some(3), "ValidMetricFound"),
        (json!([resource("cpu", 500), resource("memory", 50)]), None, "FailedGetResourceMetric"),
        (json!([resource("cpu", 50), {"pods": {"metric": load, "target": each}}]), Some(4), "ValidMetricFound"),
        (
            json!([{"object": {"describedObject": web, "metric": load, "target": {"value": "20"}}}]),
            Some(3),
            "ValidMetricFound",
        ),
        (json!([{"object": {"describedObject": web, "metric": load, "target": both}}]), Some(3), "ValidMetricFound"),
        (json!([{"external": {"metric": external, "target": each}}]), Some(4), "ValidMetricFound"),
    ] {
        let written = Arc::new(Mutex::new(Vec::<Value>::new()));
        let log = Arc::clone(&written);
        let service = tower::service_fn(move |request: http::Request<Body>| {
            let (response, log) = (respond(&request.uri().to_string()), Arc::clone(&log));
            async move {
                let body = request.into_body().collect_bytes().await?;
                log.lock().extend(serde_json::from_slice::<Value>(&body).ok());
                Ok::<_, kube::Error>(http::Response::new(Body::from(response.to_string().into_bytes())))
            }
        });
        let context = context(&kube::Client::new(service, "a"));
        ["p", "q"].into_iter().for_each(|name| context.informers.pods.apply(pod(name, "True")));
        let controller = Controller::new(&context);
        let kinds = [Kind {
            resource: ApiResource::erase::<Deployment>(&()),
            namespaced: true,
            is_preferred: true,
            verbs: vec![],
        }];
        for (name, replicas, reason) in [("first", replicas, reason), ("second", None, "AmbiguousSelector")] {
            let spec = json!({"scaleTargetRef": web, "maxReplicas": 9, "metrics": metrics});
            context
                .informers
                .autoscalers
                .apply(typed(json!({"metadata": {"name": name, "namespace": "a"}, "spec": spec})));
            controller.reconcile(&Key::new("a", name), &kinds, at(1000)).await.unwrap();
            let status = written.lock().pop().unwrap()["status"].take();
            assert_eq!(status["conditions"][1]["reason"], reason, "{status}");
            assert_eq!(written.lock().pop().and_then(|scale| scale["spec"]["replicas"].as_i64()), replicas, "{status}");
        }
    }
}

/// The number of polls in one sync of an autoscaler with this many invalid metrics.
async fn polls_with_metrics(count: usize) -> usize {
    polls_with(vec![json!({"type": "Unknown"}); count], |_| {}).await
}

/// `on_request` gets the URI of each request.
async fn polls_with(metrics: Vec<Value>, on_request: impl Fn(&str) + Send + 'static) -> usize {
    let service = tower::service_fn(move |request: http::Request<Body>| {
        on_request(&request.uri().to_string());
        let body = Body::from(respond(&request.uri().to_string()).to_string().into_bytes());
        std::future::ready(Ok::<_, kube::Error>(http::Response::new(body)))
    });
    let context = context(&kube::Client::new(service, "a"));
    let web = json!({"apiVersion": "apps/v1", "kind": "Deployment", "name": "web"});
    let spec = json!({"scaleTargetRef": web, "maxReplicas": 9, "metrics": metrics});
    context.informers.autoscalers.apply(typed(json!({"metadata": {"name": "h", "namespace": "a"}, "spec": spec})));
    let resource = ApiResource::erase::<Deployment>(&());
    let kinds = [Kind { resource, namespaced: true, is_preferred: true, verbs: Vec::new() }];
    let (controller, key) = (Controller::new(&context), Key::new("a", "h"));
    let (outcome, polls) = crate::testing::count_polls(controller.reconcile(&key, &kinds, at(1000))).await;
    outcome.unwrap();
    polls
}

#[tokio::test]
async fn metrics_that_fail_without_a_request_do_not_hold_the_thread() {
    let polls = polls_with_metrics(100).await;
    assert!(polls > 100, "{polls}");
}

#[tokio::test]
async fn metrics_beyond_the_limit_are_not_read() {
    let polls = polls_with_metrics(5000).await;
    assert!((128..1000).contains(&polls), "{polls}");
}

#[test]
fn the_use_of_memory_has_binary_units() {
    let pods = vec![Arc::new(pod("p", "True"))];
    let workload = Workload { replicas: 1, existing: 1, pods, tolerated: 0.9..=1.1, now: at(1000) };
    let samples = HashMap::from([("p".to_owned(), Sample { value: 104_857_600_000.0, since_seconds: 990 })]);
    let (_, current) = workload.by_pods(&samples, &typed(json!({"averageValue": "200Mi"})), "memory", None).unwrap();
    assert_eq!(current.average_value.unwrap().0, "100Mi");
}

#[tokio::test(start_paused = true)]
async fn the_first_failed_metric_or_a_missing_selector_is_reported() {
    let metrics = json!([{"type": "External", "external": {"metric": {"name": "q"}, "target": {"value": "1"}}},
        {"type": "Resource", "resource": {"name": "memory", "target": {"averageUtilization": 50}}}]);
    let invalid = "FailedComputeMetricsReplicas invalid metrics (2 invalid out of 2), first error is: failed to get q external \
                   metric value: failed to get external metric q: unable to get external metric a/q/nil: no metrics returned \
                   from external metrics API";
    for (target, reason, event) in [
        ("web", "FailedGetExternalMetric", invalid),
        ("bare", "InvalidSelector", "SelectorRequired selector is required"),
    ] {
        let written = Arc::new(Mutex::new(Value::Null));
        let last = Arc::clone(&written);
        let service = tower::service_fn(move |request: http::Request<Body>| {
            let (response, last) = (respond(&request.uri().to_string()), Arc::clone(&last));
            async move {
                let body = request.into_body().collect_bytes().await?;
                *last.lock() = serde_json::from_slice::<Value>(&body).unwrap_or_default();
                Ok::<_, kube::Error>(http::Response::new(Body::from(response.to_string().into_bytes())))
            }
        });
        let (context, server) = context_with_events(&kube::Client::new(service, "a"));
        let target = json!({"apiVersion": "apps/v1", "kind": "Deployment", "name": target});
        let spec = json!({"scaleTargetRef": target, "maxReplicas": 9, "metrics": metrics});
        context.informers.autoscalers.apply(typed(json!({"metadata": {"name": "h", "namespace": "a"}, "spec": spec})));
        let resource = ApiResource::erase::<Deployment>(&());
        let kinds = [Kind { resource, namespaced: true, is_preferred: true, verbs: Vec::new() }];
        Controller::new(&context).reconcile(&Key::new("a", "h"), &kinds, at(1000)).await.unwrap();
        let events = posted_events(&server).await;
        assert!(events.contains(&format!("horizontal-pod-autoscaler {event}")), "{events:?}");
        assert_eq!(written.lock()["status"]["conditions"][1]["reason"], reason);
    }
}

/// A client for which the Deployment `bare` has this selector.
fn client_with_selector(selector: String) -> kube::Client {
    let service = tower::service_fn(move |request: http::Request<Body>| {
        let mut response = respond(&request.uri().to_string());
        if request.uri().path().ends_with("/bare/scale") {
            response["status"]["selector"] = json!(selector);
        }
        std::future::ready(Ok::<_, kube::Error>(http::Response::new(Body::from(response.to_string().into_bytes()))))
    });
    kube::Client::new(service, "a")
}

/// Adds an autoscaler of the Deployment `target`, and syncs it.
async fn add_and_sync(context: &Context, controller: &Controller, name: &str, target: &str) {
    let target = json!({"apiVersion": "apps/v1", "kind": "Deployment", "name": target});
    let spec = json!({"scaleTargetRef": target, "maxReplicas": 9});
    context.informers.autoscalers.apply(typed(json!({"metadata": {"name": name, "namespace": "a"}, "spec": spec})));
    let resource = ApiResource::erase::<Deployment>(&());
    let kinds = [Kind { resource, namespaced: true, is_preferred: true, verbs: Vec::new() }];
    controller.reconcile(&Key::new("a", name), &kinds, at(1000)).await.unwrap();
}

#[tokio::test]
async fn long_selectors_of_other_autoscalers_are_not_compared_with_each_pod() {
    let long = (0..9000).map(|number| format!("!k{number}")).collect::<Vec<_>>().join(",") + ",z";
    let context = context(&client_with_selector(long));
    let controller = Controller::new(&context);
    for number in 0..10 {
        add_and_sync(&context, &controller, &format!("long{number}"), "bare").await;
    }
    (0..1000).for_each(|number| context.informers.pods.apply(pod(&number.to_string(), "True")));
    for _ in 0..50 {
        add_and_sync(&context, &controller, "web", "web").await;
    }
}

#[tokio::test]
async fn the_search_for_a_second_autoscaler_does_not_hold_the_thread() {
    let selector = (0..200).map(|number| format!("!{number},")).collect::<String>() + "z";
    let context = context(&client_with_selector(selector));
    let controller = Controller::new(&context);
    for number in 0..50 {
        add_and_sync(&context, &controller, &format!("other{number}"), "bare").await;
    }
    (0..100).for_each(|number| context.informers.pods.apply(pod(&number.to_string(), "True")));
    let ((), polls) = crate::testing::count_polls(add_and_sync(&context, &controller, "web", "web")).await;
    assert!(polls > 100, "{polls}");
}

#[tokio::test]
async fn a_workload_is_scaled_to_zero_only_after_the_status_has_recorded_it() {
    for (status_code, scale_code, expected) in [
        (200, 200, "version 1 at zero; scale; version 2 at zero, scaled"),
        (409, 200, "version 1 at zero; version 1"),
        (200, 403, "version 1 at zero; scale; version 2"),
        (200, 500, "version 1 at zero; scale; version 2 at zero"),
        // The write was stored despite the error.
        (200, 409, "version 1 at zero; scale; version 2 at zero, scaled"),
        (200, 504, "version 1 at zero; scale; version 2 at zero, scaled"),
        (200, 429, "version 1 at zero; scale; version 2 at zero"),
    ] {
        let written = Arc::new(Mutex::new(Vec::new()));
        let log = Arc::clone(&written);
        let service = tower::service_fn(move |request: http::Request<Body>| {
            let (uri, log) = (request.uri().to_string(), Arc::clone(&log));
            async move {
                let body = request.into_body().collect_bytes().await?;
                let (code, response) = match serde_json::from_slice::<Value>(&body) {
                    Ok(mut autoscaler) if uri.contains("/status") => {
                        let conditions = autoscaler["status"]["conditions"].as_array().unwrap();
                        let is_at_zero = conditions.iter().any(|one| one["type"] == AT_ZERO && one["status"] == "True");
                        let version = std::mem::replace(&mut autoscaler["metadata"]["resourceVersion"], json!("2"));
                        let suffix = if is_at_zero { " at zero" } else { "" };
                        let scaled = if autoscaler["status"]["lastScaleTime"].is_string() { ", scaled" } else { "" };
                        log.lock().push(format!("version {}{suffix}{scaled}", version.as_str().unwrap()));
                        (status_code, autoscaler)
                    }
                    Ok(scale) => {
                        log.lock().push("scale".to_owned());
                        (scale_code, scale)
                    }
                    Err(_) if uri.contains("external") => (200, json!({"items": [{"value": "0"}]})),
                    Err(_) if !log.lock().is_empty() => (200, json!({"spec": {"replicas": 0}})),
                    Err(_) => (200, respond(&uri)),
                };
                let response = if code == 200 { response } else { json!({"status": "Failure", "code": code}) };
                let body = Body::from(response.to_string().into_bytes());
                Ok::<_, kube::Error>(http::Response::builder().status(code).body(body).unwrap())
            }
        });
        let context = context(&kube::Client::new(service, "a"));
        let at_once =
            json!({"stabilizationWindowSeconds": 0, "policies": [{"type": "Pods", "value": 9, "periodSeconds": 1}]});
        let spec = json!({"scaleTargetRef": {"apiVersion": "apps/v1", "kind": "Deployment", "name": "web"},
            "minReplicas": 0, "maxReplicas": 9, "behavior": {"scaleDown": at_once},
            "metrics": [{"external": {"metric": {"name": "q"}, "target": {"averageValue": "1"}}}]});
        let metadata = json!({"name": "h", "namespace": "a", "resourceVersion": "1"});
        context.informers.autoscalers.apply(typed(json!({"metadata": metadata, "spec": spec})));
        let resource = ApiResource::erase::<Deployment>(&());
        let kinds = [Kind { resource, namespaced: true, is_preferred: true, verbs: Vec::new() }];
        Controller::new(&context).reconcile(&Key::new("a", "h"), &kinds, at(1000)).await.unwrap();
        assert_eq!(written.lock().join("; "), expected, "{status_code} {scale_code}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_second_autoscaler_of_a_large_workload_is_found_among_many() {
    let (context, server) = context_with_events(&client_with_selector("app=db".to_owned()));
    let controller = Controller::new(&context);
    for number in 0..60 {
        add_and_sync(&context, &controller, &format!("db{number}"), "bare").await;
    }
    (0..1000).for_each(|number| context.informers.pods.apply(pod(&number.to_string(), "True")));
    for name in ["web1", "web2"] {
        add_and_sync(&context, &controller, name, "web").await;
    }
    let events = posted_events(&server).await;
    assert!(events.iter().any(|event| event.ends_with("multiple HPAs: [a/web2 a/web1]")), "{events:?}");
}

#[tokio::test(start_paused = true)]
async fn the_metrics_of_pods_are_read_in_pieces() {
    let server = api_client::testing::Server::default();
    let (client, deadline) = (server.client(), tokio::time::Instant::now() + std::time::Duration::from_secs(15));
    let workload = Workload { replicas: 1, existing: 1, pods: Vec::new(), tolerated: 0.9..=1.1, now: at(0) };
    let reader = super::metrics::Reader {
        client: &client,
        kinds: &[],
        namespace: "a",
        selector: "a",
        workload,
        deadline,
        pod_metrics: Default::default(),
    };
    let metric = crate::testing::typed(json!({"resource": {"name": "cpu", "target": {"averageUtilization": 50}}}));
    let pods = "/apis/metrics.k8s.io/v1beta1/namespaces/a/pods";
    let outcome = crate::testing::assert_reads_in_pieces(&server, pods, reader.measure(&metric)).await;
    assert!(outcome.is_err_and(|error| error.contains("no pods returned by selector")));
}

#[test]
fn a_long_selector_is_truncated_in_a_condition() {
    let (autoscaler, recorder) = (Default::default(), api_client::Recorder::disconnected("test"));
    let mut report = Report::new(&autoscaler, &recorder, at(0));
    report.set(ACTIVE, false, ("AmbiguousSelector", &"x".repeat(64_000)));
    assert_eq!(report.status.conditions.unwrap()[0].message.as_ref().unwrap().len(), 4096);
}

#[tokio::test(start_paused = true)]
async fn an_autoscaler_is_retried_in_its_period_after_many_errors() {
    let server = api_client::testing::Server::default();
    server.fail_requests(Some(500));
    let context = context(&server.client());
    super::controller::start(&context);
    let spec = json!({"scaleTargetRef": {"kind": "Deployment", "name": "web"}, "maxReplicas": 9});
    context.informers.autoscalers.apply(typed(json!({"metadata": {"name": "h", "namespace": "a"}, "spec": spec})));
    for minute in 0..20 {
        tokio::time::sleep(std::time::Duration::from_secs(60)).await;
        assert!(!server.requests().is_empty(), "minute {minute}");
    }
}

#[tokio::test]
async fn the_resource_metrics_of_an_autoscaler_share_one_request() {
    let lists = Arc::new(std::sync::atomic::AtomicUsize::new(0));
    let counted = Arc::clone(&lists);
    let metric = json!({"type": "Resource", "resource": {"name": "cpu", "target": {"averageUtilization": 50}}});
    polls_with(vec![metric; 100], move |uri| {
        counted.fetch_add(usize::from(uri.starts_with("/apis/metrics.k8s.io")), std::sync::atomic::Ordering::SeqCst);
    })
    .await;
    assert_eq!(lists.load(std::sync::atomic::Ordering::SeqCst), 1);
}

#[test]
fn the_overhead_counts_for_a_pod_with_its_own_request() {
    let mut pod = pod("p", "True");
    pod.spec =
        typed(json!({"containers": [], "resources": {"requests": {"cpu": "500m"}}, "overhead": {"cpu": "250m"}}));
    let workload =
        Workload { replicas: 1, existing: 1, pods: vec![Arc::new(pod)], tolerated: 0.9..=1.1, now: at(1000) };
    let samples = HashMap::from([("p".to_owned(), Sample { value: 450.0, since_seconds: 990 })]);
    let (_, current) = workload.by_pods(&samples, &typed(json!({"averageUtilization": 50})), "cpu", None).unwrap();
    assert_eq!(current.average_utilization, Some(60));
}
