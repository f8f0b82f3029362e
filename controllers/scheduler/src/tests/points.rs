//! Tests with a plugin that takes part in every extension point, and tests of the metrics.

use crate::framework::profile::Weighted;
use crate::framework::{
    Cycle, CycleState, DEFAULT_PROFILE, Failure, Permit, Plugin, Profile, Rejection, Remedy, Step, Unschedulable,
};
use crate::node_view::NodeView;
use crate::pod_info::PodInfo;
use crate::queue::{Backoff, SchedulingQueue};
use crate::snapshot::Snapshot;
use crate::testing::{Bench, pod, queue};
use parking_lot::Mutex;
use std::cmp::Ordering;
use std::sync::Arc;
use tokio::time::Instant;

/// Records the points at which it is called, and rejects at the point `rejects_at`.
struct RecordingPlugin {
    name: &'static str,
    log: Arc<Mutex<Vec<String>>>,
    rejects_at: &'static str,
}

impl RecordingPlugin {
    fn at(&self, point: &str) -> Result<(), Rejection> {
        let mut log = self.log.lock();
        let entry = format!("{} {point}", self.name);
        if log.last() != Some(&entry) {
            log.push(entry);
        }
        if self.rejects_at == point { Err(Rejection::resolvable(format!("no at {point}"))) } else { Ok(()) }
    }

    fn step(&self, point: &str) -> Result<(), Failure> {
        self.at(point).map_err(|rejection| Failure::new(rejection.reasons.join(" ")))
    }
}

impl Plugin for RecordingPlugin {
    fn name(&self) -> &'static str {
        self.name
    }

    fn pre_enqueue(&self, _: &PodInfo) -> Result<(), Rejection> {
        self.at("PreEnqueue")
    }

    fn queue_sort(&self, left: &PodInfo, right: &PodInfo) -> Option<Ordering> {
        self.at("QueueSort").ok()?;
        // Reverse order by name shows that this plugin sorts.
        Some(right.uid().cmp(left.uid()))
    }

    fn pre_filter(&self, _: &mut CycleState, _: &PodInfo, _: &Snapshot) -> Result<(), Rejection> {
        self.at("PreFilter")
    }

    fn filter(&self, _: &CycleState, _: &PodInfo, _: &NodeView) -> Result<(), Rejection> {
        self.at("Filter")
    }

    fn post_filter(&self, _: &Cycle, _: &mut Unschedulable) -> (String, Remedy) {
        let _ = self.at("PostFilter");
        ("nothing helps".to_owned(), Remedy::None)
    }

    fn pre_score(&self, _: &mut CycleState, _: &PodInfo, _: &Snapshot, _: &[usize]) -> bool {
        self.at("PreScore").is_ok()
    }

    fn score(&self, _: &CycleState, _: &PodInfo, node: &NodeView) -> i64 {
        let _ = self.at("Score");
        if node.info.name() == "b" { 1 } else { 0 }
    }

    fn normalize(&self, _: &mut [i64]) {
        let _ = self.at("NormalizeScore");
    }

    fn reserve(&self, _: &PodInfo, _: &str) -> Result<(), Rejection> {
        self.at("Reserve")
    }

    fn unreserve(&self, _: &PodInfo, _: &str) {
        let _ = self.at("Unreserve");
    }

    fn permit(&self, _: &PodInfo, _: &str) -> Result<Permit, Rejection> {
        self.at("Permit")?;
        if self.rejects_at == "wait" {
            return Ok(Permit::Wait(Box::pin(std::future::ready(self.step("wait")))));
        }
        Ok(Permit::Allow)
    }

    fn pre_bind<'a>(&'a self, _: &'a PodInfo, _: &'a str) -> Step<'a> {
        Box::pin(async { self.step("PreBind") })
    }

    fn bind<'a>(&'a self, _: &'a PodInfo, _: &'a str) -> Option<Step<'a>> {
        Some(Box::pin(async { self.step("Bind") }))
    }

    fn post_bind(&self, _: &PodInfo, _: &str) {
        let _ = self.at("PostBind");
    }
}

/// Two recording plugins, of which the second rejects at one point.
fn profile(rejects_at: &'static str) -> (Profile, Arc<Mutex<Vec<String>>>) {
    let log = Arc::new(Mutex::new(Vec::new()));
    let recording = |name, rejects_at| {
        let plugin: Arc<dyn Plugin> = Arc::new(RecordingPlugin { name, log: Arc::clone(&log), rejects_at });
        Weighted { plugin, weight: 1 }
    };
    (Profile::new(DEFAULT_PROFILE, |_| vec![recording("1", ""), recording("2", rejects_at)]), log)
}

/// Takes one pod from the queue to its node, with the same steps as the scheduler.
async fn schedule_pod(profile: &Profile) -> Result<String, String> {
    let mut queue = SchedulingQueue::new(vec![profile.clone()], Backoff::default());
    for name in ["p", "q"] {
        if let Some(reason) = queue.put(pod(name), Instant::now()) {
            return Err(reason);
        }
    }
    let queued = queue.pop(Instant::now()).unwrap();
    let mut bench = Bench::new(&["a", "b"], &[]);
    bench.profiles = vec![profile.clone()];
    let node = bench.schedule(queued.pod.name());
    if bench.snapshot.node(&node).is_none() {
        return Err(node);
    }
    let text = |(plugin, rejection): (&str, Rejection)| format!("{plugin}: {}", rejection.reasons.join(" "));
    profile.reserve(&queued.pod, &node).map_err(text)?;
    let waiting = profile.permit(&queued.pod, &node).map_err(text)?;
    profile.permitted(waiting).await.map_err(|failure| failure.message)?;
    profile.bind(&queued.pod, &node).await.map_err(|failure| failure.message)?;
    Ok(format!("{} on {node}", queued.pod.uid()))
}

// proves: SC-01
#[tokio::test(start_paused = true)]
async fn plugins_are_called_at_every_point_in_the_order_of_kube_scheduler() {
    let (profile, log) = profile("");
    assert_eq!(schedule_pod(&profile).await.as_deref(), Ok("q on b"));
    let points: Vec<String> =
        log.lock().iter().filter_map(|entry| entry.strip_prefix("1 ")).map(str::to_owned).collect();
    let expected = [
        "PreEnqueue",
        "PreEnqueue",
        "QueueSort",
        "PreFilter",
        "Filter",
        "Filter",
        "PreScore",
        "Score",
        "NormalizeScore",
        "Reserve",
        "Permit",
        "PreBind",
        "Bind",
        "PostBind",
    ];
    assert_eq!(points, expected, "{:?}", log.lock());
    let second: Vec<String> =
        log.lock().iter().filter_map(|entry| entry.strip_prefix("2 ")).map(str::to_owned).collect();
    let takes_no_part = ["QueueSort", "Bind"];
    let expected: Vec<_> = expected.into_iter().filter(|point| !takes_no_part.contains(point)).collect();
    assert_eq!(second, expected, "the first plugin sorts and binds; all other points call both");
}

// proves: SC-01
#[tokio::test(start_paused = true)]
async fn a_rejection_ends_the_cycle_at_its_extension_point() {
    for (point, expected) in [
        ("PreEnqueue", "no at PreEnqueue"),
        ("PreFilter", "0/2 nodes are available: no at PreFilter. nothing helps, nothing helps"),
        ("Filter", "0/2 nodes are available: 2 no at Filter. nothing helps, nothing helps"),
        ("Reserve", "2: no at Reserve"),
        ("Permit", "2: no at Permit"),
        ("wait", "running PreBind plugin \"2\": no at wait"),
        ("PreBind", "running PreBind plugin \"2\": no at PreBind"),
    ] {
        let (profile, _) = profile(point);
        assert_eq!(schedule_pod(&profile).await, Err(expected.to_owned()), "{point}");
    }
}

#[tokio::test]
async fn reservations_are_released_in_reverse_order() {
    let (profile, log) = profile("Reserve");
    assert!(profile.reserve(&pod("p"), "a").is_err());
    assert_eq!(*log.lock(), ["1 Reserve", "2 Reserve", "2 Unreserve", "1 Unreserve"]);
}

// proves: SC-18
#[tokio::test]
async fn metrics_have_the_names_and_labels_of_kube_scheduler() {
    crate::metrics::metrics().attempt(DEFAULT_PROFILE, "unschedulable", Instant::now());
    let mut queue = queue();
    queue.put(pod("metrics"), Instant::now());
    let (profile, _) = profile("");
    schedule_pod(&profile).await.unwrap();
    let text = String::from_utf8(daemon::metrics::render()).unwrap();
    for line in [
        "scheduler_schedule_attempts_total{profile=\"default-scheduler\",result=\"unschedulable\"} ",
        "scheduler_scheduling_attempt_duration_seconds_bucket{profile=\"default-scheduler\",result=\"unschedulable\",le=\"0.001\"} ",
        "scheduler_queue_incoming_pods_total{event=\"PodAdd\",queue=\"active\"} ",
        "scheduler_framework_extension_point_duration_seconds_count{extension_point=\"Filter\",profile=\"default-scheduler\",status=\"Success\"} ",
        "scheduler_framework_extension_point_duration_seconds_count{extension_point=\"Bind\",profile=\"default-scheduler\",status=\"Success\"} ",
        "scheduler_scheduling_algorithm_duration_seconds_bucket{le=\"0.001\"} ",
        "scheduler_pod_scheduling_attempts_bucket{le=\"16\"} ",
    ] {
        assert!(text.lines().any(|found| found.starts_with(line)), "{line} is not in {text}");
    }
}
