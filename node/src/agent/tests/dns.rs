//! The resolver settings of pods.

use super::*;

#[tokio::test(start_paused = true)]
async fn resolver_settings_beyond_the_limits_are_dropped_with_an_event() {
    // Eight of these fit into 2,048 characters, and nine do not.
    let domains = Vec::from_iter((0..9).map(|number| number.to_string().repeat(250)));
    let (runtime, mut pod) = (FaultyRuntime::new(), pod("p"));
    let searches = [vec!["x".repeat(254)], domains.clone()].concat();
    pod["spec"]["enableServiceLinks"] = json!(false);
    pod["spec"]["dnsPolicy"] = json!("None");
    pod["spec"]["dnsConfig"] = json!({"nameservers": ["::1", "::2", "::3", "::4"], "searches": searches});
    let api = FakeApi::new([("nodes", node()), ("pods", pod)]);
    let _node = start_real_node(&api, &runtime).await;
    let servers = "Nameserver limits were exceeded, some nameservers have been omitted, the applied nameserver line is";
    let search = "Search Line limits were exceeded, some search paths have been omitted, the applied search line is";
    for message in [format!("{servers}: ::1 ::2 ::3"), format!("{search}: {}", domains[..8].join(" "))] {
        let is_event = |write: &Write| write.body["reason"] == "DNSConfigForming" && write.body["message"] == message;
        until(|| api.writes().iter().any(is_event)).await;
    }
}
