//! Target for JSON patch, merge patch, strategic merge patch and server-side apply. Each input is tried as all four.

use std::sync::LazyLock;

use api_machinery::apply::{self, Author, Kind};
use api_machinery::codec::{self, Format};
use api_machinery::patch::{Patch, PatchType};
use api_machinery::schema::{FieldValidation, Schema};
use serde_json::Value;

use crate::bodies::{POD, check_accepted_pod, pod, pod_kind};
use crate::{Target, texts};

pub(crate) const PATCHES: Target = Target { name: "patches", check, examples };

/// The patched object, with owners of its fields.
static STORED: LazyLock<Value> = LazyLock::new(|| {
    let mut pod = pod();
    apply::record(&pods(), None, &mut pod, &author("creator"));
    pod
});

fn examples() -> Vec<Vec<u8>> {
    texts(&[
        POD,
        &STORED.to_string(),
        r#"[{"op":"copy","from":"/spec/containers/0","path":"/spec/containers/-"},{"op":"remove","path":"/spec/priority"}]"#,
        r#"[{"op":"test","path":"/kind","value":"Pod"},{"op":"move","from":"/metadata/name","path":"/metadata/labels/a~1b"}]"#,
        r#"[{"op":"add","path":"/spec/containers/0","value":{"name":"b"}},{"op":"replace","path":"/spec/containers/1","value":{}}]"#,
        r#"{"metadata":{"$deleteFromPrimitiveList/finalizers":["a/b"],"labels":{"$patch":"replace"},"annotations":null}}"#,
        r#"{"spec":{"$setElementOrder/containers":[{"name":"b"}],"containers":[{"name":"a","$patch":"delete"}]}}"#,
        r#"{"spec":{"volumes":[{"$retainKeys":["name","secret"],"name":"v","secret":{}}]}}"#,
    ])
}

fn check(input: &[u8]) -> bool {
    check_apply(input);
    [PatchType::Json, PatchType::Merge, PatchType::StrategicMerge].map(|kind| check_patch(kind, input)).contains(&true)
}

fn check_patch(kind: PatchType, input: &[u8]) -> bool {
    let apply = |patch: Patch| patch.apply(Schema::built_in(), &STORED, &pod_kind(), FieldValidation::Warn);
    let Ok(mut patched) = Patch::parse(kind, input).and_then(apply) else { return false };
    apply::record(&pods(), Some(&STORED), &mut patched.object, &author("patcher"));
    check_accepted_pod(&patched.object);
    true
}

/// After a forced apply, the same configuration has no conflicts.
fn check_apply(input: &[u8]) {
    let Ok(config) = codec::decode(Format::Json, input) else { return };
    let apply = |live, force| apply::apply(&pods(), Some(live), &config.value, &author("applier"), force);
    if let Ok(applied) = apply(&STORED, true) {
        assert!(!matches!(apply(&applied, false), Err(apply::Rejection::Conflict(_))));
    }
}

fn pods() -> Kind<'static> {
    let schema = Schema::built_in();
    let definition = schema.kind("", "v1", "Pod").expect("a built-in kind");
    Kind { schema, definition, api_version: "v1", other_versions: &[], reset: &[], shown_version: None }
}

fn author(manager: &str) -> Author<'_> {
    Author { manager, api_version: "v1", subresource: "", time: Some("2026-01-01T00:00:00Z") }
}
