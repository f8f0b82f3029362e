//! Tests of the steps for claims and volumes, and of the controller against an in-memory server.

use super::controller::{self, Controller};
use super::plan::{ClaimState, ClaimStep, VolumeStep, claim_step, volume_step};
use crate::testing;
use api_client::Key;
use api_client::testing::Server;
use api_client::worker::Next;
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::api::storage::v1::StorageClass;
use serde_json::{Value, json};
use std::sync::Arc;
use std::time::Duration;

const CLAIM: &str = "/api/v1/namespaces/a/persistentvolumeclaims/data";
const VOLUME: &str = "/api/v1/persistentvolumes/disk";

/// A claim with these annotations and changes of its spec.
fn claim(annotations: Value, changes: Value) -> Value {
    let mut spec = json!({"accessModes": ["ReadWriteOnce"], "storageClassName": "c", "resources": {"requests": {"storage": "1Gi"}}});
    spec.as_object_mut().unwrap().extend(changes.as_object().unwrap().clone());
    json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "spec": spec, "status": {"phase": "Pending"},
        "metadata": {"name": "data", "namespace": "a", "uid": "u", "annotations": annotations}})
}

/// An available volume with these annotations and changes of its spec.
fn volume(annotations: Value, changes: Value) -> Value {
    let mut spec = json!({"accessModes": ["ReadWriteOnce"], "storageClassName": "c", "capacity": {"storage": "2Gi"}});
    spec.as_object_mut().unwrap().extend(changes.as_object().unwrap().clone());
    json!({"apiVersion": "v1", "kind": "PersistentVolume", "spec": spec, "status": {"phase": "Available"},
        "metadata": {"name": "disk", "uid": "v", "annotations": annotations}})
}

fn reference(name: &str, uid: &str) -> Value {
    json!({"claimRef": {"namespace": "a", "name": name, "uid": uid}})
}

/// Describes the step for a claim, with the class `c` of this provisioner and mode.
fn step(claim: Value, volume: Option<Value>, class: Option<(&str, &str)>) -> String {
    let claim: PersistentVolumeClaim = serde_json::from_value(claim).unwrap();
    let volumes: Vec<Arc<PersistentVolume>> =
        volume.into_iter().map(|volume| Arc::new(serde_json::from_value(volume).unwrap())).collect();
    let class = class.map(|(provisioner, mode)| {
        serde_json::from_value::<StorageClass>(json!({"provisioner": provisioner, "volumeBindingMode": mode})).unwrap()
    });
    let (step, note) = claim_step(&ClaimState {
        claim: &claim,
        volumes: &volumes,
        named: volumes.first(),
        class: class.as_ref(),
        default_class: Some("standard"),
        is_node_gone: false,
    });
    let step = match step {
        ClaimStep::Bind(_) => "bind".to_owned(),
        ClaimStep::Pending => "wait".to_owned(),
        ClaimStep::Lost(reason, _) => reason.to_owned(),
        ClaimStep::SetClass(class) => format!("class {class}"),
        ClaimStep::Provision(provisioner) => format!("provision by {provisioner}"),
        ClaimStep::ForgetNode => "forget node".to_owned(),
    };
    step + &note.map(|(_, reason, _)| format!(": {reason}")).unwrap_or_default()
}

// proves: CT-27
#[test]
fn a_claim_is_bound_provisioned_or_waits() {
    let (none, immediate, waits) =
        (|| json!({}), Some(("x.io/p", "Immediate")), Some(("x.io/p", "WaitForFirstConsumer")));
    let selected = json!({"volume.kubernetes.io/selected-node": "n1"});
    let free = || Some(volume(none(), none()));
    for (claim, volume, class, expected) in [
        (claim(none(), none()), free(), immediate, "bind"),
        (claim(none(), none()), free(), waits, "wait: WaitForFirstConsumer"),
        (claim(none(), none()), Some(volume(none(), reference("data", ""))), waits, "bind"),
        (claim(selected, none()), None, waits, "provision by x.io/p: ExternalProvisioning"),
        (claim(none(), none()), None, immediate, "provision by x.io/p: ExternalProvisioning"),
        (claim(none(), none()), None, Some(("kubernetes.io/no-provisioner", "Immediate")), "wait: ProvisioningFailed"),
        (claim(none(), none()), None, None, "wait: ProvisioningFailed"),
        (claim(none(), json!({"storageClassName": ""})), None, None, "wait: FailedBinding"),
        (claim(none(), json!({"storageClassName": null})), None, None, "class standard"),
    ] {
        assert_eq!(step(claim.clone(), volume, class), expected, "{claim}");
    }
}

#[test]
fn a_claim_that_is_marked_as_bound_gets_no_free_volume_of_another_class() {
    let marked = claim(json!({"pv.kubernetes.io/bind-completed": "yes"}), json!({"volumeName": "disk"}));
    for (changes, expected) in [
        (json!({}), "bind"),
        // A restored claim without a class has received the default one.
        (json!({"storageClassName": null}), "bind"),
        (json!({"storageClassName": "gold"}), "ClaimMisbound"),
        (json!({"volumeAttributesClassName": "gold"}), "ClaimMisbound"),
    ] {
        assert_eq!(step(marked.clone(), Some(volume(json!({}), changes.clone())), None), expected, "{changes}");
    }
}

// proves: CT-27
#[test]
fn a_claim_that_names_a_volume_gets_only_that_one() {
    let named = || claim(json!({}), json!({"volumeName": "disk"}));
    let bound = || claim(json!({"pv.kubernetes.io/bind-completed": "yes"}), json!({"volumeName": "disk"}));
    for (claim, volume, expected) in [
        (named(), None, "wait"),
        (named(), Some(volume(json!({}), json!({}))), "bind"),
        (named(), Some(volume(json!({}), json!({"storageClassName": "x"}))), "wait: VolumeMismatch"),
        (named(), Some(volume(json!({}), reference("other", "x"))), "wait: FailedBinding"),
        (bound(), Some(volume(json!({}), reference("data", "u"))), "bind"),
        (bound(), Some(volume(json!({}), reference("data", "earlier"))), "ClaimMisbound"),
        (bound(), None, "ClaimLost"),
    ] {
        assert_eq!(step(claim.clone(), volume, None), expected, "{claim}");
    }
}

// proves: CT-27
#[test]
fn a_volume_without_its_claim_is_released_as_its_policy_requires() {
    let policy = |policy: &str| {
        let mut spec = reference("data", "u");
        spec["persistentVolumeReclaimPolicy"] = json!(policy);
        spec
    };
    let step = |annotations: Value, spec: Value, claim: Option<Value>| {
        let claim = claim.map(|claim| serde_json::from_value(claim).unwrap());
        volume_step(&serde_json::from_value(volume(annotations, spec)).unwrap(), claim.as_ref())
    };
    let dynamic = || json!({"pv.kubernetes.io/provisioned-by": "x.io/p"});
    let named = |volume: &str| Some(claim(json!({}), json!({"volumeName": volume})));
    assert_eq!(step(json!({}), json!({}), None), VolumeStep::SetPhase("Available"));
    assert_eq!(step(json!({}), policy("Retain"), named("disk")), VolumeStep::SetPhase("Bound"));
    assert_eq!(step(json!({}), policy("Retain"), named("other")), VolumeStep::Unbind);
    assert_eq!(step(json!({}), policy("Retain"), None), VolumeStep::SetPhase("Released"));
    assert_eq!(step(dynamic(), policy("Delete"), None), VolumeStep::SetPhase("Released"));
    assert!(matches!(step(json!({}), policy("Delete"), None), VolumeStep::Fail("VolumeFailedDelete", _)));
    assert!(matches!(step(json!({}), policy("Recycle"), None), VolumeStep::Fail("VolumeFailedRecycle", _)));
}

#[test]
fn the_local_volume_of_a_machine_never_becomes_available() {
    let claim = serde_json::from_value(claim(json!({}), json!({"volumeName": "other"}))).unwrap();
    for (provisioner, step) in
        [("raftsman.io/local-path", VolumeStep::SetPhase("Released")), ("x.io/p", VolumeStep::Unbind)]
    {
        let volume = volume(json!({"pv.kubernetes.io/provisioned-by": provisioner}), reference("data", "u"));
        assert_eq!(volume_step(&serde_json::from_value(volume).unwrap(), Some(&claim)), step);
    }
}

// proves: CT-27
#[tokio::test(start_paused = true)]
async fn a_claim_and_a_volume_refer_to_each_other_until_the_claim_is_deleted() {
    let server = Server::with([(CLAIM, claim(json!({}), json!({}))), (VOLUME, volume(json!({}), json!({})))]);
    let context = testing::context(&server.client());
    let controller = Controller::new(&context);
    let show = || {
        context.informers.claims.apply(serde_json::from_value(server.get(CLAIM).unwrap()).unwrap());
        context.informers.volumes.apply(serde_json::from_value(server.get(VOLUME).unwrap()).unwrap());
    };
    show();
    controller.reconcile(Key::new("a", "data")).await.unwrap();
    let (claim, volume) = (server.get(CLAIM).unwrap(), server.get(VOLUME).unwrap());
    assert_eq!((&claim["spec"]["volumeName"], &volume["spec"]["claimRef"]["uid"]), (&json!("disk"), &json!("u")));
    assert_eq!((&claim["status"]["phase"], &volume["status"]["phase"]), (&json!("Bound"), &json!("Bound")));
    assert_eq!(claim["status"]["capacity"]["storage"], "2Gi");
    show();
    server.requests();
    controller.reconcile(Key::new("a", "data")).await.unwrap();
    controller.reconcile(Key::new("", "disk")).await.unwrap();
    assert_eq!(server.writes(), [""; 0], "the binding is complete");

    // The informer may not show the claim any more although it exists.
    context.informers.claims.delete(&Key::new("a", "data"));
    controller.reconcile(Key::new("", "disk")).await.unwrap();
    assert_eq!(server.get(VOLUME).unwrap()["status"]["phase"], "Bound");
    server.remove(CLAIM);
    controller.reconcile(Key::new("", "disk")).await.unwrap();
    assert_eq!(server.get(VOLUME).unwrap()["status"]["phase"], "Released");
}

#[tokio::test(start_paused = true)]
async fn a_claim_is_lost_only_if_the_server_has_no_volume_either() {
    let bound = claim(json!({"pv.kubernetes.io/bind-completed": "yes"}), json!({"volumeName": "disk"}));
    let server = Server::with([(CLAIM, bound), (VOLUME, volume(json!({}), reference("data", "u")))]);
    let context = testing::context(&server.client());
    context.informers.claims.apply(serde_json::from_value(server.get(CLAIM).unwrap()).unwrap());
    let controller = Controller::new(&context);
    let phase = || server.get(CLAIM).unwrap()["status"]["phase"].clone();
    controller.reconcile(Key::new("a", "data")).await.unwrap();
    assert_eq!(phase(), "Bound");
    server.remove(VOLUME);
    context.informers.claims.apply(serde_json::from_value(server.get(CLAIM).unwrap()).unwrap());
    controller.reconcile(Key::new("a", "data")).await.unwrap();
    assert_eq!(phase(), "Lost");
}

#[tokio::test(start_paused = true)]
async fn a_bound_claim_follows_a_volume_that_is_created_again_or_given_to_another_claim() {
    let bound = claim(json!({"pv.kubernetes.io/bind-completed": "yes"}), json!({"volumeName": "disk"}));
    let server = Server::with([(CLAIM, bound)]);
    let context = testing::context(&server.client());
    let show_claim = || context.informers.claims.apply(testing::typed(server.get(CLAIM).unwrap()));
    let show_volume = || context.informers.volumes.apply(testing::typed(server.get(VOLUME).unwrap()));
    let settled_phase = async || {
        tokio::time::sleep(Duration::from_secs(1)).await;
        server.get(CLAIM).unwrap()["status"]["phase"].clone()
    };
    controller::start(&context);
    show_claim();
    assert_eq!(settled_phase().await, "Lost");
    show_claim();
    assert_eq!(settled_phase().await, "Lost");
    for (changes, expected) in [(json!({}), "Bound"), (reference("other", "o"), "Lost")] {
        server.put(VOLUME, volume(json!({}), changes));
        show_volume();
        assert_eq!(settled_phase().await, expected);
        show_volume();
        show_claim();
        assert_eq!(settled_phase().await, expected);
    }
    context.supervisor.shut_down();
}

#[tokio::test(start_paused = true)]
async fn a_claim_does_not_wait_for_a_deleted_node() {
    let selected = claim(json!({"volume.kubernetes.io/selected-node": "n1"}), json!({}));
    let server = Server::with([(CLAIM, selected)]);
    let context = testing::context(&server.client());
    let informers = &context.informers;
    let class =
        json!({"metadata": {"name": "c"}, "provisioner": "x.io/p", "volumeBindingMode": "WaitForFirstConsumer"});
    informers.storage_classes.apply(serde_json::from_value(class).unwrap());
    informers.nodes.apply(serde_json::from_value(json!({"metadata": {"name": "n1"}})).unwrap());
    let settle = async || {
        informers.claims.apply(serde_json::from_value(server.get(CLAIM).unwrap()).unwrap());
        tokio::time::sleep(Duration::from_secs(1)).await;
    };
    let annotations = || server.get(CLAIM).unwrap()["metadata"]["annotations"].clone();
    controller::start(&context);
    settle().await;
    settle().await;
    assert_eq!(annotations()["volume.kubernetes.io/selected-node"], "n1");
    assert_eq!(annotations()["volume.kubernetes.io/storage-provisioner"], "x.io/p");
    informers.nodes.delete(&Key::new("", "n1"));
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert_eq!(annotations()["volume.kubernetes.io/selected-node"], Value::Null);
    context.supervisor.shut_down();
}

#[tokio::test(start_paused = true)]
async fn a_local_volume_of_a_removed_node_stays_until_a_user_deletes_it() {
    let ours = "raftsman.io/local-path";
    for (provisioner, node, phase, is_deleted, is_kept, is_reported) in [
        (ours, "removed", "Released", false, true, true),
        (ours, "removed", "Released", true, false, false),
        (ours, "removed", "Bound", true, true, false),
        (ours, "present", "Released", true, true, false),
        ("x.io/p", "removed", "Released", true, true, false),
    ] {
        let requirement = json!({"key": "kubernetes.io/hostname", "operator": "In", "values": [node]});
        let mut spec = reference("data", "u");
        spec["persistentVolumeReclaimPolicy"] = json!("Delete");
        spec["nodeAffinity"] = json!({"required": {"nodeSelectorTerms": [{"matchExpressions": [requirement]}]}});
        let mut local = volume(json!({"pv.kubernetes.io/provisioned-by": provisioner}), spec);
        local["metadata"]["finalizers"] = json!([api_client::volumes::FINALIZER]);
        local["metadata"]["deletionTimestamp"] = json!(is_deleted.then_some("2026-01-01T00:00:00Z"));
        local["status"]["phase"] = json!(phase);
        let server = Server::with([(VOLUME, local)]);
        if phase == "Bound" {
            server.put(CLAIM, claim(json!({}), json!({"volumeName": "disk"})));
        }
        let (context, events) = testing::context_with_events(&server.client());
        for name in ["present", "removed"] {
            context.informers.nodes.apply(testing::typed(json!({"metadata": {"name": name}})));
        }
        context.informers.volumes.apply(testing::typed(server.get(VOLUME).unwrap()));
        controller::start(&context);
        assert_eq!(testing::posted_events(&events).await, [""; 0]);
        context.informers.nodes.delete(&Key::new("", "removed"));
        let has_event = testing::posted_events(&events).await.concat().contains("VolumeFailedDelete");
        let case = format!("{provisioner} {node} {phase} {is_deleted}");
        assert_eq!((server.get(VOLUME).is_some(), has_event), (is_kept, is_reported), "{case}");
        context.supervisor.shut_down();
    }
}

#[tokio::test(start_paused = true)]
async fn a_volume_is_released_if_its_claim_is_deleted_before_it_names_the_volume() {
    let mut bound = volume(json!({}), reference("data", "u"));
    bound["status"]["phase"] = json!("Bound");
    let server = Server::with([(CLAIM, claim(json!({}), json!({}))), (VOLUME, bound)]);
    let context = testing::context(&server.client());
    context.informers.claims.apply(serde_json::from_value(server.get(CLAIM).unwrap()).unwrap());
    context.informers.volumes.apply(serde_json::from_value(server.get(VOLUME).unwrap()).unwrap());
    let controller = Controller::new(&context);
    let next = controller.reconcile(Key::new("", "disk")).await.unwrap();
    assert_eq!(next, Next::After(Duration::from_secs(15)), "no event about the claim leads to the volume");
    server.remove(CLAIM);
    context.informers.claims.delete(&Key::new("a", "data"));
    assert_eq!(controller.reconcile(Key::new("", "disk")).await.unwrap(), Next::Wait);
    assert_eq!(server.get(VOLUME).unwrap()["status"]["phase"], "Released");
}

#[tokio::test(start_paused = true)]
async fn the_name_of_a_volume_cannot_start_a_watch() {
    let bound = claim(json!({"pv.kubernetes.io/bind-completed": "yes"}), json!({"volumeName": "?watch=1"}));
    let server = Server::with([(CLAIM, bound)]);
    let context = testing::context(&server.client());
    context.informers.claims.apply(testing::typed(server.get(CLAIM).unwrap()));
    let outcome = Controller::new(&context).reconcile(Key::new("a", "data")).await;
    assert_eq!(server.requests()[0], "GET /api/v1/persistentvolumes/%3Fwatch=1");
    assert_eq!(outcome.unwrap(), Next::Wait);
}

#[tokio::test(start_paused = true)]
async fn a_volume_is_not_released_because_the_name_of_its_claim_is_invalid() {
    check_not_released(&json!({"namespace": "a", "name": "a/data", "uid": "u"})).await;
}

#[tokio::test(start_paused = true)]
async fn a_volume_is_not_released_because_its_reference_lacks_the_namespace() {
    check_not_released(&json!({"name": "data", "uid": "u"})).await;
}

async fn check_not_released(reference: &Value) {
    let server = Server::with([(VOLUME, volume(json!({}), json!({"claimRef": reference})))]);
    let context = testing::context(&server.client());
    context.informers.volumes.apply(testing::typed(server.get(VOLUME).unwrap()));
    assert!(Controller::new(&context).reconcile(Key::new("", "disk")).await.is_err());
    assert_eq!(server.writes(), [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn the_namespace_of_a_claim_reference_cannot_start_a_watch() {
    let forged = json!({"claimRef": {"namespace": "a/pods?watch=1&", "name": "data", "uid": "u"}});
    let server = Server::with([(VOLUME, volume(json!({}), forged))]);
    let context = testing::context(&server.client());
    context.informers.volumes.apply(testing::typed(server.get(VOLUME).unwrap()));
    let outcome = Controller::new(&context).reconcile(Key::new("", "disk")).await;
    assert_eq!(server.requests()[0], "GET /api/v1/namespaces/a%2Fpods%3Fwatch=1&/persistentvolumeclaims/data");
    assert_eq!(outcome.unwrap(), Next::Wait);
}

#[test]
fn a_new_claim_of_a_partly_expanded_volume_has_the_size_of_the_file_system() {
    for (before, expected) in [("1Gi", "1Gi"), ("large", "2Gi")] {
        let annotations = json!({"volume.alpha.kubernetes.io/pre-resize-capacity": before});
        let volume: PersistentVolume = testing::typed(volume(annotations, json!({})));
        let claim: PersistentVolumeClaim = testing::typed(claim(json!({}), json!({})));
        let bound = super::binding::claim_with_phase(&claim, "Bound", Some(&volume)).unwrap();
        assert_eq!(bound.status.unwrap().capacity.unwrap()["storage"].0, expected);
    }
}

/// Runs the controller for a minute with these objects and the class `c`, which waits for pods. Returns the messages of the events.
async fn messages_of_events(claim: Value, volume: Option<Value>, pod: Option<Value>) -> String {
    let (server, events) = (Server::with([(CLAIM, claim.clone())]), Server::default());
    let mut context = testing::context(&server.client());
    context.recorder = api_client::Recorder::start(events.client(), "test", &context.supervisor);
    controller::start(&context);
    let class =
        json!({"metadata": {"name": "c"}, "provisioner": "x.io/p", "volumeBindingMode": "WaitForFirstConsumer"});
    context.informers.storage_classes.apply(testing::typed(class));
    context.informers.claims.apply(testing::typed(claim));
    if let Some(volume) = volume {
        context.informers.volumes.apply(testing::typed(volume));
    }
    if let Some(pod) = pod {
        context.informers.pods.apply(testing::typed(pod));
    }
    tokio::time::sleep(Duration::from_secs(60)).await;
    context.supervisor.shut_down();
    events.objects().iter().filter_map(|(_, event)| event["message"].as_str()).collect()
}

#[tokio::test(start_paused = true)]
async fn a_waiting_claim_names_its_unscheduled_pod() {
    let volumes = json!([{"name": "v", "persistentVolumeClaim": {"claimName": "data"}}]);
    let pod = json!({"metadata": {"name": "p", "namespace": "a"}, "spec": {"containers": [], "volumes": volumes}});
    let messages = messages_of_events(claim(json!({}), json!({})), None, Some(pod)).await;
    assert!(messages.contains("waiting for pod p to be scheduled"), "{messages}");
}

#[tokio::test(start_paused = true)]
async fn a_different_volume_mode_is_reported_on_volume_and_claim() {
    let (claim, volume) = (claim(json!({}), json!({"volumeMode": "Block"})), volume(json!({}), reference("data", "u")));
    let messages = messages_of_events(claim, Some(volume), None).await;
    assert!(messages.contains(r#"to requested PersistentVolumeClaim "data" due to"#), "{messages}");
    assert!(messages.contains(r#"Cannot bind PersistentVolume "disk" to requested"#), "{messages}");
}

#[test]
fn a_claim_with_very_many_requirements_is_compared_only_with_volumes_that_are_reserved_for_it() {
    let modes = |count| claim(json!({}), json!({"accessModes": vec!["ReadWriteOnce"; count]}));
    let (free, reserved) = (volume(json!({}), json!({})), volume(json!({}), reference("data", "u")));
    assert_eq!(step(modes(511), Some(free.clone()), None), "bind");
    assert_eq!(step(modes(512), Some(reserved), None), "bind");
    assert_eq!(step(modes(512), Some(free), Some(("x.io/p", "Immediate"))), "wait: FailedBinding");
}

#[tokio::test(start_paused = true)]
async fn a_claim_gets_no_second_volume_while_the_informers_do_not_show_its_binding() {
    const SMALLER: &str = "/api/v1/persistentvolumes/smaller";
    let mut smaller = volume(json!({}), json!({"capacity": {"storage": "1Gi"}}));
    smaller["metadata"]["name"] = json!("smaller");
    let objects = [(CLAIM, claim(json!({}), json!({}))), (VOLUME, volume(json!({}), json!({}))), (SMALLER, smaller)];
    let server = Server::with(objects);
    let context = testing::context(&server.client());
    let controller = Controller::new(&context);
    context.informers.claims.apply(testing::typed(server.get(CLAIM).unwrap()));
    for path in [VOLUME, SMALLER] {
        context.informers.volumes.apply(testing::typed(server.get(path).unwrap()));
        drop(controller.reconcile(Key::new("a", "data")).await);
    }
    let claim_of = |path| server.get(path).unwrap()["spec"]["claimRef"]["name"].clone();
    assert_eq!([VOLUME, SMALLER].map(claim_of), [json!("data"), Value::Null]);
}

#[tokio::test(start_paused = true)]
async fn a_failed_write_is_repeated_soon_after_a_long_outage() {
    let server = Server::default();
    server.fail_requests(Some(500));
    let context = testing::context(&server.client());
    controller::start(&context);
    context.informers.volumes.apply(testing::typed(json!({"metadata": {"name": "v"}, "spec": {}})));
    tokio::time::sleep(Duration::from_secs(700)).await;
    assert!(!server.writes().is_empty());
    tokio::time::sleep(Duration::from_secs(16)).await;
    assert!(!server.writes().is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_claim_with_a_class_is_not_bound_while_classes_are_switched_off() {
    let server = Server::with([(CLAIM, claim(json!({}), json!({}))), (VOLUME, volume(json!({}), json!({})))]);
    let context = testing::context(&server.client());
    context.informers.claims.apply(testing::typed(server.get(CLAIM).unwrap()));
    context.informers.volumes.apply(testing::typed(server.get(VOLUME).unwrap()));
    context.informers.storage_classes.switch_off();
    Controller::new(&context).reconcile(Key::new("a", "data")).await.unwrap();
    assert_eq!(server.writes(), [""; 0]);
}
