//! Creates nodes and pods from one line of text, for tests with tables.

use crate::Config;
use crate::algorithm::Algorithm;
use crate::cache::Cache;
use crate::decide::{Decision, decide};
use crate::framework::{Cycle, Profile, Remedy};
use crate::listers::Listers;
use crate::plugins::default_preemption::Candidate;
use crate::pod_info::PodInfo;
use crate::queue::{Backoff, SchedulingQueue};
use crate::snapshot::Snapshot;
use api_client::leader::Fence;
use futures::FutureExt;
use k8s_openapi::api::core::v1::{Node, Pod};
use kube::client::Body;
use serde_json::{Value, json};
use std::sync::{Arc, LazyLock};
use tokio::runtime::{Builder, Handle, Runtime};

/// A node from words such as `a cpu=4 memory=8Gi pods=110 taint=key:value:NoSchedule label=zone:z1 cordoned`.
pub(crate) fn node(text: &str) -> Arc<Node> {
    let mut words = text.split_whitespace();
    let name = words.next().unwrap();
    let mut object = json!({"metadata": {"name": name, "labels": {}}, "spec": {"taints": []},
        "status": {"allocatable": {"cpu": "4", "memory": "8Gi", "pods": "110"}}});
    for word in words {
        match word.split_once('=') {
            Some(("taint", taint)) => {
                let parts: Vec<&str> = taint.split(':').collect();
                push(&mut object["spec"]["taints"], json!({"key": parts[0], "value": parts[1], "effect": parts[2]}));
            }
            Some(("label", label)) => {
                let (key, value) = label.split_once(':').unwrap();
                object["metadata"]["labels"][key] = json!(value);
            }
            Some(("image", name)) => object["status"]["images"] = json!([{"names": [name], "sizeBytes": 1 << 30}]),
            Some((resource, amount)) => object["status"]["allocatable"][resource] = json!(amount),
            None if word == "cordoned" => object["spec"]["unschedulable"] = json!(true),
            None => panic!("unknown word {word:?}"),
        }
    }
    Arc::new(serde_json::from_value(object).unwrap())
}

/// A pod from words such as `p cpu=1 memory=1Gi priority=5 port=80 gate=g node=a select=zone:z1 tolerate=key:NoSchedule
/// prefer=zone:z1`; its uid is its name.
pub(crate) fn pod(text: &str) -> Arc<PodInfo> {
    let mut words = text.split_whitespace();
    let name = words.next().unwrap();
    let mut object = json!({"metadata": {"name": name, "namespace": "a", "uid": name},
        "spec": {"containers": [{"name": "c", "resources": {"requests": {}}, "ports": []}], "tolerations": []}});
    for word in words {
        let (key, value) = word.split_once('=').unwrap();
        let spec = &mut object["spec"];
        match key {
            "priority" => spec["priority"] = json!(value.parse::<i32>().unwrap()),
            "port" => {
                let port = value.parse::<i32>().unwrap();
                push(&mut spec["containers"][0]["ports"], json!({"containerPort": port, "hostPort": port}));
            }
            "image" => spec["containers"][0]["image"] = json!(value),
            "namespace" => object["metadata"]["namespace"] = json!(value),
            "label" => {
                let (key, value) = value.split_once(':').unwrap();
                object["metadata"]["labels"][key] = json!(value);
            }
            "deleted" => {
                object["metadata"]["deletionTimestamp"] = json!("2026-01-01T00:00:00Z");
                object["status"] =
                    json!({"conditions": [{"type": "DisruptionTarget", "status": "True", "reason": value}]});
            }
            "status" => object["status"] = serde_json::from_str(value).unwrap(),
            "gate" => spec["schedulingGates"] = json!([{"name": value}]),
            "node" => spec["nodeName"] = json!(value),
            "select" => {
                let (key, value) = value.split_once(':').unwrap();
                spec["nodeSelector"] = json!({ key: value });
            }
            "prefer" => {
                let (key, value) = value.split_once(':').unwrap();
                spec["affinity"] = json!({"nodeAffinity": {"preferredDuringSchedulingIgnoredDuringExecution": [
                    {"weight": 10, "preference": {"matchExpressions": [{"key": key, "operator": "In", "values": [value]}]}}]}});
            }
            "tolerate" => {
                let (key, effect) = value.split_once(':').unwrap();
                push(&mut spec["tolerations"], json!({"key": key, "operator": "Exists", "effect": effect}));
            }
            "spec" => {
                let extra: Value = serde_json::from_str(value).unwrap();
                spec.as_object_mut().unwrap().extend(extra.as_object().unwrap().clone());
            }
            resource => spec["containers"][0]["resources"]["requests"][resource] = json!(value),
        }
    }
    let pod: Pod = serde_json::from_value(object).unwrap();
    Arc::new(PodInfo::new(Arc::new(pod)))
}

/// A cache with these nodes and running pods.
pub(crate) fn cluster(nodes: &[&str], pods: &[&str]) -> Cache {
    let mut cache = Cache::default();
    nodes.iter().for_each(|text| cache.set_node(node(text)));
    pods.iter().for_each(|text| drop(cache.confirm(&pod(text))));
    cache
}

pub(crate) fn object<K: serde::de::DeserializeOwned>(value: Value) -> K {
    serde_json::from_value(value).unwrap()
}

/// An error response of the API server.
pub(crate) fn failure(code: u16, message: &str) -> http::Response<Body> {
    let status = json!({"kind": "Status", "status": "Failure", "code": code, "message": message});
    http::Response::builder().status(code).body(Body::from(status.to_string().into_bytes())).unwrap()
}

pub(crate) fn queue() -> SchedulingQueue {
    SchedulingQueue::new(Bench::new(&[], &[]).profiles, Backoff::default())
}

/// A scheduler without watches and without a queue. Its decisions are not carried out.
pub(crate) struct Bench {
    pub(crate) cache: Cache,
    pub(crate) snapshot: Snapshot,
    pub(crate) algorithm: Algorithm,
    pub(crate) listers: Arc<Listers>,
    pub(crate) profiles: Vec<Profile>,
    pub(crate) fence: Fence,
    config: Config,
}

impl Bench {
    pub(crate) fn new(nodes: &[&str], pods: &[&str]) -> Self {
        Self::with(Config::default(), nodes, pods)
    }

    pub(crate) fn with(config: Config, nodes: &[&str], pods: &[&str]) -> Self {
        // A client can only be created in a runtime.
        static IDLE: LazyLock<Runtime> = LazyLock::new(|| Builder::new_current_thread().build().unwrap());
        let _entered = Handle::try_current().is_err().then(|| IDLE.enter());
        let listers = Arc::new(Listers::detached());
        let no_server = tower::service_fn(|_: http::Request<Body>| async { Err::<http::Response<Body>, _>("offline") });
        let fence = Fence::open();
        let shared = crate::config::Shared::new(&kube::Client::new(no_server, "a").into(), &listers);
        let profiles = config.profiles(&shared, &fence);
        let (snapshot, algorithm) = Default::default();
        Self { cache: cluster(nodes, pods), snapshot, algorithm, listers, profiles, fence, config }
    }

    /// Names of the nodes on which the pod fits.
    pub(crate) fn feasible(&mut self, text: &str) -> String {
        self.cache.refresh(&mut self.snapshot);
        let found = self.algorithm.filter(&mut Cycle::new(&self.profiles[0], &self.snapshot, &pod(text), None), None);
        found.feasible.iter().map(|position| self.snapshot.nodes()[*position].name()).collect::<Vec<_>>().join(" ")
    }

    /// The selected node, `preempt VICTIMS on NODE`, or the message of the event.
    pub(crate) fn schedule(&mut self, text: &str) -> String {
        self.decide(text).now_or_never().unwrap()
    }

    pub(crate) async fn decide(&mut self, text: &str) -> String {
        self.cache.refresh(&mut self.snapshot);
        let (pod, extenders) = (pod(text), self.config.extenders.iter().map(AsRef::as_ref).collect::<Vec<_>>());
        let profile = Profile::of(&self.profiles, &pod).unwrap();
        let cycle = Cycle::new(profile, &self.snapshot, &pod, self.cache.nomination(pod.uid()));
        match decide(&mut self.algorithm, cycle, &extenders, &pod.pod).await {
            Ok(Decision::Node(text)) | Err(text) => text,
            Ok(Decision::Unschedulable(_, Remedy::Preempt(candidates))) => {
                let best = Candidate::best(candidates).unwrap();
                format!(
                    "preempt {} on {}",
                    best.victims.iter().map(|one| one.name()).collect::<Vec<_>>().join(" "),
                    best.node
                )
            }
            Ok(Decision::Unschedulable(outcome, _)) => outcome.message(),
        }
    }
}

fn push(list: &mut Value, item: Value) {
    list.as_array_mut().unwrap().push(item);
}
