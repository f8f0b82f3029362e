//! ClusterTrustBundle: CA certificates that pods can mount, optionally those of a signer.

use crate::registry::strategy::{Column, KindInfo, NameRule, SelectableFields, Strategy};
use crate::resources::value::{name, text};
use crate::resources::{cells, check};
use api_machinery::certificates::pem;
use api_machinery::field::{Error, ErrorList, Path};
use api_machinery::names;
use daemon::certificates::parse_certificate;
use jiff::Timestamp;
use serde_json::Value;
use std::collections::BTreeMap;

const BUNDLE_BYTES_MAX: usize = 1024 * 1024;

pub(crate) static INFO: KindInfo = KindInfo {
    name_rule: NameRule::Any,
    ..KindInfo::cluster("certificates.k8s.io", "ClusterTrustBundle", "clustertrustbundles", "clustertrustbundle")
};

#[derive(Debug)]
pub struct ClusterTrustBundle;

impl Strategy for ClusterTrustBundle {
    fn info(&self) -> &'static KindInfo {
        &INFO
    }

    fn validate(&self, object: &Value) -> ErrorList {
        validate(object, None)
    }

    fn validate_update(&self, new: &Value, old: &Value) -> ErrorList {
        let mut errors = validate(new, Some(old));
        let path = Path::of(&["spec", "signerName"]);
        check::immutable(&new["spec"]["signerName"], &old["spec"]["signerName"], &path, &mut errors);
        errors
    }

    fn field_labels(&self) -> &'static [&'static str] {
        &["spec.signerName"]
    }

    fn fields(&self, object: &Value) -> SelectableFields {
        SelectableFields::from([("spec.signerName", text(&object["spec"], "signerName").to_owned())])
    }

    fn columns(&self) -> &'static [Column] {
        const COLUMNS: &[Column] = &[Column::NAME, Column::new("SignerName", "string")];
        COLUMNS
    }

    fn row(&self, object: &Value, _now: Timestamp) -> Vec<Value> {
        vec![name(object).into(), cells::or_none(text(&object["spec"], "signerName").to_owned()).into()]
    }

    fn allow_unconditional_update(&self) -> bool {
        false
    }
}

fn validate(object: &Value, old: Option<&Value>) -> ErrorList {
    let mut errors = ErrorList::new();
    let (spec, path) = (&object["spec"], Path::root("spec"));
    let signer = text(spec, "signerName");
    check::add_invalid(
        name_problems(name(object), signer),
        name(object),
        &Path::of(&["metadata", "name"]),
        &mut errors,
    );
    if !signer.is_empty() {
        check::signer_name(signer, &path.child("signerName"), &mut errors);
    }
    let bundle = text(spec, "trustBundle");
    if old.is_none_or(|old| text(&old["spec"], "trustBundle") != bundle) {
        validate_bundle(bundle, &path.child("trustBundle"), &mut errors);
    }
    errors
}

/// Checks the name by which a pod refers to a bundle. The part before its last colon names the signer.
pub(crate) fn reference_problems(name: &str) -> names::Problems {
    let signer = name.rsplit_once(':').map_or("", |(signer, _)| signer);
    name_problems(name, &signer.replace(':', "/"))
}

/// The name of a signer's bundle begins with that of the signer, as `example.com:signer:a`.
fn name_problems(name: &str, signer: &str) -> names::Problems {
    if signer.is_empty() {
        return match name.contains(':') {
            true => vec!["ClusterTrustBundle without signer name must not have \":\" in its name".to_owned()],
            false => names::is_dns1123_subdomain(name),
        };
    }
    let prefix = signer.replace('/', ":") + ":";
    match name.strip_prefix(&prefix) {
        Some(rest) => names::is_dns1123_subdomain(rest),
        None => vec![format!("ClusterTrustBundle for signerName {signer} must be named with prefix {prefix}")],
    }
}

fn validate_bundle(bundle: &str, path: &Path, errors: &mut ErrorList) {
    if bundle.len() > BUNDLE_BYTES_MAX {
        errors.push(Error::too_long(path, BUNDLE_BYTES_MAX));
        return;
    }
    let mut invalid = |problem: String| errors.push(Error::invalid(path, "<value omitted>", problem));
    let mut anchors: BTreeMap<Vec<u8>, Vec<usize>> = BTreeMap::new();
    let mut is_valid = true;
    for (index, block) in pem::blocks(bundle.as_bytes()).enumerate() {
        match block_problem(&block) {
            Some(problem) => {
                is_valid = false;
                invalid(format!("entry {index} {problem}"));
            }
            None => anchors.entry(block.der).or_default().push(index),
        }
    }
    if !is_valid {
        return;
    }
    if anchors.is_empty() {
        invalid("at least one trust anchor must be provided".to_owned());
    }
    for indices in anchors.values().filter(|indices| indices.len() > 1) {
        let indices: Vec<String> = indices.iter().map(ToString::to_string).collect();
        invalid(format!("duplicate trust anchor (indices [{}])", indices.join(" ")));
    }
}

fn block_problem(block: &pem::Block) -> Option<String> {
    if block.label != "CERTIFICATE" {
        return Some(format!("has bad block type: {}", block.label));
    }
    if block.has_headers {
        return Some("has PEM block headers".to_owned());
    }
    match parse_certificate(&block.der) {
        Ok(([], certificate)) if certificate.is_ca() => None,
        Ok(([], _)) => Some("does not have the CA bit set".to_owned()),
        _ => Some("does not parse as X.509".to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::resources::testing::{errors_of, messages, row};
    use rcgen::{BasicConstraints, CertificateParams, IsCa, KeyPair};
    use serde_json::json;

    fn certificate(is_ca: bool) -> String {
        let mut parameters = CertificateParams::default();
        if is_ca {
            parameters.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        }
        parameters.self_signed(&KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap()).unwrap().pem()
    }

    fn bundle(name: &str, signer: &str, text: &str) -> Value {
        json!({"metadata": {"name": name}, "spec": {"signerName": signer, "trustBundle": text}})
    }

    // proves: AG-15
    #[test]
    fn names_and_certificates_are_validated() {
        let ca = certificate(true);
        let invalid = |problem: &str| format!("spec.trustBundle: Invalid value: \"<value omitted>\": {problem}");
        let cases = [
            (bundle("a", "", &ca), String::new()),
            (bundle("x.io:s:a", "x.io/s", &ca), String::new()),
            (
                bundle("a", "x.io/s", &ca),
                "metadata.name: Invalid value: \"a\": ClusterTrustBundle for signerName x.io/s must be named with prefix \
                 x.io:s:"
                    .to_owned(),
            ),
            (bundle("a", "", ""), invalid("at least one trust anchor must be provided")),
            (bundle("a", "", &certificate(false)), invalid("entry 0 does not have the CA bit set")),
            (bundle("a", "", &(ca.clone() + &ca)), invalid("duplicate trust anchor (indices [0 1])")),
        ];
        for (object, wanted) in cases {
            assert_eq!(errors_of(&ClusterTrustBundle, object).join("; "), wanted);
        }
        assert_eq!(
            messages(ClusterTrustBundle.validate_update(&bundle("a", "", &ca), &bundle("a", "x.io/s", &ca))),
            ["spec.signerName: Invalid value: \"\": field is immutable"]
        );
        assert_eq!(row(&ClusterTrustBundle, &bundle("a", "", &ca), "2026-01-01T00:00:01Z"), "a | <none>");
    }
}
