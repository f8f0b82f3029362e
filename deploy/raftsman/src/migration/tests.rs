//! Imports a small cluster in the formats of kubeadm and kube-apiserver, and exports it again.

use crate::config::{Component, Settings};
use crate::pki::{Facts, Pki};
use anyhow::Result;
use api::auth::keys::SigningKey;
use api_machinery::schema::{Schema, protobuf};
use api_storage::{EncryptionConfig, offline};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use clap::Parser;
use rcgen::{BasicConstraints, CertificateParams, IsCa, KeyPair};
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::path::PathBuf;
use store::backup::{Archive, Contents};
use store_types::KeyValue;

const ENCRYPTION: &str = "{apiVersion: apiserver.config.k8s.io/v1, kind: EncryptionConfiguration, resources: [
    {resources: [secrets, hats.example.com], providers: [{aesgcm: {keys: [{name: k, secret: MDEyMzQ1Njc4OWFiY2RlZg==}]}}]}]}";
const WITH_KEYS: &str = "--encryption-provider-config @encryption.yaml";
const KUBEADM: &str = "networking: {serviceSubnet: 10.112.0.0/12, podSubnet: 10.244.0.0/16, dnsDomain: corp.local}
apiServer: {extraArgs: [{name: service-node-port-range, value: 20000-22000}]}";
const DEFINITION: &str = "/registry/apiextensions.k8s.io/customresourcedefinitions/hats.example.com";
const HAT: &str = "/registry/example.com/hats/default/red";
const EVENT: &str = "/registry/events/default/e";
const LEASE: i64 = 7;
const REVISION: i64 = 500;

/// A folder with the files of the old cluster, and the values in its etcd.
struct Old {
    folder: tempfile::TempDir,
    values: BTreeMap<String, Vec<u8>>,
    signing_key: KeyPair,
}

fn object(api_version: &str, kind: &str, path: &str, mut fields: Value) -> Value {
    let (namespace, name) = path.split_once('/').unwrap_or(("", path));
    fields["metadata"] =
        json!({"name": name, "uid": format!("uid-{name}"), "creationTimestamp": "2024-01-01T00:00:00Z"});
    if !namespace.is_empty() {
        fields["metadata"]["namespace"] = namespace.into();
    }
    api_machinery::meta::set_gvk(&mut fields, api_version, kind);
    fields
}

fn control_plane(name: &str) -> Value {
    let mut node = object("v1", "Node", name, json!({}));
    node["metadata"]["labels"] = json!({"node-role.kubernetes.io/control-plane": ""});
    node
}

fn encoded(object: &Value) -> Vec<u8> {
    protobuf::encode(Schema::built_in(), object.to_string().as_bytes()).unwrap()
}

/// An object in a version that has the fields of v1, but no schema here.
fn encoded_as(api_version: &str, object: &Value) -> Vec<u8> {
    let (schema, kind) = (Schema::built_in(), object["kind"].as_str().unwrap());
    let definition = schema.kind(api_version.split('/').next().unwrap(), "v1", kind).unwrap();
    protobuf::envelope(
        api_version,
        kind,
        &protobuf::message(schema, definition, object.to_string().as_bytes()).unwrap(),
    )
}

fn encryption() -> EncryptionConfig {
    EncryptionConfig::parse(ENCRYPTION.as_bytes()).unwrap()
}

/// A key as kubeadm writes it: the content of PKCS #8, without its header.
fn traditional(key: &KeyPair) -> String {
    let (label, header_bytes) = if key.is_compatible(&rcgen::PKCS_RSA_SHA256) { ("RSA", 26) } else { ("EC", 29) };
    let content = STANDARD.encode(&key.serialized_der()[header_bytes..]);
    format!("-----BEGIN {label} PRIVATE KEY-----\n{content}\n-----END {label} PRIVATE KEY-----\n")
}

fn authority(key: &KeyPair) -> String {
    let mut params = CertificateParams::default();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.self_signed(key).unwrap().pem()
}

fn definition(preserves_unknown_fields: bool) -> Vec<u8> {
    let spec = json!({
        "group": "example.com", "version": "v1", "scope": "Namespaced", "names": {"plural": "hats", "kind": "Hat"},
        "versions": [{"name": "v1", "served": true, "storage": true}, {"name": "v2", "served": true, "storage": false}],
        "validation": {"openAPIV3Schema": {"type": "object"}}, "subresources": {"status": {}},
        "additionalPrinterColumns": [{"name": "A", "type": "string", "JSONPath": ".a"}],
        "conversion": {"strategy": "Webhook", "webhookClientConfig": {"url": "https://a"}, "conversionReviewVersions": ["v1"]},
        "preserveUnknownFields": preserves_unknown_fields,
    });
    let definition =
        object("apiextensions.k8s.io/v1beta1", "CustomResourceDefinition", "hats.example.com", json!({"spec": spec}));
    definition.to_string().into_bytes()
}

impl Old {
    fn new(algorithm: &'static rcgen::SignatureAlgorithm) -> Self {
        // One key for everything, because RSA keys take long to generate.
        let signing_key = KeyPair::generate_for(algorithm).unwrap();
        let mut old = Self { folder: tempfile::tempdir().unwrap(), values: BTreeMap::new(), signing_key };
        let (ca, key) = (authority(&old.signing_key), traditional(&old.signing_key));
        let names = ["api.example", "one", "10.112.0.1", "192.0.2.10"].map(String::from);
        let serving = rcgen::generate_simple_self_signed(names).unwrap().cert.pem();
        std::fs::create_dir(old.path("pki")).unwrap();
        for (name, content) in [("ca.crt", &ca), ("ca.key", &key), ("sa.key", &key), ("apiserver.crt", &serving)] {
            std::fs::write(old.path("pki").join(name), content).unwrap();
        }
        std::fs::write(old.path("encryption.yaml"), ENCRYPTION).unwrap();
        let service = json!({"spec": {"clusterIP": "10.112.0.1", "ports": [{"port": 443, "targetPort": 8443}]}});
        let client_ca = json!({"data": {"client-ca-file": ca}});
        let metrics = json!({"spec": {"maxReplicas": 2, "targetCPUUtilizationPercentage": 50}});
        old.put("namespaces", "v1", "Namespace", "kube-system", json!({}));
        old.put_control_plane("one");
        old.put("services/specs", "v1", "Service", "default/kubernetes", service);
        old.put("configmaps", "v1", "ConfigMap", "kube-system/extension-apiserver-authentication", client_ca);
        old.put(
            "configmaps",
            "v1",
            "ConfigMap",
            "kube-system/kubeadm-config",
            json!({"data": {"ClusterConfiguration": KUBEADM}}),
        );
        old.put("events", "v1", "Event", "default/e", json!({"message": "a && b"}));
        old.put("horizontalpodautoscalers", "autoscaling/v1", "HorizontalPodAutoscaler", "default/h", metrics);
        old.put("clustertrustbundles", "certificates.k8s.io/v1beta1", "ClusterTrustBundle", "b", json!({}));
        let class = object("", "VolumeAttributesClass", "c", json!({"driverName": "d"}));
        old.set("/registry/volumeattributesclasses/c", encoded_as("storage.k8s.io/v1beta1", &class));
        old.set(DEFINITION, definition(false));
        let hat = object("example.com/v1", "Hat", "default/red", json!({"a": 1})).to_string();
        old.set(HAT, encryption().seal("example.com", "hats", HAT.as_bytes(), &hat.into()).to_vec());
        old.set("/registry/masterleases/192.0.2.10", Vec::new());
        old.set("compact_rev_key", Vec::new());
        old
    }

    fn small() -> Self {
        Self::new(&rcgen::PKCS_ECDSA_P256_SHA256)
    }

    fn path(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    fn set(&mut self, key: &str, value: Vec<u8>) {
        self.values.insert(key.to_owned(), value);
    }

    fn put(&mut self, prefix: &str, api_version: &str, kind: &str, path: &str, fields: Value) {
        self.set(&format!("/registry/{prefix}/{path}"), encoded(&object(api_version, kind, path, fields)));
    }

    fn put_control_plane(&mut self, name: &str) {
        self.set(&format!("/registry/minions/{name}"), encoded(&control_plane(name)));
    }

    fn put_mirror_pod(&mut self, name: &str, node: &str, flags: &str) {
        let containers = json!([{"name": "c", "command": flags.split(' ').collect::<Vec<_>>()}]);
        let pod = json!({"spec": {"nodeName": node, "containers": containers}});
        self.put("pods", "v1", "Pod", &format!("kube-system/kube-{name}"), pod);
    }

    /// Runs a command. `@` stands for the folder.
    fn run(&self, line: &str) -> Result<()> {
        let folder = format!("{}/", self.folder.path().display());
        let words = line.split_whitespace().map(|word| word.replace('@', &folder));
        crate::run(crate::Arguments::try_parse_from(["raftsman".to_owned()].into_iter().chain(words))?.command)
    }

    fn import(&self, flags: &str) -> Result<()> {
        let pair = |(index, (key, value)): (i64, (&String, &Vec<u8>))| KeyValue {
            key: key.clone().into(),
            value: value.clone().into(),
            create_revision: 2,
            // Some keys have the same revision, as after a transaction.
            mod_revision: 100 - index / 2,
            version: 3,
            lease: if key == EVENT { LEASE } else { 0 },
        };
        let pairs = (0..).zip(&self.values).map(pair).collect();
        let contents = Contents { revision: REVISION, pairs, leases: [(LEASE, 3660), (-1, 5)].into() };
        super::write_snapshot(&contents, &self.path("snapshot.db"))?;
        self.run(&format!("import @snapshot.db --pki @pki --data-dir @data {flags}"))
    }

    /// The message of an import that fails.
    fn failure(&self, flags: &str) -> String {
        let error = self.import(flags).unwrap_err();
        assert!(!self.path("data").exists(), "a failed import leaves nothing behind");
        crate::message(&error)
    }

    fn settings(&self) -> Settings {
        Settings::read(&self.path("data/settings.toml")).unwrap()
    }
}

fn find<'a>(contents: &'a Contents, key: &str) -> &'a KeyValue {
    contents.pairs.iter().find(|pair| pair.key == key).unwrap_or_else(|| panic!("{key} is missing"))
}

// proves: ST-35
#[test]
fn objects_get_the_keys_and_versions_of_this_server_and_return_to_those_of_kube_apiserver() {
    let old = Old::small();
    old.import(WITH_KEYS).unwrap();
    let imported = crate::backup::save(&old.path("data"), &old.path("backup")).unwrap().contents().unwrap();
    let stored = |key: &str| -> Value {
        let (pair, location) = (find(&imported, key), offline::locate(key.as_bytes()).unwrap());
        let plain = encryption().open(location.group, location.resource, &pair.key, &pair.value).unwrap();
        serde_json::from_slice(offline::json(&plain).unwrap()).unwrap()
    };
    assert_eq!(stored("/registry/nodes/one")["metadata"], control_plane("one")["metadata"]);
    assert_eq!(stored("/registry/services/default/kubernetes")["spec"]["clusterIPs"], json!(["10.112.0.1"]));
    let scaler = stored("/registry/horizontalpodautoscalers.autoscaling/default/h");
    assert_eq!(scaler["spec"]["metrics"][0]["resource"]["target"]["averageUtilization"], 50);
    assert_eq!(stored("/registry/volumeattributesclasses.storage.k8s.io/c")["apiVersion"], "storage.k8s.io/v1");
    let hat = stored("/registry/hats.example.com/default/red");
    assert_eq!(hat, object("example.com/v1", "Hat", "default/red", json!({"a": 1})));
    let spec = &stored("/registry/customresourcedefinitions.apiextensions.k8s.io/hats.example.com")["spec"];
    let second = json!({
        "name": "v2", "served": true, "storage": false, "schema": {"openAPIV3Schema": {"type": "object"}},
        "subresources": {"status": {}}, "additionalPrinterColumns": [{"name": "A", "type": "string", "jsonPath": ".a"}],
    });
    assert_eq!(spec["versions"][1], second);
    let webhook = json!({"clientConfig": {"url": "https://a"}, "conversionReviewVersions": ["v1"]});
    assert_eq!(spec["conversion"]["webhook"], webhook);
    assert!(imported.pairs.iter().all(|pair| pair.mod_revision > REVISION));

    old.run("export @out --backup @backup").unwrap();
    let exported = Archive::open(&old.path("out/snapshot.db")).unwrap().contents().unwrap();
    let keys: Vec<_> = exported.pairs.iter().map(|pair| std::str::from_utf8(&pair.key).unwrap()).collect();
    let objects = old.values.keys().filter(|key| !key.contains("masterleases") && *key != "compact_rev_key");
    assert_eq!(keys, objects.collect::<Vec<_>>());
    assert!(exported.pairs.iter().all(|pair| pair.mod_revision > imported.revision));
    let text = |key: &str| String::from_utf8_lossy(&find(&exported, key).value).into_owned();
    assert!(text(EVENT).contains(r"a \u0026\u0026 b"));
    assert_eq!((find(&exported, EVENT).lease, exported.leases[&LEASE]), (LEASE, 3660));
    assert!(text("/registry/clustertrustbundles/b").contains("certificates.k8s.io/v1beta1"));
    assert!(text(HAT).starts_with("k8s:enc:aesgcm:v1:k:"));
    let plain = encryption().open("example.com", "hats", HAT.as_bytes(), &find(&exported, HAT).value).unwrap();
    assert_eq!(serde_json::from_slice::<Value>(&plain).unwrap(), hat);
    assert_eq!(std::fs::read_to_string(old.path("out/pki/encryption.yaml")).unwrap(), ENCRYPTION);
}

#[test]
fn the_keys_of_kubeadm_sign_certificates_and_tokens() {
    for algorithm in [&rcgen::PKCS_RSA_SHA256, &rcgen::PKCS_ECDSA_P256_SHA256] {
        let old = Old::new(algorithm);
        old.import(WITH_KEYS).unwrap();
        let pki = Pki::open(&old.path("data/pki")).unwrap();
        let ca = Facts::of(&std::fs::read_to_string(old.path("pki/ca.crt")).unwrap()).unwrap();
        assert_eq!(Facts::of(&pki.signer("ca").unwrap().certificate).unwrap(), ca);
        let key = SigningKey::from_pem(pki.service_account_key().unwrap().as_bytes()).unwrap();
        assert_eq!(key.key_id(), SigningKey::from_pem(old.signing_key.serialize_pem().as_bytes()).unwrap().key_id());
        key.sign(&json!({})).unwrap();
        old.run("export @out --data-dir @data").unwrap();
        assert_eq!(std::fs::read_to_string(old.path("out/pki/sa.pub")).unwrap(), old.signing_key.public_key_pem());
    }
}

#[test]
fn the_settings_follow_from_the_configuration_of_kubeadm() {
    let old = Old::small();
    old.import(&format!("{WITH_KEYS} --tls-san new.example")).unwrap();
    let config = old.settings().resolve().unwrap();
    let addresses = [config.bind_address, config.advertise_address].map(|address| address.to_string());
    assert_eq!((addresses, config.secure_port), (["0.0.0.0", "192.0.2.10"].map(String::from), 8443));
    assert_eq!(config.tls_sans, ["new.example", "api.example", "one", "10.112.0.1", "192.0.2.10"]);
    assert_eq!((config.service_cidr.to_string().as_str(), config.node_ports), ("10.112.0.0/12", 20000..=22000));
    assert_eq!(config.pod_pools[0].network().to_string(), "10.244.0.0/16");
    assert_eq!(config.access.issuer(), "https://kubernetes.default.svc.corp.local");
    assert!(config.access.read().unwrap().kubelet_insecure_tls && !config.node.is_wanted);
}

#[test]
fn the_extension_of_tokens_stays_switched_off() {
    let mut old = Old::small();
    let flags = "--service-cluster-ip-range=10.112.0.0/12 --service-account-extend-token-expiration=false";
    old.put_mirror_pod("apiserver-one", "one", flags);
    old.import(WITH_KEYS).unwrap();
    assert!(old.settings().resolve().unwrap().access.read().unwrap().no_token_extension);
}

#[test]
fn the_lifetime_of_tokens_and_the_url_of_their_keys_are_imported() {
    let mut old = Old::small();
    let flags = "--service-account-max-token-expiration=2h0m0s --service-account-jwks-uri=https://keys";
    old.put_mirror_pod("apiserver-one", "one", &format!("--service-cluster-ip-range=10.112.0.0/12 {flags}"));
    old.import(WITH_KEYS).unwrap();
    let access = old.settings().resolve().unwrap().access.read().unwrap();
    assert_eq!((access.token_seconds_max, access.jwks_uri.as_deref()), (Some(7200), Some("https://keys")));
}

#[test]
fn given_settings_win_over_the_mirror_pods_of_this_machine_and_these_over_kubeadm() {
    let mut old = Old::small();
    let flags = "--service-cluster-ip-range=10.112.0.0/12 --secure-port=1 --kubelet-certificate-authority=ca.crt";
    for (name, node, flags) in [
        ("apiserver-api.example", "worker", "--service-account-issuer=https://forged".to_owned()),
        ("apiserver-one", "one", format!("{flags} --profiling --service-account-issuer https://own")),
        ("controller-manager-one", "one", String::new()),
    ] {
        old.put_mirror_pod(name, node, &flags);
    }
    old.import(&format!("{WITH_KEYS} --secure-port 2")).unwrap();
    let settings = old.settings();
    assert_eq!((settings.service_account_issuer.as_deref(), settings.secure_port), (Some("https://own"), Some(2)));
    assert_eq!(settings.kubelet_insecure_tls, Some(false));
    assert_eq!(settings.controllers, ["*", "-machine-approver-controller", "-node-ipam-controller"]);
}

/// A bootstrap token allows every name of a node, such as `kubernetes`, which is in the certificate of each kube-apiserver.
#[test]
fn a_worker_with_a_name_of_the_api_cannot_choose_the_settings() {
    let mut old = Old::small();
    old.put("minions", "v1", "Node", "api.example", json!({}));
    old.put_mirror_pod("apiserver-api.example", "api.example", "--service-cluster-ip-range=10.112.0.0/12");
    let flags = "--service-cluster-ip-range=10.112.0.0/12 --kubelet-certificate-authority=ca.crt";
    old.put_mirror_pod("apiserver-one", "one", flags);
    old.import(WITH_KEYS).unwrap();
    assert_eq!(old.settings().kubelet_insecure_tls, Some(false));
}

#[test]
fn the_address_of_another_control_plane_machine_is_not_taken_over() {
    let mut old = Old::small();
    for (node, address) in [("api.example", "192.0.2.11"), ("one", "192.0.2.10")] {
        old.put_control_plane(node);
        let flags = format!("--service-cluster-ip-range=10.112.0.0/12 --advertise-address={address}");
        old.put_mirror_pod(&format!("apiserver-{node}"), node, &flags);
    }
    assert!(old.failure(&format!("{WITH_KEYS} --node-name new")).contains("choose one with --node-name"));
    old.import(&format!("{WITH_KEYS} --node-name one")).unwrap();
    assert_eq!(old.settings().advertise_address, Some([192, 0, 2, 10].into()));
}

#[test]
fn kubelets_cannot_get_the_rights_of_agents() {
    let is_approving = |flags: &str| {
        let old = Old::small();
        old.import(&format!("{WITH_KEYS} {flags}")).unwrap();
        old.settings().resolve().unwrap().controllers.contains("machine-approver-controller")
    };
    assert!(!is_approving("") && !is_approving("--controllers *,-ttl-controller"));
    assert!(is_approving("--controllers *,machine-approver-controller"));
}

#[test]
fn an_export_grants_no_role_to_machines() {
    let mut old = Old::small();
    let group = |name: &str| json!({"apiGroup": "rbac.authorization.k8s.io", "kind": "Group", "name": name});
    let bindings = [
        ("clusterrolebindings", "ClusterRoleBinding", "raftsman:machine"),
        ("rolebindings", "RoleBinding", "kube-system/raftsman:node-network"),
    ];
    for (prefix, kind, path) in bindings {
        let role = json!({"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": "r"});
        let fields = json!({"roleRef": role, "subjects": [group("raftsman:machines"), group("others")]});
        old.put(prefix, "rbac.authorization.k8s.io/v1", kind, path, fields);
    }
    old.import(WITH_KEYS).unwrap();
    old.run("export @out --data-dir @data").unwrap();
    let exported = Archive::open(&old.path("out/snapshot.db")).unwrap().contents().unwrap();
    for (prefix, _, path) in bindings {
        let pair = find(&exported, &format!("/registry/{prefix}/{path}"));
        let binding: Value = serde_json::from_slice(&pair.value).unwrap();
        assert_eq!(binding["subjects"], json!([group("others")]), "{path}");
    }
}

#[test]
fn disabling_one_component_does_not_enable_the_others() {
    let old = Old::small();
    old.import(&format!("{WITH_KEYS} --disable scheduler")).unwrap();
    let disabled = old.settings().disable;
    assert!(disabled.contains(&Component::Scheduler) && disabled.contains(&Component::LoadBalancer), "{disabled:?}");
}

#[test]
fn a_snapshot_that_lacks_the_objects_of_another_etcd_is_rejected() {
    let mut old = Old::small();
    let flags = "--service-cluster-ip-range=10.112.0.0/12 --etcd-servers-overrides=/events#https://a";
    old.put_mirror_pod("apiserver-one", "one", &format!("{flags},apps/deployments#https://b"));
    assert!(old.failure(WITH_KEYS).contains("apps/deployments"));
    old.put_mirror_pod("apiserver-one", "one", flags);
    old.import(WITH_KEYS).unwrap();
}

#[test]
fn the_export_of_a_server_with_etcd_names_the_reason() {
    let old = Old::small();
    std::fs::create_dir_all(old.path("data").join(crate::server::etcd::FOLDER)).unwrap();
    let message = crate::message(&old.run("export @out --data-dir @data").unwrap_err());
    assert!(message.contains("--etcd-servers") && !old.path("out").exists(), "{message}");
}

#[test]
fn keys_that_cannot_be_converted_are_reported_together_and_can_be_skipped() {
    let mut old = Old::small();
    let ingress = object("", "Ingress", "default/i", json!({}));
    old.set("/registry/ingress/default/i", encoded_as("networking.k8s.io/v1beta1", &ingress));
    old.set("/registry/podsecuritypolicy/a", Vec::new());
    old.set("/registry/podsecuritypolicy/b", Vec::new());
    old.set("/registry/pods/default/cut", protobuf::MAGIC.iter().copied().chain([0x0a, 9]).collect());
    old.set("/calico/a", Vec::new());
    let message = old.failure("");
    for line in [
        "failed to convert 6 keys",
        "/calico/a: not a key of kube-apiserver",
        "hats/default/red: encrypted: give the file of kube-apiserver with --encryption-provider-config",
        "/registry/ingress/default/i: stored as networking.k8s.io/v1beta1",
        "/registry/pods/default/cut: unexpected EOF",
        "/registry/podsecuritypolicy/a and 1 more: neither a built-in resource",
    ] {
        assert!(message.contains(line), "{line} is not in {message}");
    }
    old.import(&format!("{WITH_KEYS} --skip /calico/ --skip /registry/ingress/ --skip /registry/pods")).unwrap();
}

#[test]
fn objects_beyond_the_limits_of_the_api_are_reported() {
    let mut old = Old::small();
    // Each of these characters takes six bytes in JSON.
    let (long, padding) = (json!({"data": {"a": "\u{1}".repeat(300_000)}}), "x".repeat(1530 * 1024));
    old.put("configmaps", "v1", "ConfigMap", "default/long", long.clone());
    old.put("configmaps", "v1", "ConfigMap", "default/longer", long);
    old.put("configmaps", "v1", "ConfigMap", "default/long-2", json!({"data": {"a": padding}}));
    let mut managed = object("v1", "ConfigMap", "default/managed", json!({"data": {"a": padding}}));
    managed["metadata"]["managedFields"] = json!([{"manager": "x".repeat(10_000)}]);
    old.set("/registry/configmaps/default/managed", encoded(&managed));
    old.put("pods", "v1", "Pod", "default/full", json!({"spec": {"hostname": padding}}));
    let template = json!({"spec": {"volumes": vec![json!({"name": "v"}); 15_000]}});
    old.put("replicasets", "apps/v1", "ReplicaSet", "default/volumes", json!({"spec": {"template": template}}));
    let nested = |levels| (0..levels).fold(json!(0), |inner, _| json!([inner]));
    for (name, field) in
        [("allowed", nested(100)), ("deep", nested(101)), ("wide", vec![json!({"a": 0}); 150_000].into())]
    {
        let hat = object("example.com/v1", "Hat", &format!("default/{name}"), json!({"a": field}));
        let key = HAT.replace("red", name);
        old.set(&key, encryption().seal("example.com", "hats", key.as_bytes(), &hat.to_string().into()).to_vec());
    }
    let message = old.failure(WITH_KEYS);
    for line in [
        "failed to convert 6 keys",
        "configmaps/default/longer: longer than the store's limit",
        "pods/default/full: longer than the store's limit",
        "replicasets/default/volumes: spec has too many list items",
        "configmaps/default/long: longer than the store's limit",
        "hats/default/deep: has a field with more than 100 levels",
        "hats/default/wide: needs more than 40 MiB",
    ] {
        assert!(message.contains(line), "{line} is not in {message}");
    }
    // This key is also the beginning of another one.
    let message = old.failure(&format!("{WITH_KEYS} --skip-key /registry/configmaps/default/long"));
    assert!(message.contains("failed to convert 5 keys") && message.contains("default/longer:"), "{message}");
}

#[test]
fn reported_keys_are_safe_for_terminals_and_shells() {
    let mut old = Old::small();
    old.put("events", "v1", "Event", "default/a\x1b\n'$(id)", json!({"message": "\u{1}".repeat(300_000)}));
    old.set("/other/`id`", Vec::new());
    let message = old.failure(WITH_KEYS);
    for key in [r"  $'/registry/events/default/a\x1b\x0a\x27\x24\x28id\x29': ", r"  $'/other/\x60id\x60': "] {
        assert!(message.contains(key), "{key} is not in {message:?}");
    }
}

#[test]
fn input_that_does_not_fit_together_is_rejected() {
    let other_key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    for (file, content, expected) in [
        ("pki/ca.crt", authority(&other_key), "from different clusters"),
        ("pki/ca.key", other_key.serialize_pem(), "ca.key belongs to no certificate"),
        ("pki/sa.key", String::new(), "cannot use sa.key"),
        ("encryption.yaml", ENCRYPTION.replace("MDEy", "MDEz"), "failed to decrypt"),
    ] {
        let old = Old::small();
        std::fs::write(old.path(file), content).unwrap();
        let message = old.failure(WITH_KEYS);
        assert!(message.contains(expected), "{message}");
    }
    let mut old = Old::small();
    assert!(old.failure(&format!("{WITH_KEYS} --service-cidr 10.0.0.0/8")).contains("not the first address"));
    let range = json!({"spec": {"cidrs": ["10.112.0.0/12"]}});
    old.put("servicecidrs", "networking.k8s.io/v1", "ServiceCIDR", "kubernetes", range);
    assert!(old.failure(&format!("{WITH_KEYS} --service-cidr 10.112.0.0/16")).contains("has 10.112.0.0/12"));
    old.set(DEFINITION, definition(true));
    assert!(old.failure(WITH_KEYS).contains("spec.preserveUnknownFields must be false"));
    old.values.clear();
    assert!(old.failure(WITH_KEYS).contains("not that of a Kubernetes cluster"));
}
