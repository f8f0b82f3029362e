//! Decodes the objects of built-in kinds, and converts them to the version that this server stores.

use anyhow::{Result, anyhow, bail, ensure};
use api::registry::Strategy;
use api::registry::form::Conversion;
use api::resources::TABLE;
use api_machinery::gvk::GroupVersionKind;
use api_machinery::schema::{Schema, protobuf};
use api_machinery::{codec, meta, value};
use serde_json::{Value, json};

/// Versions that are not served here, and whose kinds have the fields of v1. Ingress is an exception.
const SAME_FIELDS: [&str; 7] = [
    "admissionregistration.k8s.io/v1beta1",
    "apiregistration.k8s.io/v1beta1",
    "batch/v1beta1",
    "flowcontrol.apiserver.k8s.io/v1beta3",
    "networking.k8s.io/v1beta1",
    "scheduling.k8s.io/v1beta1",
    "storage.k8s.io/v1beta1",
];
/// Fields that a definition of v1beta1 has once if they are equal for all its versions: their names there, and in a version.
const SHARED_BY_VERSIONS: [(&str, &str); 4] = [
    ("additionalPrinterColumns", "additionalPrinterColumns"),
    ("selectableFields", "selectableFields"),
    ("subresources", "subresources"),
    ("validation", "schema"),
];

/// The object as kube-apiserver would serve it. That sets defaults when it reads; this server only when it writes.
/// Also returns a message about the first field that is dropped because this release lacks it.
pub(super) fn decode(kind: &dyn Strategy, bytes: &[u8]) -> Result<(Value, Option<String>)> {
    let (info, schema) = (kind.info(), Schema::built_in());
    let (mut object, mut unknown) = match bytes.starts_with(protobuf::MAGIC) {
        true => {
            protobuf::decode_with_warning(schema, bytes, &GroupVersionKind::new(info.group, info.version, info.kind))?
        }
        false => (codec::decode_json(bytes)?, None),
    };
    ensure!(meta::kind(&object) == info.kind, "the value is not a {}", info.kind);
    convert(kind, &mut object)?;
    meta::set_gvk(&mut object, &info.api_version(), info.kind);
    if let Some(definition) = schema.kind(info.group, info.version, info.kind) {
        let pruned = definition.conform(schema, &mut object).map_err(|error| anyhow!(error))?;
        unknown = unknown.or(pruned.into_iter().next());
    }
    kind.default(&mut object);
    match info.kind {
        "CustomResourceDefinition" => check_definition(&object)?,
        "Service" => {
            add_cluster_ips(&mut object);
            api::resources::core::service::add_condition_times(&mut object);
        }
        _ => {}
    }
    Ok((object, unknown))
}

fn convert(kind: &dyn Strategy, object: &mut Value) -> Result<()> {
    let (info, found) = (kind.info(), meta::api_version(object).to_owned());
    if found == info.api_version() {
        return Ok(());
    }
    let is_found = |other: &&&dyn Strategy| {
        (other.info().group, other.info().kind) == (info.group, info.kind) && other.info().api_version() == found
    };
    match TABLE.iter().find(is_found).and_then(|other| other.form()).map(|form| &form.conversion) {
        Some(Conversion::Functions { store, .. }) => store(object),
        Some(Conversion::Names([])) => {}
        None if found == "apiextensions.k8s.io/v1beta1" => convert_definition(object),
        None if SAME_FIELDS.contains(&found.as_str()) && info.kind != "Ingress" => {}
        _ => bail!("stored as {found}, which is unknown here; kube-apiserver stores a newer version at the next write"),
    }
    Ok(())
}

/// Converts a CustomResourceDefinition from v1beta1, in which kube-apiserver stores all of them.
fn convert_definition(object: &mut Value) {
    let Some(spec) = object.get_mut("spec") else { return };
    value::remove(spec, &["version"]);
    value::set_default(spec, &["preserveUnknownFields"], true);
    for (shared, name) in SHARED_BY_VERSIONS {
        let Some(field) = value::remove(spec, &[shared]) else { continue };
        for version in value::items_mut(spec, &["versions"]) {
            value::set(version, &[name], field.clone());
        }
    }
    for version in value::items_mut(spec, &["versions"]) {
        for column in value::items_mut(version, &["additionalPrinterColumns"]) {
            rename(column, &["JSONPath"], &["jsonPath"]);
        }
    }
    rename(spec, &["conversion", "webhookClientConfig"], &["conversion", "webhook", "clientConfig"]);
    rename(spec, &["conversion", "conversionReviewVersions"], &["conversion", "webhook", "conversionReviewVersions"]);
}

fn rename(object: &mut Value, from: &[&str], to: &[&str]) {
    if let Some(field) = value::remove(object, from) {
        value::set(object, to, field);
    }
}

/// Rejects a definition from before Kubernetes 1.22 that has never been updated. This server would prune its objects.
fn check_definition(object: &Value) -> Result<()> {
    let has_schema = |version: &Value| version["schema"]["openAPIV3Schema"].is_object();
    let has_schemas = value::items_at(object, &["spec", "versions"]).iter().all(has_schema);
    ensure!(
        has_schemas && object["spec"]["preserveUnknownFields"] != true,
        "the definition needs a schema for each version, and spec.preserveUnknownFields must be false"
    );
    Ok(())
}

/// Completes a Service that was last written before Kubernetes 1.20. Otherwise its address would count as free.
fn add_cluster_ips(service: &mut Value) {
    let address = value::str_or_empty(service, &["spec", "clusterIP"]).to_owned();
    if !address.is_empty() && value::set_default(service, &["spec", "clusterIPs"], json!([address])) {
        let family = if address.contains(':') { "IPv6" } else { "IPv4" };
        value::set_default(service, &["spec", "ipFamilies"], json!([family]));
        value::set_default(service, &["spec", "ipFamilyPolicy"], "SingleStack");
    }
}
