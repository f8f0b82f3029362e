//! `load failover`: how long writes stop when the leader is killed, and whether a leader stays when nothing fails.
//!
//! A running member gets a small put every few milliseconds, whether or not earlier ones have completed. Writes have
//! resumed with the first success of a put that was sent after the kill.

mod probe;

use crate::kv::member::{Kind, Member, READY_SECONDS_MAX, Stores, until_one_leads};
use crate::report::Latencies;
use anyhow::{Context, Result};
use clap::Args;
use std::time::{Duration, Instant};
use tokio::time::sleep;

/// Time between the start of a member and the next kill, in which clients and members connect again.
const REST_SECONDS: u64 = 3;
/// Goals for the time without writes.
const MEDIAN_GOAL_MILLISECONDS: f64 = 1000.0;
const MAX_GOAL_MILLISECONDS: f64 = 2000.0;

/// Flags of `load failover`.
#[derive(Args)]
pub(crate) struct Arguments {
    #[command(flatten)]
    stores: Stores,
    /// Number of members
    #[arg(long, default_value_t = 3)]
    members: u16,
    /// How often the leader is killed
    #[arg(long, default_value_t = 50)]
    kills: u32,
    /// Time without kills, in which no other member may become the leader
    #[arg(long, default_value_t = 0)]
    quiet_seconds: u64,
    /// Threads that use a processor all the time while there are no kills
    #[arg(long, default_value_t = 0)]
    busy_threads: usize,
}

/// Returns false if the leader changed although nothing failed.
pub(crate) async fn run(arguments: &Arguments) -> Result<bool> {
    let kinds = arguments.stores.kinds();
    println!(
        "{} members, fsync on, http, {} kills of the leader, {} s without kills beside {} busy threads",
        arguments.members, arguments.kills, arguments.quiet_seconds, arguments.busy_threads
    );
    let mut stable = true;
    for kind in &kinds {
        let (_folder, mut members) = arguments.stores.start(kind, arguments.members).await?;
        if arguments.quiet_seconds > 0 {
            let changes = changes_without_a_reason(&members, arguments).await?;
            println!("{kind}: {changes} changes of the leader in {} s without a failure", arguments.quiet_seconds);
            stable &= changes == 0 || matches!(kind, Kind::Etcd(_));
        }
        if arguments.kills > 0 {
            let pauses = kill_leaders(&mut members, arguments.kills).await.with_context(|| format!("{kind}"))?;
            println!("{kind}: time without writes after a kill: {}", pauses.summary());
            let met = pauses.milliseconds(0.5) <= MEDIAN_GOAL_MILLISECONDS
                && pauses.milliseconds(1.0) <= MAX_GOAL_MILLISECONDS;
            let goals = format!("median {MEDIAN_GOAL_MILLISECONDS:.0} ms, longest {MAX_GOAL_MILLISECONDS:.0} ms");
            println!("{kind}: goals ({goals}): {}", if met { "met" } else { "MISSED" });
        }
    }
    Ok(stable)
}

/// Counts changes of the leader during the quiet time, while all members get writes.
async fn changes_without_a_reason(members: &[Member], arguments: &Arguments) -> Result<u64> {
    let count = || async {
        let mut sum = 0;
        for member in members {
            sum = sum.max(member.leader_changes().await?);
        }
        anyhow::Ok(sum)
    };
    let before = count().await?;
    let busy = probe::BusyThreads::start(arguments.busy_threads);
    let writes = probe::Writes::start(members.iter().map(|member| member.authority.clone()));
    sleep(Duration::from_secs(arguments.quiet_seconds)).await;
    drop((busy, writes));
    Ok(count().await?.saturating_sub(before))
}

/// Kills the leader and starts it again, `kills` times. Returns the times without writes.
async fn kill_leaders(members: &mut [Member], kills: u32) -> Result<Latencies> {
    let mut pauses = Latencies::new();
    for _ in 0..kills {
        let leader = until_one_leads(members).await?;
        let others = members.iter().enumerate().filter(|(index, _)| *index != leader);
        let mut writes = probe::Writes::start(others.map(|(_, member)| member.authority.clone()));
        sleep(Duration::from_secs(REST_SECONDS)).await;
        let killed = Instant::now();
        members[leader].kill().await?;
        let resumed = tokio::time::timeout(Duration::from_secs(READY_SECONDS_MAX), writes.first_sent_after(killed));
        pauses.record(resumed.await.context("writes did not resume")??.duration_since(killed));
        drop(writes);
        members[leader].start()?;
    }
    Ok(pauses)
}
