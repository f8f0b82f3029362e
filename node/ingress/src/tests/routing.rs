//! The choice of rules, certificates and Ingresses.

use super::*;

// proves: NW-14
#[test]
fn the_most_specific_host_and_path_of_the_oldest_ingress_win() {
    let ingress = |year: u16, spec: Value| {
        let metadata = json!({"namespace": "n", "creationTimestamp": format!("{year}-01-01T00:00:00Z")});
        from_value(json!({"metadata": metadata, "spec": spec})).unwrap()
    };
    let rules = [
        rule("a.test", "Prefix", "/foo/", "prefix"),
        rule("a.test", "Exact", "/foo", "exact"),
        rule("a.test", "ImplementationSpecific", "/foo/bar", "longer"),
        rule("*.test", "Prefix", "/", "wildcard"),
        rule("", "Prefix", "/any", "any"),
    ];
    let routes = Routes::new(vec![
        ingress(2022, json!({"defaultBackend": {"service": {"name": "default"}}})),
        ingress(2021, json!({"rules": [rule("a.test", "Prefix", "/foo", "newer")]})),
        ingress(2020, json!({"rules": rules})),
    ]);
    for (host, path, wanted) in [
        ("A.test.", "/foo", "exact"),
        ("a.test", "/foo/", "prefix"),
        ("a.test", "/foo/barn", "prefix"),
        ("a.test", "/foo/bar/x", "longer"),
        ("a.test", "/food", ""),
        ("a.test", "/any", ""),
        ("b.test", "/", "wildcard"),
        ("c.b.test", "/any", "any"),
        ("test", "/", "default"),
    ] {
        assert_eq!(routes.find(host, path).map_or("", |target| &target.service.name), wanted, "{host}{path}");
    }
}

#[test]
fn another_spelling_of_a_path_does_not_bypass_its_rule() {
    let rules = [
        rule("a.test", "Prefix", "/", "app"),
        rule("a.test", "Prefix", "/admin", "guard"),
        rule("a.test", "Exact", "/v1/metrics/", "guard"),
        rule("a.test", "Prefix", "/a%20b", "escaped"),
        rule("a.test", "Prefix", "/~joe", "plain"),
        rule("a.test", "Prefix", "/%7Ejoe", "escaped"),
    ];
    let ingress = json!({"metadata": {"namespace": "n"}, "spec": {"rules": rules}});
    let routes = Routes::new(vec![from_value(ingress).unwrap()]);
    for (path, wanted) in [
        ("/%61dmin", ""),
        ("//admin", ""),
        ("/./%2e/admin/x", ""),
        ("/admin%2Fx", ""),
        ("/v1//metrics/", ""),
        ("/v1/metrics/.", ""),
        ("/v1/metrics/", "guard"),
        ("/admin//a%2Fb", "guard"),
        ("/a%20b/c", "escaped"),
        ("/~joe/c", "plain"),
        ("/%7Ejoe/c", "escaped"),
        ("/.admin", "app"),
        ("/%2561dmin", "app"),
        ("//x/%ff%zz%", "app"),
    ] {
        assert_eq!(routes.find("a.test", path).map_or("", |target| &target.service.name), wanted, "{path}");
    }
}

#[test]
fn path_parameters_and_backslashes_do_not_bypass_a_rule() {
    let rules = [
        rule("a.test", "Prefix", "/", "app"),
        rule("a.test", "Prefix", "/admin", "guard"),
        rule("a.test", "Prefix", "/admin;old", "old"),
        rule("a.test", "Prefix", "/shop", "app"),
        rule("b.test", "Exact", "/admin", "guard"),
    ];
    let spec = json!({"rules": rules, "defaultBackend": {"service": {"name": "default"}}});
    let routes = Routes::new(vec![from_value(json!({"metadata": {"namespace": "n"}, "spec": spec})).unwrap()]);
    for (host, path, wanted) in [
        ("a.test", "/admin;x/users", ""),
        ("a.test", "/;x/%61dmin", ""),
        ("a.test", r"/admin\users", ""),
        ("a.test", "/admin%5cusers", ""),
        ("a.test", "/admin;old/users", "old"),
        ("a.test", "/admin/x;jsessionid=1", "guard"),
        ("a.test", "/shop;jsessionid=1", "app"),
        ("b.test", "/admin;x", ""),
        ("b.test", "/other;x", "default"),
    ] {
        assert_eq!(routes.find(host, path).map_or("", |target| &target.service.name), wanted, "{host}{path}");
    }
}

#[test]
fn an_ingress_cannot_be_the_image_registry_localhost() {
    let spec = json!({"defaultBackend": {"service": {"name": "tenant"}}});
    let routes = Routes::new(vec![from_value(json!({"metadata": {"namespace": "n"}, "spec": spec})).unwrap()]);
    for host in ["localhost", "LocalHost", "127.0.0.2", "[::1]"] {
        assert!(routes.find(host, "/v2/team/app/manifests/1").is_none(), "{host}");
        assert!(routes.find(host, "/v2/users").is_some(), "{host}");
    }
    assert!(routes.find("registry.test", "/v2/team/app/manifests/1").is_some());
}

#[test]
fn a_rule_that_ends_with_a_dot_leaves_its_folder_to_other_rules() {
    let mut rules = vec![rule("a.test", "Prefix", "/", "app"), rule("a.test", "Prefix", "/admin", "guard")];
    for host in ["a.test", "b.test"] {
        rules.extend(["/.", "/admin/."].map(|path| rule(host, "ImplementationSpecific", path, "dot")));
    }
    let spec = json!({"rules": rules, "defaultBackend": {"service": {"name": "default"}}});
    let routes = Routes::new(vec![from_value(json!({"metadata": {"namespace": "n"}, "spec": spec})).unwrap()]);
    for (host, path, wanted) in [
        ("a.test", "/", "app"),
        ("a.test", "/.", "dot"),
        ("a.test", "/admin/", "guard"),
        ("a.test", "/%61dmin/", ""),
        ("a.test", "/./admin", ""),
        ("b.test", "/", "default"),
        ("b.test", "/x", "default"),
    ] {
        assert_eq!(routes.find(host, path).map_or("", |target| &target.service.name), wanted, "{host}{path}");
    }
}

#[test]
fn a_newer_ingress_does_not_replace_the_wildcard_certificate_of_a_host() {
    let ingress = |year: u16, host: &str, secret: &str| {
        let metadata = json!({"namespace": "n", "creationTimestamp": format!("{year}-01-01T00:00:00Z")});
        let spec = json!({"rules": [rule("shop.test", "Prefix", "/", "web")], "tls": [{"hosts": [host], "secretName": secret}]});
        from_value(json!({"metadata": metadata, "spec": spec})).unwrap()
    };
    let routes = Routes::new(vec![
        ingress(2020, "*.test", "wildcard"),
        ingress(2021, "shop.test", "newer"),
        ingress(2022, "news.test", "news"),
    ]);
    for (host, wanted) in [("shop.test", "wildcard"), ("other.test", "wildcard"), ("news.test", "news")] {
        assert_eq!(crate::routes::for_host(&routes.secrets, host), Some(&Key::new("n", wanted)), "{host}");
    }
}

#[test]
fn the_hosts_and_paths_of_a_namespace_are_limited() {
    let ingress = |namespace: &str, year: u16, host: &str| {
        let metadata = json!({"namespace": namespace, "creationTimestamp": format!("{year}-01-01T00:00:00Z")});
        let tls = json!({"secretName": "s", "hosts": vec![host; 60_000]});
        let spec = json!({"rules": [rule(host, "Prefix", "/", "web")], "tls": [tls]});
        from_value(json!({"metadata": metadata, "spec": spec})).unwrap()
    };
    let routes = Routes::new(vec![ingress("a", 2021, "new"), ingress("a", 2020, "old"), ingress("b", 2022, "other")]);
    for (host, is_kept) in [("old", true), ("new", false), ("other", true)] {
        assert_eq!(routes.find(host, "/").is_some(), is_kept, "{host}");
        assert_eq!(routes.secrets.contains_key(host), is_kept, "{host}");
    }
}

#[test]
fn a_long_path_counts_as_several_entries() {
    // The TLS hosts and the rule leave 64 entries for the path.
    let tls = json!({"hosts": vec!["a.test"; 100_000 - 1 - 64]});
    for (bytes, is_kept) in [(64 * 128, true), (64 * 128 + 1, false)] {
        let path = format!("/{}", "a".repeat(bytes - 1));
        let spec = json!({"rules": [rule("a.test", "Prefix", &path, "web")], "tls": [tls]});
        let routes = Routes::new(vec![from_value(json!({"metadata": {"namespace": "n"}, "spec": spec})).unwrap()]);
        assert_eq!(routes.find("a.test", &path).is_some(), is_kept, "{bytes}");
    }
}

#[test]
fn ingresses_of_other_controllers_are_left_alone() {
    let classes = Informer::detached();
    let served = |class| is_served(&from_value(json!({"spec": {"ingressClassName": class}})).unwrap(), &classes);
    let names = [None, Some("raftsman"), Some("mine"), Some("nginx")];
    assert_eq!(names.map(served), [true, true, false, false]);
    for (name, controller) in [("mine", "raftsman.io/ingress"), ("nginx", "k8s.io/ingress-nginx")] {
        let metadata = json!({"name": name, "annotations": {"ingressclass.kubernetes.io/is-default-class": "true"}});
        classes.apply(from_value(json!({"metadata": metadata, "spec": {"controller": controller}})).unwrap());
    }
    assert_eq!(names.map(served), [false, true, true, false]);
}

#[test]
fn an_ingress_needs_the_built_in_class_while_classes_are_switched_off() {
    let classes = Informer::detached();
    classes.switch_off();
    let served = |class| is_served(&from_value(json!({"spec": {"ingressClassName": class}})).unwrap(), &classes);
    assert_eq!([None, Some("raftsman")].map(served), [false, true]);
}

#[test]
fn routes_are_built_on_a_thread_for_blocking_work() {
    let (started, has_started) = tokio::sync::watch::channel(false);
    // This runtime starts threads only for blocking work.
    let mut builder = tokio::runtime::Builder::new_current_thread();
    builder.enable_all().on_thread_start(move || started.send_modify(|value| *value = true));
    let runtime = builder.build().unwrap();
    runtime.block_on(async { drop(proxy(18130).await) });
    assert!(*has_started.borrow());
}
