//! The certificates and keys in kubeadm's folder.

use crate::files;
use crate::pki::{Facts, Pair, Pki};
use anyhow::{Context, Result, ensure};
use api::auth::authority::Authority;
use api::auth::keys::SigningKey;
use rcgen::{KeyPair, PublicKeyData};
use rustls::pki_types::PrivateKeyDer;
use std::path::Path;

const DER_VERSION_0: [u8; 3] = [0x02, 1, 0];
const DER_OCTET_STRING: u8 = 0x04;
const DER_SEQUENCE: u8 = 0x30;
/// Set in the first byte of a length if the other bits are the number of bytes that follow.
const DER_LONG: u8 = 0x80;

pub(super) struct Keys {
    pub(super) ca: Pair,
    /// The names and addresses in the serving certificate of kube-apiserver.
    pub(super) names: Vec<String>,
    front_proxy_ca: Option<Pair>,
    signing_key: String,
}

impl Keys {
    pub(super) fn read(dir: &Path) -> Result<Self> {
        let read = |name: &str| files::read(&dir.join(name));
        let key = |name: &str| pkcs8(&read(name)?).with_context(|| format!("cannot use {name}"));
        let ca = Pair { certificate: read("ca.crt")?, key: key("ca.key")? };
        let has_front_proxy = dir.join("front-proxy-ca.key").exists();
        let front_proxy_ca =
            || anyhow::Ok(Pair { certificate: read("front-proxy-ca.crt")?, key: key("front-proxy-ca.key")? });
        let signing_key = key("sa.key")?;
        SigningKey::from_pem(signing_key.as_bytes()).context("cannot use sa.key")?;
        if read("sa.pub").is_ok_and(|keys| keys.matches("-----BEGIN").count() > 1) {
            eprintln!("warning: sa.pub has several keys; only the tokens that sa.key has signed stay valid");
        }
        Ok(Self {
            ca,
            names: Facts::of(&read("apiserver.crt")?).context("cannot use apiserver.crt")?.names,
            front_proxy_ca: has_front_proxy.then(front_proxy_ca).transpose()?,
            signing_key,
        })
    }

    /// Writes the folder of a server's keys.
    pub(super) fn adopt(&self, dir: &Path) -> Result<Pki> {
        let pki = Pki::adopt(dir, &self.ca, &self.signing_key, self.front_proxy_ca.as_ref())?;
        let signer = pki.signer("ca")?;
        Authority::from_pem(&signer.certificate, &signer.key)?;
        ensure!(!Facts::of(&signer.certificate)?.remaining().is_zero(), "ca.crt has expired");
        Ok(pki)
    }
}

/// Converts a key to PKCS #8, which the server expects. kubeadm writes PKCS #1 for RSA, and SEC 1 for ECDSA.
fn pkcs8(pem: &str) -> Result<String> {
    let key = daemon::certificates::private_key(pem.as_bytes())?;
    let pair = KeyPair::try_from(&key)?;
    if let PrivateKeyDer::Pkcs8(_) = key {
        return Ok(pair.serialize_pem());
    }
    // The algorithm is the first part of the public key, and is shorter than 128 bytes.
    let public = pair.subject_public_key_info();
    let start = 2 + usize::from(public[1].saturating_sub(DER_LONG));
    let algorithm = &public[start..start + 2 + usize::from(public[start + 1])];
    let parts = [&DER_VERSION_0[..], algorithm, &der(DER_OCTET_STRING, key.secret_der())].concat();
    Ok(KeyPair::try_from(der(DER_SEQUENCE, &parts).as_slice())?.serialize_pem())
}

fn der(tag: u8, content: &[u8]) -> Vec<u8> {
    let mut length: Vec<u8> = content.len().to_be_bytes().into_iter().skip_while(|byte| *byte == 0).collect();
    if content.len() >= usize::from(DER_LONG) {
        length.insert(0, DER_LONG | length.len() as u8);
    }
    [&[tag][..], &length, content].concat()
}
