//! A kubelet may request certificates only for itself.

use api_machinery::certificates::Request;
use api_machinery::value;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::Value;

/// The signers of certificates for kubelets.
const SIGNERS: [&str; 2] = ["kubernetes.io/kubelet-serving", "kubernetes.io/kube-apiserver-client-kubelet"];

pub(super) fn check(node: &str, object: &Value) -> Result<(), String> {
    if !SIGNERS.contains(&value::str_or_empty(object, &["spec", "signerName"])) {
        return Ok(());
    }
    let pem = STANDARD.decode(value::str_or_empty(object, &["spec", "request"])).unwrap_or_default();
    let request = Request::from_pem(&pem).map_err(|error| format!("unable to parse csr: {error}"))?;
    if request.common_name == format!("system:node:{node}") {
        return Ok(());
    }
    Err(format!("can only create a node CSR with CN=system:node:{node}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use rcgen::{CertificateParams, DnType, KeyPair};
    use serde_json::json;

    // proves: EX-24, SE-18
    #[test]
    fn a_kubelet_cannot_request_a_certificate_of_another_node() {
        let mut params = CertificateParams::new(Vec::new()).expect("no names");
        params.distinguished_name.push(DnType::CommonName, "system:node:a");
        let request = params
            .serialize_request(&KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).expect("a key"))
            .expect("a request");
        let request = STANDARD.encode(request.pem().expect("PEM"));
        for signer in SIGNERS {
            let object = json!({"spec": {"signerName": signer, "request": request}});
            assert_eq!(check("a", &object), Ok(()));
            assert_eq!(check("b", &object), Err("can only create a node CSR with CN=system:node:b".to_owned()));
        }
        assert_eq!(check("b", &json!({"spec": {"signerName": "example.com/a", "request": request}})), Ok(()));
    }
}
