//! Warnings about IPv6 addresses and ranges that are valid but not canonical. Validation rejects other unusual notations.

use crate::http::context::WARNINGS_MAX;
use ipnet::Ipv6Net;
use std::fmt::Arguments;
use std::net::Ipv6Addr;

/// Adds a warning if `value` is an IPv6 address or CIDR in another notation than that of RFC 5952.
pub(crate) fn ipv6_notation(value: &str, field: Arguments<'_>, warnings: &mut Vec<String>) {
    if warnings.len() >= WARNINGS_MAX || !value.contains(':') {
        return;
    }
    let (what, canonical) = match (value.parse::<Ipv6Addr>(), value.parse::<Ipv6Net>()) {
        (Ok(address), _) => ("address", address.to_string()),
        (_, Ok(range)) => ("CIDR value", range.to_string()),
        _ => return,
    };
    if canonical != value {
        warnings.push(format!("{field}: IPv6 {what} {value:?} should be in RFC 5952 canonical format ({canonical:?})"));
    }
}
