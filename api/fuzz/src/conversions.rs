//! Conversion of custom objects. The input is the response of a conversion webhook.

use crate::Target;
use api_machinery::conversion::{self, Review};
use api_machinery::field::Path;
use api_machinery::structural::Node;
use api_machinery::{codec, meta, value};
use serde_json::{Value, json};
use std::sync::LazyLock;

pub(crate) const CONVERSION: Target = Target { name: "conversion", check, examples };

const STRICT: Review<'static> = Review { api_version: "apiextensions.k8s.io/v1", uid: "u", desired: "g/v2" };
/// This version need not repeat the type and the uid of the review.
const LENIENT: Review<'static> = Review { api_version: "apiextensions.k8s.io/v1beta1", ..STRICT };

/// The schema of the desired version.
static STRUCTURE: LazyLock<Node> = LazyLock::new(|| {
    let spec = json!({"type": "object", "properties": {"size": {"type": "integer"}}});
    Node::root(&json!({"type": "object", "properties": {"spec": spec}}))
});

/// The objects that were sent to the webhook.
fn sent() -> [Value; 2] {
    let metadata = json!({"name": "a", "namespace": "n", "uid": "1", "generation": 3, "finalizers": ["g/f"],
        "labels": {"l": "x"}, "annotations": {"g/a": "y"}});
    [metadata, json!({"name": "b"})]
        .map(|metadata| json!({"apiVersion": "g/v1", "kind": "K", "metadata": metadata, "spec": {"count": 1}}))
}

fn examples() -> Vec<Vec<u8>> {
    let objects = sent().map(|mut object| {
        (object["apiVersion"], object["spec"]["size"]) = (STRICT.desired.into(), 1.into());
        object
    });
    let response = json!({"uid": STRICT.uid, "result": {"status": "Success"}, "convertedObjects": objects});
    vec![json!({"apiVersion": STRICT.api_version, "kind": "ConversionReview", "response": response}).to_string().into()]
}

fn check(input: &[u8]) -> bool {
    let (strict, lenient) = (convert(STRICT, input), convert(LENIENT, input));
    let Some(converted) = lenient else {
        assert_eq!(strict, None, "only v1 accepts the response");
        return false;
    };
    let review = codec::decode_json(input).expect("an accepted response is JSON");
    let response = &review["response"];
    assert_eq!(response["result"]["status"], "Success");
    if let Some(strict) = strict {
        assert_eq!(response["uid"], STRICT.uid);
        assert_eq!(strict, converted);
    }
    let returned = value::items_at(response, &["convertedObjects"]);
    assert_eq!(returned.len(), converted.len());
    for ((sent, returned), converted) in sent().iter().zip(returned).zip(converted) {
        check_accepted(sent, returned, &converted);
        check_pruned(sent, converted);
    }
    true
}

fn convert(review: Review<'_>, response: &[u8]) -> Option<[Value; 2]> {
    let mut objects = sent();
    let request = review.request(&objects.each_mut());
    review.accept(&request, response, &mut objects.each_mut()).ok()?;
    Some(objects)
}

/// The webhook decides the content, the labels and the annotations, and nothing else.
fn check_accepted(sent: &Value, returned: &Value, converted: &Value) {
    assert_eq!((meta::api_version(converted), meta::kind(converted)), (STRICT.desired, "K"));
    assert_eq!((meta::name(returned), meta::uid(returned)), (meta::name(sent), meta::uid(sent)));
    assert_eq!(without(converted, &["metadata"]), without(returned, &["metadata"]));
    let free = ["labels", "annotations"];
    assert_eq!(without(&converted["metadata"], &free), without(&sent["metadata"], &free));
    for field in free {
        assert_eq!(converted["metadata"][field], returned["metadata"][field]);
    }
}

/// Clients get only known fields and valid labels, and the object can be stored.
fn check_pruned(sent: &Value, mut object: Value) {
    if conversion::conform(&mut object, STRICT.desired, "K", &STRUCTURE).is_err() {
        return;
    }
    assert_eq!(without(&object, &["apiVersion", "kind", "metadata", "spec"]), json!({}));
    assert!(value::map_at(&object, &["spec"]).is_none_or(|spec| spec.keys().all(|field| field == "size")));
    assert!(meta::validate_labels(meta::labels(&object), &Path::root("labels")).is_empty());
    let (stored, point) = codec::encode_with_splice_point(&object);
    let served = codec::decode_json(&codec::splice(&stored, point, 7)).expect("served objects are JSON");
    assert_eq!((meta::name(&served), meta::uid(&served)), (meta::name(sent), meta::uid(sent)));
}

fn without(object: &Value, fields: &[&str]) -> Value {
    let mut rest = object.clone();
    for field in fields {
        value::remove(&mut rest, &[*field]);
    }
    rest
}
