//! Tests of the garbage collector's graph. `collecting` tests the controller against a server.

mod collecting;

use super::graph::{Action, FOREGROUND, Graph, ORPHAN, Owner, Wait, Work, decide};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};
use serde_json::json;

fn reference(uid: &str, blocks: bool) -> OwnerReference {
    serde_json::from_value(
        json!({"apiVersion": "v1", "kind": "X", "name": uid, "uid": uid, "blockOwnerDeletion": blocks}),
    )
    .unwrap()
}

fn meta(uid: &str, owners: &[OwnerReference], finalizer: Option<&str>) -> ObjectMeta {
    let mut meta: ObjectMeta =
        serde_json::from_value(json!({"name": uid, "uid": uid, "ownerReferences": owners})).unwrap();
    if let Some(finalizer) = finalizer {
        meta.finalizers = Some(vec![finalizer.to_owned()]);
        meta.deletion_timestamp = serde_json::from_value(json!("2026-01-01T00:00:00Z")).unwrap();
    }
    meta
}

fn graph(objects: &[(&str, &[OwnerReference], Option<&str>)]) -> Graph {
    let mut graph = Graph::default();
    for (uid, owners, finalizer) in objects {
        graph.observe("v1", "X", &meta(uid, owners, *finalizer));
    }
    graph
}

fn collect(uids: &[&str]) -> Vec<Work> {
    uids.iter().map(|uid| Work::Collect((*uid).to_owned())).collect()
}

// proves: CT-09
#[test]
fn the_states_of_its_owners_decide_about_an_object() {
    let decide = |a, b, has_dependents| decide(&[(reference("a", true), a), (reference("b", true), b)], has_dependents);
    for (a, b, has_dependents, expected) in [
        (Owner::Solid, Owner::Solid, false, Action::Keep),
        (Owner::Solid, Owner::Absent, false, Action::Unlink(vec!["b".into()])),
        (Owner::Solid, Owner::Waiting, false, Action::Unlink(vec!["b".into()])),
        (Owner::Absent, Owner::Absent, true, Action::Delete),
        (Owner::Waiting, Owner::Absent, true, Action::DeleteInForeground),
        (Owner::Waiting, Owner::Waiting, false, Action::Delete),
    ] {
        assert_eq!(decide(a, b, has_dependents), expected, "{a:?} {b:?} {has_dependents}");
    }
    assert_eq!(super::graph::decide(&[], true), Action::Keep, "an object without owners is never garbage");
}

#[test]
fn the_dependents_of_a_deleted_object_are_queued() {
    let mut graph = graph(&[("owner", &[], None), ("child", &[reference("owner", false)], None)]);
    assert_eq!(graph.forget("owner"), collect(&["child"]));
}

#[test]
fn a_dependent_with_an_unknown_owner_is_queued() {
    let mut graph = Graph::default();
    let child = meta("child", &[reference("missing", false)], None);
    assert_eq!(graph.observe("v1", "X", &child), collect(&["child"]));
}

#[test]
fn foreground_deletion_waits_for_the_dependents_that_block() {
    let mut graph = graph(&[
        ("owner", &[], None),
        ("blocks", &[reference("owner", true)], None),
        ("free", &[reference("owner", false)], None),
    ]);
    let owner = meta("owner", &[], Some(FOREGROUND));
    assert_eq!(graph.observe("v1", "X", &owner), collect(&["blocks", "free", "owner"]));
    assert_eq!(graph.wait("owner"), Wait::ForDependents);
    assert_eq!(graph.observe("v1", "X", &owner), collect(&["owner"]), "dependents are queued once");
    assert_eq!(graph.forget("blocks"), collect(&["owner"]));
    assert_eq!(graph.wait("owner"), Wait::Over);
}

#[test]
fn a_dependent_that_stops_blocking_frees_its_owner() {
    let mut graph = graph(&[("owner", &[], Some(FOREGROUND)), ("child", &[reference("owner", true)], None)]);
    assert_eq!(graph.wait("owner"), Wait::ForDependents);
    let work = graph.observe("v1", "X", &meta("child", &[reference("owner", false)], None));
    assert_eq!((work, graph.wait("owner")), (collect(&["child", "owner"]), Wait::Over));
}

#[test]
fn cycles_of_waiting_objects_are_found() {
    let waits = Some(FOREGROUND);
    let graph = graph(&[
        ("a", &[reference("c", true)], waits),
        ("b", &[reference("a", true)], waits),
        ("c", &[reference("b", true)], waits),
        ("outside", &[reference("a", true)], waits),
        ("itself", &[reference("itself", true)], waits),
        ("parent", &[], waits),
        ("child", &[reference("parent", true)], waits),
    ]);
    let cycle = |uid: &str| Wait::InCycle(vec![uid.to_owned()]);
    assert_eq!([graph.wait("a"), graph.wait("b"), graph.wait("c")], [cycle("b"), cycle("c"), cycle("a")]);
    assert_eq!(graph.wait("itself"), cycle("itself"));
    assert_eq!([graph.wait("parent"), graph.wait("child")], [Wait::ForDependents, Wait::Over]);
}

#[test]
fn orphaning_is_started_once() {
    let mut graph = graph(&[("owner", &[], None)]);
    let owner = meta("owner", &[], Some(ORPHAN));
    assert_eq!(graph.observe("v1", "X", &owner), [Work::Orphan("owner".into())]);
    assert_eq!(graph.observe("v1", "X", &owner), []);
}

#[test]
fn an_object_in_another_namespace_is_not_the_owner() {
    let within = |uid: &str, namespace: &str, owners: &[OwnerReference]| {
        let mut meta = meta(uid, owners, None);
        meta.namespace = Some(namespace.to_owned());
        meta
    };
    let own = [reference("owner", false)];
    let mut graph = Graph::default();
    graph.observe("v1", "X", &within("owner", "far", &[]));
    let work = graph.observe("v1", "X", &within("child", "near", &own));
    assert_eq!(work, collect(&["child"]), "the server is asked for an owner in the child's namespace");
    assert_eq!(graph.observe("v1", "X", &within("sibling", "far", &own)), []);
    let child = graph.node("child").unwrap().identity.clone();
    assert!(!graph.node("owner").unwrap().matches_reference(&own[0], &child));

    let mut graph = Graph::default();
    graph.observe("v1", "X", &within("child", "near", &own));
    let work = graph.observe("v1", "X", &within("owner", "far", &[]));
    assert_eq!(work, collect(&["child"]), "also if the owner is seen later");

    let mut graph = Graph::default();
    graph.observe("v1", "X", &meta("owner", &[], None));
    assert_eq!(
        graph.observe("v1", "X", &within("child", "near", &own)),
        [],
        "a cluster-scoped object may own anything"
    );
}

#[test]
fn only_dependents_that_an_object_can_own_block_its_deletion() {
    let within = |namespace: &str, meta: ObjectMeta| ObjectMeta { namespace: Some(namespace.to_owned()), ..meta };
    for (of_owner, of_child, expected) in
        [("a", "a", Wait::ForDependents), ("", "a", Wait::ForDependents), ("a", "b", Wait::Over), ("a", "", Wait::Over)]
    {
        let owner = within(of_owner, meta("owner", &[], Some(FOREGROUND)));
        let child = within(of_child, meta("child", &[reference("owner", true)], None));
        for order in [[&owner, &child], [&child, &owner]] {
            let mut graph = Graph::default();
            for object in order {
                graph.observe("v1", "X", object);
            }
            assert_eq!(graph.wait("owner"), expected, "{of_owner:?} {of_child:?}, first {:?}", order[0].name);
        }
    }
}

#[test]
fn a_reference_may_use_any_version_of_the_owners_kind() {
    let mut graph = Graph::default();
    graph.observe("g/v2", "X", &meta("owner", &[], None));
    for (api_version, expected) in [("g/v1", vec![]), ("other/v2", collect(&["child"]))] {
        let reference = OwnerReference { api_version: api_version.to_owned(), ..reference("owner", false) };
        assert_eq!(graph.observe("v1", "X", &meta("child", &[reference], None)), expected, "{api_version}");
    }
}

#[test]
fn the_search_for_a_cycle_does_not_read_thousands_of_references() {
    let mut owners: Vec<_> = (0..10_000).map(|number| reference(&number.to_string(), true)).collect();
    owners.push(reference("large", true));
    let graph = graph(&[
        ("large", &owners[..], Some(FOREGROUND)),
        ("small", &[reference("large", true)], Some(FOREGROUND)),
        ("child", &[reference("small", true)], None),
    ]);
    assert!((0..30_000).all(|_| graph.wait("small") == Wait::ForDependents));
    assert!(matches!(graph.wait("large"), Wait::InCycle(uids) if uids.iter().any(|uid| uid == "large")));
}

#[test]
fn a_new_owner_finds_its_references_among_unsorted_ones() {
    let mut owners: Vec<_> = (0..20).map(|uid| reference(&uid.to_string(), false)).collect();
    owners.push(OwnerReference { name: "other".to_owned(), ..reference("7", false) });
    let mut graph = Graph::default();
    graph.observe("v1", "X", &meta("child", &owners, None));
    let mismatched: Vec<_> =
        (0..20).filter(|uid: &i32| !graph.observe("v1", "X", &meta(&uid.to_string(), &[], None)).is_empty()).collect();
    assert_eq!(mismatched, [7]);
}
