//! Changes of running pods: contents of volumes, images, status and deletion.

use crate::cluster::{Cluster, IMAGE};
use anyhow::{Result, ensure};

pub(crate) fn changed_config_maps_and_secrets_reach_a_running_pod(cluster: &Cluster) -> Result<()> {
    cluster.apply(&format!(
        r#"
apiVersion: v1
kind: ConfigMap
metadata: {{name: weather}}
data: {{sky: clear, wind: calm}}
---
apiVersion: v1
kind: Secret
metadata: {{name: code}}
stringData: {{word: old}}
---
apiVersion: v1
kind: Pod
metadata: {{name: reader, annotations: {{mood: good}}}}
spec:
  terminationGracePeriodSeconds: 1
  containers:
  - name: c
    image: {IMAGE}
    command: [/bin/sh, -c]
    args:
    - |
      last=
      while :; do
        now="$(busybox ls /config | busybox tr '\n' ' ')$(busybox cat /config/sky) $(busybox cat /secret/word) $(busybox cat /down/mood) $(busybox cat /sub)"
        [ "$now" = "$last" ] || echo "$now"
        last=$now
        busybox sleep 0.2
      done
    volumeMounts:
    - {{name: config, mountPath: /config}}
    - {{name: config, mountPath: /sub, subPath: sky}}
    - {{name: secret, mountPath: /secret}}
    - {{name: down, mountPath: /down}}
  volumes:
  - {{name: config, configMap: {{name: weather}}}}
  - {{name: secret, secret: {{secretName: code}}}}
  - {{name: down, downwardAPI: {{items: [{{path: mood, fieldRef: {{fieldPath: "metadata.annotations['mood']"}}}}]}}}}
"#
    ))?;
    cluster.until("kubectl logs reader", "sky wind clear old good clear\n")?;
    cluster.shell(
        "kubectl patch configmap weather --type=merge -p '{\"data\":{\"sky\":\"dark\",\"wind\":null,\"rain\":\"much\"}}' && \
         kubectl patch secret code -p '{\"stringData\":{\"word\":\"new\"}}' && kubectl annotate pod reader mood=bad --overwrite",
    )?;
    // As with kubelet, the mount of a `subPath` is not updated.
    cluster.until_holds("kubectl logs reader --tail=1", "rain sky dark new bad clear\n")?;
    let restarts = cluster.shell("kubectl get pod reader -o jsonpath='{.status.containerStatuses[0].restartCount}'")?;
    ensure!(restarts == "0", "{restarts}");
    cluster.shell("kubectl delete pod reader --now").map(drop)
}

/// The pod's labels change, so the node agent writes its volumes again. This must not reset the mode of the others.
pub(crate) fn a_volume_keeps_the_mode_that_a_container_has_set(cluster: &Cluster) -> Result<()> {
    cluster.apply(&format!(
        r#"
apiVersion: v1
kind: Pod
metadata: {{name: private, labels: {{turn: first}}}}
spec:
  restartPolicy: Never
  containers:
  - name: c
    image: {IMAGE}
    command: [/bin/sh, -c]
    args:
    - |
      busybox chmod 0700 /scratch /memory
      echo ready
      until busybox grep -q second /down/labels; do busybox sleep 0.2; done
      busybox stat -c %a /scratch /memory
    volumeMounts: [{{name: scratch, mountPath: /scratch}}, {{name: memory, mountPath: /memory}}, {{name: down, mountPath: /down}}]
  volumes:
  - {{name: scratch, emptyDir: {{}}}}
  - {{name: memory, emptyDir: {{medium: Memory}}}}
  - {{name: down, downwardAPI: {{items: [{{path: labels, fieldRef: {{fieldPath: metadata.labels}}}}]}}}}
"#
    ))?;
    cluster.until("kubectl logs private", "ready\n")?;
    cluster.shell("kubectl label pod private turn=second --overwrite")?;
    cluster.until("kubectl logs private", "ready\n700\n700\n")?;
    cluster.shell("kubectl delete pod private --now").map(drop)
}

pub(crate) fn a_forced_deletion_removes_the_pod_immediately_and_then_its_container(cluster: &Cluster) -> Result<()> {
    cluster.apply(&format!(
        r#"
apiVersion: v1
kind: Pod
metadata: {{name: forced}}
spec:
  terminationGracePeriodSeconds: 600
  containers: [{{name: c, image: {IMAGE}, command: [/bin/sh, -c, "trap '' TERM; while :; do busybox sleep 1; done"]}}]
"#
    ))?;
    cluster.shell("kubectl wait --for=condition=Ready --timeout=90s pod/forced")?;
    let uid = cluster.shell("kubectl get pod forced -o jsonpath='{.metadata.uid}'")?;
    let out = cluster.shell("kubectl delete pod forced --grace-period=0 --force 2>&1")?;
    let wanted = "Warning: Immediate deletion does not wait for confirmation that the running resource has been terminated. \
        The resource may continue to run on the cluster indefinitely.\npod \"forced\" force deleted";
    ensure!(out.starts_with(wanted), "{out}");
    let gone = cluster.shell("kubectl get pod forced 2>&1; true")?;
    ensure!(gone == "Error from server (NotFound): pods \"forced\" not found\n", "{gone}");
    cluster.until(&containers_of(cluster, &uid), "")?;
    let folder = cluster.path("data/node/pods").join(&uid);
    cluster.until_some("true", |_| (!folder.exists()).then_some(()))
}

pub(crate) fn the_status_shows_each_step_of_the_start(cluster: &Cluster) -> Result<()> {
    let (folder, seen) = (cluster.shared("told")?, cluster.path("told"));
    let wait = "until busybox test -f /shared/go; do busybox sleep 0.2; done";
    cluster.shell(&format!(
        "timeout 300 kubectl get pods --field-selector metadata.name=told -w --no-headers -v=6 >{seen} 2>{seen}.log </dev/null &
        timeout 90 sh -c 'until grep -qs watch=true {seen}.log; do sleep 0.2; done'
        kubectl apply -f - <<'END'
apiVersion: v1
kind: Pod
metadata: {{name: told}}
spec:
  restartPolicy: Never
  volumes: [{{name: shared, hostPath: {{path: {folder}}}}}]
  initContainers: [{{name: i, image: {IMAGE}, command: [/bin/sh, -c, 'busybox sleep 1']}}]
  containers:
  - {{name: c, image: {IMAGE}, command: [/bin/sh, -c, '{wait}'], volumeMounts: [{{name: shared, mountPath: /shared}}]}}
END
        seen() {{ for turn in $(seq 450); do grep -q \"$1\" {seen} && break; sleep 0.2; done }}
        seen Running; touch {folder}/go; seen Completed; kill $!",
        seen = seen.display(),
        folder = folder.display(),
    ))?;
    let lines = cluster.shell(&format!("awk '{{print $3}}' {} | uniq", seen.display()))?;
    ensure!(lines == "Pending\nInit:0/1\nPodInitializing\nRunning\nCompleted\n", "{lines}");
    cluster.shell("kubectl delete pod told --now").map(drop)
}

pub(crate) fn a_changed_image_replaces_the_container(cluster: &Cluster) -> Result<()> {
    cluster.apply(&format!(
        r#"
apiVersion: v1
kind: Pod
metadata: {{name: renewed}}
spec:
  terminationGracePeriodSeconds: 1
  restartPolicy: Never
  containers: [{{name: c, image: {IMAGE}, command: [/bin/sh, -c, "busybox sleep 3600"]}}]
"#
    ))?;
    cluster.shell("kubectl wait --for=condition=Ready --timeout=90s pod/renewed")?;
    // The image of the sandboxes is present on the node and has no shell, so the new container cannot start.
    cluster.shell("kubectl set image pod/renewed c=raftsman.local/pause:1")?;
    let state = "kubectl get pod renewed -o jsonpath='{.status.phase} {.status.containerStatuses[0].restartCount} \
        {.status.containerStatuses[0].state.terminated.reason} {.status.containerStatuses[0].lastState.terminated.exitCode}'";
    cluster.until(state, "Failed 1 StartError 137")?;
    let event = "kubectl get events --field-selector involvedObject.name=renewed,reason=Killing";
    cluster.until_holds(event, "Container c definition changed, will be restarted")?;
    cluster.shell("kubectl delete pod renewed --now").map(drop)
}

pub(crate) fn a_deleted_pod_with_a_finalizer_keeps_its_final_status(cluster: &Cluster) -> Result<()> {
    cluster.apply(&format!(
        r#"
apiVersion: v1
kind: Pod
metadata: {{name: held, finalizers: [example.com/hold]}}
spec:
  terminationGracePeriodSeconds: 1
  containers: [{{name: c, image: {IMAGE}, command: [/bin/sh, -c, "busybox sleep 3600"]}}]
"#
    ))?;
    cluster
        .shell("kubectl wait --for=condition=Ready --timeout=90s pod/held && kubectl delete pod held --wait=false")?;
    let state =
        "kubectl get pod held -o jsonpath='{.status.phase} {.status.containerStatuses[0].state.terminated.exitCode}'";
    cluster.until(state, "Failed 137")?;
    let uid = cluster.shell("kubectl get pod held -o jsonpath='{.metadata.uid}'")?;
    cluster.until(&containers_of(cluster, &uid), "")?;
    cluster.shell("kubectl label pod held seen=again")?;
    let status = "kubectl get pod held -o jsonpath='{.status.containerStatuses[0].state}'";
    for _ in 0..3 {
        let state = cluster.shell(status)?;
        ensure!(state.contains("\"exitCode\":137"), "{state}");
        cluster.shell("kubectl get --raw '/api/v1/namespaces/default/pods?watch=1&timeoutSeconds=1' >/dev/null")?;
    }
    cluster.shell("kubectl patch pod held --type=merge -p '{\"metadata\":{\"finalizers\":null}}'")?;
    cluster.until("kubectl get pods --no-headers 2>/dev/null | grep -c held; true", "0\n")
}

/// The command that lists the containers of a pod in containerd.
fn containers_of(cluster: &Cluster, uid: &str) -> String {
    let socket = cluster.socket();
    format!("ctr -a {} -n k8s.io containers ls -q 'labels.\"io.kubernetes.pod.uid\"=={uid}'", socket.display())
}
