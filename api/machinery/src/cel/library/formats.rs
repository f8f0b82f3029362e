//! Named formats of strings.

use super::{Args, Opaque, Table};
use crate::cel::{Outcome, Val, no_overload};
use crate::names;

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

const FORMATS: &[(&str, Check)] = &[
    ("dns1123Label", names::is_dns1123_label),
    ("dns1123Subdomain", names::is_dns1123_subdomain),
    ("dns1035Label", names::is_dns1035_label),
    ("qualifiedName", names::is_qualified_name),
    ("dns1123LabelPrefix", |text| names::name_is_dns_label(text, true)),
    ("dns1123SubdomainPrefix", |text| names::name_is_dns_subdomain(text, true)),
    ("dns1035LabelPrefix", |text| names::name_is_dns1035_label(text, true)),
    ("labelValue", names::is_label_value),
    ("uri", |text| super::url::Url::parse_request(text).err().into_iter().collect()),
    ("uuid", |text| unless(is_uuid(text), "does not match the UUID format")),
    ("byte", |text| unless(is_base64(text), "invalid base64")),
    ("date", |text| unless(super::time::parse_date(text).is_some(), "invalid date")),
    ("datetime", |text| unless(crate::time::parse_clamped(&text.to_ascii_uppercase()).is_some(), "invalid datetime")),
];

fn named<'a>(name: &str) -> Option<Val<'a>> {
    FORMATS.iter().find(|(known, _)| *known == name).map(|(name, _)| Opaque::Format(name).into())
}

fn constant<'a>(a: &Args<'_, 'a>) -> Outcome<Val<'a>> {
    a.name().strip_prefix("format.").and_then(named).ok_or_else(no_overload)
}

fn validate<'a>(a: &Args<'_, 'a>) -> Outcome<Val<'a>> {
    let format = a.opaque(0)?;
    let (name, check) = FORMATS.iter().find(|(name, _)| Opaque::Format(name) == *format).ok_or_else(no_overload)?;
    let errors = check(if *name == "uri" { super::url::charged_text(a, 1)? } else { a.str(1)? });
    a.meter.bytes(errors.iter().map(String::len).sum())?;
    Ok(Val::optional((!errors.is_empty()).then(|| Val::list(errors.iter().map(Val::string).collect()))))
}

fn unless(is_valid: bool, error: &str) -> Vec<String> {
    if is_valid { Vec::new() } else { vec![error.to_owned()] }
}

/// Unlike a decoder, this rejects the empty string and ignores unused bits.
fn is_base64(text: &str) -> bool {
    let digits = text.strip_suffix("==").or_else(|| text.strip_suffix('=')).unwrap_or(text);
    !text.is_empty()
        && text.len().is_multiple_of(4)
        && digits.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"+/".contains(&byte))
}

/// Each of the four hyphens is optional.
fn is_uuid(text: &str) -> bool {
    let rest = [8, 4, 4, 4, 12].into_iter().try_fold(text, |rest, length| {
        let rest = rest.strip_prefix('-').filter(|_| length != 8).unwrap_or(rest);
        let (digits, rest) = rest.split_at_checked(length)?;
        digits.bytes().all(|byte| byte.is_ascii_hexdigit()).then_some(rest)
    });
    rest == Some("")
}
