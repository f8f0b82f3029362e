//! PersistentVolume: storage of the cluster that a PersistentVolumeClaim can be bound to.

mod sources;

use crate::registry::strategy::{Column, Cx, KindInfo, Strategy, Subresource};
use crate::resources::core::persistent_volume_claim::STORAGE_CLASS;
use crate::resources::core::pod::warnings::node_term_warnings;
use crate::resources::pod_spec::affinity::validate_node_selector;
use crate::resources::pod_spec::defaults::default_source;
use crate::resources::value::{
    annotation, canonical_quantities, child, default_absent, default_zero, existing_mut, has, keep, list, name, pairs,
    quantity, same, set, size, text, texts,
};
use crate::resources::{cells, check};
use api_machinery::field::{Error, ErrorList, Path};
use api_machinery::quantity::Quantity;
use api_machinery::schema::Schema;
use api_machinery::{textdiff, time};
use jiff::Timestamp;
use serde_json::{Value, json};

pub(crate) use sources::{mount_secrets, source_types};

/// Deprecated annotation with mount options.
const MOUNT_OPTIONS: &str = "volume.beta.kubernetes.io/mount-options";
/// Access modes and their abbreviations, in the order of tables.
const ACCESS_MODES: [(&str, &str); 4] =
    [("ReadWriteOnce", "RWO"), ("ReadOnlyMany", "ROX"), ("ReadWriteMany", "RWX"), ("ReadWriteOncePod", "RWOP")];

static INFO: KindInfo = KindInfo {
    short_names: &["pv"],
    subresources: &[Subresource::STATUS],
    ..KindInfo::cluster("", "PersistentVolume", "persistentvolumes", "persistentvolume")
};

#[derive(Debug)]
pub struct PersistentVolume;

impl Strategy for PersistentVolume {
    fn info(&self) -> &'static KindInfo {
        &INFO
    }

    fn default(&self, object: &mut Value) {
        if let Some(status) = child(object, "status") {
            default_zero(status, "phase", "Pending");
        }
        let Some(spec) = child(object, "spec") else { return };
        default_zero(spec, "persistentVolumeReclaimPolicy", "Retain");
        default_absent(spec, "volumeMode", "Filesystem");
        canonical_quantities(spec, "capacity");
        default_source(spec);
    }

    fn prepare_for_create(&self, cx: &Cx<'_>, object: &mut Value) {
        let now = time::format_seconds(cx.now);
        set(object, "status", json!({"phase": "Pending", "lastPhaseTransitionTime": now}));
    }

    fn prepare_for_update(&self, _cx: &Cx<'_>, new: &mut Value, old: &Value) {
        keep(new, old, "status");
    }

    fn validate(&self, object: &Value) -> ErrorList {
        validate(object, &Value::Null)
    }

    fn validate_update(&self, new: &Value, old: &Value) -> ErrorList {
        let mut errors = validate(new, &old["spec"]);
        let (spec, stored) = (&new["spec"], &old["spec"]);
        validate_same_source(spec, stored, &mut errors);
        check::immutable(&spec["volumeMode"], &stored["volumeMode"], &Path::root("volumeMode"), &mut errors);
        if has(stored, "nodeAffinity") {
            validate_affinity_update(&spec["nodeAffinity"], &stored["nodeAffinity"], &mut errors);
        }
        if has(stored, "volumeAttributesClassName") && !has(spec, "volumeAttributesClassName") {
            let path = Path::of(&["spec", "volumeAttributesClassName"]);
            errors.push(Error::forbidden(&path, "update from non-nil value to nil is forbidden"));
        }
        errors
    }

    /// Records the time of a phase change, unless the client has set it.
    fn prepare_for_status_update(&self, cx: &Cx<'_>, new: &mut Value, old: &Value) {
        const CHANGED: &str = "lastPhaseTransitionTime";
        keep(new, old, "spec");
        let Some(status) = child(new, "status") else { return };
        let stored = &old["status"];
        match status["phase"] == stored["phase"] {
            true if !has(status, CHANGED) => keep(status, stored, CHANGED),
            false if !has(status, CHANGED) || status[CHANGED] == stored[CHANGED] => {
                set(status, CHANGED, time::format_seconds(cx.now));
            }
            _ => {}
        }
    }

    fn warnings(&self, object: &Value, _old: Option<&Value>) -> Vec<String> {
        let mut messages = Vec::new();
        for (key, field) in [(STORAGE_CLASS, "storageClassName"), (MOUNT_OPTIONS, "mountOptions")] {
            if annotation(object, key).is_some() {
                let since = if key == STORAGE_CLASS { "v1.8" } else { "v1.31" };
                let path = Path::of(&["metadata", "annotations"]).key(key);
                messages.push(format!("{path}: deprecated since {since}; use \"{field}\" attribute instead"));
            }
        }
        let (spec, path) = (&object["spec"], Path::root("spec"));
        if text(spec, "persistentVolumeReclaimPolicy") == "Recycle" {
            let path = path.child("persistentVolumeReclaimPolicy");
            messages.push(format!(
                "{path}: The Recycle reclaim policy is deprecated. Instead, the recommended approach is to use dynamic \
                 provisioning."
            ));
        }
        let required = path.child("nodeAffinity").child("required").child("nodeSelectorTerms");
        for (index, term) in list(&spec["nodeAffinity"]["required"], "nodeSelectorTerms").iter().enumerate() {
            node_term_warnings(term, &required.index(index), &mut messages);
        }
        sources::warnings(spec, &path, &mut messages);
        messages
    }

    fn returns_deleted_object(&self) -> bool {
        true
    }

    fn columns(&self) -> &'static [Column] {
        const COLUMNS: &[Column] = &[
            Column::NAME,
            Column::new("Capacity", "string"),
            Column::new("Access Modes", "string"),
            Column::new("Reclaim Policy", "string"),
            Column::new("Status", "string"),
            Column::new("Claim", "string"),
            Column::new("StorageClass", "string"),
            Column::new("VolumeAttributesClass", "string"),
            Column::new("Reason", "string"),
            Column::AGE,
            Column::wide("VolumeMode", "string"),
        ];
        COLUMNS
    }

    fn row(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        let (spec, status) = (&object["spec"], &object["status"]);
        let phase = if has(&object["metadata"], "deletionTimestamp") { "Terminating" } else { text(status, "phase") };
        let claim = match &spec["claimRef"] {
            Value::Null => String::new(),
            claim => format!("{}/{}", text(claim, "namespace"), text(claim, "name")),
        };
        vec![
            name(object).into(),
            quantity(&spec["capacity"]["storage"]).unwrap_or(Quantity::ZERO).to_string().into(),
            access_modes(spec).into(),
            text(spec, "persistentVolumeReclaimPolicy").into(),
            phase.into(),
            claim.into(),
            storage_class(object).into(),
            cells::or_unset(spec, "volumeAttributesClassName"),
            text(status, "reason").into(),
            cells::age(object, now),
            cells::or_unset(spec, "volumeMode"),
        ]
    }
}

/// The object's access modes in abbreviated form, as `RWO,ROX`.
pub(super) fn access_modes(owner: &Value) -> String {
    let has = |mode: &str| texts(owner, "accessModes").any(|one| one == mode);
    let found: Vec<&str> = ACCESS_MODES.iter().filter(|(mode, _)| has(mode)).map(|(_, short)| *short).collect();
    found.join(",")
}

/// The storage class of a volume or claim. The deprecated annotation has precedence.
pub(crate) fn storage_class(object: &Value) -> &str {
    annotation(object, STORAGE_CLASS).unwrap_or_else(|| text(&object["spec"], "storageClassName"))
}

/// Validates access modes. `ReadWriteOncePod` excludes all others.
pub(super) fn validate_access_modes(spec: &Value, path: &Path, errors: &mut ErrorList) {
    const SORTED: [&str; 4] = ["ReadOnlyMany", "ReadWriteMany", "ReadWriteOnce", "ReadWriteOncePod"];
    texts(spec, "accessModes").for_each(|mode| check::one_of(mode, &SORTED, path, errors));
    let has = |mode: &str| texts(spec, "accessModes").any(|one| one == mode);
    if has("ReadWriteOncePod") && SORTED[..3].iter().any(|mode| has(mode)) {
        errors.push(Error::forbidden(path, "may not use ReadWriteOncePod with other access modes"));
    }
}

/// `old` is the stored spec, or null for a create.
fn validate(object: &Value, old: &Value) -> ErrorList {
    let mut errors = ErrorList::new();
    validate_spec(&object["spec"], old, name(object), false, &Path::root("spec"), &mut errors);
    if annotation(object, MOUNT_OPTIONS).is_some() && !sources::are_mounted_with_options(&object["spec"]) {
        let text = "may not specify mount options for this volume type";
        errors.push(Error::forbidden(&Path::of(&["metadata", "annotations", MOUNT_OPTIONS]), text));
    }
    errors
}

/// Validates the spec of a volume. `is_inline` is true for the spec in a VolumeAttachment, which must be a CSI volume.
pub(crate) fn validate_spec(
    spec: &Value,
    old: &Value,
    name: &str,
    is_inline: bool,
    path: &Path,
    errors: &mut ErrorList,
) {
    const INLINE: &str = "may not be specified in the context of inline volumes";
    if is_inline {
        for key in ["claimRef", "capacity"].into_iter().filter(|key| has(spec, key)) {
            errors.push(Error::forbidden(&path.child(key), INLINE));
        }
        if !has(spec, "csi") {
            errors.push(Error::required(&path.child("csi"), "has to be specified in the context of inline volumes"));
        }
    }
    if list(spec, "accessModes").is_empty() {
        errors.push(Error::required(&path.child("accessModes"), ""));
    }
    validate_access_modes(spec, &path.child("accessModes"), errors);
    let (policy, policy_path) =
        (text(spec, "persistentVolumeReclaimPolicy"), path.child("persistentVolumeReclaimPolicy"));
    if !is_inline {
        validate_capacity(spec, &path.child("capacity"), errors);
        if !policy.is_empty() {
            check::one_of(policy, &["Delete", "Recycle", "Retain"], &policy_path, errors);
        }
    } else if !matches!(policy, "" | "Retain") {
        errors.push(Error::forbidden(&policy_path, "may only be Retain in the context of inline volumes"));
    }
    if has(spec, "nodeAffinity") {
        let (required, path) = (&spec["nodeAffinity"]["required"], path.child("nodeAffinity"));
        if is_inline {
            errors.push(Error::forbidden(&path, INLINE));
        } else if required.is_null() {
            errors.push(Error::required(&path.child("required"), "must specify required node constraints"));
        } else if !has(old, "nodeAffinity") {
            // A stored affinity is immutable, and that of an imported volume can have invalid label values.
            validate_node_selector(required, &path.child("required"), errors);
        }
    }
    sources::validate(spec, name, path, errors);
    if policy == "Recycle" && is_root(text(&spec["hostPath"], "path")) {
        errors.push(Error::forbidden(&policy_path, "may not be 'recycle' for a hostPath mount of '/'"));
    }
    let class = text(spec, "storageClassName");
    if is_inline && !class.is_empty() {
        errors.push(Error::forbidden(&path.child("storageClassName"), INLINE));
    } else if !class.is_empty() {
        check::subdomain(class, &path.child("storageClassName"), errors);
    }
    let (mode, mode_path) = (spec["volumeMode"].as_str(), path.child("volumeMode"));
    match mode {
        Some(mode) if !is_inline => check::one_of(mode, &["Block", "Filesystem"], &mode_path, errors),
        Some(mode) if mode != "Filesystem" => {
            let text = "may not specify volumeMode other than Filesystem in the context of inline volumes";
            errors.push(Error::forbidden(&mode_path, text));
        }
        _ => {}
    }
    if let Some(class) = spec["volumeAttributesClassName"].as_str() {
        let class_path = path.child("volumeAttributesClassName");
        match class {
            "" => errors.push(Error::required(&class_path, "an empty string is disallowed")),
            class => check::subdomain(class, &class_path, errors),
        }
        if !has(spec, "csi") {
            let text = "has to be specified when using volumeAttributesClassName";
            errors.push(Error::required(&path.child("csi"), text));
        }
    }
}

/// True for `/` and other spellings of it, such as `//.`.
fn is_root(path: &str) -> bool {
    path.starts_with('/') && path.split('/').all(|part| matches!(part, "" | "."))
}

fn validate_capacity(spec: &Value, path: &Path, errors: &mut ErrorList) {
    let count = size(spec, "capacity");
    if count == 0 {
        errors.push(Error::required(path, ""));
    }
    if count != 1 || !has(&spec["capacity"], "storage") {
        let capacity = if count == 0 { Value::Null } else { spec["capacity"].clone() };
        errors.push(Error::not_supported(path, capacity, &["storage"]));
    }
    for (name, amount) in pairs(spec, "capacity") {
        let path = path.key(name);
        check::basic_amount(amount, &path, errors);
        if let Some(amount) = quantity(amount).filter(|amount| *amount <= Quantity::ZERO) {
            errors.push(Error::invalid(&path, amount.to_string(), check::POSITIVE));
        }
    }
}

/// The source of a volume is immutable, except that a CSI volume can get a secret for its expansion.
fn validate_same_source(spec: &Value, stored: &Value, errors: &mut ErrorList) {
    const SECRET: &str = "controllerExpandSecretRef";
    let mut source = sources::of(spec);
    let stored = sources::of(stored);
    if has(&stored, "csi")
        && !has(&stored["csi"], SECRET)
        && let Some(csi) = existing_mut(&mut source, "csi")
    {
        keep(csi, &Value::Null, SECRET);
    }
    if !same(&source, &stored) {
        let lines = |source| Schema::internal_lines("PersistentVolumeSource", source);
        let difference = textdiff::unified(&lines(&stored), &lines(&source));
        let text = format!("spec.persistentvolumesource is immutable after creation\n{difference}");
        errors.push(Error::forbidden(&Path::of(&["spec", "persistentvolumesource"]), text));
    }
}

/// The node affinity is immutable, except that deprecated node labels can be replaced by the current ones.
fn validate_affinity_update(new: &Value, old: &Value, errors: &mut ErrorList) {
    const LABELS: [(&str, &str); 5] = [
        ("failure-domain.beta.kubernetes.io/zone", "topology.kubernetes.io/zone"),
        ("failure-domain.beta.kubernetes.io/region", "topology.kubernetes.io/region"),
        ("beta.kubernetes.io/instance-type", "node.kubernetes.io/instance-type"),
        ("beta.kubernetes.io/os", "kubernetes.io/os"),
        ("beta.kubernetes.io/arch", "kubernetes.io/arch"),
    ];
    let mut old = old.clone();
    let terms = |affinity: &Value| list(&affinity["required"], "nodeSelectorTerms").to_vec();
    let mut kept = terms(&old);
    for (stored, wanted) in kept.iter_mut().zip(terms(new)) {
        for key in ["matchExpressions", "matchFields"] {
            let wanted = list(&wanted, key);
            let requirements = stored.get_mut(key).and_then(Value::as_array_mut).into_iter().flatten();
            for (requirement, wanted) in requirements.zip(wanted) {
                let label = text(requirement, "key");
                let replaced = LABELS.iter().any(|(old, new)| *old == label && *new == text(wanted, "key"));
                if replaced {
                    keep(requirement, wanted, "key");
                }
            }
        }
    }
    if let Some(required) = existing_mut(&mut old, "required") {
        set(required, "nodeSelectorTerms", kept);
    }
    if !same(new, &old) {
        let shown = Schema::internal_line("*VolumeNodeAffinity", new);
        let text = "field is immutable, except for updating from beta label to GA";
        errors.push(Error::invalid(&Path::root("nodeAffinity"), new.clone(), text).shown(shown));
    }
}

#[cfg(test)]
mod tests;
