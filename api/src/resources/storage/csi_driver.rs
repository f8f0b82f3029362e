//! CSIDriver: properties of a storage driver that the cluster needs to know.

use crate::registry::strategy::{Column, Cx, KindInfo, Strategy};
use crate::resources::lifecycle::bump_generation;
use crate::resources::value::{child, default_absent, flag, has, int, list, name, same, set, text, texts};
use crate::resources::{cells, check};
use api_machinery::field::{Error, ErrorList, Path};
use jiff::Timestamp;
use serde_json::{Value, json};
use std::collections::BTreeSet;

/// Shortest time between updates of the number of volumes that a node can have.
const UPDATE_PERIOD_SECONDS_MIN: i64 = 10;
/// Bounds on the lifetime of a service-account token.
const TOKEN_SECONDS: (i64, i64) = (10 * 60, 1 << 32);

static INFO: KindInfo = KindInfo::cluster("storage.k8s.io", "CSIDriver", "csidrivers", "csidriver");

#[derive(Debug)]
pub struct CsiDriver;

impl Strategy for CsiDriver {
    fn info(&self) -> &'static KindInfo {
        &INFO
    }

    fn default(&self, object: &mut Value) {
        let Some(spec) = child(object, "spec") else { return };
        default_absent(spec, "attachRequired", true);
        default_absent(spec, "fsGroupPolicy", "ReadWriteOnceWithFSType");
        for key in
            ["podInfoOnMount", "storageCapacity", "requiresRepublish", "seLinuxMount", "preventPodSchedulingIfMissing"]
        {
            default_absent(spec, key, false);
        }
        if list(spec, "volumeLifecycleModes").is_empty() {
            set(spec, "volumeLifecycleModes", json!(["Persistent"]));
        }
    }

    fn prepare_for_update(&self, _cx: &Cx<'_>, new: &mut Value, old: &Value) {
        bump_generation(new, old, &["spec"]);
    }

    fn returns_deleted_object(&self) -> bool {
        true
    }

    fn validate(&self, object: &Value) -> ErrorList {
        let mut errors = ErrorList::new();
        let (spec, path) = (&object["spec"], Path::root("spec"));
        let policies = ["File", "None", "ReadWriteOnceWithFSType"];
        check::one_of(text(spec, "fsGroupPolicy"), &policies, &path.child("fsGroupPolicy"), &mut errors);
        validate_token_requests(spec, &path.child("tokenRequests"), &mut errors);
        for mode in texts(spec, "volumeLifecycleModes") {
            check::one_of(mode, &["Persistent", "Ephemeral"], &path.child("volumeLifecycleModes"), &mut errors);
        }
        if let Some(period) = int(spec, "nodeAllocatableUpdatePeriodSeconds")
            && period < UPDATE_PERIOD_SECONDS_MIN
        {
            let path = path.child("nodeAllocatableUpdatePeriodSeconds");
            errors.push(Error::invalid(&path, period, "must be greater than or equal to 10 seconds"));
        }
        if has(spec, "serviceAccountTokenInSecrets") && list(spec, "tokenRequests").is_empty() {
            let text = "serviceAccountTokenInSecrets is set but no tokenRequests are specified";
            let value = spec["serviceAccountTokenInSecrets"].clone();
            errors.push(Error::invalid(&path.child("serviceAccountTokenInSecrets"), value, text));
        }
        errors
    }

    /// The name `attachedRequired` in the path is that of kube-apiserver.
    fn validate_update(&self, new: &Value, old: &Value) -> ErrorList {
        let mut errors = self.validate(new);
        for (key, shown) in [("attachRequired", "attachedRequired"), ("volumeLifecycleModes", "volumeLifecycleModes")] {
            let path = Path::root("spec").child(shown);
            check::immutable(&new["spec"][key], &old["spec"][key], &path, &mut errors);
        }
        errors
    }

    fn warnings(&self, object: &Value, old: Option<&Value>) -> Vec<String> {
        let requests = |object: &Value| object["spec"]["tokenRequests"].clone();
        let is_new = old.is_none_or(|old| !same(&requests(old), &requests(object)));
        let is_unsafe =
            !list(&object["spec"], "tokenRequests").is_empty() && !has(&object["spec"], "serviceAccountTokenInSecrets");
        let text = "spec.serviceAccountTokenInSecrets is unset; if supported by this CSI driver, set to true to prevent \
                    possible logging of tokens in volume attributes";
        (is_new && is_unsafe).then(|| text.to_owned()).into_iter().collect()
    }

    fn columns(&self) -> &'static [Column] {
        const COLUMNS: &[Column] = &[
            Column::NAME,
            Column::new("AttachRequired", "boolean"),
            Column::new("PodInfoOnMount", "boolean"),
            Column::new("StorageCapacity", "boolean"),
            Column::new("TokenRequests", "string"),
            Column::new("RequiresRepublish", "boolean"),
            Column::new("Modes", "string"),
            Column::AGE,
        ];
        COLUMNS
    }

    fn row(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        let spec = &object["spec"];
        let audiences: Vec<&str> =
            list(spec, "tokenRequests").iter().map(|request| text(request, "audience")).collect();
        let modes: Vec<&str> = texts(spec, "volumeLifecycleModes").collect();
        vec![
            name(object).into(),
            spec["attachRequired"].as_bool().unwrap_or(true).into(),
            flag(spec, "podInfoOnMount").into(),
            flag(spec, "storageCapacity").into(),
            if audiences.is_empty() { "<unset>".to_owned() } else { audiences.join(",") }.into(),
            flag(spec, "requiresRepublish").into(),
            cells::or_none(modes.join(",")).into(),
            cells::age(object, now),
        ]
    }

    fn allow_unconditional_update(&self) -> bool {
        false
    }
}

fn validate_token_requests(spec: &Value, path: &Path, errors: &mut ErrorList) {
    let mut audiences = BTreeSet::new();
    for (index, request) in list(spec, "tokenRequests").iter().enumerate() {
        let path = path.index(index);
        let audience = text(request, "audience");
        if !audiences.insert(audience) {
            errors.push(Error::duplicate(&path.child("audience"), audience));
            continue;
        }
        let Some(seconds) = int(request, "expirationSeconds") else { continue };
        let problem = match seconds {
            seconds if seconds < TOKEN_SECONDS.0 => "may not specify a duration less than 10 minutes",
            seconds if seconds > TOKEN_SECONDS.1 => "may not specify a duration larger than 2^32 seconds",
            _ => continue,
        };
        errors.push(Error::invalid(&path.child("expirationSeconds"), seconds, problem));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::resources::testing::{created, errors_of, messages, row, updated};

    fn driver(spec: Value) -> Value {
        json!({"metadata": {"name": "x.io", "creationTimestamp": "2026-01-01T00:00:00Z"}, "spec": spec})
    }

    // proves: AG-12
    #[test]
    fn drivers_are_validated() {
        let requests = json!([{"audience": "a", "expirationSeconds": 60}, {"audience": "a"}]);
        assert_eq!(errors_of(&CsiDriver, driver(json!({}))), [""; 0]);
        assert_eq!(
            errors_of(&CsiDriver, driver(json!({"tokenRequests": requests, "nodeAllocatableUpdatePeriodSeconds": 5}))),
            [
                "spec.tokenRequests[0].expirationSeconds: Invalid value: 60: may not specify a duration less than 10 minutes",
                "spec.tokenRequests[1].audience: Duplicate value: \"a\"",
                "spec.nodeAllocatableUpdatePeriodSeconds: Invalid value: 5: must be greater than or equal to 10 seconds",
            ]
        );
        assert_eq!(
            errors_of(&CsiDriver, driver(json!({"serviceAccountTokenInSecrets": true}))),
            ["spec.serviceAccountTokenInSecrets: Invalid value: true: serviceAccountTokenInSecrets is set but no \
              tokenRequests are specified"]
        );
    }

    // proves: AG-12
    #[test]
    fn attachment_and_modes_cannot_change() {
        let old = created(&CsiDriver, driver(json!({})));
        let new = updated(&CsiDriver, driver(json!({"attachRequired": false, "podInfoOnMount": true})), &old);
        assert_eq!(new["metadata"]["generation"], 1);
        assert_eq!(
            messages(CsiDriver.validate_update(&new, &old)),
            ["spec.attachedRequired: Invalid value: false: field is immutable"]
        );
    }

    // proves: AG-12, AM-30
    #[test]
    fn a_row_shows_the_properties() {
        let object = created(&CsiDriver, driver(json!({})));
        assert_eq!(
            row(&CsiDriver, &object, "2026-01-01T00:00:01Z"),
            "x.io | true | false | false | <unset> | false | Persistent | 1s"
        );
    }
}
