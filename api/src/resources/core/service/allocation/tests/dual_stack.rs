//! Services in clusters with both IP families. The results and messages are those of kube-apiserver.

use super::*;

const BOTH: &str = "10.96.0.0/24,fd96::/120";
const PAIR: [&str; 2] = ["10.96.0.7", "fd96::7"];

impl Services {
    async fn restarted(&self, range: &str) -> Self {
        let services = Self::on(Arc::clone(&self.store), range);
        crate::bootstrap::run(&services.registry, None).await.expect("bootstrapped");
        services
    }
}

fn with(fields: Value) -> Value {
    let mut spec = web("ClusterIP");
    spec.as_object_mut().expect("a map").extend(fields.as_object().expect("a map").clone());
    if let Some(first) = fields["clusterIPs"].get(0) {
        spec["clusterIP"] = first.clone();
    }
    spec
}

/// The policy, the families and the networks of the addresses, or the error.
fn summary(outcome: Result<Value, Status>) -> String {
    match outcome {
        Ok(spec) => {
            assert_eq!(spec["clusterIP"], spec["clusterIPs"][0]);
            let items = |key: &str| spec[key].as_array().cloned().unwrap_or_default();
            let all = [vec![spec["ipFamilyPolicy"].clone()], items("ipFamilies"), items("clusterIPs")].concat();
            let words = all.iter().filter_map(|word| word.as_str()?.split(['.', ':']).next());
            words.collect::<Vec<_>>().join(" ")
        }
        Err(status) => status.message.replace("Service \"a\" is invalid: spec.", "").replace('"', ""),
    }
}

// proves: NW-08
#[tokio::test]
async fn a_new_service_gets_the_families_of_its_policy() {
    let services = Services::start(BOTH).await;
    for (fields, wanted) in [
        (json!({}), "SingleStack IPv4 10"),
        (json!({"ipFamilies": ["IPv6"]}), "SingleStack IPv6 fd96"),
        (json!({"clusterIPs": ["fd96::7"]}), "SingleStack IPv6 fd96"),
        (json!({"ipFamilyPolicy": "PreferDualStack"}), "PreferDualStack IPv4 IPv6 10 fd96"),
        (json!({"ipFamilyPolicy": "RequireDualStack", "ipFamilies": ["IPv6"]}), "RequireDualStack IPv6 IPv4 fd96 10"),
        (json!({"ipFamilyPolicy": "PreferDualStack", "clusterIPs": ["fd96::7"]}), "PreferDualStack IPv6 IPv4 fd96 10"),
        (json!({"ipFamilyPolicy": "PreferDualStack", "clusterIPs": ["None"]}), "PreferDualStack IPv4 IPv6 None"),
        (json!({"clusterIPs": ["None"], "selector": {}}), "RequireDualStack IPv4 IPv6 None"),
        (
            json!({"clusterIPs": PAIR}),
            "ipFamilyPolicy: Invalid value: SingleStack: must be 'RequireDualStack' or 'PreferDualStack' when multiple \
             cluster IPs are specified",
        ),
        (
            json!({"ipFamilies": ["IPv4", "IPv6"]}),
            "ipFamilyPolicy: Invalid value: SingleStack: must be 'RequireDualStack' or 'PreferDualStack' when multiple IP \
             families are specified",
        ),
        (
            json!({"ipFamilies": ["IPv4"], "clusterIPs": ["fd96::7"]}),
            "clusterIPs[0]: Invalid value: fd96::7: expected an IPv4 value as indicated by `ipFamilies[0]`",
        ),
    ] {
        assert_eq!(summary(services.try_create("a", with(fields.clone()), true).await), wanted, "{fields}");
    }
    let services = Services::start("fd96::/120,10.96.0.0/24").await;
    assert_eq!(summary(services.try_create("a", with(json!({})), true).await), "SingleStack IPv6 fd96");
}

// proves: NW-08
#[tokio::test]
async fn only_the_policy_adds_and_removes_the_second_address() {
    let services = Services::start(BOTH).await;
    services.create("a", at("ClusterIP", PAIR[0])).await;
    for (patch, wanted, is_claimed) in [
        (json!({"ipFamilyPolicy": "RequireDualStack", "clusterIPs": PAIR}), "RequireDualStack IPv4 IPv6 10 fd96", true),
        (
            json!({"ipFamilyPolicy": null, "ipFamilies": null, "clusterIPs": null}),
            "RequireDualStack IPv4 IPv6 10 fd96",
            true,
        ),
        (
            json!({"clusterIPs": [PAIR[0]]}),
            "ipFamilyPolicy: Invalid value: RequireDualStack: must be 'SingleStack' to release the secondary cluster IP",
            true,
        ),
        (
            json!({"clusterIPs": [PAIR[0], "fd96::8"]}),
            "clusterIPs[1]: Invalid value: [10.96.0.7,fd96::8]: may not change once set",
            true,
        ),
        (json!({"ipFamilyPolicy": "SingleStack", "sessionAffinity": "x"}), "sessionAffinity: Unsupported value", true),
        (json!({"ipFamilyPolicy": "SingleStack"}), "SingleStack IPv4 10", false),
    ] {
        let got = summary(services.try_merge("a", patch.clone()).await);
        assert_eq!(got.split(": x: ").next(), Some(wanted), "{patch}");
        assert_eq!(services.read("ipaddresses", PAIR[1]).await.is_some(), is_claimed, "{patch}");
    }
    let spec = services.merge("a", json!({"ipFamilyPolicy": "PreferDualStack"})).await;
    let second = spec["clusterIPs"][1].as_str().expect("an address");
    let claim = services.read("ipaddresses", second).await.expect("claimed");
    assert_eq!(claim["metadata"]["labels"]["ipaddress.kubernetes.io/ip-family"], "IPv6");
    services.delete("a").await;
    for address in [PAIR[0], second] {
        assert_eq!(services.read("ipaddresses", address).await, None);
    }
}

#[tokio::test]
async fn the_first_address_is_released_if_there_is_no_second_one() {
    let services = Services::start("10.96.0.0/24,fd96::/127").await;
    services.create("b", with(json!({"ipFamilies": ["IPv6"]}))).await;
    let spec = with(json!({"ipFamilyPolicy": "RequireDualStack", "clusterIPs": [PAIR[0]]}));
    assert_eq!(services.rejected("a", spec).await.0, 500);
    assert_eq!(services.read("ipaddresses", PAIR[0]).await, None);
}

// proves: NW-08
#[tokio::test]
async fn services_keep_their_addresses_when_the_cluster_gains_or_loses_a_family() {
    let (services, unrelated) = (Services::start("10.96.0.0/24").await, json!({"selector": {"app": "other"}}));
    services.create("a", with(json!({"ipFamilyPolicy": "PreferDualStack"}))).await;
    let services = services.restarted(BOTH).await;
    let ranges = services.read("servicecidrs", "kubernetes").await.expect("created");
    assert_eq!(ranges["spec"]["cidrs"], json!(["10.96.0.0/24", "fd96::/120"]));
    assert_eq!(summary(services.try_merge("a", unrelated).await), "PreferDualStack IPv4 10");
    services.create("b", with(json!({"ipFamilyPolicy": "PreferDualStack"}))).await;

    let services = services.restarted("10.96.0.0/24").await;
    assert_eq!(summary(services.try_merge("b", json!({"selector": {}})).await), "PreferDualStack IPv4 IPv6 10 fd96");
    assert_eq!(summary(services.try_merge("b", json!({"ipFamilyPolicy": "SingleStack"})).await), "SingleStack IPv4 10");
}

#[tokio::test]
async fn an_update_cannot_add_an_address_of_a_family_that_the_cluster_lacks() {
    let services = Services::start("10.96.0.0/24").await;
    services.create("a", at("ClusterIP", PAIR[0])).await;
    assert_eq!(services.try_merge("a", json!({"clusterIPs": PAIR})).await.expect_err("refused").http_code(), 422);
}

#[tokio::test]
async fn the_policy_also_applies_in_a_cluster_with_one_family() {
    let services = Services::start("10.96.0.0/24").await;
    assert_eq!(
        summary(services.try_create("a", with(json!({"clusterIPs": [PAIR[1]]})), true).await),
        "clusterIPs[0]: Invalid value: [fd96::7]: IPv6 is not configured on this cluster"
    );
    services.create("a", with(json!({"ipFamilyPolicy": "PreferDualStack"}))).await;
    assert_eq!(summary(services.try_merge("a", json!({"ipFamilyPolicy": null})).await), "PreferDualStack IPv4 10");
    services.create("b", with(json!({"clusterIPs": ["None"], "selector": {}}))).await;
    let single = json!({"ipFamilyPolicy": "SingleStack", "selector": {"app": "web"}});
    assert_eq!(summary(services.try_merge("b", single).await), "SingleStack IPv4 None");
}
