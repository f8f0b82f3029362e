//! Computes the DNS settings, the host name and the `/etc/hosts` file of a pod. Pure.

use crate::options::Real;
use k8s_openapi::api::core::v1::{Pod, PodSpec};
use node_cri::Dns;
use std::collections::HashSet;
use std::net::IpAddr;

/// Longest host name that the kernel accepts.
const HOSTNAME_BYTES_MAX: usize = 64;
/// Limits of a pod's `resolv.conf`, as in the kubelet. Further entries are dropped.
const SERVERS_MAX: usize = 3;
const SEARCHES_MAX: usize = 32;
const SEARCH_LINE_BYTES_MAX: usize = 2048;
/// Some versions of glibc abort at a longer domain.
const DOMAIN_BYTES_MAX: usize = 253;

/// DNS settings of the host. The second file has the servers that systemd-resolved uses. Its own address, which is then in
/// the first file, is a loopback address that pods cannot reach.
pub const RESOLVER_FILES: [&str; 2] = ["/etc/resolv.conf", "/run/systemd/resolve/resolv.conf"];

/// Returns the content of the first file with a name server that pods can reach. Falls back to `files[0]`.
///
/// # Errors
/// A file that is needed cannot be read.
pub fn with_reachable_server<E>(files: [&str; 2], read: impl Fn(&str) -> Result<String, E>) -> Result<String, E> {
    let is_loopback = |server: &String| server.parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback());
    let has_reachable_server = |text: &String| parse(text).servers.iter().any(|server| !is_loopback(server));
    let first = read(files[0])?;
    if has_reachable_server(&first) {
        return Ok(first);
    }
    Ok(Some(read(files[1])?).filter(has_reachable_server).unwrap_or(first))
}

/// The DNS settings of a pod, before [`apply_limits`]. `host` is the content of the host's `resolv.conf`.
pub fn dns(pod: &Pod, settings: &Real, host: &str) -> Dns {
    let Some(spec) = &pod.spec else { return Dns::default() };
    let policy = spec.dns_policy.as_deref().unwrap_or("ClusterFirst");
    let on_host = spec.host_network == Some(true);
    let clustered = !settings.cluster_dns.is_empty()
        && (policy == "ClusterFirstWithHostNet" || (policy == "ClusterFirst" && !on_host));
    let mut dns = match (policy, clustered) {
        ("None", _) => Dns::default(),
        (_, true) => {
            let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
            let domain = &settings.cluster_domain;
            let mut searches = vec![format!("{namespace}.svc.{domain}"), format!("svc.{domain}"), domain.clone()];
            searches.extend(parse(host).searches);
            let servers = settings.cluster_dns.iter().map(ToString::to_string).collect();
            Dns { servers, searches, options: vec!["ndots:5".to_owned()] }
        }
        (_, false) => parse(host),
    };
    if let Some(config) = &spec.dns_config {
        add(&mut dns.servers, config.nameservers.iter().flatten().cloned());
        add(&mut dns.searches, config.searches.iter().flatten().cloned());
        for option in config.options.iter().flatten() {
            let Some(name) = &option.name else { continue };
            let value = option.value.as_ref().filter(|value| !value.is_empty());
            dns.options.push(value.map_or_else(|| name.clone(), |value| format!("{name}:{value}")));
        }
    }
    // The last option of each name applies. The API does not limit their number.
    let mut names = HashSet::new();
    dns.options.reverse();
    dns.options.retain(|one| names.insert(one.split(':').next().unwrap_or_default().to_owned()));
    dns.options.reverse();
    let mut unique = Vec::new();
    add(&mut unique, std::mem::take(&mut dns.searches).into_iter());
    dns.searches = unique;
    dns
}

/// Drops the servers and search domains that exceed the limits. Returns the messages of the kubelet's `DNSConfigForming` events.
pub fn apply_limits(dns: &mut Dns) -> Vec<String> {
    let mut messages = Vec::new();
    if dns.servers.len() > SERVERS_MAX {
        dns.servers.truncate(SERVERS_MAX);
        messages.push(format!(
            "Nameserver limits were exceeded, some nameservers have been omitted, the applied nameserver line is: {}",
            dns.servers.join(" ")
        ));
    }
    let count = dns.searches.len();
    dns.searches.truncate(SEARCHES_MAX);
    dns.searches.retain(|domain| domain.len() <= DOMAIN_BYTES_MAX);
    while dns.searches.join(" ").len() > SEARCH_LINE_BYTES_MAX {
        dns.searches.pop();
    }
    if dns.searches.len() < count {
        messages.push(format!(
            "Search Line limits were exceeded, some search paths have been omitted, the applied search line is: {}",
            dns.searches.join(" ")
        ));
    }
    messages
}

/// The host name of a pod: its short name or, with `setHostnameAsFQDN`, its full domain name.
///
/// # Errors
/// The name is too long for the kernel. The message is the kubelet's.
pub fn hostname(pod: &Pod, short: String, domain: &str) -> Result<String, String> {
    let Some(spec) = pod.spec.as_ref().filter(|spec| spec.set_hostname_as_fqdn == Some(true)) else { return Ok(short) };
    let Some(subdomain) = subdomain(spec) else { return Ok(short) };
    let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
    let name = format!("{short}.{subdomain}.{namespace}.svc.{domain}");
    if name.len() > HOSTNAME_BYTES_MAX {
        return Err(format!(
            "failed to construct FQDN from pod hostname and cluster domain, FQDN {name} is too long \
             ({HOSTNAME_BYTES_MAX} characters is the max, {} characters requested)",
            name.len()
        ));
    }
    Ok(name)
}

/// The hosts file of a pod. `host` is the content of the host's file, which pods in the host's network get.
pub fn hosts(pod: &Pod, hostname: &str, pod_ips: &[String], settings: &Real, host: &str) -> String {
    let spec = pod.spec.clone().unwrap_or_default();
    let mut text = String::new();
    if spec.host_network == Some(true) {
        text.push_str("# Kubernetes-managed hosts file (host network).\n");
        text.push_str(host);
    } else {
        text.push_str("# Kubernetes-managed hosts file.\n127.0.0.1\tlocalhost\n");
        text.push_str("::1\tlocalhost ip6-localhost ip6-loopback\nfe00::0\tip6-localnet\nfe00::0\tip6-mcastprefix\n");
        text.push_str("fe00::1\tip6-allnodes\nfe00::2\tip6-allrouters\n");
        let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
        for ip in pod_ips {
            match subdomain(&spec) {
                Some(subdomain) => {
                    let domain = &settings.cluster_domain;
                    text.push_str(&format!("{ip}\t{hostname}.{subdomain}.{namespace}.svc.{domain}\t{hostname}\n"));
                }
                None => text.push_str(&format!("{ip}\t{hostname}\n")),
            }
        }
    }
    let aliases = spec.host_aliases.as_deref().unwrap_or_default();
    if !aliases.is_empty() {
        text.push_str("\n# Entries added by HostAliases.\n");
        for alias in aliases {
            text.push_str(&format!("{}\t{}\n", alias.ip, alias.hostnames.as_deref().unwrap_or_default().join("\t")));
        }
    }
    text
}

/// The subdomain, if it is a part of the pod's name.
fn subdomain(spec: &PodSpec) -> Option<&str> {
    let applies = spec.host_network != Some(true) && spec.hostname_override.is_none();
    spec.subdomain.as_deref().filter(|subdomain| applies && !subdomain.is_empty())
}

fn parse(text: &str) -> Dns {
    let mut dns = Dns::default();
    for line in text.lines() {
        let mut words = line.split_whitespace().map(str::to_owned);
        match words.next().as_deref() {
            Some("nameserver") => dns.servers.extend(words.next()),
            // If there are several such lines, the last one applies. systemd-resolved writes `search .`, which breaks musl.
            Some("search") => {
                let domains = words.map(|word| word.trim_end_matches('.').to_owned());
                dns.searches = domains.filter(|domain| !domain.is_empty()).collect();
            }
            Some("options") => dns.options.extend(words),
            _ => {}
        }
    }
    dns
}

fn add(list: &mut Vec<String>, more: impl Iterator<Item = String>) {
    for one in more {
        if !list.contains(&one) {
            list.push(one);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    fn settings() -> Real {
        Real {
            kubelet: Default::default(),
            memory: Default::default(),
            credential_providers: Default::default(),
            root: "/x".into(),
            cluster_domain: "cluster.local".into(),
            cluster_dns: vec!["10.0.0.10".parse().unwrap()],
            firewall: None,
            sandboxes: tokio::sync::watch::Sender::default(),
            enforcement: tokio::sync::watch::Sender::default(),
            may_mount: false,
            has_app_armor: false,
        }
    }

    fn pod(spec: Value) -> Pod {
        let mut object = json!({"metadata": {"name": "p", "namespace": "ns"}, "spec": {"containers": []}});
        object["spec"].as_object_mut().unwrap().extend(spec.as_object().unwrap().clone());
        serde_json::from_value(object).unwrap()
    }

    #[test]
    fn the_dns_policy_selects_the_name_servers() {
        let host = "# comment\nnameserver 1.1.1.1\nsearch example.org\noptions timeout:1\n";
        let cluster = "10.0.0.10 | ns.svc.cluster.local svc.cluster.local cluster.local example.org | ndots:5";
        for (spec, want) in [
            (json!({}), cluster),
            (json!({"hostNetwork": true}), "1.1.1.1 | example.org | timeout:1"),
            (json!({"hostNetwork": true, "dnsPolicy": "ClusterFirstWithHostNet"}), cluster),
            (json!({"dnsPolicy": "Default"}), "1.1.1.1 | example.org | timeout:1"),
            (
                json!({"dnsPolicy": "None", "dnsConfig": {"nameservers": ["9.9.9.9"], "searches": ["a"],
                    "options": [{"name": "ndots", "value": "2"}, {"name": "edns0"}]}}),
                "9.9.9.9 | a | ndots:2 edns0",
            ),
        ] {
            let dns = dns(&pod(spec.clone()), &settings(), host);
            let text = [dns.servers.join(" "), dns.searches.join(" "), dns.options.join(" ")].join(" | ");
            assert_eq!(text, want, "{spec}");
        }
    }

    #[test]
    fn a_local_resolver_of_the_host_is_not_used_in_pods() {
        let server = |address: &str| format!("nameserver {address}\noptions edns0\n");
        let (local, other, none) = (server("127.0.0.53"), server("192.0.2.1"), String::new());
        let read = |file: &str| if file == "unreadable" { Err(()) } else { Ok(file.to_owned()) };
        for (files, wanted) in
            [([&local, &other], &other), ([&other, &local], &other), ([&local, &none], &local), ([&none, &none], &none)]
        {
            assert_eq!(with_reachable_server(files.map(String::as_str), read).as_ref(), Ok(wanted));
        }
        assert_eq!(with_reachable_server([&other, "unreadable"], read).as_ref(), Ok(&other));
        assert_eq!(with_reachable_server([&local, "unreadable"], read), Err(()));
    }

    #[test]
    fn a_host_name_is_the_full_name_when_the_pod_asks_for_it_and_it_fits() {
        let name = |spec: Value, short: &str| hostname(&pod(spec), short.to_owned(), "cluster.local");
        assert_eq!(name(json!({"subdomain": "s"}), "p"), Ok("p".to_owned()));
        assert_eq!(name(json!({"setHostnameAsFQDN": true}), "p"), Ok("p".to_owned()));
        let full = json!({"subdomain": "s", "setHostnameAsFQDN": true});
        assert_eq!(name(full.clone(), "p"), Ok("p.s.ns.svc.cluster.local".to_owned()));
        let error = name(full, &"p".repeat(60)).unwrap_err();
        assert!(error.ends_with(" is too long (64 characters is the max, 83 characters requested)"), "{error}");
    }

    #[test]
    fn the_hosts_file_names_the_pod_and_its_aliases() {
        let pod = pod(json!({"subdomain": "sub", "hostAliases": [{"ip": "9.9.9.9", "hostnames": ["a", "b"]}]}));
        let text = hosts(&pod, "p", &["10.1.0.2".to_owned()], &settings(), "");
        assert!(text.contains("10.1.0.2\tp.sub.ns.svc.cluster.local\tp\n"), "{text}");
        assert!(text.ends_with("\n# Entries added by HostAliases.\n9.9.9.9\ta\tb\n"), "{text}");
    }

    #[test]
    fn very_many_dns_options_are_merged_in_linear_time() {
        let mut options: Vec<Value> = (0..100_000).map(|number| json!({"name": number.to_string()})).collect();
        options.extend([json!({"name": "0", "value": "x"}), json!({"name": "ndots", "value": "2"})]);
        let merged = dns(&pod(json!({"dnsConfig": {"options": options}})), &settings(), "").options;
        assert_eq!(merged[0], "1");
        assert_eq!(merged[99_999..], ["0:x", "ndots:2"]);
    }

    #[test]
    fn the_resolver_settings_are_cleaned_up_as_by_the_kubelet() {
        let host = "nameserver 1.1.1.1\nnameserver 2.2.2.2\nsearch . a.org.\noptions edns0 ndots:1\noptions ndots:2\n";
        let searches = Vec::from_iter((0..32).map(|number| format!("s{number}")));
        let config = json!({"nameservers": ["3.3.3.3", "4.4.4.4"], "searches": searches,
            "options": [{"name": "rotate", "value": ""}]});
        let mut got = dns(&pod(json!({"dnsPolicy": "Default", "dnsConfig": config})), &settings(), host);
        assert_eq!([apply_limits(&mut got).len(), apply_limits(&mut got).len()], [2, 0]);
        assert_eq!(got.servers, ["1.1.1.1", "2.2.2.2", "3.3.3.3"]);
        assert_eq!((got.searches[0].as_str(), got.searches.len()), ("a.org", 32));
        assert_eq!(got.options, ["edns0", "ndots:2", "rotate"]);
    }

    #[test]
    fn the_subdomain_does_not_apply_in_the_hosts_network_or_to_an_overridden_name() {
        let on_host = pod(json!({"hostNetwork": true, "subdomain": "s", "setHostnameAsFQDN": true}));
        assert_eq!(hostname(&on_host, String::new(), "cluster.local"), Ok(String::new()));
        let overridden = pod(json!({"hostnameOverride": "a.b", "subdomain": "s"}));
        let text = hosts(&overridden, "a.b", &["10.1.0.2".to_owned()], &settings(), "");
        assert!(text.ends_with("\n10.1.0.2\ta.b\n"), "{text}");
    }
}
