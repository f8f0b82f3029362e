//! An agent joins as `kubeadm join` does. A server with kubeadm's ConfigMap `kubelet-config` stands for the control plane.
//!
//! That server does not let anonymous clients read `cluster-info`, so the agent has the CA already. A unit test covers its discovery.

use crate::cluster::{Cluster, pod};
use anyhow::{Context, Result, ensure};
use e2e::{binary, containers_are_skipped};

const IMAGE_SCRIPT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../hello-image");
const KUBELET_CONFIG: &str = "{apiVersion: kubelet.config.k8s.io/v1beta1, kind: KubeletConfiguration, evictionHard: {}, \
    clusterDNS: [10.96.0.10], clusterDomain: example.test}";
const AGENT: &str = "agent --server https://192.0.2.1:6443 --node-name worker --pod-network auto";

#[test]
fn an_agent_joins_with_the_token_and_the_settings_of_kubeadm() -> Result<()> {
    if containers_are_skipped() {
        return Ok(());
    }
    let _alone = crate::ONE_CLUSTER.lock();
    let (mut server, mut worker) = (Cluster::machine("kubeadm")?, Cluster::machine("worker")?);
    server.shell(&format!("ip link add eth0 type veth peer name eth0 netns {}", worker.namespace()))?;
    for (machine, host) in [(&server, 1), (&worker, 2)] {
        machine.shell(&format!("ip link set eth0 up && ip address add 192.0.2.{host}/24 dev eth0"))?;
    }
    worker.shell(&format!("mkdir -p {0} && {IMAGE_SCRIPT} >{0}/hello.tar", worker.path("data/images").display()))?;
    server.run("server --no-node --bind-address 192.0.2.1")?;
    scenario(&server, &mut worker).with_context(|| server.diagnostics() + &worker.diagnostics())
}

fn scenario(server: &Cluster, worker: &mut Cluster) -> Result<()> {
    let (program, data) = (binary::raftsman()?.display().to_string(), server.path("data").display().to_string());
    server.until("kubectl get namespace kube-system -o name", "namespace/kube-system\n")?;
    let create = "kubectl -n kube-system create";
    server.shell(&format!(
        "{create} configmap kubelet-config --from-literal 'kubelet={KUBELET_CONFIG}' && \
         {create} role kubelet-config --verb get --resource configmaps --resource-name kubelet-config && \
         {create} rolebinding kubelet-config --role kubelet-config --group system:nodes"
    ))?;
    server.until("kubectl auth can-i get cm/kubelet-config -n kube-system --as a --as-group system:nodes", "yes\n")?;
    let token = server.shell(&format!("{program} token create --data-dir {data} | cut -d. -f1,2"))?;
    worker.shell(&format!("mkdir -m 700 {0} && cp {data}/pki/ca.crt {0}", worker.path("data/agent").display()))?;
    let key = format!("openssl x509 -pubkey -noout -in {data}/pki/ca.crt | openssl pkey -pubin -outform der");
    let hash = server.shell(&format!("{key} | sha256sum | cut -d' ' -f1"))?;
    let agent = format!("{AGENT} --discovery-token-ca-cert-hash sha256:{}", hash.trim());
    worker.run_without_kubelet_config(&format!("{agent} --token {token}"))?;
    check_dns_of_pod(server, "first")?;

    // Later starts need neither the token nor the ConfigMap.
    worker.end_server()?;
    server.shell("kubectl -n kube-system delete configmap kubelet-config")?;
    worker.run_without_kubelet_config(&agent)?;
    check_dns_of_pod(server, "second")
}

fn check_dns_of_pod(server: &Cluster, name: &str) -> Result<()> {
    server.until("kubectl get serviceaccount default -o name", "serviceaccount/default\n")?;
    server.apply(&pod(name, "Never", "command: [sh, -c, 'busybox cat /etc/resolv.conf >/dev/termination-log']"))?;
    let message = format!("kubectl get pod {name} -o jsonpath={{..state.terminated.message}}");
    let text = server.until_some(&message, |out| (!out.is_empty()).then(|| out.to_owned()))?;
    ensure!(text.contains("nameserver 10.96.0.10\n") && text.contains("search default.svc.example.test "), "{text}");
    Ok(())
}
