//! LeaseCandidate (beta): a process that offers to hold a Lease. The election among candidates needs a controller of its own.

use crate::registry::strategy::{Column, KindInfo, NameRule, Strategy};
use crate::resources::value::{name, text};
use crate::resources::{cells, check};
use api_machinery::field::{Error, ErrorList, Path};
use jiff::Timestamp;
use serde_json::Value;

const OLDEST: &str = "OldestEmulationVersion";

static INFO: KindInfo = KindInfo {
    version: "v1beta1",
    name_rule: NameRule::PathSegment,
    ..KindInfo::namespaced("coordination.k8s.io", "LeaseCandidate", "leasecandidates", "leasecandidate")
};

#[derive(Debug)]
pub struct LeaseCandidate;

impl Strategy for LeaseCandidate {
    fn info(&self) -> &'static KindInfo {
        &INFO
    }

    fn validate(&self, object: &Value) -> ErrorList {
        let (spec, path, mut errors) = (&object["spec"], Path::root("spec"), ErrorList::new());
        check::config_key(name(object), &Path::of(&["metadata", "name"]), &mut errors);
        for field in ["leaseName", "binaryVersion"] {
            check::required(text(spec, field), &path.child(field), &mut errors);
        }
        let [emulated, binary] = ["emulationVersion", "binaryVersion"].map(|field| {
            let version = numbers(text(spec, field));
            if version.is_none() && !text(spec, field).is_empty() {
                errors.push(Error::invalid(&path.child(field), text(spec, field), "must be a valid semantic version"));
            }
            version
        });
        if binary.is_some() && binary < emulated {
            errors.push(Error::invalid(
                &path.child("binaryVersion"),
                text(spec, "binaryVersion"),
                "must be greater than or equal to `emulationVersion`",
            ));
        }
        match text(spec, "strategy") {
            OLDEST if text(spec, "emulationVersion").is_empty() => {
                errors.push(Error::required(
                    &path.child("emulationVersion"),
                    format!("must be specified when `strategy` is '{OLDEST}'"),
                ));
            }
            own if own.contains('/') => check::qualified_name(own, &path.child("strategy"), &mut errors),
            known => check::required_one_of(known, &[OLDEST], &path.child("strategy"), &mut errors),
        }
        errors
    }

    fn validate_update(&self, new: &Value, old: &Value) -> ErrorList {
        let mut errors = self.validate(new);
        check::immutable_fields(&new["spec"], &old["spec"], &["leaseName"], &Path::root("spec"), &mut errors);
        errors
    }

    fn columns(&self) -> &'static [Column] {
        const COLUMNS: &[Column] = &[
            Column::NAME,
            Column::new("LeaseName", "string"),
            Column::new("BinaryVersion", "string"),
            Column::new("EmulationVersion", "string"),
            Column::AGE,
        ];
        COLUMNS
    }

    fn row(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        let cell = |field| Value::from(text(&object["spec"], field));
        vec![
            name(object).into(),
            cell("leaseName"),
            cell("binaryVersion"),
            cell("emulationVersion"),
            cells::age(object, now),
        ]
    }

    fn allow_create_on_update(&self) -> bool {
        true
    }

    fn allow_unconditional_update(&self) -> bool {
        false
    }
}

/// Major, minor and patch number of a semantic version.
fn numbers(version: &str) -> Option<[u64; 3]> {
    let parts = version.split(['-', '+']).next()?.splitn(3, '.').map(|part| part.parse().ok());
    parts.collect::<Option<Vec<u64>>>()?.try_into().ok()
}
