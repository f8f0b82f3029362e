//! StatefulSets and PersistentVolumes with real containers.

use crate::cluster::{Cluster, IMAGE, pod};
use anyhow::{Result, ensure};

/// Each start of a pod adds a line to a file in its volume, as a user other than root, and prints the file.
pub(crate) fn a_stateful_set_keeps_the_data_of_its_pods(cluster: &Cluster) -> Result<()> {
    cluster.apply(&format!(
        r#"
apiVersion: apps/v1
kind: StatefulSet
metadata: {{name: db}}
spec:
  replicas: 2
  serviceName: db
  selector: {{matchLabels: {{app: db}}}}
  template:
    metadata: {{labels: {{app: db}}}}
    spec:
      terminationGracePeriodSeconds: 1
      securityContext: {{runAsUser: 1000, runAsGroup: 1000, fsGroup: 2000}}
      containers:
      - name: c
        image: {IMAGE}
        command: [/bin/busybox, sh, -c, "hostname >>/data/starts; cat /data/starts; exec sleep 3600"]
        volumeMounts: [{{name: data, mountPath: /data}}]
  volumeClaimTemplates:
  - metadata: {{name: data}}
    spec: {{accessModes: [ReadWriteOnce], resources: {{requests: {{storage: 1Mi}}}}}}
"#
    ))?;
    cluster.shell("kubectl rollout status sts/db --timeout=90s")?;
    cluster.until("kubectl logs db-1", "db-1\n")?;
    let claims = "kubectl get pvc -l app=db -o jsonpath='{range .items[*]}{.metadata.name} {.status.phase} {.spec.storageClassName};{end}'";
    cluster.until(claims, "data-db-0 Bound local-path;data-db-1 Bound local-path;")?;
    cluster.shell("kubectl delete pod db-1")?;
    cluster.until("kubectl logs db-1", "db-1\ndb-1\n")?;

    let volume = cluster.shell("kubectl get pvc data-db-1 -o jsonpath='{.spec.volumeName}'")?;
    let folder = cluster.path("data/node/storage").join(&volume);
    ensure!(folder.join("starts").is_file(), "{}", folder.display());
    cluster.shell("kubectl delete sts db && kubectl wait --for=delete pod/db-1 --timeout=90s")?;
    ensure!(folder.join("starts").is_file(), "the data was deleted with the StatefulSet");
    cluster.shell("kubectl delete pvc -l app=db")?;
    cluster.until(&format!("kubectl get pv --ignore-not-found {volume}"), "")?;
    ensure!(!folder.exists(), "the folder of the deleted claim remains");
    Ok(())
}

pub(crate) fn static_volumes_are_bound_and_mounted(cluster: &Cluster) -> Result<()> {
    let path = cluster.shared("disk")?;
    std::fs::write(path.join("file"), "content\n")?;
    cluster.apply(&format!(
        r#"
apiVersion: v1
kind: PersistentVolume
metadata: {{name: disk}}
spec:
  capacity: {{storage: 1Gi}}
  accessModes: [ReadWriteOnce]
  storageClassName: manual
  hostPath: {{path: {}, type: Directory}}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {{name: disk}}
spec:
  accessModes: [ReadWriteOnce]
  storageClassName: manual
  resources: {{requests: {{storage: 1Mi}}}}
---
apiVersion: v1
kind: Pod
metadata: {{name: disk-reader}}
spec:
  restartPolicy: Never
  containers:
  - name: c
    image: {IMAGE}
    command: [/bin/busybox, cat, /disk/file, /part]
    volumeMounts: [{{name: disk, mountPath: /disk, readOnly: true}}, {{name: disk, mountPath: /part, subPath: file}}]
  volumes: [{{name: disk, persistentVolumeClaim: {{claimName: disk}}}}]
"#,
        path.display()
    ))?;
    cluster.until("kubectl logs disk-reader", "content\ncontent\n")?;
    cluster.shell("kubectl delete pod disk-reader && kubectl delete pvc disk")?;
    cluster.until("kubectl get pv disk -o jsonpath='{.status.phase}'", "Released")?;
    ensure!(path.join("file").is_file(), "the file of the host was deleted");
    cluster.shell("kubectl delete pv disk").map(drop)
}

pub(crate) fn a_volume_can_be_inside_a_read_only_volume(cluster: &Cluster) -> Result<()> {
    cluster.shell("kubectl create configmap nested --from-literal=word=hello")?;
    let container = "command: [/bin/busybox, cat, /app/word, /app/inner/copy]
    volumeMounts: [{name: outer, mountPath: /app}, {name: inner, mountPath: /app/inner}]
  volumes:
  - {name: outer, configMap: {name: nested}}
  - {name: inner, configMap: {name: nested, items: [{key: word, path: ./copy}]}}";
    cluster.apply(&pod("nested", "Never", container))?;
    cluster.until("kubectl logs nested", "hellohello")?;
    cluster.shell("kubectl delete pod nested --now").map(drop)
}
