//! Runs the startup, readiness and liveness probes of containers.
//!
//! Each probe has a task that runs it periodically. [`count`] applies the thresholds. The pod's worker reads the results
//! with [`Probes::apply`] and is woken when one changes. The tasks end with their container or with the worker.

pub mod handler;

use crate::events::Recorder;
use crate::pods::observed::{Observed, has_host_network, reported};
use crate::pods::plan::{Failed, Health};
use handler::{Outcome, Target};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Container, ContainerStatus, Pod, Probe};
use node_cri::{ContainerState, Runtime};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;
use tokio::task::AbortHandle;
use tokio::time::Instant;

/// A readiness probe that fails at first is repeated after this time, for one period at most: servers open their ports shortly
/// after their containers start. (The kubelet repeats it whenever it syncs a pod that is not ready.)
const READINESS_RETRY: Duration = Duration::from_secs(1);
/// Reason of the events about failed probes.
const UNHEALTHY: &str = "Unhealthy";

/// Types of probes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum ProbeKind {
    /// The other probes begin after its first success.
    Startup,
    /// Decides if the container gets requests from services.
    Readiness,
    /// The container is restarted when it fails.
    Liveness,
}

impl ProbeKind {
    const ALL: [Self; 3] = [Self::Startup, Self::Readiness, Self::Liveness];

    fn of(self, container: &Container) -> Option<&Probe> {
        match self {
            Self::Startup => container.startup_probe.as_ref(),
            Self::Readiness => container.readiness_probe.as_ref(),
            Self::Liveness => container.liveness_probe.as_ref(),
        }
    }

    fn name(self) -> &'static str {
        match self {
            Self::Startup => "Startup",
            Self::Readiness => "Readiness",
            Self::Liveness => "Liveness",
        }
    }
}

type Key = (String, ProbeKind);
/// Results by container ID; `None` until a threshold is reached.
type Results = Arc<Mutex<HashMap<Key, Option<bool>>>>;

/// The probes of one pod.
#[derive(Default)]
pub struct Probes {
    host_ip: String,
    /// The pod for the events of all tasks. Tasks start at different times, and each would otherwise keep another version.
    pod: Option<Arc<Pod>>,
    results: Results,
    tasks: HashMap<Key, AbortHandle>,
    /// IDs of the containers that were running at the last call of [`Self::apply`].
    known: BTreeSet<String>,
    /// Owns the tasks, so that they end with the worker.
    set: tokio::task::JoinSet<()>,
}

impl Probes {
    /// Creates probes of a pod on the node with this address.
    pub fn new(host_ip: String) -> Self {
        Self { host_ip, ..Self::default() }
    }

    /// Starts the probes of running containers, stops those of other containers, and writes the current results to
    /// `health` and `unready`.
    #[allow(clippy::too_many_arguments, reason = "the state of the worker, and the two places for the results")]
    pub fn apply(
        &mut self,
        pod: &Arc<Pod>,
        observed: &Observed,
        runtime: &Arc<dyn Runtime>,
        recorder: &Recorder,
        wake: &Arc<Notify>,
        health: &mut Health,
        unready: &mut BTreeSet<String>,
    ) {
        while self.set.try_join_next().is_some() {}
        (health.failed, health.starting) = Default::default();
        unready.clear();
        let mut alive = BTreeSet::new();
        let Some(spec) = &pod.spec else { return };
        let is_leaving = pod.metadata.deletion_timestamp.is_some();
        let statuses: BTreeMap<&str, &ContainerStatus> = reported(pod).collect();
        for container in spec.containers.iter().chain(spec.init_containers.iter().flatten()) {
            let Some(current) = observed.current(&container.name) else { continue };
            if current.state != ContainerState::Running {
                continue;
            }
            alive.insert(current.id.clone());
            if let Some(status) = statuses.get(current.id.as_str()).filter(|_| !self.known.contains(&current.id)) {
                self.restore(pod, status, container, &current.id);
            }
            let result = |kind| self.results.lock().get(&(current.id.clone(), kind)).copied().flatten();
            let name = container.name.clone();
            let has_started = container.startup_probe.is_none() || result(ProbeKind::Startup) == Some(true);
            if !has_started {
                health.starting.insert(name.clone());
            }
            if container.readiness_probe.is_some() && result(ProbeKind::Readiness) != Some(true) {
                unready.insert(name.clone());
            }
            for (kind, text) in [(ProbeKind::Startup, "startup"), (ProbeKind::Liveness, "liveness")] {
                if result(kind) == Some(false) && !is_leaving {
                    let own = kind.of(container).and_then(|probe| probe.termination_grace_period_seconds);
                    let failed = Failed { text: format!("failed {text} probe"), grace_seconds: own };
                    health.failed.insert(name.clone(), failed);
                }
            }
            for kind in ProbeKind::ALL {
                let Some(probe) = kind.of(container).cloned() else { continue };
                let key = (current.id.clone(), kind);
                // A pod that is being deleted only has readiness probes, as in the kubelet.
                if is_leaving && kind != ProbeKind::Readiness {
                    self.tasks.remove(&key).iter().for_each(AbortHandle::abort);
                    continue;
                }
                // Readiness and liveness wait for the startup probe, which ends with its first success.
                if self.tasks.contains_key(&key) || has_started == (kind == ProbeKind::Startup) {
                    continue;
                }
                let task = ProbeTask {
                    started_at: current.started_at.unwrap_or(current.created_at),
                    pod: Arc::clone(self.pod.get_or_insert_with(|| Arc::clone(pod))),
                    container: container.clone(),
                    target: Target {
                        namespace: pod.metadata.namespace.clone().unwrap_or_default(),
                        container_id: current.id.clone(),
                        pod_ip: address(pod, observed, &self.host_ip),
                        runtime: Arc::clone(runtime),
                    },
                    kind,
                    probe,
                    results: Arc::clone(&self.results),
                    recorder: recorder.clone(),
                    wake: Arc::clone(wake),
                };
                self.tasks.insert(key, self.set.spawn(task.run()));
            }
        }
        self.tasks.retain(|(id, _), task| {
            let keep = alive.contains(id);
            if !keep {
                task.abort();
            }
            keep
        });
        self.results.lock().retain(|(id, _), _| alive.contains(id));
        self.known = alive;
    }

    /// The current result of a container's readiness probe; `None` if there is none.
    pub fn readiness(&self, container_id: &str) -> Option<bool> {
        self.results.lock().get(&(container_id.to_owned(), ProbeKind::Readiness)).copied().flatten()
    }

    /// Restores the probe results of a running container from its status after a restart of the agent: it stays ready if its
    /// pod is ready, and its startup probe does not run again. A container that this agent started has no status yet.
    fn restore(&self, pod: &Pod, status: &ContainerStatus, container: &Container, id: &str) {
        let mut results = self.results.lock();
        if container.startup_probe.is_some() && status.started == Some(true) {
            results.insert((id.to_owned(), ProbeKind::Startup), Some(true));
        }
        // After a long outage of the agent, the node controller has changed only this condition.
        let mut conditions = pod.status.iter().flat_map(|status| status.conditions.iter().flatten());
        let is_pod_unready = conditions.any(|condition| condition.type_ == "Ready" && condition.status != "True");
        if container.readiness_probe.is_some() && status.ready && !is_pod_unready {
            results.insert((id.to_owned(), ProbeKind::Readiness), Some(true));
        }
    }
}

/// Counts equal outcomes in a row. Returns the probe's result once its threshold is reached.
pub fn count(streak: &mut (bool, i32), success: bool, probe: &Probe) -> Option<bool> {
    *streak = if streak.0 == success { (success, streak.1.saturating_add(1)) } else { (success, 1) };
    let needed = if success { probe.success_threshold.unwrap_or(1) } else { probe.failure_threshold.unwrap_or(3) };
    (streak.1 >= needed).then_some(success)
}

struct ProbeTask {
    started_at: Timestamp,
    pod: Arc<Pod>,
    container: Container,
    target: Target,
    kind: ProbeKind,
    probe: Probe,
    results: Results,
    recorder: Recorder,
    wake: Arc<Notify>,
}

impl ProbeTask {
    async fn run(self) {
        let seconds = |value: Option<i32>, default: u64| {
            Duration::from_secs(value.and_then(|value| u64::try_from(value).ok()).unwrap_or(default))
        };
        let age = Duration::try_from(Timestamp::now().duration_since(self.started_at)).unwrap_or_default();
        tokio::time::sleep(seconds(self.probe.initial_delay_seconds, 0).saturating_sub(age)).await;
        let timeout = seconds(self.probe.timeout_seconds, 1);
        let period = seconds(self.probe.period_seconds, 10).max(Duration::from_secs(1));
        let mut ticks = tokio::time::interval(period);
        ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let mut streak = (true, 0);
        let key = (self.target.container_id.clone(), self.kind);
        let began = Instant::now();
        // The first probe runs at once, the kubelet's up to a period later. So its failure does not count: the container would
        // otherwise be restarted earlier than by the kubelet.
        let mut is_early = self.kind != ProbeKind::Readiness;
        let prepared = handler::Prepared::new(&self.container, &self.probe);
        loop {
            ticks.tick().await;
            let outcome = prepared.run(&self.target, timeout).await;
            let is_success = matches!(outcome, Outcome::Success | Outcome::Warning(_));
            if std::mem::take(&mut is_early) && !is_success {
                continue;
            }
            let problem = match &outcome {
                Outcome::Success => None,
                Outcome::Warning(text) => Some(("ProbeWarning", format!("warning: {text}"))),
                Outcome::Failure(text) => Some((UNHEALTHY, format!("failed: {text}"))),
                Outcome::Unknown(text) => Some((UNHEALTHY, format!("errored and resulted in unknown state: {text}"))),
            };
            if let Some((reason, problem)) = problem {
                let message = format!("{} probe {problem}", self.kind.name());
                self.recorder.pod(&self.pod, Some(&self.container.name), true, reason, message);
            }
            let is_new = self.kind == ProbeKind::Readiness && began.elapsed() < period;
            if is_new && !is_success && self.results.lock().get(&key) != Some(&Some(true)) {
                ticks.reset_after(READINESS_RETRY);
            }
            if matches!(outcome, Outcome::Unknown(_)) {
                continue;
            }
            let Some(result) = count(&mut streak, is_success, &self.probe) else { continue };
            if self.results.lock().insert(key.clone(), Some(result)) != Some(Some(result)) {
                self.wake.notify_one();
            }
            // A failed liveness probe is final: the container is restarted even if it recovers.
            if self.kind == ProbeKind::Startup || (self.kind == ProbeKind::Liveness && !result) {
                return;
            }
        }
    }
}

/// The pod's IP address; in the host's network, this is the node's. Empty if its sandbox has ended or has lost its address: the
/// probes and hooks of a pod must not reach the ports of the node then.
pub(crate) fn address(pod: &Pod, observed: &Observed, host_ip: &str) -> String {
    let fallback = if has_host_network(pod) { host_ip } else { "" };
    observed.sandbox().map_or("", |sandbox| sandbox.ips.first().map_or(fallback, String::as_str)).to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;
    use node_cri::fake::{self, FakeRuntime};
    use node_cri::{ContainerConfig, HostNamespaces, SandboxConfig};
    use serde_json::json;

    /// A pod with a running container `c`, which an agent reported as started and ready.
    fn running_pod(container_id: &str) -> Arc<Pod> {
        let probe = json!({"exec": {"command": ["true"]}, "periodSeconds": 3600});
        let container = json!({"name": "c", "startupProbe": probe, "readinessProbe": probe});
        let status = json!({"name": "c", "containerID": container_id, "started": true, "ready": true,
            "restartCount": 0, "image": "", "imageID": ""});
        let pod = json!({"spec": {"containers": [container]}, "status": {"containerStatuses": [status]}});
        Arc::new(serde_json::from_value(pod).unwrap())
    }

    #[tokio::test]
    async fn a_container_stays_started_and_ready_when_the_agent_restarts() {
        let runtime = FakeRuntime::new(fake::Options::default());
        let sandbox = SandboxConfig { uid: "u".into(), ..SandboxConfig::default() };
        let sandbox_id = runtime.run_pod_sandbox(&sandbox).await.unwrap();
        let config = ContainerConfig { name: "c".into(), image: "web".into(), ..ContainerConfig::default() };
        let id = runtime.create_container(&sandbox_id, &config, &sandbox).await.unwrap();
        runtime.start_container(&id).await.unwrap();
        let observed = Observed::read(&runtime, "u").await.unwrap();
        let runtime: Arc<dyn Runtime> = Arc::new(runtime);
        let recorder = Recorder::disconnected();
        for (reported_id, is_restored) in [(format!("fake://{id}"), true), ("fake://another".to_owned(), false)] {
            let (mut probes, mut health, mut unready) = (Probes::default(), Health::default(), BTreeSet::new());
            let (pod, wake) = (running_pod(&reported_id), Arc::default());
            probes.apply(&pod, &observed, &runtime, &recorder, &wake, &mut health, &mut unready);
            assert_eq!((health.starting.is_empty(), unready.is_empty()), (is_restored, is_restored), "{reported_id}");
        }

        // The node controller has marked the pod as not ready while the agent was away.
        let mut pod = Pod::clone(&running_pod(&format!("fake://{id}")));
        let conditions = json!([{"type": "Ready", "status": "False"}]);
        pod.status.as_mut().unwrap().conditions = serde_json::from_value(conditions).unwrap();
        let (mut health, mut unready) = (Health::default(), BTreeSet::new());
        Probes::default().apply(
            &Arc::new(pod),
            &observed,
            &runtime,
            &recorder,
            &Arc::default(),
            &mut health,
            &mut unready,
        );
        assert_eq!((health.starting.is_empty(), unready.is_empty()), (true, false));
    }

    #[tokio::test]
    async fn a_pod_in_the_hosts_network_is_probed_at_the_address_of_the_node() {
        let runtime = FakeRuntime::new(fake::Options::default());
        for (uid, network, wanted) in [("host", true, "192.0.2.1"), ("own", false, "10.244.0.2")] {
            let host = HostNamespaces { network, ..HostNamespaces::default() };
            let sandbox = SandboxConfig { uid: uid.into(), host, ..SandboxConfig::default() };
            runtime.run_pod_sandbox(&sandbox).await.unwrap();
            let pod: Pod = serde_json::from_value(json!({"spec": {"hostNetwork": network, "containers": []}})).unwrap();
            assert_eq!(address(&pod, &Observed::read(&runtime, uid).await.unwrap(), "192.0.2.1"), wanted);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_container_that_needs_a_moment_to_start_is_ready_before_the_next_period() {
        let fake = FakeRuntime::new(fake::Options::default());
        let sandbox = SandboxConfig { uid: "u".into(), ..SandboxConfig::default() };
        let sandbox_id = fake.run_pod_sandbox(&sandbox).await.unwrap();
        let config = ContainerConfig { name: "c".into(), image: "web".into(), ..ContainerConfig::default() };
        let id = fake.create_container(&sandbox_id, &config, &sandbox).await.unwrap();
        let pod = running_pod("");
        let container = pod.spec.as_ref().unwrap().containers[0].clone();
        let (results, wake) = (Results::default(), Arc::new(Notify::new()));
        let task = ProbeTask {
            started_at: Timestamp::now(),
            probe: container.readiness_probe.clone().unwrap(),
            pod,
            container,
            target: Target {
                namespace: "n".into(),
                container_id: id.clone(),
                pod_ip: String::new(),
                runtime: Arc::new(fake.clone()),
            },
            kind: ProbeKind::Readiness,
            results,
            recorder: Recorder::disconnected(),
            wake: Arc::clone(&wake),
        };
        let begun = Instant::now();
        // The first probe fails, since the container does not run yet.
        let ready = async {
            tokio::time::sleep(Duration::from_millis(100)).await;
            fake.start_container(&id).await.unwrap();
            wake.notified().await;
        };
        tokio::select! {
            () = task.run() => unreachable!("a readiness probe does not end"),
            () = ready => {}
        }
        assert!(begun.elapsed() < Duration::from_secs(2), "ready after {:?}", begun.elapsed());
    }

    #[test]
    fn a_result_needs_as_many_equal_outcomes_as_its_threshold() {
        let probe = Probe { success_threshold: Some(2), failure_threshold: Some(3), ..Probe::default() };
        let mut streak = (true, 0);
        let results: Vec<Option<bool>> = [true, true, false, false, true, false, false, false]
            .map(|success| count(&mut streak, success, &probe))
            .to_vec();
        let (good, bad) = (Some(true), Some(false));
        assert_eq!(results, [None, good, None, None, None, None, None, bad]);
    }

    #[tokio::test]
    async fn the_hook_of_a_pod_without_a_sandbox_does_not_reach_the_node() {
        let server = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let get = serde_json::from_value(json!({"port": server.local_addr().unwrap().port()})).unwrap();
        let runtime = Arc::new(FakeRuntime::new(fake::Options::default()));
        let target = Target {
            namespace: "n".into(),
            container_id: String::new(),
            pod_ip: address(&Pod::default(), &Observed::default(), "127.0.0.1"),
            runtime,
        };
        let container = Container::default();
        tokio::select! {
            outcome = handler::http_get(&target, &container, &get, Duration::from_secs(60)) => assert!(outcome.is_err()),
            _ = server.accept() => panic!("the hook has reached the node"),
        }
    }

    #[tokio::test]
    async fn only_a_pod_with_host_network_is_probed_at_the_node_if_its_sandbox_has_no_address() {
        let server = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = server.local_addr().unwrap().port();
        let probe = json!({"tcpSocket": {"port": port}, "failureThreshold": 1, "timeoutSeconds": 60});
        let (runtime, mut observed) = running_containers(1).await;
        observed.sandboxes[0].ips.clear();
        for on_host in [true, false] {
            let spec = json!({"hostNetwork": on_host, "containers": [{"name": "0", "readinessProbe": probe}]});
            let pod: Arc<Pod> = Arc::new(serde_json::from_value(json!({"spec": spec})).unwrap());
            let (mut probes, wake) = (Probes::new("127.0.0.1".into()), Arc::new(Notify::new()));
            let (recorder, mut health, mut unready) = (Recorder::disconnected(), Health::default(), BTreeSet::new());
            probes.apply(&pod, &observed, &runtime, &recorder, &wake, &mut health, &mut unready);
            wake.notified().await;
            assert_eq!(probes.readiness("0"), Some(on_host));
        }
    }

    /// A sandbox with running containers `0`, `1` and so on. Their IDs are their names.
    async fn running_containers(count: usize) -> (Arc<dyn Runtime>, Observed) {
        let runtime = FakeRuntime::new(fake::Options::default());
        let sandbox = SandboxConfig { uid: "u".into(), ..SandboxConfig::default() };
        let sandbox_id = runtime.run_pod_sandbox(&sandbox).await.unwrap();
        let id = runtime.create_container(&sandbox_id, &ContainerConfig::default(), &sandbox).await.unwrap();
        runtime.start_container(&id).await.unwrap();
        let mut observed = Observed::read(&runtime, "u").await.unwrap();
        let first = observed.containers.remove(0);
        let named = |name: String| node_cri::ContainerStatus { id: name.clone(), name, ..first.clone() };
        observed.containers.extend((0..count).map(|number| named(number.to_string())));
        (Arc::new(runtime), observed)
    }

    #[tokio::test]
    async fn the_status_of_a_pod_is_not_searched_for_each_container() {
        let (runtime, observed) = running_containers(4_000).await;
        let mut pod = Pod::clone(&running_pod("fake://another"));
        let containers =
            observed.containers.iter().map(|one| Container { name: one.name.clone(), ..Container::default() });
        pod.spec.as_mut().unwrap().containers = containers.collect();
        let statuses = pod.status.as_mut().unwrap().container_statuses.as_mut().unwrap();
        *statuses = vec![statuses[0].clone(); 200_000];
        let (mut probes, mut health, mut unready) = (Probes::default(), Health::default(), BTreeSet::new());
        let (pod, recorder, wake) = (Arc::new(pod), Recorder::disconnected(), Arc::default());
        probes.apply(&pod, &observed, &runtime, &recorder, &wake, &mut health, &mut unready);
        assert_eq!(probes.known.len(), 4_000);
    }

    #[tokio::test]
    async fn the_probes_of_a_pod_keep_one_version_of_it() {
        let (runtime, observed) = running_containers(2).await;
        let (mut probes, mut health, mut unready) = (Probes::default(), Health::default(), BTreeSet::new());
        let (recorder, wake) = (Recorder::disconnected(), Arc::default());
        let versions = ["0", "1"].map(|name| {
            let mut pod = Pod::clone(&running_pod(""));
            pod.spec.as_mut().unwrap().containers[0].name = name.to_owned();
            let pod = Arc::new(pod);
            probes.apply(&pod, &observed, &runtime, &recorder, &wake, &mut health, &mut unready);
            pod
        });
        assert_eq!(Arc::strong_count(&versions[1]), 1);
    }

    #[tokio::test(start_paused = true)]
    async fn a_container_has_one_period_for_each_allowed_failure_and_is_not_probed_afterwards() {
        let (runtime, _) = running_containers(0).await;
        let container_id = runtime.list_containers(None).await.unwrap().remove(0).id;
        for kind in [ProbeKind::Startup, ProbeKind::Liveness] {
            let task = ProbeTask {
                started_at: Timestamp::now(),
                probe: serde_json::from_value(json!({"exec": {"command": ["false"]}})).unwrap(),
                pod: running_pod(""),
                container: Container::default(),
                target: Target {
                    namespace: "n".into(),
                    container_id: container_id.clone(),
                    pod_ip: String::new(),
                    runtime: Arc::clone(&runtime),
                },
                kind,
                results: Results::default(),
                recorder: Recorder::disconnected(),
                wake: Arc::default(),
            };
            let began = Instant::now();
            tokio::time::timeout(Duration::from_secs(600), task.run()).await.expect("the probe ends");
            assert_eq!(began.elapsed().as_secs(), 30, "{kind:?}");
        }
    }
}
