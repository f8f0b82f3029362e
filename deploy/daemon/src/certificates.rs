//! Verifies the certificate chain of a peer, with a limit for the work. [`load_untrusted_key`] has a similar limit for private keys.
//!
//! webpki tries every order of the intermediate certificates that have matching names, and parses all of them again at each step.
//! It checks signatures only afterwards, so a peer without any credentials could keep a thread busy for seconds.

mod clients;
mod keys;
mod parsing;
mod pem;
mod roots;

pub use clients::{ClientVerifier, InvalidCa};
pub use keys::load_untrusted_key;
pub use parsing::{InvalidCertificate, parse_certificate};
pub use pem::{InvalidPem, NoPrivateKey, from_pem, private_key};
pub use roots::Roots;

/// Intermediates that are used. Four allow at most 65 steps, five already 326. Public CAs need up to three, not counting the root.
pub const INTERMEDIATES_MAX: usize = 4;
/// Total length of the intermediates that are used. A real one has up to 2 KiB.
const INTERMEDIATES_BYTES_MAX: usize = 16 * 1024;
/// No valid certificate is shorter: the smallest key and signature alone have this length.
const CERTIFICATE_BYTES_MIN: usize = 96;

/// Rejects a chain with entries that are too short for a certificate. Go's TLS rejects them, too.
///
/// rustls keeps the chain until the connection ends and limits only its encoded size, which allows 21,000 empty entries.
///
/// # Errors
/// An entry is too short.
pub fn check_lengths<T: AsRef<[u8]>>(intermediates: &[T]) -> Result<(), rustls::Error> {
    if intermediates.iter().any(|certificate| certificate.as_ref().len() < CERTIFICATE_BYTES_MIN) {
        return Err(rustls::CertificateError::BadEncoding.into());
    }
    Ok(())
}

/// The first intermediates of a peer, as far as they are within the limits. Only these may be passed to a verifier.
///
/// Further ones are ignored and not rejected, because some peers append their root or a whole bundle to their chain.
pub fn usable_intermediates<T: AsRef<[u8]>>(intermediates: &[T]) -> &[T] {
    let mut bytes = 0;
    let usable = intermediates.iter().take(INTERMEDIATES_MAX).take_while(|certificate| {
        bytes += certificate.as_ref().len();
        bytes <= INTERMEDIATES_BYTES_MAX
    });
    &intermediates[..usable.count()]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn intermediates_are_limited_by_number_and_length() {
        for (count, bytes, want) in [(0, 0, 0), (2, 2048, 2), (250, 200, 4), (4, 4096, 4), (4, 6000, 2), (1, 60_000, 0)]
        {
            assert_eq!(usable_intermediates(&vec![vec![0_u8; bytes]; count]).len(), want, "{count} of {bytes} bytes");
        }
    }
}
