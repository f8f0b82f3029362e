//! The headers of a gRPC call that the store reads.

use http::HeaderValue;
use std::time::Duration;
use tokio::time::Instant;

pub(super) const GRPC_TIMEOUT: &str = "grpc-timeout";
/// Header of a client that compresses its messages.
pub(super) const GRPC_ENCODING: &str = "grpc-encoding";
/// etcd's header of calls that must fail if there is no leader; its value is `true`.
pub(super) const REQUIRE_LEADER: &str = "hasleader";

pub(super) fn is_grpc(content_type: &HeaderValue) -> bool {
    content_type.as_bytes().starts_with(b"application/grpc")
}

/// The deadline of a call that arrives now with this [`GRPC_TIMEOUT`].
pub(super) fn deadline(value: &HeaderValue) -> Option<Instant> {
    Some(Instant::now() + timeout(value.as_bytes())?)
}

/// Reads gRPC's timeout of a call: at most eight digits and a unit.
fn timeout(value: &[u8]) -> Option<Duration> {
    let (unit, digits) = value.split_last().filter(|(_, digits)| digits.len() <= 8)?;
    let count: u64 = std::str::from_utf8(digits).ok()?.parse().ok()?;
    Some(match unit {
        b'H' => Duration::from_secs(count * 3_600),
        b'M' => Duration::from_secs(count * 60),
        b'S' => Duration::from_secs(count),
        b'm' => Duration::from_millis(count),
        b'u' => Duration::from_micros(count),
        b'n' => Duration::from_nanos(count),
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_timeout_has_digits_and_a_unit() {
        for (value, expected) in [
            ("2S", Some(Duration::from_secs(2))),
            ("150m", Some(Duration::from_millis(150))),
            ("99999999H", Some(Duration::from_secs(99_999_999 * 3_600))),
            ("123456789m", None),
            ("5", None),
            ("m", None),
            ("", None),
        ] {
            assert_eq!(timeout(value.as_bytes()), expected, "{value}");
        }
    }
}
