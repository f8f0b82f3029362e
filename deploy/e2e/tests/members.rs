//! Servers and members of the store that join, are lost and are replaced while the cluster serves.

use anyhow::{Context, Result, ensure};
use e2e::members::Release;
use e2e::{Members, Servers};
use k8s_openapi::api::core::v1::ConfigMap;
use kube::Api;
use kube::api::PostParams;
use serde_json::{Value, json};
use std::fs::File;
use std::io::Read;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use store_client::{RemoteStore, Store};
use store_types::etcdserverpb as pb;
use tokio::task::JoinSet;

const WRITERS: usize = 4;
const VALUE_BYTES: usize = 4096;
/// Maximum time until a new member has all data and a vote. Long enough for a busy machine.
const JOIN_TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
const RETRY_INTERVAL: Duration = Duration::from_millis(10);

/// Data that the cluster has before a member is lost, in MiB. For measurements: the test prints how long the replacement took.
const PRELOAD_VARIABLE: &str = "RAFTSMAN_MEMBERS_PRELOAD_MIB";
const MEBIBYTE: usize = 1024 * 1024;

/// Fills the cluster with values that compression cannot shorten.
async fn preload(store: &RemoteStore, mebibytes: usize) -> Result<()> {
    let mut puts = JoinSet::new();
    for number in 0..mebibytes {
        let mut value = vec![0; MEBIBYTE];
        File::open("/dev/urandom")?.read_exact(&mut value)?;
        let put =
            pb::PutRequest { key: format!("preload/{number:08}").into(), value: value.into(), ..Default::default() };
        let store = store.clone();
        puts.spawn(async move { store.put(put).await });
        if puts.len() == WRITERS {
            puts.join_next().await.context("no put")???;
        }
    }
    while let Some(put) = puts.join_next().await {
        put??;
    }
    Ok(())
}

/// Puts one key after another until `stop`. Each put is repeated until it succeeds. Returns the number of keys.
async fn write(writer: usize, store: RemoteStore, stop: Arc<AtomicBool>) -> Result<usize> {
    let mut written = 0;
    loop {
        let key = format!("load/{writer}/{written:08}");
        let put = pb::PutRequest { key: key.into(), value: vec![b'v'; VALUE_BYTES].into(), ..Default::default() };
        match tokio::time::timeout(REQUEST_TIMEOUT, store.put(put)).await {
            Ok(Ok(_)) => {
                written += 1;
                // Never after a put without a response, which may have been stored.
                if stop.load(Ordering::Relaxed) {
                    return Ok(written);
                }
            }
            Ok(Err(error)) => {
                ensure!(error.outcome_unknown() || error.retryable(), "a retry does not heal this: {error:?}");
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
            Err(_) => {}
        }
    }
}

/// Waits until the cluster has this number of members with a vote, all of which respond.
async fn until_voters(members: &Members, contact: usize, count: usize) -> Result<()> {
    let deadline = Instant::now() + JOIN_TIMEOUT;
    loop {
        let listed: Value = serde_json::from_str(&members.change(contact, &["list"])?)?;
        if voters(&listed) == count {
            return Ok(());
        }
        ensure!(Instant::now() < deadline, "not {count} voters: {listed}");
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn voters(listed: &Value) -> usize {
    let is_voter = |member: &&Value| member["role"] != "learner" && member["lagEntries"].is_u64();
    listed["members"].as_array().map_or(0, |members| members.iter().filter(is_voter).count())
}

// proves: ST-24
// proves: DI-14
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_lost_with_its_disk_under_load_is_replaced_without_loss() -> Result<()> {
    let mut members = Members::start(3).await?;
    let leader = members.leader().await?;
    let lost = (leader + 1) % 3;
    let mebibytes = std::env::var(PRELOAD_VARIABLE).map_or(Ok(0), |text| text.parse())?;
    preload(&members.client()?, mebibytes).await?;
    let stop = Arc::<AtomicBool>::default();
    let mut writers = JoinSet::new();
    for writer in 0..WRITERS {
        writers.spawn(write(writer, members.client()?, Arc::clone(&stop)));
    }
    tokio::time::sleep(Duration::from_secs(1)).await;
    members.kill(lost)?;
    let lost_at = Instant::now();
    std::fs::remove_dir_all(members.data_dir(lost))?;
    // At first, the cluster takes the member for one that still responds.
    let deadline = Instant::now() + JOIN_TIMEOUT;
    while let Err(error) = members.change(leader, &["remove", &format!("m{lost}")]) {
        ensure!(Instant::now() < deadline, "{error:#}");
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    let new = members.add(leader)?;
    until_voters(&members, leader, 3).await?;
    println!("replaced {:.1} s after the loss, with {mebibytes} MiB of data", lost_at.elapsed().as_secs_f64());
    stop.store(true, Ordering::Relaxed);
    let mut written = 0;
    while let Some(writer) = writers.join_next().await {
        written += writer??;
    }
    ensure!(written > 0, "nothing was written");
    // The new member is needed for the quorum now.
    members.kill(3 - leader - lost)?;
    members.until_caught_up(new).await?;
    let all =
        pb::RangeRequest { key: "load/".into(), range_end: "load0".into(), count_only: true, ..Default::default() };
    let found = members.client_of(new)?.range(all.clone()).await?.count;
    ensure!(found as usize == written, "{written} writes were acknowledged, {found} are there");

    // The quorum is lost. The last member continues alone, although its `--initial-cluster` names the others.
    members.kill(leader)?;
    members.replace_release(new, &Release { flags: vec!["--force-new-cluster".into()], ..Release::current()? })?;
    members.leader().await?;
    let store = members.client_of(new)?;
    let listed = store.member_list(pb::MemberListRequest::default()).await?.members;
    ensure!(listed.len() == 1, "{listed:?}");
    let kept = store.range(all).await?.count;
    ensure!(kept == found, "the new cluster has {kept} of {found} keys");
    store.put(pb::PutRequest { key: "alone".into(), ..Default::default() }).await?;
    Ok(())
}

// proves: DI-03
// proves: DI-28
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_server_becomes_three_while_it_serves() -> Result<()> {
    let mut servers = Servers::single()?;
    servers.start(0)?;
    servers.until_ready(0).await?;
    let maps: Api<ConfigMap> = Api::namespaced(servers.client(0).await?, "default");
    create(&maps, "alone").await?;
    for joined in 1..=2 {
        let index = servers.join(0)?;
        servers.until_ready(index).await?;
        until_server_voters(&servers, joined + 1).await?;
        create(&maps, &format!("with-{joined}")).await?;
    }
    // The first server can fail now.
    servers.kill(0)?;
    let maps: Api<ConfigMap> = Api::namespaced(servers.client(2).await?, "default");
    let deadline = Instant::now() + JOIN_TIMEOUT;
    while let Err(error) = create(&maps, "without-the-first").await {
        ensure!(Instant::now() < deadline, "{error:#}");
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    for name in ["alone", "with-1", "with-2"] {
        maps.get(name).await.context("a write is lost")?;
    }
    // It comes back with the flags of its first start.
    servers.start(0)?;
    servers.until_ready(0).await
}

// proves: DI-13
// proves: DI-14
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lost_server_is_replaced_and_the_last_one_goes_on_alone() -> Result<()> {
    let mut servers = Servers::prepare(&[0, 0, 0])?;
    for index in 0..3 {
        servers.start(index)?;
    }
    for index in 0..3 {
        servers.until_ready(index).await?;
    }
    let moved: Value = serde_json::from_str(&servers.run(0, &["leader", "move", "s1", "-o", "json"])?)?;
    let leads = |member: &Value| member["name"] == "s1" && member["role"] == "leader";
    ensure!(moved["members"].as_array().is_some_and(|members| members.iter().any(leads)), "{moved}");

    let rejected = servers.run(0, &["member", "replace", "s2"]).map_err(|error| format!("{error:#}"));
    ensure!(rejected.as_ref().is_err_and(|error| error.contains("is running")), "{rejected:?}");
    servers.kill(2)?;
    std::fs::remove_dir_all(servers.data_dir(2))?;
    let replacement = servers.join_with(0, &["member", "replace", "s2"])?;
    until_server_voters(&servers, 3).await?;
    servers.until_ready(replacement).await?;
    create(&Api::namespaced(servers.client(replacement).await?, "default"), "kept").await?;

    servers.kill(replacement)?;
    let rejected = servers.run(replacement, &["member", "reset"]).map_err(|error| format!("{error:#}"));
    ensure!(rejected.as_ref().is_err_and(|error| error.contains("still have a quorum")), "{rejected:?}");
    for index in [0, 1] {
        servers.kill(index)?;
    }
    servers.run(replacement, &["member", "reset"])?;
    servers.start(replacement)?;
    servers.until_ready(replacement).await?;
    let maps: Api<ConfigMap> = Api::namespaced(servers.client(replacement).await?, "default");
    maps.get("kept").await.context("a write is lost")?;
    create(&maps, "alone").await?;
    // The others belong to another cluster now. They do not disturb this one, and cannot elect a leader with it.
    servers.start(0)?;
    tokio::time::sleep(Duration::from_secs(3)).await;
    create(&maps, "still-alone").await?;
    let listed: Value = serde_json::from_str(&servers.run(replacement, &["member", "list", "-o", "json"])?)?;
    ensure!(listed["members"].as_array().is_some_and(|members| members.len() == 1), "{listed}");

    let voter = listed["members"][0]["id"].as_str().context("the member has no id")?;
    let rejected = servers.run(replacement, &["member", "promote", voter]).map_err(|error| format!("{error:#}"));
    ensure!(rejected.as_ref().is_err_and(|error| error.contains("can only promote a learner")), "{rejected:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_removed_server_stays_stopped_and_its_reset_finds_the_quorum_of_the_others() -> Result<()> {
    let mut servers = Servers::prepare(&[0, 0, 0])?;
    for index in 0..3 {
        servers.start(index)?;
    }
    for index in 0..3 {
        servers.until_ready(index).await?;
    }
    // The leader is certain to have its own removal in its log.
    servers.run(0, &["leader", "move", "s2"])?;
    // A removal needs members that have been connected for some time.
    let deadline = Instant::now() + JOIN_TIMEOUT;
    while let Err(error) = servers.run(0, &["member", "remove", "s2"]) {
        ensure!(Instant::now() < deadline, "{error:#}");
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    servers.until_ended(2).await?;
    let rejected = servers.run(2, &["member", "reset"]).map_err(|error| format!("{error:#}"));
    ensure!(rejected.as_ref().is_err_and(|error| error.contains("still have a quorum")), "{rejected:?}");
    servers.start(2)?;
    let end = servers.until_ended(2).await?;
    ensure!(end.contains("exit status: 78"), "{end}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_server_does_not_start_at_an_address_that_the_others_do_not_know() -> Result<()> {
    let mut servers = Servers::single()?;
    servers.start(0)?;
    servers.until_ready(0).await?;
    let moved = servers.join(0)?;
    servers.until_ready(moved).await?;
    until_server_voters(&servers, 2).await?;
    create(&Api::namespaced(servers.client(moved).await?, "default"), "after-the-join").await?;
    servers.kill(moved)?;
    servers.add_flags(moved, &["--listen-peer-urls", &format!("https://127.0.0.1:{}", e2e::server::free_port()?)]);
    servers.start(moved)?;
    let end = servers.until_ended(moved).await?;
    ensure!(end.contains("exit status: 78") && end.contains("the other members know this one at"), "{end}");
    Ok(())
}

async fn create(maps: &Api<ConfigMap>, name: &str) -> Result<()> {
    let map = serde_json::from_value(json!({ "metadata": { "name": name } }))?;
    maps.create(&PostParams::default(), &map).await.map(drop).with_context(|| format!("creating {name}"))
}

async fn until_server_voters(servers: &Servers, count: usize) -> Result<()> {
    let deadline = Instant::now() + JOIN_TIMEOUT;
    loop {
        let listed: Value = serde_json::from_str(&servers.run(0, &["member", "list", "-o", "json"])?)?;
        if voters(&listed) == count {
            return Ok(());
        }
        ensure!(Instant::now() < deadline, "not {count} voters: {listed}");
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
