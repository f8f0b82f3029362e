//! exec, attach, cp, port-forward and the proxies. kubectl 1.27 uses SPDY, the newest one WebSocket.

use crate::cluster::{Cluster, pod};
use anyhow::{Result, ensure};
use e2e::binary;

const PAGE: &str = "<h1>Hello from Raftsman</h1>\n";

/// Starts a pod with a web server at port 8080.
fn start(cluster: &Cluster, name: &str) -> Result<()> {
    let container = r#"command: [sh, -c, "busybox --install -s /bin; exec httpd -f -p 8080 -h /www"]
    ports: [{containerPort: 8080}]
    readinessProbe: {tcpSocket: {port: 8080}, periodSeconds: 1, timeoutSeconds: 30}"#;
    cluster.apply(&pod(name, "Never", container))?;
    cluster.until(&format!("kubectl get pod {name} -o jsonpath='{{.status.containerStatuses[0].ready}}'"), "true")
}

pub(crate) fn kubectl_reaches_processes_and_ports(cluster: &Cluster) -> Result<()> {
    start(cluster, "streams")?;
    for (version, attached) in [("1.27", "attached-old"), ("newest", "attached-new")] {
        let (kubectl, folder) = (binary::kubectl(version)?, cluster.shared(attached)?);
        let check = |script: &str, wanted: &str| {
            let got =
                cluster.shell(&format!("cd {}; k='timeout 90 {}'; {script}", folder.display(), kubectl.display()))?;
            ensure!(got == wanted, "kubectl {version}: `{script}` printed {got:?}");
            Ok(())
        };
        check(
            "echo in | $k exec -i streams -- sh -c 'cat; echo err >&2; exit 7' 2>errors; echo $?; cat errors",
            "in\n7\nerr\ncommand terminated with exit code 7\n",
        )?;
        check("$k exec streams -- missing 2>&1 | grep -c 'executable file not found'", "1\n")?;
        check("head -c 500000 /dev/urandom >a && $k cp a streams:/a && $k cp streams:a b && cmp a b", "")?;
        // `script` provides the terminal, whose size arrives some time after the start of the command.
        let sized = "until stty size | grep -q 33.111; do sleep 0.1; done; echo sized";
        let terminal = format!(
            "stty rows 33 cols 111; timeout --foreground 90 {} exec -it streams -- sh -c '{sized}'",
            kubectl.display()
        );
        check(&format!("mkfifo keys; script -qc \"{terminal}\" /dev/null <>keys | grep -c sized"), "1\n")?;
        check(
            "$k port-forward -v=6 --address 127.0.0.1 streams :8080 >ports 2>requests &
            timeout 90 sh -c 'until grep -qs Forwarding ports; do sleep 0.1; done'
            busybox wget -qO- http://$(awk '{print $3; exit}' ports)/; kill $! || true",
            PAGE,
        )?;
        // kubectl falls back to SPDY, which begins with POST, if the WebSocket fails.
        let posts = if version == "newest" { "0\n" } else { "2\n" };
        check("$k exec -v=6 streams -- true 2>>requests; grep POST requests | wc -l", posts)?;

        let container = "command: [sh, -c, 'read line; echo got $line']\n    stdin: true\n    stdinOnce: true";
        cluster.apply(&pod(attached, "Never", container))?;
        cluster.until(&format!("kubectl get pod {attached} -o jsonpath='{{.status.phase}}'"), "Running")?;
        cluster.shell(&format!("echo line | timeout 90 {} attach -i {attached}", kubectl.display()))?;
        cluster.until(&format!("kubectl logs {attached}"), "got line\n")?;
    }
    cluster.shell("kubectl delete pod streams attached-old attached-new --now").map(drop)
}

pub(crate) fn the_api_server_proxies_to_nodes_pods_and_services(cluster: &Cluster) -> Result<()> {
    start(cluster, "proxied")?;
    cluster.shell(
        r##"kubectl label pod proxied app=proxied && kubectl expose pod proxied --port 80 --target-port 8080 &&
        kubectl exec proxied -- sh -c 'cd /www; mkdir sub cgi-bin; echo "<a href=/x>" >sub/index.html
            printf "#!/bin/sh\necho Content-Type: text/plain; echo; head -c \$CONTENT_LENGTH" >cgi-bin/echo; chmod +x cgi-bin/echo'"##,
    )?;
    for target in ["pods/proxied", "pods/http:proxied:8080", "services/proxied", "services/proxied:80"] {
        let root = format!("/api/v1/namespaces/default/{target}/proxy");
        // The web server redirects to `/sub/`.
        cluster.until(&format!("kubectl get --raw {root}/sub"), &format!("<a href={root}/x>\n"))?;
    }
    cluster.shell(
        r##"kubectl exec proxied -- sh -c 'cd /www/cgi-bin
            printf "#!/bin/sh\necho Status: 302 Found; echo Location: ../../../../secrets; echo" >away; chmod +x away'"##,
    )?;
    let away =
        cluster.shell("kubectl get --raw /api/v1/namespaces/default/pods/proxied/proxy/cgi-bin/away 2>&1 || true")?;
    ensure!(away.contains("attempted to redirect"), "{away}");
    let log = cluster.path("proxy.log");
    let echoed = cluster.shell(&format!(
        "log={}; timeout 90 kubectl proxy --port 0 >$log 2>&1 &
        timeout 90 sh -c \"until grep -qs Starting $log; do sleep 0.1; done\"
        busybox wget -qO- --post-data body http://$(awk '/Starting/ {{print $NF}}' $log)/api/v1/namespaces/default/pods/proxied/proxy/cgi-bin/echo
        kill $!",
        log.display()
    ))?;
    ensure!(echoed == "body", "{echoed:?}");
    cluster.until("kubectl get --raw /api/v1/nodes/real/proxy/healthz", "ok")?;
    let metrics = cluster.shell("kubectl get --raw /api/v1/nodes/real/proxy/metrics")?;
    ensure!(!metrics.contains("apiserver_"), "the node shows the metrics of the API server");
    cluster.shell("kubectl delete pod/proxied service/proxied --now").map(drop)
}
