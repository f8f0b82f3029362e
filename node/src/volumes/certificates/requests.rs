//! Creates the PodCertificateRequests of a pod, and reads the decisions of their signers.

use super::keys::Key;
use crate::api_request::request;
use crate::pods::observed::uid;
use api_machinery::certificates::pem;
use jiff::Timestamp;
use k8s_openapi::ByteString;
use k8s_openapi::api::certificates::v1::{
    PodCertificateRequest, PodCertificateRequestSpec, PodCertificateRequestStatus,
};
use k8s_openapi::api::core::v1::{Node, Pod, PodCertificateProjection, ServiceAccount};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;
use kube::api::{GetParams, ListParams, ObjectMeta, PostParams};
use kube::{Api, Client, Resource, ResourceExt};
use serde::Deserialize;

/// A node that requests certificates for one of its pods.
pub(crate) struct Requester<'a> {
    pub(crate) client: &'a Client,
    pub(crate) node_name: &'a str,
    pub(crate) pod: &'a Pod,
}

pub(super) enum Decision {
    Pending,
    /// The request no longer exists.
    Deleted,
    Rejected(Rejection),
    Issued {
        chain: String,
        renew_at: Timestamp,
        expires_at: Timestamp,
    },
}

/// The condition `Denied` or `Failed` of a request.
#[derive(Debug)]
pub(super) struct Rejection {
    is_denied: bool,
    /// `NAMESPACE/NAME`
    request: String,
    reason: String,
    message: String,
}

impl Rejection {
    /// The kubelet's error for the volume.
    pub(super) fn error(&self) -> String {
        let Self { reason, message, .. } = self;
        let outcome = if self.is_denied { "denied" } else { "failed" };
        format!("PodCertificateRequest was permanently {outcome}: reason={reason:?} message={message:?}")
    }

    /// The reason and message of the kubelet's event.
    pub(super) fn event(&self) -> (&'static str, String) {
        let Self { request, reason, message, .. } = self;
        let (event, outcome) = if self.is_denied { ("Denied", "was denied") } else { ("Failed", "failed") };
        (event, format!("PodCertificateRequest {request} {outcome}, reason={reason:?}, message={message:?}"))
    }
}

impl Requester<'_> {
    pub(super) fn namespace(&self) -> &str {
        self.pod.metadata.namespace.as_deref().unwrap_or_default()
    }

    /// Creates a request, and returns its name.
    pub(super) async fn create(&self, projection: &PodCertificateProjection, key: &Key) -> Result<String, String> {
        let account_name = self.pod.spec.as_ref().and_then(|spec| spec.service_account_name.as_deref());
        let account_name = account_name.unwrap_or("default");
        let accounts = ServiceAccount::url_path(&(), Some(self.namespace()));
        let account_uid = request("get the service account", self.read_uid(accounts, account_name)).await?;
        let node_uid = request("get the node", self.read_uid(Node::url_path(&(), None), self.node_name)).await?;
        let wanted = PodCertificateRequest {
            metadata: ObjectMeta {
                generate_name: Some("req-".to_owned()),
                owner_references: Some(self.pod.owner_ref(&()).into_iter().collect()),
                ..ObjectMeta::default()
            },
            spec: PodCertificateRequestSpec {
                signer_name: projection.signer_name.clone(),
                max_expiration_seconds: projection.max_expiration_seconds,
                unverified_user_annotations: projection.user_annotations.clone(),
                stub_pkc_s10_request: ByteString(key.request.clone()),
                pod_name: self.pod.name_any(),
                pod_uid: uid(self.pod).to_owned(),
                service_account_name: account_name.to_owned(),
                service_account_uid: account_uid,
                node_name: self.node_name.to_owned(),
                node_uid,
            },
            status: None,
        };
        let created =
            request("create a PodCertificateRequest", self.api().create(&PostParams::default(), &wanted)).await?;
        Ok(created.name_any())
    }

    pub(super) async fn decision(&self, name: &str) -> Result<Decision, String> {
        // A list, because a node gets 403 instead of 404 for a request that no longer exists.
        let params = ListParams::default().fields(&format!("spec.nodeName={},metadata.name={name}", self.node_name));
        let found = request("read the PodCertificateRequest", self.api().list(&params)).await?.items.pop();
        let request = format!("{}/{name}", self.namespace());
        Ok(found.map_or(Decision::Deleted, |found| decision(request, found.status.unwrap_or_default())))
    }

    /// Reads the UID of an object. The rest of its metadata is skipped: `managedFields` can take 30 MB when decoded.
    async fn read_uid(&self, collection: String, name: &str) -> kube::Result<String> {
        #[derive(Deserialize)]
        struct Object {
            metadata: Metadata,
        }
        #[derive(Deserialize)]
        struct Metadata {
            uid: String,
        }
        let get = kube::core::Request::new(collection).get_metadata(name, &GetParams::default());
        Ok(self.client.request::<Object>(get.map_err(kube::Error::BuildRequest)?).await?.metadata.uid)
    }

    fn api(&self) -> Api<PodCertificateRequest> {
        Api::namespaced(self.client.clone(), self.namespace())
    }
}

fn decision(request: String, status: PodCertificateRequestStatus) -> Decision {
    for Condition { type_, reason, message, .. } in status.conditions.into_iter().flatten() {
        match (type_.as_str(), &status.certificate_chain, &status.begin_refresh_at, &status.not_after) {
            ("Issued", Some(chain), Some(renew_at), Some(expires_at)) => {
                // Text between the certificates is dropped, because some programs cannot read it.
                let chain = pem::blocks(chain.as_bytes()).map(|block| pem::encode_certificate(&block.der)).collect();
                return Decision::Issued { chain, renew_at: renew_at.0, expires_at: expires_at.0 };
            }
            ("Denied" | "Failed", ..) => {
                return Decision::Rejected(Rejection { is_denied: type_ == "Denied", request, reason, message });
            }
            _ => {}
        }
    }
    Decision::Pending
}
