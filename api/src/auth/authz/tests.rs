use super::*;
use crate::auth::authz::escalation::{check_aggregation, check_binding, check_role};
use crate::auth::authz::policy::{Binding, Role};
use crate::auth::authz::review;
use serde_json::{Value, json};

fn role(rules: Value) -> Role {
    serde_json::from_value(json!({ "rules": rules })).expect("a role")
}

fn binding(kind: &str, role: &str, subjects: Value) -> Binding {
    serde_json::from_value(json!({"roleRef": {"kind": kind, "name": role}, "subjects": subjects})).expect("a binding")
}

fn authorizer() -> Authorizer {
    let mut policy = Policy::default();
    policy.set_role(
        "",
        "view",
        role(json!([
            {"verbs": ["get", "list", "watch"], "apiGroups": [""], "resources": ["pods", "pods/log"]},
            {"verbs": ["get"], "apiGroups": ["apps"], "resources": ["*/scale"]},
            {"verbs": ["get"], "nonResourceURLs": ["/metrics", "/logs/*"]},
        ])),
    );
    policy.set_role(
        "a",
        "one-secret",
        role(json!([
            {"verbs": ["get"], "apiGroups": [""], "resources": ["secrets"], "resourceNames": ["top"]},
        ])),
    );
    policy.set_role("", "all", role(json!([{"verbs": ["*"], "apiGroups": ["*"], "resources": ["*"]}])));
    policy.set_binding("", "viewers", binding("ClusterRole", "view", json!([{"kind": "Group", "name": "dev"}])));
    policy.set_binding("a", "secret", binding("Role", "one-secret", json!([{"kind": "User", "name": "jane"}])));
    policy.set_binding("a", "robot", binding("ClusterRole", "all", json!([{"kind": "ServiceAccount", "name": "bot"}])));
    policy.set_binding("b", "gone", binding("ClusterRole", "nowhere", json!([{"kind": "User", "name": "jane"}])));
    Authorizer::new(policy)
}

/// The attributes of a request, from `verb` and `GROUP:NAMESPACE@RESOURCE/NAME/SUBRESOURCE`.
pub(super) fn asked<'a>(user: &'a UserInfo, verb: &'a str, what: &'a str) -> Attributes<'a> {
    let (group, what) = what.split_once(':').unwrap_or(("", what));
    let (namespace, what) = what.split_once('@').unwrap_or(("", what));
    let mut parts = what.split('/');
    let resource = parts.next().unwrap_or_default();
    let name = parts.next().unwrap_or_default();
    let subresource = parts.next().unwrap_or_default();
    Attributes { subresource, ..Attributes::on_object(user, verb, group, resource, name).in_namespace(namespace) }
}

// proves: SE-10
#[test]
fn a_request_needs_a_matching_rule_in_its_namespace_or_at_the_cluster_scope() {
    let authorizer = authorizer();
    let jane = UserInfo::new("jane", ["dev"]);
    let bot = UserInfo::service_account("a", "bot", "1");
    for (user, verb, what, want) in [
        (&jane, "list", "pods", true),
        (&jane, "list", "b@pods", true),
        (&jane, "get", "b@pods/p/log", true),
        (&jane, "get", "b@pods/p/exec", false),
        (&jane, "delete", "b@pods/p", false),
        (&jane, "get", "apps:b@deployments/d/scale", true),
        (&jane, "get", "apps:b@deployments/d", false),
        (&jane, "get", "b@deployments/d/scale", false),
        (&jane, "get", "a@secrets/top", true),
        (&jane, "get", "a@secrets/other", false),
        (&jane, "get", "b@secrets/top", false),
        (&jane, "list", "a@secrets", false),
        (&bot, "delete", "a@secrets/x", true),
        (&bot, "delete", "b@secrets/x", false),
        (&bot, "get", "nodes/n", false),
    ] {
        assert_eq!(authorizer.allows(&asked(user, verb, what)), want, "{} {verb} {what}", user.name);
    }
}

// proves: SE-10
#[test]
fn paths_match_exactly_or_by_a_prefix_with_a_star() {
    let authorizer = authorizer();
    let jane = UserInfo::new("jane", ["dev"]);
    for (verb, path, want) in [
        ("get", "/metrics", true),
        ("get", "/metrics/slis", false),
        ("get", "/logs/", true),
        ("get", "/logs/a/b", true),
        ("get", "/logs", false),
        ("post", "/metrics", false),
    ] {
        let attributes = Attributes { is_resource: false, path, ..asked(&jane, verb, "") };
        assert_eq!(authorizer.allows(&attributes), want, "{verb} {path}");
    }
}

#[test]
fn a_decision_names_the_binding_that_allows_it_or_the_role_that_is_missing() {
    let authorizer = authorizer();
    let jane = UserInfo::new("jane", ["dev"]);
    let bot = UserInfo::service_account("a", "bot", "1");
    assert_eq!(
        authorizer.authorize(&asked(&jane, "list", "b@pods")).reason,
        r#"RBAC: allowed by ClusterRoleBinding "viewers" of ClusterRole "view" to Group "dev""#
    );
    assert_eq!(
        authorizer.authorize(&asked(&bot, "list", "a@pods")).reason,
        r#"RBAC: allowed by RoleBinding "robot/a" of ClusterRole "all" to ServiceAccount "bot/a""#
    );
    assert_eq!(
        authorizer.authorize(&asked(&jane, "list", "b@secrets")).reason,
        r#"rbac: RBAC: clusterrole.rbac.authorization.k8s.io "nowhere" not found"#
    );
    assert_eq!(authorizer.authorize(&asked(&jane, "list", "c@secrets")), Decision::default());
}

#[test]
fn system_masters_may_do_everything_without_any_role() {
    let root = UserInfo::new("root", [MASTERS]);
    assert!(Authorizer::default().allows(&asked(&root, "delete", "kube-system@secrets/x")));
    let path = Attributes { is_resource: false, path: "/metrics", ..asked(&root, "get", "") };
    assert!(Authorizer::default().allows(&path));
}

#[test]
fn a_changed_or_removed_binding_no_longer_grants() {
    let authorizer = authorizer();
    let jane = UserInfo::new("jane", ["dev"]);
    let list = asked(&jane, "list", "b@pods");
    authorizer.update(|policy| {
        policy.set_binding("", "viewers", binding("ClusterRole", "view", json!([{"kind": "Group", "name": "ops"}])));
    });
    assert!(!authorizer.allows(&list));
    let ops = UserInfo::new("joe", ["ops"]);
    assert!(authorizer.allows(&asked(&ops, "list", "b@pods")));
    authorizer.update(|policy| policy.remove_binding("", "viewers"));
    assert!(!authorizer.allows(&asked(&ops, "list", "b@pods")));
}

// proves: SE-10
#[test]
fn users_cannot_write_roles_with_permissions_that_they_do_not_have() {
    let authorizer = authorizer();
    let jane = UserInfo::new("jane", ["dev"]);
    let wanted = |rules: Value| json!({"metadata": {"name": "r"}, "rules": rules});
    let check = |user: &UserInfo, rules| {
        check_role(&authorizer, user, "a", "roles", "r", &wanted(rules)).now_or_never().unwrap()
    };
    let held = json!([{"verbs": ["get", "list"], "apiGroups": [""], "resources": ["pods"], "resourceNames": ["x"]}]);
    assert_eq!(check(&jane, held), Ok(()));
    let rejected = check(
        &jane,
        json!([
            {"verbs": ["get", "delete"], "apiGroups": [""], "resources": ["pods", "nodes"]},
            {"verbs": ["get"], "nonResourceURLs": ["/metrics", "/x"]},
        ]),
    )
    .expect_err("jane does not have these permissions");
    assert_eq!(rejected.http_code(), 403);
    assert_eq!(
        rejected.message,
        "roles.rbac.authorization.k8s.io \"r\" is forbidden: user \"jane\" (groups=[\"dev\" \
         \"system:authenticated\"]) is attempting to grant RBAC permissions not currently held:\n\
         {APIGroups:[\"\"], Resources:[\"nodes\"], Verbs:[\"get\" \"delete\"]}\n\
         {APIGroups:[\"\"], Resources:[\"pods\"], Verbs:[\"delete\"]}\n\
         {NonResourceURLs:[\"/x\"], Verbs:[\"get\"]}"
    );
    let everything = json!([{"verbs": ["*"], "apiGroups": ["*"], "resources": ["*"]}]);
    assert_eq!(check(&UserInfo::new("root", [MASTERS]), everything.clone()), Ok(()));
    authorizer.update(|policy| {
        let rules =
            json!([{"verbs": ["escalate"], "apiGroups": ["rbac.authorization.k8s.io"], "resources": ["roles"]}]);
        policy.set_role("a", "escalator", role(rules));
        policy.set_binding("a", "e", binding("Role", "escalator", json!([{"kind": "User", "name": "jane"}])));
    });
    assert_eq!(check(&jane, everything), Ok(()));
}

// proves: SE-10
#[test]
fn an_aggregation_rule_requires_every_permission_also_to_remove_it() {
    let authorizer = authorizer();
    let jane = UserInfo::new("jane", ["dev"]);
    let rule = json!({"clusterRoleSelectors": [{"matchLabels": {"a": "b"}}]});
    let role = json!({"metadata": {"name": "r"}, "rules": [], "aggregationRule": rule});
    let rejected = check_aggregation(&authorizer, &jane, "", "clusterroles", "r", &role)
        .now_or_never()
        .unwrap()
        .expect_err("jane is no administrator");
    let text = "clusterroles.rbac.authorization.k8s.io \"r\" is forbidden: must have cluster-admin privileges to use the \
                aggregationRule";
    assert_eq!((rejected.http_code(), &*rejected.message), (403, text));
    assert_eq!(check_role(&authorizer, &jane, "", "clusterroles", "r", &role).now_or_never().unwrap(), Err(rejected));
    let root = UserInfo::new("root", [MASTERS]);
    assert_eq!(check_aggregation(&authorizer, &root, "", "clusterroles", "r", &role).now_or_never().unwrap(), Ok(()));
    let ordinary = json!({"metadata": {"name": "r"}, "rules": []});
    assert_eq!(
        check_aggregation(&authorizer, &jane, "", "clusterroles", "r", &ordinary).now_or_never().unwrap(),
        Ok(())
    );
}

#[test]
fn a_small_role_with_billions_of_permissions_is_rejected() {
    let authorizer = authorizer();
    let jane = UserInfo::new("jane", ["dev"]);
    let names: Vec<String> = (0..1_000).map(|number| number.to_string()).collect();
    let role = json!({"metadata": {"name": "r"}, "rules": [
        {"verbs": names, "apiGroups": names, "resources": names, "resourceNames": names},
    ]});
    let rejected = check_role(&authorizer, &jane, "a", "roles", "r", &role)
        .now_or_never()
        .unwrap()
        .expect_err("jane does not have these permissions");
    assert!(rejected.message.contains("permissions not currently held"), "{}", &rejected.message[..200]);
}

// proves: SE-10
#[test]
fn binding_a_role_requires_its_permissions_or_the_verb_bind() {
    let authorizer = authorizer();
    let jane = UserInfo::new("jane", ["dev"]);
    let check = |role: &str| {
        let binding = json!({"metadata": {"name": "b"}, "roleRef": {"kind": "ClusterRole", "name": role}});
        check_binding(&authorizer, &jane, "a", "rolebindings", &binding).now_or_never().unwrap()
    };
    assert_eq!(check("view"), Ok(()));
    assert_eq!(check("all").expect_err("not held").http_code(), 403);
    let missing = check("nowhere").expect_err("no such role");
    assert_eq!(missing.message, "rolebindings.rbac.authorization.k8s.io \"nowhere\" not found");
    authorizer.update(|policy| {
        let rules = json!([{"verbs": ["bind"], "apiGroups": ["rbac.authorization.k8s.io"],
            "resources": ["clusterroles"], "resourceNames": ["all"]}]);
        policy.set_role("a", "binder", role(rules));
        policy.set_binding("a", "b", binding("Role", "binder", json!([{"kind": "User", "name": "jane"}])));
    });
    assert_eq!(check("all"), Ok(()));
}

// proves: SE-13
#[tokio::test]
async fn access_reviews_evaluate_any_user_and_rules_reviews_list_the_rules_of_the_user() {
    let (authorizer, caller) = (authorizer(), crate::auth::UserInfo::default());
    let spec = json!({"user": "jane", "groups": ["dev"],
        "resourceAttributes": {"verb": "get", "resource": "pods", "subresource": "log", "namespace": "b"}});
    assert_eq!(
        review::access(&authorizer, &caller, &review::subject(&spec), &spec).await,
        json!({"allowed": true,
            "reason": "RBAC: allowed by ClusterRoleBinding \"viewers\" of ClusterRole \"view\" to Group \"dev\""})
    );
    let path = json!({"user": "joe", "nonResourceAttributes": {"verb": "get", "path": "/metrics"}});
    assert_eq!(review::access(&authorizer, &caller, &review::subject(&path), &path).await, json!({"allowed": false}));
    let on = json!({"verb": "list", "resource": "pods", "fieldSelector": {"rawSelector": "x"},
        "labelSelector": {"requirements": [{"key": "a", "operator": "Near"}]}});
    let unreadable = json!({"user": "nobody", "resourceAttributes": on});
    assert_eq!(
        review::access(&authorizer, &caller, &review::subject(&unreadable), &unreadable).await["evaluationError"],
        "spec.resourceAttributes.fieldSelector ignored due to parse error; spec.resourceAttributes.labelSelector \
         ignored due to parse error"
    );
    let rules = review::rules(&authorizer, &UserInfo::new("jane", ["none"]), "a");
    assert_eq!(
        rules["resourceRules"],
        json!([{"verbs": ["get"], "apiGroups": [""], "resources": ["secrets"], "resourceNames": ["top"]}])
    );
    assert_eq!((&rules["nonResourceRules"], &rules["incomplete"]), (&json!([]), &json!(false)));
}

/// Without these limits, a user who may write roles in one namespace could keep all threads busy for minutes.
#[tokio::test]
async fn roles_and_bindings_with_thousands_of_items_are_compared_quickly() {
    let authorizer = authorizer();
    let jane = UserInfo::new("jane", ["dev"]);
    let names: Vec<String> = (0..100_000).map(|number| format!("n{number}")).collect();
    let named =
        |verb: &str| json!([{"verbs": [verb], "apiGroups": [""], "resources": ["pods"], "resourceNames": names}]);
    let small = json!({"verbs": ["get"], "apiGroups": [""], "resources": ["pods"], "resourceNames": ["n"]});
    authorizer.update(|policy| {
        policy.set_role("a", "long", role(named("delete")));
        policy.set_role("a", "many", role(vec![small.clone(); 30_000].into()));
        for name in 0..50 {
            let subjects = json!(vec![json!({"kind": "User", "name": "jane"}); 5_000]);
            let role = if name < 2 { "long" } else { "many" };
            policy.set_binding("a", &name.to_string(), binding("Role", role, subjects));
        }
        policy.remove_binding("a", "0");
    });
    assert!(authorizer.allows(&asked(&jane, "delete", "a@pods/n99999")));
    assert!(!authorizer.allows(&asked(&jane, "delete", "a@pods/other")));
    let wanted = |rules: Value| json!({"metadata": {"name": "r"}, "rules": rules});
    let check = async |rules: Value| check_role(&authorizer, &jane, "a", "roles", "r", &wanted(rules)).await.is_ok();
    assert!(check(named("delete")).await);
    assert!(!check(named("update")).await);
    let unknown = json!({"verbs": ["update"], "apiGroups": [""], "resources": ["pods"]});
    assert!(!check(vec![unknown; 30_000].into()).await);
    assert_eq!(review::rules(&authorizer, &jane, "a")["incomplete"], true);
}

#[tokio::test(start_paused = true)]
async fn only_long_comparisons_of_roles_wait_for_the_slow_lane() {
    let (authorizer, jane) = (authorizer(), UserInfo::new("jane", ["dev"]));
    let rule = |verb: &str, names: u32| {
        let names: Vec<_> = (0..names).map(|number| format!("n{number}")).collect();
        json!({"verbs": [verb], "apiGroups": [""], "resources": ["pods"], "resourceNames": names})
    };
    authorizer.update(|policy| {
        let held = [vec![rule("patch", 64); 500], vec![rule("delete", 64)]].concat();
        policy.set_role("a", "held", role(held.into()));
        policy.set_binding("a", "held", binding("Role", "held", json!([{"kind": "User", "name": "jane"}])));
    });
    let [short, long] = [1, 63].map(|names| json!({"metadata": {"name": "r"}, "rules": [rule("delete", names)]}));
    let slots = authorizer.comparisons.fill();
    // The paused clock advances only when a check cannot go on.
    let limit = Duration::from_secs(1);
    assert_eq!(
        tokio::time::timeout(limit, check_role(&authorizer, &jane, "a", "roles", "r", &short)).await,
        Ok(Ok(()))
    );
    let mut waiting = Box::pin(check_role(&authorizer, &jane, "a", "roles", "r", &long));
    assert!(tokio::time::timeout(limit, &mut waiting).await.is_err());
    let identical = json!({"metadata": {"name": "r"}, "rules": vec![rule("delete", 64); 2_000]});
    assert!(tokio::time::timeout(limit, check_role(&authorizer, &jane, "a", "roles", "r", &identical)).await.is_err());
    drop(slots);
    waiting.await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_comparison_that_waits_keeps_no_roles_and_uses_the_current_ones() {
    let (authorizer, jane) = (authorizer(), UserInfo::new("jane", ["dev"]));
    let rules =
        |verb: &str| role(vec![json!({"verbs": [verb], "apiGroups": [""], "resources": ["pods"]}); 2_000].into());
    authorizer.update(|policy| {
        policy.set_role("a", "held", rules("delete"));
        policy.set_role("a", "granted", rules("delete"));
        policy.set_binding("a", "held", binding("Role", "held", json!([{"kind": "User", "name": "jane"}])));
    });
    let old_versions = ["held", "granted"].map(|name| {
        let role = binding("Role", name, json!([])).role_ref;
        authorizer.read(|policy| Arc::downgrade(policy.rules_of(&role, "a").unwrap()))
    });
    let wanted = json!({"metadata": {"name": "b"}, "roleRef": {"kind": "Role", "name": "granted"}});
    let slots = authorizer.comparisons.fill();
    let mut waiting = Box::pin(check_binding(&authorizer, &jane, "a", "rolebindings", &wanted));
    assert!(tokio::time::timeout(Duration::from_secs(1), &mut waiting).await.is_err());
    authorizer.update(|policy| {
        policy.set_role("a", "held", rules("get"));
        policy.set_role("a", "granted", rules("patch"));
    });
    assert_eq!(old_versions.map(|rules| rules.strong_count()), [0, 0]);
    drop(slots);
    assert_eq!(waiting.await.unwrap_err().code, 403);
}

/// Operators add rules for each of their custom resources to the role `admin`.
#[tokio::test]
async fn a_user_may_bind_an_own_role_with_a_thousand_rules() {
    let (authorizer, jane) = (authorizer(), UserInfo::new("jane", ["dev"]));
    let verbs = ["get", "list", "watch", "create", "update", "patch", "delete"];
    let rule = |number: u32| json!({"verbs": verbs, "apiGroups": ["example.com"], "resources": [format!("r{number}")]});
    authorizer.update(|policy| {
        policy.set_role("", "own", role((0..1_000).map(rule).collect()));
        policy.set_role("", "more", role((0..1_001).map(rule).collect()));
        policy.set_binding("a", "own", binding("ClusterRole", "own", json!([{"kind": "User", "name": "jane"}])));
    });
    for (name, is_allowed) in [("own", true), ("more", false)] {
        let wanted = json!({"metadata": {"name": "b"}, "roleRef": {"kind": "ClusterRole", "name": name}});
        let outcome = check_binding(&authorizer, &jane, "a", "rolebindings", &wanted).await;
        assert_eq!(outcome.is_ok(), is_allowed, "{name}");
    }
}

#[test]
fn an_error_names_few_missing_roles() {
    let authorizer = authorizer();
    authorizer.update(|policy| {
        for name in 0..1_000 {
            let subjects = json!([{"kind": "User", "name": "jane"}]);
            policy.set_binding("a", &name.to_string(), binding("Role", &format!("gone{name}"), subjects));
        }
    });
    let jane = UserInfo::new("jane", ["dev"]);
    let reason = authorizer.authorize(&asked(&jane, "delete", "a@pods/x")).reason;
    assert_eq!(reason.matches("not found").count(), 32);
}

#[tokio::test]
async fn long_names_count_towards_the_limits_of_rbac() {
    let (authorizer, long) = (authorizer(), "n".repeat(1 << 20));
    let group = || json!([{"kind": "Group", "name": "g"}]);
    authorizer.update(|policy| {
        policy.set_role("a", "long", role(json!([{"verbs": ["get"], "resourceNames": [long]}])));
        policy.set_binding("a", "long", binding("Role", "long", group()));
        policy.set_role("b", &long, role(json!([{"verbs": ["get"]}])));
        policy.set_binding("b", "long", binding("Role", &long, group()));
    });
    let user = UserInfo::new("joe", ["g"; 100]);
    assert!(!authorizer.rules_for(&user, "a").is_complete, "100 MiB of rules");
    assert!(authorizer.rules_for(&user, "b").rules().count() < 10, "100 MiB of role names");
    let listed = authorizer.rules_for(&user, "a");
    let same: Vec<_> = listed.rules().filter(|rule| rule.text_bytes() >= long.len()).collect();
    assert!(std::ptr::eq(same[0], same[1]), "the rule is not copied");

    let resources: Vec<String> = (0..20).map(|number| format!("r{number}")).collect();
    let rule = json!({"verbs": ["get"], "apiGroups": [""], "resources": resources, "resourceNames": [long]});
    let wanted = json!({"metadata": {"name": "r"}, "rules": [rule]});
    let error = check_role(&authorizer, &user, "c", "roles", "r", &wanted);
    assert!(error.await.unwrap_err().message.contains(r#"Resources:["r0" "r1""#), "the rule is not broken down");
}

#[test]
fn a_decision_compares_a_limited_number_of_bytes() {
    let (authorizer, long) = (authorizer(), "n".repeat(1 << 20));
    authorizer.update(|policy| {
        for verb in ["get", "delete"] {
            let rule = json!({"verbs": [verb], "apiGroups": [""], "resources": ["pods"], "resourceNames": [long, "p"]});
            policy.set_role("a", verb, role(json!([rule])));
            policy.set_binding("a", verb, binding("Role", verb, json!([{"kind": "Group", "name": verb}])));
        }
    });
    for (repetitions, want) in [(10, true), (100, false)] {
        let user = UserInfo::new("joe", std::iter::repeat_n("get", repetitions).chain(["delete"]));
        assert_eq!(authorizer.allows(&asked(&user, "delete", "a@pods/p")), want, "after {repetitions} MiB of rules");
    }
}

#[test]
fn a_review_keeps_the_case_of_extra_keys() {
    let user = review::subject(&json!({"user": "a", "extra": {"accessKeyId": ["k"]}}));
    assert!(user.extra.contains_key("accessKeyId"), "{user:?}");
}

#[test]
fn a_rule_matches_a_resource_with_slashes() {
    let rule = |resource: &str| -> super::rule::Rule {
        serde_json::from_value(json!({"verbs": ["get"], "apiGroups": [""], "resources": [resource]})).unwrap()
    };
    let jane = UserInfo::new("jane", ["dev"]);
    let audience = Attributes::on_object(&jane, "get", "", "https://registry", "");
    for (own, want) in [("https://registry", true), ("https://registry/a", false), ("*//registry", false)] {
        assert_eq!(rule(own).allows(&audience), want, "{own}");
    }
    assert!(rule("registry/").covers(&rule("registry/")));
    assert!(!rule("registry").covers(&rule("registry/")));
}

#[tokio::test]
async fn a_review_of_an_empty_resource_uses_the_rules_for_resources() {
    let (authorizer, jane) = (authorizer(), UserInfo::new("jane", ["dev"]));
    let all = binding("ClusterRole", "all", json!([{"kind": "User", "name": "jane"}]));
    authorizer.update(|policy| policy.set_binding("", "all", all));
    for (attributes, want) in [("resourceAttributes", true), ("nonResourceAttributes", false)] {
        let spec = json!({attributes: {"verb": "get"}});
        assert_eq!(review::access(&authorizer, &jane, &jane, &spec).await["allowed"], want, "{attributes}");
    }
}

#[test]
fn long_texts_and_rules_without_verbs_count_toward_the_limits_of_the_escalation_check() {
    let long = Rule { resources: vec!["x".repeat(1 << 20)], ..Rule::everything() };
    let many = vec!["x".to_owned(); 100];
    let no_verbs = Rule { api_groups: many.clone(), resources: many, ..Rule::default() };
    let costs = [Rule::everything().lookups(&long), no_verbs.breakdown_len()];
    assert!(costs.iter().all(|cost| *cost > 4000), "{costs:?}");
}
