//! The state of a request by which admission policies are selected and evaluated.

use super::webhooks::{DEPLOYMENTS, PODS, rules};
use super::*;

#[tokio::test]
async fn a_policy_sees_the_grace_period_that_a_deletion_will_have() {
    let server = Server::start().await;
    for (name, seconds) in [("forced", 0), ("graceful", 30)] {
        let mut pod = pod(name);
        pod["spec"]["nodeName"] = json!("n");
        pod["spec"]["terminationGracePeriodSeconds"] = json!(seconds);
        server.post(PODS, &pod).await.expect(201);
    }
    let expression = "request.options.?gracePeriodSeconds.orValue(1) > 0";
    let spec =
        json!({"matchConstraints": {"resourceRules": rules("pods")}, "validations": [{"expression": expression}]});
    server.policy("validating", spec, json!({"validationActions": ["Deny"]})).await;
    server.delete(&format!("{PODS}/forced")).await.expect(422);
    server.delete(&format!("{PODS}/graceful")).await.expect(200);
    // As in kube-apiserver, a deletecollection shows only the requested period. Otherwise this policy would block namespace deletion.
    server.delete(PODS).await.expect(200);
}

#[tokio::test]
async fn mutating_policies_are_selected_before_the_first_mutation() {
    let server = Server::start().await;
    let selector = json!({"matchExpressions": [{"key": "done", "operator": "DoesNotExist"}]});
    let expression = "Object{metadata: Object.metadata{labels: {'done': 'yes'}}, \
                      spec: Object.spec{replicas: object.spec.replicas + 10}}";
    let spec = json!({"matchConstraints": {"resourceRules": rules("deployments")}, "reinvocationPolicy": "Never",
        "mutations": [{"patchType": "ApplyConfiguration", "applyConfiguration": {"expression": expression}}]});
    let binding = json!({"policyName": "test", "matchResources": {"objectSelector": selector}});
    let second = json!({"metadata": {"name": "second"}, "spec": binding});
    let bindings = format!("{}/mutatingadmissionpolicybindings", super::webhooks::ADMISSION);
    server.post(&bindings, &second).await.expect(201);
    server.policy("mutating", spec, binding).await;
    let mut deployment = deployment("d");
    deployment["spec"]["replicas"] = json!(1);
    assert_eq!(server.post(DEPLOYMENTS, &deployment).await.expect(201)["spec"]["replicas"], 21);
}

#[tokio::test]
async fn a_policy_may_escape_the_keyword_namespace_in_the_request() {
    let server = Server::start().await;
    let expression = "request.?__namespace__.orValue('') != 'default'";
    let spec =
        json!({"matchConstraints": {"resourceRules": rules("pods")}, "validations": [{"expression": expression}]});
    server.policy("validating", spec, json!({"validationActions": ["Deny"]})).await;
    let status = server.post(PODS, &pod("p")).await.expect(422);
    assert!(status["message"].as_str().unwrap().contains("failed expression"), "{status}");
}
