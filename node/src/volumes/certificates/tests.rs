use super::*;
use crate::testing::api::FakeApi;
use api_machinery::certificates::pem;
use k8s_openapi::api::core::v1::Pod;
use serde_json::{Value, json};

const RENEW_AT: &str = "2027-01-01T12:00:00Z";

/// The certificates of a pod, between the syncs of its volumes.
#[derive(Default)]
struct Syncs(Certificates);

/// The results of one sync.
struct Synced {
    created: Vec<Value>,
    errors: Vec<String>,
    /// `REASON: MESSAGE` of each event.
    events: Vec<String>,
}

impl Syncs {
    /// Syncs one source, this many minutes after [`RENEW_AT`]. `status` is that of its request; `None` if none exists.
    async fn run(&mut self, minutes: i64, status: Option<Value>) -> Synced {
        self.run_with(&api(status), 1, minutes).await
    }

    async fn run_with(&mut self, api: &FakeApi, sources: usize, minutes: i64) -> Synced {
        let pod =
            json!({"metadata": {"name": "p", "namespace": "n", "uid": "p1"}, "spec": {"serviceAccountName": "bot"}});
        let pod: Pod = serde_json::from_value(pod).unwrap();
        let projection = json!({"signerName": "example.com/a", "keyType": "ED25519", "maxExpirationSeconds": 3600,
            "userAnnotations": {"example.com/b": "c"}});
        let projection: PodCertificateProjection = serde_json::from_value(projection).unwrap();
        let wanted = (0..sources).map(|index| (("v".to_owned(), index), &projection)).collect();
        let now = RENEW_AT.parse::<Timestamp>().unwrap() + SignedDuration::from_mins(minutes);
        let errors = self.0.ensure(&Requester { client: &api.client(), node_name: "n1", pod: &pod }, wanted, now).await;
        Synced {
            created: api.writes().into_iter().map(|write| write.body).collect(),
            errors: errors.into_iter().map(|(_, error)| error).collect(),
            events: self.0.new_warnings(now).iter().map(|(reason, message)| format!("{reason}: {message}")).collect(),
        }
    }

    fn credential(&self) -> Option<(String, String)> {
        self.0.get(&("v".to_owned(), 0)).ok().map(|credential| (credential.key.clone(), credential.chain.clone()))
    }

    /// A pod whose first certificate was issued an hour before [`RENEW_AT`].
    async fn with_certificate() -> Self {
        let mut syncs = Self::default();
        syncs.run(-60, None).await;
        syncs.run(-60, issued(1)).await;
        syncs
    }
}

fn api(status: Option<Value>) -> FakeApi {
    let resource = if status.is_some() { "podcertificaterequests" } else { "others" };
    FakeApi::new([
        // A tenant controls the size of `managedFields`, so they must not be decoded.
        ("serviceaccounts", json!({"metadata": {"name": "bot", "uid": "a1", "managedFields": "cannot be decoded"}})),
        ("nodes", json!({"metadata": {"name": "n1", "uid": "n2"}})),
        (resource, json!({"metadata": {"name": "req"}, "status": status})),
    ])
}

fn ended(outcome: &str) -> Value {
    json!({"conditions": [{"type": outcome, "status": "True", "reason": "Why", "message": "text", "lastTransitionTime": RENEW_AT}]})
}

fn issued(content: u8) -> Option<Value> {
    let mut status = ended("Issued");
    status["certificateChain"] = format!("a comment\n{}", pem::encode_certificate(&[content])).into();
    status["beginRefreshAt"] = RENEW_AT.into();
    status["notAfter"] = "2027-01-01T13:00:00Z".into();
    Some(status)
}

// proves: AG-15
#[tokio::test]
async fn a_certificate_is_requested_once_in_the_name_of_the_pod() {
    let mut syncs = Syncs::default();
    let Synced { mut created, errors, .. } = syncs.run(-60, None).await;
    assert_eq!((created.len(), errors.len(), syncs.credential()), (1, 0, None));
    assert_eq!(
        created[0]["metadata"]["ownerReferences"],
        json!([{"apiVersion": "v1", "kind": "Pod", "name": "p", "uid": "p1"}])
    );
    created[0]["spec"]["stubPKCS10Request"].take();
    let spec = json!({"signerName": "example.com/a", "maxExpirationSeconds": 3600, "stubPKCS10Request": null,
        "unverifiedUserAnnotations": {"example.com/b": "c"}, "podName": "p", "podUID": "p1", "serviceAccountName": "bot",
        "serviceAccountUID": "a1", "nodeName": "n1", "nodeUID": "n2"});
    assert_eq!(created[0]["spec"], spec);

    for status in [Some(json!({})), issued(1), None] {
        assert!(syncs.run(-1, status).await.created.is_empty());
    }
    assert_eq!(syncs.credential().unwrap().1, pem::encode_certificate(&[1]));
}

#[tokio::test]
async fn a_renewal_replaces_key_and_certificate_together() {
    let mut syncs = Syncs::with_certificate().await;
    let first = syncs.credential().unwrap();
    let begun = syncs.run(5, None).await;
    assert_eq!((begun.created.len(), begun.errors.len()), (1, 0));
    syncs.run(16, Some(json!({}))).await;
    assert_eq!(syncs.credential().as_ref(), Some(&first));

    syncs.run(16, issued(2)).await;
    let (key, chain) = syncs.credential().unwrap();
    assert_ne!(key, first.0);
    assert_eq!(chain, pem::encode_certificate(&[2]));
}

#[tokio::test]
async fn a_late_renewal_and_the_expiry_are_reported_once_and_do_not_fail_the_volume() {
    const LATE: &str =
        "CertificateOverdueForRefresh: PodCertificate refresh overdue: the signer has not issued a new certificate";
    const EXPIRED: &str = "CertificateExpired: PodCertificate expired";
    let mut syncs = Syncs::with_certificate().await;
    for (minutes, wanted) in [(5, None), (16, Some(LATE)), (17, None), (61, Some(EXPIRED)), (62, None)] {
        let Synced { errors, events, .. } = syncs.run(minutes, Some(json!({}))).await;
        assert!(errors.is_empty(), "{errors:?}");
        assert_eq!(events, wanted.as_slice(), "{minutes}");
    }
    assert_eq!(syncs.run(62, issued(2)).await.events, [LATE, EXPIRED], "the next certificate has the same times");
}

#[tokio::test]
async fn a_deleted_request_is_created_again_with_the_same_key() {
    let mut syncs = Syncs::default();
    let first = syncs.run(-60, None).await.created;
    assert_eq!(syncs.run(-45, None).await.created, first);
}

#[tokio::test]
async fn a_rejected_renewal_is_not_repeated_and_the_old_certificate_stays() {
    for (outcome, verb) in [("Denied", "was denied"), ("Failed", "failed")] {
        let mut syncs = Syncs::with_certificate().await;
        syncs.run(5, None).await;
        let message = format!(
            "PodCertificateRequest was permanently {}: reason=\"Why\" message=\"text\"",
            outcome.to_lowercase()
        );
        // The fake server names a new object after its resource.
        let event = format!(
            "{outcome}: PodCertificateRequest n/podcertificaterequests {verb}, reason=\"Why\", message=\"text\""
        );
        for (status, wanted) in [(Some(ended(outcome)), vec![event]), (None, vec![])] {
            let Synced { created, errors, events } = syncs.run(5, status).await;
            assert_eq!((created.len(), errors, events), (0, vec![message.clone()], wanted));
        }
        assert!(syncs.credential().is_some());
    }
}

#[tokio::test]
async fn a_failed_request_does_not_stop_the_other_sources() {
    let without_account = FakeApi::new([]);
    let errors = Syncs::default().run_with(&without_account, 3, 0).await.errors;
    assert_eq!((without_account.reads(), errors.len()), (3, 3));
    assert!(errors[0].starts_with("failed to get the service account"), "{errors:?}");
    let early = Syncs::with_certificate().await.run_with(&without_account, 1, 5).await;
    assert!(early.errors.is_empty() && early.events.is_empty(), "it is not overdue");
    let renewal = Syncs::with_certificate().await.run_with(&without_account, 1, 16).await;
    assert!(renewal.errors.is_empty(), "the volume keeps the old certificate");
    assert!(renewal.events[0].contains("overdue: failed to get the service account"), "{:?}", renewal.events);
}

#[tokio::test(start_paused = true)]
async fn sources_share_one_time_limit_and_take_turns_if_their_requests_hang() {
    let (api, mut syncs) = (api(None), Syncs::default());
    api.hang_at("podcertificaterequests");
    let start = tokio::time::Instant::now();
    syncs.run_with(&api, 3, 0).await;
    let created = syncs.run_with(&api, 3, 0).await.created;
    assert!(start.elapsed() < 3 * API_MAX);
    assert_ne!(created[0], created[1], "each source has its own key");
}

#[tokio::test]
async fn the_certificates_of_one_pod_are_limited() {
    let Synced { created, errors, .. } = Syncs::default().run_with(&api(None), CERTIFICATES_MAX + 2, 0).await;
    assert_eq!(created.len(), CERTIFICATES_MAX);
    assert_eq!(errors, ["the pod has more than 32 podCertificate sources"]);
}

#[tokio::test]
async fn openssl_reads_the_key_and_verifies_the_request_of_each_type() {
    let folder = tempfile::tempdir().unwrap();
    let openssl = |arguments: &str, content: &[u8]| {
        std::fs::write(folder.path().join("input"), content).unwrap();
        let mut command = std::process::Command::new("openssl");
        let output = command.args(arguments.split(' ')).arg("-in").arg(folder.path().join("input")).output().unwrap();
        assert!(output.status.success(), "{arguments}: {output:?}");
        String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
    };
    for (key_type, description) in [
        ("RSA3072", "3072 bit"),
        ("RSA4096", "4096 bit"),
        ("ECDSAP256", "P-256"),
        ("ECDSAP384", "P-384"),
        ("ECDSAP521", "P-521"),
        ("ED25519", "ED25519"),
    ] {
        let key = keys::generate("openssl", key_type).await.unwrap();
        assert!(openssl("pkey -noout -text_pub", key.pem.as_bytes()).contains(description), "{key_type}");
        let request = openssl("req -inform der -noout -verify -pubkey", &key.request);
        assert!(
            request.contains("verify OK") && request.contains(&openssl("pkey -pubout", key.pem.as_bytes())),
            "{request}"
        );
    }
    assert!(keys::generate("openssl", "DSA").await.is_err());
}
