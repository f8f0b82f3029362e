//! Selects the ciphers and curves of the listeners, and the faster implementation of AES for this CPU; see
//! `decisions/2026-12-28-ciphers-of-ring.md`.

use rustls::crypto::{CryptoProvider, aws_lc_rs, ring};
use rustls::server::ClientHello;
use rustls::{CipherSuite, NamedGroup};

const AES_128: [CipherSuite; 3] = [
    CipherSuite::TLS13_AES_128_GCM_SHA256,
    CipherSuite::TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256,
    CipherSuite::TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256,
];
const CHACHA: [CipherSuite; 3] = [
    CipherSuite::TLS13_CHACHA20_POLY1305_SHA256,
    CipherSuite::TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256,
    CipherSuite::TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256,
];

/// The cryptography of the listeners. Key exchange and signatures are always those of AWS-LC.
/// As in kube-apiserver, AES-128 comes first, because it is the fastest cipher.
pub(super) fn provider() -> CryptoProvider {
    let mut provider = aws_lc_rs::default_provider();
    provider.cipher_suites.sort_by_key(|suite| !AES_128.contains(&suite.suite()));
    if is_ring_faster() { with_aes_of_ring(provider) } else { provider }
}

/// True if the client lists ChaCha20 before AES-GCM. Clients do so if their CPU has no instructions for AES.
pub(super) fn prefers_chacha(hello: &ClientHello<'_>) -> bool {
    let is_supported = |id: &&CipherSuite| aws_lc_rs::DEFAULT_CIPHER_SUITES.iter().any(|suite| suite.suite() == **id);
    hello.cipher_suites().iter().find(is_supported).is_some_and(|first| CHACHA.contains(first))
}

/// True if the client lists X25519 or P-256, and does not list P-384 before them.
pub(super) fn prefers_smaller_curve(hello: &ClientHello<'_>) -> bool {
    let is_curve =
        |group: &&NamedGroup| matches!(group, NamedGroup::X25519 | NamedGroup::secp256r1 | NamedGroup::secp384r1);
    hello.named_groups().unwrap_or_default().iter().find(is_curve).is_some_and(|first| *first != NamedGroup::secp384r1)
}

fn with_aes_of_ring(mut provider: CryptoProvider) -> CryptoProvider {
    let faster = [ring::cipher_suite::TLS13_AES_128_GCM_SHA256, ring::cipher_suite::TLS13_AES_256_GCM_SHA384];
    for suite in &mut provider.cipher_suites {
        *suite = faster.into_iter().find(|other| other.suite() == suite.suite()).unwrap_or(*suite);
    }
    provider
}

/// True if the CPU has vector instructions for AES, but AWS-LC does not use them because it also needs AVX-512.
#[cfg(target_arch = "x86_64")]
fn is_ring_faster() -> bool {
    is_x86_feature_detected!("vaes") && is_x86_feature_detected!("vpclmulqdq") && !is_x86_feature_detected!("avx512f")
}

#[cfg(not(target_arch = "x86_64"))]
fn is_ring_faster() -> bool {
    false
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clients_are_offered_the_same_suites_on_every_cpu() {
        let suites =
            |provider: CryptoProvider| Vec::from_iter(provider.cipher_suites.iter().map(|suite| suite.suite()));
        assert_eq!(suites(with_aes_of_ring(aws_lc_rs::default_provider())), suites(aws_lc_rs::default_provider()));
    }

    #[test]
    fn ring_provides_aes_where_it_is_faster() {
        // `==` compares only the IDs of suites.
        let suites_of_ring = |provider: CryptoProvider| {
            let of_ring = Vec::from_iter(ring::ALL_CIPHER_SUITES.iter().filter_map(|suite| suite.tls13()));
            let suites = Vec::from_iter(provider.cipher_suites.iter().filter_map(|suite| suite.tls13()));
            suites.into_iter().filter(|suite| of_ring.iter().any(|other| std::ptr::eq(*suite, *other))).count()
        };
        assert_eq!(suites_of_ring(aws_lc_rs::default_provider()), 0);
        assert_eq!(suites_of_ring(with_aes_of_ring(aws_lc_rs::default_provider())), 2);
        assert_eq!(suites_of_ring(provider()), if is_ring_faster() { 2 } else { 0 });
    }
}
