//! Prevents privilege escalation: users can only grant permissions that they have. All roles and bindings share this hook.

use crate::auth::authz::escalation::{check_aggregation, check_binding, check_role};
use crate::auth::user::MASTERS;
use crate::filters::deadline;
use crate::registry::Registry;
use crate::registry::strategy::{Cx, Hooks, Reservation};
use crate::resources::value::{keep, same};
use api_machinery::status::Status;
use async_trait::async_trait;
use serde_json::Value;
use std::time::Duration;

/// Longest wait for the current roles and bindings. Then the request gets 429.
const CATCH_UP_MAX: Duration = Duration::from_secs(5);

/// Checks a role or binding before it is written.
pub(super) struct NoEscalation {
    /// Plural name of the kind.
    pub(super) resource: &'static str,
}

impl NoEscalation {
    async fn check(&self, cx: &Cx<'_>, registry: &Registry, object: &Value) -> Result<Reservation, Status> {
        if !cx.user.in_group(MASTERS) {
            // With an old policy, a user could grant again what was just revoked. kube-apiserver reads the store for this check.
            if tokio::time::timeout(CATCH_UP_MAX, registry.authorizer().catch_up(cx.namespace)).await != Ok(true) {
                return Err(Status::too_many_requests(
                    "failed to read the current roles and bindings; try again later",
                    1,
                ));
            }
            // Even a small object can need millions of lookups.
            registry.wait_for_turn(cx.user).await;
        }
        let check = async {
            if self.resource.ends_with("bindings") {
                check_binding(registry.authorizer(), cx.user, cx.namespace, self.resource, object).await
            } else {
                check_role(registry.authorizer(), cx.user, cx.namespace, self.resource, path_name(cx), object).await
            }
        };
        // A long comparison waits for others, and writes are not cancelled.
        tokio::time::timeout(cx.deadline.time_left(), check).await.map_err(|_| deadline::timed_out())??;
        Ok(Reservation::new())
    }
}

#[async_trait]
impl Hooks for NoEscalation {
    async fn begin_create(&self, cx: &Cx<'_>, registry: &Registry, new: &mut Value) -> Result<Reservation, Status> {
        self.check(cx, registry, new).await
    }

    async fn begin_update(
        &self,
        cx: &Cx<'_>,
        registry: &Registry,
        new: &mut Value,
        old: &Value,
    ) -> Result<Reservation, Status> {
        if only_for_collection(new, old) {
            return Ok(Reservation::new());
        }
        self.check(cx, registry, new).await?;
        check_aggregation(registry.authorizer(), cx.user, cx.namespace, self.resource, path_name(cx), old).await?;
        Ok(Reservation::new())
    }
}

/// The name in the path of the request; empty for a POST.
fn path_name<'a>(cx: &Cx<'a>) -> &'a str {
    cx.request.map_or("", |request| request.info.name())
}

/// True if an update only changes metadata for the garbage collector. It does not need the granted permissions.
pub(super) fn only_for_collection(new: &Value, old: &Value) -> bool {
    let mut rest = new.clone();
    if let Some(metadata) = rest.get_mut("metadata") {
        for key in ["ownerReferences", "finalizers", "managedFields", "resourceVersion", "generation"] {
            keep(metadata, &old["metadata"], key);
        }
    }
    same(&rest, old)
}
