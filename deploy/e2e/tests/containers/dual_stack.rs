//! Runs a server and an agent with both IP families, and one pod on each.
//!
//! ```text
//! pod client - first 192.0.2.1, 2001:db8::1 --- second 192.0.2.2, 2001:db8::2 - pod web
//! ```

use crate::cluster::{Cluster, pod};
use anyhow::{Context, Result, ensure};
use e2e::{binary, containers_are_skipped};

const NETWORKS: &str = "--cluster-cidr 10.42.0.0/16,fd42::/56 --service-cidr 10.96.0.0/16,fd96::/112";
const IMAGE_SCRIPT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../hello-image");
/// Returns the source address of each request.
const WEB: &str = r##"mkdir -p /w/cgi-bin; printf "#!/bin/sh\necho; echo \$REMOTE_ADDR" >/w/cgi-bin/who; chmod +x /w/cgi-bin/who; httpd -p 80 -h /w"##;
const SERVICE: &str = "{apiVersion: v1, kind: Service, metadata: {name: web}, spec: {
  type: NodePort, externalTrafficPolicy: Local, selector: {app: web}, ports: [{port: 80, nodePort: 30080}],
  ipFamilyPolicy: RequireDualStack, clusterIP: 10.96.0.10, clusterIPs: [10.96.0.10, 'fd96::10']}}";
const POLICY: &str = "{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {name: web}, spec: {
  podSelector: {matchLabels: {app: web}}, ingress: [{from: [{podSelector: {matchLabels: {app: client}}}]}]}}";
const CLUSTER_IPS: &str = "10.96.0.10 [fd96::10]";

// proves: NW-08
#[test]
fn pods_services_and_policies_have_both_ip_families() -> Result<()> {
    if containers_are_skipped() {
        return Ok(());
    }
    let _alone = crate::ONE_CLUSTER.lock();
    let (mut first, mut second) = (Cluster::machine("dual-first")?, Cluster::machine("dual-second")?);
    let outcome = start(&mut first, &mut second).and_then(|()| scenario(&first, &second));
    outcome.with_context(|| [&first, &second].map(Cluster::diagnostics).join("\n"))
}

/// The server finds its second address by the default route; the agent is given both.
fn start(first: &mut Cluster, second: &mut Cluster) -> Result<()> {
    first.shell(&format!("ip link add eth0 type veth peer name eth0 netns {}", second.namespace()))?;
    for (host, machine) in [(1, &*first), (2, &*second)] {
        let images = machine.path("data/images").display().to_string();
        machine.shell(&format!(
            "ip link set eth0 up && ip address add 192.0.2.{host}/24 dev eth0 && \
             ip address add 2001:db8::{host}/64 dev eth0 nodad && mkdir -p {images} && {IMAGE_SCRIPT} >{images}/hello.tar"
        ))?;
    }
    first.shell("ip route add default via 2001:db8::2")?;
    second.shell("ip6tables -P FORWARD DROP")?;
    first.run(&format!("server --node-name first --bind-address 192.0.2.1 {NETWORKS}"))?;
    first.until("kubectl get node first -o jsonpath={.spec.podCIDRs[*]}", "10.42.0.0/24 fd42::/64")?;
    let (program, data) = (binary::raftsman()?, first.path("data"));
    let token = first.shell(&format!("{} token create --data-dir {}", program.display(), data.display()))?;
    second.run(&format!(
        "agent --server https://192.0.2.1:6443 --token {token} --node-name second --node-ip 192.0.2.2,2001:db8::2"
    ))?;
    let addresses = "kubectl get nodes -o jsonpath={..addresses[*].address}";
    first.until(addresses, "192.0.2.1 2001:db8::1 first 192.0.2.2 2001:db8::2 second")
}

fn scenario(first: &Cluster, second: &Cluster) -> Result<()> {
    let on = |node: &str, script: &str| {
        format!("command: [sh, -c, 'trap exit TERM; {script}; sleep 1000 & wait']\n  nodeName: {node}")
    };
    first.until("kubectl get serviceaccount default -o name", "serviceaccount/default\n")?;
    first.apply(
        &(pod("client", "Always", &on("first", "true")) + &pod("web", "Always", &on("second", WEB)) + SERVICE),
    )?;
    first.shell("kubectl label pod web app=web")?;
    let client = first.until_some("kubectl get pod client -o jsonpath={.status.podIPs[*].ip}", |out| {
        out.split_once(' ').map(|(v4, v6)| format!("[::ffff:{v4}]\n[{v6}]\n"))
    })?;
    first.until("kubectl get pod client -o jsonpath={.status.hostIPs[*].ip}", "192.0.2.1 2001:db8::1")?;
    first.until(&request(CLUSTER_IPS, 10), &client).context("Service")?;
    let node_ports = request("192.0.2.2:30080 [2001:db8::2]:30080", 10);
    first.until(&node_ports, "[::ffff:192.0.2.1]\n[2001:db8::1]\n").context("node ports and masquerading")?;
    first
        .until_holds("kubectl exec client -- busybox nslookup -type=AAAA web.default.svc.cluster.local", "fd96::10")?;

    let namespaces = first.path("data/node/containerd/state/io.containerd.grpc.v1.cri/netns");
    let tables = first.shell(&format!("nsenter --net=$(ls -d {}/*) nft list tables", namespaces.display()))?;
    ensure!(tables == "table ip6 raftsman-sources\n", "the pod can forge its address: {tables:?}");
    first.apply(POLICY)?;
    second.until_holds("nft list tables", "raftsman-policy")?;
    let responses = first.shell(&request(CLUSTER_IPS, 1))?;
    ensure!(responses.is_empty(), "the policy was bypassed: {responses}");
    first.shell("kubectl label pod client app=client")?;
    first.until(&request(CLUSTER_IPS, 10), &client).context("allowed by the policy")
}

/// A command that prints the responses that the pod `client` gets within the time limit.
fn request(hosts: &str, seconds: u32) -> String {
    let get = format!("busybox timeout {seconds} busybox wget -qO- http://$host/cgi-bin/who");
    format!("kubectl exec client -- sh -fc 'for host in {hosts}; do {get}; done; true'")
}
