//! Beta versions.

use super::Server;
use crate::runtime_config::RuntimeConfig;
use api_machinery::gvk::GroupVersionKind;
use api_machinery::schema::{Schema, protobuf};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use rcgen::{PublicKeyData, SigningKey};
use serde_json::json;

async fn with_betas() -> Server {
    Server::with(|registry| registry.serving(&RuntimeConfig::parse(&["api/beta".into()]).unwrap())).await
}

// proves: AG-24
#[tokio::test]
async fn beta_versions_show_the_objects_of_v1_once_they_are_switched_on() {
    let claims = |version: &str| format!("/apis/resource.k8s.io/{version}/namespaces/default/resourceclaims");
    Server::start().await.get(&claims("v1beta1")).await.expect(404);
    let server = with_betas().await;
    let spec = json!({"devices": {"requests": [{"name": "r", "deviceClassName": "gpu"}]}});
    server.post(&claims("v1beta1"), &json!({"metadata": {"name": "a"}, "spec": spec})).await.expect(201);
    for (version, within) in [("v1beta1", ""), ("v1beta2", "/exactly"), ("v1", "/exactly")] {
        let (path, kind) = (claims(version) + "/a", GroupVersionKind::new("resource.k8s.io", version, "ResourceClaim"));
        let message = server.get_as(&path, "application/vnd.kubernetes.protobuf").await.bytes;
        for claim in [server.get(&path).await.json(), protobuf::decode(Schema::built_in(), &message, &kind).unwrap()] {
            assert_eq!(claim["apiVersion"], kind.api_version());
            assert_eq!(claim.pointer(&format!("/spec/devices/requests/0{within}/deviceClassName")).unwrap(), "gpu");
        }
    }
    let devices = json!([{"name": "d", "basic": {"attributes": {"cores": {"int": 4}}}}]);
    let slice = json!({"metadata": {"name": "s"}, "spec": {"driver": "a.example.com", "nodeName": "n",
        "pool": {"name": "p", "resourceSliceCount": 1}, "devices": devices}});
    let slices = "/apis/resource.k8s.io/v1beta1/resourceslices";
    server.post(slices, &slice).await.expect(201);
    let list = server.get(&format!("{slices}?fieldSelector=spec.nodeName=n")).await.expect(200);
    assert_eq!(list["items"][0]["spec"]["devices"], devices);
}

#[tokio::test]
async fn kinds_that_exist_only_as_betas_are_validated() {
    let server = with_betas().await;
    let gang = |count: i64| json!({"name": "t", "schedulingPolicy": {"gang": {"minCount": count}}});
    let candidate = json!({"leaseName": "l", "binaryVersion": "1.37.0", "strategy": "example.com/first"});
    for (group, resource, spec, change, error) in [
        ("coordination", "leasecandidates", candidate, json!({"emulationVersion": "1.38.0"}), "spec.binaryVersion"),
        ("scheduling", "podgroups", gang(2), json!({"disruptionMode": {"single": null, "all": {}}}), "immutable"),
        (
            "scheduling",
            "workloads",
            json!({"podGroupTemplates": [gang(2)]}),
            json!({"podGroupTemplates": [gang(0)]}),
            "minCount",
        ),
    ] {
        let path = format!("/apis/{group}.k8s.io/v1beta1/namespaces/default/{resource}");
        server.post(&path, &json!({"metadata": {"name": "a"}, "spec": spec})).await.expect(201);
        let (.., message) =
            server.patch(&format!("{path}/a"), "merge-patch", &json!({"spec": change})).await.rejection();
        assert!(message.contains(error), "{message}");
    }
}

#[tokio::test]
async fn pods_and_templates_keep_their_group_only_while_pod_groups_are_served() {
    let (pods, templates) = ("/api/v1/namespaces/default/pods", "/api/v1/namespaces/default/podtemplates");
    let spec =
        |group: &str| json!({"schedulingGroup": {"podGroupName": group}, "containers": [{"name": "c", "image": "i"}]});
    for (server, is_served) in [(Server::start().await, false), (with_betas().await, true)] {
        let pod = server.post(pods, &json!({"metadata": {"name": "a"}, "spec": spec("g")})).await.expect(201);
        assert_eq!(pod["spec"].get("schedulingGroup").is_some(), is_served);
        let template = json!({"metadata": {"name": "a"}, "template": {"spec": spec("g")}});
        let template = server.post(templates, &template).await.expect(201);
        assert_eq!(template["template"]["spec"].get("schedulingGroup").is_some(), is_served);
        let misnamed = json!({"metadata": {"name": "b"}, "spec": spec("G!")});
        server.post(pods, &misnamed).await.expect(if is_served { 422 } else { 201 });
        let moved = json!({"spec": {"schedulingGroup": {"podGroupName": "h"}}});
        server.patch(&format!("{pods}/a"), "merge-patch", &moved).await.expect(if is_served { 422 } else { 200 });
    }
}

#[tokio::test]
async fn the_status_of_a_pod_group_cannot_change_its_metadata() {
    let server = with_betas().await;
    let path = "/apis/scheduling.k8s.io/v1beta1/namespaces/default/podgroups";
    let spec = json!({"schedulingPolicy": {"gang": {"minCount": 2}}});
    server.post(path, &json!({"metadata": {"name": "a"}, "spec": spec})).await.expect(201);
    let owner = json!({"apiVersion": "v1", "kind": "Pod", "name": "gone", "uid": "u"});
    let change = json!({"metadata": {"labels": {"a": "b"}, "ownerReferences": [owner]}});
    let group = server.patch(&format!("{path}/a/status"), "merge-patch", &change).await.expect(200);
    for key in ["labels", "ownerReferences"] {
        assert_eq!(group["metadata"].get(key), None, "{key}");
    }
}

#[tokio::test]
async fn a_pod_certificate_request_of_v1beta1_can_have_a_bare_key() {
    let [beta, v1] = ["v1beta1", "v1"]
        .map(|version| format!("/apis/certificates.k8s.io/{version}/namespaces/default/podcertificaterequests"));
    let (server, key) = (with_betas().await, rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap());
    let request = json!({"metadata": {"name": "a"}, "spec": {
        "signerName": "x.io/s", "podName": "p", "podUID": "1", "serviceAccountName": "s", "serviceAccountUID": "2",
        "nodeName": "n", "nodeUID": "3", "pkixPublicKey": STANDARD.encode(key.subject_public_key_info()),
        "proofOfPossession": STANDARD.encode(key.sign(b"1").unwrap())}});
    server.post(&beta, &request).await.expect(201);
    for (field, value, error) in [
        ("podUID", "2", "could not verify proof-of-possession signature"),
        ("pkixPublicKey", "AAAA", "must be a valid PKIX-serialized public key"),
        ("proofOfPossession", "", "exactly one of"),
        ("stubPKCS10Request", "AAAA", "exactly one of"),
    ] {
        let mut invalid = request.clone();
        invalid["spec"][field] = value.into();
        let (code, _, message) = server.post(&beta, &invalid).await.rejection();
        assert!(code == 422 && message.contains(error), "{message}");
    }

    let [beta, v1] = [beta, v1].map(|path| path + "/a");
    for path in [&v1, &beta] {
        server.put(path, &server.get(path).await.json()).await.expect(200);
    }
    server.patch(&beta, "merge-patch", &json!({"spec": {"pkixPublicKey": "AAAA"}})).await.expect(422);
    server.patch(&v1, "merge-patch", &json!({"metadata": {"annotations": null}})).await.expect(422);
    let shown = server.get(&beta).await.expect(200);
    assert_eq!(shown["spec"]["pkixPublicKey"], request["spec"]["pkixPublicKey"]);
    assert_eq!(shown["metadata"].get("annotations"), None);
}
