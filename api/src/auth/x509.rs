//! Authenticates clients by their certificate: the common name is the user, the organizations are the groups.
//!
//! The chain is verified against the client CA once per connection, and again after a change of the CA or the expiry of any
//! of these certificates. A certificate that was not yet valid is verified again when its validity begins. A result from the
//! future is discarded, because the clock was set back.

use crate::auth::user::UserInfo;
use crate::http::Peer;
use api_machinery::certificates::ClientSubject;
use daemon::certificates::ClientVerifier;
use parking_lot::{Mutex, RwLock};
use rustls::CertificateError;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::danger::ClientCertVerifier;
use sha2::{Digest, Sha256};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use tokio::sync::OnceCell;

/// The extra attribute that names the credential.
pub(crate) const CREDENTIAL_ID: &str = "authentication.kubernetes.io/credential-id";

/// The reason why a certificate is rejected.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum X509Error {
    /// Another CA signed it, it is expired, or it is not for clients.
    #[error("failed to verify the certificate: {0}")]
    Untrusted(String),
    #[error("the certificate is not valid before {not_before_seconds} (Unix time)")]
    NotYetValid { not_before_seconds: u64 },
    #[error("failed to parse the certificate: {0}")]
    Malformed(String),
}

/// The result of verifying the certificate of a connection.
#[derive(Debug, Default)]
pub struct CachedIdentity {
    verified: Mutex<Option<Verified>>,
    first_verification: OnceCell<()>,
    /// True once the certificate has authenticated a request.
    was_accepted: AtomicBool,
}

#[derive(Debug)]
struct Verified {
    /// Generation of the client CA.
    generation: u64,
    /// Time of the verification.
    at: UnixTime,
    outcome: Result<Option<Identity>, X509Error>,
}

#[derive(Debug)]
struct Identity {
    user: Arc<UserInfo>,
    /// The next expiry in the chain or the client CA.
    not_after_seconds: u64,
}

/// Verifies client certificates against the client CA, which can be replaced at any time.
#[derive(Debug)]
pub struct Verifier(RwLock<ClientCa>);

#[derive(Debug)]
struct ClientCa {
    verifier: ClientVerifier,
    /// Number of replacements.
    generation: u64,
}

impl Verifier {
    /// # Errors
    /// A certificate is invalid, or there is none.
    pub fn new(client_ca: &[CertificateDer<'static>]) -> Result<Self, X509Error> {
        let verifier = ClientVerifier::new(client_ca).map_err(|error| X509Error::Malformed(error.to_string()))?;
        Ok(Self(RwLock::new(ClientCa { verifier, generation: 0 })))
    }

    /// Takes over the CA of another verifier, also for open connections.
    pub fn replace(&self, other: Self) {
        let mut client_ca = self.0.write();
        *client_ca = ClientCa { verifier: other.0.into_inner().verifier, generation: client_ca.generation + 1 };
    }

    /// The user of a connection; `None` if the client sent no certificate, or one without a common name.
    ///
    /// # Errors
    /// See [`X509Error`].
    pub fn authenticate(&self, peer: &Peer) -> Result<Option<Arc<UserInfo>>, X509Error> {
        if peer.chain.is_empty() {
            return Ok(None);
        }
        self.authenticate_chain(peer, UnixTime::now())
    }

    /// Verifies the chain of a new connection. Its other requests wait here, because in [`Self::authenticate`] they would block
    /// their threads meanwhile.
    pub(crate) async fn verify_once(&self, peer: &Peer) {
        peer.identity.first_verification.get_or_init(async || drop(self.authenticate(peer))).await;
    }

    fn authenticate_chain(&self, peer: &Peer, now: UnixTime) -> Result<Option<Arc<UserInfo>>, X509Error> {
        let client_ca = self.0.read();
        let mut cached = peer.identity.verified.lock();
        let is_current = |verified: &Verified| match &verified.outcome {
            Ok(Some(identity)) if now.as_secs() > identity.not_after_seconds => false,
            Err(X509Error::NotYetValid { not_before_seconds }) if now.as_secs() >= *not_before_seconds => false,
            _ => verified.generation == client_ca.generation && verified.at.as_secs() <= now.as_secs(),
        };
        let verified = match cached.take().filter(is_current) {
            Some(verified) => verified,
            None => Verified { generation: client_ca.generation, at: now, outcome: client_ca.verify(&peer.chain, now) },
        };
        match &cached.insert(verified).outcome {
            Ok(None) => Ok(None),
            Ok(Some(identity)) => {
                peer.identity.was_accepted.store(true, Ordering::Relaxed);
                Ok(Some(Arc::clone(&identity.user)))
            }
            Err(error) => Err(error.clone()),
        }
    }

    /// True if the certificate of a connection has authenticated a request, and is rejected now.
    pub(crate) fn has_lost_trust(&self, peer: &Peer) -> bool {
        peer.identity.was_accepted.load(Ordering::Relaxed) && self.authenticate(peer).is_err()
    }
}

impl ClientCa {
    fn verify(&self, chain: &[CertificateDer<'static>], now: UnixTime) -> Result<Option<Identity>, X509Error> {
        let (leaf, intermediates) = chain.split_first().expect("the caller checks for an empty chain");
        self.verifier.verify_client_cert(leaf, intermediates, now).map_err(|error| match error {
            rustls::Error::InvalidCertificate(CertificateError::NotValidYetContext { not_before, .. }) => {
                X509Error::NotYetValid { not_before_seconds: not_before.as_secs() }
            }
            error => X509Error::Untrusted(error.to_string()),
        })?;
        let subject = ClientSubject::from_der(leaf).map_err(X509Error::Malformed)?;
        let not_after_seconds = self.verifier.next_expiry_seconds(leaf, intermediates, now);
        Ok(subject.map(|subject| Identity { user: Arc::new(user(subject, leaf)), not_after_seconds }))
    }
}

fn user(subject: ClientSubject, der: &[u8]) -> UserInfo {
    let mut user = UserInfo::new(subject.name, subject.groups);
    user.uid = subject.uid.unwrap_or_default();
    let fingerprint = hex::encode(Sha256::digest(der));
    user.extra.insert(CREDENTIAL_ID.to_owned(), vec![format!("X509SHA256={fingerprint}")]);
    user
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::outbound::testing::Chain;
    use daemon::certificates::INTERMEDIATES_MAX;
    use rcgen::{BasicConstraints, CertificateParams, DnType, DnValue, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair};
    use std::net::SocketAddr;

    struct Ca {
        issuer: Issuer<'static, KeyPair>,
        der: CertificateDer<'static>,
    }

    fn ca() -> Ca {
        let mut params = CertificateParams::new(Vec::new()).expect("no names");
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.distinguished_name.push(DnType::CommonName, "test-ca");
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).expect("a key");
        let der = params.self_signed(&key).expect("signs").der().clone();
        Ca { issuer: Issuer::new(params, key), der }
    }

    fn client(ca: &Ca, name: &str, groups: &[&str], usage: ExtendedKeyUsagePurpose, last_year: i32) -> Peer {
        let mut params = CertificateParams::new(Vec::new()).expect("no names");
        if !name.is_empty() {
            params.distinguished_name.push(DnType::CommonName, name);
        }
        for group in groups {
            params.distinguished_name.push(DnType::OrganizationName, *group);
        }
        params.extended_key_usages = vec![usage];
        params.not_before = rcgen::date_time_ymd(2020, 1, 1);
        params.not_after = rcgen::date_time_ymd(last_year, 1, 1);
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).expect("a key");
        let certificate = params.signed_by(&key, &ca.issuer).expect("signs");
        Peer::new(SocketAddr::from(([127, 0, 0, 1], 1)), vec![certificate.der().clone()])
    }

    // proves: SE-02
    #[test]
    fn the_common_name_is_the_user_and_organizations_are_groups() {
        let ca = ca();
        let verifier = Verifier::new(std::slice::from_ref(&ca.der)).expect("a CA");
        let peer = client(&ca, "jane", &["ops"], ExtendedKeyUsagePurpose::ClientAuth, 2100);
        let user = verifier.authenticate(&peer).expect("trusted").expect("has a name");
        assert_eq!((user.name.as_str(), user.groups.join(" ")), ("jane", "ops system:authenticated".to_owned()));
        assert!(user.extra[CREDENTIAL_ID][0].starts_with("X509SHA256="));
        let nobody = Peer::new(peer.address, Vec::new());
        assert_eq!(verifier.authenticate(&nobody), Ok(None));
    }

    #[test]
    fn no_group_is_ignored_because_of_its_encoding() {
        let ca = ca();
        let verifier = Verifier::new(std::slice::from_ref(&ca.der)).expect("a CA");
        for (group, wanted) in [
            (DnValue::TeletexString("dev_ops".try_into().unwrap()), Some("dev_ops")),
            (DnValue::BmpString("Łódź".try_into().unwrap()), Some("Łódź")),
            (DnValue::UniversalString("unsupported".try_into().unwrap()), None),
        ] {
            let mut params = CertificateParams::default();
            params.distinguished_name.push(DnType::OrganizationName, group);
            let certificate =
                params.signed_by(&KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap(), &ca.issuer).unwrap();
            let peer = Peer::new(SocketAddr::from(([127, 0, 0, 1], 1)), vec![certificate.into()]);
            let user = verifier.authenticate(&peer).ok().map(|user| user.expect("has a name"));
            assert_eq!(user.as_ref().map(|user| user.groups[0].as_str()), wanted);
        }
    }

    #[test]
    fn credentials_of_an_anonymous_user_do_not_make_it_authenticated() {
        let ca = ca();
        let verifier = Verifier::new(std::slice::from_ref(&ca.der)).expect("a CA");
        for (name, group) in [("system:anonymous", "guests"), ("guest", "system:unauthenticated")] {
            let peer = client(&ca, name, &[group], ExtendedKeyUsagePurpose::ClientAuth, 2100);
            assert_eq!(verifier.authenticate(&peer).expect("trusted").expect("has a name").groups, [group]);
        }
    }

    // proves: SE-19
    #[test]
    fn an_open_connection_loses_its_user_when_its_ca_is_removed() {
        let (old, new) = (ca(), ca());
        let verifier = |trusted: &[&Ca]| {
            let trusted: Vec<CertificateDer<'static>> = trusted.iter().map(|ca| ca.der.clone()).collect();
            Verifier::new(&trusted).expect("a CA")
        };
        let current = verifier(&[&old]);
        let peer = client(&old, "jane", &[], ExtendedKeyUsagePurpose::ClientAuth, 2100);
        assert!(current.authenticate(&peer).is_ok());
        current.replace(verifier(&[&old, &new]));
        assert!(current.authenticate(&peer).is_ok());
        current.replace(verifier(&[&new]));
        assert!(matches!(current.authenticate(&peer), Err(X509Error::Untrusted(_))));
    }

    // proves: SE-02
    #[test]
    fn certificates_of_other_cas_for_servers_or_expired_ones_are_rejected() {
        let (ours, theirs) = (ca(), ca());
        let verifier = Verifier::new(std::slice::from_ref(&ours.der)).expect("a CA");
        for (peer, why) in [
            (client(&theirs, "jane", &[], ExtendedKeyUsagePurpose::ClientAuth, 2100), "another CA"),
            (client(&ours, "jane", &[], ExtendedKeyUsagePurpose::ClientAuth, 2021), "expired"),
            (client(&ours, "jane", &[], ExtendedKeyUsagePurpose::ServerAuth, 2100), "not for clients"),
        ] {
            let outcome = verifier.authenticate(&peer);
            assert!(matches!(outcome, Err(X509Error::Untrusted(_))), "{why}: {outcome:?}");
        }
    }

    #[test]
    fn only_the_first_intermediates_of_a_client_are_used() {
        let Chain { root, leaf, issuer } = Chain::new();
        let verifier = Verifier::new(std::slice::from_ref(&root)).expect("a CA");
        for before in [INTERMEDIATES_MAX - 1, INTERMEDIATES_MAX] {
            let chain = [vec![leaf.clone()], vec![root.clone(); before], vec![issuer.clone(); 9]].concat();
            let outcome = verifier.authenticate(&Peer::new(SocketAddr::from(([127, 0, 0, 1], 1)), chain));
            assert_eq!(outcome.is_ok(), before < INTERMEDIATES_MAX, "{outcome:?}");
        }
    }

    #[test]
    fn a_client_is_rejected_after_its_root_or_intermediate_has_expired() {
        let (root, key) = (ca(), KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).expect("a key"));
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.not_after = rcgen::date_time_ymd(2021, 1, 1);
        let der = params.signed_by(&key, &root.issuer).expect("signs").der().clone();
        let expired = Ca { issuer: Issuer::new(params, key), der };
        let in_2020 = UnixTime::since_unix_epoch(std::time::Duration::from_secs(1_600_000_000));
        let jane = client(&expired, "jane", &[], ExtendedKeyUsagePurpose::ClientAuth, 2100);
        for (trusted, chain) in [
            (vec![root.der.clone()], vec![jane.chain[0].clone(), expired.der.clone()]),
            (vec![root.der.clone(), expired.der.clone()], vec![jane.chain[0].clone()]),
        ] {
            let (verifier, peer) = (Verifier::new(&trusted).expect("a CA"), Peer::new(jane.address, chain));
            let outcome = verifier.0.read().verify(&peer.chain, in_2020);
            assert!(outcome.is_ok(), "{outcome:?}");
            *peer.identity.verified.lock() = Some(Verified { generation: 0, at: in_2020, outcome });
            assert!(verifier.authenticate(&peer).is_err());
            assert!(
                verifier.authenticate(&client(&root, "joe", &[], ExtendedKeyUsagePurpose::ClientAuth, 2100)).is_ok()
            );
        }
    }

    #[test]
    fn an_open_connection_is_accepted_once_its_certificate_becomes_valid() {
        let ca = ca();
        let verifier = Verifier::new(std::slice::from_ref(&ca.der)).expect("a CA");
        let peer = client(&ca, "jane", &[], ExtendedKeyUsagePurpose::ClientAuth, 2100);
        let in_2017 = UnixTime::since_unix_epoch(std::time::Duration::from_secs(1_500_000_000));
        let outcome = verifier.0.read().verify(&peer.chain, in_2017);
        assert!(outcome.is_err(), "{outcome:?}");
        *peer.identity.verified.lock() = Some(Verified { generation: 0, at: in_2017, outcome });
        assert_eq!(verifier.authenticate(&peer).expect("valid now").expect("has a name").name, "jane");
    }

    #[test]
    fn only_a_ca_for_clients_can_sign_their_certificates() {
        use ExtendedKeyUsagePurpose::{Any, ClientAuth, ServerAuth};
        use rcgen::KeyUsagePurpose::{DigitalSignature, KeyCertSign};
        const CA: IsCa = IsCa::Ca(BasicConstraints::Unconstrained);
        for (is_ca, usage, purpose, want) in [
            (CA, KeyCertSign, ClientAuth, true),
            (CA, KeyCertSign, Any, true),
            (CA, KeyCertSign, ServerAuth, false),
            (CA, DigitalSignature, ClientAuth, false),
            (IsCa::ExplicitNoCa, KeyCertSign, ClientAuth, false),
            (IsCa::NoCa, KeyCertSign, ClientAuth, false),
        ] {
            let case = format!("{is_ca:?}, {usage:?}, {purpose:?}");
            let (mut params, key) =
                (CertificateParams::default(), KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).expect("a key"));
            params.is_ca = is_ca;
            params.key_usages = vec![usage];
            params.extended_key_usages = vec![purpose];
            let der = params.self_signed(&key).expect("signs").der().clone();
            let verifier = Verifier::new(&[ca().der, der.clone()]).expect("certificates");
            let signer = Ca { issuer: Issuer::new(params, key), der };
            let peer = client(&signer, "admin", &["system:masters"], ClientAuth, 2100);
            assert_eq!(verifier.authenticate(&peer).is_ok(), want, "{case}");
        }
    }

    /// A CA that `parent` has signed, or a root.
    fn custom_ca(name: &str, parent: Option<&Ca>, change: impl FnOnce(&mut CertificateParams)) -> Ca {
        let (mut params, key) =
            (CertificateParams::default(), KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).expect("a key"));
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.distinguished_name.push(DnType::CommonName, name);
        change(&mut params);
        let signed = match parent {
            Some(parent) => params.signed_by(&key, &parent.issuer),
            None => params.self_signed(&key),
        };
        Ca { der: signed.expect("signs").der().clone(), issuer: Issuer::new(params, key) }
    }

    /// Verifies a client of `issuer`. Besides `root`, an unrelated CA without restrictions is trusted.
    fn verify_chain(root: &Ca, issuer: &Ca, intermediates: &[&Ca]) -> Result<(), X509Error> {
        let jane = client(issuer, "jane", &[], ExtendedKeyUsagePurpose::ClientAuth, 2100);
        let mut chain = vec![jane.chain[0].clone()];
        chain.extend(intermediates.iter().map(|ca| ca.der.clone()));
        Verifier::new(&[ca().der, root.der.clone()])?.authenticate(&Peer::new(jane.address, chain)).map(drop)
    }

    #[test]
    fn the_path_length_of_a_root_limits_the_intermediates_in_the_path() {
        for limit in 0..=2 {
            let root = custom_ca("root", None, |params| params.is_ca = IsCa::Ca(BasicConstraints::Constrained(limit)));
            let first = custom_ca("first", Some(&root), |_| {});
            let second = custom_ca("second", Some(&first), |_| {});
            for (length, issuer) in [(0, &root), (1, &first), (2, &second)] {
                let outcome = verify_chain(&root, issuer, &[&root, &second, &first]);
                assert_eq!(outcome.is_ok(), length <= limit, "{length} of {limit}: {outcome:?}");
            }
        }
    }

    #[test]
    fn an_intermediate_needs_the_key_usage_for_certificates() {
        use rcgen::KeyUsagePurpose::{CrlSign, KeyCertSign};
        let root = custom_ca("root", None, |_| {});
        for (usages, want) in [(vec![], true), (vec![KeyCertSign], true), (vec![CrlSign], false)] {
            let issuer = custom_ca("issuer", Some(&root), |params| params.key_usages = usages);
            assert_eq!(verify_chain(&root, &issuer, &[&issuer]).is_ok(), want);
        }
    }

    #[test]
    fn a_root_is_not_trusted_before_its_validity_begins() {
        let root = custom_ca("root", None, |params| params.not_before = rcgen::date_time_ymd(2100, 1, 1));
        assert_eq!(verify_chain(&root, &root, &[]), Err(X509Error::NotYetValid { not_before_seconds: 4_102_444_800 }));
    }

    #[test]
    fn an_open_connection_is_accepted_again_after_the_clock_was_set_back() {
        let ca = ca();
        let verifier = Verifier::new(std::slice::from_ref(&ca.der)).expect("a CA");
        let peer = client(&ca, "jane", &[], ExtendedKeyUsagePurpose::ClientAuth, 2100);
        let in_2128 = UnixTime::since_unix_epoch(std::time::Duration::from_secs(5_000_000_000));
        assert!(verifier.authenticate_chain(&peer, in_2128).is_err());
        assert_eq!(verifier.authenticate(&peer).expect("valid now").expect("has a name").name, "jane");
    }

    #[test]
    fn a_request_blocks_no_thread_while_another_one_verifies_the_chain() {
        let ca = ca();
        let verifier = Verifier::new(std::slice::from_ref(&ca.der)).expect("a CA");
        let peer = client(&ca, "jane", &[], ExtendedKeyUsagePurpose::ClientAuth, 2100);
        let (sender, polls) = std::sync::mpsc::sync_channel(2);
        let next_poll = || polls.recv_timeout(std::time::Duration::from_secs(60));
        std::thread::scope(|threads| {
            // The verification cannot end while this is held.
            let delay = verifier.0.write();
            for _request in 0..2 {
                threads.spawn(|| sender.send(futures::FutureExt::now_or_never(verifier.verify_once(&peer))));
            }
            assert_eq!(next_poll(), Ok(None));
            drop(delay);
            assert_eq!(next_poll(), Ok(Some(())));
        });
    }

    #[test]
    fn an_empty_uid_is_rejected() {
        for (uid, is_valid) in [("u", true), ("", false)] {
            let mut params = CertificateParams::default();
            params.distinguished_name.push(DnType::CustomDnType(vec![1, 3, 6, 1, 4, 1, 57683, 2]), uid);
            let certificate =
                params.self_signed(&KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap()).unwrap();
            assert_eq!(ClientSubject::from_der(certificate.der()).is_ok(), is_valid);
        }
    }
}
