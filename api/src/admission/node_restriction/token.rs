//! Checks token requests of kubelets: the token must be bound to a pod of the node, for an audience that the pod uses.

use super::PODS;
use crate::auth::authz::Attributes;
use crate::registry::{Cx, Registry};
use api_machinery::codec::memory_bytes;
use api_machinery::gotext::quote;
use api_machinery::gvk::GroupResource;
use api_machinery::meta;
use api_machinery::status::Status;
use api_machinery::value;
use api_storage::{EncodingKey, ReadRevision};
use serde_json::Value;
use sha2::{Digest, Sha256};
use std::collections::HashSet;

const ACCOUNTS: GroupResource<'static> = GroupResource { group: "", resource: "serviceaccounts" };
/// The digests of a pod's audiences, kept with its stored version. Otherwise each of its tokens would need a decoding of
/// the pod, which can take 50 ms.
const AUDIENCES: EncodingKey = EncodingKey("admission/audiences");
/// Length of these digests. It is less than a third of the JSON that names a token in a pod.
const DIGEST_BYTES: usize = 16;

/// Checks a TokenRequest for a service account in the namespace of the request.
///
/// # Errors
/// 403 for a kubelet if the pod runs on another node or does not use the audience; 404 if the pod does not exist; 429 if the
/// objects of other requests use all of the memory.
pub(crate) async fn check(registry: &Registry, cx: &Cx<'_>, account: &str, request: &Value) -> Result<(), Status> {
    let Some(node) = super::node_of(ACCOUNTS, cx, account)? else { return Ok(()) };
    let forbid = |reason: &str| Err(Status::forbidden(ACCOUNTS, account, reason));
    let reference = value::get(request, &["spec", "boundObjectRef"]).unwrap_or(&Value::Null);
    let (name, uid) = (value::str_or_empty(reference, &["name"]), value::str_or_empty(reference, &["uid"]));
    if (meta::api_version(reference), meta::kind(reference)) != ("v1", "Pod") || name.is_empty() {
        return forbid("node requested token not bound to a pod");
    }
    if uid.is_empty() {
        return forbid("node requested token with a pod binding without a uid");
    }
    let pods = registry.kinds().stored("", "pods").ok_or_else(|| Status::not_found(PODS, name))?;
    let pod = pods.store()?.get(pods.scope(cx.namespace), name, ReadRevision::Consistent).await;
    let pod = pod.map_err(|error| pods.status(&error, name))?;
    if pod.uid() != uid {
        return forbid(&format!(
            "the UID in the bound object reference ({uid}) does not match the UID in record. The object might have been \
             deleted and then recreated"
        ));
    }
    if pod.field("spec.nodeName") != Some(node) {
        return forbid("node requested token bound to a pod scheduled on a different node");
    }
    let audience = match value::items_at(request, &["spec", "audiences"]) {
        [] => "",
        [audience] => audience.as_str().unwrap_or_default(),
        _ => return forbid("node may only request 0 or 1 audiences"),
    };
    if pod.encoding(AUDIENCES).is_some_and(|known| known.as_chunks().0.contains(&digest(audience))) {
        return Ok(());
    }
    let stored = pod;
    let pod = registry.decode_in_turn(cx.user, &stored).await.map_err(|error| pods.status(&error, name))?;
    stored.encoded(AUDIENCES, |_| audiences(&pod).collect::<HashSet<_>>().into_iter().flat_map(digest).collect());
    if audiences(&pod).any(|projected| projected == audience) {
        return Ok(());
    }
    // The pod is kept while the request waits for the authorizer and the store.
    let _memory = registry.memory().reserve(cx.user.owner(), memory_bytes(&pod))?;
    // An administrator can allow more audiences, for example those of image registries.
    let verb = "request-serviceaccounts-token-audience";
    let more = Attributes::on_object(cx.user, verb, "", audience, account).in_namespace(cx.namespace);
    if registry.authorizer().permits(&Attributes { version: "v1", ..more }).await {
        return Ok(());
    }
    let unreadable = |error| Status::internal_error(format_args!("failed to read volumes and CSI drivers: {error}"));
    if let Some(nodes) = registry.authorizer().nodes()
        && nodes.volumes_need_token(&pod, audience).await.map_err(unreadable)?
    {
        return Ok(());
    }
    forbid(&format!(
        "audience {} not found in pod spec volume, {} is not authorized to request tokens for this audience",
        quote(audience),
        cx.user.name
    ))
}

/// The audiences of the tokens that the volumes of a pod project.
fn audiences(pod: &Value) -> impl Iterator<Item = &str> {
    let volumes = value::items_at(pod, &["spec", "volumes"]).iter();
    let sources = volumes.flat_map(|volume| value::items_at(volume, &["projected", "sources"]));
    let tokens = sources.filter_map(|source| value::get(source, &["serviceAccountToken"]));
    tokens.map(|token| value::str_or_empty(token, &["audience"]))
}

fn digest(audience: &str) -> [u8; DIGEST_BYTES] {
    *Sha256::digest(audience).first_chunk().expect("SHA-256 has 32 bytes")
}
