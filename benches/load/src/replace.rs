//! `load replace`: the leader of three members is lost with its disk while clients write, and is replaced.
//!
//! Each client writes new keys. It repeats a put that fails at the next member, so all its keys must exist in the end.

use crate::kv::connection::{Connection, PUT};
use crate::kv::fill::{self, Contents};
use crate::kv::member::{Kind, Member, Stores, until_one_leads};
use crate::kv::message;
use crate::report::{Latencies, MEBIBYTE, compared_with_goal};
use anyhow::{Context, Result, ensure};
use clap::Args;
use serde_json::Value;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use tokio::process::Command;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

const MEMBERS: u16 = 3;
/// The keys of the clients are below this one.
const DIRECTORY: &str = "replace";
/// Goal for the time from the loss until there are three voters again.
const GOAL_SECONDS: f64 = 60.0;
/// Time of writes before the loss and after the replacement.
const MARGIN: Duration = Duration::from_secs(2);
/// Pause after a put that failed.
const RETRY_PAUSE: Duration = Duration::from_millis(50);
/// Time between two commands of the operator.
const OPERATOR_PAUSE: Duration = Duration::from_millis(250);
/// The run fails if a put with its retries, or a step of the replacement, takes longer.
const TIMEOUT: Duration = Duration::from_secs(180);

/// Flags of `load replace`. It does not measure etcd.
#[derive(Args)]
pub(crate) struct Arguments {
    #[command(flatten)]
    stores: Stores,
    #[command(flatten)]
    contents: Contents,
    /// Number of clients; each has a connection and one put in flight
    #[arg(long, default_value_t = 16)]
    clients: usize,
}

/// Returns false if a member lacks keys in the end.
pub(crate) async fn run(arguments: &Arguments) -> Result<bool> {
    let Contents { keys, value_bytes } = arguments.contents;
    println!(
        "3 members, fsync on, http, {keys} keys with values of {value_bytes} bytes, {} clients",
        arguments.clients
    );
    let program = &arguments.stores.server;
    let (_folder, mut members) = arguments.stores.start(&Kind::Raftsman(program.clone()), MEMBERS).await?;
    let leader = until_one_leads(&mut members).await?;
    arguments.contents.fill(&members[leader].authority).await?;
    println!("database of {} MiB", members[leader].database_bytes().await? / MEBIBYTE);

    let authorities: Vec<String> = members.iter().map(|member| member.authority.clone()).collect();
    let (stop, mut clients) = (Arc::<AtomicBool>::default(), JoinSet::new());
    for client in 0..arguments.clients {
        clients.spawn(write(client, authorities.clone(), value_bytes, Arc::clone(&stop)));
    }
    sleep(MARGIN).await;
    let seconds = replace_leader(program, &mut members).await?.as_secs_f64();
    println!("seconds from the loss until there are three voters: {}", compared_with_goal(seconds, GOAL_SECONDS));
    sleep(MARGIN).await;
    stop.store(true, Ordering::Relaxed);

    let (mut latencies, mut retries) = (Latencies::new(), 0);
    for outcome in clients.join_all().await {
        let (of_client, retried) = outcome?;
        latencies.merge(&of_client);
        retries += retried;
    }
    println!("puts with their retries: {}; {retries} retries", latencies.summary());
    let mut whole = true;
    for member in &members {
        let old = fill::count(&member.authority, fill::DIRECTORY).await?;
        let new = fill::count(&member.authority, DIRECTORY).await?;
        println!("{}: {old} of {keys} keys from before, {new} of {} acknowledged puts", member.name, latencies.len());
        whole &= (old, new) == (keys, latencies.len());
    }
    Ok(whole)
}

/// Kills the leader, deletes its data and replaces it. Returns the time until the new member is a voter.
async fn replace_leader(program: &Path, members: &mut [Member]) -> Result<Duration> {
    let leader = until_one_leads(members).await?;
    let other = members[(leader + 1) % members.len()].data.clone();
    let lost = &mut members[leader];
    let killed = Instant::now();
    lost.kill().await?;
    tokio::fs::remove_dir_all(&lost.data).await?;
    operate(program, &other, &["remove", &lost.name]).await?;
    operate(program, &other, &["add", &lost.name, "--peer-urls", &lost.peer_url]).await?;
    println!("removed and added again after {:.1} s", killed.elapsed().as_secs_f64());
    lost.join()?;
    loop {
        let list = operate(program, &other, &["list"]).await?;
        let listed = list["members"].as_array().context("the list has no members")?;
        if listed.iter().filter(|member| member["role"] != "learner").count() == usize::from(MEMBERS) {
            return Ok(killed.elapsed());
        }
        lost.check_running()?;
        ensure!(killed.elapsed() < TIMEOUT, "the new member does not become a voter: {list}");
        sleep(OPERATOR_PAUSE).await;
    }
}

/// Runs `raftsman member` at the member with this data directory until it succeeds. Returns its output.
async fn operate(program: &Path, data: &Path, arguments: &[&str]) -> Result<Value> {
    let started = Instant::now();
    loop {
        let mut command = Command::new(program);
        let output =
            command.arg("member").args(arguments).args(["-o", "json", "--data-dir"]).arg(data).output().await?;
        if output.status.success() {
            return Ok(serde_json::from_slice(&output.stdout)?);
        }
        eprint!("member {}: {}", arguments[0], String::from_utf8_lossy(&output.stderr));
        ensure!(started.elapsed() < TIMEOUT, "failed to run member {}", arguments[0]);
        sleep(OPERATOR_PAUSE).await;
    }
}

/// Writes new keys until `stop`. Returns their latencies and the number of retries.
async fn write(
    client: usize,
    authorities: Vec<String>,
    value_bytes: usize,
    stop: Arc<AtomicBool>,
) -> Result<(Latencies, usize)> {
    let (mut latencies, mut retries) = (Latencies::new(), 0);
    let mut drivers = JoinSet::new();
    let mut connection = Connection::open(&authorities[client % authorities.len()], &mut drivers).await?;
    while !stop.load(Ordering::Relaxed) {
        let key = format!("{DIRECTORY}/{client}/{}", latencies.len());
        let body = message::put(key.as_bytes(), &message::value(latencies.len(), value_bytes));
        let sent = Instant::now();
        let put = async {
            while connection.call(PUT, body.clone()).await.is_err() {
                retries += 1;
                sleep(RETRY_PAUSE).await;
                if let Ok(next) =
                    Connection::open(&authorities[(client + retries) % authorities.len()], &mut drivers).await
                {
                    connection = next;
                }
            }
        };
        timeout(TIMEOUT, put).await.with_context(|| format!("failed to put {key}"))?;
        latencies.record(sent.elapsed());
    }
    Ok((latencies, retries))
}
