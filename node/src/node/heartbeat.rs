//! Registers the node, then reports its status and renews its Lease.

use super::lease::Renewal;
use super::object::{self, Machine};
use super::runtime::RuntimeState;
use super::state::State;
use super::transitions::transitions;
use crate::agent::OwnNode;
use crate::events::Recorder;
use crate::options::Options;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Node;
use kube::api::{Patch, PatchParams, PostParams};
use kube::{Api, Client};
use node_cri::Runtime;
use serde_json::json;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;

/// Time between two checks of the node's status (kubelet: `nodeStatusUpdateFrequency`).
const STATUS_PERIOD: Duration = Duration::from_secs(10);
/// An unchanged status is reported again after this time (kubelet: `nodeStatusReportFrequency`).
const REPORT_PERIOD: Duration = Duration::from_secs(5 * 60);
/// Time between two attempts to register.
const REGISTER_RETRY: Duration = Duration::from_secs(1);
/// Longest wait for the runtime's first status before the node is registered.
const FIRST_STATUS_MAX: Duration = Duration::from_secs(5);
/// Time limit of one report or registration.
const REPORT_MAX: Duration = Duration::from_secs(30);
const NO_RESPONSE: &str = "failed to report the node's status: the API server does not respond";
/// Turns a delay of up to 10 s into one of up to half the period of requests that repeat every five minutes.
const LONG_DELAY_FACTOR: u32 = 14;

/// The offset of an agent's rare requests. Without it, thousands of simulated nodes would all report their status and renew their
/// watches at the same time, and their Leases would wait behind these requests.
pub(crate) fn long_delay(first_delay: Duration) -> Duration {
    first_delay * LONG_DELAY_FACTOR
}

/// Reports the node's status and renews its Lease. It never waits for the runtime.
pub struct Heartbeat {
    nodes: Api<Node>,
    lease: Renewal,
    options: Arc<Options>,
    runtime: Arc<dyn Runtime>,
    /// `None` for simulated nodes, whose runtime is always ready.
    runtime_state: Option<watch::Receiver<RuntimeState>>,
    state: watch::Receiver<State>,
    machine: Machine,
    /// `None` for simulated nodes: there are many of them, and their conditions never change.
    recorder: Option<Recorder>,
    reported: Option<(Node, Instant)>,
    report_period: Duration,
    watched: Option<OwnNode>,
}

impl Heartbeat {
    /// Creates a heartbeat. It writes nothing before [`Self::run`].
    pub fn new(
        client: &Client,
        options: Arc<Options>,
        runtime: Arc<dyn Runtime>,
        runtime_state: Option<watch::Receiver<RuntimeState>>,
        state: watch::Receiver<State>,
        machine: Machine,
        recorder: Recorder,
    ) -> Self {
        let (nodes, lease) = (Api::all(client.clone()), Renewal::new(client, &options.node_name));
        let recorder = options.real.as_ref().map(|_| recorder);
        let (reported, report_period, watched) = (None, REPORT_PERIOD, None);
        Self {
            nodes,
            lease,
            options,
            runtime,
            runtime_state,
            state,
            machine,
            recorder,
            reported,
            report_period,
            watched,
        }
    }

    /// Makes the heartbeat notice changes by other clients, such as conditions that the node controller has set to `Unknown`.
    pub(crate) fn watching(self, watched: Option<OwnNode>) -> Self {
        Self { watched, ..self }
    }

    /// Registers the node, then reports its status and renews its Lease until the future is dropped. `first_delay`
    /// spreads the heartbeats of many nodes in one process over the period.
    pub async fn run(mut self, first_delay: Duration) {
        self.report_period += long_delay(first_delay);
        if let Some(recorder) = &self.recorder {
            recorder.node("Starting", "Starting kubelet.".to_owned());
        }
        if let Some(state) = &mut self.runtime_state {
            // If the runtime does not respond in time, the first status reports that.
            let _ = tokio::time::timeout(FIRST_STATUS_MAX, state.wait_for(RuntimeState::has_responded)).await;
        }
        loop {
            match tokio::time::timeout(REPORT_MAX, self.register()).await {
                Ok(Ok(())) => break,
                Ok(Err(error)) => {
                    tracing::warn!(node = self.options.node_name, %error, "failed to register the node; retrying");
                }
                Err(_) => tracing::warn!(node = self.options.node_name, "{NO_RESPONSE}"),
            }
            if self.resume_registration().await {
                break;
            }
            tokio::time::sleep(REGISTER_RETRY).await;
        }
        let lease = self.lease.clone();
        let reports = async {
            let mut pause = first_delay + STATUS_PERIOD;
            loop {
                let failing = self.runtime_state.clone().filter(|state| state.borrow().has_error());
                self.report_in_time().await;
                // A runtime that becomes ready is reported at once.
                let recovered = async { failing?.wait_for(|state| !state.has_error()).await.ok().map(drop) };
                tokio::select! {
                    () = tokio::time::sleep(pause) => {}
                    Some(()) = recovered => {}
                    Ok(()) = self.state.changed() => {}
                }
                pause = STATUS_PERIOD;
            }
        };
        tokio::join!(lease.run(first_delay), reports);
    }

    async fn report_in_time(&mut self) {
        let node = self.options.node_name.clone();
        match tokio::time::timeout(REPORT_MAX, self.report()).await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => tracing::warn!(node, %error, "failed to report the node's status"),
            Err(_) => tracing::warn!(node, "{NO_RESPONSE}"),
        }
    }

    async fn register(&mut self) -> Result<(), kube::Error> {
        let name = self.options.node_name.as_str();
        let status = object::status(&self.options, &self.machine, &self.health(), None, Timestamp::now());
        let metadata = object::metadata(&self.options);
        let node = json!({ "apiVersion": "v1", "kind": "Node", "metadata": metadata, "status": status });
        let node = serde_json::from_value(node).map_err(kube::Error::SerdeError)?;
        let node = match self.nodes.create(&PostParams::default(), &node).await {
            Ok(node) => {
                self.record_transitions(&transitions(None, &status));
                node
            }
            Err(kube::Error::Api(status)) if status.code == 409 => {
                let patch = json!({ "metadata": metadata });
                self.nodes.patch(name, &PatchParams::default(), &Patch::Merge(patch)).await?
            }
            Err(error) => return Err(error),
        };
        self.reported = Some((node, Instant::now() - self.report_period));
        Ok(())
    }

    /// Continues with the Node of an earlier run, if it has the agent's labels and annotations. Returns true in that case.
    /// Admission can reject a create before the conflict is found, and a failing webhook may need this node to recover.
    async fn resume_registration(&mut self) -> bool {
        let found = tokio::time::timeout(REPORT_MAX, self.nodes.get(&self.options.node_name)).await;
        let Ok(Ok(node)) = found else { return false };
        let (wanted, stored) = (object::metadata(&self.options), json!(node.metadata));
        let is_current = ["labels", "annotations"].into_iter().all(|field| {
            wanted[field].as_object().into_iter().flatten().all(|(key, value)| stored[field][key] == *value)
        });
        if is_current {
            tracing::info!(node = self.options.node_name, "the node is already registered");
            self.reported = Some((node, Instant::now() - self.report_period));
        }
        is_current
    }

    async fn report(&mut self) -> Result<(), kube::Error> {
        let name = self.options.node_name.as_str();
        if let (Some(watched), Some((known, _))) = (&mut self.watched, &mut self.reported)
            && watched.has_changed().unwrap_or(false)
            && let Some(node) = watched.borrow_and_update().as_deref()
        {
            known.clone_from(node);
        }
        let (current, at) = match &self.reported {
            Some((node, at)) => (Some(node), Some(*at)),
            None => (None, None),
        };
        let mut status = object::status(&self.options, &self.machine, &self.health(), current, Timestamp::now());
        object::add_devices(&mut status, &self.state.borrow());
        let is_due = at.is_none_or(|at| at.elapsed() >= self.report_period);
        if !is_due && !object::differs(current, &status) {
            return Ok(());
        }
        let patch = Patch::Strategic(object::status_patch(current, &status));
        match self.nodes.patch_status(name, &PatchParams::default(), &patch).await {
            Ok(node) => {
                self.record_transitions(&transitions(current, &status));
                self.reported = Some((node, Instant::now()));
            }
            Err(kube::Error::Api(status)) if status.code == 404 => self.register().await?,
            Err(error) => return Err(error),
        }
        Ok(())
    }

    fn record_transitions(&self, reasons: &[&str]) {
        for reason in reasons {
            let message = format!("Node {} status is now: {reason}", self.options.node_name);
            self.recorder.iter().for_each(|recorder| recorder.node(reason, message.clone()));
        }
    }

    /// The node's current state. Simulated nodes report neither images nor pressure, since they share the machine with
    /// other programs.
    fn health(&self) -> object::Health {
        let Some(state) = &self.runtime_state else {
            return object::Health::default();
        };
        let (state, own) = (state.borrow(), self.state.borrow());
        let shutdown = own.is_shutting_down.then(|| "node is shutting down".to_owned());
        object::Health {
            runtime_error: shutdown.or_else(|| state.not_ready_reason(self.runtime.listed_at(), Instant::now())),
            pressure: own.pressure,
            is_firewall_failing: self.options.is_firewall_failing(),
            volumes_in_use: own.volumes_in_use.clone(),
            images: state.images.clone(),
            handlers: state.handlers.clone(),
            has_strict_groups: state.has_strict_groups,
        }
    }
}
