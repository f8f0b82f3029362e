//! Watches certificate signing requests, reserves the names of new nodes and writes the decisions.

use super::plan::{self, Step};
use crate::Context;
use crate::certificates::condition;
use crate::informers::NODE_LEASES;
use crate::objects::{annotation, ignore_gone_or_changed, name};
use api_client::worker::{self, Next};
use api_client::{Key, Queue};
use jiff::Timestamp;
use k8s_openapi::api::certificates::v1::CertificateSigningRequest;
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::Node;
use kube::api::PostParams;
use kube::{Api, Client};
use std::sync::Arc;

const NAME: &str = "machine-approver";
/// Requests reconciled at a time.
const WORKERS: usize = 2;
/// Annotation of a node's Lease with the public key for which the name is reserved.
const JOIN_KEY: &str = "raftsman.io/join-key";

pub fn start(context: &Context) {
    let queue: Queue<Key> = Queue::new(NAME);
    let keys = queue.clone();
    context.informers.signing_requests.on_change(move |delta| keys.add(Key::of(delta.object().as_ref())));
    let (client, informers) = ((context.client_for)(NAME), Arc::clone(&context.informers));
    worker::start(&queue, WORKERS, &context.supervisor, move |key| {
        let (client, found) = (client.clone(), informers.signing_requests.index().get(&key));
        async move {
            let Some(csr) = found else { return Ok(Next::Wait) };
            reconcile(&client, &csr).await.map(|()| Next::Wait)
        }
    });
}

pub(super) async fn reconcile(client: &Client, csr: &CertificateSigningRequest) -> kube::Result<()> {
    let Some(step) = plan::step(csr) else { return Ok(()) };
    let decision = if let Step::Reserve { node, key } = step
        && !reserve(client, &node, &key).await?
    {
        let message = format!(
            "the node name {node:?} is invalid or in use: if another machine has it, choose another name, because that machine keeps its \
             certificate even without its Node. If this machine had it or replaces one that is gone, run `raftsman stop-containers`, \
             save the Node's labels and taints, and delete the Node and its Lease in {NODE_LEASES}"
        );
        condition("Denied", "NodeNameUnavailable", message, Timestamp::now())
    } else {
        condition("Approved", "AutoApproved", "Auto approving certificate of a machine.".to_owned(), Timestamp::now())
    };
    let mut new = csr.clone();
    new.status.get_or_insert_default().conditions = Some(vec![decision]);
    let api: Api<CertificateSigningRequest> = Api::all(client.clone());
    let own = name(&csr.metadata);
    ignore_gone_or_changed(api.replace_subresource("approval", own, &PostParams::default(), &new).await)
}

/// Reserves a name by creating the node's Lease, which only one of several machines can do. The kubelet makes its Node the
/// owner, so that deleting the Node releases the name. Returns true if the name is reserved for this key and has no Node yet.
pub(super) async fn reserve(client: &Client, node: &str, key: &str) -> kube::Result<bool> {
    if !api_machinery::names::is_dns1123_subdomain(node).is_empty() {
        return Ok(false);
    }
    // Checked first: the Lease still names the first key of its node, which may have leaked since.
    if Api::<Node>::all(client.clone()).get_opt(node).await?.is_some() {
        return Ok(false);
    }
    let leases: Api<Lease> = Api::namespaced(client.clone(), NODE_LEASES);
    if let Some(lease) = leases.get_opt(node).await? {
        return Ok(annotation(&lease.metadata, JOIN_KEY) == Some(key));
    }
    let mut lease = Lease::default();
    lease.metadata.name = Some(node.to_owned());
    lease.spec.get_or_insert_default().holder_identity = Some(node.to_owned());
    lease.metadata.annotations = Some([(JOIN_KEY.to_owned(), key.to_owned())].into());
    leases.create(&PostParams::default(), &lease).await.map(|_| true)
}
