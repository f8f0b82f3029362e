//! A kubelet may request certificates only for its own pods, with their own service accounts and signers. Signers trust these fields.

use crate::auth::authz::Attributes;
use crate::auth::authz::node::MIRROR_ANNOTATION;
use crate::registry::{Cx, Kind, Registry};
use api_machinery::gotext::quote;
use api_machinery::status::Status;
use api_machinery::{meta, value};
use api_storage::{ReadRevision, Stored};
use serde_json::Value;
use std::sync::Arc;

/// Allows a signer that the pod does not use. The resource is the signer with `:` for `/`, and the name is the service account.
const SIGNER_VERB: &str = "request-serviceaccounts-podcertificate-signer";

pub(super) async fn check(
    registry: &Registry,
    kind: &Kind,
    cx: &Cx<'_>,
    node: &str,
    request: &Value,
) -> Result<(), Status> {
    let forbid = |reason: String| Err(Status::forbidden(kind.resource(), super::super::name_of(request), reason));
    let [named_node, pod_name, account, signer] = ["nodeName", "podName", "serviceAccountName", "signerName"]
        .map(|key| value::str_or_empty(request, &["spec", key]));
    if named_node != node {
        let (named, own) = (quote(named_node), quote(node));
        return forbid(format!("PodCertificateRequest.Spec.NodeName={named}, which is not the requesting node {own}"));
    }
    named(registry, cx, "nodes", "node", request).await?;
    let pod = named(registry, cx, "pods", "pod", request).await?;
    let place = format!("{}/{pod_name}", cx.namespace);
    if pod.field("spec.nodeName") != Some(node) {
        let (place, node) = (quote(&place), quote(node));
        return forbid(format!("pod {place} is not running on node {node} named in the PodCertificateRequest"));
    }
    let (is_mirror, is_signer_used) = {
        let pod = registry.decode_in_turn(cx.user, &pod).await.map_err(|error| kind.status(&error, pod_name))?;
        (meta::annotation(&pod, MIRROR_ANNOTATION).is_some(), uses_signer(&pod, signer))
    };
    if is_mirror {
        return forbid(format!("pod {} is a mirror pod", quote(&place)));
    }
    let own_account = pod.field("spec.serviceAccountName").unwrap_or_default();
    if account != own_account {
        return forbid(format!(
            "PodCertificateRequest for pod {} contains serviceAccountName ({}) that differs from running pod ({})",
            quote(&place),
            quote(account),
            quote(own_account)
        ));
    }
    named(registry, cx, "serviceaccounts", "serviceAccount", request).await?;
    if is_signer_used {
        return Ok(());
    }
    let resource = signer.replace('/', ":");
    let permission = Attributes::on_object(cx.user, SIGNER_VERB, super::POD_CERTIFICATES.group, &resource, account);
    if registry.authorizer().permits(&permission.in_namespace(cx.namespace)).await {
        return Ok(());
    }
    forbid(format!("pod {} has no podCertificate volume source with the signer {}", quote(&place), quote(signer)))
}

/// True if a volume of the pod projects a certificate of the signer.
fn uses_signer(pod: &Value, signer: &str) -> bool {
    value::items_at(pod, &["spec", "volumes"])
        .iter()
        .flat_map(|volume| value::items_at(volume, &["projected", "sources"]))
        .any(|source| source["podCertificate"]["signerName"] == signer)
}

/// The object that the fields `PREFIXName` and `PREFIXUID` of the request name.
async fn named(
    registry: &Registry,
    cx: &Cx<'_>,
    resource: &str,
    prefix: &str,
    request: &Value,
) -> Result<Arc<Stored>, Status> {
    let (name_key, uid_key) = (format!("{prefix}Name"), format!("{prefix}UID"));
    let name = value::str_or_empty(request, &["spec", &name_key]);
    let kind = registry.kinds().stored("", resource).ok_or_else(Status::unknown_resource)?;
    let found = kind.store()?.get(kind.scope(cx.namespace), name, ReadRevision::Consistent).await;
    let found = found.map_err(|error| kind.status(&error, name))?;
    if found.uid() != value::str_or_empty(request, &["spec", &uid_key]) {
        // kube-apiserver returns this as a server error.
        return Err(Status::failure(500, "", format!("spec.{uid_key} is not the UID of {}", quote(name))));
    }
    Ok(found)
}
