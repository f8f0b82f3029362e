//! IP addresses and ranges.

use super::{Args, Opaque, Table};
use crate::cel::{Outcome, failed, no_overload};
use crate::gotext::quote;
use ipnet::IpNet;
use std::net::{IpAddr, Ipv4Addr};

pub(super) const IP: &str = "net.IP";
pub(super) const CIDR: &str = "net.CIDR";
/// Maximum length of an invalid address in an error. Quoting is slow, and `isIP` discards the error.
const SHOWN_BYTES_MAX: usize = 256;

pub(super) const TABLE: Table = &[
    ("ip(string) IP", |a| Ok(Opaque::Ip(ip(a, 0)?).into())),
    ("isIP(string) bool", |a| Ok(parse_ip(a.str(0)?).is_ok().into())),
    ("ip::isCanonical(string) bool", |a| Ok((ip(a, 0)?.to_string() == a.str(0)?).into())),
    ("IP.family() int", |a| Ok(if ip(a, 0)?.is_ipv4() { 4usize } else { 6 }.into())),
    ("IP.isUnspecified() bool", |a| Ok(ip(a, 0)?.is_unspecified().into())),
    ("IP.isLoopback() bool", |a| Ok(ip(a, 0)?.is_loopback().into())),
    ("IP.isLinkLocalUnicast() bool", |a| Ok(is_link_local(ip(a, 0)?).into())),
    ("IP.isLinkLocalMulticast() bool", |a| match ip(a, 0)? {
        IpAddr::V4(ip) => Ok(ip.octets().starts_with(&[224, 0, 0]).into()),
        IpAddr::V6(ip) => Ok((ip.segments()[0] & 0xff0f == 0xff02).into()),
    }),
    ("IP.isGlobalUnicast() bool", |a| {
        let ip = ip(a, 0)?;
        let is_special = ip.is_unspecified() || ip.is_loopback() || ip.is_multicast() || ip == Ipv4Addr::BROADCAST;
        Ok((!is_special && !is_link_local(ip)).into())
    }),
    ("cidr(string) CIDR", |a| Ok(Opaque::Cidr(cidr(a, 0)?).into())),
    ("isCIDR(string) bool", |a| Ok(parse_cidr(a.str(0)?).is_some().into())),
    ("CIDR.containsIP(IP) bool; CIDR.containsIP(string) bool", |a| Ok(cidr(a, 0)?.contains(&ip(a, 1)?).into())),
    ("CIDR.containsCIDR(CIDR) bool; CIDR.containsCIDR(string) bool", |a| Ok(cidr(a, 0)?.contains(&cidr(a, 1)?).into())),
    ("CIDR.ip() IP", |a| Ok(Opaque::Ip(cidr(a, 0)?.addr()).into())),
    ("CIDR.masked() CIDR", |a| Ok(Opaque::Cidr(cidr(a, 0)?.trunc()).into())),
    ("CIDR.prefixLength() int", |a| Ok(usize::from(cidr(a, 0)?.prefix_len()).into())),
];

fn ip(a: &Args<'_, '_>, at: usize) -> Outcome<IpAddr> {
    if a.values[at].as_str().is_some() {
        return parse_ip(a.str(at)?);
    }
    if let Opaque::Ip(ip) = a.opaque(at)? { Ok(*ip) } else { Err(no_overload()) }
}

fn cidr(a: &Args<'_, '_>, at: usize) -> Outcome<IpNet> {
    if a.values[at].as_str().is_some() {
        return parse_cidr(a.str(at)?)
            .ok_or_else(|| failed("network address parse error during conversion from string"));
    }
    if let Opaque::Cidr(cidr) = a.opaque(at)? { Ok(*cidr) } else { Err(no_overload()) }
}

fn parse_ip(text: &str) -> Outcome<IpAddr> {
    let shown = || quote(&text[..text.floor_char_boundary(SHOWN_BYTES_MAX)]);
    match text.parse::<IpAddr>() {
        Ok(ip) if ip.to_canonical() == ip => Ok(ip),
        Ok(_) => Err(failed(format!("IPv4-mapped IPv6 address {} is not allowed", shown()))),
        Err(_) => Err(failed(format!("IP Address {} parse error during conversion from string", shown()))),
    }
}

fn parse_cidr(text: &str) -> Option<IpNet> {
    let (ip, digits) = text.split_once('/')?;
    IpNet::new(parse_ip(ip).ok()?, digits.parse().ok().filter(|bits: &u8| bits.to_string() == digits)?).ok()
}

fn is_link_local(ip: IpAddr) -> bool {
    match ip {
        IpAddr::V4(ip) => ip.is_link_local(),
        IpAddr::V6(ip) => ip.is_unicast_link_local(),
    }
}
