//! Addresses that leave their policies while their sandbox runs.

use super::lab::{BRIEF, Lab, until};
use crate::firewall::{self, PodRead};
use api_client::isolation::{DATA_KEY, Enforcement, LABEL, SandboxAddresses, SandboxPod};
use api_client::{Informer, Key, Recorder};
use daemon::Supervisor;
use k8s_openapi::api::core::v1::{ConfigMap, Pod};
use serde_json::{Value, from_value, json};
use std::net::IpAddr;
use std::sync::Arc;
use tokio::sync::watch;

/// The addresses of the pod `a`.
const ADDRESSES: [&str; 2] = ["10.42.0.2", "fd42::2"];
const TARGETS: [&str; 2] = ["10.42.0.3:8080", "[fd42::3]:8080"];

struct Firewall<'a> {
    lab: &'a Lab,
    supervisor: Supervisor,
    resolved: Arc<Informer<ConfigMap>>,
    sandboxes: watch::Sender<SandboxAddresses>,
    enforcement: watch::Receiver<Enforcement>,
    /// The pod `a` in the API server.
    stored: watch::Sender<Option<Pod>>,
    version: u8,
}

fn pod(app: &str) -> Pod {
    from_value(json!({"metadata": {"namespace": "shop", "name": "a", "uid": "uid", "labels": {"app": app}}})).unwrap()
}

impl<'a> Firewall<'a> {
    fn start(lab: &'a Lab) -> Self {
        let (resolved, supervisor) = (Informer::<ConfigMap>::detached(), lab.supervisor.child());
        let (sandboxes, addresses) = watch::channel(SandboxAddresses::default());
        let (sender, enforcement) = watch::channel(Enforcement::default());
        let (stored, pods) = watch::channel(None);
        let read_pod = move |_: Key| {
            std::future::ready(pods.borrow().clone().map(Box::new).map_or(PodRead::Absent, PodRead::Found))
        };
        let (node, recorder) = ("node".to_owned(), Recorder::disconnected("test"));
        lab.block_on(firewall::start(&resolved, node, addresses, sender, read_pod, recorder, &supervisor));
        Self { lab, supervisor, resolved, sandboxes, enforcement, stored, version: 0 }
    }

    /// Runs the pod `a`, isolated by the policy `db`.
    fn run_pod(&mut self, is_static: bool) {
        self.stored.send_replace(Some(pod("db")));
        self.sandboxes.send_modify(|all| {
            let pod = SandboxPod { is_static, ..SandboxPod::new("uid", "shop", "a") };
            all.set(pod, ADDRESSES.map(|text| text.parse().unwrap()).to_vec());
            all.complete([]);
        });
        self.resolve("db", &ADDRESSES);
        self.assert_isolated();
    }

    /// Writes the egress policy of an app.
    fn resolve(&mut self, app: &str, addresses: &[&str]) {
        let selector = json!({"matchLabels": {"app": app}});
        self.write("shop", app, &json!({"selector": selector, "pods": {"node": addresses}, "egress": []}));
    }

    fn write(&mut self, namespace: &str, name: &str, policy: &Value) {
        self.version += 1;
        let annotations = json!({LABEL: format!("{namespace}/{name}")});
        let metadata = json!({"name": name, "resourceVersion": self.version.to_string(), "annotations": annotations});
        self.resolved.apply(from_value(json!({"metadata": metadata, "data": {DATA_KEY: policy.to_string()}})).unwrap());
    }

    #[track_caller]
    fn assert_isolated(&mut self) {
        let other: Pod = from_value(json!({"metadata": {"namespace": "marker"}})).unwrap();
        for target in TARGETS {
            // A later change in another namespace shows when the kernel has the rules.
            let marker = IpAddr::from([10, 44, 0, self.version]);
            self.write("marker", "m", &json!({"selector": {}, "pods": {"node": [marker]}, "egress": []}));
            until(|| self.enforcement.borrow().check(&other, &[marker]));
            self.lab.assert_blocked("a", target);
        }
        assert_eq!(self.lab.get("b", "10.42.0.2:8080"), "a 10.42.0.3", "the policy is only for egress");
    }

    #[track_caller]
    fn until_released(&self) {
        for target in TARGETS {
            until(|| self.lab.try_get("a", target, BRIEF));
        }
    }
}

#[test]
fn a_sandbox_stays_isolated_after_its_pod_has_left_the_api() {
    let Some(lab) = Lab::new("held") else { return };
    let mut firewall = Firewall::start(&lab);
    for end in ["sandbox", "labels", "policy"] {
        firewall.run_pod(false);
        firewall.resolve("db", &[]);
        firewall.assert_isolated();
        assert!(firewall.enforcement.borrow().check(&pod("db"), &[[10, 42, 0, 2].into()]).is_err());
        match end {
            "sandbox" => firewall.sandboxes.send_modify(|all| assert!(all.remove("uid"))),
            "labels" => firewall.stored.send_modify(|stored| *stored = Some(pod("web"))),
            _ => firewall.resolved.delete(&Key::new("", "db")),
        }
        firewall.until_released();
    }
}

#[test]
fn a_deleted_pod_stays_isolated_if_the_deletion_of_its_policy_arrives_first() {
    let Some(lab) = Lab::new("held-order") else { return };
    let (mut firewall, mut successor) = (Firewall::start(&lab), pod("web"));
    successor.metadata.uid = Some("other".to_owned());
    for stored in [None, Some(successor)] {
        firewall.run_pod(false);
        firewall.stored.send_replace(stored);
        firewall.resolved.delete(&Key::new("", "db"));
        firewall.assert_isolated();
    }
}

#[test]
fn a_deleted_pod_stays_isolated_after_a_restart() {
    let Some(lab) = Lab::new("held-restart") else { return };
    let mut firewall = Firewall::start(&lab);
    firewall.run_pod(false);
    let others = Vec::from_iter((10..200).map(|host| format!("10.41.0.{host}")));
    firewall.write("other", "many", &json!({"pods": {"node": others}, "egress": []}));
    firewall.assert_isolated();
    for _ in 0..2 {
        firewall.supervisor.shut_down();
        firewall = Firewall::start(&lab);
        firewall.assert_isolated();
    }
    let orphan =
        ("uid".to_owned(), Key::new("shop", "a"), ADDRESSES.map(|text| text.parse::<IpAddr>().unwrap()).to_vec());
    firewall.sandboxes.send_modify(|all| all.complete([orphan]));
    firewall.assert_isolated();
    firewall.sandboxes.send_modify(|all| assert!(all.remove("uid")));
    firewall.until_released();
}

#[test]
fn a_pod_stays_isolated_between_the_policies_of_its_old_and_new_labels() {
    let Some(lab) = Lab::new("held-labels") else { return };
    let mut firewall = Firewall::start(&lab);
    firewall.resolve("web", &[]);
    firewall.run_pod(false);
    firewall.stored.send_modify(|stored| *stored = Some(pod("web")));
    firewall.resolve("db", &[]);
    firewall.assert_isolated();
}

#[test]
fn a_static_pod_without_a_mirror_is_released() {
    let Some(lab) = Lab::new("held-static") else { return };
    let mut firewall = Firewall::start(&lab);
    firewall.run_pod(true);
    firewall.stored.send_replace(None);
    firewall.resolve("db", &[]);
    firewall.until_released();
}

#[test]
fn a_held_pod_is_not_compared_with_too_many_selectors() {
    let Some(lab) = Lab::new("held-steps") else { return };
    let mut firewall = Firewall::start(&lab);
    firewall.run_pod(false);
    let long = json!({"matchExpressions": [{"key": "app", "operator": "In", "values": vec![""; 998]}]});
    for number in 0..=100 {
        firewall.write("shop", &number.to_string(), &json!({"selector": long, "pods": {}}));
    }
    firewall.resolved.delete(&Key::new("", "db"));
    firewall.assert_isolated();
    firewall.resolved.delete(&Key::new("", "0"));
    firewall.until_released();
}
