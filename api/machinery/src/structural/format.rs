//! The formats of strings that kube-apiserver checks. All others are ignored.

use super::email::is_email;
use crate::formats::{Cost, is_base64, is_date, is_datetime, is_uuid};
use crate::url::Url;
use crate::value::{items_at, str_or_empty};
use crate::{duration, names};
use regex::Regex;
use serde_json::Value;
use std::collections::BTreeSet;
use std::net::Ipv6Addr;
use std::sync::LazyLock;

/// Letters and symbols are those of Unicode's general categories, which the standard library does not provide.
static NOT_IN_HOST: LazyLock<Regex> = LazyLock::new(|| Regex::new(r"[^-.0-9\pL\pS]").expect("the pattern is valid"));
static NOT_A_LETTER: LazyLock<Regex> = LazyLock::new(|| Regex::new(r"\PL").expect("the pattern is valid"));

/// Returns true if a string has the format.
pub(super) type Check = fn(&str) -> bool;

/// The check of a format, if it has one, and its cost.
pub(super) fn check_of(format: &str) -> Option<(Check, Cost)> {
    let scan: Check = match format.replace('-', "").as_str() {
        "bsonobjectid" => |text| is_hex(text, 24),
        "byte" => is_base64,
        "cidr" => is_cidr,
        "creditcard" => is_card,
        "date" => is_date,
        "datetime" => is_datetime,
        "duration" => |text| duration::parse_field(text).is_some(),
        "email" => return Some((is_email as Check, Cost::Parse)),
        "hexcolor" => |text| [3, 6].into_iter().any(|digits| is_hex(text.strip_prefix('#').unwrap_or(text), digits)),
        "hostname" => return Some((is_host as Check, Cost::Parse)),
        "ipv4" => |text| is_ipv4(text) || text.contains('.') && is_padded_ipv6(text),
        "ipv6" => |text| text.parse::<Ipv6Addr>().is_ok(),
        "isbn" => |text| is_isbn10(text) || is_isbn13(text),
        "isbn10" => is_isbn10,
        "isbn13" => is_isbn13,
        "k8slongname" => |text| names::is_dns1123_subdomain(text).is_empty(),
        "k8sshortname" => |text| names::is_dns1123_label(text).is_empty(),
        "mac" => is_mac,
        "rgbcolor" => is_rgb,
        "ssn" => |text| text.split(['-', ' ']).map(str::len).eq([3, 2, 4]) && digits(text).len() == 9,
        "uri" => return Some((is_uri as Check, Cost::Parse)),
        "uuid" => is_uuid,
        "uuid3" => |text| uuid_version(text) == Some('3'),
        "uuid4" => |text| uuid_version(text) == Some('4') && has_standard_variant(text),
        "uuid5" => |text| uuid_version(text) == Some('5') && has_standard_variant(text),
        _ => return None,
    };
    Some((scan, Cost::Scan))
}

/// Adds the formats in a schema, at any depth, that kube-apiserver does not know for their type.
pub fn add_unrecognized_formats<'a>(schema: &'a Value, found: &mut BTreeSet<&'a str>) {
    let format = str_or_empty(schema, &["format"]);
    let is_known = format.is_empty()
        || match str_or_empty(schema, &["type"]) {
            "" | "string" => format == "password" || check_of(format).is_some(),
            "integer" => matches!(format, "int32" | "int64"),
            "number" => matches!(format, "float" | "double"),
            _ => false,
        };
    if !is_known {
        found.insert(format);
    }
    let properties = schema["properties"].as_object().into_iter().flat_map(|fields| fields.values());
    let single = ["items", "additionalProperties", "not"].into_iter().filter_map(|key| schema.get(key));
    let alternatives = ["allOf", "anyOf", "oneOf"].into_iter().flat_map(|key| items_at(schema, &[key]));
    for child in properties.chain(single).chain(alternatives) {
        add_unrecognized_formats(child, found);
    }
}

fn is_uri(text: &str) -> bool {
    Url::parse_request(text).is_ok()
}

fn is_hex(text: &str, digits: usize) -> bool {
    text.len() == digits && text.bytes().all(|byte| byte.is_ascii_hexdigit())
}

fn octet(text: &str) -> Option<u8> {
    text.parse().ok().filter(|_| !text.starts_with('+'))
}

/// Leading zeros are allowed, as in kube-apiserver.
fn is_ipv4(text: &str) -> bool {
    text.split('.').map(|part| octet(part).is_some()).eq([true; 4])
}

/// An IPv6 address whose numbers can have any number of leading zeros.
fn is_padded_ipv6(text: &str) -> bool {
    let mut address = String::new();
    for mut part in text.split_inclusive([':', '.']) {
        while matches!(part.as_bytes(), [b'0', next, ..] if next.is_ascii_hexdigit()) {
            part = &part[1..];
        }
        address.push_str(part);
    }
    address.parse::<Ipv6Addr>().is_ok()
}

fn is_cidr(text: &str) -> bool {
    let Some((address, bits)) = text.split_once('/') else { return false };
    octet(bits).is_some_and(|bits| bits <= 32 && is_ipv4(address) || bits <= 128 && is_padded_ipv6(address))
}

/// As in kube-apiserver, a name without dots can have a hyphen only as its second character, and the last of several labels
/// consists of at least two letters.
fn is_host(text: &str) -> bool {
    let is_label = |label: &str| (1..=63).contains(&label.len()) && !label.starts_with('-');
    if text.len() > 255 || NOT_IN_HOST.is_match(text) || !text.split('.').all(is_label) {
        return false;
    }
    match text.rsplit_once('.') {
        Some((_, last)) => !text.contains("-.") && last.chars().count() >= 2 && !NOT_A_LETTER.is_match(last),
        None => text.chars().skip(2).all(|c| c != '-'),
    }
}

fn is_mac(text: &str) -> bool {
    // The last form is a single group without separators, which Go accepts since 1.26.
    [(':', 2), ('-', 2), ('.', 4), (':', text.len())].into_iter().any(|(separator, digits)| {
        text.split(separator).all(|part| is_hex(part, digits))
            && [12, 16, 40].contains(&(text.split(separator).count() * digits))
    })
}

fn is_rgb(text: &str) -> bool {
    let is_channel = |part: &str| part == "0" || !part.starts_with('0') && octet(part).is_some();
    let parts = text.strip_prefix("rgb(").and_then(|rest| rest.strip_suffix(')'));
    parts.is_some_and(|parts| parts.split(',').map(|part| is_channel(part.trim_ascii())).eq([true; 3]))
}

fn uuid_version(text: &str) -> Option<char> {
    text.chars().filter(|c| *c != '-').nth(12).filter(|_| is_uuid(text))
}

/// True if a UUID has the variant of RFC 9562. kube-apiserver does not check it for `uuid3`.
fn has_standard_variant(uuid: &str) -> bool {
    uuid.chars().filter(|c| *c != '-').nth(16).is_some_and(|digit| "89abAB".contains(digit))
}

/// The digits of a number with separators; none if it has other characters.
fn digits(text: &str) -> Vec<u32> {
    text.chars().filter(|c| !is_separator(*c)).map(|c| c.to_digit(10)).collect::<Option<_>>().unwrap_or_default()
}

fn is_separator(c: char) -> bool {
    c == '-' || c.is_ascii_whitespace()
}

fn is_isbn10(text: &str) -> bool {
    let text = text.trim_end_matches(is_separator);
    let digits = text.strip_suffix('X').map_or_else(|| digits(text), |rest| [digits(rest), vec![10]].concat());
    digits.len() == 10 && digits.iter().zip(1..).map(|(digit, weight)| digit * weight).sum::<u32>().is_multiple_of(11)
}

fn is_isbn13(text: &str) -> bool {
    let digits = digits(text);
    digits.len() == 13
        && digits.iter().zip([1, 3].repeat(7)).map(|(digit, weight)| digit * weight).sum::<u32>().is_multiple_of(10)
}

/// Checks the prefix and length of the issuer, and the checksum of Luhn. All characters but digits are ignored.
fn is_card(text: &str) -> bool {
    let digits: Vec<u32> = text.chars().filter_map(|c| c.to_digit(10)).collect();
    let prefix = digits.iter().take(4).fold(0_u32, |number, digit| number * 10 + digit);
    let has_issuer = match digits.len() {
        13 => matches!(prefix, 4000..=4999),
        14 => matches!(prefix, 3000..=3059 | 3600..=3699 | 3800..=3899),
        15 => matches!(prefix, 1800 | 2131 | 3400..=3499 | 3700..=3799),
        16 => matches!(prefix, 3500..=3599 | 4000..=4999 | 5100..=5599 | 6011 | 6500..=6599),
        _ => false,
    };
    let products = digits.iter().rev().zip([1_u32, 2].repeat(8)).map(|(digit, weight)| digit * weight);
    has_issuer && products.map(|product| product / 10 + product % 10).sum::<u32>().is_multiple_of(10)
}
