//! CertificateSigningRequest: asks a signer for a certificate. An approver decides with the subresource `approval`, and the
//! signer writes the certificate to `status`.

mod validation;

use crate::registry::strategy::{
    Column, Cx, KindInfo, NameRule, SelectableFields, Strategy, Subresource, keep_all_but_status,
};
use crate::resources::cells;
use crate::resources::value::{child, int, items_mut, keep, list, name, remove, set, text};
use api_machinery::duration;
use api_machinery::field::ErrorList;
use api_machinery::time::format_seconds;
use jiff::Timestamp;
use serde_json::{Map, Value, json};
use std::collections::HashMap;
use validation::UpdatedPart;

/// Types of conditions that only `approval` can set.
const DECISIONS: [&str; 2] = ["Approved", "Denied"];

static INFO: KindInfo = KindInfo {
    short_names: &["csr"],
    subresources: &[Subresource::APPROVAL, Subresource::STATUS],
    name_rule: NameRule::Any,
    ..KindInfo::cluster(
        "certificates.k8s.io",
        "CertificateSigningRequest",
        "certificatesigningrequests",
        "certificatesigningrequest",
    )
};

#[derive(Debug)]
pub struct CertificateSigningRequest;

impl Strategy for CertificateSigningRequest {
    fn info(&self) -> &'static KindInfo {
        &INFO
    }

    fn default(&self, object: &mut Value) {
        child(object, "status");
    }

    /// The user of the request is recorded, for the approver.
    fn prepare_for_create(&self, cx: &Cx<'_>, object: &mut Value) {
        set(object, "status", json!({}));
        let Some(spec) = child(object, "spec") else { return };
        ["username", "uid", "groups", "extra"].iter().for_each(|key| remove(spec, key));
        let user = cx.user;
        for (key, text) in [("username", &user.name), ("uid", &user.uid)] {
            if !text.is_empty() {
                set(spec, key, text.as_str());
            }
        }
        if !user.groups.is_empty() {
            set(spec, "groups", user.groups.clone());
        }
        if !user.extra.is_empty() {
            let extra: Map<String, Value> = user.extra.iter().map(|(key, texts)| (key.clone(), json!(texts))).collect();
            set(spec, "extra", extra);
        }
    }

    fn prepare_for_update(&self, _cx: &Cx<'_>, new: &mut Value, old: &Value) {
        keep(new, old, "spec");
        keep(new, old, "status");
    }

    fn reset_fields(&self, subresource: &str) -> &'static [&'static [&'static str]] {
        match subresource {
            "status" => &[&["spec"], &["status", "conditions"]],
            "approval" => &[&["spec"], &["status", "certificate"]],
            _ => &[&["spec"], &["status"]],
        }
    }

    fn prepare_for_status_update(&self, cx: &Cx<'_>, new: &mut Value, old: &Value) {
        keep_all_but_status(new, old);
        if cx.subresource == Some("approval") {
            set_times(cx, new, old);
            let conditions = new["status"]["conditions"].take();
            keep(new, old, "status");
            if let Some(status) = child(new, "status") {
                set(status, "conditions", conditions);
            }
        } else {
            DECISIONS.iter().for_each(|kind| keep_conditions(new, old, kind));
            set_times(cx, new, old);
        }
        if let Some(status) = child(new, "status").filter(|status| list(status, "conditions").is_empty()) {
            remove(status, "conditions");
        }
    }

    fn validate(&self, object: &Value) -> ErrorList {
        validation::validate(object, None)
    }

    fn validate_update(&self, new: &Value, old: &Value) -> ErrorList {
        validation::validate_update(new, old, UpdatedPart::Metadata)
    }

    fn validate_subresource_update(&self, cx: &Cx<'_>, new: &Value, old: &Value) -> ErrorList {
        let change = if cx.subresource == Some("approval") { UpdatedPart::Approval } else { UpdatedPart::Status };
        validation::validate_update(new, old, change)
    }

    fn field_labels(&self) -> &'static [&'static str] {
        &["spec.signerName"]
    }

    fn fields(&self, object: &Value) -> SelectableFields {
        SelectableFields::from([("spec.signerName", text(&object["spec"], "signerName").to_owned())])
    }

    fn columns(&self) -> &'static [Column] {
        const COLUMNS: &[Column] = &[
            Column::NAME,
            Column::AGE,
            Column::new("SignerName", "string"),
            Column::new("Requestor", "string"),
            Column::new("RequestedDuration", "string"),
            Column::new("Condition", "string"),
        ];
        COLUMNS
    }

    fn row(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        let spec = &object["spec"];
        vec![
            name(object).into(),
            cells::age(object, now),
            cells::or_none(text(spec, "signerName").to_owned()).into(),
            text(spec, "username").into(),
            int(spec, "expirationSeconds").map_or_else(|| "<none>".to_owned(), duration::human).into(),
            state(object).into(),
        ]
    }
}

fn state(object: &Value) -> String {
    let has = |kind| crate::resources::check::has_condition(object, kind);
    let decision = match (has("Denied"), has("Approved")) {
        (true, _) => "Denied",
        (false, true) => "Approved",
        (false, false) => "Pending",
    };
    let failed = if has("Failed") { ",Failed" } else { "" };
    let issued = if text(&object["status"], "certificate").is_empty() { "" } else { ",Issued" };
    format!("{decision}{failed}{issued}")
}

/// Restores the conditions of this type, unless some were added or removed, which validation reports.
fn keep_conditions(new: &mut Value, old: &Value, kind: &str) {
    let is_kind = |condition: &&Value| text(condition, "type") == kind;
    let before: Vec<Value> = list(&old["status"], "conditions").iter().filter(is_kind).cloned().collect();
    let count = list(&new["status"], "conditions").iter().filter(is_kind).count();
    if before.len() == count {
        let after = items_mut(&mut new["status"], "conditions").filter(|condition| text(condition, "type") == kind);
        after.zip(before).for_each(|(condition, before)| *condition = before);
    }
}

/// Sets absent times of conditions. A condition that already had its status keeps the time of its last transition.
fn set_times(cx: &Cx<'_>, new: &mut Value, old: &Value) {
    let now = format_seconds(cx.now);
    let mut before = HashMap::new();
    for condition in list(&old["status"], "conditions") {
        let key = (text(condition, "type"), text(condition, "status"));
        before.entry(key).or_insert(text(condition, "lastTransitionTime"));
    }
    for condition in items_mut(&mut new["status"], "conditions") {
        if text(condition, "lastUpdateTime").is_empty() {
            set(condition, "lastUpdateTime", now.as_str());
        }
        if text(condition, "lastTransitionTime").is_empty() {
            let known = before.get(&(text(condition, "type"), text(condition, "status"))).copied();
            let time = known.filter(|time| !time.is_empty()).unwrap_or(&now).to_owned();
            set(condition, "lastTransitionTime", time);
        }
    }
}

#[cfg(test)]
mod tests;
