//! OwnerReferencesPermissionEnforcement: keeps users from deleting objects, or delaying deletions, through the garbage collector.

use crate::auth::authz::Attributes;
use crate::registry::{Cx, Kind, Registry};
use api_machinery::meta;
use api_machinery::status::Status;
use api_machinery::value::{items_at, str_or_empty};
use serde_json::Value;
use std::collections::HashSet;

pub(super) async fn check(
    registry: &Registry,
    kind: &Kind,
    cx: &Cx<'_>,
    new: &Value,
    old: Option<&Value>,
) -> Result<(), Status> {
    let [owners, before] =
        [new, old.unwrap_or(&Value::Null)].map(|object| items_at(object, &["metadata", "ownerReferences"]));
    if owners == before {
        return Ok(());
    }
    let forbidden = |why: &str| Err(Status::forbidden(kind.resource(), meta::name(new), why));
    let (group, resource) = kind.key();
    // As in kube-apiserver, a change through `status` needs `delete` on that subresource.
    let delete = Attributes {
        version: &kind.info.version,
        subresource: cx.subresource.unwrap_or_default(),
        ..Attributes::on_object(cx.user, "delete", group, resource, meta::name(new)).in_namespace(cx.namespace)
    };
    if old.is_some() && !registry.authorizer().permits(&delete).await {
        return forbidden("cannot set an ownerRef on a resource you can't delete");
    }
    let snapshot = registry.snapshot();
    for [version, name_of_kind, name, _] in &blocking(owners) - &blocking(before) {
        tokio::task::coop::consume_budget().await;
        cx.deadline.check()?;
        let owner = snapshot.kinds().iter().find(|kind| kind.info.kind == name_of_kind && kind.api_version == version);
        let (group, resource) = owner.map_or(("*", "*"), Kind::key);
        let namespace = owner.and_then(|owner| owner.scope(cx.namespace)).unwrap_or_default();
        let finalize = Attributes {
            version: owner.map_or("*", |owner| owner.info.version.as_str()),
            subresource: "finalizers",
            namespace,
            ..Attributes::on_object(cx.user, "update", group, resource, name)
        };
        if !registry.authorizer().permits(&finalize).await {
            return forbidden(
                "cannot set blockOwnerDeletion if an ownerReference refers to a resource you can't set finalizers on",
            );
        }
    }
    Ok(())
}

fn blocking(owners: &[Value]) -> HashSet<[&str; 4]> {
    let blocking = owners.iter().filter(|owner| owner["blockOwnerDeletion"] == true);
    blocking.map(|owner| ["apiVersion", "kind", "name", "uid"].map(|field| str_or_empty(owner, &[field]))).collect()
}
