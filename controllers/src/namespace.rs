//! Namespace controller: deletes the contents of a terminating namespace and then its finalizer (kube-controller-manager:
//! `pkg/controller/namespace`).
//!
//! Discovery returns the kinds to delete, so that kinds added later are included. Pods and Jobs are deleted first. The other
//! objects are deleted when no pod is left, since pods may still use them. The namespace is read from the server each time: an informer
//! may still show a deleted namespace when a new one of the same name exists.

mod empty;
pub mod plan;

use crate::Context;
use crate::objects::{is_terminating, uid};
use api_client::worker::{self, Next};
use api_client::{Delta, Key, Queue};
use k8s_openapi::api::core::v1::{Namespace, NamespaceSpec};
use kube::{Api, Client};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

const NAME: &str = "namespace-controller";
/// Namespaces reconciled at a time (kube-controller-manager: 10).
const WORKERS: usize = 10;
/// Time between the start of a deletion and the removal of the finalizer, even if the namespace is empty. Another API server
/// may not know of the deletion yet, and a create that was admitted before may not have reached the store
/// (kube-controller-manager: `namespaceDeletionGracePeriod`). Objects created in a removed namespace would never be deleted.
const GRACE_PERIOD: Duration = Duration::from_secs(5);
/// Shortest and longest time between two attempts to empty a namespace. In between, it is a tenth of the time since the
/// deletion began.
const RETRY_MIN: Duration = Duration::from_secs(1);
const RETRY_MAX: Duration = Duration::from_secs(15);
/// Longest time after a failed request (kube-controller-manager: the same).
const BACKOFF_MAX: Duration = Duration::from_secs(60);

/// Time at which each namespace was first seen to be terminating, by uid.
type DeletionTimes = Arc<Mutex<HashMap<String, Instant>>>;

pub fn start(context: &Context) {
    let queue = Queue::with_backoff_max("namespace", BACKOFF_MAX);
    let (keys, deletion_times) = (queue.clone(), DeletionTimes::default());
    let own = Arc::clone(&deletion_times);
    context.informers.namespaces.on_change(move |delta| {
        let meta = &delta.object().metadata;
        if matches!(delta, Delta::Deleted(_)) {
            own.lock().remove(uid(meta));
        } else if is_terminating(meta) {
            own.lock().entry(uid(meta).to_owned()).or_insert_with(Instant::now);
            keys.add(Key::of(delta.object().as_ref()));
        }
    });
    let client = (context.client_for)(NAME);
    worker::start(&queue, WORKERS, &context.supervisor, move |key| {
        let (client, deletion_times) = (client.clone(), Arc::clone(&deletion_times));
        async move { reconcile(&client, &key.name, &deletion_times).await }
    });
}

async fn reconcile(client: &Client, name: &str, deletion_times: &DeletionTimes) -> Result<Next, kube::Error> {
    let Some(namespace) = Api::<Namespace>::all(client.clone()).get_opt(name).await? else { return Ok(Next::Wait) };
    // Without this controller's finalizer, the namespace is removed as soon as all other finalizers are.
    if !is_terminating(&namespace.metadata) || !namespace.spec.as_ref().is_some_and(has_our_finalizer) {
        return Ok(Next::Wait);
    }
    let began_at = Instant::now();
    let findings = empty::empty(client, &namespace).await;
    if let Err(error) = empty::report(client, &namespace, &findings).await {
        tracing::warn!(namespace = name, %error, "failed to write the conditions of a terminating namespace");
    }
    // If the informer has not shown this namespace yet, its event will queue the key again.
    let Some(deleted_at) = deletion_times.lock().get(uid(&namespace.metadata)).copied() else {
        return Ok(Next::Wait);
    };
    let age = deleted_at.elapsed();
    if !findings.is_empty() {
        return Ok(Next::After((age / 10).clamp(RETRY_MIN, RETRY_MAX)));
    }
    // An attempt that began in the grace period may have missed objects that were created after its lists. Only a later
    // attempt may finalize.
    if began_at < deleted_at + GRACE_PERIOD {
        return Ok(Next::After(GRACE_PERIOD.saturating_sub(age)));
    }
    empty::finalize(client, &namespace).await.map(|()| Next::Wait)
}

fn has_our_finalizer(spec: &NamespaceSpec) -> bool {
    spec.finalizers.iter().flatten().any(|finalizer| finalizer == empty::FINALIZER)
}

#[cfg(test)]
mod tests {
    use super::*;
    use api_client::testing::Server;
    use kube::client::Body;
    use serde_json::json;
    use tower::ServiceExt;

    const NAMESPACE: &str = "/api/v1/namespaces/a";

    /// A server with a namespace, one ConfigMap in it, and the discovery of ConfigMaps.
    fn server(uid: &str, deleted: bool) -> Server {
        let kind = json!({"resource": "configmaps", "responseKind": {"kind": "ConfigMap"}, "scope": "Namespaced",
            "verbs": ["list", "deletecollection"]});
        let core = json!({"items": [{"versions": [{"version": "v1", "resources": [kind]}]}]});
        let mut metadata = json!({"name": "a", "uid": uid});
        if deleted {
            metadata["deletionTimestamp"] = json!("2026-01-01T00:00:00Z");
        }
        let namespace = json!({"apiVersion": "v1", "kind": "Namespace", "metadata": metadata, "spec": {"finalizers": ["kubernetes"]}});
        let map = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "m", "namespace": "a"}});
        Server::with([
            ("/api", core),
            ("/apis", json!({"items": []})),
            (NAMESPACE, namespace),
            ("/api/v1/namespaces/a/configmaps/m", map),
        ])
    }

    fn server_without_deletecollection() -> Server {
        let server = server("u", true);
        let mut core = server.get("/api").unwrap();
        core["items"][0]["versions"][0]["resources"][0]["verbs"] = json!(["list", "delete"]);
        server.put("/api", core);
        server
    }

    fn deletion_times(uid: &str) -> DeletionTimes {
        Arc::new(Mutex::new([(uid.to_owned(), Instant::now())].into()))
    }

    fn namespace(server: &Server) -> Namespace {
        crate::testing::typed(server.get(NAMESPACE).unwrap())
    }

    fn finalizers(server: &Server) -> serde_json::Value {
        server.get(NAMESPACE).unwrap()["spec"]["finalizers"].clone()
    }

    #[tokio::test(start_paused = true)]
    async fn a_new_namespace_with_the_name_of_a_deleted_one_keeps_its_objects() {
        let server = server("new", false);
        // The informer showed a terminating namespace of this name.
        assert_eq!(reconcile(&server.client(), "a", &deletion_times("old")).await.unwrap(), Next::Wait);
        assert_eq!(server.writes(), [""; 0]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_namespace_that_is_replaced_while_it_is_emptied_keeps_its_objects() {
        let (server, new) = (server("old", true), server("new", false).get(NAMESPACE).unwrap());
        let own = server.clone();
        let client = crate::testing::client_with(&server, move |_, path| {
            if path.ends_with("/configmaps") {
                own.put(NAMESPACE, new.clone());
            }
        });
        reconcile(&client, "a", &deletion_times("old")).await.unwrap();
        assert!(server.get("/api/v1/namespaces/a/configmaps/m").is_some());
        assert_eq!(finalizers(&server), json!(["kubernetes"]));
    }

    // proves: CT-10
    #[tokio::test(start_paused = true)]
    async fn an_empty_namespace_is_kept_for_the_grace_period() {
        let (server, deletion_times) = (server("u", true), deletion_times("u"));
        let client = server.client();
        let next = reconcile(&client, "a", &deletion_times).await.unwrap();
        assert_eq!((next, finalizers(&server)), (Next::After(GRACE_PERIOD), json!(["kubernetes"])));
        let late = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "late", "namespace": "a"}});
        server.put("/api/v1/namespaces/a/configmaps/late", late);
        tokio::time::advance(GRACE_PERIOD).await;
        assert_eq!(reconcile(&client, "a", &deletion_times).await.unwrap(), Next::Wait);
        assert_eq!(server.get(NAMESPACE), None);
        assert_eq!(server.get("/api/v1/namespaces/a/configmaps/late"), None);
    }

    #[tokio::test(start_paused = true)]
    async fn an_attempt_that_began_in_the_grace_period_does_not_remove_the_namespace() {
        let (server, deletion_times) = (server("u", true), deletion_times("u"));
        let (client, _) = crate::testing::slow_client(&server);
        tokio::time::advance(GRACE_PERIOD - Duration::from_secs(2)).await;
        let next = reconcile(&client, "a", &deletion_times).await.unwrap();
        assert_eq!((next, server.get(NAMESPACE).is_some()), (Next::After(Duration::ZERO), true));
        reconcile(&client, "a", &deletion_times).await.unwrap();
        assert_eq!(server.get(NAMESPACE), None);
    }

    #[tokio::test(start_paused = true)]
    async fn a_deletion_that_is_rejected_with_404_keeps_the_namespace() {
        let (server, deletion_times) = (server("u", true), deletion_times("u"));
        let own = server.clone();
        let client = crate::testing::client_with(&server, move |method, _| {
            own.fail_requests((method == "DELETE").then_some(404))
        });
        tokio::time::advance(GRACE_PERIOD).await;
        assert_eq!(reconcile(&client, "a", &deletion_times).await.unwrap(), Next::After(RETRY_MIN));
        assert_eq!(finalizers(&server), json!(["kubernetes"]));
    }

    #[tokio::test]
    async fn an_object_whose_deletion_is_rejected_with_405_is_reported() {
        let server = server_without_deletecollection();
        let own = server.clone();
        let client = crate::testing::client_with(&server, move |method, _| {
            own.fail_requests((method == "DELETE").then_some(405))
        });
        assert_eq!(empty::empty(&client, &namespace(&server)).await.deletion.len(), 1);
    }

    #[tokio::test(start_paused = true)]
    async fn objects_of_a_kind_without_deletecollection_are_deleted_one_by_one() {
        let server = server_without_deletecollection();
        reconcile(&server.client(), "a", &deletion_times("u")).await.unwrap();
        assert_eq!(server.writes()[0], "DELETE /api/v1/namespaces/a/configmaps/m");
    }

    #[tokio::test]
    async fn objects_are_deleted_one_by_one_if_deletecollection_is_announced_but_not_served() {
        for code in [404, 405] {
            let server = server("u", true);
            let own = server.clone();
            let client = crate::testing::client_with(&server, move |method, path| {
                own.fail_requests((method == "DELETE" && path.ends_with("/configmaps")).then_some(code))
            });
            assert!(empty::empty(&client, &namespace(&server)).await.is_empty(), "{code}");
            assert_eq!(server.get("/api/v1/namespaces/a/configmaps/m"), None);
        }
    }

    #[tokio::test]
    async fn an_empty_first_page_is_not_taken_for_an_empty_kind() {
        let server = server("u", true);
        server.put(&format!("{NAMESPACE}/configmaps/held"), json!({"metadata": {"name": "held", "finalizers": ["f"]}}));
        let service = server.service();
        let service = tower::service_fn(move |request: http::Request<Body>| {
            let service = service.clone();
            async move {
                if !request.uri().query().unwrap_or_default().contains("limit=") {
                    return service.oneshot(request).await;
                }
                let page = json!({"metadata": {"continue": "next"}, "items": []});
                Ok(http::Response::new(Body::from(serde_json::to_vec(&page)?)))
            }
        });
        let findings = empty::empty(&Client::new(service, "a"), &namespace(&server)).await;
        assert_eq!(findings.remaining.into_values().collect::<Vec<_>>(), [1]);
    }

    #[tokio::test]
    async fn the_deleted_objects_of_a_namespace_are_read_in_pieces() {
        let server = server("u", true);
        let (client, maps) = (server.client(), "/api/v1/namespaces/a/configmaps");
        let findings =
            crate::testing::assert_reads_in_pieces(&server, maps, empty::empty(&client, &namespace(&server))).await;
        assert!(findings.is_empty());
    }

    #[tokio::test]
    async fn only_the_first_names_of_very_many_finalizers_are_kept() {
        let server = server("u", true);
        let names: Vec<String> = (0..300).rev().map(|number| format!("example.com/{number:03}")).collect();
        for name in ["m", "n"] {
            let metadata = json!({"name": name, "namespace": "a", "finalizers": names});
            let path = format!("{NAMESPACE}/configmaps/{name}");
            server.put(path.as_str(), json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata}));
        }
        let findings = empty::empty(&server.client(), &namespace(&server)).await;
        assert_eq!(findings.finalizers.len(), 256);
        assert!(findings.finalizers.contains_key("example.com/000"));
        assert!(findings.finalizers.values().all(|count| *count == 2));
    }

    #[tokio::test(start_paused = true)]
    async fn a_namespace_is_removed_although_its_status_cannot_be_written() {
        let (server, deletion_times) = (server("u", true), deletion_times("u"));
        let own = server.clone();
        let client = crate::testing::client_with(&server, move |_, path| {
            own.deny_requests(path.ends_with("/status").then_some(403));
        });
        tokio::time::advance(GRACE_PERIOD).await;
        assert_eq!(reconcile(&client, "a", &deletion_times).await.unwrap(), Next::Wait);
        assert!(server.writes().last().unwrap().ends_with("/finalize"));
    }

    #[tokio::test]
    async fn a_kind_whose_list_is_announced_but_not_served_counts_as_empty() {
        for (code, is_empty) in [(405, true), (404, false), (503, false)] {
            let server = server("u", true);
            let own = server.clone();
            let client = crate::testing::client_with(&server, move |_, path| {
                own.fail_requests(path.ends_with("/configmaps").then_some(code));
            });
            assert_eq!(empty::empty(&client, &namespace(&server)).await.is_empty(), is_empty, "{code}");
        }
    }
}
