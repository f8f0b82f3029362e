//! Checks that the user may perform the request. Health and version endpoints are open to all clients.

use crate::auth::authz::{Attributes, Authorizer, Decision};
use crate::auth::user::ANONYMOUS;
use crate::filters::request_info::RequestInfo;
use crate::http::RequestContext;
use crate::metrics;
use api_machinery::status::Status;

/// True for health and version endpoints, which anonymous clients may read too. In kube-apiserver the ClusterRole
/// `system:public-info-viewer` allows this; here it does not depend on a role that could be deleted. The paths of single
/// checks are not public, because they return the reason of a failure.
pub fn is_public(path: &str) -> bool {
    matches!(path, "/livez" | "/readyz" | "/healthz" | "/version" | "/version/")
}

/// True for the public paths and those of single health checks. Requests for them without credentials are anonymous, and all
/// others get 401. They take no capacity, so anonymous clients never do.
pub fn is_health_or_version(path: &str) -> bool {
    is_public(path) || ["/livez/", "/readyz/", "/healthz/"].iter().any(|root| path.starts_with(root))
}

/// True for a request that everybody may send, so that no authorizer decides about it.
pub(crate) fn is_public_read(info: &RequestInfo) -> bool {
    !info.is_resource() && is_public(info.path()) && info.verb().is_read()
}

/// True if the authorizers allow a request to a resource. If there are webhooks, [`check`] uses the same decision: each call can take
/// half of the request's time.
pub async fn allows(authorizer: &Authorizer, cx: &RequestContext) -> bool {
    let attributes = Attributes::of_request(&cx.user, &cx.info);
    if !authorizer.has_webhook() {
        return authorizer.permits(&attributes).await;
    }
    let decision = Box::pin(authorizer.decide(&attributes)).await;
    cx.early_decision.get_or_init(|| decision.into()).allowed
}

/// Authorizes the request.
///
/// # Errors
/// 403 with kube-apiserver's message.
pub async fn check(authorizer: &Authorizer, cx: &RequestContext) -> Result<(), Status> {
    let (info, attributes) = (&cx.info, Attributes::of_request(&cx.user, &cx.info));
    if is_public_read(info) {
        if cx.audit.is_some() {
            let decision = authorizer.authorize(&attributes);
            annotate(cx, true, if decision.allowed { &decision.reason } else { "" });
        }
        return Ok(());
    }
    // Clients without credentials take no capacity, so they could fill the queue and the cache of a webhook with random paths.
    // Webhooks see only those of their requests that a role allows.
    let is_anonymous_check = cx.user.name == ANONYMOUS && !info.is_resource() && is_health_or_version(info.path());
    let denial = is_anonymous_check.then(|| authorizer.authorize(&attributes)).filter(|decision| !decision.allowed);
    let known = denial.or_else(|| cx.early_decision.get().map(|decision| Decision::clone(decision)));
    // Only the audit log needs the reason of a permission, which costs more than the decision. Webhooks must not be called twice.
    if known.is_none() && cx.audit.is_none() && !authorizer.has_webhook() && authorizer.permits(&attributes).await {
        metrics::authorization(true);
        return Ok(());
    }
    let decision = match known {
        Some(decision) => decision,
        None => authorizer.decide(&attributes).await,
    };
    metrics::authorization(decision.allowed);
    conclude(cx, &attributes, decision)
}

/// Authorizes the GET of a node again, after it has read a pod that is not bound to it. That pod may have replaced the mirror pod for
/// which the request was allowed.
///
/// # Errors
/// 403, unless a role or a webhook allows the request.
pub(crate) async fn check_foreign_pod(authorizer: &Authorizer, cx: &RequestContext) -> Result<(), Status> {
    let attributes = Attributes { is_foreign_pod: true, ..Attributes::of_request(&cx.user, &cx.info) };
    conclude(cx, &attributes, authorizer.decide(&attributes).await)
}

/// Adds the decision to the audit event, and converts a denial to an error.
fn conclude(cx: &RequestContext, attributes: &Attributes<'_>, decision: Decision) -> Result<(), Status> {
    annotate(cx, decision.allowed, &decision.reason);
    if decision.allowed {
        return Ok(());
    }
    if !decision.error.is_empty() {
        return Err(Status::internal_error(decision.error));
    }
    Err(Status::not_authorized(&attributes.for_status(), &decision.reason))
}

/// Sets the decision in the audit event.
fn annotate(cx: &RequestContext, is_allowed: bool, reason: &str) {
    if let Some(audit) = &cx.audit {
        audit.set_annotation("authorization.k8s.io/decision", if is_allowed { "allow" } else { "forbid" });
        audit.set_annotation("authorization.k8s.io/reason", reason);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::auth::UserInfo;
    use ::http::Method;

    async fn error(path: &str) -> Option<String> {
        let info = RequestInfo::from_parts(&Method::GET, path, "").expect("good");
        let cx = RequestContext::new(info, std::sync::Arc::new(UserInfo::new("x", ["g"])));
        check(&Authorizer::default(), &cx).await.err().map(|status| status.message)
    }

    // proves: SE-10
    #[tokio::test]
    async fn forbidden_requests_get_the_message_of_kube_apiserver() {
        for (path, want) in [
            (
                "/api/v1/namespaces/default/pods",
                r#"pods is forbidden: User "x" cannot list resource "pods" in API group "" in the namespace "default""#,
            ),
            (
                "/apis/apps/v1/namespaces/a/deployments/d/scale",
                "deployments.apps \"d\" is forbidden: User \"x\" cannot get resource \"deployments/scale\" in API \
                 group \"apps\" in the namespace \"a\"",
            ),
            (
                "/api/v1/nodes/n",
                r#"nodes "n" is forbidden: User "x" cannot get resource "nodes" in API group "" at the cluster scope"#,
            ),
            ("/metrics", r#"forbidden: User "x" cannot get path "/metrics""#),
            ("/livezx", r#"forbidden: User "x" cannot get path "/livezx""#),
        ] {
            assert_eq!(error(path).await.as_deref(), Some(want));
        }
    }

    #[tokio::test]
    async fn all_users_may_read_health_and_version() {
        for path in ["/livez", "/readyz", "/healthz", "/version"] {
            assert_eq!(error(path).await, None, "{path}");
        }
    }

    #[tokio::test]
    async fn a_path_with_an_empty_resource_is_authorized_as_a_resource() {
        let message = error("/api/v1//secrets").await.expect("forbidden");
        assert!(message.contains(r#"cannot get resource """#), "{message}");
    }

    #[tokio::test]
    async fn the_result_of_a_single_health_check_needs_a_permission() {
        for path in ["/livez/etcd", "/readyz/ping", "/healthz/etcd"] {
            assert_eq!(error(path).await, Some(format!(r#"forbidden: User "x" cannot get path "{path}""#)));
        }
    }
}
