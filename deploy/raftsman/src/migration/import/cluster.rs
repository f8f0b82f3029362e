//! Finds the settings of the old control plane in its objects.
//!
//! The flags are those of the mirror pods of the machine that the certificates are from. Without these pods, they follow from
//! kubeadm's configuration, which lacks the changes that were made in the manifests.

use crate::config::{self, Component, Settings};
use crate::pki::{self, API_SERVICE_IP, Facts};
use anyhow::{Context, Result, anyhow, ensure};
use api::registry::alloc::Networks;
use api_machinery::codec::{self, Format};
use api_machinery::{meta, value};
use controllers::node_ipam;
use ipnet::IpNet;
use serde_json::Value;
use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::path::Path;
use std::str::FromStr;

const CLIENT_CA: &str = "configmaps/kube-system/extension-apiserver-authentication";
const KUBEADM: &str = "configmaps/kube-system/kubeadm-config";
const NODES: &str = "minions/";
const SERVICE: &str = "services/specs/default/kubernetes";
const SERVICE_CIDR: &str = "servicecidrs/kubernetes";
const STATIC_PODS: &str = "pods/kube-system/kube-";

/// A label that kubelets cannot set.
const CONTROL_PLANE: &str = "node-role.kubernetes.io/control-plane";
/// Gives every kubelet that asks the rights of an agent, which can read all nodes and volumes.
const MACHINE_APPROVER: &str = "machine-approver-controller";
/// The cluster has its own programs for the network.
const REPLACED: [Component; 5] =
    [Component::Proxy, Component::Dns, Component::LoadBalancer, Component::Ingress, Component::NetworkPolicy];
/// Resources that their writers create again, as `--etcd-servers-overrides` names them.
const TRANSIENT: [&str; 2] = ["/events", "coordination.k8s.io/leases"];
/// The default of `certificatesDir` in kubeadm's configuration.
const CERTIFICATES_DIR: &str = "/etc/kubernetes/pki";
/// Flags of kube-apiserver, and the files that the import uses in their place.
const FILES: [(&str, &str); 5] = [
    ("client-ca-file", "ca.crt"),
    ("kubelet-certificate-authority", "ca.crt"),
    ("requestheader-client-ca-file", "front-proxy-ca.crt"),
    ("service-account-signing-key-file", "sa.key"),
    ("tls-cert-file", "apiserver.crt"),
];

/// Beginnings of the flags of kube-apiserver that need no warning: they are taken over, or the server behaves so anyway. A space
/// marks the end of the value.
const COVERED: [&str; 30] = [
    "advertise-address=",
    "allow-privileged=true ",
    "api-audiences=",
    "authorization-mode=Node,RBAC ",
    "bind-address=",
    "client-ca-file=",
    "enable-admission-plugins=NodeRestriction ",
    "enable-bootstrap-token-auth=true ",
    "etcd-",
    "kubelet-certificate-authority=",
    "kubelet-client-",
    "kubelet-preferred-address-types=",
    "proxy-client-",
    "requestheader-allowed-names=",
    "requestheader-client-ca-file=",
    "requestheader-extra-headers-prefix=X-Remote-Extra- ",
    "requestheader-group-headers=X-Remote-Group ",
    "requestheader-uid-headers=X-Remote-Uid ",
    "requestheader-username-headers=X-Remote-User ",
    "secure-port=",
    "service-account-extend-token-expiration=",
    "service-account-issuer=",
    "service-account-jwks-uri=",
    "service-account-key-file=",
    "service-account-max-token-expiration=",
    "service-account-signing-key-file=",
    "service-cluster-ip-range=",
    "service-node-port-range=",
    "tls-cert-file=",
    "tls-private-key-file=",
];

/// The objects that describe the control plane, by their keys below `/registry/`.
#[derive(Default)]
pub(super) struct Cluster(BTreeMap<String, Value>);

/// Names and values of the flags of a program.
struct Flags(Vec<(String, String)>);

impl Cluster {
    pub(super) fn observe(&mut self, key: &str, object: Value) {
        let is_control_plane = key.starts_with(NODES) && meta::label(&object, CONTROL_PLANE).is_some();
        if [CLIENT_CA, KUBEADM, SERVICE, SERVICE_CIDR].contains(&key)
            || key.starts_with(STATIC_PODS)
            || is_control_plane
        {
            self.0.insert(key.to_owned(), object);
        }
    }

    /// Checks that the old cluster has trusted one of these certificates.
    pub(super) fn check_ca(&self, pem: &str) -> Result<()> {
        let keys = |pem: &str| -> Vec<Vec<u8>> {
            pki::split(pem).iter().filter_map(|one| Some(Facts::of(one).ok()?.public_key)).collect()
        };
        let trusted = keys(value::str_or_empty(self.get(CLIENT_CA), &["data", "client-ca-file"]));
        ensure!(
            trusted.is_empty() || keys(pem).iter().any(|key| trusted.contains(key)),
            "the certificates and the snapshot are from different clusters: ca.crt is not the CA of its clients"
        );
        Ok(())
    }

    /// Checks that the address at which pods reach the API stays the same, and that the server will accept the range.
    pub(super) fn check_service_cidr(&self, cidr: IpNet) -> Result<()> {
        let address = value::str_or_empty(self.get(SERVICE), &["spec", "clusterIP"]);
        let Ok(address) = address.parse::<IpAddr>() else { return Ok(()) };
        ensure!(
            cidr.hosts().find(|host| *host != cidr.network()) == Some(address),
            "the Service kubernetes has {address}, which is not the first address of {cidr}: give --service-cidr"
        );
        // If the stored range lacks the address, the old cluster was changing to another range.
        if let Some(stored) = self.service_ranges().into_iter().find(|stored| stored.contains(&address)) {
            ensure!(
                stored == cidr,
                "--service-cidr is {cidr}, but the ServiceCIDR kubernetes has {stored}: import without that flag"
            );
        }
        Ok(())
    }

    /// The ranges of the ServiceCIDR `kubernetes`. Old versions of Kubernetes have none.
    fn service_ranges(&self) -> Vec<IpNet> {
        let stored = value::items_at(self.get(SERVICE_CIDR), &["spec", "cidrs"]).iter();
        stored.filter_map(|cidr| cidr.as_str()?.parse().ok()).collect()
    }

    /// Completes the given settings. `names` are those of the old serving certificate. Also returns warnings.
    pub(super) fn settings(&self, mut given: Settings, names: &[String]) -> Result<(Settings, Vec<String>)> {
        let node = self.node(&given, names)?;
        let kubeadm = self.kubeadm_config()?;
        let [api, manager] = self.flags(&kubeadm, node);
        api.check_one_etcd()?;
        let pki = kubeadm["certificatesDir"].as_str().unwrap_or(CERTIFICATES_DIR);
        let mut warnings = api.warnings(&given, Path::new(pki))?;
        let stored = self.service_ranges();
        let service_cidr = Networks::new(&stored).or(Networks::new(&api.list("service-cluster-ip-range")?)).ok();
        // kubeadm puts the address of the machine after that of the Service.
        let is_own = |ip: &IpAddr| {
            let is_service =
                ip.to_string() == API_SERVICE_IP || service_cidr.is_some_and(|cidr| cidr.first().contains(ip));
            !(is_service || ip.is_loopback() || ip.is_unspecified())
        };
        let named = names.iter().filter_map(|name| name.parse().ok()).find(is_own);
        let advertise_address = given.advertise_address.or(api.last("advertise-address")?).or(named);
        let any =
            |ip: IpAddr| if ip.is_ipv4() { IpAddr::V4(Ipv4Addr::UNSPECIFIED) } else { Ipv6Addr::UNSPECIFIED.into() };
        let target_port = self.get(SERVICE)["spec"]["ports"][0]["targetPort"].as_u64();
        let issuers: Vec<String> = api.list("service-account-issuer")?;
        let audiences: Vec<String> = api.list("api-audiences")?;
        let assigns_ranges = manager.last("allocate-node-cidrs")? == Some(true) || !given.cluster_cidr.is_empty();
        if given.controllers.is_empty() {
            given.controllers.push("*".to_owned());
        }
        // The first mention of a controller wins, so the given ones do.
        given.controllers.push(format!("-{MACHINE_APPROVER}"));
        given.controllers.extend((!assigns_ranges).then(|| format!("-{}", node_ipam::NAME)));
        given.disable.retain(|component| !REPLACED.contains(component));
        given.disable.extend(REPLACED);
        given.tls_san.extend(names.iter().cloned());
        let settings = given.or(Settings {
            advertise_address,
            bind_address: api.last("bind-address")?.or(advertise_address.map(any)),
            secure_port: api.last("secure-port")?.or(target_port.and_then(|port| port.try_into().ok())),
            service_cidr,
            service_node_port_range: api.last("service-node-port-range")?,
            service_account_issuer: issuers.first().cloned(),
            api_audiences: if audiences.is_empty() && issuers.len() > 1 { issuers } else { audiences },
            service_account_extend_token_expiration: api.last("service-account-extend-token-expiration")?,
            service_account_max_token_expiration: api.last("service-account-max-token-expiration")?,
            service_account_jwks_uri: api.last("service-account-jwks-uri")?,
            kubelet_insecure_tls: Some(api.values("kubelet-certificate-authority").next().is_none()),
            cluster_cidr: manager.list("cluster-cidr")?,
            node_cidr_mask_size: manager.last("node-cidr-mask-size-ipv4")?.or(manager.ipv4_mask_size()?),
            // The machine has a kubelet.
            no_node: true,
            ..Settings::default()
        });
        if self.mirror_pod("apiserver", node).is_none() {
            warnings.push("the snapshot has no pod of kube-apiserver: compare the settings with its manifest".into());
        }
        if settings.service_account_issuer.is_none() {
            warnings
                .push("the issuer of tokens is unknown; if the default is wrong, set service-account-issuer".into());
        }
        if settings.kubelet_insecure_tls == Some(true) {
            warnings.push(
                "the certificates of kubelets are not verified (kubelet-insecure-tls), as is the default of kubeadm"
                    .into(),
            );
        }
        Ok((settings, warnings))
    }

    fn get(&self, key: &str) -> &Value {
        self.0.get(key).unwrap_or(&Value::Null)
    }

    /// The control plane node that the certificates are from. A name in `names` does not suffice: a worker can have it, too.
    fn node<'a>(&self, given: &Settings, names: &'a [String]) -> Result<Option<&'a str>> {
        let is_control_plane = |name: &&str| self.0.contains_key(&format!("{NODES}{name}"));
        let nodes: Vec<&str> = names.iter().map(String::as_str).filter(is_control_plane).collect();
        if nodes.len() <= 1 {
            return Ok(nodes.first().copied());
        }
        let own = given.node_name.clone().map_or_else(config::default_node_name, Ok)?;
        let found = nodes.iter().copied().find(|node| *node == own);
        ensure!(found.is_some(), "apiserver.crt is for the nodes {}: choose one with --node-name", nodes.join(", "));
        Ok(found)
    }

    /// The pod of a program on a node. Every kubelet can create mirror pods, but only for its own node.
    fn mirror_pod(&self, program: &str, node: Option<&str>) -> Option<&Value> {
        let node = node?;
        self.0.get(&format!("{STATIC_PODS}{program}-{node}")).filter(|pod| pod["spec"]["nodeName"] == node)
    }

    /// The `ClusterConfiguration` of kubeadm, or null.
    fn kubeadm_config(&self) -> Result<Value> {
        let Some(yaml) = value::str_at(self.get(KUBEADM), &["data", "ClusterConfiguration"]) else {
            return Ok(Value::Null);
        };
        Ok(codec::decode(Format::Yaml, yaml.as_bytes()).context("ConfigMap kubeadm-config")?.value)
    }

    /// The flags of kube-apiserver and of kube-controller-manager.
    fn flags(&self, config: &Value, node: Option<&str>) -> [Flags; 2] {
        let network = |name: &str| config["networking"][name].as_str().filter(|text| !text.is_empty());
        let issuer = network("dnsDomain").map(|domain| format!("https://kubernetes.default.svc.{domain}"));
        let api =
            [("service-cluster-ip-range", network("serviceSubnet")), ("service-account-issuer", issuer.as_deref())];
        let pods = network("podSubnet");
        let manager = [("cluster-cidr", pods), ("allocate-node-cidrs", pods.map(|_| "true"))];
        let flags = |program: &str, section: &str, defaults: &[(&str, Option<&str>)]| {
            let configured = || Flags::of_kubeadm(&config[section]["extraArgs"], defaults);
            self.mirror_pod(program, node).map_or_else(configured, Flags::of_pod)
        };
        [flags("apiserver", "apiServer", &api), flags("controller-manager", "controllerManager", &manager)]
    }
}

impl Flags {
    fn of_pod(pod: &Value) -> Self {
        let container = &pod["spec"]["containers"][0];
        let words = value::items_at(container, &["command"]).iter().chain(value::items_at(container, &["args"]));
        let mut words = words.filter_map(Value::as_str).peekable();
        let mut flags = Vec::new();
        while let Some(word) = words.next() {
            let Some(flag) = word.strip_prefix("--") else { continue };
            let separate = || (flag, words.next_if(|next| !next.starts_with('-')).unwrap_or("true"));
            let (name, text) = flag.split_once('=').unwrap_or_else(separate);
            flags.push((name.to_owned(), text.to_owned()));
        }
        Self(flags)
    }

    /// `extra` is a map before v1beta4 of kubeadm's configuration, and a list since.
    fn of_kubeadm(extra: &Value, defaults: &[(&str, Option<&str>)]) -> Self {
        let listed = extra.as_array().into_iter().flatten();
        let listed = listed.filter_map(|flag| Some((flag["name"].as_str()?, flag["value"].as_str()?)));
        let mapped = extra.as_object().into_iter().flatten();
        let mapped = mapped.filter_map(|(name, text)| Some((name.as_str(), text.as_str()?)));
        let mut flags: Vec<(String, String)> =
            listed.chain(mapped).map(|(name, text)| (name.into(), text.into())).collect();
        for (name, text) in defaults {
            if flags.iter().all(|(extra, _)| extra != name) {
                flags.extend(text.map(|text| ((*name).to_owned(), text.to_owned())));
            }
        }
        Self(flags)
    }

    fn values(&self, name: &str) -> impl Iterator<Item = &str> {
        self.0.iter().filter(move |(own, _)| own == name).flat_map(|(_, text)| text.split(','))
    }

    /// The values of a flag that can be repeated, or separated by commas.
    fn list<T: FromStr>(&self, name: &str) -> Result<Vec<T>> {
        let parse = |text: &str| text.parse().map_err(|_| anyhow!("the old cluster has an invalid --{name}: {text:?}"));
        self.values(name).map(parse).collect()
    }

    fn last<T: FromStr>(&self, name: &str) -> Result<Option<T>> {
        Ok(self.list(name)?.pop())
    }

    /// `--node-cidr-mask-size` is for the only family of a cluster, and the setting of this server for IPv4.
    fn ipv4_mask_size(&self) -> Result<Option<u8>> {
        let has_ipv4 = self.list::<IpNet>("cluster-cidr")?.iter().any(|network| network.addr().is_ipv4());
        Ok(self.last("node-cidr-mask-size")?.filter(|_| has_ipv4))
    }

    /// Checks that kube-apiserver has kept no lasting objects in another etcd. They would count as deleted.
    fn check_one_etcd(&self) -> Result<()> {
        for resource in self.values("etcd-servers-overrides").filter_map(|text| Some(text.split_once('#')?.0)) {
            ensure!(
                TRANSIENT.contains(&resource),
                "the snapshot lacks {resource}, which --etcd-servers-overrides has put in another etcd"
            );
        }
        Ok(())
    }

    /// Warnings about the flags of kube-apiserver that neither the import nor the given settings take over.
    /// `pki` is kubeadm's folder on the old machine; `--pki` can be a copy of it.
    fn warnings(&self, given: &Settings, pki: &Path) -> Result<Vec<String>> {
        let [given, unset] = [given, &Settings::default()].map(serde_json::to_value);
        let (given, unset) = (given?, unset?);
        let is_missing = |(name, text): &&(String, String)| {
            let flag = format!("{name}={text} ");
            given[name] == unset[name] && !COVERED.iter().any(|start| flag.starts_with(start))
        };
        let missing = self.0.iter().filter(is_missing);
        let mut warnings: Vec<String> =
            missing.map(|(name, text)| format!("--{name}={text} of kube-apiserver is not taken over")).collect();
        for (name, file) in FILES {
            for path in self.values(name).filter(|path| Path::new(path) != pki.join(file).as_path()) {
                warnings.push(format!(
                    "--{name}={path} of kube-apiserver is not taken over; the server uses {file} of --pki"
                ));
            }
        }
        for (name, effect) in [
            ("service-account-issuer", "only the tokens of the first issuer stay valid"),
            ("service-account-key-file", "only the tokens that sa.key has signed stay valid"),
        ] {
            if self.values(name).count() > 1 {
                warnings.push(format!("--{name} of kube-apiserver has several values; {effect}"));
            }
        }
        Ok(warnings)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn flags_that_would_be_lost_get_a_warning() {
        let extra = json!({
            "audit-log-path": "a", "authorization-mode": "Node,RBAC,Webhook", "etcd-servers": "e", "oidc-client-id": "c",
            "enable-admission-plugins": "NodeRestriction", "service-account-issuer": "a,b", "tls-min-version": "v",
        });
        let given = Settings { oidc_client_id: Some("c".to_owned()), ..Settings::default() };
        let warnings = Flags::of_kubeadm(&extra, &[]).warnings(&given, Path::new("/pki")).unwrap();
        let flags: Vec<&str> = warnings.iter().filter_map(|warning| warning.split(' ').next()).collect();
        let lost = ["--audit-log-path=a", "--authorization-mode=Node,RBAC,Webhook", "--tls-min-version=v"];
        assert_eq!(flags, [&lost[..], &["--service-account-issuer"]].concat());
    }

    /// The file with kubeadm's name may hold a key that the cluster has retired.
    #[test]
    fn keys_in_files_with_other_names_get_a_warning() {
        let extra = json!({"client-ca-file": "/pki/ca.crt", "service-account-signing-key-file": "/pki/new-sa.key"});
        let warnings = Flags::of_kubeadm(&extra, &[]).warnings(&Settings::default(), Path::new("/pki")).unwrap();
        assert_eq!(warnings.len(), 1, "{warnings:?}");
        assert!(warnings[0].contains("/pki/new-sa.key") && warnings[0].contains("uses sa.key"), "{warnings:?}");
    }

    #[test]
    fn other_identity_headers_than_those_of_kubeadm_get_a_warning() {
        let extra = json!({
            "requestheader-allowed-names": "front-proxy-client",
            "requestheader-client-ca-file": "/pki/front-proxy-ca.crt",
            "requestheader-extra-headers-prefix": "X-Remote-Extra-",
            "requestheader-group-headers": "X-Remote-Group,X-Forwarded-Groups",
            "requestheader-username-headers": "X-Remote-User",
        });
        let warnings = Flags::of_kubeadm(&extra, &[]).warnings(&Settings::default(), Path::new("/pki")).unwrap();
        assert_eq!(warnings.len(), 1, "{warnings:?}");
        assert!(warnings[0].contains("X-Forwarded-Groups"), "{warnings:?}");
    }

    #[test]
    fn keys_outside_the_folder_of_kubeadm_get_a_warning() {
        let extra = json!({
            "client-ca-file": "/new/ca.crt",
            "requestheader-client-ca-file": "/new/front-proxy-ca.crt",
            "service-account-signing-key-file": "/new/sa.key",
            "tls-cert-file": "/etc/kubernetes/pki/apiserver.crt",
        });
        for (folder, want) in [(None, 3), (Some("/new/"), 1)] {
            let config = json!({"certificatesDir": folder, "apiServer": {"extraArgs": extra}});
            let mut cluster = Cluster::default();
            cluster.observe(KUBEADM, json!({"data": {"ClusterConfiguration": config.to_string()}}));
            let (_, warnings) = cluster.settings(Settings::default(), &[]).unwrap();
            assert_eq!(warnings.iter().filter(|warning| warning.ends_with("of --pki")).count(), want, "{warnings:?}");
        }
    }
}
