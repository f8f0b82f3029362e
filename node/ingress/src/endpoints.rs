//! Selects the endpoints for a request. Those that have just failed come last: the endpoints of a lost node stay ready for
//! most of a minute.

use crate::Informers;
use crate::routes::Target;
use api_client::{Key, slices};
use k8s_openapi::api::core::v1::ServicePort;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use parking_lot::Mutex;
use rand::seq::SliceRandom;
use std::collections::HashMap;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Time for which an endpoint is avoided after a failure.
const PENALTY: Duration = Duration::from_secs(10);
/// Time without a connection after which further requests avoid an endpoint.
const CONNECT_SLOW: Duration = Duration::from_millis(250);
/// Maximum number of failed endpoints that are remembered.
const FAILED_MAX: usize = 4096;
/// Maximum number of endpoints that are tried for one request.
const ATTEMPTS_MAX: usize = 3;

pub(crate) struct Endpoints {
    informers: Informers,
    failed: Mutex<HashMap<SocketAddr, Instant>>,
}

/// A ready endpoint.
struct Ready<'a> {
    address: SocketAddr,
    /// True if the address should be that of a pod in the namespace of the Service.
    is_pod: bool,
    /// The name in `targetRef`, which the controllers always set.
    pod_name: Option<&'a str>,
}

impl Endpoints {
    pub(crate) fn new(informers: Informers) -> Self {
        Self { informers, failed: Mutex::default() }
    }

    /// The endpoints in the order in which to try them.
    pub(crate) fn select(&self, target: &Target) -> Vec<SocketAddr> {
        let slices = slices::of_service(self.informers.slices.index(), &target.service);
        let mut ready = self.ready(target, &slices).unwrap_or_default();
        ready.shuffle(&mut rand::rng());
        let (failed, now) = (self.failed.lock(), Instant::now());
        ready.sort_by_cached_key(|endpoint| failed.get(&endpoint.address).is_some_and(|time| now < *time + PENALTY));
        drop(failed);
        ready
            .iter()
            .filter(|endpoint| !self.is_outdated(endpoint, &target.service.namespace))
            .map(|endpoint| endpoint.address)
            .take(ATTEMPTS_MAX)
            .collect()
    }

    /// Waits for an attempt, and records a failure early if it gets no connection. A client with a short timeout cancels the
    /// attempt before it fails.
    pub(crate) async fn observe<T>(
        &self,
        endpoint: SocketAddr,
        is_connected: impl FnOnce() -> bool,
        attempt: impl Future<Output = T>,
    ) -> T {
        let mut attempt = pin!(attempt);
        if let Ok(outcome) = tokio::time::timeout(CONNECT_SLOW, &mut attempt).await {
            return outcome;
        }
        if !is_connected() {
            self.record_failure(endpoint);
        }
        attempt.await
    }

    pub(crate) fn record_failure(&self, endpoint: SocketAddr) {
        let (mut failed, now) = (self.failed.lock(), Instant::now());
        failed.retain(|_, time| now < *time + PENALTY);
        if failed.len() < FAILED_MAX {
            failed.insert(endpoint, now);
        }
    }

    #[cfg(test)]
    pub(crate) fn has_failures(&self) -> bool {
        !self.failed.lock().is_empty()
    }

    /// True if the pod of an endpoint has lost its address. A tenant can delay the updates of its slices until a pod of another
    /// namespace has that address.
    fn is_outdated(&self, endpoint: &Ready<'_>, namespace: &str) -> bool {
        if !endpoint.is_pod {
            return false;
        }
        let (ip, pods) = (endpoint.address.ip(), self.informers.pods.index());
        let is_released = |name: &str| pods.get(&Key::new(namespace, name)).is_none_or(|pod| !pod.holds(ip));
        endpoint.pod_name.is_some_and(is_released) || self.informers.sandboxes.borrow().is_foreign(ip, namespace)
    }

    /// An external name has no endpoints. Following it would let users reach any address from the server (CVE-2021-25740).
    fn ready<'a>(&self, target: &Target, slices: &'a [Arc<EndpointSlice>]) -> Option<Vec<Ready<'a>>> {
        let service = self.informers.services.index().get(&target.service)?;
        let is_wanted = |port: &&ServicePort| {
            port.protocol.as_deref().is_none_or(|protocol| protocol == "TCP")
                && (target.port.number == Some(port.port) || (port.name.is_some() && port.name == target.port.name))
        };
        let name = service.spec.as_ref()?.ports.iter().flatten().find(is_wanted)?.name.as_deref().unwrap_or_default();
        let mut ready = Vec::new();
        let mut slices: Vec<&EndpointSlice> = slices.iter().map(Arc::as_ref).collect();
        // The controllers update neither a slice that is being deleted nor those of a Service without a selector. Pods of other
        // namespaces can get the addresses in them.
        slices.retain(|slice| slice.metadata.deletion_timestamp.is_none());
        if !slices::has_endpoints(&service) {
            slices.retain(|slice| !is_made_from_pods(slice));
        }
        for slice in slices {
            let port = slice.ports.iter().flatten().find(|port| port.name.as_deref().unwrap_or_default() == name);
            if let Some(port) = port.and_then(|port| u16::try_from(port.port?).ok()) {
                let is_pod = is_made_from_pods(slice);
                ready.extend(slices::ready(slice).map(|(ip, endpoint)| {
                    let pod_name = endpoint.target_ref.as_ref().and_then(|pod| pod.name.as_deref());
                    Ready { address: SocketAddr::new(ip, port), is_pod, pod_name }
                }));
            }
        }
        // Otherwise a pod that cannot be reached would be tried twice.
        if let Some([first, _]) = service.spec.as_ref()?.cluster_ips.as_deref() {
            ready.retain(|endpoint| endpoint.address.is_ipv6() == first.contains(':'));
        }
        Some(ready)
    }
}

/// True if the EndpointSlice controller has written the slice, or if it mirrors what the Endpoints controller has written.
fn is_made_from_pods(slice: &EndpointSlice) -> bool {
    let label = |key: &str| slice.metadata.labels.as_ref()?.get(key).map(String::as_str);
    label("endpointslice.kubernetes.io/managed-by") == Some("endpointslice-controller.k8s.io")
        || label("endpoints.kubernetes.io/managed-by") == Some("endpoint-controller")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::informers;
    use api_client::isolation::SandboxPod;
    use serde_json::{from_value, json};
    use tokio::sync::Notify;

    #[tokio::test]
    async fn an_endpoint_without_a_connection_is_avoided_even_if_the_client_gives_up() {
        for is_connected in [true, false] {
            let (endpoints, endpoint) = (Endpoints::new(informers()), SocketAddr::from(([10, 42, 0, 2], 80)));
            let gives_up = Notify::new();
            let check = || {
                gives_up.notify_one();
                is_connected
            };
            tokio::select! {
                () = endpoints.observe(endpoint, check, std::future::pending::<()>()) => {}
                () = gives_up.notified() => {}
            }
            assert_eq!(endpoints.failed.lock().contains_key(&endpoint), !is_connected);
        }
    }

    #[test]
    fn endpoints_that_the_controllers_no_longer_update_are_not_used() {
        let informers = informers();
        for (port, key, manager) in [
            (1, "endpointslice.kubernetes.io/managed-by", "administrator"),
            (2, "endpointslice.kubernetes.io/managed-by", "endpointslice-controller.k8s.io"),
            (3, "endpoints.kubernetes.io/managed-by", "endpoint-controller"),
        ] {
            let labels = json!({"kubernetes.io/service-name": "web", key: manager});
            let slice = json!({"metadata": {"namespace": "n", "name": manager, "labels": labels},
                "addressType": "IPv4", "ports": [{"port": port}], "endpoints": [{"addresses": ["10.42.0.2"]}]});
            informers.slices.apply(from_value(slice).unwrap());
        }
        let deleted = json!({"metadata": {"namespace": "n", "name": "deleted", "deletionTimestamp": "2026-01-01T00:00:00Z",
                "labels": {"kubernetes.io/service-name": "web"}},
            "addressType": "IPv4", "ports": [{"port": 4}], "endpoints": [{"addresses": ["10.42.0.2"]}]});
        informers.slices.apply(from_value(deleted).unwrap());
        let target = Target { service: Key::new("n", "web"), port: from_value(json!({"number": 80})).unwrap() };
        for (kind, selector, count) in
            [("ClusterIP", json!({"a": "b"}), 3), ("ClusterIP", json!(null), 1), ("ExternalName", json!({"a": "b"}), 1)]
        {
            let spec = json!({"type": kind, "selector": selector, "ports": [{"port": 80}]});
            let service = json!({"metadata": {"namespace": "n", "name": "web"}, "spec": spec});
            informers.services.apply(from_value(service).unwrap());
            assert_eq!(Endpoints::new(informers.clone()).select(&target).len(), count, "{spec}");
        }
    }

    #[test]
    fn an_outdated_slice_does_not_lead_to_a_local_pod_of_another_namespace() {
        let sandboxes = tokio::sync::watch::Sender::default();
        let informers = Informers { sandboxes: sandboxes.subscribe(), ..informers() };
        let service = json!({"metadata": {"namespace": "n", "name": "web"},
            "spec": {"selector": {"a": "b"}, "ports": [{"port": 80}]}});
        informers.services.apply(from_value(service).unwrap());
        for (port, manager) in [(1, "administrator"), (2, "endpointslice-controller.k8s.io")] {
            let labels =
                json!({"kubernetes.io/service-name": "web", "endpointslice.kubernetes.io/managed-by": manager});
            let slice = json!({"metadata": {"namespace": "n", "name": manager, "labels": labels},
                "addressType": "IPv4", "ports": [{"port": port}], "endpoints": [{"addresses": ["10.42.0.2"]}]});
            informers.slices.apply(from_value(slice).unwrap());
        }
        let target = Target { service: Key::new("n", "web"), port: from_value(json!({"number": 80})).unwrap() };
        for (namespace, wanted) in [("n", &[1, 2][..]), ("other", &[1])] {
            sandboxes
                .send_if_modified(|all| all.set(SandboxPod::new("uid", namespace, "pod"), vec![[10, 42, 0, 2].into()]));
            let mut ports =
                Vec::from_iter(Endpoints::new(informers.clone()).select(&target).iter().map(SocketAddr::port));
            ports.sort_unstable();
            assert_eq!(ports, wanted, "{namespace}");
        }
    }

    #[test]
    fn an_endpoint_is_used_only_while_its_pod_has_the_address() {
        let service = json!({"metadata": {"namespace": "n", "name": "web"},
            "spec": {"selector": {"a": "b"}, "ports": [{"port": 80}]}});
        let endpoint = json!({"addresses": ["10.42.1.2"], "targetRef": {"kind": "Pod", "namespace": "n", "name": "p"}});
        let target = Target { service: Key::new("n", "web"), port: from_value(json!({"number": 80})).unwrap() };
        let controller = "endpointslice-controller.k8s.io";
        for (manager, namespace, status, count) in [
            (controller, "n", json!({"phase": "Running", "podIP": "10.42.1.2"}), 1),
            (controller, "n", json!({"phase": "Pending", "podIPs": [{"ip": "fd42::2"}, {"ip": "10.42.1.2"}]}), 1),
            (controller, "n", json!({"phase": "Running", "podIP": "10.42.1.3"}), 0),
            (controller, "n", json!({"phase": "Failed", "podIP": "10.42.1.2"}), 0),
            (controller, "other", json!({"phase": "Running", "podIP": "10.42.1.2"}), 0),
            ("administrator", "other", json!({"phase": "Running", "podIP": "10.42.1.2"}), 1),
        ] {
            let labels =
                json!({"kubernetes.io/service-name": "web", "endpointslice.kubernetes.io/managed-by": manager});
            let slice = json!({"metadata": {"namespace": "n", "name": "web", "labels": labels},
                "addressType": "IPv4", "ports": [{"port": 80}], "endpoints": [endpoint]});
            let pod = json!({"metadata": {"namespace": namespace, "name": "p"}, "status": status});
            let informers = informers();
            informers.services.apply(from_value(service.clone()).unwrap());
            informers.slices.apply(from_value(slice).unwrap());
            informers.pods.apply(from_value(pod).unwrap());
            assert_eq!(Endpoints::new(informers).select(&target).len(), count, "{manager} {namespace} {status}");
        }
    }

    #[test]
    fn only_the_first_family_of_a_service_is_used() {
        let informers = informers();
        let service = json!({"metadata": {"namespace": "n", "name": "web"},
            "spec": {"clusterIPs": ["fd96::5", "10.96.0.5"], "ports": [{"port": 80}]}});
        informers.services.apply(from_value(service).unwrap());
        for (family, address) in [("IPv4", "10.42.0.2"), ("IPv6", "fd42::2")] {
            let slice = json!({"metadata": {"namespace": "n", "name": family, "labels": {"kubernetes.io/service-name": "web"}},
                "addressType": family, "ports": [{"port": 8080}], "endpoints": [{"addresses": [address]}]});
            informers.slices.apply(from_value(slice).unwrap());
        }
        let target = Target { service: Key::new("n", "web"), port: from_value(json!({"number": 80})).unwrap() };
        assert_eq!(Endpoints::new(informers).select(&target), ["[fd42::2]:8080".parse::<SocketAddr>().unwrap()]);
    }
}
