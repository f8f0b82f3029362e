//! ResourceClaim: a request for devices, and the devices that the scheduler has allocated for it.

pub(super) mod spec;
mod status;

use super::access::AdminAccess;
use super::{GROUP, rules};
use crate::auth::authz::Authorizer;
use crate::registry::strategy::{Column, Cx, Hooks, KindInfo, Strategy, Subresource, keep_all_but_status};
use crate::resources::lifecycle::{keep_metadata, reset_with_metadata};
use crate::resources::value::{child, has, keep, list, name, set};
use crate::resources::{cells, check};
use api_machinery::field::{ErrorList, Path};
use jiff::Timestamp;
use serde_json::{Value, json};

pub(crate) static INFO: KindInfo = KindInfo {
    subresources: &[Subresource::STATUS],
    ..KindInfo::namespaced(GROUP, "ResourceClaim", "resourceclaims", "resourceclaim")
};

static ACCESS: AdminAccess = AdminAccess { kind: "ResourceClaim", spec: |claim| &claim["spec"] };

#[derive(Debug)]
pub struct ResourceClaim;

impl Strategy for ResourceClaim {
    fn info(&self) -> &'static KindInfo {
        &INFO
    }

    fn default(&self, object: &mut Value) {
        child(object, "status");
        if let Some(spec) = child(object, "spec") {
            rules::default_claim(spec);
        }
    }

    fn prepare_for_create(&self, _cx: &Cx<'_>, object: &mut Value) {
        set(object, "status", json!({}));
        spec::drop_disabled(&mut object["spec"]);
    }

    fn prepare_for_update(&self, _cx: &Cx<'_>, new: &mut Value, old: &Value) {
        keep(new, old, "status");
        spec::drop_disabled(&mut new["spec"]);
    }

    fn reset_fields(&self, subresource: &str) -> &'static [&'static [&'static str]] {
        reset_with_metadata(subresource)
    }

    fn prepare_for_status_update(&self, _cx: &Cx<'_>, new: &mut Value, old: &Value) {
        keep_all_but_status(new, old);
        keep_metadata(new, old);
        status::prepare_allocation(new, old);
        status::drop_deallocated(new, old);
    }

    fn returns_deleted_object(&self) -> bool {
        true
    }

    fn validate(&self, object: &Value) -> ErrorList {
        let mut errors = ErrorList::new();
        spec::validate(&object["spec"], &Path::root("spec"), &mut errors);
        errors
    }

    fn is_slow_to_validate(&self, new: &Value, old: Option<&Value>) -> bool {
        old.is_none() && spec::has_long_selectors(&new["spec"])
    }

    fn validate_update(&self, new: &Value, old: &Value) -> ErrorList {
        let mut errors = ErrorList::new();
        check::declared_immutable(new, old, &["spec"], &mut errors);
        errors
    }

    fn validate_status_update(&self, new: &Value, old: &Value) -> ErrorList {
        status::validate(new, old)
    }

    fn authorize_subresource_update<'a>(
        &self,
        cx: &'a Cx<'a>,
        authorizer: &'a Authorizer,
        new: &'a Value,
        old: &'a Value,
    ) -> futures::future::BoxFuture<'a, ErrorList> {
        Box::pin(status::authorize(cx, authorizer, new, old))
    }

    fn hooks(&self) -> Option<&dyn Hooks> {
        Some(&ACCESS)
    }

    fn columns(&self) -> &'static [Column] {
        const COLUMNS: &[Column] = &[Column::NAME, Column::new("State", "string"), Column::AGE];
        COLUMNS
    }

    fn row(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        let is_deleted = has(&object["metadata"], "deletionTimestamp");
        let is_allocated = has(&object["status"], "allocation");
        let is_reserved = is_allocated && !list(&object["status"], "reservedFor").is_empty();
        let states = [
            (is_deleted, "deleted"),
            (!is_allocated && !is_deleted, "pending"),
            (is_allocated, "allocated"),
            (is_reserved, "reserved"),
        ];
        let states: Vec<&str> = states.iter().filter(|(holds, _)| *holds).map(|(_, state)| *state).collect();
        vec![name(object).into(), states.join(",").into(), cells::age(object, now)]
    }
}

#[cfg(test)]
mod tests;
