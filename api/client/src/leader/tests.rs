//! Terms of leadership against a server in memory, with a paused clock.

use super::*;
use crate::testing::Server;
use serde_json::{Value, json};

const LEASE: &str = "/apis/coordination.k8s.io/v1/namespaces/kube-system/leases/test";

fn held_by(holder: &str) -> LeaseSpec {
    claim(&LeaseSpec::default(), holder, Timestamp::UNIX_EPOCH)
}

fn lease(spec: &LeaseSpec) -> Value {
    json!({"apiVersion": "coordination.k8s.io/v1", "kind": "Lease", "metadata": {"name": "test"}, "spec": spec})
}

/// Competes as `me` and sends each term that begins to the returned channel.
fn compete(
    server: &Server,
    token: &CancellationToken,
) -> (impl Future<Output = ()>, tokio::sync::mpsc::Receiver<Term>) {
    let (begun, terms) = tokio::sync::mpsc::channel(8);
    let leases: Api<Lease> = Api::namespaced(server.client(), "kube-system");
    let election = Election { lease: "test", identity: "me".to_owned() };
    let running = run(leases, election, token.clone(), move |term: Term| {
        let begun = begun.clone();
        async move {
            let token = term.token.clone();
            begun.send(term).await.unwrap();
            token.cancelled().await;
        }
    });
    (running, terms)
}

// proves: OP-11
#[test]
fn a_lease_is_acquired_only_when_free_or_expired() {
    for (spec, seconds, expected) in [
        (LeaseSpec::default(), 0, true),
        (held_by("other"), 14, false),
        (held_by("other"), 15, true),
        (held_by(""), 0, true),
    ] {
        assert_eq!(may_acquire(&spec, Duration::from_secs(seconds)), expected, "{spec:?} after {seconds} s");
    }
}

#[test]
fn taking_over_a_lease_counts_as_a_transition_and_renewing_it_does_not() {
    let taken = claim(&held_by("other"), "me", Timestamp::UNIX_EPOCH);
    assert_eq!((taken.holder_identity.as_deref(), taken.lease_transitions), (Some("me"), Some(1)));
    assert_eq!(claim(&taken, "me", Timestamp::UNIX_EPOCH).lease_transitions, Some(1));
    assert_eq!(held_by("me").lease_transitions, Some(0));
}

#[tokio::test(start_paused = true)]
async fn a_leader_that_cannot_renew_stops_before_another_may_acquire_over() {
    let (server, token) = (Server::default(), CancellationToken::new());
    let (running, mut terms) = compete(&server, &token);
    let watched = async {
        let term = terms.recv().await.unwrap();
        // Renewals extend the term beyond the deadline of the first one.
        tokio::time::sleep(LEASE_DURATION * 2).await;
        assert_eq!((term.fence.check(), term.token.is_cancelled()), (Ok(()), false));
        server.fail_requests(Some(500));
        let rejected = Instant::now();
        term.token.cancelled().await;
        assert!(rejected.elapsed() <= RENEW_DEADLINE, "{:?}", rejected.elapsed());
        assert_eq!(term.fence.check(), Err(NotLeading));
        server.fail_requests(None);
        assert!(terms.recv().await.is_some(), "it competes again");
        token.cancel();
    };
    tokio::join!(running, watched);
    assert_eq!(server.get(LEASE).unwrap()["spec"]["holderIdentity"], "", "released for the next one");
}

#[tokio::test(start_paused = true)]
async fn a_process_that_was_stopped_for_too_long_no_longer_leads() {
    let (server, token) = (Server::default(), CancellationToken::new());
    let (running, mut terms) = compete(&server, &token);
    let watched = async {
        let term = terms.recv().await.unwrap();
        server.requests();
        // Another candidate takes over while this process does not run.
        server.put(LEASE, lease(&held_by("other")));
        tokio::time::advance(LEASE_DURATION).await;
        assert_eq!(term.fence.check(), Err(NotLeading), "closed before any task noticed");
        term.token.cancelled().await;
        token.cancel();
    };
    tokio::join!(running, watched);
    assert_eq!(server.get(LEASE).unwrap()["spec"]["holderIdentity"], "other");
    assert_eq!(server.writes(), [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn a_term_ends_when_another_candidate_holds_the_lease_but_not_on_other_changes() {
    let (server, token) = (Server::default(), CancellationToken::new());
    let (running, mut terms) = compete(&server, &token);
    let watched = async {
        let term = terms.recv().await.unwrap();
        let mut annotated = server.get(LEASE).unwrap();
        annotated["metadata"]["annotations"] = json!({"by": "a person"});
        server.put(LEASE, annotated);
        tokio::time::sleep(RETRY_PERIOD * 2).await;
        assert_eq!((term.fence.check(), term.token.is_cancelled()), (Ok(()), false));
        server.put(LEASE, lease(&held_by("other")));
        tokio::time::timeout(RETRY_PERIOD * 2, term.token.cancelled()).await.unwrap();
        assert_eq!(term.fence.check(), Err(NotLeading));
        token.cancel();
    };
    tokio::join!(running, watched);
}

#[tokio::test(start_paused = true)]
async fn reads_extend_a_term_until_they_fail_or_show_another_holder() {
    for is_taken in [false, true] {
        // Renewals and reads have separate servers, so that they can fail separately.
        let (server, token) = (Server::default(), CancellationToken::new());
        let readable = Server::with([(LEASE, lease(&held_by("me")))]);
        let leases: Api<Lease> = Api::namespaced(readable.client(), "kube-system");
        let (running, mut terms) = compete(&server, &token);
        let watched = async {
            let term = terms.recv().await.unwrap();
            server.fail_requests(Some(500));
            let _ = tokio::time::timeout(LEASE_DURATION * 4, term.extend_by_reads(&leases, "test", "me")).await;
            assert_eq!((term.fence.check(), term.token.is_cancelled()), (Ok(()), false));
            let limit = if is_taken {
                readable.put(LEASE, lease(&held_by("other")));
                RETRY_PERIOD
            } else {
                readable.fail_requests(Some(500));
                RENEW_DEADLINE
            };
            let _ = tokio::time::timeout(limit, term.extend_by_reads(&leases, "test", "me")).await;
            assert_eq!(term.fence.check(), Err(NotLeading));
            term.token.cancelled().await;
            token.cancel();
        };
        tokio::join!(running, watched);
    }
}

#[tokio::test(start_paused = true)]
async fn a_term_reports_that_the_former_holder_did_not_release_the_lease() {
    for (holder, follows_expiry) in [("other", true), ("", false), ("me", false)] {
        let (server, token) = (Server::with([(LEASE, lease(&held_by(holder)))]), CancellationToken::new());
        let (running, mut terms) = compete(&server, &token);
        let watched = async {
            assert_eq!(terms.recv().await.unwrap().follows_expiry, follows_expiry, "{holder}");
            token.cancel();
        };
        tokio::join!(running, watched);
    }
}
