//! Named formats of strings.

use super::{Args, Opaque, Table};
use crate::cel::{Outcome, Val, no_overload};
use crate::formats::{Cost, is_base64, is_date, is_datetime, is_uuid};
use crate::names;
use crate::url::Url;

pub(super) const TYPE: &str = "kubernetes.NamedFormat";

pub(super) const TABLE: Table = &[
    ("format::named(string) ?NamedFormat", |a| Ok(Val::optional(named(a.str(0)?)))),
    (
        "format::dns1123Label|format::dns1123Subdomain|format::dns1035Label|format::qualifiedName() NamedFormat",
        constant,
    ),
    ("format::dns1123LabelPrefix|format::dns1123SubdomainPrefix|format::dns1035LabelPrefix() NamedFormat", constant),
    ("format::labelValue|format::uri|format::uuid|format::byte|format::date|format::datetime() NamedFormat", constant),
    ("NamedFormat.validate(string) ?[string]", validate),
];

/// Returns the errors of a string.
type Check = fn(&str) -> Vec<String>;

const FORMATS: &[(&str, Cost, Check)] = &[
    ("dns1123Label", Cost::Scan, names::is_dns1123_label),
    ("dns1123Subdomain", Cost::Scan, names::is_dns1123_subdomain),
    ("dns1035Label", Cost::Scan, names::is_dns1035_label),
    ("qualifiedName", Cost::Scan, names::is_qualified_name),
    ("dns1123LabelPrefix", Cost::Scan, |text| names::name_is_dns_label(text, true)),
    ("dns1123SubdomainPrefix", Cost::Scan, |text| names::name_is_dns_subdomain(text, true)),
    ("dns1035LabelPrefix", Cost::Scan, |text| names::name_is_dns1035_label(text, true)),
    ("labelValue", Cost::Scan, names::is_label_value),
    ("uri", Cost::Parse, |text| Url::parse_request(text).err().into_iter().collect()),
    ("uuid", Cost::Scan, |text| unless(is_uuid(text), "does not match the UUID format")),
    ("byte", Cost::Scan, |text| unless(is_base64(text), "invalid base64")),
    ("date", Cost::Scan, |text| unless(is_date(text), "invalid date")),
    ("datetime", Cost::Scan, |text| unless(is_datetime(text), "invalid datetime")),
];

fn named<'a>(name: &str) -> Option<Val<'a>> {
    FORMATS.iter().find(|(known, ..)| *known == name).map(|(name, ..)| Opaque::Format(name).into())
}

fn constant<'a>(a: &Args<'_, 'a>) -> Outcome<Val<'a>> {
    a.name().strip_prefix("format.").and_then(named).ok_or_else(no_overload)
}

fn validate<'a>(a: &Args<'_, 'a>) -> Outcome<Val<'a>> {
    let format = a.opaque(0)?;
    let (_, cost, check) = FORMATS.iter().find(|(name, ..)| Opaque::Format(name) == *format).ok_or_else(no_overload)?;
    let text = a.uncharged_str(1)?;
    match cost {
        Cost::Scan => a.meter.bytes(text.len())?,
        Cost::Parse => a.meter.slow_steps(text.len())?,
    }
    let errors = check(text);
    a.meter.bytes(errors.iter().map(String::len).sum())?;
    Ok(Val::optional((!errors.is_empty()).then(|| Val::list(errors.iter().map(Val::string).collect()))))
}

fn unless(is_valid: bool, error: &str) -> Vec<String> {
    if is_valid { Vec::new() } else { vec![error.to_owned()] }
}
