//! The cluster CA as a signer: issues certificates for certificate signing requests (PKCS #10).
//!
//! A certificate gets the key, names and usages of the request. Everything else in the request is dropped, such as the
//! attribute with a user's uid: only parts that the approver can judge are signed.

mod der;

use crate::resources::certificates::is_signed;
use api_machinery::certificates::pem::encode_certificate;
use api_machinery::certificates::{Request, attribute_text, parse_request, request_der};
use der::{explicit, integer, oid, sequence, tlv};
use jiff::{SignedDuration, Timestamp};
use rcgen::{KeyPair, SigningKey};
use x509_parser::certificate::X509Certificate;
use x509_parser::der_parser::der::der_read_element_header;
use x509_parser::extensions::ParsedExtension;
use x509_parser::prelude::FromDer;
use x509_parser::x509::{SubjectPublicKeyInfo, X509Name};

/// A certificate is valid from this time before its creation, because clocks differ.
const BACKDATE: SignedDuration = SignedDuration::from_mins(5);
/// Certificates that are valid for less time also expire without [`BACKDATE`].
const SHORT: SignedDuration = SignedDuration::from_hours(8);
const SERIAL_BYTES: usize = 16;
/// Last byte of the object identifiers of the subject's attributes, in the order of Go: country, province, locality,
/// street, postal code, organization, organizational unit, common name, serial number.
const SUBJECT: [u8; 9] = [6, 8, 7, 9, 17, 10, 11, COMMON_NAME, SERIAL_NUMBER];
const COMMON_NAME: u8 = 3;
const SERIAL_NUMBER: u8 = 5;

/// Failure to issue a certificate.
#[derive(Debug, thiserror::Error)]
pub enum IssueError {
    #[error("failed to read the cluster CA: {0}")]
    Authority(String),
    #[error("{0}")]
    Request(String),
    #[error("the signer has expired")]
    Expired,
    #[error("failed to sign: {0}")]
    Sign(#[from] rcgen::Error),
}

/// A certificate authority with its key.
pub struct Authority {
    key: KeyPair,
    /// DER of the signature's algorithm.
    algorithm: Vec<u8>,
    /// DER of the subject.
    name: Vec<u8>,
    key_id: Option<Vec<u8>>,
    not_after: Timestamp,
}

impl std::fmt::Debug for Authority {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Authority(until {})", self.not_after)
    }
}

impl Authority {
    /// Reads certificate and key from PEM.
    ///
    /// # Errors
    /// They cannot be read, or the key has an unknown algorithm.
    pub fn from_pem(certificate: &str, key: &str) -> Result<Self, IssueError> {
        let unreadable = |error: &dyn std::fmt::Display| IssueError::Authority(error.to_string());
        let key = KeyPair::from_pem(key).map_err(|error| unreadable(&error))?;
        let (_, pem) = x509_parser::pem::parse_x509_pem(certificate.as_bytes()).map_err(|error| unreadable(&error))?;
        let (_, certificate) = X509Certificate::from_der(&pem.contents).map_err(|error| unreadable(&error))?;
        let key_id = certificate.extensions().iter().find_map(|extension| match extension.parsed_extension() {
            ParsedExtension::SubjectKeyIdentifier(id) => Some(id.0.to_vec()),
            _ => None,
        });
        let not_after = Timestamp::from_second(certificate.validity().not_after.timestamp());
        Ok(Self {
            algorithm: der::algorithm(key.algorithm()).ok_or_else(|| unreadable(&"unknown kind of key"))?,
            name: certificate.subject().as_raw().to_vec(),
            key_id,
            not_after: not_after.map_err(|error| unreadable(&error))?,
            key,
        })
    }

    /// Issues a certificate for a request in PEM, with these usages of the certificates API. Returns it as PEM.
    ///
    /// # Errors
    /// See [`IssueError`].
    pub fn issue<'a>(
        &self,
        request: &[u8],
        usages: impl IntoIterator<Item = &'a str>,
        valid_for: SignedDuration,
        now: Timestamp,
    ) -> Result<String, IssueError> {
        let request = request_der(request).map_err(IssueError::Request)?;
        let request = parse_request(&request).map_err(IssueError::Request)?;
        if !is_signed(&request) {
            return Err(IssueError::Request("the signature of the request is invalid".to_owned()));
        }
        if now >= self.not_after {
            return Err(IssueError::Expired);
        }
        let info = &request.certification_request_info;
        let subject = subject(&info.subject)?;
        let mut extensions = self.extensions(usages)?;
        let names = der::alternative_names(&Request::of(&request));
        if !names.is_empty() {
            // Without a subject, the alternative names must be critical.
            let is_critical = subject.is_empty();
            extensions.push(der::extension(oid::SUBJECT_ALT_NAME, is_critical, sequence(&names)));
        }
        let end = if valid_for < SHORT { now + valid_for } else { now + valid_for - BACKDATE };
        let validity = sequence(&[der::time(now - BACKDATE), der::time(end.min(self.not_after))]);
        let body = sequence(&[
            explicit(0, integer(&[2])),
            integer(&serial()),
            self.algorithm.clone(),
            self.name.clone(),
            validity,
            sequence(&subject),
            public_key(&info.subject_pki)?,
            explicit(3, sequence(&extensions)),
        ]);
        self.sign(body)
    }

    /// Sets the issuer of a certificate (DER) to this authority's exact name, and signs it again. Returns PEM. The old signature is not
    /// checked, so pass only certificates that this key has signed.
    ///
    /// # Errors
    /// The certificate is malformed.
    pub fn sign_again(&self, certificate: &[u8]) -> Result<String, IssueError> {
        let malformed = || IssueError::Request("malformed certificate".to_owned());
        let (_, certificate) = X509Certificate::from_der(certificate).map_err(|_| malformed())?;
        let (fields, _) = der_read_element_header(certificate.tbs_certificate.as_ref()).map_err(|_| malformed())?;
        let issuer = certificate.issuer().as_raw();
        let start = fields.windows(issuer.len()).position(|bytes| bytes == issuer).ok_or_else(malformed)?;
        self.sign(sequence(&[fields[..start].to_vec(), self.name.clone(), fields[start + issuer.len()..].to_vec()]))
    }

    fn sign(&self, body: Vec<u8>) -> Result<String, IssueError> {
        let signature = self.key.sign(&body)?;
        Ok(encode_certificate(&sequence(&[body, self.algorithm.clone(), der::bit_string(&signature, 0)])))
    }

    fn extensions<'a>(&self, usages: impl IntoIterator<Item = &'a str>) -> Result<Vec<Vec<u8>>, IssueError> {
        let (mut bits, mut extended) = (0, std::collections::BTreeSet::new());
        for usage in usages {
            match (der::key_usage(usage), der::extended_usage(usage)) {
                (Some(bit), _) => bits |= bit,
                (_, Some(purpose)) => drop(extended.insert(purpose)),
                _ => return Err(IssueError::Request(format!("unrecognized usage values: [{usage:?}]"))),
            }
        }
        let mut extensions = Vec::new();
        if bits != 0 {
            extensions.push(der::extension(oid::KEY_USAGE, true, der::bits(bits)));
        }
        if !extended.is_empty() {
            let purposes: Vec<Vec<u8>> = extended.into_iter().map(|purpose| tlv(der::OBJECT_ID, purpose)).collect();
            extensions.push(der::extension(oid::EXTENDED_KEY_USAGE, false, sequence(&purposes)));
        }
        extensions.push(der::extension(oid::BASIC_CONSTRAINTS, true, sequence(&[])));
        if let Some(id) = &self.key_id {
            extensions.push(der::extension(oid::AUTHORITY_KEY_ID, false, sequence(&[tlv(der::CONTEXT, id)])));
        }
        Ok(extensions)
    }
}

/// The attributes of the subject that are signed. As in Go, the last common name and the last serial number count.
fn subject(name: &X509Name<'_>) -> Result<Vec<Vec<u8>>, IssueError> {
    let mut attributes = Vec::new();
    for kind in SUBJECT {
        let id = [0x55, 0x04, kind];
        let of_kind = name.iter_attributes().filter(|attribute| attribute.attr_type().as_bytes() == id);
        let values: Option<Vec<String>> = of_kind.map(attribute_text).collect();
        let values = values.ok_or_else(|| IssueError::Request("unreadable subject: invalid string".to_owned()))?;
        let is_single = matches!(kind, COMMON_NAME | SERIAL_NUMBER);
        let skipped = if is_single { values.len().saturating_sub(1) } else { 0 };
        attributes.extend(values[skipped..].iter().map(|value| der::attribute(&id, value)));
    }
    Ok(attributes)
}

/// Encodes the key with a new DER header. `key.raw` ends after the key, but the length in its header includes any padding in the
/// request. With that length, verifiers would skip the real extensions, and read forged ones from the alternative names.
fn public_key(key: &SubjectPublicKeyInfo<'_>) -> Result<Vec<u8>, IssueError> {
    let (contents, _) =
        der_read_element_header(key.raw).map_err(|error| IssueError::Request(format!("unreadable key: {error}")))?;
    Ok(sequence(&[contents.to_vec()]))
}

/// A random positive number.
fn serial() -> [u8; SERIAL_BYTES] {
    let mut serial: [u8; SERIAL_BYTES] = rand::random();
    serial[0] = serial[0] & 0x7f | 0x40;
    serial
}

#[cfg(test)]
mod tests;
