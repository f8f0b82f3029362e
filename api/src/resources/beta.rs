//! Beta versions of kinds that are stored as v1. They are served if `--runtime-config` switches them on.

use super::admissionregistration::{binding, mutating_policy};
use super::certificates::{pod_request, trust_bundle};
use super::resource::{claim, claim_template, device_class, slice, taint_rule};
use super::storagemigration::migration;
use crate::registry::form::{Conversion, Form};
use crate::registry::{Column, KindInfo, Strategy};
use api_machinery::field::ErrorList;
use api_machinery::value;
use jiff::Timestamp;
use serde_json::{Map, Value};

/// A beta version, with the strategy of the stored one.
pub(super) struct Beta {
    stored: &'static dyn Strategy,
    info: &'static KindInfo,
    form: &'static Form,
}

macro_rules! betas {
    ($($name:ident: $stored:expr, $info:expr, $version:literal, $conversion:expr;)+) => {$(
        pub(super) static $name: Beta = Beta {
            stored: &$stored,
            info: &KindInfo { version: $version, ..$info },
            form: &Form { group: $info.group, resource: $info.resource, conversion: $conversion, labels: &[], rules: None },
        };
    )+};
}

betas! {
    MUTATING_POLICY: mutating_policy::MutatingAdmissionPolicy, mutating_policy::INFO, "v1beta1", SAME;
    MUTATING_BINDING: binding::MUTATING, binding::MUTATING_INFO, "v1beta1", SAME;
    TRUST_BUNDLE: trust_bundle::ClusterTrustBundle, trust_bundle::INFO, "v1beta1", SAME;
    POD_REQUEST: pod_request::PodCertificateRequest, pod_request::INFO, "v1beta1", WITH_KEY;
    MIGRATION: migration::StorageVersionMigration, migration::INFO, "v1beta1", SAME;
    DEVICE_CLASS_1: device_class::DeviceClass, device_class::INFO, "v1beta1", SAME;
    DEVICE_CLASS_2: device_class::DeviceClass, device_class::INFO, "v1beta2", SAME;
    CLAIM_1: claim::ResourceClaim, claim::INFO, "v1beta1", FLAT_REQUESTS;
    CLAIM_2: claim::ResourceClaim, claim::INFO, "v1beta2", SAME;
    CLAIM_TEMPLATE_1: claim_template::ResourceClaimTemplate, claim_template::INFO, "v1beta1", FLAT_REQUESTS;
    CLAIM_TEMPLATE_2: claim_template::ResourceClaimTemplate, claim_template::INFO, "v1beta2", SAME;
    SLICE_1: slice::ResourceSlice, slice::INFO, "v1beta1", BASIC_DEVICES;
    SLICE_2: slice::ResourceSlice, slice::INFO, "v1beta2", SAME;
    TAINT_RULE: taint_rule::DeviceTaintRule, taint_rule::INFO, "v1beta2", SAME;
}

const SAME: Conversion = Conversion::Names(&[]);

/// v1beta1 also has two deprecated fields for the key.
const WITH_KEY: Conversion = Conversion::Functions {
    store: pod_request::bare_key::store,
    show: pod_request::bare_key::show,
    configure: |config, _| pod_request::bare_key::store(config),
    unprune: |_, _, _| {},
    restore: |_, _| {},
    names: &[],
};

/// In v1beta1 the fields of `exactly` are those of the request itself.
const FLAT_REQUESTS: Conversion = Conversion::Functions {
    store: nest_requests,
    show: |object| flatten(requests(object), "exactly"),
    configure: |config, _| nest_requests(config),
    unprune: |_, _, _| {},
    restore: |_, _| {},
    names: &[],
};

/// In v1beta1 all fields of a device but its name are in `basic`.
const BASIC_DEVICES: Conversion = Conversion::Functions {
    store: |object| flatten(devices(object), "basic"),
    show: |object| nest(devices(object), "basic"),
    configure: |config, _| flatten(devices(config), "basic"),
    unprune: |_, _, _| {},
    restore: |_, _| {},
    names: &[],
};

impl Strategy for Beta {
    fn info(&self) -> &'static KindInfo {
        self.info
    }

    fn form(&self) -> Option<&'static Form> {
        Some(self.form)
    }

    fn validate(&self, object: &Value) -> ErrorList {
        self.stored.validate(object)
    }

    fn columns(&self) -> &'static [Column] {
        self.stored.columns()
    }

    fn row(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        self.stored.row(object, now)
    }
}

fn devices(slice: &mut Value) -> &mut [Value] {
    value::items_mut(slice, &["spec", "devices"])
}

/// The requests of a claim or of a template.
fn requests(object: &mut Value) -> &mut [Value] {
    let path = ["spec", "spec", "devices", "requests"];
    let is_template = value::get(object, &path[..2]).is_some();
    value::items_mut(object, if is_template { &path } else { &path[1..] })
}

fn nest_requests(object: &mut Value) {
    nest(requests(object), "exactly");
}

/// Moves the fields that an item has besides its name and its alternatives to `key`.
fn nest(items: &mut [Value], key: &str) {
    for fields in items.iter_mut().filter_map(Value::as_object_mut) {
        let (kept, mut moved): (Map<_, _>, Map<_, _>) =
            std::mem::take(fields).into_iter().partition(|(name, _)| name == "name" || name == "firstAvailable");
        *fields = kept;
        // Go writes an empty class also for requests with alternatives.
        moved.retain(|name, value| name != "deviceClassName" || *value != "");
        if !moved.is_empty() {
            fields.insert(key.to_owned(), moved.into());
        }
    }
}

fn flatten(items: &mut [Value], key: &str) {
    for fields in items.iter_mut().filter_map(Value::as_object_mut) {
        if let Some(Value::Object(nested)) = fields.remove(key) {
            fields.extend(nested);
        }
    }
}
