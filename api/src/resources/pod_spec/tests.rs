use super::{default_pod_spec, validate_pod_spec};
use crate::resources::testing::{merged, messages};
use api_machinery::field::{ErrorList, Path};
use serde_json::{Value, json};

/// Errors of a template with one container. The fields of `container` and `spec` are added to valid ones.
fn check(container: Value, spec: Value) -> Vec<String> {
    let mut whole = json!({"containers": [{"name": "a", "image": "x"}]});
    for (key, value) in container.as_object().expect("a map") {
        whole["containers"][0][key] = value.clone();
    }
    for (key, value) in spec.as_object().expect("a map") {
        whole[key] = value.clone();
    }
    default_pod_spec(&mut whole);
    let mut errors = ErrorList::new();
    validate_pod_spec(&whole, None, &Path::root("s"), &mut errors);
    messages(errors)
}

fn volume(source: Value) -> String {
    let mut volume = source;
    volume["name"] = json!("v");
    check(json!({}), json!({ "volumes": [volume] })).join("; ")
}

// proves: AM-33
#[test]
fn volumes_are_validated_by_type() {
    for (source, want) in [
        (
            json!({"emptyDir": {"sizeLimit": "-1"}}),
            "s.volumes[0].emptyDir.sizeLimit: Forbidden: SizeLimit field must be a valid resource quantity",
        ),
        (json!({"secret": {}}), "s.volumes[0].secret.secretName: Required value"),
        (
            json!({"secret": {"secretName": "x", "defaultMode": 512, "items": [{"key": "k", "path": "/p"}]}}),
            "s.volumes[0].secret.defaultMode: Invalid value: 512: must be a number between 0 and 0777 (octal), both \
             inclusive; s.volumes[0].secret.items[0].path: Invalid value: \"/p\": must be a relative path",
        ),
        (
            json!({"configMap": {"name": "x", "items": [{"path": "..p"}]}}),
            "s.volumes[0].configMap.items[0].key: Required value; s.volumes[0].configMap.items[0].path: Invalid value: \
             \"..p\": must not start with '..'",
        ),
        (
            json!({"downwardAPI": {"items": [{"path": "a"}, {"path": "b", "fieldRef": {"fieldPath": "status.podIP"}}]}}),
            "s.volumes[0].downwardAPI: Required value: one of fieldRef and resourceFieldRef is required; \
             s.volumes[0].downwardAPI.fieldRef.fieldPath: Unsupported value: \"status.podIP\": supported values: \
             \"metadata.annotations\", \"metadata.labels\", \"metadata.name\", \"metadata.namespace\", \"metadata.uid\"",
        ),
        (
            json!({"projected": {"sources": [
                {"secret": {"name": "a", "items": [{"key": "k", "path": "p"}]}, "configMap": {"name": "b"}},
                {"serviceAccountToken": {"path": "t", "expirationSeconds": 5}},
                {"downwardAPI": {"items": [{"path": "p", "fieldRef": {"fieldPath": "metadata.name"}}]}}]}}),
            "s.volumes[0].projected.sources[0]: Forbidden: may not specify more than 1 volume type per source; \
             s.volumes[0].projected.sources[1].serviceAccountToken.expirationSeconds: Invalid value: 5: may not specify a \
             duration less than 10 minutes; s.volumes[0].projected: Invalid value: \"p\": conflicting duplicate paths",
        ),
        (
            json!({"nfs": {"server": "h", "path": "p"}}),
            "s.volumes[0].nfs.path: Invalid value: \"p\": must be an absolute path",
        ),
        (json!({"persistentVolumeClaim": {}}), "s.volumes[0].persistentVolumeClaim.claimName: Required value"),
        (json!({"hostPath": {"path": "/x", "type": "Directory"}}), ""),
    ] {
        assert_eq!(volume(source), want);
    }
    let twice = json!({"volumes": [{"name": "v"}, {"name": "v"}, {"name": "V"}, {}]});
    let errors = check(json!({}), twice);
    assert_eq!(errors[0], "s.volumes[1].name: Duplicate value: \"v\"");
    assert!(errors[1].starts_with("s.volumes[2].name: Invalid value: \"V\": a lowercase RFC 1123 label must"));
    assert_eq!(errors[2], "s.volumes[3].name: Required value");
}

// proves: AM-33
#[test]
fn mounts_and_devices_must_match_the_volumes() {
    let spec = json!({"volumes": [{"name": "d"}, {"name": "c", "persistentVolumeClaim": {"claimName": "x"}}]});
    let container = json!({
        "volumeMounts": [
            {"name": "d", "mountPath": "/a", "mountPropagation": "Bidirectional"},
            {"name": "d", "mountPath": "/a", "subPath": "/b", "subPathExpr": "c"},
            {"name": "c", "recursiveReadOnly": "Enabled"},
        ],
        "volumeDevices": [{"name": "d", "devicePath": "/dev/../x"}, {"name": "n", "devicePath": "/dev/y"}],
    });
    let at = "s.containers[0]";
    assert_eq!(
        check(container, spec),
        [
            format!("{at}.volumeMounts[0].name: Invalid value: \"d\": must not already exist in volumeDevices"),
            format!(
                "{at}.volumeMounts.mountPropagation: Forbidden: Bidirectional mount propagation is available only to privileged containers"
            ),
            format!("{at}.volumeMounts[1].mountPath: Invalid value: \"/a\": must be unique"),
            format!("{at}.volumeMounts[1].name: Invalid value: \"d\": must not already exist in volumeDevices"),
            format!("{at}.volumeMounts.subPath: Invalid value: \"/b\": must be a relative path"),
            format!(
                "{at}.volumeMounts[1].subPathExpr: Invalid value: \"c\": subPathExpr and subPath are mutually exclusive"
            ),
            format!("{at}.volumeMounts[2].mountPath: Required value"),
            format!("{at}.volumeMounts.recursiveReadOnly: Forbidden: may only be specified when readOnly is true"),
            format!(
                "{at}.volumeDevices[0].name: Invalid value: \"d\": can only use volume source type of PersistentVolumeClaim or Ephemeral for block mode"
            ),
            format!("{at}.volumeDevices[0].devicePath: Invalid value: \"/dev/../x\": can not contain backsteps ('..')"),
            format!("{at}.volumeDevices[0].name: Invalid value: \"d\": must not already exist in volumeMounts"),
            format!("{at}.volumeDevices[1].name: Not found: \"n\""),
        ]
    );
}

// proves: AM-33
#[test]
fn resource_names_and_amounts_are_validated() {
    let resources = |resources: Value| check(json!({ "resources": resources }), json!({})).join("; ");
    let at = "s.containers[0].resources";
    assert_eq!(resources(json!({"limits": {"cpu": "100m", "memory": "1Gi", "ephemeral-storage": "1Gi"}})), "");
    assert_eq!(resources(json!({"limits": {"example.com/gpu": "2"}, "requests": {"example.com/gpu": "2"}})), "");
    assert_eq!(
        resources(json!({"limits": {"example.com/gpu": "1500m"}})),
        format!("{at}.limits[example.com/gpu]: Invalid value: \"1500m\": must be an integer")
    );
    assert_eq!(
        resources(json!({"limits": {"example.com/gpu": "2"}, "requests": {"example.com/gpu": "1"}})),
        format!("{at}.requests: Invalid value: \"1\": must be equal to example.com/gpu limit of 2")
    );
    assert_eq!(
        resources(json!({"requests": {"example.com/gpu": "1"}})),
        format!("{at}.limits: Required value: Limit must be set for non overcommitable resources")
    );
    assert_eq!(
        resources(json!({"limits": {"hugepages-2Mi": "3Mi"}})),
        format!(
            "{at}.limits[hugepages-2Mi]: Invalid value: \"3Mi\": 3Mi is not positive integer multiple of hugepages-2Mi; \
             {at}: Forbidden: HugePages require cpu or memory"
        )
    );
    assert_eq!(
        resources(json!({"claims": [{"name": "x"}]})),
        format!("{at}.claims[0]: Not found: \"x\": must be one of the names in pod.spec.resourceClaims which is empty")
    );
}

#[test]
fn a_container_uses_each_request_of_a_claim_once() {
    let errors = |first: &str, second: &str| {
        let claims = json!([{"name": "a", "request": first}, {"name": "a", "request": second}]);
        let spec = json!({"resourceClaims": [{"name": "a", "resourceClaimName": "a"}]});
        check(json!({"resources": {"claims": claims}}), spec).join("; ")
    };
    assert_eq!(errors("r", "s"), "");
    for (first, second, shown) in [("r", "", "a"), ("", "r", "a"), ("", "", "a"), ("r", "r", "a/r")] {
        assert_eq!(errors(first, second), format!("s.containers[0].resources.claims[1]: Duplicate value: \"{shown}\""));
    }
}

#[test]
fn a_label_of_a_search_domain_can_begin_but_not_end_with_an_underscore() {
    let errors = |domain: &str| check(json!({}), json!({"dnsConfig": {"searches": [domain]}})).join("; ");
    assert_eq!(errors("_sip._tcp.a__b.example"), "");
    for domain in ["_", "a_", "a_.b", "__a", "_-a", "a..b"] {
        assert!(errors(domain).contains("a lowercase RFC 1123 subdomain"), "{domain}");
    }
    assert!(errors(&"a".repeat(254)).ends_with("must be no more than 253 characters"));
}

// proves: AM-33
#[test]
fn quantities_are_converted_to_canonical_form() {
    let mut spec = json!({"containers": [{"name": "a", "image": "x", "resources": {
        "limits": {"cpu": "0.0001", "memory": "1024Mi"}, "requests": {"cpu": 1, "memory": "1500M"}}}],
        "overhead": {"cpu": "1000m"}});
    default_pod_spec(&mut spec);
    assert_eq!(
        spec["containers"][0]["resources"],
        json!({"limits": {"cpu": "1m", "memory": "1Gi"}, "requests": {"cpu": "1", "memory": "1500M"}})
    );
    assert_eq!(spec["overhead"], json!({"cpu": "1"}));
}

// proves: AM-33
#[test]
fn conflicting_host_ports_and_namespaces_are_rejected() {
    let ports = json!({"ports": [{"containerPort": 80, "hostPort": 80}, {"containerPort": 81, "hostPort": 80}]});
    assert_eq!(
        check(ports, json!({"hostNetwork": true})),
        [
            "s.containers[0].ports[1].hostPort: Duplicate value: \"TCP//80\"",
            "s.containers[0].ports[1].hostPort: Invalid value: 80: must match `containerPort` when `hostNetwork` is true",
        ]
    );
    assert_eq!(
        check(json!({}), json!({"hostUsers": false, "hostPID": true, "shareProcessNamespace": true})),
        [
            "s.shareProcessNamespace: Invalid value: true: ShareProcessNamespace and HostPID cannot both be enabled",
            "s.HostPID: Forbidden: when `hostUsers` is false",
        ]
    );
    let sysctls = json!({"hostNetwork": true, "securityContext": {"sysctls": [{"name": "net.a"}, {"name": "Kernel"}]}});
    assert_eq!(
        check(json!({}), sysctls),
        [
            "s.securityContext.sysctls[0].name: Invalid value: \"net.a\": may not be specified when 'hostNetwork' is true",
            "s.securityContext.sysctls[1].name: Invalid value: \"Kernel\": must have at most 253 characters and match regex \
             ^([a-z0-9]([-_a-z0-9]*[a-z0-9])?[\\./])*[a-z0-9]([-_a-z0-9]*[a-z0-9])?$",
        ]
    );
}

// proves: AM-33
#[test]
fn affinity_and_dns_settings_are_checked() {
    let affinity = json!({"affinity": {
        "nodeAffinity": {"preferredDuringSchedulingIgnoredDuringExecution": [
            {"weight": 0, "preference": {"matchFields": [{"key": "spec.x", "operator": "Exists"}]}}]},
        "podAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [{"topologyKey": "k", "matchLabelKeys": ["a"]}]},
    }});
    let node = "s.affinity.nodeAffinity.preferredDuringSchedulingIgnoredDuringExecution[0]";
    assert_eq!(
        check(json!({}), affinity),
        [
            format!("{node}.weight: Invalid value: 0: must be in the range 1-100"),
            format!("{node}.preference.matchFields[0].operator: Invalid value: \"Exists\": not a valid selector operator"),
            format!("{node}.preference.matchFields[0].key: Invalid value: \"spec.x\": not a valid field selector key"),
            "s.affinity.podAffinity.requiredDuringSchedulingIgnoredDuringExecution[0].matchLabelKeys: Forbidden: must not be \
             specified when labelSelector is not set"
                .to_owned(),
        ]
    );
    let dns = json!({"dnsConfig": {"nameservers": ["1.1.1.1", "2", "03.3.3.3", "4.4.4.4"], "options": [{}], "searches": ["a_b.c.", "."]}});
    assert_eq!(
        check(json!({}), dns),
        [
            "s.dnsConfig.nameservers: Invalid value: [\"1.1.1.1\",\"2\",\"03.3.3.3\",\"4.4.4.4\"]: must not have more than 3 nameservers",
            "s.dnsConfig.nameservers[1]: Invalid value: \"2\": must be a valid IP address, (e.g. 10.9.8.7 or 2001:db8::ffff)",
            "s.dnsConfig.nameservers[2]: Invalid value: \"03.3.3.3\": must not have leading 0s",
            "s.dnsConfig.options[0]: Required value: must not be empty",
        ]
    );
}

// proves: AM-33
#[test]
fn host_names_restart_rules_and_toleration_operators_are_validated() {
    let subdomain = "a lowercase RFC 1123 subdomain must consist of lower case alphanumeric characters";
    let errors = check(json!({}), json!({"hostnameOverride": "H_", "hostNetwork": true, "setHostnameAsFQDN": true}));
    assert_eq!(
        errors[..2],
        [
            "s.hostnameOverride: Forbidden: may not be specified when setHostnameAsFQDN is true",
            "s.hostnameOverride: Forbidden: may not be specified when hostNetwork is true",
        ]
    );
    assert!(errors[2].starts_with(&format!("s.hostnameOverride: Invalid value: \"H_\": {subdomain}")), "{}", errors[2]);
    let rules = json!({"restartPolicyRules": [
        {"action": "Foo"},
        {"action": "Restart", "exitCodes": {"operator": "On", "values": vec![1; 256]}},
    ]});
    assert_eq!(
        check(rules, json!({})),
        [
            "s.containers[0].restartPolicy: Required value: must specify restartPolicy when restart rules are used",
            "s.containers[0].restartPolicyRules[0].action: Unsupported value: \"Foo\": supported values: \"Restart\", \
             \"RestartAllContainers\"",
            "s.containers[0].restartPolicyRules[0].exitCodes: Required value: must be specified",
            "s.containers[0].restartPolicyRules[1].exitCodes.operator: Unsupported value: \"On\": supported values: \
             \"In\", \"NotIn\"",
            "s.containers[0].restartPolicyRules[1].exitCodes.values: Too many: 256: must have at most 255 items",
        ]
    );
    assert_eq!(
        check(json!({}), json!({"tolerations": [{"key": "k", "operator": "Gt", "value": "5"}]})),
        ["s.tolerations[0].operator: Unsupported value: \"Gt\": supported values: \"Equal\", \"Exists\", \"Lt\", \
             \"Gt\""]
    );
}

#[test]
fn spec_fields_of_disabled_features_are_dropped() {
    let mut spec = json!({
        "evictionResponders": [{"name": "example.com/x"}],
        "containers": [
            {"name": "a", "image": "x", "lifecycle": {"stopSignal": "SIGUSR1"}},
            {"name": "b", "image": "x", "lifecycle": {"stopSignal": "SIGUSR1", "preStop": {"sleep": {"seconds": 1}}}},
        ],
    });
    default_pod_spec(&mut spec);
    assert_eq!(spec.get("evictionResponders"), None);
    assert_eq!(spec["containers"][0].get("lifecycle"), None);
    assert_eq!(spec["containers"][1]["lifecycle"], json!({"preStop": {"sleep": {"seconds": 1}}}));
}

// proves: AM-33
#[test]
fn a_variable_from_a_file_needs_an_empty_dir_volume() {
    let of = |source: Value, volumes: Value| {
        check(json!({"env": [{"name": "A", "valueFrom": {"fileKeyRef": source}}]}), json!({ "volumes": volumes }))
    };
    let at = "s.containers[0].env[0].valueFrom.fileKeyRef";
    let file = json!({"volumeName": "v", "path": "p", "key": "K"});
    assert_eq!(of(file.clone(), json!([{"name": "v", "emptyDir": {}}])), [""; 0]);
    assert_eq!(
        of(file.clone(), json!([{"name": "v", "hostPath": {"path": "/x"}}])),
        [format!("{at}.volumeName: Invalid value: \"v\": referenced volume must be of type emptyDir")]
    );
    assert_eq!(of(file, json!([])), [format!("{at}.volumeName: Not found: \"v\"")]);
    assert_eq!(
        of(json!({"volumeName": "v", "path": "../p"}), json!([{"name": "v", "emptyDir": {}}])),
        [format!("{at}.key: Required value"), format!("{at}.path: Invalid value: \"../p\": must not contain '..'")]
    );
}

/// Regression test: the defaults of invalid pods needed several times the memory limit of a request.
#[test]
fn excess_containers_and_volumes_with_many_sources_get_no_defaults() {
    let containers = vec![json!({"livenessProbe": {}}); 10_000];
    let crowded = json!({"secret": {}, "configMap": {}, "rbd": {}});
    let mut spec = json!({"initContainers": containers, "containers": containers, "volumes": [crowded]});
    default_pod_spec(&mut spec);
    assert_eq!(spec["containers"][6_383]["livenessProbe"]["periodSeconds"], 10);
    assert_eq!(spec["containers"][6_384], containers[0]);
    assert_eq!(spec["volumes"][0], crowded);
}

#[test]
fn the_source_of_a_resource_claim_must_be_a_valid_name() {
    for key in ["resourceClaimName", "resourceClaimTemplateName"] {
        let errors = |source: &str| check(json!({}), json!({"resourceClaims": [{"name": "x", key: source}]}));
        assert_eq!(errors("gpu.a"), [""; 0]);
        let wanted = format!("s.resourceClaims[0].{key}: Invalid value: \"../a\": a lowercase RFC 1123 subdomain");
        assert!(errors("../a").join("; ").starts_with(&wanted), "{key}");
    }
}

#[test]
fn the_names_of_projected_trust_bundles_are_validated() {
    for (field, name, wanted) in [
        ("name", "a", ""),
        ("name", "example.com:signer:a", ""),
        ("name", "", "name: Required value: must be a valid object name"),
        ("name", "../a", "not a valid clustertrustbundlename: a lowercase RFC 1123 subdomain"),
        ("name", "example.com:signer:A", "not a valid clustertrustbundlename: a lowercase RFC 1123 subdomain"),
        ("name", ":a", "without signer name must not have"),
        ("name", "example.com/signer:a", "must be named with prefix example.com:signer:"),
        ("signerName", "example.com/signer", ""),
        ("signerName", "", "signerName: Required value: must be a valid signer name"),
        ("signerName", "signer", "must be a fully qualified domain and path"),
    ] {
        let found = volume(json!({"projected": {"sources": [{"clusterTrustBundle": {field: name, "path": "p"}}]}}));
        assert!(found.contains(wanted) && found.is_empty() == wanted.is_empty(), "{name}: {found}");
    }
}

#[test]
fn projected_pod_certificates_are_validated() {
    let valid = json!({"signerName": "example.com/a", "keyType": "ED25519", "keyPath": "key"});
    let errors = |source: Value| volume(json!({"projected": {"sources": [source]}}));
    for (change, wanted) in [
        (json!({"maxExpirationSeconds": 86_401, "userAnnotations": {"Example.com/a": "b"}}), ""),
        (json!({"signerName": null}), "podCertificate.signerName: Required value"),
        (
            json!({"userAnnotations": {"a": "b"}}),
            "userAnnotations: Invalid value: \"a\": must be a domain-prefixed key",
        ),
        (json!({"keyType": "DSA"}), "keyType: Unsupported value: \"DSA\": supported values: \"RSA3072\""),
        (json!({"maxExpirationSeconds": 3_599}), "3599: if provided, maxExpirationSeconds must be >= 3600"),
        (json!({"signerName": "kubernetes.io/a", "maxExpirationSeconds": 86_401}), "must be <= 86400"),
        (json!({"keyPath": "../key"}), "keyPath: Invalid value: \"../key\": must not contain '..'"),
        (json!({"certificateChainPath": "key"}), "Invalid value: \"key\": conflicting duplicate paths"),
        (json!({"keyPath": null}), "podCertificate: Required value: specify at least one of credentialBundlePath"),
    ] {
        let found = errors(json!({"podCertificate": merged(&valid, &change)}));
        assert!(found.contains(wanted) && found.is_empty() == wanted.is_empty(), "{change}: {found}");
    }
    let found = errors(json!({"podCertificate": valid, "secret": {"name": "a"}}));
    assert!(found.ends_with("may not specify more than 1 volume type per source"), "{found}");
}

#[test]
fn ephemeral_containers_cannot_have_policies_for_restarts_and_resizes() {
    let container = json!({"name": "e", "image": "x", "restartPolicy": "Always",
        "resizePolicy": [{"resourceName": "cpu", "restartPolicy": "NotRequired"}],
        "restartPolicyRules": [{"action": "Restart"}]});
    assert_eq!(
        check(json!({}), json!({"ephemeralContainers": [container]})),
        ["resizePolicy", "restartPolicy", "restartPolicyRules"]
            .map(|key| format!("s.ephemeralContainers[0].{key}: Forbidden: cannot be set for an Ephemeral Container"))
    );
}

#[test]
fn a_template_may_omit_the_image_of_a_volume_but_not_have_an_empty_runtime_class() {
    assert_eq!(volume(json!({"image": {}})), "");
    let errors = check(json!({}), json!({"runtimeClassName": ""})).join("; ");
    assert!(errors.starts_with("s.runtimeClassName: Invalid value: \"\": a lowercase RFC 1123 subdomain"), "{errors}");
}

#[test]
fn windows_options_of_pods_and_containers_are_validated() {
    let (long_domain, long_user) = (format!("{}a\\u", "a.".repeat(128)), "u".repeat(105));
    for (key, value, want) in [
        ("runAsUserName", "ContainerUser", ""),
        ("runAsUserName", "NT AUTHORITY\\NETWORK SERVICE", ""),
        ("runAsUserName", "Long-Name.Example.com\\u", ""),
        ("runAsUserName", "", "runAsUserName cannot be an empty string"),
        ("runAsUserName", "a\tb", "runAsUserName cannot contain control characters"),
        ("runAsUserName", "a\\b\\c", "runAsUserName cannot contain more than one backslash"),
        ("runAsUserName", long_domain.as_str(), "runAsUserName's Domain length must be under 256 characters"),
        ("runAsUserName", ".a\\u", "runAsUserName's Domain doesn't match the NetBios nor the DNS format"),
        ("runAsUserName", "a\\", "runAsUserName's User cannot be empty"),
        ("runAsUserName", long_user.as_str(), "runAsUserName's User length must not be longer than 104 characters"),
        ("runAsUserName", ". .", "runAsUserName's User cannot contain only periods or spaces"),
        ("runAsUserName", "a@b", r#"the following characters: "/\:;|=,+*?<>@[]"#),
        ("gmsaCredentialSpec", "", "gmsaCredentialSpec cannot be an empty string"),
        ("gmsaCredentialSpecName", long_domain.trim_end_matches("\\u"), "must be no more than 253 "),
    ] {
        let context = json!({"securityContext": {"windowsOptions": {key: value}}});
        let errors = check(context.clone(), context);
        assert_eq!(errors.len(), if want.is_empty() { 0 } else { 2 }, "{value}: {errors:?}");
        assert!(errors.iter().all(|error| error.contains(want)), "{value}: {errors:?}");
    }
}

#[test]
fn rare_volumes_and_sources_of_variables_have_the_rules_of_kube_apiserver() {
    let name = "eui.0123456789abcdef";
    assert_eq!(volume(json!({"iscsi": {"targetPortal": "a", "iqn": name, "secretRef": {}}})), "");
    assert_eq!(
        volume(json!({"iscsi": {"targetPortal": "a".repeat(63), "iqn": name, "initiatorName": name}})),
        "s.volumes[0].name: Invalid value: \"v\": Total length of <volume name>:<iscsi.targetPortal> must be under 64 \
         characters if iscsi.initiatorName is specified."
    );
    assert_eq!(check(json!({"envFrom": [{"secretRef": {"name": "app-", "optional": true}}]}), json!({})), [""; 0]);
    let mut spec = json!({"volumes": [{"name": "v", "scaleIO": {}}]});
    default_pod_spec(&mut spec);
    assert_eq!(spec["volumes"][0]["scaleIO"], json!({"storageMode": "ThinProvisioned", "fsType": "xfs"}));
}
