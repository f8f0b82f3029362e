//! Limits the memory that one object needs in controllers, scheduler and node agents. kube-apiserver has no such limit.
//!
//! The structs of k8s-openapi store optional structs inline, where Go has pointers. So a volume of 30 bytes in JSON occupies 3 KB.
//! Only lists can repeat such structs often: validation keeps maps of structs short, except in CustomResourceDefinitions, which
//! informers do not keep as structs.
//!
//! Fields without a schema become maps, where Go keeps their text. Informers remove them or keep them as text, except for the
//! `managedFields` in the templates of workloads, which controllers compare and write back.

use super::{Kind, KindInfo};
use api_machinery::codec::memory_bytes;
use api_machinery::field::{Error, Path};
use api_machinery::schema::{Definition, Schema, Shape};
use serde_json::Value;
use std::sync::LazyLock;

/// Limit for all list items below one top-level field: about 5,000 volumes, 7,000 containers or 46,000 environment variables.
/// More get 422. Each field has its own limit, so that a full spec does not block new conditions or finalizers.
const ITEMS_BYTES_MAX: usize = 16 * 1024 * 1024;

/// Limit for the decoded `fieldsV1` in all templates of a workload. Some clients copy the metadata of a pod into a template; this is
/// enough for a pod with about 2,000 environment variables.
const TEMPLATE_OWNERS_BYTES_MAX: usize = 2 * 1024 * 1024;

/// The [`struct_bytes`] of the built-in definitions, by their position in the schema.
static STRUCT_BYTES: LazyLock<Vec<usize>> =
    LazyLock::new(|| Schema::built_in().definitions().iter().map(struct_bytes).collect());

/// This many list items fit into [`ITEMS_BYTES_MAX`] even if they all have the largest type.
static FEW_ITEMS_MAX: LazyLock<usize> =
    LazyLock::new(|| ITEMS_BYTES_MAX / STRUCT_BYTES.iter().copied().fold(size_of::<String>(), usize::max));

/// Returns an error if a top-level field exceeds a limit, and needs more memory than in the stored object `old`.
pub(super) fn validate(kind: &Kind, new: &Value, old: Option<&Value>) -> Option<Error> {
    if kind.custom().is_some() {
        return None;
    }
    let (field, detail) = find_in_object(&kind.info.kind, || kind.definition(Schema::built_in()), new, old)?;
    Some(Error::forbidden(&Path::root(field), detail))
}

/// Checks that an object of a built-in kind from another cluster is within these limits.
///
/// # Errors
/// Describes the limit that the object exceeds.
pub fn check_import(info: &KindInfo, object: &Value) -> Result<(), String> {
    let definition = || Schema::built_in().kind(info.group, info.version, info.kind);
    find_in_object(info.kind, definition, object, None)
        .map_or(Ok(()), |(field, detail)| Err(format!("{field} {detail}")))
}

/// A top-level field that exceeds a limit, and the error message.
type Excess = (&'static str, String);

fn find_in_object(
    kind: &str,
    definition: impl Fn() -> Option<&'static Definition>,
    new: &Value,
    old: Option<&Value>,
) -> Option<Excess> {
    find_excess(definition, new, old).or_else(|| {
        // The data of a revision has no schema, but controllers decode the pod template in it. It is immutable.
        // The schema of a DaemonSet fits, because it also has the template at `spec.template`.
        let data = (kind == "ControllerRevision" && old.is_none()).then(|| &new["data"])?;
        let (_, detail) = find_excess(|| Schema::built_in().kind("apps", "v1", "DaemonSet"), data, None)?;
        Some(("data", detail))
    })
}

fn find_excess(
    definition: impl Fn() -> Option<&'static Definition>,
    new: &Value,
    old: Option<&Value>,
) -> Option<Excess> {
    let has_many_items = count_items(new) > *FEW_ITEMS_MAX;
    let in_items = has_many_items.then(|| validate_items(definition()?, new, old)).flatten();
    in_items.or_else(|| validate_templates(&new["spec"], old))
}

fn validate_templates(spec: &Value, old: Option<&Value>) -> Option<Excess> {
    if spec["template"].is_null() && spec["jobTemplate"].is_null() {
        return None;
    }
    let bytes = owners_bytes(spec);
    if bytes <= TEMPLATE_OWNERS_BYTES_MAX || old.is_some_and(|old| bytes <= owners_bytes(&old["spec"])) {
        return None;
    }
    let detail = format!(
        "has templates with too large managedFields: controllers would need more than {} MiB for them",
        TEMPLATE_OWNERS_BYTES_MAX / (1024 * 1024)
    );
    Some(("spec", detail))
}

/// Memory for all `fieldsV1` in a value.
fn owners_bytes(value: &Value) -> usize {
    match value {
        Value::Array(items) => items.iter().map(owners_bytes).sum(),
        Value::Object(fields) => fields
            .iter()
            .map(|(name, value)| if name == "fieldsV1" { memory_bytes(value) } else { owners_bytes(value) })
            .sum(),
        _ => 0,
    }
}

fn validate_items(definition: &'static Definition, new: &Value, old: Option<&Value>) -> Option<Excess> {
    let (name, _) = definition.fields().find(|&(name, field)| {
        let bytes = items_bytes(&field.shape, &new[name]);
        bytes > ITEMS_BYTES_MAX && old.is_none_or(|old| bytes > items_bytes(&field.shape, &old[name]))
    })?;
    let detail = format!(
        "has too many list items, such as volumes or containers: controllers would need more than {} MiB for them",
        ITEMS_BYTES_MAX / (1024 * 1024)
    );
    Some((name, detail))
}

/// Number of list items in a value, found without the schema. The many maps in `fieldsV1` are skipped: they never become structs.
fn count_items(value: &Value) -> usize {
    match value {
        Value::Array(items) => items.len() + items.iter().map(count_items).sum::<usize>(),
        Value::Object(fields) => {
            fields.iter().filter(|(name, _)| name.as_str() != "fieldsV1").map(|(_, value)| count_items(value)).sum()
        }
        _ => 0,
    }
}

/// Memory for the items of all lists in a value, without the contents of their strings and maps.
fn items_bytes(shape: &Shape, value: &Value) -> usize {
    match (shape, value) {
        (Shape::List(item), Value::Array(items)) => {
            let item_bytes = match item.shape {
                Shape::Ref(at) => STRUCT_BYTES[usize::from(at)],
                _ => size_of::<String>(),
            };
            items.iter().map(|value| item_bytes + items_bytes(&item.shape, value)).sum()
        }
        (Shape::Ref(at), Value::Object(fields)) => {
            let definition = Schema::built_in().at(*at);
            let nested = fields.iter().filter(|(_, value)| value.is_array() || value.is_object());
            nested.filter_map(|(name, value)| Some(items_bytes(&definition.field(name)?.shape, value))).sum()
        }
        _ => 0,
    }
}

/// Approximate size of the type that k8s-openapi has for a definition.
fn struct_bytes(definition: &Definition) -> usize {
    if definition.scalar.is_some() {
        return size_of::<String>();
    }
    let schema = Schema::built_in();
    let sizes = definition.fields().map(|(_, field)| match field.shape {
        // The only cycle outside of lists and maps is `JSONSchemaProps.not`, which is boxed.
        Shape::Ref(at) if schema.at(at).name != definition.name => struct_bytes(schema.at(at)),
        Shape::Boolean | Shape::Int32 => size_of::<Option<i32>>(),
        _ => size_of::<String>(),
    });
    sizes.sum()
}

#[cfg(test)]
mod tests {
    use super::*;
    use k8s_openapi::api::core::v1;
    use serde_json::json;

    #[test]
    fn stored_templates_with_too_large_managed_fields_can_stay_but_not_grow() {
        let [old, larger] = [4_000, 4_001].map(|maps| {
            let fields = vec![json!({"a": 0}); maps];
            json!({"spec": {"template": {"metadata": {"managedFields": [{"fieldsV1": fields}]}}}})
        });
        assert!(validate_templates(&old["spec"], Some(&old)).is_none());
        assert!(validate_templates(&larger["spec"], Some(&old)).is_some());
    }

    #[test]
    fn estimates_are_close_to_the_sizes_of_the_largest_list_items() {
        for (name, bytes) in [
            ("Volume", size_of::<v1::Volume>()),
            ("Container", size_of::<v1::Container>()),
            ("PersistentVolumeClaim", size_of::<v1::PersistentVolumeClaim>()),
            ("ContainerStatus", size_of::<v1::ContainerStatus>()),
            ("VolumeProjection", size_of::<v1::VolumeProjection>()),
            ("EnvVar", size_of::<v1::EnvVar>()),
        ] {
            let estimate = struct_bytes(Schema::built_in().named(&format!("io.k8s.api.core.v1.{name}")).unwrap());
            assert!(estimate.abs_diff(bytes) < bytes / 5, "{name}: {estimate} instead of {bytes}");
        }
    }
}
