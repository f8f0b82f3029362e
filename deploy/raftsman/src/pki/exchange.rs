//! Replaces the authorities of a cluster in three phases. In each, every server works with those that are still in the phase before.
//!
//! | phase | trusted authorities | certificates are signed by |
//! |---|---|---|
//! | [`Phase::Trust`] | both | the old ones |
//! | [`Phase::Sign`] | both | the new ones, with a copy that the old ones have signed |
//! | [`Phase::Remove`] | the new ones | the new ones |
//!
//! During the first two, clients may know either authority. Each phase changes one file after another, and a server starts from any
//! state in between.

use super::{AUTHORITIES, Facts, Pair, Pki, issue, read};
use crate::files;
use anyhow::{Context, Result, ensure};
use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::time::Duration;

/// A step of the exchange.
#[derive(Clone, Copy, Debug, Deserialize, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) enum Phase {
    Trust,
    Sign,
    Remove,
}

/// New authorities, and how far they have replaced the old ones.
#[derive(Clone, Debug, Deserialize, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Exchange {
    /// The time at which it began.
    pub(crate) id: String,
    pub(crate) phase: Phase,
    successors: BTreeMap<String, Successor>,
}

#[derive(Clone, Deserialize, Serialize)]
#[serde(rename_all = "camelCase")]
struct Successor {
    certificate: String,
    key: String,
    /// Certificate of the new authority, signed by the old one.
    cross_signed: String,
}

impl std::fmt::Debug for Successor {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Successor")
    }
}

impl Pki {
    /// Creates new authorities. The folder does not change before [`Self::apply`].
    ///
    /// # Errors
    /// The key of a present authority is missing.
    pub(crate) fn successors(&self, lifetime: Duration, now: Timestamp) -> Result<Exchange> {
        let id = now.as_second().to_string();
        let mut successors = BTreeMap::new();
        for authority in AUTHORITIES {
            let name = format!("raftsman-{authority}@{id}");
            let Pair { certificate, key } = issue::authority(&name, lifetime)?;
            let cross_signed = issue::cross_signed(&name, lifetime, &key, &self.signer(authority)?)?;
            successors.insert(authority.to_owned(), Successor { certificate, key, cross_signed });
        }
        Ok(Exchange { id, phase: Phase::Trust, successors })
    }

    /// Checks that clients with only the present authority of the API will accept the certificates of its successor.
    ///
    /// # Errors
    /// Its path length is 0, or its key is missing.
    pub(crate) fn check_cross_signing(&self) -> Result<()> {
        let ca = Facts::of(&self.signer("ca")?.certificate)?;
        // An expired authority has no clients left.
        ensure!(
            ca.may_sign_authorities || ca.remaining().is_zero(),
            "the present CA has the path length 0, so it cannot sign its successor. Agents, kubelets and all other clients \
             would reject the servers until they get the new ca.crt. Use --force to rotate anyway; see deploy/MACHINES.md"
        );
        Ok(())
    }

    /// Brings the authorities to the phase of the exchange. Later calls have no effect. [`Self::renew_due`] then replaces the
    /// certificates that they have signed.
    ///
    /// # Errors
    /// A file cannot be written. Another call continues from there.
    pub(crate) fn apply(&self, exchange: &Exchange) -> Result<()> {
        let _lock = self.lock()?;
        for authority in AUTHORITIES {
            let new = exchange.successors.get(authority).with_context(|| format!("the exchange lacks {authority}"))?;
            let (cross_signed, certificate) = (self.cross_signed_file(authority), self.certificate_file(authority));
            let mut trusted = read::split(&files::read(&certificate)?);
            if exchange.phase < Phase::Remove && self.cross_signed(authority).as_ref() != Some(&new.cross_signed) {
                files::write_public(&cross_signed, new.cross_signed.as_bytes())?;
            }
            // Found by its key, because an operator may have renewed the certificate.
            let public_key = issue::public_key(&new.key)?;
            let present =
                trusted.iter().find(|pem| Facts::of(pem).is_ok_and(|facts| facts.public_key == public_key)).cloned();
            if present.is_none() {
                trusted.push(new.certificate.clone());
                files::write_public(&certificate, trusted.concat().as_bytes())?;
            }
            if exchange.phase >= Phase::Sign && self.pair(authority).ok().is_none_or(|pair| pair.key != new.key) {
                files::write_private(&self.key_file(authority), new.key.as_bytes())?;
            }
            if exchange.phase == Phase::Remove {
                if trusted.len() > 1 {
                    files::write_public(&certificate, present.as_ref().unwrap_or(&new.certificate).as_bytes())?;
                }
                match std::fs::remove_file(&cross_signed) {
                    Err(error) if error.kind() != ErrorKind::NotFound => {
                        return Err(error).with_context(|| format!("cannot delete {}", cross_signed.display()));
                    }
                    _ => {}
                }
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rustls::RootCertStore;
    use rustls::client::WebPkiServerVerifier;
    use rustls::client::danger::ServerCertVerifier;
    use rustls::pki_types::pem::PemObject;
    use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
    use std::sync::Arc;

    fn ders(pem: &str) -> Vec<CertificateDer<'static>> {
        CertificateDer::pem_slice_iter(pem.as_bytes()).collect::<Result<_, _>>().unwrap()
    }

    /// True if a client that trusts these authorities accepts the server.
    fn accepts(trusted: &str, server: &Pki, name: &str) -> bool {
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(ders(trusted));
        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let verifier = WebPkiServerVerifier::builder_with_provider(Arc::new(roots), provider).build().unwrap();
        let chain = ders(&server.pair(name).unwrap().certificate);
        let host = ServerName::try_from("localhost").unwrap();
        verifier.verify_server_cert(&chain[0], &chain[1..], &host, &[], UnixTime::now()).is_ok()
    }

    fn server(dir: &std::path::Path) -> Pki {
        let pki = Pki::create(dir).unwrap();
        pki.ensure_server("a", &[]).unwrap();
        pki
    }

    fn trusted(pki: &Pki, authority: &str) -> String {
        files::read(&pki.certificate_file(authority)).unwrap()
    }

    // proves: SE-19
    #[test]
    fn clients_with_the_old_or_the_new_authority_are_served_until_the_old_one_is_removed() {
        let folder = tempfile::tempdir().unwrap();
        let pki = server(folder.path());
        let old = AUTHORITIES.map(|authority| trusted(&pki, authority));
        let mut exchange = pki.successors(issue::AUTHORITY_LIFETIME, Timestamp::now()).unwrap();
        for phase in [Phase::Trust, Phase::Sign, Phase::Remove] {
            exchange.phase = phase;
            let admin = pki.pair("admin").unwrap();
            pki.apply(&exchange).unwrap();
            pki.renew_due().unwrap();
            assert_eq!(admin != pki.pair("admin").unwrap(), phase == Phase::Sign, "{phase:?}");
            assert_eq!(pki.rotation_warning().is_some(), phase != Phase::Remove, "{phase:?}");
            let leaves = ["a.apiserver", "a.store"];
            for ((authority, leaf), old) in AUTHORITIES.into_iter().zip(leaves).zip(&old) {
                let new = &exchange.successors[authority].certificate;
                assert_eq!(accepts(old, &pki, leaf), phase != Phase::Remove, "{phase:?} {leaf}");
                // In the first phase, only servers know the new authority.
                assert_eq!(accepts(new, &pki, leaf), phase != Phase::Trust, "{phase:?} {leaf}");
                assert!(accepts(&trusted(&pki, authority), &pki, leaf), "{phase:?} {leaf}");
                assert_eq!(trusted(&pki, authority) == *new, phase == Phase::Remove);
            }
        }
        assert!(!pki.cross_signed_file("ca").exists());
        // The next exchange begins with the new authorities.
        let next = pki.successors(issue::AUTHORITY_LIFETIME, Timestamp::now()).unwrap();
        pki.apply(&next).unwrap();
        assert_eq!(
            trusted(&pki, "ca"),
            exchange.successors["ca"].certificate.clone() + &next.successors["ca"].certificate
        );
    }

    // proves: SE-19
    #[test]
    fn a_phase_continues_after_a_crash_between_any_two_files() {
        let folder = tempfile::tempdir().unwrap();
        let path = |name: &str| folder.path().join(name);
        let copy = |from: &str, to: &str, names: &[String]| {
            for name in names {
                std::fs::copy(path(from).join(name), path(to).join(name)).unwrap();
            }
        };
        let names = |of: &str| -> Vec<String> {
            let entries = std::fs::read_dir(path(of)).unwrap();
            entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect()
        };
        let pki = server(&path("before"));
        let mut exchange = pki.successors(issue::AUTHORITY_LIFETIME, Timestamp::now()).unwrap();
        for phase in [Phase::Trust, Phase::Sign, Phase::Remove] {
            exchange.phase = phase;
            // The order in which `apply` writes.
            let written = ["ca-cross.crt", "ca.crt", "ca.key", "store-ca-cross.crt", "store-ca.crt", "store-ca.key"];
            std::fs::create_dir(path("after")).unwrap();
            copy("before", "after", &names("before"));
            let after = Pki::open(&path("after")).unwrap();
            after.apply(&exchange).unwrap();
            for count in 0..=written.len() {
                std::fs::create_dir(path("crashed")).unwrap();
                copy("before", "crashed", &names("before"));
                let done = written[..count].iter().map(|name| (*name).to_owned());
                let done: Vec<String> = done.filter(|name| path("after").join(name).exists()).collect();
                copy("after", "crashed", &done);
                let crashed = server(&path("crashed"));
                assert!(accepts(&trusted(&crashed, "ca"), &crashed, "a.apiserver"), "{phase:?} {count}");
                crashed.apply(&exchange).unwrap();
                crashed.renew_due().unwrap();
                assert_eq!(trusted(&crashed, "ca"), trusted(&after, "ca"));
                assert!(accepts(&trusted(&crashed, "store-ca"), &crashed, "a.store"), "{phase:?} {count}");
                std::fs::remove_dir_all(path("crashed")).unwrap();
            }
            after.renew_due().unwrap();
            std::fs::remove_dir_all(path("before")).unwrap();
            std::fs::rename(path("after"), path("before")).unwrap();
        }
    }
}
