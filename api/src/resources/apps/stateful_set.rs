//! StatefulSet: runs pods with stable names and volumes of their own.

use crate::registry::strategy::{Column, Cx, KindInfo, NameRule, Strategy, Subresource};
use crate::resources::apps::{validate_available, validate_collisions, validate_counters, validate_selector};
use crate::resources::core::persistent_volume_claim::{claim_warnings, default_claim, validate_claim_spec};
use crate::resources::core::pod::warnings;
use crate::resources::lifecycle::{set_generation, update_with_status};
use crate::resources::pod_spec::template::{validate_endless, validate_selected, validate_template_metadata};
use crate::resources::pod_spec::{default_template, validate_template_spec};
use crate::resources::value::{
    child, default_absent, default_zero, existing_mut, has, int, items_mut, list, name, remove, set, text,
};
use crate::resources::{cells, check};
use api_machinery::field::{Error, ErrorList, Path};
use api_machinery::meta;
use api_machinery::selector::LabelSelector;
use jiff::Timestamp;
use serde_json::{Value, json};
use std::collections::HashSet;

static INFO: KindInfo = KindInfo {
    short_names: &["sts"],
    categories: &["all"],
    subresources: &[Subresource::SCALE, Subresource::STATUS],
    name_rule: NameRule::Label,
    ..KindInfo::namespaced("apps", "StatefulSet", "statefulsets", "statefulset")
};

#[derive(Debug)]
pub struct StatefulSet;

/// The checks that an update skips.
#[derive(Clone, Copy, Default)]
struct Skipped {
    /// An immutable service name of an existing object may be invalid.
    service_name: bool,
    /// So may its volume claim templates.
    claims: bool,
    /// The pod template is not validated if that of the stored object is invalid.
    template: bool,
}

impl Strategy for StatefulSet {
    fn info(&self) -> &'static KindInfo {
        &INFO
    }

    fn default(&self, object: &mut Value) {
        default_template(object);
        if let Some(status) = existing_mut(object, "status") {
            default_status(status);
        }
        let Some(spec) = child(object, "spec") else { return };
        default_absent(spec, "serviceName", "");
        default_zero(spec, "podManagementPolicy", "OrderedReady");
        default_absent(spec, "replicas", 1);
        default_absent(spec, "revisionHistoryLimit", 10);
        if let Some(strategy) = child(spec, "updateStrategy") {
            if text(strategy, "type").is_empty() {
                set(strategy, "type", "RollingUpdate");
                default_absent(strategy, "rollingUpdate", json!({}));
            }
            let rolls = text(strategy, "type") == "RollingUpdate";
            if let Some(rolling) = existing_mut(strategy, "rollingUpdate").filter(|_| rolls) {
                default_absent(rolling, "partition", 0);
                default_absent(rolling, "maxUnavailable", 1);
            }
        }
        if let Some(policy) = child(spec, "persistentVolumeClaimRetentionPolicy") {
            default_zero(policy, "whenDeleted", "Retain");
            default_zero(policy, "whenScaled", "Retain");
        }
        if let Some(ordinals) = existing_mut(spec, "ordinals") {
            default_absent(ordinals, "start", 0);
        }
        for claim in items_mut(spec, "volumeClaimTemplates") {
            set(claim, "apiVersion", "v1");
            set(claim, "kind", "PersistentVolumeClaim");
            child(claim, "metadata");
            default_claim(claim);
        }
    }

    fn prepare_for_create(&self, _cx: &Cx<'_>, object: &mut Value) {
        let mut status = json!({});
        default_status(&mut status);
        set(object, "status", status);
        set_generation(object, 1);
    }

    fn prepare_for_update(&self, _cx: &Cx<'_>, new: &mut Value, old: &Value) {
        update_with_status(new, old);
    }

    fn validate(&self, object: &Value) -> ErrorList {
        validate_spec(&object["spec"], Skipped::default())
    }

    fn validate_update(&self, new: &Value, old: &Value) -> ErrorList {
        let skipped = Skipped { service_name: true, claims: true, template: false };
        let template = !validate_spec(&old["spec"], skipped).is_empty();
        let mut errors = validate_spec(&new["spec"], Skipped { template, ..skipped });
        let (new, old, path) = (&new["spec"], &old["spec"], Path::root("spec"));
        check::immutable_selector(new, old, &path, &mut errors);
        let key = "volumeClaimTemplates";
        check::immutable_shown(&new[key], &old[key], "[]PersistentVolumeClaim", &path.child(key), &mut errors);
        check::immutable_fields(new, old, &["serviceName", "podManagementPolicy"], &path, &mut errors);
        errors
    }

    fn validate_status_update(&self, new: &Value, old: &Value) -> ErrorList {
        const COUNTERS: &[&str] = &[
            "replicas",
            "readyReplicas",
            "currentReplicas",
            "updatedReplicas",
            "availableReplicas",
            "observedGeneration",
            "collisionCount",
        ];
        let mut errors = ErrorList::new();
        validate_counters(&new["status"], COUNTERS, &COUNTERS[1..5], &mut errors);
        validate_available(&new["status"], "status.readyReplicas", &mut errors);
        validate_collisions(new, old, &mut errors);
        errors
    }

    fn warnings(&self, object: &Value, old: Option<&Value>) -> Vec<String> {
        let (spec, path) = (&object["spec"], Path::root("spec"));
        let mut messages = match old {
            Some(old) if meta::generation(old) == meta::generation(object) => Vec::new(),
            _ => warnings::of_template(&spec["template"], &path.child("template")),
        };
        for (index, claim) in list(spec, "volumeClaimTemplates").iter().enumerate() {
            let path = path.child("volumeClaimTemplates").index(index);
            // The capital letter is that of kube-apiserver.
            let path = if old.is_some() { path.child("Spec") } else { path };
            messages.extend(claim_warnings(&claim["spec"], &path));
        }
        if int(spec, "revisionHistoryLimit").is_some_and(|limit| limit < 0) {
            messages.push(
                "spec.revisionHistoryLimit: a negative value retains all historical revisions; a value >= 0 is \
                 recommended"
                    .to_owned(),
            );
        }
        messages
    }

    fn columns(&self) -> &'static [Column] {
        const COLUMNS: &[Column] = &[
            Column::NAME,
            Column::new("Ready", "string"),
            Column::AGE,
            Column::wide("Containers", "string"),
            Column::wide("Images", "string"),
        ];
        COLUMNS
    }

    fn row(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        let (spec, status) = (&object["spec"], &object["status"]);
        let ready = int(status, "readyReplicas").unwrap_or(0);
        let [containers, images] = cells::containers(&spec["template"]["spec"]);
        vec![
            name(object).into(),
            format!("{ready}/{}", int(spec, "replicas").unwrap_or(0)).into(),
            cells::age(object, now),
            containers,
            images,
        ]
    }

    fn scale_selector(&self, object: &Value) -> Option<String> {
        LabelSelector::from_object(Some(&object["spec"]["selector"])).ok().map(|selector| selector.to_string())
    }
}

fn default_status(status: &mut Value) {
    default_absent(status, "replicas", 0);
    default_absent(status, "availableReplicas", 0);
}

fn validate_spec(spec: &Value, skipped: Skipped) -> ErrorList {
    let mut errors = ErrorList::new();
    let path = Path::root("spec");
    let policy = text(spec, "podManagementPolicy");
    if !matches!(policy, "OrderedReady" | "Parallel") {
        let text = "must be 'OrderedReady' or 'Parallel'";
        errors.push(Error::invalid(&path.child("podManagementPolicy"), policy, text));
    }
    validate_strategy(&spec["updateStrategy"], &path.child("updateStrategy"), &mut errors);
    let retention = &spec["persistentVolumeClaimRetentionPolicy"];
    for key in ["whenDeleted", "whenScaled"] {
        let path = path.child("persistentVolumeClaimRetentionPolicy").child(key);
        check::one_of(text(retention, key), &["Retain", "Delete"], &path, &mut errors);
    }
    if !skipped.claims {
        for (index, claim) in list(spec, "volumeClaimTemplates").iter().enumerate() {
            let path = path.child("volumeClaimTemplates").index(index).child("spec");
            validate_claim_spec(&claim["spec"], false, &path, &mut errors);
        }
    }
    for key in ["replicas", "minReadySeconds"] {
        check::not_negative(int(spec, key).unwrap_or(0), &path.child(key), &mut errors);
    }
    let start = int(&spec["ordinals"], "start").unwrap_or(0);
    check::not_negative(start, &path.child("ordinals.start"), &mut errors);
    let service = text(spec, "serviceName");
    if !skipped.service_name && !service.is_empty() {
        check::dns_label(service, &path.child("serviceName"), &mut errors);
    }
    validate_selector(spec, "statefulset", &path.child("selector"), &mut errors);
    let template_path = path.child("template");
    match LabelSelector::from_object(Some(&spec["selector"])) {
        Ok(selector) => {
            let template = template_with_claims(spec);
            validate_selected(&template, &selector, &template_path, &mut errors);
            match skipped.template {
                true => validate_template_metadata(&template, &template_path, &mut errors),
                false => validate_template_spec(&template, &template_path, &mut errors),
            }
        }
        Err(_) => errors.push(check::selector_error(&spec["selector"], "", &path.child("selector"))),
    }
    validate_endless(&spec["template"], "StatefulSet", &template_path, &mut errors);
    errors
}

/// The pod template with the volumes that the controller adds, and without the names that it replaces.
fn template_with_claims(spec: &Value) -> Value {
    let mut template = spec["template"].clone();
    let Some(pod) = existing_mut(&mut template, "spec") else { return template };
    remove(pod, "subdomain");
    remove(pod, "hostname");
    let mut names = HashSet::new();
    let claims = list(spec, "volumeClaimTemplates").iter().map(name).filter(|name| names.insert(*name));
    let mut volumes: Vec<Value> =
        claims.map(|name| json!({"name": name, "persistentVolumeClaim": {"claimName": name}})).collect();
    if !volumes.is_empty() {
        volumes.extend(list(pod, "volumes").iter().filter(|volume| !names.contains(text(volume, "name"))).cloned());
        set(pod, "volumes", volumes);
    }
    template
}

fn validate_strategy(strategy: &Value, path: &Path, errors: &mut ErrorList) {
    let (rolling, rolling_path) = (&strategy["rollingUpdate"], path.child("rollingUpdate"));
    match text(strategy, "type") {
        "OnDelete" => {
            if !rolling.is_null() {
                let text = "only allowed for updateStrategy 'RollingUpdate'";
                errors.push(Error::invalid(&rolling_path, rolling.clone(), text).shown(shown(rolling)));
            }
        }
        "RollingUpdate" => {
            let partition = int(rolling, "partition").unwrap_or(0);
            check::not_negative(partition, &rolling_path.child("partition"), errors);
            if has(rolling, "maxUnavailable") {
                let (share, path) = (&rolling["maxUnavailable"], rolling_path.child("maxUnavailable"));
                check::share(share, &path, errors);
                if check::share_number(share) == 0 {
                    errors.push(Error::invalid(&path, share.clone(), "cannot be 0"));
                }
                check::share_of_all(share, &path, errors);
            }
        }
        other => {
            let shown = format!("{{\"Type\":{},\"RollingUpdate\":{}}}", Value::from(other), shown(rolling));
            let text = "must be 'RollingUpdate' or 'OnDelete'";
            errors.push(Error::invalid(path, strategy.clone(), text).shown(shown));
        }
    }
}

/// `rollingUpdate` as kube-apiserver shows it.
fn shown(rolling: &Value) -> String {
    match rolling {
        Value::Null => "null".to_owned(),
        rolling => format!(
            "{{\"Partition\":{},\"MaxUnavailable\":{}}}",
            int(rolling, "partition").unwrap_or(0),
            rolling["maxUnavailable"]
        ),
    }
}

#[cfg(test)]
mod tests;
