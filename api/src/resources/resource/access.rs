//! Access to devices in use by others (`adminAccess`), which only some namespaces allow.

use super::GROUP;
use crate::registry::Registry;
use crate::registry::strategy::{Cx, Hooks, Reservation};
use crate::resources::value::{flag, list, name};
use api_machinery::field::{Error, ErrorList, Path};
use api_machinery::gvk::GroupKind;
use api_machinery::status::Status;
use api_storage::ReadRevision;
use async_trait::async_trait;
use serde_json::Value;

/// The label of namespaces that allow it.
const LABEL: &str = "resource.kubernetes.io/admin-access";

/// Checks new claims and their allocations, or new templates of claims.
#[derive(Debug)]
pub(super) struct AdminAccess {
    pub kind: &'static str,
    /// Returns the ResourceClaimSpec of an object.
    pub spec: fn(&Value) -> &Value,
}

#[async_trait]
impl Hooks for AdminAccess {
    async fn begin_create(&self, cx: &Cx<'_>, registry: &Registry, new: &mut Value) -> Result<Reservation, Status> {
        let requests = list(&(self.spec)(new)["devices"], "requests");
        if let Some(index) = requests.iter().position(|request| flag(&request["exactly"], "adminAccess")) {
            self.check(cx, registry, new, Path::of(&["spec", "devices", "requests"]).index(index)).await?;
        }
        Ok(Reservation::new())
    }

    async fn check_status_update(
        &self,
        cx: &Cx<'_>,
        registry: &Registry,
        new: &Value,
        old: &Value,
    ) -> Result<(), Status> {
        let granted = |claim: &Value| {
            let results = list(&claim["status"]["allocation"]["devices"], "results");
            results.iter().position(|result| flag(result, "adminAccess"))
        };
        // An existing allocation is immutable, and stays valid if the label is removed.
        let (Some(index), None) = (granted(new), granted(old)) else { return Ok(()) };
        self.check(cx, registry, new, Path::of(&["status", "allocation", "devices", "results"]).index(index)).await
    }
}

impl AdminAccess {
    /// Checks the label of the namespace. `path` is that of the request or result with `adminAccess`.
    async fn check(&self, cx: &Cx<'_>, registry: &Registry, object: &Value, path: Path) -> Result<(), Status> {
        if is_allowed(registry, cx.namespace).await? {
            return Ok(());
        }
        let text = format!("admin access to devices requires the `{LABEL}: true` label on the containing namespace");
        let errors: ErrorList = Error::forbidden(&path.child("adminAccess"), text).into();
        Err(Status::invalid(GroupKind { group: GROUP, kind: self.kind }, name(object), &errors))
    }
}

async fn is_allowed(registry: &Registry, namespace: &str) -> Result<bool, Status> {
    let Some(kind) = registry.kinds().stored("", "namespaces") else { return Ok(false) };
    let fail = |error| kind.status(&error, namespace);
    let stored = kind.store()?.get(None, namespace, ReadRevision::Any).await.map_err(fail)?;
    Ok(stored.label(LABEL) == Some("true"))
}
