//! Validation of a CustomResourceDefinition. Paths in errors are those of kube-apiserver's internal type, which differs from v1.

use super::{APPROVAL, Approval, REVIEW_VERSIONS, is_true};
use crate::custom::SELECTABLE_FIELDS_MAX;
use crate::outbound::ca_bundle_error;
use crate::resources::admissionregistration::webhooks::client;
use crate::resources::check;
use crate::resources::value::{annotation, flag, has, list, name, text, texts};
use api_machinery::field::{Error, ErrorList, Path};
use api_machinery::names::{self, Problems};
use api_machinery::{apply, meta, structural, value};
use serde_json::Value;
use std::collections::HashSet;

/// Versions, short names and categories of one definition. Each version keeps a list of all of them.
const NAMES_MAX: usize = 100;
/// Length of a deprecation warning; kube-apiserver's limit.
const WARNING_BYTES_MAX: usize = 256;
/// Fields in a path of the scale. A write creates all of them, and a deeper object could not be read again.
const SCALE_DEPTH_MAX: usize = 32;

/// Calls with a regular expression in the rules of all versions. Each keeps a compiled expression in memory.
const REGEX_CALLS_MAX: usize = 1_000;

const COLUMN_TYPES: &[&str] = &["boolean", "date", "integer", "number", "string"];
const COLUMN_FORMATS: &[&str] = &["byte", "date", "date-time", "double", "float", "int32", "int64", "password"];
/// Keywords at the root that would tie the status to other fields.
const NOT_WITH_STATUS: [&str; 8] =
    ["allOf", "anyOf", "oneOf", "not", "enum", "default", "minProperties", "maxProperties"];

/// `old` is null for a create.
pub(super) fn definition(object: &Value, old: &Value) -> ErrorList {
    let (spec, path, mut errors) = (&object["spec"], Path::root("spec"), ErrorList::new());
    let group = text(spec, "group");
    if name(object) != format!("{}.{group}", text(&spec["names"], "plural")) {
        errors.push(Error::invalid(
            &Path::of(&["metadata", "name"]),
            name(object),
            r#"must be spec.names.plural+"."+spec.group"#,
        ));
    }
    match names::is_dns1123_subdomain(group) {
        _ if group.is_empty() => errors.push(Error::required(&path.child("group"), "")),
        found if !found.is_empty() || group.contains('.') => report(group, found, &path.child("group"), &mut errors),
        _ => errors.push(Error::invalid(&path.child("group"), group, "should be a domain with at least one dot")),
    }
    one_of(text(spec, "scope"), &["Cluster", "Namespaced"], &path.child("scope"), &mut errors);
    versions(spec, &old["spec"], &path, &mut errors);
    for field in ["plural", "singular", "kind", "listKind"] {
        check::required(text(&spec["names"], field), &path.child("names").child(field), &mut errors);
    }
    all_names(&spec["names"], &path.child("names"), &mut errors);
    conversion(&spec["conversion"], &path.child("conversion"), &mut errors);
    errors.extend(broken_ca_bundle(object, old));
    // The name of the object fixes group and plural.
    for field in [&["spec", "scope"][..], &["spec", "names", "kind"]]
        .into_iter()
        .filter(|_| is_true(&old["status"], "Established"))
    {
        errors.append(meta::validate_immutable_field(
            value::get(object, field),
            value::get(old, field),
            &Path::of(field),
        ));
    }
    stored_versions(object, &mut errors);
    let (approval, at) =
        (annotation(object, APPROVAL).unwrap_or_default(), Path::of(&["metadata", "annotations"]).key(APPROVAL));
    // Definitions from before this rule, in an imported cluster, can still be updated.
    let stored = Approval::of(group, annotation(old, APPROVAL).unwrap_or_default()).filter(|_| !old.is_null());
    match Approval::of(group, approval).filter(|found| Some(*found) != stored) {
        Some(found @ Approval::Missing) => errors.push(Error::required(&at, found.message(approval))),
        Some(found @ Approval::Invalid) => errors.push(Error::invalid(&at, approval, found.message(approval))),
        _ => {}
    }
    if flag(spec, "preserveUnknownFields") {
        let text =
            "cannot set to true, set x-kubernetes-preserve-unknown-fields to true in spec.versions[*].schema instead";
        errors.push(Error::invalid(&path.child("preserveUnknownFields"), true, text));
    }
    errors
}

pub(super) fn status(object: &Value) -> ErrorList {
    let mut errors = ErrorList::new();
    all_names(&object["status"]["acceptedNames"], &Path::of(&["status", "acceptedNames"]), &mut errors);
    errors
}

fn report(value: &str, problems: Problems, path: &Path, errors: &mut ErrorList) {
    if !problems.is_empty() {
        errors.push(Error::invalid(path, value, problems.join(",")));
    }
}

fn one_of(value: &str, supported: &[&str], path: &Path, errors: &mut ErrorList) {
    check::required(value, path, errors);
    if !value.is_empty() && !supported.contains(&value) {
        errors.push(Error::not_supported(path, value, supported));
    }
}

/// The items of a list, or none if it has more than `max`.
fn limited<'a>(items: &'a [Value], max: usize, path: &Path, errors: &mut ErrorList) -> &'a [Value] {
    if items.len() <= max {
        return items;
    }
    errors.push(Error::too_many(path, items.len(), max));
    &[]
}

fn all_names(all: &Value, path: &Path, errors: &mut ErrorList) {
    for (field, is_kind) in [("plural", false), ("singular", false), ("kind", true), ("listKind", true)] {
        match text(all, field) {
            "" => {}
            name if is_kind => report(name, names::is_kind(name), &path.child(field), errors),
            name => report(name, names::is_dns1035_label(name), &path.child(field), errors),
        }
    }
    if has(all, "listKind") && all["kind"] == all["listKind"] {
        errors.push(Error::invalid(
            &path.child("listKind"),
            text(all, "listKind"),
            "kind and listKind may not be the same",
        ));
    }
    for field in ["shortNames", "categories"] {
        let path = path.child(field);
        for (index, name) in
            limited(list(all, field), NAMES_MAX, &path, errors).iter().filter_map(Value::as_str).enumerate()
        {
            report(name, names::is_dns1035_label(name), &path.index(index), errors);
        }
    }
}

fn versions(spec: &Value, old: &Value, path: &Path, errors: &mut ErrorList) {
    let list_path = path.child("versions");
    let all = limited(list(spec, "versions"), NAMES_MAX, &list_path, errors);
    if regex_calls(&spec["versions"]) > REGEX_CALLS_MAX {
        let text = format!("rules must not have more than {REGEX_CALLS_MAX} calls with a regular expression");
        return errors.push(Error::forbidden(&list_path, text));
    }
    // A part that is equal in all versions is a field of the internal spec.
    let parts = [
        ("schema", "validation"),
        ("subresources", "subresources"),
        ("additionalPrinterColumns", "additionalPrinterColumns"),
        ("selectableFields", "selectableFields"),
    ];
    let parts =
        parts.map(|(field, internal)| (field, all.iter().all(|one| one[field] == all[0][field]).then_some(internal)));
    // Stored schemas are not checked again, so a definition above these limits can still be updated.
    let mut limits = structural::Limits::default();
    for (index, version) in all.iter().enumerate() {
        let at = list_path.index(index);
        let [schema_path, subresources_path, columns_path, fields_path] =
            parts.map(|(field, shared)| shared.map_or_else(|| at.child(field), |name| path.child(name)));
        let (schema, schema_path) = (&version["schema"]["openAPIV3Schema"], schema_path.child("openAPIV3Schema"));
        report(text(version, "name"), names::is_dns1035_label(text(version, "name")), &at.child("name"), errors);
        deprecation(version, &at.child("deprecationWarning"), errors);
        if schema.is_null() {
            errors.push(Error::required(&at.child("schema").child("openAPIV3Schema"), ""));
        } else if list(old, "versions")
            .iter()
            .chain(&all[..index])
            .all(|checked| checked["schema"] != version["schema"])
        {
            errors.append(structural::check_within(schema, &schema_path, &mut limits));
        }
        for keyword in NOT_WITH_STATUS
            .into_iter()
            .filter(|keyword| has(schema, keyword) && has(&version["subresources"], "status"))
        {
            let text =
                format!("{keyword} is not allowed at the root of the schema if the status subresource is enabled");
            errors.push(Error::invalid_hidden(&schema_path, text));
        }
        if let Some(paths) = version["subresources"].get("scale") {
            scale(paths, &subresources_path.child("scale"), errors);
        }
        for (index, one) in list(version, "additionalPrinterColumns").iter().enumerate() {
            column(one, &columns_path.index(index), errors);
        }
        selectable_fields(list(version, "selectableFields"), schema, &fields_path, errors);
    }
    if all.iter().map(|version| text(version, "name")).collect::<HashSet<_>>().len() < all.len() {
        errors.push(Error::invalid_hidden(&list_path, "must contain unique version names"));
    }
    if list(spec, "versions").iter().filter(|version| flag(version, "storage")).count() != 1 {
        errors.push(Error::invalid_hidden(&list_path, "must have exactly one version marked as storage version"));
    }
}

/// Counts the names of such functions in all rules, without compiling them.
fn regex_calls(value: &Value) -> usize {
    match value {
        Value::Array(items) => items.iter().map(regex_calls).sum(),
        Value::Object(fields) => {
            let sources = [text(value, "rule"), text(value, "messageExpression")];
            let words = sources.into_iter().flat_map(|source| source.split(|c: char| !c.is_ascii_alphanumeric()));
            words.filter(|word| matches!(*word, "matches" | "find" | "findAll")).count()
                + fields.values().map(regex_calls).sum::<usize>()
        }
        _ => 0,
    }
}

fn deprecation(version: &Value, path: &Path, errors: &mut ErrorList) {
    let Some(warning) = version["deprecationWarning"].as_str() else { return };
    let problem = match warning.find(|character| !apply::is_printable(character)) {
        _ if !flag(version, "deprecated") => "can only be set for deprecated versions".to_owned(),
        _ if warning.len() > WARNING_BYTES_MAX => format!("must be <= {WARNING_BYTES_MAX} characters long"),
        _ if warning.is_empty() => "must not be an empty string".to_owned(),
        Some(at) => {
            format!("must only contain printable UTF-8 characters; non-printable character found at index {at}")
        }
        None => return,
    };
    errors.push(Error::invalid(path, warning, problem));
}

/// Checks a required path. Returns true if it is valid.
fn json_path(value: &str, path: &Path, errors: &mut ErrorList) -> bool {
    check::required(value, path, errors);
    if !value.is_empty() && !value.starts_with('.') {
        errors.push(Error::invalid(path, value, "must be a simple json path starting with ."));
    }
    value.starts_with('.')
}

fn scale(scale: &Value, path: &Path, errors: &mut ErrorList) {
    for (field, parents, shown) in [
        ("specReplicasPath", &[".spec."][..], ".spec"),
        ("statusReplicasPath", &[".status."], ".status"),
        ("labelSelectorPath", &[".spec.", ".status."], "either .spec or .status"),
    ] {
        let (value, path) = (text(scale, field), path.child(field));
        if field == "labelSelectorPath" && value.is_empty() || !json_path(value, &path, errors) {
            continue;
        }
        if !parents.iter().any(|parent| value.starts_with(parent)) {
            errors.push(Error::invalid(&path, value, format!("should be a json path under {shown}")));
        } else if value.matches('.').count() > SCALE_DEPTH_MAX {
            errors.push(Error::invalid(&path, value, format!("must not have more than {SCALE_DEPTH_MAX} fields")));
        }
    }
}

fn column(column: &Value, path: &Path, errors: &mut ErrorList) {
    check::required(text(column, "name"), &path.child("name"), errors);
    for (field, supported) in [("type", COLUMN_TYPES), ("format", COLUMN_FORMATS)] {
        let detail = || format!("must be one of {}", supported.join(","));
        match text(column, field) {
            "" if field == "type" => errors.push(Error::required(&path.child(field), detail())),
            value if value.is_empty() || supported.contains(&value) => {}
            value => errors.push(Error::invalid(&path.child(field), value, detail())),
        }
    }
    json_path(text(column, "jsonPath"), &path.child("JSONPath"), errors);
}

fn selectable_fields(fields: &[Value], schema: &Value, path: &Path, errors: &mut ErrorList) {
    for (index, field) in limited(fields, SELECTABLE_FIELDS_MAX, path, errors).iter().enumerate() {
        let (value, path) = (text(field, "jsonPath"), path.index(index).child("jsonPath"));
        if !json_path(value, &path, errors) {
            continue;
        }
        if fields[..index].contains(field) {
            errors.push(Error::duplicate(&path, value));
        }
        let names: Vec<&str> = value.split('.').skip(1).collect();
        let problem = match structural::field(schema, &names).map(|field| text(field, "type")) {
            _ if value.contains('[') => "is an invalid path: array notation is not allowed",
            None => "is an invalid path: does not refer to a valid field",
            _ if names[0] == "metadata" => "must not point to fields in metadata",
            Some("string" | "boolean" | "integer") => continue,
            Some(_) => {
                "must point to a field of type string, boolean or integer. Enum string fields and strings with \
                 formats are allowed."
            }
        };
        errors.push(Error::invalid(&path, value, problem));
    }
}

fn conversion(conversion: &Value, path: &Path, errors: &mut ErrorList) {
    const VERSIONS: &str = "conversionReviewVersions";
    let (webhook, client_path, versions_path) =
        (&conversion["webhook"], path.child("webhookClientConfig"), path.child(VERSIONS));
    one_of(text(conversion, "strategy"), &["None", "Webhook"], &path.child("strategy"), errors);
    if conversion["strategy"] != "Webhook" {
        for (is_set, path) in
            [(has(webhook, "clientConfig"), client_path), (!list(webhook, VERSIONS).is_empty(), versions_path)]
        {
            errors.extend(
                is_set.then(|| Error::forbidden(&path, "should not be set when strategy is not set to Webhook")),
            );
        }
        return;
    }
    match webhook.get("clientConfig") {
        Some(config) => client::validate(config, &client_path, errors),
        None => errors.push(Error::required(&client_path, "required when strategy is set to Webhook")),
    }
    let mut seen = HashSet::new();
    for (index, version) in texts(webhook, VERSIONS).enumerate() {
        let problems =
            if seen.insert(version) { names::is_dns1035_label(version) } else { vec!["duplicate version".into()] };
        report(version, problems, &versions_path.index(index), errors);
    }
    if seen.is_empty() {
        errors.push(Error::required(&versions_path, ""));
    } else if !REVIEW_VERSIONS.iter().any(|known| seen.contains(known)) {
        let text = format!("must include at least one of {}", REVIEW_VERSIONS.join(", "));
        errors.push(Error::invalid(&versions_path, webhook[VERSIONS].clone(), text));
    }
}

/// Rejects an update that would break the conversions of an established definition. Manifests often have a placeholder, which an
/// injector replaces after the create.
fn broken_ca_bundle(new: &Value, old: &Value) -> Option<Error> {
    let [config, stored] = [new, old].map(|object| &object["spec"]["conversion"]["webhook"]["clientConfig"]);
    if !is_true(&old["status"], "Established") || ca_bundle_error(stored).is_some() {
        return None;
    }
    let path = Path::of(&["spec", "conversion", "webhookClientConfig", "caBundle"]);
    ca_bundle_error(config).map(|error| Error::invalid(&path, text(config, "caBundle"), error))
}

/// Checks that no version is removed while objects may be stored in it.
fn stored_versions(object: &Value, errors: &mut ErrorList) {
    let known: HashSet<&str> = list(&object["spec"], "versions").iter().map(|version| text(version, "name")).collect();
    for (index, name) in
        texts(&object["status"], "storedVersions").enumerate().filter(|(_, name)| !known.contains(name))
    {
        let text = format!(
            "missing from spec.versions; {name} was previously a storage version, and must remain in spec.versions until a \
             storage migration ensures no data remains persisted in {name} and removes {name} from status.storedVersions"
        );
        errors.push(Error::invalid(&Path::of(&["status", "storedVersions"]).index(index), name, text));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::resources::testing::{merged, messages};
    use serde_json::json;

    /// One version per prefix, all with different schemas. The four patterns of each cost a little more than half of the limit.
    fn costly_spec(prefixes: &[&str]) -> Value {
        // This character is charged like a large class, but compiles quickly.
        let costly = r"\x{100}".repeat(64);
        let mut all = Vec::new();
        for (index, prefix) in prefixes.iter().enumerate() {
            let field = |number: usize| json!({"type": "string", "pattern": format!("(?i){prefix}{number}|{costly}")});
            let fields: Value = (0..4).map(|number| (format!("f{index}{number}"), field(number))).collect();
            let schema = json!({"openAPIV3Schema": {"type": "object", "properties": fields}});
            all.push(json!({"name": format!("v{index}"), "storage": index == 0, "schema": schema}));
        }
        json!({"versions": all})
    }

    #[test]
    fn the_new_schemas_of_a_definition_share_the_limits_for_patterns() {
        let errors = |new: &[&str], old: &[&str]| {
            let mut errors = ErrorList::new();
            versions(&costly_spec(new), &costly_spec(old), &Path::root("spec"), &mut errors);
            errors.aggregate().unwrap_or_default()
        };
        assert!(errors(&["a", "b"], &[]).contains("take too long to compile"));
        // Equal patterns count once.
        assert_eq!(errors(&["a", "a"], &[]), "");
        // A stored definition above the limit can be written again, also with a changed schema.
        assert_eq!(errors(&["a", "b"], &["a", "b"]), "");
        assert_eq!(errors(&["a", "b", "d"], &["a", "b", "c"]), "");
    }

    #[test]
    fn an_update_needs_an_approval_only_if_it_changes_the_annotation() {
        let missing = json!({"metadata": {"name": "hats.app.k8s.io"}, "spec": {"group": "app.k8s.io"}});
        let annotated = |text: &str| merged(&missing, &json!({"metadata": {"annotations": {APPROVAL: text}}}));
        let is_rejected =
            |new: &Value, old: &Value| messages(definition(new, old)).iter().any(|error| error.contains(APPROVAL));
        assert!(is_rejected(&missing, &Value::Null));
        assert!(!is_rejected(&missing, &missing));
        assert!(is_rejected(&missing, &annotated("unapproved")));
        assert!(is_rejected(&annotated("invalid"), &missing));
    }
}
