//! The limit for the memory that an object needs in controllers, scheduler and node agents.

use super::{Server, deployment};
use api_storage::NewObject;
use serde_json::{Value, json};

const DEPLOYMENTS: &str = "/apis/apps/v1/namespaces/default/deployments";

fn named(count: usize) -> Value {
    (0..count).map(|index| json!({"name": format!("n{index}")})).collect()
}

fn with_list(field: &str, list: Value) -> Value {
    let mut object = deployment("a");
    object["spec"]["template"]["spec"][field] = list;
    object
}

#[tokio::test]
async fn lists_that_need_too_much_memory_in_controllers_are_rejected() {
    let server = Server::start().await;
    let containers: Value = (0..7_500).map(|index| json!({"name": format!("n{index}"), "image": "i"})).collect();
    let projected = |name: &str| json!({"name": name, "projected": {"sources": vec![json!({}); 16_000]}});
    let nested = json!([projected("a"), projected("b")]);
    for (field, list) in [("volumes", named(5_500)), ("initContainers", containers), ("volumes", nested)] {
        let reply = server.post(DEPLOYMENTS, &with_list(field, list)).await;
        assert_eq!(reply.code, 422, "{field}");
        assert!(reply.rejection().2.contains("spec: Forbidden: has too many list items"), "{field}");
    }
    let mut large = with_list("volumes", named(2_000));
    large["spec"]["template"]["spec"]["containers"][0]["env"] = named(10_000);
    server.post(DEPLOYMENTS, &large).await.expect(201);
}

#[tokio::test]
async fn the_template_in_a_controller_revision_has_the_limits_of_a_workload() {
    let server = Server::start().await;
    let owners = json!({"managedFields": [{"fieldsV1": vec![json!({"a": 0}); 4_000]}]});
    for (template, code) in [
        (json!({"spec": {"volumes": named(5_500)}}), 422),
        (json!({"metadata": owners}), 422),
        (json!({"spec": {"volumes": named(5_000)}}), 201),
        (named(5_500), 201),
    ] {
        let revision = json!({"metadata": {"generateName": "a"}, "data": {"spec": {"template": template}}});
        assert_eq!(server.post("/apis/apps/v1/namespaces/default/controllerrevisions", &revision).await.code, code);
    }
}

#[tokio::test]
async fn a_stored_object_with_too_many_list_items_can_change_but_not_grow() {
    let server = Server::start().await;
    let mut object = server.post(&format!("{DEPLOYMENTS}?dryRun=All"), &deployment("a")).await.expect(201);
    object["spec"]["template"]["spec"]["volumes"] = named(5_500);
    let kind = server.handlers.registry().kinds().find("apps", "v1", "deployments").unwrap();
    let new = NewObject { value: &object, fields: kind.strategy.fields(&object) };
    kind.store().unwrap().create(Some("default"), "a", new, None).await.unwrap();

    let path = format!("{DEPLOYMENTS}/a");
    let patch = async |path: &str, patch: Value| server.patch(path, "merge-patch", &patch).await.code;
    for (count, code) in [(5_501, 422), (5_499, 200)] {
        assert_eq!(patch(&path, json!({"spec": {"template": {"spec": {"volumes": named(count)}}}})).await, code);
    }
    let held = json!({"metadata": {"finalizers": ["example.com/a"]}, "spec": {"replicas": 0}});
    assert_eq!(patch(&path, held).await, 200);
    let status = json!({"status": {"conditions": [{"type": "Available", "status": "True"}]}});
    assert_eq!(patch(&format!("{path}/status"), status).await, 200);
    assert_eq!(server.delete(&path).await.code, 200);
    assert_eq!(patch(&path, json!({"metadata": {"finalizers": null}})).await, 200);
    assert_eq!(server.get(&path).await.code, 404);
}

#[tokio::test]
async fn the_defaults_of_claim_templates_count_toward_the_memory_of_requests() {
    let server = Server::start().await;
    let path = "/apis/apps/v1/namespaces/default/statefulsets";
    let template = json!({"metadata": {"labels": {"a": "b"}}, "spec": {"containers": [{"name": "c", "image": "i"}]}});
    let mut set = json!({"metadata": {"name": "s"},
        "spec": {"serviceName": "s", "selector": {"matchLabels": {"a": "b"}}, "template": template}});
    let bytes = 4 * api_machinery::codec::DECODED_BYTES_MAX;
    let _all = server.handlers.registry.memory().reserve(server.user.owner(), bytes).unwrap();
    server.post(path, &set).await.expect(201);
    set["spec"]["volumeClaimTemplates"] = vec![json!({}); 170].into();
    server.post(path, &set).await.expect(429);
    server.patch(&format!("{path}/s"), "merge-patch", &set).await.expect(429);
}

#[tokio::test]
async fn defaults_outside_of_the_spec_count_toward_the_memory_of_requests() {
    let server = Server::start().await;
    let bytes = 4 * api_machinery::codec::DECODED_BYTES_MAX;
    let _all = server.handlers.registry.memory().reserve(server.user.owner(), bytes).unwrap();
    // The body is just too small to be counted. The copy in `allocatable` is larger, because it has strings.
    let capacity: Value = (0..1680).map(|index| (format!("r{index:04}"), json!(1))).collect();
    let node = json!({"metadata": {"name": "n"}, "status": {"capacity": capacity}});
    server.post("/api/v1/nodes", &node).await.expect(429);
}

#[tokio::test]
async fn the_managed_fields_of_all_templates_in_a_workload_share_a_limit() {
    let server = Server::start().await;
    for (maps, code) in [(1_500, 422), (500, 201)] {
        let fields: Value = (0..maps).map(|index| (format!("f:{index}"), json!({"f:a": {}}))).collect();
        let metadata = json!({"name": "a", "labels": {"a": "b"}, "managedFields": [{"fieldsV1": fields}]});
        let mut template = json!({"metadata": metadata, "spec": {"containers": [{"name": "c", "image": "i"}]}});
        let claim = json!({"metadata": metadata,
            "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}});
        let set = json!({"serviceName": "s", "selector": {"matchLabels": {"a": "b"}}, "template": template,
            "volumeClaimTemplates": [claim]});
        template["spec"]["restartPolicy"] = "Never".into();
        let cron = json!({"schedule": "@daily", "jobTemplate": {"metadata": metadata, "spec": {"template": template}}});
        for (group, resource, spec) in [("apps", "statefulsets", set), ("batch", "cronjobs", cron)] {
            let path = format!("/apis/{group}/v1/namespaces/default/{resource}");
            let reply = server.post(&path, &json!({"metadata": {"name": "a"}, "spec": spec})).await;
            assert_eq!(reply.code, code, "{resource}");
        }
    }
}

#[tokio::test]
async fn new_managed_fields_count_toward_the_memory_of_requests() {
    const ACCOUNTS: &str = "/api/v1/namespaces/default/serviceaccounts";
    let server = Server::start().await;
    server.post(ACCOUNTS, &json!({"metadata": {"name": "old"}, "secrets": [{"name": "s"}]})).await.expect(201);
    let bytes = 4 * api_machinery::codec::DECODED_BYTES_MAX;
    let _all = server.handlers.registry.memory().reserve(server.user.owner(), bytes).unwrap();
    // In the key of a list item, `<` takes six bytes.
    for (character, wanted) in [("<", [429; 5]), ("a", [201, 201, 200, 200, 201])] {
        let account = |name: &str| {
            json!({"apiVersion": "v1", "kind": "ServiceAccount", "metadata": {"name": name},
                "secrets": [{"name": character.repeat(100_000)}]})
        };
        let replies = [
            server.post(&format!("{ACCOUNTS}?dryRun=All"), &account("new")).await,
            server.apply(&format!("{ACCOUNTS}/new"), "fieldManager=m&dryRun=All", &account("new")).await,
            server.apply(&format!("{ACCOUNTS}/old"), "fieldManager=m&dryRun=All", &account("old")).await,
            server.put(&format!("{ACCOUNTS}/old"), &account("old")).await,
            server.post(ACCOUNTS, &account("new")).await,
        ];
        assert_eq!(replies.map(|reply| reply.code), wanted);
    }
}
