//! Requests and renews the certificates of a pod's projected volumes, with PodCertificateRequests.
//!
//! Each sync of the volumes takes the next step: it creates a request, or reads its result. Each certificate has a new key, which never
//! leaves the node. As in the kubelet, the state is only in memory, so a restarted agent requests all certificates again.

mod keys;
mod requests;
#[cfg(test)]
mod tests;

use crate::api_request::API_MAX;
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::PodCertificateProjection;
use keys::Key;
pub(crate) use requests::Requester;
use requests::{Decision, Rejection};
use std::collections::{BTreeMap, BTreeSet};

/// Certificates of one pod; further ones fail. An RSA key takes seconds to generate.
const CERTIFICATES_MAX: usize = 32;
/// A renewal begins at a random time within this span after the time that the signer suggests, as in the kubelet.
const JITTER_SECONDS_MAX: i64 = 300;
/// A renewal that is not complete after this time is reported, as by the kubelet.
const OVERDUE: SignedDuration = SignedDuration::from_mins(10);

/// The name of a volume, and the index of one of its sources.
pub type SourceId = (String, usize);

/// The certificates of one pod.
#[derive(Debug, Default)]
pub struct Certificates {
    sources: BTreeMap<SourceId, Source>,
    /// Number of syncs so far. Each begins with another source, so that one whose requests hang cannot keep the others from their turn.
    syncs: usize,
}

/// A private key and its certificate chain, in PEM.
pub struct Credential {
    pub key: String,
    pub chain: String,
    renew_at: Timestamp,
    expires_at: Timestamp,
}

impl std::fmt::Debug for Credential {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Credential")
    }
}

#[derive(Debug, Default)]
struct Source {
    /// The newest certificate. It stays in the volume until the next one is issued.
    issued: Option<Credential>,
    next: Next,
    /// The error of the last step.
    failure: Option<String>,
    /// The reasons of the events since the newest certificate was issued.
    reported: BTreeSet<&'static str>,
}

/// The state of the next certificate of a source.
#[derive(Debug, Default)]
enum Next {
    #[default]
    NotBegun,
    /// The request still has to be created.
    Generated(Key),
    /// The signer has not decided yet. The second field is the name of the request.
    Requested(Key, String),
    /// The signer has denied the request, or has failed. As in the kubelet, no further request is made.
    Rejected(Rejection),
}

impl Certificates {
    /// Takes the next step for each certificate that is missing or due, within [`API_MAX`] for all of them. Returns the volume and
    /// message of each error that fails the sync.
    pub(crate) async fn ensure(
        &mut self,
        requester: &Requester<'_>,
        mut wanted: Vec<(SourceId, &PodCertificateProjection)>,
        now: Timestamp,
    ) -> Vec<(String, String)> {
        let too_many = format!("the pod has more than {CERTIFICATES_MAX} podCertificate sources");
        let excess = wanted.get(CERTIFICATES_MAX).map(|((volume, _), _)| (volume.clone(), too_many));
        wanted.truncate(CERTIFICATES_MAX);
        let first = self.syncs.checked_rem(wanted.len()).unwrap_or(0);
        wanted.rotate_left(first);
        self.syncs += 1;
        let steps = async {
            for (id, projection) in wanted {
                let source = self.sources.entry(id).or_default();
                // This message stays if the time ends during the step.
                source.failure = Some("timed out while requesting a certificate".to_owned());
                source.failure = source.advance(requester, projection, now).await.err();
            }
        };
        let _ = tokio::time::timeout(API_MAX, steps).await;
        for renewal in self.sources.values().filter(|source| source.issued.is_some()) {
            if let Some(error) = &renewal.failure {
                let (namespace, pod) = (requester.namespace(), &requester.pod.metadata.name);
                tracing::warn!(namespace, pod, error, "failed to renew a pod's certificate; retrying");
            }
        }
        let errors = self.sources.iter().filter_map(|((volume, _), source)| Some((volume.clone(), source.error()?)));
        errors.chain(excess).collect()
    }

    /// Returns the reason and message of each event that is due. As in the kubelet, each is returned once per certificate.
    pub(crate) fn new_warnings(&mut self, now: Timestamp) -> Vec<(&'static str, String)> {
        let mut new = Vec::new();
        for source in self.sources.values_mut() {
            new.extend(source.warnings(now).into_iter().filter(|(reason, _)| source.reported.insert(reason)));
        }
        new
    }

    /// # Errors
    /// No certificate has been issued. The message is the kubelet's.
    pub fn get(&self, id: &SourceId) -> Result<&Credential, String> {
        let issued = self.sources.get(id).and_then(|source| source.issued.as_ref());
        issued.ok_or_else(|| "credential bundle is not issued yet".to_owned())
    }
}

impl Source {
    /// Cancel-safe: each completed step is stored before the next one waits.
    async fn advance(
        &mut self,
        requester: &Requester<'_>,
        projection: &PodCertificateProjection,
        now: Timestamp,
    ) -> Result<(), String> {
        if let Next::Requested(key, name) = &self.next {
            match requester.decision(name).await? {
                Decision::Pending => {}
                // The controller manager deletes requests after 15 minutes.
                Decision::Deleted => self.next = Next::Generated(key.clone()),
                Decision::Rejected(rejection) => self.next = Next::Rejected(rejection),
                Decision::Issued { chain, renew_at, expires_at } => {
                    let jitter = SignedDuration::from_secs(rand::random_range(0..JITTER_SECONDS_MAX));
                    let renew_at = renew_at.checked_add(jitter).unwrap_or(renew_at);
                    let issued = Some(Credential { key: key.pem.clone(), chain, renew_at, expires_at });
                    *self = Self { issued, ..Self::default() };
                    return Ok(());
                }
            }
        }
        if matches!(self.next, Next::NotBegun) && self.issued.as_ref().is_none_or(|issued| issued.renew_at <= now) {
            self.next = Next::Generated(keys::generate(requester.namespace(), &projection.key_type).await?);
        }
        if let Next::Generated(key) = &self.next {
            let name = requester.create(projection, key).await?;
            self.next = Next::Requested(key.clone(), name);
        }
        Ok(())
    }

    /// As in the kubelet, a late renewal is no error of the volume, but a rejected one is.
    fn error(&self) -> Option<String> {
        match &self.next {
            Next::Rejected(rejection) => Some(rejection.error()),
            _ => self.failure.clone().filter(|_| self.issued.is_none()),
        }
    }

    /// The kubelet's events for this state. Unlike in the kubelet, the event for a late renewal includes the cause,
    /// and the expiry is also reported after a rejection.
    fn warnings(&self, now: Timestamp) -> Vec<(&'static str, String)> {
        let mut warnings = Vec::new();
        if let Next::Rejected(rejection) = &self.next {
            warnings.push(rejection.event());
        } else if self.issued.as_ref().is_some_and(|issued| now.duration_since(issued.renew_at) > OVERDUE) {
            let cause = self.failure.as_deref().unwrap_or("the signer has not issued a new certificate");
            warnings.push(("CertificateOverdueForRefresh", format!("PodCertificate refresh overdue: {cause}")));
        }
        if self.issued.as_ref().is_some_and(|issued| now > issued.expires_at) {
            warnings.push(("CertificateExpired", "PodCertificate expired".to_owned()));
        }
        warnings
    }
}
