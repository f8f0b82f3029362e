//! Recovery from an expired store CA. The members then reject each other, and an exchange of the authorities needs their quorum.
//!
//! A new certificate with the same name and key verifies all existing leaves, so each server can make its own.

use super::{Facts, Pki, issue, read};
use crate::files;
use anyhow::{Result, ensure};
use std::time::Duration;

pub(super) const STORE_CA: &str = "store-ca";

impl Pki {
    /// Checks the store CA that signs, if its key is here.
    ///
    /// # Errors
    /// It has expired.
    pub(crate) fn check_store_ca(&self) -> Result<()> {
        let Ok(signer) = self.signer(STORE_CA) else { return Ok(()) };
        ensure!(
            !Facts::of(&signer.certificate)?.remaining().is_zero(),
            "the store CA has expired: run `raftsman certificate renew store-ca` on every server"
        );
        Ok(())
    }

    /// The caller holds the lock.
    pub(super) fn renew_store_ca(&self, lifetime: Option<Duration>) -> Result<()> {
        let signer = self.signer(STORE_CA)?;
        let old = Facts::of(&signer.certificate)?;
        let renewed = issue::self_signed(&old.common_name, lifetime.unwrap_or(old.lifetime()), &signer.key)?;
        ensure!(
            old.issuer == old.subject && Facts::of(&renewed)?.subject == old.subject,
            "{STORE_CA}.crt was not created by the cluster"
        );
        self.replace_certificate(STORE_CA, &signer.certificate, &renewed)
    }

    /// Replaces one certificate in the file of an authority.
    fn replace_certificate(&self, authority: &str, old: &str, new: &str) -> Result<()> {
        let path = self.certificate_file(authority);
        let trusted = read::split(&files::read(&path)?).concat();
        files::write_public(&path, trusted.replace(old, new).as_bytes())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pki::exchange::Phase;
    use crate::pki::{AUTHORITIES, AUTHORITY_LIFETIME};
    use daemon::certificates::ClientVerifier;
    use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, KeyPair};
    use rustls::pki_types::pem::PemObject;
    use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
    use rustls::server::danger::ClientCertVerifier;

    impl Pki {
        /// Gives the authorities that sign a certificate that has expired.
        pub(crate) fn expire_authorities(&self) {
            for authority in AUTHORITIES {
                let signer = self.signer(authority).unwrap();
                let mut params = CertificateParams::default();
                params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
                params.distinguished_name.push(DnType::CommonName, Facts::of(&signer.certificate).unwrap().common_name);
                params.not_after = rcgen::date_time_ymd(2021, 1, 1);
                let expired = params.self_signed(&KeyPair::from_pem(&signer.key).unwrap()).unwrap().pem();
                self.replace_certificate(authority, &signer.certificate, &expired).unwrap();
            }
        }

        /// True if a server that trusts this authority accepts the client certificate with this name.
        pub(crate) fn accepts(&self, authority: &str, client: &str) -> bool {
            let ders = |name: &str| -> Vec<CertificateDer<'static>> {
                let pem = files::read(&self.certificate_file(name)).unwrap();
                CertificateDer::pem_slice_iter(pem.as_bytes()).collect::<Result<_, _>>().unwrap()
            };
            let (verifier, chain) = (ClientVerifier::new(&ders(authority)).unwrap(), ders(client));
            verifier.verify_client_cert(&chain[0], &chain[1..], UnixTime::now()).is_ok()
        }
    }

    /// Two servers with the same store CA. Each has its own certificate with the name `a.store`.
    fn two_servers(folder: &std::path::Path) -> [Pki; 2] {
        let [one, other] = ["one", "other"].map(|name| Pki::create(&folder.join(name)).unwrap());
        other.write(STORE_CA, &one.pair(STORE_CA).unwrap()).unwrap();
        for pki in [&one, &other] {
            pki.ensure_server("a", &[]).unwrap();
        }
        [one, other]
    }

    /// Returns if `own` accepts the member of `peer` as a client, and as a server.
    fn trusts(own: &Pki, peer: &Pki) -> [bool; 2] {
        let ders = |pem: &str| -> Vec<CertificateDer<'static>> {
            CertificateDer::pem_slice_iter(pem.as_bytes()).collect::<Result<_, _>>().unwrap()
        };
        let trusted = own.pair(STORE_CA).unwrap().certificate;
        let chain = ders(&peer.pair("a.store").unwrap().certificate);
        let incoming = ClientVerifier::new(&ders(&trusted)).unwrap();
        let outgoing = store_client::RemoteTls { trusted_ca_pem: trusted.into_bytes(), identity_pem: None };
        let (name, now) = (ServerName::try_from("localhost").unwrap(), UnixTime::now());
        [
            incoming.verify_client_cert(&chain[0], &chain[1..], now).is_ok(),
            outgoing.verifier().unwrap().verify_server_cert(&chain[0], &chain[1..], &name, &[], now).is_ok(),
        ]
    }

    #[test]
    fn a_member_with_an_expired_store_ca_trusts_no_other_until_it_renews_it() {
        let folder = tempfile::tempdir().unwrap();
        let [one, other] = two_servers(folder.path());
        one.expire_authorities();
        other.expire_authorities();
        for (own, peer) in [(&one, &other), (&other, &one)] {
            assert_eq!(trusts(own, peer), [false; 2]);
            own.renew(&[STORE_CA.to_owned()], Some(AUTHORITY_LIFETIME)).unwrap();
            assert_eq!(trusts(own, peer), [true; 2]);
        }
    }

    #[test]
    fn an_unfinished_exchange_keeps_the_renewed_store_ca() {
        let folder = tempfile::tempdir().unwrap();
        let pki = Pki::create(folder.path()).unwrap();
        let mut exchange = pki.successors(Duration::ZERO, jiff::Timestamp::now()).unwrap();
        exchange.phase = Phase::Sign;
        pki.apply(&exchange).unwrap();
        assert!(pki.check_store_ca().is_err());
        pki.renew(&[STORE_CA.to_owned()], Some(AUTHORITY_LIFETIME)).unwrap();
        for (phase, count) in [(Phase::Sign, 2), (Phase::Remove, 1)] {
            exchange.phase = phase;
            pki.apply(&exchange).unwrap();
            pki.check_store_ca().unwrap();
            assert_eq!(read::split(&pki.pair(STORE_CA).unwrap().certificate).len(), count);
        }
    }

    #[test]
    fn members_trust_each_other_while_they_renew_the_store_ca_one_by_one() {
        let folder = tempfile::tempdir().unwrap();
        let [one, other] = two_servers(folder.path());
        for (pki, name) in [(&one, STORE_CA), (&one, "a.store"), (&other, STORE_CA), (&other, "a.store")] {
            let before = pki.pair(name).unwrap().certificate;
            pki.renew(&[name.to_owned()], Some(AUTHORITY_LIFETIME * 2)).unwrap();
            assert_ne!(pki.pair(name).unwrap().certificate, before);
            assert_eq!([trusts(&one, &other), trusts(&other, &one)], [[true; 2]; 2], "{name}");
        }
    }
}
