//! Targets for objects in JSON, YAML and protobuf.

use api_machinery::codec::{self, Format};
use api_machinery::gvk::GroupVersionKind;
use api_machinery::schema::{self, FieldValidation, Schema, protobuf};
use serde_json::Value;

use crate::{Target, texts};

pub(crate) const POD: &str = include_str!("pod.json");

pub(crate) const JSON: Target = Target {
    name: "json",
    check: |input| check_text(Format::Json, input),
    examples: || texts(&[POD, r#"{"a":[1.5e3,-0,null,false,"\ud83d\ude00"],"a":{}}"#]),
};

pub(crate) const YAML: Target = Target {
    name: "yaml",
    check: |input| check_text(Format::Yaml, input),
    examples: || {
        let features =
            "---\na: &x {b: [yes, 0x1f, ~, 1.5, 'c']}\nd:\n  <<: *x\n  e: |\n    text\n  f: !!str 1 # note\n";
        vec![codec::encode_as(Format::Yaml, &pod()).to_vec(), features.into()]
    },
};

pub(crate) const PROTOBUF: Target = Target {
    name: "protobuf",
    check: |input| from_protobuf(input).inspect(check_accepted_pod).is_some(),
    examples: || vec![to_protobuf(&pod())],
};

pub(crate) fn pod() -> Value {
    codec::decode_json(POD.as_bytes()).expect("the example is JSON")
}

pub(crate) fn pod_kind() -> GroupVersionKind {
    GroupVersionKind::new("", "v1", "Pod")
}

fn check_text(format: Format, input: &[u8]) -> bool {
    if let Ok(body) = schema::decode_body(Schema::built_in(), format, input, &pod_kind(), FieldValidation::Warn) {
        check_accepted_pod(&body.object);
    }
    let Ok(decoded) = codec::decode(format, input) else { return false };
    let again = codec::decode(format, &codec::encode_as(format, &decoded.value)).expect("encoded values are valid");
    assert!(is_same(&decoded.value, &again.value), "{} became {}", decoded.value, again.value);
    true
}

/// Checks that clients can read a pod that the server has accepted. One unreadable pod would make all lists of pods fail.
pub(crate) fn check_accepted_pod(pod: &Value) {
    let (stored, point) = codec::encode_with_splice_point(pod);
    let served = codec::decode_json(&codec::splice(&stored, point, 7)).expect("served objects are JSON");
    assert_eq!(served["metadata"]["resourceVersion"], "7");
    let encoded = to_protobuf(pod);
    let decoded = from_protobuf(&encoded).expect("served protobuf is valid");
    assert_eq!(decoded["spec"]["priority"], pod["spec"]["priority"]);
    assert_eq!(from_protobuf(&to_protobuf(&decoded)), Some(decoded));
}

fn to_protobuf(pod: &Value) -> Vec<u8> {
    protobuf::encode(Schema::built_in(), &codec::encode(pod)).expect("accepted pods can be encoded")
}

fn from_protobuf(input: &[u8]) -> Option<Value> {
    schema::decode_protobuf(Schema::built_in(), input, &pod_kind(), FieldValidation::Warn).ok().map(|body| body.object)
}

/// Equality for which `1.0` and `1` are the same, as for Go's encoders.
fn is_same(a: &Value, b: &Value) -> bool {
    match (a, b) {
        (Value::Number(a), Value::Number(b)) if a.is_f64() => a.as_f64() == b.as_f64(),
        (Value::Array(a), Value::Array(b)) => a.len() == b.len() && a.iter().zip(b).all(|(a, b)| is_same(a, b)),
        (Value::Object(a), Value::Object(b)) => {
            a.keys().eq(b.keys()) && a.values().zip(b.values()).all(|(a, b)| is_same(a, b))
        }
        _ => a == b,
    }
}
