//! Decides what to do with a certificate signing request.

use api_machinery::certificates::Request;
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::certificates::v1::CertificateSigningRequest;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use std::collections::BTreeSet;

pub(crate) const CLIENT: &str = "kubernetes.io/kube-apiserver-client";
pub(crate) const KUBELET_CLIENT: &str = "kubernetes.io/kube-apiserver-client-kubelet";
pub(crate) const KUBELET_SERVING: &str = "kubernetes.io/kubelet-serving";
const LEGACY: &str = "kubernetes.io/legacy-unknown";

/// Longest request in PEM that is approved without an administrator. One for RSA with 8,192 bits has about 3 KB. The certificate can be
/// twice as long, and is stored even above `--max-stored-bytes`.
pub(crate) const AUTO_APPROVED_BYTES_MAX: usize = 4096;
/// Longest time for which certificates are valid (kube-controller-manager: `--cluster-signing-duration`).
const VALID_MAX: SignedDuration = SignedDuration::from_hours(365 * 24);
const VALID_MIN: SignedDuration = SignedDuration::from_mins(10);
/// Time after which requests are deleted that were decided, or failed.
const DECIDED_KEPT: SignedDuration = SignedDuration::from_hours(1);
/// Time after which requests are deleted that still wait for a decision or a certificate.
const PENDING_KEPT: SignedDuration = SignedDuration::from_hours(24);

/// A permission of the requesting user with which a request is approved.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Permission {
    /// The subresource of `certificatesigningrequests` that the user must be able to create.
    pub subresource: &'static str,
    /// Message of the condition `Approved`.
    pub message: &'static str,
}

const OWN_CERTIFICATE: Permission = Permission {
    subresource: "selfnodeclient",
    message: "Auto approving self kubelet client certificate after SubjectAccessReview.",
};
const FIRST_CERTIFICATE: Permission = Permission {
    subresource: "nodeclient",
    message: "Auto approving kubelet client certificate after SubjectAccessReview.",
};

/// A certificate to issue.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Order {
    /// The request in PEM.
    pub request: Vec<u8>,
    /// Key usages, with their names in the certificates API.
    pub usages: Vec<String>,
    pub valid_for: SignedDuration,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    Nothing,
    /// Approve if the user has one of these permissions.
    ApproveIf(Vec<Permission>),
    Sign(Order),
    /// The request breaks the rules of its signer.
    Fail(String),
}

/// The next step for a request.
pub fn step(csr: &CertificateSigningRequest) -> Step {
    let has = |kind| has_condition(csr, kind);
    if is_issued(csr) || has("Denied") || has("Failed") {
        return Step::Nothing;
    }
    let usages: BTreeSet<&str> = csr.spec.usages.iter().flatten().map(String::as_str).collect();
    let request = Request::from_pem(&csr.spec.request.0);
    if !has("Approved") {
        return match request {
            Ok(request) => approval(csr, &request, &usages),
            Err(_) => Step::Nothing,
        };
    }
    let problem = match (csr.spec.signer_name.as_str(), &request) {
        (CLIENT | KUBELET_CLIENT | KUBELET_SERVING | LEGACY, Err(error)) => Some(error.clone()),
        (CLIENT, _) => client_problem(csr),
        (KUBELET_CLIENT, Ok(request)) => request.kubelet_client_problem(&usages),
        (KUBELET_SERVING, Ok(request)) => request.kubelet_serving_problem(&usages),
        (LEGACY, _) => None,
        _ => return Step::Nothing,
    };
    match problem {
        Some(problem) => Step::Fail(problem),
        None => Step::Sign(Order {
            request: csr.spec.request.0.clone(),
            usages: csr.spec.usages.clone().unwrap_or_default(),
            valid_for: csr
                .spec
                .expiration_seconds
                .map_or(VALID_MAX, |seconds| SignedDuration::from_secs(seconds.into()).clamp(VALID_MIN, VALID_MAX)),
        }),
    }
}

/// Requests of kubelets for client certificates are approved without an administrator.
fn approval(csr: &CertificateSigningRequest, request: &Request, usages: &BTreeSet<&str>) -> Step {
    if csr.spec.signer_name != KUBELET_CLIENT
        || csr.spec.request.0.len() > AUTO_APPROVED_BYTES_MAX
        || request.kubelet_client_problem(usages).is_some()
    {
        return Step::Nothing;
    }
    let is_own = csr.spec.username.as_deref() == Some(request.common_name.as_str());
    Step::ApproveIf(if is_own { vec![OWN_CERTIFICATE, FIRST_CERTIFICATE] } else { vec![FIRST_CERTIFICATE] })
}

fn client_problem(csr: &CertificateSigningRequest) -> Option<String> {
    const ALLOWED: [&str; 3] = ["digital signature", "key encipherment", "client auth"];
    let usages = || csr.spec.usages.iter().flatten();
    if let Some(usage) = usages().find(|usage| !ALLOWED.contains(&usage.as_str())) {
        return Some(format!("invalid usage for client certificate: {usage}"));
    }
    let is_for_clients = usages().any(|usage| usage == "client auth");
    (!is_for_clients).then(|| "missing required usage for client certificate: client auth".to_owned())
}

/// Returns the time at which the request is deleted, unless it changes.
pub fn deleted_at(csr: &CertificateSigningRequest) -> Option<Timestamp> {
    let conditions = csr.status.as_ref().and_then(|status| status.conditions.as_deref()).unwrap_or_default();
    if conditions.is_empty() {
        return later(csr.metadata.creation_timestamp.as_ref(), PENDING_KEPT);
    }
    let times = conditions.iter().filter_map(|condition| match condition.type_.as_str() {
        "Approved" if !is_issued(csr) => later(condition.last_update_time.as_ref(), PENDING_KEPT),
        "Approved" | "Denied" | "Failed" => later(condition.last_update_time.as_ref(), DECIDED_KEPT),
        _ => None,
    });
    times.min()
}

fn later(time: Option<&Time>, duration: SignedDuration) -> Option<Timestamp> {
    time?.0.checked_add(duration).ok()
}

fn is_issued(csr: &CertificateSigningRequest) -> bool {
    let certificate = csr.status.as_ref().and_then(|status| status.certificate.as_ref());
    certificate.is_some_and(|certificate| !certificate.0.is_empty())
}

fn has_condition(csr: &CertificateSigningRequest, kind: &str) -> bool {
    let conditions = csr.status.as_ref().and_then(|status| status.conditions.as_deref()).unwrap_or_default();
    conditions.iter().any(|condition| condition.type_ == kind)
}
