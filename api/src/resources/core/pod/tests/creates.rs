//! Defaults and other changes of a new pod.

use super::*;

// proves: AM-33
#[test]
fn pod_defaults_are_those_of_kube_apiserver() {
    let want = json!({
        "metadata": {
            "name": "web",
            "namespace": "default",
            "creationTimestamp": "2026-01-01T00:00:00Z",
            "generation": 1,
        },
        "spec": {
            "containers": [{
                "name": "a",
                "image": "nginx",
                "imagePullPolicy": "Always",
                "resources": {},
                "terminationMessagePath": "/dev/termination-log",
                "terminationMessagePolicy": "File",
            }],
            "dnsPolicy": "ClusterFirst",
            "enableServiceLinks": true,
            "restartPolicy": "Always",
            "schedulerName": "default-scheduler",
            "securityContext": {},
            "terminationGracePeriodSeconds": 30,
        },
        "status": {"phase": "Pending", "qosClass": "BestEffort"},
    });
    assert_eq!(created(&Pod, pod()), want);
    assert_eq!(errors_of(&Pod, pod()), [""; 0]);
}

// proves: AM-33
#[test]
fn probes_ports_volumes_and_resources_have_defaults() {
    let given = json!({
        "metadata": {"name": "web"},
        "spec": {
            "hostNetwork": true,
            "serviceAccountName": "robot",
            "containers": [{
                "name": "a",
                "image": "nginx:1",
                "ports": [{"containerPort": 80}],
                "env": [{"name": "N", "valueFrom": {"fieldRef": {"fieldPath": "metadata.name"}}}],
                "resources": {"limits": {"cpu": "0.5", "memory": "1024Ki"}, "requests": {"cpu": "100m"}},
                "livenessProbe": {"httpGet": {"port": 80}},
                "readinessProbe": {"grpc": {"port": 90}, "periodSeconds": 3},
            }],
            "volumes": [
                {"name": "e"},
                {"name": "s", "secret": {"secretName": "x"}},
                {"name": "h", "hostPath": {"path": "/x"}},
                {"name": "p", "projected": {"sources": [{"serviceAccountToken": {"path": "t"}}]}},
            ],
        },
    });
    let spec = created(&Pod, given)["spec"].clone();
    let container = &spec["containers"][0];
    assert_eq!(container["ports"], json!([{"containerPort": 80, "hostPort": 80, "protocol": "TCP"}]));
    assert_eq!(container["env"][0]["valueFrom"]["fieldRef"]["apiVersion"], "v1");
    assert_eq!(
        container["resources"],
        json!({"limits": {"cpu": "500m", "memory": "1Mi"}, "requests": {"cpu": "100m", "memory": "1Mi"}})
    );
    assert_eq!(
        container["livenessProbe"],
        json!({
            "httpGet": {"port": 80, "path": "/", "scheme": "HTTP"},
            "timeoutSeconds": 1, "periodSeconds": 10, "successThreshold": 1, "failureThreshold": 3,
        })
    );
    assert_eq!(container["readinessProbe"]["grpc"], json!({"port": 90, "service": ""}));
    assert_eq!(container["readinessProbe"]["periodSeconds"], 3);
    assert_eq!(container["imagePullPolicy"], "IfNotPresent");
    assert_eq!(spec["serviceAccount"], "robot");
    assert_eq!(spec["volumes"][0]["emptyDir"], json!({}));
    assert_eq!(spec["volumes"][1]["secret"]["defaultMode"], 420);
    assert_eq!(spec["volumes"][2]["hostPath"], json!({"path": "/x", "type": ""}));
    assert_eq!(
        spec["volumes"][3]["projected"],
        json!({"defaultMode": 420, "sources": [{"serviceAccountToken": {"path": "t", "expirationSeconds": 3600}}]})
    );
}

// proves: AM-33
#[test]
fn a_pod_with_scheduling_gates_has_the_status_scheduling_gated() {
    let pod = created(&Pod, with("schedulingGates", json!([{"name": "a.b/c"}])));
    assert_eq!(pod["status"]["conditions"][0]["reason"], "SchedulingGated");
    assert_eq!(row(&Pod, &pod, "2026-01-01T00:00:01Z").split(" | ").nth(2), Some("SchedulingGated"));
}

#[test]
fn pod_level_resources_get_the_defaults_of_kube_apiserver() {
    let mut pod = with("resources", json!({"requests": {"cpu": "2"}}));
    let limits = json!({"cpu": "1", "memory": "1Gi", "hugepages-2Mi": "4Mi"});
    pod["spec"]["containers"][0]["resources"] = json!({"limits": limits});
    let old = created(&Pod, pod.clone());
    let all = json!({"cpu": "2", "memory": "1Gi", "hugepages-2Mi": "4Mi"});
    assert_eq!(old["spec"]["resources"], json!({"requests": all, "limits": all}));
    assert_eq!(old["status"]["qosClass"], "Guaranteed");

    let mut unaware = old.clone();
    crate::resources::value::remove(&mut unaware["spec"], "resources");
    assert_eq!(updated(&Pod, unaware, &old), old);

    pod["spec"]["initContainers"] = json!([{"name": "unlimited", "image": "x"}]);
    assert_eq!(created(&Pod, pod.clone())["spec"]["resources"]["limits"], json!({"hugepages-2Mi": "4Mi"}));

    pod["spec"]["resources"]["limits"] = json!({"hugepages-2Mi": "2Mi"});
    let wanted = "spec.resources.limits[hugepages-2Mi]: Invalid value: \"2Mi\": must be greater than or equal to \
                  aggregate container limits of 4Mi";
    assert!(errors_of(&Pod, pod).iter().any(|error| error == wanted));
}

#[test]
fn label_keys_are_merged_into_the_selectors_of_a_new_pod_once() {
    let term = json!({"topologyKey": "zone", "labelSelector": {}, "matchLabelKeys": ["hash", "absent"],
        "mismatchLabelKeys": ["tenant"]});
    let terms = json!({"requiredDuringSchedulingIgnoredDuringExecution": [term],
        "preferredDuringSchedulingIgnoredDuringExecution": [{"weight": 1, "podAffinityTerm": term}]});
    let mut given = with("affinity", json!({"podAffinity": terms, "podAntiAffinity": terms}));
    given["spec"]["topologySpreadConstraints"] = json!([{"maxSkew": 1, "topologyKey": "zone",
        "whenUnsatisfiable": "DoNotSchedule", "labelSelector": {}, "matchLabelKeys": ["hash"]}]);
    given["metadata"]["labels"] = json!({"hash": "1", "tenant": "t"});
    let stored = created(&Pod, given.clone());
    let same = json!({"key": "hash", "operator": "In", "values": ["1"]});
    let both = json!({"matchExpressions": [same, {"key": "tenant", "operator": "NotIn", "values": ["t"]}]});
    assert_eq!(stored["spec"]["topologySpreadConstraints"][0]["labelSelector"], json!({"matchExpressions": [same]}));
    for kind in ["podAffinity", "podAntiAffinity"] {
        let terms = &stored["spec"]["affinity"][kind];
        assert_eq!(terms["requiredDuringSchedulingIgnoredDuringExecution"][0]["labelSelector"], both);
        assert_eq!(
            terms["preferredDuringSchedulingIgnoredDuringExecution"][0]["podAffinityTerm"]["labelSelector"],
            both
        );
    }
    assert_eq!(messages(Pod.validate(&stored)), [""; 0]);
    assert_eq!(created(&Pod, stored.clone()), stored, "a create is repeated if the generated name is taken");
    given["spec"]["topologySpreadConstraints"][0]["labelSelector"] = json!({"matchLabels": {"hash": "2"}});
    assert!(errors_of(&Pod, given).concat().ends_with("exists in both matchLabelKeys and labelSelector"));
}

#[test]
fn merged_label_keys_add_little_memory_to_a_pod() {
    let keys: Vec<String> = (0..100).map(|key| key.to_string()).collect();
    let term = json!({"topologyKey": "zone", "labelSelector": {}, "matchLabelKeys": keys});
    let terms = json!({"requiredDuringSchedulingIgnoredDuringExecution": vec![term; 100]});
    let mut given = with("affinity", json!({"podAffinity": terms}));
    given["metadata"]["labels"] = keys.iter().map(|key| (key.as_str(), "v")).collect();
    let memory_bytes = |pod: &Value| {
        api_machinery::codec::decode_stored(&api_machinery::codec::encode(pod)).expect("it is JSON").memory_bytes
    };
    let added_bytes = memory_bytes(&created(&Pod, given.clone())) - memory_bytes(&given);
    assert!(added_bytes < 1 << 20, "{added_bytes} bytes");
}
