use super::*;
use crate::auth::UserInfo;
use crate::filters::request_info::RequestInfo;
use ::http::Method;

fn policy(rules: &str) -> Result<Policy, PolicyError> {
    Policy::parse(format!("apiVersion: audit.k8s.io/v1\nkind: Policy\n{rules}").as_bytes())
}

/// The level for a request such as `jane GET /api/v1/pods?watch=1`.
fn level(policy: &Policy, request: &str) -> &'static str {
    let [name, method, uri] = request.split(' ').collect::<Vec<_>>()[..] else { panic!("{request}") };
    let (path, query) = uri.split_once('?').unwrap_or((uri, ""));
    let info = RequestInfo::from_parts(&Method::from_bytes(method.as_bytes()).unwrap(), path, query).unwrap();
    let user = UserInfo::new(name, ["staff"]);
    policy.evaluate(&Attributes::of_request(&user, &info), name != "nobody").level.as_str()
}

// proves: SE-14
#[test]
fn the_first_rule_that_matches_decides() {
    let policy = policy(
        "
rules:
- {level: None, users: [probe, nobody], verbs: [get, watch]}
- {level: Request, userGroups: [staff], resources: [{group: '', resources: [pods/exec, '*/scale', services/*]}]}
- {level: Metadata, namespaces: [a, ''], resources: [{group: '', resources: [secrets, namespaces], resourceNames: [x]}]}
- {level: RequestResponse, resources: [{group: apps}, {group: '*', resources: [jobs]}]}
- {level: Metadata, nonResourceURLs: [/version, '/healthz*']}
- {level: None, nonResourceURLs: ['*']}
- {level: Request, verbs: [delete]}
",
    )
    .unwrap();
    for (request, want) in [
        ("probe GET /api/v1/namespaces/a/services/s", "None"),
        ("probe GET /api/v1/namespaces/a/services", "Request"),
        // Rules for users do not match requests that could not be authenticated.
        ("nobody GET /apis/apps/v1/deployments/x", "RequestResponse"),
        ("jane POST /api/v1/namespaces/a/pods/p/exec", "Request"),
        ("jane GET /api/v1/namespaces/a/pods/p", "None"),
        ("jane GET /api/v1/namespaces/a/replicationcontrollers/r/scale", "Request"),
        ("jane GET /api/v1/namespaces/a/services/s/status", "Request"),
        ("jane GET /api/v1/namespaces/a/secrets/x", "Metadata"),
        ("jane GET /api/v1/namespaces/a/secrets/y", "None"),
        ("jane GET /api/v1/namespaces/b/secrets/x", "None"),
        ("jane GET /apis/apps/v1/namespaces/b/deployments/d/status", "RequestResponse"),
        ("jane GET /apis/batch/v1/namespaces/b/jobs/j", "RequestResponse"),
        ("jane GET /apis/batch/v1/namespaces/b/jobs/j/status", "None"),
        ("jane GET /version", "Metadata"),
        ("jane GET /healthz/ping", "Metadata"),
        ("jane DELETE /version/x", "None"),
        ("jane DELETE /api/v1/nodes/n", "Request"),
    ] {
        assert_eq!(level(&policy, request), want, "{request}");
    }
}

#[test]
fn omitted_stages_add_up_and_a_rule_can_keep_managed_fields() {
    let policy = policy(
        "
omitStages: [RequestReceived]
omitManagedFields: true
rules:
- {level: Metadata, verbs: [get], omitStages: [Panic], omitManagedFields: false}
- {level: Metadata}
",
    )
    .unwrap();
    let [first, second] = [0, 1].map(|rule| policy.rules[rule].settings);
    let omitted = |settings: Settings| Stage::ALL.map(|stage| settings.omits(stage));
    assert_eq!((omitted(first), first.omits_managed_fields), ([true, false, false, true], false));
    assert_eq!((omitted(second), second.omits_managed_fields), ([true, false, false, false], true));
}

#[test]
fn invalid_policies_get_the_messages_of_kube_apiserver() {
    for (text, want) in [
        ("rules: []", "loaded illegal policy with 0 rules"),
        ("rules: [{}]", "rules[0].level: Required value"),
        (
            "rules: [{level: All}]",
            "rules[0].level: Unsupported value: \"All\": supported values: \"None\", \"Metadata\", \"Request\", \
             \"RequestResponse\"",
        ),
        (
            "rules: [{level: None, nonResourceURLs: [version, '/a*b*']}]",
            "[rules[0].nonResourceURLs[0]: Invalid value: \"version\": non-resource URL rules must begin with a '/' character, \
             rules[0].nonResourceURLs[1]: Invalid value: \"/a*b*\": non-resource URL wildcards '*' must be the final character \
             of the rule]",
        ),
        (
            "rules: [{level: None, resources: [{resourceNames: [x]}]}]",
            "rules[0].resources.resourceNames: Invalid value: [\"x\"]: using resourceNames requires at least one resource",
        ),
        (
            "omitStages: [Done]\nrules: [{level: None}]",
            "omitStages[0]: Invalid value: \"Done\": allowed stages are RequestReceived,ResponseStarted,ResponseComplete,Panic",
        ),
    ] {
        assert_eq!(policy(text).unwrap_err().to_string(), want);
    }
    let error = Policy::parse(b"apiVersion: audit.k8s.io/v1beta1\nkind: Policy").unwrap_err().to_string();
    assert_eq!(error, "unknown group version field audit.k8s.io/v1beta1, Kind=Policy in policy");
    let error = policy("rules: [{level: None, nonResourceURLs: ['/a'], namespaces: [b]}]").unwrap_err().to_string();
    assert!(error.ends_with("rules cannot apply to both regular resources and non-resource URLs"), "{error}");
}

#[test]
fn an_unknown_field_among_the_resources_of_a_rule_is_reported() {
    let resources = serde_json::json!([{"group": "", "resources": [], "resourceNames": []}, {"resource": ["events"]}]);
    let policy = serde_json::json!({"rules": [{"resources": resources}]});
    assert_eq!(super::unknown_fields(&policy), ["rules[0].resources[1].resource"]);
}
