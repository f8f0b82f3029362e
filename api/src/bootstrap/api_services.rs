//! The server's writes of APIServices: one for each local group version, and the condition `Available` of the others.

use super::{Bootstrap, server};
use crate::aggregation::api_services;
use crate::discovery;
use crate::registry::options::DeleteOptions;
use crate::registry::{Cx, Part, Registry};
use crate::resources::apiregistration::api_service::Availability;
use crate::resources::metrics;
use api_machinery::status::Status;
use api_storage::ListOptions;
use serde_json::{Value, json};
use std::collections::BTreeMap;

/// Marks the APIServices that the server has created, with one of the two values below.
const MANAGED: &str = "kube-aggregator.kubernetes.io/automanaged";
/// For built-in groups. They are deleted only at the start, so that servers with different settings do not undo each other's work.
const AT_START: &str = "onstart";
const ALWAYS: &str = "true";

/// Creates missing APIServices of local group versions, and deletes those of group versions that are not served any more.
pub(crate) async fn register(registry: &Registry, is_start: bool) -> Result<(), Status> {
    let (bootstrap, kind) = (Bootstrap { registry, user: server() }, api_services(registry)?);
    let listed = kind.store()?.list(ListOptions::default()).await.map_err(|error| kind.status(&error, ""))?;
    let snapshot = registry.snapshot();
    let mut missing: BTreeMap<_, _> =
        snapshot.kinds().iter().map(|kind| ((&*kind.info.version, &*kind.info.group), kind)).collect();
    // The metrics API has no APIService, because Helm would refuse to replace it with that of metrics-server.
    missing.retain(|(_, group), _| *group != metrics::GROUP && *group != kind.info.group);
    for stored in &listed.items {
        let is_served = stored.name().split_once('.').is_some_and(|name| missing.remove(&name).is_some());
        if !is_served && stored.label(MANAGED).is_some_and(|when| when == ALWAYS || (when == AT_START && is_start)) {
            let options =
                DeleteOptions { resource_version: Some(stored.resource_version().to_string()), ..Default::default() };
            unless_gone(registry.delete(kind, &bootstrap.cx(""), stored.name(), &options).await)?;
        }
    }
    for ((version, group), served) in missing {
        let when =
            if registry.kinds().find(group, version, &served.info.resource).is_some() { AT_START } else { ALWAYS };
        let (group_priority, version_priority) = discovery::priorities(group, version);
        let mut object = json!({"kind": "APIService", "apiVersion": kind.api_version,
            "metadata": {"name": format!("{version}.{group}"), "labels": {MANAGED: when}},
            "spec": {"version": version, "groupPriorityMinimum": group_priority, "versionPriority": version_priority}});
        if !group.is_empty() {
            object["spec"]["group"] = group.into();
        }
        bootstrap.create(kind, object).await?;
    }
    Ok(())
}

/// Sets the condition `Available` of an APIService that has a Service.
pub(crate) async fn report(registry: &Registry, name: &str, availability: &Availability) -> Result<(), Status> {
    let bootstrap = Bootstrap { registry, user: server() };
    let cx = Cx { subresource: Some("status"), ..bootstrap.cx("") };
    let change = |old: &Value| {
        let mut new = old.clone();
        if old["spec"]["service"].is_object() {
            availability.set(&mut new, cx.now);
        }
        Ok(new)
    };
    unless_gone(registry.update(api_services(registry)?, &cx, name, Part::Status, change).await)
}

fn unless_gone<T>(outcome: Result<T, Status>) -> Result<(), Status> {
    outcome.map(drop).or_else(|status| if status.http_code() == 404 { Ok(()) } else { Err(status) })
}
