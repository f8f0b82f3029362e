//! The user that a client certificate names, for the API server and the node agent.

use super::attribute_text;
use x509_parser::parse_x509_certificate;

/// The subject attribute with the uid of the user (KEP-4633).
const UID_ATTRIBUTE: &str = "1.3.6.1.4.1.57683.2";

#[derive(Debug)]
pub struct ClientSubject {
    /// The last common name, as in Go.
    pub name: String,
    /// The organizations.
    pub groups: Vec<String>,
    pub uid: Option<String>,
}

impl ClientSubject {
    /// Reads a certificate that the caller has verified. `None` if it has no common name.
    ///
    /// # Errors
    /// The certificate or one of these attributes cannot be decoded. A group is never skipped, because policies can deny by group.
    /// As in kube-apiserver, an empty or repeated uid is an error too.
    pub fn from_der(der: &[u8]) -> Result<Option<Self>, String> {
        let (_, certificate) = parse_x509_certificate(der).map_err(|error| error.to_string())?;
        let subject = certificate.subject();
        let text = |attribute| attribute_text(attribute).ok_or("the subject has an invalid or unsupported string");
        let name = subject.iter_common_name().last().map(text).transpose()?;
        let Some(name) = name.filter(|name| !name.is_empty()) else { return Ok(None) };
        let groups = subject.iter_organization().map(text).collect::<Result<_, _>>()?;
        let mut uids = subject.iter_attributes().filter(|one| one.attr_type().to_id_string() == UID_ATTRIBUTE);
        let uid = uids.next().map(text).transpose()?;
        if uid.as_deref() == Some("") || uids.next().is_some() {
            return Err("the subject has an empty or a repeated uid".to_owned());
        }
        Ok(Some(Self { name, groups, uid }))
    }
}
