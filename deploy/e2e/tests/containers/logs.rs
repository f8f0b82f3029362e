//! Logs of containers: options of `kubectl logs`, errors and rotation.

use crate::cluster::{Cluster, IMAGE};
use anyhow::{Result, ensure};

pub(crate) fn kubectl_logs_supports_its_options(cluster: &Cluster) -> Result<()> {
    let folder = cluster.shared("logs")?;
    cluster.apply(&format!(
        r#"
apiVersion: v1
kind: Pod
metadata: {{name: talker}}
spec:
  restartPolicy: Never
  terminationGracePeriodSeconds: 1
  containers:
  - name: one
    image: {IMAGE}
    command: [/bin/sh, -c]
    args: ["echo a; echo b; busybox sleep 3; echo c; until busybox test -f /shared/go; do busybox sleep 0.2; done; echo d; busybox sleep 0.5; echo e >&2"]
    volumeMounts: [{{name: shared, mountPath: /shared}}]
  - name: two
    image: {IMAGE}
    command: [/bin/sh, -c, "echo other; busybox sleep 3600"]
  volumes: [{{name: shared, hostPath: {{path: {}}}}}]
"#,
        folder.display()
    ))?;
    cluster.until("kubectl logs talker -c one", "a\nb\nc\n")?;
    ensure!(cluster.shell("kubectl logs talker -c one --tail=2")? == "b\nc\n", "--tail");
    ensure!(cluster.shell("kubectl logs talker -c one --limit-bytes=3")? == "a\nb", "--limit-bytes");
    cluster.until("kubectl logs talker -c two", "other\n")?;
    let both = cluster.shell("kubectl logs talker --all-containers --prefix --tail=1 | sort")?;
    ensure!(both == "[pod/talker/one] c\n[pod/talker/two] other\n", "{both}");
    let ambiguous = cluster.shell("kubectl logs talker 2>&1")?;
    ensure!(ambiguous.starts_with("Defaulted container \"one\" out of: one, two\n"), "{ambiguous}");
    let times = cluster.shell("kubectl logs talker -c one --timestamps")?;
    let times: Vec<(&str, &str)> = times.lines().filter_map(|line| line.split_once(' ')).collect();
    ensure!(times.len() == 3 && times[2].1 == "c" && times[2].0.starts_with("20"), "{times:?}");
    let since = cluster.shell(&format!("kubectl logs talker -c one --since-time={}", times[2].0))?;
    ensure!(since == "c\n" || since == "a\nb\nc\n" && times[0].0[..19] == times[2].0[..19], "--since-time: {since}");
    ensure!(cluster.shell("kubectl logs talker -c one --since=1h")? == "a\nb\nc\n", "--since");
    let missing = cluster.shell("kubectl logs talker -c one --previous 2>&1; true")?;
    let wanted = "Error from server (BadRequest): previous terminated container \"one\" in pod \"talker\" not found\n";
    ensure!(missing == wanted, "{missing}");
    // `-f` prints new lines as they are written, and ends when the container ends.
    let go = folder.join("go");
    let follow = "kubectl logs talker -c one -f --tail=1 | while read line; do echo $line; touch";
    let followed = cluster.shell(&format!("{follow} {}; done", go.display()))?;
    ensure!(followed == "c\nd\ne\n", "-f: {followed:?}");
    ensure!(cluster.shell("kubectl logs talker -c one --tail=2")? == "d\ne\n", "the log of a container that has ended");
    check_errors_of_missing_logs(cluster)?;
    cluster.shell("kubectl delete pod talker --now").map(drop)
}

fn check_errors_of_missing_logs(cluster: &Cluster) -> Result<()> {
    cluster.apply(
        r#"
apiVersion: v1
kind: Pod
metadata: {name: silent}
spec:
  containers: [{name: c, image: "raftsman.local/absent:1", imagePullPolicy: Never}]
"#,
    )?;
    cluster.until_holds("kubectl get pod silent", "ErrImageNeverPull")?;
    for (line, wanted) in [
        (
            "kubectl logs silent",
            "Error from server (BadRequest): container \"c\" in pod \"silent\" is waiting to start: ErrImageNeverPull\n",
        ),
        ("kubectl logs talker -c nobody", "error: container nobody is not valid for pod talker out of: one, two\n"),
        (
            "kubectl logs nobody",
            "error: error from server (NotFound): pods \"nobody\" not found in namespace \"default\"\n",
        ),
        (
            "kubectl get --raw '/api/v1/namespaces/default/pods/talker/log?container=nobody'",
            "Error from server (BadRequest): container nobody is not valid for pod talker\n",
        ),
        (
            "kubectl get --raw '/api/v1/namespaces/default/pods/talker/log'",
            "Error from server (BadRequest): a container name must be specified for pod talker, choose one of: [one two]\n",
        ),
    ] {
        let got = cluster.shell(&format!("{line} 2>&1; true"))?;
        ensure!(got == wanted, "{line}: {got:?}");
    }
    cluster.shell("kubectl delete pod silent --now").map(drop)
}

pub(crate) fn a_long_log_is_rotated_and_followed(cluster: &Cluster) -> Result<()> {
    let folder = cluster.shared("rotated")?;
    // Writes enough lines for a rotation, then one more.
    cluster.apply(&format!(
        r#"
apiVersion: v1
kind: Pod
metadata: {{name: chatty}}
spec:
  restartPolicy: Never
  terminationGracePeriodSeconds: 1
  containers:
  - name: c
    image: {IMAGE}
    command: [/bin/sh, -c]
    args: ["busybox yes 0123456789012345678901234567890123456789012345678901234567890123456789 | busybox head -n 127000; echo written; until busybox test -f /shared/go; do busybox sleep 0.2; done; echo after"]
    volumeMounts: [{{name: shared, mountPath: /shared}}]
  volumes: [{{name: shared, hostPath: {{path: {}}}}}]
"#,
        folder.display()
    ))?;
    let logs = format!("{}/default_chatty_*/c", cluster.path("data/node/logs").display());
    cluster.until(&format!("ls {logs} | sed 's/[0-9]*-[0-9]*$/TIME/'"), "0.log\n0.log.TIME\n")?;
    cluster.until(&format!("tail -qn 1 {logs}/* | grep -c written"), "1\n")?;
    // The log may have been rotated while the container was writing, but not before it had 10 MiB.
    let rest = cluster.shell("kubectl logs chatty")?;
    ensure!(rest.lines().count() < 40_000, "lines from before the rotation are shown");
    let go = folder.join("go");
    let followed = cluster.shell(&format!("(sleep 1; touch {}) & kubectl logs chatty -f", go.display()))?;
    ensure!(followed.strip_prefix(&rest) == Some("after\n"), "the log ends with {:?}", followed.lines().last());
    ensure!(cluster.shell("kubectl logs chatty")? == followed, "the log differs from the one that was followed");
    cluster.shell("kubectl delete pod chatty --now").map(drop)
}
