//! Generates the private key for a pod's certificate.

use crate::slots::Slots;
use crate::tasks::blocking;
use aws_lc_rs::rand::SystemRandom;
use aws_lc_rs::signature::Ed25519KeyPair;
use rcgen::{CertificateParams, DistinguishedName, KeyPair, RsaKeySize};
use std::io;
use std::sync::LazyLock;

/// One thread for RSA keys, which take seconds. Their CPU time does not count for the pod.
static RSA_THREAD: LazyLock<Slots> = LazyLock::new(|| Slots::new(1));

#[derive(Clone)]
pub(super) struct Key {
    /// The private key in PKCS #8.
    pub(super) pem: String,
    /// An empty PKCS #10 request in DER. It has the public key, and proves that the node has the private one.
    pub(super) request: Vec<u8>,
}

impl std::fmt::Debug for Key {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Key")
    }
}

/// Generates a key of the `keyType` of a projection. For RSA keys, namespaces take turns.
pub(super) async fn generate(namespace: &str, key_type: &str) -> Result<Key, String> {
    let own_type = key_type.to_owned();
    let work = move || generate_now(&own_type).map_err(io::Error::other);
    let generated =
        if key_type.starts_with("RSA") { RSA_THREAD.run(namespace, work).await } else { blocking(work).await };
    generated.map_err(|error| format!("failed to generate a key of the type {key_type:?}: {error}"))
}

fn generate_now(key_type: &str) -> Result<Key, Box<dyn std::error::Error + Send + Sync>> {
    let pair = match key_type {
        "RSA3072" => KeyPair::generate_rsa_for(&rcgen::PKCS_RSA_SHA256, RsaKeySize::_3072)?,
        "RSA4096" => KeyPair::generate_rsa_for(&rcgen::PKCS_RSA_SHA256, RsaKeySize::_4096)?,
        "ECDSAP256" => KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?,
        "ECDSAP384" => KeyPair::generate_for(&rcgen::PKCS_ECDSA_P384_SHA384)?,
        "ECDSAP521" => KeyPair::generate_for(&rcgen::PKCS_ECDSA_P521_SHA512)?,
        // rcgen would generate version 2 of PKCS #8, which OpenSSL 3.0 cannot read.
        "ED25519" => KeyPair::try_from(Ed25519KeyPair::generate_pkcs8v1(&SystemRandom::new())?.as_ref())?,
        _ => return Err("unknown type".into()),
    };
    let mut params = CertificateParams::default();
    params.distinguished_name = DistinguishedName::new();
    Ok(Key { pem: pair.serialize_pem(), request: params.serialize_request(&pair)?.der().to_vec() })
}
