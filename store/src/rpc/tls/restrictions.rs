//! Checks of the other side's certificate besides its signature: revocation and allowed names.

use std::collections::HashSet;
use tokio_rustls::rustls::client::verify_server_name;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, CertificateRevocationListDer, ServerName};
use tokio_rustls::rustls::server::ParsedCertificate;
use tokio_rustls::rustls::{CertificateError, Error};
use x509_parser::{parse_x509_certificate, parse_x509_crl};

use super::unusable;
use crate::config::Tls;
use crate::error::StartError;

#[derive(Debug)]
pub(super) struct Restrictions {
    /// Serial numbers. As in etcd, the issuer, signature and dates of a revocation list are not checked.
    revoked: HashSet<Vec<u8>>,
    common_names: Vec<String>,
    hostnames: Vec<ServerName<'static>>,
}

impl Restrictions {
    /// `revocations` is the content of [`Tls::crl_file`].
    pub(super) fn new(files: &Tls, revocations: Option<&[u8]>) -> Result<Self, StartError> {
        let revoked = match files.crl_file.as_deref().zip(revocations) {
            Some((path, content)) => serial_numbers(content).ok_or_else(|| unusable(path, "not a revocation list"))?,
            None => HashSet::new(),
        };
        let hostnames = files.allowed_hostnames.iter().map(|name| {
            ServerName::try_from(name.clone())
                .map_err(|_| StartError::Config(format!("the allowed hostname {name:?} is invalid")))
        });
        Ok(Self {
            revoked,
            common_names: files.allowed_common_names.clone(),
            hostnames: hostnames.collect::<Result<_, _>>()?,
        })
    }

    pub(super) fn check(&self, leaf: &CertificateDer<'_>, intermediates: &[CertificateDer<'_>]) -> Result<(), Error> {
        if !self.revoked.is_empty() {
            self.check_revocation(leaf)?;
            intermediates.iter().try_for_each(|issuer| self.check_revocation(issuer))?;
        }
        if !self.common_names.is_empty() {
            let (_, parsed) = parse_x509_certificate(leaf).map_err(|_| CertificateError::BadEncoding)?;
            // With several common names, Go uses the last one.
            let name = parsed.subject().iter_common_name().last().and_then(|name| name.as_str().ok());
            if !self.common_names.iter().any(|allowed| Some(allowed.as_str()) == name) {
                return Err(CertificateError::NotValidForName.into());
            }
        }
        if !self.hostnames.is_empty() {
            let parsed = ParsedCertificate::try_from(leaf)?;
            if !self.hostnames.iter().any(|allowed| verify_server_name(&parsed, allowed).is_ok()) {
                return Err(CertificateError::NotValidForName.into());
            }
        }
        Ok(())
    }

    fn check_revocation(&self, certificate: &[u8]) -> Result<(), Error> {
        let (_, parsed) = parse_x509_certificate(certificate).map_err(|_| CertificateError::BadEncoding)?;
        if self.revoked.contains(&parsed.serial.to_bytes_be()) { Err(CertificateError::Revoked.into()) } else { Ok(()) }
    }
}

/// Reads one list in DER, or several in PEM.
fn serial_numbers(content: &[u8]) -> Option<HashSet<Vec<u8>>> {
    let mut lists = CertificateRevocationListDer::pem_slice_iter(content).collect::<Result<Vec<_>, _>>().ok()?;
    if lists.is_empty() {
        lists.push(content.to_vec().into());
    }
    let mut numbers = HashSet::new();
    for list in &lists {
        let (_, parsed) = parse_x509_crl(list).ok()?;
        numbers.extend(parsed.iter_revoked_certificates().map(|revoked| revoked.serial().to_bytes_be()));
    }
    Some(numbers)
}
