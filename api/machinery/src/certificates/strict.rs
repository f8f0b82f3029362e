//! Checks that the names in a request are strict DER.
//!
//! x509-parser ignores the classes of tags and some lengths, and ends a subject at the first part that it cannot read. Go skips such
//! values, or reads further, without an error. So kubectl and approvers would see other names than those that are signed.

use x509_parser::certification_request::X509CertificationRequestInfo;
use x509_parser::cri_attributes::ParsedCriAttribute;
use x509_parser::oid_registry::{
    OID_PKCS9_EXTENSION_REQUEST, OID_X509_EXT_BASIC_CONSTRAINTS, OID_X509_EXT_SUBJECT_ALT_NAME,
};

const INTEGER: u8 = 0x02;
const OBJECT_ID: u8 = 0x06;
/// The number that begins a tag of several bytes. Smaller tags are universal and primitive.
const LONG_TAG: u8 = 0x1f;
const SEQUENCE: u8 = 0x30;
const SET: u8 = 0x31;
const ATTRIBUTES: u8 = 0xa0;
/// Tags of email addresses, DNS names, URIs and IP addresses with the bit for constructed values.
const CONSTRUCTED_NAMES: [u8; 4] = [0xa1, 0xa2, 0xa6, 0xa7];
/// Longest extension `basicConstraints` after its ID. A valid one has at most 17 bytes there: 12 of content, the flag `critical` and a header.
/// x509-parser reads nested values in it again at each of up to 50 levels.
const BASIC_CONSTRAINTS_BYTES_MAX: usize = 32;

/// Returns `None` if the requested extensions are malformed, or would take long to parse.
pub(super) fn check_extensions(request: &[u8]) -> Option<()> {
    let mut fields = Reader(request).read(SEQUENCE)?.read(SEQUENCE)?;
    for version_subject_or_key in [INTEGER, SEQUENCE, SEQUENCE] {
        fields.read(version_subject_or_key)?;
    }
    let mut attributes = fields.only(ATTRIBUTES)?;
    while !attributes.0.is_empty() {
        let mut attribute = attributes.read(SEQUENCE)?;
        if attribute.read(OBJECT_ID)?.0 != OID_PKCS9_EXTENSION_REQUEST.as_bytes() {
            continue;
        }
        // x509-parser reads only the first value of the attribute.
        let mut extensions = attribute.only(SET)?.read(SEQUENCE)?;
        while !extensions.0.is_empty() {
            let mut extension = extensions.read(SEQUENCE)?;
            let is_constraints = extension.read(OBJECT_ID)?.0 == OID_X509_EXT_BASIC_CONSTRAINTS.as_bytes();
            require(!is_constraints || extension.0.len() <= BASIC_CONSTRAINTS_BYTES_MAX)?;
        }
    }
    Some(())
}

/// Returns `None` if the subject or the attributes are malformed.
pub(super) fn check(info: &X509CertificationRequestInfo<'_>) -> Option<()> {
    let mut fields = Reader(info.raw).only(SEQUENCE)?;
    fields.read(INTEGER)?;
    require(count_subject_attributes(fields.read(SEQUENCE)?)? == info.subject.iter_attributes().count())?;
    let _key = fields.read(SEQUENCE)?;
    let mut attributes = fields.only(ATTRIBUTES)?;
    while !attributes.0.is_empty() {
        let mut attribute = attributes.read(SEQUENCE)?;
        attribute.read(OBJECT_ID)?;
        attribute.only(SET)?.check_tags(|_| true)?;
    }
    for attribute in info.iter_attributes() {
        let ParsedCriAttribute::ExtensionRequest(request) = attribute.parsed_attribute() else { continue };
        for names in request.extensions.iter().filter(|extension| extension.oid == OID_X509_EXT_SUBJECT_ALT_NAME) {
            Reader(names.value).only(SEQUENCE)?.check_tags(|tag| !CONSTRUCTED_NAMES.contains(&tag))?;
        }
    }
    Some(())
}

/// The number of attributes in a subject.
fn count_subject_attributes(mut subject: Reader<'_>) -> Option<usize> {
    let mut length = 0;
    while !subject.0.is_empty() {
        let mut set = subject.read(SET)?;
        while !set.0.is_empty() {
            let mut attribute = set.read(SEQUENCE)?;
            attribute.read(OBJECT_ID)?;
            attribute.check_tags(|tag| tag < LONG_TAG || matches!(tag, SEQUENCE | SET))?;
            length += 1;
        }
    }
    Some(length)
}

fn require(holds: bool) -> Option<()> {
    holds.then_some(())
}

/// Values that have not been read yet.
struct Reader<'a>(&'a [u8]);

impl Reader<'_> {
    /// Tag and contents of the next value. The tag must have one byte, and the length its shortest form.
    fn read_any(&mut self) -> Option<(u8, Self)> {
        let (&[tag, first], rest) = self.0.split_first_chunk::<2>()?;
        require(tag & LONG_TAG != LONG_TAG)?;
        let (length, rest) = if first < 0x80 {
            (usize::from(first), rest)
        } else {
            let (digits, rest) = rest.split_at_checked(usize::from(first - 0x80))?;
            require(digits.len() <= size_of::<usize>() && *digits.first()? != 0)?;
            let length = digits.iter().fold(0_usize, |length, digit| (length << 8) | usize::from(*digit));
            require(length >= 0x80)?;
            (length, rest)
        };
        let (contents, rest) = rest.split_at_checked(length)?;
        self.0 = rest;
        Some((tag, Self(contents)))
    }

    /// Contents of the next value, which must have this tag.
    fn read(&mut self, wanted: u8) -> Option<Self> {
        let (tag, contents) = self.read_any()?;
        (tag == wanted).then_some(contents)
    }

    /// As [`Self::read`], but nothing may follow the value.
    fn only(mut self, wanted: u8) -> Option<Self> {
        let contents = self.read(wanted)?;
        self.0.is_empty().then_some(contents)
    }

    /// Reads all remaining values; `None` if one is malformed or its tag is not allowed.
    fn check_tags(mut self, is_allowed: impl Fn(u8) -> bool) -> Option<()> {
        while !self.0.is_empty() {
            require(is_allowed(self.read_any()?.0))?;
        }
        Some(())
    }
}
