//! Runs three servers and two agents, each in its own network namespace and with its own containerd.
//!
//! ```text
//! first, second, third (servers)  .1 .2 .3 -+- 192.0.2.0/24 - router - 198.51.100.0/24 - .1 far (agent)
//! near (agent)                         .11 -+
//! ```
//! kubectl and the clients of the Ingress run on the router, which has no route to pods. They use the virtual address .100.
//! `far` accepts no TCP connections.

use crate::cluster::{Cluster, IMAGE, pod};
use crate::services::{SHOP, STOCK};
use crate::visitors::Visitors;
use anyhow::{Context, Result, ensure};
use e2e::{Process, binary, containers_are_skipped};

const FIRST_SERVER: &str = "https://192.0.2.1:6443";
const VIRTUAL_ADDRESS: &str = "192.0.2.100";
/// The nodes that run pods.
const NODES: [&str; 3] = ["first", "near", "far"];
const IMAGE_SCRIPT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../hello-image");

struct Machines {
    near: Cluster,
    far: Cluster,
    first: Cluster,
    second: Cluster,
    third: Cluster,
    router: Cluster,
}

// proves: DI-04, DI-19, DI-20, DI-27, KL-14
#[test]
fn agents_join_connect_their_pods_and_survive_their_server() -> Result<()> {
    if containers_are_skipped() {
        return Ok(());
    }
    let _alone = crate::ONE_CLUSTER.lock();
    let mut machines = Machines::connect()?;
    machines.scenario().with_context(|| {
        let Machines { first, second, near, far, .. } = &machines;
        [first, second, near, far].map(Cluster::diagnostics).join("\n")
    })
}

impl Machines {
    fn connect() -> Result<Self> {
        let router = Cluster::machine("router")?;
        router.shell("echo 1 >/proc/sys/net/ipv4/ip_forward")?;
        let [lan, wan] = [("lan", "192.0.2"), ("wan", "198.51.100")];
        for (bridge, network) in [lan, wan] {
            router.shell(&format!(
                "ip link add {bridge} up type bridge && ip address add {network}.254/24 dev {bridge}"
            ))?;
        }
        let machine = |name: &str, (bridge, network), host: u8| {
            let machine = Cluster::machine(name)?;
            let namespace = machine.namespace();
            router
                .shell(&format!("ip link add {name} master {bridge} up type veth peer name eth0 netns {namespace}"))?;
            machine.shell(&format!("ip link set eth0 up && ip address add {network}.{host}/24 dev eth0"))?;
            machine.shell(&format!("ip route add default via {network}.254"))?;
            machine.shell(&format!(
                "mkdir -p {0} && {IMAGE_SCRIPT} >{0}/hello.tar",
                machine.path("data/images").display()
            ))?;
            anyhow::Ok(machine)
        };
        let (first, second, third) = (machine("first", lan, 1)?, machine("second", lan, 2)?, machine("third", lan, 3)?);
        std::os::unix::fs::symlink(second.path("data"), router.path("data"))?;
        Ok(Self { near: machine("near", lan, 11)?, far: machine("far", wan, 1)?, first, second, third, router })
    }

    fn scenario(&mut self) -> Result<()> {
        let token = self.join().context("join")?;
        self.pods_reach_each_other().context("network of pods")?;
        self.a_token_gives_only_a_new_node(&token).context("token")?;
        self.volumes_and_mirrors_work().context("volume and mirror")?;
        self.the_shop_survives_a_node().context("shop")?;
        self.agents_follow_a_new_ca().context("new CA")?;
        self.agents_survive_their_server().context("loss of a server")?;
        self.servers_reach_pods_through_tunnels().context("tunnels")?;
        self.far.end_server()?;
        self.far.shell(&raftsman(&self.far, "stop-containers")?)?;
        self.far.until("(ip link; nft list tables) | grep -c -e raftsman-vxlan -e raftsman-pods || true", "0\n")?;
        self.router.until_holds("kubectl delete node far --ignore-not-found && echo deleted", "deleted")?;
        self.near.until("ip route show proto 114 | cut -d' ' -f3 | sort", "192.0.2.1\n192.0.2.2\n192.0.2.3\n")?;
        self.router.until("kubectl -n kube-node-lease get lease far --ignore-not-found", "")
    }

    /// Returns the token of the agents.
    fn join(&mut self) -> Result<String> {
        self.first
            .run("server --name first --node-name first --bind-address 192.0.2.1 --virtual-address 192.0.2.100")?;
        self.first.until("kubectl get node first -o jsonpath={.spec.podCIDR}", "10.42.0.0/24")?;
        let token = self.first.shell(&raftsman(&self.first, "token create")?)?.trim().to_owned();
        let agent = format!("agent --server {FIRST_SERVER} --token {token}");
        self.near.run(&format!("{agent} --node-name near --registry-mirror images.invalid=http://192.0.2.254:5000"))?;
        self.far.shell("iptables -A INPUT -i eth0 -p tcp --syn -j DROP && iptables -P FORWARD DROP")?;
        self.far.run(&format!("{agent} --node-name far"))?;
        for (name, server) in [("second", &mut self.second), ("third", &mut self.third)] {
            let invitation = self.first.shell(&raftsman(&self.first, "member add")?)?;
            let (token, flags) = e2e::servers::join_command(&invitation)?;
            server.run(&format!("server --name {name} --node-name {name} {flags} --token {token}"))?;
            server.until_holds(&raftsman(server, "status")?, "is ready")?;
            self.first
                .until_some(&raftsman(&self.first, "member list")?, |out| (!out.contains("learner")).then_some(()))?;
        }
        self.router.until("kubectl get nodes | grep -cw Ready", "5\n")?;
        Ok(token)
    }

    /// Each pod returns the source address of a request, which must be that of the requesting pod. One is also reached by a Service.
    fn pods_reach_each_other(&self) -> Result<()> {
        let script = r##"mkdir -p /w/cgi-bin; printf "#!/bin/sh\necho; echo \$REMOTE_ADDR" >/w/cgi-bin/who; chmod +x /w/cgi-bin/who; httpd -p 0.0.0.0:80 -h /w"##;
        for node in NODES {
            self.run_pod(&format!("web-{node}"), node, script)?;
        }
        let targets =
            NODES.iter().map(|node| self.address(&format!("web-{node}"))).collect::<Result<Vec<_>>>()?.join(" ");
        self.router.shell("kubectl label pod web-far app=far && kubectl expose pod web-far --port 80")?;
        // The router can only respond if the pod has got the address of its node.
        let script = format!(
            "for to in {targets}; do until wget -qO- $to/cgi-bin/who 2>/dev/null; do sleep 1; done; done; \
             until wget -qO- web-far/cgi-bin/who >/dev/null 2>&1; do sleep 1; done; \
             until ping -c1 192.0.2.254 >/dev/null; do sleep 1; done; echo outside"
        );
        for node in NODES {
            self.run_pod(&format!("client-{node}"), node, &script)?;
        }
        for node in NODES {
            let own = self.address(&format!("client-{node}"))?;
            self.router.until(&format!("kubectl logs client-{node}"), &format!("{own}\n{own}\n{own}\noutside\n"))?;
        }
        self.near.until_holds("ip route show 10.42.0.0/24", "via 192.0.2.1 dev eth0")
    }

    fn a_token_gives_only_a_new_node(&self, token: &str) -> Result<()> {
        let join = |name: &str, token: &str| {
            let flags = format!("--server {FIRST_SERVER} --node-name {name} --token {token}");
            let (program, folder) = (binary::raftsman()?, self.router.path("intruder"));
            anyhow::Ok(format!("timeout 60 {} agent {flags} --data-dir {}", program.display(), folder.display()))
        };
        let (bearer, _) = token.rsplit_once('.').context("no hash")?;
        self.fails(&join("first", token)?, "\"first\" is invalid or in use")?;
        self.fails(&join("near", token)?, "\"near\" is invalid or in use")?;
        self.fails(&join("new", &format!("{bearer}.{:064}", 0))?, "does not belong to the cluster of the token")?;
        self.first.until_holds(&raftsman(&self.first, "token list")?, &token[..6])?;
        self.first.shell(&raftsman(&self.first, &format!("token delete {token}"))?)?;
        self.fails(&join("new", token)?, "is wrong or has expired")?;
        let node = r#"{"apiVersion":"v1","kind":"Node","metadata":{"name":"new"},"spec":{"podCIDR":"8.0.0.0/8"}}"#;
        let create = format!("echo '{node}' | kubectl create -f - --as system:node:new --as-group system:nodes");
        self.fails(&create, "is not allowed to set podCIDRs")
    }

    fn volumes_and_mirrors_work(&self) -> Result<()> {
        let registry = self.router.shared("registry")?.display().to_string();
        self.router.shell(&format!(
            "cd {registry} && {IMAGE_SCRIPT} | tar -x && mkdir -p v2/hello/blobs && ln -s blobs v2/hello/manifests && \
             echo .json:application/vnd.oci.image.manifest.v1+json >httpd.conf && cd blobs/sha256 && \
             for blob in *; do cp $blob ../../v2/hello/blobs/sha256:$blob; done && \
             cp $(grep -l schemaVersion *) ../../v2/hello/blobs/1.json"
        ))?;
        let mut httpd = std::process::Command::new("ip");
        httpd.args(["netns", "exec", self.router.namespace(), "busybox", "httpd", "-f", "-p", "5000", "-h", &registry]);
        httpd.args(["-c", "httpd.conf"]);
        let _registry = Process::start(httpd, &self.router.path("registry.log"))?;
        let container = "command: [sh, -c, 'echo kept >/data/file']\n    volumeMounts: [{name: v, mountPath: /data}]
  nodeSelector: {kubernetes.io/hostname: near}\n  volumes: [{name: v, persistentVolumeClaim: {claimName: data}}]";
        let claim = "{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: data},
  spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Mi}}}}";
        self.router
            .apply(&(pod("writer", "Never", container).replace(IMAGE, "images.invalid/hello:1.json") + claim))?;
        let storage = self.near.path("data/node/storage").display().to_string();
        self.near.until(&format!("cat {storage}/*/file"), "kept\n")?;
        let machine = |node| format!("kubectl --as raftsman:machine:{node} --as-group raftsman:machines");
        let changed = |edit| format!("kubectl get pv -o yaml | sed '{edit}'");
        self.fails(
            &format!("{} delete $(kubectl get pv -o name) --wait=false", machine("far")),
            "volumes of its own node",
        )?;
        self.fails(
            &format!("{} | {} create -f -", changed("s/near/far/"), machine("far")),
            "claims that wait on its node",
        )?;
        self.fails(
            &format!("{} | {} replace -f -", changed("s/name: data/name: b/"), machine("near")),
            "cannot change",
        )?;
        self.router.shell("kubectl delete pod/writer pvc/data --wait=false")?;
        self.router.until(&format!("ls {storage}; kubectl get pv -o name"), "")
    }

    /// Each agent runs one pod of the shop. No request to the Ingress fails while one of them is cut off.
    fn the_shop_survives_a_node(&self) -> Result<()> {
        self.router.shell(&format!("kubectl cordon first second third && kubectl apply -f {SHOP}"))?;
        self.router
            .shell("kubectl expose service shop --name public --type LoadBalancer --port 8800 --target-port http")?;
        self.router.until("kubectl get job shop-delivery -o jsonpath={.status.succeeded}", "1")?;
        let nodes = "kubectl get endpoints shop -o jsonpath='{..addresses[*].nodeName}' | xargs -n1 | sort";
        self.router.until(nodes, "far\nnear\n")?;
        self.router.until("kubectl get ingress shop -o jsonpath={..ip}", VIRTUAL_ADDRESS)?;
        let get = |port: u16| {
            format!(
                "for i in $(seq 20); do timeout 60 busybox wget -qO- --header 'Host: shop.example' 192.0.2.1:{port}; done"
            )
        };
        self.router.until(&get(8800), &STOCK.repeat(20))?;
        self.router.until(&get(80), &STOCK.repeat(20))?;
        let visitors = Visitors::start(&self.router, VIRTUAL_ADDRESS, "node")?;
        let pages = self.router.shell(&format!("ip link set near nomaster; {}", get(80)))?;
        ensure!(pages == STOCK.repeat(20), "{pages}");
        visitors.until_served_again()?;
        self.router.shell("ip link set near master lan")?;
        self.router.shell("kubectl uncordon first second third").map(drop)
    }

    fn agents_follow_a_new_ca(&self) -> Result<()> {
        self.first.shell(&raftsman(&self.first, "certificate rotate-ca")?)?;
        for agent in [&self.near, &self.far] {
            let certificate = "sed '1d; /^-----END/,$d' $file | base64 -d";
            let folder = agent.path("data/agent").display().to_string();
            agent.until(
                &format!("for file in {folder}/*.pem; do {certificate} | grep -ac raftsman-ca@; done"),
                "1\n1\n1\n",
            )?;
        }
        self.first.shell(&raftsman(&self.first, "certificate rotate-ca --remove-old")?).map(drop)
    }

    /// The server closes no connection. One agent keeps running, the other one starts while its only given server is down.
    fn agents_survive_their_server(&mut self) -> Result<()> {
        for agent in [&self.near, &self.far] {
            agent.until(&format!("wc -l <{}", agent.path("data/agent/servers").display()), "3\n")?;
        }
        self.router.until_holds("kubectl config view", "https://192.0.2.100:6443")?;
        let visitors = Visitors::start(&self.router, VIRTUAL_ADDRESS, "server")?;
        self.first.shell("ip link set eth0 down")?;
        self.first.kill_server()?;
        visitors.until_served_again()?;
        self.far.end_server()?;
        self.far.run(&format!("agent --server {FIRST_SERVER} --node-name far"))?;
        self.router.until("kubectl get --raw /readyz --request-timeout 3s", "ok")?;
        for node in ["near", "far"] {
            self.run_pod(&format!("later-{node}"), node, "echo started")?;
            self.router
                .until(&format!("kubectl exec web-{node} -- busybox timeout 20 busybox wget -qO- shop"), STOCK)?;
            self.router.until(&format!("kubectl logs later-{node}"), "started\n")?;
        }
        self.first.until("ip address show to 192.0.2.100", "")?;
        let servers = "kubectl get endpointslice kubernetes -o jsonpath='{..addresses[0]}' | xargs -n1 | sort";
        self.router.until(servers, "192.0.2.2\n192.0.2.3\n")?;
        self.router.until("kubectl get ingress shop -o jsonpath={..ip}", VIRTUAL_ADDRESS)
    }

    /// The remaining servers cannot send packets to pods, like servers without a node.
    fn servers_reach_pods_through_tunnels(&self) -> Result<()> {
        for server in [&self.second, &self.third] {
            server.shell("iptables -w -I OUTPUT -d 10.42.0.0/16 -j DROP")?;
        }
        let echoed = "head -c 1000000 /dev/zero | kubectl exec -i web-far -- busybox cat | wc -c";
        self.router.until(echoed, "1000000\n")?;
        let proxy =
            |port| format!("kubectl get --raw /api/v1/namespaces/default/pods/web-far:{port}/proxy/cgi-bin/who");
        self.router.until_holds(&proxy(80), "10.42.")?;
        self.router.until_holds(&format!("! {} 2>&1", proxy(81)), "Connection refused")
    }

    fn run_pod(&self, name: &str, node: &str, script: &str) -> Result<()> {
        let manifest = pod(
            name,
            "Never",
            &format!("command: [sh, -c, 'trap exit TERM; {script}; sleep 1000 & wait']\n  nodeName: {node}"),
        );
        // The store may be electing a leader.
        self.router.until_holds(&format!("kubectl apply -f - <<'END'{manifest}END"), name)
    }

    fn address(&self, pod: &str) -> Result<String> {
        let line = format!("kubectl get pod {pod} -o jsonpath={{.status.podIP}}");
        self.router.until_some(&line, |out| (!out.is_empty()).then(|| out.to_owned()))
    }

    fn fails(&self, line: &str, message: &str) -> Result<()> {
        let outcome = self.router.shell(line);
        ensure!(
            outcome.as_ref().is_err_and(|error| error.to_string().contains(message)),
            "not {message:?}: {outcome:?}"
        );
        Ok(())
    }
}

/// A command line for the data directory of a machine.
fn raftsman(machine: &Cluster, arguments: &str) -> Result<String> {
    Ok(format!("{} {arguments} --data-dir {}", binary::raftsman()?.display(), machine.path("data").display()))
}
