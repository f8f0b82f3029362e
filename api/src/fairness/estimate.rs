//! Estimates the seats of a request from the size of the objects that a list reads, or the number of watches that a write notifies.

use super::flow::Flow;
use super::watches::{NODE_NAME, Watches, selected_node};
use crate::filters::request_info::{RequestInfo, Verb};
use crate::registry::Registry;
use api_machinery::flowcontrol::Work;
use api_storage::ResourceStore;

pub(super) fn work(info: &RequestInfo, flow: &Flow, registry: &Registry, watches: &Watches) -> Work {
    let seats_max = flow.level().request_seats_max();
    match info.verb() {
        Verb::List => Work::list(listed_bytes(info, registry), seats_max),
        Verb::Watch if begins_with_list(info) => Work::list(listed_bytes(info, registry), seats_max),
        // The token of a service account is not stored, so no watch gets an event.
        Verb::Create if info.resource() == "serviceaccounts" && info.subresource() == "token" => Work::default(),
        Verb::Create | Verb::Update | Verb::Patch | Verb::Delete if info.is_resource() => {
            let watches = watches.interested(info);
            flow.metrics.watches(watches);
            Work::write(watches, seats_max)
        }
        _ => Work::default(),
    }
}

/// True if a watch sends the current objects first.
fn begins_with_list(info: &RequestInfo) -> bool {
    let query = info.query();
    query.flag("sendInitialEvents") == Some(true) || matches!(query.revision(), Ok(None | Some(0)))
}

/// The total length of the objects that a list processes. 0 if it is not known, as for resources that are not served.
fn listed_bytes(info: &RequestInfo, registry: &Registry) -> u64 {
    let snapshot = registry.snapshot();
    let kind = snapshot.kinds().stored(info.group(), info.resource());
    let Some(store) = kind.and_then(|kind| kind.store().ok()) else { return 0 };
    objects(info, store) * store.average_object_bytes().unwrap_or_default()
}

/// The number of objects that a list processes.
fn objects(info: &RequestInfo, store: &ResourceStore) -> u64 {
    if !info.authorized_name().is_empty() {
        return 1;
    }
    if let Some(pods) = indexed_node(info).and_then(|node| store.members(NODE_NAME, &node)) {
        return pods.count() as u64;
    }
    let stored = store.cached_objects().unwrap_or_default();
    objects_max(info).map_or(stored, |limit| stored.min(limit))
}

/// The `limit` of a request, if it bounds the number of objects that are processed.
fn objects_max(info: &RequestInfo) -> Option<u64> {
    let query = info.query();
    let is_filtered = ["labelSelector", "fieldSelector"].iter().any(|name| !query.text(name).is_empty());
    // Watches and lists with `resourceVersion=0` ignore the limit.
    let is_ignored = info.verb() == Verb::Watch || query.revision() == Ok(Some(0));
    match query.number("limit") {
        Ok(Some(limit)) if limit > 0 && !is_filtered && !is_ignored => Some(limit.unsigned_abs()),
        _ => None,
    }
}

/// The node whose pods a list reads from the index of the cache. A list at an older revision may read all pods from the store.
fn indexed_node(info: &RequestInfo) -> Option<String> {
    let query = info.query();
    let is_current = matches!(query.revision(), Ok(None | Some(0))) && query.text("continue").is_empty();
    selected_node(info).filter(|_| is_current)
}

#[cfg(test)]
mod tests {
    use super::*;
    use ::http::Method;

    fn pods(query: &str) -> RequestInfo {
        RequestInfo::from_parts(&Method::GET, "/api/v1/pods", query).expect("a good path")
    }

    #[test]
    fn a_limit_that_the_handler_ignores_does_not_lower_the_estimate() {
        for (query, expected) in [
            ("limit=1", Some(1)),
            ("limit=1&resourceVersion=07", Some(1)),
            ("limit=1&resourceVersion=0", None),
            ("limit=1&resourceVersion=00", None),
            ("limit=1&watch=1", None),
        ] {
            assert_eq!(objects_max(&pods(query)), expected, "{query}");
        }
    }

    #[test]
    fn a_watch_from_revision_zero_in_any_spelling_is_estimated_as_a_list() {
        for (revision, expected) in [("", true), ("0", true), ("00", true), ("07", false)] {
            let info = pods(&format!("watch=1&resourceVersion={revision}"));
            assert_eq!(begins_with_list(&info), expected, "{revision}");
        }
    }

    #[test]
    fn only_a_list_of_the_current_pods_of_one_node_is_estimated_by_the_index() {
        for (resource, query, expected) in [
            ("pods", "fieldSelector=spec.nodeName%3Dn&limit=500", Some("n")),
            ("pods", "fieldSelector=spec.nodeName%3Dn&resourceVersion=0", Some("n")),
            ("pods", "fieldSelector=spec.nodeName%3Dn&resourceVersion=7&resourceVersionMatch=Exact", None),
            ("pods", "fieldSelector=spec.nodeName%3Dn&continue=x", None),
            ("pods", "fieldSelector=spec.nodeName!%3Dn", None),
            ("pods", "fieldSelector=spec.nodeName%3D", None),
            ("pods", "", None),
            ("services", "fieldSelector=spec.nodeName%3Dn", None),
        ] {
            let path = format!("/api/v1/{resource}");
            let info = RequestInfo::from_parts(&Method::GET, &path, query).expect("a good path");
            assert_eq!(indexed_node(&info).as_deref(), expected, "{resource}?{query}");
        }
    }
}
