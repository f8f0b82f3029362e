//! CertificateApproval, CertificateSigning, CertificateSubjectRestriction and ClusterTrustBundleAttest: check that a user may
//! act for a signer, by permissions on the virtual resource `signers`.

use crate::auth::UserInfo;
use crate::auth::authz::{Attributes, Authorizer};
use crate::auth::user::MASTERS;
use crate::registry::{Cx, Kind, Registry};
use api_machinery::certificates::Request;
use api_machinery::gotext::quote;
use api_machinery::machines::KUBELET_CLIENTS;
use api_machinery::status::Status;
use api_machinery::value::{self, semantic_eq};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::Value;

const GROUP: &str = "certificates.k8s.io";
const CLIENT_SIGNER: &str = "kubernetes.io/kube-apiserver-client";

/// Rejects requests for client certificates with a group that bypasses authorization, here or on nodes.
pub(super) fn create_request(kind: &Kind, object: &Value) -> Result<(), Status> {
    if signer(object) != CLIENT_SIGNER {
        return Ok(());
    }
    let pem = STANDARD.decode(value::str_or_empty(object, &["spec", "request"])).unwrap_or_default();
    // Validation reports malformed requests.
    let Ok(request) = Request::from_pem(&pem) else { return Ok(()) };
    if let Some(group) = request.organizations.iter().find(|name| [MASTERS, KUBELET_CLIENTS].contains(&name.as_str())) {
        let why = format!("use of {CLIENT_SIGNER} signer with {group} group is not allowed");
        return Err(Status::forbidden(kind.resource(), super::name_of(object), why));
    }
    Ok(())
}

/// Checks an approval, or a change of the certificate or of conditions.
pub(super) async fn update_request(
    registry: &Registry,
    kind: &Kind,
    cx: &Cx<'_>,
    new: &Value,
    old: &Value,
) -> Result<(), Status> {
    let verb = if cx.subresource == Some("approval") { "approve" } else { "sign" };
    let is_changed = ["certificate", "conditions"]
        .iter()
        .any(|field| !semantic_eq(value::get(new, &["status", field]), value::get(old, &["status", field])));
    if verb == "sign" && !is_changed {
        return Ok(());
    }
    check(registry, kind, cx, old, verb, &format!("{verb} requests with signerName")).await
}

/// Checks a new or changed ClusterTrustBundle. `old` is `None` for a new one.
pub(super) async fn trust_bundle(
    registry: &Registry,
    kind: &Kind,
    cx: &Cx<'_>,
    new: &Value,
    old: Option<&Value>,
) -> Result<(), Status> {
    let parts = |object: &Value| {
        let metadata = |key| value::get(object, &["metadata", key]).cloned();
        [metadata("labels"), metadata("annotations"), object.get("spec").cloned()]
    };
    // The garbage collector and migrations of the storage only change other metadata.
    if signer(new).is_empty() || old.is_some_and(|old| parts(old) == parts(new)) {
        return Ok(());
    }
    check(registry, kind, cx, new, "attest", "attest for signerName").await
}

fn signer(object: &Value) -> &str {
    value::str_or_empty(object, &["spec", "signerName"])
}

async fn check(
    registry: &Registry,
    kind: &Kind,
    cx: &Cx<'_>,
    object: &Value,
    verb: &str,
    action: &str,
) -> Result<(), Status> {
    let signer = signer(object);
    if may_act_for(registry.authorizer(), cx.user, verb, signer).await {
        return Ok(());
    }
    let why = format!("user not permitted to {action} {}", quote(signer));
    Err(Status::forbidden(kind.resource(), super::name_of(object), why))
}

/// True if the user has a permission for the signer, or for all signers of its domain.
pub(crate) async fn may_act_for(authorizer: &Authorizer, user: &UserInfo, verb: &str, signer: &str) -> bool {
    let domain = format!("{}/*", signer.split('/').next().unwrap_or_default());
    let [own, all] = [signer, &domain].map(|name| Attributes::on_object(user, verb, GROUP, "signers", name));
    authorizer.permits(&own).await || authorizer.permits(&all).await
}
