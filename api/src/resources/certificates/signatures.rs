//! Keys and signatures of certificate signing requests.

use aws_lc_rs::signature::{self, RsaParameters, RsaPssSaltLength, UnparsedPublicKey, VerificationAlgorithm};
use x509_parser::asn1_rs::{FromDer, Oid};
use x509_parser::certification_request::X509CertificationRequest;
use x509_parser::oid_registry::{
    OID_EC_P256, OID_KEY_TYPE_EC_PUBLIC_KEY, OID_NIST_EC_P384, OID_NIST_EC_P521, OID_PKCS1_RSAENCRYPTION,
    OID_SIG_ED25519,
};
use x509_parser::public_key::PublicKey;
use x509_parser::x509::SubjectPublicKeyInfo;

/// Sizes of RSA keys in certificates for pods.
const RSA_BITS: [usize; 2] = [3072, 4096];

/// True if the request is signed with its own key and the algorithm that it declares. Parameters of the algorithm are not compared.
pub(crate) fn is_signed(request: &X509CertificationRequest<'_>) -> bool {
    let info = &request.certification_request_info;
    let key = &info.subject_pki;
    let fits = |bytes: &[u8]| key.raw.windows(bytes.len()).any(|part| part == bytes);
    let provider = rustls::crypto::aws_lc_rs::default_provider();
    provider.signature_verification_algorithms.all.iter().any(|algorithm| {
        let (data, signature) = (&key.subject_public_key.data, &request.signature_value.data);
        has_oid(algorithm.signature_alg_id().as_ref(), &request.signature_algorithm.algorithm)
            && fits(algorithm.public_key_alg_id().as_ref())
            && algorithm.verify_signature(data, info.raw, signature).is_ok()
    })
}

/// True if `proof` is a signature of the message with Ed25519, or of its SHA-256 with ECDSA or RSA-PSS. The salt of RSA-PSS must have
/// the length of the hash or the maximum length, which is Go's default. kube-apiserver accepts any.
pub(super) fn proves_possession(key: &SubjectPublicKeyInfo<'_>, message: &[u8], proof: &[u8]) -> bool {
    static LONGEST_SALT: RsaParameters =
        signature::RSA_PSS_2048_8192_SHA256.with_pss_salt_length(RsaPssSaltLength::Max);
    let algorithms: [&'static dyn VerificationAlgorithm; 6] = [
        &signature::ED25519,
        &signature::ECDSA_P256_SHA256_ASN1,
        &signature::ECDSA_P384_SHA256_ASN1,
        &signature::ECDSA_P521_SHA256_ASN1,
        &signature::RSA_PSS_2048_8192_SHA256,
        &LONGEST_SALT,
    ];
    // Each algorithm rejects keys of other types and curves.
    algorithms.into_iter().any(|algorithm| UnparsedPublicKey::new(algorithm, key.raw).verify(message, proof).is_ok())
}

/// True if the content of a DER `AlgorithmIdentifier` begins with this OID.
fn has_oid(identifier: &[u8], oid: &Oid<'_>) -> bool {
    Oid::from_der(identifier).is_ok_and(|(_, own)| own.as_bytes() == oid.as_bytes())
}

/// Returns the reason why a key is not allowed in certificates for pods, with the value that kube-apiserver shows.
pub(super) fn pod_key_problem(key: &SubjectPublicKeyInfo<'_>) -> Option<(String, &'static str)> {
    let algorithm = &key.algorithm.algorithm;
    if *algorithm == OID_SIG_ED25519 {
        return None;
    }
    if *algorithm == OID_KEY_TYPE_EC_PUBLIC_KEY {
        let curve = key.algorithm.parameters.as_ref().and_then(|parameters| parameters.as_oid().ok());
        let known = [OID_EC_P256, OID_NIST_EC_P384, OID_NIST_EC_P521];
        let problem = "elliptic public keys must use curve P256, P384, or P521";
        return curve
            .as_ref()
            .is_none_or(|curve| !known.contains(curve))
            .then(|| (format!("curve {}", curve.map(|curve| curve.to_id_string()).unwrap_or_default()), problem));
    }
    if *algorithm == OID_PKCS1_RSAENCRYPTION {
        let bits = match key.parsed() {
            Ok(PublicKey::RSA(key)) => key.key_size(),
            _ => 0,
        };
        let problem = "RSA keys must have modulus size 3072 or 4096";
        return (!RSA_BITS.contains(&bits)).then(|| (format!("{bits}-bit modulus"), problem));
    }
    Some((String::new(), "unknown public key type; supported types are Ed25519, ECDSA, and RSA"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use api_machinery::certificates::parse_request;

    #[test]
    fn proofs_of_possession_of_all_key_types_are_verified() {
        use base64::Engine;
        for line in include_str!("proofs.txt").lines().filter(|line| !line.starts_with('#')) {
            let parts: Vec<&str> = line.split(' ').collect();
            let [key, proof] = [1, 2].map(|at| base64::engine::general_purpose::STANDARD.decode(parts[at]).unwrap());
            let key = SubjectPublicKeyInfo::from_der(&key).unwrap().1;
            assert_eq!(pod_key_problem(&key), None, "{}", parts[0]);
            assert_eq!([b"1", b"2"].map(|uid| proves_possession(&key, uid, &proof)), [true, false], "{}", parts[0]);
        }
    }

    #[test]
    fn a_signature_must_have_the_declared_algorithm() {
        let algorithms = [&rcgen::PKCS_ECDSA_P256_SHA256, &rcgen::PKCS_ECDSA_P384_SHA384, &rcgen::PKCS_ED25519];
        let encoded = algorithms.map(|algorithm| {
            let key = rcgen::KeyPair::generate_for(algorithm).unwrap();
            rcgen::CertificateParams::default().serialize_request(&key).unwrap().der().to_vec()
        });
        for own in &encoded {
            for other in &encoded {
                let mut request = parse_request(own).unwrap();
                request.signature_algorithm = parse_request(other).unwrap().signature_algorithm;
                assert_eq!(is_signed(&request), own == other, "{:?}", request.signature_algorithm);
            }
        }
    }
}
