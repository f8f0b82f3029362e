//! Loss of servers in a cluster of three: one may fail, and without a quorum requests fail with an error.

use anyhow::{Context, Result, bail, ensure};
use e2e::{Members, Server, Servers, binary};
use k8s_openapi::api::apps::v1::Deployment;
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::{ConfigMap, Node};
use kube::api::{Patch, PatchParams, PostParams};
use kube::{Api, Client, Error};
use serde_json::{Value, json};
use std::process::Command;
use std::time::{Duration, Instant};
use store_client::Store;
use store_types::etcdserverpb as pb;

/// The leases of the leader elections. Both are valid for 15 s, for which a new leader has to wait.
const LEASES: [&str; 2] = ["kube-controller-manager", "kube-scheduler"];
/// Maximum time until a new leader is elected and has done its work. Long enough for a busy machine.
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(120);
/// Maximum time until a request fails without a quorum. etcd's request timeout is 7 s.
const ERROR_TIMEOUT: Duration = Duration::from_secs(15);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

// proves: OP-11
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn another_server_runs_the_controllers_after_theirs_was_killed() -> Result<()> {
    let mut servers = Servers::prepare(&[0, 0, 2])?;
    for index in 0..3 {
        servers.start(index)?;
    }
    servers.until_ready(0).await?;
    servers.until_ready(2).await?;
    // Server 2 has the nodes, so it must not be killed below. If it runs the controllers, a restart moves them to another
    // one.
    let [mut controllers, _] = holders(&servers.client(0).await?, |_| true).await?;
    if servers.index_of(&controllers)? == 2 {
        servers.kill(2)?;
        [controllers, _] = holders(&servers.client(0).await?, |name| name != controllers).await?;
        servers.start(2)?;
        servers.until_ready(2).await?;
    }
    let client = servers.client(2).await?;
    let deployments: Api<Deployment> = Api::namespaced(client.clone(), "default");
    let deployment: Deployment = serde_json::from_value(json!({
        "metadata": { "name": "web" },
        "spec": { "replicas": 3, "selector": { "matchLabels": { "app": "web" } }, "template": {
            "metadata": { "labels": { "app": "web" } }, "spec": { "containers": [{ "name": "c", "image": "i" }] } } } }))?;
    deployments.create(&PostParams::default(), &deployment).await?;
    until_available(&deployments, 3).await?;

    let victim = servers.index_of(&controllers)?;
    servers.kill(victim)?;
    let scale = json!({ "spec": { "replicas": 5 } });
    deployments
        .patch("web", &PatchParams::default(), &Patch::Merge(scale))
        .await
        .context("a write failed while one server was down")?;
    until_available(&deployments, 5).await?;
    holders(&client, |name| name != controllers).await?;

    servers.start(victim)?;
    servers.until_ready(victim).await?;
    let returned: Api<Deployment> = Api::namespaced(servers.client(victim).await?, "default");
    until_available(&returned, 5).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn status_shows_all_members_the_leader_and_members_that_do_not_respond() -> Result<()> {
    let mut servers = Servers::prepare(&[0, 0, 0])?;
    for index in 0..3 {
        servers.start(index)?;
    }
    servers.until_ready(0).await?;
    let count = |status: &Value, holds: fn(&Value) -> bool| {
        status["members"].as_array().map_or(0, |members| members.iter().filter(|member| holds(member)).count())
    };
    until_status(&servers, |status| {
        let has_leader = count(status, |member| member["isLeader"] == true) == 1;
        has_leader && status["ready"] == true && count(status, |member| member["lagEntries"].is_u64()) == 3
    })
    .await?;
    servers.kill(2)?;
    until_status(&servers, |status| {
        let missing = count(status, |member| member["name"] == "s2" && member["lagEntries"].is_null());
        missing == 1 && count(status, |member| member["lagEntries"].is_u64()) == 2
    })
    .await
}

/// Waits until `raftsman status` prints this for the first server.
async fn until_status(servers: &Servers, holds: impl Fn(&Value) -> bool) -> Result<()> {
    let started = Instant::now();
    loop {
        let mut command = Command::new(binary::raftsman()?);
        let output = command.args(["status", "-o", "json", "--data-dir"]).arg(servers.data_dir(0)).output()?;
        if serde_json::from_slice(&output.stdout).is_ok_and(|status| holds(&status)) {
            return Ok(());
        }
        ensure!(started.elapsed() < FAILOVER_TIMEOUT, "{output:?}");
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn requests_fail_in_time_without_a_quorum_and_succeed_when_it_is_restored() -> Result<()> {
    let mut servers = Servers::prepare(&[0, 0, 0])?;
    for index in 0..3 {
        servers.start(index)?;
    }
    servers.until_ready(2).await?;
    let maps: Api<ConfigMap> = Api::namespaced(servers.client(2).await?, "default");
    maps.create(&PostParams::default(), &map("before")?).await?;
    servers.kill(0)?;
    servers.kill(1)?;
    for what in ["read", "write"] {
        let sent = Instant::now();
        let outcome = match what {
            "read" => maps.get("before").await,
            _ => maps.create(&PostParams::default(), &map("without")?).await,
        };
        match outcome {
            Err(Error::Api(status)) => {
                ensure!(status.code == 500 && status.message.starts_with("etcdserver: "), "{what}: {status:?}");
            }
            other => bail!("{what}: {other:?}"),
        }
        ensure!(sent.elapsed() < ERROR_TIMEOUT, "{what}: failed after {:?}", sent.elapsed());
    }
    servers.start(0)?;
    servers.until_ready(0).await?;
    servers.until_ready(2).await?;
    ensure!(maps.get("before").await?.metadata.name.as_deref() == Some("before"), "an acknowledged write is lost");
    maps.create(&PostParams::default(), &map("after")?)
        .await
        .map(drop)
        .context("a write failed with the restored quorum")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_server_whose_store_was_deleted_exits_with_an_error() -> Result<()> {
    let mut servers = Servers::prepare(&[0, 0, 0])?;
    for index in 0..3 {
        servers.start(index)?;
    }
    servers.until_ready(0).await?;
    servers.until_ready(2).await?;
    servers.kill(2)?;
    servers.wipe_store(2)?;
    servers.start(2)?;
    let log = servers.until_ended(2).await?;
    ensure!(log.contains("error: ") && log.contains("its data directory was deleted or replaced"), "{log}");
    let maps: Api<ConfigMap> = Api::namespaced(servers.client(0).await?, "default");
    maps.create(&PostParams::default(), &map("after")?)
        .await
        .map(drop)
        .context("a write failed without the wiped server")
}

fn map(name: &str) -> Result<ConfigMap> {
    Ok(serde_json::from_value(json!({ "metadata": { "name": name } }))?)
}

/// Waits until `wanted` is true for the holders of all [`LEASES`], and returns them.
async fn holders(client: &Client, wanted: impl Fn(&str) -> bool) -> Result<[String; 2]> {
    let leases: Api<Lease> = Api::namespaced(client.clone(), "kube-system");
    let deadline = Instant::now() + FAILOVER_TIMEOUT;
    loop {
        let mut held = Vec::new();
        for name in LEASES {
            let holder = leases.get_opt(name).await?.and_then(|lease| lease.spec?.holder_identity);
            held.extend(holder.filter(|holder| wanted(holder)));
        }
        match <[String; 2]>::try_from(held) {
            Ok(holders) => return Ok(holders),
            Err(held) => ensure!(Instant::now() < deadline, "timed out waiting for leaders; elected: {held:?}"),
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

async fn until_available(deployments: &Api<Deployment>, replicas: i32) -> Result<()> {
    let deadline = Instant::now() + FAILOVER_TIMEOUT;
    loop {
        let status = deployments.get("web").await?.status.unwrap_or_default();
        if status.available_replicas == Some(replicas) {
            return Ok(());
        }
        ensure!(Instant::now() < deadline, "not {replicas} available: {status:?}");
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// `raftsman store` takes the place of etcd. Each member hangs once, so also the one that the server uses.
#[tokio::test(flavor = "multi_thread")]
async fn a_server_keeps_its_state_in_etcd_and_survives_the_loss_of_any_member() -> Result<()> {
    let members = Members::start(3).await?;
    let flags = vec![format!("--etcd-servers={}", members.client_urls().join(","))];
    let mut server = Server::start_with(0, flags.clone()).await?;
    let maps: Api<ConfigMap> = Api::default_namespaced(server.client().await?);
    let written = kube::api::ListParams::default().labels("written");
    for index in 0..3 {
        members.pause(index)?;
        let (name, deadline) = (format!("map-{index}"), Instant::now() + FAILOVER_TIMEOUT);
        let map = serde_json::from_value(json!({"metadata": {"name": name, "labels": {"written": ""}}}))?;
        // A list of any version comes from the watch cache, so the watch must have moved to another member too.
        while maps.list(&written.clone().match_any()).await.map_or(0, |list| list.items.len()) <= index {
            let outcome = maps.create(&PostParams::default(), &map).await;
            ensure!(Instant::now() < deadline, "{name} is not listed: {outcome:?}");
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        members.resume(index)?;
    }
    server.crash()?;
    server.until_ready().await?;
    assert_eq!(maps.list(&written).await?.items.len(), 3);
    ensure!(!server.data_dir().join("store").exists(), "the server has a store of its own");
    let error = Server::start_with(0, flags).await.err().context("a server with other keys has started")?;
    ensure!(format!("{error:#}").contains("its servers have other keys"), "{error:#}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_used_server_begins_no_empty_cluster_in_etcd() -> Result<()> {
    let mut members = Members::start(1).await?;
    let mut server = Server::start_with(0, vec![format!("--etcd-servers={}", members.client_urls().join(","))]).await?;
    server.restart_after(|_| {
        members.kill(0)?;
        std::fs::remove_dir_all(members.data_dir(0))?;
        members.restart(0)
    })?;
    let error = server.until_ready().await.err().context("the server has begun an empty cluster")?;
    ensure!(format!("{error:#}").contains("it has no objects, but a server has run in"), "{error:#}");
    let marker = pb::RangeRequest { key: "/raftsman/cluster".into(), ..Default::default() };
    ensure!(members.client()?.range(marker).await?.kvs.is_empty(), "etcd was marked");

    std::fs::remove_file(server.data_dir().join("admin.kubeconfig"))?;
    server.crash()?;
    server.until_ready().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_store_begins_no_empty_cluster_beside_the_data_of_etcd_or_of_a_server() -> Result<()> {
    let mut members = Members::start(1).await?;
    for (folder, advice) in [("member/snap", "etcdctl snapshot save"), ("store", "raftsman server")] {
        members.kill(0)?;
        std::fs::remove_dir_all(members.data_dir(0))?;
        std::fs::create_dir_all(members.data_dir(0).join(folder))?;
        members.restart(0)?;
        let log = members.until_ended(0).await?;
        ensure!(log.contains(advice) && !members.data_dir(0).join("identity.json").exists(), "{log}");
    }
    Ok(())
}

/// The steps are those of "With the programs of Kubernetes" in `deploy/MACHINES.md`.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_server_with_its_state_in_etcd_continues_with_new_keys_if_all_are_lost() -> Result<()> {
    let members = Members::start(1).await?;
    let mut server = Server::start_with(0, vec![format!("--etcd-servers={}", members.client_urls().join(","))]).await?;
    let maps: Api<ConfigMap> = Api::namespaced(server.client().await?, "default");
    maps.create(&PostParams::default(), &map("kept")?).await?;
    server.restart_after(|data_dir| {
        std::fs::remove_dir_all(data_dir.join("pki"))?;
        Ok(std::fs::remove_file(data_dir.join("admin.kubeconfig"))?)
    })?;
    let error = server.until_ready().await.err().context("a server with new keys has started")?;
    ensure!(format!("{error:#}").contains("its servers have other keys"), "{error:#}");

    let key = std::fs::File::open(server.data_dir().join("pki/service-account.key"))?;
    let printed = String::from_utf8(Command::new("sha256sum").stdin(key).output()?.stdout)?;
    let hash = printed.split_once(' ').context("no hash")?.0.to_owned();
    let put = pb::PutRequest { key: "/raftsman/cluster".into(), value: hash.into(), ..Default::default() };
    members.client()?.put(put).await?;
    server.crash()?;
    server.until_ready().await?;
    let maps: Api<ConfigMap> = Api::namespaced(server.client().await?, "default");
    maps.get("kept").await.map(drop).context("an object is lost")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_server_has_its_own_simulated_nodes() -> Result<()> {
    let mut servers = Servers::prepare(&[1, 1, 1])?;
    for index in 0..3 {
        servers.start(index)?;
    }
    servers.until_ready(0).await?;
    let nodes: Api<Node> = Api::all(servers.client(0).await?);
    let deadline = Instant::now() + FAILOVER_TIMEOUT;
    for name in ["hollow-s0-0", "hollow-s1-0", "hollow-s2-0"] {
        while let Err(error) = nodes.get(name).await {
            ensure!(Instant::now() < deadline, "failed to get {name}: {error}");
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
    Ok(())
}
