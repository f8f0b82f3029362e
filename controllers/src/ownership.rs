//! Adopts the objects that match an owner's selector and have no controller, and releases those that no longer match it
//! (kube-controller-manager: `ControllerRefManager`).

use crate::objects::{charge_comparison, controller_of, controller_reference, is_terminating, name, uid};
use api_client::Cached;
use api_client::selector::{matches_labels, selector_size};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use kube::api::{Patch, PatchParams};
use kube::core::Status;
use kube::{Api, Resource};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use std::fmt::Debug;
use std::sync::Arc;

/// Decision about one candidate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Claim {
    /// It belongs to the owner.
    Keep,
    /// It matches and has no controller.
    Adopt,
    /// It belongs to the owner but no longer matches.
    Release,
    /// It does not belong to the owner.
    Ignore,
}

/// Decides about one candidate in the owner's namespace.
pub(crate) fn claim<O: Resource, K: Resource>(owner: &O, selector: Option<&LabelSelector>, candidate: &K) -> Claim {
    let meta = candidate.meta();
    let matches = matches_labels(selector, meta.labels.as_ref());
    match controller_of(meta) {
        Some(reference) if reference.uid != uid(owner.meta()) => Claim::Ignore,
        Some(_) if matches => Claim::Keep,
        Some(_) if is_terminating(owner.meta()) => Claim::Ignore,
        Some(_) => Claim::Release,
        None if !matches || is_terminating(owner.meta()) || is_terminating(meta) => Claim::Ignore,
        None => Claim::Adopt,
    }
}

/// Decides about all candidates, adopts and releases them on the server, and returns those that belong to `owner` now.
/// Before the first adoption the owner is read from the server, because an informer may still show a deleted one, and the
/// objects that it adopts would be garbage-collected.
///
/// # Errors
/// The owner is gone, replaced or being deleted, or the server rejected an adoption or a release for another reason than
/// that the object is gone or changed.
pub(crate) async fn claim_all<O, K>(
    owner: &O,
    owners: &Api<O>,
    selector: Option<&LabelSelector>,
    candidates: Vec<Arc<K>>,
    api: &Api<K>,
) -> Result<Vec<Arc<K>>, kube::Error>
where
    O: Resource<DynamicType = ()> + Clone + DeserializeOwned + Debug,
    K: Cached,
{
    claim_all_with_finalizer(owner, owners, selector, candidates, api, None).await
}

/// As [`claim_all`]. Adopted objects get the finalizer, and released ones lose it.
///
/// # Errors
/// As [`claim_all`].
pub(crate) async fn claim_all_with_finalizer<O, K>(
    owner: &O,
    owners: &Api<O>,
    selector: Option<&LabelSelector>,
    candidates: Vec<Arc<K>>,
    api: &Api<K>,
    finalizer: Option<&str>,
) -> Result<Vec<Arc<K>>, kube::Error>
where
    O: Resource<DynamicType = ()> + Clone + DeserializeOwned + Debug,
    K: Cached,
{
    let mut claimed = Vec::with_capacity(candidates.len());
    let mut may_adopt = false;
    let size = selector_size(selector);
    for candidate in candidates {
        // Lets other tasks run: most candidates need no request, and the selector can be long.
        charge_comparison(size).await;
        match claim(owner, selector, candidate.as_ref()) {
            Claim::Ignore => {}
            Claim::Keep => claimed.push(candidate),
            Claim::Adopt => {
                if !may_adopt {
                    check_live(owner, owners).await?;
                    may_adopt = true;
                }
                let mut changes = json!({ "ownerReferences": [controller_reference(owner)] });
                if let Some(finalizer) = finalizer {
                    changes["finalizers"] = json!([finalizer]);
                }
                if let Some(mut adopted) = patch_metadata(api, candidate.as_ref(), changes).await? {
                    adopted.trim();
                    claimed.push(Arc::new(adopted));
                }
            }
            Claim::Release => {
                let mut changes = json!({ "ownerReferences": [{ "$patch": "delete", "uid": uid(owner.meta()) }] });
                if let Some(finalizer) = finalizer {
                    changes["$deleteFromPrimitiveList/finalizers"] = json!([finalizer]);
                }
                match patch_metadata(api, candidate.as_ref(), changes).await {
                    // As in kube-controller-manager: the object can have been replaced, and does not count for its owner anyway.
                    Err(kube::Error::Api(status)) if status.code == 422 => {}
                    outcome => drop(outcome?),
                }
            }
        }
    }
    Ok(claimed)
}

/// Fails if a workload would release an object that it is about to create, and so create further ones without end. Validation compares
/// the selector only with the template, but controllers add labels. kube-controller-manager has no such check.
pub(crate) async fn check_selected(selector: Option<&LabelSelector>, new: &impl Resource) -> Result<(), kube::Error> {
    charge_comparison(selector_size(selector)).await;
    if matches_labels(selector, new.meta().labels.as_ref()) {
        return Ok(());
    }
    let message = "the selector excludes a label that the controller adds, such as a hash or an index";
    Err(kube::Error::Api(Status::failure(message, "Invalid").with_code(422).boxed()))
}

/// Reads the owner from the server and fails unless it is the same object and is not being deleted.
pub(crate) async fn check_live<O>(owner: &O, owners: &Api<O>) -> Result<(), kube::Error>
where
    O: Resource<DynamicType = ()> + Clone + DeserializeOwned + Debug,
{
    let own = name(owner.meta());
    let live = owners.get_metadata(own).await?.metadata;
    let problem = match live.deletion_timestamp {
        _ if uid(&live) != uid(owner.meta()) => "was replaced by another object of that name",
        Some(_) => "is being deleted",
        None => return Ok(()),
    };
    let message = format!("{} {own:?} cannot adopt: it {problem}", O::kind(&()));
    Err(kube::Error::Api(Status::failure(&message, "Conflict").with_code(409).boxed()))
}

/// Changes an object's metadata by a strategic merge patch. Returns `None` if the object is gone or has changed, which the
/// watch will show. 422 is an error, because admission policies deny with it.
async fn patch_metadata<K>(api: &Api<K>, object: &K, mut changes: Value) -> Result<Option<K>, kube::Error>
where
    K: Resource + Clone + DeserializeOwned + Debug,
{
    changes["uid"] = json!(uid(object.meta()));
    let patch = json!({ "metadata": changes });
    match api.patch(name(object.meta()), &PatchParams::default(), &Patch::Strategic(patch)).await {
        Ok(object) => Ok(Some(object)),
        failed => crate::objects::ignore_gone_or_changed(failed).map(|()| None),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use k8s_openapi::api::apps::v1::ReplicaSet;
    use k8s_openapi::api::core::v1::Pod;

    #[test]
    fn a_candidate_is_kept_adopted_released_or_ignored() {
        let owner: ReplicaSet = serde_json::from_value(json!({"metadata": {"name": "o", "uid": "me"}})).unwrap();
        let selector: LabelSelector = serde_json::from_value(json!({"matchLabels": {"app": "web"}})).unwrap();
        let pod = |app: &str, owner: Option<&str>| -> Pod {
            let owners: Vec<_> = owner
                .map(|uid| json!({"apiVersion": "apps/v1", "kind": "ReplicaSet", "name": "o", "uid": uid, "controller": true}))
                .into_iter()
                .collect();
            serde_json::from_value(
                json!({"metadata": {"name": "p", "labels": {"app": app}, "ownerReferences": owners}}),
            )
            .unwrap()
        };
        for (app, reference, expected) in [
            ("web", Some("me"), Claim::Keep),
            ("db", Some("me"), Claim::Release),
            ("web", Some("other"), Claim::Ignore),
            ("web", None, Claim::Adopt),
            ("db", None, Claim::Ignore),
        ] {
            assert_eq!(claim(&owner, Some(&selector), &pod(app, reference)), expected, "{app} {reference:?}");
        }
    }

    #[tokio::test]
    async fn adopted_objects_are_trimmed_like_those_of_informers() {
        let owner = json!({"metadata": {"name": "o", "uid": "me"}});
        let pod = json!({"metadata": {"name": "p", "uid": "p", "managedFields": [{"manager": "m"}]}});
        let server = api_client::testing::Server::with([
            ("/apis/apps/v1/namespaces/a/replicasets/o", owner.clone()),
            ("/api/v1/namespaces/a/pods/p", pod.clone()),
        ]);
        let (owner, pod): (ReplicaSet, Pod) = (crate::testing::typed(owner), crate::testing::typed(pod));
        let (owners, pods) = (Api::namespaced(server.client(), "a"), Api::namespaced(server.client(), "a"));
        let all = LabelSelector::default();
        let claimed = claim_all(&owner, &owners, Some(&all), vec![Arc::new(pod)], &pods).await.unwrap();
        assert_eq!(claimed[0].metadata.managed_fields, None);
    }

    #[tokio::test]
    async fn a_denied_adoption_is_an_error() {
        let owner = json!({"metadata": {"name": "o", "uid": "me"}});
        let server = api_client::testing::Server::with([("/apis/apps/v1/namespaces/a/replicasets/o", owner.clone())]);
        let owner: ReplicaSet = crate::testing::typed(owner);
        let pod: Arc<Pod> = Arc::new(crate::testing::typed(json!({"metadata": {"name": "p", "uid": "p"}})));
        for (code, is_webhook, is_error) in [(422, false, true), (404, true, true), (404, false, false)] {
            let own = server.clone();
            let client = crate::testing::client_with(&server, move |method, _| match is_webhook {
                true => own.deny_requests((method == "PATCH").then_some(code)),
                false => own.fail_requests((method == "PATCH").then_some(code)),
            });
            let (owners, pods) = (Api::namespaced(client.clone(), "a"), Api::namespaced(client, "a"));
            let outcome =
                claim_all(&owner, &owners, Some(&LabelSelector::default()), vec![Arc::clone(&pod)], &pods).await;
            assert_eq!(outcome.is_err(), is_error, "{code} {is_webhook}");
        }
    }
}
