//! Renews the node's Lease, by which the node lifecycle controller sees that the node is alive.

use jiff::Timestamp;
use k8s_openapi::api::coordination::v1::{Lease, LeaseSpec};
use k8s_openapi::api::core::v1::Node;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{MicroTime, ObjectMeta, OwnerReference};
use kube::api::{Patch, PatchParams, PostParams};
use kube::{Api, Client};
use serde_json::json;
use std::time::Duration;

/// Time between two renewals (kubelet: a quarter of the Lease's duration), and time limit of each.
const PERIOD: Duration = Duration::from_secs(10);
/// A node whose Lease is older than this may be down (kubelet: `nodeLeaseDurationSeconds`).
const DURATION_SECONDS: i32 = 40;
const NAMESPACE: &str = "kube-node-lease";

/// Renews one node's Lease.
#[derive(Clone)]
pub(super) struct Renewal {
    leases: Api<Lease>,
    nodes: Api<Node>,
    node_name: String,
}

impl Renewal {
    pub(super) fn new(client: &Client, node_name: &str) -> Self {
        let (leases, nodes) = (Api::namespaced(client.clone(), NAMESPACE), Api::all(client.clone()));
        Self { leases, nodes, node_name: node_name.to_owned() }
    }

    /// Renews the Lease now and, after `first_delay`, periodically until the future is dropped.
    pub(super) async fn run(self, first_delay: Duration) {
        let mut pause = self.renew_in_time().await;
        tokio::time::sleep(first_delay).await;
        loop {
            tokio::time::sleep(pause).await;
            pause = self.renew_in_time().await;
        }
    }

    /// Renews the Lease with a timeout. Returns the pause before the next renewal, which is zero after a timeout.
    async fn renew_in_time(&self) -> Duration {
        match tokio::time::timeout(PERIOD, self.renew()).await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => tracing::warn!(node = self.node_name, %error, "failed to renew the node's Lease"),
            Err(_) => {
                tracing::warn!(
                    node = self.node_name,
                    "failed to renew the node's Lease: the API server does not respond"
                );
                return Duration::ZERO;
            }
        }
        PERIOD
    }

    async fn renew(&self) -> Result<(), kube::Error> {
        let name = self.node_name.as_str();
        let renewed = json!({ "spec": { "renewTime": MicroTime(Timestamp::now()) } });
        let exists = match self.leases.patch(name, &PatchParams::default(), &Patch::Merge(renewed)).await {
            Err(kube::Error::Api(status)) if status.code == 404 => false,
            // Adopt a Lease without an owner, such as one with which the control plane has reserved the node's name.
            Ok(lease) if lease.metadata.owner_references.is_none() => true,
            outcome => return outcome.map(drop),
        };
        let owner = self.nodes.get_opt(name).await?.and_then(|node| {
            Some(OwnerReference {
                api_version: "v1".to_owned(),
                kind: "Node".to_owned(),
                name: name.to_owned(),
                uid: node.metadata.uid?,
                ..OwnerReference::default()
            })
        });
        // Nothing deletes a Lease without an owner, and no other machine could join with this name.
        let Some(owner) = owner else { return Ok(()) };
        let lease = Lease {
            metadata: ObjectMeta {
                name: Some(name.to_owned()),
                owner_references: Some(vec![owner]),
                ..ObjectMeta::default()
            },
            spec: Some(LeaseSpec {
                holder_identity: Some(name.to_owned()),
                lease_duration_seconds: Some(DURATION_SECONDS),
                renew_time: Some(MicroTime(Timestamp::now())),
                ..LeaseSpec::default()
            }),
        };
        if exists {
            return self.leases.patch(name, &PatchParams::default(), &Patch::Merge(json!(lease))).await.map(drop);
        }
        self.leases.create(&PostParams::default(), &lease).await.map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use api_client::testing::Server;
    use kube::client::Body;
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};

    const LEASE: &str = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases/a";
    const NODE: &str = "/api/v1/nodes/a";

    #[tokio::test]
    async fn a_deleted_node_gets_no_lease_until_it_is_registered_again() {
        let server = Server::default();
        let renewal = Renewal::new(&server.client(), "a");
        renewal.renew().await.unwrap();
        assert_eq!(server.get(LEASE), None);
        server.put(NODE, json!({"metadata": {"name": "a", "uid": "u"}}));
        renewal.renew().await.unwrap();
        assert_eq!(server.get(LEASE).unwrap()["metadata"]["ownerReferences"][0]["uid"], "u");
    }

    #[tokio::test]
    async fn a_node_adopts_its_lease_if_that_has_no_owner() {
        let server = Server::default();
        server.put(LEASE, json!({"metadata": {"name": "a"}}));
        server.put(NODE, json!({"metadata": {"name": "a", "uid": "u"}}));
        Renewal::new(&server.client(), "a").renew().await.unwrap();
        assert_eq!(server.get(LEASE).unwrap()["metadata"]["ownerReferences"][0]["uid"], "u");
    }

    #[tokio::test(start_paused = true)]
    async fn a_renewal_without_a_response_does_not_delay_the_next_one() {
        let attempts = Arc::new(AtomicUsize::new(0));
        let counted = Arc::clone(&attempts);
        let silent = tower::service_fn(move |_: hyper::Request<Body>| {
            counted.fetch_add(1, Ordering::SeqCst);
            std::future::pending::<Result<hyper::Response<Body>, tower::BoxError>>()
        });
        let renewal = Renewal::new(&Client::new(silent, "default"), "a");
        assert!(tokio::time::timeout(PERIOD * 9 / 2, renewal.run(Duration::ZERO)).await.is_err());
        assert_eq!(attempts.load(Ordering::SeqCst), 5);
    }
}
