use std::collections::HashSet;

use serde_json::{Value, json};

use super::*;
use crate::gvk::GroupVersionKind;
use crate::schema::{Definition, Field, Scalar, Schema, Shape};

/// Writes a message: numbers with texts, numbers or messages.
fn bytes(number: u32, content: &[u8]) -> Vec<u8> {
    let mut out = long(u64::from(number << 3 | 2));
    out.extend(long(content.len() as u64));
    out.extend(content);
    out
}

fn integer(number: u32, value: u64) -> Vec<u8> {
    let mut out = long(u64::from(number << 3));
    out.extend(long(value));
    out
}

fn long(mut value: u64) -> Vec<u8> {
    let mut out = Vec::new();
    while value >= 0x80 {
        out.push(value as u8 | 0x80);
        value >>= 7;
    }
    out.push(value as u8);
    out
}

fn envelope(api_version: &str, kind: &str, object: &[u8]) -> Vec<u8> {
    let meta = [bytes(1, api_version.as_bytes()), bytes(2, kind.as_bytes())].concat();
    [MAGIC.to_vec(), bytes(1, &meta), bytes(2, object), bytes(3, b""), bytes(4, b"")].concat()
}

fn expected(group: &str, kind: &str) -> GroupVersionKind {
    GroupVersionKind::new(group, "v1", kind)
}

// The decoding half of AM-27.
#[test]
fn an_object_in_protobuf_is_the_same_as_in_json() {
    let labels = bytes(11, &[bytes(1, b"app"), bytes(2, b"web")].concat());
    let metadata = [bytes(1, b"a"), bytes(2, b""), bytes(3, b"ns"), integer(7, 0), bytes(8, b""), labels].concat();
    let data = bytes(2, &[bytes(1, b"key"), bytes(2, b"value")].concat());
    let binary = bytes(3, &[bytes(1, b"bin"), bytes(2, &[0, 255])].concat());
    let immutable = integer(4, 0);
    let object = [bytes(1, &metadata), data, binary, immutable].concat();
    assert_eq!(
        decode(Schema::built_in(), &envelope("v1", "ConfigMap", &object), &expected("", "ConfigMap"))
            .expect("an object"),
        json!({"kind": "ConfigMap", "apiVersion": "v1",
            "metadata": {"name": "a", "namespace": "ns", "labels": {"app": "web"}},
            "data": {"key": "value"}, "binaryData": {"bin": "AP8="}, "immutable": false})
    );
}

#[test]
fn embedded_messages_and_types_of_their_own_look_as_in_json() {
    let port = [integer(1, 0), integer(2, 8080), bytes(3, b"")].concat();
    let http = [bytes(1, b"/x"), bytes(2, &port), bytes(4, b"HTTP")].concat();
    let probe = [bytes(1, &bytes(2, &http)), integer(2, 0), integer(3, 5)].concat();
    let limits = bytes(1, &[bytes(1, b"cpu"), bytes(2, &bytes(1, b"100m"))].concat());
    let container = [bytes(1, b"c"), bytes(2, b"image"), bytes(8, &limits), bytes(10, &probe), integer(16, 0)].concat();
    let volume = [bytes(1, b"v"), bytes(2, &bytes(2, &bytes(1, b"")))].concat();
    let spec = [bytes(1, &volume), bytes(2, &container), integer(4, 0), integer(11, 0)].concat();
    let object = [bytes(1, &bytes(8, b"")), bytes(2, &spec)].concat();
    assert_eq!(
        decode(Schema::built_in(), &envelope("v1", "Pod", &object), &expected("", "Pod")).expect("an object"),
        json!({"kind": "Pod", "apiVersion": "v1", "metadata": {}, "spec": {
            "volumes": [{"name": "v", "emptyDir": {}}],
            "containers": [{"name": "c", "image": "image", "resources": {"limits": {"cpu": "100m"}},
                "livenessProbe": {"httpGet": {"path": "/x", "port": 8080, "scheme": "HTTP"}, "timeoutSeconds": 5}}],
            "terminationGracePeriodSeconds": 0}})
    );
}

#[test]
fn broken_bytes_are_rejected_and_never_panic() {
    let good = envelope("v1", "ConfigMap", &bytes(1, &bytes(1, b"a")));
    let kind = expected("", "ConfigMap");
    assert_eq!(decode(Schema::built_in(), b"{}", &kind), Err(Error::NoMagic));
    for end in 4..good.len() {
        if let Ok(value) = decode(Schema::built_in(), &good[..end], &kind) {
            assert!(value.is_object());
        }
    }
    for at in 4..good.len() {
        let mut bad = good.clone();
        bad[at] ^= 0xff;
        let _ = decode(Schema::built_in(), &bad, &kind);
    }
    assert_eq!(decode(Schema::built_in(), &envelope("v1", "Nothing", b""), &kind), Err(Error::Kind("Nothing".into())));
}

/// The one definition that is never sent in protobuf: kube-apiserver serves `/version` as JSON only.
const WITHOUT_MESSAGE: &str = "io.k8s.apimachinery.pkg.version.Info";

#[test]
fn every_field_of_every_kind_has_a_number() {
    for definition in Schema::built_in().definitions().iter().filter(|one| *one.name != *WITHOUT_MESSAGE) {
        let mut paths = HashSet::new();
        for (name, field) in definition.fields() {
            // The envelope carries kind and version of an object; those inside of it are never written.
            let is_in_envelope = matches!(name, "kind" | "apiVersion") && field.within.len() == 1;
            let path: Vec<u32> = field.within.iter().map(|one| one.number).chain([field.number]).collect();
            if is_in_envelope {
                assert_eq!(path, [0, 0], "{}.{name}", definition.name);
                continue;
            }
            assert!(!path.contains(&0), "{}.{name} has no protobuf number", definition.name);
            assert!(paths.insert(path), "{}.{name} has the number of another field", definition.name);
        }
    }
}

/// Levels of nested messages in a [`sample`]. Schemas of fields contain themselves.
const LEVELS: usize = 12;

/// A value of this type with all fields that are sent in protobuf.
fn sample(field: &Field, levels: usize) -> Value {
    match &field.shape {
        Shape::String => "text \"\n\u{e4}".into(),
        Shape::Bytes => "AP8=".into(),
        Shape::Boolean => true.into(),
        Shape::Int32 => (-5).into(),
        Shape::Int64 => i64::MAX.into(),
        Shape::Double => 0.25.into(),
        Shape::List(item) => json!([sample(item, levels), sample(item, levels)]),
        Shape::Map(value) => json!({"a": sample(value, levels), "b/c": sample(value, levels)}),
        Shape::Any => json!({"a": [1, "}"]}),
        Shape::Ref(index) => {
            let definition = Schema::built_in().at(*index);
            match definition.scalar {
                None => fields(definition, levels - 1),
                Some(Scalar::Quantity) => "100m".into(),
                Some(Scalar::Time) => "2026-01-02T03:04:05Z".into(),
                Some(Scalar::MicroTime) => "2026-01-02T03:04:05.678900Z".into(),
                Some(Scalar::IntOrString) if field.pointer => "50%".into(),
                Some(Scalar::IntOrString) => 8080.into(),
                Some(Scalar::Any) => json!({"a": [null, 1.5, "]"]}),
                Some(Scalar::SchemaOrArray) => json!([{"type": "a"}, {"type": "b"}]),
                Some(Scalar::SchemaOrBoolean) => json!({"type": "a"}),
                Some(Scalar::SchemaOrStrings) => json!(["a", "b"]),
            }
        }
    }
}

fn fields(definition: &Definition, levels: usize) -> Value {
    let sent = definition.fields().filter(|(_, field)| field.number > 0 && levels > 0);
    Value::Object(sent.map(|(name, field)| (name.to_owned(), sample(field, levels))).collect())
}

// proves: AM-27
#[test]
fn every_kind_is_the_same_after_encoding_and_decoding() {
    let schema = Schema::built_in();
    let mut count = 0;
    for definition in schema.definitions() {
        for kind in &definition.kinds {
            let mut object = fields(definition, if definition.name.contains("apiextensions") { 7 } else { LEVELS });
            object["kind"] = kind.kind.as_str().into();
            object["apiVersion"] = kind.api_version().into();
            let bytes = encode(schema, object.to_string().as_bytes()).expect(&kind.kind);
            assert_eq!(decode(schema, &bytes, kind).expect(&kind.kind), object, "{kind:?}");
            count += 1;
        }
    }
    assert!(count > 140, "{count}");
}

#[test]
fn a_null_in_a_map_is_an_empty_message() {
    let object = json!({"kind": "PodDisruptionBudget", "apiVersion": "policy/v1", "metadata": {},
        "status": {"disruptedPods": {"a": null, "b": "2026-01-02T03:04:05Z"}, "disruptionsAllowed": 1}});
    let bytes = encode(Schema::built_in(), object.to_string().as_bytes()).expect("encoded");
    let decoded = decode(Schema::built_in(), &bytes, &expected("policy", "PodDisruptionBudget")).expect("decoded");
    assert_eq!(decoded, object);
}

#[test]
fn schemas_of_custom_resources_may_be_booleans_or_lists() {
    let schema = Schema::built_in();
    for (field, value) in [
        ("additionalProperties", json!(false)),
        ("additionalProperties", json!(true)),
        ("items", json!({"type": "string"})),
        ("default", json!(0)),
        ("example", json!("a")),
    ] {
        let mut properties = json!({"type": "object"});
        properties[field] = value;
        let version = json!({"name": "v1", "served": true, "storage": true, "schema": {"openAPIV3Schema": properties}});
        let names = json!({"plural": "as", "kind": "A"});
        let object = json!({"kind": "CustomResourceDefinition", "apiVersion": "apiextensions.k8s.io/v1", "metadata": {},
            "spec": {"group": "a.b", "scope": "Cluster", "names": names, "versions": [version]}});
        let bytes = encode(schema, object.to_string().as_bytes()).expect("encoded");
        let kind = expected("apiextensions.k8s.io", "CustomResourceDefinition");
        assert_eq!(decode(schema, &bytes, &kind).expect("decoded"), object);
    }
}

#[test]
fn json_that_does_not_fit_the_schema_is_an_error_at_its_position() {
    let schema = Schema::built_in();
    for json in [
        r#"{"kind":"Pod","apiVersion":"v1","spec":[]}"#,
        r#"{"kind":"Pod","apiVersion":"v1","spec":{"hostNetwork":1}}"#,
        r#"{"kind":"Pod","apiVersion":"v1","metadata":{"creationTimestamp":"x"}}"#,
        r#"{"kind":"Pod","apiVersion":"v1","metadata":{"name":"a"}"#,
        r#"{"kind":"Pod","apiVersion":"v1","metadata":{"name":"a"#,
        r#"{"kind":"Pod","apiVersion":"v1" "#,
        r#"{"kind":"Nothing","apiVersion":"v1"}"#,
        "[]",
        "",
    ] {
        assert!(encode(schema, json.as_bytes()).is_err(), "{json}");
    }
}

#[test]
fn fields_that_are_new_in_the_compatible_version_arrive_also_when_they_are_zero() {
    let source = [integer(3, 0o640), integer(5, 0)].concat();
    let volume = [bytes(1, b"v"), bytes(2, &bytes(19, &source))].concat();
    let spec = [bytes(1, &volume), bytes(43, &bytes(1, b"group"))].concat();
    let pod =
        decode(Schema::built_in(), &envelope("v1", "Pod", &bytes(2, &spec)), &expected("", "Pod")).expect("a pod");
    assert_eq!(pod["spec"]["volumes"][0]["configMap"], json!({"defaultMode": 0o640, "defaultUser": 0}));
    assert_eq!(pod["spec"]["schedulingGroup"], json!({"podGroupName": "group"}));
    // maxSurge is a pointer to what is a message here and a number in JSON.
    let strategy = bytes(2, &bytes(2, &[integer(1, 0), integer(2, 0)].concat()));
    let object = bytes(2, &bytes(4, &strategy));
    let deployment =
        decode(Schema::built_in(), &envelope("apps/v1", "Deployment", &object), &expected("apps", "Deployment"))
            .expect("one");
    assert_eq!(deployment["spec"]["strategy"], json!({"rollingUpdate": {"maxSurge": 0}}));
}

#[test]
fn json_within_a_message_counts_for_the_depth_of_the_object() {
    let revision = |levels: usize| {
        let data = format!("{}1{}", r#"{"a":"#.repeat(levels), "}".repeat(levels));
        let body = envelope("apps/v1", "ControllerRevision", &bytes(2, &bytes(1, data.as_bytes())));
        decode(Schema::built_in(), &body, &expected("apps", "ControllerRevision"))
    };
    let deepest = revision(crate::codec::NESTING_DEPTH_MAX - 1).unwrap();
    assert_eq!(crate::codec::decode_json(&crate::codec::encode(&deepest)), Ok(deepest));
    assert_eq!(revision(crate::codec::NESTING_DEPTH_MAX).err(), Some(Error::Depth));
}

#[test]
fn invalid_utf8_is_replaced_only_in_messages() {
    let decoded = |kind, object: &[u8]| decode(Schema::built_in(), &envelope("v1", kind, object), &expected("", kind));
    assert_eq!(decoded("Event", &bytes(4, b"failed: \xff")).unwrap()["message"], "failed: \u{fffd}");
    assert!(decoded("ConfigMap", &bytes(2, &[bytes(1, b"message"), bytes(2, b"\xff")].concat())).is_err());
}
