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
use requests::Decision;
pub(crate) use requests::Requester;
use std::collections::BTreeMap;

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
    Rejected(String),
}

impl Certificates {
    /// Takes the next step for each certificate that is missing or due, within [`API_MAX`] for all of them. Returns the volume and
    /// message of each problem.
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
        let problems =
            self.sources.iter().filter_map(|((volume, _), source)| Some((volume.clone(), source.problem(now)?)));
        problems.chain(excess).collect()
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
                Decision::Rejected(message) => self.next = Next::Rejected(message),
                Decision::Issued { chain, renew_at } => {
                    let jitter = SignedDuration::from_secs(rand::random_range(0..JITTER_SECONDS_MAX));
                    let renew_at = renew_at.checked_add(jitter).unwrap_or(renew_at);
                    self.issued = Some(Credential { key: key.pem.clone(), chain, renew_at });
                    self.next = Next::NotBegun;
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

    /// The message for an event. A failed renewal has none until it is overdue.
    fn problem(&self, now: Timestamp) -> Option<String> {
        match (&self.next, &self.issued) {
            (Next::Rejected(message), _) => Some(message.clone()),
            (_, None) => self.failure.clone(),
            (_, Some(issued)) if now.duration_since(issued.renew_at) > OVERDUE => {
                let cause = self.failure.as_deref().unwrap_or("the signer has not issued a new certificate");
                Some(format!("PodCertificate refresh overdue: {cause}"))
            }
            (_, Some(_)) => None,
        }
    }
}
