//! Services and DNS as pods see them, on a server with the default settings.

use crate::cluster::{Cluster, pod};
use anyhow::Result;

pub(crate) const SHOP: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../manifests/shop.yaml");
/// The page of the shop.
pub(crate) const STOCK: &str = "12 paddles in stock\n";

pub(crate) fn pods_reach_services_and_the_api_server_by_name(cluster: &Cluster) -> Result<()> {
    cluster.apply(&pod("named", "Always", "command: [/bin/busybox, httpd, -f, -p, '8080', -h, /www]"))?;
    cluster.shell(
        "kubectl label pod named app=named && kubectl expose pod named --type NodePort --port 80 --target-port 8080",
    )?;
    // The response to a malformed TLS handshake is an alert, whose first byte is 0x15.
    let client = r#"command: [/bin/sh, -c]
    args:
    - |
      until busybox timeout 5 busybox wget -q -O - http://named/; do busybox sleep 1; done 2>/dev/null
      until printf '\26\3\1\0\4\1\0\0\0' | busybox nc -w 5 kubernetes.default 443 | busybox od -An -tx1 -N1 | busybox grep 15
      do busybox sleep 1; done 2>/dev/null"#;
    cluster.apply(&pod("named-client", "Never", client))?;
    let page = "<h1>Hello from Raftsman</h1>\n";
    cluster.until("kubectl logs named-client", &format!("{page} 15\n"))?;
    cluster.until("kubectl --server https://10.96.0.1 get --raw /livez", "ok")?;
    let port = cluster.shell("kubectl get service named -o jsonpath='{.spec.ports[0].nodePort}'")?;
    cluster.until(&format!("timeout 20 busybox wget -q -O - http://127.0.0.1:{port}/"), page)
}

pub(crate) fn the_shop_of_the_readme_works(cluster: &Cluster) -> Result<()> {
    let get = "timeout 20 busybox wget -q -O - --header 'Host: shop.example' http://127.0.0.1";
    let address = "-o jsonpath='{.status.loadBalancer.ingress[*].ip}'";
    cluster.shell(&format!("kubectl create namespace shop && kubectl -n shop apply -f {SHOP}"))?;
    cluster.until(&format!("kubectl -n shop get ingress shop {address}"), "127.0.0.1")?;
    cluster.until("kubectl -n shop get pods -l app=shop -o jsonpath='{..phase}'", "Running Running")?;
    cluster.until("kubectl -n shop get job shop-delivery -o jsonpath='{.status.succeeded}'", "1")?;
    cluster.until(get, STOCK)?;
    cluster.shell("kubectl -n shop create job report --from cronjob/shop-report")?;
    cluster.until("kubectl -n shop logs job/report", STOCK)?;

    cluster.shell(
        "kubectl -n shop expose service shop --name public --type LoadBalancer --port 8800 --target-port http",
    )?;
    cluster.until(&format!("kubectl -n shop get service public {address}"), "127.0.0.1")?;
    cluster.until(&format!("{get}:8800"), STOCK)?;

    let intruder = r#"command: [/bin/sh, -c]
    args:
    - |
      connect() { busybox sleep 1; busybox nc -w 2 shop-0.shop-pods.shop 9000 </dev/null 2>&1; }
      until connect | busybox grep -o 'timed out'; do :; done
      until connect >/dev/null; do :; done; echo open"#;
    cluster.apply(&pod("intruder", "Never", intruder))?;
    cluster.until_holds("kubectl logs intruder", "timed out\n")?;
    cluster.shell("kubectl -n shop delete networkpolicy shop")?;
    cluster.until("kubectl logs intruder", "timed out\nopen\n")?;
    cluster.shell("kubectl delete namespace shop --wait=false")?;
    cluster.until("kubectl -n shop get pods -o name", "")
}
