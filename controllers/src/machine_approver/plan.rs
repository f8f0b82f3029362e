//! Recognizes the requests of machines.

use crate::certificates::plan::{AUTO_APPROVED_BYTES_MAX, CLIENT, KUBELET_CLIENT, KUBELET_SERVING};
use api_machinery::certificates::{Request, parse_request, request_der};
use api_machinery::machines;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use k8s_openapi::api::certificates::v1::CertificateSigningRequest;
use std::collections::BTreeSet;

const NODES: &str = "system:nodes";
const NODE_PREFIX: &str = "system:node:";

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Step {
    Approve,
    /// Approve if the name can be reserved for this public key, otherwise deny.
    Reserve {
        node: String,
        key: String,
    },
}

/// The step for a request; `None` if it is decided, or needs another approver.
pub(super) fn step(csr: &CertificateSigningRequest) -> Option<Step> {
    if csr.status.iter().flat_map(|status| &status.conditions).any(|conditions| !conditions.is_empty()) {
        return None;
    }
    if csr.spec.request.0.len() > AUTO_APPROVED_BYTES_MAX {
        return None;
    }
    let der = request_der(&csr.spec.request.0).ok()?;
    let parsed = parse_request(&der).ok()?;
    let request = Request::of(&parsed);
    let usages: BTreeSet<&str> = csr.spec.usages.iter().flatten().map(String::as_str).collect();
    let is_in = |group: &str| csr.spec.groups.iter().flatten().any(|own| own == group);
    let signer = csr.spec.signer_name.as_str();
    if signer == KUBELET_CLIENT && is_in(machines::TOKEN_GROUP) && request.kubelet_client_problem(&usages).is_none() {
        let node = request.common_name.strip_prefix(NODE_PREFIX)?.to_owned();
        return Some(Step::Reserve { node, key: STANDARD.encode(parsed.certification_request_info.subject_pki.raw) });
    }
    let node = csr.spec.username.as_deref()?.strip_prefix(NODE_PREFIX).filter(|_| is_in(NODES))?;
    // A certificate for `*` or `A` would also match the names of other nodes.
    if !api_machinery::names::is_dns1123_subdomain(node).is_empty() {
        return None;
    }
    let (prefix, group, dns_names, purpose) = match signer {
        KUBELET_SERVING => (NODE_PREFIX, NODES, vec![machines::serving_name(node)], "server auth"),
        CLIENT => (machines::USER_PREFIX, machines::GROUP, Vec::new(), "client auth"),
        _ => return None,
    };
    let (common_name, organizations) = (format!("{prefix}{node}"), vec![group.to_owned()]);
    let allowed = Request { common_name, organizations, dns_names, ..Request::default() };
    (request == allowed && usages == BTreeSet::from(["digital signature", purpose])).then_some(Step::Approve)
}
