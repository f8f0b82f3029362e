//! Validation of a new pod.

use super::*;

// proves: AM-33
#[test]
fn invalid_pods_get_the_error_messages_of_kube_apiserver() {
    for (spec, want) in [
        (json!({"containers": []}), "spec.containers: Required value"),
        (
            json!({"containers": [{"name": "A_b", "image": "x"}]}),
            "spec.containers[0].name: Invalid value: \"A_b\": a lowercase RFC 1123 label must consist of lower case \
             alphanumeric characters or '-', and must start and end with an alphanumeric character (e.g. 'my-name',  or \
             '123-abc', regex used for validation is '[a-z0-9]([-a-z0-9]*[a-z0-9])?')",
        ),
        (
            json!({"containers": [{"name": "a", "image": ""}, {"name": "a", "image": " x"}]}),
            "spec.containers[0].image: Required value; spec.containers[1].name: Duplicate value: \"a\"; \
             spec.containers[1].image: Invalid value: \" x\": must not have leading or trailing whitespace",
        ),
        (
            json!({"restartPolicy": "Sometimes", "containers": [{"name": "a", "image": "x", "imagePullPolicy": "Maybe"}]}),
            "spec.containers[0].imagePullPolicy: Unsupported value: \"Maybe\": supported values: \"Always\", \
             \"IfNotPresent\", \"Never\"; spec.restartPolicy: Unsupported value: \"Sometimes\": supported values: \
             \"Always\", \"OnFailure\", \"Never\"",
        ),
        (
            json!({"containers": [{"name": "a", "image": "x", "ports": [
                {"containerPort": 70000}, {"name": "x", "containerPort": 1, "protocol": "ICMP"}, {"name": "x", "containerPort": 2}]}]}),
            "spec.containers[0].ports[0].containerPort: Invalid value: 70000: must be between 1 and 65535, inclusive; \
             spec.containers[0].ports[1].protocol: Unsupported value: \"ICMP\": supported values: \"SCTP\", \"TCP\", \
             \"UDP\"; spec.containers[0].ports[2].name: Duplicate value: \"x\"",
        ),
        (
            json!({"containers": [{"name": "a", "image": "x", "volumeMounts": [{"name": "v", "mountPath": "/x"}]}]}),
            "spec.containers[0].volumeMounts[0].name: Not found: \"v\"",
        ),
        (
            json!({"volumes": [{"name": "v", "emptyDir": {}, "hostPath": {"path": "/.."}}],
                "containers": [{"name": "a", "image": "x"}]}),
            "spec.volumes[0].hostPath: Forbidden: may not specify more than 1 volume type",
        ),
        (
            json!({"volumes": [{"name": "v", "hostPath": {"path": "/../a", "type": "Tree"}}],
                "containers": [{"name": "a", "image": "x"}]}),
            "spec.volumes[0].hostPath.path: Invalid value: \"/../a\": must not contain '..'; \
             spec.volumes[0].hostPath.type: Unsupported value: \"Tree\": supported values: \"\", \"BlockDevice\", \
             \"CharDevice\", \"Directory\", \"DirectoryOrCreate\", \"File\", \"FileOrCreate\", \"Socket\"",
        ),
        (
            json!({"containers": [{"name": "a", "image": "x",
                "resources": {"limits": {"cpu": "1", "gpu": "1"}, "requests": {"cpu": "2", "memory": "-1"}}}]}),
            "spec.containers[0].resources.limits[gpu]: Invalid value: \"gpu\": must be a standard resource type or fully \
             qualified; spec.containers[0].resources.limits[gpu]: Invalid value: \"gpu\": must be a standard resource for \
             containers; spec.containers[0].resources.requests: Invalid value: \"2\": must be less than or equal to cpu \
             limit of 1; spec.containers[0].resources.requests[gpu]: Invalid value: \"gpu\": must be a standard resource \
             type or fully qualified; spec.containers[0].resources.requests[gpu]: Invalid value: \"gpu\": must be a \
             standard resource for containers; spec.containers[0].resources.requests[memory]: Invalid value: \"-1\": must \
             be greater than or equal to 0",
        ),
        (
            json!({"containers": [{"name": "a", "image": "x", "livenessProbe": {"exec": {}, "httpGet": {"port": "http"}},
                "readinessProbe": {"timeoutSeconds": -1}, "lifecycle": {"preStop": {"sleep": {"seconds": 31}}}}]}),
            "spec.containers[0].lifecycle.preStop.sleep: Invalid value: 31: must be non-negative and less than \
             terminationGracePeriodSeconds (30); spec.containers[0].livenessProbe.exec.command: Required value; \
             spec.containers[0].livenessProbe.httpGet: Forbidden: may not specify more than 1 handler type; \
             spec.containers[0].readinessProbe: Required value: must specify a handler type; \
             spec.containers[0].readinessProbe.timeoutSeconds: Invalid value: -1: must be greater than or equal to 0",
        ),
        (
            json!({"containers": [{"name": "a", "image": "x", "env": [
                {"name": "A=B"},
                {"name": "C", "value": "v", "valueFrom": {"fieldRef": {"fieldPath": "metadata.name"}}},
                {"name": "D", "valueFrom": {}},
                {"name": "E", "valueFrom": {"fieldRef": {"fieldPath": "spec.x"}}},
                {"name": "F", "valueFrom": {"fieldRef": {"fieldPath": "metadata.labels"}}}]}]}),
            "spec.containers[0].env[0].name: Invalid value: \"A=B\": a valid environment variable name must consist only \
             of printable ASCII characters other than '='; spec.containers[0].env[1].valueFrom: Invalid value: \"\": may \
             not be specified when `value` is not empty; spec.containers[0].env[2].valueFrom: Invalid value: \"\": must \
             specify one of: `fieldRef`, `resourceFieldRef`, `configMapKeyRef`, `secretKeyRef` or `fileKeyRef`; \
             spec.containers[0].env[3].valueFrom.fieldRef.fieldPath: Invalid value: \"spec.x\": error converting \
             fieldPath: field label not supported: spec.x; spec.containers[0].env[4].valueFrom.fieldRef.fieldPath: \
             Unsupported value: \"metadata.labels\": supported values: \"metadata.name\", \"metadata.namespace\", \
             \"metadata.uid\", \"spec.nodeName\", \"spec.serviceAccountName\", \"status.hostIP\", \"status.hostIPs\", \
             \"status.podIP\", \"status.podIPs\"",
        ),
        (
            json!({"containers": [{"name": "a", "image": "x"}], "tolerations": [
                {"operator": "Equal"}, {"key": "k", "operator": "Exists", "value": "v"},
                {"key": "k", "tolerationSeconds": 1, "effect": "NoSchedule"}]}),
            "spec.tolerations[0].operator: Invalid value: \"Equal\": operator must be Exists when `key` is empty, which \
             means \"match all values and all keys\"; spec.tolerations[1].operator: Invalid value: \"v\": value must be \
             empty when `operator` is 'Exists'; spec.tolerations[2].effect: Invalid value: \"NoSchedule\": effect must be \
             'NoExecute' when `tolerationSeconds` is set",
        ),
        (
            json!({"containers": [{"name": "a", "image": "x"}], "initContainers": [
                {"name": "a", "image": "x", "livenessProbe": {"exec": {"command": ["y"]}}}], "activeDeadlineSeconds": 0}),
            "spec.initContainers[0].name: Duplicate value: \"a\"; spec.initContainers[0].livenessProbe: Forbidden: may not \
             be set for init containers without restartPolicy=Always; spec.activeDeadlineSeconds: Invalid value: 0: must \
             be between 1 and 2147483647, inclusive",
        ),
        (
            json!({"containers": [{"name": "a", "image": "x"}], "nodeSelector": {"k": "!"}, "dnsPolicy": "None",
                "ephemeralContainers": [{"name": "e", "image": "x"}], "hostname": "A.b"}),
            "spec.nodeSelector: Invalid value: \"!\": a valid label must be an empty string or consist of alphanumeric \
             characters, '-', '_' or '.', and must start and end with an alphanumeric character (e.g. 'MyValue',  or \
             'my_value',  or '12345', regex used for validation is '(([A-Za-z0-9][-A-Za-z0-9_.]*)?[A-Za-z0-9])?'); \
             spec.dnsConfig: Required value: must provide `dnsConfig` when `dnsPolicy` is None; spec.hostname: Invalid \
             value: \"A.b\": a lowercase RFC 1123 label must consist of lower case alphanumeric characters or '-', and \
             must start and end with an alphanumeric character (e.g. 'my-name',  or '123-abc', regex used for validation \
             is '[a-z0-9]([-a-z0-9]*[a-z0-9])?'); spec.ephemeralContainers: Forbidden: cannot be set on create",
        ),
        (
            json!({"containers": [{"name": "a", "image": "x", "securityContext": {"privileged": true,
                "allowPrivilegeEscalation": false, "runAsUser": -1}}], "securityContext": {"seccompProfile": {"type": "Localhost"}}}),
            "spec.containers[0].securityContext.runAsUser: Invalid value: -1: must be between 0 and 2147483647, inclusive; \
             spec.containers[0].securityContext: Invalid value: {\"Capabilities\":null,\"Privileged\":true,\
             \"SELinuxOptions\":null,\"WindowsOptions\":null,\"RunAsUser\":-1,\"RunAsGroup\":null,\
             \"RunAsNonRoot\":null,\"ReadOnlyRootFilesystem\":null,\"AllowPrivilegeEscalation\":false,\
             \"ProcMount\":null,\"SeccompProfile\":null,\"AppArmorProfile\":null}: cannot set `allowPrivilegeEscalation` to false and `privileged` to true; \
             spec.securityContext.seccompProfile.localhostProfile: Required value: must be set when seccomp type is \
             Localhost",
        ),
        (
            json!({"containers": [{"name": "a", "image": "x"}], "topologySpreadConstraints": [
                {"maxSkew": 0, "topologyKey": "z", "whenUnsatisfiable": "Perhaps"}],
                "affinity": {"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": [
                    {"matchExpressions": [{"key": "a", "operator": "In"}]}]}}}}),
            "spec.affinity.nodeAffinity.requiredDuringSchedulingIgnoredDuringExecution.nodeSelectorTerms[0].\
             matchExpressions[0].values: Required value: must be specified when `operator` is 'In' or 'NotIn'; \
             spec.topologySpreadConstraints[0].maxSkew: Invalid value: 0: must be greater than zero; \
             spec.topologySpreadConstraints[0].whenUnsatisfiable: Unsupported value: \"Perhaps\": supported values: \
             \"DoNotSchedule\", \"ScheduleAnyway\"",
        ),
    ] {
        let pod = json!({"metadata": {"name": "web"}, "spec": spec});
        assert_eq!(errors_of(&Pod, pod).join("; "), want);
    }
}

/// Takes minutes if the container of each annotation is searched among all containers.
#[test]
fn annotations_of_many_containers_are_checked_in_linear_time() {
    let name = |index| format!("c{index}");
    let containers: Value = (0..30_000).map(|index| json!({"name": name(index)})).collect();
    let annotation = |index| (format!("{}{}", annotations::APP_ARMOR, name(index)), "runtime/default");
    let mut pod = with("containers", containers);
    pod["metadata"]["annotations"] = (0..30_000).map(annotation).collect();
    let mut errors = ErrorList::new();
    validate_annotations(&pod, &Value::Null, &mut errors);
    assert_eq!((errors.len(), warnings::of_pod(&pod).len()), (0, 30_000));
}

/// Takes minutes if the errors that are dropped are built, too: each repeats a long text.
#[test]
fn repeated_errors_with_a_long_text_are_found_in_linear_time() {
    let (long, count) = ("a".repeat(20_000_000), 50_000);
    let mut claims = with("resourceClaims", json!([{"name": long, "resourceClaimName": "a"}]));
    claims["spec"]["containers"][0]["resources"] = json!({"claims": vec![json!({"name": "unknown"}); count]});
    let source = json!({"secret": {"name": long, "items": vec![json!({"key": "k", "path": "same"}); count]}});
    let files = with("volumes", json!([{"name": "v", "projected": {"sources": [source]}}]));
    assert!(Pod.validate(&claims).is_full() && Pod.validate(&files).is_full());
}

/// kube-apiserver adds a requirement for each of the `matchLabelKeys`, so imported and restored pods have them.
#[test]
fn a_key_of_match_label_keys_may_be_in_the_selector_once() {
    let errors = |selector: Value| {
        let constraint = json!({"maxSkew": 1, "topologyKey": "zone", "whenUnsatisfiable": "DoNotSchedule",
            "matchLabelKeys": ["hash"], "labelSelector": selector});
        errors_of(&Pod, with("topologySpreadConstraints", json!([constraint])))
    };
    let merged = json!([{"key": "hash", "operator": "In", "values": ["1"]}]);
    assert_eq!(errors(json!({"matchExpressions": merged})), [""; 0]);
    assert_eq!(
        errors(json!({"matchLabels": {"hash": "2"}, "matchExpressions": merged})),
        [
            "spec.topologySpreadConstraints[0][0]: Invalid value: \"hash\": exists in both matchLabelKeys and labelSelector"
        ]
    );
}

#[test]
fn new_pods_with_settings_that_cannot_work_are_rejected() {
    let policy = json!([{"resourceName": "cpu", "restartPolicy": "RestartContainer"}]);
    let mut pod = with("initContainers", json!([{"name": "i", "image": "x", "resizePolicy": policy}]));
    pod["spec"]["restartPolicy"] = json!("Never");
    pod["spec"]["hostUsers"] = json!(false);
    pod["spec"]["volumes"] =
        json!([{"name": "v", "persistentVolumeClaim": {"claimName": "c"}}, {"name": "i", "image": {}}]);
    pod["spec"]["containers"][0]["volumeDevices"] = json!([{"name": "v", "devicePath": "/dev/v"}]);
    assert_eq!(
        errors_of(&Pod, pod),
        [
            "spec.volumes[1].image.reference: Required value",
            "spec.initContainers[0].resizePolicy: Invalid value: \"RestartContainer\": must be 'NotRequired' when pod \
             `restartPolicy` is 'Never'",
            "spec.initContainers[0].resizePolicy[0].restartPolicy: Invalid value: \"RestartContainer\": must not be set \
             to 'RestartContainer' for non-sidecar initContainers",
            "spec.containers[0].volumeDevices: Forbidden: when `hostUsers` is false",
        ]
    );
}
