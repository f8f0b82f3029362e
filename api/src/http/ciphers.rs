//! Selects the faster implementation of TLS 1.3 ciphers for this CPU; see `decisions/2026-12-28-ciphers-of-ring.md`.

use rustls::crypto::{CryptoProvider, aws_lc_rs, ring};

/// The cryptography of the listeners. Key exchange and signatures are always those of AWS-LC.
pub(super) fn provider() -> CryptoProvider {
    let provider = aws_lc_rs::default_provider();
    if is_ring_faster() { with_aes_of_ring(provider) } else { provider }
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
