//! Schemas of custom resources, each with an object.

use crate::{Target, texts};
use api_machinery::apply::{self, Author};
use api_machinery::codec::{self, Format};
use api_machinery::field::Path;
use api_machinery::gvk::GroupVersionKind;
use api_machinery::structural;

const EXAMPLE: &str = r#"[{"type":"object","x-kubernetes-preserve-unknown-fields":true,"properties":{
"l":{"type":"array","x-kubernetes-list-type":"map","x-kubernetes-list-map-keys":["k"],
"items":{"type":"object","properties":{"k":{"type":"string","default":"a","pattern":"^a"}}}},
"m":{"type":"object","additionalProperties":{"type":"number","nullable":true,"oneOf":[{"multipleOf":0.5}]}},
"s":{"type":"string","format":"uuid","x-kubernetes-validations":[{"rule":"self==oldSelf"}]}}},
{"a":{"b":1},"l":[{},{"k":"ab"}],"m":{"a":1.0,"b":null},"s":"1"}]"#;
/// The root of this schema keeps no unknown fields.
const PRUNED: &str =
    r#"[{"type":"object","properties":{"a":{"type":"string"},"b":{"type":"string"}}},{"a":"x","b":"y"}]"#;

pub(crate) const SCHEMAS: Target = Target { name: "schemas", check, examples: || texts(&[EXAMPLE, PRUNED]) };

/// With a valid schema, pruning leaves no unknown field, and a second round of defaults changes nothing.
fn check(input: &[u8]) -> bool {
    let Ok(decoded) = codec::decode(Format::Json, input) else { return false };
    let (schema, sent) = (&decoded.value[0], &decoded.value[1]);
    if !structural::check(schema, &Path::root("schema")).is_empty() || !sent.is_object() {
        return false;
    }
    let schema = structural::schema(GroupVersionKind::new("g", "v1", "K"), schema);
    let (root, mut object) = (schema.structure().expect("a structure"), sent.clone());
    if root.prune(&mut object).is_err() {
        return false;
    }
    let pruned = object.clone();
    if !root.set_defaults(&mut object) {
        return false;
    }
    assert!(!root.has_defaults(&pruned) || pruned == object);
    let mut again = object.clone();
    root.set_defaults(&mut again);
    assert_eq!(again, object);
    assert_eq!(root.prune(&mut again), Ok(Vec::new()));
    root.validate(&object, None);
    root.validate(&object, Some(sent));
    let definition = schema.kind("g", "v1", "K").expect("the kind");
    let kind = apply::Kind {
        schema: &schema,
        definition,
        api_version: "g/v1",
        other_versions: &[],
        reset: &[],
        shown_version: None,
    };
    let author = Author { manager: "m", api_version: "g/v1", subresource: "", time: None };
    apply::apply(&kind, Some(&object), sent, &author, true).is_ok()
}
