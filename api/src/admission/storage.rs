//! StorageObjectInUseProtection and PersistentVolumeClaimResize: finalizers that keep storage which is in use, and the conditions
//! for a larger claim.

use crate::registry::{Kind, Registry};
use api_machinery::meta;
use api_machinery::quantity::Quantity;
use api_machinery::quota::storage_class;
use api_machinery::status::Status;
use api_machinery::value::{bool_at, get, str_or_empty};
use api_storage::{ReadRevision, StorageError};
use serde_json::Value;

/// Adds the finalizer of this kind to a new object. The controller removes it when the object is deleted and not used.
pub(super) fn protect(kind: &Kind, object: &mut Value) {
    let finalizer = match kind.info.resource.as_str() {
        "persistentvolumeclaims" => "kubernetes.io/pvc-protection",
        "persistentvolumes" => "kubernetes.io/pv-protection",
        _ => "kubernetes.io/vac-protection",
    };
    if !meta::has_finalizer(object, finalizer) {
        let finalizers = meta::finalizers(object).map(str::to_owned).chain([finalizer.to_owned()]).collect();
        meta::set_finalizers(object, finalizers);
    }
}

/// Rejects a larger claim if it has no volume yet, or if its storage class does not allow larger volumes.
pub(super) async fn check_resize(registry: &Registry, kind: &Kind, new: &Value, old: &Value) -> Result<(), Status> {
    let size =
        |claim| get(claim, &["spec", "resources", "requests", "storage"]).and_then(|it| Quantity::from_value(it).ok());
    if size(new).unwrap_or(Quantity::ZERO) <= size(old).unwrap_or(Quantity::ZERO) {
        return Ok(());
    }
    let reject = |why| Err(Status::forbidden(kind.resource(), super::name_of(new), why));
    if str_or_empty(old, &["status", "phase"]) != "Bound" {
        return reject("Only bound persistent volume claims can be expanded");
    }
    let class = storage_class(new);
    if class.is_empty() || class != storage_class(old) || !can_expand(registry, class).await? {
        return reject(
            "only dynamically provisioned pvc can be resized and the storageclass that provisions the pvc must support resize",
        );
    }
    Ok(())
}

async fn can_expand(registry: &Registry, class: &str) -> Result<bool, Status> {
    let Some(classes) = registry.kinds().stored("storage.k8s.io", "storageclasses") else { return Ok(false) };
    match classes.store()?.get(None, class, ReadRevision::Any).await.and_then(|class| class.decode()) {
        Ok(class) => Ok(bool_at(&class, &["allowVolumeExpansion"]) == Some(true)),
        Err(StorageError::NotFound { .. } | StorageError::BadRequest(_)) => Ok(false),
        Err(error) => Err(classes.status(&error, class)),
    }
}
