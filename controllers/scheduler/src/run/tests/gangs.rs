//! Tests of gang scheduling.

use super::*;
use crate::config::Connect;

impl Cluster {
    /// A cluster in which each decision takes one second, because it reads the pod for an extender. Unless the name of a pod begins with `s`,
    /// its attempts end with an error.
    pub(super) async fn slow() -> Self {
        let file = json!({"apiVersion": "kubescheduler.config.k8s.io/v1", "kind": "KubeSchedulerConfiguration",
            "extenders": [{"urlPrefix": "http://unused"}]});
        let connect: Connect = |_| {
            let offline = |_: http::Request<Body>| async { Err::<http::Response<Body>, _>("offline") };
            Ok(kube::Client::new(tower::service_fn(offline), "a"))
        };
        let config = Config::parse(&file.to_string(), connect).await.unwrap();
        Self::with(config).await
    }

    fn gang(&self, name: &str, min_count: u32) {
        let metadata = json!({"namespace": "a", "name": name, "uid": name, "resourceVersion": min_count.to_string()});
        let spec = json!({"schedulingPolicy": {"gang": {"minCount": min_count}}});
        self.groups.apply(object(json!({"metadata": metadata, "spec": spec})));
    }

    /// Adds pods. The group of each is the first letter of its name.
    fn join(&self, names: &str, words: &str) {
        for name in names.split(' ') {
            self.add(&format!("{name} {words} spec={}", json!({"schedulingGroup": {"podGroupName": &name[..1]}})));
        }
    }
}

// proves: SC-17
#[tokio::test(start_paused = true)]
async fn no_member_is_bound_until_the_group_and_enough_pods_exist() {
    let cluster = Cluster::start().await;
    cluster.join("g1 g2", "cpu=1");
    let (bound, requests) = cluster.settle().await;
    assert!(bound.is_empty() && requests.contains(r#"pod group \"g\" not found"#), "{requests}");
    cluster.gang("g", 3);
    let (bound, requests) = cluster.settle().await;
    assert!(bound.is_empty() && requests.contains("needs 3 pods together, but fewer exist"), "{requests}");
    cluster.join("g3", "cpu=1");
    let (bound, requests) = cluster.settle().await;
    assert_eq!(bound, "g1 g2 g3");
    assert!(requests.contains("/podgroups/g/status") && requests.contains(r#""status":"True""#), "{requests}");
    cluster.join("g4 g5", "cpu=1");
    assert_eq!(cluster.settle().await.0, "g4");
}

// proves: SC-17
#[tokio::test(start_paused = true)]
async fn of_two_competing_gangs_one_runs_after_the_other() {
    let cluster = Cluster::start().await;
    cluster.gang("g", 3);
    cluster.gang("h", 3);
    cluster.join("g1 h1 g2 h2 g3 h3", "cpu=1");
    assert_eq!(cluster.settle().await.0, "g1 g2 g3");
    cluster.pods.delete(&Key::new("a", "g1"));
    assert_eq!(cluster.settle().await.0, "");
    cluster.pods.delete(&Key::new("a", "g2"));
    assert_eq!(cluster.settle().await.0, "h1 h2 h3");
}

// proves: SC-17
#[tokio::test(start_paused = true)]
async fn a_gang_that_does_not_fit_holds_nothing_and_preempts_nothing() {
    let cluster = Cluster::start().await;
    cluster.add("low cpu=1 node=n");
    cluster.gang("g", 3);
    cluster.join("g1 g2 g3", "cpu=2 priority=9");
    cluster.add("plain cpu=3");
    let (bound, requests) = cluster.settle().await;
    assert_eq!(bound, "plain");
    assert!(requests.contains("Insufficient cpu. pod group") && !requests.contains("/pods/low"), "{requests}");
    let (_, requests) = cluster.settle().await;
    assert!(!requests.contains("PATCH /api/v1/namespaces/a/pods/"), "retried without an event: {requests}");
}

#[tokio::test(start_paused = true)]
async fn running_members_count_and_a_lower_min_count_takes_effect() {
    let cluster = Cluster::start().await;
    cluster.gang("g", 3);
    cluster.join("g1", "cpu=2 node=n");
    cluster.join("g2 g3", "cpu=2");
    assert_eq!(cluster.settle().await.0, "");
    cluster.gang("g", 2);
    assert_eq!(cluster.settle().await.0, "g2");
}

#[tokio::test(start_paused = true)]
async fn a_gang_is_retried_when_a_waiting_member_is_deleted() {
    let cluster = Cluster::start().await;
    cluster.gang("g", 2);
    cluster.join("g1", "cpu=3");
    cluster.join("g2 g3", "cpu=2");
    assert_eq!(cluster.settle().await.0, "");
    cluster.pods.delete(&Key::new("a", "g1"));
    assert_eq!(cluster.settle().await.0, "g2 g3");
}

#[tokio::test(start_paused = true)]
async fn a_gang_is_retried_when_labels_or_taints_move_a_member_that_fitted() {
    for changed in ["n cpu=5 label=b:1", "n cpu=5 label=a:1 label=b:1 taint=t:v:NoSchedule"] {
        let cluster = Cluster::start().await;
        cluster.set_node("n cpu=5 label=a:1 label=b:1", 1);
        cluster.set_node("m label=a:1", 2);
        cluster.gang("g", 2);
        // `g1` prefers `n`, the only node that `g2` can use. The change does not concern the filters that reject `g2`.
        cluster.join("g1", "cpu=3 select=a:1 prefer=b:1");
        cluster.join("g2", "cpu=3 select=b:1 tolerate=t:NoSchedule");
        assert_eq!(cluster.settle().await.0, "");
        cluster.set_node(changed, 3);
        assert_eq!(cluster.settle().await.0, "g1 g2", "{changed}");
    }
}

#[tokio::test(start_paused = true)]
async fn slow_members_that_do_not_fit_block_neither_other_pods_nor_their_gang() {
    let cluster = Cluster::slow().await;
    cluster.gang("s", 2);
    cluster.join("s00 s99", "cpu=1");
    (10..50).for_each(|number| cluster.join(&format!("s{number}"), "cpu=9"));
    cluster.add("single");
    assert_eq!(cluster.settle().await.0, "single");
    // Enough for one trial per member, with its pause and backoff.
    tokio::time::sleep(SETTLE * 50).await;
    assert_eq!(cluster.settle().await.0, "s00 s99");
}

#[tokio::test(start_paused = true)]
async fn a_slow_trial_ends_when_enough_members_fit() {
    let cluster = Cluster::slow().await;
    cluster.gang("s", 5);
    (10..50).for_each(|number| cluster.join(&format!("s{number}"), ""));
    cluster.add("single");
    let (first, _) = cluster.settle().await;
    assert!(first.starts_with("s10 s11 s12 s13 s14") && first.ends_with("single"), "{first}");
    let (rest, _) = cluster.settle().await;
    assert_eq!(first.split_whitespace().chain(rest.split_whitespace()).count(), 41);
}

#[tokio::test(start_paused = true)]
async fn a_long_trial_of_members_that_fit_is_interrupted_and_repeated() {
    let cluster = Cluster::slow().await;
    cluster.gang("s", 40);
    (10..50).for_each(|number| cluster.join(&format!("s{number}"), ""));
    cluster.add("single");
    let (bound, requests) = cluster.settle().await;
    assert_eq!(bound, "single");
    assert!(requests.contains("fewer were placed within the time limit"), "{requests}");
    // Enough for the pause and a whole trial.
    tokio::time::sleep(SETTLE * 10).await;
    assert_eq!(cluster.settle().await.0.split_whitespace().count(), 40);
}

#[tokio::test(start_paused = true)]
async fn a_pod_group_reports_that_its_trial_exceeds_the_maximum_time() {
    let cluster = Cluster::slow().await;
    cluster.set_node("m", 1);
    cluster.gang("s", 170);
    (100..270).for_each(|number| cluster.join(&format!("s{number}"), ""));
    // Enough for four trials and the pauses between them.
    tokio::time::sleep(SETTLE * 70).await;
    let (bound, requests) = cluster.settle().await;
    assert_eq!(bound, "");
    let statuses = requests.lines().filter(|line| line.contains("/podgroups/s/status"));
    let names_maximum: Vec<_> = statuses.map(|line| line.contains("maximum time of 160 s")).collect();
    assert_eq!(names_maximum, [false, false, false, true]);
}

#[tokio::test(start_paused = true)]
async fn two_gangs_with_long_trials_are_both_placed() {
    let cluster = Cluster::slow().await;
    for group in ["g", "h"] {
        cluster.gang(group, 30);
        let spec = json!({"schedulingGroup": {"podGroupName": group}});
        (0..30).for_each(|number| cluster.add(&format!("s{group}{number} spec={spec}")));
    }
    // Enough for two trials of each gang and the pause between them.
    tokio::time::sleep(SETTLE * 15).await;
    assert_eq!(cluster.settle().await.0.split_whitespace().count(), 60);
}
