//! Protects the Service `default/kubernetes`, through which the pods of all namespaces reach the API.
//!
//! The role `edit` can write Services, but not Endpoints. So a write of this Service also needs the permission to patch its Endpoints.
//! kube-apiserver has no such check.

use crate::auth::authz::Attributes;
use crate::registry::{Cx, Kind, Registry};
use api_machinery::status::Status;

/// Checks a create, update or deletion of the object `name`. The status is exempt: controllers of load balancers write it, and
/// the role `edit` cannot.
pub(super) async fn check(registry: &Registry, kind: &Kind, cx: &Cx<'_>, name: &str) -> Result<(), Status> {
    if (kind.key(), cx.namespace, name) != (("", "services"), "default", "kubernetes") || cx.subresource.is_some() {
        return Ok(());
    }
    let patch = Attributes::on_object(cx.user, "patch", "", "endpoints", name).in_namespace(cx.namespace);
    if registry.authorizer().permits(&Attributes { version: "v1", ..patch }).await {
        return Ok(());
    }
    let why = "all pods use this service, so writing it also needs the permission to patch its endpoints";
    Err(Status::forbidden(kind.resource(), name, why))
}
