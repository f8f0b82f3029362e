//! Loads a private key that a user has supplied, with a limit for the work.
//!
//! AWS-LC computes with the numbers of a key before it checks their size or the algorithm, and rustls lets it parse the key once for
//! each algorithm. A DSA key of 2 KB takes a tenth of a second in this way, and an RSA key with a long private exponent far more.

use rustls::crypto::aws_lc_rs::default_provider;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::CertifiedKey;
use x509_parser::asn1_rs::{Any, FromDer, Oid, Tag};
use x509_parser::oid_registry::{OID_KEY_TYPE_EC_PUBLIC_KEY, OID_PKCS1_RSAENCRYPTION, OID_SIG_ED25519};

/// Longest key in DER. RSA with 4,096 bits needs about 2,400 bytes.
const KEY_BYTES_MAX: usize = 4096;
/// Longest number in an RSA key: 4,096 bits.
const RSA_NUMBER_BYTES_MAX: usize = 512;
const UNSUPPORTED: &str = "the key must be ECDSA, Ed25519, or RSA with up to 4096 bits and two primes of equal length";

/// Like [`CertifiedKey::from_der`], but rejects keys that are slow to load or to sign with.
///
/// # Errors
/// The key is unsupported or invalid, or does not belong to the first certificate.
pub fn load_untrusted_key(
    chain: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
) -> Result<CertifiedKey, rustls::Error> {
    if key.secret_der().len() > KEY_BYTES_MAX || !is_ordinary(key.secret_der()) {
        return Err(rustls::Error::General(UNSUPPORTED.to_owned()));
    }
    CertifiedKey::from_der(chain, key, &default_provider())
}

/// Finds the format by the content, because AWS-LC also accepts PKCS #8 with the PEM label of SEC 1.
fn is_ordinary(key: &[u8]) -> bool {
    match &elements(key)[..] {
        // PKCS #8
        [_version, algorithm, inner, ..] if algorithm.tag() == Tag::Sequence => match Oid::from_der(algorithm.data) {
            Ok((_, oid)) if oid == OID_PKCS1_RSAENCRYPTION => is_ordinary_rsa(&elements(inner.data)),
            Ok((_, oid)) => oid == OID_KEY_TYPE_EC_PUBLIC_KEY || oid == OID_SIG_ED25519,
            Err(_) => false,
        },
        // SEC 1
        [_version, secret, ..] if secret.tag() == Tag::OctetString => true,
        // PKCS #1
        numbers => is_ordinary_rsa(numbers),
    }
}

/// If the primes are missing or differ in length, AWS-LC signs with a method that takes several times as long.
fn is_ordinary_rsa(numbers: &[Any<'_>]) -> bool {
    let bytes = |number: &Any<'_>| number.data.iter().skip_while(|byte| **byte == 0).count();
    let [_version, modulus, _public_exponent, _private_exponent, first_prime, second_prime, _, _, _] = numbers else {
        return false;
    };
    numbers.iter().all(|number| bytes(number) <= RSA_NUMBER_BYTES_MAX)
        && bytes(first_prime) == bytes(second_prime)
        && 2 * bytes(first_prime) >= bytes(modulus)
}

/// The elements of a DER sequence, up to the first invalid one.
fn elements(sequence: &[u8]) -> Vec<Any<'_>> {
    let mut rest = Any::from_der(sequence).map_or(&[][..], |(_, sequence)| sequence.data);
    let mut found = Vec::new();
    while let Ok((after, element)) = Any::from_der(rest) {
        found.push(element);
        rest = after;
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;
    use rcgen::{CertificateParams, KeyPair};
    use rustls::pki_types::{PrivatePkcs1KeyDer, PrivatePkcs8KeyDer, PrivateSec1KeyDer};

    const INTEGER: u8 = 0x02;
    const OCTET_STRING: u8 = 0x04;
    const OBJECT_IDENTIFIER: u8 = 0x06;
    const SEQUENCE: u8 = 0x30;

    fn der(tag: u8, content: &[u8]) -> Vec<u8> {
        let length = match u16::try_from(content.len()).unwrap().to_be_bytes() {
            [0, low @ ..0x80] => vec![low],
            [0, low] => vec![0x81, low],
            [high, low] => vec![0x82, high, low],
        };
        [&[tag], &length[..], content].concat()
    }

    fn pkcs8(algorithm: &Oid<'_>, inner: &[u8]) -> Vec<u8> {
        let algorithm = der(SEQUENCE, &der(OBJECT_IDENTIFIER, algorithm.as_bytes()));
        der(SEQUENCE, &[der(INTEGER, &[0]), algorithm, der(OCTET_STRING, inner)].concat())
    }

    /// True if the key is rejected before AWS-LC sees it, whatever its PEM label is.
    fn is_unsupported(key: &[u8]) -> bool {
        let labeled: [PrivateKeyDer; 3] = [
            PrivatePkcs1KeyDer::from(key.to_vec()).into(),
            PrivatePkcs8KeyDer::from(key.to_vec()).into(),
            PrivateSec1KeyDer::from(key.to_vec()).into(),
        ];
        let wanted = Some(rustls::Error::General(UNSUPPORTED.to_owned()));
        labeled.into_iter().all(|key| load_untrusted_key(Vec::new(), key).err() == wanted)
    }

    #[test]
    fn usual_keys_are_loaded_in_all_formats() {
        use rcgen::{PKCS_ECDSA_P256_SHA256, PKCS_ECDSA_P384_SHA384, PKCS_ED25519, PKCS_RSA_SHA256};
        for algorithm in [&PKCS_RSA_SHA256, &PKCS_ECDSA_P256_SHA256, &PKCS_ECDSA_P384_SHA384, &PKCS_ED25519] {
            let pair = KeyPair::generate_for(algorithm).unwrap();
            let chain = vec![CertificateParams::default().self_signed(&pair).unwrap().der().clone()];
            let whole = pair.serialize_der();
            let inner = elements(&whole)[2].data.to_vec();
            load_untrusted_key(chain.clone(), PrivatePkcs8KeyDer::from(whole).into()).unwrap();
            if algorithm == &PKCS_RSA_SHA256 {
                load_untrusted_key(chain, PrivatePkcs1KeyDer::from(inner).into()).unwrap();
            } else if algorithm != &PKCS_ED25519 {
                load_untrusted_key(chain, PrivateSec1KeyDer::from(inner).into()).unwrap();
            }
        }
    }

    #[test]
    fn keys_that_are_slow_to_load_or_to_sign_with_are_rejected() {
        assert!(is_unsupported(&pkcs8(&x509_parser::oid_registry::OID_KEY_TYPE_DSA, &der(INTEGER, &[1; 32]))));
        // Bytes of the modulus, the private exponent and the two primes.
        for (modulus, exponent, first, second, wanted) in [
            (512, 512, 256, 256, false),
            (1024, 1024, 512, 512, true),
            (256, 2000, 128, 128, true),
            (512, 512, 511, 1, true),
            (512, 512, 1, 1, true),
        ] {
            let numbers = [1, modulus, 3, exponent, first, second, 1, 1, 1].map(|bytes| der(INTEGER, &vec![1; bytes]));
            let key = der(SEQUENCE, &numbers.concat());
            let outcomes = [is_unsupported(&key), is_unsupported(&pkcs8(&OID_PKCS1_RSAENCRYPTION, &key))];
            assert_eq!(outcomes, [wanted; 2], "{modulus} {exponent} {first} {second}");
        }
    }
}
