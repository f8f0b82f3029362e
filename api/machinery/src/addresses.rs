//! Reads the IP addresses and networks of stored objects. Kubernetes has long accepted leading zeros in them, as decimal numbers.

use std::net::IpAddr;

use ipnet::IpNet;

/// Parses an address, also one such as `010.0.0.1` (Kubernetes: `ParseIPSloppy`).
pub fn parse_ip(text: &str) -> Option<IpAddr> {
    without_leading_zeros(text).parse().ok()
}

/// Parses a network in CIDR notation, also one such as `010.0.0.0/8` (Kubernetes: `ParseCIDRSloppy`).
pub fn parse_cidr(text: &str) -> Option<IpNet> {
    let (address, length) = text.split_once('/')?;
    let length = length.parse().ok().filter(|_| !length.starts_with('+'))?;
    IpNet::new(parse_ip(address)?, length).ok()
}

/// The address without leading zeros in the numbers of its IPv4 part.
fn without_leading_zeros(address: &str) -> String {
    let (head, numbers) = address.split_at(address.rfind(':').map_or(0, |at| at + 1));
    if !numbers.contains('.') {
        return address.to_owned();
    }
    let trim = |number: &str| match number.trim_start_matches('0') {
        "" if !number.is_empty() => "0".to_owned(),
        number => number.to_owned(),
    };
    format!("{head}{}", numbers.splitn(5, '.').map(trim).collect::<Vec<_>>().join("."))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn leading_zeros_in_a_stored_network_are_decimal() {
        for (text, canonical) in
            [("010.0.00.0/8", "10.0.0.0/8"), ("10.0.0.0/08", "10.0.0.0/8"), ("fd00::/8", "fd00::/8")]
        {
            assert_eq!(parse_cidr(text).map(|network| network.to_string()).as_deref(), Some(canonical));
        }
        for text in ["10.0.0.0", "10.0.0/8", "10..0.0/8", "10.0.0.0/33"] {
            assert_eq!(parse_cidr(text), None, "{text}");
        }
    }
}
