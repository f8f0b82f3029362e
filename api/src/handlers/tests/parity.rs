//! Responses that were compared with those of kube-apiserver, request by request.

use super::{MAPS, Server, map};
use crate::filters::compress::COMPRESSED_BYTES_MIN;
use crate::handlers::list_body;
use crate::http::Body;
use ::http::Method;
use api_storage::{ListOptions, ListRevision};
use http_body_util::BodyExt;
use serde_json::json;

// proves: AM-06
#[tokio::test]
async fn changes_of_immutable_fields_get_the_codes_and_messages_of_kube_apiserver() {
    let server = Server::start().await;
    server.post(MAPS, &map("a")).await.expect(201);
    let path = format!("{MAPS}/a");
    let invalid = |field: &str, value: &str| {
        format!("ConfigMap \"a\" is invalid: metadata.{field}: Invalid value: \"{value}\": field is immutable")
    };
    let number = "strconv.ParseUint: parsing \"x\": invalid syntax".to_owned();
    let time = "2020-01-01T00:00:00Z";
    let cases = [
        (json!({"metadata": {"uid": "x"}}), 422, "Invalid", invalid("uid", "x")),
        (json!({"metadata": {"deletionTimestamp": time}}), 422, "Invalid", invalid("deletionTimestamp", time)),
        (json!({"metadata": {"resourceVersion": "x"}}), 500, "", number.clone()),
        (
            json!({"metadata": {"name": "b"}}),
            400,
            "BadRequest",
            "the name of the object (b) does not match the name on the URL (a)".to_owned(),
        ),
        (
            json!({"metadata": {"finalizers": ["mine"]}}),
            422,
            "Invalid",
            "ConfigMap \"a\" is invalid: metadata.finalizers[0]: Invalid value: \"mine\": name is neither a standard \
             finalizer name nor is it fully qualified"
                .to_owned(),
        ),
    ];
    for (patch, code, reason, message) in cases {
        let rejection = server.patch(&path, "merge-patch", &patch).await.rejection();
        assert_eq!(rejection, (code, reason.to_owned(), message), "{patch}");
    }
    let kind = server.patch(&path, "strategic-merge-patch", &json!({"kind": "Secret", "apiVersion": "v2"})).await;
    assert_eq!(kind.expect(200)["kind"], "ConfigMap");
    let mut nameless = map("");
    nameless["metadata"] = json!({});
    assert_eq!(
        server.put(&path, &nameless).await.rejection().2,
        "the name of the object (a based on URL) was undeterminable: name must be provided"
    );
    let mut stale = map("a");
    stale["metadata"]["resourceVersion"] = "x".into();
    assert_eq!(server.put(&path, &stale).await.rejection(), (500, String::new(), number));
}

#[tokio::test]
async fn invalid_options_get_the_messages_of_kube_apiserver() {
    let server = Server::start().await;
    server.post(MAPS, &map("a")).await.expect(201);
    let path = format!("{MAPS}/a");
    for (method, query, want) in [
        (
            Method::PATCH,
            "force=true",
            "PatchOptions.meta.k8s.io \"\" is invalid: force: Forbidden: may not be specified for non-apply patch",
        ),
        (
            Method::DELETE,
            "dryRun=All&dryRun=x",
            "DeleteOptions.meta.k8s.io \"\" is invalid: dryRun: Unsupported value: [\"All\",\"x\"]: supported values: \
             \"All\"",
        ),
        (
            Method::DELETE,
            "propagationPolicy=x",
            "DeleteOptions.meta.k8s.io \"\" is invalid: propagationPolicy: Unsupported value: \"x\": supported values: \
             \"Foreground\", \"Background\", \"Orphan\", \"nil\"",
        ),
        (
            Method::PATCH,
            "fieldManager=a%01",
            "PatchOptions.meta.k8s.io \"\" is invalid: fieldManager: Invalid value: \"a\\x01\": invalid character U+0001 \
             (at position 1)",
        ),
    ] {
        let headers = [("content-type", "application/merge-patch+json")];
        let body = if method == Method::PATCH { "{}" } else { "" };
        let headers = if method == Method::PATCH { &headers[..] } else { &[] };
        let rejection = server.send(method, &format!("{path}?{query}"), headers, body).await.rejection();
        assert_eq!((rejection.0, rejection.2.as_str()), (422, want), "{query}");
    }
    let rejection = server.get(&format!("{MAPS}?timeoutSeconds=x")).await.rejection();
    assert_eq!((rejection.0, rejection.2.as_str()), (400, "strconv.ParseInt: parsing \"x\": invalid syntax"));
}

#[tokio::test]
async fn endpoints_cause_a_deprecation_warning() {
    let server = Server::start().await;
    let reply = server.get("/api/v1/endpoints").await;
    assert_eq!(reply.warnings, ["v1 Endpoints is deprecated in v1.33+; use discovery.k8s.io/v1 EndpointSlice"]);
    assert!(server.get(MAPS).await.warnings.is_empty());
}

// proves: AM-33
#[tokio::test]
async fn reviews_and_bindings_get_the_responses_of_kube_apiserver() {
    let server = Server::start().await;
    let access = "/apis/authorization.k8s.io/v1";
    let rejection = server.post(&format!("{access}/selfsubjectaccessreviews"), &json!({"spec": {}})).await.rejection();
    assert_eq!(
        (rejection.0, rejection.2.as_str()),
        (
            422,
            ".authorization.k8s.io \"\" is invalid: spec: Invalid value: null: exactly one of \
             nonResourceAttributes or resourceAttributes must be specified"
        )
    );
    let rules = json!({"spec": {"namespace": "default"}});
    assert_eq!(server.post(&format!("{access}/selfsubjectrulesreviews"), &rules).await.expect(201)["spec"], json!({}));
    let me = server.post("/apis/authentication.k8s.io/v1/selfsubjectreviews", &json!({})).await.expect(201);
    assert!(me["metadata"]["creationTimestamp"].is_string(), "{me}");
    let binding = json!({"target": {"name": "n"}});
    assert_eq!(
        server.post("/api/v1/namespaces/default/pods/p/binding", &binding).await.rejection().2,
        "name in URL does not match name in Binding object"
    );
    let system = "/apis/scheduling.k8s.io/v1/priorityclasses/system-node-critical";
    assert_eq!(
        server.delete(system).await.rejection().2,
        "priorityclasses.scheduling.k8s.io \"system-node-critical\" is forbidden: this is a system priority class and \
         cannot be deleted"
    );
    let finalize = json!({"metadata": {"name": "default"}, "spec": {"finalizers": ["mine"]}});
    assert_eq!(
        server.put("/api/v1/namespaces/default/finalize", &finalize).await.rejection().2,
        "Namespace \"default\" is invalid: spec.finalizers[0]: Invalid value: \"mine\": name is neither a standard \
         finalizer name nor is it fully qualified"
    );
}

// proves: AM-06
#[tokio::test]
async fn causes_are_not_repeated_and_an_unmanaged_generation_is_kept() {
    let server = Server::start().await;
    let mut object = map("a");
    object["metadata"]["generation"] = json!(9);
    assert_eq!(server.post(MAPS, &object).await.expect(201)["metadata"]["generation"], 9);
    let patch = json!({"metadata": {"deletionGracePeriodSeconds": 3}});
    let rejected = server.patch(&format!("{MAPS}/a"), "merge-patch", &patch).await.expect(422);
    let fields: Vec<_> =
        rejected["details"]["causes"].as_array().expect("causes").iter().map(|one| &one["field"]).collect();
    assert_eq!(fields, ["metadata.deletionGracePeriodSeconds"]);
    assert_eq!(
        rejected["message"],
        "ConfigMap \"a\" is invalid: metadata.deletionGracePeriodSeconds: Invalid value: 3: field is immutable"
    );
}

// proves: AM-30
#[tokio::test]
async fn a_request_with_an_unsupported_media_type_has_no_effect() {
    let server = Server::start().await;
    server.post(MAPS, &map("a")).await.expect(201);
    let path = format!("{MAPS}/a");
    let odd = [("accept", "application/json;as=Odd;g=meta.k8s.io;v=v1")];
    assert_eq!(server.send(Method::DELETE, &path, &odd, "").await.code, 406);
    assert_eq!(server.get_as(&format!("{MAPS}/none"), odd[0].1).await.code, 406);
    server.get(&path).await.expect(200);
    let unknown = server.send(Method::PATCH, &path, &[("content-type", "text/plain")], "{}").await.rejection();
    assert_eq!(unknown, (415, "UnsupportedMediaType".into(), "415: Unsupported Media Type".into()));
}

// proves: AM-15
#[tokio::test]
async fn a_list_at_version_0_has_one_page_and_a_deleted_collection_has_a_version() {
    let server = Server::start().await;
    for name in ["a", "b", "c"] {
        server.post(MAPS, &map(name)).await.expect(201);
    }
    let items = |list: serde_json::Value| list["items"].as_array().map_or(0, Vec::len);
    assert_eq!(items(server.get(&format!("{MAPS}?limit=1&resourceVersion=0")).await.expect(200)), 3);
    assert_eq!(items(server.get(&format!("{MAPS}?limit=1")).await.expect(200)), 1);
    let none = server.delete(&format!("{MAPS}?labelSelector=none")).await.expect(200);
    assert!(none["metadata"]["resourceVersion"].as_str().is_some_and(|revision| revision != "0"), "{none}");
    let partial = "application/json;as=PartialObjectMetadataList;g=meta.k8s.io;v=v1";
    let none = server.get_as(&format!("{MAPS}?labelSelector=none"), partial).await.expect(200);
    assert_eq!(none["items"], json!(null));
}

#[tokio::test]
async fn a_binding_also_works_at_its_legacy_path() {
    let server = Server::start().await;
    let pods = "/api/v1/namespaces/default/pods";
    server.post(pods, &super::pod("a")).await.expect(201);
    let place = "/api/v1/namespaces/default/bindings";
    let target = json!({"kind": "Node", "name": "n"});
    let nameless = server.post(place, &json!({"metadata": {}, "target": target})).await.rejection();
    assert_eq!((nameless.0, nameless.2.as_str()), (400, "Name parameter required."));
    let nowhere = server.post(place, &json!({"metadata": {"name": "a"}})).await.rejection();
    assert_eq!((nowhere.0, nowhere.2.as_str()), (500, "target.name: Required value"));
    server.post(place, &json!({"metadata": {"name": "a"}, "target": target})).await.expect(201);
    assert_eq!(server.get(&format!("{pods}/a")).await.expect(200)["spec"]["nodeName"], "n");
}

#[tokio::test]
async fn a_binding_cannot_add_annotations_that_an_update_of_the_pod_cannot_add() {
    let server = Server::start().await;
    let pods = "/api/v1/namespaces/default/pods";
    server.post(pods, &super::pod("a")).await.expect(201);
    for (key, code) in [
        ("container.apparmor.security.beta.kubernetes.io/missing", 422),
        ("kubernetes.io/config.mirror", 422),
        ("controller.kubernetes.io/pod-deletion-cost", 422),
        ("example.com/other", 201),
    ] {
        let binding = json!({"metadata": {"name": "a", "annotations": {key: "x"}}, "target": {"name": "n"}});
        assert_eq!(server.post(&format!("{pods}/a/binding"), &binding).await.code, code, "{key}");
    }
}

#[tokio::test]
async fn a_binding_needs_a_name_that_a_node_can_have() {
    let server = Server::start().await;
    let pods = "/api/v1/namespaces/default/pods";
    server.post(pods, &super::pod("a")).await.expect(201);
    let binding = json!({"metadata": {"name": "a"}, "target": {"name": "Not A/Node"}});
    let (code, _, message) = server.post(&format!("{pods}/a/binding"), &binding).await.rejection();
    assert!(code == 500 && message.starts_with("target.name: Invalid value"), "{code} {message}");
}

// proves: AM-04, AM-37
#[tokio::test]
async fn options_of_a_deletion_have_types_and_a_finalize_replaces_metadata() {
    let server = Server::start().await;
    server.post(MAPS, &map("a")).await.expect(201);
    let rejected = server.delete_with(&format!("{MAPS}/a"), &json!({"gracePeriodSeconds": "x"})).await.rejection();
    let text = "json: cannot unmarshal string into Go struct field DeleteOptions.gracePeriodSeconds of type int64";
    assert_eq!(rejected, (400, "BadRequest".into(), text.into()));
    let namespaces = "/api/v1/namespaces";
    server.post(namespaces, &json!({"metadata": {"name": "n", "labels": {"a": "b"}}})).await.expect(201);
    let wanted = json!({"metadata": {"name": "n"}, "spec": {"finalizers": ["kubernetes", "test.io/one"]}});
    let finalized = server.put(&format!("{namespaces}/n/finalize"), &wanted).await.expect(200);
    assert_eq!(finalized["metadata"]["labels"], json!({"kubernetes.io/metadata.name": "n"}));
    assert_eq!((&finalized["status"]["phase"], &finalized["spec"]), (&json!("Active"), &wanted["spec"]));
}

#[tokio::test]
async fn an_owner_that_is_named_twice_is_kept_once_and_warned_of() {
    let server = Server::start().await;
    let mut object = map("a");
    let owner = json!({"apiVersion": "v1", "kind": "Pod", "name": "p", "uid": "u"});
    let other = json!({"apiVersion": "v1", "kind": "Pod", "name": "q", "uid": "u"});
    object["metadata"]["ownerReferences"] = json!([owner, other, owner]);
    let reply = server.post(MAPS, &object).await;
    assert!(reply.warnings[0].starts_with(".metadata.ownerReferences contains duplicate entries; API server dedups"));
    assert!(reply.warnings[0].ends_with("; duplicate UID(s) observed: u"), "{:?}", reply.warnings);
    assert_eq!(reply.expect(201)["metadata"]["ownerReferences"], json!([owner, other]));
}

// proves: AM-02
#[tokio::test]
async fn a_name_conflict_has_another_message_if_generate_name_is_set() {
    let server = Server::start().await;
    server.post(MAPS, &map("a")).await.expect(201);
    let mut second = map("a");
    second["metadata"]["generateName"] = json!("base-");
    let rejected = server.post(MAPS, &second).await.expect(409);
    let text = "configmaps \"a\" already exists, the server was not able to generate a unique name for the object";
    assert_eq!((&rejected["message"], &rejected["details"]["retryAfterSeconds"]), (&json!(text), &json!(1)));
    let dry = server.post(&format!("{MAPS}?dryRun=All"), &second).await.expect(409);
    assert_eq!(dry["message"], text);
}

// proves: AM-15
#[tokio::test]
async fn a_get_with_an_invalid_resource_version_gets_500_as_in_kube_apiserver() {
    let server = Server::start().await;
    let rejected = server.get(&format!("{MAPS}/a?resourceVersion=x")).await.expect(500);
    let text = "resourceVersion: Invalid value: \"x\": strconv.ParseUint: parsing \"x\": invalid syntax";
    assert_eq!((&rejected["message"], &rejected["reason"]), (&json!(text), &json!(null)));
}

// proves: AM-01
#[tokio::test]
async fn a_limit_bounds_the_deletion_of_a_collection() {
    let server = Server::start().await;
    for name in ["a", "b", "c"] {
        server.post(MAPS, &map(name)).await.expect(201);
    }
    let names = |list: &serde_json::Value| -> Vec<String> {
        let items = list["items"].as_array().into_iter().flatten();
        items.map(|item| item["metadata"]["name"].as_str().unwrap_or_default().to_owned()).collect()
    };
    let deleted = server.delete(&format!("{MAPS}?limit=2")).await.expect(200);
    assert_eq!(
        (names(&deleted), &deleted["metadata"]["remainingItemCount"]),
        (vec!["a".into(), "b".into()], &json!(1))
    );
    assert_eq!(names(&server.get(MAPS).await.expect(200)), ["c"]);
}

// proves: AM-06
#[tokio::test]
async fn an_owner_that_a_patch_names_twice_is_kept_once() {
    let server = Server::start().await;
    server.post(MAPS, &map("a")).await.expect(201);
    let owner = json!({"apiVersion": "v1", "kind": "ConfigMap", "name": "x", "uid": "u"});
    let patch = json!({"metadata": {"ownerReferences": [owner, owner]}});
    let reply = server.patch(&format!("{MAPS}/a"), "merge-patch", &patch).await;
    assert_eq!(
        reply.warnings,
        [
            ".metadata.ownerReferences contains duplicate entries after mutating admission happens; API server dedups owner \
          references in 1.20+, and may reject such requests as early as 1.24; please fix your requests; duplicate UID(s) \
          observed: u"
        ]
    );
    assert_eq!(reply.expect(200)["metadata"]["ownerReferences"], json!([owner]));
}

// proves: AM-01
#[tokio::test]
async fn the_size_hint_of_a_long_list_is_a_lower_bound_that_enables_compression() {
    let server = Server::start().await;
    for name in ["a", "b", "c", "d"] {
        let mut object = map(name);
        object["data"] = json!({"x": "y".repeat(50_000)});
        server.post(MAPS, &object).await.expect(201);
    }
    let kind = server.handlers.registry().kinds().find("", "v1", "configmaps").expect("it is served");
    let page = kind.store().expect("it is stored").list(Default::default()).await.expect("a page");
    let body = list_body::objects(kind, page);
    let promised = http_body::Body::size_hint(&body).lower();
    assert!(promised >= COMPRESSED_BYTES_MIN, "{promised}: worth compressing");
    let bytes = body.collect().await.expect("in memory").to_bytes();
    assert!(promised <= bytes.len() as u64, "{promised} of {}", bytes.len());
}

#[tokio::test]
async fn an_unread_list_counts_the_objects_that_only_it_keeps_in_memory() {
    let server = Server::start().await;
    let long = |name: &str| {
        let mut object = map(name);
        object["data"] = json!({"x": "y".repeat(50_000)});
        object
    };
    for name in ["a", "b", "c"] {
        server.post(MAPS, &long(name)).await.expect(201);
    }
    let kind = server.handlers.registry().kinds().find("", "v1", "configmaps").expect("it is served");
    let list = async |revision| {
        let options = ListOptions { revision, namespace: Some("default".to_owned()), ..ListOptions::default() };
        kind.store().expect("it is stored").list(options).await.expect("a page")
    };
    let page = list(ListRevision::Consistent).await;
    let before = ListRevision::Exact(page.resource_version);
    let unread = list_body::objects(kind, page);
    let kept_bytes = |body: &Body| body.kept().and_then(|kept| kept.upgrade()).expect("a long list").kept_bytes();
    assert_eq!(kept_bytes(&unread), 0, "the cache has the same objects");
    let accept = [("accept", "application/vnd.kubernetes.protobuf")];
    let in_protobuf = server.open(Method::GET, MAPS, &accept, Default::default()).await.0.into_body();
    assert_eq!(kept_bytes(&in_protobuf), 0, "the cache has the same objects");
    server.delete(&format!("{MAPS}/a")).await.expect(200);
    list(ListRevision::Consistent).await;
    // The cache keeps recent changes, too, so this is a part of the object.
    let replaced = kept_bytes(&unread);
    assert!((10_000..=50_500).contains(&replaced), "{replaced}");
    assert!(kept_bytes(&in_protobuf) > 10_000);
    let from_store = kept_bytes(&list_body::objects(kind, list(before).await));
    assert!((150_000..155_000).contains(&from_store), "{from_store}");
}

// proves: AM-30
#[tokio::test]
async fn malformed_metadata_is_rejected_with_the_name_of_the_go_type() {
    let server = Server::start().await;
    server.post(MAPS, &map("a")).await.expect(201);
    let list = "application/json;as=PartialObjectMetadataList;g=meta.k8s.io;v=v1";
    let one = "application/json;as=PartialObjectMetadata;g=meta.k8s.io;v=v1";
    assert_eq!(
        server.get_as(&format!("{MAPS}/a"), list).await.expect(406)["message"],
        "you requested PartialObjectMetadataList, but the requested object is not a list (*core.ConfigMap)"
    );
    assert_eq!(
        server.get_as("/apis/rbac.authorization.k8s.io/v1/roles", one).await.expect(406)["message"],
        "you requested PartialObjectMetadata, but the requested object is a list (*rbac.RoleList)"
    );
}

#[tokio::test]
async fn a_dry_run_of_a_create_accepts_a_resource_version() {
    let server = Server::start().await;
    let mut exported = map("a");
    exported["metadata"]["resourceVersion"] = "5".into();
    server.post(&format!("{MAPS}?dryRun=All"), &exported).await.expect(201);
}

#[tokio::test]
async fn ipv6_addresses_that_are_not_canonical_cause_warnings() {
    let server = Server::start().await;
    let address = r#"IPv6 address "2001:DB8::1" should be in RFC 5952 canonical format ("2001:db8::1")"#;
    let range = r#"IPv6 CIDR value "2001:db8:0::/64" should be in RFC 5952 canonical format ("2001:db8::/64")"#;
    let block = json!({"cidr": "2001:db8::/32", "except": ["2001:db8:0::/64"]});
    let cases = [
        (
            "/api/v1/namespaces/default/services",
            json!({"spec": {"ports": [{"port": 80}], "externalIPs": ["192.0.2.1", "2001:DB8::1"]}}),
            format!("spec.externalIPs[1]: {address}"),
        ),
        (
            "/api/v1/namespaces/default/endpoints",
            json!({"subsets": [{"addresses": [{"ip": "2001:DB8::1"}]}]}),
            format!("subsets[0].addresses[0].ip: {address}"),
        ),
        (
            "/api/v1/namespaces/default/pods",
            json!({"spec": {"containers": [{"name": "c", "image": "i"}], "dnsConfig": {"nameservers": ["2001:DB8::1"]}}}),
            format!("spec.dnsConfig.nameservers[0]: {address}"),
        ),
        (
            "/api/v1/namespaces/default/podtemplates",
            json!({"template": {"spec": {"containers": [{"name": "c", "image": "i"}], "hostAliases": [{"ip": "2001:DB8::1"}]}}}),
            format!("template.spec.hostAliases[0].ip: {address}"),
        ),
        ("/api/v1/nodes", json!({"spec": {"podCIDRs": ["2001:db8:0::/64"]}}), format!("spec.podCIDRs[0]: {range}")),
        (
            "/apis/networking.k8s.io/v1/namespaces/default/networkpolicies",
            json!({"spec": {"egress": [{"to": [{"ipBlock": block}]}]}}),
            format!("spec.egress[0].to[0].ipBlock.except[0]: {range}"),
        ),
    ];
    for (path, mut object, warning) in cases {
        object["metadata"]["name"] = "a".into();
        let reply = server.post(path, &object).await;
        assert!(reply.warnings.contains(&warning), "{reply:?}");
    }
}

#[tokio::test]
async fn malformed_options_of_a_dry_run_delete_nothing() {
    let (server, options, mut codes) = (Server::start().await, json!({"dryRun": ["All"]}), Vec::new());
    for (name, body) in [("a", json!(options.to_string())), ("b", json!([options])), ("c", json!({"dryRun": [null]}))] {
        let path = format!("{MAPS}/{name}");
        server.post(MAPS, &map(name)).await.expect(201);
        codes.push([server.delete_with(&path, &body).await.code, server.get(&path).await.code]);
    }
    assert_eq!(codes, [[400, 200], [400, 200], [422, 200]]);
}
