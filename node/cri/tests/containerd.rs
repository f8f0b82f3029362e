//! Runs a pod in a real containerd: creates and imports an image, starts containers, and restarts containerd.

#![allow(clippy::unwrap_used, reason = "a failed step ends the test")]

#[path = "containerd/hostile_images.rs"]
mod hostile_images;

use node_cri::image::{ImageSource, Importer, PAUSE_IMAGE};
use node_cri::supervise::{BRIDGE, Bridge, Containerd, Settings, Tools};
use node_cri::{
    Client, ContainerConfig, ContainerState, ContainerStatus, PortMapping, Runtime, SandboxConfig, Security,
};
use rustix::net::{AddressFamily, SocketType, sockopt};
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use std::fs::File;
use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;
use tokio_util::sync::CancellationToken;

const IN_NAMESPACE: &str = "NODE_CRI_TEST_IN_NAMESPACE";
const STEP_MAX: Duration = Duration::from_secs(60);

// proves: KL-02, KL-10
#[test]
fn a_pod_runs_from_a_generated_image_and_survives_a_restart_of_containerd() {
    if let Err(missing) = Tools::find() {
        eprintln!("SKIPPED: {missing}");
        return;
    }
    if std::env::var_os(IN_NAMESPACE).is_some() {
        tokio::runtime::Runtime::new().unwrap().block_on(pod());
        return;
    }
    // Use a separate network namespace, so that bridges and firewall rules disappear with this process.
    let status = Command::new("unshare")
        .args(["--net", "sh", "-c", "ip link set lo up && exec \"$0\" \"$@\""])
        .arg(std::env::current_exe().unwrap())
        .args(["--exact", "a_pod_runs_from_a_generated_image_and_survives_a_restart_of_containerd", "--nocapture"])
        .env(IN_NAMESPACE, "1")
        .status()
        .unwrap();
    assert!(status.success());
}

async fn pod() {
    let folder = tempfile::tempdir().unwrap();
    let directory = folder.path().join("containerd");
    let path = directory.clone();
    #[allow(clippy::disallowed_methods, reason = "its panic is caught, so that containerd's log can be shown")]
    let outcome = tokio::task::spawn(async move { scenario(&path).await }).await;
    if outcome.is_err() {
        let log = std::fs::read_to_string(directory.join("containerd.log")).unwrap_or_default();
        let start = log.len().saturating_sub(8_000);
        eprintln!("{}", log.get(start..).unwrap_or_default());
    }
    outcome.unwrap();
}

async fn scenario(directory: &Path) {
    let logs = directory.join("logs");
    let (client, runtime, stop) = start(directory).await;
    let status = client.status().await.unwrap();
    assert!(status.runtime_ready && status.network_ready, "{status:?}");

    let busybox = std::fs::read("/bin/busybox").unwrap();
    let image = ImageSource {
        name: "docker.io/library/web:1".to_owned(),
        files: vec![
            ("bin/busybox".to_owned(), busybox, 0o755),
            ("www/index.html".to_owned(), b"hello from a pod\n".to_vec(), 0o644),
        ],
        links: vec![("bin/sh".to_owned(), "busybox".to_owned())],
        entrypoint: ["/bin/busybox", "httpd", "-f", "-p", "80", "-h", "/www"].map(str::to_owned).into(),
        ..ImageSource::default()
    };
    let importer = Containerd::configure(directory, Tools::find().unwrap(), &Settings::default());
    let importer = importer.unwrap().importer();
    importer.import(&image.archive().unwrap()).await.unwrap();
    let listed = until(|| listed(&client)).await.unwrap();
    assert_eq!(listed.tags, ["docker.io/library/web:1"]);
    only_a_complete_id_finds_an_image(&client, &listed.id).await;

    let pod = SandboxConfig {
        name: "web".to_owned(),
        namespace: "default".to_owned(),
        uid: "uid-1".to_owned(),
        hostname: "web".to_owned(),
        log_directory: logs.display().to_string(),
        ..SandboxConfig::default()
    };
    let mut changes = client.changes();
    let sandbox = client.run_pod_sandbox(&pod).await.unwrap();
    let found = client.list_pod_sandboxes(Some("uid-1")).await.unwrap();
    assert_eq!((found.len(), found[0].id == sandbox, found[0].ready), (1, true, true));
    let ip = found[0].ips[0].clone();
    assert!(ip.starts_with("10.99.0."), "{ip}");
    assert_eq!(client.list_pod_sandboxes(Some("other")).await.unwrap(), []);

    let container = |name: &str, command: &[&str]| ContainerConfig {
        name: name.to_owned(),
        image: "web:1".to_owned(),
        command: command.iter().map(|word| (*word).to_owned()).collect(),
        log_path: format!("{name}/0.log"),
        security: Security { needs_frame_filter: true, ..Security::default() },
        ..ContainerConfig::default()
    };
    let sources = [found[0].ips[1].as_str(), "fd99::77"];
    assert_eq!(sources.map(|source| send_from(directory, source)), [Ok(()), Ok(())]);
    let web = client.create_container(&sandbox, &container("web", &[]), &pod).await.unwrap();
    assert_eq!(sources.map(|source| send_from(directory, source)), [Ok(()), Err(ErrorKind::PermissionDenied)]);
    client.start_container(&web).await.unwrap();
    for (uid, name, count) in [("uid-1", "web", 1), ("uid-1", "other", 0), ("other", "web", 0)] {
        assert_eq!(client.list_attempts(uid, name).await.unwrap().len(), count, "{uid} {name}");
    }
    let page = until(|| async {
        let get = Command::new("/bin/busybox").args(["wget", "-q", "-O", "-", &format!("http://{ip}/")]).output();
        get.ok().filter(|output| output.status.success()).map(|output| output.stdout)
    });
    assert_eq!(page.await.unwrap(), b"hello from a pod\n");
    let change = tokio::time::timeout(STEP_MAX, changes.recv()).await.unwrap().unwrap();
    assert_eq!(change.pod_uid, "uid-1");

    forged_frames_are_dropped(directory, &found[0].ips).await;

    let exec = ["/bin/sh", "-c", "hostname; echo no >&2; exit 3"].map(str::to_owned);
    let output = client.exec_sync(&web, &exec, Duration::from_secs(20)).await.unwrap();
    assert_eq!(
        (output.stdout.as_slice(), output.stderr.as_slice(), output.exit_code),
        (&b"web\n"[..], &b"no\n"[..], 3)
    );

    // Close to containerd's limit for one response; it sends no output beyond that.
    let chatter = ["/bin/sh", "-c", "busybox yes | busybox head -c 10000000; exit 4"].map(str::to_owned);
    let output = client.exec_sync(&web, &chatter, STEP_MAX).await.unwrap();
    assert!(output.exit_code == 4 && output.stdout.starts_with(b"y\ny\n") && output.stdout.len() < 20_000);

    let job = container("job", &["/bin/sh", "-c", "busybox head -c 2000000 /dev/urandom >/file; echo done; exit 7"]);
    let job = client.create_container(&sandbox, &job, &pod).await.unwrap();
    client.start_container(&job).await.unwrap();
    let ended = until(|| ended(&client, &job)).await.unwrap();
    assert_eq!((ended.exit_code, ended.reason.as_str()), (7, "Error"));
    let log = std::fs::read_to_string(&ended.log_path).unwrap();
    assert_eq!(ended.log_path, logs.join("job/0.log").display().to_string());
    assert!(log.ends_with(" stdout F done\n"), "{log}");
    // containerd measures layers every 10 s.
    let layer = until(|| async { client.writable_layer(&job).await.ok().filter(|layer| layer.bytes > 1 << 20) });
    assert!(layer.await.is_some(), "the layer of an ended container counts");

    // containerd is stopped with its supervisor. The pod keeps running, and the next containerd finds it.
    stop.cancel();
    runtime.await.unwrap();
    assert!(client.version().await.is_err());
    let (client, runtime, stop) = start(directory).await;
    let kept = client.container_status(&web).await.unwrap();
    assert_eq!((kept.state, kept.sandbox_id.as_str()), (ContainerState::Running, sandbox.as_str()));

    client.stop_container(&web, Duration::from_secs(1)).await.unwrap();
    assert_eq!(client.container_status(&web).await.unwrap().state, ContainerState::Exited);
    client.remove_container(&web).await.unwrap();
    client.stop_pod_sandbox(&sandbox).await.unwrap();
    client.remove_pod_sandbox(&sandbox).await.unwrap();
    assert!(client.list_containers(Some("uid-1")).await.unwrap().is_empty());
    assert!(client.container_status(&web).await.unwrap_err().is_not_found());
    client.stop_pod_sandbox(&sandbox).await.unwrap();
    client.remove_container(&web).await.unwrap();

    a_host_port_does_not_take_over_the_dns_addresses(&client, &pod).await;
    stopped_sandboxes_do_not_block_the_periodic_list(&client, &pod).await;
    large_configurations_are_limited(&client, &pod, directory).await;
    let client = client.supervised(importer.clone(), |path| Command::new("rm").arg("-rf").arg(path).status().map(drop));
    a_removed_pause_image_is_imported_again(&client, &pod).await;
    images_with_huge_user_names_are_removed(&client, &importer).await;
    an_image_that_is_imported_over_a_tag_can_be_used(&client, &importer, &pod, image).await;
    hostile_images::the_folder_of_a_volume_in_an_image_is_known(&client, &pod).await;
    hostile_images::deeply_nested_folders_are_removed_with_their_container(&client, &pod, directory).await;
    hostile_images::an_invalid_stop_signal_does_not_keep_a_container_running(&client, &pod).await;
    hostile_images::a_failed_pull_does_not_block_an_image_without_a_pin(&client, &pod, directory).await;
    hostile_images::without_a_pin_a_container_starts_only_with_the_files_of_its_image(&client, &importer, &pod).await;
    hostile_images::a_forged_manifest_does_not_block_an_image_volume(&client, directory).await;
    hostile_images::a_moved_tag_does_not_replace_the_files_of_another_image(&client, &pod, directory).await;
    stop.cancel();
    runtime.await.unwrap();
}

async fn large_configurations_are_limited(client: &Client, pod: &SandboxConfig, directory: &Path) {
    // 600 KB in JSON.
    let (long, client) = ("<".repeat(100_000), client.clone().with_budget(1 << 20));
    let mut padded = pod.clone();
    padded.dns.options.push(long.clone());
    assert!(client.run_pod_sandbox(&padded).await.unwrap_err().message.contains("dnsConfig"));

    let sandbox = client.run_pod_sandbox(pod).await.unwrap();
    let [first, second] = ["first", "second"].map(|name| ContainerConfig {
        name: name.to_owned(),
        image: PAUSE_IMAGE.to_owned(),
        envs: vec![("A".to_owned(), long.clone())],
        ..ContainerConfig::default()
    });
    let mut groups = first.clone();
    groups.security.supplemental_groups = vec![100; 100_000];
    assert!(client.create_container(&sandbox, &groups, pod).await.unwrap_err().message.contains("too large"));
    let restart = ContainerConfig { attempt: 1, ..first.clone() };
    let first = client.create_container(&sandbox, &first, pod).await.unwrap();
    let restarted = Client::connect(&directory.join("containerd.sock")).with_budget(1 << 20);
    for client in [&client, &restarted] {
        assert!(client.create_container(&sandbox, &second, pod).await.unwrap_err().message.contains("too large"));
    }
    let restart = client.create_container(&sandbox, &restart, pod).await.unwrap();
    client.remove_container(&restart).await.unwrap();
    client.remove_container(&first).await.unwrap();
    until(|| async { client.create_container(&sandbox, &second, pod).await.ok() }).await.unwrap();
    remove_sandbox(&client, &sandbox).await;
}

async fn a_removed_pause_image_is_imported_again(client: &Client, pod: &SandboxConfig) {
    client.remove_image(PAUSE_IMAGE).await.unwrap();
    assert!(client.image_status(PAUSE_IMAGE).await.unwrap().is_none());
    let sandbox = client.run_pod_sandbox(pod).await.unwrap();
    remove_sandbox(client, &sandbox).await;
}

async fn an_image_that_is_imported_over_a_tag_can_be_used(
    client: &Client,
    importer: &Importer,
    pod: &SandboxConfig,
    mut image: ImageSource,
) {
    let old = client.image_status(&image.name).await.unwrap().unwrap();
    image.env.push("VERSION=2".to_owned());
    importer.import(&image.archive().unwrap()).await.unwrap();
    let new = until(|| async { client.image_status(&image.name).await.unwrap().filter(|new| new.id != old.id) })
        .await
        .unwrap();
    let sandbox = client.run_pod_sandbox(pod).await.unwrap();
    let config = ContainerConfig { name: "new".to_owned(), image: new.id.clone(), ..ContainerConfig::default() };
    let id = client.create_container(&sandbox, &config, pod).await.unwrap();
    assert_eq!(client.container_status(&id).await.unwrap().image_ref, new.id);
    remove_sandbox(client, &sandbox).await;
}

async fn images_with_huge_user_names_are_removed(client: &Client, importer: &Importer) {
    let before = client.list_images().await.unwrap().len();
    for (name, bytes) in [("long", 2000), ("huge", 17 << 20)] {
        let (name, user) = (format!("docker.io/library/{name}:1"), Some("u".repeat(bytes)));
        importer.import(&ImageSource { name, user, ..ImageSource::default() }.archive().unwrap()).await.unwrap();
    }
    // CRI has an image only some time after its import.
    let is_removed = || async {
        let count = client.list_images().await.unwrap().len();
        let mut ctr = Command::new(&importer.ctr);
        let names = ctr.arg("-a").arg(&importer.socket).args(["-n", "k8s.io", "images", "list", "-q"]).output();
        let names = String::from_utf8(names.unwrap().stdout).unwrap();
        (count == before && !names.contains("/long:") && !names.contains("/huge:")).then_some(())
    };
    until(is_removed).await.unwrap();
}

/// Sends the frame `$1`, in hexadecimal, from `eth0`. 17 is `AF_PACKET`, and 3 is `SOCK_RAW`.
const SEND_FRAME: &str = r#"perl -e 'socket(S, 17, 3, 0) and send(S, pack("H*", $ARGV[1]), 0, pack("S n i x12", 17, 0, $ARGV[0]))
    or die $!' "$(ip -o link show eth0 | cut -d: -f1)" "$1""#;

async fn forged_frames_are_dropped(directory: &Path, ips: &[String]) {
    let in_pod = |script: &str, argument: &str| {
        let namespace = format!("--net={}", namespace_of_pod(directory).display());
        let output = Command::new("nsenter").args([&namespace, "sh", "-ec", script, "sh", argument]).output().unwrap();
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stdout).unwrap()
    };
    let mac = in_pod("ip -brief link show eth0 | xargs | cut -d' ' -f3", "").trim().replace(':', "");
    let hex = |address: &str| match address.parse().unwrap() {
        IpAddr::V4(address) => format!("{:08x}", address.to_bits()),
        IpAddr::V6(address) => format!("{:032x}", address.to_bits()),
    };
    let (all, other_mac, own_v4, own_v6) = ("ffffffffffff", "020000000099", ips[0].as_str(), ips[1].as_str());
    let ipv4 = |source| format!("08004500001c0000000040110000{}0a6300010001000900080000", hex(source));
    let arp = |mac: &str, ip| format!("08060001080006040001{mac}{}0000000000000a630063", hex(ip));
    let ipv6 =
        |source, next: u8, rest: &str| format!("86dd600000000018{next:02x}ff{}{}{rest}", hex(source), hex("ff02::1"));
    let icmpv6 = |source, kind: u8, target| ipv6(source, 58, &format!("{kind:02x}00000000000000{}", hex(target)));
    let own = |rest: String| format!("{all}{mac}{rest}");
    let allowed = [
        own(ipv4(own_v4)),
        own(arp(&mac, own_v4)),
        own(arp(&mac, "0.0.0.0")),
        own(icmpv6("::", 135, own_v6)),
        own(icmpv6(own_v6, 135, "fd99::1")),
        own(icmpv6("fe80::5", 136, own_v6)),
        own(icmpv6(own_v6, 136, "fe80::5")),
    ];
    let forged = [
        ("MAC address", format!("{all}{other_mac}{}", ipv4(own_v4))),
        ("MAC address without a packet", format!("{all}{other_mac}0800")),
        ("frame for the veth itself", format!("0180c200000e{mac}{}", ipv4(own_v4))),
        ("802.1Q", own(format!("81000000{}", ipv4(own_v4)))),
        ("802.1ad", own(format!("88a80000{}", ipv4(own_v4)))),
        ("other protocol", own(format!("88b5{}", ipv4(own_v4)))),
        ("IPv4 source", own(ipv4("10.99.0.77"))),
        ("ARP for the gateway", own(arp(&mac, "10.99.0.1"))),
        ("ARP for another MAC address", own(arp(other_mac, own_v4))),
        ("IPv6 source", own(icmpv6("fd99::1", 135, own_v6))),
        ("advertisement for the gateway", own(icmpv6(own_v6, 136, "fd99::1"))),
        ("router advertisement", own(icmpv6("fe80::5", 134, "::"))),
        ("router advertisement after options", own(ipv6("fe80::5", 60, &format!("3a0001040000000086{:030}", 0)))),
        ("redirect", own(icmpv6("fe80::5", 137, own_v6))),
    ];
    let drops = || {
        let output = Command::new("tc").args(["-statistics", "-json", "qdisc", "show"]).output().unwrap();
        let all: Vec<serde_json::Value> = serde_json::from_slice(&output.stdout).unwrap();
        all.iter().filter(|qdisc| qdisc["kind"] == "clsact").filter_map(|qdisc| qdisc["drops"].as_u64()).sum::<u64>()
    };
    // An earlier forged datagram can still wait for the address of the gateway.
    in_pod("ip neighbor flush dev eth0", "");
    let before = drops();
    allowed.iter().for_each(|frame| drop(in_pod(SEND_FRAME, frame)));
    for (count, (case, frame)) in (before + 1..).zip(forged) {
        in_pod(SEND_FRAME, &frame);
        assert_eq!(until(|| async { Some(drops()).filter(|drops| *drops >= count) }).await, Some(count), "{case}");
    }
    let bridge = Command::new("ip").args(["-details", "link", "show", BRIDGE]).output().unwrap();
    assert!(String::from_utf8_lossy(&bridge.stdout).contains("mcast_snooping 0"), "{bridge:?}");
}

async fn only_a_complete_id_finds_an_image(client: &Client, id: &str) {
    for name in [id, id.strip_prefix("sha256:").unwrap()] {
        assert!(client.image_status(name).await.unwrap().is_some(), "{name}");
        let short = name.get(..name.len() - 50).unwrap();
        assert!(client.image_status(short).await.unwrap().is_none(), "{short}");
    }
}

async fn a_host_port_does_not_take_over_the_dns_addresses(client: &Client, template: &SandboxConfig) {
    let port = PortMapping { protocol: "TCP".to_owned(), container_port: 53, host_port: 53, host_ip: String::new() };
    let pod = SandboxConfig { uid: "dns".to_owned(), port_mappings: vec![port], ..template.clone() };
    let sandbox = client.run_pod_sandbox(&pod).await.unwrap();
    // Nothing listens in the pod, so only connections that stay on the node succeed.
    let _node = TcpListener::bind("[::]:53").unwrap();
    for (address, stays) in
        [("169.254.53.53", true), ("fd72:6166:7473::53", true), ("192.0.2.1", false), ("2001:db8::1", false)]
    {
        assert!(Command::new("ip").args(["address", "add", address, "dev", "lo", "nodad"]).status().unwrap().success());
        let target = SocketAddr::new(address.parse().unwrap(), 53);
        assert_eq!(TcpStream::connect_timeout(&target, Duration::from_secs(5)).is_ok(), stays, "{address}");
    }
    remove_sandbox(client, &sandbox).await;
}

async fn stopped_sandboxes_do_not_block_the_periodic_list(client: &Client, template: &SandboxConfig) {
    let mut stopped = Vec::new();
    // Together, they exceed the 16 MiB of a response.
    for number in 0..6 {
        let annotations = [("large".to_owned(), "x".repeat(3 << 20))].into();
        let pod = SandboxConfig { uid: format!("ended-{number}"), annotations, ..template.clone() };
        let id = client.run_pod_sandbox(&pod).await.unwrap();
        assert_eq!(client.ready_sandboxes().await.unwrap(), [id.as_str()]);
        client.stop_pod_sandbox(&id).await.unwrap();
        stopped.push(id);
    }
    assert!(client.list_pod_sandboxes(None).await.is_err());
    // The first list that ends from now on can have begun earlier.
    for _ in 0..2 {
        let before = client.listed_at();
        until(|| async { (client.listed_at() > before).then_some(()) }).await.unwrap();
    }
    for id in stopped {
        client.remove_pod_sandbox(&id).await.unwrap();
    }
}

async fn start(directory: &Path) -> (Client, tokio::task::JoinHandle<()>, CancellationToken) {
    let ranges = ["10.99.0.0/24", "fd99::/64"].map(|range| range.parse().unwrap()).into();
    let containerd = Containerd::configure(directory, Tools::find().unwrap(), &Settings::default()).unwrap();
    containerd.use_bridge(&Bridge { ranges, mtu: 1500, masquerades: true }).unwrap();
    let client = Client::connect(&containerd.socket()).restricting_sources();
    let stop = CancellationToken::new();
    #[allow(clippy::disallowed_methods, reason = "the test owns both tasks")]
    let running = {
        let watched = (client.clone().watch(), stop.clone());
        tokio::spawn(async move { watched.1.run_until_cancelled(watched.0).await });
        tokio::spawn(containerd.clone().run(stop.clone()))
    };
    containerd.ready(&client).await.unwrap();
    (client, running, stop)
}

async fn remove_sandbox(client: &Client, id: &str) {
    client.stop_pod_sandbox(id).await.unwrap();
    client.remove_pod_sandbox(id).await.unwrap();
}

fn namespace_of_pod(directory: &Path) -> PathBuf {
    let mut namespaces = std::fs::read_dir(directory.join("state/io.containerd.grpc.v1.cri/netns")).unwrap();
    namespaces.next().unwrap().unwrap().path()
}

/// Sends a datagram out of the only pod, in a way that needs no capability.
fn send_from(directory: &Path, source: &str) -> Result<(), ErrorKind> {
    let namespace = File::open(namespace_of_pod(directory)).unwrap();
    let send = || {
        move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::Network)).unwrap();
        let socket = rustix::net::socket(AddressFamily::INET6, SocketType::DGRAM, None).unwrap();
        sockopt::set_ip_freebind(&socket, true).unwrap();
        rustix::net::bind(&socket, &SocketAddr::new(source.parse().unwrap(), 0)).unwrap();
        UdpSocket::from(socket).send_to(b"?", "[fd99::1]:9").map(drop).map_err(|error| error.kind())
    };
    std::thread::scope(|scope| scope.spawn(send).join().unwrap())
}

async fn listed(client: &Client) -> Option<node_cri::Image> {
    client.image_status("web:1").await.unwrap().filter(|image| !image.tags.is_empty())
}

async fn ended(client: &Client, id: &str) -> Option<ContainerStatus> {
    Some(client.container_status(id).await.unwrap()).filter(|status| status.state == ContainerState::Exited)
}

/// Repeats `attempt` until it returns a value or the time is over.
async fn until<T, F: Future<Output = Option<T>>>(mut attempt: impl FnMut() -> F) -> Option<T> {
    let deadline = tokio::time::Instant::now() + STEP_MAX;
    while tokio::time::Instant::now() < deadline {
        if let Some(found) = attempt().await {
            return Some(found);
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    None
}
