//! Deletes the contents of a namespace, and updates its conditions and its finalizer.

use super::plan::{self, Findings};
use crate::discover::{self, Kind};
use crate::objects::{error_message, ignore_gone_or_changed, name};
use api_client::lists;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Namespace;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ListMeta;
use kube::api::{Api, DeleteParams, DynamicObject, ListParams, PostParams};
use kube::core::{PartialObjectMeta, Request};
use kube::{Client, Error};
use serde::de::IgnoredAny;
use serde_json::{Value, json};

/// Finalizer that keeps a namespace until it is empty.
pub(super) const FINALIZER: &str = "kubernetes";

/// Remaining objects per kind whose finalizers are counted. Further objects are only counted themselves.
const LISTED_MAX: u32 = 500;
/// Maximum number of finalizers that the condition of a namespace names. The first ones in alphabetical order are kept.
const FINALIZER_NAMES_MAX: usize = 256;

/// Deletes all objects: first pods and Jobs, and the others when no pod is left. Returns the objects that remain and all errors.
///
/// Unlike in kube-controller-manager, Jobs do not wait for the pods. A Job with `backoffLimitPerIndex` keeps its finalizer on a deleted
/// pod until it has created a new one, which a terminating namespace rejects.
pub(super) async fn empty(client: &Client, namespace: &Namespace) -> Findings {
    let mut findings = Findings::default();
    let (mut kinds, gaps) = match discover::kinds_and_gaps(client).await {
        Ok(kinds) => kinds,
        Err(error) => {
            findings.discovery = Some(error_message(&error));
            return findings;
        }
    };
    kinds.retain(|kind| {
        kind.is_preferred
            && kind.namespaced
            && kind.supports("list")
            && (kind.supports("deletecollection") || kind.supports("delete"))
    });
    let (pods, others): (Vec<_>, Vec<_>) = kinds.iter().partition(|kind| is_resource(kind, "", "pods"));
    empty_kinds(client, namespace, pods, &mut findings).await;
    let pods_may_remain = !findings.is_empty();
    let others = others.into_iter().filter(|kind| !pods_may_remain || is_resource(kind, "batch", "jobs")).collect();
    empty_kinds(client, namespace, others, &mut findings).await;
    if !gaps.is_empty() {
        let failed: Vec<String> =
            gaps.iter().map(|gap| format!("{gap}: stale GroupVersion discovery: {gap}")).collect();
        findings.discovery = Some(format!(
            "Discovery failed for some groups, {} failing: unable to retrieve the complete list of server APIs: {}",
            gaps.len(),
            failed.join(", ")
        ));
    }
    findings
}

async fn empty_kinds(client: &Client, namespace: &Namespace, kinds: Vec<&Kind>, findings: &mut Findings) {
    for kind in kinds {
        if let Err(error) = empty_kind(client, namespace, kind, findings).await {
            findings.deletion.push(error_message(&error));
        }
    }
}

async fn empty_kind(client: &Client, emptied: &Namespace, kind: &Kind, findings: &mut Findings) -> Result<(), Error> {
    let namespace = name(&emptied.metadata);
    let api: Api<DynamicObject> = Api::namespaced_with(client.clone(), namespace, &kind.resource);
    let collection = Request::new(api.resource_url());
    let mut is_empty = true;
    match visit_first(client, &collection, 1, |_| is_empty = false).await {
        // A kind that cannot be listed counts as empty. Unlike in kube-controller-manager, 404 is an error: a CRD returns it if its
        // objects have just moved to another version.
        Err(Error::Api(status)) if status.code == 405 => return Ok(()),
        outcome => drop(outcome?),
    }
    if is_empty {
        return Ok(());
    }
    // The kinds before this one can have taken long. Meanwhile an administrator can have removed the finalizer, and created a new
    // namespace with this name.
    if Api::<Namespace>::all(client.clone()).get_metadata(namespace).await?.metadata.uid != emptied.metadata.uid {
        return Ok(());
    }
    if kind.supports("deletecollection") {
        let request = collection
            .delete_collection(&DeleteParams::background(), &ListParams::default())
            .map_err(Error::BuildRequest)?;
        // The response contains all deleted objects.
        match lists::for_each(client, request, |_: IgnoredAny| ()).await {
            // The server may lack the verb despite its discovery. These codes do not prove that the kind is gone, because a webhook
            // can reject a deletion with any code.
            Err(Error::Api(status)) if matches!(status.code, 404 | 405) => delete_each(&api).await?,
            outcome => outcome.map(drop)?,
        }
    } else {
        delete_each(&api).await?;
    }
    let (mut left, mut has_finalizers) = (0_usize, false);
    let count = |object: PartialObjectMeta<DynamicObject>| {
        left += 1;
        for finalizer in object.metadata.finalizers.unwrap_or_default() {
            has_finalizers = true;
            *findings.finalizers.entry(finalizer).or_default() += 1;
            if findings.finalizers.len() > FINALIZER_NAMES_MAX {
                findings.finalizers.pop_last();
            }
        }
    };
    let list = visit_first(client, &collection, LISTED_MAX, count).await?;
    let unlisted = list.remaining_item_count.and_then(|count| usize::try_from(count).ok()).unwrap_or(0);
    if left == 0 {
        return Ok(());
    }
    let (group, version, plural) = (&kind.resource.group, &kind.resource.version, &kind.resource.plural);
    findings.remaining.insert(format!("{plural}.{group}"), left + unlisted);
    // Pods need time to stop, and finalizers delay a deletion. Other objects must be gone by now.
    if !is_resource(kind, "", "pods") && !has_finalizers {
        findings.deletion.push(format!(
            "unexpected items still remain in namespace: {namespace} for gvr: {group}/{version}, Resource={plural}"
        ));
    }
    Ok(())
}

/// Visits the first page of a collection. A server may send an empty page before further ones; then all objects are visited.
async fn visit_first(
    client: &Client,
    collection: &Request,
    limit: u32,
    mut visit: impl FnMut(PartialObjectMeta<DynamicObject>),
) -> Result<ListMeta, Error> {
    let request = |params| collection.list_metadata(&params).map_err(Error::BuildRequest);
    let mut is_empty = true;
    let page = lists::for_each(client, request(ListParams::default().limit(limit))?, |object| {
        is_empty = false;
        visit(object);
    })
    .await?;
    if is_empty && page.continue_.as_ref().is_some_and(|token| !token.is_empty()) {
        return lists::for_each(client, request(ListParams::default())?, visit).await;
    }
    Ok(page)
}

/// Deletes the objects of a kind without `deletecollection`, as some extension API servers have.
async fn delete_each(api: &Api<DynamicObject>) -> Result<(), Error> {
    let mut params = ListParams::default().limit(LISTED_MAX);
    loop {
        let (objects, page) = lists::versions(api, &params).await?;
        for (key, _) in objects {
            ignore_gone_or_changed(api.delete(&key.name, &DeleteParams::background()).await)?;
        }
        match page.continue_.filter(|token| !token.is_empty()) {
            Some(token) => params = params.continue_token(&token),
            None => return Ok(()),
        }
    }
}

fn is_resource(kind: &Kind, group: &str, plural: &str) -> bool {
    kind.resource.group == group && kind.resource.plural == plural
}

/// Updates the conditions of the namespace, unless it already has those that follow from the findings.
pub(super) async fn report(client: &Client, namespace: &Namespace, findings: &Findings) -> Result<(), Error> {
    let status = namespace.status.clone().unwrap_or_default();
    let before = status.conditions.as_deref().unwrap_or_default();
    let Some(conditions) = plan::conditions(before, findings, Timestamp::now()) else { return Ok(()) };
    let mut changed = namespace.clone();
    changed.status.get_or_insert_default().conditions = Some(conditions);
    let api: Api<Namespace> = Api::all(client.clone());
    ignore_gone_or_changed(api.replace_status(name(&namespace.metadata), &PostParams::default(), &changed).await)
}

/// Removes the finalizer `kubernetes` through the subresource `finalize`, if this is still the same namespace.
pub(super) async fn finalize(client: &Client, emptied: &Namespace) -> Result<(), Error> {
    let path = format!("/api/v1/namespaces/{}", name(&emptied.metadata));
    let get = |path: &str| http::Request::get(path).body(Vec::new()).map_err(Error::HttpError);
    let mut object: Value = match client.request(get(&path)?).await {
        Ok(object) => object,
        Err(Error::Api(status)) if status.code == 404 => return Ok(()),
        Err(error) => return Err(error),
    };
    if object["metadata"]["uid"].as_str() != emptied.metadata.uid.as_deref() {
        return Ok(());
    }
    let finalizers = object["spec"]["finalizers"].as_array().cloned().unwrap_or_default();
    let kept: Vec<Value> = finalizers.into_iter().filter(|name| name != FINALIZER).collect();
    object["spec"]["finalizers"] = json!(kept);
    let body = serde_json::to_vec(&object).map_err(Error::SerdeError)?;
    let request = http::Request::put(format!("{path}/finalize")).header("content-type", "application/json");
    ignore_gone_or_changed(client.request::<Value>(request.body(body).map_err(Error::HttpError)?).await)
}
