//! Creates the ServiceCIDR `kubernetes` with the address ranges in the server's settings.

use super::Bootstrap;
use crate::registry::{Cx, Part};
use api_machinery::status::{Status, reason};
use api_machinery::{time, value};
use api_storage::ListOptions;
use serde_json::{Value, json};

const NAME: &str = "kubernetes";

pub(super) async fn write(bootstrap: &Bootstrap<'_>) -> Result<(), Status> {
    let kind = bootstrap.kind("networking.k8s.io", "servicecidrs")?;
    let cidrs = configured(bootstrap);
    match bootstrap.find(kind, "", NAME).await? {
        None => bootstrap.create(kind, json!({"metadata": {"name": NAME}, "spec": {"cidrs": cidrs}})).await?,
        Some(found) if extended(&found, &cidrs).is_some() => {
            let change = |current: &Value| Ok(extended(current, &cidrs).unwrap_or_else(|| current.clone()));
            bootstrap.registry.update(kind, &bootstrap.cx(""), NAME, Part::Main, change).await?;
        }
        Some(_) => {}
    }
    let cx = Cx { subresource: Some("status"), ..bootstrap.cx("") };
    let now = time::format_seconds(cx.now);
    let change = |current: &Value| Ok(ready(current, &cidrs, &now).unwrap_or_else(|| current.clone()));
    match bootstrap.registry.update(kind, &cx, NAME, Part::Status, change).await {
        Err(status) if status.reason != reason::NOT_FOUND => Err(status),
        _ => Ok(()),
    }
}

/// The reason to reject the start, if the settings have other ranges than the cluster and no change of them has begun.
///
/// kube-apiserver starts in this case. That is not safe here, because this server takes addresses for Services and for its certificate
/// from the flag.
pub(super) async fn conflict(bootstrap: &Bootstrap<'_>) -> Result<Option<String>, Status> {
    let kind = bootstrap.kind("networking.k8s.io", "servicecidrs")?;
    let Some(found) = bootstrap.find(kind, "", NAME).await? else { return Ok(None) };
    let own = configured(bootstrap);
    if agrees(&found, &own) || !found["metadata"]["deletionTimestamp"].is_null() {
        return Ok(None);
    }
    let fail = |error| kind.status(&error, "");
    for other in kind.store()?.list(ListOptions::default()).await.map_err(fail)?.items {
        if agrees(&other.decode().map_err(fail)?, &own) {
            return Ok(None);
        }
    }
    let (stored, own) = (as_flag(&found["spec"]["cidrs"]), as_flag(&own));
    Ok(Some(format!(
        "--service-cidr is {own}, but the ServiceCIDR {NAME} has {stored}: start with --service-cidr {stored}; to add or \
         replace a range, see \"The range of Services\" in node/NETWORK.md"
    )))
}

/// True if a ServiceCIDR has these ranges. Either side may lack the second range, because servers get a new IP family one by one.
fn agrees(object: &Value, cidrs: &Value) -> bool {
    let stored = value::items_at(object, &["spec", "cidrs"]);
    stored.iter().zip(cidrs.as_array().into_iter().flatten()).all(|(stored, own)| stored == own)
}

fn as_flag(cidrs: &Value) -> String {
    cidrs.as_array().into_iter().flatten().filter_map(Value::as_str).collect::<Vec<_>>().join(",")
}

/// A warning if the stored ranges differ from the settings, as they do during a change.
pub(super) async fn mismatch(bootstrap: &Bootstrap<'_>) -> Result<Option<String>, Status> {
    let kind = bootstrap.kind("networking.k8s.io", "servicecidrs")?;
    let Some(found) = bootstrap.find(kind, "", NAME).await? else { return Ok(None) };
    let (stored, own) = (&found["spec"]["cidrs"], configured(bootstrap));
    Ok((*stored != own).then(|| {
        format!(
            "--service-cidr is {own}, but the ServiceCIDR {NAME} has {stored}: new Services get addresses from the flag's range, \
             and pods may fail to reach them or the API server; restart with the stored range, or complete the change as \
             node/NETWORK.md describes"
        )
    }))
}

fn configured(bootstrap: &Bootstrap<'_>) -> Value {
    bootstrap.registry.addresses().cidrs().map(|cidr| cidr.to_string()).collect()
}

/// The object with both ranges, if the cluster has got a second IP family since it was created.
fn extended(object: &Value, cidrs: &Value) -> Option<Value> {
    let lacks_second = cidrs.get(1).is_some() && object["spec"]["cidrs"] == json!([cidrs[0]]);
    let mut object = lacks_second.then(|| object.clone())?;
    value::set(&mut object, &["spec", "cidrs"], cidrs.clone());
    Some(object)
}

/// The object with the condition `Ready`. Returns `None` if it has one, is being deleted, or has other ranges than this
/// server: then an administrator decides.
fn ready(object: &Value, cidrs: &Value, now: &str) -> Option<Value> {
    let mut conditions = value::items_at(object, &["status", "conditions"]).to_vec();
    let is_known = |condition: &Value| condition["type"] == "Ready" && condition["status"] != "Unknown";
    let is_deleting = !object["metadata"]["deletionTimestamp"].is_null();
    if is_deleting || object["spec"]["cidrs"] != *cidrs || conditions.iter().any(is_known) {
        return None;
    }
    conditions.retain(|condition| condition["type"] != "Ready");
    conditions.push(json!({"type": "Ready", "status": "True", "reason": "", "lastTransitionTime": now,
        "message": "Kubernetes default Service CIDR is ready"}));
    let mut object = object.clone();
    value::set(&mut object, &["status", "conditions"], conditions);
    Some(object)
}

#[cfg(test)]
mod tests {
    use super::*;

    // proves: AG-06
    #[test]
    fn only_the_range_of_this_server_becomes_ready() {
        let cidrs = json!(["10.96.0.0/16"]);
        let object = |cidrs: &Value, status: &str| json!({"spec": {"cidrs": cidrs}, "status": {"conditions": [{"type": "Ready", "status": status}]}});
        let made = ready(&object(&cidrs, "Unknown"), &cidrs, "2026-01-01T00:00:00Z").expect("changed");
        assert_eq!(made["status"]["conditions"][0]["status"], "True");
        for unchanged in [object(&cidrs, "True"), object(&cidrs, "False"), object(&json!(["10.0.0.0/8"]), "Unknown")] {
            assert_eq!(ready(&unchanged, &cidrs, ""), None);
        }
    }
}
